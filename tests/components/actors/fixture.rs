//! A fixture that runs the real actors on a real SQLite database, and the scriptable fake broker that they publish to.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use outboxd::daemon::supervisor::{ActorTree, RootArgs};
use outboxd::database::policy::FilePolicy;
use outboxd::database::pool::{Store, StoreOptions};
use outboxd::database::writer::{Durability, Writer};
use outboxd::database::{ActorSlot, DatabaseContext};
use outboxd::ports::{
    Broker, Clock, CompletionSink, ConnectionState, LookupError, LookupRequest, LookupResponse, LookupResult, Message,
    PublishCompletion, PublishRequest, PublishSender, StreamCapabilities,
};
use outboxd::relay::{RelayArgs, RelayMsg};
use outboxd::telemetry::metrics::Metrics;
use outboxd::telemetry::shared_status::SharedDatabaseStatus;
use outboxd_admin::maintenance::retention::RetentionClass;
use outboxd_event::Millis;
use outboxd_event::backoff::{Backoff, Jitter};
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_event::jetstream::types::{DuplicateStatus, PublishResult};
use outboxd_event::rate_limiter::MaxRate;
use outboxd_event::wire::body::BodyFormat;
use outboxd_relay::leader::election::LeaderInput;
use outboxd_relay::publisher::next_action::RetryPolicy;
use outboxd_relay::publisher::settings::{Partitioning, RelaySettings};
use outboxd_store::sqlite::connection::Synchronous;
use tokio::sync::watch;

/// Overrides the result of publishing a message. The message is stored normally if this returns `None`.
type Interceptor = Box<dyn FnMut(&Message) -> Option<PublishResult> + Send>;

/// The state of the fake server: its stream, its connection and how it responds to messages.
pub(crate) struct FakeServer {
    /// The stored message ids, in stream order.
    pub(crate) stream: Mutex<Vec<String>>,
    interceptor: Mutex<Interceptor>,
    /// Maps a message id to the stream name in its ack.
    ack_stream: Mutex<fn(&str) -> &'static str>,
    connection: watch::Sender<ConnectionState>,
    /// The number of messages looked up so far.
    pub(crate) looked_up: AtomicUsize,
    /// The number of lookups, each of any number of messages.
    pub(crate) lookups: AtomicUsize,
    /// Whether the next lookup panics in the task that awaits it.
    pub(crate) next_lookup_panics: AtomicBool,
    /// The number of messages sent so far, whether or not they were stored.
    pub(crate) sent: AtomicUsize,
}

impl FakeServer {
    pub(crate) fn new(connection: ConnectionState) -> Arc<Self> {
        Arc::new(Self {
            stream: Mutex::default(),
            interceptor: Mutex::new(Box::new(|_| None)),
            ack_stream: Mutex::new(|_| "EVENTS"),
            connection: watch::channel(connection).0,
            looked_up: AtomicUsize::new(0),
            lookups: AtomicUsize::new(0),
            next_lookup_panics: AtomicBool::new(false),
            sent: AtomicUsize::new(0),
        })
    }

    pub(crate) fn intercept(&self, interceptor: impl FnMut(&Message) -> Option<PublishResult> + Send + 'static) {
        *self.interceptor.lock().unwrap() = Box::new(interceptor);
    }

    pub(crate) fn set_ack_stream(&self, stream: fn(&str) -> &'static str) {
        *self.ack_stream.lock().unwrap() = stream;
    }

    /// Stores a message and loses its ack.
    pub(crate) fn store_without_ack(&self, message: &Message) -> Option<PublishResult> {
        self.store(message);
        Some(PublishResult::Unknown { detail: "no ack".into() })
    }

    /// Simulates a server restart that loses all messages after `last_seq`.
    pub(crate) fn truncate(&self, last_seq: usize) {
        self.stream.lock().unwrap().truncate(last_seq);
    }

    pub(crate) fn set_connection(&self, connection: ConnectionState) {
        self.connection.send_replace(connection);
    }

    pub(crate) fn stored(&self) -> Vec<String> {
        self.stream.lock().unwrap().clone()
    }

    fn store(&self, message: &Message) -> PublishResult {
        let mut stream = self.stream.lock().unwrap();
        if let Some(index) = stream.iter().position(|id| *id == message.head.msg_id()) {
            return PublishResult::Stored { stream_seq: index as u64 + 1, duplicate: DuplicateStatus::Verified };
        }
        stream.push(message.head.msg_id().to_owned());
        PublishResult::Stored { stream_seq: stream.len() as u64, duplicate: DuplicateStatus::New }
    }
}

