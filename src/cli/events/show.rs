//! `outboxd events show`, which prints every column of an event, its lease, its crash count and its state at each
//! webhook.

use serde::Serialize;

use super::args::ShowOptions;
use crate::cli::CliError;
use crate::cli::context::{self, Context};
use crate::cli::render::{Listing, cell, cells};
use crate::cli::report::{Output, Report};
use outboxd_core::maintenance::direct;
use outboxd_core::reports::browse::{self, EventDetails, EventRef, WebhookDelivery};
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
    let fix = match id.parse::<u32>() {
        Ok(seq) => format!("for the number that lists print as SEQ, use `{}`", suggest!(EventsShow, "--seq", seq)),
        Err(_) => format!(
            "list the IDs with `{}`; published events are removed after retention.published",
            suggest!(EventsList)
        ),
    };
    Err(CliError::failure(format!("event {} not found in {}", wanted(), path.display())).fix(fix))
}

impl Report for ShownEvent {
    fn text(&self, out: &mut Output) {
        let event = &self.event;
        let line = &self.event.line;
        let fields = [
            ("seq", cell(&line.seq)),
            ("event_id", cell(&line.event_id)),
            ("aggregate_type", cell(&line.aggregate_type)),
            ("aggregate_id", cell(&line.aggregate_id)),
            ("aggregate_version", cell(&line.aggregate_version)),
            ("event_type", cell(&line.event_type)),
            ("status", cell(line.label())),
            ("attempt_count", cell(&line.attempt_count)),
            ("created_at", cell(&line.created_at)),
            ("available_at", cell(&line.available_at)),
            ("published_at", cell(&line.published_at)),
            ("stream", cell(&line.stream)),
            ("stream_seq", cell(&line.stream_seq)),
            ("last_error", cell(&line.last_error)),
            ("schema_version", cell(&event.schema_version)),
            ("failing_since", cell(&event.failing_since)),
            ("holds", cell(&event.holds)),
            ("lease", cell(&event.lease)),
            ("lease_expires_at", cell(&event.lease_expires_at)),
            ("crashes", cell(&event.crashes)),
            ("payload_is_blob", cell(&event.payload_is_blob)),
            ("headers_json", cell(&event.headers_json)),
            ("payload_json", cell(&event.payload_json)),
        ];
        out.lines(fields.map(|(name, value)| format!("{name:<18} {value}")));
        if self.webhooks.is_empty() {
            return;
        }
        let rows = self.webhooks.iter().map(|at| {
            let behind = at.behind.as_ref().map(|behind| &behind.event_id);
            cells![at.name, at.label(), at.attempt_count, at.next_attempt_at, behind, at.last_error]
        });
        out.line("");
        out.table(&Listing::of(["webhook", "status", "attempts", "next_attempt_at", "behind", "last_error"], rows));
    }
}
