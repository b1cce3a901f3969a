//! Records which captured tables need a backfill, because some of their changes produced no event or an incomplete
//! event, and no [comparison](crate::inline::reconcile) can find them.
//!
//! Each such *gap* is a row of `outboxd_meta`. The row's key holds the aggregate type, which survives a rename of the
//! table. A backfill deletes the row in the transaction that writes the backfill's last event.

use rusqlite::{Connection, Row, Transaction};

use outboxd_event::Millis;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// A table that missed changes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MissedChanges {
    pub table: String,
    /// When the capture was last known to be complete; `None` if unknown.
    pub from: Option<Millis>,
    /// When the latest gap was recorded.
    pub to: Millis,
}

/// Records that `table` missed changes between `from` and now. If the table already has a gap, that gap keeps its
/// start. An interrupted backfill of the table starts over, because rows before its cursor may have changed. Does
/// nothing if the table is not captured.
pub fn mark(tx: &Transaction<'_>, table: &str, from: Option<Millis>) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value)
        SELECT ?3 || (spec ->> 'type'), json_object('from', ?2, 'to', CAST(unixepoch('subsec') * 1000 AS INTEGER))
        FROM outboxd_captures WHERE lower(table_name) = lower(?1)
        ON CONFLICT (key) DO UPDATE SET value = json_set(value, '$.to', excluded.value ->> 'to')";
    tx.execute_cached(SQL, (table, from, meta::MISSED.prefix()))
        .step("record the missed changes of a captured table")?;
    super::clear_cursor(tx, table)
}

/// Records a gap that begins now, because a capture ends. The gap is reported only if the aggregate type is captured
/// again. If the table had an `earlier` gap that was not repaired, the new gap keeps the start of the earlier gap.
pub(crate) fn mark_for_next_capture(
    tx: &Transaction<'_>,
    aggregate_type: &str,
    earlier: Option<&MissedChanges>,
) -> Result<()> {
    const SQL: &str = "INSERT OR REPLACE INTO outboxd_meta (key, value)
        SELECT ?1, json_object('from', iif(?2, ?3, now), 'to', now)
        FROM (SELECT CAST(unixepoch('subsec') * 1000 AS INTEGER) AS now)";
    let key = meta::MISSED.of(aggregate_type);
    let values = (key.name(), earlier.is_some(), earlier.and_then(|gap| gap.from));
    tx.execute_cached(SQL, values).map(drop).step("record the end of a capture")
}

/// Removes the gap of `table`, if there is a gap. The table must still be captured.
pub fn clear(tx: &Transaction<'_>, table: &str) -> Result<()> {
    const SQL: &str = "DELETE FROM outboxd_meta
        WHERE key IN (SELECT ?2 || (spec ->> 'type') FROM outboxd_captures WHERE lower(table_name) = lower(?1))";
    tx.execute_cached(SQL, [table, meta::MISSED.prefix()])
        .map(drop)
        .step("clear the missed changes of a captured table")
}

/// The captured tables that missed changes, ordered by name.
pub fn list(conn: &Connection) -> Result<Vec<MissedChanges>> {
    const SQL: &str = "SELECT c.table_name, m.value ->> 'from', m.value ->> 'to'
        FROM outboxd_captures AS c JOIN outboxd_meta AS m ON m.key = ?1 || (c.spec ->> 'type') ORDER BY c.table_name";
    // The daemon calls this once a second, and there is rarely a gap, so a cheap query comes first.
    if meta::MISSED.is_empty(conn)? {
        return Ok(Vec::new());
    }
    let read = |row: &Row<'_>| Ok(MissedChanges { table: row.get(0)?, from: row.get(1)?, to: row.get(2)? });
    conn.fetch_all(SQL, [meta::MISSED.prefix()], read).step("read the missed changes of captured tables")
}
