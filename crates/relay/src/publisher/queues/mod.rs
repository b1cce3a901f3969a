//! Per-aggregate queues, which preserve the order of events within an aggregate.
//!
//! Each publisher has one [`AggregateQueues`] for its partition, with a queue for every aggregate that has unfinished
//! events. This is only a cache of the database. A new instance that reads from the first pending row makes the same
//! decisions.
//!
//! A queue has at most one request in flight, and that request always holds its earliest unfinished events (invariant
//! I5). An event that waits for a retry or is parked blocks its successors. Events that the application scheduled for
//! later stay outside the queues until they are due. If an aggregate's versions were inserted out of order, its queue
//! is reloaded, and `slots` keeps the order that the reload has returned.
//!
//! A row goes through these calls:
//!
//! 1. `admit` when it is read, then `lease_granted`.
//! 2. `next_request` when it is sent, then `finish_request`.
//! 3. One of `mark_published`, `mark_for_retry`, `mark_failed`, `park` and `requeue`.
//! 4. `mark_recorded` when its update is committed.
//!
//! After a change, `reschedule` determines what the queue does next.

mod reading;
mod sending;
mod slots;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use foldhash::HashMap;

use self::slots::Slots;
use crate::publisher::settings::millis;
use outboxd_event::jetstream::in_flight::InFlightMap;
use outboxd_event::link::{INITIAL_BYTES, longest_transit};
use outboxd_event::{AggregateKey, Millis, PendingEvent, Seq, limits};
use outboxd_store::outbox::lease::LeaseToken;

/// An event that is held in memory under a lease.
#[derive(Clone, Debug)]
pub struct LeasedEvent {
    /// Boxed, because rows are moved often.
    pub event: Box<PendingEvent>,
    pub token: LeaseToken,
    /// The time since which the event may be in transit or stored without an ack.
    pub in_doubt_since: Option<Millis>,
    /// Whether the event must be looked up in the stream before it is sent.
    pub lookup: LookupState,
}

impl LeasedEvent {
    /// Returns whether a slow link takes long to read the event back, or cannot.
    pub(super) fn is_large(&self) -> bool {
        self.event.payload.len() > INITIAL_BYTES
    }

    /// Returns whether a stream has lost the event, and it has certainly not been sent since. An event is in doubt from
    /// its first lookup on: in memory, and in the database once its lease has ended.
    pub(super) fn is_unsent_refill(&self) -> bool {
        self.event.refill.is_some() && self.event.in_doubt.is_none() && self.in_doubt_since.is_none()
    }
}

/// Whether an event must be looked up because the stream may already have it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LookupState {
    NotNeeded,
    Needed,
    /// A lookup on this connection generation did not find it. The next connection may reach a stream that has it.
    MissingOn(u64),
    /// Like `MissingOn`, and no earlier attempt can still arrive.
    SettledOn(u64),
    /// The lookup on this connection generation has left it to the server to deduplicate the event.
    SkippedOn(u64),
}

/// The quarantined row that is sent next. The database records it first, so that a crash counts only against that row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SentAlone {
    Unrecorded(Seq),
    Recording(Seq),
    Recorded(Seq),
}

/// The events of a request. There is nearly always just one, which is stored inline.
pub type LeasedEvents = smallvec::SmallVec<[LeasedEvent; 1]>;

/// Events of one aggregate that are being published or looked up.
#[derive(Debug)]
pub struct InFlightRequest {
    pub key: AggregateKey,
    pub rows: LeasedEvents,
    pub sent_at: Millis,
    /// The generation of the connection that carries the request.
    pub generation: u64,
    pub kind: RequestKind,
}

/// What a request does, and what may be sent along with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// The events are looked up in the stream and not sent.
    Lookup,
    /// The request may be an atomic batch or share one with other aggregates.
    Batchable,
    /// A single message outside any batch. Other requests may be in flight.
    Unbatched,
    /// A single message with no other request in flight.
    Exclusive,
}

/// What to do with a row that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Lease it, then call [`AggregateQueues::lease_granted`] or [`AggregateQueues::lease_skipped`].
    Lease,
    /// It must wait for an earlier event or a retry delay. Only its `seq` is kept.
    Deferred,
    /// It is not due yet. Only its `seq` is kept.
    Scheduled,
    /// It follows a failed event. It is dropped from memory until the aggregate is modified.
    Blocked,
    /// It is already tracked or no longer pending.
    Known,
}

