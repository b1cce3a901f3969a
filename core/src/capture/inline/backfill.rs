//! Backfill, which writes an event for every row of a captured table.
//!
//! Consumers need this if the table had rows before it was captured, or if its triggers were missing for a while.
//!
//! Rows are read in the transaction that writes their events, so each event has the row's current state and follows all
//! older events of that row. The cursor commits with the events, so an interrupted backfill resumes where it stopped.
//! Recreating the triggers resets the cursor, because rows before it may have changed while there were none.

pub mod missed;
pub(super) mod position;

use std::time::{Duration, Instant};

use rusqlite::{CachedStatement, Connection, Transaction, params_from_iter};

use super::drift::{Drift, Initiator};
use super::record;
use crate::capture::backfill::{BackfillKind, BackfillProgress};
use crate::capture::cursor::{cursor_columns, missing_definition, order_by, where_after};
use crate::capture::inline::record::{find, not_captured};
use crate::capture::plan::TriggerPlan;
use crate::capture::spec::CaptureSpec;
use crate::capture::{CaptureFault, table};
use crate::event::headers::AFTER_GAP;
use crate::outbox::audit;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::quote;
use crate::sqlite::sql_value::OwnedValue;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::writes::pacer::TIME_BUDGET;
use crate::{schema, suggest};

const STEP: &str = "backfill a captured table";

/// The maximum number of rows per statement, and per [`TIME_BUDGET`] of a transaction's duration.
const BATCH: i64 = 256;

/// Counts the rows that a backfill still has to write. Scans the whole table.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if the table is not captured, and [`StoreError::Refused`] if it cannot be
/// backfilled.
pub fn remaining(conn: &Connection, table: &str, kind: BackfillKind) -> Result<BackfillProgress> {
    let (table, spec) = find(conn, table)?.ok_or_else(|| not_captured(conn, table))?;
    if schema::columns(conn, &table).step(STEP)?.is_empty() {
        return Err(StoreError::Refused(if existing_tables(conn)?.contains(&table) {
            format!("{table} was renamed; run `{refresh}` first", refresh = suggest!(CaptureRefresh))
        } else {
            CaptureFault::NoTable { table }.to_string()
        }));
    }
    let plan = installed_plan(conn, &table, spec)?;
    table::check_rows(conn, &plan)?;
    let cursor = load_cursor(conn, &table, kind)?;
    BatchWriter::prepare(conn, &plan, &kind.event_type(&plan), None, &cursor)?;
    let sql = format!("SELECT count(*) FROM {} AS x {}", quote(&plan.table), where_after(&plan, &cursor));
    let rows = conn.query_row(&sql, params_from_iter(cursor), |r| r.get(0)).step(STEP)?;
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
    save_cursor(tx, &table, kind, &cursor)?;
    Ok(BackfillProgress { table, event_type, rows, finished })
}

/// What one transaction has written.
pub(crate) struct WrittenRows {
    rows: i64,
    pub(crate) events: u64,
    pub(crate) is_finished: bool,
}

/// Writes events with these `headers` for the rows after `cursor` until `budget` is used up, and advances the cursor.
pub(crate) fn write_rows(
    tx: &Transaction<'_>,
    plan: &TriggerPlan,
    event_type: &str,
    headers: Option<&str>,
    cursor: &mut Vec<OwnedValue>,
    budget: Duration,
) -> Result<WrittenRows> {
    let max_rows = BATCH.saturating_mul((budget.as_millis() / TIME_BUDGET.as_millis()).clamp(1, 1 << 32) as i64);
    let mut writer = BatchWriter::prepare(tx, plan, event_type, headers, cursor)?;
    let mut written = WrittenRows { rows: 0, events: 0, is_finished: false };
    // The size of the rows is unknown, so the first batch is one row.
    let mut elapsed = Duration::ZERO;
    let mut size = 1;
    loop {
        // Compiling the statements does not count: for a wide table it alone would use up the time.
        let started = Instant::now();
        let batch = writer.write(cursor, size).step(STEP)?;
        elapsed += started.elapsed();
        written.rows += batch.rows;
        written.events += batch.events as u64;
        let Some(last) = batch.last else { return Ok(WrittenRows { is_finished: true, ..written }) };
        let had_cursor = !std::mem::replace(cursor, last).is_empty();
        size = next_size(size, written.rows, elapsed, budget).min(max_rows - written.rows);
        if size == 0 {
            return Ok(written);
        }
        if !had_cursor {
            writer = BatchWriter::prepare(tx, plan, event_type, headers, cursor)?;
        }
    }
}

/// Returns how many rows fit into the rest of `hold`, at the rate so far.
fn next_size(size: i64, rows: i64, elapsed: Duration, budget: Duration) -> i64 {
    let fitting = budget.saturating_sub(elapsed).as_secs_f64() / elapsed.as_secs_f64() * rows as f64;
    // A few rows say little about the following ones, so batches grow gradually.
    (fitting.ceil() as i64).min(size * 8).min(BATCH)
}

