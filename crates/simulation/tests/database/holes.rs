//! The check for lost events, and retention, on a stream that has empty sequences.

use std::ops::RangeInclusive;

use outboxd_admin::maintenance::retention::{self, RetentionClass};
use outboxd_event::jetstream::message::msg_id;
use outboxd_event::jetstream::types::Gaps;
use outboxd_event::{Millis, time};
use outboxd_relay::refill::state_machine::{
    CheckEffect, CheckInput, CheckReport, CheckSettings, LossCheck, Obstacle, Occasion,
};
use outboxd_relay::refill::stream::{MessageIds, StreamHead};
use outboxd_store::outbox::checked_stream::CHECKED_STREAM;
use outboxd_store::outbox::lease::{self, Epoch};
use outboxd_store::outbox::provisional::SYNC_TIME;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use rusqlite::Connection;

use crate::support::{in_transaction, new_outbox, texts};

const DAY: Millis = 86_400_000;
const CREATED: &str = "2025-10-07T01:00:00Z";

/// An outbox and its stream. Event `eN` has `seq` N.
struct Sender {
    _dir: tempfile::TempDir,
    conn: Connection,
    epoch: Epoch,
    may_refill: bool,
    refuses_reads: bool,
    now: Millis,
    head: StreamHead,
    messages: MessageIds,
}

impl Sender {
    fn new() -> Self {
        let (dir, path) = new_outbox();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        let epoch = in_transaction(&conn, |tx| lease::take_over(tx, false)).unwrap();
        let mut head = StreamHead { created: CREATED.into(), ..StreamHead::default() };
        head.store.server_run = Some("first".into());
        let now = time::parse(CREATED).unwrap();
        let sender = Self {
            _dir: dir,
            conn,
            epoch,
            may_refill: true,
            refuses_reads: false,
            now,
            head,
            messages: MessageIds::new(),
        };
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
        self.restart_server();
    }

    fn restart_server(&mut self) {
        if let Some(run) = &mut self.head.store.server_run {
            run.push('+');
        }
    }

    fn delete(&mut self, sequences: RangeInclusive<u64>) {
        self.messages.retain(|seq, _| !sequences.contains(seq));
    }

    fn head(&self) -> StreamHead {
        let first_seq = self.messages.keys().min().copied().unwrap_or(self.head.last_seq + 1);
        let mut head = self.head.clone();
        head.store.gaps = Gaps { first_seq, missing: head.last_seq + 1 - first_seq - self.messages.len() as u64 };
        head.last_stored_at = (!self.messages.is_empty()).then_some(self.now);
        head
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap();
    }

    /// Gives all events one aggregate, and the versions of this expression.
    fn join_aggregates(&self, version: &str) {
        self.run("DROP TRIGGER outboxd_guard_update");
        self.run(&format!("UPDATE outbox_events SET aggregate_id = 'one', aggregate_version = {version}"));
    }

    fn repair(&mut self, rows: &str) {
        self.run(&format!("UPDATE outbox_events SET status = 'pending' WHERE {rows}"));
        self.publish_pending();
    }

    /// Performs at most `steps` effects of a check. `read_head` answers each request for the head.
    fn check_with(
        &self,
        occasion: Occasion,
        steps: usize,
        mut read_head: impl FnMut() -> StreamHead,
    ) -> Option<Result<CheckReport, Obstacle>> {
        let (mut check, mut effect) = LossCheck::start(CheckSettings {
            epoch: self.epoch,
            stream: "EVENTS".into(),
            stream_created: CREATED.into(),
            may_refill: self.may_refill,
            occasion,
            is_tenant: false,
            reported: None,
            latest_ack: None,
        });
        for _ in 0..steps {
            let input = match effect {
                CheckEffect::Read(job) => job.run(&self.conn).unwrap(),
                CheckEffect::Write(job) => in_transaction(&self.conn, |tx| job.run(tx, |_, _| Ok(()))).unwrap(),
                CheckEffect::ReadHead => CheckInput::HeadRead(read_head()),
                CheckEffect::ReadIds(_) if self.refuses_reads => CheckInput::StreamFailed("denied".into()),
                CheckEffect::ReadIds(sequences) => {
                    let read = |seq: u64| Some((seq, self.messages.get(&seq)?.clone()));
                    CheckInput::IdsRead(sequences.into_iter().filter_map(read).collect())
                }
                CheckEffect::Wait(_) => CheckInput::Waited,
                CheckEffect::Finish(result) => return Some(result),
            };
            effect = check.step(input, self.now);
        }
        None
    }

