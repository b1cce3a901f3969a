//! The events that a webhook holds in memory, and the rule that keeps them in order.
//!
//! At most one event per aggregate is *active*: ready, in flight, or waiting for its result to be recorded. Its
//! successors are *deferred*: they keep no payload, become delivery rows with a later write, and are read again when
//! they reach the head of their queue. Memory therefore does not grow with the backlog.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use foldhash::{HashMap, HashSet};

use crate::event::{AggregateKey, Millis, Seq};
use crate::webhook::types::WebhookRequest;
use crate::webhook::write::{DeliveryResult, Outcome, Unfinished, WriteJob};

/// An active event.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) seq: Seq,
    pub(super) key: AggregateKey,
    pub(super) event_id: String,
    pub(super) created: Option<Millis>,
    pub(super) attempts: u32,
    /// The time of the last failure that was recorded in its row.
    pub(super) failed_at: Option<Millis>,
    /// No request for it has failed.
    pub(super) is_first: bool,
    pub(super) origin: Origin,
    pub(super) request: Arc<WebhookRequest>,
}

/// Where an event was read from. Each origin has its own queue, so that neither can starve the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    Outbox = 0,
    DeliveryRow = 1,
}

#[derive(Debug, Default)]
pub(super) struct Window {
    /// The position after the last write that was started.
    position: Seq,
    /// The last event that was read from the outbox.
    cursor: Seq,
    /// The events between the two that have no result.
    unrecorded: BTreeMap<Seq, Unfinished>,
    ready: [VecDeque<Delivery>; 2],
    /// The index of the queue in `ready` whose turn it is.
    turn: usize,
    /// The results that no write has taken yet.
    results: Vec<DeliveryResult>,
    active: HashSet<AggregateKey>,
    /// The deferred events whose rows are not committed yet, and their number per aggregate.
    deferred: HashSet<Seq>,
    deferred_keys: HashMap<AggregateKey, usize>,
    /// The size of the bodies that are ready or in flight.
    bytes: usize,
}

impl Window {
    pub(super) fn starting_at(position: Seq) -> Self {
        Self { position, cursor: position, ..Self::default() }
    }

    pub(super) fn cursor(&self) -> Seq {
        self.cursor
    }

    /// Returns how far reading is ahead of writing.
    pub(super) fn read_ahead(&self) -> usize {
        usize::try_from(self.cursor - self.position).unwrap_or(usize::MAX)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn active(&self) -> &HashSet<AggregateKey> {
        &self.active
    }

    /// Returns the number of events in memory.
    pub(super) fn len(&self) -> usize {
        self.active.len() + self.deferred.len()
    }

    pub(super) fn ready(&self, origin: Origin) -> usize {
        self.ready[origin as usize].len()
    }

    pub(super) fn all_ready(&self) -> impl Iterator<Item = &Delivery> {
        self.ready.iter().flatten()
    }

    pub(super) fn results(&self) -> &[DeliveryResult] {
        &self.results
    }

    pub(super) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Returns whether an event may have successors that wait in the database.
    pub(super) fn has_row(&self, seq: Seq) -> bool {
        seq <= self.position
    }

    /// Moves the cursor to an event of the outbox.
    pub(super) fn pass(&mut self, seq: Seq) {
        self.cursor = seq;
    }

    /// Returns whether an event of this aggregate is in memory. The database may not show it yet.
    pub(super) fn holds(&self, key: &AggregateKey) -> bool {
        self.active.contains(key) || self.deferred_keys.contains_key(key)
    }

    pub(super) fn defer(&mut self, event: Unfinished) {
        *self.deferred_keys.entry(event.key.clone()).or_default() += 1;
        self.deferred.insert(event.seq);
        self.unrecorded.insert(event.seq, event);
    }

    /// Makes an event the active one of its aggregate. [`push`](Self::push) or [`finish`](Self::finish) must follow.
    pub(super) fn activate(&mut self, seq: Seq, key: &AggregateKey) {
        self.active.insert(key.clone());
        if !self.has_row(seq) {
            self.unrecorded.insert(seq, Unfinished { seq, key: key.clone(), is_scheduled: false });
        }
    }

    /// Adds an active event to the back of its queue.
    pub(super) fn push(&mut self, delivery: Delivery) {
        self.bytes += delivery.request.body.len();
        self.ready[delivery.origin as usize].push_back(delivery);
    }

    /// Takes the next ready event that `is_allowed`. It counts as in memory until [`release_body`](Self::release_body).
    pub(super) fn pop(&mut self, is_allowed: impl Fn(&Delivery) -> bool) -> Option<Delivery> {
        self.turn ^= 1;
        [self.turn, self.turn ^ 1].into_iter().find_map(|queue| {
            let index = self.ready[queue].iter().position(&is_allowed)?;
            self.ready[queue].remove(index)
        })
    }

    /// Stops counting the body of an event that was popped.
    pub(super) fn release_body(&mut self, delivery: &Delivery) {
        self.bytes -= delivery.request.body.len();
    }

    /// Sets the result of an active event. Its aggregate stays blocked until the result is committed.
    pub(super) fn finish(&mut self, seq: Seq, key: AggregateKey, outcome: Outcome) {
        self.unrecorded.remove(&seq);
        self.results.push(DeliveryResult { seq, key, outcome });
    }

    /// Hands ready events back to the database, because they may have changed there.
    pub(super) fn requeue(&mut self, is_affected: impl Fn(&AggregateKey) -> bool) {
        for delivery in std::mem::take(&mut self.ready).into_iter().flatten() {
            self.release_body(&delivery);
            if is_affected(&delivery.key) {
                self.finish(delivery.seq, delivery.key, Outcome::Requeued);
            } else {
                self.push(delivery);
            }
        }
    }

    /// Returns the highest position that needs no new rows.
    fn finished_up_to(&self) -> Seq {
        self.unrecorded.first_key_value().map_or(self.cursor, |(seq, _)| seq - 1)
    }

    /// Returns whether the position can move without any result, past events that do not match.
    pub(super) fn can_advance(&self) -> bool {
        self.finished_up_to() > self.position
    }

    /// Moves the results into a write. The position passes all of them, and with `flush` everything that was read.
    pub(super) fn fill(&mut self, job: &mut WriteJob, flush: bool) {
        let last_result = self.results.iter().map(|result| result.seq).max().unwrap_or(0);
        let last = if flush { self.cursor } else { last_result };
        while let Some(entry) = self.unrecorded.first_entry().filter(|entry| *entry.key() <= last) {
            job.unfinished.push(entry.remove());
        }
        job.results = std::mem::take(&mut self.results);
        (job.from, job.to) = (self.position, self.finished_up_to());
        self.position = job.to;
    }

    /// Unblocks the aggregates of a write that has committed.
    pub(super) fn committed(&mut self, job: &WriteJob) {
        for result in &job.results {
            self.active.remove(&result.key);
        }
        for event in job.unfinished.iter().filter(|event| self.deferred.remove(&event.seq)) {
            match self.deferred_keys.get_mut(&event.key) {
                Some(count) if *count > 1 => *count -= 1,
                _ => drop(self.deferred_keys.remove(&event.key)),
            }
        }
    }
}
