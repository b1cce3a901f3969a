//! Operator commands against a running daemon: `events discard`, `events retry` and `db uninstall`.

use outboxd_lab::application::{self, NewEvent};

use super::support::{World, await_outbox, await_published, await_status, count_by_status, query_i64, s};

pub(super) fn event(prefix: &str, asset: &str, version: i64, bytes: usize) -> NewEvent {
    NewEvent::asset(&format!("{prefix}-{asset}-{version}"), &format!("{prefix}-{asset}"), version, &"n".repeat(bytes))
}

#[test]
fn failed_event_blocks_only_its_aggregate_until_discarded() {
    let world = World::with_server_config("max_payload: 64KB");
    let mut node = world.node("plant-a");
    let mut events = Vec::new();
    for version in 1..=5 {
        for asset in ["x", "y", "z"] {
            events.push(event("hold", asset, version, if (asset, version) == ("y", 2) { 90_000 } else { 3 }));
        }
    }
    world.application(&node).commit(&events).expect("committed");
    node.start().expect("up");
    await_published(&node, 11, s(30));
    await_outbox(&node, "failed", 1..=1, s(10));
    assert_eq!(count_by_status(&node, "pending"), 3, "its three successors are blocked");
    const REASON: &str = "SELECT last_error FROM outbox_events WHERE status = 'failed'";
    let reason = application::query_string(&node.database(), REASON).expect("a reason");
    assert!(!reason.is_empty() && reason.len() <= 500, "{reason:?}");
    let status = node.status().expect("status");
    assert_eq!((&status["outbox"]["failed"], &status["outbox"]["held_aggregates"]), (&1.into(), &1.into()), "{status}");

    let listed = node.cli(&["events", "list", "--status", "failed", "--json"]).expect("it ran").ok().expect("a list");
    let listed: serde_json::Value = serde_json::from_str(&listed).expect("JSON");
    assert_eq!(listed[0]["event_id"], "hold-y-2");
    node.cli(&["events", "discard", "hold-y-2", "--reason", "too large"]).expect("it ran").ok().expect("discarded");
    world.expected.remove("hold-y-2");
    await_published(&node, 14, s(20));
    assert_eq!((count_by_status(&node, "pending"), count_by_status(&node, "failed")), (0, 0));
    let proof = world.check_delivery();
    assert!(proof.passed(), "{proof}");
    assert!(
        !world.nats.log().contains("Maximum Payload"),
        "the oversized event reached the server: {}",
        world.nats.log()
    );
}

#[test]
fn retried_event_is_published_before_its_successors() {
    let world = World::with_server_config("max_payload: 64KB");
    let mut node = world.node("plant-a");
    let events = [event("r", "y", 1, 3), event("r", "y", 2, 90_000), event("r", "y", 3, 3)];
    world.application(&node).commit(&events).expect("committed");
    node.start().expect("up");
    await_outbox(&node, "failed", 1..=1, s(20));
    // Restart the server with a higher limit.
    drop(world.client());
    let mut world = world;
    world.nats.stop().expect("stopped");
    // Otherwise the wait below could be satisfied by the old connection.
    await_status(&node, "disconnected", s(20), |status| status["nats"]["connected"] == false);
    world.nats.set_extra("max_payload: 1MB");
    world.nats.restart().expect("the server restarts");
    await_status(&node, "connected again", s(20), |status| status["nats"]["connected"] == true);
    node.cli(&["events", "retry", "r-y-2"]).expect("it ran").ok().expect("retried");
    await_published(&node, 3, s(20));
    let proof = world.check_delivery();
    assert!(proof.passed(), "{proof}");
    const ATTEMPTS: &str = "SELECT attempt_count FROM outbox_events WHERE event_id = 'r-y-2'";
    assert_eq!(query_i64(&node, ATTEMPTS), 1, "a retry resets the attempt count");
}

#[test]
fn uninstall_is_rejected_while_a_daemon_runs() {
    let world = World::new();
    let mut node = world.started_node("plant-a");
    let output = node.cli(&["db", "uninstall", "--yes"]).expect("it ran");
    assert_eq!(output.code, Some(1));
    assert!(
        output.stderr.contains("a daemon is running") && output.stderr.contains("stop the daemon"),
        "{}",
        output.stderr
    );
    assert_eq!(count_by_status(&node, "pending"), 0, "the table still exists");
    node.stop(s(20)).expect("stopped");
    let removed = node.cli(&["db", "uninstall", "--yes"]).expect("it ran").ok().expect("removed");
    assert!(removed.contains("\ndeleted with the tables: all events in the outbox"), "{removed}");
    assert!(removed.starts_with("removed: ") && removed.contains("app.db.outboxd.lock"), "{removed}");
    let remaining = std::fs::read_dir(node.dir()).expect("a directory").flatten().map(|e| e.file_name());
    assert!(remaining.into_iter().all(|name| !name.to_string_lossy().contains("outboxd.lock")));
}
