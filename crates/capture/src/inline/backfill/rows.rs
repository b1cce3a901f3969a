//! Writes the events of a table's next rows, in batches that fit into the time of one transaction.

use std::time::{Duration, Instant};

use rusqlite::{CachedStatement, Connection, Row, Transaction, params_from_iter};

use super::STEP;
use crate::common::cursor::{key_order, missing_definition, rows_with_key};
use crate::common::plan::TriggerPlan;
use outboxd_event::AggregateName;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::key_order::{KeyOrder, RowSelection};
use outboxd_store::sqlite::sql_text::literal;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::writes::pacer::TIME_BUDGET;

/// The maximum number of rows per batch, and per [`TIME_BUDGET`] of a transaction's duration.
const BATCH: i64 = 256;

/// What one transaction has written.
#[derive(Default)]
pub struct WrittenRows {
    pub(super) rows: i64,
    /// Can be less than `rows`, because two rows with the same aggregate id get only one event.
    pub events: u64,
    pub is_finished: bool,
}

/// Writes events with these `headers` for the rows after `cursor` until `budget` is used up, and advances the cursor.
/// Skips the rows that are reported as erased rows that have come back.
pub fn write_rows(
    tx: &Transaction<'_>,
    plan: &TriggerPlan,
    event_type: &str,
    headers: Option<&str>,
    cursor: &mut Vec<OwnedValue>,
    budget: Duration,
) -> Result<WrittenRows> {
    let max_rows = BATCH.saturating_mul((budget.as_millis() / TIME_BUDGET.as_millis()).clamp(1, 1 << 32) as i64);
    let writer =
        BatchWriter { conn: tx, plan, order: key_order(plan), rows: rows_to_send(tx, plan)?, event_type, headers };
    let mut written = WrittenRows::default();
    let mut elapsed = Duration::ZERO;
    // The size of the rows is unknown, so the first batch is one row.
    let mut size = 1;
    while size > 0 && !written.is_finished {
        elapsed += writer.write(cursor, size, &mut written).or_else(|error| explain(&plan.table, error))?;
        size = next_size(size, written.rows, elapsed, budget).min(max_rows - written.rows);
    }
    Ok(written)
}

fn rows_to_send(conn: &Connection, plan: &TriggerPlan) -> Result<RowSelection> {
    let rows = rows_with_key(plan);
    if meta::ERASED_ROW_RETURNED.is_empty(conn)? {
        return Ok(rows);
    }
    let prefix = literal(meta::ERASED_ROW_RETURNED.of(AggregateName::new(&plan.aggregate_type, "")).name());
    Ok(rows.and(&format!("NOT EXISTS (SELECT 1 FROM outboxd_meta WHERE key = {prefix} || {})", plan.id("x"))))
}

/// Returns [`StoreError::UnsupportedTable`] if only the application can read the table's rows.
pub(super) fn check_readable(conn: &Connection, plan: &TriggerPlan, event_type: &str) -> Result<()> {
    let writer =
        BatchWriter { conn, plan, order: key_order(plan), rows: rows_with_key(plan), event_type, headers: None };
    let rows = writer.order.all_in_order(writer.rows.clone());
    writer.prepare_snapshots(&rows).map(drop).or_else(|error| explain(&plan.table, error))
}

/// Returns how many rows fit into the rest of `budget`, at the rate so far.
fn next_size(size: i64, rows: i64, elapsed: Duration, budget: Duration) -> i64 {
    let fitting = budget.saturating_sub(elapsed).as_secs_f64() / elapsed.as_secs_f64() * rows as f64;
    // A few rows say little about the following ones, so batches grow gradually.
    (fitting.ceil() as i64).min(size * 8).min(BATCH)
}

struct BatchWriter<'a> {
    conn: &'a Connection,
    plan: &'a TriggerPlan,
    order: KeyOrder,
    rows: RowSelection,
    event_type: &'a str,
    headers: Option<&'a str>,
}

impl BatchWriter<'_> {
    /// Writes the events of the next `size` rows, advances `cursor` and adds to `written`.
    ///
    /// Returns only the part of the elapsed time that depends on `size`. Finding the ranges and compiling their
    /// statements is not counted: these steps would take as long for a smaller batch, and for a wide table they alone
    /// would use up the budget.
    fn write(&self, cursor: &mut Vec<OwnedValue>, size: i64, written: &mut WrittenRows) -> rusqlite::Result<Duration> {
        let mut ranges = self.order.ranges(self.conn, self.rows.clone(), cursor);
        let mut missing = size;
        let mut elapsed = Duration::ZERO;
        while let Some(range) = ranges.next_range()? {
            // Reading one extra key shows whether the table has more rows.
            let mut keys = self.read_keys(&range, missing + 1)?;
            let has_more = keys.len() as i64 > missing;
            keys.truncate(missing as usize);
            let rows = keys.len() as i64;
            if let Some(last) = keys.pop() {
                // With only a LIMIT, SQLite would render every row of a range that it sorts.
                let batch = self.order.up_to(range, &last);
                let [mut versions, mut events] = self.prepare_snapshots(&batch)?;
                let parameters = [&batch.values[..], &[OwnedValue::Integer(rows)]].concat();
                let started = Instant::now();
                versions.execute(params_from_iter(&parameters))?;
                written.events += events.execute(params_from_iter(&parameters))? as u64;
                elapsed += started.elapsed();
                written.rows += rows;
                missing -= rows;
                *cursor = last;
            }
            if has_more {
                return Ok(elapsed);
            }
        }
        written.is_finished = true;
        Ok(elapsed)
    }

    fn read_keys(&self, range: &RowSelection, limit: i64) -> rusqlite::Result<Vec<Vec<OwnedValue>>> {
        let sql = format!("SELECT {} {}", self.order.column_list(), range.sql());
        let read = |row: &Row<'_>| (0..self.order.columns.len()).map(|at| row.get(at)).collect();
        self.conn.prepare_cached(&sql)?.query_map(params_from_iter(&range.values), read)?.take(limit as usize).collect()
    }

    /// Prepares the statements for the versions and the events. Their last parameter is the number of rows.
    fn prepare_snapshots(&self, range: &RowSelection) -> rusqlite::Result<[CachedStatement<'_>; 2]> {
        let rows = format!("{} LIMIT ?{}", range.sql(), range.values.len() + 1);
        let [versions, events] = self.plan.snapshots(self.event_type, self.headers, &rows);
        Ok([self.conn.prepare_cached(&versions)?, self.conn.prepare_cached(&events)?])
    }
}

/// Explains an error that is caused by a collation or function which only the application defines.
fn explain<T>(table: &str, error: rusqlite::Error) -> Result<T> {
    let Some(reason) = missing_definition(&error) else { return Err(error).step(STEP) };
    let remedy = if reason.contains("collation") { "" } else { "exclude the generated column that calls it, or " };
    Err(StoreError::UnsupportedTable(format!(
        "only the application can read the rows of {table} ({reason}); {remedy}let the application update every row, \
         so that the triggers write the events"
    )))
}
