//! Detects that the outbox was restored or reset while the relay was running.
//!
//! The relay relies on `seq` never being reused (AUTOINCREMENT). But a database can be restored in place, and a test
//! suite may empty the tables and `sqlite_sequence`. A known `seq` can then belong to a different event, and a
//! published event can be pending again.
//!
//! Each read therefore records an [`OutboxGeneration`]: the end of the outbox and SQLite's schema version, which grows
//! with every in-place restore. Later reads, leases and updates verify both in their own transaction. A migration also
//! changes the schema version, and so causes a takeover too.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use rusqlite::{Connection, Row};

use crate::outbox::lease::Fenced;
use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::text;
use outboxd_event::Seq;

/// Identifies a generation of the outbox by the highest `seq` assigned, the event that has it, and the schema version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OutboxGeneration {
    seq: Seq,
    /// The [`fingerprint`] of that event, or `None` if its row had been deleted.
    event: Option<u64>,
    /// The [`schema::cookie`], or `None` before the first read.
    schema: Option<i64>,
}

impl OutboxGeneration {
    /// Reads the current generation.
    pub fn read(conn: &Connection) -> Result<Self> {
        let seq = highest_seq(conn)?;
        Ok(Self { seq, event: fingerprint(conn, seq)?, schema: Some(schema::cookie(conn)?) })
    }

    /// Returns the `seq` values of the next `count` rows.
    pub fn next_rows(self, count: Seq) -> Range<Seq> {
        self.seq + 1..self.seq + 1 + count
    }

    /// Returns whether the database was restored or migrated between `self` and `other`.
    pub fn is_outdated_by(self, other: OutboxGeneration) -> bool {
        self.schema < other.schema
    }

    /// Verifies that the outbox is still of this generation and runs `job` in the same transaction. Returns
    /// [`Fenced::Lost`] if it is not.
    pub fn fence<T>(self, conn: &Connection, job: impl FnOnce() -> Result<Fenced<T>>) -> Result<Fenced<T>> {
        // The check and the job must see the same snapshot. An open transaction already has one.
        let _snapshot =
            conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step("begin a read transaction")?;
        if self.is_current(conn)? { job() } else { Ok(Fenced::Lost) }
    }

    fn is_current(self, conn: &Connection) -> Result<bool> {
        if self.schema.is_some() && self.schema != Some(schema::cookie(conn)?) {
            return Ok(false);
        }
        Ok(match fingerprint(conn, self.seq)? {
            // A `seq` is assigned only once, so a deleted row cannot reappear.
            Some(event) => self.event == Some(event),
            // Either the row was deleted, or this outbox has not reached that `seq`.
            None => self.seq <= highest_seq(conn)?,
        })
    }
}

/// Returns the highest `seq` ever assigned.
pub fn highest_seq(conn: &Connection) -> Result<Seq> {
    conn.fetch_one("SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = 'outbox_events'", [], |row| {
        row.get(0)
    })
    .step("read the end of the outbox")
}

/// Returns whether any event is pending.
pub fn has_pending(conn: &Connection) -> Result<bool> {
    const SQL: &str =
        "SELECT EXISTS (SELECT 1 FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending')";
    conn.fetch_one(SQL, [], |row| row.get(0)).step("check for pending events")
}

/// Hashes the ID and creation time of the event at `seq`, if it exists.
fn fingerprint(conn: &Connection, seq: Seq) -> Result<Option<u64>> {
    const SQL: &str = "SELECT event_id, created_at FROM outbox_events WHERE seq = ?1";
    let hash = |row: &Row<'_>| {
        let mut hasher = DefaultHasher::new();
        (text(row, 0)?, text(row, 1)?).hash(&mut hasher);
        Ok(hasher.finish())
    };
    conn.fetch_optional(SQL, [seq], hash).step("read the end of the outbox")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::connection;
    use crate::test_support::create_outbox;

    const EMPTY: &str = "DELETE FROM outbox_events; DELETE FROM sqlite_sequence WHERE name = 'outbox_events';";

    fn insert(conn: &Connection, events: std::ops::RangeInclusive<i64>) {
        const SQL: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
            event_type, schema_version, payload_json) VALUES ('e' || ?1, 'asset', 'a', ?1, 'asset.made', 1, '{}')";
        for event in events {
            conn.execute(SQL, [event]).unwrap();
        }
    }

    fn holds(generation: OutboxGeneration, conn: &Connection) -> bool {
        generation.fence(conn, || Ok(Fenced::Applied(()))).unwrap() == Fenced::Applied(())
    }

    #[test]
    fn reset_changes_the_generation_but_inserts_and_deletes_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        create_outbox(&path, "test").unwrap();
        let conn = connection::open(&path, connection::Access::Write, &connection::ConnectionSettings::default())
            .unwrap()
            .conn;
        let empty = OutboxGeneration::read(&conn).unwrap();
        assert!(holds(OutboxGeneration::default(), &conn) && holds(empty, &conn));

        insert(&conn, 1..=3);
        let three = OutboxGeneration::read(&conn).unwrap();
        conn.execute_batch("DELETE FROM outbox_events WHERE seq = 3").unwrap();
        let gone = OutboxGeneration::read(&conn).unwrap();
        for generation in [empty, three, gone] {
            assert!(holds(generation, &conn), "after a delete: {generation:?}");
        }
        insert(&conn, 4..=5);
        for generation in [empty, three, gone] {
            assert!(holds(generation, &conn), "after inserts: {generation:?}");
        }

        let five = OutboxGeneration::read(&conn).unwrap();
        conn.execute_batch(EMPTY).unwrap();
        assert!(!holds(five, &conn) && !holds(gone, &conn), "after a reset");
        // With more rows than before, the highest `seq` alone cannot reveal the reset.
        let clock = || conn.query_one("SELECT unixepoch('subsec')", [], |row| row.get::<_, f64>(0)).unwrap();
        let reset_at = clock();
        while clock() == reset_at {
            std::thread::yield_now();
        }
        insert(&conn, 1..=8);
        for generation in [three, gone, five] {
            assert!(!holds(generation, &conn), "after seq values were reused: {generation:?}");
        }
        assert!(holds(OutboxGeneration::read(&conn).unwrap(), &conn));
    }
}
