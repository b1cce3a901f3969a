//! The send side of [`AggregateQueues`]: builds requests from the rows of one aggregate and applies their results.
//!
//! The `send` module may then merge [`RequestKind::Batchable`] requests of several aggregates into one batch.

use crate::publisher::queues::{
    AggregateKey, AggregateQueue, AggregateQueues, BlockState, InFlightRequest, LeasedEvent, LeasedEvents, LookupState,
    Millis, QUARANTINE_CRASHES, RequestKind, RequestOptions, SentAlone, Seq, pop_due,
};
use outboxd_event::jetstream::types::RequestId;

impl AggregateQueue {
    /// Returns whether a row that needs no lookup may be part of an atomic batch.
    ///
    /// A batch is as safe for an in-doubt event as a single message: if an earlier attempt arrives after the lookup,
    /// the duplicate ID rejects the batch. But a batch hides which of its events crashes the daemon.
    fn may_batch(&self, row: &LeasedEvent) -> bool {
        let may_cause_crash = self.has_repeated_crashes && row.event.in_doubt.is_some();
        let may_be_stored = self.may_be_stored && matches!(row.lookup, LookupState::SkippedOn(_));
        !may_cause_crash && !may_be_stored && self.slots.of(row.event.seq) > self.unbatched_until
    }
}

impl AggregateQueues {
    /// Unblocks the queues whose retry delay has expired.
    pub fn unblock_due(&mut self, now: Millis) {
        while let Some(key) = pop_due(&mut self.retry_deadlines, now) {
            self.unblock(&key);
            self.reschedule(&key);
        }
    }

    /// Starts the next request, with at most `room` messages. Its queue sends nothing else until the request finishes.
    ///
    /// A row that needs a lookup is not sent. It is looked up together with the in-doubt rows that follow it, since one
    /// scan of the stream covers them all and a lookup cannot trigger the crash that sending might.
    pub fn next_request(
        &mut self,
        now: Millis,
        room: usize,
        options: RequestOptions,
    ) -> Option<(RequestId, &InFlightRequest)> {
        if room == 0 || self.exclusive_in_flight {
            return None;
        }
        let key = self.next_sendable()?;
        self.start_request(key, now, room, options)
    }

    /// Like [`AggregateQueues::next_request`], but starts only lookups. Used while nothing may be sent.
    pub(crate) fn next_lookup(
        &mut self,
        now: Millis,
        room: usize,
        options: RequestOptions,
    ) -> Option<(RequestId, &InFlightRequest)> {
        if room == 0 || self.exclusive_in_flight {
            return None;
        }
        let in_doubt = |queue: &AggregateQueue| {
            queue.may_send() && queue.ready.front().is_some_and(|row| options.needs_lookup(row, now))
        };
        let position = self.send_order.iter().position(|key| self.queues.get(key).is_some_and(in_doubt))?;
        let key = self.send_order.remove(position)?;
        self.queues.get_mut(&key)?.in_send_order = false;
        self.start_request(key, now, room, options)
    }

