//! The publish rate limit and `relay.linger`, which are meant for metered links and battery-powered devices.

use outboxd_lab::application::EventGenerator;
use outboxd_lab::nats_client::StoredMessage;

use super::support::{World, assert_delivered, await_published, await_status, s};

/// Returns the seconds between the first and the last message, by the server's clock.
fn seconds_between(messages: &[StoredMessage]) -> f64 {
    let (first, last) = (messages.first().expect("a message"), messages.last().expect("a message"));
    (last.stored_ns - first.stored_ns) as f64 / 1e9
}

#[test]
fn rate_limit_is_enforced_and_reported_until_a_reload_removes_it() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.max_rate.events", 20).set("relay.linger", "100ms");
    node.start().expect("daemon starts");
    let mut events = EventGenerator::new("asset", 5);
    world.application(&node).commit(&events.take(60)).expect("committed");
    await_published(&node, 60, s(30));
    let elapsed = seconds_between(&world.client().messages("EVENTS").expect("read"));
    // The limit allows a burst of two events, to compensate for late timers.
    assert!(elapsed >= 2.8, "60 events at 20 per second took {elapsed:.2} s");
    let await_relay_path = |suffix: &'static str| {
        await_status(&node, suffix, s(10), |status| {
            status["relay"]["path"].as_str().is_some_and(|p| p.ends_with(suffix))
        })
    };
    await_relay_path(", at most 20 events per second");

    let unlimited = node.config_text().replace("events = 20", "events = 0");
    node.write_config_text(&unlimited).expect("written");
    node.cli(&["reload", "--wait"]).expect("command runs").ok().expect("reload accepted");
    await_relay_path("runs");
    world.application(&node).commit(&events.take(300)).expect("committed");
    await_published(&node, 360, s(14));
    assert_delivered(&world);
}
