//! The daemon's writes yield to deferred transactions that read before they write, but do not wait for plain readers.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use rusqlite::{Connection, ErrorCode};

use crate::support::latency::await_undelayed_events;
use crate::support::{World, assert_delivered, await_published, eventually, s};

const ROUNDS: usize = 40;
/// A transaction that begins during one of the daemon's commits still fails. Without yielding, most rounds do.
const TOLERATED: usize = 4;
/// The application's work between its read and its write, and its pause between two transactions.
const WORK: Duration = Duration::from_millis(50);
const PAUSE: Duration = Duration::from_millis(20);

fn open_with_table(node: &Node) -> Connection {
    let connection = application::open(&node.database()).expect("a connection");
    connection.execute_batch("CREATE TABLE pages (title TEXT)").expect("a table");
    connection
}

/// Runs a deferred transaction that reads, calls `meanwhile`, sleeps and writes. Returns whether it failed with
/// `SQLITE_BUSY`.
fn edit_is_locked_out(connection: &Connection, meanwhile: impl FnOnce()) -> bool {
    connection.execute_batch("BEGIN; SELECT count(*) FROM pages").expect("read");
    meanwhile();
    std::thread::sleep(WORK);
    let written = connection.execute_batch("INSERT INTO pages VALUES ('edited'); COMMIT");
    if let Err(error) = &written {
        assert_eq!(error.sqlite_error_code(), Some(ErrorCode::DatabaseBusy), "{error}");
        connection.execute_batch("ROLLBACK").expect("rolled back");
    }
    std::thread::sleep(PAUSE);
    written.is_err()
}

/// Starts a daemon with two publishers. It has no open lease, so every event needs a write before it is sent.
fn start_relay(world: &World, watch: &str) -> Node {
    let mut node = world.node("plant-a");
    node.set("relay.publishers", 2).set("database.watch", watch);
    node.start().expect("daemon starts");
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
    let world = World::new();
    let node = start_relay(&world, watch);
    let editor = open_with_table(&node);
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 10);
    let failed = (0..ROUNDS).filter(|_| {
        application.commit(&events.take(1)).expect("committed");
        edit_is_locked_out(&editor, || ())
    });
    let failed = failed.count();
    assert!(failed <= TOLERATED, "{failed} of {ROUNDS} transactions failed");
    await_published(&node, ROUNDS, s(20));
    assert_delivered(&world);
}

#[test]
fn inbox_does_not_fail_deferred_transactions() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.add_handler("asset.*", "sql", "INSERT INTO pages VALUES (:event_id)");
    let editor = open_with_table(&node);
    node.start().expect("daemon starts");
    let client = world.client();
    let mut events = EventGenerator::new("asset", 10);
    let mut publish = || {
        let event = events.next_event();
        client.publish(&format!("events.asset.{}.created", event.aggregate_id), &[], event.payload.as_bytes())
    };
    let await_applied = |expected: usize| {
        eventually("events are applied once", s(20), || {
            match application::query_i64(&node.database(), "SELECT count(*) FROM pages WHERE title <> 'edited'") {
                Ok(applied) if applied == expected as i64 => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    };
    eventually("the stream exists", s(20), || client.count("EVENTS").and_then(|_| publish()));
    await_applied(1);
    let failed = (0..ROUNDS).filter(|_| edit_is_locked_out(&editor, || assert!(publish().is_ok()))).count();
    assert!(failed <= TOLERATED, "{failed} of {ROUNDS} transactions failed");
    await_applied(1 + ROUNDS);
}

#[test]
fn continuous_readers_do_not_delay_the_relay() {
    let world = World::new();
    let node = start_relay(&world, "auto");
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
    let node = start_relay(&world, watch);
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 10);
    application.commit(&events.take(1)).expect("committed");
    await_published(&node, 1, s(20));
    let migration = application::open(&node.database()).expect("a connection");
    for step in 0..10 {
        // Like Django, each step reads the schema, computes, and then writes. One step outlasts the daemon's usual
        // wait.
        migration.execute_batch("BEGIN; SELECT count(*) FROM sqlite_schema").expect("read");
        std::thread::sleep(if step == 5 { WORK * 10 } else { WORK });
        migration.execute_batch(&format!("CREATE TABLE step_{step} (a); COMMIT")).expect("no lock error");
    }
    application.commit(&events.take(1)).expect("committed");
    await_published(&node, 2, s(20));
    assert_delivered(&world);
}