    fn start_request(
        &mut self,
        key: AggregateKey,
        now: Millis,
        room: usize,
        options: RequestOptions,
    ) -> Option<(RequestId, &InFlightRequest)> {
        let queue = self.queues.get_mut(&key)?;
        let head = queue.ready.front()?;
        let is_head_large = head.is_large();
        let kind = if options.needs_lookup(head, now) {
            RequestKind::Lookup
        } else if head.event.crashes >= QUARANTINE_CRASHES {
            RequestKind::Exclusive
        } else if queue.may_batch(head) {
            RequestKind::Batchable
        } else {
            RequestKind::Unbatched
        };
        if kind == RequestKind::Exclusive {
            let seq = head.event.seq;
            let is_recorded = self.sent_alone == Some(SentAlone::Recorded(seq));
            if self.in_flight > 0 || !is_recorded {
                if self.in_flight == 0 && self.sent_alone != Some(SentAlone::Recording(seq)) {
                    self.sent_alone = Some(SentAlone::Unrecorded(seq));
                }
                queue.in_send_order = true;
                self.send_order.push_front(key);
                return None;
            }
            self.sent_alone = None;
        }
        let (max_rows, max_bytes) = match kind {
            // One scan covers all rows, so the batch limits do not apply.
            RequestKind::Lookup => (room, usize::MAX),
            RequestKind::Batchable => (options.max_messages.min(room), options.max_bytes),
            RequestKind::Unbatched | RequestKind::Exclusive => (1, options.max_bytes),
        };
        let is_lookup = kind == RequestKind::Lookup;
        let mut rows = LeasedEvents::new();
        let mut bytes = 0;
        while let Some(row) = queue.ready.front() {
            bytes += row.event.approx_size();
            let has_room = rows.len() < max_rows && bytes <= max_bytes;
            // The rows before a large one do not wait for it to be read back.
            let fits_kind = if is_lookup { is_head_large || !row.is_large() } else { queue.may_batch(row) };
            let may_join = options.needs_lookup(row, now) == is_lookup && fits_kind;
            let is_head = rows.is_empty();
            if !(is_head || has_room && may_join && queue.allows(row.event.seq)) {
                break;
            }
            rows.extend(queue.ready.pop_front());
        }
        queue.has_request_in_flight = true;
        self.ready_rows -= rows.len();
        self.in_flight += rows.len();
        if is_lookup {
            self.looking_up += rows.len();
        }
        self.exclusive_in_flight = kind == RequestKind::Exclusive;
        let request_id =
            self.requests.insert(InFlightRequest { key, rows, sent_at: now, generation: options.generation, kind });
        Some((request_id, self.requests.get(request_id)?))
    }

    /// Returns the quarantined row that waits to be recorded. The caller writes it, and then calls
    /// [`AggregateQueues::mark_sent_alone`].
    pub(crate) fn take_sent_alone(&mut self) -> Option<Seq> {
        let Some(SentAlone::Unrecorded(seq)) = self.sent_alone else { return None };
        self.sent_alone = Some(SentAlone::Recording(seq));
        Some(seq)
    }

    pub(crate) fn mark_sent_alone(&mut self, seq: Seq) {
        if self.sent_alone == Some(SentAlone::Recording(seq)) {
            self.sent_alone = Some(SentAlone::Recorded(seq));
        }
    }

