//! Model-based tests of ordering within an aggregate.
//!
//! Whatever happens between reading a row and recording its result, no event overtakes an earlier pending event of its
//! aggregate, none is stored twice, and none is lost. As with a real database, reads, leases and row updates take
//! effect several steps after they are requested.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use outboxd_event::{AggregateKey, InDoubt, Millis, PendingEvent, Seq};
use outboxd_relay::publisher::queues::{
    Admission, AggregateQueues, LeasedEvent, LeasedEvents, LookupState, RequestKind, RequestOptions, RequestedRow,
};
use proptest::prelude::*;

/// The queues under test, with a minimal model of the database and the stream.
struct Model {
    queues: AggregateQueues,
    now: Millis,
    /// Pending rows, each with its aggregate, attempt count and due time.
    pending: BTreeMap<Seq, (u8, u32, Option<Millis>)>,
    failed: BTreeSet<(u8, Seq)>,
    /// The stored rows of each aggregate, in stream order.
    stream: HashMap<u8, Vec<Seq>>,
    /// When each row was stored. It may still be pending in the database.
    stored: HashMap<Seq, Millis>,
    leased: BTreeSet<Seq>,
    /// Rows that must be looked up in the stream before they are sent.
    in_doubt: BTreeSet<Seq>,
    /// Row updates that are not committed yet.
    updates: Vec<(u8, Seq, Update)>,
    snapshot: Option<Snapshot>,
    /// Admitted rows whose lease is being written.
    leasing: Vec<PendingEvent>,
    next_seq: Seq,
    block_on_failure: bool,
    max_batch: usize,
    /// Rows that may be out of order because they were scheduled, or were retried after being skipped.
    unordered: BTreeSet<Seq>,
}

/// The broker's duplicate window.
const DUPLICATE_WINDOW: Millis = 600;
const LOOKUP_AFTER: Millis = DUPLICATE_WINDOW / 2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Update {
    Published,
    Retry(Millis),
    Failed,
    /// The row is released and may be stored.
    Doubt,
}

/// The result of a read that has not been delivered to the queues yet.
struct Snapshot {
    reloaded: Vec<(AggregateKey, Option<usize>, Vec<Seq>)>,
    requested: Vec<(RequestedRow, Option<(PendingEvent, bool)>)>,
    ahead: Vec<(PendingEvent, bool)>,
    rewinds: u64,
}

#[derive(Clone, Debug)]
enum Step {
    Insert(u8),
    Schedule(u8, u16),
    Read(usize),
    Deliver,
    /// The lease of the admitted rows commits.
    Grant,
    /// The row updates commit.
    Record,
    /// An operator pauses publishing, which releases all rows that are not in flight.
    Pause,
    Send(usize),
    Complete(usize, Reply),
    Advance(u16),
    /// An operator retries the failed events of an aggregate.
    Requeue(u8),
    Discard(u8),
    /// A classic relay fails to publish the first pending event of an aggregate and postpones it.
    Postpone(u8, u16),
    /// The cursor is reset, so that everything is read again.
    Rewind,
    /// Failed events stop blocking their successors.
    Skip,
    Crash,
}

#[derive(Clone, Copy, Debug)]
enum Reply {
    Stored,
    /// The request is stored, but the ack is lost.
    AckLost,
    /// The request times out while others are acked, so the aggregate is parked. The flag says whether it is stored.
    Timeout(u16, bool),
    Retry(u16),
    Fail,
    Park(u16),
    Doubt,
    SplitBatch,
}

fn key(aggregate: u8) -> AggregateKey {
    AggregateKey::new("a", &aggregate.to_string())
}

/// Marks rows as in doubt since `sent_at`, unless they already were.
fn doubt(rows: &mut [LeasedEvent], sent_at: Millis) {
    for row in rows {
        row.in_doubt_since.get_or_insert(sent_at);
    }
}

