//! HTTP over a real socket, with a board and figures of the test's own, a real file and a real writer.

#[path = "input_tests.rs"]
mod input_tests;
#[path = "operate_tests.rs"]
mod operate_tests;
#[path = "rights_tests.rs"]
mod rights_tests;
#[path = "write_tests.rs"]
mod write_tests;

use std::sync::{Arc, Mutex};

use ractor::Actor;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::either::Either;

use super::*;
use crate::admin::ingest::Ingest;
use crate::database::pool::{Store, StoreOptions};
use crate::database::writer::{Durability, Writer, WriterActor, WriterArgs};
use crate::ports::Clock;
use crate::telemetry::board::{Board, State as Condition};
use crate::telemetry::metrics::Metrics;
use outboxd_core::outbox::figures::Figures;
use outboxd_core::schema;
use outboxd_core::sqlite::connection::Synchronous;
use outboxd_core::sqlite::error::StoreError;

/// How long a request waits for its commit here.
const PATIENCE: Duration = Duration::from_secs(1);

struct Fixed;

impl Clock for Fixed {
    fn now(&self) -> i64 {
        1_800_000_000_000
    }
}

struct World {
    services: Services,
    /// What the database answers; an error where it is `None`.
    figures: Arc<Mutex<Option<Figures>>>,
    rules: watch::Sender<Http>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
    writer: ractor::ActorRef<crate::database::writer::WriterMsg>,
    dir: tempfile::TempDir,
    /// The header with a key, which may do everything.
    key: String,
}

impl Drop for World {
    fn drop(&mut self) {
        self.task.abort();
        self.writer.stop(None);
    }
}

async fn world(listen: &str) -> World {
    world_under(Http { listen: listen.into(), ..Http::default() }).await
}

async fn world_under(rules: Http) -> World {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    schema::init(&path, "test", false).unwrap();
    let store = Store::open(&StoreOptions::new(&path)).await.unwrap();
    let (board, writer) = (Board::default(), Writer::default());
    let args = WriterArgs {
        store: store.clone(),
        board: board.clone(),
        metrics: Metrics::new(),
        clock: Arc::new(Fixed),
        durability: Durability { settle: Synchronous::Full, barrier: true },
    };
    let (actor, _) = Actor::spawn(None, WriterActor, args).await.unwrap();
    writer.seat(actor.clone());
    let mut known = Figures::default();
    known.counts.outbox.pending = 4;
    let figures = Arc::new(Mutex::new(Some(known)));
    let shared = figures.clone();
    let read: crate::admin::ReadFigures = Arc::new(move || {
        let answer = shared.lock().unwrap().clone().ok_or(StoreError::Crashed("gone".into()));
        Box::pin(std::future::ready(answer))
    });
    let services = Services {
        board,
        metrics: Metrics::new(),
        clock: Arc::new(Fixed),
        figures: read,
        writer: writer.clone(),
        ingest: Ingest::new(store, writer).patient_for(PATIENCE),
        control: tokio::sync::mpsc::channel(1).0,
        rates: crate::admin::rates::Meter::default(),
        history: crate::admin::history::History::default(),
        keys: crate::admin::keys::Keys::default(),
        sockets: crate::admin::socket::Held::default(),
        inboxes: tokio::sync::watch::channel(Default::default()).1,
    };
    let (rules, receiver) = watch::channel(rules);
    let stop = CancellationToken::new();
    let task = tokio::spawn(run(services.clone(), receiver, stop.clone()));
    let key = format!("Authorization: Bearer {}\r\n", services.keys.issue("uid 7").unwrap());
    World { services, figures, rules, stop, task, writer: actor, dir, key }
}

