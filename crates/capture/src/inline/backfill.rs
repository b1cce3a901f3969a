//! Backfill, which writes an event for every row of a captured table.
//!
//! Consumers need a backfill if the table had rows before it was captured, or if its triggers were missing for a while.
//!
//! Rows are read in the transaction that writes their events, so each event has the row's current state and follows all
//! older events of that row. The cursor commits with the events, so an interrupted backfill resumes where it stopped.
//! Recreating the triggers resets the cursor, because rows before the cursor may have changed while the table had no
//! triggers.

pub mod missed;
pub(super) mod position;
mod rows;

use std::time::Duration;

use rusqlite::{Connection, Transaction};

use super::drift::{Drift, Initiator};
use super::record;
use crate::common::backfill::{BackfillKind, BackfillProgress};
use crate::common::cursor::count_after;
use crate::common::fault::CaptureFault;
use crate::common::plan::TriggerPlan;
use crate::common::spec::CaptureSpec;
use crate::common::table;
use crate::inline::record::{find, not_captured};
use outboxd_event::headers::AFTER_GAP;
use outboxd_store::outbox::audit;
use outboxd_store::schema::meta::{self, Cache, Key};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::{schema, suggest};

pub(crate) use rows::WrittenRows;
pub use rows::write_rows;

const STEP: &str = "backfill a captured table";

/// Counts the rows that a backfill still has to write. Scans the whole table.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if the table is not captured, and [`StoreError::UnsupportedTable`] if it cannot be
/// backfilled.
pub fn remaining(conn: &Connection, table: &str, kind: BackfillKind) -> Result<BackfillProgress> {
    let (table, spec) = find(conn, table)?.ok_or_else(|| not_captured(conn, table))?;
    if schema::columns(conn, &table).step(STEP)?.is_empty() {
        return Err(StoreError::UnsupportedTable(if existing_tables(conn)?.contains(&table) {
            format!("{table} was renamed; run `{refresh}` first", refresh = suggest!(CaptureRefresh))
        } else {
            CaptureFault::NoTable { table }.to_string()
        }));
    }
    let plan = installed_plan(conn, &table, spec)?;
    table::check_rows(conn, &plan)?;
    let cursor = load_cursor(conn, &table, kind)?;
    rows::check_readable(conn, &plan, &kind.event_type(&plan))?;
    let rows = count_after(conn, &plan, &cursor).step(STEP)?;
    Ok(BackfillProgress { event_type: kind.event_type(&plan), table, rows, finished: false })
}

/// Writes events for the next rows until `budget` is used up, and for at least one row.
///
/// Call this repeatedly until the result is `finished`. A further call starts a new backfill.
///
/// # Errors
/// The same as for [`remaining`].
pub fn write_chunk(
    tx: &Transaction<'_>,
    actor: &str,
    table: &str,
    kind: BackfillKind,
    budget: Duration,
) -> Result<BackfillProgress> {
    let (table, spec) = find(tx, table)?.ok_or_else(|| not_captured(tx, table))?;
    let plan = installed_plan(tx, &table, spec)?;
    let mut cursor = load_cursor(tx, &table, kind)?;
    let event_type = kind.event_type(&plan);
    if cursor.is_empty() {
        audit::write(tx, actor, "capture backfill", &table, &format!("begun: every row as {event_type}"))?;
    }
    let has_missed = missed::list(tx)?.iter().any(|missed| missed.table == table);
    let headers = has_missed.then(|| serde_json::json!({ AFTER_GAP: "true" }).to_string());
    let WrittenRows { rows, is_finished: finished, .. } =
        write_rows(tx, &plan, &event_type, headers.as_deref(), &mut cursor, budget)?;
    if finished {
        cursor.clear();
        // Also discard the cursor of an interrupted backfill of the other kind.
        clear_cursor(tx, &table)?;
        missed::clear(tx, &table)?;
        audit::write(tx, actor, "capture backfill", &table, "finished")?;
    }
    cursor_key(&table, kind).set(tx, &cursor)?;
    Ok(BackfillProgress { table, event_type, rows, finished })
}

