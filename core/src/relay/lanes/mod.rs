//! Order within an aggregate: which event may be sent next, which waits and for what.
//!
//! One [`Lanes`] belongs to one publisher and holds its part of the aggregates in memory. It is a cache of the database
//! that can be lost at any time: a new one that reads from the first pending row decides the same.
//!
//! A lane is one aggregate with something unsettled. Invariant I5: a lane has at most one flight, always made of its
//! earliest unsettled events, and an event that waits for its retry or its subject holds all its successors. Events
//! that the application scheduled and that were never tried stand outside of the lanes until they are due.
//!
//! A row passes: `admit` (read) -> `leased` -> `next_flight` -> `land` -> one of `published`, `retry`, `failed`, `park`,
//! `put_back` -> `settled`. Whatever a lane does next is decided in one place, `tidy`.

mod reading;
mod sending;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use foldhash::HashMap;

use crate::event::{AggregateKey, Millis, PendingEvent, Seq};
use crate::limits;
use crate::relay::under_way::UnderWay;

/// Number of a flight, unique within a publisher.
pub type Ticket = u64;
/// Number of a lease (`outboxd_leases.token`).
pub type Token = i64;

/// A leased row in memory.
#[derive(Clone, Debug)]
pub struct Row {
    /// In a box, because rows pass through many hands.
    pub event: Box<PendingEvent>,
    pub token: Token,
    /// Since when it may be on its way, or stored, and nobody knows.
    pub unknown_since: Option<Millis>,
    /// May it stand in the stream already? Then it is looked for before it is sent.
    pub doubt: Doubt,
}

/// See [`Row::doubt`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    No,
    Yes,
    /// It was missing, as seen over this connection. The next one may lead to a stream that has it.
    DispelledOver(u64),
}

/// Those of a flight: nearly always one, which needs no allocation.
pub type Rows = smallvec::SmallVec<[Row; 1]>;

/// Rows of one aggregate on their way to the broker, or being looked for in the stream.
#[derive(Debug)]
pub struct Flight {
    pub lane: AggregateKey,
    pub rows: Rows,
    pub sent_at: Millis,
    /// The connection that it goes over.
    pub over: u64,
    pub trip: Trip,
}

/// What a flight does, and what may go out beside it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trip {
    /// Its rows are looked for in the stream, and not sent.
    Look,
    /// It may be an atomic batch, or share one with other lanes.
    Batchable,
    /// One message by itself. Other lanes may be in flight meanwhile.
    Unbatched,
    /// Nothing else is in flight.
    Alone,
}

/// What happens to a row that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Lease it, then call [`Lanes::leased`] or [`Lanes::not_leased`].
    Take,
    /// Its aggregate is busy with an earlier one: only its number is kept.
    Wait,
    /// Not due: only its number is kept.
    Scheduled,
    /// Behind a failed event: forgotten until the aggregate is touched.
    Held,
    /// In memory already.
    Known,
}

/// A row that memory knows by number only and that should be read now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asked {
    pub seq: Seq,
    /// `None` for a scheduled row.
    pub lane: Option<AggregateKey>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
enum Block {
    /// All rows pass.
    #[default]
    Free,
    /// Nothing from the row `from` on is sent before `due`: that one waits for its retry, or (`parked`) the subject is
    /// refused. Earlier rows pass.
    Until { from: Seq, due: Millis, parked: bool },
    /// The head has failed and holds its successors.
    Held,
}

/// Whether a lane's rows in the database are other than memory knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stale {
    #[default]
    No,
    /// To be read again when nothing of it is under way.
    Yes,
    /// Being read again; a further change makes it [`Stale::Yes`] again, and that answer void.
    Reading,
}

