//! Distinguishes the inbox's records in `processed_events` from the application's rows, which are never deleted.
//!
//! The name and the layout of the table are common, and an application may use any key. A row is the inbox's only if an
//! inbox has run on the file, and `processed_at` is text in the form `2026-12-01 12:00:00.000Z`.
//!
//! The inbox of schema 5 wrote no `Z`. Many applications write that form too, so those records are kept.

use std::sync::LazyLock;

use rusqlite::Connection;

use outboxd_event::Millis;
use outboxd_store::outbox::rows::timestamp;
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "read processed_events";

/// The SQL condition for a record that an inbox has written. It is never NULL.
pub(super) const IS_OWN: &str = "((typeof(processed_at) = 'text'
    AND processed_at GLOB '????-??-?? ??:??:??.???Z'
    AND julianday(processed_at) IS NOT NULL
    AND EXISTS (SELECT 1 FROM outboxd_inbox_position)) IS TRUE)";

/// The scan of retention. The application's rows are selected without a time, so they neither expire nor end the scan.
pub(super) static SCAN: LazyLock<String> = LazyLock::new(|| {
    format!(
        "SELECT id, at, at, 1, 0 FROM (SELECT _rowid_ AS id, iif({IS_OWN}, processed_at, NULL) AS at FROM processed_events)
         WHERE id > ?1 ORDER BY id LIMIT ?2"
    )
});

/// Deletes row `?1`, unless a row of the application has got that rowid since the scan.
pub(super) static DELETE: LazyLock<String> =
    LazyLock::new(|| format!("DELETE FROM processed_events WHERE _rowid_ = ?1 AND {IS_OWN}"));

/// Returns the time of a row, if it is a record of the inbox.
pub(super) fn time_of(conn: &Connection, rowid: i64) -> Result<Option<Millis>> {
    static SQL: LazyLock<String> =
        LazyLock::new(|| format!("SELECT processed_at FROM processed_events WHERE _rowid_ = ?1 AND {IS_OWN}"));
    conn.fetch_optional(&SQL, [rowid], |row| timestamp(row, 0)).map(Option::flatten).step(STEP)
}

/// Notes that a record with this time was deleted.
pub(super) fn record_pruned(conn: &Connection, at: Millis) -> Result<()> {
    let earlier = meta::INBOX_PRUNED_UNTIL.get(conn)?;
    meta::INBOX_PRUNED_UNTIL.set(conn, earlier.map_or(at, |earlier| earlier.max(at)))
}

/// Returns whether an inbox has a replay in progress, which depends on the records staying as they are.
pub(super) fn is_replaying(conn: &Connection) -> Result<bool> {
    Ok(!meta::INBOX_REPLAY.is_empty(conn)?)
}

/// Returns whether an inbox has ever run on this file.
pub(super) fn has_inbox_run(conn: &Connection) -> Result<bool> {
    let has_table = schema::stored_sql(conn, "outboxd_inbox_position")?.is_some();
    Ok(has_table && conn.exists("SELECT 1 FROM outboxd_inbox_position", []).step("read the position of the inbox")?)
}

/// Returns whether the table has a row that may be the application's.
pub(in crate::maintenance) fn has_foreign_row(conn: &Connection) -> Result<bool> {
    let is_own = if has_inbox_run(conn)? { IS_OWN } else { "0" };
    conn.exists(&format!("SELECT 1 FROM processed_events WHERE NOT {is_own}"), []).step(STEP)
}
