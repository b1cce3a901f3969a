//! `outboxd events show`, which prints an event, its state at each webhook, and then the relay's columns.

use serde::Serialize;

use super::args::ShowOptions;
use crate::cli::CliError;
use crate::cli::context::{self, Context};
use crate::cli::render::{Listing, cell, cells};
use crate::cli::report::{Output, Report};
use outboxd_core::capture::external::admin::waiting::WaitingRow;
use outboxd_core::maintenance::direct;
use outboxd_core::reports::browse::{self, EventDetails, EventRef, WebhookDelivery};
use outboxd_core::sqlite::error::chain;
use outboxd_core::suggest;

#[derive(Serialize)]
pub(super) struct ShownEvent {
    #[serde(flatten)]
    event: EventDetails,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    webhooks: Vec<WebhookDelivery>,
}

pub(super) fn show(context: &Context, options: &ShowOptions) -> Result<ShownEvent, CliError> {
    let path = context.database();
    let id = options.id.as_deref().unwrap_or_default();
    let wanted = || options.seq.map_or(EventRef::Id(id), EventRef::Seq);
    let read = |conn: &_| browse::details_at(conn, wanted(), options.webhook.as_deref(), context::now());
    if let Some((event, webhooks)) = direct::read(path, read)? {
        return Ok(ShownEvent { event, webhooks });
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
            "for the id of an aggregate, use `{}`; for the number that lists print as SEQ, use `{}`",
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
            ("holds", cell(&event.holds)),
            ("lease", cell(&event.lease)),
            ("lease_expires_at", cell(&event.lease_expires_at)),
            ("crashes", cell(&event.crashes)),
            ("payload_is_blob", cell(&event.payload_is_blob)),
        ];
        out.lines(progress.map(field));
    }
}

fn webhook_table(webhooks: &[WebhookDelivery]) -> Listing {
    let rows = webhooks.iter().map(|at| {
        let behind = at.behind.as_ref().map(|behind| &behind.event_id);
        cells![at.name, at.label(), at.outcome_at, at.attempt_count, at.next_attempt_at, behind, at.last_error]
    });
    Listing::of(["webhook", "status", "at", "attempts", "next_attempt_at", "behind", "last_error"], rows)
}