#[derive(Debug, Default)]
struct Lane {
    /// Leased rows, in order.
    ready: VecDeque<Row>,
    flight: bool,
    /// Rows between [`Admission::Take`] and [`Lanes::leased`].
    leasing: usize,
    /// Rows whose verdict is not committed yet.
    unsettled: usize,
    /// Known by number only; later than everything in memory, except while a head waits for its retry.
    waiting: BTreeSet<Seq>,
    /// Numbers of `waiting` that are being read.
    asked: usize,
    /// `waiting` has no room for all: read the aggregate again when it is empty.
    overflow: bool,
    /// It changed behind our back: read it again when nothing of it is under way.
    stale: Stale,
    /// The last such change that a read has shown, by its number in `outboxd_touched`.
    touched: i64,
    /// Highest number seen.
    tail: Seq,
    block: Block,
    /// One at a time up to this number: a run of it was refused whole.
    one_by_one_until: Seq,
    queued: bool,
}

impl Lane {
    fn nothing_under_way(&self) -> bool {
        !self.flight && self.leasing == 0 && self.unsettled == 0 && self.ready.is_empty() && self.asked == 0
    }

    /// Whether the block of the lane, if there is one, lets this row pass.
    fn lets_pass(&self, seq: Seq) -> bool {
        match &self.block {
            Block::Free => true,
            Block::Until { from, .. } => seq < *from,
            Block::Held => false,
        }
    }

    /// Its next row can be sent now.
    fn may_send(&self) -> bool {
        !self.flight && self.ready.front().is_some_and(|row| self.lets_pass(row.event.seq))
    }

    fn remember(&mut self, seq: Seq) {
        self.tail = self.tail.max(seq);
        if self.overflow && self.waiting.last().is_none_or(|last| seq > *last) {
            return;
        }
        self.waiting.insert(seq);
        if self.waiting.len() > limits::LANE_MEMORY {
            self.waiting.pop_last();
            self.overflow = true;
        }
    }
}

#[derive(Debug)]
struct Refusal {
    /// Since the first of them in a row.
    since: Millis,
    times: u32,
    reason: String,
}

/// How flights are put together.
#[derive(Clone, Copy, Debug)]
pub struct FlightRule {
    /// Most messages of one flight; with more than one it is a run. A flight of one may still share a batch, see [`Trip`].
    pub max_messages: usize,
    /// Most bytes of one run, by [`PendingEvent::weight`].
    pub max_bytes: usize,
    /// Milliseconds of doubt after which a row is looked for in the stream before it is sent again.
    pub look_after: Millis,
    /// The connection that it goes over.
    pub connection: u64,
}

impl FlightRule {
    fn must_look(&self, row: &Row, now: Millis) -> bool {
        let is_in_doubt = match row.doubt {
            Doubt::No => false,
            Doubt::Yes => true,
            Doubt::DispelledOver(connection) => connection != self.connection,
        };
        // a doubt from the future: the clock was set back, and nobody knows how old it is
        is_in_doubt || row.unknown_since.is_some_and(|since| since > now || now - since >= self.look_after)
    }
}

/// The aggregates of one publisher. See the module.
#[derive(Debug, Default)]
pub struct Lanes {
    ordered: bool,
    hold: bool,
    lanes: HashMap<AggregateKey, Lane>,
    /// Lanes with a row to send, in the order in which they got it.
    queue: VecDeque<AggregateKey>,
    /// Lanes that wait for a retry, by the instant at which they are free.
    due: BTreeSet<(Millis, AggregateKey)>,
    /// The same for parked lanes: when their wait is over they ask the caller, see [`Lanes::unpark`].
    parked: BTreeSet<(Millis, AggregateKey)>,
    /// Why they are parked. It stays while one of them is tried again, until an event of it is stored.
    refused: BTreeMap<AggregateKey, Refusal>,
    /// Lanes whose waiting rows can be read now.
    loadable: BTreeSet<AggregateKey>,
    /// The last of them that was.
    last_asked: Option<AggregateKey>,
    /// Lanes behind a failed head with nothing under way, which go when the next read begins.
    held: Vec<AggregateKey>,
    /// Aggregates to be read again.
    stale: BTreeSet<AggregateKey>,
    scheduled: BTreeMap<Seq, Millis>,
    scheduled_due: BTreeSet<(Millis, Seq)>,
    /// There was no room for scheduled rows that are due at this instant or later. All that are kept are due before.
    scheduled_beyond: Option<Millis>,
    flights: UnderWay<Flight>,
    cursor: Seq,
    rewinds: u64,
    ready_rows: usize,
    bytes: usize,
    in_flight: usize,
    /// A flight is under way that goes alone.
    alone: bool,
    /// The first time that a row was read which may have crashed the daemon: soon after its start.
    began: Option<Millis>,
}

