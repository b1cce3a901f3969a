//! A replay that is in progress continues after an upgrade, and an interrupted one is still reported.

use std::path::Path;

use outboxd_lab::node::Node;
use outboxd_lab::server::ServerOptions;

use super::{assert_recording_continues, await_rows, recordings, scenario};
use crate::support::{World, await_log, executable, execute, has_problem, query_column, run, s, try_run_json};

pub(super) const PART: &str = "replays";

const EFFECTS: &str = "SELECT id FROM effects ORDER BY rowid";
const CURSOR: &str = "SELECT value -> 'cursor' FROM outboxd_meta WHERE key = 'inbox_replay:'";

/// The recorded replay has read the first two messages. Both events are in the stream again after its cursor.
const MESSAGES: [(&str, &str); 6] = [
    ("replayed", "order.placed"),
    ("failed", "order.placed"),
    ("unselected", "invoice.sent"),
    ("replayed", "order.placed"),
    ("failed", "order.placed"),
    ("remaining", "order.placed"),
];

fn office(world: &World, executable: &Path, handled_types: &[&str]) -> Node {
    let mut office = scenario::stream_node(world, executable, "office");
    office.set("stream.manage", "check").set("inbox.batch", 1).set("inbox.max_deliver", 1);
    for event_type in handled_types {
        office.add_handler(event_type, "sql", "INSERT INTO effects (id) VALUES (:event_id)");
    }
    office.write_config().expect("config.toml");
    office
}

fn record(executable: &Path, fixture: &Path) {
    let mut world = World::new();
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    for (id, event_type) in MESSAGES {
        scenario::publish(&world, id, event_type, None);
    }
    let mut original = office(&world, executable, &["order.*", "invoice.*"]);
    original.init(&[]).expect("db init");
    execute(&original, "CREATE TABLE effects (id TEXT)");
    original.start().expect("daemon starts");
    await_rows(&original, EFFECTS, &["replayed", "failed", "unselected", "remaining"]);
    original.stop(s(30)).expect("stopped");

    // The first replay is interrupted, because its handler is removed.
    run(&original, "inbox replay --type invoice.* --again");
    let mut office = office(&world, executable, &["order.*"]);
    office.start().expect("daemon starts");
    await_rows(&office, CURSOR, &[]);
    office.stop(s(30)).expect("stopped");

    // The second replay makes a dead letter, and then cannot move its cursor.
    execute(
        &office,
        "DELETE FROM effects;
        CREATE TRIGGER fail BEFORE INSERT ON effects WHEN new.id = 'failed' BEGIN SELECT RAISE(ABORT, 'a bug'); END;
        CREATE TRIGGER stall BEFORE INSERT ON outboxd_meta WHEN new.key = 'inbox_replay:'
        BEGIN SELECT RAISE(ABORT, 'stalled') WHERE new.value ->> 'cursor' > 2; END",
    );
    // The command warns of an applied event that the stream lacks, and the status reports the dead letter.
    execute(
        &office,
        "INSERT INTO processed_events SELECT event_id || '-erased', processed_at FROM processed_events LIMIT 1",
    );
    office.start().expect("daemon starts");
    run(&office, "inbox replay --type order.* --again");
    await_rows(&office, CURSOR, &["2"]);
    office.kill().expect("killed");
    scenario::publish(&world, "live", "order.placed", None);

    execute(&office, "DROP TRIGGER fail; DROP TRIGGER stall; PRAGMA wal_checkpoint(TRUNCATE)");
    world.nats.stop().expect("stopped");
    scenario::save(fixture, world.path(), &["office/app.db", "nats/store"]);
}

fn assert_continues(fixture: &Path) {
    let world = World::with_setup(ServerOptions::default(), |server_dir| {
        scenario::extract(fixture, server_dir.parent().expect("a parent"));
    });
    // With another pattern, the replay recognizes its handler only by the stored digest.
    let mut office = office(&world, &executable(), &["*"]);
    assert_eq!(query_column(&office, CURSOR), ["2"]);
    assert_eq!(query_column(&office, EFFECTS), ["replayed"]);

    office.start().expect("daemon starts");
    await_log(&office, "the replay is complete", s(60));
    await_rows(&office, EFFECTS, &["replayed", "remaining", "live"]);
    assert_eq!(query_column(&office, "SELECT event_id FROM inbox_events WHERE state = 'dead'"), ["failed"]);
    office.stop(s(30)).expect("stopped");
    let status = try_run_json(&office, "status");
    assert!(has_problem(&status, "inbox_replay_stopped"), "{status}");
}

#[test]
fn replay_of_each_release_continues_at_its_cursor() {
    recordings(PART).for_each(|fixture| assert_continues(&fixture));
}

#[test]
fn recording_can_be_continued() {
    assert_recording_continues(PART, record, assert_continues);
}
