//! Collects what the database knows about a replayed event. The preview and the replay use the same evidence.

use std::collections::{HashMap, HashSet};

use parking_lot::{Mutex, MutexGuard};
use rusqlite::{Connection, Row};

use super::selection::event_time;
use crate::event::{Millis, time};
use crate::inbound::identity::InboundEvent;
use crate::inbox::admission::{HandlerKind, Record, ReplayFacts};
use crate::inbox::dedupe::dedupe_key;
use crate::inbox::dedupe_records::DedupeRecords;
use crate::inbox::fingerprint::Fingerprint;
use crate::inbox::inboxes::Inbox;
use crate::inbox::{copier, earlier_durables, messages};
use crate::jetstream::inbound::InboundMessage;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "read the dead letters and the discarded events";

/// Returns the key of the record that a replay writes to `processed_events` for an event that has to wait or becomes a
/// dead letter. Such an event has no dedupe record, so its next message in the stream would run it again. The tab makes
/// this the key of no event.
pub(in crate::inbox) fn deferral_key(inbox: &Inbox, event: Fingerprint) -> String {
    format!("replayed\t{}\t{event}", inbox.name())
}

/// How a dead letter or a discard names its event.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Identity {
    Event(Fingerprint),
    /// The sequence and subject of a dead letter without content.
    Message(u64, String),
}

impl Identity {
    /// Reads the columns `source`, `event_id`, `stream_seq` and `subject`, which follow the id.
    fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        let text = |index| row.get_ref(index).map(|value| value.as_str().ok());
        let seq = row.get_ref(3)?.as_i64().unwrap_or(0);
        Ok(match text(2)? {
            Some(event_id) => Self::Event(Fingerprint::new(text(1)?.unwrap_or_default(), event_id)),
            None => Self::Message(seq.unsigned_abs(), text(4)?.unwrap_or_default().to_owned()),
        })
    }
}

/// The events that the durables of an inbox have given up.
#[derive(Debug, Default)]
struct GivenUp {
    /// The replay for which they were read.
    old_until: Millis,
    /// The dead letters from before the replay. Some may have been closed or discarded since.
    dead_letters: HashMap<Identity, Vec<i64>>,
    discarded: HashSet<Identity>,
    last_audit_id: i64,
}

/// Keeps the given-up events between the transactions of a replay, because there can be too many to read for each.
#[derive(Debug, Default)]
pub(in crate::inbox) struct GivenUpCache(Mutex<Option<GivenUp>>);

impl GivenUpCache {
    pub(in crate::inbox) fn clear(&self) {
        *self.0.lock() = None;
    }
}

impl GivenUp {
    fn read(conn: &Connection, durables: &str, old_until: Millis) -> Result<Self> {
        const SQL: &str = "SELECT id, source, event_id, stream_seq, subject FROM inbox_events
            WHERE state = 'dead' AND (event_id IS NOT NULL OR headers_json IS ?2)
                AND durable IN (SELECT value FROM json_each(?1))";
        let read = |row: &Row<'_>| Ok((row.get(0)?, Identity::read(row)?));
        let mut given_up = Self { old_until, ..Self::default() };
        for (id, identity) in conn.fetch_all(SQL, [durables, messages::EMPTIED], read).step(STEP)? {
            given_up.dead_letters.entry(identity).or_default().push(id);
        }
        Ok(given_up)
    }

    /// Adds the discards that the audit log has got since the last call. That of a waiting event names only its inbox.
    fn read_discards(&mut self, conn: &Connection, durables: &str, inbox: &str) -> Result<()> {
        const SQL: &str = "SELECT id, message ->> 'source', message ->> 'event_id', message ->> 'stream_seq',
                message ->> 'subject'
            FROM (SELECT id, iif(json_valid(detail), detail -> 'message', NULL) AS message FROM outboxd_audit
                WHERE id > ?1 AND verb = 'inbox discard')
            WHERE coalesce(message ->> 'inbox' = ?3,
                coalesce(message ->> 'durable', '') IN (SELECT value FROM json_each(?2)))";
        const LAST: &str = "SELECT coalesce(max(id), 0) FROM outboxd_audit";
        self.discarded.extend(conn.fetch_all(SQL, (self.last_audit_id, durables, inbox), Identity::read).step(STEP)?);
        self.last_audit_id = conn.fetch_one(LAST, [], |row| row.get(0)).step(STEP)?;
        Ok(())
    }
}

