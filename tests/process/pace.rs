//! What an operator sets for a metered line or a battery: how fast events go out, and how long they wait for company.

use outboxd_lab::application::EventGenerator;
use outboxd_lab::nats_client::StoredMessage;

use super::support::{World, assert_proven, await_published, await_status, s};

/// Seconds from the first of these messages to the last, by the clock of the server.
fn span(messages: &[StoredMessage]) -> f64 {
    let (first, last) = (messages.first().expect("a message"), messages.last().expect("a message"));
    (last.stored_ns - first.stored_ns) as f64 / 1e9
}

#[test]
fn a_rate_is_kept_and_told_until_a_reload_lifts_it() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.max_rate.events", 20).set("relay.linger", "100ms");
    node.start().expect("up");
    let mut events = EventGenerator::new("asset", 5);
    world.application(&node).commit(&events.take(60)).expect("committed");
    await_published(&node, 60, s(30));
    let took = span(&world.client().messages("EVENTS").expect("read"));
    // two go at once, because an alarm may be late
    assert!(took >= 2.8, "60 events at 20 a second took {took:.2} s");
    let path = |wanted: &'static str| {
        await_status(&node, wanted, s(10), |status| {
            status["relay"]["path"].as_str().is_some_and(|p| p.ends_with(wanted))
        })
    };
    path(", at most 20 events a second");

    let lifted = node.config_text().replace("events = 20", "events = 0");
    node.write_config_text(&lifted).expect("written");
    node.cli(&["reload", "--wait"]).expect("it ran").ok().expect("in force");
    path("runs");
    world.application(&node).commit(&events.take(300)).expect("committed");
    await_published(&node, 360, s(14));
    assert_proven(&world);
}
