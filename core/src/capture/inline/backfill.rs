//! Backfill, which writes an event for every row of a captured table.
//!
//! Consumers need this if the table had rows before it was captured, or if its triggers were missing for a while.
//!
//! Rows are read in the transaction that writes their events, so each event has the row's current state and follows all
//! older events of that row. The cursor commits with the events, so an interrupted backfill resumes where it stopped.
//! Recreating the triggers resets the cursor, because rows before it may have changed while there were none.

pub mod missed;
pub mod position;

use std::time::{Duration, Instant};

use rusqlite::types::{FromSql, FromSqlError, FromSqlResult, ToSql, ToSqlOutput, ValueRef};
use rusqlite::{CachedStatement, Connection, Transaction, params_from_iter};
use serde::{Deserialize, Serialize};

use super::drift::{Drift, Initiator};
use super::record;
use super::triggers::{TriggerPlan, UniqueConstraint};
use crate::capture::spec::CaptureSpec;
use crate::capture::{CaptureFault, find, not_captured, table};
use crate::event::headers::AFTER_GAP;
use crate::outbox::audit;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::quote;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::writes::pacer::TIME_BUDGET;
use crate::{schema, suggest};

const STEP: &str = "backfill a captured table";

/// The maximum number of rows per statement, and per [`TIME_BUDGET`] of a transaction's duration.
const BATCH: i64 = 256;

/// The suffix of the event type of backfilled events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum BackfillKind {
    /// The current state of the row, which a consumer may or may not have seen.
    Snapshot,
    /// For consumers that do not handle snapshots but accept an update of an unknown row.
    Updated,
}

impl BackfillKind {
    pub(crate) fn event_type(self, plan: &TriggerPlan) -> String {
        let kind = match self {
            Self::Snapshot => "snapshot",
            Self::Updated => "updated",
        };
        format!("{}.{kind}", plan.aggregate_type)
    }
}

/// The number of rows that one transaction backfilled, or that remain to be backfilled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackfillProgress {
    pub table: String,
    pub event_type: String,
    pub rows: i64,
    /// Whether no rows remain.
    pub finished: bool,
}

/// A value of the cursor, in a form that JSON preserves exactly.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum CursorValue {
    Integer(i64),
    Text(String),
    Blob(Vec<u8>),
    /// Text that is not valid UTF-8.
    RawText {
        text: Vec<u8>,
    },
    /// The bits of a real, which may be infinite.
    Real {
        real: u64,
    },
}

impl FromSql for CursorValue {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        match value {
            ValueRef::Integer(number) => Ok(Self::Integer(number)),
            ValueRef::Text(bytes) => Ok(match String::from_utf8(bytes.into()) {
                Ok(text) => Self::Text(text),
                Err(error) => Self::RawText { text: error.into_bytes() },
            }),
            ValueRef::Blob(bytes) => Ok(Self::Blob(bytes.into())),
            ValueRef::Real(number) => Ok(Self::Real { real: number.to_bits() }),
            ValueRef::Null => Err(FromSqlError::InvalidType),
        }
    }
}

