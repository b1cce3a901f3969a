//! Records the requests to an endpoint in its request log. All tenants share both.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::BoxFuture;

use crate::http_client::HttpClient;
use crate::ports::WebhookEndpoint;
use crate::telemetry::request_log::{Exchange, RequestLog};
use outboxd_event::Millis;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::types::{PostResult, WebhookRequest};

pub(super) struct LoggedEndpoint {
    pub(super) client: Arc<HttpClient>,
    pub(super) settings: Arc<WebhookSettings>,
    pub(super) log: RequestLog,
}

impl WebhookEndpoint for LoggedEndpoint {
    fn post(&self, request: Arc<WebhookRequest>, now: Millis) -> BoxFuture<'static, PostResult> {
        let settings = self.settings.clone();
        let log = self.log.clone();
        let route = request.route.clone();
        let events = request.events.clone();
        let tenant = request.tenant.clone();
        let response = self.client.post(request, now);
        Box::pin(async move {
            let started = Instant::now();
            let result = response.await;
            let duration = started.elapsed();
            let class = settings.classify_batch(route.method, &result, events.len());
            log.record(Exchange { sent_at: now, duration, route, events, tenant, result: result.clone(), class });
            result
        })
    }
}
