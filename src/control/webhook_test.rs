//! Sends a sample or a stored event to a webhook as the relay would and explains the response, or shows the request
//! without sending it. Nothing is written to the database.
//!
//! `outboxd webhook test` does this itself if its configuration has the webhook, and otherwise asks the daemon.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::config::Webhook;
use crate::control::protocol::Fault;
use crate::exit::Exit;
use crate::ports::{EndpointOutline, WebhookEndpoint};
use crate::telemetry::request_log::RequestResult;
use outboxd_event::envelope::Envelope;
use outboxd_event::{AggregateKey, Millis, PendingEvent, time};
use outboxd_relay::webhook::batch;
use outboxd_relay::webhook::request::RequestBuilder;
use outboxd_relay::webhook::route::Method;
use outboxd_relay::webhook::settings::{WebhookSettings, matches_event_type};
use outboxd_relay::webhook::types::{PostResult, Prepared, RequestKind, ResultClass, WebhookRequest};
use outboxd_store::suggestion::spelling::did_you_mean;

/// The type of the sample, by which a receiver can tell it from real events.
pub(crate) const EVENT_TYPE: &str = "outboxd.test";

/// The content and the sender of a sample event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TestEvent {
    /// A JSON object, as the operator wrote it.
    pub data: String,
    pub source: String,
    pub tenant: Option<String>,
}

/// The result of a test.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum TestOutcome {
    Sent(WebhookTest),
    DryRun(RequestPreview),
}

/// A request as it would be sent, with `***` for the secrets in its URL and headers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RequestPreview {
    pub name: String,
    pub method: String,
    pub url: String,
    /// By their names in lower case.
    pub headers: BTreeMap<String, String>,
    /// At most [`PREVIEW_BYTES`] of it. Invalid UTF-8 is replaced.
    pub body: String,
    pub body_bytes: usize,
}

/// How much of a body a dry run shows. Even escaped, this fits into a reply of the daemon.
pub(crate) const PREVIEW_BYTES: usize = 512 * 1_024;

/// What the endpoint did with a sample.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct WebhookTest {
    pub name: String,
    /// The scheme, host and port, because the rest of a URL may be a secret.
    pub url: String,
    pub webhook_id: String,
    /// The ID of the stored event that was sent instead of a sample.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_id: Option<String>,
    pub signed: bool,
    pub result: RequestResult,
    pub status: Option<u16>,
    pub response: String,
    pub retry_after_seconds: Option<u64>,
    pub duration_seconds: f64,
    /// What the daemon would do about this result.
    pub meaning: String,
    pub fix: Option<String>,
}

/// A configured webhook with its client.
#[derive(Clone)]
pub(crate) struct WebhookTester {
    webhook: Webhook,
    outline: EndpointOutline,
    endpoint: Arc<dyn WebhookEndpoint>,
}

impl WebhookTester {
    pub(crate) fn new(webhook: &Webhook, outline: EndpointOutline, endpoint: Arc<dyn WebhookEndpoint>) -> Self {
        Self { webhook: webhook.clone(), outline, endpoint }
    }

    pub(crate) fn name(&self) -> &str {
        &self.webhook.name
    }

    /// Sends one request, unless it is a dry run. Its event is `stored`, or else the sample.
    ///
    /// # Errors
    /// Fails if no request can be built from the event.
    pub(crate) async fn run(
        &self,
        sample: &TestEvent,
        stored: Option<&PendingEvent>,
        dry_run: bool,
        now: Millis,
    ) -> Result<TestOutcome, Fault> {
        let mut request = match stored {
            Some(event) => self.stored_request(sample, event)?,
            None => self.sample_request(sample, now)?,
        };
        if request.kind == RequestKind::BatchItem {
            let settings = self.webhook.settings();
            let batch = batch::join(&[&request], &settings);
            let fault =
                |reason| Fault::new(Exit::Failure, format!("nothing was sent: {reason}"), "correct the expression");
            request = builder(settings, sample).apply_batch_body(batch).map_err(fault)?;
        }
        Ok(if dry_run {
            TestOutcome::DryRun(self.preview(request, now))
        } else {
            TestOutcome::Sent(self.send(request, stored.map(|event| event.event_id.clone()), now).await)
        })
    }

