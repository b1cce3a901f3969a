//! The transactions behind `outboxd capture`.

use rusqlite::Transaction;
use serde_json::{Value, json};

use outboxd_core::capture::backfill::{self, Kind};
use outboxd_core::capture::{self, Definition};
use outboxd_core::sqlite::error::{Result, StoreError};

pub(super) fn add(
    tx: &Transaction<'_>,
    actor: &str,
    wanted: &Definition,
    dry_run: bool,
    skip_refused: bool,
) -> Result<Value> {
    match capture::add(tx, actor, wanted, dry_run) {
        Ok(done) => Ok(json!([done])),
        Err(StoreError::Refused(why)) if skip_refused => {
            Ok(json!([{"table": wanted.table, "type": wanted.table, "state": "skipped", "detail": why}]))
        }
        Err(error) => Err(error),
    }
}

pub(super) fn refresh(tx: &Transaction<'_>, actor: &str, tables: &[String]) -> Result<Value> {
    Ok(json!(capture::refresh(tx, actor, tables)?))
}

/// Runs one transaction of a backfill. The result includes `data_version`, from which the command learns whether other processes
/// write.
pub(super) fn backfill(tx: &Transaction<'_>, actor: &str, table: &str, kind: Kind, idle: bool) -> Result<Value> {
    let hold = if idle { backfill::IDLE_HOLD } else { backfill::HOLD };
    let mut result = json!(backfill::slice(tx, actor, table, kind, hold)?);
    result["data_version"] = backfill::data_version(tx)?.into();
    Ok(result)
}
