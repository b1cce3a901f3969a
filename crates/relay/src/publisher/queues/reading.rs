//! The read side of [`AggregateQueues`]: which rows are leased, deferred or read again.

use std::ops::Bound;

use crate::publisher::queues::{
    Admission, AggregateQueue, AggregateQueues, BlockState, Freshness, LeasedEvent, RequestedRow, Slots,
    UNBATCHED_CRASHES, pop_due, quarantine_delay,
};
use outboxd_event::{AggregateKey, Millis, PendingEvent, Seq, limits};

/// The delay before rereading a row whose queue is waiting for an update to commit.
const REREAD_DELAY: Millis = 5;

/// The delay before rereading a row that is too large for any message. Discarding it takes effect immediately.
const OVERSIZE_REREAD_DELAY: Millis = 600_000;

impl AggregateQueues {
    /// Must be called when a read begins.
    ///
    /// The read's snapshot includes every update committed so far. Queues that were kept only because an older read
    /// might miss their failed head can therefore be removed.
    pub fn begin_read(&mut self) {
        for key in std::mem::take(&mut self.blocked) {
            let is_removable = |queue: &AggregateQueue| {
                queue.block == BlockState::BehindFailed && queue.freshness == Freshness::Fresh && queue.is_idle()
            };
            if self.queues.get(&key).is_some_and(is_removable) {
                self.remove_queue(&key);
            }
        }
    }

    /// Records that a read has offered all rows up to `cursor`. `rewinds` is the rewind count when the read began.
    ///
    /// Returns `false`, and leaves the cursor unchanged, if it was rewound in the meantime.
    pub fn advance_cursor(&mut self, cursor: Seq, rewinds: u64) -> bool {
        let is_current = rewinds == self.rewinds;
        if is_current {
            self.cursor = self.cursor.max(cursor);
        }
        is_current
    }

    /// Records that the cursor has started at the first pending row after the modification `id`, unless that is 0.
    pub(crate) fn cover_modifications(&mut self, id: i64) {
        self.covered_modification = self.covered_modification.max(id);
    }

    /// Records that the cursor has reached the end of the outbox.
    pub(crate) fn end_pass(&mut self) {
        self.covered_modification = 0;
    }

    /// Offers a pending row from a read ahead. Rows must be offered in `seq` order.
    ///
    /// `behind_failed` says whether an earlier event of the aggregate has failed and blocks this one.
    pub fn admit(&mut self, event: &PendingEvent, behind_failed: bool, now: Millis) -> Admission {
        let key = self.queue_key(event);
        if event.is_scheduled(now) {
            // The row may already be in progress, if the clock jumped backwards after it became due.
            let is_busy = |queue: &AggregateQueue| event.seq <= queue.tail && !queue.is_idle();
            if !self.queues.get(&key).is_some_and(is_busy) {
                return self.schedule(event.seq, event.due_at.unwrap_or(now));
            }
            if self.ordered {
                self.invalidate(&key);
            }
            return Admission::Known;
        }
        if behind_failed && self.ordered && self.block_on_failure {
            return Admission::Blocked;
        }
        let Some(queue) = self.queues.get_mut(&key) else {
            let queue = AggregateQueue { last_modification: self.covered_modification, ..AggregateQueue::default() };
            self.queues.insert(key.clone(), queue);
            return self.admit_next(&key, event, now);
        };
        if event.seq <= queue.tail {
            if self.ordered && event.due_at.is_some() {
                // The row may be unknown after all, if it was dropped while scheduled and later rows overtook it.
                self.invalidate(&key);
            }
            return Admission::Known;
        }
        if queue.block == BlockState::BehindFailed {
            return Admission::Blocked;
        }
        if queue.block != BlockState::Unblocked
            || !queue.deferred.is_empty()
            || queue.overflow
            || queue.freshness != Freshness::Fresh
        {
            queue.defer(event.seq);
            return Admission::Deferred;
        }
        self.admit_next(&key, event, now)
    }

    /// Admits the next row of an unblocked queue, unless the row is oversized or in backoff.
    fn admit_next(&mut self, key: &AggregateKey, event: &PendingEvent, now: Millis) -> Admission {
        if let Some(due) = self.scheduled.remove(&event.seq) {
            self.scheduled_due.remove(&(due, event.seq));
        }
        let due = event.due_at.max(self.quarantined_until(event, now));
        let Some(queue) = self.queues.get_mut(key) else { return Admission::Blocked };
        queue.tail = queue.tail.max(event.seq);
        if let Some(bytes) = event.oversize {
            return self.park_oversized(key, event.seq, bytes, now);
        }
        if let Some(due) = due.filter(|due| *due > now) {
            // The row is in backoff or quarantine, and blocks its successors.
            queue.defer(event.seq);
            self.block(key, event.seq, due, false);
            self.start_block_timer(key);
            return Admission::Deferred;
        }
        queue.leasing += 1;
        Admission::Lease
    }