/// Returns a connected state. `atomic` enables atomic batches.
pub(crate) fn up(generation: u64, atomic: bool) -> ConnectionState {
    let capabilities = StreamCapabilities {
        stream: "EVENTS".into(),
        created: "then".into(),
        last_seq: 0,
        atomic_batches: atomic,
        max_batch: if atomic { 500 } else { 1 },
        max_message_bytes: 1 << 20,
        duplicate_window: Duration::from_secs(120),
        server_version: "2.15.1".into(),
        replicas: 1,
        replica_shortage: None,
        round_trip: Duration::ZERO,
        store: Default::default(),
    };
    ConnectionState::Up { generation, capabilities: Arc::new(capabilities), unconfirmed_outage: None }
}

/// Like [`up`], but with the given duplicate window.
pub(crate) fn up_with_window(generation: u64, window: Duration) -> ConnectionState {
    up_with_last_seq(generation, window, 0)
}

/// Like [`up_with_window`], but for a stream that ends at `last_seq`.
pub(crate) fn up_with_last_seq(generation: u64, duplicate_window: Duration, last_seq: u64) -> ConnectionState {
    match up(generation, false) {
        ConnectionState::Up { capabilities, .. } => {
            let capabilities = StreamCapabilities { duplicate_window, last_seq, ..(*capabilities).clone() };
            ConnectionState::Up { generation, capabilities: Arc::new(capabilities), unconfirmed_outage: None }
        }
        other => other,
    }
}

pub(crate) fn down() -> ConnectionState {
    ConnectionState::Down { since: 0, reason: "test".into() }
}

struct FakeBroker(Arc<FakeServer>);

impl Broker for FakeBroker {
    fn connection_state(&self) -> watch::Receiver<ConnectionState> {
        self.0.connection.subscribe()
    }

    fn sender(&self, completions: CompletionSink) -> Box<dyn PublishSender> {
        Box::new(FakeSender { server: self.0.clone(), completions })
    }

    fn look_up(&self, requests: Vec<LookupRequest>) -> BoxFuture<'static, Result<LookupResponse, LookupError>> {
        self.0.lookups.fetch_add(1, Ordering::Relaxed);
        self.0.looked_up.fetch_add(requests.len(), Ordering::Relaxed);
        if self.0.next_lookup_panics.swap(false, Ordering::Relaxed) {
            return Box::pin(async { panic!("injected panic") });
        }
        let stream = self.0.stored();
        let find = |s: &LookupRequest| match stream.iter().position(|id| *id == s.msg_id) {
            Some(index) if index as u64 >= s.lower_bound => LookupResult::Stored { stream_seq: index as u64 + 1 },
            Some(_) | None => LookupResult::Missing,
        };
        let results = requests.iter().map(find).collect();
        Box::pin(async move { Ok(LookupResponse { stream: "EVENTS".into(), stream_created: "then".into(), results }) })
    }

    fn check_stream(&self) {}
}

struct FakeSender {
    server: Arc<FakeServer>,
    completions: CompletionSink,
}

impl PublishSender for FakeSender {
    fn send(&mut self, _: u64, requests: Vec<PublishRequest>) {
        let mut completions = Vec::new();
        let ack_stream = *self.server.ack_stream.lock().unwrap();
        for request in requests {
            let stream = ack_stream(request.messages[0].head.msg_id()).into();
            self.server.sent.fetch_add(request.messages.len(), Ordering::Relaxed);
            let intercepted = {
                let mut interceptor = self.server.interceptor.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                request.messages.iter().find_map(&mut *interceptor)
            };
            let result = intercepted.unwrap_or_else(|| {
                let stored = request.messages.iter().map(|message| self.server.store(message));
                stored.last().expect("a publish request is never empty")
            });
            completions.push(PublishCompletion { request_id: request.request_id, result, stream });
        }
        // A missing ack is only detected by a timeout, so unknown results are reported late.
        let (late, prompt): (Vec<_>, Vec<_>) =
            completions.into_iter().partition(|completion| matches!(completion.result, PublishResult::Unknown { .. }));
        (self.completions)(prompt);
        let sink = self.completions.clone();
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(20)).await;
            sink(late);
        });
    }
}

/// The system clock plus an adjustable offset in milliseconds.
pub(crate) struct TestClock(pub(crate) AtomicI64);