    /// Returns the sequence that a complete check reports.
    fn check(&self) -> Option<u64> {
        let report = self.check_with(Occasion::NewConnection, usize::MAX, || self.head()).unwrap();
        report.unwrap().lost.map(|ack| ack.stream_seq)
    }

    fn recheck(&self) -> Result<(), Obstacle> {
        self.check_with(Occasion::Recheck(None), usize::MAX, || self.head()).unwrap().map(drop)
    }

    /// Returns the rows that retention would delete if they all were old enough.
    fn expired(&self) -> Vec<i64> {
        retention::find_expired(&self.conn, RetentionClass::Published, self.now + DAY, 0, 1_000).unwrap().ids
    }
}

fn events(numbers: RangeInclusive<u64>) -> Vec<String> {
    Vec::from_iter(numbers.map(|n| format!("e{n}")))
}

#[test]
fn hole_is_requeued_with_or_without_a_lost_end() {
    for hole in [21..=40, 21..=60, 1..=60] {
        let mut sender = Sender::new();
        sender.write(60);
        sender.cut_power(hole.clone());
        assert_eq!(sender.check(), None);
        assert_eq!(sender.pending(), events(*hole.start()..=60));
        sender.publish_pending();
        sender.restart_server();
        assert_eq!((sender.check(), sender.pending().len()), (None, 0));
    }
}

#[test]
fn hole_is_found_wherever_the_first_check_is_interrupted() {
    for steps in 0.. {
        let mut sender = Sender::new();
        // The lost end fills two pages.
        sender.write(340);
        sender.cut_power(21..=40);
        let is_finished = sender.check_with(Occasion::NewConnection, steps, || sender.head()).is_some();
        assert_eq!(sender.check(), None, "after {steps} steps");
        assert_eq!(sender.pending().len(), 320, "after {steps} steps");
        if is_finished {
            break;
        }
    }
}

#[test]
fn hole_is_found_below_pages_of_messages_that_have_survived() {
    let mut sender = Sender::new();
    sender.write(900);
    sender.delete(21..=40);
    sender.restart_server();
    assert_eq!(sender.check(), None);
    assert_eq!(sender.pending(), events(21..=40));
}

#[test]
fn hole_that_the_previous_release_has_reported_is_requeued() {
    let mut sender = Sender::new();
    sender.write(10);
    sender.now += DAY;
    sender.write(10);
    sender.delete(3..=3);
    sender.cut_power(16..=20);
    let record = serde_json::json!({
        "created": CREATED, "unconfirmed_until": 0, "lost_ends": [{ "after_seq": 20, "acked_until": sender.now }]
    });
    sender.run(&format!("UPDATE outboxd_meta SET value = '{record}' WHERE key = 'checked_stream'"));
    assert_eq!((sender.check(), sender.pending()), (None, events(16..=20)));
}

#[test]
fn refilled_events_are_provisional_again() {
    let mut sender = Sender::with_hole();
    sender.check();
    sender.publish_pending();
    sender.cut_power(71..=80);
    sender.check();
    assert_eq!(sender.pending(), events(51..=60));
}

