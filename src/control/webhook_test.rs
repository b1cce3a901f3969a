//! Sends a sample event to a webhook as the relay would, and explains the response. Nothing is written to the database.
//!
//! `outboxd webhook test` does this itself if its configuration has the webhook, and otherwise asks the daemon.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::config::Webhook;
use crate::control::protocol::Fault;
use crate::ports::WebhookEndpoint;
use outboxd_core::event::envelope::Envelope;
use outboxd_core::event::{AggregateKey, Millis, PendingEvent, time};
use outboxd_core::suggestion::spelling::did_you_mean;
use outboxd_core::webhook::request::RequestBuilder;
use outboxd_core::webhook::settings::WebhookSettings;
use outboxd_core::webhook::types::{PostResult, Prepared, ResultClass, WebhookRequest};

/// The type of the sample, by which a receiver can tell it from real events.
pub const EVENT_TYPE: &str = "outboxd.test";

/// The content and the sender of a sample event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestEvent {
    /// A JSON object, as the operator wrote it.
    pub data: String,
    pub source: String,
    pub tenant: Option<String>,
}

/// What the endpoint did with a sample.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WebhookTest {
    pub name: String,
    /// The scheme, host and port, because the rest of a URL may be a secret.
    pub url: String,
    pub webhook_id: String,
    pub signed: bool,
    pub result: TestResult,
    pub status: Option<u16>,
    pub response: String,
    pub retry_after_seconds: Option<u64>,
    pub duration_seconds: f64,
    /// What the daemon would do about this result.
    pub meaning: String,
    pub fix: Option<String>,
}

/// The [`ResultClass`] of a sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TestResult {
    Delivered,
    Outage,
    Rejected,
    Ambiguous,
    Gone,
}

/// A configured webhook with its client.
#[derive(Clone)]
pub struct WebhookTester {
    webhook: Webhook,
    origin: String,
    endpoint: Arc<dyn WebhookEndpoint>,
}

impl WebhookTester {
    pub fn new(webhook: &Webhook, origin: String, endpoint: Arc<dyn WebhookEndpoint>) -> Self {
        Self { webhook: webhook.clone(), origin, endpoint }
    }

    pub fn name(&self) -> &str {
        &self.webhook.name
    }

    /// Posts a sample once.
    ///
    /// # Errors
    /// Fails if no request can be built from the sample.
    pub async fn send(&self, sample: &TestEvent, now: Millis) -> Result<WebhookTest, Fault> {
        let request = self.request(sample, now)?;
        let (webhook_id, started) = (request.id.clone(), Instant::now());
        let posted = self.endpoint.post(request, now).await;
        let (status, retry_after) = match posted {
            PostResult::Response { status, retry_after, .. } => (Some(status), retry_after),
            PostResult::NotSent(_) | PostResult::NoResponse(_) => (None, None),
        };
        let (result, meaning) = self.meaning(posted.class(), retry_after);
        let signed = self.webhook.secret_file.is_some();
        Ok(WebhookTest {
            name: self.webhook.name.clone(),
            url: self.origin.clone(),
            webhook_id,
            signed,
            result,
            status,
            response: posted.describe(),
            retry_after_seconds: retry_after.map(|wait| wait.as_secs()),
            duration_seconds: started.elapsed().as_secs_f64(),
            meaning,
            fix: status.and_then(|status| advice(status, signed)).map(Into::into),
        })
    }

    /// Builds the request for a sample, which bypasses `event_types` and `filter`.
    fn request(&self, sample: &TestEvent, now: Millis) -> Result<WebhookRequest, Fault> {
        let data: &RawValue = serde_json::from_str(&sample.data)
            .map_err(|error| Fault::new(2, format!("the data is invalid JSON: {error}"), "pass a JSON object"))?;
        let settings =
            WebhookSettings { event_types: vec![EVENT_TYPE.into()], filter: None, ..self.webhook.settings() };
        let builder = RequestBuilder::new(Arc::new(settings), &sample.source);
        match builder.with_tenant(sample.tenant.as_deref().map(Into::into)).prepare(&sample_event(data, now)) {
            Prepared::Send(request) => Ok(request),
            Prepared::Invalid(reason) => Err(Fault::new(
                1,
                format!("nothing was sent: {reason}"),
                "correct the expression, or pass the members that it reads with --data '{\"name\": \"value\"}'",
            )),
            Prepared::Skip => {
                Err(Fault { exit: 70, what: "the sample was skipped although there is no filter".into(), fix: None })
            }
        }
    }

    /// Says what the daemon does about a class of results.
    fn meaning(&self, class: ResultClass, retry_after: Option<Duration>) -> (TestResult, String) {
        match class {
            ResultClass::Delivered => (TestResult::Delivered, "The daemon would record the event as delivered.".into()),
            ResultClass::Outage => {
                let wait = retry_after.map(humantime::format_duration);
                let wait = wait.map(|wait| format!(" Retry-After asks it to wait {wait}.")).unwrap_or_default();
                let text = format!("The daemon would keep all events and try again, without counting attempts.{wait}");
                (TestResult::Outage, text)
            }
            ResultClass::Rejected => {
                let attempts = self.webhook.retry_schedule.len() + 1;
                let text = format!("The daemon would count an attempt, and fail the event at attempt {attempts}.");
                (TestResult::Rejected, text)
            }
            ResultClass::Ambiguous => (
                TestResult::Ambiguous,
                "The daemon would try again, and count attempts only while other events are delivered.".into(),
            ),
            ResultClass::Gone => (TestResult::Gone, "The daemon would pause this webhook and keep its events.".into()),
        }
    }
}

/// Returns the error for a name that is not among the `known` webhooks.
pub fn unknown(name: &str, known: &[&str]) -> Fault {
    let fix = match known {
        [] => "add a [[webhook]] table, or name the configuration file with --config".into(),
        _ => format!("use one of: {}", known.join(", ")),
    };
    Fault::new(1, format!("the configuration has no webhook named {name:?}{}", did_you_mean(name, known)), fix)
}

/// Returns the likely remedy for a status. The other results have theirs in their text.
fn advice(status: u16, is_signed: bool) -> Option<&'static str> {
    Some(match status {
        400 | 422 => "check that the receiver accepts this body and the type outboxd.test, and has the same secret",
        401 | 403 if !is_signed => "set secret_file, or the credentials in headers_file",
        401 | 403 => "check that the receiver has the same secret, that the clocks agree, and any headers_file",
        404 | 405 | 410 => "check the URL's path, and that the receiver accepts POST there",
        413 => "raise the receiver's limit on the size of a request",
        415 => "set the Content-Type that the receiver expects in headers_file",
        429 => "lower concurrency, or set max_rate",
        500.. => "read the receiver's log",
        _ => return None,
    })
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
        headers_json: None,
        created_at: time::format_stored(now).into(),
        created: Some(now),
        due_at: None,
        attempt_count: 0,
        failing_since: None,
        crashes: 0,
        in_doubt: None,
        replay: 0,
    }
}
