//! `outboxd audit`, which lists the audit log, newest first.

use serde::Serialize;

use crate::cli::CliError;
use crate::cli::context::Context;
use crate::cli::render::{Listing, cells};
use crate::cli::report::{Output, Report};
use outboxd_setup::direct;
use outboxd_store::outbox::audit::{self, AuditEntry};

#[derive(Serialize)]
pub(super) struct AuditLog(Vec<AuditEntry>);

pub(super) fn list(context: &Context, limit: u32) -> Result<AuditLog, CliError> {
    Ok(AuditLog(direct::read(context.database(), |conn| audit::list(conn, limit))?))
}

impl Report for AuditLog {
    fn text(&self, out: &mut Output) {
        let rows = self.0.iter().map(|entry| {
            cells![entry.id, entry.at, entry.actor, entry.verb, truncate(&entry.target), truncate(&entry.detail)]
        });
        out.table(&Listing::of(["id", "at", "actor", "verb", "target", "detail"], rows));
    }
}

/// Truncates a field of an audit entry, which can contain hundreds of IDs or the whole payload of a discarded event.
fn truncate(text: &str) -> String {
    const MAX_CHARS: usize = 200;
    match text.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{} ... (use --json for the full text)", &text[..end]),
        None => text.to_owned(),
    }
}
