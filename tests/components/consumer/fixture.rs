//! Test fixtures: a hub (store, writer, consumer and source, wired as in the daemon) on a real database, and a stream.

#![allow(dead_code, unreachable_pub)]

#[path = "../../support/raw.rs"]
mod raw;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_nats::HeaderMap;
use async_nats::jetstream::{self, stream};
use ractor::{Actor, ActorRef};
use rusqlite::Connection;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use outboxd::config::{self, Config};
use outboxd::daemon::SystemClock;
use outboxd::database::DatabaseContext;
use outboxd::database::policy::FilePolicy;
use outboxd::database::pool::{Store, StoreOptions};
use outboxd::database::writer::{Durability, Writer, WriterActor, WriterArgs, WriterMsg};
use outboxd::inbox::consumer::{Consumer, ConsumerArgs, ConsumerMsg};
use outboxd::nats::consume::{JetStreamSource, PullSettings};
use outboxd::ports::MessageSource;
use outboxd::telemetry::metrics::Metrics;
use outboxd::telemetry::shared_status::SharedDatabaseStatus;
use outboxd_copy::TableCopier;
use outboxd_inbox::handlers::Handlers;
use outboxd_inbox::handlers::inboxes::Inbox;
use outboxd_lab::server::NatsServer;
use outboxd_store::sqlite::connection::Synchronous;

pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Polls until `probe` returns `expected`. On timeout, panics with the last value.
pub async fn eventually<T: PartialEq + std::fmt::Debug>(what: &str, expected: T, mut probe: impl FnMut() -> T) {
    eventually_within(what, TIMEOUT, expected, &mut probe).await;
}