    async fn send(&self, request: WebhookRequest, event_id: Option<String>, now: Millis) -> WebhookTest {
        let webhook_id = request.id.clone();
        let method = request.route.method;
        let started = Instant::now();
        let posted = self.endpoint.post(request.into(), now).await;
        let (status, retry_after, response) = match &posted {
            PostResult::Response { status, retry_after, detail } if !detail.is_empty() => {
                (Some(*status), *retry_after, format!("HTTP {status}: {detail}"))
            }
            PostResult::Response { status, retry_after, .. } => (Some(*status), *retry_after, posted.describe()),
            PostResult::NotSent(_) | PostResult::NoResponse(_) | PostResult::Invalid(_) => {
                (None, None, posted.describe())
            }
        };
        let class = self.webhook.settings().classify(method, &posted);
        let signed = self.webhook.secret_file.is_some();
        let failure = if class == ResultClass::Delivered { None } else { status };
        WebhookTest {
            name: self.webhook.name.clone(),
            url: self.outline.origin.clone(),
            webhook_id,
            signed,
            result: class.into(),
            status,
            response,
            retry_after_seconds: retry_after.map(|wait| wait.as_secs()),
            duration_seconds: started.elapsed().as_secs_f64(),
            meaning: self.meaning(class, retry_after),
            fix: failure.and_then(|status| advice(status, method, signed, event_id.is_none())),
            event_id,
        }
    }

    fn preview(&self, request: WebhookRequest, now: Millis) -> RequestPreview {
        let EndpointOutline { origin, has_path, has_query, secret_headers } = &self.outline;
        let path = if *has_path { "/***" } else { "" };
        let query = if *has_query { "?***" } else { "" };
        let added = [("webhook-id", request.id), ("webhook-timestamp", (now / 1_000).to_string())];
        let own = request.headers.iter().map(|(name, value)| (name, value.to_owned()));
        let shown = own.chain(added).map(|(name, value)| (name.to_ascii_lowercase(), value));
        RequestPreview {
            name: self.webhook.name.clone(),
            method: request.route.method.to_string(),
            url: format!("{origin}{path}{}{query}", request.route.path.as_str()),
            headers: shown.chain(secret_headers.iter().map(|name| (name.clone(), "***".into()))).collect(),
            body: String::from_utf8_lossy(&request.body[..request.body.len().min(PREVIEW_BYTES)]).into_owned(),
            body_bytes: request.body.len(),
        }
    }

    /// Builds the request for a sample, which bypasses `event_types` and `filter`.
    fn sample_request(&self, sample: &TestEvent, now: Millis) -> Result<WebhookRequest, Fault> {
        let data: &RawValue = serde_json::from_str(&sample.data).map_err(|error| {
            Fault::new(Exit::Usage, format!("the data is invalid JSON: {error}"), "pass a JSON object")
        })?;
        let settings =
            WebhookSettings { event_types: vec![EVENT_TYPE.into()], filter: None, ..self.webhook.settings() };
        match builder(settings, sample).prepare(&sample_event(data, now)) {
            Prepared::Send(request) => Ok(request),
            Prepared::Invalid(reason) if sample.tenant.is_none() && self.reads_tenant() => Err(Fault::new(
                Exit::Failure,
                format!("nothing was sent: {reason}"),
                "give :tenant a value with --tenant NAME",
            )),
            Prepared::Invalid(reason) => Err(Fault::new(
                Exit::Failure,
                format!("nothing was sent: {reason}"),
                "correct the expression, pass the members that it reads with --data '{\"name\": \"value\"}', or name a \
                 stored event with --event",
            )),
            Prepared::Skip => Err(Fault {
                exit: Exit::Internal,
                what: "the sample was skipped although there is no filter".into(),
                fix: None,
            }),
        }
    }

    fn reads_tenant(&self) -> bool {
        [&self.webhook.path, &self.webhook.body].iter().any(|sql| sql.contains(":tenant"))
    }

