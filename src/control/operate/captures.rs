//! The transactions behind `outboxd capture`.

use std::path::Path;

use rusqlite::Transaction;
use serde_json::{Value, json};

use outboxd_core::capture::backfill::{self, BackfillKind, missed};
use outboxd_core::capture::{self, CaptureOptions, CaptureResult};
use outboxd_core::sqlite::error::{Result, StoreError};
use outboxd_core::sqlite::locks;

pub(super) fn add(
    tx: &Transaction<'_>,
    actor: &str,
    definition: &CaptureOptions,
    dry_run: bool,
    skip_refused: bool,
) -> Result<Value> {
    match capture::add(tx, actor, definition, dry_run) {
        Ok(result) if dry_run => Ok(json!([result])),
        Ok(result) => record_missed(tx, &[result]),
        Err(StoreError::Refused(why)) if skip_refused => Ok(
            json!([{"table": definition.table, "type": definition.table, "state": "skipped", "detail": why, "warnings": [], "missed": false}]),
        ),
        Err(error) => Err(error),
    }
}

pub(super) fn refresh(tx: &Transaction<'_>, actor: &str, tables: &[String]) -> Result<Value> {
    record_missed(tx, &capture::refresh(tx, actor, tables)?)
}

/// Records the tables that need a backfill, and returns all results as JSON.
fn record_missed(tx: &Transaction<'_>, results: &[CaptureResult]) -> Result<Value> {
    for result in results.iter().filter(|result| result.missed) {
        missed::mark(tx, &result.table, None)?;
    }
    Ok(json!(results))
}

/// Runs one transaction of a backfill.
///
/// The CLI chooses the next delay from two extra fields of the result: `data_version`, which reveals commits by other
/// processes, and `alone`, which is true if no other process has the database open.
pub(super) fn backfill(
    tx: &Transaction<'_>,
    actor: &str,
    table: &str,
    kind: BackfillKind,
    idle: bool,
) -> Result<Value> {
    let is_alone = || tx.path().is_some_and(|path| !locks::is_open_elsewhere(Path::new(path)));
    let hold = match idle {
        false => backfill::TIME_BUDGET,
        true if is_alone() => backfill::EXCLUSIVE_TIME_BUDGET,
        true => backfill::IDLE_TIME_BUDGET,
    };
    let mut result = json!(backfill::write_chunk(tx, actor, table, kind, hold)?);
    result["data_version"] = backfill::data_version(tx)?.into();
    // Checked again, because a process that opened the database meanwhile may be waiting for the lock.
    result["alone"] = is_alone().into();
    Ok(result)
}