impl Clock for TestClock {
    fn now(&self) -> Millis {
        let real = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as i64;
        real + self.0.load(Ordering::Relaxed)
    }
}

/// A running actor tree with its database and fake server.
pub(crate) struct Fixture {
    pub(crate) server: Arc<FakeServer>,
    pub(crate) store: Store,
    pub(crate) tree: ActorTree,
    pub(crate) relay: ActorSlot<RelayMsg>,
    pub(crate) writer: Writer,
    pub(crate) metrics: Metrics,
    pub(crate) shared_status: SharedDatabaseStatus,
    pub(crate) clock: Arc<TestClock>,
    _dir: Option<tempfile::TempDir>,
}

/// The relay settings that tests vary.
#[derive(Clone)]
pub(crate) struct Options {
    pub(crate) publishers: usize,
    pub(crate) batches: usize,
    pub(crate) block_on_failure: bool,
    pub(crate) ordered: bool,
    pub(crate) max_attempts: u32,
    pub(crate) lease: Duration,
}

impl Options {
    /// Returns options with which the leader has a round every 300 ms. See [`Fixture::await_rounds`].
    pub(crate) fn with_short_lease() -> Self {
        Self { lease: Duration::from_millis(900), ..Self::default() }
    }
}

impl Default for Options {
    fn default() -> Self {
        Self {
            publishers: 2,
            batches: 1,
            block_on_failure: true,
            ordered: true,
            max_attempts: 2,
            lease: Duration::from_secs(30),
        }
    }
}

/// Builds the relay's settings from `options`.
pub(crate) fn relay_settings(options: &Options) -> RelaySettings {
    let ms = Duration::from_millis;
    RelaySettings {
        barrier: true,
        source: "test".into(),
        stream: "EVENTS".into(),
        template: SubjectTemplate::parse("events.{aggregate_type}.{aggregate_id}.{event}").unwrap(),
        tenant: None,
        previous_templates: Vec::new(),
        has_stream: true,
        webhooks: Vec::new(),
        format: BodyFormat::Envelope,
        ordered: options.ordered,
        block_on_failure: options.block_on_failure,
        batch: 32,
        batch_bytes: 1 << 20,
        linger: Duration::ZERO,
        max_rate: MaxRate::default(),
        lease: options.lease,
        ack_wait: ms(500),
        retry: RetryPolicy {
            backoff: Backoff::new(ms(5), 2.0, ms(20), Jitter::None).unwrap(),
            max_attempts: options.max_attempts,
            min_failing_for: ms(1),
        },
    }
}

