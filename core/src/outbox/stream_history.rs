//! What a database knows about its use of a stream.

use rusqlite::Connection;

use crate::event::Seq;
use crate::outbox::generation::highest_seq;
use crate::outbox::private_stream;
use crate::outbox::reconcile::STREAM_KEY;
use crate::schema::meta_get;
use crate::schema::webhooks::SUMMARY_MARKER;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "look for events that were published to a stream";

/// Returns the name of a stream that this database has published to.
///
/// A relay records its stream before it connects, so that alone proves nothing. It counts once events have been
/// deleted, because retention may have removed all the published ones, unless the latest of those went to webhooks.
pub fn published_stream(conn: &Connection) -> Result<Option<String>> {
    const PUBLISHED: &str =
        "SELECT stream FROM outbox_events WHERE stream_seq IS NOT NULL AND typeof(stream) = 'text' LIMIT 1";
    if let Some(stream) = conn.fetch_optional(PUBLISHED, [], |row| row.get(0)).step(STEP)? {
        return Ok(Some(stream));
    }
    let Some(stream) = meta_get(conn, STREAM_KEY)? else { return Ok(None) };
    if conn.exists("SELECT 1 FROM outbox_events WHERE stream = ?1", [SUMMARY_MARKER]).step(STEP)? {
        return Ok(None);
    }
    let rows: i64 = conn.fetch_one("SELECT count(*) FROM outbox_events", [], |row| row.get(0)).step(STEP)?;
    Ok((rows < highest_seq(conn)?).then_some(stream))
}

/// The number of rows at each end of the outbox in which [`Ack::highest`] looks.
const SAMPLED_ROWS: i64 = 256;

/// A row's record that a stream has stored its event. A stream whose last sequence is lower has lost events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    pub seq: Seq,
    pub stream_seq: u64,
}

impl Ack {
    /// Returns the highest ack of `stream` among the oldest and the newest rows, which may all be pending.
    /// The private stream of `dev` has the same name, but its acks do not count.
    pub fn highest(conn: &Connection, stream: &str) -> Result<Option<Self>> {
        const SQL: &str = "SELECT seq, stream_seq FROM (
            SELECT * FROM (SELECT seq, status, stream, stream_seq, published_at FROM outbox_events ORDER BY seq LIMIT ?2) UNION ALL
            SELECT * FROM (SELECT seq, status, stream, stream_seq, published_at FROM outbox_events ORDER BY seq DESC LIMIT ?2))
            WHERE status = 'published' AND stream = ?1 AND typeof(stream_seq) = 'integer' AND stream_seq > 0
                AND (?3 IS NULL OR published_at > ?3)
            ORDER BY stream_seq DESC LIMIT 1";
        let read =
            |row: &rusqlite::Row<'_>| Ok(Self { seq: row.get(0)?, stream_seq: row.get::<_, i64>(1)?.unsigned_abs() });
        conn.fetch_optional(SQL, (stream, SAMPLED_ROWS, private_stream::used_until(conn)?), read).step(STEP)
    }

    /// Returns when the ack was recorded, or `None` if its row has been published again or deleted.
    pub fn recorded_at(self, conn: &Connection) -> Result<Option<String>> {
        const SQL: &str = "SELECT CAST(coalesce(published_at, '') AS TEXT) FROM outbox_events
            WHERE seq = ?1 AND status = 'published' AND stream_seq = ?2";
        conn.fetch_optional(SQL, (self.seq, self.stream_seq.cast_signed()), |row| row.get(0)).step(STEP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema;

    #[test]
    fn stream_counts_only_once_an_event_may_have_reached_it() {
        let mut conn = Connection::open_in_memory().unwrap();
        let tx = conn.transaction().unwrap();
        schema::create(&tx, "shop").unwrap();
        let after = |sql: &str| {
            tx.execute_batch(sql).unwrap();
            published_stream(&tx).unwrap()
        };
        let insert = "INSERT INTO outbox_events (event_id, event_type, aggregate_type, aggregate_id, aggregate_version,
            schema_version, payload_json) VALUES ('e1', 'order.paid', 'order', '1', 1, 1, '{}')";
        assert_eq!(after(insert), None);
        schema::meta_set(&tx, STREAM_KEY, "EVENTS").unwrap();
        assert_eq!(published_stream(&tx).unwrap(), None, "a relay ran, but never reached NATS");
        let publish = "UPDATE outbox_events SET status = 'published', stream = 'ORDERS', stream_seq = 1";
        assert_eq!(after(publish).as_deref(), Some("ORDERS"));
        assert_eq!(after("DELETE FROM outbox_events").as_deref(), Some("EVENTS"));
        after(&insert.replace("'e1'", "'e2'").replace("'1'", "'2'"));
        assert_eq!(after("UPDATE outbox_events SET status = 'published', stream = '<webhooks>'"), None);
    }
}
