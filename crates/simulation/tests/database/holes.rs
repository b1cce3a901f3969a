//! The check for lost events on a stream that has empty sequences below a lost end.

use std::ops::RangeInclusive;

use outboxd_admin::refill::state_machine::{CheckEffect, CheckInput, CheckReport, CheckSettings, LossCheck, LossKind};
use outboxd_admin::refill::stream::{MessageIds, StreamHead};
use outboxd_event::jetstream::message::msg_id;
use outboxd_event::{Millis, time};
use outboxd_store::outbox::checked_stream::CheckedStream;
use outboxd_store::outbox::lease::{self, Epoch};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use rusqlite::Connection;

use crate::support::{in_transaction, new_outbox, texts};

const CREATED: &str = "2026-10-07T01:00:00Z";

/// An outbox and its stream. Event `eN` has `seq` N.
struct Sender {
    _dir: tempfile::TempDir,
    conn: Connection,
    epoch: Epoch,
    may_refill: bool,
    now: Millis,
    head: StreamHead,
    messages: MessageIds,
}

impl Sender {
    fn new() -> Self {
        let (dir, path) = new_outbox();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        let epoch = in_transaction(&conn, |tx| lease::take_over(tx, false)).unwrap();
        let head = StreamHead { created: CREATED.into(), first_seq: 1, ..StreamHead::default() };
        let now = time::parse(CREATED).unwrap();
        let sender = Self { _dir: dir, conn, epoch, may_refill: true, now, head, messages: MessageIds::new() };
        sender.check();
        sender
    }

    /// Returns a sender of 60 events, whose stream has a hole from 21 to 40 and has lost the rest.
    fn with_hole() -> Self {
        let mut sender = Self::new();
        sender.write(60);
        sender.cut_power(21..=40);
        sender
    }

    /// Commits and publishes events, each of its own aggregate.
    fn write(&mut self, count: i64) {
        const SQL: &str = "WITH RECURSIVE last (seq) AS (SELECT coalesce(max(seq), 0) FROM outbox_events),
                n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1)
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json) SELECT 'e' || (seq + i), 'asset', seq + i, 1, 'made', 1, '{}' FROM n, last";
        self.conn.execute(SQL, [count]).unwrap();
        self.publish_pending();
    }

    fn pending(&self) -> Vec<String> {
        texts(&self.conn, "SELECT event_id FROM outbox_events WHERE status = 'pending' ORDER BY seq")
    }

    fn publish_pending(&mut self) {
        const SQL: &str = "UPDATE outbox_events
            SET status = 'published', stream = 'EVENTS', stream_seq = ?2, published_at = ?3 WHERE event_id = ?1";
        self.now += 1_000;
        self.run("BEGIN");
        for event_id in self.pending() {
            let stream_seq = self.store(msg_id("test", &event_id));
            self.conn.execute(SQL, (event_id, stream_seq as i64, time::format_stored(self.now))).unwrap();
        }
        self.run("COMMIT");
    }

    fn store(&mut self, id: String) -> u64 {
        self.head.last_seq += 1;
        self.messages.insert(self.head.last_seq, id);
        self.head.last_seq
    }

    /// Leaves a hole at the end of the stream.
    fn cut_power(&mut self, hole: RangeInclusive<u64>) {
        self.messages.retain(|seq, _| seq < hole.start());
        self.head.last_seq = *hole.end();
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap();
    }

    fn repair(&mut self, rows: &str) {
        self.run(&format!("UPDATE outbox_events SET status = 'pending' WHERE {rows}"));
        self.publish_pending();
    }

    /// Performs at most `steps` effects of a check. `read_head` answers each request for the head.
    fn check_with(&self, steps: usize, mut read_head: impl FnMut() -> StreamHead) -> Option<CheckReport> {
        let (mut check, mut effect) = LossCheck::start(CheckSettings {
            epoch: self.epoch,
            stream: "EVENTS".into(),
            stream_created: CREATED.into(),
            may_refill: self.may_refill,
            was_checked: false,
            is_tenant: false,
            reported: None,
        });
        for _ in 0..steps {
            let input = match effect {
                CheckEffect::Read(job) => job.run(&self.conn).unwrap(),
                CheckEffect::Write(job) => in_transaction(&self.conn, |tx| job.run(tx)).unwrap(),
                CheckEffect::ReadHead => CheckInput::HeadRead(read_head()),
                CheckEffect::ReadIds(sequences) => {
                    let read = |seq: u64| Some((seq, self.messages.get(&seq)?.clone()));
                    CheckInput::IdsRead(sequences.into_iter().filter_map(read).collect())
                }
                CheckEffect::Wait(_) => CheckInput::Waited,
                CheckEffect::Finish(result) => return Some(result.unwrap()),
            };
            effect = check.step(input, self.now);
        }
        None
    }

    /// Returns the sequence that a complete check reports.
    fn check(&self) -> Option<(u64, LossKind)> {
        let report = self.check_with(usize::MAX, || self.head.clone()).unwrap();
        report.lost.map(|ack| (ack.stream_seq, report.kind))
    }

    fn recorded_ends(&self) -> usize {
        CheckedStream::read(&self.conn).unwrap().unwrap().lost_ends.len()
    }
}

