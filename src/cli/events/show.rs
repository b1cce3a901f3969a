//! `outboxd events show`, which prints an event, its state at each webhook, and then the progress of its delivery.

use serde::Serialize;

use super::args::ShowOptions;
use crate::cli::CliError;
use crate::cli::context::{self, Context};
use crate::cli::render::{Listing, cell, cells};
use crate::cli::report::{Output, Report};
use crate::telemetry::humanize::count;
use outboxd_admin::reports::browse::{self, EventDetails, EventRef, EventStatus, WebhookDelivery};
use outboxd_capture::external::admin::waiting::WaitingRow;
use outboxd_setup::direct;
use outboxd_store::sqlite::error::chain;
use outboxd_store::suggest;

#[derive(Serialize)]
pub(super) struct ShownEvent {
    #[serde(flatten)]
    event: EventDetails,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    webhooks: Vec<WebhookDelivery>,
    /// With `--webhook`, the event has its status at that webhook, but `holds` still describes the outbox's row.
    #[serde(skip)]
    is_at_webhook: bool,
}

pub(super) fn show(context: &Context, options: &ShowOptions) -> Result<ShownEvent, CliError> {
    let path = context.database();
    let id = options.id.as_deref().unwrap_or_default();
    let wanted = || options.seq.map_or(EventRef::Id(id), EventRef::Seq);
    let read = |conn: &_| browse::details_at(conn, wanted(), options.webhook.as_deref(), context::now());
    if let Some((event, webhooks)) = direct::read(path, read)? {
        return Ok(ShownEvent { event, webhooks, is_at_webhook: options.webhook.is_some() });
    }
    let mut message = format!("event {} not found in {}", wanted(), path.display());
    if options.seq.is_none() {
        match direct::read(path, |conn| WaitingRow::find(conn, id)) {
            Ok(Some(row)) => return Err(CliError::failure(row.to_string()).fix(row.remedy())),
            Ok(None) => {}
            Err(error) => message += &format!(", and outboxd_emit was not searched: {}", chain(&error)),
        }
    }
    let fix = match id.parse::<u32>() {
        Ok(seq) => format!(
            "if you meant the id of an aggregate, use `{}`; if you meant the number in the SEQ column of a list, use \
             `{}`",
            suggest!(EventsList, "--aggregate", format!("TYPE/{id}")),
            suggest!(EventsShow, "--seq", seq)
        ),
        Err(_) => format!(
            "list the IDs with `{}`; published events are removed after retention.published, and discarded ones are \
             in the audit log",
            suggest!(EventsList)
        ),
    };
    Err(CliError::failure(message).fix(fix))
}

impl Report for ShownEvent {
    fn text(&self, out: &mut Output) {
        let event = &self.event;
        let line = &self.event.line;
        let field = |(name, value): (&str, String)| format!("{name:<18} {value}");
        let content = [
            ("event_id", cell(&line.event_id)),
            ("event_type", cell(&line.event_type)),
            ("aggregate_type", cell(&line.aggregate_type)),
            ("aggregate_id", cell(&line.aggregate_id)),
            ("aggregate_version", cell(&line.aggregate_version)),
            ("created_at", cell(&line.created_at)),
            ("schema_version", cell(&event.schema_version)),
            ("headers_json", cell(&event.headers_json)),
            ("payload_json", cell(&event.payload_json)),
        ];
        out.lines(content.map(field));
        out.line("");
        if !self.webhooks.is_empty() {
            out.table(&webhook_table(&self.webhooks));
            out.line("");
        }
        let progress = [
            ("status", cell(line.label())),
            ("published_at", cell(&line.published_at)),
            ("stream", cell(&line.stream)),
            ("stream_seq", cell(&line.stream_seq)),
            ("attempt_count", cell(&line.attempt_count)),
            ("last_error", cell(&line.last_error)),
            ("failing_since", cell(&event.failing_since)),
            ("available_at", cell(&line.available_at)),
            ("seq", cell(&line.seq)),
        ];
        out.lines(progress.map(field));
        let remarks = self.remarks();
        if !remarks.is_empty() {
            out.line("");
            out.lines(remarks);
        }
    }
}

impl ShownEvent {
    /// Explains the remaining fields of the JSON, each only when it affects this event.
    fn remarks(&self) -> Vec<String> {
        let event = &self.event;
        let line = &event.line;
        let mut remarks = Vec::new();
        if line.status == EventStatus::Failed && event.holds && !self.is_at_webhook {
            remarks.push(format!(
                "this failed event blocks the later events of {}/{} until you retry or discard it",
                line.aggregate_type, line.aggregate_id
            ));
        }
        if line.status == EventStatus::Pending
            && let Some(until) = &event.lease_expires_at
        {
            remarks.push(format!("a daemon has reserved this event for publishing until {until}"));
        }
        if event.crashes > 0 {
            let times = count(event.crashes.unsigned_abs(), "time");
            remarks.push(format!("the daemon crashed {times} while this event was in flight"));
        }
        if event.payload_is_blob {
            remarks.push("payload_json is stored as a BLOB instead of as text".into());
        }
        remarks
    }
}

fn webhook_table(webhooks: &[WebhookDelivery]) -> Listing {
    let rows = webhooks.iter().map(|at| {
        let behind = at.behind.as_ref().map(|behind| &behind.event_id);
        cells![at.name, at.label(), at.outcome_at, at.attempt_count, at.next_attempt_at, behind, at.last_error]
    });
    Listing::of(["webhook", "status", "at", "attempts", "next_attempt_at", "behind", "last_error"], rows)
}