/// What is known about one event.
#[derive(Debug)]
pub(in crate::inbox) struct Findings {
    pub facts: ReplayFacts,
    /// The ids of its dead letters.
    pub dead_letters: Vec<i64>,
}

/// The evidence within one transaction.
pub(in crate::inbox) struct Evidence<'a> {
    conn: &'a Connection,
    inbox: &'a Inbox,
    given_up: MutexGuard<'a, Option<GivenUp>>,
    is_again: bool,
    old_until: String,
    pruned_until: Option<Millis>,
}

impl<'a> Evidence<'a> {
    /// The dedupe records up to `old_until` are old, and those up to `pruned_until` may have been deleted.
    pub(in crate::inbox) fn read(
        conn: &'a Connection,
        inbox: &'a Inbox,
        is_again: bool,
        old_until: Millis,
        pruned_until: Option<Millis>,
    ) -> Result<Self> {
        let durables = serde_json::json!(earlier_durables::all_of(conn, &inbox.settings)?).to_string();
        let mut cache = inbox.given_up.0.lock();
        let mut given_up = match cache.take().filter(|cached| cached.old_until == old_until) {
            Some(cached) => cached,
            None => GivenUp::read(conn, &durables, old_until)?,
        };
        given_up.read_discards(conn, &durables, inbox.name())?;
        *cache = Some(given_up);
        let old_until = time::format_stored(old_until);
        let pruned_until = pruned_until.filter(|until| *until > 0);
        Ok(Self { conn, inbox, given_up: cache, is_again, old_until, pruned_until })
    }

    pub(in crate::inbox) fn examine(
        &self,
        records: &DedupeRecords<'_>,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
    ) -> Result<Findings> {
        let handler = self.handler_kind(event);
        let facts = ReplayFacts { is_again: self.is_again, handler, ..ReplayFacts::default() };
        let mut found = Findings { facts, dead_letters: Vec::new() };
        if handler != HandlerKind::Other {
            return Ok(found);
        }
        found.facts.record = self.record(records, event)?;
        if found.facts.record == Record::None {
            found.facts.may_have_expired = self.pruned_until.is_some_and(|until| event_time(message) <= until);
        }
        let has_entries = |given_up: &&GivenUp| !given_up.dead_letters.is_empty() || !given_up.discarded.is_empty();
        let Some(given_up) = self.given_up.as_ref().filter(has_entries) else { return Ok(found) };
        let by_message = Identity::Message(message.stream_seq, message.subject.clone());
        for identity in [Identity::Event(Fingerprint::of(event)), by_message] {
            found.facts.is_discarded |= given_up.discarded.contains(&identity);
            for id in given_up.dead_letters.get(&identity).into_iter().flatten() {
                if self.conn.exists("SELECT 1 FROM inbox_events WHERE id = ?1 AND state = 'dead'", [id]).step(STEP)? {
                    found.dead_letters.push(*id);
                }
            }
        }
        found.facts.is_dead_letter = !found.dead_letters.is_empty();
        Ok(found)
    }

    fn handler_kind(&self, event: &InboundEvent<'_>) -> HandlerKind {
        // The markers of a resync are meant for table handlers alone.
        if self.inbox.skips_as_own(event) || copier::announced_type(event).is_some() {
            return HandlerKind::None;
        }
        match self.inbox.handler(&event.event_type).filter(|handler| handler.accepts(self.conn, event)) {
            None => HandlerKind::None,
            Some(_) if self.inbox.table_target(&event.event_type).is_some() => HandlerKind::Table,
            Some(_) => HandlerKind::Other,
        }
    }

    fn record(&self, records: &DedupeRecords<'_>, event: &InboundEvent<'_>) -> Result<Record> {
        if records.has_older_format(self.inbox, event)? {
            return Ok(Record::Classic);
        }
        let record = records.classify(&self.inbox.dedupe_key(event, dedupe_key), &self.old_until)?;
        if record != Record::None {
            return Ok(record);
        }
        let deferral = records.classify(&deferral_key(self.inbox, Fingerprint::of(event)), &self.old_until)?;
        Ok(if deferral == Record::New { Record::New } else { Record::None })
    }
}
