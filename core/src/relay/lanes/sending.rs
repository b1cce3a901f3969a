//! The sending side of [`Lanes`]: which rows of one aggregate go out together, one by one or as an atomic batch, and what
//! becomes of them. `flights.rs` may put flights of several aggregates into one batch, where their [`Trip`] is `Batchable`.

use crate::relay::lanes::{
    AggregateKey, Block, CRASHES_BEFORE_ALONE, Doubt, Flight, FlightRule, Lane, Lanes, Millis, Row, Rows, Seq, Ticket,
    Trip, pop_due,
};

impl Lane {
    /// This row can be in an atomic batch, of its own aggregate or of several. A suspect is in none, so that the next crash
    /// tells which event it was.
    fn may_batch(&self, row: &Row) -> bool {
        row.event.suspect.is_none() && row.event.seq > self.one_by_one_until
    }
}

impl Lanes {
    /// Lanes whose wait for a retry is over are free again.
    pub fn expire(&mut self, now: Millis) {
        while let Some(key) = pop_due(&mut self.due, now) {
            self.unblock(&key);
            self.tidy(&key);
        }
    }

    /// Puts the next flight together, of at most `room` messages. Its lane sends nothing else until it has landed.
    ///
    /// A row that nobody has known the fate of for `rule.look_after` is looked for instead of sent, together with all
    /// such rows behind it: one walk through the subject answers for them, and looking can crash nobody.
    pub fn next_flight(&mut self, now: Millis, room: usize, rule: FlightRule) -> Option<(Ticket, &Flight)> {
        if room == 0 || self.alone {
            return None;
        }
        let key = self.next_queued()?;
        self.assemble(key, now, room, rule)
    }

    /// Like [`Lanes::next_flight`], but only of rows that are looked for: while nothing may be sent.
    pub fn next_look(&mut self, now: Millis, room: usize, rule: FlightRule) -> Option<(Ticket, &Flight)> {
        if room == 0 || self.alone {
            return None;
        }
        let in_doubt = |lane: &Lane| lane.may_send() && lane.ready.front().is_some_and(|row| rule.must_look(row, now));
        let at = self.queue.iter().position(|key| self.lanes.get(key).is_some_and(in_doubt))?;
        let key = self.queue.remove(at)?;
        self.lanes.get_mut(&key)?.queued = false;
        self.assemble(key, now, room, rule)
    }

    fn assemble(&mut self, key: AggregateKey, now: Millis, room: usize, rule: FlightRule) -> Option<(Ticket, &Flight)> {
        let lane = self.lanes.get_mut(&key)?;
        let head = lane.ready.front()?;
        let trip = if rule.must_look(head, now) {
            Trip::Look
        } else if head.event.crashes >= CRASHES_BEFORE_ALONE {
            Trip::Alone
        } else if lane.may_batch(head) {
            Trip::Batchable
        } else {
            Trip::Unbatched
        };
        if trip == Trip::Alone && self.in_flight > 0 {
            lane.queued = true;
            self.queue.push_front(key);
            return None;
        }
        let (most, max_bytes) = match trip {
            // one question for all of them
            Trip::Look => (room, usize::MAX),
            Trip::Batchable => (rule.max_messages.min(room), rule.max_bytes),
            Trip::Unbatched | Trip::Alone => (1, rule.max_bytes),
        };
        let looking = trip == Trip::Look;
        let (mut rows, mut bytes) = (Rows::new(), 0);
        while let Some(row) = lane.ready.front() {
            bytes += row.event.weight();
            let has_room = rows.len() < most && bytes <= max_bytes;
            let may_join = rule.must_look(row, now) == looking && (looking || lane.may_batch(row));
            let is_head = rows.is_empty();
            if !(is_head || has_room && may_join && lane.lets_pass(row.event.seq)) {
                break;
            }
            rows.extend(lane.ready.pop_front());
        }
        lane.flight = true;
        self.ready_rows -= rows.len();
        self.in_flight += rows.len();
        self.alone = trip == Trip::Alone;
        let ticket = self.flights.add(Flight { lane: key, rows, sent_at: now, over: rule.connection, trip });
        Some((ticket, self.flights.get(ticket)?))
    }

