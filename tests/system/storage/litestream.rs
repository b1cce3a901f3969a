//! Runs the daemon alongside Litestream, which always holds a read transaction and runs the checkpoints itself.

use std::fs::File;
use std::path::Path;
use std::process::{Command, Stdio};

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::process::Process;
use rusqlite::types::Value;
use rustix::process::Signal;

use crate::support::latency::await_undelayed_events;
use crate::support::{World, assert_delivered, await_published, eventually, query_string, s};

const BACKLOG: usize = 10_000;

/// Returns every row of the outbox, with all columns.
fn outbox(database: &Path) -> Vec<Vec<Value>> {
    let connection = application::open(database).expect("open");
    let mut statement = connection.prepare("SELECT * FROM outbox_events ORDER BY seq").expect("an outbox");
    let columns = statement.column_count();
    let rows = statement.query_map([], |row| (0..columns).map(|column| row.get(column)).collect());
    rows.and_then(Iterator::collect).expect("readable")
}

#[test]
fn litestream_does_not_slow_the_relay_and_its_replica_restores_completely() {
    let world = World::new();
    let mut node = world.node("plant-a");
    // With two publishers, every event needs a write before it is sent.
    node.set("database.checkpoint", "off").set("relay.publishers", 2);
    node.start().expect("up");
    let client = world.client();
    let mut application = world.application(&node);
    application.connection().execute_batch("PRAGMA wal_autocheckpoint = 0").expect("set");
    let mut events = EventGenerator::new("asset", 100);
    await_undelayed_events(&client, &mut application, &mut events);

    let replica = format!("file://{}", world.path().join("replica").display());
    let log = world.path().join("litestream.log");
    let config = world.path().join("litestream.yml");
    let replicate = |options: &str| {
        let text = format!("dbs: [{{path: {:?}, replica: {{url: {replica:?}}}, {options}}}]", node.database());
        std::fs::write(&config, text).expect("written");
        let output = File::options().create(true).append(true).open(&log).expect("a log");
        let mut command = Command::new("litestream");
        command.args(["replicate", "-config"]).arg(&config).stdin(Stdio::null());
        command.stdout(output.try_clone().expect("a log")).stderr(output);
        Process::spawn(&mut command, "litestream").expect("litestream is installed; see .ci/run")
    };
    let stop = |mut litestream: Process| {
        litestream.signal(Signal::TERM).expect("sent");
        assert!(litestream.wait(s(30)).expect("litestream exits").success());
    };
    // The replica of Litestream 0.5.10 can lack a commit that was made at about the time of Litestream's own
    // checkpoint, so the checkpoint is postponed until the writes are over.
    let litestream = replicate("min-checkpoint-page-count: 100000, checkpoint-interval: 1h");
    let restored = world.path().join("restored.db");
    let await_restored = |what: &str| {
        eventually(what, s(60), || {
            let _ = std::fs::remove_file(&restored);
            let output = Command::new("litestream").args(["restore", "-o"]).arg(&restored).arg(&replica).output();
            let output = output.expect("litestream runs");
            if output.status.success() && outbox(&restored) == outbox(&node.database()) {
                return Ok(());
            }
            let log = std::fs::read_to_string(&log).unwrap_or_default();
            Err(format!("{}\n{log}", String::from_utf8_lossy(&output.stderr)))
        });
    };
    await_restored("the first snapshot is replicated");

    await_undelayed_events(&client, &mut application, &mut events);
    let size = || std::fs::metadata(node.database()).expect("the database").len();
    let size_before = size();
    for _ in 0..BACKLOG / 200 {
        application.commit(&events.take(200)).expect("committed");
    }
    let total = world.expected.count();
    await_published(&node, total, s(60));
    await_restored("the backlog is replicated");
    stop(litestream);
    let litestream = replicate("min-checkpoint-page-count: 1000");
    eventually("Litestream has run a checkpoint", s(90), || {
        // Litestream checkpoints only after a change. This one touches no page of the outbox.
        application.connection().execute_batch("PRAGMA user_version = 1").expect("set");
        if size() > size_before { Ok(()) } else { Err(size()) }
    });
    await_restored("every change is replicated");

    assert_eq!(query_string(&restored, "PRAGMA integrity_check"), "ok");
    assert_eq!(application::count_by_status(&restored, "published").expect("readable"), total as i64);
    stop(litestream);
    assert!(!node.log().contains("ERROR"), "{}", node.log());
    assert_delivered(&world);
}
