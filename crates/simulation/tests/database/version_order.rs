//! Transactions that insert the versions of an aggregate out of order. Each test runs the state machines of the stream
//! and of a webhook against a real database, and expects the same from both.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use outboxd_admin::maintenance::check;
use outboxd_admin::reports::statistics;
use outboxd_event::jetstream::types::{DuplicateStatus, ErrorClass, PublishCompletion, PublishRequest, PublishResult};
use outboxd_event::{Millis, limits, time};
use outboxd_relay::publisher::settings::{Partitioning, RelaySettings};
use outboxd_relay::publisher::state_machine::{PublisherEffect, PublisherEnv, PublisherInput, PublisherStateMachine};
use outboxd_relay::webhook::request::RequestBuilder;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::state_machine::{Assignment, WebhookEffect, WebhookEnv, WebhookInput, WebhookStateMachine};
use outboxd_relay::webhook::types::PostResult;
use outboxd_relay::webhook::{self, store};
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{self, Epoch, Fenced};
use outboxd_store::outbox::replay::{self, ReplaySettings};
use outboxd_store::outbox::version_order::OrderCheck;
use outboxd_store::outbox::{operations, rows};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use rusqlite::Connection;

use crate::publisher::{rules, up};
use crate::support::{ids, in_transaction, new_outbox, sized};

const START: Millis = 1_800_000_000_000;
const HOUR: Millis = 3_600_000;

