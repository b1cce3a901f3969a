//! Recognizes, by source and id, the events that an inbox has given up: its dead letters, the events that an
//! operator has discarded or erased, and refilled events without a handler. Such an event must not take effect when its
//! sender refills the stream, or when the lost original returns.
//!
//! A dead letter is recognized by its row. An event without a row gets a record in `processed_events`, which expires
//! like a dedupe record. Its key contains a tab, so it is the key of no event, and it has only a hash of the event's
//! identity, so an erasure need not find it.

use std::collections::HashSet;

use rusqlite::{Connection, Transaction};

use crate::rules::fingerprint::Fingerprint;
use crate::store::durables;
use crate::types::InboxSettings;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const READ: &str = "look up an inbound event that was given up";

fn key(durable: &str, event: Fingerprint) -> String {
    format!("given up\t{durable}\t{event}")
}

/// Records an event that leaves no row behind.
pub(crate) fn record(tx: &Transaction<'_>, durable: &str, event: Fingerprint) -> Result<()> {
    const SQL: &str = "INSERT INTO processed_events (event_id, processed_at)
        VALUES (?1, strftime('%Y-%m-%d %H:%M:%fZ', 'now')) ON CONFLICT (event_id) DO NOTHING";
    tx.execute_cached(SQL, [key(durable, event)]).map(drop).step("record an inbound event that was given up")
}

/// Records a row of `inbox_events` before it is removed, if it is the dead letter of an identified event.
pub fn record_dead_letter(tx: &Transaction<'_>, id: i64) -> Result<()> {
    const SQL: &str = "SELECT durable, coalesce(source, ''), event_id FROM inbox_events
        WHERE id = ?1 AND state = 'dead' AND event_id IS NOT NULL";
    let found: Option<(String, String, String)> = tx.fetch_optional(SQL, [id], |row| row.try_into()).step(READ)?;
    let Some((durable, source, event_id)) = found else { return Ok(()) };
    record(tx, &durable, Fingerprint::new(&source, &event_id))
}

/// The events that an inbox has given up under any of its durables, as of one transaction.
pub(crate) struct GivenUpEvents {
    durables: Vec<String>,
    /// The dead letters, and the discarded events that the audit log still has. The audit log is the only trace of an
    /// event that an earlier release has discarded.
    listed: HashSet<Fingerprint>,
}

impl GivenUpEvents {
    pub(crate) fn read(conn: &Connection, settings: &InboxSettings) -> Result<Self> {
        // A waiting event names only its inbox, and a dead letter of an early schema names nothing, as if it belonged to
        // the first inbox.
        const SQL: &str = "SELECT coalesce(source, ''), event_id FROM (
                SELECT source, event_id, durable, '' AS inbox FROM inbox_events WHERE state = 'dead'
                UNION ALL
                SELECT detail ->> '$.message.source', detail ->> '$.message.event_id',
                    coalesce(detail ->> '$.message.durable', ''), coalesce(detail ->> '$.message.inbox', '')
                FROM outboxd_audit WHERE verb = 'inbox discard' AND json_valid(detail))
            WHERE typeof(event_id) = 'text' AND iif(durable = '', inbox = ?2, durable IN (SELECT value FROM json_each(?1)))";
        let durables = durables::all_of(conn, settings)?;
        let names = serde_json::json!(durables).to_string();
        let read = |row: &rusqlite::Row<'_>| Ok(Fingerprint::new(row.get_ref(0)?.as_str()?, row.get_ref(1)?.as_str()?));
        let events = conn.fetch_all(SQL, (names, settings.stored_name()), read).step(READ)?;
        Ok(Self { durables, listed: events.into_iter().collect() })
    }

    /// Adds a dead letter that the transaction has stored.
    pub(crate) fn insert(&mut self, event: Fingerprint) {
        self.listed.insert(event);
    }

    pub(crate) fn contains(&self, conn: &Connection, event: Fingerprint) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM processed_events WHERE event_id = ?1";
        if self.listed.contains(&event) {
            return Ok(true);
        }
        for durable in &self.durables {
            if conn.exists(SQL, [key(durable, event)]).step(READ)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
