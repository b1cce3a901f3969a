//! `outboxd webhook test`: sends a sample event as the daemon would, and explains the response.
//!
//! It needs no daemon and writes nothing to the database.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::value::RawValue;
use serde_json::{Value, json};

use crate::cli::args::JsonFlag;
use crate::cli::context::{self, Context};
use crate::cli::{CliError, Exit, render};
use crate::config::{Config, DEFAULT_WEBHOOK, Webhook};
use crate::http_client::{ClientOptions, HttpClient};
use crate::ports::WebhookEndpoint;
use outboxd_core::event::envelope::Envelope;
use outboxd_core::event::{AggregateKey, Millis, PendingEvent, time};
use outboxd_core::maintenance::direct;
use outboxd_core::suggest;
use outboxd_core::webhook::request::RequestBuilder;
use outboxd_core::webhook::settings::WebhookSettings;
use outboxd_core::webhook::types::{PostResult, Prepared, ResultClass, WebhookRequest};

/// The type of the sample, by which a receiver can tell it from real events.
const EVENT_TYPE: &str = "outboxd.test";

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct TestArgs {
    /// Name of the webhook
    name: String,
    /// Data of the sample event, as a JSON object
    #[arg(long, value_name = "JSON", value_parser = parse_data)]
    #[arg(default_value = r#"{"test":true,"message":"A test event from outboxd"}"#, hide_default_value = true)]
    data: Box<RawValue>,
    #[command(flatten)]
    json: JsonFlag,
}

fn parse_data(text: &str) -> Result<Box<RawValue>, String> {
    let data: Box<RawValue> = serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?;
    if data.get().starts_with('{') { Ok(data) } else { Err("the data must be a JSON object".into()) }
}

pub(super) fn test(context: &Context, args: &TestArgs) -> Result<Exit, CliError> {
    let webhook = find(context.config(), &args.name)?;
    let client = HttpClient::new(ClientOptions::from(webhook))
        .map_err(|error| CliError::config(format!("webhook {}: {error}", webhook.name)))?;
    let now = context::now();
    let request = sample_request(webhook, context, &args.data, now)?;
    let (id, started) = (request.id.clone(), Instant::now());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| CliError::internal(format!("cannot start a runtime: {error}")))?;
    let result = runtime.block_on(client.post(request, now));
    // A DNS lookup that has timed out may still be running.
    runtime.shutdown_background();
    let report = Report { webhook, origin: client.origin(), id, elapsed: started.elapsed(), result };
    let written = if args.json.json { render::json(&report.to_json()) } else { render::text(&report.to_text()) };
    render::with_exit(written, report.exit())
}

fn find<'a>(config: &'a Config, name: &str) -> Result<&'a Webhook, CliError> {
    config.webhook(name).ok_or_else(|| {
        let names: Vec<&str> = config.webhooks.iter().map(|webhook| webhook.name.as_str()).collect();
        let fix = match names.as_slice() {
            _ if name == DEFAULT_WEBHOOK => format!(
                "only the daemon knows the URL of `run --webhook`; give it here too, as in \
                 `OUTBOXD_WEBHOOK_URL=URL {}`",
                suggest!(WebhookTest, name)
            ),
            [] => "add a [[webhook]] table, or name the configuration file with --config".into(),
            names => format!("use one of: {}", names.join(", ")),
        };
        CliError::failure(format!("the configuration has no webhook named {name:?}")).fix(fix)
    })
}

/// Returns the source of this database. An endpoint can also be tested before the database exists.
fn source(context: &Context) -> String {
    let source = direct::read(context.database(), |conn| context.source(conn));
    let source = source.unwrap_or_else(|_| context.config().source.clone());
    if source.is_empty() { "outboxd".into() } else { source }
}

/// Builds the request for a sample, which bypasses `event_types` and `filter`.
fn sample_request(
    webhook: &Webhook,
    context: &Context,
    data: &RawValue,
    now: Millis,
) -> Result<WebhookRequest, CliError> {
    let settings = WebhookSettings { event_types: vec![EVENT_TYPE.into()], filter: None, ..webhook.settings() };
    let builder = RequestBuilder::new(Arc::new(settings), &source(context));
    match builder.with_tenant(context.config().tenant.clone()).prepare(&sample(data, now)) {
        Prepared::Send(request) => Ok(request),
        Prepared::Invalid(reason) => Err(CliError::failure(format!("nothing was sent: {reason}"))
            .fix("correct the expression, or pass the members that it reads with --data '{\"name\": \"value\"}'")),
        Prepared::Skip => Err(CliError::internal("the sample was skipped although there is no filter")),
    }
}

