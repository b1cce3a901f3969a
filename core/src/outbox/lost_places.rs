//! Where a stream had stored the events that it has lost.
//!
//! A record lasts as long as its row, because the next stream can be lost too. It has two uses when the event is
//! published again: the [header](crate::jetstream::first_stored) for consumers, and the places at which the publisher
//! looks for the event, in case the lost messages have returned.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::checked_stream::CheckedStream;
use crate::event::{Millis, Refill, SearchLimit, Seq, StoredPlace};
use crate::schema::meta::{self, Cache, Family};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

const STEP: &str = "record where the stream had stored an event";

pub(crate) const LOST_PLACES: Family<Cache<LostPlaces>> = meta::LOST_PLACES.typed();

/// The limit on places per event. The first place and the latest ones are kept.
const MAX_PLACES: usize = 8;

/// The record of one row.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LostPlaces {
    /// A hash of the event's id. After a restore, another event can have the same `seq`.
    event: u64,
    places: Vec<StoredPlace>,
    /// The stream sequence and the `published_at` of the last lost ack. A row that is not requeued keeps that ack, which
    /// must not be taken for an ack of the next stream.
    last_ack: (u64, Option<Millis>),
    /// Set when the row is requeued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) search: Option<SearchLimit>,
    /// The creation time of the stream that lacked the last ack while `stream.refill` was false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) left_in: Option<String>,
}

impl LostPlaces {
    /// Returns an empty record if the row has none.
    pub(super) fn read(conn: &Connection, seq: Seq, event_id: &str) -> rusqlite::Result<Self> {
        let event = XxHash64::oneshot(0, event_id.as_bytes());
        let stored = LOST_PLACES.of(seq).fetch(conn)?;
        Ok(stored.filter(|stored| stored.event == event).unwrap_or(Self { event, ..Self::default() }))
    }

    pub(super) fn write(&self, tx: &Transaction<'_>, seq: Seq) -> Result<()> {
        LOST_PLACES.of(seq).set(tx, self)
    }

    /// Adds the place of a lost ack, unless an earlier check has added it.
    pub(super) fn add(&mut self, place: StoredPlace, published_at: Option<Millis>) {
        let ack = (place.stream_seq, published_at);
        if std::mem::replace(&mut self.last_ack, ack) == ack {
            return;
        }
        self.left_in = None;
        if self.places.len() >= MAX_PLACES {
            self.places.remove(1);
        }
        self.places.push(place);
    }

    /// Returns whether this ack was left to the operator, and its stream has not returned since.
    pub(super) fn is_left(&self, ack: (u64, Option<Millis>), stream_created: &str) -> bool {
        let Some(left_in) = self.left_in.as_ref().filter(|_| self.last_ack == ack) else { return false };
        let is_own_stream = self.places.last().is_some_and(|place| place.stream_created == stream_created);
        left_in == stream_created || !is_own_stream
    }

    pub(super) fn stream_seqs(&self) -> Vec<u64> {
        self.places.iter().map(|place| place.stream_seq).collect()
    }
}

/// Returns what the publisher needs to know about a pending row, if a stream has lost its event.
pub(super) fn read_refill(conn: &Connection, seq: Seq, event_id: &str) -> rusqlite::Result<Option<Box<Refill>>> {
    let LostPlaces { places, mut search, .. } = LostPlaces::read(conn, seq, event_id)?;
    if places.is_empty() {
        return Ok(None);
    }
    // The stream may have been replaced again since the row was requeued.
    if let Some(limit) = &mut search
        && let Some(CheckedStream { created, first_seen_seq: Some(last_seq), .. }) = CheckedStream::read(conn)?
        && created != limit.stream_created
    {
        *limit = SearchLimit { stream_created: created, last_seq };
    }
    Ok(Some(Box::new(Refill { places, search })))
}

/// Returns whether a stream has lost any of the events in the outbox.
pub(crate) fn exist(conn: &Connection) -> Result<bool> {
    Ok(!LOST_PLACES.is_empty(conn)?)
}

/// Deletes the record of a row that is replayed. Consumers must not pass over a replay.
pub(super) fn forget(tx: &Transaction<'_>, event_id: &impl rusqlite::ToSql) -> Result<()> {
    const SQL: &str = "DELETE FROM outboxd_meta WHERE key = ?1 || (SELECT seq FROM outbox_events WHERE event_id = ?2)";
    tx.execute_cached(SQL, (LOST_PLACES.prefix(), event_id)).map(drop).step(STEP)
}

/// Deletes the records of those of these rows that no longer exist.
pub(crate) fn prune(tx: &Transaction<'_>, seqs: &[Seq]) -> Result<()> {
    const SQL: &str =
        "DELETE FROM outboxd_meta WHERE key = ?1 || ?2 AND NOT EXISTS (SELECT 1 FROM outbox_events WHERE seq = ?2)";
    if !exist(tx)? {
        return Ok(());
    }
    seqs.iter().try_for_each(|seq| tx.execute_cached(SQL, (LOST_PLACES.prefix(), seq)).map(drop).step(STEP))
}
