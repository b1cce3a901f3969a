//! `outboxd webhook test`: sends a sample or a stored event as the daemon would, and explains the response.
//!
//! A webhook of the configuration needs no daemon. One that only the daemon knows, as after `run --webhook`, is tested
//! by the daemon, so that its URL and secrets stay there.

use std::sync::Arc;
use std::time::Duration;

use serde_json::value::RawValue;

use crate::cli::args::JsonFlag;
use crate::cli::context::{self, Context};
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit, render, verify};
use crate::config::{DEFAULT_WEBHOOK, Webhook};
use crate::control::protocol::Request;
use crate::control::webhook_test::{
    self, EVENT_TYPE, PREVIEW_BYTES, RequestPreview, TestEvent, TestOutcome, WebhookTest, WebhookTester,
};
use crate::http_client::{ClientOptions, HttpClient};
use crate::status::document::Status;
use crate::telemetry::request_log::RequestResult;
use outboxd_setup::direct;
use outboxd_store::outbox::rows;
use outboxd_store::suggest;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct TestArgs {
    /// Name of the webhook
    name: String,
    /// Data of the sample event, as a JSON object
    #[arg(long, value_name = "JSON", value_parser = parse_data)]
    #[arg(default_value = r#"{"test":true,"message":"A test event from outboxd"}"#, hide_default_value = true)]
    data: Box<RawValue>,
    /// Use this stored event instead of a sample
    #[arg(long, value_name = "ID", conflicts_with = "data")]
    event: Option<String>,
    /// Print the request instead of sending it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    pub(super) json: JsonFlag,
}

fn parse_data(text: &str) -> Result<Box<RawValue>, String> {
    let data: Box<RawValue> = serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?;
    if data.get().starts_with('{') { Ok(data) } else { Err("the data must be a JSON object".into()) }
}

pub(super) fn test(context: Context, args: &TestArgs) -> Result<TestOutcome, CliError> {
    let context = &if args.event.is_some() { context.require_file()? } else { context };
    let tenant = context.config().tenant.as_deref().map(String::from);
    let sample = TestEvent { data: args.data.get().into(), source: source(context), tenant };
    match context.config().webhook(&args.name) {
        Some(webhook) => run(context, webhook, &sample, args),
        None => ask_daemon(context, sample, args),
    }
}

fn run(context: &Context, webhook: &Webhook, sample: &TestEvent, args: &TestArgs) -> Result<TestOutcome, CliError> {
    let read = |id| direct::read(context.database(), |conn| rows::read_event_by_id(conn, id));
    let stored = args.event.as_deref().map(read).transpose()?;
    let client = HttpClient::new(ClientOptions::from(webhook))
        .map_err(|error| CliError::config(format!("webhook {}: {error}", webhook.name)))?;
    let tester = WebhookTester::new(webhook, client.outline(), Arc::new(client));
    let runtime = verify::runtime()?;
    let result = runtime.block_on(tester.run(sample, stored.as_deref(), args.dry_run, context::now()));
    // A DNS lookup that has timed out may still be running.
    runtime.shutdown_background();
    Ok(result?)
}

/// Has the daemon run the test, if it has the webhook.
fn ask_daemon(context: &Context, sample: TestEvent, args: &TestArgs) -> Result<TestOutcome, CliError> {
    let name = args.name.as_str();
    let running = match context.ask::<Status>(&Request::Status) {
        Err(error) if name == DEFAULT_WEBHOOK => return Err(error),
        status => status.ok().flatten().map(|status| status.webhooks).unwrap_or_default(),
    };
    // A webhook that is no longer configured has no URL.
    let running = running.iter().filter(|webhook| !webhook.url.is_empty()).map(|webhook| webhook.name.as_str());
    let configured = context.config().webhooks.iter().map(|webhook| webhook.name.as_str());
    let mut known = Vec::from_iter(configured);
    known.extend(running.filter(|name| context.config().webhook(name).is_none()));
    let own_url = || {
        format!(
            "give the webhook's URL to this command, as in `OUTBOXD_WEBHOOK_URL=URL {}`",
            suggest!(WebhookTest, name)
        )
    };
    if !known.contains(&name) {
        let error = CliError::from(webhook_test::unknown(name, &known));
        let fix = || {
            format!("only a running daemon knows the webhook of `run --webhook`; start that daemon, or {}", own_url())
        };
        return Err(if name == DEFAULT_WEBHOOK { error.fix(fix()) } else { error });
    }
    let request = Request::WebhookTest { name: name.into(), sample, event: args.event.clone(), dry_run: args.dry_run };
    context.ask(&request)?.ok_or_else(|| CliError::unavailable("the daemon has exited; nothing was sent"))
}

/// Returns the source of this database. An endpoint can also be tested before the database exists.
fn source(context: &Context) -> String {
    let source = direct::read(context.database(), |conn| context.source(conn));
    let source = source.unwrap_or_else(|_| context.config().source.clone());
    if source.is_empty() { "outboxd".into() } else { source }
}

impl Report for TestOutcome {
    fn text(&self, out: &mut Output) {
        match self {
            Self::Sent(test) => describe_test(test, out),
            Self::DryRun(request) => describe_request(request, out),
        }
    }

    fn exit(&self) -> Exit {
        let Self::Sent(test) = self else { return Exit::Ok };
        match (test.result, test.status) {
            (RequestResult::Delivered, _) => Exit::Ok,
            (RequestResult::Outage, _) | (_, None) => Exit::Unavailable,
            (RequestResult::Rejected | RequestResult::Ambiguous | RequestResult::Gone, Some(_)) => Exit::Failure,
        }
    }
}

fn describe_test(test: &WebhookTest, out: &mut Output) {
    let WebhookTest { name, url, webhook_id, response, meaning, fix, .. } = test;
    let signed = if test.signed { "signed" } else { "unsigned" };
    let millis = Duration::try_from_secs_f64(test.duration_seconds).unwrap_or_default().as_millis();
    let (label, event) = test.event_id.as_deref().map_or(("Sample:", EVENT_TYPE), |id| ("Event:", id));
    out.line(format!("Webhook:     {name} ({url})"));
    out.line(format!("{label:13}{event}, {signed}, webhook-id {webhook_id}"));
    out.line(format!("Result:      {response} ({millis} ms)"));
    out.lines(["", meaning]);
    out.lines(fix.iter().map(|fix| format!("  what to do: {fix}")));
}

fn describe_request(request: &RequestPreview, out: &mut Output) {
    out.line(format!("{} {}", request.method, request.url));
    out.lines(request.headers.iter().map(|(name, value)| format!("{name}: {value}")));
    if !request.body.is_empty() {
        out.text(format!("\n{}\n", render::escape_note(request.body.trim_end_matches('\n'))));
    }
    if request.body_bytes > PREVIEW_BYTES {
        out.note(format!("the body has {} bytes, of which the first {PREVIEW_BYTES} are shown", request.body_bytes));
    }
    out.note("nothing was sent");
}
