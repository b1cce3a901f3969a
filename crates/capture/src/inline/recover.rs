//! Restores the records of captures from their triggers or from the sidecar file, after a tool has emptied or dropped
//! `outboxd_captures`.

use rusqlite::{Connection, Transaction};

use super::backfill::missed;
use super::drift::{Drift, Initiator};
use super::record::{self, Record};
use super::triggers::PREFIX;
use super::{install, sidecar};
use outboxd_store::outbox::audit;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::suggest;

/// Returns whether [`register`] has work to do.
pub fn has_unregistered(conn: &Connection) -> Result<bool> {
    Ok(!record::unregistered(conn)?.is_empty())
}

/// Stores the records of the captures that only have triggers, and returns their tables. The schema does not change.
pub fn register(tx: &Transaction<'_>, actor: &str) -> Result<Vec<String>> {
    store(tx, actor, record::unregistered(tx)?)
}

fn store(tx: &Transaction<'_>, actor: &str, records: Vec<Record>) -> Result<Vec<String>> {
    for (table, spec) in &records {
        record::save(tx, None, table, spec)?;
        audit::write(tx, actor, "capture add", table, &spec.to_json())?;
    }
    Ok(records.into_iter().map(|(table, _)| table).collect())
}

/// Like [`register`], but returns a message for each capture. A capture whose options cannot be recovered from its
/// triggers gets a message too.
pub fn recover_captures(tx: &Transaction<'_>, actor: &str) -> Result<Vec<String>> {
    let recovered = register(tx, actor)?.into_iter().map(|table| format!("{table} is captured as before"));
    let unreadable = record::triggers_without_row(tx)?.into_iter().map(|table| {
        format!(
            "the triggers of {table} still write events, but the options of its capture are lost; drop the triggers \
             {PREFIX}*_{table}, then run `{}`",
            suggest!(CaptureAdd, table)
        )
    });
    Ok(recovered.chain(unreadable).collect())
}

/// Restores the captures that only the sidecar file knows, and returns a message for each capture. If a table does not
/// exist yet, the daemon creates its triggers later, as it does for a table that is being rebuilt.
pub fn restore_lost(tx: &Transaction<'_>, actor: &str) -> Result<Vec<String>> {
    let tables = store(tx, actor, sidecar::absent(tx, &record::recorded(tx)?)?)?;
    let updated = crate::inline::follow(tx, actor, &tables)?;
    let describe = |table: &String| {
        if updated.iter().all(|update| update.table != *table) {
            return Ok(format!(
                "the capture of {table} was restored, but has no triggers yet; run `{}` when the table is ready",
                suggest!(CaptureRefresh, table)
            ));
        }
        if !updated.iter().any(|update| update.table == *table && update.missed) {
            return Ok(format!("{table} is captured as before, and the daemon sends the rows that have changed"));
        }
        missed::mark(tx, table, None)?;
        Ok(format!(
            "{table} is captured as before; run `{}` to publish the rows that were written in the meantime",
            suggest!(CaptureBackfill, table)
        ))
    };
    tables.iter().map(describe).collect()
}

/// Returns the tables whose captures are lost.
pub fn lost_tables(conn: &Connection) -> Result<Vec<String>> {
    Ok(sidecar::lost(conn, &record::recorded(conn)?)?.into_iter().map(|(table, _)| table).collect())
}

/// Replaces the triggers of an earlier release with current triggers that publish the same columns under the same
/// names. A capture that has lost triggers is left for the daemon, which restores the triggers and reports the gap.
pub fn upgrade_triggers(tx: &Transaction<'_>) -> Result<()> {
    for (name, recorded) in record::recorded(tx)? {
        let drift = Drift::detect(tx, name, recorded, Initiator::Daemon)?;
        if drift.recorded.follow || !drift.installed.is_complete() {
            continue;
        }
        let upgraded = drift.plan(tx).and_then(|(spec, plan)| match drift.needs_update(&spec, &plan) {
            true => install::install(tx, Some(&drift), &spec, &plan),
            false => Ok(()),
        });
        match upgraded {
            // After a refusal the old triggers keep working, and `capture list` shows the reason.
            Ok(()) | Err(StoreError::UnsupportedTable(_)) => {}
            Err(other) => return Err(other),
        }
    }
    Ok(())
}
