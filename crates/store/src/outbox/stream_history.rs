//! What a database knows about its use of a stream.

use rusqlite::Connection;

use crate::outbox::generation::highest_seq;
use crate::schema::meta;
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
    let Some(stream) = meta::STREAM.get(conn)? else { return Ok(None) };
    if conn.exists("SELECT 1 FROM outbox_events WHERE stream = ?1", [SUMMARY_MARKER]).step(STEP)? {
        return Ok(None);
    }
    let rows: i64 = conn.fetch_one("SELECT count(*) FROM outbox_events", [], |row| row.get(0)).step(STEP)?;
    Ok((rows < highest_seq(conn)?).then_some(stream))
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
        meta::STREAM.set(&tx, "EVENTS").unwrap();
        assert_eq!(published_stream(&tx).unwrap(), None, "a relay ran, but never reached NATS");
        let publish = "UPDATE outbox_events SET status = 'published', stream = 'ORDERS', stream_seq = 1";
        assert_eq!(after(publish).as_deref(), Some("ORDERS"));
        assert_eq!(after("DELETE FROM outbox_events").as_deref(), Some("EVENTS"));
        after(&insert.replace("'e1'", "'e2'").replace("'1'", "'2'"));
        assert_eq!(after("UPDATE outbox_events SET status = 'published', stream = '<webhooks>'"), None);
    }
}
