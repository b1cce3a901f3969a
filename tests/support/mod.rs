//! What the tests that run the real executable share: a world of one nats-server and some nodes, waiting on levels,
//! and a proxy that cuts or swallows the connection between them.
//!
//! Each test file is a crate of its own and uses a part of this.
#![allow(dead_code, unreachable_pub)]

pub mod orders;
pub mod proxy;
pub mod raw;
pub mod report;

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outboxd_lab::application::{self, Application, ExpectedEvents};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::http::HttpClient;
use outboxd_lab::nats_client::Client;
use outboxd_lab::node::Node;
use outboxd_lab::server::{NatsServer, ServerOptions};
use outboxd_lab::wait;
use outboxd_lab::workdir::Workdir;
use rustix::process::Signal;
use serde_json::Value;

/// The executable under test.
pub fn executable() -> PathBuf {
    env!("CARGO_BIN_EXE_outboxd").into()
}

/// Waits for a level; a level that does not come fails the test with what was seen last.
pub fn eventually<T, E: Display>(what: &str, bound: Duration, look: impl FnMut() -> Result<T, E>) -> T {
    wait::until(what, bound, look).unwrap_or_else(|late| panic!("{late}"))
}

/// Waits for something in the status.
pub fn await_status(node: &Node, what: &str, bound: Duration, wanted: impl Fn(&Value) -> bool) -> Value {
    eventually(what, bound, || match node.status() {
        Ok(status) if wanted(&status) => Ok(status),
        Ok(status) => Err(status.to_string()),
        Err(e) => Err(e.to_string()),
    })
}

/// Seconds, shorter to read.
pub const fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A nats-server and a folder for nodes. Fields drop in this order: the server, then the folder.
pub struct World {
    pub nats: NatsServer,
    pub ledger: ExpectedEvents,
    dir: Workdir,
}

impl World {
    pub fn new() -> Self {
        Self::with("")
    }

    /// A server with more lines of configuration.
    pub fn with(extra: &str) -> Self {
        Self::planned(ServerOptions { extra: extra.to_owned(), ..ServerOptions::default() })
    }

    /// A server that is as the plan says.
    pub fn planned(plan: ServerOptions) -> Self {
        Self::prepared(plan, |_| ())
    }

    /// The same in a folder that is made ready first.
    pub fn prepared(plan: ServerOptions, prepare: impl FnOnce(&Path)) -> Self {
        let dir = Workdir::new("test").expect("a folder");
        let folder = dir.path().join("nats");
        std::fs::create_dir(&folder).expect("a folder for the server");
        prepare(&folder);
        let nats = NatsServer::start_with_options(&folder, plan).expect("a nats-server");
        Self { nats, ledger: ExpectedEvents::default(), dir }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// A node with an initialised database, not started. Leases and acks are short, so that a test of them is too.
    pub fn node(&self, name: &str) -> Node {
        let node = self.bare_node(name);
        node.init(&["--example"]).expect("db init");
        node
    }

    /// A node without a database.
    pub fn bare_node(&self, name: &str) -> Node {
        let mut node = Node::new(&executable(), self.path(), name, &self.nats.url()).expect("a node");
        node.set("relay.lease", "3s").set("relay.ack_wait", "1s").set("log.format", "text");
        node.write_config().expect("config.toml");
        node
    }

    /// An application that writes to the database of a node.
    pub fn application(&self, node: &Node) -> Application {
        let record = node.dir().join("committed");
        Application::open(&node.database(), &record, &self.ledger).expect("an application")
    }

    /// A plain client of the server.
    pub fn client(&self) -> Client {
        Client::connect(&self.nats.url()).expect("a client")
    }

    /// Judges what the stream holds.
    pub fn proof(&self) -> DeliveryReport {
        DeliveryReport::check(&self.ledger, &self.client().messages("EVENTS").expect("the stream"))
    }
}

/// Waits until every event of the node's outbox is published.
pub fn await_published(node: &Node, wanted: usize, bound: Duration) {
    eventually(&format!("{wanted} published"), bound, || {
        let published = application::count_by_status(&node.database(), "published").map_err(|e| e.to_string())?;
        if published == wanted as i64 { Ok(()) } else { Err(format!("{published} published")) }
    });
}

/// Rows in a status.
pub fn count(node: &Node, status: &str) -> i64 {
    application::count_by_status(&node.database(), status).expect("readable")
}

/// Events that the inbox has processed.
pub fn processed(node: &Node) -> i64 {
    application::query_i64(&node.database(), "SELECT count(*) FROM processed_events").expect("readable")
}

/// Status and body of a page of the daemon's HTTP.
pub fn get(address: &str, path: &str) -> (u16, String) {
    let answer =
        HttpClient::connect(address).and_then(|mut http| http.send("GET", path, &[], b"")).expect("it answers");
    (answer.status, answer.body)
}

/// The proof of the whole of it; prints what was wrong.
pub fn assert_proven(world: &World) -> DeliveryReport {
    let proof = world.proof();
    assert!(proof.passed(), "{proof}");
    proof
}

/// A second daemon on the database of `first`, with a configuration, a socket and a log of its own.
pub fn second(world: &World, first: &Node) -> Node {
    let source = first.dir().file_name().expect("it has its name").to_string_lossy();
    let name = format!("{source}-standby");
    let mut node = Node::new(&executable(), world.path(), &name, &world.nats.url()).expect("a node");
    node.set("source", &*source).set("database.path", first.database().display().to_string());
    node.set("relay.lease", "3s").set("relay.ack_wait", "1s");
    node.set("admin.socket", node.dir().join("socket").display().to_string());
    node.write_config().expect("config.toml");
    node
}

/// Freezes a daemon at an instant at which it does not hold the lock of its database: a program that is frozen inside of
/// a transaction keeps everybody out, whoever relays.
pub fn freeze_without_the_lock(node: &mut Node, database: &Path) {
    let other = application::open(database).expect("another program");
    other.busy_timeout(Duration::from_secs(1)).expect("set");
    eventually("frozen outside of a transaction", s(20), || {
        node.daemon().expect("it was started").freeze().expect("frozen");
        match other.execute_batch("BEGIN IMMEDIATE; ROLLBACK") {
            Ok(()) => Ok(()),
            Err(held) => {
                node.signal(Signal::CONT).expect("woken");
                Err(held)
            }
        }
    });
}
