//! The events that a webhook holds in memory, and the rule that keeps them in order.
//!
//! At most one event per aggregate is *active*: ready, in flight, or waiting for its result to be recorded. Its
//! successors are *deferred*: they keep no payload, become delivery rows with a later write, and are read again when
//! they reach the head of their queue. Memory therefore does not grow with the backlog.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use foldhash::{HashMap, HashSet};

use crate::webhook::batch;
use crate::webhook::read::LastFailure;
use crate::webhook::state_machine::Fingerprint;
use crate::webhook::types::{Lane, WebhookRequest};
use crate::webhook::write::{DeliveryResult, DeliveryUpdate, Unfinished, WriteJob};
use outboxd_event::{AggregateKey, Millis, Seq, limits};

/// An active event.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) seq: Seq,
    pub(super) key: AggregateKey,
    pub(super) event_id: String,
    pub(super) created: Option<Millis>,
    pub(super) attempts: u32,
    pub(super) failure: Option<LastFailure>,
    pub(super) fingerprint: Fingerprint,
    pub(super) origin: Origin,
    pub(super) request: Arc<WebhookRequest>,
    /// The most events that its request may have. It is lowered when a batch with this event fails.
    pub(super) batch_limit: usize,
}

/// Where an event was read from. Each origin has its own queue, so that none can starve another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Origin {
    /// Above the position. These events share [`Lane::Oldest`] with its rows.
    Outbox,
    Row(Lane),
}

impl Origin {
    fn index(self) -> usize {
        match self {
            Self::Outbox => 0,
            Self::Row(lane) => 1 + lane as usize,
        }
    }
}

/// Events that are ready to be sent.
#[derive(Debug, Default)]
struct ReadyQueue {
    events: VecDeque<Delivery>,
    /// The size of their bodies.
    bytes: usize,
}

impl ReadyQueue {
    fn remove(&mut self, index: usize) -> Option<Delivery> {
        self.events.remove(index).inspect(|delivery| self.bytes -= delivery.request.body.len())
    }
}

#[derive(Debug, Default)]
pub(super) struct Window {
    /// The position after the last write that was started.
    position: Seq,
    /// The last event that was read from the outbox.
    cursor: Seq,
    /// The events between the two that have no result.
    unrecorded: BTreeMap<Seq, Unfinished>,
    /// Indexed by origin.
    ready: [ReadyQueue; 4],
    /// Whether the rows of [`Lane::Oldest`] go before the outbox next time.
    prefers_rows: bool,
    /// The results that no write has taken yet.
    results: Vec<DeliveryResult>,
    /// The aggregates that have an active event, with the fingerprint of its request if it has one.
    active: HashMap<AggregateKey, Option<Fingerprint>>,
    /// The deferred events whose rows are not committed yet, and their number per aggregate.
    deferred: HashSet<Seq>,
    deferred_keys: HashMap<AggregateKey, usize>,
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

    /// Returns the size of the bodies that are ready.
    pub(super) fn bytes(&self, origin: Origin) -> usize {
        self.ready[origin.index()].bytes
    }

    pub(super) fn is_active(&self, key: &AggregateKey) -> bool {
        self.active.contains_key(key)
    }

    pub(super) fn active(&self) -> HashSet<AggregateKey> {
        self.active.keys().cloned().collect()
    }

    /// Returns the fingerprint of an aggregate's active event.
    pub(super) fn fingerprint(&self, key: &AggregateKey) -> Option<Fingerprint> {
        self.active.get(key).copied().flatten()
    }

    /// Returns the number of events in memory.
    pub(super) fn len(&self) -> usize {
        self.active.len() + self.deferred.len()
    }

    pub(super) fn active_count(&self) -> usize {
        self.active.len()
    }

    pub(super) fn ready(&self, origin: Origin) -> usize {
        self.ready[origin.index()].events.len()
    }

    pub(super) fn has_ready(&self, lane: Lane) -> bool {
        self.ready(Origin::Row(lane)) > 0 || lane == Lane::Oldest && self.ready(Origin::Outbox) > 0
    }

    /// Returns the number of ready events that have not been tried.
    pub(super) fn untried(&self) -> usize {
        self.ready(Origin::Outbox) + self.ready(Origin::Row(Lane::Oldest)) + self.ready(Origin::Row(Lane::Newest))
    }

    /// Returns the next event of [`Lane::Newest`].
    pub(super) fn newest(&self) -> Option<Seq> {
        self.ready[Origin::Row(Lane::Newest).index()].events.front().map(|delivery| delivery.seq)
    }

    pub(super) fn results(&self) -> &[DeliveryResult] {
        &self.results
    }

