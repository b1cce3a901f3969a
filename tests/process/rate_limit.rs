//! The publish rate limit and `relay.linger`, which are meant for metered links and battery-powered devices.

use outboxd_lab::application::{EventGenerator, now_ns};

use super::support::{World, assert_delivered, await_published, await_status, run, s};

#[test]
fn rate_limit_is_enforced_and_reported_until_a_reload_removes_it() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.max_rate.events", 20).set("relay.linger", "100ms");
    node.start().expect("daemon starts");
    let mut events = EventGenerator::new("asset", 5);
    let mut application = world.application(&node);
    // The first message is no reference, because a busy server can store it late.
    let start_ns = now_ns();
    application.commit(&events.take(60)).expect("committed");
    await_published(&node, 60, s(30));
    let last = world.client().messages("EVENTS").expect("read").pop().expect("a message");
    let elapsed = (last.stored_ns - start_ns) as f64 / 1e9;
    // The limit allows a burst of two events, to compensate for late timers.
    assert!(elapsed >= 2.8, "60 events at 20 per second took {elapsed:.2} s");
    let await_relay_path = |suffix: &'static str| {
        await_status(&node, suffix, s(30), |status| {
            status["relay"]["path"].as_str().is_some_and(|p| p.ends_with(suffix))
        })
    };
    await_relay_path(", at most 20 events per second");
    let text = node.cli(&["status"]).expect("status runs").stdout;
    assert!(text.contains("at most 20 events per second") && !text.contains("pipelined"), "{text}");

    let unlimited = node.config_text().replace("events = 20", "events = 0");
    node.write_config_text(&unlimited).expect("written");
    run(&node, "reload");
    await_relay_path("runs");
    // With the limit, these would take longer than the timeout.
    application.commit(&EventGenerator::new("unlimited", 100).take(1_500)).expect("committed");
    await_published(&node, 1_560, s(60));
    assert_delivered(&world);
}