    /// Leaves a row pending that is too large for any message. Marking it as failed would make SQLite rewrite the row,
    /// and so load its payload.
    fn park_oversized(&mut self, key: &AggregateKey, seq: Seq, bytes: u64, now: Millis) -> Admission {
        if self.ordered && !self.block_on_failure {
            // Let its successors pass, as those of a failed event would.
            self.reschedule(key);
            return Admission::Blocked;
        }
        if let Some(queue) = self.queues.get_mut(key) {
            queue.defer(seq);
        }
        let limit = limits::PAYLOAD_BYTES;
        let reason = format!(
            "the payload of row {seq} has {bytes} bytes, which exceeds the maximum message size of {limit} bytes"
        );
        self.record_park(key, now, reason);
        self.block(key, seq, now.saturating_add(OVERSIZE_REREAD_DELAY), true);
        self.start_block_timer(key);
        Admission::Deferred
    }

    /// Returns the end of the quarantine for an event that may have crashed the daemon.
    fn quarantined_until(&mut self, event: &PendingEvent, now: Millis) -> Option<Millis> {
        let wait = quarantine_delay(event.crashes, event.seq);
        if wait == 0 {
            return None;
        }
        // The clock may have jumped backwards.
        let start = self.quarantine_start.map_or(now, |start| start.min(now));
        self.quarantine_start = Some(start);
        Some(start + wait)
    }

    /// Remembers a row that is due later. If there are too many, the earliest are kept.
    pub(super) fn schedule(&mut self, seq: Seq, due: Millis) -> Admission {
        if let Some(before) = self.scheduled.remove(&seq) {
            self.scheduled_due.remove(&(before, seq));
        }
        if self.scheduled_beyond.is_some_and(|beyond| due >= beyond) {
            return Admission::Scheduled;
        }
        self.scheduled.insert(seq, due);
        self.scheduled_due.insert((due, seq));
        if self.scheduled.len() > limits::SCHEDULED
            && let Some((last, seq)) = self.scheduled_due.pop_last()
        {
            self.scheduled.remove(&seq);
            self.scheduled_beyond = Some(last);
        }
        Admission::Scheduled
    }

    /// Returns up to `limit` rows to read by `seq`, in order.
    ///
    /// Each must be passed back to [`AggregateQueues::admit_requested`] or [`AggregateQueues::request_again`].
    pub fn request_rows(&mut self, limit: usize, now: Millis) -> Vec<RequestedRow> {
        let mut requested = Vec::new();
        while requested.len() < limit {
            let Some(seq) = pop_due(&mut self.scheduled_due, now) else { break };
            self.scheduled.remove(&seq);
            requested.push(RequestedRow { seq, key: None });
        }
        // Read the dropped rows again. This happens before they are due, because all retained rows are due earlier.
        if self.scheduled_beyond.is_some() && self.scheduled.len() < limits::SCHEDULED / 2 {
            self.scheduled_beyond = None;
            self.rewind();
        }
        while requested.len() < limit {
            let Some(key) = self.next_loadable() else { break };
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            let unblocked = queue.deferred_rows().take_while(|seq| queue.allows(*seq));
            // A parked aggregate is retried with its head alone, so that its other rows do not fill the memory.
            let is_retry = self.park_history.contains_key(&key);
            let room = if is_retry { usize::from(queue.is_idle()) } else { limit - requested.len() };
            // Sorted aggregates share a read. One after the other, those that get no reply would each cost a timeout.
            let room = if queue.slots.are_exchanged() { room.div_ceil(self.loadable.len() + 1) } else { room };
            let seqs: Vec<Seq> = unblocked.take(room).collect();
            if seqs.is_empty() {
                // The queue is blocked, or its retry is in progress. It becomes loadable again when that ends.
                continue;
            }
            queue.requested = seqs.len();
            requested.extend(seqs.into_iter().map(|seq| RequestedRow { seq, key: Some(key.clone()) }));
            self.last_loaded = Some(key);
        }
        requested
    }