    /// Returns whether a write of the results would have to add rows for earlier events that have none yet.
    pub(super) fn has_gap(&self) -> bool {
        let first = self.unrecorded.first_key_value();
        first.is_some_and(|(first, _)| self.results.iter().any(|result| result.seq > *first))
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
        self.is_active(key) || self.deferred_keys.contains_key(key)
    }

    pub(super) fn defer(&mut self, event: Unfinished) {
        *self.deferred_keys.entry(event.key.clone()).or_default() += 1;
        self.deferred.insert(event.seq);
        self.unrecorded.insert(event.seq, event);
    }

    /// Makes an event the active one of its aggregate. [`push`](Self::push) or [`finish`](Self::finish) must follow.
    pub(super) fn activate(&mut self, seq: Seq, key: &AggregateKey, fingerprint: Option<Fingerprint>) {
        self.active.insert(key.clone(), fingerprint);
        if !self.has_row(seq) {
            self.unrecorded.insert(seq, Unfinished { seq, key: key.clone(), is_scheduled: false });
        }
    }

    /// Adds an active event to the back of its queue, or to its place among the newest.
    pub(super) fn push(&mut self, delivery: Delivery) {
        let queue = &mut self.ready[delivery.origin.index()];
        let index = match delivery.origin {
            Origin::Row(Lane::Newest) => queue.events.partition_point(|other| other.seq > delivery.seq),
            _ => queue.events.len(),
        };
        queue.bytes += delivery.request.body.len();
        queue.events.insert(index, delivery);
    }

    /// Puts an event of a batch that has failed back at the front of its queue.
    pub(super) fn push_front(&mut self, delivery: Delivery) {
        let queue = &mut self.ready[delivery.origin.index()];
        queue.bytes += delivery.request.body.len();
        queue.events.push_front(delivery);
    }

    /// Takes the events for the next request of a lane. Only [`Lane::Oldest`] has batches of several events, because the
    /// other lanes exist to find out which events an endpoint refuses.
    pub(super) fn pop_batch(&mut self, lane: Lane, ceiling: usize) -> Option<Vec<Delivery>> {
        let first = self.pop(lane)?;
        let limit = first.batch_limit;
        let mut bytes = first.request.body.len();
        let mut events = vec![first];
        if lane != Lane::Oldest {
            return Some(events);
        }
        for origin in [Origin::Row(lane), Origin::Outbox] {
            let queue = &mut self.ready[origin.index()];
            let mut index = 0;
            while events.len() < limit.min(ceiling)
                && let Some(next) = queue.events.get(index)
            {
                let total = bytes + next.request.body.len();
                let fits = batch::body_size(events.len() + 1, total) <= limits::WEBHOOK_BATCH_BYTES;
                // Equal limits keep the events of a failed batch apart from the others.
                if fits && next.batch_limit == limit && next.request.route == events[0].request.route {
                    bytes = total;
                    events.extend(queue.remove(index));
                } else {
                    index += 1;
                }
            }
        }
        Some(events)
    }

    fn pop(&mut self, lane: Lane) -> Option<Delivery> {
        let rows = Origin::Row(lane);
        if lane != Lane::Oldest {
            return self.ready[rows.index()].remove(0);
        }
        self.prefers_rows = !self.prefers_rows;
        let origins = if self.prefers_rows { [rows, Origin::Outbox] } else { [Origin::Outbox, rows] };
        origins.into_iter().find_map(|origin| self.ready[origin.index()].remove(0))
    }

    /// Hands the events beyond the first `keep` of a queue back to the database.
    pub(super) fn trim(&mut self, origin: Origin, keep: usize) {
        while let Some(delivery) = self.ready[origin.index()].remove(keep) {
            self.finish(delivery.seq, delivery.key, DeliveryUpdate::Requeued);
        }
    }

    /// Sets the result of an active event. Its aggregate stays blocked until the result is committed.
    pub(super) fn finish(&mut self, seq: Seq, key: AggregateKey, outcome: DeliveryUpdate) {
        self.unrecorded.remove(&seq);
        self.results.push(DeliveryResult { seq, key, outcome });
    }

    /// Hands ready events back to the database, because they may have changed there.
    pub(super) fn requeue(&mut self, is_affected: impl Fn(&AggregateKey) -> bool) {
        for delivery in std::mem::take(&mut self.ready).into_iter().flat_map(|queue| queue.events) {
            if is_affected(&delivery.key) {
                self.finish(delivery.seq, delivery.key, DeliveryUpdate::Requeued);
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
        job.from = self.position;
        job.to = self.finished_up_to();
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
