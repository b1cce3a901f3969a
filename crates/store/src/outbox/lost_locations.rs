//! Where a stream had stored the events that it has lost.
//!
//! A record lasts as long as its row, because the next stream can be lost too. When the event is published again,
//! its locations go into a [header](outboxd_event::jetstream::first_stored) for consumers. The publisher also looks for the
//! event at those locations, in case the lost messages have returned.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};
use twox_hash::XxHash64;

use super::checked_stream::CheckedStream;
use super::lost_events::Ack;
use crate::schema::meta::{self, Cache, Family};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use outboxd_event::{Millis, Refill, SearchLimit, Seq, StreamLocation};

const STEP: &str = "record where the stream had stored an event";

pub const LOST_LOCATIONS: Family<Cache<LostLocations>> = meta::LOST_LOCATIONS.typed();

/// The limit on locations per event. The first location and the latest ones are kept.
const MAX_LOCATIONS: usize = 8;

/// The record of one row.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LostLocations {
    /// A hash of the event's id. After a restore, another event can have the same `seq`.
    event: u64,
    #[serde(rename = "places")]
    locations: Vec<StreamLocation>,
    /// The stream sequence and the `published_at` of the last lost ack. A row that is not requeued keeps that ack, and
    /// this field keeps a later check from attributing the ack to the next stream.
    last_ack: (u64, Option<Millis>),
    /// Set when the row is requeued.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) search: Option<SearchLimit>,
    /// The creation time of the stream that lacked the last ack while `stream.refill` was false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) left_in: Option<String>,
    /// The creation time of the stream in which a later event has overtaken the last ack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) overtaken_in: Option<String>,
    /// The creation time of the stream in which the scan of a restored database has found the event of the last ack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) found_in: Option<String>,
}

impl LostLocations {
    /// Returns an empty record if the row has none.
    pub(super) fn read(conn: &Connection, seq: Seq, event_id: &str) -> rusqlite::Result<Self> {
        let event = XxHash64::oneshot(0, event_id.as_bytes());
        let stored = LOST_LOCATIONS.of(seq).fetch(conn)?;
        Ok(stored.filter(|stored| stored.event == event).unwrap_or(Self { event, ..Self::default() }))
    }

    pub(super) fn write(&self, tx: &Transaction<'_>, seq: Seq) -> Result<()> {
        LOST_LOCATIONS.of(seq).set(tx, self)
    }

    /// Adds the location of a lost ack, unless an earlier check has added it.
    ///
    /// If a former stream gave the ack, the location in that stream is added too. A consumer may have read the event in
    /// either stream.
    pub(super) fn add(&mut self, location: StreamLocation, published_at: Option<Millis>, checked: &CheckedStream) {
        let ack = (location.stream_seq, published_at);
        let last_ack = std::mem::replace(&mut self.last_ack, ack);
        if last_ack == ack {
            return;
        }
        self.left_in = None;
        self.overtaken_in = None;
        self.found_in = None;
        // A corrected ack keeps its time, but its sequence is not from the stream of that time.
        let is_corrected = last_ack.1 == published_at;
        let origin = published_at.and_then(|at| checked.former_stream_at(at));
        if !is_corrected
            && let Some(origin) = origin
            && origin.created != location.stream_created
        {
            self.push(StreamLocation { stream_created: origin.created.clone(), ..location });
        }
        self.push(location);
    }

    fn push(&mut self, location: StreamLocation) {
        if self.locations.len() >= MAX_LOCATIONS {
            self.locations.remove(1);
        }
        self.locations.push(location);
    }

    /// Returns whether this ack was left to the operator, and its stream has not returned since.
    pub(super) fn is_left(&self, ack: (u64, Option<Millis>), stream_created: &str) -> bool {
        let Some(left_in) = self.left_in.as_ref().filter(|_| self.last_ack == ack) else { return false };
        let is_own_stream = self.locations.last().is_some_and(|location| location.stream_created == stream_created);
        left_in == stream_created || !is_own_stream
    }

