//! Writes the notices of the log reader to the daemon's log.

use std::collections::BTreeMap;
use std::path::Path;

use outboxd_capture::external::admin::read_only::{self, Unattended};
use outboxd_capture::external::admin::report::ExternalCaptures;
use outboxd_capture::external::{Findings, Notice};
use outboxd_event::quote;
use outboxd_store::suggest;

/// Logs the notices of one step. Tables share a line, because repeated messages are suppressed.
///
/// `has_error` is true if the daemon is reporting why it cannot capture.
pub(super) fn log(notices: Vec<Notice>, application: &Path, has_error: bool) {
    let database = application.display();
    let mut changes = BTreeMap::<&str, Vec<String>>::new();
    let mut skipped = Vec::new();
    let mut withheld = Vec::new();
    for notice in notices {
        let mut changed = |how, table| changes.entry(how).or_default().push(table);
        match notice {
            Notice::Captured { table } => changed("capturing tables", table),
            Notice::Updated { table, was_captured: true } => changed("updated the triggers of changed tables", table),
            Notice::Updated { table, was_captured: false } => changed("restored missing triggers", table),
            Notice::Removed { table } => changed("stopped capturing tables", table),
            Notice::Skipped(table) => skipped.push(format!("{}: {}", table.table, table.reason)),
            Notice::Withheld { table, columns } => {
                withheld.extend(columns.iter().map(|column| format!("{table}.{column}")))
            }
            Notice::FoundSecret { table, columns } => {
                let columns = columns.join(", ");
                tracing::warn!(
                    table,
                    columns,
                    "a row may have a secret, so its event omits that value; other rows are not affected; see `{}`",
                    suggest!(Status)
                );
            }
            Notice::Revealed { table, columns } => {
                tracing::warn!(
                    table,
                    columns = columns.join(", "),
                    "publishing columns that were left out of earlier events"
                )
            }
            Notice::Compared { table, findings } => log_comparison(&table, findings),
            Notice::Unlogged { table, findings: Findings { created, updated, deleted, without_key, .. } } => {
                tracing::warn!(
                    table,
                    created,
                    updated,
                    deleted,
                    "found changes that fired no trigger, and wrote events"
                );
                log_rows_without_key(&table, without_key);
            }
            Notice::Overlooked { table } => tracing::warn!(
                table,
                "a full comparison found changes that were missed when they were written; their events are late, but \
                 none is lost. Unless the file was replaced, please report this as a bug"
            ),
            Notice::Unreadable { table, why } => {
                let why = &*quote::hide(&why);
                tracing::warn!(table, why, "cannot compare a table; some of its changes may have no events")
            }
            Notice::NotBegun => {
                let remedy = ExternalCaptures::not_begun_remedy(has_error);
                tracing::warn!(%database, "{}; {remedy}", ExternalCaptures::NOT_BEGUN);
            }
            Notice::RolledBack => {
                tracing::warn!(%database, "rolled back a transaction that a crash of the application had interrupted")
            }
            Notice::DroppedFromLog { triggers } => tracing::warn!(
                triggers = triggers.join(", "),
                "dropped another program's triggers on outboxd_changes, because they can make the application's \
                 writes fail; configure that program to skip this table"
            ),
            Notice::Gap => {
                tracing::warn!(%database, "the change log has a gap, as after a reset or a restore; comparing all tables")
            }
            Notice::TakenOver => tracing::warn!(
                %database,
                "the previous outbox of this file is gone, with any events that it had not delivered. Sending the rows \
                 that the change log still names; to send all rows, run `{}`, unless capture.backfill is set",
                suggest!(CaptureBackfill, "--missed")
            ),
            Notice::LeftReadOnly => tracing::warn!(
                %database,
                "added triggers and a change log to a file that was captured read-only; if that was a mistake, restart \
                 with --read-only"
            ),
            Notice::EmitTable => tracing::info!(%database, "delivering the custom events of the table outboxd_emit"),
            Notice::Rejected { rows, first } => tracing::error!(
                rows,
                rowid = first.rowid,
                aggregate = first.aggregate,
                why = first.reason,
                "rows of outboxd_emit are invalid, and block their aggregates until they are corrected or deleted"
            ),
            Notice::Advice(advice) => {
                tracing::warn!("keep migrations from dropping the table outboxd_changes. {advice}")
            }
        }
    }
    for (how, tables) in changes {
        tracing::info!(tables = tables.join(", "), "{how}");
    }
    if !skipped.is_empty() {
        tracing::warn!(why = skipped.join(". "), "declared tables are skipped");
    }
    if !withheld.is_empty() {
        let columns = withheld.join(", ");
        tracing::warn!(columns, "columns that may hold a secret are withheld; see `{}`", suggest!(Status));
    }
}

/// Logs what a read-only capture has `found`, unless it was `known`.
pub(super) fn log_unattended(found: Unattended, known: Unattended, application: &Path) {
    let database = application.display();
    if found.has_triggers && !known.has_triggers {
        tracing::warn!(%database, "the file still has triggers and a change log; {}", read_only::removal_advice());
    }
    if found.has_custom_events && !known.has_custom_events {
        tracing::warn!(%database, "outboxd_emit has rows, which a read-only capture neither delivers nor deletes");
    }
}

fn log_comparison(table: &str, findings: Findings) {
    let Findings { rows, created, updated, deleted, snapshots, without_key } = findings;
    if findings.events() > 0 {
        tracing::info!(table, rows, created, updated, deleted, snapshots, "compared a table and wrote events");
    } else if rows > 0 {
        tracing::info!(table, rows, "compared a table; no row needs an event");
    }
    log_rows_without_key(table, without_key);
}

fn log_rows_without_key(table: &str, without_key: u64) {
    if without_key > 0 {
        tracing::warn!(
            table,
            rows = without_key,
            "some rows have no events, because their key is NULL or gives the same aggregate id as another row; see \
             `{}`",
            suggest!(Status)
        );
    }
}