    /// Builds the request for a stored event, with the source and the tenant of `sender`.
    fn stored_request(&self, sender: &TestEvent, event: &PendingEvent) -> Result<WebhookRequest, Fault> {
        let id = &event.event_id;
        let event_type = &event.event_type;
        let (what, fix) = match builder(self.webhook.settings(), sender).prepare(event) {
            Prepared::Send(request) => return Ok(request),
            Prepared::Invalid(reason) => (format!("event {id} would fail: {reason}"), None),
            Prepared::Skip if event.is_erased() || event.is_read_back() => {
                (format!("event {id} was erased"), Some("choose another event"))
            }
            Prepared::Skip if event.is_of_resync() => {
                (format!("event {id} belongs to a resync, which webhooks do not get"), Some("choose another event"))
            }
            Prepared::Skip if matches_event_type(&self.webhook.event_types, event_type) => {
                (format!("filter is not true for event {id}"), Some("choose another event, or change filter"))
            }
            Prepared::Skip => (
                format!("event {id} has the type {event_type}, which is not in event_types"),
                Some("choose another event, or change event_types"),
            ),
        };
        Err(Fault { exit: Exit::Failure, what: format!("nothing was sent: {what}"), fix: fix.map(Into::into) })
    }

    /// Says what the daemon does about a class of results.
    fn meaning(&self, class: ResultClass, retry_after: Option<Duration>) -> String {
        match class {
            ResultClass::Delivered => "The daemon would record the event as delivered.".into(),
            ResultClass::Outage => {
                let wait = retry_after.map(humantime::format_duration);
                let wait = wait.map(|wait| format!(" Retry-After asks it to wait {wait}.")).unwrap_or_default();
                format!("The daemon would keep all events and try again, without counting attempts.{wait}")
            }
            ResultClass::Rejected => {
                let attempts = self.webhook.retry_schedule.len() + 1;
                format!("The daemon would count an attempt, and fail the event at attempt {attempts}.")
            }
            ResultClass::Ambiguous => {
                "The daemon would try again, and count attempts only while other events are delivered.".into()
            }
            ResultClass::Gone => "The daemon would pause this webhook and keep its events.".into(),
        }
    }
}

fn builder(settings: WebhookSettings, sender: &TestEvent) -> RequestBuilder {
    RequestBuilder::new(Arc::new(settings), &sender.source).with_tenant(sender.tenant.as_deref().map(Into::into))
}

/// Returns the error for a name that is not among the `known` webhooks.
pub(crate) fn unknown(name: &str, known: &[&str]) -> Fault {
    let fix = match known {
        [] => "add a [[webhook]] table, or name the configuration file with --config".into(),
        _ => format!("use one of: {}", known.join(", ")),
    };
    Fault::new(
        Exit::Failure,
        format!("the configuration has no webhook named {name:?}{}", did_you_mean(name, known)),
        fix,
    )
}

/// Returns the likely remedy for a status. The other results have theirs in their text.
fn advice(status: u16, method: Method, is_signed: bool, is_sample: bool) -> Option<String> {
    let text = match status {
        400 | 422 if !is_sample => "check that the receiver accepts this body, and has the same secret",
        400 | 422 => "check that the receiver accepts this body and the type outboxd.test, and has the same secret",
        401 | 403 if !is_signed => "set secret_file, or the credentials in headers_file",
        401 | 403 => "check that the receiver has the same secret, that the clocks agree, and any headers_file",
        404 | 405 | 410 => return Some(format!("check the URL's path, and that the receiver accepts {method} there")),
        413 => "raise the receiver's limit on the size of a request",
        415 => "set the Content-Type that the receiver expects in headers_file",
        429 => "lower concurrency, or set max_rate",
        500.. => "read the receiver's log",
        _ => return None,
    };
    Some(text.into())
}

fn sample_event(data: &RawValue, now: Millis) -> PendingEvent {
    // A new id each time, so that the receiver does not drop the sample as a duplicate.
    let event_id = format!("test-{}", uuid::Uuid::now_v7());
    let envelope = Envelope {
        event_id: &event_id,
        event_type: EVENT_TYPE,
        schema_version: 1,
        aggregate_type: "outboxd",
        aggregate_id: "test",
        aggregate_version: 1,
        occurred_at: &time::rfc3339(now),
        data,
    };
    PendingEvent {
        seq: 0,
        key: AggregateKey::new(envelope.aggregate_type, envelope.aggregate_id),
        aggregate_version: envelope.aggregate_version,
        event_type: EVENT_TYPE.into(),
        schema_version: envelope.schema_version,
        payload: serde_json::to_vec(&envelope).expect("an envelope with valid data can be serialized").into(),
        event_id,
        oversize: None,
        invalid_utf8: None,
        version_floor: None,
        headers_json: None,
        created_at: time::format_stored(now).into(),
        created: Some(now),
        due_at: None,
        attempt_count: 0,
        failing_since: None,
        crashes: 0,
        in_doubt: None,
        replay: 0,
        refill: None,
    }
}