    /// Lanes that have something to send or on its way: how many messages can be in flight without runs.
    pub fn breadth(&self) -> usize {
        self.queue.len() + self.flights.len()
    }

    /// The next lane that may send; those that were blocked since they were queued leave the queue.
    fn next_queued(&mut self) -> Option<AggregateKey> {
        loop {
            let key = self.queue.pop_front()?;
            let Some(lane) = self.lanes.get_mut(&key) else { continue };
            lane.queued = false;
            if lane.may_send() {
                return Some(key);
            }
        }
    }

    /// Shortens a flight to its first `keep` rows (at least one); the others go back to their lane.
    pub fn shorten(&mut self, ticket: Ticket, keep: usize) {
        let Some(flight) = self.flights.get_mut(ticket) else { return };
        let back = flight.rows.drain(keep.max(1).min(flight.rows.len())..);
        self.in_flight -= back.len();
        self.ready_rows += back.len();
        if let Some(lane) = self.lanes.get_mut(&flight.lane) {
            for row in back.rev() {
                lane.ready.push_front(row);
            }
        }
    }

    /// The flight of this number, while it is under way.
    pub fn flight(&self, ticket: Ticket) -> Option<&Flight> {
        self.flights.get(ticket)
    }

    /// Takes a flight whose outcome is known. Every row of it must then be given to one of the functions below,
    /// the earliest first.
    pub fn land(&mut self, ticket: Ticket) -> Option<Flight> {
        let flight = self.flights.remove(ticket)?;
        self.in_flight -= flight.rows.len();
        self.bytes -= flight.rows.iter().map(|row| row.event.weight()).sum::<usize>();
        if flight.trip == Trip::Alone {
            self.alone = false;
        }
        if let Some(lane) = self.lanes.get_mut(&flight.lane) {
            lane.flight = false;
        }
        Some(flight)
    }

    /// `rows` rows of the lane are stored; their settlement is under way.
    pub fn published(&mut self, key: &AggregateKey, rows: usize) {
        if let Some(lane) = self.lanes.get_mut(key) {
            lane.unsettled += rows;
            // earlier rows pass one that waits because it is too large
            if !matches!(lane.block, Block::Until { parked: true, .. }) {
                self.refused.remove(key);
            }
        }
        self.tidy(key);
    }

    /// Rows are to be sent again, in this order, before everything else of their lane.
    pub fn put_back(&mut self, key: &AggregateKey, rows: Rows) {
        if let Some(lane) = self.lanes.get_mut(key) {
            for row in rows.into_iter().rev() {
                self.ready_rows += 1;
                self.bytes += row.event.weight();
                lane.ready.push_front(row);
            }
        }
        self.tidy(key);
    }

    /// Up to this number the lane sends one event at a time.
    pub fn one_by_one(&mut self, key: &AggregateKey, until: Seq) {
        if let Some(lane) = self.lanes.get_mut(key) {
            lane.one_by_one_until = until;
        }
    }

    /// The head failed by itself and is tried again at `due`; its settlement is under way. What comes back is to be
    /// released.
    pub fn retry(&mut self, key: &AggregateKey, head: Seq, due: Millis) -> Vec<Row> {
        let back = self.empty(key, &[head]);
        if let Some(lane) = self.lanes.get_mut(key) {
            lane.unsettled += 1;
        }
        self.refused.remove(key);
        self.block(key, Seq::MIN, due, false);
        // armed by `settled`: the row must be read again with its new count
        back
    }

