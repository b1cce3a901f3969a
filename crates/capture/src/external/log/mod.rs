//! The log table in the application's file: its creation, its continuity and its pruning.
//!
//! The first row of the log is a marker, which describes no change. The marker identifies the log and the outbox that
//! reads the log. Pruning turns the last pruned row into the marker.
//!
//! After a restore or a reset, the same `seq` can belong to a different row. A [`Position`] therefore also holds the
//! fingerprint (a hash) of its row.
//!
//! | Module | Purpose |
//! |---|---|
//! | `row` | The values of a row, its id and its hash |
//! | `layout` | Which value of a log row belongs to which column |
//! | `triggers` | Generate the triggers that append to the log |
//! | `emit_table` | The application's table `outboxd_emit`: its definition, its trigger and its rows |
//! | `install` | Read and change the triggers in the application's file |

pub(crate) mod emit_table;
pub(crate) mod install;
pub(crate) mod layout;
pub(crate) mod row;
pub(crate) mod triggers;

use std::path::PathBuf;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

pub const TABLE: &str = "outboxd_changes";

pub(super) const STEP: &str = "read the change log";
const WRITE: &str = "write to the change log";

/// The most log rows, and the most bytes of values, in one batch.
pub(crate) const BATCH_ROWS: usize = 1_000;
pub(super) const BATCH_BYTES: usize = 4 << 20;

/// The columns before the values: `seq`, `op`, `at` and `replaced`.
pub(super) const FIRST_VALUE: usize = 4;

/// The bytes of log rows that one transaction prunes. The reader prunes as soon as it has read this many bytes.
pub(crate) const PRUNE_BYTES: usize = 4 << 20;

/// The `op` of the marker row. The row's two values are the [`Marker`] as JSON and the fingerprint of its position.
const MARKER_OP: i64 = 0;

/// In the column `replaced`, this text separates the list of replaced rows from the headers of the row's event.
pub(super) const HEADERS: &str = ",;";

/// A position in the log: the last row that has been read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    /// The id of the log. See [`Marker::log`].
    pub(crate) log: i64,
    pub(crate) seq: i64,
    pub(super) fingerprint: i64,
}

impl Position {
    /// Returns the position at the start of a new log.
    pub(crate) fn start(log: i64) -> Self {
        Self { log, seq: 1, fingerprint: log }
    }

    /// Returns the position of a read-only capture, which has no log. Event ids are derived from `random`.
    pub(crate) fn without_log(random: i64) -> Self {
        Self { log: random, seq: 0, fingerprint: 0 }
    }
}

/// The contents of the log's first row, which identify the log and the outbox that reads the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Marker {
    /// A random number that changes whenever the log starts anew.
    pub(crate) log: i64,
    /// The random number that identifies the outbox which reads the log.
    pub(crate) owner: i64,
    /// The `owner` of the outbox that read the log before a takeover.
    pub(crate) predecessor: Option<i64>,
    /// The paths of both files, as the owner sees them.
    pub(crate) outbox: PathBuf,
    pub(crate) application: PathBuf,
}

/// How the log relates to a position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Continuity {
    /// The table does not exist.
    Missing,
    /// The log was emptied, restored or replaced.
    Broken(Option<Marker>),
    /// The log was pruned up to `start`, which is beyond the position. outboxd's file has therefore lost commits.
    Pruned { start: Position, marker: Marker },
    /// The log continues at the position. `first` and `last` are the `seq` of the log's first and last rows.
    Intact { first: i64, last: i64, marker: Marker },
}

impl Continuity {
    pub(crate) fn marker(&self) -> Option<&Marker> {
        match self {
            Self::Missing | Self::Broken(None) => None,
            Self::Broken(Some(marker)) | Self::Pruned { marker, .. } | Self::Intact { marker, .. } => Some(marker),
        }
    }
}

/// Returns the marker, if the log exists and has a marker.
pub(crate) fn marker(conn: &Connection) -> Result<Option<Marker>> {
    if exists(conn)? { Ok(read_marker(conn)?.map(|(_, marker)| marker)) } else { Ok(None) }
}

