//! `outboxd webhook log`, which shows the requests that the running daemon remembers.

use serde::Serialize;

use crate::cli::CliError;
use crate::cli::args::JsonFlag;
use crate::cli::context::Context;
use crate::cli::render::{Listing, cells};
use crate::cli::report::{Output, Report};
use crate::control::protocol::Request;
use crate::telemetry::request_log::{LoggedRequest, RequestFilter};
use outboxd_store::suggest;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct LogArgs {
    /// Name of the webhook
    name: String,
    /// Only show the requests that contain this event
    #[arg(long, value_name = "ID")]
    event: Option<String>,
    /// Only show the requests that did not deliver their events
    #[arg(long)]
    failed: bool,
    /// Maximum number of requests to show
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    #[command(flatten)]
    pub(super) json: JsonFlag,
}

#[derive(Serialize)]
#[serde(transparent)]
pub(super) struct RequestList {
    requests: Vec<LoggedRequest>,
    /// The event that was asked for.
    #[serde(skip)]
    event: Option<String>,
}

pub(super) fn log(context: &Context, args: &LogArgs) -> Result<RequestList, CliError> {
    let filter = RequestFilter {
        event: args.event.clone(),
        tenant: context.config().tenant.as_deref().map(String::from),
        only_failed: args.failed,
        limit: args.limit as usize,
    };
    match context.ask(&Request::WebhookLog { name: args.name.clone(), filter })? {
        Some(requests) => Ok(RequestList { requests, event: args.event.clone() }),
        None => Err(CliError::unavailable("no daemon is running, and requests are only logged in the daemon's memory")
            .fix(format!(
                "start the daemon, or see the state and the last error of each event with `{}`",
                suggest!(EventsList, "--webhook", &args.name)
            ))),
    }
}

impl RequestList {
    /// Names one event of a request, and counts the others.
    fn events(&self, request: &LoggedRequest) -> String {
        let named = self.event.as_ref().or(request.events.first()).cloned().unwrap_or_default();
        match request.events.len() {
            0 | 1 => named,
            count => format!("{named} +{}", count - 1),
        }
    }
}

impl Report for RequestList {
    fn text(&self, out: &mut Output) {
        if let (Some(id), []) = (&self.event, &self.requests[..]) {
            let show = suggest!(EventsShow, id);
            return out.note(format!("no recent request has this event; `{show}` says whether it was delivered"));
        }
        let rows = self.requests.iter().map(|request| {
            let LoggedRequest { at, method, path, result, status, response, .. } = request;
            let duration = format!("{:.0} ms", request.duration_seconds * 1_000.0);
            cells![at, self.events(request), format!("{method} {path}"), result, status, duration, response]
        });
        let listing = Listing::of(["time", "events", "request", "result", "status", "duration", "response"], rows);
        out.table(&listing.with_tenants(self.requests.iter().filter_map(|request| request.tenant.as_deref())));
    }
}
