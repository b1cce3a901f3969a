//! Backfill: every row of a captured table becomes an event, for readers that have not been told of it: the table had rows
//! before its capture, or lost its triggers for a while.
//!
//! Invariants: one transaction reads rows and writes their events, so an event holds the row as it stands, behind every
//! older event of that row · the key of the last row commits with the events, so a backfill that was killed goes on there ·
//! new triggers forget that key: what changed while there were none may lie before it.

pub mod missed;

use std::time::{Duration, Instant};

use rusqlite::types::{FromSql, FromSqlError, FromSqlResult, ToSql, ToSqlOutput, ValueRef};
use rusqlite::{Connection, Transaction, params_from_iter};
use serde::{Deserialize, Serialize};

use super::triggers::{Plan, Unique};
use super::{find, not_captured, table};
use crate::outbox::audit;
use crate::schema;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::{normal, quote};
use crate::sqlite::statements::Statements;

const STEP: &str = "tell the rows of a captured table";

/// How long one transaction should write events; finding the place, and the commit, come on top.
pub const HOLD: Duration = Duration::from_millis(3);

/// The same while no other process writes.
pub const IDLE_HOLD: Duration = Duration::from_millis(25);

/// Keys that one transaction reads: more than it can tell of.
const KEYS: usize = 256;

/// What the events are called behind their type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    /// The row as it stands, whether a reader knows it or not.
    Snapshot,
    /// For readers that do not know snapshots, and take an update of a row that is new to them.
    Updated,
}

impl Kind {
    fn of(self, plan: &Plan) -> String {
        let kind = match self {
            Self::Snapshot => "snapshot",
            Self::Updated => "updated",
        };
        format!("{}.{kind}", plan.aggregate_type)
    }
}

/// What one transaction told, or what is left to tell.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Told {
    pub table: String,
    pub event_type: String,
    pub rows: i64,
    /// No row is left.
    pub finished: bool,
}

/// A value that can stand in a key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
enum Part {
    Integer(i64),
    Text(String),
    Blob(Vec<u8>),
}

impl FromSql for Part {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        match value {
            ValueRef::Integer(number) => Ok(Self::Integer(number)),
            ValueRef::Text(_) => value.as_str().map(|text| Self::Text(text.into())),
            ValueRef::Blob(bytes) => Ok(Self::Blob(bytes.into())),
            ValueRef::Null | ValueRef::Real(_) => Err(FromSqlError::InvalidType),
        }
    }
}

impl ToSql for Part {
    fn to_sql(&self) -> rusqlite::Result<ToSqlOutput<'_>> {
        match self {
            Self::Integer(number) => number.to_sql(),
            Self::Text(text) => text.to_sql(),
            Self::Blob(bytes) => bytes.to_sql(),
        }
    }
}

/// How many rows a backfill has to tell, or still has where one was interrupted. Reads the whole table.
///
/// # Errors
/// [`StoreError::NotFound`] for a table that is not captured, [`StoreError::Refused`] where its rows cannot be told.
pub fn ahead(conn: &Connection, table: &str, kind: Kind) -> Result<Told> {
    let (table, spec) = find(conn, table)?.ok_or_else(|| not_captured(table))?;
    let plan = table::plan(conn, &table, &spec)?;
    require_triggers(conn, &plan)?;
    let place = place(conn, &table, kind)?;
    let sql = format!("SELECT count(*) {}", behind(&plan, &place));
    let rows = conn.query_row(&sql, params_from_iter(place), |r| r.get(0)).step(STEP)?;
    Ok(Told { event_type: kind.of(&plan), table, rows, finished: false })
}

/// Tells the next rows, for as long as `hold`, but at least one. To be called until it answers that it is finished; a call
/// after that begins again.
///
/// # Errors
/// Those of [`ahead`].
pub fn slice(tx: &Transaction<'_>, actor: &str, table: &str, kind: Kind, hold: Duration) -> Result<Told> {
    let (table, spec) = find(tx, table)?.ok_or_else(|| not_captured(table))?;
    let plan = table::shape(tx, &table, &spec)?;
    require_triggers(tx, &plan)?;
    let (mut place, event_type) = (place(tx, &table, kind)?, kind.of(&plan));
    if place.is_empty() {
        audit::write(tx, actor, "capture backfill", &table, &format!("begun: every row as {event_type}"))?;
    }
    let found = next(tx, &plan, &place)?;
    let (all, began, mut rows) = (found.len(), Instant::now(), 0);
    let key: Vec<String> = (1..=plan.key.len()).map(|i| format!("?{i}")).collect();
    let row = plan.row(&key);
    let statements = plan.snapshots(&event_type, &row[row.find(" AS x WHERE").unwrap_or_default() + 5..]);
    for row in found {
        if rows > 0 && began.elapsed() >= hold {
            break;
        }
        for sql in &statements {
            tx.change(sql, params_from_iter(&row.key)).step(STEP)?;
        }
        place = row.place;
        rows += 1;
    }
    let finished = rows == all && all < KEYS;
    if finished {
        place.clear();
        // one under the other name that was broken off is no longer wanted: it begins again
        forget(tx, &table)?;
        missed::clear(tx, &table)?;
        audit::write(tx, actor, "capture backfill", &table, "finished")?;
    }
    note(tx, &table, kind, &place)?;
    Ok(Told { table, event_type, rows: rows as i64, finished })
}