pub async fn eventually_within<T: PartialEq + std::fmt::Debug>(
    what: &str,
    timeout: Duration,
    expected: T,
    mut probe: impl FnMut() -> T,
) {
    let deadline = std::time::Instant::now() + timeout;
    loop {
        let actual = probe();
        if actual == expected {
            return;
        }
        assert!(std::time::Instant::now() < deadline, "{what}: expected {expected:?}, last value {actual:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Returns the configuration of a hub with one durable consumer and a handler that records each event.
pub fn hub_config(url: &str) -> Config {
    let mut config = Config::default();
    config.nats.urls = vec![url.to_owned()];
    config.inbox.enabled = true;
    config.inbox.durable = "hub".into();
    config.inbox.ack_wait = Duration::from_secs(2);
    config.inbox.max_deliver = 3;
    config.inbox.handler = vec![handler("*", RECORD_EFFECT)];
    config
}

/// Records an effect. The table has no unique constraint, which would hide a second effect of the same event.
pub const RECORD_EFFECT: &str =
    "INSERT INTO effects (event_id, aggregate_id, version) VALUES (:event_id, :aggregate_id, :aggregate_version)";

pub fn handler(event_type: &str, sql: &str) -> config::Handler {
    config::Handler { event_type: event_type.into(), apply: config::Apply::Sql, sql: sql.into(), ..Default::default() }
}

/// The database of a hub.
pub struct TestDatabase {
    pub dir: tempfile::TempDir,
    pub path: PathBuf,
}

impl TestDatabase {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("hub.db");
        outboxd_setup::init(&path, "hub", false).unwrap();
        let conn = Connection::open(&path).unwrap();
        conn.execute_batch(
            "CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT, aggregate_id TEXT, version INTEGER)",
        )
        .unwrap();
        Self { dir, path }
    }

    pub fn conn(&self) -> Connection {
        let conn = Connection::open(&self.path).unwrap();
        conn.busy_timeout(Duration::from_secs(20)).unwrap();
        conn
    }

    pub fn query_int(&self, sql: &str) -> i64 {
        self.conn().query_row(sql, [], |row| row.get(0)).unwrap()
    }

    pub fn query_strings(&self, sql: &str) -> Vec<String> {
        let conn = self.conn();
        let mut statement = conn.prepare(sql).unwrap();
        let rows = statement.query_map([], |row| row.get(0)).unwrap();
        rows.map(|row| row.unwrap()).collect()
    }

    pub fn effects(&self) -> i64 {
        self.query_int("SELECT count(*) FROM effects")
    }

    /// Returns the number of events with several effects, and the number applied after a later version.
    pub fn duplicated_and_reordered(&self) -> (i64, i64) {
        let twice = "SELECT count(*) FROM (SELECT 1 FROM effects GROUP BY event_id HAVING count(*) > 1)";
        let order = "SELECT count(*) FROM effects a WHERE EXISTS (SELECT 1 FROM effects b
            WHERE b.aggregate_id = a.aggregate_id AND b.n < a.n AND b.version > a.version)";
        (self.query_int(twice), self.query_int(order))
    }

    pub fn dead_letters(&self) -> i64 {
        self.query_int("SELECT count(*) FROM inbox_events WHERE state = 'dead'")
    }
}

/// Returns the pull settings for a configuration.
pub fn settings(config: &Config) -> PullSettings {
    PullSettings { is_leader: false, ..PullSettings::new(config, &config.inbox, "hub") }
}

/// A running hub.
pub struct Hub {
    pub status: SharedDatabaseStatus,
    pub metrics: Metrics,
    pub consumer: ActorRef<ConsumerMsg>,
    pub source: Arc<JetStreamSource>,
    writer: ActorRef<WriterMsg>,
    tasks: Vec<JoinHandle<()>>,
}

impl Hub {
    pub async fn start(path: &Path, config: &Config) -> Self {
        Self::start_with(path, config, |source| source).await
    }

    /// Starts a hub whose source is wrapped by `wrap`.
    pub async fn start_with(
        path: &Path,
        config: &Config,
        wrap: impl FnOnce(Arc<dyn MessageSource>) -> Arc<dyn MessageSource>,
    ) -> Self {
        let store = Store::open(&StoreOptions::new(path)).await.unwrap();
        let shared_status = SharedDatabaseStatus::default();
        let metrics = Metrics::new();
        let clock = Arc::new(SystemClock);
        let args = WriterArgs {
            store: store.clone(),
            shared_status: shared_status.clone(),
            metrics: metrics.clone(),
            clock: clock.clone(),
            durability: Durability { record_results: Synchronous::Full, barrier: true },
            policy: FilePolicy::ALWAYS_OPEN,
        };
        let (writer, writer_task) = Actor::spawn(None, WriterActor, args).await.unwrap();
        let handle = Writer::default();
        handle.set(writer.clone());
        let settings = settings(config);
        let source = Arc::new(JetStreamSource::new(settings, shared_status.clone()));
        let args = ConsumerArgs {
            twin_suspected: Arc::default(),
            context: DatabaseContext {
                store,
                writer: handle,
                clock,
                shared_status: shared_status.clone(),
                metrics: metrics.clone(),
                policy: FilePolicy::ALWAYS_OPEN,
            },
            source: wrap(source.clone()),
            inbox: Arc::new(Inbox::new(config.inbox.settings("hub"), &Handlers::new(), &TableCopier)),
            leadership: watch::channel(outboxd::database::LeaderStatus::Leader).1,
        };
        let (consumer, consumer_task) = Actor::spawn(None, Consumer, args).await.unwrap();
        Self { status: shared_status, metrics, consumer, source, writer, tasks: vec![consumer_task, writer_task] }
    }

    /// Shuts down as the daemon does, applying and acking the batches in progress.
    pub async fn stop(self) {
        ractor::call_t!(self.consumer, ConsumerMsg::Quiesce, 20_000).unwrap();
        self.consumer.drain().unwrap();
        self.writer.drain().unwrap();
        self.join().await;
    }

    /// Stops like `kill -9`, dropping the batches in progress.
    pub async fn crash(self) {
        self.consumer.kill();
        self.writer.kill();
        self.join().await;
    }

    async fn join(self) {
        for task in self.tasks {
            tokio::time::timeout(TIMEOUT, task).await.expect("an actor did not stop").unwrap();
        }
    }

    pub fn reason(&self) -> String {
        self.status.snapshot().inbox_reason()
    }

    pub fn is_connected(&self) -> bool {
        self.status.snapshot().inbox_connected()
    }
}

/// A nats-server with the stream, and a client that publishes to it.
pub struct TestStream {
    pub server: NatsServer,
    pub dir: tempfile::TempDir,
}

impl TestStream {
    pub async fn start() -> Self {
        Self::start_with("").await
    }

    /// Starts a server with additional configuration.
    pub async fn start_with(extra: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = NatsServer::start_with(dir.path(), extra).unwrap();
        let feed = Self { server, dir };
        feed.create_stream().await;
        feed
    }

    pub async fn client(&self) -> async_nats::Client {
        let options = async_nats::ConnectOptions::new().retry_on_initial_connect();
        let client = options.connect(self.server.url()).await.unwrap();
        // After this round trip the client knows the server's limits.
        client.flush().await.unwrap();
        client
    }

    pub async fn js(&self) -> jetstream::Context {
        jetstream::new(self.client().await)
    }

    pub async fn create_stream(&self) {
        self.create_stream_with(stream::RetentionPolicy::Limits).await;
    }

    pub async fn create_stream_with(&self, retention: stream::RetentionPolicy) {
        let config = stream::Config {
            retention,
            name: "EVENTS".into(),
            subjects: vec!["events.>".into()],
            ..Default::default()
        };
        self.js().await.create_stream(config).await.unwrap();
    }

    pub async fn delete_stream(&self) {
        self.js().await.delete_stream("EVENTS").await.unwrap();
    }

    /// Publishes events with headers as a relay does, waiting for each ack.
    pub async fn publish(&self, events: &[Event]) {
        let js = self.js().await;
        for event in events {
            js.publish_with_headers(event.subject(), event.headers(), event.body().into())
                .await
                .unwrap()
                .await
                .unwrap();
        }
    }

    /// Publishes a body without headers.
    pub async fn publish_raw(&self, subject: &str, body: &[u8]) {
        let js = self.js().await;
        js.publish(subject.to_owned(), body.to_vec().into()).await.unwrap().await.unwrap();
    }

    /// Publishes a message with arbitrary bytes as its header block.
    pub fn publish_block(&self, subject: &str, block: &[u8], body: &[u8]) {
        raw::publish_block(self.server.port(), subject, block, body);
    }

    pub async fn consumer(&self) -> Option<jetstream::consumer::Info> {
        let stream = self.js().await.get_stream("EVENTS").await.ok()?;
        stream.consumer_info("hub").await.ok()
    }

    /// Waits until the consumer's state on the server satisfies `predicate`.
    pub async fn await_consumer(&self, what: &str, predicate: impl Fn(&jetstream::consumer::Info) -> bool) {
        let deadline = std::time::Instant::now() + TIMEOUT;
        loop {
            let info = self.consumer().await;
            if info.as_ref().is_some_and(&predicate) {
                return;
            }
            assert!(std::time::Instant::now() < deadline, "{what}: {info:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until the consumer has no unacked or pending messages.
    pub async fn await_idle(&self) {
        self.await_consumer("no messages remain", |info| (info.num_ack_pending, info.num_pending) == (0, 0)).await;
    }
}

/// A test event from the source `plant`.
#[derive(Clone, Debug)]
pub struct Event {
    pub id: String,
    pub aggregate: String,
    pub version: i64,
    pub data: String,
}

impl Event {
    pub fn new(aggregate: &str, version: i64) -> Self {
        Self {
            id: format!("e-{aggregate}-{version}"),
            aggregate: aggregate.into(),
            version,
            data: format!(r#"{{"name":"Pump {aggregate}","material":"S45C","n":{version}}}"#),
        }
    }

    /// Returns `count` events for each of `aggregates` aggregates, interleaved, starting at version `first`.
    pub fn many(aggregates: usize, first: i64, count: i64) -> Vec<Self> {
        (first..first + count).flat_map(|v| (0..aggregates).map(move |a| Self::new(&format!("a{a}"), v))).collect()
    }

    pub fn subject(&self) -> String {
        format!("events.asset.{}.updated", self.aggregate)
    }

    pub fn body(&self) -> String {
        let Self { id, aggregate, version, data } = self;
        format!(
            r#"{{"event_id":"{id}","event_type":"asset.updated","schema_version":1,"aggregate_type":"asset","aggregate_id":"{aggregate}","aggregate_version":{version},"occurred_at":"2026-10-07T01:20:00Z","data":{data}}}"#
        )
    }

    pub fn headers(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert("ce-id", self.id.as_str());
        headers.insert("ce-source", "plant");
        headers.insert("ce-type", "asset.updated");
        headers
    }
}