/// A run ends when nothing has been sent for this long, which is more than any backoff.
const QUIET: Millis = 20_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Destination {
    Stream,
    Webhook,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rejection {
    Once,
    Always,
}

struct Sender {
    destination: Destination,
    conn: Connection,
    now: Millis,
    block_on_failure: bool,
    filter: Option<String>,
    rejections: BTreeMap<String, Rejection>,
    /// The IDs of the accepted events. An ID is the letter of the aggregate, followed by the version.
    accepted: Vec<String>,
    last_request: Millis,
    /// The daemon stops once this many events are accepted.
    stop_at: usize,
    _dir: tempfile::TempDir,
}

fn for_both(test: impl Fn(&mut Sender)) {
    for destination in [Destination::Stream, Destination::Webhook] {
        println!("{destination:?}");
        test(&mut Sender::new(destination));
    }
}

impl Sender {
    fn new(destination: Destination) -> Self {
        let (dir, path) = new_outbox();
        let conn = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        conn.execute_batch("PRAGMA synchronous = OFF").unwrap();
        let sender = Self {
            destination,
            conn,
            now: START,
            block_on_failure: true,
            filter: None,
            rejections: BTreeMap::new(),
            accepted: Vec::new(),
            last_request: START,
            stop_at: usize::MAX,
            _dir: dir,
        };
        if destination == Destination::Webhook {
            in_transaction(&sender.conn, |tx| store::register(tx, &[sender.webhook()], false)).unwrap();
        }
        sender
    }

    fn webhook(&self) -> Arc<WebhookSettings> {
        Arc::new(WebhookSettings {
            filter: self.filter.clone(),
            concurrency: 4,
            retry_schedule: vec![Duration::from_secs(1)],
            block_on_failure: self.block_on_failure,
            ..WebhookSettings::new("mail")
        })
    }

    /// Inserts events in one transaction. An ID that ends with `+` is scheduled for an hour later.
    fn commit(&self, ids: &str) {
        const SQL: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
                event_type, schema_version, payload_json, created_at, available_at)
            VALUES (?1, 'order', rtrim(?1, '0123456789'),
                CAST(substr(?1, length(rtrim(?1, '0123456789')) + 1) AS INTEGER), 'order.changed', 1, '{}', ?2, ?3)";
        let tx = self.conn.unchecked_transaction().unwrap();
        for id in ids.split(' ') {
            let due = if id.ends_with('+') { self.now + HOUR } else { self.now };
            let values = (id.trim_end_matches('+'), time::format_stored(self.now), time::format_stored(due));
            tx.prepare_cached(SQL).unwrap().execute(values).unwrap();
        }
        tx.commit().unwrap();
    }

    fn reject(&mut self, id: &str, rejection: Rejection) {
        self.rejections.insert(id.into(), rejection);
    }

    fn receive(&mut self, id: &str) -> Option<Rejection> {
        self.last_request = self.now;
        let rejection = self.rejections.get(id).copied();
        match rejection {
            None => self.accepted.push(id.into()),
            Some(Rejection::Once) => _ = self.rejections.remove(id),
            Some(Rejection::Always) => {}
        }
        rejection
    }

    fn retry(&mut self, id: &str) {
        self.rejections.remove(id);
        let result = in_transaction(&self.conn, |tx| match self.destination {
            Destination::Stream => operations::retry(tx, "ann", &ids(&[id])),
            Destination::Webhook => webhook::operations::retry(tx, "ann", None, &ids(&[id]), self.now),
        });
        assert_eq!(result.unwrap().done, [id]);
    }

    fn replay(&self, events: &[&str]) {
        let settings = ReplaySettings { new_id: true, window: 0, now: self.now };
        let result = in_transaction(&self.conn, |tx| match self.destination {
            Destination::Stream => replay::replay(tx, "ann", &ids(events), settings),
            Destination::Webhook => webhook::operations::replay(tx, "ann", None, &ids(events), self.now),
        });
        assert_eq!(result.unwrap().done, events);
    }

    /// Starts a daemon, runs it until it has nothing to do, and returns the events that were accepted meanwhile.
    fn run(&mut self) -> String {
        self.last_request = self.now;
        let epoch = in_transaction(&self.conn, |tx| {
            rows::clear_modified(tx, i64::MAX)?;
            lease::take_over(tx, false)
        });
        match self.destination {
            Destination::Stream => self.run_publisher(epoch.unwrap()),
            Destination::Webhook => self.run_webhook(epoch.unwrap()),
        }
        std::mem::take(&mut self.accepted).join(" ")
    }

    /// Moves the clock to the next tick. Returns false if the run is over.
    fn wait(&mut self, wake_at: Option<Millis>) -> bool {
        let Some(at) = wake_at.filter(|at| *at < self.last_request + QUIET) else { return false };
        self.now = at.max(self.now + 1);
        true
    }

    fn run_publisher(&mut self, epoch: Epoch) {
        let settings = RelaySettings { block_on_failure: self.block_on_failure, ..RelaySettings::clone(&rules()) };
        let partitioning = Partitioning { publishers: 1, batches_per_fetch: 1 };
        let generation = OutboxGeneration::read(&self.conn).unwrap();
        let mut machine = PublisherStateMachine::new(0, partitioning, epoch, generation, settings.into(), false);
        let link = up(1);
        let mut inputs = VecDeque::from([PublisherInput::Wake]);
        let mut wake_at = None;
        let mut effects = Vec::new();
        while !inputs.is_empty() || self.wait(wake_at.take()) {
            let env = PublisherEnv {
                now: self.now,
                monotonic: self.now,
                connection: &link,
                last_ack: self.now,
                max_rows_per_write: None,
                tracing_enabled: false,
            };
            machine.step(inputs.pop_front().unwrap_or(PublisherInput::Tick), &env, &mut || 0.5, &mut effects);
            for effect in effects.drain(..) {
                if let PublisherEffect::WakeAt(at) = effect {
                    wake_at = Some(wake_at.map_or(at, |earlier: Millis| earlier.min(at)));
                }
                let accepted = self.accepted.len();
                inputs.extend(self.perform(effect));
                if (accepted + 1..=self.accepted.len()).contains(&self.stop_at) {
                    inputs.push_front(PublisherInput::Drain);
                }
            }
        }
    }

    fn perform(&mut self, effect: PublisherEffect) -> Option<PublisherInput> {
        let conn = &self.conn;
        Some(match effect {
            PublisherEffect::Read(job) => PublisherInput::RowsRead(in_transaction(conn, |tx| job.run(tx))),
            PublisherEffect::ReadAndLease(job) => {
                PublisherInput::RowsReadAndLeased(in_transaction(conn, |tx| job.run(tx)))
            }
            PublisherEffect::ReadUnderOpenLease(job) => PublisherInput::RowsReadAndLeased(job.run(conn)),
            PublisherEffect::Lease(job) => PublisherInput::Leased(in_transaction(conn, |tx| job.run(tx))),
            PublisherEffect::Renew(job) => PublisherInput::Renewed(in_transaction(conn, |tx| job.run(tx))),
            PublisherEffect::Release(job) => PublisherInput::Released(in_transaction(conn, |tx| job.run(tx))),
            PublisherEffect::RecordResults(job) => {
                PublisherInput::ResultsRecorded(in_transaction(conn, |tx| job.run(tx)))
            }
            PublisherEffect::Publish { requests, .. } => {
                PublisherInput::PublishCompleted(requests.iter().map(|request| self.publish(request)).collect())
            }
            _ => return None,
        })
    }

    fn publish(&mut self, request: &PublishRequest) -> PublishCompletion {
        let id = request.messages[0].head.msg_id().split(':').nth(1).unwrap();
        let rejected = |class| PublishResult::Rejected { class, code: 400, detail: "refused".into() };
        let result = match self.receive(id) {
            None => PublishResult::Stored { stream_seq: self.accepted.len() as u64, duplicate: DuplicateStatus::New },
            Some(Rejection::Once) => rejected(ErrorClass::Other),
            Some(Rejection::Always) => rejected(ErrorClass::Event),
        };
        PublishCompletion { request_id: request.request_id, result, stream: "EVENTS".into() }
    }

    fn run_webhook(&mut self, epoch: Epoch) {
        let settings = self.webhook();
        let builder = RequestBuilder::new(settings.clone(), "test");
        let generation = OutboxGeneration::read(&self.conn).unwrap();
        let mut machine = WebhookStateMachine::new(Assignment { settings, epoch, generation, may_overlap: false });
        let mut inputs = VecDeque::from([WebhookInput::Tick]);
        let mut wake_at = None;
        let mut effects = Vec::new();
        while !inputs.is_empty() || self.wait(wake_at.take()) {
            let env = WebhookEnv { now: self.now, monotonic: self.now };
            machine.step(inputs.pop_front().unwrap_or(WebhookInput::Tick), env, &mut || 0.5, &mut effects);
            for effect in effects.drain(..) {
                match effect {
                    WebhookEffect::Read(job) => {
                        let Fenced::Applied(output) = job.run(&self.conn).unwrap() else { panic!("fenced") };
                        let output = output.prepare(|event| builder.prepare(event), || true);
                        inputs.push_back(WebhookInput::Read(Ok(Fenced::Applied(output))));
                    }
                    WebhookEffect::Write(job) => {
                        let output = in_transaction(&self.conn, |tx| job.run(tx)).unwrap();
                        inputs.push_back(WebhookInput::Written(Ok(output)));
                    }
                    WebhookEffect::Post(seq, request) => {
                        let status = if self.receive(&request.events[0].id).is_some() { 422 } else { 200 };
                        let response = PostResult::Response { status, retry_after: None, detail: String::new() };
                        inputs.extend((self.accepted.len() == self.stop_at).then_some(WebhookInput::Drain));
                        inputs.push_back(WebhookInput::Posted(seq, response));
                    }
                    WebhookEffect::WakeAt(at) => wake_at = Some(wake_at.map_or(at, |earlier: Millis| earlier.min(at))),
                    WebhookEffect::Report(_) | WebhookEffect::Drained | WebhookEffect::Fenced(_) => {}
                }
            }
        }
    }
}

