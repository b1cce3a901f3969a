//! `outboxd webhook test`: sends a sample event as the daemon would, and explains the response.
//!
//! A webhook of the configuration needs no daemon. One that only the daemon knows, as after `run --webhook`, is tested
//! by the daemon, so that its URL and secrets stay there.

use std::sync::Arc;
use std::time::Duration;

use serde_json::value::RawValue;

use crate::cli::args::JsonFlag;
use crate::cli::context::{self, Context};
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, Exit, verify};
use crate::config::{DEFAULT_WEBHOOK, Webhook};
use crate::control::protocol::Request;
use crate::control::status::Status;
use crate::control::webhook_test::{self, EVENT_TYPE, TestEvent, TestResult, WebhookTest, WebhookTester};
use crate::http_client::{ClientOptions, HttpClient};
use outboxd_core::maintenance::direct;
use outboxd_core::suggest;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct TestArgs {
    /// Name of the webhook
    name: String,
    /// Data of the sample event, as a JSON object
    #[arg(long, value_name = "JSON", value_parser = parse_data)]
    #[arg(default_value = r#"{"test":true,"message":"A test event from outboxd"}"#, hide_default_value = true)]
    data: Box<RawValue>,
    #[command(flatten)]
    pub(super) json: JsonFlag,
}

fn parse_data(text: &str) -> Result<Box<RawValue>, String> {
    let data: Box<RawValue> = serde_json::from_str(text).map_err(|error| format!("invalid JSON: {error}"))?;
    if data.get().starts_with('{') { Ok(data) } else { Err("the data must be a JSON object".into()) }
}

pub(super) fn test(context: &Context, args: &TestArgs) -> Result<WebhookTest, CliError> {
    let tenant = context.config().tenant.as_deref().map(String::from);
    let sample = TestEvent { data: args.data.get().into(), source: source(context), tenant };
    match context.config().webhook(&args.name) {
        Some(webhook) => send(webhook, &sample),
        None => ask_daemon(context, &args.name, sample),
    }
}

fn send(webhook: &Webhook, sample: &TestEvent) -> Result<WebhookTest, CliError> {
    let client = HttpClient::new(ClientOptions::from(webhook))
        .map_err(|error| CliError::config(format!("webhook {}: {error}", webhook.name)))?;
    let (tester, runtime) = (WebhookTester::new(webhook, client.origin(), Arc::new(client)), verify::runtime()?);
    let result = runtime.block_on(tester.send(sample, context::now()));
    // A DNS lookup that has timed out may still be running.
    runtime.shutdown_background();
    Ok(result?)
}

/// Has the daemon send the sample, if it has the webhook.
fn ask_daemon(context: &Context, name: &str, sample: TestEvent) -> Result<WebhookTest, CliError> {
    let running = match context.ask::<Status>(&Request::Status) {
        Err(error) if name == DEFAULT_WEBHOOK => return Err(error),
        status => status.ok().flatten().map(|status| status.webhooks).unwrap_or_default(),
    };
    // A webhook that is no longer configured has no URL.
    let running = running.iter().filter(|webhook| !webhook.url.is_empty()).map(|webhook| webhook.name.as_str());
    let configured = context.config().webhooks.iter().map(|webhook| webhook.name.as_str());
    let mut known = Vec::from_iter(configured);
    known.extend(running.filter(|name| context.config().webhook(name).is_none()));
    let own_url = || format!("give its URL here, as in `OUTBOXD_WEBHOOK_URL=URL {}`", suggest!(WebhookTest, name));
    if !known.contains(&name) {
        let error = CliError::from(webhook_test::unknown(name, &known));
        let fix = || format!("only a running daemon knows the webhook of `run --webhook`; start it, or {}", own_url());
        return Err(if name == DEFAULT_WEBHOOK { error.fix(fix()) } else { error });
    }
    match context.ask(&Request::WebhookTest { name: name.into(), sample }) {
        Ok(test) => test.ok_or_else(|| CliError::unavailable("the daemon has exited; nothing was sent")),
        // The daemon cannot parse the request.
        Err(error) if error.exit == Exit::Internal => {
            Err(CliError::failure(format!("the running daemon is of an earlier release, and cannot test {name}"))
                .fix(format!("restart it, or {}", own_url())))
        }
        Err(error) => Err(error),
    }
}

/// Returns the source of this database. An endpoint can also be tested before the database exists.
fn source(context: &Context) -> String {
    let source = direct::read(context.database(), |conn| context.source(conn));
    let source = source.unwrap_or_else(|_| context.config().source.clone());
    if source.is_empty() { "outboxd".into() } else { source }
}

impl Report for WebhookTest {
    fn text(&self, out: &mut Output) {
        let Self { name, url, webhook_id, response, meaning, fix, .. } = self;
        let signed = if self.signed { "signed" } else { "unsigned" };
        let millis = Duration::try_from_secs_f64(self.duration_seconds).unwrap_or_default().as_millis();
        out.line(format!("Webhook:     {name} ({url})"));
        out.line(format!("Sample:      {EVENT_TYPE}, {signed}, webhook-id {webhook_id}"));
        out.line(format!("Result:      {response} ({millis} ms)"));
        out.lines(["", meaning]);
        out.lines(fix.iter().map(|fix| format!("  what to do: {fix}")));
    }

    fn exit(&self) -> Exit {
        match (self.result, self.status) {
            (TestResult::Delivered, _) => Exit::Ok,
            (TestResult::Outage, _) | (_, None) => Exit::Unavailable,
            (TestResult::Rejected | TestResult::Ambiguous | TestResult::Gone, Some(_)) => Exit::Failure,
        }
    }
}
