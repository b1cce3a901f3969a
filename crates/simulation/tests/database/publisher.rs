//! Tests that step the publisher state machine by hand, with a real database, a manual clock and scripted broker
//! replies.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use outboxd_event::Millis;
use outboxd_event::backoff::{Backoff, Jitter};
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_event::jetstream::types::{
    ConnectionState, DuplicateStatus, ErrorClass, LookupError, LookupResponse, LookupResult, PublishCompletion,
    PublishRequest, PublishResult, RequestId, StreamCapabilities,
};
use outboxd_event::rate_limiter::MaxRate;
use outboxd_event::wire::body::BodyFormat;
use outboxd_relay::publisher::jobs::NextWrite;
use outboxd_relay::publisher::next_action::RetryPolicy;
use outboxd_relay::publisher::settings::{Partitioning, RelaySettings};
use outboxd_relay::publisher::state_machine::{PublisherEffect, PublisherEnv, PublisherInput, PublisherStateMachine};
use outboxd_relay::publisher::telemetry::TelemetryEvent;
use outboxd_store::outbox::generation::OutboxGeneration;
use outboxd_store::outbox::lease::{self, Epoch};
use outboxd_store::outbox::rows;
use outboxd_store::sqlite::connection::{self, Access};
use outboxd_store::sqlite::error::{Result, StoreError};
use rusqlite::{Connection, Transaction};

use crate::support::{in_transaction, new_outbox};

const T: Millis = 1_800_000_000_000;

const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
     schema_version, payload_json, created_at) VALUES (?1, 'asset', ?2, ?3, 'asset.made', 1, '{}', '2027-01-01 00:00:00')";

struct Harness {
    conn: Connection,
    machine: PublisherStateMachine,
    link: ConnectionState,
    now: Millis,
    /// How far the system clock has jumped backwards.
    clock_jump: Millis,
    last_ack: Millis,
    /// If set, the application inserts an event of the first aggregate before each read. Holds its latest version.
    busy: Option<i64>,
    /// Whether a commit notification arrives during each read.
    wakes: bool,
    /// Whether renewals are left without a reply, as with a slow writer.
    delays_renewals: bool,
    /// If set, every write fails with this error.
    write_error: Option<StoreError>,
    /// Publish requests that have not been answered yet.
    in_flight: Vec<PublishRequest>,
    /// Effects that the harness does not perform itself.
    unhandled: Vec<PublisherEffect>,
    /// The hint of each write of results so far.
    next_writes: Vec<NextWrite>,
    /// The reason of each parked aggregate, as last reported.
    park_reasons: Vec<String>,
    stream_checks: usize,
    /// All effects so far, as text.
    trace: String,
    _dir: tempfile::TempDir,
}

pub(crate) fn up(generation: u64) -> ConnectionState {
    let capabilities = StreamCapabilities {
        stream: "EVENTS".into(),
        created: "then".into(),
        last_seq: 0,
        atomic_batches: false,
        max_batch: 1,
        max_message_bytes: 1 << 20,
        duplicate_window: Duration::from_secs(120),
        server_version: String::new(),
        replicas: 1,
        replica_shortage: None,
        round_trip: Duration::ZERO,
        store: Default::default(),
    };
    ConnectionState::Up { generation, capabilities: Arc::new(capabilities), unconfirmed_outage: None }
}

pub(crate) fn rules() -> Arc<RelaySettings> {
    let s = Duration::from_secs;
    Arc::new(RelaySettings {
        barrier: true,
        source: "test".into(),
        stream: "EVENTS".into(),
        template: SubjectTemplate::parse("events.{aggregate_id}").unwrap(),
        tenant: None,
        previous_templates: Vec::new(),
        has_stream: true,
        webhooks: Vec::new(),
        format: BodyFormat::Envelope,
        ordered: true,
        block_on_failure: true,
        batch: 32,
        batch_bytes: 1 << 20,
        linger: Duration::ZERO,
        max_rate: MaxRate::default(),
        lease: s(30),
        ack_wait: s(5),
        retry: RetryPolicy {
            backoff: Backoff::new(s(1), 2.0, s(60), Jitter::None).unwrap(),
            max_attempts: 3,
            min_failing_for: s(300),
        },
    })
}

