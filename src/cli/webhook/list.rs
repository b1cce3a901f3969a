//! `outboxd webhook list`, which shows the webhooks of `outboxd status` as a table.

use serde_json::{Value, json};

use crate::cli::context::Context;
use crate::cli::render::{self, Listing};
use crate::cli::{CliError, Exit, status};
use crate::control::status::WebhookStatus;

pub(super) fn list(context: &Context, json: bool) -> Result<Exit, CliError> {
    let webhooks = status::read(context)?.0.webhooks;
    if json {
        return render::json(&json!(webhooks));
    }
    let rows: Vec<Value> = webhooks.iter().map(table_row).collect();
    render::list(
        &Listing::from_rows(&["name", "url", "state", "pending", "failed", "oldest", "last_error"], &rows),
        false,
    )
}

fn table_row(webhook: &WebhookStatus) -> Value {
    let mut row = json!(webhook);
    if webhook.backlog.pending > webhook.backlog.scheduled {
        row["oldest"] = render::duration(webhook.backlog.oldest_pending_age_seconds).into();
    }
    row
}