/// Times that an event may have been in flight when the daemon crashed before it is published alone.
pub const CRASHES_BEFORE_ALONE: u32 = 3;
/// Wait of such an event after the start, in milliseconds.
const SHORTEST_SUSPICION: f64 = 1_000.0;
const LONGEST_SUSPICION: f64 = 60_000.0;

/// How long after the start a row waits that may have crashed the daemon.
///
/// Nobody knows which of the events in flight it was. So each of them has an instant of its own: those before the guilty
/// one go out, those after it are not even leased when it strikes and are not suspected of that crash. Whoever has more crashes
/// waits longer, a minute at most: after the next start the guilty one comes behind all others.
fn suspicion(crashes: u32, seq: Seq) -> Millis {
    let Some(more) = crashes.checked_sub(CRASHES_BEFORE_ALONE) else { return 0 };
    // neighbours far apart: the golden ratio of 2^64, of which the first ten bits are left. Its powers, because two that are close
    // after one crash must not be after all: both would be suspected of each
    let step = 0x9e37_79b9_7f4a_7c15_u64.wrapping_pow(more.saturating_add(1));
    let place = (seq.cast_unsigned().wrapping_mul(step) >> 54) as f64 / 1_024.0;
    let square = (1.0 + f64::from(more) + place).powi(2);
    (LONGEST_SUSPICION * square / (square + LONGEST_SUSPICION / SHORTEST_SUSPICION - 1.0)) as Millis
}

/// Takes out the first one, where its instant is `until` or before.
fn pop_due<T: Ord>(waits: &mut BTreeSet<(Millis, T)>, until: Millis) -> Option<T> {
    let is_due = waits.first().is_some_and(|(due, _)| *due <= until);
    if is_due { waits.pop_first().map(|(_, first)| first) } else { None }
}

impl Lanes {
    /// `ordered`: order per aggregate is kept; `hold`: a failed event holds its successors.
    pub fn new(ordered: bool, hold: bool) -> Self {
        Self { ordered, hold, ..Self::default() }
    }

    /// The lane of an event: its aggregate, or the event alone where order does not matter.
    pub fn lane_key(&self, event: &PendingEvent) -> AggregateKey {
        self.key_of(&event.key, event.seq)
    }

    /// The same by the aggregate and the number of the event.
    pub fn key_of(&self, aggregate: &AggregateKey, seq: Seq) -> AggregateKey {
        if self.ordered { aggregate.clone() } else { AggregateKey::new(&aggregate.kind, &seq.to_string()) }
    }

    /// From now on a failed event holds its successors, or not. Everything is read again under the new rule.
    pub fn set_hold(&mut self, hold: bool) {
        if self.hold != hold {
            self.hold = hold;
            self.rewind();
            // any lane may have forgotten rows behind a failed event, which pass for known as long as it is there
            for key in self.lanes.keys().cloned().collect::<Vec<_>>() {
                self.touch(&key);
            }
        }
    }

    fn rewind(&mut self) {
        self.cursor = 0;
        self.rewinds += 1;
    }

    /// Times that everything had to be read again; see [`Lanes::read_up_to`].
    pub fn rewinds(&self) -> u64 {
        self.rewinds
    }

    /// Everything pending at or below it has been read.
    pub fn cursor(&self) -> Seq {
        self.cursor
    }

    /// Rows leased and not in flight.
    pub fn ready_rows(&self) -> usize {
        self.ready_rows
    }

    /// Messages in flight or being looked for.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Weight of all rows in memory, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Aggregates that are parked, or tried again just now.
    pub fn parked(&self) -> usize {
        self.refused.len()
    }

    /// No more aggregates fit: reading ahead must wait.
    pub fn is_full(&self) -> bool {
        self.lanes.len() >= limits::LANES
    }

    /// Nothing is leased, in flight or on its way to the database.
    pub fn is_quiet(&self) -> bool {
        self.flights.is_empty() && self.lanes.values().all(Lane::nothing_under_way)
    }