/// The captured tables whose rows were all told since they have their triggers.
pub fn finished(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT table_name FROM outboxd_captures
        WHERE '[]' IN (SELECT value FROM outboxd_meta
            WHERE key IN ('backfill ' || table_name, 'backfill-updated ' || table_name))";
    conn.list(SQL, [], |r| r.get(0)).step(STEP)
}

/// The names of all captured tables, in order, including those that were dropped.
pub fn captured_tables(conn: &Connection) -> Result<Vec<String>> {
    conn.list("SELECT table_name FROM outboxd_captures ORDER BY table_name", [], |r| r.get(0)).step(STEP)
}

/// The names of the captured tables that exist.
pub fn existing_tables(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT table_name FROM outboxd_captures
        WHERE lower(table_name) IN (SELECT lower(name) FROM sqlite_master WHERE type = 'table')";
    conn.list(SQL, [], |r| r.get(0)).step(STEP)
}

/// Returns a number that changes when another connection commits.
pub fn data_version(conn: &Connection) -> Result<i64> {
    conn.one("PRAGMA data_version", [], |r| r.get(0)).step(STEP)
}

/// The triggers are re-created, or go.
pub(super) fn forget(tx: &Transaction<'_>, table: &str) -> Result<()> {
    const SQL: &str =
        "DELETE FROM outboxd_meta WHERE key COLLATE NOCASE IN ('backfill ' || ?1, 'backfill-updated ' || ?1)";
    tx.execute(SQL, [table]).step(STEP).map(drop)
}

/// Where the key of the last row stands in `outboxd_meta`. What was told as one kind was not told as the other.
fn setting(table: &str, kind: Kind) -> String {
    match kind {
        Kind::Snapshot => format!("backfill {table}"),
        Kind::Updated => format!("backfill-updated {table}"),
    }
}

/// Where the last transaction ended: the values of [`walk`] of its last row. Empty: nothing is under way.
fn place(conn: &Connection, table: &str, kind: Kind) -> Result<Vec<Part>> {
    let text = schema::meta_get(conn, &setting(table, kind))?;
    // what cannot be read is begun again: a row may be told twice, none is left out
    Ok(text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default())
}

fn note(tx: &Transaction<'_>, table: &str, kind: Kind, place: &[Part]) -> Result<()> {
    let text = serde_json::to_string(place).map_err(|e| StoreError::Refused(format!("cannot note a key: {e}")))?;
    schema::meta_set(tx, &setting(table, kind), text)
}

/// Without them a row that was told already could change, and nobody would hear of it.
fn require_triggers(conn: &Connection, plan: &Plan) -> Result<()> {
    for (name, sql) in plan.triggers() {
        if schema::stored_sql(conn, &name)?.is_none_or(|(_, stored)| normal(&stored) != normal(&sql)) {
            return Err(StoreError::Refused(format!(
                "the triggers of {0} are not those that it needs now; run `outboxd capture refresh {0}` first",
                plan.table
            )));
        }
    }
    Ok(())
}

/// A row that is to be told.
struct Row {
    key: Vec<Part>,
    place: Vec<Part>,
}

fn next(tx: &Transaction<'_>, plan: &Plan, place: &[Part]) -> Result<Vec<Row>> {
    let (keys, walk) = (plan.key.len(), walk(plan).join(", "));
    let key: String = plan.key.iter().map(|key| format!("x.{}, ", quote(&key.name))).collect();
    let sql = format!("SELECT {key}{walk} {} ORDER BY {walk} LIMIT {KEYS}", behind(plan, place));
    let mut statement = tx.prepare_cached(&sql).step(STEP)?;
    let columns = statement.column_count();
    let read = |row: &rusqlite::Row<'_>| {
        let parts = |columns: std::ops::Range<usize>| columns.map(|i| row.get(i)).collect::<rusqlite::Result<_>>();
        Ok(Row { key: parts(0..keys)?, place: parts(keys..columns)? })
    };
    statement.query_map(params_from_iter(place), read).and_then(Iterator::collect).step(STEP)
}

/// The rows behind a place. One whose key is no aggregate id has no events; the inbox may have written it.
fn behind(plan: &Plan, place: &[Part]) -> String {
    let fits = plan.key.iter().map(|key| format!("({})", plan.fits(key, "x")));
    let marks = vec!["?"; place.len()].join(", ");
    let later = (!place.is_empty()).then(|| format!("({}) > ({marks})", walk(plan).join(", ")));
    format!("FROM {} AS x WHERE {}", quote(&plan.table), fits.chain(later).collect::<Vec<_>>().join(" AND "))
}

/// An order of all rows that an index has and that stays: over a unique constraint within the key, whose values are never
/// NULL. Where there is none the row number stands in the key under another name, and VACUUM does not change it.
fn walk(plan: &Plan) -> Vec<String> {
    let in_key = |(name, _): &(String, String)| plan.key.iter().any(|key| key.name.eq_ignore_ascii_case(name));
    let mut walk = plan.key.iter().map(|key| format!("x.{}", quote(&key.name))).collect();
    for unique in &plan.uniques {
        match unique {
            Unique::Columns(columns) if columns.iter().all(in_key) => {
                let term =
                    |(name, collation): &(String, String)| format!("x.{} COLLATE {}", quote(name), quote(collation));
                return columns.iter().map(term).collect();
            }
            Unique::Rowid(name) => walk = vec![format!("x.{name}")],
            Unique::Columns(_) | Unique::Written { .. } => {}
        }
    }
    walk
}
