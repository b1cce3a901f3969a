//! The daemon's writes yield to deferred transactions that read before they write, but do not wait for plain readers.
//!
//! Yielding cannot protect a transaction that begins during one of the daemon's commits. The tests exclude that race by
//! freezing the daemon while they begin or end a transaction. The policy's unit tests cover the limits of the wait.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::http::HttpClient;
use outboxd_lab::node::Node;
use rusqlite::Connection;
use rustix::process::Signal;
use serde_json::Value;

use crate::support::latency::await_undelayed_events;
use crate::support::{
    World, assert_delivered, await_i64, await_in, await_published, eventually, execute, freeze_outside_transaction,
    open, s,
};

const ROUNDS: usize = 40;
/// How long the daemon runs between the application's read and its write.
const WORK: Duration = Duration::from_millis(50);
const LEASES: &str = "SELECT count(*) FROM outboxd_leases";

/// An application with deferred transactions, and the daemon on its database.
struct Editor {
    connection: Connection,
    http: HttpClient,
    node: Node,
}

impl Editor {
    fn start(mut node: Node) -> Self {
        execute(&node, "CREATE TABLE pages (title TEXT)");
        node.set("http.listen", "127.0.0.1:0").start().expect("daemon starts");
        Self { connection: open(&node), http: node.http_with_key().expect("connected"), node }
    }

    /// Freezes the daemon, calls `prepare`, and begins a transaction with a read.
    fn begin(&mut self, prepare: impl FnOnce()) {
        self.while_frozen(|connection| {
            // After a schema change the daemon waits for five seconds instead of 250 ms, which a busy machine needs.
            connection.execute_batch("CREATE TABLE scratch (a); DROP TABLE scratch").expect("schema changed");
            prepare();
            connection.execute_batch("BEGIN; SELECT count(*) FROM pages").expect("read");
        });
    }

    /// Lets the daemon run for `work` by its own clock, and then runs `script`, which fails if the daemon has
    /// committed.
    fn write_after(&mut self, work: Duration, script: &str) {
        let mut uptime = || {
            let body = self.http.send("GET", "/v1/status", &[], b"").expect("a status").body;
            serde_json::from_str::<Value>(&body).expect("JSON")["uptime_seconds"].as_f64().expect("a number")
        };
        await_in("the daemon to run", uptime() + work.as_secs_f64().., s(20), uptime);
        self.while_frozen(|connection| connection.execute_batch(script).expect("the daemon has yielded"));
    }

    /// Runs a transaction that reads and then writes. `prepare` gives the daemon a reason to write in between.
    fn edit(&mut self, prepare: impl FnOnce()) {
        self.begin(prepare);
        self.write_after(WORK, "INSERT INTO pages VALUES ('edited'); COMMIT");
    }

    fn while_frozen(&mut self, action: impl FnOnce(&Connection)) {
        let database = self.node.database();
        freeze_outside_transaction(&mut self.node, &database);
        action(&self.connection);
        self.node.signal(Signal::CONT).expect("resumed");
    }
}

/// Creates a node with two publishers. It has no open lease, so every event needs a write before it is sent.
fn relay(world: &World, watch: &str) -> Node {
    let mut node = world.node("plant-a");
    node.set("relay.publishers", 2).set("database.watch", watch);
    // Neither may expire while the daemon or the server is frozen.
    node.set("relay.lease", "60s").set("relay.ack_wait", "20s");
    node
}

#[test]
fn leases_and_row_updates_do_not_fail_deferred_transactions() {
    edit_beside_the_relay("auto");
}

#[test]
fn leases_and_row_updates_do_not_fail_deferred_transactions_with_polling() {
    edit_beside_the_relay("poll");
}

