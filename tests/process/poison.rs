//! Poison events: an event that can never be published fails with a reason, and blocks only its own aggregate.

mod utf8;

use super::operator::event;
use super::support::{World, await_outbox, await_published, count_by_status, s};

#[test]
fn on_failed_skip_publishes_the_successors_of_a_failed_event() {
    let world = World::with_server_config("max_payload: 64KB");
    let mut node = world.node("plant-a");
    node.set("relay.on_failed", "skip");
    let events = [event("skip", "y", 1, 3), event("skip", "y", 2, 90_000), event("skip", "y", 3, 3)];
    world.application(&node).commit(&events).expect("committed");
    node.start().expect("daemon starts");
    await_published(&node, 2, s(20));
    assert_eq!((count_by_status(&node, "pending"), count_by_status(&node, "failed")), (0, 1));
    assert_eq!(node.status().expect("status")["outbox"]["held_aggregates"], 0);
}

#[test]
fn invalid_headers_fail_their_event_and_keep_the_connection() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let mut application = world.application(&node);
    let names = ["Nats-Msg-Id", "Nats-Rollup", "ce-id", "Outboxd-Seq", "a:b", "ä", "a b", ""];
    for (n, name) in (1..).zip(names) {
        const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
            event_type, schema_version, payload_json, headers_json) VALUES (?1, 'asset', ?1, 1, 'asset.created', 1, '{}', ?2)";
        let headers = serde_json::json!({ name: "x" }).to_string();
        // A rejected insert is also acceptable, because the application sees the error immediately.
        let _ = application.connection().execute(INSERT, (format!("bad-{n}"), headers));
    }
    application.commit(&[event("good", "x", 1, 3)]).expect("committed");
    node.start().expect("daemon starts");
    await_published(&node, 1, s(20));
    await_outbox(&node, "pending", 0..=0, s(20));
    let messages = world.client().messages("EVENTS").expect("read");
    assert_eq!(messages.len(), 1, "{messages:?}");
    assert_eq!(node.status().expect("status")["nats"]["connected"], true);
}
