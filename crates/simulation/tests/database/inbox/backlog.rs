//! What waiting events cost, in steps of SQLite and in bytes, and when they proceed. A real consumer runs the jobs.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use rusqlite::trace::{TraceEvent, TraceEventCodes};

use super::*;
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_inbox::consumer::{ConsumerEffect, ConsumerEnv, ConsumerInput, ConsumerStateMachine};

const LOG: &str = "INSERT INTO log VALUES (:event_id)";
/// Fails for a version of 100 or more.
const STOCK: &str = "INSERT INTO stock VALUES (:event_id, :aggregate_version)";

struct Rig {
    db: Fixture,
    machine: ConsumerStateMachine<()>,
    wake_at: Option<Duration>,
    last: ApplyResult,
    next_seq: u64,
}

impl Rig {
    fn start(db: Fixture) -> Self {
        db.conn.execute_batch("PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 0").unwrap();
        let machine = ConsumerStateMachine::default();
        let mut rig = Self { db, machine, wake_at: None, last: ApplyResult::default(), next_seq: 1 };
        rig.step(ConsumerInput::Start);
        rig
    }

    /// Starts an inbox whose failed events hold their aggregates at once.
    fn holding() -> Self {
        let settings = inbox_settings(&[("*", sql(STOCK))]);
        Self::start(Fixture::new(InboxSettings {
            on_failed: OnFailedPolicy::Auto,
            retry: HandlerRetryPolicy::new(1),
            ..settings
        }))
    }

    fn monotonic(&self) -> Duration {
        Duration::from_millis((self.db.now - NOW).unsigned_abs())
    }

    /// Handles an input, and runs the jobs that follow without a delay.
    fn step(&mut self, input: ConsumerInput<()>) {
        let environment = ConsumerEnv { now: self.db.now, monotonic: self.monotonic(), has_http_handler: false };
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            for effect in self.machine.step(input, environment) {
                match effect {
                    ConsumerEffect::Write(job) => {
                        let tx = self.db.conn.transaction().unwrap();
                        let result = job.run(&tx, &self.db.inbox, self.db.now, BUDGET).unwrap();
                        tx.commit().unwrap();
                        inputs.push_back(ConsumerInput::Written(Ok(result)));
                    }
                    ConsumerEffect::WakeAt(at) => self.wake_at = Some(at),
                    ConsumerEffect::Committed { result, .. } => self.last = *result,
                    _ => {}
                }
            }
        }
    }

    fn pass(&mut self, time: Duration) {
        let end = self.monotonic() + time;
        while let Some(at) = self.wake_at.take_if(|at| *at <= end) {
            self.db.now = self.db.now.max(NOW + at.as_micros().div_ceil(1_000) as Millis);
            self.step(ConsumerInput::Tick);
        }
        self.db.now = NOW + end.as_millis() as Millis;
    }

    /// Delivers one event of this version for each aggregate.
    fn receive(&mut self, aggregates: Range<u64>, version: i64) {
        let mut messages = Vec::new();
        for aggregate in aggregates {
            messages.push(event(self.next_seq, &aggregate.to_string(), version));
            self.next_seq += 1;
        }
        let batch = self.db.batch(messages);
        self.step(ConsumerInput::Batch(batch, ()));
    }

    fn operate<T>(&mut self, command: impl FnOnce(&Transaction<'_>, &Inboxes, Millis) -> Result<T>) {
        let inbox = Inbox::new(self.db.inbox.settings.clone(), &Handlers::new(), &TableCopier);
        let tx = self.db.conn.transaction().unwrap();
        command(&tx, &Inboxes(vec![Arc::new(inbox)]), self.db.now).unwrap();
        tx.commit().unwrap();
        self.step(ConsumerInput::WaitingChanged);
    }

    /// Counts the instructions of SQLite's virtual machine. A handler would remove a progress handler, so this reads the
    /// counter of each statement.
    fn steps(&mut self, work: impl FnOnce(&mut Self)) -> u64 {
        use rusqlite::trace::{TraceEvent, TraceEventCodes};
        thread_local!(static STEPS: AtomicU64 = const { AtomicU64::new(0) });
        fn count(event: TraceEvent<'_>) {
            let steps = |statement: &rusqlite::trace::StmtRef<'_>| {
                u64::from(statement.get_status(rusqlite::StatementStatus::VmStep).unsigned_abs())
            };
            match event {
                TraceEvent::Stmt(statement, sql) if !sql.starts_with("--") => {
                    STEPS.with(|total| total.fetch_sub(steps(&statement), Ordering::Relaxed));
                }
                TraceEvent::Profile(statement, _) => {
                    STEPS.with(|total| total.fetch_add(steps(&statement), Ordering::Relaxed));
                }
                _ => {}
            }
        }
        let events = TraceEventCodes::SQLITE_TRACE_STMT | TraceEventCodes::SQLITE_TRACE_PROFILE;
        self.db.conn.trace_v2(events, Some(count));
        work(self);
        self.db.conn.trace_v2(events, None);
        STEPS.with(|total| total.swap(0, Ordering::Relaxed))
    }

    fn wal_bytes(&self) -> u64 {
        std::fs::metadata(format!("{}-wal", self.db.conn.path().unwrap())).unwrap().len()
    }

    /// Checks the summary of the last commit against the table.
    fn assert_exact(&self) {
        let stored = self.db.text("SELECT count(*) || ' ' || coalesce(sum(bytes), 0) FROM outboxd_inbox_waiting");
        assert_eq!(format!("{} {}", self.last.waiting.events, self.last.waiting.bytes), stored);
    }
}

