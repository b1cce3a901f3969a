//! The ids of the events that a reconciliation has found in the stream, but not in the outbox.
//!
//! The application's emit table may still have the rows of those events. When such a row is read again, its event gets
//! the version that it has in the stream, and goes only to the webhooks.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use crate::outbox::status;
use crate::schema::meta::{self, Cache, Family};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use outboxd_event::jetstream::stored_event::StoredEvent;
use outboxd_event::{AggregateKey, Millis};

pub const STORED_IDS: Family<Cache<StoredId>> = meta::STORED_ID.typed();

/// How long the ids are kept after the last was recorded.
const RETENTION: Millis = 30 * 86_400_000;

/// The most ids that expire in one transaction.
const EXPIRED_IDS: i64 = 2_000;

const STEP: &str = "record which events the stream has";

/// Where the stream has an event.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredId {
    /// A hash of the aggregate, which distinguishes another event with the same id from a repeat.
    aggregate: u64,
    pub version: i64,
    stream: String,
    stream_seq: u64,
    stored_at: Millis,
}

fn hash(aggregate: &AggregateKey) -> u64 {
    XxHash64::oneshot(0, aggregate.to_string().as_bytes())
}

pub(super) fn record(tx: &Transaction<'_>, stream: &str, event: &StoredEvent) -> Result<()> {
    const STAMP: &str = "REPLACE INTO outboxd_meta (key, value) VALUES (?1, unixepoch() * 1000)";
    let stored = StoredId {
        aggregate: hash(&event.key),
        version: event.aggregate_version,
        stream: stream.into(),
        stream_seq: event.stream_seq,
        stored_at: event.stored_at,
    };
    STORED_IDS.of(&event.event_id).set(tx, &stored)?;
    tx.execute_cached(STAMP, [meta::STORED_IDS_AT.name()]).step(STEP).map(drop)
}

impl StoredId {
    pub(crate) fn find(conn: &Connection, event_id: &str, aggregate: &AggregateKey) -> Result<Option<Self>> {
        Ok(STORED_IDS.of(event_id).get(conn)?.filter(|stored| stored.aggregate == hash(aggregate)))
    }

    /// Marks the event as published, provided that it has the version of the stored one.
    pub fn mark_published(&self, tx: &Transaction<'_>, event_id: &str) -> Result<()> {
        status::publish_found(tx, (event_id, self.version), (&self.stream, self.stream_seq), self.stored_at)
    }
}

/// Deletes some of the ids, once they have expired. The key with the time goes last.
pub fn expire(tx: &Transaction<'_>, now: Millis) -> Result<()> {
    const SQL: &str = "DELETE FROM outboxd_meta WHERE key IN (
        SELECT key FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff' ORDER BY key DESC LIMIT ?2)";
    if meta::STORED_IDS_AT.get(tx)?.is_some_and(|at| at < now - RETENTION) {
        tx.execute_cached(SQL, (STORED_IDS.prefix(), EXPIRED_IDS)).step(STEP)?;
    }
    Ok(())
}