    /// Times in a row that this aggregate was parked.
    pub fn parked_before(&self, key: &AggregateKey) -> u32 {
        self.refused.get(key).map_or(0, |refusal| refusal.times)
    }

    /// Parked aggregates with the first instant and the last reason, at most `limit`.
    pub fn parked_list(&self, limit: usize) -> Vec<(AggregateKey, Millis, String)> {
        let told = |(key, refusal): (&AggregateKey, &Refusal)| (key.clone(), refusal.since, refusal.reason.clone());
        self.refused.iter().take(limit).map(told).collect()
    }

    /// The next instant at which something that waits is due; parked aggregates have [`Lanes::next_unpark`].
    pub fn next_due(&self) -> Option<Millis> {
        let lane = self.due.first().map(|(due, _)| *due);
        let scheduled = self.scheduled_due.first().map(|(due, _)| *due);
        lane.into_iter().chain(scheduled).min()
    }

    /// The next instant at which the wait of a parked aggregate is over.
    pub fn next_unpark(&self) -> Option<Millis> {
        self.parked.first().map(|(due, _)| *due)
    }

    /// Takes all leased rows out of a lane; their numbers and `more` wait.
    fn empty(&mut self, key: &AggregateKey, more: &[Seq]) -> Vec<Row> {
        let Some(lane) = self.lanes.get_mut(key) else { return Vec::new() };
        let rows: Vec<Row> = lane.ready.drain(..).collect();
        self.ready_rows -= rows.len();
        self.bytes -= rows.iter().map(|row| row.event.weight()).sum::<usize>();
        for seq in more.iter().copied().chain(rows.iter().map(|row| row.event.seq)) {
            lane.remember(seq);
        }
        rows
    }

    fn block(&mut self, key: &AggregateKey, from: Seq, due: Millis, parked: bool) {
        self.unblock(key);
        if let Some(lane) = self.lanes.get_mut(key) {
            lane.block = Block::Until { from, due, parked };
        }
    }

    fn refuse(&mut self, key: &AggregateKey, now: Millis, reason: String) {
        let first = || Refusal { since: now, times: 0, reason: String::new() };
        let refusal = self.refused.entry(key.clone()).or_insert_with(first);
        refusal.times = refusal.times.saturating_add(1);
        refusal.reason = reason;
    }

    fn forget(&mut self, key: &AggregateKey) {
        self.lanes.remove(key);
        self.refused.remove(key);
    }

    /// From now on the wait of a blocked lane ends at its instant. Before, something of it has to be settled.
    fn arm(&mut self, key: &AggregateKey) {
        if let Some(Block::Until { due, parked, .. }) = self.lanes.get(key).map(|lane| &lane.block) {
            let waits = if *parked { &mut self.parked } else { &mut self.due };
            waits.insert((*due, key.clone()));
        }
    }

    fn unblock(&mut self, key: &AggregateKey) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        if let Block::Until { due, parked, .. } = lane.block {
            let waits = if parked { &mut self.parked } else { &mut self.due };
            waits.remove(&(due, key.clone()));
            lane.block = Block::Free;
        }
    }

    /// Decides what a lane does next, after whatever happened to it.
    fn tidy(&mut self, key: &AggregateKey) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        if !lane.queued && lane.may_send() {
            lane.queued = true;
            self.queue.push_back(key.clone());
        }
        let idle = lane.nothing_under_way();
        if lane.stale != Stale::No {
            self.loadable.remove(key);
            if idle && lane.stale == Stale::Yes {
                self.unblock(key);
                self.stale.insert(key.clone());
            }
            return;
        }
        if lane.block == Block::Held {
            if idle {
                self.held.push(key.clone());
            }
            return;
        }
        let free = lane.block == Block::Free;
        if lane.asked == 0 && lane.waiting.first().is_some_and(|seq| lane.lets_pass(*seq)) {
            self.loadable.insert(key.clone());
        } else if free && idle && lane.overflow {
            lane.stale = Stale::Yes;
            self.stale.insert(key.clone());
        } else if free && idle && lane.waiting.is_empty() {
            self.forget(key);
        }
    }
}