/// Checks that `cost` is about the same with few and with many waiting events.
fn assert_flat(cost: impl Fn(u64) -> u64) {
    let few = cost(30);
    let many = cost(1_500);
    assert!(few > 0 && 2 * many <= 3 * few, "{few} steps with 30 waiting events, and {many} with 1,500");
}

#[test]
fn event_costs_the_same_however_many_wait_for_http_delivery() {
    assert_flat(|waiting| {
        let mut rig = Rig::start(Fixture::posting(false));
        rig.receive(0..waiting, 1);
        rig.pass(RECHECK_INTERVAL);
        rig.receive(9_000..9_001, 1);
        rig.steps(|rig| {
            for aggregate in 10_000..10_020 {
                rig.receive(aggregate..aggregate + 1, 1);
                let [id] = rig.last.waiting_changes.ready_for_delivery[..] else { panic!("one row is new") };
                let event = Some(Fingerprint::new("plant", &format!("e-{aggregate}-1")));
                rig.step(ConsumerInput::Delivered(CompletedDelivery { id, event, outcome: DeliveryOutcome::Accepted }));
                assert_eq!(rig.last.waiting.events, waiting + 1);
            }
        })
    });
}

#[test]
fn retry_and_discard_cost_the_same_however_many_dead_letters_hold() {
    assert_flat(|letters| {
        let mut rig = Rig::holding();
        rig.receive(0..letters, 100);
        rig.receive(0..letters, 101);
        rig.db.conn.execute_batch("DROP TABLE stock; CREATE TABLE stock (id, n)").unwrap();
        rig.pass(3 * RECHECK_INTERVAL);
        rig.step(ConsumerInput::WaitingChanged);
        let steps = rig.steps(|rig| {
            for id in 1..=10 {
                rig.operate(|tx, inboxes, now| dead_letters::retry(tx, inboxes, id, now));
                let behind = WaitingId(2 * letters as i64 - id);
                rig.operate(|tx, inboxes, now| {
                    commands::waiting::discard(tx, inboxes, &TableCopier, &mut Default::default(), behind, now)
                });
            }
        });
        rig.pass(2 * RECHECK_INTERVAL);
        assert_eq!(rig.db.int("SELECT count(*) FROM stock"), 20);
        rig.assert_exact();
        steps
    });
}

#[test]
fn dead_letter_that_is_deleted_with_sql_releases_its_aggregate_beside_many_others() {
    let mut rig = Rig::holding();
    rig.receive(0..1_000, 100);
    rig.receive(7..8, 1);
    assert!(rig.last.waiting.reason().contains("CHECK constraint failed"));
    rig.pass(RECHECK_INTERVAL);
    rig.db.conn.execute_batch("DELETE FROM inbox_events WHERE aggregate_id = '7'").unwrap();
    rig.pass(RECHECK_INTERVAL);
    assert_eq!(rig.db.text("SELECT id FROM stock"), "e-7-1");
    rig.assert_exact();
}

#[test]
fn limit_is_exact_although_the_count_is_derived() {
    const FILL: &str =
        "INSERT INTO outboxd_inbox_waiting (inbox, failures, reason, stream, stream_seq, subject, payload,
        bytes) VALUES ('', 0, '', 'EVENTS', 0, 's', x'', ?1)";
    let mut rig = Rig::start(Fixture::posting(false));
    rig.receive(0..100, 1);
    let room = limits::INBOX_WAITING_BYTES - rig.last.waiting.bytes;
    let fill = |rig: &Rig| rig.db.conn.execute(FILL, [room as i64 - 1_000]).unwrap();
    fill(&rig);
    rig.receive(100..101, 1);
    rig.assert_exact();
    assert!(!rig.last.waiting.is_recounted && !rig.machine.is_full());

    rig.db.conn.execute_batch("DELETE FROM outboxd_inbox_waiting WHERE stream_seq = 0").unwrap();
    rig.receive(101..110, 1);
    rig.assert_exact();
    assert!(!rig.machine.is_full(), "the derived count has reached the limit, but the table has not");

    fill(&rig);
    rig.receive(110..111, 1);
    assert!(rig.machine.is_full());
}

