//! The read side of [`AggregateQueues`]: which rows are leased, deferred or read again.

use std::ops::Bound;

use crate::event::{AggregateKey, Millis, PendingEvent, Seq};
use crate::limits;
use crate::relay::lanes::{Admission, Asked, Block, Lane, Lanes, Row, Stale, pop_due, suspicion};

/// The delay before rereading a row whose queue is waiting for an update to commit.
const AGAIN: Millis = 5;

/// The delay before rereading a row that is too large for any message. Discarding it takes effect immediately.
const OVERSIZE_AGAIN: Millis = 600_000;

impl Lanes {
    /// Must be called when a read begins.
    ///
    /// The read's snapshot includes every update committed so far. Queues that were kept only because an older read
    /// might miss their failed head can therefore be removed.
    pub fn read_begins(&mut self) {
        for key in std::mem::take(&mut self.held) {
            let is_removable =
                |queue: &Lane| queue.block == Block::Held && queue.stale == Stale::No && queue.nothing_under_way();
            if self.lanes.get(&key).is_some_and(is_removable) {
                self.forget(&key);
            }
        }
    }

    /// Records that a read has offered all rows up to `cursor`. `rewinds` is the rewind count when the read began.
    ///
    /// Returns `false`, and leaves the cursor unchanged, if it was rewound in the meantime.
    pub fn read_up_to(&mut self, cursor: Seq, rewinds: u64) -> bool {
        let is_current = rewinds == self.rewinds;
        if is_current {
            self.cursor = self.cursor.max(cursor);
        }
        is_current
    }

    /// Offers a pending row from a read ahead. Rows must be offered in `seq` order.
    ///
    /// `behind_failed` says whether an earlier event of the aggregate has failed and blocks this one.
    pub fn admit(&mut self, event: &PendingEvent, behind_failed: bool, now: Millis) -> Admission {
        let key = self.lane_key(event);
        if event.is_scheduled(now) {
            // The row may already be in progress, if the clock jumped backwards after it became due.
            let is_busy = |queue: &Lane| event.seq <= queue.tail && !queue.nothing_under_way();
            if !self.lanes.get(&key).is_some_and(is_busy) {
                return self.schedule(event.seq, event.due_at.unwrap_or(now));
            }
            if self.ordered {
                self.touch(&key);
            }
            return Admission::Known;
        }
        if behind_failed && self.ordered && self.hold {
            return Admission::Held;
        }
        let Some(queue) = self.lanes.get_mut(&key) else {
            self.lanes.insert(key.clone(), Lane::default());
            return self.take(&key, event, now);
        };
        if event.seq <= queue.tail {
            if self.ordered && event.due_at.is_some() {
                // The row may be unknown after all, if it was dropped while scheduled and later rows overtook it.
                self.touch(&key);
            }
            return Admission::Known;
        }
        if queue.block == Block::Held {
            return Admission::Held;
        }
        if queue.block != Block::Free || !queue.waiting.is_empty() || queue.overflow || queue.stale != Stale::No {
            queue.remember(event.seq);
            return Admission::Wait;
        }
        self.take(&key, event, now)
    }

    /// Admits the next row of an unblocked queue, unless the row is oversized or in backoff.
    fn take(&mut self, key: &AggregateKey, event: &PendingEvent, now: Millis) -> Admission {
        if let Some(due) = self.scheduled.remove(&event.seq) {
            self.scheduled_due.remove(&(due, event.seq));
        }
        let due = event.due_at.max(self.suspected_until(event, now));
        let Some(queue) = self.lanes.get_mut(key) else { return Admission::Held };
        queue.tail = queue.tail.max(event.seq);
        if let Some(bytes) = event.oversize {
            return self.set_aside(key, event.seq, bytes, now);
        }
        if let Some(due) = due.filter(|due| *due > now) {
            // The row is in backoff or quarantine, and blocks its successors.
            queue.remember(event.seq);
            self.block(key, event.seq, due, false);
            self.arm(key);
            return Admission::Wait;
        }
        queue.leasing += 1;
        Admission::Take
    }

    /// Leaves a row pending that is too large for any message. Marking it as failed would make SQLite rewrite the row,
    /// and so load its payload.
    fn set_aside(&mut self, key: &AggregateKey, seq: Seq, bytes: u64, now: Millis) -> Admission {
        if self.ordered && !self.hold {
            // Let its successors pass, as those of a failed event would.
            self.tidy(key);
            return Admission::Held;
        }
        if let Some(queue) = self.lanes.get_mut(key) {
            queue.remember(seq);
        }
        let limit = limits::PAYLOAD;
        let reason = format!(
            "the payload of row {seq} has {bytes} bytes, which exceeds the maximum message size of {limit} bytes"
        );
        self.refuse(key, now, reason);
        self.block(key, seq, now.saturating_add(OVERSIZE_AGAIN), true);
        self.arm(key);
        Admission::Wait
    }