    /// Sets whether the next rows of a queue, whose lookup was skipped, may be stored and are therefore sent singly.
    pub(crate) fn set_may_be_stored(&mut self, key: &AggregateKey, may_be_stored: bool) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.may_be_stored = may_be_stored;
        }
    }

    /// Returns the rows of all running lookups to their queues. The rows remain in doubt.
    pub(crate) fn abandon_lookups(&mut self) {
        let lookups = self.requests.iter().filter(|(_, request)| request.kind == RequestKind::Lookup);
        let request_ids: Vec<RequestId> = lookups.map(|(request_id, _)| request_id).collect();
        for request_id in request_ids {
            if let Some(InFlightRequest { key, rows, .. }) = self.finish_request(request_id) {
                self.requeue(&key, rows);
            }
        }
    }

    /// Discards the results of earlier lookups for the rows that are ready.
    pub(crate) fn repeat_lookups(&mut self) {
        let ready = self.queues.values_mut().flat_map(|queue| &mut queue.ready);
        for row in ready.filter(|row| row.lookup != LookupState::NotNeeded) {
            row.lookup = LookupState::Needed;
        }
    }

    /// Returns the number of queues that are ready or in flight, which is how many messages can be pipelined.
    pub(crate) fn active_queues(&self) -> usize {
        self.send_order.len() + self.requests.len()
    }

    /// Pops the next queue that may send, skipping those that were blocked after they became ready.
    fn next_sendable(&mut self) -> Option<AggregateKey> {
        loop {
            let key = self.send_order.pop_front()?;
            let Some(queue) = self.queues.get_mut(&key) else { continue };
            queue.in_send_order = false;
            if queue.may_send() {
                return Some(key);
            }
        }
    }

    /// Truncates a publish request to its first `keep` rows, at least one, and returns the others to their queue.
    pub(crate) fn truncate_request(&mut self, request_id: RequestId, keep: usize) {
        let Some(request) = self.requests.get_mut(request_id) else { return };
        let excess = request.rows.drain(keep.max(1).min(request.rows.len())..);
        self.in_flight -= excess.len();
        self.ready_rows += excess.len();
        if let Some(queue) = self.queues.get_mut(&request.key) {
            for row in excess.rev() {
                queue.ready.push_front(row);
            }
        }
    }

    /// Returns the in-flight request with this ID.
    pub(crate) fn request(&self, request_id: RequestId) -> Option<&InFlightRequest> {
        self.requests.get(request_id)
    }

    /// Removes a request whose result is known. The caller must pass each of its rows, earliest first, to one of the
    /// methods below.
    pub fn finish_request(&mut self, request_id: RequestId) -> Option<InFlightRequest> {
        let request = self.requests.remove(request_id)?;
        self.in_flight -= request.rows.len();
        if request.kind == RequestKind::Lookup {
            self.looking_up -= request.rows.len();
        }
        self.bytes -= request.rows.iter().map(|row| row.event.approx_size()).sum::<usize>();
        if request.kind == RequestKind::Exclusive {
            self.exclusive_in_flight = false;
        }
        if let Some(queue) = self.queues.get_mut(&request.key) {
            queue.has_request_in_flight = false;
        }
        Some(request)
    }

    /// Records that `rows` rows of a queue are stored and that their updates are about to be written.
    pub fn mark_published(&mut self, key: &AggregateKey, rows: usize) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.unrecorded += rows;
            // The queue may still be parked on a later, oversized row.
            if !matches!(queue.block, BlockState::Until { parked: true, .. }) {
                self.park_history.remove(key);
            }
        }
        self.reschedule(key);
    }

    /// Returns rows to the front of their queue, to be resent in this order.
    pub fn requeue(&mut self, key: &AggregateKey, rows: LeasedEvents) {
        if let Some(queue) = self.queues.get_mut(key) {
            for row in rows.into_iter().rev() {
                self.ready_rows += 1;
                self.bytes += row.event.approx_size();
                queue.ready.push_front(row);
            }
        }
        self.reschedule(key);
    }

    /// Makes a queue send its events individually up to the row `until`.
    pub fn disable_batching(&mut self, key: &AggregateKey, until: Seq) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.unbatched_until = queue.slots.of(until);
        }
    }

    /// Blocks a queue until `due`, when its head is retried. Returns the rows that the caller must release.
    pub fn mark_for_retry(&mut self, key: &AggregateKey, head: Seq, due: Millis) -> Vec<LeasedEvent> {
        let to_release = self.evict_ready_rows(key, &[head]);
        if let Some(queue) = self.queues.get_mut(key) {
            queue.unrecorded += 1;
        }
        self.park_history.remove(key);
        self.block(key, Seq::MIN, due, false);
        // `mark_recorded` starts the timer, because the row must be read again with its new attempt count.
        to_release
    }

    /// Records that the head of a queue has failed permanently. Returns the rows that the caller must release.
    pub fn mark_failed(&mut self, key: &AggregateKey, head: Seq, now: Millis) -> Vec<LeasedEvent> {
        let hold = self.ordered && self.block_on_failure;
        let to_release = if hold { self.evict_ready_rows(key, &[]) } else { Vec::new() };
        self.unblock(key);
        let Some(queue) = self.queues.get_mut(key) else { return to_release };
        queue.unrecorded += 1;
        if hold {
            queue.block = BlockState::BehindFailed;
            queue.overflow = false;
            // Scheduled rows that became due late precede the head, so it does not block them.
            let deferred = std::mem::take(&mut queue.deferred);
            let earlier = deferred.range(..queue.slots.of(head));
            let earlier: Vec<Seq> = earlier.map(|slot| queue.slots.row_in(*slot)).collect();
            for seq in earlier {
                self.schedule(seq, now);
            }
        }
        self.reschedule(key);
        to_release
    }

    /// Parks a queue until `due`, because the subject of `rows` was rejected or not answered.
    ///
    /// Returns the rows that the caller must release: `rows` and all other leased rows of the queue. Those in doubt
    /// count as unrecorded, because they must not be read again until the database has marked them as in doubt.
    pub fn park(
        &mut self,
        key: &AggregateKey,
        rows: LeasedEvents,
        due: Millis,
        now: Millis,
        reason: &str,
    ) -> Vec<LeasedEvent> {
        let seqs: Vec<Seq> = rows.iter().map(|row| row.event.seq).collect();
        let mut to_release = rows.into_vec();
        to_release.extend(self.evict_ready_rows(key, &seqs));
        let in_doubt_rows = to_release.iter().filter(|row| row.in_doubt_since.is_some()).count();
        if let Some(queue) = self.queues.get_mut(key) {
            queue.unrecorded += in_doubt_rows;
        }
        self.record_park(key, now, reason.to_owned());
        self.block(key, Seq::MIN, due, true);
        if in_doubt_rows == 0 {
            self.start_block_timer(key);
        }
        self.reschedule(key);
        to_release
    }

    /// Unparks up to `limit` queues that are due at or before `until`, earliest first.
    pub fn unpark(&mut self, until: Millis, limit: usize) {
        for _ in 0..limit {
            let Some(key) = pop_due(&mut self.parked, until) else { break };
            self.unblock(&key);
            self.reschedule(&key);
        }
    }

    /// Ends the delays of all parked queues, including those whose in-doubt rows are still being recorded.
    pub(crate) fn make_parked_due(&mut self) {
        self.parked = std::mem::take(&mut self.parked).into_iter().map(|(_, key)| (0, key)).collect();
        for queue in self.queues.values_mut() {
            if let BlockState::Until { parked: true, due, .. } = &mut queue.block {
                *due = 0;
            }
        }
    }

    /// Records that the updates of `rows` rows of a queue are committed.
    pub fn mark_recorded(&mut self, key: &AggregateKey, rows: usize) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.unrecorded = queue.unrecorded.saturating_sub(rows);
            if queue.unrecorded == 0 {
                self.start_block_timer(key);
            }
        }
        self.reschedule(key);
    }

    /// Removes all leased rows that are not in flight, for a drain, a pause or an outage.
    ///
    /// Returns the in-doubt rows and the unsent rows. Rows with [`LeasedEvent::in_doubt_since`] count as unrecorded, as
    /// in [`AggregateQueues::park`].
    pub fn release_all(&mut self) -> (Vec<LeasedEvent>, Vec<LeasedEvent>) {
        let mut in_doubt = Vec::new();
        let mut unsent = Vec::new();
        let non_empty = self.queues.iter().filter(|(_, queue)| !queue.ready.is_empty());
        let mut keys: Vec<AggregateKey> = non_empty.map(|(key, _)| key.clone()).collect();
        // The map's iteration order differs between processes, and the effects must be deterministic.
        keys.sort_unstable();
        for key in keys {
            let rows = self.evict_ready_rows(&key, &[]);
            let in_doubt_rows = rows.iter().filter(|row| row.in_doubt_since.is_some()).count();
            if in_doubt_rows > 0 {
                // Block the queue until its in-doubt rows are recorded.
                self.block(&key, Seq::MIN, 0, false);
                if let Some(queue) = self.queues.get_mut(&key) {
                    queue.unrecorded += in_doubt_rows;
                }
            }
            for row in rows {
                let is_in_doubt = row.in_doubt_since.is_some() || row.lookup == LookupState::Needed;
                if is_in_doubt { in_doubt.push(row) } else { unsent.push(row) }
            }
            self.reschedule(&key);
        }
        (in_doubt, unsent)
    }
}