fn edit_beside_the_relay(watch: &str) {
    let mut world = World::new();
    let mut editor = Editor::start(relay(&world, watch));
    let mut application = world.application(&editor.node);
    let mut events = EventGenerator::new("asset", 10);
    let mut commit = || {
        application.commit(&events.take(1)).expect("committed");
    };
    commit();
    await_published(&editor.node, 1, s(20));
    for round in 1..=ROUNDS / 2 {
        // The event's lease meets a transaction.
        editor.edit(&mut commit);
        await_published(&editor.node, 2 * round, s(20));
        await_i64(&editor.node, LEASES, 0..=0, s(20));

        // The frozen server holds back the ack, so that the row update meets a transaction.
        world.nats.freeze().expect("frozen");
        commit();
        await_i64(&editor.node, LEASES, 1.., s(20));
        editor.edit(|| world.nats.thaw().expect("thawed"));
        await_published(&editor.node, 2 * round + 1, s(20));
    }
    assert_delivered(&world);
}

#[test]
fn inbox_does_not_fail_deferred_transactions() {
    const APPLIED: &str = "SELECT count(*) FROM pages WHERE title <> 'edited'";
    let world = World::new();
    let mut node = world.node("plant-a");
    node.add_handler("asset.*", "sql", "INSERT INTO pages VALUES (:event_id)");
    let mut editor = Editor::start(node);
    let client = world.client();
    let mut events = EventGenerator::new("asset", 10);
    let mut publish = || {
        let event = events.next_event();
        client.publish(&format!("events.asset.{}.created", event.aggregate_id), &[], event.payload.as_bytes())
    };
    eventually("the stream exists", s(20), || client.count("EVENTS").and_then(|_| publish()));
    await_i64(&editor.node, APPLIED, 1..=1, s(20));
    for _ in 0..ROUNDS {
        editor.edit(|| assert!(publish().is_ok()));
    }
    let expected = 1 + ROUNDS as i64;
    await_i64(&editor.node, APPLIED, expected..=expected, s(20));
}

#[test]
fn continuous_readers_do_not_delay_the_relay() {
    let world = World::new();
    let mut node = relay(&world, "auto");
    node.start().expect("daemon starts");
    let client = world.client();
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 10);
    let [permanent, first, second] = [(); 3].map(|()| application::open(&node.database()).expect("a reader"));
    const READ: &str = "BEGIN; SELECT count(*) FROM outbox_events";
    permanent.execute_batch(READ).expect("read");
    std::thread::scope(|scope| {
        let (_running, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            // Each transaction begins before the other one ends.
            let mut reading = first;
            let mut idle = second;
            reading.execute_batch(READ).expect("read");
            while stopped.recv_timeout(Duration::from_micros(100)) == Err(RecvTimeoutError::Timeout) {
                idle.execute_batch(READ).expect("read");
                reading.execute_batch("COMMIT").expect("committed");
                std::mem::swap(&mut reading, &mut idle);
            }
        });
        await_undelayed_events(&client, &mut application, &mut events);
    });
    assert_delivered(&world);
}

#[test]
fn migration_with_back_to_back_deferred_transactions_completes() {
    migrate_beside_the_relay("auto");
}

#[test]
fn migration_with_back_to_back_deferred_transactions_completes_with_polling() {
    migrate_beside_the_relay("poll");
}

fn migrate_beside_the_relay(watch: &str) {
    let world = World::new();
    let mut editor = Editor::start(relay(&world, watch));
    let mut application = world.application(&editor.node);
    let mut events = EventGenerator::new("asset", 10);
    let mut commit = || {
        application.commit(&events.take(1)).expect("committed");
    };
    commit();
    await_published(&editor.node, 1, s(20));
    editor.begin(commit);
    for step in 0..10 {
        // Like Django, each step reads the schema, computes, and then writes. One step outlasts the daemon's usual
        // wait.
        let work = if step == 5 { WORK * 10 } else { WORK };
        let script = format!("CREATE TABLE step_{step} (a); COMMIT; BEGIN; SELECT count(*) FROM sqlite_schema");
        editor.write_after(work, &script);
    }
    editor.connection.execute_batch("COMMIT").expect("committed");
    await_published(&editor.node, 2, s(20));
    assert_delivered(&world);
}
