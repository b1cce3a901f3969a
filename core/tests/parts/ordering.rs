//! Order within an aggregate, against a model: whatever happens between reading and settling, the stream never shows a
//! later event of an aggregate before an earlier one that is still to come, shows none twice, and nothing is forgotten.
//!
//! Reads, leases and settlements take effect steps after they were asked for, as with a real database.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use outboxd_core::event::{AggregateKey, Millis, PendingEvent, Seq, Suspect};
use outboxd_core::relay::lanes::{Admission, Asked, Doubt, FlightRule, Lanes, Row, Rows, Trip};
use proptest::prelude::*;

/// The database and the stream, as simple as can be.
struct World {
    lanes: Lanes,
    now: Millis,
    /// Pending rows: aggregate, attempts, due.
    pending: BTreeMap<Seq, (u8, u32, Option<Millis>)>,
    failed: BTreeSet<(u8, Seq)>,
    /// What was stored, in order, by aggregate.
    stream: HashMap<u8, Vec<Seq>>,
    /// When it was stored: the row may still be pending.
    stored: HashMap<Seq, Millis>,
    leased: BTreeSet<Seq>,
    /// Rows that are looked for in the stream before they are sent.
    suspects: BTreeSet<Seq>,
    /// Verdicts on their way to the database.
    verdicts: Vec<(u8, Seq, Verdict)>,
    snapshot: Option<Snapshot>,
    /// Taken rows whose lease is being written.
    leasing: Vec<PendingEvent>,
    next_seq: Seq,
    hold: bool,
    max_run: usize,
    /// Rows that passed a failed head under `skip`, or were scheduled: out of order by the rule.
    excused: BTreeSet<Seq>,
}

/// Milliseconds in which the broker knows an id again, and doubt after which a row is looked for.
const WINDOW: Millis = 600;
const LOOK_AFTER: Millis = WINDOW / 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Verdict {
    Published,
    Retry(Millis),
    Failed,
    /// It is given back, and perhaps stored.
    Doubt,
}

/// What a read found, on its way back.
struct Snapshot {
    again: Vec<(AggregateKey, bool, Vec<Seq>)>,
    numbered: Vec<(Asked, Option<(PendingEvent, bool)>)>,
    ahead: Vec<(PendingEvent, bool)>,
    rewinds: u64,
}

#[derive(Clone, Debug)]
enum Step {
    Insert(u8),
    Schedule(u8, u16),
    Read(usize),
    Deliver,
    /// The lease of what was taken is written.
    Grant,
    /// The verdicts are committed.
    Settle,
    /// An operator's pause: what is not in flight is given back.
    Pause,
    Ship(usize),
    Outcome(usize, Fate),
    Pass(u16),
    /// An operator puts the failed events of an aggregate back.
    Requeue(u8),
    Discard(u8),
    /// A classic relay tried the first pending event of an aggregate, failed, and put it off.
    Postpone(u8, u16),
    /// Everything is to be read again.
    Rewind,
    /// From now on a failed event holds nobody.
    Skip,
    Forget,
}

#[derive(Clone, Copy, Debug)]
enum Fate {
    Stored,
    /// Stored, and the ack is lost.
    Mute,
    /// Not answered, while others are: the aggregate is parked. Perhaps stored.
    Silent(u16, bool),
    Retry(u16),
    Fail,
    Park(u16),
    Doubt,
    Unbundle,
}

fn key(aggregate: u8) -> AggregateKey {
    AggregateKey::new("a", &aggregate.to_string())
}

/// Nobody knows the fate of these rows since `sent_at`, or longer.
fn doubt(rows: &mut [Row], sent_at: Millis) {
    for row in rows {
        row.unknown_since.get_or_insert(sent_at);
    }
}

impl World {
    fn new(hold: bool, max_run: usize) -> Self {
        Self {
            lanes: Lanes::new(true, hold),
            now: 1_000_000,
            pending: BTreeMap::new(),
            failed: BTreeSet::new(),
            stream: HashMap::new(),
            stored: HashMap::new(),
            leased: BTreeSet::new(),
            suspects: BTreeSet::new(),
            verdicts: Vec::new(),
            snapshot: None,
            leasing: Vec::new(),
            next_seq: 1,
            hold,
            max_run,
            excused: BTreeSet::new(),
        }
    }

