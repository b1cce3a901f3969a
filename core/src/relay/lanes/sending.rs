//! The send side of [`AggregateQueues`]: builds requests from the rows of one aggregate and applies their results.
//!
//! The `send` module may then merge [`RequestKind::Batchable`] requests of several aggregates into one batch.

use crate::relay::lanes::{
    AggregateKey, Block, CRASHES_BEFORE_ALONE, Doubt, Flight, FlightRule, Lane, Lanes, Millis, Row, Rows, Seq, Ticket,
    Trip, pop_due,
};

impl Lane {
    /// Returns whether a row may be part of an atomic batch. In-doubt events are excluded, so that another crash can be
    /// attributed to a specific event.
    fn may_batch(&self, row: &Row) -> bool {
        row.event.suspect.is_none() && row.event.seq > self.one_by_one_until
    }
}

impl Lanes {
    /// Unblocks the queues whose retry delay has expired.
    pub fn expire(&mut self, now: Millis) {
        while let Some(key) = pop_due(&mut self.due, now) {
            self.unblock(&key);
            self.tidy(&key);
        }
    }

    /// Starts the next request, with at most `room` messages. Its queue sends nothing else until the request finishes.
    ///
    /// A row that needs a lookup is not sent. It is looked up together with the in-doubt rows that follow it, since one
    /// scan of the stream covers them all and a lookup cannot trigger the crash that sending might.
    pub fn next_flight(&mut self, now: Millis, room: usize, options: FlightRule) -> Option<(Ticket, &Flight)> {
        if room == 0 || self.alone {
            return None;
        }
        let key = self.next_queued()?;
        self.assemble(key, now, room, options)
    }

    /// Like [`AggregateQueues::next_request`], but starts only lookups. Used while nothing may be sent.
    pub fn next_look(&mut self, now: Millis, room: usize, options: FlightRule) -> Option<(Ticket, &Flight)> {
        if room == 0 || self.alone {
            return None;
        }
        let in_doubt =
            |queue: &Lane| queue.may_send() && queue.ready.front().is_some_and(|row| options.must_look(row, now));
        let position = self.queue.iter().position(|key| self.lanes.get(key).is_some_and(in_doubt))?;
        let key = self.queue.remove(position)?;
        self.lanes.get_mut(&key)?.queued = false;
        self.assemble(key, now, room, options)
    }

    fn assemble(
        &mut self,
        key: AggregateKey,
        now: Millis,
        room: usize,
        options: FlightRule,
    ) -> Option<(Ticket, &Flight)> {
        let queue = self.lanes.get_mut(&key)?;
        let head = queue.ready.front()?;
        let kind = if options.must_look(head, now) {
            Trip::Look
        } else if head.event.crashes >= CRASHES_BEFORE_ALONE {
            Trip::Alone
        } else if queue.may_batch(head) {
            Trip::Batchable
        } else {
            Trip::Unbatched
        };
        if kind == Trip::Alone && self.in_flight > 0 {
            queue.queued = true;
            self.queue.push_front(key);
            return None;
        }
        let (max_rows, max_bytes) = match kind {
            // One scan covers all rows, so the batch limits do not apply.
            Trip::Look => (room, usize::MAX),
            Trip::Batchable => (options.max_messages.min(room), options.max_bytes),
            Trip::Unbatched | Trip::Alone => (1, options.max_bytes),
        };
        let is_lookup = kind == Trip::Look;
        let (mut rows, mut bytes) = (Rows::new(), 0);
        while let Some(row) = queue.ready.front() {
            bytes += row.event.weight();
            let has_room = rows.len() < max_rows && bytes <= max_bytes;
            let may_join = options.must_look(row, now) == is_lookup && (is_lookup || queue.may_batch(row));
            let is_head = rows.is_empty();
            if !(is_head || has_room && may_join && queue.lets_pass(row.event.seq)) {
                break;
            }
            rows.extend(queue.ready.pop_front());
        }
        queue.flight = true;
        self.ready_rows -= rows.len();
        self.in_flight += rows.len();
        self.alone = kind == Trip::Alone;
        let request_id =
            self.flights.add(Flight { lane: key, rows, sent_at: now, over: options.connection, trip: kind });
        Some((request_id, self.flights.get(request_id)?))
    }