/// A row that is known only by its `seq` and should be read now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequestedRow {
    pub seq: Seq,
    /// `None` for a scheduled row.
    pub key: Option<AggregateKey>,
}

/// What keeps a queue from sending.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum BlockState {
    #[default]
    Unblocked,
    /// Rows with a slot of `from` or higher wait until `due`, for a retry or because the aggregate is `parked`.
    /// Earlier rows may be sent.
    Until { from: Seq, due: Millis, parked: bool },
    /// The head has failed and blocks its successors.
    BehindFailed,
}

/// Whether a queue still matches its rows in the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Freshness {
    #[default]
    Fresh,
    /// The queue must be reloaded once it is idle.
    Stale,
    /// A reload is running. Another modification makes the queue stale again and discards the result.
    Reloading,
}

/// The unfinished events of one aggregate.
#[derive(Debug, Default)]
struct AggregateQueue {
    /// Leased rows that wait to be sent, in order.
    ready: VecDeque<LeasedEvent>,
    has_request_in_flight: bool,
    /// The number of admitted rows whose lease is being written.
    leasing: usize,
    /// The number of rows whose update is not committed yet.
    unrecorded: usize,
    /// The slots of the rows known only by `seq`. They follow all rows in memory, except while the head waits for a
    /// retry.
    deferred: BTreeSet<Seq>,
    slots: Slots,
    /// The number of `deferred` rows that are being read.
    requested: usize,
    /// Whether rows were dropped because `deferred` was full. The queue is then reloaded once it is empty.
    overflow: bool,
    freshness: Freshness,
    /// The ID in `outboxd_touched` of the latest modification that a read has shown.
    last_modification: i64,
    /// The highest `seq` seen.
    tail: Seq,
    block: BlockState,
    /// Rows up to this slot are sent individually, because a batch of them was rejected.
    unbatched_until: Seq,
    /// Whether a row had [`UNBATCHED_CRASHES`]. All in-doubt rows are then sent individually.
    has_repeated_crashes: bool,
    /// Whether the next row may be stored although its lookup is over. A known ID would reject a whole batch.
    may_be_stored: bool,
    in_send_order: bool,
}

impl AggregateQueue {
    fn is_idle(&self) -> bool {
        !self.has_request_in_flight
            && self.leasing == 0
            && self.unrecorded == 0
            && self.ready.is_empty()
            && self.requested == 0
    }

    /// Returns whether the queue's block, if any, lets this row through.
    fn allows(&self, seq: Seq) -> bool {
        match &self.block {
            BlockState::Unblocked => true,
            BlockState::Until { from, .. } => self.slots.of(seq) < *from,
            BlockState::BehindFailed => false,
        }
    }

    /// Returns whether the next row can be sent now.
    fn may_send(&self) -> bool {
        !self.has_request_in_flight && self.ready.front().is_some_and(|row| self.allows(row.event.seq))
    }

    /// Returns the `seq` of the deferred rows, in order.
    fn deferred_rows(&self) -> impl Iterator<Item = Seq> {
        self.deferred.iter().map(|slot| self.slots.row_in(*slot))
    }

    /// Remembers a row by `seq`, to be read again later.
    fn defer(&mut self, seq: Seq) {
        self.tail = self.tail.max(seq);
        let slot = self.slots.of(seq);
        if self.overflow && self.deferred.last().is_none_or(|last| slot > *last) {
            return;
        }
        self.deferred.insert(slot);
        if self.deferred.len() > limits::AGGREGATE_QUEUE_LEN {
            self.deferred.pop_last();
            self.overflow = true;
        }
    }
}

/// The consecutive times that an aggregate was parked.
#[derive(Debug)]
struct ParkHistory {
    /// When it was first parked.
    since: Millis,
    times: u32,
    reason: String,
}

/// Limits and context for building a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestOptions {
    /// The maximum number of messages per request. More than one makes it an atomic batch. A single message may still
    /// join a shared batch; see [`RequestKind`].
    pub max_messages: usize,
    /// The maximum number of bytes per batch, as counted by [`PendingEvent::approx_size`].
    pub max_bytes: usize,
    /// How long a row can be in doubt and still be resent without a lookup, relying on the duplicate window.
    pub lookup_after: Millis,
    /// The bytes that a request waits behind.
    pub queued_bytes: usize,
    /// The generation of the current connection.
    pub generation: u64,
}

