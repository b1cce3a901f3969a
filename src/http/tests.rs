//! Tests of the HTTP server over a real socket, with a real database and writer but stubbed status and statistics.

mod access;
mod browse;
mod input;
mod operate;
mod quotations;
mod write;

use std::sync::{Arc, Mutex};

use axum::http::header;
use axum::response::IntoResponse;
use ractor::Actor;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

use super::*;
use crate::config::UNIX_PREFIX;
use crate::control::ingest::Ingest;
use crate::database::policy::FilePolicy;
use crate::database::pool::{Store, StoreOptions};
use crate::database::writer::{Durability, Writer, WriterActor, WriterArgs};
use crate::ports::Clock;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::shared_status::{DatabasePhase, SharedDatabaseStatus, SharedProcessStatus};
use outboxd_admin::reports::statistics::DatabaseStats;
use outboxd_store::sqlite::connection::Synchronous;
use outboxd_store::sqlite::error::StoreError;

/// How long a request waits for its commit in the test of that timeout. A commit to a busy disk can take over a second.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(3);

struct FixedClock;

impl Clock for FixedClock {
    fn now(&self) -> i64 {
        1_800_000_000_000
    }
}

struct TestServer {
    services: Services,
    /// The stubbed database statistics. `None` makes reading them fail.
    statistics: Arc<Mutex<Option<DatabaseStats>>>,
    config: watch::Sender<Http>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
    writer: ractor::ActorRef<crate::database::writer::WriterMsg>,
    dir: tempfile::TempDir,
    /// An `Authorization` header line with a dashboard key, which has every role.
    key: String,
}

impl Drop for TestServer {
    fn drop(&mut self) {
        self.task.abort();
        self.writer.stop(None);
    }
}

async fn start_server(listen: &str) -> TestServer {
    start_server_with(Http { listen: listen.into(), ..Http::default() }).await
}

async fn start_server_with(config: Http) -> TestServer {
    start_server_with_timeout(config, crate::limits::HTTP_COMMIT_TIMEOUT).await
}

async fn start_server_with_timeout(config: Http, commit_timeout: Duration) -> TestServer {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    outboxd_setup::init(&path, "test", false).unwrap();
    let store = Store::open(&StoreOptions::new(&path)).await.unwrap();
    let shared_status = SharedDatabaseStatus::default();
    let writer = Writer::default();
    let args = WriterArgs {
        store: store.clone(),
        shared_status: shared_status.clone(),
        metrics: Metrics::new(),
        clock: Arc::new(FixedClock),
        durability: Durability { record_results: Synchronous::Full, barrier: true },
        policy: FilePolicy::ALWAYS_OPEN,
    };
    let (actor, _) = Actor::spawn(None, WriterActor, args).await.unwrap();
    writer.set(actor.clone());
    let mut statistics = DatabaseStats::default();
    statistics.counts.outbox.pending = 4;
    let figures = Arc::new(Mutex::new(Some(statistics)));
    let shared = figures.clone();
    let read: crate::status::stats::StatsReader = Arc::new(move || {
        let result = shared.lock().unwrap().clone().ok_or(StoreError::Crashed("gone".into()));
        Box::pin(std::future::ready(result))
    });
    let services = Services {
        process_status: SharedProcessStatus::default(),
        metrics: Metrics::new(),
        clock: Arc::new(FixedClock),
        control: tokio::sync::mpsc::channel(1).0,
        keys: crate::control::dashboard_keys::DashboardKeys::default(),
        sockets: crate::control::socket::PreboundSockets::default(),
        database: crate::control::DatabaseServices {
            status: shared_status,
            stats: read,
            read_check: crate::status::stats::read_check(store.clone().into()),
            writer: writer.clone(),
            ingest: Ingest::new(store, writer).with_timeout(commit_timeout),
            rates: crate::control::rates::RateMeter::default(),
            history: crate::control::history::History::default(),
            inboxes: tokio::sync::watch::channel(Default::default()).1,
        },
        streams: None,
        tenants: None,
    };
    let (config, receiver) = watch::channel(config);
    let stop = CancellationToken::new();
    let task = tokio::spawn(run(services.clone(), receiver, stop.clone()));
    let key = format!("Authorization: Bearer {}\r\n", services.keys.issue("uid 7").unwrap());
    TestServer { services, statistics: figures, config, stop, task, writer: actor, dir, key }
}