    /// Returns the number of queues that are ready or in flight, which is how many messages can be pipelined.
    pub fn breadth(&self) -> usize {
        self.queue.len() + self.flights.len()
    }

    /// Pops the next queue that may send, skipping those that were blocked after they became ready.
    fn next_queued(&mut self) -> Option<AggregateKey> {
        loop {
            let key = self.queue.pop_front()?;
            let Some(queue) = self.lanes.get_mut(&key) else { continue };
            queue.queued = false;
            if queue.may_send() {
                return Some(key);
            }
        }
    }

    /// Truncates a request to its first `keep` rows, at least one, and returns the others to their queue.
    pub fn shorten(&mut self, request_id: Ticket, keep: usize) {
        let Some(request) = self.flights.get_mut(request_id) else { return };
        let excess = request.rows.drain(keep.max(1).min(request.rows.len())..);
        self.in_flight -= excess.len();
        self.ready_rows += excess.len();
        if let Some(queue) = self.lanes.get_mut(&request.lane) {
            for row in excess.rev() {
                queue.ready.push_front(row);
            }
        }
    }

    /// Returns the in-flight request with this ID.
    pub fn flight(&self, request_id: Ticket) -> Option<&Flight> {
        self.flights.get(request_id)
    }

    /// Removes a request whose result is known. The caller must pass each of its rows, earliest first, to one of the
    /// methods below.
    pub fn land(&mut self, request_id: Ticket) -> Option<Flight> {
        let request = self.flights.remove(request_id)?;
        self.in_flight -= request.rows.len();
        self.bytes -= request.rows.iter().map(|row| row.event.weight()).sum::<usize>();
        if request.trip == Trip::Alone {
            self.alone = false;
        }
        if let Some(queue) = self.lanes.get_mut(&request.lane) {
            queue.flight = false;
        }
        Some(request)
    }

    /// Records that `rows` rows of a queue are stored and that their updates are about to be written.
    pub fn published(&mut self, key: &AggregateKey, rows: usize) {
        if let Some(queue) = self.lanes.get_mut(key) {
            queue.unsettled += rows;
            // The queue may still be parked on a later, oversized row.
            if !matches!(queue.block, Block::Until { parked: true, .. }) {
                self.refused.remove(key);
            }
        }
        self.tidy(key);
    }

    /// Returns rows to the front of their queue, to be resent in this order.
    pub fn put_back(&mut self, key: &AggregateKey, rows: Rows) {
        if let Some(queue) = self.lanes.get_mut(key) {
            for row in rows.into_iter().rev() {
                self.ready_rows += 1;
                self.bytes += row.event.weight();
                queue.ready.push_front(row);
            }
        }
        self.tidy(key);
    }

    /// Makes a queue send its events individually up to the row `until`.
    pub fn one_by_one(&mut self, key: &AggregateKey, until: Seq) {
        if let Some(queue) = self.lanes.get_mut(key) {
            queue.one_by_one_until = until;
        }
    }

    /// Blocks a queue until `due`, when its head is retried. Returns the rows that the caller must release.
    pub fn retry(&mut self, key: &AggregateKey, head: Seq, due: Millis) -> Vec<Row> {
        let to_release = self.empty(key, &[head]);
        if let Some(queue) = self.lanes.get_mut(key) {
            queue.unsettled += 1;
        }
        self.refused.remove(key);
        self.block(key, Seq::MIN, due, false);
        // `mark_recorded` starts the timer, because the row must be read again with its new attempt count.
        to_release
    }

