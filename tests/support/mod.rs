//! Shared fixtures for tests that run the `outboxd` executable.
//!
//! A test creates a [`World`], which starts a nats-server in a temporary directory, adds nodes to it, and waits for
//! conditions with [`eventually`]. Each test crate includes this module and uses only part of it.
#![allow(dead_code, unreachable_pub)]

mod cli;
pub mod doctor;
pub mod fake_systemd;
pub mod latency;
pub mod leaf;
mod markdown;
pub mod orders;
pub mod proxy;
pub mod raw;
mod sql;
pub mod store;
mod wait;
pub mod webhooks;

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outboxd_lab::application::{self, Application, EventGenerator, ExpectedEvents};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::http::HttpClient;
use outboxd_lab::nats_client::Client;
use outboxd_lab::node::Node;
use outboxd_lab::server::{NatsServer, ServerOptions};
use outboxd_lab::tenants::Tenants;
use outboxd_lab::workdir::Workdir;
use rustix::process::Signal;
use serde_json::Value;

#[allow(unused_imports)]
pub use self::{cli::*, markdown::*, sql::*, wait::*};

/// Returns the path of the executable under test.
pub fn executable() -> PathBuf {
    env!("CARGO_BIN_EXE_outboxd").into()
}

/// Polls until `poll` succeeds. On timeout, panics with the last error.
pub fn eventually<T, E: Display>(what: &str, timeout: Duration, poll: impl FnMut() -> Result<T, E>) -> T {
    outboxd_lab::wait::until(what, timeout, poll).unwrap_or_else(|error| panic!("{error}"))
}

/// Waits until the node's status satisfies `predicate`, and returns that status.
pub fn await_status(node: &Node, what: &str, timeout: Duration, predicate: impl Fn(&Value) -> bool) -> Value {
    eventually(what, timeout, || match node.status() {
        Ok(status) if predicate(&status) => Ok(status),
        Ok(status) => Err(status.to_string()),
        Err(e) => Err(e.to_string()),
    })
}

/// Returns the problems in a status, except those of the disk, which other programs on the test machine may be filling.
pub fn problems(status: &Value) -> Vec<&Value> {
    let all = status["troubles"].as_array().expect("a list");
    all.iter().filter(|problem| problem["about"] != "disk").collect()
}

/// Returns whether a status lists a problem of this kind.
pub fn has_problem(status: &Value, kind: &str) -> bool {
    status["troubles"].as_array().expect("a list").iter().any(|problem| problem["kind"] == kind)
}

#[track_caller]
pub fn assert_no_problems(status: &Value) {
    assert!(problems(status).is_empty(), "{status}");
}

/// Waits until the daemon reports that another process has kept it from writing for `duration`.
pub fn await_locked_out(node: &Node, duration: Duration) {
    await_status(node, "the wait for the write lock", duration + s(60), |status| {
        status["database"]["locked_seconds"].as_f64() > Some(duration.as_secs_f64())
    });
}