impl RequestOptions {
    fn needs_lookup(&self, row: &LeasedEvent, now: Millis) -> bool {
        let arrives_at = match row.lookup {
            LookupState::Needed => return true,
            LookupState::MissingOn(generation)
            | LookupState::SettledOn(generation)
            | LookupState::SkippedOn(generation)
                if generation != self.generation =>
            {
                return true;
            }
            LookupState::SettledOn(_) => return false,
            LookupState::NotNeeded | LookupState::MissingOn(_) => now,
            // A lookup is skipped only on a slow link.
            LookupState::SkippedOn(_) => now + millis(longest_transit(self.queued_bytes + row.event.approx_size())),
        };
        // A time in the future means that the clock jumped backwards, so the real age is unknown.
        row.in_doubt_since.is_some_and(|since| since > now || arrives_at - since >= self.lookup_after)
    }
}

/// The queues of all aggregates in one publisher's partition.
#[derive(Debug, Default)]
pub struct AggregateQueues {
    ordered: bool,
    block_on_failure: bool,
    queues: HashMap<AggregateKey, AggregateQueue>,
    /// Queues with a row to send, in the order in which they became ready.
    send_order: VecDeque<AggregateKey>,
    /// Queues that wait for a retry, by deadline.
    retry_deadlines: BTreeSet<(Millis, AggregateKey)>,
    /// Parked queues, by deadline. The caller decides when to release them; see [`AggregateQueues::unpark`].
    parked: BTreeSet<(Millis, AggregateKey)>,
    /// Why each aggregate is parked. An entry remains during retries, until an event of the aggregate is stored.
    park_history: BTreeMap<AggregateKey, ParkHistory>,
    has_new_park_reason: bool,
    /// Queues whose deferred rows can be read now.
    loadable: BTreeSet<AggregateKey>,
    /// The queue that was last taken from `loadable`.
    last_loaded: Option<AggregateKey>,
    /// Idle queues behind a failed head. They are removed when the next read begins.
    blocked: Vec<AggregateKey>,
    /// Queues to reload.
    stale: BTreeSet<AggregateKey>,
    scheduled: BTreeMap<Seq, Millis>,
    scheduled_due: BTreeSet<(Millis, Seq)>,
    /// Scheduled rows due at or after this time were dropped for lack of room. All retained rows are due earlier.
    scheduled_beyond: Option<Millis>,
    requests: InFlightMap<InFlightRequest>,
    cursor: Seq,
    rewinds: u64,
    /// While the cursor passes over the outbox from its first pending row, the ID of the latest modification before that
    /// pass. A queue that the pass creates reflects those modifications.
    covered_modification: i64,
    ready_rows: usize,
    bytes: usize,
    in_flight: usize,
    /// The part of `in_flight` that is being looked up.
    looking_up: usize,
    exclusive_in_flight: bool,
    sent_alone: Option<SentAlone>,
    /// When the first quarantined row was read, which is soon after startup.
    quarantine_start: Option<Millis>,
}

/// The number of crashes with an event in flight after which the in-doubt events of its aggregate are not batched. A
/// crash counts against the first event of a batch, so only single messages lead to the event that causes it.
const UNBATCHED_CRASHES: u32 = 2;
/// The number of crashes with an event in flight after which the event is quarantined: delayed and sent alone.
pub(crate) const QUARANTINE_CRASHES: u32 = 3;
const MIN_QUARANTINE_MS: f64 = 1_000.0;
const MAX_QUARANTINE_MS: f64 = 60_000.0;

/// Returns how long after startup to delay an event that may have crashed the daemon.
///
/// It is unknown which of the events in flight caused a crash, so each gets a different delay. Events before the
/// culprit are published. Events after it are not yet leased when it crashes the daemon, so that crash does not count
/// against them. The delay grows with the number of crashes, up to a minute, which puts the culprit behind all others
/// after the next start.
fn quarantine_delay(crashes: u32, seq: Seq) -> Millis {
    let Some(extra_crashes) = crashes.checked_sub(QUARANTINE_CRASHES) else { return 0 };
    // Fibonacci hashing spreads neighboring rows apart: multiply by 2^64 divided by the golden ratio, and keep the top
    // ten bits. Each crash uses another power of the multiplier, so that two rows that are close once do not stay close
    // and keep getting blamed together.
    let multiplier = 0x9e37_79b9_7f4a_7c15_u64.wrapping_pow(extra_crashes.saturating_add(1));
    let offset = (seq.cast_unsigned().wrapping_mul(multiplier) >> 54) as f64 / 1_024.0;
    let square = (1.0 + f64::from(extra_crashes) + offset).powi(2);
    (MAX_QUARANTINE_MS * square / (square + MAX_QUARANTINE_MS / MIN_QUARANTINE_MS - 1.0)) as Millis
}

