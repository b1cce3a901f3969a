//! The daemon's part in `cp`: it completes and closes a file that the application has closed, and opens it again.

use std::io::Write;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;
use outboxd_store::sqlite::locks::is_open_elsewhere;

use super::support::fake_systemd::FakeSystemd;
use super::support::{
    World, assert_delivered, await_eq, await_log, await_published, await_stored, emit_event, execute, http_get, open,
    query_i64, query_string, run, s,
};

const REOPENED: &str = "opened the idle database again";
const EPOCH: &str = "SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = 'epoch'";

/// Closing a descriptor of the database in this process would drop the locks of its connections.
fn cp(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg(from).arg(to).status().expect("cp runs").success());
}

#[track_caller]
fn await_closed(node: &Node) {
    await_eq("the daemon to close the file", false, s(30), || is_open_elsewhere(&node.database()));
}

fn emit(node: &Node, id: &str) {
    emit_event(node, id, "1", "order.changed", "{}");
}

#[test]
fn larger_backup_can_be_copied_over_the_file_of_a_stopped_application() {
    for watch in ["auto", "poll"] {
        let world = World::new();
        let client = world.client();
        let mut node = world.node("plant-a");
        node.set("database.watch", watch).start().expect("daemon starts");
        emit(&node, "first");
        await_stored(&client, 1.., s(20));
        await_closed(&node);
        let backup = node.dir().join("backup.db");
        cp(&node.database(), &backup);
        assert_eq!(query_string(&backup, "SELECT status FROM outbox_events"), "published");
        execute(&backup, "CREATE TABLE restored AS SELECT zeroblob(1000000)");

        emit(&node, "lost");
        await_stored(&client, 2.., s(20));
        await_closed(&node);
        cp(&backup, &node.database());
        await_log(&node, "opened the restored database", s(30));
        assert_eq!(query_string(&node, "PRAGMA integrity_check"), "ok");
        assert_eq!(query_i64(&node, "SELECT count(*) FROM restored"), 1);

        emit(&node, "next");
        await_stored(&client, 3.., s(20));
        assert_eq!(
            query_i64(&node, "SELECT aggregate_version FROM outbox_events WHERE event_id = 'next'"),
            3,
            "{}",
            node.log()
        );
    }
}

#[test]
fn daemon_waits_for_the_end_of_a_slow_copy() {
    let world = World::new();
    let node = world.started_node("plant-a");
    run(&node, "db backup backup.db");
    let backup = node.dir().join("backup.db");
    emit_event(&backup, "pending", "1", "order.changed", "{}");
    let bytes = std::fs::read(&backup).expect("read");
    await_closed(&node);

    std::fs::write(node.database(), &bytes[..bytes.len() / 2]).expect("written");
    await_log(&node, "waiting until the file is complete", s(30));
    assert!(!is_open_elsewhere(&node.database()));
    std::fs::write(node.database(), &bytes).expect("written");
    await_published(&node, 1, s(30));
    assert_eq!(query_string(&node, "PRAGMA integrity_check"), "ok");
}

#[test]
fn application_that_connects_for_each_request_causes_no_takeover() {
    for watch in ["auto", "poll"] {
        let world = World::new();
        let client = world.client();
        let mut node = world.node("plant-a");
        node.set("database.watch", watch).start().expect("daemon starts");
        let mut events = EventGenerator::new("asset", 2);
        let mut epochs = Vec::new();
        for sent in 1..=4 {
            world.application(&node).commit(&events.take(1)).expect("committed");
            await_stored(&client, sent.., s(20));
            await_closed(&node);
            epochs.push(query_i64(&node, EPOCH));
        }
        assert_eq!(epochs, [epochs[0]; 4]);
        assert!(!node.log().contains("overwritten"), "{}", node.log());
        assert_delivered(&world);
    }
}