    fn event(&self, seq: Seq) -> Option<(PendingEvent, bool)> {
        let (aggregate, attempt_count, due_at) = *self.pending.get(&seq)?;
        let held = self.hold && self.failed.iter().any(|(a, s)| *a == aggregate && *s < seq);
        let event = PendingEvent {
            seq,
            key: key(aggregate),
            event_id: seq.to_string(),
            aggregate_version: seq,
            event_type: "t".into(),
            schema_version: 1,
            payload: Bytes::from_static(b"{}"),
            oversize: None,
            invalid_utf8: None,
            headers_json: None,
            created_at: "".into(),
            created: None,
            due_at,
            attempt_count,
            failing_since: None,
            crashes: 0,
            suspect: self
                .suspects
                .contains(&seq)
                .then(|| Box::new(Suspect { floor: 0, stream_created: String::new(), subjects: String::new() })),
            replay: 0,
        };
        Some((event, held))
    }

    /// Leases a row, if it is still pending.
    fn take(&mut self, event: PendingEvent) {
        if !self.pending.contains_key(&event.seq) {
            return self.lanes.not_leased(&event);
        }
        assert!(self.leased.insert(event.seq), "row {} leased twice", event.seq);
        let doubt = if event.suspect.is_some() { Doubt::Yes } else { Doubt::No };
        if let Some(back) = self.lanes.leased(Row { event: event.into(), token: 1, unknown_since: None, doubt }) {
            self.release(vec![back]);
        }
    }

    /// Takes a snapshot as a read does; what it found is delivered later.
    fn read(&mut self, rows: usize) {
        if self.snapshot.is_some() || !self.leasing.is_empty() {
            return;
        }
        self.lanes.read_begins();
        let stale = self.lanes.take_stale(rows);
        let again = stale.into_iter().map(|aggregate| {
            let number: u8 = aggregate.id.parse().unwrap();
            let seqs: Vec<Seq> = self.pending.iter().filter(|(_, row)| row.0 == number).map(|(s, _)| *s).collect();
            let holder = self.failed.iter().filter(|(a, _)| *a == number).map(|(_, s)| *s).min();
            let held = holder.is_some_and(|h| seqs.first().is_none_or(|first| *first > h));
            (aggregate, held, seqs)
        });
        let again = again.collect();
        let asked = self.lanes.ask(rows, self.now);
        let numbered = asked
            .into_iter()
            .map(|asked| {
                let found = self.event(asked.seq);
                (asked, found)
            })
            .collect();
        let ahead = self.pending.range(self.lanes.cursor() + 1..).map(|(s, _)| *s).take(rows);
        let ahead = ahead.filter_map(|seq| self.event(seq)).collect();
        self.snapshot = Some(Snapshot { again, numbered, ahead, rewinds: self.lanes.rewinds() });
    }

    fn deliver(&mut self) {
        let Some(Snapshot { again, numbered, ahead, rewinds }) = self.snapshot.take() else { return };
        for (aggregate, held, seqs) in again {
            self.lanes.reread(&aggregate, held, &seqs, false);
        }
        let mut taken = Vec::new();
        for (asked, found) in numbered {
            let admission = self.lanes.answer(&asked, found.as_ref().map(|(e, held)| (e, *held)), self.now);
            if admission == Admission::Take {
                taken.push(found.unwrap().0);
            }
        }
        // rows of a read that the rules have changed under are not offered, as in the machine
        let cursor = ahead.last().map(|(event, _)| event.seq);
        if cursor.is_some_and(|cursor| self.lanes.read_up_to(cursor, rewinds)) {
            for (event, held) in ahead {
                if self.lanes.admit(&event, held, self.now) == Admission::Take {
                    taken.push(event);
                }
            }
        }
        taken.sort_by_key(|event| event.seq);
        self.leasing = taken;
    }

