//! Writes and looks up the dedupe records in `processed_events`.

use std::cell::RefCell;

use rusqlite::{CachedStatement, Connection};

use crate::inbox::dedupe_table;
use crate::sqlite::error::{Result, Step};

/// The statements that run for every event. They are kept for a transaction, because a lookup in the statement cache
/// costs a fifth as much as running them.
pub(super) struct DedupeRecords<'a> {
    conn: &'a Connection,
    insert: RefCell<Option<CachedStatement<'a>>>,
    find_older: RefCell<Option<CachedStatement<'a>>>,
}

impl<'a> DedupeRecords<'a> {
    pub(super) fn new(conn: &'a Connection) -> Self {
        Self { conn, insert: RefCell::default(), find_older: RefCell::default() }
    }

    /// Writes a record. Returns `false` if the key already has one.
    pub(super) fn insert(&self, key: &str, timestamp: &str) -> Result<bool> {
        let inserted = self.run(&self.insert, dedupe_table::INSERT, |statement| statement.execute((key, timestamp)));
        Ok(inserted.step("write a dedupe record")? > 0)
    }

    /// Returns whether the key has a record. A missing table has none.
    pub(super) fn contains(&self, key: &str) -> Result<bool> {
        let Ok(mut statement) = self.conn.prepare_cached("SELECT 1 FROM processed_events WHERE event_id = ?1") else {
            return Ok(false);
        };
        statement.exists([key]).step("look up a dedupe record")
    }

    /// Returns whether a classic consumer or an earlier release has written a record with this key. Current records are
    /// recognized by their timestamp, which ends in `Z` but has no `T`.
    pub(super) fn has_older(&self, key: &str) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM processed_events WHERE event_id = ?1
            AND processed_at NOT GLOB '????-??-?? ??:??:??.???Z'";
        self.run(&self.find_older, SQL, |statement| statement.exists([key])).step("look up an older dedupe record")
    }

    fn run<T>(
        &self,
        slot: &RefCell<Option<CachedStatement<'a>>>,
        sql: &str,
        work: impl FnOnce(&mut CachedStatement<'a>) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        match &mut *slot.borrow_mut() {
            Some(statement) => work(statement),
            empty => work(empty.insert(self.conn.prepare_cached(sql)?)),
        }
    }
}