#[test]
fn blocked_events_write_nothing_until_the_schema_changes() {
    let db = Fixture::new(inbox_settings(&[("*", sql(LOG))]));
    // A database with captures marks each of the inbox's transactions.
    db.conn.execute_batch("INSERT INTO outboxd_captures (table_name, spec) VALUES ('stock', '{}')").unwrap();
    let mut rig = Rig::start(db);
    rig.receive(0..600, 1);
    rig.receive(0..600, 2);
    let before = rig.wal_bytes();
    rig.pass(Duration::from_secs(3_600));
    assert_eq!(rig.wal_bytes(), before);
    assert_eq!(rig.last.waiting.reason(), "no such table: log");

    rig.db.conn.execute_batch("CREATE TABLE unrelated (a)").unwrap();
    let rows = "SELECT group_concat(id || retry_at || reason) FROM outboxd_inbox_waiting";
    let before = rig.db.text(rows);
    rig.pass(3 * RECHECK_INTERVAL);
    assert_eq!(rig.db.text(rows), before);

    rig.db.conn.execute_batch("CREATE TABLE log (id)").unwrap();
    rig.pass(2 * RECHECK_INTERVAL);
    assert_eq!(rig.db.int("SELECT count(*) FROM log"), 1_200);
    assert_eq!(rig.db.text("SELECT group_concat(id) FROM log WHERE rowid <= 3"), "e-0-1,e-0-2,e-1-1");
    rig.assert_exact();
}

#[test]
fn blocked_events_proceed_after_a_reload_a_start_or_a_command() {
    let inputs = [ConsumerInput::Reconfigured, ConsumerInput::Start, ConsumerInput::WaitingChanged];
    for input in inputs {
        let mut rig = Rig::start(Fixture::new(inbox_settings(&[("*", sql(LOG))])));
        rig.receive(0..300, 1);
        rig.pass(3 * RECHECK_INTERVAL);
        rig.db.inbox = Inbox::new(inbox_settings(&[("*", sql(STOCK))]), &Handlers::new(), &TableCopier);
        rig.step(input);
        rig.pass(Duration::from_millis(100));
        assert_eq!(rig.db.int("SELECT count(*) FROM stock"), 300);
    }
}

#[test]
fn blocked_event_proceeds_at_last_if_its_obstacle_is_not_in_the_schema() {
    let mut rig = Rig::start(Fixture::new(inbox_settings(&[("*", sql(LOG))])));
    rig.receive(0..1, 1);
    rig.db.conn.execute_batch("CREATE TEMP TABLE log (id)").unwrap();
    rig.pass(MAX_RETRY_DELAY);
    assert_eq!(rig.db.int("SELECT count(*) FROM log"), 1);
}

#[test]
fn failed_event_keeps_its_timer_beside_blocked_ones() {
    let mut rig = Rig::start(Fixture::new(inbox_settings(&[("*", sql(STOCK))])));
    rig.receive(0..1, 100);
    rig.db.inbox = Inbox::new(inbox_settings(&[("*", sql(LOG))]), &Handlers::new(), &TableCopier);
    rig.receive(1..50, 1);
    rig.db.inbox = Inbox::new(inbox_settings(&[("*", sql(STOCK))]), &Handlers::new(), &TableCopier);
    rig.pass(2 * RECHECK_INTERVAL);
    assert_eq!(rig.db.int("SELECT count(*) FROM inbox_events WHERE state = 'dead'"), 1);
    assert_eq!(rig.last.waiting.events, 49);
}

#[test]
fn dedupe_record_is_written_outside_the_savepoint() {
    static SAVEPOINTS: AtomicU64 = AtomicU64::new(0);
    let count = |event: TraceEvent<'_>| {
        if matches!(event, TraceEvent::Stmt(_, sql) if sql.starts_with("SAVEPOINT")) {
            SAVEPOINTS.fetch_add(1, Ordering::Relaxed);
        }
    };
    let mut db = Fixture::new(inbox_settings(&[("*", sql(STOCK))]));
    db.conn.trace_v2(TraceEventCodes::SQLITE_TRACE_STMT, Some(count));
    assert_eq!(db.apply(vec![event(1, "a", 1), event(2, "a", 1)]), [Disposition::Applied, Disposition::Duplicate]);
    assert_eq!(SAVEPOINTS.load(Ordering::Relaxed), 1, "the duplicate is found before a savepoint is created");
}