    pub(super) fn is_last_ack(&self, ack: &Ack) -> bool {
        self.last_ack == (ack.stream_seq, ack.published_at)
    }

    /// Returns the creation time of the stream that the ack's sequence is from, if the scan of a restored database has
    /// corrected the ack after the last finished check.
    pub(super) fn moved_to(&self, ack: &Ack, checked: &CheckedStream) -> Option<&String> {
        let is_corrected = self.last_ack.1 == ack.published_at && self.last_ack.0 != ack.stream_seq;
        let is_unchecked = self.locations.last().is_some_and(|location| location.stream_created == checked.created);
        self.found_in.as_ref().filter(|_| is_corrected && is_unchecked)
    }

    pub(super) fn stream_seqs(&self) -> Vec<u64> {
        self.locations.iter().map(|location| location.stream_seq).collect()
    }
}

/// Reads what the publisher needs to know about the lost events among the rows of one query.
#[derive(Default)]
pub(super) struct RefillReader {
    /// The record of the stream, once a row has needed it.
    checked: Option<CheckedStream>,
}

impl RefillReader {
    /// Returns `None` unless a stream has lost the event of this pending row.
    pub(super) fn read(
        &mut self,
        conn: &Connection,
        seq: Seq,
        event_id: &str,
    ) -> rusqlite::Result<Option<Box<Refill>>> {
        let LostLocations { locations, mut search, .. } = LostLocations::read(conn, seq, event_id)?;
        if locations.is_empty() {
            return Ok(None);
        }
        if self.checked.is_none() {
            self.checked = CheckedStream::read(conn)?;
        }
        // The stream may have been replaced again since the row was requeued.
        if let Some(limit) = &mut search
            && let Some(CheckedStream { created, first_seen_seq: Some(last_seq), .. }) = &self.checked
            && *created != limit.stream_created
        {
            *limit = SearchLimit { stream_created: created.clone(), last_seq: *last_seq };
        }
        Ok(Some(Box::new(Refill { locations, search })))
    }
}

/// Returns whether a stream has lost any of the events in the outbox.
pub fn exist(conn: &Connection) -> Result<bool> {
    Ok(!LOST_LOCATIONS.is_empty(conn)?)
}

/// Returns the first row that has a record and satisfies `condition`.
pub(super) fn find_row(conn: &Connection, condition: impl Fn(Seq) -> Result<bool>) -> Result<Option<Seq>> {
    const SQL: &str = "SELECT CAST(substr(key, length(?1) + 1) AS INTEGER) FROM outboxd_meta
        WHERE key > ?1 AND key < ?1 || ':'";
    let mut statement = conn.prepare_cached(SQL).step(STEP)?;
    for seq in statement.query_map([LOST_LOCATIONS.prefix()], |row| row.get(0)).step(STEP)? {
        let seq = seq.step(STEP)?;
        if condition(seq)? {
            return Ok(Some(seq));
        }
    }
    Ok(None)
}

/// Deletes the records of rows that are replayed. With the header, consumers would skip a replayed event.
pub(super) fn forget(tx: &Transaction<'_>, seqs: &[Seq]) -> Result<()> {
    if !exist(tx)? {
        return Ok(());
    }
    seqs.iter().try_for_each(|seq| LOST_LOCATIONS.of(seq).delete(tx))
}

/// Deletes the record of each row in `seqs` that no longer exists.
pub fn prune(tx: &Transaction<'_>, seqs: &[Seq]) -> Result<()> {
    const SQL: &str =
        "DELETE FROM outboxd_meta WHERE key = ?1 || ?2 AND NOT EXISTS (SELECT 1 FROM outbox_events WHERE seq = ?2)";
    if !exist(tx)? {
        return Ok(());
    }
    seqs.iter().try_for_each(|seq| tx.execute_cached(SQL, (LOST_LOCATIONS.prefix(), seq)).map(drop).step(STEP))
}
