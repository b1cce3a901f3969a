//! Finds the aggregates whose waiting events a replay cannot put in the stream's order, and those that stay held.
//!
//! A replay orders a waiting event by the sequence of its message. That sequence means nothing if it is from a stream
//! that has been lost since.

use std::collections::{BTreeSet, HashMap, HashSet};

use crate::rules::fingerprint::Fingerprint;
use crate::store::waiting::index::IndexedRow;
use outboxd_event::inbound::identity::InboundEvent;

/// Compares the waiting events with the stream.
#[derive(Debug, Default)]
pub(super) struct Placement {
    /// The rows whose message has not been read, by its sequence.
    unconfirmed: HashMap<u64, Vec<IndexedRow>>,
    /// The highest sequence of each aggregate that has rows.
    last_seqs: HashMap<Fingerprint, u64>,
    unplaced: HashSet<Fingerprint>,
    /// The aggregates that have rows, and an event that would run.
    affected: HashSet<Fingerprint>,
    /// The aggregates that have rows, and a selected event without a handler. A reload or an embedding program may
    /// provide the handler, and the replay then runs the event.
    unhandled: HashSet<Fingerprint>,
    /// The aggregate of each holding dead letter that would not run, by its event.
    holders: HashMap<Fingerprint, Fingerprint>,
}

impl Placement {
    /// Takes the rows, oldest first, and the inbox's position.
    pub(super) fn new(rows: Vec<IndexedRow>, position: u64) -> Self {
        let mut placement = Self::default();
        for row in rows {
            let Some(aggregate) = row.aggregate else { continue };
            let seq = row.position.stream_seq;
            let previous = placement.last_seqs.insert(aggregate, seq);
            if seq > position || previous.is_some_and(|previous| previous >= seq) {
                placement.unplaced.insert(aggregate);
            }
            if row.is_dead_letter {
                placement.holders.extend(row.event.zip(row.aggregate));
            }
            placement.unconfirmed.entry(seq).or_default().push(row);
        }
        placement
    }

    /// Takes a message of the stream, and a function that returns its event.
    pub(super) fn on_message(&mut self, stream_seq: u64, event: impl FnOnce() -> Option<Fingerprint>) {
        let Some(rows) = self.unconfirmed.remove(&stream_seq) else { return };
        let event = event();
        self.unplaced.extend(rows.iter().filter(|row| row.event != event).filter_map(|row| row.aggregate));
    }

    pub(super) fn on_run(&mut self, event: &InboundEvent<'_>) {
        let aggregate = Fingerprint::of_aggregate(event);
        if self.last_seqs.contains_key(&aggregate) {
            self.affected.insert(aggregate);
            self.holders.remove(&Fingerprint::of(event));
        }
    }

    pub(super) fn on_unhandled(&mut self, event: &InboundEvent<'_>) {
        let aggregate = Fingerprint::of_aggregate(event);
        if self.last_seqs.contains_key(&aggregate) {
            self.unhandled.insert(aggregate);
        }
    }

    /// Counts the affected aggregates that a dead letter still holds after the replay.
    pub(super) fn count_held(&self) -> u64 {
        let held = HashSet::from_iter(self.holders.values().copied());
        self.affected.intersection(&held).count() as u64
    }

    /// Returns the sequences of the affected aggregates' rows whose messages have not been read.
    pub(super) fn unconfirmed_sequences(&self) -> BTreeSet<u64> {
        let may_run = self.may_run();
        let is_affected = |row: &IndexedRow| row.aggregate.is_some_and(|aggregate| may_run.contains(&aggregate));
        self.unconfirmed.iter().filter(|(_, rows)| rows.iter().any(is_affected)).map(|(seq, _)| *seq).collect()
    }

    /// Counts the affected aggregates that cannot be ordered. Unless the inbox `has_seen_loss`, a message that was not
    /// read has merely been removed.
    pub(super) fn count_unplaced(&self, has_seen_loss: bool) -> u64 {
        let maybe_lost = self.unconfirmed.values().flatten().filter(|_| has_seen_loss).filter_map(|row| row.aggregate);
        let unplaced = HashSet::from_iter(self.unplaced.iter().copied().chain(maybe_lost));
        self.may_run().intersection(&unplaced).count() as u64
    }

    /// Returns the aggregates that have rows, and an event that would run or may get a handler during the replay.
    fn may_run(&self) -> HashSet<Fingerprint> {
        &self.affected | &self.unhandled
    }
}