/// Returns the IDs of these versions of the aggregate `a`.
fn versions(versions: impl IntoIterator<Item = usize>) -> String {
    Vec::from_iter(versions.into_iter().map(|version| format!("a{version}"))).join(" ")
}

/// Returns the first event of each of `count` other aggregates.
fn others(count: usize) -> String {
    Vec::from_iter((0..count).map(|number| format!("o{number}v1"))).join(" ")
}

fn without_others(ids: &str) -> String {
    Vec::from_iter(ids.split(' ').filter(|id| id.starts_with('a'))).join(" ")
}

#[test]
fn every_order_of_four_versions_is_sorted() {
    for_both(|sender| {
        let digits = |number: usize| [number % 4, number / 4 % 4, number / 16 % 4, number / 64];
        let orders = (0..256).map(digits).filter(|order| (0..4).all(|digit| order.contains(&digit)));
        for (order, first) in orders.zip((1..).step_by(4)) {
            sender.commit(&versions(order.map(|offset| first + offset)));
            assert_eq!(sender.run(), versions(first..first + 4), "{order:?}");
        }
    });
}

#[test]
fn predecessor_beyond_the_read_is_found() {
    for_both(|sender| {
        let between = others(2 * limits::WEBHOOK_READ_AHEAD);
        sender.commit(&format!("a3 {between} a4 a1 a2 a5"));
        assert_eq!(without_others(&sender.run()), "a1 a2 a3 a4 a5");
    });
}

#[test]
fn large_transaction_is_sorted_across_restarts() {
    // 7,919 is a prime, so its multiples visit every version.
    let orders: [fn(usize, usize) -> usize; 2] = [|n, count| count - n, |n, count| n * 7_919 % count + 1];
    for order in orders {
        for_both(|sender| {
            let count = match sender.destination {
                Destination::Stream => sized(500, limits::AGGREGATE_QUEUE_LEN + 500),
                Destination::Webhook => sized(300, limits::WEBHOOK_READ_AHEAD + 300),
            };
            sender.commit(&versions((0..count).map(|n| order(n, count))));
            sender.stop_at = 40;
            let first = sender.run();
            assert!(first.split(' ').count() < count, "the daemon has stopped");
            sender.stop_at = usize::MAX;
            assert!(format!("{first} {}", sender.run()) == versions(1..=count));
        });
    }
}

#[test]
fn recreated_aggregate_keeps_its_commit_order() {
    for_both(|sender| {
        sender.commit("a5");
        sender.commit("a1 a2");
        assert_eq!(sender.run(), "a5 a1 a2");

        // The new aggregate reaches the version below that of the deletion, which is still pending.
        sender.commit("b3");
        sender.commit("b1");
        sender.now += 2_000;
        sender.commit("b2");
        assert_eq!(sender.run(), "b3 b1 b2");
    });
}

