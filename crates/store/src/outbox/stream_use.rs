//! Reads which stream a database has used, for the [check of its replicas](outboxd_event::jetstream::replicas).

use rusqlite::Connection;

use super::checked_stream::CheckedStream;
use super::{private_stream, rows};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use outboxd_event::jetstream::replicas::StreamUse;

const STEP: &str = "find out which stream the database has published to";

/// Reads every pending row of a database that has no [`CheckedStream`], so do not call this at intervals.
pub fn read(conn: &Connection, stream: &str) -> Result<StreamUse> {
    const NEWEST_ACK: &str = "SELECT published_at FROM outbox_events
        WHERE status = 'published' AND stream = ?1 AND stream_seq IS NOT NULL AND (?2 IS NULL OR published_at > ?2)
        ORDER BY seq DESC LIMIT 1";
    if let Some(checked) = CheckedStream::read(conn).step(STEP)? {
        return Ok(StreamUse::Admitted { created: checked.created });
    }
    let private_until = private_stream::used_until(conn)?;
    let acked_at =
        conn.fetch_optional(NEWEST_ACK, (stream, private_until), |row| rows::timestamp(row, 0)).step(STEP)?;
    Ok(acked_at.flatten().map_or(StreamUse::Unused, StreamUse::AckedAt))
}
