//! Events above a limit that the server enforces by closing the connection.

use outboxd_lab::application::{self, EventGenerator, NewEvent};
use outboxd_lab::node::Node;

use crate::support::{World, await_outbox, await_published, count_by_status, eventually, s};

fn account_limit(size: &str) -> String {
    let account = format!("jetstream: enabled, users: [{{ user: app }}], limits {{ max_payload: {size} }}");
    format!("accounts {{ APP {{ {account} }} }}\nno_auth_user: app")
}

fn large(id: &str, bytes: usize) -> NewEvent {
    NewEvent::asset(id, id, 1, &"x".repeat(bytes))
}

/// Returns `ordinary` generated events with the `special` ones spread among them.
fn interleave(name: &str, ordinary: usize, special: impl IntoIterator<Item = NewEvent>) -> Vec<NewEvent> {
    let mut events = EventGenerator::new(name, 50).take(ordinary);
    for (index, event) in (1..).zip(special) {
        events.insert(index * 7, event);
    }
    events
}

fn reload(world: &mut World, configuration: &str) {
    let reloads = |world: &World| world.nats.log().matches("Reloaded server configuration").count();
    let before = reloads(world);
    world.nats.reconfigure(configuration).expect("reloaded");
    eventually("the reload", s(20), || if reloads(world) > before { Ok(()) } else { Err("not yet") });
}

/// Waits until nothing is pending. Checks that exactly the `failed` events have failed, each with a reason that names
/// `limit`.
fn assert_outcome(world: &World, node: &Node, published: usize, failed: &[&str], limit: &str) {
    await_published(node, published, s(60));
    await_outbox(node, "pending", 0..=0, s(60));
    let number = |sql: &str| application::query_i64(&node.database(), sql).expect("readable");
    for id in failed {
        let sql = format!("SELECT last_error FROM outbox_events WHERE status = 'failed' AND event_id = '{id}'");
        let reason = application::query_string(&node.database(), &sql).expect("a failed event");
        assert!(reason.contains(limit), "{reason}");
    }
    assert_eq!(count_by_status(node, "failed"), failed.len() as i64);
    assert_eq!(
        number("SELECT count(*) FROM outbox_events WHERE attempt_count <> 1"),
        0,
        "an event was charged extra attempts"
    );
    assert_eq!(world.client().count("EVENTS").expect("readable"), published as u64, "each event is stored once");
}

#[test]
fn only_events_above_the_account_max_payload_fail() {
    for publishers in [1, 3] {
        let world = World::with_server_config(&account_limit("64KB"));
        let mut node = world.node("plant-a");
        node.set("relay.publishers", publishers);
        let special = [large("a", 900_000), large("fits", 60_000), large("b", 100_000), large("c", 66_000)];
        world.application(&node).commit(&interleave("asset", 200, special)).expect("committed");
        node.start().expect("daemon starts");
        assert_outcome(&world, &node, 201, &["a", "b", "c"], "max_payload");
        let violations = world.nats.log().matches("maximum payload exceeded").count();
        assert!(violations <= 15, "the server closed {violations} connections");
    }
}

#[test]
fn series_of_oversized_events_causes_no_reconnect_storm() {
    let world = World::with_server_config(&account_limit("8KB"));
    let mut node = world.node("plant-a");
    node.set("relay.on_failed", "skip");
    let ids: Vec<String> = (10..70).map(|version| format!("large-{version}")).collect();
    let series = (10..).zip(&ids).map(|(version, id)| NewEvent::asset(id, "a", version, &"x".repeat(10_000)));
    world.application(&node).commit(&series.chain([large("small", 1)]).collect::<Vec<_>>()).expect("committed");
    node.start().expect("daemon starts");
    assert_outcome(&world, &node, 1, &ids.iter().map(String::as_str).collect::<Vec<_>>(), "max_payload");
    let violations = world.nats.log().matches("maximum payload exceeded").count();
    assert!(violations <= 20, "the server closed {violations} connections for 60 events");
}

#[test]
fn relay_follows_max_payload_across_server_reloads() {
    for configuration in [account_limit, |size: &str| format!("max_payload: {size}")] {
        let mut world = World::with_server_config(&configuration("512KB"));
        let mut node = world.node("plant-a");
        let mut application = world.application(&node);
        application.commit(&[large("before", 100_000)]).expect("committed");
        node.start().expect("daemon starts");
        await_published(&node, 1, s(20));

        reload(&mut world, &configuration("64KB"));
        application.commit(&interleave("asset", 50, [large("after", 90_000)])).expect("committed");
        assert_outcome(&world, &node, 51, &["after"], "max_payload");

        reload(&mut world, &configuration("512KB"));
        node.cli(&["events", "retry", "after"]).expect("command runs").ok().expect("retried");
        await_published(&node, 52, s(60));
    }
}

#[test]
fn only_the_event_above_max_control_line_fails() {
    let world = World::with_server_config("max_control_line: 512");
    let mut node = world.node("plant-a");
    let long = |id: &str, length: usize| NewEvent::asset(id, &"x".repeat(length), 1, "a pump");
    world
        .application(&node)
        .commit(&interleave("asset", 100, [long("long", 500), long("fits", 400)]))
        .expect("committed");
    node.start().expect("daemon starts");
    assert_outcome(&world, &node, 101, &["long"], "max_control_line");
}
