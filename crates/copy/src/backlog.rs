//! Counts the events that are in flight from a source to a copy, which explain differences between the two.

use rusqlite::Connection;
use serde::Serialize;

use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "count the events that a copy lacks";

/// Events that have not been applied to the copy, by where they are. They may belong to any table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct CopyBacklog {
    /// In the source's outbox.
    pub pending: u64,
    pub failed: u64,
    /// Published after the position of the copy's inbox.
    pub in_stream: u64,
    /// In the copy's inbox.
    pub waiting: u64,
    pub dead: u64,
}

impl CopyBacklog {
    /// Reads the counts in the order in which events move, so that a moving event may be counted twice, but not missed.
    pub fn read(source: &Connection, receiver: &Connection) -> Result<Self> {
        const PENDING: &str = "SELECT count(*) FROM outbox_events WHERE status = 'pending'";
        const FAILED: &str = "SELECT count(*) FROM outbox_events WHERE status = 'failed'";
        const POSITIONS: &str = "SELECT json_group_object(stream, seq)
            FROM (SELECT stream, max(settled_seq) AS seq FROM outboxd_inbox_position GROUP BY stream)";
        // An inbox that reads another stream, such as a mirror, has a position that cannot be compared.
        const IN_STREAM: &str = "SELECT count(*) FROM outbox_events WHERE status = 'published' AND stream_seq >
            iif(?1 = '{}', 0, (SELECT value FROM json_each(?1) WHERE key = stream))";
        const WAITING: &str = "SELECT count(*) FROM outboxd_inbox_waiting WHERE letter IS NULL";
        const DEAD: &str = "SELECT count(*) FROM inbox_events WHERE state = 'dead'";
        let count = |conn: &Connection, sql, values: &[&String]| {
            let values = rusqlite::params_from_iter(values);
            conn.fetch_one(sql, values, |row| row.get(0).map(i64::unsigned_abs)).step(STEP)
        };
        let pending = count(source, PENDING, &[])?;
        let failed = count(source, FAILED, &[])?;
        let positions: String = receiver.fetch_one(POSITIONS, [], |row| row.get(0)).step(STEP)?;
        let in_stream = count(source, IN_STREAM, &[&positions])?;
        let waiting = count(receiver, WAITING, &[])?;
        let dead = count(receiver, DEAD, &[])?;
        Ok(Self { pending, failed, in_stream, waiting, dead })
    }
}