fn sample(data: &RawValue, now: Millis) -> PendingEvent {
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

struct Report<'a> {
    webhook: &'a Webhook,
    origin: String,
    id: String,
    elapsed: Duration,
    result: PostResult,
}

impl Report<'_> {
    fn exit(&self) -> Exit {
        match (self.result.class(), &self.result) {
            (ResultClass::Delivered, _) => Exit::Ok,
            (ResultClass::Outage, _) | (_, PostResult::NoResponse(_)) => Exit::Unavailable,
            (ResultClass::Rejected | ResultClass::Ambiguous | ResultClass::Gone, _) => Exit::Failure,
        }
    }

    fn response(&self) -> (Option<u16>, Option<Duration>) {
        match self.result {
            PostResult::Response { status, retry_after, .. } => (Some(status), retry_after),
            PostResult::NotSent(_) | PostResult::NoResponse(_) => (None, None),
        }
    }

    /// Returns the name of the result's class, and what the daemon does about it.
    fn meaning(&self) -> (&'static str, String) {
        match self.result.class() {
            ResultClass::Delivered => ("delivered", "The daemon would record the event as delivered.".into()),
            ResultClass::Outage => {
                let wait = self.response().1.map(humantime::format_duration);
                let wait = wait.map(|wait| format!(" Retry-After asks it to wait {wait}.")).unwrap_or_default();
                ("outage", format!("The daemon would keep all events and try again, without counting attempts.{wait}"))
            }
            ResultClass::Rejected => {
                let attempts = self.webhook.retry_schedule.len() + 1;
                ("rejected", format!("The daemon would count an attempt, and fail the event at attempt {attempts}."))
            }
            ResultClass::Ambiguous => (
                "ambiguous",
                "The daemon would try again, and count attempts only while other events are delivered.".into(),
            ),
            ResultClass::Gone => ("gone", "The daemon would pause this webhook and keep its events.".into()),
        }
    }

    /// Returns the likely remedy for a status. The other results have theirs in their text.
    fn advice(&self) -> Option<&'static str> {
        Some(match self.response().0? {
            400 | 422 => "check that the receiver accepts this body and the type outboxd.test, and has the same secret",
            401 | 403 if self.webhook.secret_file.is_none() => "set secret_file, or the credentials in headers_file",
            401 | 403 => "check that the receiver has the same secret, that the clocks agree, and any headers_file",
            404 | 405 | 410 => "check the URL's path, and that the receiver accepts POST there",
            413 => "raise the receiver's limit on the size of a request",
            415 => "set the Content-Type that the receiver expects in headers_file",
            429 => "lower concurrency, or set max_rate",
            500.. => "read the receiver's log",
            _ => return None,
        })
    }

    fn to_json(&self) -> Value {
        let ((status, retry_after), (result, meaning)) = (self.response(), self.meaning());
        json!({
            "name": self.webhook.name,
            "url": self.origin,
            "webhook_id": self.id,
            "signed": self.webhook.secret_file.is_some(),
            "result": result,
            "status": status,
            "response": self.result.describe(),
            "retry_after_seconds": retry_after.map(|wait| wait.as_secs()),
            "duration_seconds": self.elapsed.as_secs_f64(),
            "meaning": meaning,
            "fix": self.advice(),
        })
    }

    fn to_text(&self) -> String {
        let Self { webhook, origin, id, elapsed, result } = self;
        let signed = if webhook.secret_file.is_some() { "signed" } else { "unsigned" };
        let (response, meaning) = (render::escape_control(&result.describe()), self.meaning().1);
        let advice = self.advice().map(|advice| format!("  what to do: {advice}\n")).unwrap_or_default();
        format!(
            "Webhook:     {} ({origin})\nSample:      {EVENT_TYPE}, {signed}, webhook-id {id}\nResult:      {response} \
             ({} ms)\n\n{meaning}\n{advice}",
            webhook.name,
            elapsed.as_millis()
        )
    }
}