async fn wait_until<T>(what: &str, mut check: impl FnMut() -> Result<T, String>) -> T {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(30);
    loop {
        match check() {
            Ok(value) => return value,
            Err(state) => assert!(tokio::time::Instant::now() < deadline, "{what}: timed out, last: {state}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

impl TestServer {
    async fn address(&self) -> String {
        wait_until("the server is listening", || {
            let status = self.services.process_status.snapshot();
            if status.http.listen.is_empty() { Err(status.http.problem) } else { Ok(status.http.listen) }
        })
        .await
    }

    async fn get(&self, path: &str) -> (u16, String) {
        let address = self.address().await;
        self.send_raw(&format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")).await
    }

    async fn get_with_key(&self, path: &str) -> (u16, String) {
        self.send_raw(&format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n{}Connection: close\r\n\r\n", self.key)).await
    }

    async fn send_raw(&self, request: &str) -> (u16, String) {
        let address = self.address().await;
        let mut stream = match address.strip_prefix(UNIX_PREFIX) {
            Some(path) => Either::Left(UnixStream::connect(path).await.unwrap()),
            None => Either::Right(TcpStream::connect(address).await.unwrap()),
        };
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        let read = tokio::time::timeout(Duration::from_secs(10), stream.read_to_string(&mut response));
        read.await.expect("no response within 10 s").unwrap();
        let status = response.split(' ').nth(1).and_then(|s| s.parse().ok()).unwrap_or(0);
        (status, response)
    }

    fn set_running(&self) {
        self.services.database.status.update(|status| status.phase = DatabasePhase::Running);
    }
}

#[tokio::test]
async fn livez_depends_only_on_heartbeats() {
    let server = start_server("127.0.0.1:0").await;
    *server.statistics.lock().unwrap() = None;
    assert_eq!(server.get("/livez").await.0, 200, "neither the database nor NATS matters");
    drop(server.services.database.status.loops().register("writer", Duration::ZERO));
    wait_until("the loop is reported as stuck", || {
        let stuck = server.services.database.status.loops().stuck();
        if stuck.is_empty() { Err("alive".into()) } else { Ok(()) }
    })
    .await;
    let (status, body) = server.get("/livez").await;
    assert_eq!(status, 503);
    assert!(body.contains("loop writer has not been running"), "{body}");
}

#[tokio::test]
async fn readyz_requires_the_database_but_only_reports_nats() {
    let server = start_server("127.0.0.1:0").await;
    assert_eq!(server.get("/readyz").await.0, 503, "starting");
    server.set_running();
    let (status, body) = server.get("/readyz").await;
    assert_eq!(status, 200, "{body}");
    assert!(body.contains("\"nats\":\"buffering\""), "{body}");
    server.services.database.status.update(|status| status.phase = DatabasePhase::Paused);
    let (status, body) = server.get("/readyz").await;
    assert!(status == 200 && body.contains("\"paused\":true"), "{body}");
    *server.statistics.lock().unwrap() = None;
    assert_eq!(server.get("/readyz").await.0, 200, "it does not count the events");
    let application = rusqlite::Connection::open(server.dir.path().join("app.db")).unwrap();
    application.execute_batch("DROP INDEX idx_outbox_delivery").unwrap();
    let (status, body) = server.get("/readyz").await;
    assert!(status == 503 && body.contains("schema objects are missing: index idx_outbox_delivery"), "{body}");
}

#[tokio::test]
async fn readyz_can_be_configured_to_require_nats() {
    let server =
        start_server_with(Http { listen: "127.0.0.1:0".into(), ready_without_nats: false, ..Http::default() }).await;
    server.set_running();
    assert_eq!(server.get("/readyz").await.0, 503);
    server.services.process_status.update(|f| f.nats.connected = true);
    assert_eq!(server.get("/readyz").await.0, 200);
    server.services.process_status.update(|f| f.nats.reason = "stream EVENTS is missing".into());
    let (status, body) = server.get("/readyz").await;
    assert!(status == 503 && body.contains("publishing cannot work"), "{body}");
    assert_eq!(server.get("/livez").await.0, 200, "liveness never depends on NATS");
}

#[tokio::test]
async fn metrics_status_and_dashboard_are_served() {
    let server = start_server("127.0.0.1:0").await;
    server.set_running();
    let (_, metrics) = server.get("/metrics").await;
    assert!(metrics.contains("outboxd_events{state=\"pending\"} 4"), "{metrics}");
    assert!(metrics.contains("application/openmetrics-text"), "{metrics}");
    let (_, status) = server.get_with_key("/v1/status").await;
    let body: Value = serde_json::from_str(status.split("\r\n\r\n").nth(1).unwrap()).unwrap();
    assert_eq!((&body["outbox"]["pending"], &body["state"]), (&json!(4), &json!("running")));
    let (status, page) = server.get("/").await;
    assert!(status == 200 && page.contains("script-src 'self'") && page.contains("/page/page.js"), "{page}");
    let (status, script) = server.get("/page/page.js").await;
    assert!(status == 200 && script.contains("text/javascript; charset=utf-8"), "{script}");
    assert_eq!(server.get("/page/config.toml").await.0, 404);
}

#[tokio::test]
async fn metrics_are_served_while_the_database_is_unavailable() {
    let server = start_server("127.0.0.1:0").await;
    *server.statistics.lock().unwrap() = None;
    let (status, body) = server.get("/metrics").await;
    assert_eq!(status, 200);
    assert!(body.contains("outboxd_oldest_pending_age_seconds NaN"), "{body}");
    assert_eq!(server.get_with_key("/v1/status").await.0, 503);
}

#[tokio::test]
async fn unknown_host_is_rejected() {
    let server = start_server("127.0.0.1:0").await;
    let request = |host: &str| format!("GET /livez HTTP/1.1\r\n{host}Connection: close\r\n\r\n");
    for host in ["Host: attacker.example\r\n", "Host: localhost.attacker.example:8787\r\n"] {
        let (status, body) = server.send_raw(&request(host)).await;
        assert_eq!(status, 421, "{host}");
        assert!(body.contains("application/problem+json"), "{body}");
    }
    assert_eq!(server.send_raw(&request("")).await.0, 400);
    for host in ["Host: localhost:8787\r\n", "Host: 127.0.0.1\r\n", "Host: [::1]:8787\r\n"] {
        assert_eq!(server.send_raw(&request(host)).await.0, 200, "{host}");
    }
}

#[tokio::test]
async fn errors_are_problem_documents() {
    let server = start_server("127.0.0.1:0").await;
    let (status, body) = server.get("/nothing").await;
    assert!(status == 404 && body.contains("application/problem+json"), "{body}");
    let address = server.address().await;
    let request = format!("DELETE /livez HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let (status, body) = server.send_raw(&request).await;
    assert!(status == 405 && body.contains("\"status\":405"), "{body}");
}

#[tokio::test]
async fn port_in_use_is_reported_and_retried() {
    let occupier = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = occupier.local_addr().unwrap().to_string();
    let server = start_server(&address).await;
    wait_until("the bind error is reported", || {
        let status = server.services.process_status.snapshot();
        if status.http.problem.contains(&address) { Ok(()) } else { Err(status.http.problem) }
    })
    .await;
    drop(occupier);
    assert_eq!(server.get("/livez").await.0, 200);
    assert_eq!(server.services.process_status.snapshot().http.problem, "");
}

#[tokio::test]
async fn listener_can_be_moved_and_disabled() {
    let server = start_server("127.0.0.1:0").await;
    let first = server.address().await;
    server.config.send_replace(Http { listen: ":0".into(), ..Http::default() });
    wait_until("another port", || {
        let listen = server.services.process_status.snapshot().http.listen;
        if listen.is_empty() || listen == first { Err(listen) } else { Ok(()) }
    })
    .await;
    assert_eq!(server.get("/livez").await.0, 200);
    wait_until("the old port is closed", || match std::net::TcpStream::connect(&first) {
        Ok(_) => Err("it is open".into()),
        Err(_) => Ok(()),
    })
    .await;
    server.config.send_replace(Http { listen: String::new(), ..Http::default() });
    wait_until("off", || {
        let listen = server.services.process_status.snapshot().http.listen;
        if listen.is_empty() { Ok(()) } else { Err(listen) }
    })
    .await;
}

#[tokio::test]
async fn request_in_progress_finishes_after_a_configuration_change() {
    let server = start_server("127.0.0.1:0").await;
    let address = server.address().await;
    let mut stream = TcpStream::connect(&address).await.unwrap();
    let head = format!(
        "POST /v1/events HTTP/1.1\r\nHost: {address}\r\n{}Content-Type: application/x-ndjson\r\n\
         Transfer-Encoding: chunked\r\n\r\n",
        server.key
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    // The response has started, and ends after the last chunk of the request.
    stream.read_exact(&mut [0; 1]).await.unwrap();
    server.config.send_replace(Http { listen: String::new(), ..Http::default() });
    wait_until("the port is closed", || match std::net::TcpStream::connect(&address) {
        Ok(_) => Err("it is open".into()),
        Err(_) => Ok(()),
    })
    .await;
    stream.write_all(b"0\r\n\r\n").await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert!(response.ends_with("\r\n\r\n0\r\n\r\n"), "{response}");
}

#[tokio::test]
async fn idle_connection_does_not_block_shutdown() {
    let mut server = start_server("127.0.0.1:0").await;
    let _idle = TcpStream::connect(server.address().await).await.unwrap();
    server.stop.cancel();
    let task = std::mem::replace(&mut server.task, tokio::spawn(async {}));
    tokio::time::timeout(Duration::from_secs(10), task).await.expect("the server did not stop within 10 s").unwrap();
}