#[test]
fn overtaken_events_are_reported_and_kept_until_they_are_repaired() {
    let mut sender = Sender::new();
    sender.write(10);
    sender.join_aggregates("seq");
    sender.delete(4..=5);
    sender.restart_server();
    assert_eq!(sender.check(), Some(5));
    sender.now += 8 * DAY;
    sender.restart_server();
    assert_eq!((sender.recheck(), sender.check()), (Ok(()), Some(5)));
    assert_eq!(sender.expired(), [1, 2, 3, 6, 7, 8, 9, 10]);

    sender.run(r#"UPDATE outbox_events SET payload_json = '{"outboxd":"erased"}' WHERE seq = 5"#);
    assert_eq!(sender.check(), Some(4), "the other event is still missing");
    sender.may_refill = false;
    assert_eq!((sender.check(), sender.expired().len()), (Some(4), 10), "the loss is accepted");
    sender.repair("seq = 4");
    assert_eq!(sender.check(), None);
}

#[test]
fn overtaken_event_stays_reported_after_retention_has_deleted_the_later_ones() {
    let mut sender = Sender::new();
    sender.write(3);
    sender.join_aggregates("seq");
    sender.delete(2..=2);
    sender.restart_server();
    assert_eq!(sender.check(), Some(2));
    sender.run("DELETE FROM outbox_events WHERE seq <> 2");
    assert_eq!((sender.check(), sender.pending().len()), (Some(2), 0));
}

#[test]
fn loss_between_two_acks_is_found_if_the_server_has_restarted_unnoticed() {
    let mut sender = Sender::new();
    sender.head.store.server_run = None;
    sender.write(2);
    sender.write(3);
    sender.delete(3..=5);
    sender.head.last_seq = 2;
    for _ in 0..5 {
        sender.store("foreign".into());
    }
    sender.write(1);
    assert_eq!(sender.recheck(), Err(Obstacle::LossFound));
    assert_eq!((sender.check(), sender.pending()), (None, events(3..=5)));
}

#[test]
fn version_that_was_inserted_first_overtakes_only_if_the_stream_has_it() {
    for (hole, reported, pending) in [(1..=1, Some(1), 0), (1..=2, None, 2)] {
        let mut sender = Sender::new();
        sender.write(2);
        sender.join_aggregates("3 - seq");
        sender.run("UPDATE outbox_events SET stream_seq = 3 - seq");
        sender.messages = MessageIds::from([(1, msg_id("test", "e2")), (2, msg_id("test", "e1"))]);
        sender.delete(hole);
        sender.restart_server();
        assert_eq!((sender.check(), sender.pending().len()), (reported, pending));
    }
}

#[test]
fn event_is_overtaken_across_a_scheduled_version_and_by_a_new_aggregate() {
    let scheduled = "UPDATE outbox_events SET status = 'pending', available_at = '2999-01-01 00:00:00' WHERE seq = 2";
    for (versions, change) in [("seq", scheduled), ("CASE seq WHEN 1 THEN 5 ELSE seq - 1 END", "")] {
        for (hole, reported) in [(1..=1, Some(1)), (1..=3, None)] {
            let mut sender = Sender::new();
            sender.write(3);
            sender.join_aggregates(versions);
            sender.run(change);
            sender.delete(hole);
            sender.restart_server();
            assert_eq!(sender.check(), reported, "{versions}");
            assert_eq!(sender.pending().contains(&"e1".into()), reported.is_none(), "{versions}");
        }
    }
}

#[test]
fn event_that_has_returned_without_a_refill_is_reported_again_in_a_hole() {
    let mut sender = Sender::new();
    sender.may_refill = false;
    sender.write(2);
    let store = (sender.head.clone(), sender.messages.clone());
    sender.delete(2..=2);
    sender.head.last_seq = 1;
    sender.restart_server();
    assert_eq!(sender.check(), Some(2));
    (sender.head, sender.messages) = store;
    assert_eq!(sender.check(), None);
    sender.cut_power(2..=2);
    assert_eq!(sender.check(), Some(2));
}

#[test]
fn lower_version_that_was_inserted_later_overtakes_nothing() {
    let mut sender = Sender::new();
    sender.write(2);
    sender.join_aggregates("3 - seq");
    sender.run("UPDATE outbox_events SET stream_seq = 3 - seq");
    sender.messages = MessageIds::from([(1, msg_id("test", "e2"))]);
    sender.restart_server();
    assert_eq!((sender.check(), sender.pending()), (None, events(1..=1)));
}

#[test]
fn retention_waits_for_the_confirmation_unless_none_can_come() {
    type Change = fn(&mut Sender);
    let cases: [(&str, Change); 5] = [
        ("confirmed", |sender| sender.now += SYNC_TIME),
        ("work queue", |sender| sender.head.is_queue = true),
        ("reads are refused", |sender| sender.refuses_reads = true),
        ("reads are refused, and a message was deleted", |sender| {
            sender.refuses_reads = true;
            sender.delete(2..=2);
        }),
        ("no stream", |sender| sender.run("INSERT INTO outboxd_meta VALUES ('webhooks_only', '')")),
    ];
    for (name, change) in cases {
        let mut sender = Sender::new();
        sender.write(3);
        assert!(sender.expired().is_empty(), "{name}");
        sender.now += SYNC_TIME - 1;
        sender.check();
        assert!(sender.expired().is_empty(), "{name}");
        change(&mut sender);
        sender.check();
        assert_eq!(sender.expired(), [1, 2, 3], "{name}");
    }
}

#[test]
fn short_retention_wins_over_a_provisional_ack() {
    let mut sender = Sender::new();
    sender.write(3);
    let a_second_ago = "SELECT CAST(unixepoch('subsec') * 1000 AS INTEGER) - 1000";
    let before = sender.conn.query_row(a_second_ago, [], |row| row.get(0)).unwrap();
    assert_eq!(retention::find_expired(&sender.conn, RetentionClass::Published, before, 0, 9).unwrap().ids, [1, 2, 3]);
}

#[test]
fn empty_sequences_with_another_explanation_are_not_requeued() {
    type Change = fn(&mut Sender);
    let cases: [(&str, Change); 10] = [
        ("deleted, and seen before the restart", |sender| {
            sender.delete(58..=60);
            sender.delete(30..=30);
            assert_eq!(sender.recheck(), Ok(()));
        }),
        ("purged, and seen before the restart", |sender| {
            sender.delete(1..=60);
            assert_eq!(sender.recheck(), Ok(()));
        }),
        ("confirmed", |sender| {
            sender.now += SYNC_TIME;
            assert_eq!(sender.recheck(), Ok(()));
            sender.delete(21..=60);
        }),
        ("from before an upgrade", |sender| {
            let mut checked = CHECKED_STREAM.get(&sender.conn).unwrap().unwrap();
            checked.provisional = None;
            in_transaction(&sender.conn, |tx| checked.write(tx)).unwrap();
            sender.delete(21..=60);
        }),
        ("purged together with confirmed messages, behind a leaf node", |sender| {
            sender.head.store.server_run = None;
            sender.now += SYNC_TIME;
            sender.check();
            sender.write(5);
            sender.delete(1..=65);
            assert_eq!(sender.recheck(), Ok(()));
        }),
        ("consumed", |sender| {
            sender.head.is_queue = true;
            sender.delete(21..=60);
        }),
        ("displaced", |sender| {
            sender.head.displaces_messages = true;
            sender.delete(21..=40);
        }),
        ("discarded by a limit", |sender| {
            sender.head.discards_oldest = true;
            sender.delete(1..=40);
        }),
        ("expired", |sender| {
            sender.head.max_age = DAY;
            sender.now += DAY - 1_000;
            sender.delete(1..=60);
        }),
        ("erased", |sender| {
            sender.run(r#"UPDATE outbox_events SET payload_json = '{"outboxd":"erased"}' WHERE seq > 20"#);
            sender.delete(21..=60);
        }),
    ];
    for (name, change) in cases {
        let mut sender = Sender::new();
        sender.write(60);
        change(&mut sender);
        sender.restart_server();
        assert_eq!((sender.check(), sender.pending().len()), (None, 0), "{name}");
    }
}

#[test]
fn hole_is_requeued_in_a_stream_with_limits() {
    let mut sender = Sender::new();
    sender.head.discards_oldest = true;
    sender.head.max_age = DAY;
    sender.write(60);
    sender.delete(1..=10);
    sender.cut_power(41..=60);
    sender.check();
    assert_eq!(sender.pending(), events(41..=60));
}

#[test]
fn message_that_a_limit_removes_during_the_check_is_no_hole() {
    let mut sender = Sender::new();
    sender.head.discards_oldest = true;
    sender.write(60);
    sender.delete(1..=10);
    sender.cut_power(60..=60);
    let mut earlier_head = Some(sender.head());
    sender.delete(11..=20);
    sender.check_with(Occasion::NewConnection, usize::MAX, || earlier_head.take().unwrap_or_else(|| sender.head()));
    assert_eq!(sender.pending(), ["e60"]);
}

#[test]
fn message_that_only_a_replica_lacks_is_no_hole() {
    let mut sender = Sender::new();
    sender.write(3);
    sender.restart_server();
    let leaders_head = sender.head();
    sender.delete(3..=3);
    sender.check_with(Occasion::NewConnection, usize::MAX, || leaders_head.clone());
    assert!(sender.pending().is_empty());
}

#[test]
fn server_decides_once_if_its_restart_cannot_be_ruled_out() {
    let mut sender = Sender::new();
    sender.head.store.server_run = None;
    sender.write(3);
    sender.delete(3..=3);
    assert_eq!(sender.recheck(), Err(Obstacle::LossFound));
    assert!(sender.pending().is_empty(), "a recheck requeues nothing");
    sender.check();
    assert_eq!(sender.pending(), ["e3"]);
    // The server acknowledges a duplicate of the deleted message.
    let now = time::format_stored(sender.now + 1);
    sender.run(&format!(
        "UPDATE outbox_events SET status = 'published', stream = 'EVENTS', stream_seq = 3, published_at = '{now}' WHERE seq = 3"
    ));
    assert_eq!((sender.recheck(), sender.check(), sender.pending().len()), (Ok(()), None, 0));
}
