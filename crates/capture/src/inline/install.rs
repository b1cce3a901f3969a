//! Creates and drops the triggers of a capture, together with its record.

use rusqlite::{Connection, Transaction};

use super::drift::Drift;
use super::triggers::{self, KINDS, TRACKER};
use super::{backfill, record, redefined};
use crate::common::plan::TriggerPlan;
use crate::common::spec::CaptureSpec;
use crate::common::trigger_sql::create_triggers;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::{schema, suggest};

const STEP: &str = "change what is captured";

/// Writes the triggers and the record of a capture. `existing` is the capture that is replaced.
///
/// # Errors
/// [`StoreError::UnsupportedTable`] if a name is taken or the table could not be written afterwards. Nothing is changed
/// then.
pub(crate) fn install(
    tx: &Transaction<'_>,
    existing: Option<&Drift>,
    spec: &CaptureSpec,
    plan: &TriggerPlan,
) -> Result<()> {
    check_names(tx, existing.map(|drift| drift.name.as_str()), plan)?;
    tx.execute_batch("SAVEPOINT capture").step(STEP)?;
    match replace(tx, existing, spec, plan) {
        Ok(()) => tx.execute_batch("RELEASE capture").step(STEP),
        Err(error) => {
            // After an I/O error, SQLite has already rolled back the whole transaction, and this statement fails too.
            let _ = tx.execute_batch("ROLLBACK TO capture; RELEASE capture");
            Err(error)
        }
    }
}

fn replace(tx: &Transaction<'_>, existing: Option<&Drift>, spec: &CaptureSpec, plan: &TriggerPlan) -> Result<()> {
    let former = existing.map(|drift| drift.name.as_str());
    record::save(tx, former, &plan.table, spec)?;
    if existing.is_none() && backfill::missed::list(tx)?.iter().any(|missed| missed.table == plan.table) {
        // The gap that began with the end of an earlier capture lasts until now.
        backfill::missed::mark(tx, &plan.table, None)?;
    }
    if let Some(drift) = existing.filter(|drift| drift.needs_triggers(plan)) {
        remove(tx, &drift.name, &drift.recorded)?;
    }
    drop_triggers(tx, &plan.table, &KINDS)?;
    drop_triggers(tx, &plan.table, &[TRACKER])?;
    redefined::remember(tx, &plan.table, &spec.aggregate_type)?;
    create_triggers(tx, &plan.table, &plan.triggers())
}

/// Drops all triggers of a capture, and the state that depends on them.
pub(crate) fn remove(tx: &Transaction<'_>, table: &str, spec: &CaptureSpec) -> Result<()> {
    const SAVED_ROWS: &str = "DELETE FROM outboxd_capture_rows WHERE aggregate_type IN (?1, ?1 || char(1))";
    drop_triggers(tx, table, &KINDS)?;
    drop_triggers(tx, table, &[TRACKER])?;
    tx.execute(SAVED_ROWS, [&spec.aggregate_type]).step(STEP)?;
    backfill::clear_cursor(tx, table)
}

pub(crate) fn drop_triggers(tx: &Transaction<'_>, table: &str, kinds: &[&str]) -> Result<()> {
    for kind in kinds {
        tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {}", quote(&triggers::name(kind, table)))).step(STEP)?;
    }
    Ok(())
}

/// Checks that no other capture uses the table or the aggregate type, and that the trigger names are not taken. `own`
/// is the table name under which this capture is recorded.
pub(crate) fn check_names(conn: &Connection, own: Option<&str>, plan: &TriggerPlan) -> Result<()> {
    for (table, other) in record::recorded(conn)?.into_iter().filter(|(table, _)| own != Some(table)) {
        if table.eq_ignore_ascii_case(&plan.table) {
            return Err(StoreError::UnsupportedTable(format!(
                "the table was renamed to {table}, but another capture already exists under that name; to remove the \
                 other capture, run `{remove}`",
                remove = suggest!(CaptureRemove, table)
            )));
        }
        if other.aggregate_type == plan.aggregate_type {
            return Err(StoreError::UnsupportedTable(format!(
                "the type {} is already used by the captured table {table}, and rows of the two tables could get the \
                 same id in events; choose another type with --type",
                plan.aggregate_type
            )));
        }
    }
    if own.is_some_and(|own| own.eq_ignore_ascii_case(&plan.table)) {
        return Ok(());
    }
    for (name, _) in plan.triggers() {
        if schema::stored_sql(conn, &name)?.is_some() {
            return Err(StoreError::UnsupportedTable(format!(
                "the schema already has an object named {name}; drop it first"
            )));
        }
    }
    Ok(())
}