/// Returns the captured tables that have been completely backfilled since their triggers were created.
pub fn finished(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT table_name FROM outboxd_captures
        WHERE '[]' IN (SELECT value FROM outboxd_meta
            WHERE key IN ('backfill ' || table_name, 'backfill-updated ' || table_name))";
    conn.fetch_all(SQL, [], |r| r.get(0)).step(STEP)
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

/// Returns a number that changes when another connection commits.
pub fn data_version(conn: &Connection) -> Result<i64> {
    conn.fetch_one("PRAGMA data_version", [], |r| r.get(0)).step(STEP)
}

/// Deletes the cursors of a table. Called when its triggers are recreated or dropped.
pub(crate) fn clear_cursor(tx: &Transaction<'_>, table: &str) -> Result<()> {
    const SQL: &str = "DELETE FROM outboxd_meta
        WHERE key COLLATE NOCASE IN ('backfill ' || ?1, 'backfill-updated ' || ?1, 'backfill-resync ' || ?1)";
    tx.execute(SQL, [table]).step(STEP).map(drop)
}

/// Returns the key of the cursor in `outboxd_meta`. Each kind of backfill has its own cursor.
fn cursor_key(table: &str, kind: BackfillKind) -> String {
    match kind {
        BackfillKind::Snapshot => format!("backfill {table}"),
        BackfillKind::Updated => format!("backfill-updated {table}"),
    }
}

/// Loads the cursor: the values of the [`cursor_columns`] in the last row written. Empty if no backfill is in progress.
fn load_cursor(conn: &Connection, table: &str, kind: BackfillKind) -> Result<Vec<OwnedValue>> {
    let text = schema::meta_get(conn, &cursor_key(table, kind))?;
    // An unreadable cursor restarts the backfill. That may repeat rows but never skips any.
    Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
}

fn save_cursor(tx: &Transaction<'_>, table: &str, kind: BackfillKind, cursor: &[OwnedValue]) -> Result<()> {
    let text = serde_json::to_string(cursor)
        .map_err(|e| StoreError::Refused(format!("cannot save the backfill cursor: {e}")))?;
    schema::meta_set(tx, &cursor_key(table, kind), text)
}

/// Returns the plan of a capture, provided that its triggers match its table. If they did not, a row could change after
/// its snapshot without producing a complete event.
pub(crate) fn installed_plan(conn: &Connection, table: &str, spec: CaptureSpec) -> Result<TriggerPlan> {
    let drift = Drift::detect(conn, table.into(), spec, Initiator::Daemon)?;
    let (_, plan) = drift.plan(conn)?;
    if !drift.installed.matches(&plan) {
        return Err(StoreError::Refused(format!(
            "the triggers of {table} are out of date; run `{refresh}` first",
            refresh = suggest!(CaptureRefresh, table)
        )));
    }
    Ok(plan)
}

/// The rows whose events were written together.
struct WrittenBatch {
    rows: i64,
    /// Two rows with one aggregate id have only one.
    events: usize,
    /// The cursor after them; `None` if they are the last of the table.
    last: Option<Vec<OwnedValue>>,
}

/// The statements of a batch. Their parameters are the cursor and the number of rows.
struct BatchWriter<'a> {
    /// Selects the last row of the batch and the one after it.
    seek: CachedStatement<'a>,
    count: CachedStatement<'a>,
    snapshots: [CachedStatement<'a>; 2],
}

impl<'a> BatchWriter<'a> {
    /// Prepares the statements for the start of the table if `cursor` is empty, and otherwise for any cursor.
    fn prepare(
        conn: &'a Connection,
        plan: &TriggerPlan,
        event_type: &str,
        headers: Option<&str>,
        cursor: &[OwnedValue],
    ) -> Result<Self> {
        let prepare = |sql: &str| match conn.prepare_cached(sql) {
            Ok(statement) => Ok(statement),
            Err(error) => refuse_if_unreadable(&plan.table, &error).and(Err(error).step(STEP)),
        };
        let table = quote(&plan.table);
        let size = format!("?{}", cursor.len() + 1);
        let columns = cursor_columns(plan).into_iter().map(|(column, _)| column).collect::<Vec<_>>().join(", ");
        let rows = format!("{} {}", where_after(plan, cursor), order_by(plan));
        let [versions, events] = plan.snapshots(event_type, headers, &format!("{rows} LIMIT {size}"));
        Ok(Self {
            seek: prepare(&format!("SELECT {columns} FROM {table} AS x {rows} LIMIT 2 OFFSET {size} - 1"))?,
            count: prepare(&format!("SELECT count(*) FROM (SELECT 1 FROM {table} AS x {rows} LIMIT {size})"))?,
            snapshots: [prepare(&versions)?, prepare(&events)?],
        })
    }

    /// Writes the events of the next `size` rows after `cursor`.
    fn write(&mut self, cursor: &[OwnedValue], size: i64) -> rusqlite::Result<WrittenBatch> {
        let limit = OwnedValue::Integer(size);
        let params = || params_from_iter(cursor.iter().chain([&limit]));
        self.snapshots[0].execute(params())?;
        let events = self.snapshots[1].execute(params())?;
        let columns = self.seek.column_count();
        let read = |row: &rusqlite::Row<'_>| (0..columns).map(|i| row.get(i)).collect();
        let mut found: Vec<Vec<OwnedValue>> = self.seek.query_map(params(), read)?.collect::<rusqlite::Result<_>>()?;
        if found.len() == 2 {
            return Ok(WrittenBatch { rows: size, events, last: Some(found.swap_remove(0)) });
        }
        Ok(WrittenBatch { rows: self.count.query_row(params(), |r| r.get(0))?, events, last: None })
    }
}

/// Explains an error that is caused by a collation or function which only the application defines.
fn refuse_if_unreadable(table: &str, error: &rusqlite::Error) -> Result<()> {
    let Some(reason) = missing_definition(error) else { return Ok(()) };
    let remedy = if reason.contains("collation") { "" } else { "exclude the generated column that calls it, or " };
    Err(StoreError::Refused(format!(
        "only the application can read the rows of {table} ({reason}); {remedy}let the application update every row"
    )))
}

/// Returns the options and the [installed plan](installed_plan) of a captured table.
pub(crate) fn plan_of(conn: &Connection, table: &str) -> Result<(CaptureSpec, TriggerPlan)> {
    let (table, spec) = find(conn, table)?.ok_or_else(|| not_captured(conn, table))?;
    Ok((spec.clone(), installed_plan(conn, &table, spec)?))
}