#[test]
fn scheduled_event_neither_delays_nor_separates_the_others() {
    for_both(|sender| {
        sender.commit("a2 a1+");
        assert_eq!(sender.run(), "a2");
        sender.now += HOUR;
        assert_eq!(sender.run(), "a1");

        sender.commit("b2+ b3 b1");
        assert_eq!(sender.run(), "b1 b3");
        sender.now += HOUR;
        assert_eq!(sender.run(), "b2");
    });
}

#[test]
fn predecessor_in_backoff_delays_higher_versions() {
    for_both(|sender| {
        sender.reject("a1", Rejection::Once);
        sender.reject("a2", Rejection::Once);
        sender.commit("a3 a2 a4 a1");
        assert_eq!(sender.run(), "a1 a2 a3 a4");
    });
}

#[test]
fn failed_predecessor_blocks_until_it_is_retried() {
    for_both(|sender| {
        sender.reject("a2", Rejection::Always);
        sender.commit(&format!("{} {} a2 a1", versions(3..=20), others(100)));
        assert_eq!(without_others(&sender.run()), "a1");
        assert_eq!(sender.run(), "", "a restart changes nothing");
        let findings = check::run_checks(&sender.conn, None).unwrap();
        assert!(findings.iter().all(|finding| finding.check != "webhook queues" || finding.level == check::Level::Ok));
        let counts = statistics::counts(&sender.conn, sender.now).unwrap();
        let (held, age) = match counts.webhooks.first().map(|webhook| &webhook.backlog) {
            Some(backlog) => (backlog.held_aggregates, backlog.oldest_pending_age_seconds),
            None => (counts.outbox.held_aggregates, counts.outbox.oldest_pending_age_seconds),
        };
        assert_eq!((held, age), (1, 0.0), "the events are reported as blocked, and not as late");
        sender.retry("a2");
        assert_eq!(sender.run(), versions(2..=20));
    });
}

#[test]
fn failed_predecessor_is_overtaken_if_failures_are_skipped() {
    for_both(|sender| {
        sender.block_on_failure = false;
        sender.reject("a2", Rejection::Always);
        sender.commit("a4 a3 a2 a1");
        assert_eq!(sender.run(), "a1 a3 a4");
        sender.retry("a2");
        assert_eq!(sender.run(), "a2");
    });
}

#[test]
fn replay_keeps_the_order_of_versions() {
    for_both(|sender| {
        sender.commit("a2 a3 a1");
        assert_eq!(sender.run(), "a1 a2 a3");
        sender.replay(&["a2", "a3", "a1"]);
        assert_eq!(sender.run(), "a1 a2 a3");
        sender.replay(&["a3", "a1"]);
        assert_eq!(sender.run(), "a1 a3");
    });
}

#[test]
fn filtered_versions_neither_delay_nor_separate_the_others() {
    let mut sender = Sender::new(Destination::Webhook);
    sender.filter = Some(":aggregate_version IN (1, 30)".into());
    sender.commit(&format!("{} a1", versions(2..=30)));
    assert_eq!(sender.run(), "a1 a30");

    // The predecessor is far ahead, and never gets a delivery row.
    let between = Vec::from_iter((31..2_000).map(|version| format!("c{version}"))).join(" ");
    sender.commit(&format!("b30 {between} b29"));
    assert_eq!(sender.run(), "b30");
}

#[test]
fn webhook_stops_waiting_for_a_deleted_predecessor() {
    let mut sender = Sender::new(Destination::Webhook);
    sender.commit(&format!("a2 {} a1", others(3 * limits::WEBHOOK_READ_AHEAD)));
    sender.stop_at = 2 * limits::WEBHOOK_READ;
    assert_eq!(without_others(&sender.run()), "");
    sender.conn.execute_batch("DELETE FROM outbox_events WHERE event_id = 'a1'").unwrap();
    sender.stop_at = usize::MAX;
    assert_eq!(without_others(&sender.run()), "a2");
}

#[test]
fn ordered_backlog_needs_no_query() {
    let sender = Sender::new(Destination::Stream);
    sender.commit("a1 b1 a2 b2 a3 b3 c7");
    let (events, _) = rows::read_after(&sender.conn, 0, 100).unwrap();
    // Any query fails on this connection.
    let empty = Connection::open_in_memory().unwrap();
    let check = OrderCheck::default();
    for (page, has_more) in [(0..3, true), (1..4, true), (4..6, true), (6..7, false)] {
        let displaced = check.find_displaced(&empty, events[page].iter().map(|event| &**event), has_more);
        assert!(displaced.unwrap().is_empty());
    }
}
