//! What an inbox has passed in a lost stream still counts after an upgrade, when the refilled events arrive.

use std::path::Path;

use outboxd_lab::node::Node;
use outboxd_lab::server::ServerOptions;
use serde_json::Value;

use super::{assert_recording_continues, await_rows, recordings, scenario};
use crate::support::{World, await_published, await_stored, emit_event, executable, execute, query_string, s};

pub(super) const PART: &str = "passed";

const EFFECTS: &str = "SELECT id FROM effects ORDER BY rowid";

/// The stream is the operator's, so that it has no `max_age`.
fn node(world: &World, executable: &Path, name: &str) -> Node {
    let mut node = scenario::stream_node(world, executable, name);
    node.set("stream.manage", "check");
    node
}

fn office(world: &World, executable: &Path, handled_types: &str) -> Node {
    let mut office = node(world, executable, "office");
    office.set("inbox.deliver", "new").add_handler(handled_types, "sql", "INSERT INTO effects VALUES (:event_id)");
    office
}

fn create_stream(world: &World) {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
}

fn await_position(office: &Node, seq: &str) {
    await_rows(office, "SELECT CAST(settled_seq AS TEXT) FROM outboxd_inbox_position", &[seq]);
}

fn record(executable: &Path, fixture: &Path) {
    let mut world = World::new();
    create_stream(&world);
    let mut shop = node(&world, executable, "shop");
    let mut office = office(&world, executable, "order.*");
    shop.init(&[]).expect("db init");
    office.init(&[]).expect("db init");
    execute(&office, "CREATE TABLE effects (id TEXT)");
    shop.start().expect("daemon starts");
    let mut count = 0;
    let mut publish = |id, event_type| {
        emit_event(&shop, id, id, event_type, "{}");
        count += 1;
        await_published(&shop, count, s(30));
    };

    // The inbox begins after the first event, and has no handler for the third.
    publish("before", "order.placed");
    office.start().expect("daemon starts");
    await_position(&office, "1");
    publish("applied", "order.placed");
    publish("unmatched", "invoice.sent");
    await_position(&office, "3");
    office.stop(s(30)).expect("stopped");

    // The fourth event is removed before the inbox reaches it.
    publish("unread", "order.placed");
    publish("last", "order.placed");
    let client = world.client();
    client.block_on(client.stream("EVENTS").expect("read stream").delete_message(4)).expect("delete message");
    office.start().expect("daemon starts");
    await_position(&office, "5");
    office.stop(s(30)).expect("stopped");
    shop.stop(s(30)).expect("stopped");

    // The inbox moves to a new stream, and is away while the sender refills it.
    client.delete_stream("EVENTS").expect("delete stream");
    create_stream(&world);
    office.start().expect("daemon starts");
    await_position(&office, "0");
    office.stop(s(30)).expect("stopped");
    shop.start().expect("daemon starts");
    await_stored(&client, 5.., s(60));
    shop.stop(s(30)).expect("stopped");

    execute(&office, "PRAGMA wal_checkpoint(TRUNCATE)");
    world.nats.stop().expect("stopped");
    scenario::save(fixture, world.path(), &["office/app.db", "nats/store"]);
}

/// Returns an inbox of this build that is not started, and has a handler for every event.
fn unpack(fixture: &Path) -> (World, Node) {
    let world = World::with_setup(ServerOptions::default(), |server_dir| {
        scenario::extract(fixture, server_dir.parent().expect("a parent"));
    });
    let office = office(&world, &executable(), "*");
    (world, office)
}

fn assert_applies(office: &mut Node, expected: &[&str]) {
    office.start().expect("daemon starts");
    await_position(office, "5");
    await_rows(office, EFFECTS, expected);
}

fn assert_continues(fixture: &Path) {
    let (_world, mut office) = unpack(fixture);
    assert_applies(&mut office, &["applied", "last", "unread"]);
}

#[test]
fn refilled_events_that_a_release_has_passed_are_not_applied() {
    recordings(PART).for_each(|fixture| assert_continues(&fixture));
}

#[test]
fn fixtures_have_every_part_of_the_record_and_depend_on_it() {
    const RECORD: &str = "outboxd_meta WHERE key = 'inbox_passed:outboxd'";
    for fixture in recordings(PART) {
        let (_world, mut office) = unpack(&fixture);
        let record = query_string(&office, &format!("SELECT value FROM {RECORD}"));
        let passed: Value = serde_json::from_str(&record).expect("JSON");
        for part in ["/beginning/at", "/ranges/1/trail/gaps/0", "/ranges/1/trail/markers/0"] {
            assert!(passed.pointer(part).is_some(), "{part}: {record}");
        }
        execute(&office, &format!("DELETE FROM {RECORD}"));
        assert_applies(&mut office, &["applied", "last", "before", "unmatched", "unread"]);
    }
}

#[test]
fn recording_can_be_continued() {
    assert_recording_continues(PART, record, assert_continues);
}