    fn grant(&mut self) {
        for event in std::mem::take(&mut self.leasing) {
            self.take(event);
        }
    }

    /// Ships everything that the window takes; the tickets that are under way.
    fn ship(&mut self, window: usize, tickets: &mut Vec<u64>) {
        self.lanes.expire(self.now);
        self.lanes.unpark(self.now, usize::MAX);
        let rule = FlightRule { max_messages: self.max_run, max_bytes: 1 << 20, look_after: LOOK_AFTER, connection: 1 };
        loop {
            let room = window.saturating_sub(self.lanes.in_flight());
            let Some((ticket, flight)) = self.lanes.next_flight(self.now, room, rule) else { break };
            let numbers: Vec<Seq> =
                flight.rows.iter().map(|r| r.event.seq).filter(|seq| !self.excused.contains(seq)).collect();
            assert!(numbers.windows(2).all(|w| w[0] < w[1]), "a run out of order: {numbers:?}");
            for row in flight.rows.iter().filter(|_| flight.trip != Trip::Look) {
                let forgotten = self.stored.get(&row.event.seq).is_some_and(|at| self.now - at > WINDOW);
                assert!(!forgotten, "{} is sent again and the broker has forgotten it", row.event.seq);
            }
            tickets.push(ticket);
        }
    }

    fn outcome(&mut self, ticket: u64, fate: Fate) {
        let Some(flight) = self.lanes.land(ticket) else { return };
        let aggregate: u8 = flight.lane.id.parse().unwrap();
        let head = flight.rows[0].event.seq;
        let lane = flight.lane.clone();
        if flight.trip == Trip::Look {
            let (there, mut missing): (Vec<Row>, Vec<Row>) =
                flight.rows.into_iter().partition(|row| self.stored.contains_key(&row.event.seq));
            self.publish(aggregate, &there);
            missing
                .iter_mut()
                .for_each(|row| (row.doubt, row.unknown_since) = (Doubt::DispelledOver(flight.over), None));
            return self.lanes.put_back(&lane, missing.into());
        }
        let single = flight.rows.len() == 1;
        let known = flight.rows.iter().any(|row| self.stored.contains_key(&row.event.seq));
        let stores = matches!(fate, Fate::Stored | Fate::Mute | Fate::Silent(_, true));
        if stores && !known {
            flight.rows.iter().for_each(|row| self.store(aggregate, row.event.seq));
        }
        match fate {
            // a run with an id that the broker knows is refused whole
            Fate::Stored if known && !single => self.unbundle(&lane, flight.rows),
            Fate::Stored => self.publish(aggregate, &flight.rows),
            // a duplicate is acked as such
            Fate::Retry(_) | Fate::Fail if known && single => self.publish(aggregate, &flight.rows),
            Fate::Retry(wait) if single => {
                let due = self.now + Millis::from(wait) + 1;
                let back = self.lanes.retry(&lane, head, due);
                self.release(back);
                self.verdicts.push((aggregate, head, Verdict::Retry(due)));
            }
            Fate::Fail if single => {
                let back = self.lanes.failed(&lane, head, self.now);
                self.release(back);
                self.verdicts.push((aggregate, head, Verdict::Failed));
            }
            Fate::Park(wait) | Fate::Silent(wait, _) => {
                let due = self.now + Millis::from(wait) + 1;
                let mut rows = flight.rows;
                if matches!(fate, Fate::Silent(..)) {
                    doubt(&mut rows, flight.sent_at);
                }
                let back = self.lanes.park(&lane, rows, due, self.now, "refused");
                self.give_back(back);
            }
            Fate::Mute | Fate::Doubt => {
                let mut rows = flight.rows;
                doubt(&mut rows, flight.sent_at);
                self.lanes.put_back(&lane, rows);
            }
            Fate::Retry(_) | Fate::Fail | Fate::Unbundle => self.unbundle(&lane, flight.rows),
        }
    }

    fn unbundle(&mut self, lane: &AggregateKey, rows: Rows) {
        self.lanes.one_by_one(lane, rows.last().unwrap().event.seq);
        self.lanes.put_back(lane, rows);
    }