fn read_marker(conn: &Connection) -> Result<Option<(Position, Marker)>> {
    let read = |row: &rusqlite::Row<'_>| {
        let first_value = row.get_ref(2)?;
        let is_marker = row.get(1) == Ok(MARKER_OP);
        let json = if is_marker { first_value.as_str().ok() } else { None };
        let marker = json.and_then(|json| serde_json::from_str::<Marker>(json).ok());
        let seq = row.get(0)?;
        let fingerprint = row.get(3).unwrap_or(0);
        Ok(marker.map(|marker| (Position { log: marker.log, seq, fingerprint }, marker)))
    };
    let first = conn.fetch_optional("SELECT seq, op, v1, v2 FROM outboxd_changes ORDER BY seq LIMIT 1", [], read);
    Ok(first.step(STEP)?.flatten())
}

/// Returns the `seq` of the last row.
pub fn end(conn: &Connection) -> Result<i64> {
    conn.fetch_one("SELECT coalesce(max(seq), 0) FROM outboxd_changes", [], |row| row.get(0)).step(STEP)
}

/// Sets the `headers_json` for the events of the log rows whose `seq` is above `after`. Call this in the transaction
/// that has logged the rows.
pub fn set_headers(tx: &Transaction<'_>, after: i64, headers: &str) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_changes SET replaced = coalesce(replaced, '') || ?2 || ?3 WHERE seq > ?1";
    tx.execute_cached(SQL, (after, HEADERS, headers)).step(WRITE).map(drop)
}

pub(crate) fn exists(conn: &Connection) -> Result<bool> {
    conn.exists("SELECT 1 FROM pragma_table_info('outboxd_changes')", []).step(STEP)
}

/// Checks whether reading can continue at `position`.
pub(crate) fn continuity(conn: &Connection, position: Option<Position>) -> Result<Continuity> {
    if !exists(conn)? {
        return Ok(Continuity::Missing);
    }
    let Some((start, marker)) = read_marker(conn)? else { return Ok(Continuity::Broken(None)) };
    let Some(position) = position.filter(|position| position.log == marker.log) else {
        return Ok(Continuity::Broken(Some(marker)));
    };
    if position.seq < start.seq {
        return Ok(Continuity::Pruned { start, marker });
    }
    if position != start && fingerprint_at(conn, position.seq)? != Some(position.fingerprint) {
        return Ok(Continuity::Broken(Some(marker)));
    }
    let last = conn.fetch_one("SELECT max(seq) FROM outboxd_changes", [], |row| row.get(0)).step(STEP)?;
    Ok(Continuity::Intact { first: start.seq, last, marker })
}

/// Returns the fingerprint of a log row that was read with `SELECT *`. Adding columns to the log does not change the
/// fingerprints of existing rows.
pub(super) fn fingerprint(row: &rusqlite::Row<'_>) -> i64 {
    row::hash((0..row.as_ref().column_count()).map(|index| ((index as u64) << 2, row.get_ref_unwrap(index))))
}

fn fingerprint_at(conn: &Connection, seq: i64) -> Result<Option<i64>> {
    conn.fetch_optional("SELECT * FROM outboxd_changes WHERE seq = ?1", [seq], |row| Ok(fingerprint(row))).step(STEP)
}

/// Creates the table if it is missing, and gives it at least `width` value columns.
pub(super) fn ensure(tx: &Transaction<'_>, width: usize) -> Result<()> {
    // SQLite converts no value that is stored in a column of type BLOB.
    let column = |i| format!("v{i} BLOB");
    let width = width.max(2);
    let existing = schema::columns(tx, TABLE).step(WRITE)?.len();
    if existing == 0 {
        let values = Vec::from_iter((1..=width).map(column)).join(", ");
        let sql =
            format!("CREATE TABLE {TABLE} (seq INTEGER PRIMARY KEY, op INTEGER, at REAL, replaced TEXT, {values})");
        return tx.execute_batch(&sql).step(WRITE);
    }
    let existing_values = existing.saturating_sub(FIRST_VALUE);
    for i in existing_values + 1..=width {
        tx.execute_batch(&format!("ALTER TABLE {TABLE} ADD COLUMN {}", column(i))).step(WRITE)?;
    }
    Ok(())
}

/// Replaces the marker. If the new marker names a different log, all rows are discarded, and the log begins at
/// [`Position::start`].
pub(super) fn set_marker(tx: &Transaction<'_>, marker: &Marker) -> Result<()> {
    let start = read_marker(tx)?.map(|(start, _)| start).filter(|start| start.log == marker.log);
    let end = start.map_or(i64::MAX, |start| start.seq);
    tx.execute("DELETE FROM outboxd_changes WHERE seq <= ?1", [end]).step(WRITE)?;
    write_marker(tx, marker, start.unwrap_or(Position::start(marker.log)))
}

