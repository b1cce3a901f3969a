//! A replay that began while events were waiting keeps their order and its `--source` after an upgrade.

use std::path::Path;

use outboxd_lab::node::Node;
use outboxd_lab::server::ServerOptions;
use serde_json::json;

use super::{assert_recording_continues, await_rows, recordings, scenario};
use crate::support::{World, await_log, executable, execute, query_column, run, s};

pub(super) const PART: &str = "waiting";

const CURSOR: &str = "SELECT value -> 'cursor' FROM outboxd_meta WHERE key = 'inbox_replay:'";
const WAITING: &str = "SELECT CAST(stream_seq AS TEXT) FROM outboxd_inbox_waiting ORDER BY id";

/// The source, order and type of each message. The recorded replay has read the first one.
const MESSAGES: [(&str, &str, &str); 5] = [
    ("shop", "reached", "order.placed"),
    ("shop", "unreached", "order.placed"),
    ("kiosk", "unselected", "order.placed"),
    ("shop", "reached", "order.paid"),
    ("shop", "unreached", "order.paid"),
];

/// The events wait until the table `effects` exists.
fn office(world: &World, executable: &Path, handled_types: &str) -> Node {
    let mut office = scenario::stream_node(world, executable, "office");
    office.set("stream.manage", "check").set("inbox.batch", 1);
    office.add_handler(handled_types, "sql", "INSERT INTO effects (id, type) VALUES (:aggregate_id, :event_type)");
    office.write_config().expect("config.toml");
    office
}

fn publish(world: &World, source: &str, order: &str, event_type: &str) {
    let id = format!("{order}-{event_type}");
    let version = if event_type == "order.placed" { 1 } else { 2 };
    let envelope = json!({
        "event_id": id, "event_type": event_type, "schema_version": 1, "aggregate_type": "order",
        "aggregate_id": order, "aggregate_version": version, "occurred_at": "2026-12-01T12:00:00Z", "data": {},
    });
    let headers = [("ce-id", id.as_str()), ("ce-source", source), ("ce-type", event_type)];
    world.client().publish("events.order", &headers, envelope.to_string().as_bytes()).expect("published");
}

fn record(executable: &Path, fixture: &Path) {
    let mut world = World::new();
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    for (source, order, event_type) in MESSAGES {
        publish(&world, source, order, event_type);
    }
    let mut original = office(&world, executable, "order.paid");
    original.init(&[]).expect("db init");
    original.start().expect("daemon starts");
    await_rows(&original, WAITING, &["4", "5"]);
    original.stop(s(30)).expect("stopped");

    let mut office = office(&world, executable, "order.*");
    execute(
        &office,
        "CREATE TRIGGER stall BEFORE INSERT ON outboxd_meta WHEN new.key = 'inbox_replay:'
        BEGIN SELECT RAISE(ABORT, 'stalled') WHERE new.value ->> 'cursor' > 1; END",
    );
    office.start().expect("daemon starts");
    run(&office, "inbox replay --source shop");
    await_rows(&office, CURSOR, &["1"]);
    office.kill().expect("killed");

    execute(&office, "DROP TRIGGER stall; PRAGMA wal_checkpoint(TRUNCATE)");
    world.nats.stop().expect("stopped");
    scenario::save(fixture, world.path(), &["office/app.db", "nats/store"]);
}

fn assert_continues(fixture: &Path) {
    let world = World::with_setup(ServerOptions::default(), |server_dir| {
        scenario::extract(fixture, server_dir.parent().expect("a parent"));
    });
    let mut office = office(&world, &executable(), "order.*");
    assert_eq!(query_column(&office, CURSOR), ["1"]);
    assert_eq!(query_column(&office, WAITING), ["5", "1", "4"], "only the reached order has moved to reserved ids");

    execute(&office, "CREATE TABLE effects (id TEXT, type TEXT)");
    office.start().expect("daemon starts");
    await_log(&office, "the replay is complete", s(60));
    await_rows(
        &office,
        "SELECT id || ' ' || type FROM effects ORDER BY id, rowid",
        &["reached order.placed", "reached order.paid", "unreached order.placed", "unreached order.paid"],
    );
    assert_eq!(query_column(&office, WAITING), [""; 0]);
}

#[test]
fn replay_of_each_release_keeps_the_order_of_waiting_events() {
    recordings(PART).for_each(|fixture| assert_continues(&fixture));
}

#[test]
fn recording_can_be_continued() {
    assert_recording_continues(PART, record, assert_continues);
}