/// Shorthand for [`Duration::from_secs`].
pub const fn s(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// A nats-server and a temporary directory for nodes.
///
/// The field order matters: the server must stop before its directory is removed.
pub struct World {
    pub nats: NatsServer,
    pub expected: ExpectedEvents,
    dir: Workdir,
}

impl World {
    pub fn new() -> Self {
        Self::with_server_config("")
    }

    /// Starts a server with `extra` appended to its configuration file.
    pub fn with_server_config(extra: &str) -> Self {
        Self::with_options(ServerOptions { extra: extra.to_owned(), ..ServerOptions::default() })
    }

    /// Starts a server with the given options.
    pub fn with_options(options: ServerOptions) -> Self {
        Self::with_setup(options, |_| ())
    }

    /// Starts a server with the given options, after calling `prepare` on its directory.
    pub fn with_setup(options: ServerOptions, prepare: impl FnOnce(&Path)) -> Self {
        let dir = Workdir::new("test").expect("create temp dir");
        let server_dir = dir.path().join("nats");
        std::fs::create_dir(&server_dir).expect("create server dir");
        prepare(&server_dir);
        let nats = NatsServer::start_with_options(&server_dir, options).expect("start nats-server");
        Self { nats, expected: ExpectedEvents::default(), dir }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Creates a node with an initialized database, without starting it.
    pub fn node(&self, name: &str) -> Node {
        let node = self.bare_node(name);
        node.init(&["--example"]).expect("db init");
        node
    }

    /// Creates a node with an initialized database, and starts its daemon.
    pub fn started_node(&self, name: &str) -> Node {
        let mut node = self.node(name);
        node.start().expect("start daemon");
        node
    }

    /// Creates a node without a database. Its lease and ack timeout are short to keep tests fast.
    pub fn bare_node(&self, name: &str) -> Node {
        let mut node = Node::new(&executable(), self.path(), name, &self.nats.url()).expect("create node");
        node.set("relay.lease", "3s").set("relay.ack_wait", "1s").set("log.format", "text");
        node.write_config().expect("write config");
        node
    }

    /// Opens an application that writes to the node's database and adds its commits to the expected events.
    pub fn application(&self, node: &Node) -> Application {
        let id_log = node.dir().join("committed");
        Application::open(&node.database(), &id_log, &self.expected).expect("open application")
    }

    /// Connects a NATS client to the server.
    pub fn client(&self) -> Client {
        Client::connect(&self.nats.url()).expect("connect")
    }

    /// Waits until the server has forgotten the IDs of the messages that are now in the stream, so that it would store
    /// them again. A message in a second stream with a slightly longer duplicate window shows when that is.
    pub fn await_duplicate_window(&self) {
        let client = self.client();
        let window = client.stream("EVENTS").expect("read stream").cached_info().config.duplicate_window;
        let created = client.create_stream("CANARY", &["canary"], |config| config.duplicate_window = window * 5 / 4);
        created.expect("create stream");
        eventually("a duplicate to be stored", window + s(60), || {
            match client.publish("canary", &[("Nats-Msg-Id", "canary")], b"") {
                Ok(2) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        client.delete_stream("CANARY").expect("delete stream");
    }

    /// Compares the messages in the stream with the committed events.
    pub fn check_delivery(&self) -> DeliveryReport {
        DeliveryReport::check(&self.expected, &self.client().messages("EVENTS").expect("read stream"))
    }
}

/// Waits until exactly `expected` events in the node's outbox are published.
pub fn await_published(node: &Node, expected: usize, timeout: Duration) {
    eventually(&format!("{expected} published"), timeout, || {
        let published = application::count_by_status(&node.database(), "published").map_err(|e| e.to_string())?;
        if published == expected as i64 { Ok(()) } else { Err(format!("{published} published")) }
    });
}

/// Returns the number of outbox events with the given status.
pub fn count_by_status(node: &Node, status: &str) -> i64 {
    application::count_by_status(&node.database(), status).expect("query")
}

/// Returns the number of events that the inbox has processed.
pub fn processed_count(node: &Node) -> i64 {
    query_i64(node, "SELECT count(*) FROM processed_events")
}

/// Sends a GET request to the daemon and returns the status code and body.
pub fn http_get(address: &str, path: &str) -> (u16, String) {
    let response =
        HttpClient::connect(address).and_then(|mut http| http.send("GET", path, &[], b"")).expect("send request");
    (response.status, response.body)
}

/// Like [`http_get`], with a key from `outboxd dashboard`.
pub fn http_get_with_key(node: &Node, path: &str) -> (u16, String) {
    let response = node.http_with_key().and_then(|mut http| http.send("GET", path, &[], b"")).expect("send request");
    (response.status, response.body)
}

/// Asserts that the stream contains every committed event once, unaltered and in order.
pub fn assert_delivered(world: &World) -> DeliveryReport {
    let report = world.check_delivery();
    assert!(report.passed(), "{report}");
    report
}

/// Commits one event, waits until `total` events are published, and returns the subject of the newest message.
pub fn publish_and_get_subject(world: &World, node: &Node, prefix: &str, total: usize) -> String {
    world.application(node).commit(&EventGenerator::new(prefix, 1).take(1)).expect("committed");
    await_published(node, total, s(20));
    world.client().messages("EVENTS").expect("read").pop().expect("a message").subject
}

/// Creates a second node on the database of `first`, with its own configuration, socket and log.
pub fn standby_node(world: &World, first: &Node) -> Node {
    let source = first.dir().file_name().expect("directory name").to_string_lossy();
    let name = format!("{source}-standby");
    let mut node = Node::new(&executable(), world.path(), &name, &world.nats.url()).expect("create node");
    node.set("source", &*source).set("database.path", first.database().display().to_string());
    node.set("relay.lease", "3s").set("relay.ack_wait", "1s");
    node.set("admin.socket", node.dir().join("socket").display().to_string());
    node.write_config().expect("write config");
    node
}

/// Sends SIGSTOP to a daemon while it does not hold the write lock.
///
/// A process that is stopped inside a transaction would block every other writer, including a new leader.
pub fn freeze_outside_transaction(node: &mut Node, database: &Path) {
    let other = application::open(database).expect("open database");
    other.busy_timeout(Duration::from_secs(1)).expect("set busy timeout");
    eventually("the daemon to be stopped outside a transaction", s(20), || {
        node.daemon().expect("daemon was started").freeze().expect("freeze");
        match other.execute_batch("BEGIN IMMEDIATE; ROLLBACK") {
            Ok(()) => Ok(()),
            Err(error) => {
                node.signal(Signal::CONT).expect("send SIGCONT");
                Err(error)
            }
        }
    });
}

/// Configures the node for a directory of tenants, and creates a file for each name.
pub fn create_tenants(node: &mut Node, pattern: &str, names: &[&str]) -> Tenants {
    let tenants = Tenants::configure(node, pattern).expect("configure tenants");
    for name in names {
        tenants.create(name).expect("create tenant");
    }
    tenants
}
