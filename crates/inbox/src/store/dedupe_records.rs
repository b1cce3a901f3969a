//! Writes and looks up the dedupe records in `processed_events`.

use std::cell::RefCell;

use rusqlite::{CachedStatement, Connection};

use crate::rules::admission::Record;
use crate::rules::dedupe::{needs_escaping, unescaped_dedupe_key};
use crate::store::dedupe_table;
use crate::types::InboxSettings;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// The pattern for the time of an inbox's own record, which ends in `Z` but has no `T`.
macro_rules! own_time {
    () => {
        "'????-??-?? ??:??:??.???Z'"
    };
}
pub(crate) use own_time;

/// The statements that run for every event. They are kept for a transaction, because a lookup in the statement cache
/// costs a fifth as much as running them.
pub(crate) struct DedupeRecords<'a> {
    conn: &'a Connection,
    insert: RefCell<Option<CachedStatement<'a>>>,
    find_older: RefCell<Option<CachedStatement<'a>>>,
}

impl<'a> DedupeRecords<'a> {
    pub(crate) fn new(conn: &'a Connection) -> Self {
        Self { conn, insert: RefCell::default(), find_older: RefCell::default() }
    }

    /// Writes a record. Returns `false` if the key already has one.
    pub(crate) fn insert(&self, key: &str, timestamp: &str) -> Result<bool> {
        let inserted = self.run(&self.insert, dedupe_table::INSERT, |statement| statement.execute((key, timestamp)));
        Ok(inserted.step("write a dedupe record")? > 0)
    }

    /// Returns whether the key has a record. A missing table has none.
    pub(crate) fn contains(&self, key: &str) -> Result<bool> {
        let Ok(mut statement) = self.conn.prepare_cached("SELECT 1 FROM processed_events WHERE event_id = ?1") else {
            return Ok(false);
        };
        statement.exists([key]).step("look up a dedupe record")
    }

    pub(crate) fn delete(&self, key: &str) -> Result<()> {
        const SQL: &str = "DELETE FROM processed_events WHERE event_id = ?1";
        self.conn.execute_cached(SQL, [key]).map(drop).step("delete a dedupe record")
    }

    /// Returns what kind of record the key has. A record is old up to the timestamp `old_until`.
    pub(crate) fn classify(&self, key: &str, old_until: &str) -> Result<Record> {
        const SQL: &str = concat!(
            "SELECT iif(processed_at GLOB ",
            own_time!(),
            ", processed_at <= ?2 || 'Z', NULL) FROM processed_events WHERE event_id = ?1"
        );
        let is_old = self.conn.fetch_optional(SQL, [key, old_until], |row| row.get(0));
        Ok(match is_old.step("look up a dedupe record")? {
            None => Record::None,
            Some(None) => Record::Classic,
            Some(Some(true)) => Record::Old,
            Some(Some(false)) => Record::New,
        })
    }

    /// Returns whether the event has a record in one of two older key formats: the bare id that a classic consumer
    /// wrote, and the key with an unescaped source. A current record of a different event can have the same key.
    pub(crate) fn has_older_format(&self, settings: &InboxSettings, event: &InboundEvent<'_>) -> Result<bool> {
        let unescaped = || unescaped_dedupe_key(settings.stored_name(), &event.source, &event.event_id);
        if needs_escaping(&event.source) && self.has_older(&unescaped())? {
            return Ok(true);
        }
        Ok(settings.has_unprefixed_keys && !event.source.is_empty() && self.has_older(&event.event_id)?)
    }

    /// Returns whether a classic consumer or an earlier release has written a record with this key.
    fn has_older(&self, key: &str) -> Result<bool> {
        const SQL: &str =
            concat!("SELECT 1 FROM processed_events WHERE event_id = ?1 AND processed_at NOT GLOB ", own_time!());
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