impl Fixture {
    /// Starts the actors on a new database.
    pub(crate) async fn start(server: Arc<FakeServer>, options: Options) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_setup::init(&path, "test", false).unwrap();
        Self { _dir: Some(dir), ..Self::open(&path, server, options).await }
    }

    /// Starts the actors on an existing database.
    pub(crate) async fn open(path: &std::path::Path, server: Arc<FakeServer>, options: Options) -> Self {
        let store = Store::open(&StoreOptions::new(path)).await.unwrap();
        let shared_status = SharedDatabaseStatus::default();
        let metrics = Metrics::new();
        let test_clock = Arc::new(TestClock(AtomicI64::new(0)));
        let clock: Arc<dyn Clock> = test_clock.clone();
        let writer = Writer::default();
        let relay = ActorSlot::default();
        let settings = relay_settings(&options);
        let context = DatabaseContext {
            store: store.clone(),
            writer: writer.clone(),
            clock,
            shared_status: shared_status.clone(),
            metrics: metrics.clone(),
            policy: FilePolicy::ALWAYS_OPEN,
        };
        let args = RootArgs {
            context: context.clone(),
            durability: Durability { record_results: Synchronous::Full, barrier: true },
            retention: RetentionClass::ALL.map(|class| (class, Duration::ZERO)),
            relay: Some(RelayArgs {
                context,
                broker: Some(Arc::new(FakeBroker(server.clone()))),
                endpoints: tokio::sync::watch::channel(Default::default()).1,
                rng: || 0.5,
                settings: Arc::new(settings),
                partitioning: Partitioning { publishers: options.publishers, batches_per_fetch: options.batches },
                paused: false,
                is_held: false,
                reload: Arc::new(|| Box::pin(async {})),
                leadership: watch::Sender::new(outboxd::database::LeaderStatus::TakingOver),
            }),
            relay_slot: relay.clone(),
            consumers: Vec::new(),
        };
        let tree = ActorTree::start(args).await.unwrap();
        Self { server, store, tree, relay, writer, metrics, shared_status, clock: test_clock, _dir: None }
    }

    /// Commits events in one transaction on a separate connection, as an application would, and wakes the relay.
    pub(crate) fn insert(&self, events: &[(&str, i64)]) {
        let conn = rusqlite::Connection::open(self.store.path()).unwrap();
        conn.busy_timeout(Duration::from_secs(5)).unwrap();
        conn.execute_batch("BEGIN IMMEDIATE").unwrap();
        for (aggregate, version) in events {
            conn.execute(
                "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                     schema_version, payload_json) VALUES (?1, 'asset', ?2, ?3, 'asset.updated', 1, '{}')",
                rusqlite::params![format!("{aggregate}-{version}"), aggregate, version],
            )
            .unwrap();
        }
        conn.execute_batch("COMMIT").unwrap();
        self.relay.cast(RelayMsg::Input(LeaderInput::Wake { modified: false }));
    }

    /// Executes SQL on a separate connection, and notifies the relay that another program has modified the outbox.
    pub(crate) fn sql(&self, statement: &str) {
        let conn = rusqlite::Connection::open(self.store.path()).unwrap();
        conn.busy_timeout(Duration::from_secs(5)).unwrap();
        conn.execute_batch(statement).unwrap();
        self.relay.cast(RelayMsg::Input(LeaderInput::Wake { modified: true }));
    }

    /// Runs `SELECT count(*) FROM {from}`.
    pub(crate) fn count(&self, from: &str) -> usize {
        let conn = rusqlite::Connection::open(self.store.path()).unwrap();
        let sql = format!("SELECT count(*) FROM {from}");
        conn.query_row(&sql, [], |r| r.get::<_, i64>(0)).unwrap() as usize
    }

    pub(crate) fn query_i64(&self, query: &str) -> i64 {
        let conn = rusqlite::Connection::open(self.store.path()).unwrap();
        conn.busy_timeout(Duration::from_secs(5)).unwrap();
        conn.query_row(query, [], |r| r.get(0)).unwrap()
    }

    pub(crate) async fn eventually(&self, what: &str, mut condition: impl FnMut() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(20);
        while !condition() {
            assert!(
                Instant::now() < deadline,
                "timed out after 20 s waiting for {what:?}; stored: {:?}; rows: {}",
                self.server.stored(),
                self.rows()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits for `count` rounds of the leader, in which the relay has had its turn to act on earlier changes. They are
    /// visible as the heartbeats with which it answers those of a standby.
    pub(crate) async fn await_rounds(&self, count: usize) {
        const ASK: &str = "PRAGMA synchronous = OFF;
            INSERT INTO outboxd_meta (key, value) VALUES ('standby_seen_ms', 1)
            ON CONFLICT (key) DO UPDATE SET value = value + 1";
        const ANSWER: &str = "SELECT coalesce(max(value + 0), 0) FROM outboxd_meta WHERE key = 'owner_seen_ms'";
        let standby = rusqlite::Connection::open(self.store.path()).unwrap();
        standby.busy_timeout(Duration::from_secs(20)).unwrap();
        for _ in 0..count {
            let previous = self.query_i64(ANSWER);
            self.eventually("a heartbeat of the leader", || {
                standby.execute_batch(ASK).unwrap();
                self.query_i64(ANSWER) != previous
            })
            .await;
        }
    }

    fn rows(&self) -> String {
        let conn = rusqlite::Connection::open(self.store.path()).unwrap();
        let mut statement = conn.prepare("SELECT event_id, status, attempt_count FROM outbox_events").unwrap();
        let rows = statement
            .query_map([], |r| {
                Ok(format!("{} {} {}", r.get::<_, String>(0)?, r.get::<_, String>(1)?, r.get::<_, i64>(2)?))
            })
            .unwrap();
        rows.map(Result::unwrap).collect::<Vec<_>>().join(", ")
    }
}

/// Returns the versions of each aggregate in stream order.
pub(crate) fn by_aggregate(stored: &[String]) -> HashMap<String, Vec<i64>> {
    let mut versions: HashMap<String, Vec<i64>> = HashMap::new();
    for id in stored {
        let (aggregate, version) = id.trim_start_matches("test:").rsplit_once('-').unwrap();
        versions.entry(aggregate.into()).or_default().push(version.parse().unwrap());
    }
    versions
}