fn write_marker(tx: &Transaction<'_>, marker: &Marker, at: Position) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_changes (seq, op, v1, v2) VALUES (?1, ?2, ?3, ?4)";
    let json = serde_json::to_string(marker).expect("the paths of a marker are UTF-8");
    tx.execute(SQL, (at.seq, MARKER_OP, json, at.fingerprint)).step(WRITE).map(drop)
}

/// Returns the approximate size of a log row that was read with `SELECT *`.
pub(super) fn size(row: &rusqlite::Row<'_>) -> usize {
    let values = (0..row.as_ref().column_count()).map(|index| row.get_ref_unwrap(index));
    values.map(|value| value.as_bytes().map_or(1, <[u8]>::len)).sum()
}

/// Consecutive rows of the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Extent {
    /// The `seq` of the last of these rows.
    end: i64,
    pub(crate) bytes: usize,
}

/// Measures the rows whose `seq` is above `after` and at most `last`. Stops as soon as the rows add up to
/// [`PRUNE_BYTES`].
pub(crate) fn measure(conn: &Connection, after: i64, last: i64) -> Result<Extent> {
    const SQL: &str = "SELECT * FROM outboxd_changes WHERE seq > ?1 AND seq <= ?2 ORDER BY seq";
    let mut statement = conn.prepare_cached(SQL).step(STEP)?;
    let mut rows = statement.query([after, last]).step(STEP)?;
    let mut extent = Extent { end: after, bytes: 0 };
    while extent.bytes < PRUNE_BYTES
        && let Some(row) = rows.next().step(STEP)?
    {
        extent.end = row.get(0).step(STEP)?;
        extent.bytes += size(row);
    }
    Ok(extent)
}

/// Returns the last `seq` up to `position` that no unread row refers to. A row refers only to rows that the same
/// statement has logged, and all rows of a statement have the same time.
pub(super) fn last_finished_statement(conn: &Connection, position: Position) -> Result<i64> {
    const SQL: &str = "SELECT seq FROM outboxd_changes WHERE seq <= ?1
        AND coalesce(at <> (SELECT at FROM outboxd_changes WHERE seq > ?1 ORDER BY seq LIMIT 1), 1)
        ORDER BY seq DESC LIMIT 1";
    let found = conn.fetch_optional(SQL, [position.seq], |row| row.get(0)).step(STEP)?;
    Ok(found.unwrap_or(0))
}

/// Deletes the rows up to `seq`, and returns their number.
///
/// Rows after `position` are never deleted, and one call deletes little more than [`PRUNE_BYTES`]. Nothing is deleted
/// unless the log still continues at `position`.
pub(crate) fn prune(tx: &Transaction<'_>, position: Position, seq: i64) -> Result<u64> {
    let Continuity::Intact { first, marker, .. } = continuity(tx, Some(position))? else { return Ok(0) };
    // An application may have deleted rows of the log.
    const NEXT: &str = "SELECT min(seq) FROM outboxd_changes WHERE seq >= ?1";
    let last = tx.fetch_one(NEXT, [seq.min(position.seq)], |row| row.get(0)).step(STEP)?;
    let seq = measure(tx, first, last)?.end;
    let Some(fingerprint) = fingerprint_at(tx, seq)? else { return Ok(0) };
    if seq <= first {
        return Ok(0);
    }
    let deleted = tx.execute("DELETE FROM outboxd_changes WHERE seq <= ?1", [seq]).step(WRITE)?;
    write_marker(tx, &marker, Position { seq, fingerprint, ..position })?;
    // One of the deleted rows was the old marker, which is not counted.
    Ok(deleted.saturating_sub(1) as u64)
}

/// Counts the rows after a position. Returns each `op` with its number of rows.
pub(super) fn count_by_op(conn: &Connection, after: Position) -> Result<Vec<(i64, i64)>> {
    const SQL: &str = "SELECT op, count(*) FROM outboxd_changes WHERE seq > ?1 AND typeof(op) = 'integer' GROUP BY op";
    conn.fetch_all(SQL, [after.seq], |row| row.try_into()).step(STEP)
}