    /// The head was withdrawn; its settlement is under way. What comes back is to be released.
    pub fn failed(&mut self, key: &AggregateKey, head: Seq, now: Millis) -> Vec<Row> {
        let hold = self.ordered && self.hold;
        let back = if hold { self.empty(key, &[]) } else { Vec::new() };
        self.unblock(key);
        let Some(lane) = self.lanes.get_mut(key) else { return back };
        lane.unsettled += 1;
        if hold {
            lane.block = Block::Held;
            lane.overflow = false;
            // scheduled rows whose instant came late stand before the head: it does not hold them
            for seq in std::mem::take(&mut lane.waiting).range(..head) {
                self.schedule(*seq, now);
            }
        }
        self.tidy(key);
        back
    }

    /// The subject of these rows is refused or not answered: the lane waits until `due`, not counted. What comes back is to
    /// be released: the rows themselves and whatever else of the lane was leased. Those of unknown fate are a settlement of
    /// the lane, because nobody may read them again before the database knows that they are in doubt.
    pub fn park(&mut self, key: &AggregateKey, rows: Rows, due: Millis, now: Millis, reason: &str) -> Vec<Row> {
        let numbers: Vec<Seq> = rows.iter().map(|row| row.event.seq).collect();
        let mut back = rows.into_vec();
        back.extend(self.empty(key, &numbers));
        let doubts = back.iter().filter(|row| row.unknown_since.is_some()).count();
        if let Some(lane) = self.lanes.get_mut(key) {
            lane.unsettled += doubts;
        }
        self.refuse(key, now, reason.to_owned());
        self.block(key, Seq::MIN, due, true);
        if doubts == 0 {
            self.arm(key);
        }
        self.tidy(key);
        back
    }

    /// Parked lanes whose wait ends at `until` or before are free again, at most `most`, the earliest first.
    pub fn unpark(&mut self, until: Millis, most: usize) {
        for _ in 0..most {
            let Some(key) = pop_due(&mut self.parked, until) else { break };
            self.unblock(&key);
            self.tidy(&key);
        }
    }

    /// All parked lanes are free again.
    pub fn unpark_all(&mut self) {
        self.unpark(Millis::MAX, usize::MAX);
        for lane in self.lanes.values_mut() {
            if let Block::Until { parked: true, due, .. } = &mut lane.block {
                // its doubt is being written: free as soon as that is done
                *due = 0;
            }
        }
    }

    /// The verdicts of `rows` rows of the lane are committed.
    pub fn settled(&mut self, key: &AggregateKey, rows: usize) {
        if let Some(lane) = self.lanes.get_mut(key) {
            lane.unsettled = lane.unsettled.saturating_sub(rows);
            if lane.unsettled == 0 {
                self.arm(key);
            }
        }
        self.tidy(key);
    }

    /// Gives back every leased row that is not in flight: a drain, a pause, an outage. Rows whose outcome is unknown come
    /// first in the pair. Those with [`Row::unknown_since`] are a settlement of their lane, as in [`Lanes::park`].
    pub fn release_all(&mut self) -> (Vec<Row>, Vec<Row>) {
        let (mut unknown, mut unsent) = (Vec::new(), Vec::new());
        let in_hand = self.lanes.iter().filter(|(_, lane)| !lane.ready.is_empty());
        let mut keys: Vec<AggregateKey> = in_hand.map(|(key, _)| key.clone()).collect();
        // the map has another order in each process, and what follows must not depend on that
        keys.sort_unstable();
        for key in keys {
            let rows = self.empty(&key, &[]);
            let doubts = rows.iter().filter(|row| row.unknown_since.is_some()).count();
            if doubts > 0 {
                // its doubt is being written
                self.block(&key, Seq::MIN, 0, false);
                if let Some(lane) = self.lanes.get_mut(&key) {
                    lane.unsettled += doubts;
                }
            }
            for row in rows {
                let is_unknown = row.unknown_since.is_some() || row.doubt == Doubt::Yes;
                if is_unknown { unknown.push(row) } else { unsent.push(row) }
            }
            self.tidy(&key);
        }
        (unknown, unsent)
    }
}