fn write<T>(
    conn: &mut Connection,
    write_error: Option<&StoreError>,
    job: impl FnOnce(&Transaction<'_>) -> Result<T>,
) -> Result<T> {
    if let Some(error) = write_error {
        return Err(error.clone());
    }
    in_transaction(conn, job)
}

impl Harness {
    /// Creates a database with `events` events, each of a different aggregate.
    fn new(events: usize) -> Self {
        Self::with_settings(rules(), events)
    }

    fn with_settings(settings: Arc<RelaySettings>, events: usize) -> Self {
        let (dir, path) = new_outbox();
        let mut conn = connection::open(&path, Access::Write, &connection::ConnectionSettings::default()).unwrap().conn;
        let epoch: Epoch = write(&mut conn, None, |tx| lease::take_over(tx, false)).unwrap();
        for event in 1..=events {
            let id = format!("e{event}");
            conn.execute(INSERT, (&id, &id, 1)).unwrap();
        }
        let machine = PublisherStateMachine::new(
            0,
            Partitioning { publishers: 1, batches_per_fetch: 1 },
            epoch,
            OutboxGeneration::read(&conn).unwrap(),
            settings,
            false,
        );
        Self {
            conn,
            machine,
            link: up(1),
            now: T,
            clock_jump: 0,
            last_ack: 0,
            busy: None,
            wakes: false,
            delays_renewals: false,
            write_error: None,
            in_flight: Vec::new(),
            unhandled: Vec::new(),
            next_writes: Vec::new(),
            park_reasons: Vec::new(),
            stream_checks: 0,
            trace: String::new(),
            _dir: dir,
        }
    }

    /// Feeds an input to the state machine and runs database jobs until none is left. Returns the number of writes.
    fn feed(&mut self, input: PublisherInput) -> usize {
        let mut inputs = VecDeque::from([input]);
        let mut effects = Vec::new();
        let mut reads = 0;
        let mut writes = 0;
        while let Some(input) = inputs.pop_front() {
            let Self { now, clock_jump, last_ack, .. } = *self;
            let monotonic = now + clock_jump;
            let env = PublisherEnv {
                now,
                monotonic,
                connection: &self.link,
                last_ack,
                max_rows_per_write: None,
                tracing_enabled: false,
            };
            self.machine.step(input, &env, &mut || 0.5, &mut effects);
            for effect in effects.drain(..) {
                self.trace += &format!("{effect:?}\n");
                let conn = &mut self.conn;
                let write_error = self.write_error.as_ref();
                if matches!(effect, PublisherEffect::Read(_) | PublisherEffect::ReadAndLease(_)) {
                    reads += 1;
                    assert!(reads < 100, "the publisher keeps reading");
                    inputs.extend(self.wakes.then_some(PublisherInput::Wake));
                    if let Some(version) = &mut self.busy {
                        *version += 1;
                        conn.execute(INSERT, (format!("e1-{version}"), "e1", *version)).unwrap();
                    }
                }
                let reply = match effect {
                    PublisherEffect::Read(job) => {
                        inputs.push_back(PublisherInput::RowsRead(job.run(conn)));
                        continue;
                    }
                    PublisherEffect::ReadAndLease(job) => {
                        PublisherInput::RowsReadAndLeased(write(conn, write_error, |tx| job.run(tx)))
                    }
                    PublisherEffect::ReadUnderOpenLease(job) => {
                        inputs.push_back(PublisherInput::RowsReadAndLeased(job.run(conn)));
                        continue;
                    }
                    PublisherEffect::Lease(job) => PublisherInput::Leased(write(conn, write_error, |tx| job.run(tx))),
                    PublisherEffect::Renew(_) if self.delays_renewals => continue,
                    PublisherEffect::Renew(job) => PublisherInput::Renewed(write(conn, write_error, |tx| job.run(tx))),
                    PublisherEffect::RecordResults(job) => {
                        self.next_writes.push(job.next_write);
                        PublisherInput::ResultsRecorded(write(conn, write_error, |tx| job.run(tx)))
                    }
                    PublisherEffect::ReadAggregateKey(seq) => {
                        PublisherInput::AggregateKeyRead(rows::read_key(conn, seq))
                    }
                    PublisherEffect::Release(job) => {
                        PublisherInput::Released(write(conn, write_error, |tx| job.run(tx)))
                    }
                    PublisherEffect::Publish { requests, .. } => {
                        self.in_flight.extend(requests);
                        continue;
                    }
                    PublisherEffect::AdvanceLastAck(at) => {
                        self.last_ack = self.last_ack.max(at);
                        continue;
                    }
                    PublisherEffect::RewindLastAck(at) => {
                        self.last_ack = self.last_ack.min(at);
                        continue;
                    }
                    PublisherEffect::Telemetry(TelemetryEvent::ParkedChanged { sample, .. }) => {
                        self.park_reasons = sample.into_iter().map(|(_, _, reason)| reason).collect();
                        continue;
                    }
                    PublisherEffect::CheckStream => {
                        self.stream_checks += 1;
                        continue;
                    }
                    PublisherEffect::WakeAt(_) | PublisherEffect::Telemetry(_) => continue,
                    other => {
                        self.unhandled.push(other);
                        continue;
                    }
                };
                writes += 1;
                assert!(writes < 100, "the publisher keeps writing: {reply:?}");
                inputs.push_back(reply);
            }
        }
        writes
    }

    /// Completes all requests in flight. Returns the number of writes that followed.
    fn complete_all(&mut self, result: impl Fn(u64) -> PublishResult) -> usize {
        let completion = |(request, seq): (PublishRequest, u64)| PublishCompletion {
            request_id: request.request_id,
            result: result(seq),
            stream: "EVENTS".into(),
        };
        let completions = std::mem::take(&mut self.in_flight).into_iter().zip(1..).map(completion).collect();
        self.feed(PublisherInput::PublishCompleted(completions))
    }

    /// Removes the first pending lookup and returns its groups.
    fn take_lookup(&mut self) -> Option<Vec<(RequestId, usize)>> {
        let is_lookup = |effect: &PublisherEffect| matches!(effect, PublisherEffect::LookUp { .. });
        let at = self.unhandled.iter().position(is_lookup)?;
        if let PublisherEffect::LookUp { groups, .. } = self.unhandled.remove(at) { Some(groups) } else { None }
    }

    fn count(&self, rows: &str) -> i64 {
        self.conn.query_row(&format!("SELECT count(*) FROM {rows}"), [], |row| row.get(0)).unwrap()
    }
}

fn stored(stream_seq: u64) -> PublishResult {
    PublishResult::Stored { stream_seq, duplicate: DuplicateStatus::New }
}

fn no_ack(_: u64) -> PublishResult {
    PublishResult::Unknown { detail: "no ack".into() }
}

fn rejected(_: u64) -> PublishResult {
    PublishResult::Rejected { class: ErrorClass::Subject, code: 503, detail: "no responders".into() }
}

/// The reply to a lookup of one event that the stream lacks.
fn missing(groups: Vec<(RequestId, usize)>) -> PublisherInput {
    let results = vec![LookupResult::Missing];
    let response = LookupResponse { stream: "EVENTS".into(), stream_created: "then".into(), results };
    PublisherInput::LookupCompleted(groups, Ok(response))
}

#[test]
fn results_are_recorded_in_one_transaction() {
    let mut harness = Harness::new(20);
    harness.feed(PublisherInput::Wake);
    assert_eq!((harness.in_flight.len(), harness.count("outboxd_leases")), (20, 1));
    assert_eq!(harness.complete_all(stored), 1, "all results share one transaction");
    assert_eq!(harness.count("outbox_events WHERE status = 'published' AND stream_seq = seq"), 20);
    assert_eq!(harness.count("outboxd_leases"), 0);
}

impl Harness {
    /// Makes these published rows pending again, and notifies the publisher as the leader would.
    fn replay(&mut self, first: i64, last: i64) {
        const SQL: &str = "UPDATE outbox_events SET status = 'pending' WHERE seq BETWEEN ?1 AND ?2";
        self.conn.execute(SQL, [first, last]).unwrap();
        let modified = rows::read_modified(&self.conn, 100).unwrap();
        let last_id = modified.last().unwrap().id;
        let keys = modified.into_iter().map(|modified| modified.key).collect();
        self.feed(PublisherInput::AggregatesModified { keys, last_id });
        rows::clear_modified(&self.conn, last_id).unwrap();
    }

    /// Acks up to `limit` requests, one at a time. Returns their message ids.
    fn ack_singly(&mut self, limit: usize) -> Vec<String> {
        let mut sent = Vec::new();
        while sent.len() < limit && !self.in_flight.is_empty() {
            sent.push(self.in_flight[0].messages[0].head.msg_id().to_owned());
            self.complete_all(stored);
        }
        sent
    }
}

#[test]
fn large_replay_is_read_ahead_in_order_and_a_small_one_reloads_its_aggregate() {
    let mut harness = Harness::new(0);
    for version in 1..=400 {
        harness.conn.execute(INSERT, (format!("v{version}"), "a", version)).unwrap();
    }
    harness.feed(PublisherInput::Wake);
    let drained = harness.ack_singly(usize::MAX);
    assert_eq!(drained.len(), 400);
    let reloads =
        |harness: &Harness| harness.trace.matches("stale: [").count() - harness.trace.matches("stale: []").count();

    harness.replay(201, 400);
    assert_eq!(harness.ack_singly(10), drained[200..210]);
    harness.replay(1, 200);
    let rest = harness.ack_singly(usize::MAX);
    // The rows that were already leased are finished first.
    let leased = rest.iter().position(|id| *id == drained[0]).unwrap();
    assert_eq!(rest, [&drained[210..210 + leased], &drained[..200], &drained[210 + leased..]].concat());
    assert!(leased < 190, "the earlier events precede those that were not leased");
    assert_eq!(reloads(&harness), 0);

    harness.replay(7, 8);
    assert_eq!(harness.ack_singly(usize::MAX), drained[6..8]);
    assert!(reloads(&harness) > 0);
}

#[test]
fn nothing_is_sent_to_a_new_stream_until_its_subjects_are_known() {
    let mut harness = Harness::new(3);
    let capabilities =
        StreamCapabilities { stream: "LATER".into(), ..StreamCapabilities::clone(up(2).capabilities().unwrap()) };
    harness.link = ConnectionState::Up { generation: 2, capabilities: capabilities.into(), unconfirmed_outage: None };
    harness.feed(PublisherInput::Wake);
    assert_eq!(harness.in_flight.len(), 0);

    let template = SubjectTemplate::parse("later.{aggregate_id}").unwrap();
    let settings = RelaySettings { stream: "LATER".into(), template, ..RelaySettings::clone(&rules()) };
    harness.feed(PublisherInput::Reconfigure(settings.into()));
    let subjects = Vec::from_iter(harness.in_flight.iter().map(|request| request.messages[0].head.subject()));
    assert_eq!(subjects, ["later.e1", "later.e2", "later.e3"]);
}

#[test]
fn fenced_publisher_ignores_further_inputs() {
    let mut harness = Harness::new(3);
    harness.feed(PublisherInput::Wake);
    write(&mut harness.conn, None, |tx| lease::take_over(tx, true)).unwrap();
    let unanswered = harness.in_flight.pop();
    assert!(unanswered.is_some() && harness.machine.is_waiting_for_broker());
    harness.complete_all(stored);
    assert!(matches!(harness.unhandled.as_slice(), [PublisherEffect::Fenced]), "{:?}", harness.unhandled);
    let before = harness.trace.len();
    for input in [
        PublisherInput::Wake,
        PublisherInput::Tick,
        PublisherInput::SetPaused(false),
        PublisherInput::Reconfigure(rules()),
    ] {
        harness.feed(input);
    }
    assert_eq!(&harness.trace[before..], "");
    assert!(!harness.machine.is_waiting_for_broker(), "a fenced publisher waits for no replies");
    harness.feed(PublisherInput::Drain);
    assert!(
        matches!(harness.unhandled.as_slice(), [PublisherEffect::Fenced, PublisherEffect::Drained]),
        "{:?}",
        harness.unhandled
    );
}

#[test]
fn restore_is_detected_before_the_first_read() {
    let mut harness = Harness::new(3);
    // SQLite treats an in-place restore as a schema change. The backup may contain this publisher's epoch.
    let version: i64 = harness.conn.query_row("PRAGMA schema_version", [], |row| row.get(0)).unwrap();
    harness.conn.pragma_update(None, "schema_version", version + 1).unwrap();
    harness.feed(PublisherInput::Wake);
    assert!(matches!(harness.unhandled.as_slice(), [PublisherEffect::Fenced]), "{:?}", harness.unhandled);
    assert_eq!((harness.in_flight.len(), harness.count("outboxd_leases")), (0, 0));
}

#[test]
fn drain_waits_for_completions_and_records_in_doubt_rows() {
    let mut harness = Harness::new(3);
    harness.feed(PublisherInput::Wake);
    harness.feed(PublisherInput::Drain);
    assert!(harness.unhandled.is_empty(), "{:?}", harness.unhandled);
    harness.complete_all(|seq| if seq == 1 { stored(seq) } else { no_ack(seq) });
    assert!(matches!(harness.unhandled.as_slice(), [PublisherEffect::Drained]), "{:?}", harness.unhandled);
    assert_eq!((harness.count("outboxd_leases"), harness.count("outboxd_suspects")), (0, 2));
}

#[test]
fn drain_abandons_a_lookup_and_leaves_its_event_in_doubt() {
    let mut harness = Harness::new(1);
    harness.feed(PublisherInput::Wake);
    harness.complete_all(no_ack);
    while harness.take_lookup().is_none() {
        harness.now += 250;
        harness.feed(PublisherInput::Tick);
    }
    assert!(!harness.machine.is_waiting_for_broker(), "a lookup has no deadline");
    harness.feed(PublisherInput::Drain);
    assert!(matches!(harness.unhandled.as_slice(), [PublisherEffect::Drained]), "{:?}", harness.unhandled);
    assert_eq!((harness.count("outboxd_leases"), harness.count("outboxd_suspects")), (0, 1));
}

#[test]
fn send_window_is_inherited_on_the_same_connection_only() {
    let mut earlier = Harness::new(120);
    earlier.feed(PublisherInput::Wake);
    let first_window = earlier.in_flight.len();
    assert!(first_window < 120, "{first_window}");
    assert!(earlier.machine.tuning(T).is_none());
    earlier.complete_all(stored);
    for (generation, expected) in [(1, 120), (2, first_window)] {
        let mut harness = Harness::new(120);
        harness.link = up(generation);
        harness.machine.inherit_tuning(earlier.machine.tuning(T));
        harness.feed(PublisherInput::Wake);
        assert_eq!(harness.in_flight.len(), expected, "connection {generation}");
    }
}

#[test]
fn short_batch_is_sent_to_a_distant_server_but_not_behind_the_queue_of_other_tenants() {
    for (round_trip, expected) in [(1, 1), (50, 19)] {
        let mut harness = Harness::new(0);
        let round_trip = Duration::from_millis(round_trip);
        let connect = |atomic_batches| {
            let plain = StreamCapabilities::clone(up(1).capabilities().unwrap());
            let capabilities = Arc::new(StreamCapabilities { atomic_batches, max_batch: 1_000, round_trip, ..plain });
            ConnectionState::Up { generation: 1, capabilities, unconfirmed_outage: None }
        };
        for version in 1..=20 {
            harness.conn.execute(INSERT, (format!("e{version}"), "e", version)).unwrap();
        }
        // The first event goes alone in both cases, and its ack takes as long.
        harness.link = connect(false);
        harness.feed(PublisherInput::Wake);
        harness.link = connect(true);
        harness.now += 50;
        harness.complete_all(stored);
        assert_eq!(harness.in_flight[0].messages.len(), expected, "{round_trip:?}");
    }
}

#[test]
fn drain_completes_when_the_publisher_is_fenced() {
    let mut harness = Harness::new(3);
    harness.feed(PublisherInput::Wake);
    harness.feed(PublisherInput::Drain);
    write(&mut harness.conn, None, |tx| lease::take_over(tx, true)).unwrap();
    harness.complete_all(stored);
    assert!(
        matches!(harness.unhandled.as_slice(), [PublisherEffect::Drained, PublisherEffect::Fenced]),
        "{:?}",
        harness.unhandled
    );
}

#[test]
fn pause_and_outage_release_all_leases() {
    for state in [ConnectionState::Down { since: T, reason: "test".into() }, up(1)] {
        let mut harness = Harness::new(40);
        harness.feed(PublisherInput::Wake);
        let is_pause = state == harness.link;
        harness.link = state;
        harness.feed(if is_pause { PublisherInput::SetPaused(true) } else { PublisherInput::Wake });
        harness.complete_all(|_| PublishResult::NotSent);
        assert_eq!((harness.count("outboxd_leases"), harness.in_flight.len()), (0, 0));
        harness.link = up(2);
        harness.feed(PublisherInput::SetPaused(false));
        harness.feed(PublisherInput::Wake);
        while !harness.in_flight.is_empty() {
            harness.complete_all(stored);
        }
        assert_eq!(harness.count("outbox_events WHERE status = 'published'"), 40);
    }
}

#[test]
fn effects_are_deterministic() {
    let run_scenario = || {
        let mut harness = Harness::new(100);
        harness.feed(PublisherInput::Wake);
        harness.complete_all(|seq| if seq % 3 == 0 { rejected(seq) } else { no_ack(seq) });
        harness.now += 70_000;
        harness.feed(PublisherInput::Tick);
        // Many in-doubt rows are in memory when the connection is lost.
        harness.link = up(2);
        harness.feed(PublisherInput::Wake);
        harness.link = ConnectionState::Down { since: T, reason: "test".into() };
        harness.complete_all(no_ack);
        harness.trace
    };
    let first = run_scenario();
    let second = run_scenario();
    let differs = first.lines().zip(second.lines()).find(|(a, b)| a != b);
    assert!(first.len() == second.len() && differs.is_none(), "{differs:?}");
}

#[test]
fn expired_lease_is_detected_despite_a_clock_jump() {
    let mut harness = Harness::new(1);
    harness.conn.execute(INSERT, ("behind it", "e1", 2)).unwrap();
    harness.feed(PublisherInput::Wake);
    assert_eq!(harness.in_flight.len(), 1);
    // A minute passes while the system clock jumps back by a minute.
    harness.clock_jump = 60_000;
    write(&mut harness.conn, None, |tx| lease::take_over(tx, true)).unwrap();
    harness.complete_all(stored);
    assert!(harness.in_flight.is_empty(), "another daemon is the leader: {:?}", harness.in_flight);
}

#[test]
fn publisher_frozen_during_a_renewal_waits_for_the_reply() {
    let mut harness = Harness::new(1);
    harness.conn.execute(INSERT, ("behind it", "e1", 2)).unwrap();
    harness.feed(PublisherInput::Wake);
    harness.delays_renewals = true;
    harness.now += 16_000;
    harness.feed(PublisherInput::Tick);
    harness.now += 60_000;
    harness.complete_all(stored);
    assert!(harness.in_flight.is_empty(), "the lease has expired: {:?}", harness.in_flight);
}

#[test]
fn failed_renewal_is_retried_after_a_delay() {
    let mut harness = Harness::new(1);
    harness.feed(PublisherInput::Wake);
    harness.write_error = Some(StoreError::Crashed("test".into()));
    harness.now += 16_000;
    assert_eq!(harness.feed(PublisherInput::Tick), 1);
    assert_eq!(harness.feed(PublisherInput::Tick), 0, "the delay has not expired");
    harness.write_error = None;
    harness.now += 250;
    assert_eq!(harness.feed(PublisherInput::Tick), 1);
    assert_eq!(harness.count(&format!("outboxd_leases WHERE expires_at = {}", harness.now + 30_000)), 1);
}

#[test]
fn stalled_publisher_probes_despite_constant_inserts() {
    let mut harness = Harness::new(3);
    harness.feed(PublisherInput::Wake);
    harness.complete_all(no_ack);
    harness.busy = Some(1);
    for _ in 0..3 {
        harness.now += 250;
        harness.feed(PublisherInput::Wake);
    }
    let lookups = harness.unhandled.iter().filter(|effect| matches!(effect, PublisherEffect::LookUp { .. })).count();
    assert!(lookups > 0, "no probe was started: {:?}", harness.unhandled);
}

/// A new leader of a replicated stream can refuse an ID until the duplicate window ends.
#[test]
fn event_whose_id_is_in_process_waits_with_that_reason_and_is_then_published() {
    const IN_PROCESS: &str = "duplicate message id is in process (JetStream 10158)";
    let mut harness = Harness::new(2);
    harness.feed(PublisherInput::Wake);
    harness.now += 1;
    harness.complete_all(|seq| if seq == 1 { stored(seq) } else { no_ack(seq) });
    assert_eq!(harness.park_reasons, ["no ack"]);

    for _ in 0..5 {
        harness.retry_missing_event();
        harness.complete_all(|_| PublishResult::Unknown { detail: IN_PROCESS.into() });
        assert_eq!(harness.park_reasons, [IN_PROCESS]);
    }
    harness.retry_missing_event();
    harness.complete_all(|_| stored(2));
    assert_eq!(harness.count("outbox_events WHERE status = 'published' AND attempt_count = 1"), 2);
    assert!(harness.park_reasons.is_empty());
}

/// After a cluster has lost its quorum, in-doubt events get no further than their lookup.
#[test]
fn failed_lookup_causes_a_check_of_the_stream() {
    let mut harness = Harness::new(1);
    harness.feed(PublisherInput::Wake);
    harness.complete_all(no_ack);
    let groups = harness.await_lookup();
    let earlier_checks = harness.stream_checks;
    harness.feed(PublisherInput::LookupCompleted(groups, Err(LookupError("no leader".into()))));
    assert_eq!(harness.stream_checks, earlier_checks + 1);
}

impl Harness {
    /// Advances the clock until a lookup begins, and returns its groups.
    fn await_lookup(&mut self) -> Vec<(RequestId, usize)> {
        let tick = |_| {
            self.now += 250;
            self.feed(PublisherInput::Tick);
            self.take_lookup()
        };
        (0..1_000).find_map(tick).expect("a lookup")
    }

    /// Waits for the retry of the only parked event, and lets its lookup find nothing.
    fn retry_missing_event(&mut self) {
        let groups = self.await_lookup();
        self.feed(missing(groups));
        assert_eq!(self.in_flight.len(), 1);
    }
}

#[test]
fn requests_for_an_old_connection_are_resent_immediately() {
    let mut harness = Harness::new(2);
    harness.feed(PublisherInput::Wake);
    harness.link = up(2);
    harness.feed(PublisherInput::Wake);
    harness.complete_all(|_| PublishResult::NotSent);
    assert_eq!(harness.in_flight.len(), 2);
}

#[test]
fn rejected_row_is_reread_without_ordering_or_new_commits() {
    let mut harness = Harness::with_settings(Arc::new(RelaySettings { ordered: false, ..(*rules()).clone() }), 1);
    let trigger =
        "CREATE TEMP TRIGGER no BEFORE UPDATE OF status ON outbox_events BEGIN SELECT RAISE(ABORT, 'no'); END";
    harness.conn.execute_batch(trigger).unwrap();
    harness.feed(PublisherInput::Wake);
    harness.complete_all(stored);
    harness.conn.execute_batch("DROP TRIGGER no").unwrap();
    harness.now += 60_000;
    harness.feed(PublisherInput::Tick);
    assert!(harness.take_lookup().is_some(), "{}", harness.trace);
}

#[test]
fn missing_event_is_looked_up_again_after_a_reconnect() {
    let mut harness = Harness::new(1);
    harness.feed(PublisherInput::Wake);
    harness.complete_all(no_ack);
    let groups = harness.await_lookup();
    harness.link = up(2);
    harness.feed(missing(groups));
    assert!(harness.in_flight.is_empty(), "the lookup ran on the previous connection");
    let groups = harness.take_lookup().expect("a second lookup");
    harness.feed(missing(groups));
    assert_eq!(harness.in_flight.len(), 1);
    harness.complete_all(|_| PublishResult::Rejected { class: ErrorClass::Other, code: 500, detail: "test".into() });
    assert_eq!(harness.count("outboxd_suspects"), 1, "the previous stream may have the event");
}

#[test]
fn new_events_linger_and_are_sent_together() {
    let mut harness = Harness::new(1);
    harness.feed(PublisherInput::Reconfigure(Arc::new(RelaySettings {
        linger: Duration::from_millis(100),
        ..(*rules()).clone()
    })));
    assert_eq!(harness.in_flight.len(), 1, "existing events do not linger");
    harness.complete_all(stored);
    for (event, at) in [("second", T), ("third", T + 99)] {
        harness.now = at;
        harness.conn.execute(INSERT, (event, event, 1)).unwrap();
        harness.feed(PublisherInput::Wake);
        assert!(harness.in_flight.is_empty(), "{event}: {:?}", harness.in_flight);
        assert!(harness.trace.ends_with(&format!("WakeAt({})\n", T + 100)), "{event}");
    }
    harness.now = T + 100;
    harness.feed(PublisherInput::Tick);
    assert_eq!((harness.in_flight.len(), harness.count("outboxd_leases")), (2, 1));
}

/// Returns a harness in which three events were sent under one open lease and are not recorded yet.
fn low_traffic() -> Harness {
    let mut harness = Harness::new(1);
    harness.feed(PublisherInput::Wake);
    harness.complete_all(stored);
    for (event, writes) in [("second", 1), ("third", 0), ("fourth", 0)] {
        harness.now += 20;
        harness.conn.execute(INSERT, (event, event, 1)).unwrap();
        assert_eq!((harness.feed(PublisherInput::Wake), harness.in_flight.len()), (writes, 1), "{event}");
        assert_eq!(harness.complete_all(stored), 0, "{event} is recorded later");
    }
    assert_eq!((harness.count("outbox_events WHERE status = 'pending'"), harness.count("outboxd_leases")), (3, 1));
    harness
}

#[test]
fn open_lease_sends_without_writes_and_records_once() {
    let mut harness = low_traffic();
    assert!(harness.trace.ends_with(&format!("WakeAt({})\n", T + 210)), "{}", harness.trace);
    harness.now = T + 210;
    assert_eq!(harness.feed(PublisherInput::Tick), 1);
    assert_eq!((harness.count("outbox_events WHERE status = 'pending'"), harness.count("outboxd_leases")), (0, 0));
}

#[test]
fn low_traffic_needs_two_commits_per_second() {
    let mut harness = low_traffic();
    let mut writes = 0;
    for event in 0..100 {
        harness.now += 20;
        let id = format!("steady{event}");
        harness.conn.execute(INSERT, (&id, &id, 1)).unwrap();
        writes += harness.feed(PublisherInput::Wake);
        assert_eq!(harness.in_flight.len(), 1, "{id} is sent immediately");
        writes += harness.complete_all(stored);
    }
    assert_eq!(
        writes, 8,
        "four pairs of recording and leasing in two seconds, each of which the writer commits together"
    );
}

#[test]
fn open_lease_is_released_by_a_pause_and_in_doubt_after_a_crash() {
    let mut harness = low_traffic();
    harness.conn.execute(INSERT, ("fifth", "fifth", 1)).unwrap();
    let a_minute_later = INSERT.replace("2027-01-01 00:00:00", "2027-01-15 08:01:00");
    harness.conn.execute(&a_minute_later, ("sixth", "sixth", 1)).unwrap();
    write(&mut harness.conn, None, |tx| lease::take_over(tx, true)).unwrap();
    assert_eq!(harness.count("outboxd_suspects WHERE crashes = 1"), 4, "any of these events may have been sent");
    assert_eq!(harness.count("outboxd_suspects WHERE seq = 6"), 0, "this event was created after the lease closed");
    harness.feed(PublisherInput::Wake);
    assert!(harness.in_flight.is_empty() && matches!(harness.unhandled.as_slice(), [PublisherEffect::Fenced]));

    let mut harness = low_traffic();
    assert_eq!(harness.feed(PublisherInput::SetPaused(true)), 1);
    assert_eq!((harness.count("outbox_events WHERE status = 'pending'"), harness.count("outboxd_leases")), (0, 0));
}

#[test]
fn backlog_does_not_linger_and_a_shorter_linger_applies_immediately() {
    let mut harness = Harness::new(100);
    let linger = |linger| PublisherInput::Reconfigure(Arc::new(RelaySettings { linger, ..(*rules()).clone() }));
    // More commits are announced during each read.
    harness.wakes = true;
    harness.feed(linger(Duration::from_secs(3_600)));
    let mut sent = 0;
    while !harness.in_flight.is_empty() {
        sent += harness.in_flight.len();
        harness.complete_all(stored);
    }
    assert_eq!(sent, 100);
    harness.wakes = false;
    harness.conn.execute(INSERT, ("new", "new", 1)).unwrap();
    harness.feed(PublisherInput::Wake);
    assert!(harness.in_flight.is_empty());
    harness.feed(linger(Duration::ZERO));
    assert_eq!(harness.in_flight.len(), 1);
}

#[test]
fn rate_limit_bounds_sending_and_leasing() {
    let mut harness = Harness::new(100);
    let max_rate = MaxRate { events: 10, bytes: 0 };
    harness.feed(PublisherInput::Reconfigure(Arc::new(RelaySettings { max_rate, ..(*rules()).clone() })));
    let mut sent = 0;
    for _ in 0..500 {
        sent += harness.in_flight.len();
        harness.complete_all(stored);
        harness.now += 10;
        harness.feed(PublisherInput::Tick);
    }
    assert!((50..=52).contains(&sent), "{sent} in five seconds");
    let leased = "SELECT coalesce(group_concat(seqs), '') FROM outboxd_leases";
    let leased: String = harness.conn.query_row(leased, [], |row| row.get(0)).unwrap();
    assert!(lease::parse_ranges(&leased).len() <= 40, "an operator cannot discard these leased rows: {leased}");
    // Removing the limit takes effect immediately.
    harness.feed(PublisherInput::Reconfigure(rules()));
    assert!(harness.in_flight.len() > 2, "{:?}", harness.in_flight);
}

#[test]
fn results_do_not_wait_for_a_lease_at_the_end_of_a_backlog() {
    for (events, expected) in [(1_000, NextWrite::Lease), (50, NextWrite::Nothing)] {
        let mut harness = Harness::with_settings(Arc::new(RelaySettings { batch: 100, ..(*rules()).clone() }), events);
        harness.feed(PublisherInput::Wake);
        // The other requests stay in flight.
        harness.in_flight.truncate(40);
        harness.complete_all(stored);
        assert!(
            harness.next_writes.contains(&expected),
            "{events} events: no {expected:?} in {:?}",
            harness.next_writes
        );
    }
}