#[test]
fn monitoring_and_periodic_checks_leave_the_file_closed() {
    let world = World::new();
    let receiver = Receiver::start().expect("receiver starts");
    let mut node = world.node("plant-a");
    node.set("log.level", "debug").set("http.listen", "127.0.0.1:0").add_webhook("hook", &receiver.url());
    node.add_handler("*", "store", "");
    let systemd = FakeSystemd::watch(&mut node);
    node.start().expect("daemon starts");
    emit(&node, "first");
    receiver.wait_for_accepted(1, s(20)).expect("a request");
    let address = node.http_address().expect("an HTTP address");
    // The event's ack is confirmed a little later, which is a write. An idle inbox looks for a replay every 5 s.
    await_eq("seven seconds without a reopening", 0, s(60), || {
        let before = node.log().matches(REOPENED).count();
        await_closed(&node);
        for _ in 0..7 {
            assert_eq!(node.status().expect("a status")["state"], "running");
            assert_eq!([http_get(&address, "/readyz").0, http_get(&address, "/metrics").0], [200, 200]);
            systemd.await_pings(1);
        }
        node.log().matches(REOPENED).count() - before
    });
}

/// Starts an application that reads some of its own files without SQLite, and then emits an event for each line of input.
fn start_archiving_application(node: &Node, suffixes: &[&str]) -> Child {
    const PROGRAM: &str = r#"import sqlite3, sys
db = sqlite3.connect(sys.argv[1], timeout=60, isolation_level=None)
db.execute("SELECT count(*) FROM outbox_events").fetchall()
for suffix in sys.argv[2:]: open(sys.argv[1] + suffix).close()
for _ in sys.stdin:
    db.execute("INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('o', '1', 'o.made', '{}')")
db.close()"#;
    let mut python = Command::new("python3");
    python
        .args(["-c", PROGRAM])
        .arg(node.database())
        .args(suffixes)
        .stdin(Stdio::piped())
        .spawn()
        .expect("python3 runs")
}

#[test]
fn application_that_has_lost_its_locks_is_served_until_it_stops() {
    const KEPT_OPEN: &str = "without its locks";
    let world = World::new();
    let client = world.client();
    let mut node = world.node("plant-a");
    node.set("log.level", "debug").start().expect("daemon starts");
    let mut sent = 0;
    for suffixes in [&["-shm"][..], &[""], &["", "-shm"]] {
        await_closed(&node);
        let mut application = start_archiving_application(&node, suffixes);
        // The first event meets a closed file, and the second follows an attempt to close it.
        for is_first in [true, false] {
            let attempts = node.log().matches(KEPT_OPEN).count();
            writeln!(application.stdin.as_mut().expect("a pipe")).expect("the application runs");
            sent += 1;
            await_stored(&client, sent.., s(30));
            if is_first && suffixes.contains(&"") {
                await_eq("an attempt to close", true, s(30), || node.log().matches(KEPT_OPEN).count() > attempts);
            }
        }
        assert!(application.wait().expect("the application ends").success(), "{suffixes:?}");
    }
    await_closed(&node);
    assert_eq!(query_string(&node, "PRAGMA integrity_check"), "ok");
    assert_eq!(query_i64(&node, "SELECT count(*) FROM outbox_events WHERE status = 'published'"), 6);
}

#[test]
fn daemon_waits_for_an_exclusive_lock_and_restores_wal_mode() {
    let world = World::new();
    let node = world.started_node("plant-a");
    await_closed(&node);
    let migration = open(&node);
    let locked = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA journal_mode = DELETE";
    await_eq("the exclusive lock", true, s(30), || migration.execute_batch(locked).is_ok());
    let mut migration = migration;
    application::insert_all(&mut migration, &EventGenerator::new("asset", 1).take(1)).expect("committed");
    await_log(&node, "cannot open the database again", s(30));
    drop(migration);
    await_stored(&world.client(), 1.., s(30));
    assert_eq!(query_string(&node, "PRAGMA journal_mode"), "wal");
}
