//! The dead letters and discarded events of all durables of an inbox, indexed for a replay.

use std::collections::{HashMap, HashSet};

use parking_lot::{Mutex, MutexGuard};
use rusqlite::{Connection, Row};

use crate::rules::fingerprint::Fingerprint;
use crate::store::{durables, messages};
use crate::types::InboxSettings;
use outboxd_event::Millis;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "read the dead letters and the discarded events";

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
pub(crate) struct GivenUpCache(Mutex<Option<GivenUp>>);

impl GivenUpCache {
    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns the index for the replay whose old records end at `old_until`, with the latest discards.
    pub(crate) fn read(
        &self,
        conn: &Connection,
        settings: &InboxSettings,
        old_until: Millis,
    ) -> Result<GivenUpIndex<'_>> {
        let durables = serde_json::json!(durables::all_of(conn, settings)?).to_string();
        let mut cache = self.0.lock();
        let mut given_up = match cache.take().filter(|cached| cached.old_until == old_until) {
            Some(cached) => cached,
            None => GivenUp::read(conn, &durables, old_until)?,
        };
        given_up.read_discards(conn, &durables, settings.stored_name())?;
        *cache = Some(given_up);
        Ok(GivenUpIndex(cache))
    }
}

/// The cache during one transaction.
pub(crate) struct GivenUpIndex<'a>(MutexGuard<'a, Option<GivenUp>>);

/// How one event was given up.
#[derive(Default)]
pub(crate) struct GivenUpAs {
    pub is_discarded: bool,
    /// The ids of its dead letters.
    pub dead_letters: Vec<i64>,
}

impl GivenUpIndex<'_> {
    pub(crate) fn find(
        &self,
        conn: &Connection,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
    ) -> Result<GivenUpAs> {
        let mut found = GivenUpAs::default();
        let has_entries = |given_up: &&GivenUp| !given_up.dead_letters.is_empty() || !given_up.discarded.is_empty();
        let Some(given_up) = self.0.as_ref().filter(has_entries) else { return Ok(found) };
        let by_message = Identity::Message(message.stream_seq, message.subject.clone());
        for identity in [Identity::Event(Fingerprint::of(event)), by_message] {
            found.is_discarded |= given_up.discarded.contains(&identity);
            for id in given_up.dead_letters.get(&identity).into_iter().flatten() {
                if conn.exists("SELECT 1 FROM inbox_events WHERE id = ?1 AND state = 'dead'", [id]).step(STEP)? {
                    found.dead_letters.push(*id);
                }
            }
        }
        Ok(found)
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
