//! `outboxd webhook list`, which shows the webhooks of `outboxd status` as a table.

use serde::Serialize;

use crate::cli::context::Context;
use crate::cli::render::{self, Listing, cells};
use crate::cli::report::{Output, Report};
use crate::cli::{CliError, status};
use crate::status::document::WebhookStatus;

#[derive(Serialize)]
pub(super) struct WebhookList(Vec<WebhookStatus>);

pub(super) fn list(context: &Context) -> Result<WebhookList, CliError> {
    Ok(WebhookList(status::read(context)?.webhooks))
}

impl Report for WebhookList {
    fn text(&self, out: &mut Output) {
        let rows = self.0.iter().map(|WebhookStatus { name, url, state, backlog, last_error, .. }| {
            let has_due_events = backlog.pending > backlog.scheduled;
            let oldest = has_due_events.then(|| render::duration(backlog.oldest_pending_age_seconds));
            cells![name, url, state, backlog.pending, backlog.failed, oldest, last_error]
        });
        out.table(&Listing::of(["name", "url", "state", "pending", "failed", "oldest", "last_error"], rows));
    }
}