impl Model {
    fn new(block_on_failure: bool, max_batch: usize) -> Self {
        Self {
            queues: AggregateQueues::new(true, block_on_failure),
            now: 1_000_000,
            pending: BTreeMap::new(),
            failed: BTreeSet::new(),
            stream: HashMap::new(),
            stored: HashMap::new(),
            leased: BTreeSet::new(),
            in_doubt: BTreeSet::new(),
            updates: Vec::new(),
            snapshot: None,
            leasing: Vec::new(),
            next_seq: 1,
            block_on_failure,
            max_batch,
            unordered: BTreeSet::new(),
        }
    }

    fn event(&self, seq: Seq) -> Option<(PendingEvent, bool)> {
        let (aggregate, attempt_count, due_at) = *self.pending.get(&seq)?;
        let blocked = self.block_on_failure && self.failed.iter().any(|(a, s)| *a == aggregate && *s < seq);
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
            version_floor: None,
            headers_json: None,
            created_at: "".into(),
            created: None,
            due_at,
            attempt_count,
            failing_since: None,
            crashes: 0,
            in_doubt: self.in_doubt.contains(&seq).then(|| {
                Box::new(InDoubt {
                    lower_bound: 0,
                    stream_created: String::new(),
                    subjects: String::new(),
                    first_attempt: None,
                })
            }),
            replay: 0,
            refill: None,
        };
        Some((event, blocked))
    }

    /// Leases a row, if it is still pending.
    fn take(&mut self, event: PendingEvent) {
        if !self.pending.contains_key(&event.seq) {
            return self.queues.lease_skipped(&event);
        }
        assert!(self.leased.insert(event.seq), "row {} leased twice", event.seq);
        let doubt = if event.in_doubt.is_some() { LookupState::Needed } else { LookupState::NotNeeded };
        if let Some(to_release) = self.queues.lease_granted(LeasedEvent {
            event: event.into(),
            token: 1,
            in_doubt_since: None,
            lookup: doubt,
        }) {
            self.release(vec![to_release]);
        }
    }

    /// Takes a snapshot as a read would. The result is delivered in a later step.
    fn read(&mut self, rows: usize) {
        if self.snapshot.is_some() || !self.leasing.is_empty() {
            return;
        }
        self.queues.begin_read();
        let stale = self.queues.take_stale(rows);
        let reloaded = stale.into_iter().map(|aggregate| {
            let number: u8 = aggregate.id.parse().unwrap();
            let seqs: Vec<Seq> = self.pending.iter().filter(|(_, row)| row.0 == number).map(|(s, _)| *s).collect();
            let blocker = self.failed.iter().filter(|(a, _)| *a == number).map(|(_, s)| *s).min();
            let blocked_from = blocker.and_then(|blocker| seqs.iter().position(|seq| *seq > blocker));
            (aggregate, blocked_from, seqs)
        });
        let reloaded = reloaded.collect();
        let requested = self.queues.request_rows(rows, self.now);
        let requested = requested
            .into_iter()
            .map(|row| {
                let found = self.event(row.seq);
                (row, found)
            })
            .collect();
        let ahead = self.pending.range(self.queues.cursor() + 1..).map(|(s, _)| *s).take(rows);
        let ahead = ahead.filter_map(|seq| self.event(seq)).collect();
        self.snapshot = Some(Snapshot { reloaded, requested, ahead, rewinds: self.queues.rewinds() });
    }

    fn deliver(&mut self) {
        let Some(Snapshot { reloaded, requested, ahead, rewinds }) = self.snapshot.take() else { return };
        for (aggregate, blocked_from, seqs) in reloaded {
            self.queues.reload(&aggregate, blocked_from, &seqs, false);
        }
        let mut taken = Vec::new();
        for (row, found) in requested {
            let admission =
                self.queues.admit_requested(&row, found.as_ref().map(|(e, blocked)| (e, *blocked)), self.now);
            if admission == Admission::Lease {
                taken.push(found.unwrap().0);
            }
        }
        // As in the state machine, rows are not offered if the cursor was rewound during the read.
        let cursor = ahead.last().map(|(event, _)| event.seq);
        if cursor.is_some_and(|cursor| self.queues.advance_cursor(cursor, rewinds)) {
            for (event, blocked) in ahead {
                if self.queues.admit(&event, blocked, self.now) == Admission::Lease {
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

    /// Starts as many requests as fit in the window and appends their IDs to `request_ids`.
    fn send(&mut self, window: usize, request_ids: &mut Vec<u64>) {
        self.queues.unblock_due(self.now);
        self.queues.unpark(self.now, usize::MAX);
        let options = RequestOptions {
            max_messages: self.max_batch,
            max_bytes: 1 << 20,
            lookup_after: LOOKUP_AFTER,
            queued_bytes: 0,
            generation: 1,
        };
        loop {
            let room = window.saturating_sub(self.queues.in_flight());
            let Some((request_id, request)) = self.queues.next_request(self.now, room, options) else { break };
            let numbers: Vec<Seq> =
                request.rows.iter().map(|r| r.event.seq).filter(|seq| !self.unordered.contains(seq)).collect();
            assert!(numbers.windows(2).all(|w| w[0] < w[1]), "a batch is out of order: {numbers:?}");
            if request.kind != RequestKind::Lookup {
                for row in &request.rows {
                    let forgotten = self.stored.get(&row.event.seq).is_some_and(|at| self.now - at > DUPLICATE_WINDOW);
                    assert!(!forgotten, "{} is resent after the duplicate window", row.event.seq);
                }
            }
            request_ids.push(request_id);
        }
    }

    fn complete(&mut self, request_id: u64, reply: Reply) {
        let Some(request) = self.queues.finish_request(request_id) else { return };
        let aggregate: u8 = request.key.id.parse().unwrap();
        let head = request.rows[0].event.seq;
        let queue_key = request.key.clone();
        if request.kind == RequestKind::Lookup {
            let (found, mut missing): (Vec<LeasedEvent>, Vec<LeasedEvent>) =
                request.rows.into_iter().partition(|row| self.stored.contains_key(&row.event.seq));
            self.publish(aggregate, &found);
            missing
                .iter_mut()
                .for_each(|row| (row.lookup, row.in_doubt_since) = (LookupState::MissingOn(request.generation), None));
            return self.queues.requeue(&queue_key, missing.into());
        }
        let single = request.rows.len() == 1;
        let known = request.rows.iter().any(|row| self.stored.contains_key(&row.event.seq));
        let stores = matches!(reply, Reply::Stored | Reply::AckLost | Reply::Timeout(_, true));
        if stores && !known {
            request.rows.iter().for_each(|row| self.store(aggregate, row.event.seq));
        }
        match reply {
            // A batch that contains a duplicate ID is rejected as a whole.
            Reply::Stored if known && !single => self.split_batch(&queue_key, request.rows),
            Reply::Stored => self.publish(aggregate, &request.rows),
            // A duplicate is acked.
            Reply::Retry(_) | Reply::Fail if known && single => self.publish(aggregate, &request.rows),
            Reply::Retry(wait) if single => {
                let due = self.now + Millis::from(wait) + 1;
                let to_release = self.queues.mark_for_retry(&queue_key, head, due);
                self.release(to_release);
                self.updates.push((aggregate, head, Update::Retry(due)));
            }
            Reply::Fail if single => {
                let to_release = self.queues.mark_failed(&queue_key, head, self.now);
                self.release(to_release);
                self.updates.push((aggregate, head, Update::Failed));
            }
            Reply::Park(wait) | Reply::Timeout(wait, _) => {
                let due = self.now + Millis::from(wait) + 1;
                let mut rows = request.rows;
                if matches!(reply, Reply::Timeout(..)) {
                    doubt(&mut rows, request.sent_at);
                }
                let to_release = self.queues.park(&queue_key, rows, due, self.now, "refused");
                self.release_with_doubt(to_release);
            }
            Reply::AckLost | Reply::Doubt => {
                let mut rows = request.rows;
                doubt(&mut rows, request.sent_at);
                self.queues.requeue(&queue_key, rows);
            }
            Reply::Retry(_) | Reply::Fail | Reply::SplitBatch => self.split_batch(&queue_key, request.rows),
        }
    }

    fn split_batch(&mut self, queue_key: &AggregateKey, rows: LeasedEvents) {
        self.queues.disable_batching(queue_key, rows.last().unwrap().event.seq);
        self.queues.requeue(queue_key, rows);
    }

    fn publish(&mut self, aggregate: u8, rows: &[LeasedEvent]) {
        self.updates.extend(rows.iter().map(|row| (aggregate, row.event.seq, Update::Published)));
        if !rows.is_empty() {
            self.queues.mark_published(&key(aggregate), rows.len());
        }
    }

    /// Commits the row updates and then notifies the queues.
    fn record(&mut self) {
        let updates = std::mem::take(&mut self.updates);
        for (aggregate, seq, update) in &updates {
            assert!(self.leased.remove(seq), "{seq} is recorded without a lease");
            self.in_doubt.remove(seq);
            match update {
                Update::Retry(due) => {
                    let row = self.pending.get_mut(seq).unwrap();
                    row.1 += 1;
                    row.2 = Some(*due);
                }
                Update::Published => assert!(self.pending.remove(seq).is_some(), "{seq} published twice"),
                Update::Doubt => {
                    self.in_doubt.insert(*seq);
                }
                Update::Failed => {
                    self.pending.remove(seq);
                    self.failed.insert((*aggregate, *seq));
                }
            }
        }
        for (aggregate, ..) in updates {
            self.queues.mark_recorded(&key(aggregate), 1);
        }
    }

    /// Releases rows. Those in doubt are marked as such by the next commit.
    fn release_with_doubt(&mut self, rows: Vec<LeasedEvent>) {
        let (doubts, others): (Vec<LeasedEvent>, Vec<LeasedEvent>) =
            rows.into_iter().partition(|row| row.in_doubt_since.is_some());
        let doubt = |row: &LeasedEvent| (row.event.key.id.parse().unwrap(), row.event.seq, Update::Doubt);
        self.updates.extend(doubts.iter().map(doubt));
        self.release(others);
    }

    fn release(&mut self, rows: Vec<LeasedEvent>) {
        for row in rows {
            assert!(self.leased.remove(&row.event.seq), "row {} released twice", row.event.seq);
            if row.in_doubt_since.is_some() || row.lookup == LookupState::Needed {
                self.in_doubt.insert(row.event.seq);
            }
        }
    }

    /// Stores an event and asserts that it overtakes no earlier event of its aggregate.
    fn store(&mut self, aggregate: u8, seq: Seq) {
        let earlier = self.pending.iter().find(|(s, row)| {
            let is_outstanding =
                !self.stored.contains_key(s) && !self.updates.contains(&(aggregate, **s, Update::Failed));
            **s < seq
                && row.0 == aggregate
                && is_outstanding
                && !self.unordered.contains(s)
                && !self.unordered.contains(&seq)
        });
        assert!(earlier.is_none(), "{seq} of aggregate {aggregate} passed {earlier:?}");
        if self.block_on_failure && !self.unordered.contains(&seq) {
            let failing = self.updates.iter().filter(|(.., update)| *update == Update::Failed);
            let failing = failing.map(|(a, s, _)| (*a, *s));
            let blocker = self.failed.iter().copied().chain(failing).find(|(a, s)| *a == aggregate && *s < seq);
            assert!(blocker.is_none(), "{seq} of aggregate {aggregate} passed the failed {blocker:?}");
        }
        assert!(self.stored.insert(seq, self.now).is_none(), "{seq} stored twice");
        self.stream.entry(aggregate).or_default().push(seq);
    }

    fn step(&mut self, step: &Step, request_ids: &mut Vec<u64>) {
        match *step {
            Step::Insert(aggregate) => {
                self.pending.insert(self.next_seq, (aggregate, 0, None));
                self.next_seq += 1;
            }
            Step::Schedule(aggregate, wait) => {
                self.pending.insert(self.next_seq, (aggregate, 0, Some(self.now + Millis::from(wait) + 1)));
                self.unordered.insert(self.next_seq);
                self.next_seq += 1;
            }
            Step::Read(rows) => self.read(rows),
            Step::Deliver => self.deliver(),
            Step::Grant => self.grant(),
            Step::Record => self.record(),
            Step::Pause => {
                let (unknown, unsent) = self.queues.release_all();
                self.release_with_doubt(unknown);
                self.release(unsent);
            }
            Step::Send(window) => self.send(window, request_ids),
            Step::Complete(which, reply) => {
                if !request_ids.is_empty() {
                    let request_id = request_ids.swap_remove(which % request_ids.len());
                    self.complete(request_id, reply);
                }
            }
            Step::Advance(millis) => self.now += Millis::from(millis),
            Step::Requeue(aggregate) => {
                let failed: Vec<(u8, Seq)> = self.failed.iter().filter(|(a, _)| *a == aggregate).copied().collect();
                for row in failed {
                    self.failed.remove(&row);
                    self.pending.insert(row.1, (aggregate, 0, None));
                    if !self.block_on_failure {
                        // Its successors have already been published, so an operator's retry breaks the order.
                        self.unordered.insert(row.1);
                    }
                }
                self.queues.invalidate(&key(aggregate));
            }
            Step::Discard(aggregate) => {
                self.failed.retain(|(a, _)| *a != aggregate);
                self.queues.invalidate(&key(aggregate));
            }
            Step::Postpone(aggregate, wait) => {
                let due = self.now + Millis::from(wait) + 1;
                if let Some(row) = self.pending.values_mut().find(|row| row.0 == aggregate) {
                    row.1 += 1;
                    row.2 = Some(due);
                }
                self.queues.invalidate(&key(aggregate));
            }
            Step::Rewind => {
                self.queues.set_block_on_failure(!self.block_on_failure);
                self.queues.set_block_on_failure(self.block_on_failure);
            }
            Step::Skip => {
                self.block_on_failure = false;
                self.queues.set_block_on_failure(false);
            }
            Step::Crash => {
                // Memory is lost, and the leases are recovered.
                self.queues = AggregateQueues::new(true, self.block_on_failure);
                self.in_doubt.extend(std::mem::take(&mut self.leased));
                self.snapshot = None;
                self.leasing.clear();
                self.updates.clear();
                request_ids.clear();
            }
        }
    }

    /// Runs against a healthy broker until every event that is not blocked is in the stream.
    fn finish(&mut self, request_ids: &mut Vec<u64>) {
        for _ in 0..10_000 {
            self.now += 100_000;
            self.read(64);
            self.deliver();
            self.grant();
            self.send(64, request_ids);
            for request_id in std::mem::take(request_ids) {
                self.complete(request_id, Reply::Stored);
            }
            self.record();
            let free = self
                .pending
                .iter()
                .any(|(seq, row)| !self.block_on_failure || !self.failed.iter().any(|(a, s)| *a == row.0 && s < seq));
            if !free && self.queues.is_idle() {
                assert!(self.leased.is_empty(), "leases left over: {:?}", self.leased);
                return;
            }
        }
        panic!("rows are stuck: {:?}, failed {:?}, queues {:#?}", self.pending, self.failed, self.queues);
    }
}

fn reply() -> impl Strategy<Value = Reply> {
    prop_oneof![
        6 => Just(Reply::Stored),
        1 => (0..500u16).prop_map(Reply::Retry),
        1 => Just(Reply::Fail),
        1 => (0..500u16).prop_map(Reply::Park),
        // This delay expires before the next lease is written.
        1 => (0..3u16).prop_map(Reply::Park),
        1 => Just(Reply::Doubt),
        1 => Just(Reply::AckLost),
        1 => (0..500u16, any::<bool>()).prop_map(|(w, stored)| Reply::Timeout(w, stored)),
        1 => Just(Reply::SplitBatch),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => (0..4u8).prop_map(Step::Insert),
        1 => (0..4u8, 0..500u16).prop_map(|(a, w)| Step::Schedule(a, w)),
        4 => (1..8usize).prop_map(Step::Read),
        4 => Just(Step::Deliver),
        4 => Just(Step::Grant),
        4 => Just(Step::Record),
        1 => Just(Step::Pause),
        4 => (1..8usize).prop_map(Step::Send),
        6 => (0..8usize, reply()).prop_map(|(n, f)| Step::Complete(n, f)),
        2 => (0..400u16).prop_map(Step::Advance),
        1 => (0..4u8).prop_map(Step::Requeue),
        1 => (0..4u8).prop_map(Step::Discard),
        1 => (0..4u8, 0..500u16).prop_map(|(a, w)| Step::Postpone(a, w)),
        1 => Just(Step::Rewind),
        1 => Just(Step::Skip),
        1 => Just(Step::Crash),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1_500, failure_persistence: None, ..ProptestConfig::default() })]

    /// Checks invariants I5 (no event overtakes an unfinished head) and I8 (no event is lost).
    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn nothing_overtakes_and_nothing_is_lost(
        block_on_failure in any::<bool>(),
        max_batch in 1..6usize,
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut model = Model::new(block_on_failure, max_batch);
        let mut request_ids = Vec::new();
        for step in &steps {
            model.step(step, &mut request_ids);
        }
        model.finish(&mut request_ids);
    }
}

#[test]
fn row_in_backoff_blocks_only_later_rows() {
    let mut model = Model::new(true, 1);
    let mut request_ids = Vec::new();
    for step in [Step::Insert(0), Step::Insert(0), Step::Read(1), Step::Deliver, Step::Grant, Step::Send(1)] {
        model.step(&step, &mut request_ids);
    }
    // Another relay attempts the second row while the first is in flight.
    model.pending.insert(2, (0, 1, Some(model.now + 60_000)));
    for step in [Step::Read(8), Step::Deliver, Step::Grant, Step::Complete(0, Reply::Doubt), Step::Send(1)] {
        model.step(&step, &mut request_ids);
    }
    assert_eq!(request_ids.len(), 1, "the first row is resent immediately");
    for step in [Step::Complete(0, Reply::Stored), Step::Read(8), Step::Deliver, Step::Grant, Step::Send(1)] {
        model.step(&step, &mut request_ids);
    }
    assert!(request_ids.is_empty(), "the second row waits");
    model.step(&Step::Advance(60_001), &mut request_ids);
    for step in
        [Step::Send(1), Step::Read(8), Step::Deliver, Step::Grant, Step::Send(1), Step::Complete(0, Reply::Stored)]
    {
        model.step(&step, &mut request_ids);
    }
    assert_eq!(model.stream[&0], [1, 2]);
}

#[test]
fn blocked_row_is_sent_if_blocking_ends_while_the_failure_is_recorded() {
    let mut model = Model::new(true, 1);
    let mut request_ids = Vec::new();
    let failing = [Step::Insert(0), Step::Insert(0), Step::Read(8), Step::Deliver, Step::Grant, Step::Send(1)];
    // Everything is read again before the failure is committed.
    let settled = [Step::Complete(0, Reply::Fail), Step::Skip, Step::Read(8), Step::Deliver, Step::Grant, Step::Record];
    for step in failing.iter().chain(&settled) {
        model.step(step, &mut request_ids);
    }
    model.finish(&mut request_ids);
    assert_eq!(model.stream[&0], [2]);
}

#[test]
fn read_started_before_a_rewind_does_not_move_the_cursor() {
    let mut queues = AggregateQueues::new(true, true);
    let before = queues.rewinds();
    assert!(queues.advance_cursor(7, before));
    queues.set_block_on_failure(false);
    assert!(!queues.advance_cursor(9, before));
    assert_eq!(queues.cursor(), 0);
    assert!(queues.advance_cursor(3, queues.rewinds()));
    assert_eq!(queues.cursor(), 3);
}

#[test]
fn late_lease_does_not_overtake_a_briefly_parked_head() {
    let mut model = Model::new(true, 1);
    let mut request_ids = Vec::new();
    let head = [Step::Insert(0), Step::Read(1), Step::Deliver, Step::Grant, Step::Send(1), Step::Insert(0)];
    // While the second row's lease is written, the first row is rejected and its delay expires.
    let rejected = [Step::Read(8), Step::Deliver, Step::Complete(0, Reply::Park(1)), Step::Advance(5), Step::Send(1)];
    for step in head.iter().chain(&rejected).chain(&[Step::Grant, Step::Send(8)]) {
        model.step(step, &mut request_ids);
    }
    assert!(request_ids.is_empty(), "the second row overtook the first");
    model.finish(&mut request_ids);
    assert_eq!(model.stream[&0], [1, 2]);
}