    /// Picks loadable queues round-robin. Otherwise, when reads are small, aggregates that keep being rejected would
    /// starve the others.
    fn next_loadable(&mut self) -> Option<AggregateKey> {
        let last = self.last_loaded.as_ref();
        let following = last.and_then(|last| self.loadable.range((Bound::Excluded(last), Bound::Unbounded)).next());
        let key = following.or(self.loadable.first())?.clone();
        self.loadable.remove(&key);
        Some(key)
    }

    /// Offers a row that [`AggregateQueues::request_rows`] asked for. Rows must be offered in the order requested.
    ///
    /// `found` is the event and whether it follows a failed one, or `None` if the row is no longer pending.
    pub fn admit_requested(
        &mut self,
        requested: &RequestedRow,
        found: Option<(&PendingEvent, bool)>,
        now: Millis,
    ) -> Admission {
        let Some(key) = &requested.key else {
            // A scheduled row that has become due joins the end of its queue.
            return found.map_or(Admission::Known, |(event, behind_failed)| self.admit_due(event, behind_failed, now));
        };
        let Some(queue) = self.queues.get_mut(key) else { return Admission::Known };
        queue.requested = queue.requested.saturating_sub(1);
        let slot = queue.slots.of(requested.seq);
        let first = queue.deferred.first() == Some(&slot);
        let admission = match found {
            None => {
                queue.deferred.remove(&slot);
                Admission::Known
            }
            Some((event, _)) if event.is_scheduled(now) => {
                queue.deferred.remove(&slot);
                self.schedule(event.seq, event.due_at.unwrap_or(now))
            }
            Some((_, true)) if self.ordered && self.block_on_failure => {
                queue.deferred.remove(&slot);
                Admission::Blocked
            }
            Some((event, _)) if first && queue.allows(event.seq) && queue.freshness == Freshness::Fresh => {
                queue.deferred.remove(&slot);
                self.admit_next(key, event, now)
            }
            Some(_) => Admission::Deferred,
        };
        self.reschedule(key);
        admission
    }

    /// Admits a scheduled row that has become due. Its `seq` may be below the queue's tail.
    fn admit_due(&mut self, event: &PendingEvent, behind_failed: bool, now: Millis) -> Admission {
        let key = self.queue_key(event);
        if self.ordered && event.seq > self.cursor {
            // The cursor was rewound, so earlier rows may be unknown. Reload the aggregate to get them in order.
            self.invalidate(&key);
            return Admission::Deferred;
        }
        match self.queues.get_mut(&key) {
            _ if behind_failed && self.ordered && self.block_on_failure => Admission::Blocked,
            // The row precedes the event that just failed. Try again once the failure is recorded.
            Some(queue) if queue.block == BlockState::BehindFailed => self.schedule(event.seq, now + REREAD_DELAY),
            Some(queue)
                if queue.block != BlockState::Unblocked
                    || queue.freshness != Freshness::Fresh
                    || !queue.deferred.is_empty() =>
            {
                queue.defer(event.seq);
                Admission::Deferred
            }
            Some(_) => self.admit_next(&key, event, now),
            None => self.admit(event, behind_failed, now),
        }
    }

    /// Takes back a requested row that could not be read, so that it is requested again.
    pub(crate) fn request_again(&mut self, requested: &RequestedRow, now: Millis) {
        let Some(key) = &requested.key else {
            self.schedule(requested.seq, now);
            return;
        };
        if let Some(queue) = self.queues.get_mut(key) {
            queue.requested = queue.requested.saturating_sub(1);
        }
        self.reschedule(key);
    }

    /// Records that the lease of an admitted row could not be written. The row will be read again.
    pub(crate) fn lease_failed(&mut self, event: &PendingEvent) {
        if let Some(queue) = self.queues.get_mut(&self.queue_key(event)) {
            queue.defer(event.seq);
        }
        self.lease_skipped(event);
    }

    /// Adds a newly leased row to its queue.
    ///
    /// If the queue was blocked in the meantime, the row is returned, and the caller must release it.
    pub fn lease_granted(&mut self, row: LeasedEvent) -> Option<LeasedEvent> {
        let key = self.queue_key(&row.event);
        let Some(queue) = self.queues.get_mut(&key) else { return Some(row) };
        queue.leasing = queue.leasing.saturating_sub(1);
        queue.has_repeated_crashes |= row.event.crashes >= UNBATCHED_CRASHES;
        let seq = row.event.seq;
        let slot = queue.slots.of(seq);
        // While this lease was being written, the head may have been rejected and already finished its delay.
        let is_behind = queue.deferred.first().is_some_and(|first| *first < slot);
        let to_release = if queue.block == BlockState::BehindFailed {
            // The row may precede the failed event. Reading it again shows whether it is blocked.
            self.schedule(seq, 0);
            Some(row)
        } else if is_behind || !queue.allows(seq) {
            queue.defer(seq);
            Some(row)
        } else {
            self.ready_rows += 1;
            self.bytes += row.event.approx_size();
            let position = queue.ready.partition_point(|other| queue.slots.of(other.event.seq) < slot);
            queue.ready.insert(position, row);
            None
        };
        self.reschedule(&key);
        to_release
    }