    fn publish(&mut self, aggregate: u8, rows: &[Row]) {
        self.verdicts.extend(rows.iter().map(|row| (aggregate, row.event.seq, Verdict::Published)));
        if !rows.is_empty() {
            self.lanes.published(&key(aggregate), rows.len());
        }
    }

    /// Commits the verdicts, and then tells the lanes.
    fn settle(&mut self) {
        let verdicts = std::mem::take(&mut self.verdicts);
        for (aggregate, seq, verdict) in &verdicts {
            assert!(self.leased.remove(seq), "{seq} is settled without a lease");
            self.suspects.remove(seq);
            match verdict {
                Verdict::Retry(due) => {
                    let row = self.pending.get_mut(seq).unwrap();
                    (row.1, row.2) = (row.1 + 1, Some(*due));
                }
                Verdict::Published => assert!(self.pending.remove(seq).is_some(), "{seq} published twice"),
                Verdict::Doubt => {
                    self.suspects.insert(*seq);
                }
                Verdict::Failed => {
                    self.pending.remove(seq);
                    self.failed.insert((*aggregate, *seq));
                }
            }
        }
        for (aggregate, ..) in verdicts {
            self.lanes.settled(&key(aggregate), 1);
        }
    }

    /// What is in doubt is known as such when the next verdicts are committed.
    fn give_back(&mut self, rows: Vec<Row>) {
        let (doubts, others): (Vec<Row>, Vec<Row>) = rows.into_iter().partition(|row| row.unknown_since.is_some());
        let doubt = |row: &Row| (row.event.key.id.parse().unwrap(), row.event.seq, Verdict::Doubt);
        self.verdicts.extend(doubts.iter().map(doubt));
        self.release(others);
    }

    fn release(&mut self, rows: Vec<Row>) {
        for row in rows {
            assert!(self.leased.remove(&row.event.seq), "row {} released twice", row.event.seq);
            if row.unknown_since.is_some() || row.doubt == Doubt::Yes {
                self.suspects.insert(row.event.seq);
            }
        }
    }

    /// The broker stores an event: nothing earlier of its aggregate may still be to come.
    fn store(&mut self, aggregate: u8, seq: Seq) {
        let earlier = self.pending.iter().find(|(s, row)| {
            let is_to_come =
                !self.stored.contains_key(s) && !self.verdicts.contains(&(aggregate, **s, Verdict::Failed));
            **s < seq && row.0 == aggregate && is_to_come && !self.excused.contains(s) && !self.excused.contains(&seq)
        });
        assert!(earlier.is_none(), "{seq} of aggregate {aggregate} passed {earlier:?}");
        if self.hold && !self.excused.contains(&seq) {
            let failing = self.verdicts.iter().filter(|(.., verdict)| *verdict == Verdict::Failed);
            let failing = failing.map(|(a, s, _)| (*a, *s));
            let holder = self.failed.iter().copied().chain(failing).find(|(a, s)| *a == aggregate && *s < seq);
            assert!(holder.is_none(), "{seq} of aggregate {aggregate} passed the failed {holder:?}");
        }
        assert!(self.stored.insert(seq, self.now).is_none(), "{seq} stored twice");
        self.stream.entry(aggregate).or_default().push(seq);
    }

