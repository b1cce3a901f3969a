//! Recognizes a waiting event in a message that is read again after a rollback, or in another stream. A second row would
//! run although an operator has discarded the first.

use std::collections::HashSet;
use std::ops::RangeInclusive;

use rusqlite::Connection;

use crate::rules::fingerprint::Fingerprint;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::sql_seq;

/// The waiting events that have the sequences of a batch, or that came from another stream. They are read on first use.
pub(crate) struct EarlierWaiting<'a> {
    inbox: &'a str,
    stream: &'a str,
    sequences: RangeInclusive<u64>,
    events: Option<HashSet<Fingerprint>>,
}

impl<'a> EarlierWaiting<'a> {
    pub(crate) fn new(inbox: &'a str, stream: &'a str, sequences: RangeInclusive<u64>) -> Self {
        Self { inbox, stream, sequences, events: None }
    }

    pub(crate) fn contains(&mut self, conn: &Connection, message: &InboundMessage) -> Result<bool> {
        let Some(event) = Fingerprint::of_message(message) else { return Ok(false) };
        if self.events.is_none() {
            self.events = Some(self.read(conn)?);
        }
        Ok(self.events.as_ref().is_some_and(|events| events.contains(&event)))
    }

    fn read(&self, conn: &Connection) -> Result<HashSet<Fingerprint>> {
        const SQL: &str = "SELECT id FROM outboxd_inbox_waiting
            WHERE inbox = ?1 AND (stream <> ?2 OR stream_seq BETWEEN ?3 AND ?4)";
        let values = (self.inbox, self.stream, sql_seq(*self.sequences.start()), sql_seq(*self.sequences.end()));
        let ids: Vec<i64> = conn.fetch_all(SQL, values, |row| row.get(0)).step("read the waiting inbound events")?;
        let mut events = HashSet::new();
        for id in ids {
            let row = super::get(conn, id)?;
            events.extend(row.and_then(|row| Fingerprint::of_message(&row.message)));
        }
        Ok(events)
    }
}