/// Removes and returns the first entry if it is due at or before `until`.
fn pop_due<T: Ord>(deadlines: &mut BTreeSet<(Millis, T)>, until: Millis) -> Option<T> {
    let is_due = deadlines.first().is_some_and(|(due, _)| *due <= until);
    if is_due { deadlines.pop_first().map(|(_, first)| first) } else { None }
}

impl AggregateQueues {
    /// Creates empty queues. `ordered` preserves order within an aggregate, and `block_on_failure` makes a failed event
    /// block its successors.
    pub fn new(ordered: bool, block_on_failure: bool) -> Self {
        Self { ordered, block_on_failure, ..Self::default() }
    }

    /// Returns the key of an event's queue. Without ordering, every event has a queue of its own.
    pub(crate) fn queue_key(&self, event: &PendingEvent) -> AggregateKey {
        self.queue_key_for(&event.key, event.seq)
    }

    /// Like [`AggregateQueues::queue_key`], but takes the event's aggregate and `seq`.
    pub(crate) fn queue_key_for(&self, aggregate: &AggregateKey, seq: Seq) -> AggregateKey {
        if self.ordered { aggregate.clone() } else { AggregateKey::new(&aggregate.kind, &seq.to_string()) }
    }

    /// Sets whether a failed event blocks its successors. A change causes all pending rows to be read again.
    pub fn set_block_on_failure(&mut self, block_on_failure: bool) {
        if self.block_on_failure != block_on_failure {
            self.block_on_failure = block_on_failure;
            self.rewind();
            // A queue may have dropped rows behind a failed event, and would treat them as known until it is reloaded.
            for key in self.queues.keys().cloned().collect::<Vec<_>>() {
                self.invalidate(&key);
            }
        }
    }

    fn rewind(&mut self) {
        self.cursor = 0;
        self.rewinds += 1;
    }

    /// Removes the queues that wait for a reload, and rewinds the cursor to find their rows. No read may be running.
    ///
    /// A parked aggregate is still reloaded, so that it keeps its backoff.
    pub(super) fn rewind_stale(&mut self) {
        let Self { stale, queues, park_history, .. } = self;
        stale.retain(|key| {
            let is_kept = park_history.contains_key(key) || queues.get(key).is_some_and(|queue| !queue.is_idle());
            if !is_kept {
                queues.remove(key);
            }
            is_kept
        });
        self.rewind();
    }

    /// Returns the number of rows that are due later.
    pub(super) fn scheduled_rows(&self) -> usize {
        self.scheduled.len()
    }

    /// Returns how often the cursor has been reset. See [`AggregateQueues::advance_cursor`].
    pub fn rewinds(&self) -> u64 {
        self.rewinds
    }

    /// Returns the `seq` up to which all pending rows have been read.
    pub fn cursor(&self) -> Seq {
        self.cursor
    }

    /// Returns the number of rows that are leased but not in flight.
    pub(crate) fn ready_rows(&self) -> usize {
        self.ready_rows
    }

    /// Returns the number of events being published or looked up.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Returns the number of events being looked up.
    pub(crate) fn looking_up(&self) -> usize {
        self.looking_up
    }

    /// Returns the number of events being published.
    pub(crate) fn publishing(&self) -> usize {
        self.in_flight - self.looking_up
    }

    /// Returns the total size of the rows in memory.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the number of parked aggregates, including those that are being retried.
    pub(crate) fn parked(&self) -> usize {
        self.park_history.len()
    }

    /// Returns the number of parked aggregates that are being retried, or whose last try is still being recorded.
    pub(crate) fn retrying(&self) -> usize {
        self.park_history.len().saturating_sub(self.parked.len())
    }

    /// Returns whether the limit on queues is reached, so that reading ahead must wait.
    pub(crate) fn is_full(&self) -> bool {
        self.queues.len() >= limits::AGGREGATE_QUEUES
    }

    /// Returns whether no row is being read, leased, sent or recorded.
    pub fn is_idle(&self) -> bool {
        self.requests.is_empty() && self.queues.values().all(AggregateQueue::is_idle)
    }

    /// Returns how many times in a row this aggregate was parked.
    pub(crate) fn times_parked(&self, key: &AggregateKey) -> u32 {
        self.park_history.get(key).map_or(0, |history| history.times)
    }