fn hole_at(stream_seq: u64) -> Option<(u64, LossKind)> {
    Some((stream_seq, LossKind::MaybeDeleted))
}

#[test]
fn hole_is_reported_until_it_is_repaired_and_only_the_end_is_requeued() {
    let mut sender = Sender::with_hole();
    assert_eq!(sender.check(), hole_at(40));
    assert_eq!(sender.pending(), Vec::from_iter((41..=60).map(|n| format!("e{n}"))));
    sender.write(5);
    assert_eq!(sender.check(), hole_at(40));

    sender.run(r#"UPDATE outbox_events SET payload_json = '{"outboxd":"erased"}' WHERE seq = 40"#);
    assert_eq!(sender.check(), hole_at(39), "the other events are still missing");
    sender.repair("seq BETWEEN 21 AND 39");
    assert_eq!(sender.check(), None);
    assert_eq!(sender.recorded_ends(), 0);
}

#[test]
fn report_ends_with_retention_or_when_the_messages_return() {
    let endings: [fn(&mut Sender); 2] = [
        |sender| sender.run("DELETE FROM outbox_events WHERE seq <= 40"),
        |sender| sender.messages.extend((21..=40).map(|n| (n, msg_id("test", &format!("e{n}"))))),
    ];
    for end_report in endings {
        let mut sender = Sender::with_hole();
        assert_eq!(sender.check(), hole_at(40));
        sender.publish_pending();
        end_report(&mut sender);
        assert_eq!(sender.check(), None);
    }
}

#[test]
fn hole_is_found_wherever_the_first_check_is_interrupted() {
    for steps in 0.. {
        let mut sender = Sender::new();
        // The lost end fills two pages.
        sender.write(340);
        sender.cut_power(21..=40);
        let is_finished = sender.check_with(steps, || sender.head.clone()).is_some();
        assert_eq!(sender.check(), hole_at(40), "after {steps} steps");
        assert_eq!(sender.pending().len(), 300);
        if is_finished {
            break;
        }
    }
}

#[test]
fn hole_is_found_although_the_lost_sequences_are_reused() {
    let mut sender = Sender::new();
    sender.write(40);
    for _ in 41..=45 {
        sender.store("foreign".into());
    }
    sender.write(5);
    sender.cut_power(21..=40);
    // Behind a leaf node, the sender can publish before it notices the loss.
    sender.write(2);
    for _ in 43..=60 {
        sender.store("foreign".into());
    }
    assert_eq!(sender.check(), hole_at(40));
}

#[test]
fn each_power_failure_has_its_own_hole() {
    for is_first_repaired in [false, true] {
        let mut sender = Sender::with_hole();
        sender.check();
        sender.write(20);
        if is_first_repaired {
            sender.repair("seq BETWEEN 21 AND 40");
        }
        sender.cut_power(66..=70);
        assert_eq!(sender.check(), hole_at(70));
        sender.repair("stream_seq BETWEEN 66 AND 70");
        assert_eq!(sender.check(), if is_first_repaired { None } else { hole_at(40) });
    }
}

#[test]
fn lost_end_that_is_not_refilled_is_reported_before_the_hole() {
    let mut sender = Sender::with_hole();
    sender.may_refill = false;
    assert_eq!(sender.check(), Some((60, LossKind::Certain)));
    sender.repair("seq > 40");
    assert_eq!(sender.check(), hole_at(40));
}

#[test]
fn empty_sequences_with_another_explanation_are_not_reported() {
    type Change = fn(&mut Sender);
    let cases: [(&str, Change); 6] = [
        ("purged", |sender| sender.head.first_seq = 41),
        ("displaced", |sender| sender.head.displaces_messages = true),
        ("expired", |sender| {
            sender.head.max_age = 3_600_000;
            sender.run("UPDATE outbox_events SET published_at = '2026-10-06 01:00:00.000' WHERE seq <= 40");
        }),
        ("erased", |sender| {
            sender.run(r#"UPDATE outbox_events SET payload_json = '{"outboxd":"erased"}' WHERE seq BETWEEN 21 AND 40"#);
        }),
        ("deleted further below", |sender| _ = sender.messages.insert(40, msg_id("test", "e40"))),
        ("deleted without a lost end", |sender| sender.head.last_seq = 60),
    ];
    for (name, change) in cases {
        let mut sender = Sender::with_hole();
        change(&mut sender);
        assert_eq!(sender.check(), None, "{name}");
        assert_eq!(sender.recorded_ends(), 0, "{name}");
    }
}

#[test]
fn consumed_messages_of_a_work_queue_are_no_hole() {
    let mut sender = Sender::with_hole();
    sender.head.is_queue = true;
    assert_eq!(sender.check(), Some((60, LossKind::MaybeConsumed)));
    sender.repair("seq > 40");
    assert_eq!(sender.check(), None);
}

#[test]
fn message_that_a_limit_removes_during_the_check_is_no_hole() {
    let sender = Sender::with_hole();
    let mut first_seqs = [1, 41].into_iter();
    let read_head = || StreamHead { first_seq: first_seqs.next().unwrap(), ..sender.head.clone() };
    assert_eq!(sender.check_with(usize::MAX, read_head).unwrap().lost, None);
}