    fn step(&mut self, step: &Step, tickets: &mut Vec<u64>) {
        match *step {
            Step::Insert(aggregate) => {
                self.pending.insert(self.next_seq, (aggregate, 0, None));
                self.next_seq += 1;
            }
            Step::Schedule(aggregate, wait) => {
                self.pending.insert(self.next_seq, (aggregate, 0, Some(self.now + Millis::from(wait) + 1)));
                self.excused.insert(self.next_seq);
                self.next_seq += 1;
            }
            Step::Read(rows) => self.read(rows),
            Step::Deliver => self.deliver(),
            Step::Grant => self.grant(),
            Step::Settle => self.settle(),
            Step::Pause => {
                let (unknown, unsent) = self.lanes.release_all();
                self.give_back(unknown);
                self.release(unsent);
            }
            Step::Ship(window) => self.ship(window, tickets),
            Step::Outcome(which, fate) => {
                if !tickets.is_empty() {
                    let ticket = tickets.swap_remove(which % tickets.len());
                    self.outcome(ticket, fate);
                }
            }
            Step::Pass(millis) => self.now += Millis::from(millis),
            Step::Requeue(aggregate) => {
                let mine: Vec<(u8, Seq)> = self.failed.iter().filter(|(a, _)| *a == aggregate).copied().collect();
                for one in mine {
                    self.failed.remove(&one);
                    self.pending.insert(one.1, (aggregate, 0, None));
                    if !self.hold {
                        // its successors have passed it already: an operator's order
                        self.excused.insert(one.1);
                    }
                }
                self.lanes.touch(&key(aggregate));
            }
            Step::Discard(aggregate) => {
                self.failed.retain(|(a, _)| *a != aggregate);
                self.lanes.touch(&key(aggregate));
            }
            Step::Postpone(aggregate, wait) => {
                let due = self.now + Millis::from(wait) + 1;
                if let Some(row) = self.pending.values_mut().find(|row| row.0 == aggregate) {
                    (row.1, row.2) = (row.1 + 1, Some(due));
                }
                self.lanes.touch(&key(aggregate));
            }
            Step::Rewind => {
                self.lanes.set_hold(!self.hold);
                self.lanes.set_hold(self.hold);
            }
            Step::Skip => {
                self.hold = false;
                self.lanes.set_hold(false);
            }
            Step::Forget => {
                // a crash: memory is lost, the leases are rescued
                self.lanes = Lanes::new(true, self.hold);
                self.suspects.extend(std::mem::take(&mut self.leased));
                self.snapshot = None;
                self.leasing.clear();
                self.verdicts.clear();
                tickets.clear();
            }
        }
    }

    /// With a broker that stores everything, all that is not held ends in the stream.
    fn finish(&mut self, tickets: &mut Vec<u64>) {
        for _ in 0..10_000 {
            self.now += 100_000;
            self.read(64);
            self.deliver();
            self.grant();
            self.ship(64, tickets);
            for ticket in std::mem::take(tickets) {
                self.outcome(ticket, Fate::Stored);
            }
            self.settle();
            let free = self
                .pending
                .iter()
                .any(|(seq, row)| !self.hold || !self.failed.iter().any(|(a, s)| *a == row.0 && s < seq));
            if !free && self.lanes.is_quiet() {
                assert!(self.leased.is_empty(), "leases left over: {:?}", self.leased);
                return;
            }
        }
        panic!("rows are stuck: {:?}, failed {:?}, lanes {:#?}", self.pending, self.failed, self.lanes);
    }
}

fn fate() -> impl Strategy<Value = Fate> {
    prop_oneof![
        6 => Just(Fate::Stored),
        1 => (0..500u16).prop_map(Fate::Retry),
        1 => Just(Fate::Fail),
        1 => (0..500u16).prop_map(Fate::Park),
        // a wait that is over before the next lease is written
        1 => (0..3u16).prop_map(Fate::Park),
        1 => Just(Fate::Doubt),
        1 => Just(Fate::Mute),
        1 => (0..500u16, any::<bool>()).prop_map(|(w, stored)| Fate::Silent(w, stored)),
        1 => Just(Fate::Unbundle),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..4u8).prop_map(Step::Insert),
        1 => (0..4u8, 0..500u16).prop_map(|(a, w)| Step::Schedule(a, w)),
        4 => (1..8usize).prop_map(Step::Read),
        4 => Just(Step::Deliver),
        4 => Just(Step::Grant),
        4 => Just(Step::Settle),
        1 => Just(Step::Pause),
        4 => (1..8usize).prop_map(Step::Ship),
        6 => (0..8usize, fate()).prop_map(|(n, f)| Step::Outcome(n, f)),
        2 => (0..400u16).prop_map(Step::Pass),
        1 => (0..4u8).prop_map(Step::Requeue),
        1 => (0..4u8).prop_map(Step::Discard),
        1 => (0..4u8, 0..500u16).prop_map(|(a, w)| Step::Postpone(a, w)),
        1 => Just(Step::Rewind),
        1 => Just(Step::Skip),
        1 => Just(Step::Forget),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, failure_persistence: None, ..ProptestConfig::default() })]

    /// I5: per aggregate nothing overtakes an unsettled head; I8: nothing is lost.
    #[test]
    fn nothing_overtakes_and_nothing_is_lost(
        hold in any::<bool>(),
        max_run in 1..6usize,
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut world = World::new(hold, max_run);
        let mut tickets = Vec::new();
        for step in &steps {
            world.step(step, &mut tickets);
        }
        world.finish(&mut tickets);
    }
}