/// Returns the captured tables that have been completely backfilled since their triggers were created.
pub fn finished(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT table_name FROM outboxd_captures
        WHERE '[]' IN (SELECT value FROM outboxd_meta
            WHERE key IN (?1 || table_name, ?2 || table_name))";
    conn.fetch_all(SQL, [meta::BACKFILL.prefix(), meta::BACKFILL_UPDATED.prefix()], |r| r.get(0)).step(STEP)
}

/// Returns the names of all captured tables in order, including those that were dropped.
pub fn captured_tables(conn: &Connection) -> Result<Vec<String>> {
    let mut tables: Vec<String> =
        conn.fetch_all("SELECT table_name FROM outboxd_captures", [], |r| r.get(0)).step(STEP)?;
    tables.extend(record::unregistered(conn)?.into_iter().map(|(table, _)| table));
    tables.sort();
    Ok(tables)
}

/// Returns the names of the captured tables that exist, possibly under a new name. A renamed table keeps its triggers.
pub fn existing_tables(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT table_name FROM outboxd_captures
        WHERE lower(table_name) IN (SELECT lower(name) FROM sqlite_master WHERE type = 'table')
            OR ?1 || table_name IN (SELECT name FROM sqlite_master WHERE type = 'trigger')";
    conn.fetch_all(SQL, [super::triggers::name("insert", "")], |r| r.get(0)).step(STEP)
}

/// Deletes the cursors of a table. Called when its triggers are recreated or dropped.
pub(crate) fn clear_cursor(tx: &Transaction<'_>, table: &str) -> Result<()> {
    const SQL: &str = "DELETE FROM outboxd_meta WHERE key COLLATE NOCASE IN (?2 || ?1, ?3 || ?1, ?4 || ?1)";
    let values = [table, meta::BACKFILL.prefix(), meta::BACKFILL_UPDATED.prefix(), meta::RESYNC.prefix()];
    tx.execute(SQL, values).step(STEP).map(drop)
}

/// Each kind of backfill has its own cursor.
pub fn cursor_key(table: &str, kind: BackfillKind) -> Key<Cache<Vec<OwnedValue>>> {
    match kind {
        BackfillKind::Snapshot => meta::BACKFILL.typed().of(table),
        BackfillKind::Updated => meta::BACKFILL_UPDATED.typed().of(table),
    }
}

/// Loads the cursor: the key of the last row written. Empty if no backfill is in progress.
fn load_cursor(conn: &Connection, table: &str, kind: BackfillKind) -> Result<Vec<OwnedValue>> {
    Ok(cursor_key(table, kind).get(conn)?.unwrap_or_default())
}

/// Returns the plan of a capture, provided that its triggers match its table. With outdated triggers, a row could
/// change after its snapshot without producing a complete event.
pub fn installed_plan(conn: &Connection, table: &str, spec: CaptureSpec) -> Result<TriggerPlan> {
    let drift = Drift::detect(conn, table.into(), spec, Initiator::Daemon)?;
    let (_, plan) = drift.plan(conn)?;
    if !drift.installed.matches(&plan) {
        return Err(StoreError::UnsupportedTable(format!(
            "the triggers of {table} are out of date; run `{refresh}` first",
            refresh = suggest!(CaptureRefresh, table)
        )));
    }
    Ok(plan)
}

/// Returns the options and the [installed plan](installed_plan) of a captured table.
pub fn plan_of(conn: &Connection, table: &str) -> Result<(CaptureSpec, TriggerPlan)> {
    let (table, spec) = find(conn, table)?.ok_or_else(|| not_captured(conn, table))?;
    Ok((spec.clone(), installed_plan(conn, &table, spec)?))
}