async fn until<T>(what: &str, mut look: impl FnMut() -> Result<T, String>) -> T {
    let mut last = String::new();
    for _ in 0..1_000 {
        match look() {
            Ok(value) => return value,
            Err(now) => last = now,
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("{what}: not within 10 s, last: {last}");
}

impl World {
    async fn address(&self) -> String {
        until("http is served", || {
            let facts = self.services.board.read();
            if facts.http.listen.is_empty() { Err(facts.http.problem) } else { Ok(facts.http.listen) }
        })
        .await
    }

    async fn get(&self, path: &str) -> (u16, String) {
        let address = self.address().await;
        self.ask(&format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")).await
    }

    async fn ask(&self, request: &str) -> (u16, String) {
        let address = self.address().await;
        let mut stream = match address.strip_prefix(UNIX) {
            Some(path) => Either::Left(UnixStream::connect(path).await.unwrap()),
            None => Either::Right(TcpStream::connect(address).await.unwrap()),
        };
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        let read = tokio::time::timeout(Duration::from_secs(10), stream.read_to_string(&mut answer));
        read.await.expect("no answer within 10 s").unwrap();
        let status = answer.split(' ').nth(1).and_then(|s| s.parse().ok()).unwrap_or(0);
        (status, answer)
    }

    fn running(&self) {
        self.services.board.write(|f| f.state = Condition::Running);
    }
}

#[tokio::test]
async fn livez_is_about_progress_and_nothing_else() {
    let world = world("127.0.0.1:0").await;
    *world.figures.lock().unwrap() = None;
    assert_eq!(world.get("/livez").await.0, 200, "neither the database nor NATS matters");
    drop(world.services.board.loops().register("writer", Duration::ZERO));
    until("the loop is noticed", || {
        let stuck = world.services.board.loops().stuck();
        if stuck.is_empty() { Err("alive".into()) } else { Ok(()) }
    })
    .await;
    let (status, body) = world.get("/livez").await;
    assert_eq!(status, 503);
    assert!(body.contains("loop writer is gone"), "{body}");
}

#[tokio::test]
async fn readyz_needs_the_database_and_tells_of_nats_without_needing_it() {
    let world = world("127.0.0.1:0").await;
    assert_eq!(world.get("/readyz").await.0, 503, "starting");
    world.running();
    let (status, body) = world.get("/readyz").await;
    assert_eq!(status, 200, "{body}");
    assert!(body.contains("\"nats\":\"buffering\""), "{body}");
    world.services.board.write(|f| f.state = Condition::Paused);
    let (status, body) = world.get("/readyz").await;
    assert!(status == 200 && body.contains("\"paused\":true"), "{body}");
    *world.figures.lock().unwrap() = None;
    let (status, body) = world.get("/readyz").await;
    assert!(status == 503 && body.contains("the database worker stopped: gone"), "{body}");
}

#[tokio::test]
async fn readyz_can_need_nats_for_servers_behind_a_balancer() {
    let world = world_under(Http { listen: "127.0.0.1:0".into(), ready_without_nats: false, ..Http::default() }).await;
    world.running();
    assert_eq!(world.get("/readyz").await.0, 503);
    world.services.board.write(|f| f.nats.connected = true);
    assert_eq!(world.get("/readyz").await.0, 200);
    world.services.board.write(|f| f.nats.reason = "stream EVENTS is missing".into());
    let (status, body) = world.get("/readyz").await;
    assert!(status == 503 && body.contains("publishing cannot work"), "{body}");
    assert_eq!(world.get("/livez").await.0, 200, "which never depends on NATS");
}

#[tokio::test]
async fn metrics_status_and_the_page_show_the_same_figures() {
    let world = world("127.0.0.1:0").await;
    world.running();
    let (_, metrics) = world.get("/metrics").await;
    assert!(metrics.contains("outboxd_events{state=\"pending\"} 4"), "{metrics}");
    assert!(metrics.contains("application/openmetrics-text"), "{metrics}");
    let (_, status) = world.get("/v1/status").await;
    let body: Value = serde_json::from_str(status.split("\r\n\r\n").nth(1).unwrap()).unwrap();
    assert_eq!((&body["outbox"]["pending"], &body["state"]), (&json!(4), &json!("running")));
    let (status, page) = world.get("/").await;
    assert!(status == 200 && page.contains("script-src 'self'") && page.contains("/page/page.js"), "{page}");
    let (status, script) = world.get("/page/page.js").await;
    assert!(status == 200 && script.contains("text/javascript; charset=utf-8"), "{script}");
    assert_eq!(world.get("/page/config.toml").await.0, 404);
}

#[tokio::test]
async fn metrics_are_served_while_the_database_is_gone() {
    let world = world("127.0.0.1:0").await;
    *world.figures.lock().unwrap() = None;
    let (status, body) = world.get("/metrics").await;
    assert_eq!(status, 200);
    assert!(body.contains("outboxd_oldest_pending_age_seconds NaN"), "{body}");
    assert_eq!(world.get("/v1/status").await.0, 503);
}

#[tokio::test]
async fn a_foreign_host_is_turned_away() {
    let world = world("127.0.0.1:0").await;
    let ask = |host: &str| format!("GET /livez HTTP/1.1\r\n{host}Connection: close\r\n\r\n");
    for host in ["Host: attacker.example\r\n", "Host: localhost.attacker.example:8787\r\n"] {
        let (status, body) = world.ask(&ask(host)).await;
        assert_eq!(status, 421, "{host}");
        assert!(body.contains("application/problem+json"), "{body}");
    }
    assert_eq!(world.ask(&ask("")).await.0, 400);
    for host in ["Host: localhost:8787\r\n", "Host: 127.0.0.1\r\n", "Host: [::1]:8787\r\n"] {
        assert_eq!(world.ask(&ask(host)).await.0, 200, "{host}");
    }
}

#[tokio::test]
async fn errors_are_problems() {
    let world = world("127.0.0.1:0").await;
    let (status, body) = world.get("/nothing").await;
    assert!(status == 404 && body.contains("application/problem+json"), "{body}");
    let address = world.address().await;
    let request = format!("DELETE /livez HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    let (status, body) = world.ask(&request).await;
    assert!(status == 405 && body.contains("\"status\":405"), "{body}");
}

#[tokio::test]
async fn a_taken_port_is_a_problem_in_status_and_is_tried_again() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let world = world(&address).await;
    until("the problem is told", || {
        let facts = world.services.board.read();
        if facts.http.problem.contains(&address) { Ok(()) } else { Err(facts.http.problem) }
    })
    .await;
    drop(taken);
    assert_eq!(world.get("/livez").await.0, 200);
    assert_eq!(world.services.board.read().http.problem, "");
}

#[tokio::test]
async fn the_listener_moves_and_can_be_switched_off() {
    let world = world("127.0.0.1:0").await;
    let first = world.address().await;
    world.rules.send_replace(Http { listen: ":0".into(), ..Http::default() });
    until("another port", || {
        let now = world.services.board.read().http.listen;
        if now.is_empty() || now == first { Err(now) } else { Ok(()) }
    })
    .await;
    assert_eq!(world.get("/livez").await.0, 200);
    until("the old port is closed", || match std::net::TcpStream::connect(&first) {
        Ok(_) => Err("it is open".into()),
        Err(_) => Ok(()),
    })
    .await;
    world.rules.send_replace(Http { listen: String::new(), ..Http::default() });
    until("off", || {
        let now = world.services.board.read().http.listen;
        if now.is_empty() { Ok(()) } else { Err(now) }
    })
    .await;
}

#[tokio::test]
async fn a_request_that_is_under_way_finishes_when_the_rules_change() {
    let world = world("127.0.0.1:0").await;
    let address = world.address().await;
    let mut stream = TcpStream::connect(&address).await.unwrap();
    let head = format!(
        "POST /v1/events HTTP/1.1\r\nHost: {address}\r\n{}Content-Type: application/x-ndjson\r\n\
         Transfer-Encoding: chunked\r\n\r\n",
        world.key
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    // its answer has begun, and ends with the last chunk of the request
    stream.read_exact(&mut [0; 1]).await.unwrap();
    world.rules.send_replace(Http { listen: String::new(), ..Http::default() });
    until("the port is closed", || match std::net::TcpStream::connect(&address) {
        Ok(_) => Err("it is open".into()),
        Err(_) => Ok(()),
    })
    .await;
    stream.write_all(b"0\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.ends_with("\r\n\r\n0\r\n\r\n"), "{answer}");
}

#[tokio::test]
async fn a_stop_ends_it_though_a_client_holds_its_connection() {
    let mut world = world("127.0.0.1:0").await;
    let _idle = TcpStream::connect(world.address().await).await.unwrap();
    world.stop.cancel();
    let task = std::mem::replace(&mut world.task, tokio::spawn(async {}));
    tokio::time::timeout(Duration::from_secs(10), task).await.expect("it did not end within 10 s").unwrap();
}