#[test]
fn a_row_that_waits_for_its_retry_holds_what_is_behind_it_and_nothing_before() {
    let mut world = World::new(true, 1);
    let mut tickets = Vec::new();
    for step in [Step::Insert(0), Step::Insert(0), Step::Read(1), Step::Deliver, Step::Grant, Step::Ship(1)] {
        world.step(&step, &mut tickets);
    }
    // the second one was tried by another relay, while the first is in flight
    world.pending.insert(2, (0, 1, Some(world.now + 60_000)));
    for step in [Step::Read(8), Step::Deliver, Step::Grant, Step::Outcome(0, Fate::Doubt), Step::Ship(1)] {
        world.step(&step, &mut tickets);
    }
    assert_eq!(tickets.len(), 1, "the first goes again at once");
    for step in [Step::Outcome(0, Fate::Stored), Step::Read(8), Step::Deliver, Step::Grant, Step::Ship(1)] {
        world.step(&step, &mut tickets);
    }
    assert!(tickets.is_empty(), "the second waits");
    world.step(&Step::Pass(60_001), &mut tickets);
    for step in
        [Step::Ship(1), Step::Read(8), Step::Deliver, Step::Grant, Step::Ship(1), Step::Outcome(0, Fate::Stored)]
    {
        world.step(&step, &mut tickets);
    }
    assert_eq!(world.stream[&0], [1, 2]);
}

#[test]
fn who_was_held_passes_when_holding_ends_while_the_failure_is_being_settled() {
    let mut world = World::new(true, 1);
    let mut tickets = Vec::new();
    let failing = [Step::Insert(0), Step::Insert(0), Step::Read(8), Step::Deliver, Step::Grant, Step::Ship(1)];
    // everything is read again before the verdict is committed
    let settled = [Step::Outcome(0, Fate::Fail), Step::Skip, Step::Read(8), Step::Deliver, Step::Grant, Step::Settle];
    for step in failing.iter().chain(&settled) {
        world.step(step, &mut tickets);
    }
    world.finish(&mut tickets);
    assert_eq!(world.stream[&0], [2]);
}

#[test]
fn a_read_that_was_asked_for_before_a_rewind_does_not_undo_it() {
    let mut lanes = Lanes::new(true, true);
    let before = lanes.rewinds();
    assert!(lanes.read_up_to(7, before));
    lanes.set_hold(false);
    assert!(!lanes.read_up_to(9, before));
    assert_eq!(lanes.cursor(), 0);
    assert!(lanes.read_up_to(3, lanes.rewinds()));
    assert_eq!(lanes.cursor(), 3);
}

#[test]
fn a_lease_that_comes_after_a_short_wait_of_the_head_does_not_overtake_it() {
    let mut world = World::new(true, 1);
    let mut tickets = Vec::new();
    let head = [Step::Insert(0), Step::Read(1), Step::Deliver, Step::Grant, Step::Ship(1), Step::Insert(0)];
    // the second one is read, and while its lease is written the first is refused and its wait is over
    let refused = [Step::Read(8), Step::Deliver, Step::Outcome(0, Fate::Park(1)), Step::Pass(5), Step::Ship(1)];
    for step in head.iter().chain(&refused).chain(&[Step::Grant, Step::Ship(8)]) {
        world.step(step, &mut tickets);
    }
    assert!(tickets.is_empty(), "the second one goes before the first");
    world.finish(&mut tickets);
    assert_eq!(world.stream[&0], [1, 2]);
}
