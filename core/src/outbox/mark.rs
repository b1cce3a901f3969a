//! Whether the outbox is still the one that was read.
//!
//! Its numbers never go back by themselves (AUTOINCREMENT), and all that the relay knows rests on that. But a file can be
//! restored in place, and the cleaner of a test suite empties the tables and `sqlite_sequence`: then another event gets a
//! number that the relay knows, or one that it has published is pending again. So whoever reads remembers the end of the
//! outbox and the version of the schema, which SQLite raises with each restore in place (and with each migration, which
//! costs a take-over too). Every later read, lease and settlement asks for both in its own transaction.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

use rusqlite::{Connection, Row};

use crate::event::Seq;
use crate::outbox::lease::Fenced;
use crate::outbox::rows::text;
use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::Statements;

/// The end of the outbox at some moment: the highest number that was ever given, and who had it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mark {
    seq: Seq,
    /// [`fingerprint`] of that event; `None` where its row was gone.
    event: Option<u64>,
    /// [`schema::changes`]; `None` where nothing was read yet.
    schema: Option<i64>,
}

impl Mark {
    /// The end of the outbox now.
    pub fn of(conn: &Connection) -> Result<Self> {
        let seq = highest(conn)?;
        Ok(Self { seq, event: fingerprint(conn, seq)?, schema: Some(schema::changes(conn)?) })
    }

    /// The numbers that the next `count` rows get.
    pub(crate) fn next_rows(self, count: Seq) -> Range<Seq> {
        self.seq + 1..self.seq + 1 + count
    }

    /// The database was restored or migrated between this mark and the other one.
    pub fn is_outdated_by(self, other: Mark) -> bool {
        self.schema < other.schema
    }

    /// Runs `job`, in one transaction with the question whether the outbox is still the one that this mark was made of.
    /// [`Fenced::Lost`] where it is not.
    pub fn fence<T>(self, conn: &Connection, job: impl FnOnce() -> Result<Fenced<T>>) -> Result<Fenced<T>> {
        // question and job see the same state; a transaction that is open already has one
        let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step("begin to read")?;
        if self.holds(conn)? { job() } else { Ok(Fenced::Lost) }
    }

    fn holds(self, conn: &Connection) -> Result<bool> {
        if self.schema.is_some() && self.schema != Some(schema::changes(conn)?) {
            return Ok(false);
        }
        Ok(match fingerprint(conn, self.seq)? {
            // a number is given once: no event comes where the row was gone
            Some(event) => self.event == Some(event),
            // the row was removed, or this outbox has not come so far
            None => self.seq <= highest(conn)?,
        })
    }
}

/// The highest number that was ever given.
pub fn highest(conn: &Connection) -> Result<Seq> {
    conn.one("SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = 'outbox_events'", [], |row| row.get(0))
        .step("read the end of the outbox")
}

/// Whether any event is pending.
pub fn has_pending(conn: &Connection) -> Result<bool> {
    const SQL: &str =
        "SELECT EXISTS (SELECT 1 FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending')";
    conn.one(SQL, [], |row| row.get(0)).step("look for pending events")
}

/// Hash of id and time of the event with this number; `None` where there is none.
fn fingerprint(conn: &Connection, seq: Seq) -> Result<Option<u64>> {
    const SQL: &str = "SELECT event_id, created_at FROM outbox_events WHERE seq = ?1";
    let hash = |row: &Row<'_>| {
        let mut hasher = DefaultHasher::new();
        (text(row, 0)?, text(row, 1)?).hash(&mut hasher);
        Ok(hasher.finish())
    };
    conn.find(SQL, [seq], hash).step("read the end of the outbox")
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::sqlite::connection;

    const EMPTY: &str = "DELETE FROM outbox_events; DELETE FROM sqlite_sequence WHERE name = 'outbox_events';";

    /// One outbox, with a restore between each two marks.
    pub(crate) fn of_three_schemas() -> [Mark; 3] {
        [1, 2, 3].map(|version| Mark { schema: Some(version), ..Mark::default() })
    }

    fn insert(conn: &Connection, events: std::ops::RangeInclusive<i64>) {
        const SQL: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
            event_type, schema_version, payload_json) VALUES ('e' || ?1, 'asset', 'a', ?1, 'asset.made', 1, '{}')";
        for event in events {
            conn.execute(SQL, [event]).unwrap();
        }
    }

    fn holds(mark: Mark, conn: &Connection) -> bool {
        mark.fence(conn, || Ok(Fenced::Applied(()))).unwrap() == Fenced::Applied(())
    }

    #[test]
    fn an_outbox_that_went_back_is_told_from_one_that_went_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        schema::init(&path, "test", false).unwrap();
        let conn = connection::open(&path, connection::Access::Write, &connection::Settings::default()).unwrap().conn;
        let empty = Mark::of(&conn).unwrap();
        assert!(holds(Mark::default(), &conn) && holds(empty, &conn));

        insert(&conn, 1..=3);
        let three = Mark::of(&conn).unwrap();
        conn.execute_batch("DELETE FROM outbox_events WHERE seq = 3").unwrap();
        let gone = Mark::of(&conn).unwrap();
        for mark in [empty, three, gone] {
            assert!(holds(mark, &conn), "a row that was removed: {mark:?}");
        }
        insert(&conn, 4..=5);
        for mark in [empty, three, gone] {
            assert!(holds(mark, &conn), "more rows: {mark:?}");
        }

        let five = Mark::of(&conn).unwrap();
        conn.execute_batch(EMPTY).unwrap();
        assert!(!holds(five, &conn) && !holds(gone, &conn), "it is empty again");
        // as many as before, and more: the highest number says nothing then
        std::thread::sleep(std::time::Duration::from_millis(2));
        insert(&conn, 1..=8);
        for mark in [three, gone, five] {
            assert!(!holds(mark, &conn), "others have these numbers: {mark:?}");
        }
        assert!(holds(Mark::of(&conn).unwrap(), &conn));
    }
}
