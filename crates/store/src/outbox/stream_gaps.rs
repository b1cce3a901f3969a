//! The aggregate types whose earlier events are not in the current stream, so that a new copy cannot get their rows.
//!
//! Those events went only to webhooks, to the private stream of `dev`, to a stream with another name, or to a stream
//! that was lost. The record outlasts their retention, and ends with a resync of the table.

use rusqlite::{Connection, Transaction};

use super::{generation, versions};
use crate::schema::meta;
use crate::schema::webhooks::SUMMARY_MARKER;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "track the events that the stream lacks";

/// Records a gap for every aggregate type that has had an event.
pub fn record(tx: &Transaction<'_>) -> Result<()> {
    const SQL: &str = "INSERT OR REPLACE INTO outboxd_meta (key, value)
        SELECT ?1 || aggregate_type, CAST(unixepoch('subsec') * 1000 AS INTEGER)
        FROM outboxd_versions GROUP BY aggregate_type";
    tx.execute_cached(SQL, [meta::STREAM_GAP.prefix()]).step(STEP).map(drop)
}

/// Returns whether the outbox still has every event that it has had.
pub fn retains_all_events(conn: &Connection) -> Result<bool> {
    let rows: i64 = conn.fetch_one("SELECT count(*) FROM outbox_events", [], |row| row.get(0)).step(STEP)?;
    Ok(rows >= generation::highest_seq(conn)?)
}

/// Returns whether events of a captured table have gone only to webhooks. No gap is recorded while the relay has no
/// stream, or if an earlier release has added the stream.
pub fn has_unrecorded_gap(conn: &Connection, aggregate_type: &str) -> Result<bool> {
    const LATEST_EVENT: &str = "SELECT 1 FROM outbox_events e CROSS JOIN outboxd_versions v
        WHERE e.aggregate_type = ?1 AND e.stream = ?2 AND e.event_type <> ?1 || '.deleted'
            AND v.aggregate_type = ?1 AND v.aggregate_id = e.aggregate_id AND v.version = e.aggregate_version";
    if meta::WEBHOOKS_ONLY.exists(conn)? {
        return versions::exist(conn, aggregate_type);
    }
    conn.exists(LATEST_EVENT, [aggregate_type, SUMMARY_MARKER]).step(STEP)
}
