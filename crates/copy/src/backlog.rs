//! Counts the events that are in flight from a source to a copy, which explain differences between the two.

use rusqlite::{Connection, Params};
use serde::Serialize;

use outboxd_event::Seq;
use outboxd_store::outbox::generation::highest_seq;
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

/// The backlog at one moment. Counting the events in the stream takes a scan of the outbox, so that is left for later.
#[derive(Debug)]
pub struct BacklogSnapshot {
    /// `in_stream` is zero.
    pub outside_stream: CopyBacklog,
    last_seq: Seq,
    /// The position in each stream, as JSON.
    positions: String,
}

impl BacklogSnapshot {
    /// Reads the counts in the order in which events move, so that a moving event may be counted twice, but not missed.
    pub fn read(source: &Connection, receiver: &Connection) -> Result<Self> {
        const PENDING: &str = "SELECT count(*) FROM outbox_events WHERE status = 'pending'";
        const FAILED: &str = "SELECT count(*) FROM outbox_events WHERE status = 'failed'";
        const POSITIONS: &str = "SELECT json_group_object(stream, seq)
            FROM (SELECT stream, max(settled_seq) AS seq FROM outboxd_inbox_position GROUP BY stream)";
        const WAITING: &str = "SELECT count(*) FROM outboxd_inbox_waiting WHERE letter IS NULL";
        const DEAD: &str = "SELECT count(*) FROM inbox_events WHERE state = 'dead'";
        let pending = count(source, PENDING, [])?;
        let failed = count(source, FAILED, [])?;
        let last_seq = highest_seq(source)?;
        let positions = receiver.fetch_one(POSITIONS, [], |row| row.get(0)).step(STEP)?;
        let waiting = count(receiver, WAITING, [])?;
        let dead = count(receiver, DEAD, [])?;
        Ok(Self { outside_stream: CopyBacklog { pending, failed, in_stream: 0, waiting, dead }, last_seq, positions })
    }

    /// Returns all counts.
    pub fn complete(&self, source: &Connection) -> Result<CopyBacklog> {
        // An inbox that reads another stream, such as a mirror, has a position that cannot be compared. The lowest
        // position is computed once, and spares most rows the search for their own.
        const IN_STREAM: &str = "SELECT count(*) FROM outbox_events
            WHERE stream_seq > (SELECT coalesce(min(value), 0) FROM json_each(?1)) AND status = 'published' AND seq <= ?2
                AND stream_seq > iif(?1 = '{}', 0, (SELECT value FROM json_each(?1) WHERE key = outbox_events.stream))";
        let in_stream = count(source, IN_STREAM, (&self.positions, self.last_seq))?;
        Ok(CopyBacklog { in_stream, ..self.outside_stream })
    }
}

fn count(conn: &Connection, sql: &str, values: impl Params) -> Result<u64> {
    conn.fetch_one(sql, values, |row| row.get(0).map(i64::unsigned_abs)).step(STEP)
}