    /// Returns the end of the quarantine for an event that may have crashed the daemon.
    fn suspected_until(&mut self, event: &PendingEvent, now: Millis) -> Option<Millis> {
        let wait = suspicion(event.crashes, event.seq);
        if wait == 0 {
            return None;
        }
        // The clock may have jumped backwards.
        let start = self.began.map_or(now, |start| start.min(now));
        self.began = Some(start);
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
    pub fn ask(&mut self, limit: usize, now: Millis) -> Vec<Asked> {
        let mut requested = Vec::new();
        while requested.len() < limit {
            let Some(seq) = pop_due(&mut self.scheduled_due, now) else { break };
            self.scheduled.remove(&seq);
            requested.push(Asked { seq, lane: None });
        }
        // Read the dropped rows again. This happens before they are due, because all retained rows are due earlier.
        if self.scheduled_beyond.is_some() && self.scheduled.len() < limits::SCHEDULED / 2 {
            self.scheduled_beyond = None;
            self.rewind();
        }
        while requested.len() < limit {
            let Some(key) = self.next_loadable() else { break };
            let Some(queue) = self.lanes.get_mut(&key) else { continue };
            let unblocked = queue.waiting.iter().copied().take_while(|seq| queue.lets_pass(*seq));
            let seqs: Vec<Seq> = unblocked.take(limit - requested.len()).collect();
            if seqs.is_empty() {
                // The queue was blocked in the meantime. It becomes loadable again when the block ends.
                continue;
            }
            queue.asked = seqs.len();
            requested.extend(seqs.into_iter().map(|seq| Asked { seq, lane: Some(key.clone()) }));
            self.last_asked = Some(key);
        }
        requested
    }

    /// Picks loadable queues round-robin. Otherwise, when reads are small, aggregates that keep being rejected would
    /// starve the others.
    fn next_loadable(&mut self) -> Option<AggregateKey> {
        let last = self.last_asked.as_ref();
        let following = last.and_then(|last| self.loadable.range((Bound::Excluded(last), Bound::Unbounded)).next());
        let key = following.or(self.loadable.first())?.clone();
        self.loadable.remove(&key);
        Some(key)
    }

    /// Offers a row that [`AggregateQueues::request_rows`] asked for. Rows must be offered in the order requested.
    ///
    /// `found` is the event and whether it follows a failed one, or `None` if the row is no longer pending.
    pub fn answer(&mut self, requested: &Asked, found: Option<(&PendingEvent, bool)>, now: Millis) -> Admission {
        let Some(key) = &requested.lane else {
            // A scheduled row that has become due joins the end of its queue.
            return found.map_or(Admission::Known, |(event, behind_failed)| self.admit_due(event, behind_failed, now));
        };
        let Some(queue) = self.lanes.get_mut(key) else { return Admission::Known };
        queue.asked = queue.asked.saturating_sub(1);
        let first = queue.waiting.first() == Some(&requested.seq);
        let admission = match found {
            None => {
                queue.waiting.remove(&requested.seq);
                Admission::Known
            }
            Some((event, _)) if event.is_scheduled(now) => {
                queue.waiting.remove(&requested.seq);
                self.schedule(event.seq, event.due_at.unwrap_or(now))
            }
            Some((_, true)) if self.ordered && self.hold => {
                queue.waiting.remove(&requested.seq);
                Admission::Held
            }
            Some((event, _)) if first && queue.lets_pass(event.seq) && queue.stale == Stale::No => {
                queue.waiting.remove(&requested.seq);
                self.take(key, event, now)
            }
            Some(_) => Admission::Wait,
        };
        self.tidy(key);
        admission
    }

    /// Admits a scheduled row that has become due. Its `seq` may be below the queue's tail.
    fn admit_due(&mut self, event: &PendingEvent, behind_failed: bool, now: Millis) -> Admission {
        let key = self.lane_key(event);
        if self.ordered && event.seq > self.cursor {
            // The cursor was rewound, so earlier rows may be unknown. Reload the aggregate to get them in order.
            self.touch(&key);
            return Admission::Wait;
        }
        match self.lanes.get_mut(&key) {
            _ if behind_failed && self.ordered && self.hold => Admission::Held,
            // The row precedes the event that just failed. Try again once the failure is recorded.
            Some(queue) if queue.block == Block::Held => self.schedule(event.seq, now + AGAIN),
            Some(queue) if queue.block != Block::Free || queue.stale != Stale::No || !queue.waiting.is_empty() => {
                queue.remember(event.seq);
                Admission::Wait
            }
            Some(_) => self.take(&key, event, now),
            None => self.admit(event, behind_failed, now),
        }
    }

    /// Takes back a requested row that could not be read, so that it is requested again.
    pub fn not_answered(&mut self, requested: &Asked, now: Millis) {
        let Some(key) = &requested.lane else {
            self.schedule(requested.seq, now);
            return;
        };
        if let Some(queue) = self.lanes.get_mut(key) {
            queue.asked = queue.asked.saturating_sub(1);
        }
        self.tidy(key);
    }

    /// Records that the lease of an admitted row could not be written. The row will be read again.
    pub fn lease_failed(&mut self, event: &PendingEvent) {
        if let Some(queue) = self.lanes.get_mut(&self.lane_key(event)) {
            queue.remember(event.seq);
        }
        self.not_leased(event);
    }

    /// Adds a newly leased row to its queue.
    ///
    /// If the queue was blocked in the meantime, the row is returned, and the caller must release it.
    pub fn leased(&mut self, row: Row) -> Option<Row> {
        let key = self.lane_key(&row.event);
        let Some(queue) = self.lanes.get_mut(&key) else { return Some(row) };
        queue.leasing = queue.leasing.saturating_sub(1);
        let seq = row.event.seq;
        // While this lease was being written, the head may have been rejected and already finished its delay.
        let is_behind = queue.waiting.first().is_some_and(|first| *first < seq);
        let to_release = if queue.block == Block::Held {
            // The row may precede the failed event. Reading it again shows whether it is blocked.
            self.schedule(seq, 0);
            Some(row)
        } else if is_behind || !queue.lets_pass(seq) {
            queue.remember(seq);
            Some(row)
        } else {
            self.ready_rows += 1;
            self.bytes += row.event.weight();
            let position = queue.ready.partition_point(|r| r.event.seq < seq);
            queue.ready.insert(position, row);
            None
        };
        self.tidy(&key);
        to_release
    }

    /// Records that an admitted row was not leased because it is no longer pending.
    pub fn not_leased(&mut self, event: &PendingEvent) {
        let key = self.lane_key(event);
        if let Some(queue) = self.lanes.get_mut(&key) {
            queue.leasing = queue.leasing.saturating_sub(1);
        }
        self.tidy(&key);
    }

    /// Marks an aggregate for reloading because rows that were already read may have changed.
    pub fn touch(&mut self, key: &AggregateKey) {
        if !self.ordered {
            // Each queue is a single row, so read everything again. The lease rechecks rows that are in memory.
            self.rewind();
            return;
        }
        self.lanes.entry(key.clone()).or_default().stale = Stale::Yes;
        self.tidy(key);
    }

    /// Returns whether the aggregate is waiting to be reloaded.
    pub(in crate::relay) fn is_stale(&self, key: &AggregateKey) -> bool {
        self.lanes.get(key).is_some_and(|queue| queue.stale == Stale::Yes)
    }

    /// Checks whether a row that was read reveals a new modification of its aggregate. `modification` is the ID of the
    /// latest one, or 0 for none.
    ///
    /// If this returns `true`, the row must not be admitted, and the aggregate will be reloaded. The modification may
    /// have unblocked earlier rows that were dropped behind a failed event.
    pub fn hears_of_touch(&mut self, event: &PendingEvent, modification: i64) -> bool {
        if modification == 0 || !self.ordered {
            return false;
        }
        let queue = self.lanes.entry(event.key.clone()).or_default();
        if queue.touched >= modification {
            return false;
        }
        (queue.touched, queue.stale) = (modification, Stale::Yes);
        self.tidy(&event.key);
        true
    }

    /// Returns up to `limit` aggregates to reload. Each must be passed back to [`AggregateQueues::reload`].
    pub fn take_stale(&mut self, limit: usize) -> Vec<AggregateKey> {
        let mut keys = Vec::new();
        while keys.len() < limit {
            let Some(key) = self.stale.pop_first() else { break };
            let Some(queue) = self.lanes.get_mut(&key) else { continue };
            queue.stale = Stale::Reading;
            keys.push(key);
        }
        keys
    }

    /// Replaces the contents of a stale queue with the `seq` of its pending rows, in order. `has_more` says that the
    /// list is incomplete.
    pub fn reread(&mut self, key: &AggregateKey, behind_failed: bool, seqs: &[Seq], has_more: bool) {
        let Some(queue) = self.lanes.get_mut(key).filter(|queue| queue.stale == Stale::Reading) else { return };
        queue.stale = Stale::No;
        queue.overflow = has_more;
        queue.waiting = seqs.iter().copied().collect();
        queue.tail = queue.tail.max(seqs.last().copied().unwrap_or(0));
        if behind_failed && self.hold {
            queue.waiting.clear();
            queue.overflow = false;
        }
        if queue.block == Block::Held {
            // The failed event may have been retried or discarded.
            queue.block = Block::Free;
        }
        self.unblock(key);
        self.tidy(key);
    }
}