    /// Records that an admitted row was not leased because it is no longer pending.
    pub fn lease_skipped(&mut self, event: &PendingEvent) {
        let key = self.queue_key(event);
        if let Some(queue) = self.queues.get_mut(&key) {
            queue.leasing = queue.leasing.saturating_sub(1);
        }
        self.reschedule(&key);
    }

    /// Marks an aggregate for reloading because rows that were already read may have changed.
    pub fn invalidate(&mut self, key: &AggregateKey) {
        if !self.ordered {
            // Each queue is a single row, so read everything again. The lease rechecks rows that are in memory.
            self.rewind();
            return;
        }
        self.queues.entry(key.clone()).or_default().freshness = Freshness::Stale;
        self.reschedule(key);
    }

    /// Must be called before a row from a read ahead is offered, if a row that was inserted later may precede it.
    pub(crate) fn observe_displaced(&mut self, event: &PendingEvent, behind_failed: bool) {
        // A queue that has overflowed is reloaded before it takes another row.
        let has_order = |queue: &AggregateQueue| event.seq <= queue.tail || queue.overflow;
        let is_blocked = behind_failed && self.block_on_failure;
        if !is_blocked && !self.queues.get(&event.key).is_some_and(has_order) {
            self.reorder(&event.key);
        }
    }

    /// Makes an aggregate take no further row until a reload has put its rows in order.
    pub(crate) fn reorder(&mut self, key: &AggregateKey) {
        if self.ordered {
            self.invalidate(key);
        }
    }

    /// Returns whether the aggregate is waiting to be reloaded.
    pub(in crate::publisher) fn is_stale(&self, key: &AggregateKey) -> bool {
        self.queues.get(key).is_some_and(|queue| queue.freshness == Freshness::Stale)
    }

    /// Checks whether a row that was read reveals a new modification of its aggregate. `modification` is the ID of the
    /// latest one, or 0 for none.
    ///
    /// If this returns `true`, the row must not be admitted, and the aggregate will be reloaded. The modification may
    /// have unblocked earlier rows that were dropped behind a failed event.
    pub(crate) fn observe_modification(&mut self, event: &PendingEvent, modification: i64) -> bool {
        if modification == 0 || !self.ordered {
            return false;
        }
        let known = self.queues.get(&event.key).map_or(self.covered_modification, |queue| queue.last_modification);
        if known >= modification {
            return false;
        }
        let queue = self.queues.entry(event.key.clone()).or_default();
        queue.last_modification = modification;
        queue.freshness = Freshness::Stale;
        self.reschedule(&event.key);
        true
    }

    /// Returns up to `limit` aggregates to reload. Each must be passed back to [`AggregateQueues::reload`].
    pub fn take_stale(&mut self, limit: usize) -> Vec<AggregateKey> {
        let mut keys = Vec::new();
        while keys.len() < limit {
            let Some(key) = self.stale.pop_first() else { break };
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            queue.freshness = Freshness::Reloading;
            keys.push(key);
        }
        keys
    }

    /// Replaces the contents of a stale queue with the `seq` of its pending rows, in order. `has_more` says that the
    /// list is incomplete. The rows from the index `blocked_from` on follow a failed event.
    pub fn reload(&mut self, key: &AggregateKey, blocked_from: Option<usize>, seqs: &[Seq], has_more: bool) {
        let Some(queue) = self.queues.get_mut(key).filter(|queue| queue.freshness == Freshness::Reloading) else {
            return;
        };
        queue.freshness = Freshness::Fresh;
        let blocked_from = blocked_from.filter(|_| self.block_on_failure);
        let unblocked = &seqs[..blocked_from.unwrap_or(seqs.len())];
        queue.overflow = has_more && blocked_from.is_none();
        queue.deferred = unblocked.iter().copied().collect();
        queue.slots = Slots::new(unblocked);
        queue.tail = seqs.iter().copied().fold(queue.tail, Seq::max);
        if queue.block == BlockState::BehindFailed {
            // The failed event may have been retried or discarded.
            queue.block = BlockState::Unblocked;
        }
        self.unblock(key);
        self.reschedule(key);
    }
}