impl ToSql for CursorValue {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        Ok(ToSqlOutput::Borrowed(match self {
            Self::Integer(number) => ValueRef::Integer(*number),
            Self::Text(text) => ValueRef::Text(text.as_bytes()),
            Self::Blob(bytes) => ValueRef::Blob(bytes),
            Self::RawText { text } => ValueRef::Text(text),
            Self::Real { real } => ValueRef::Real(f64::from_bits(*real)),
        }))
    }
}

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
    let (mut cursor, event_type) = (load_cursor(tx, &table, kind)?, kind.event_type(&plan));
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
    cursor: &mut Vec<CursorValue>,
    budget: Duration,
) -> Result<WrittenRows> {
    let max_rows = BATCH.saturating_mul((budget.as_millis() / TIME_BUDGET.as_millis()).clamp(1, 1 << 32) as i64);
    let mut writer = BatchWriter::prepare(tx, plan, event_type, headers, cursor)?;
    let mut written = WrittenRows { rows: 0, events: 0, is_finished: false };
    // The size of the rows is unknown, so the first batch is one row.
    let (mut elapsed, mut size) = (Duration::ZERO, 1);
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
fn load_cursor(conn: &Connection, table: &str, kind: BackfillKind) -> Result<Vec<CursorValue>> {
    let text = schema::meta_get(conn, &cursor_key(table, kind))?;
    // An unreadable cursor restarts the backfill. That may repeat rows but never skips any.
    Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
}

fn save_cursor(tx: &Transaction<'_>, table: &str, kind: BackfillKind, cursor: &[CursorValue]) -> Result<()> {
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
    last: Option<Vec<CursorValue>>,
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
        cursor: &[CursorValue],
    ) -> Result<Self> {
        let prepare = |sql: &str| match conn.prepare_cached(sql) {
            Ok(statement) => Ok(statement),
            Err(error) => refuse_if_unreadable(&plan.table, &error).and(Err(error).step(STEP)),
        };
        let (table, size) = (quote(&plan.table), format!("?{}", cursor.len() + 1));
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
    fn write(&mut self, cursor: &[CursorValue], size: i64) -> rusqlite::Result<WrittenBatch> {
        let limit = CursorValue::Integer(size);
        let params = || params_from_iter(cursor.iter().chain([&limit]));
        self.snapshots[0].execute(params())?;
        let events = self.snapshots[1].execute(params())?;
        let columns = self.seek.column_count();
        let read = |row: &rusqlite::Row<'_>| (0..columns).map(|i| row.get(i)).collect();
        let mut found: Vec<Vec<CursorValue>> = self.seek.query_map(params(), read)?.collect::<rusqlite::Result<_>>()?;
        if found.len() == 2 {
            return Ok(WrittenBatch { rows: size, events, last: Some(found.swap_remove(0)) });
        }
        Ok(WrittenBatch { rows: self.count.query_row(params(), |r| r.get(0))?, events, last: None })
    }
}

/// Returns SQLite's message if a statement needs a collation or function that only the application defines.
pub(crate) fn missing_definition(error: &rusqlite::Error) -> Option<String> {
    let reason = match error {
        rusqlite::Error::SqlInputError { msg, .. } => msg.clone(),
        other => other.to_string(),
    };
    ["no such collation", "no such function", "unknown function"]
        .iter()
        .any(|text| reason.contains(text))
        .then_some(reason)
}

/// Explains an error that is caused by a collation or function which only the application defines.
fn refuse_if_unreadable(table: &str, error: &rusqlite::Error) -> Result<()> {
    let Some(reason) = missing_definition(error) else { return Ok(()) };
    let remedy = if reason.contains("collation") { "" } else { "exclude the generated column that calls it, or " };
    Err(StoreError::Refused(format!(
        "only the application can read the rows of {table} ({reason}); {remedy}let the application update every row"
    )))
}

/// Returns the WHERE clause for the rows after a cursor, whose values are the parameters from `?1`. A row with NULL in
/// its key has no events; the inbox may have written it.
pub(crate) fn where_after(plan: &TriggerPlan, cursor: &[CursorValue]) -> String {
    let fits = plan.key.iter().map(|key| format!("({})", plan.is_valid_key_part(key, "x")));
    // The collations go with the parameters: SQLite does not search an index for a row value whose columns have a
    // COLLATE.
    let (columns, values): (Vec<String>, Vec<String>) = cursor_columns(plan)
        .into_iter()
        .zip(1..)
        .map(|((column, collate), i)| (column, format!("?{i}{collate}")))
        .unzip();
    let later = (!cursor.is_empty()).then(|| format!("({}) > ({})", columns.join(", "), values.join(", ")));
    format!("WHERE {}", fits.chain(later).collect::<Vec<_>>().join(" AND "))
}

pub(crate) fn order_by(plan: &TriggerPlan) -> String {
    let terms: Vec<String> = cursor_columns(plan).into_iter().map(|(column, collate)| column + &collate).collect();
    format!("ORDER BY {}", terms.join(", "))
}

/// Returns the columns of the cursor, each with its COLLATE clause. They are those of a unique index within the key, so
/// their order is total and stable. Without such an index the key contains an alias of the rowid, which VACUUM does not
/// change.
pub(crate) fn cursor_columns(plan: &TriggerPlan) -> Vec<(String, String)> {
    let in_key = |(name, _): &(String, String)| plan.key.iter().any(|key| key.name.eq_ignore_ascii_case(name));
    let mut terms = plan.key.iter().map(|key| (format!("x.{}", quote(&key.name)), String::new())).collect();
    for unique in &plan.uniques {
        match unique {
            UniqueConstraint::Columns(columns) if columns.iter().all(in_key) => {
                let term = |(name, collation): &(String, String)| {
                    (format!("x.{}", quote(name)), format!(" COLLATE {}", quote(collation)))
                };
                return columns.iter().map(term).collect();
            }
            UniqueConstraint::Rowid(name) => terms = vec![(format!("x.{name}"), String::new())],
            UniqueConstraint::Columns(_) | UniqueConstraint::Expression { .. } => {}
        }
    }
    terms
}