    /// Returns up to `limit` parked aggregates, each with the time it was first parked and the latest reason.
    pub(crate) fn parked_list(&self, limit: usize) -> Vec<(AggregateKey, Millis, String)> {
        let summarize =
            |(key, history): (&AggregateKey, &ParkHistory)| (key.clone(), history.since, history.reason.clone());
        self.park_history.iter().take(limit).map(summarize).collect()
    }

    /// Returns whether an aggregate was parked for the first time, or for another reason, since the last call.
    pub(crate) fn take_new_park_reason(&mut self) -> bool {
        std::mem::take(&mut self.has_new_park_reason)
    }

    /// Returns when the next retry or scheduled row is due. For parked aggregates, see
    /// [`AggregateQueues::next_unpark`].
    pub(crate) fn next_due(&self) -> Option<Millis> {
        let queue = self.retry_deadlines.first().map(|(due, _)| *due);
        let scheduled = self.scheduled_due.first().map(|(due, _)| *due);
        queue.into_iter().chain(scheduled).min()
    }

    /// Returns when the next parked aggregate is due.
    pub(crate) fn next_unpark(&self) -> Option<Millis> {
        self.parked.first().map(|(due, _)| *due)
    }

    /// Removes and returns a queue's leased rows. They are deferred, along with the rows in `also_defer`.
    fn evict_ready_rows(&mut self, key: &AggregateKey, also_defer: &[Seq]) -> Vec<LeasedEvent> {
        let Some(queue) = self.queues.get_mut(key) else { return Vec::new() };
        let rows: Vec<LeasedEvent> = queue.ready.drain(..).collect();
        self.ready_rows -= rows.len();
        self.bytes -= rows.iter().map(|row| row.event.approx_size()).sum::<usize>();
        for seq in also_defer.iter().copied().chain(rows.iter().map(|row| row.event.seq)) {
            queue.defer(seq);
        }
        rows
    }

    fn block(&mut self, key: &AggregateKey, from: Seq, due: Millis, parked: bool) {
        self.unblock(key);
        if let Some(queue) = self.queues.get_mut(key) {
            queue.block = BlockState::Until { from: queue.slots.of(from), due, parked };
        }
    }

    fn record_park(&mut self, key: &AggregateKey, now: Millis, reason: String) {
        let first = || ParkHistory { since: now, times: 0, reason: String::new() };
        let history = self.park_history.entry(key.clone()).or_insert_with(first);
        history.times = history.times.saturating_add(1);
        self.has_new_park_reason |= history.reason != reason;
        history.reason = reason;
    }

    fn remove_queue(&mut self, key: &AggregateKey) {
        self.queues.remove(key);
        self.park_history.remove(key);
    }

    /// Lets a blocked queue become due. This is separate from `block` because row updates may have to commit first.
    fn start_block_timer(&mut self, key: &AggregateKey) {
        if let Some(BlockState::Until { due, parked, .. }) = self.queues.get(key).map(|queue| &queue.block) {
            let deadlines = if *parked { &mut self.parked } else { &mut self.retry_deadlines };
            deadlines.insert((*due, key.clone()));
        }
    }

    fn unblock(&mut self, key: &AggregateKey) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        if let BlockState::Until { due, parked, .. } = queue.block {
            let deadlines = if parked { &mut self.parked } else { &mut self.retry_deadlines };
            deadlines.remove(&(due, key.clone()));
            queue.block = BlockState::Unblocked;
        }
    }

    /// Determines what a queue does after a change: send, read deferred rows, reload or be removed.
    fn reschedule(&mut self, key: &AggregateKey) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        if !queue.in_send_order && queue.may_send() {
            queue.in_send_order = true;
            self.send_order.push_back(key.clone());
        }
        let idle = queue.is_idle();
        if queue.freshness != Freshness::Fresh {
            self.loadable.remove(key);
            if idle && queue.freshness == Freshness::Stale {
                self.unblock(key);
                self.stale.insert(key.clone());
            }
            return;
        }
        if queue.block == BlockState::BehindFailed {
            if idle {
                self.blocked.push(key.clone());
            }
            return;
        }
        let unblocked = queue.block == BlockState::Unblocked;
        if queue.requested == 0 && queue.deferred_rows().next().is_some_and(|seq| queue.allows(seq)) {
            self.loadable.insert(key.clone());
        } else if unblocked && idle && queue.overflow {
            queue.freshness = Freshness::Stale;
            self.stale.insert(key.clone());
        } else if unblocked && idle && queue.deferred.is_empty() {
            self.remove_queue(key);
        }
    }
}