    /// Records that the head of a queue has failed permanently. Returns the rows that the caller must release.
    pub fn failed(&mut self, key: &AggregateKey, head: Seq, now: Millis) -> Vec<Row> {
        let hold = self.ordered && self.hold;
        let to_release = if hold { self.empty(key, &[]) } else { Vec::new() };
        self.unblock(key);
        let Some(queue) = self.lanes.get_mut(key) else { return to_release };
        queue.unsettled += 1;
        if hold {
            queue.block = Block::Held;
            queue.overflow = false;
            // Scheduled rows that became due late precede the head, so it does not block them.
            for seq in std::mem::take(&mut queue.waiting).range(..head) {
                self.schedule(*seq, now);
            }
        }
        self.tidy(key);
        to_release
    }

    /// Parks a queue until `due`, because the subject of `rows` was rejected or not answered.
    ///
    /// Returns the rows that the caller must release: `rows` and all other leased rows of the queue. Those in doubt
    /// count as unrecorded, because they must not be read again until the database has marked them as in doubt.
    pub fn park(&mut self, key: &AggregateKey, rows: Rows, due: Millis, now: Millis, reason: &str) -> Vec<Row> {
        let seqs: Vec<Seq> = rows.iter().map(|row| row.event.seq).collect();
        let mut to_release = rows.into_vec();
        to_release.extend(self.empty(key, &seqs));
        let in_doubt_rows = to_release.iter().filter(|row| row.unknown_since.is_some()).count();
        if let Some(queue) = self.lanes.get_mut(key) {
            queue.unsettled += in_doubt_rows;
        }
        self.refuse(key, now, reason.to_owned());
        self.block(key, Seq::MIN, due, true);
        if in_doubt_rows == 0 {
            self.arm(key);
        }
        self.tidy(key);
        to_release
    }

    /// Unparks up to `limit` queues that are due at or before `until`, earliest first.
    pub fn unpark(&mut self, until: Millis, limit: usize) {
        for _ in 0..limit {
            let Some(key) = pop_due(&mut self.parked, until) else { break };
            self.unblock(&key);
            self.tidy(&key);
        }
    }

    /// Unparks all queues.
    pub fn unpark_all(&mut self) {
        self.unpark(Millis::MAX, usize::MAX);
        for queue in self.lanes.values_mut() {
            if let Block::Until { parked: true, due, .. } = &mut queue.block {
                // Its in-doubt rows are still being recorded. Make it due as soon as they are.
                *due = 0;
            }
        }
    }

    /// Records that the updates of `rows` rows of a queue are committed.
    pub fn settled(&mut self, key: &AggregateKey, rows: usize) {
        if let Some(queue) = self.lanes.get_mut(key) {
            queue.unsettled = queue.unsettled.saturating_sub(rows);
            if queue.unsettled == 0 {
                self.arm(key);
            }
        }
        self.tidy(key);
    }

    /// Removes all leased rows that are not in flight, for a drain, a pause or an outage.
    ///
    /// Returns the in-doubt rows and the unsent rows. Rows with [`LeasedEvent::in_doubt_since`] count as unrecorded, as
    /// in [`AggregateQueues::park`].
    pub fn release_all(&mut self) -> (Vec<Row>, Vec<Row>) {
        let (mut in_doubt, mut unsent) = (Vec::new(), Vec::new());
        let non_empty = self.lanes.iter().filter(|(_, queue)| !queue.ready.is_empty());
        let mut keys: Vec<AggregateKey> = non_empty.map(|(key, _)| key.clone()).collect();
        // The map's iteration order differs between processes, and the effects must be deterministic.
        keys.sort_unstable();
        for key in keys {
            let rows = self.empty(&key, &[]);
            let in_doubt_rows = rows.iter().filter(|row| row.unknown_since.is_some()).count();
            if in_doubt_rows > 0 {
                // Block the queue until its in-doubt rows are recorded.
                self.block(&key, Seq::MIN, 0, false);
                if let Some(queue) = self.lanes.get_mut(&key) {
                    queue.unsettled += in_doubt_rows;
                }
            }
            for row in rows {
                let is_in_doubt = row.unknown_since.is_some() || row.doubt == Doubt::Yes;
                if is_in_doubt { in_doubt.push(row) } else { unsent.push(row) }
            }
            self.tidy(&key);
        }
        (in_doubt, unsent)
    }
}
