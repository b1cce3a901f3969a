//! The transactions behind `outboxd capture` and `outboxd copy resync`.

use std::path::Path;
use std::time::Duration;

use rusqlite::Transaction;

use super::{BackfillStep, ResyncStep};
use outboxd_admin::erase::columns;
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::inline::backfill::{self, missed};
use outboxd_capture::{self as capture, CaptureOptions, CaptureResult, CaptureState};
use outboxd_copy::resync;
use outboxd_event::Millis;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::locks;
use outboxd_store::sqlite::writes::pacer::{TIME_BUDGET, TIME_BUDGET_ALONE};

pub(super) fn add(
    tx: &Transaction<'_>,
    actor: &str,
    definition: &CaptureOptions,
    dry_run: bool,
    skip_refused: bool,
) -> Result<CaptureResult> {
    if skip_refused && let Some(why) = capture::inline::reason_to_leave_out(tx, &definition.table)? {
        return Ok(CaptureResult::skipped(&definition.table, why));
    }
    match capture::inline::add(tx, actor, definition, dry_run) {
        Ok(mut result) if !dry_run => {
            // Unless the backlog is long, the relay gets no chance to send an event with an excluded column.
            if let Some(begun) = result.excluded.take() {
                result.excluded = columns::advance(tx, &begun.aggregate_type)?;
            }
            record_missed(tx, result)
        }
        // The script for all tables has only what is missing.
        Ok(mut result) if skip_refused && result.state == CaptureState::Unchanged => {
            result.sql.clear();
            Ok(result)
        }
        Err(error) if skip_refused && error.concerns_one_capture() => {
            Ok(CaptureResult::skipped(&definition.table, error.to_string()))
        }
        result => result,
    }
}

pub(super) fn refresh(tx: &Transaction<'_>, actor: &str, tables: &[String]) -> Result<Vec<CaptureResult>> {
    capture::inline::refresh(tx, actor, tables)?.into_iter().map(|result| record_missed(tx, result)).collect()
}

/// Records that the table needs a backfill, if it does.
fn record_missed(tx: &Transaction<'_>, result: CaptureResult) -> Result<CaptureResult> {
    if result.missed {
        missed::mark(tx, &result.table, None)?;
    }
    Ok(result)
}

/// Runs one transaction of a backfill.
pub(super) fn backfill(tx: &Transaction<'_>, actor: &str, table: &str, kind: BackfillKind) -> Result<BackfillStep> {
    let progress = backfill::write_chunk(tx, actor, table, kind, time_budget(tx))?;
    Ok(BackfillStep { progress, alone: is_alone(tx) })
}

/// Runs one transaction of a resync.
pub(super) fn resync(
    tx: &Transaction<'_>,
    actor: &str,
    table: &str,
    id: Option<&str>,
    now: Millis,
) -> Result<ResyncStep> {
    let progress = match id {
        None => resync::start(tx, actor, table)?,
        Some(id) => resync::scan(tx, table, id, time_budget(tx), now)?,
    };
    Ok(ResyncStep { progress, alone: is_alone(tx) })
}

fn time_budget(tx: &Transaction<'_>) -> Duration {
    if is_alone(tx) { TIME_BUDGET_ALONE } else { TIME_BUDGET }
}

/// Returns whether it is certain that no other process has the database open. For the pause, call it at the end of the
/// transaction, because a process that has opened the database meanwhile may be waiting for the lock.
fn is_alone(tx: &Transaction<'_>) -> bool {
    // With a rollback journal, a connection holds no lock between its attempts.
    let journal_mode = tx.pragma_query_value(None, "journal_mode", |row| row.get::<_, String>(0));
    let is_wal = journal_mode.is_ok_and(|mode| mode == "wal");
    is_wal && tx.path().is_some_and(|path| !locks::is_open_elsewhere(Path::new(path)))
}
