//! Tests that `status` reports exceptions of `docs/internals/guarantees.md`. That page also names tests in other files.

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use serde_json::Value;

use super::support::doctor::DoctorReport;
use super::support::{World, assert_no_problems, await_published, await_status, problems, run, s};

/// Publishes events as another producer would.
fn publish(world: &World, events: &mut EventGenerator, count: usize) {
    let client = world.client();
    for event in events.take(count) {
        client.publish("events.asset.1.changed", &[], event.payload.as_bytes()).expect("publish");
    }
}

/// Returns a node that stores the inbound events of one type, and skips the others.
fn consumer(world: &World, event_type: &str) -> Node {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let mut node = world.node("hub");
    node.set("relay.enabled", false).set("inbox.unmatched", "skip").add_handler(event_type, "store", "");
    node
}

fn await_inbox_count(node: &Node, name: &str, expected: u64) {
    await_status(node, name, s(60), |status| status["inbox"][name] == expected);
}

fn await_problem(node: &Node, text: &str) -> Value {
    await_status(node, text, s(60), |status| status["troubles"].to_string().contains(text))
}

#[test]
fn status_counts_messages_that_the_stream_removed_before_delivery() {
    let world = World::new();
    let mut node = consumer(&world, "*");
    let mut events = EventGenerator::new("asset", 3);
    publish(&world, &mut events, 2);
    node.start().expect("start daemon");
    await_inbox_count(&node, "processed", 2);
    node.stop(s(20)).expect("stop");

    publish(&world, &mut events, 5);
    let client = world.client();
    client.block_on(client.stream("EVENTS").expect("the stream").purge().sequence(6)).expect("purge");
    node.start().expect("start daemon");
    await_inbox_count(&node, "missed", 3);
}

#[test]
fn status_counts_inbound_events_that_were_skipped() {
    let world = World::new();
    let mut node = consumer(&world, "order.*");
    publish(&world, &mut EventGenerator::new("asset", 3), 4);
    node.start().expect("start daemon");
    await_inbox_count(&node, "skipped_unmatched", 4);
}

#[test]
fn status_reports_a_capture_record_that_cannot_be_read() {
    let world = World::new();
    let mut node = world.node("shop");
    let conn = application::open(&node.database()).expect("open database");
    conn.execute_batch("CREATE TABLE notes (id INTEGER PRIMARY KEY)").expect("create table");
    run(&node, "capture add notes");
    conn.execute_batch("UPDATE outboxd_captures SET spec = '{}'").expect("damage the record");
    node.start().expect("start daemon");
    await_problem(&node, "the stored options of the captured table notes cannot be read");
}

#[test]
fn status_reports_a_deleted_stream_until_it_is_repaired() {
    let world = World::new();
    let mut node = world.node("shop");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 3);
    node.start().expect("start daemon");
    application.commit(&events.take(5)).expect("commit");
    await_published(&node, 5, s(60));
    assert_no_problems(&node.status().expect("status"));

    // The daemon repairs the loss itself, unless the database is from a release that has never checked the stream.
    let conn = application::open(&node.database()).expect("open database");
    conn.execute_batch("DELETE FROM outboxd_meta WHERE key = 'checked_stream'").expect("forget the check");
    world.client().delete_stream("EVENTS").expect("delete stream");
    application.commit(&events.take(9)).expect("commit");
    await_published(&node, 14, s(60));
    let status = await_problem(&node, "stream_lost_events");
    assert!(status["troubles"].to_string().contains("verify --repair"), "{status}");
    DoctorReport::run(&node).assert_finding("published events", "fail", "sequence 5", "verify --repair");

    node.cli(&["verify", "--repair"]).expect("run command");
    await_status(&node, "no problem", s(60), |status| problems(status).is_empty());
}
