//! Broker outages: the server is down, frozen or unresponsive, or the stream is missing. Events stay pending, and the
//! outage does not count against their attempts.

mod routes;

use std::time::Duration;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use rustix::process::Signal;

use super::support::proxy::Proxy;
use super::support::{
    World, assert_delivered, await_in, await_published, await_status, await_stored, count_by_status, eventually,
    query_i64, query_string, s,
};

fn await_connected(node: &Node, expected: bool) {
    await_status(node, &format!("nats.connected {expected}"), s(30), |status| status["nats"]["connected"] == expected);
}

/// Asserts that no event has failed, and that the only attempts counted are the successful ones.
fn assert_no_failed_attempts(node: &Node) {
    assert_eq!(count_by_status(node, "failed"), 0);
    const EXTRA_ATTEMPTS: &str = "SELECT count(*) FROM outbox_events WHERE status = 'published' AND attempt_count <> 1
                        OR status = 'pending' AND attempt_count <> 0";
    assert_eq!(query_i64(node, EXTRA_ATTEMPTS), 0, "an outage was counted as an attempt");
}

/// Returns a node whose events fail after one counted attempt, and that detects a dead connection quickly.
fn node_without_retries(world: &World) -> Node {
    let mut node = world.node("plant-a");
    node.set("relay.max_attempts", 1).set("relay.min_failing_for", "100ms").set("nats.ping_interval", "1s");
    node
}

#[test]
fn daemon_waits_for_a_broker_that_starts_later() {
    let mut world = World::new();
    let mut node = node_without_retries(&world);
    world.application(&node).commit(&EventGenerator::new("asset", 20).take(300)).expect("committed");
    world.nats.stop().expect("stopped");
    node.start().expect("daemon starts without a broker");
    await_connected(&node, false);
    assert_eq!(count_by_status(&node, "pending"), 300);
    world.nats.restart().expect("broker starts");
    await_published(&node, 300, s(30));
    assert_no_failed_attempts(&node);
    assert_delivered(&world);
}

#[test]
fn broker_restarts_under_load_count_no_attempts() {
    restart_the_broker_under_load(1);
}

#[test]
fn broker_restarts_with_three_publishers_count_no_attempts() {
    restart_the_broker_under_load(3);
}

fn restart_the_broker_under_load(publishers: i64) {
    let mut world = World::new();
    let mut node = node_without_retries(&world);
    node.set("relay.publishers", publishers);
    node.start().expect("daemon starts");
    let producer =
        Producer::start(world.application(&node), EventGenerator::new("asset", 30), 2, Duration::from_millis(5));
    for round in 0..6 {
        let before = producer.committed();
        await_in("more events", before + 150.., s(30), || producer.committed());
        if round % 2 == 0 { world.nats.kill() } else { world.nats.stop() }.expect("broker stops");
        let before = producer.committed();
        await_in("events without a broker", before + 100.., s(30), || producer.committed());
        world.nats.restart().expect("broker restarts");
    }
    let committed = producer.stop().expect("every commit succeeds");
    await_published(&node, committed, s(60));
    assert_no_failed_attempts(&node);
    assert_delivered(&world);
}

#[test]
fn late_ack_causes_no_duplicate() {
    let mut world = World::new();
    let mut node = node_without_retries(&world);
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("warm", 2).take(2)).expect("committed");
    await_published(&node, 2, s(20));
    world.nats.freeze().expect("frozen");
    application.commit(&EventGenerator::new("asset", 20).take(20)).expect("committed");
    // This takes longer than `ack_wait`, so the events that were sent are in doubt.
    await_connected(&node, false);
    world.nats.thaw().expect("thawed");
    await_published(&node, 22, s(30));
    assert_no_failed_attempts(&node);
    assert_delivered(&world);
}

/// The connection survives the outage and nothing is left to send, because the in-flight events are found in the
/// stream.
#[test]
fn each_outage_of_a_frozen_server_is_reported_separately() {
    let mut world = World::new();
    let node = world.started_node("plant-a");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("asset", 5);
    // A server that freezes before the daemon has checked the stream is sent nothing that it could fail to acknowledge.
    application.commit(&events.take(5)).expect("committed");
    await_published(&node, 5, s(20));
    let mut recovered_at = String::new();
    for round in 1..=2 {
        world.nats.freeze().expect("frozen");
        application.commit(&events.take(5)).expect("committed");
        let since = eventually("an outage", s(20), || match node.status() {
            Ok(status) if status["nats"]["reason"].to_string().contains("nothing was acknowledged") => {
                status["nats"]["since"].as_str().map(str::to_owned).ok_or_else(|| status["nats"].to_string())
            }
            Ok(status) => Err(status["nats"].to_string()),
            Err(e) => Err(e.to_string()),
        });
        assert!(
            since > recovered_at,
            "round {round}: the outage began at {since}, but the previous one ended at {recovered_at}"
        );
        world.nats.thaw().expect("thawed");
        await_published(&node, 5 * (round + 1), s(30));
        let recoveries_logged = || node.log().lines().filter(|line| line.contains("publishing again after")).count();
        eventually("the recovery in the log", s(20), || {
            if recoveries_logged() == round { Ok(()) } else { Err(node.log()) }
        });
        assert!(!node.log().contains("--max-age"), "a stall is no reason to delete history: {}", node.log());
        recovered_at = jiff::Timestamp::now().to_string();
        let working_since = node.status().expect("still running")["nats"]["since"].as_str().map(str::to_owned);
        assert!(working_since > Some(since), "{working_since:?}: `since` advances on recovery");
    }
    let outages_logged = node.log().lines().filter(|line| line.contains("publishing is not possible")).count();
    assert_eq!(outages_logged, 2, "each outage is logged once: {}", node.log());
    assert_no_failed_attempts(&node);
    assert_delivered(&world);
}

#[test]
fn lost_acks_are_detected_and_cause_no_duplicates() {
    let world = World::new();
    let proxy = Proxy::start(world.nats.port());
    let mut node = node_without_retries(&world);
    node.set("nats.urls", vec![proxy.url()]).set("stream.duplicate_window", "8s");
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("warm", 2).take(2)).expect("committed");
    await_published(&node, 2, s(20));
    proxy.drop_responses();
    application.commit(&EventGenerator::new("asset", 20).take(60)).expect("committed");
    // The server stores the events, but the acks never arrive.
    let client = world.client();
    await_stored(&client, 3.., s(20));
    await_connected(&node, false);
    world.await_duplicate_window();
    proxy.reset();
    await_published(&node, 62, s(60));
    assert_no_failed_attempts(&node);
    assert_delivered(&world);
}

#[test]
fn backlog_drains_over_a_slow_link_without_an_outage() {
    let world = World::new();
    let proxy = Proxy::start(world.nats.port());
    proxy.throttle(64 * 1_024);
    let mut node = world.node("plant-a");
    node.set("nats.urls", vec![proxy.url()]).set("relay.ack_wait", "2s");
    // However it is batched, this backlog cannot cross the link within `ack_wait`.
    world.application(&node).commit(&EventGenerator::new("asset", 400).take(400)).expect("committed");
    node.start().expect("daemon starts");
    await_published(&node, 400, s(40));
    assert!(!node.log().contains("publishing is not possible"), "{}", node.log());
    assert_delivered(&world);
}

#[test]
fn deleted_stream_and_disabled_jetstream_are_outages() {
    let mut world = World::new();
    let mut node = node_without_retries(&world);
    let proxy = Proxy::start(world.nats.port());
    node.set("nats.urls", vec![proxy.url()]).set("stream.manage", "check");
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("an operator's stream");
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("first", 5).take(10)).expect("committed");
    await_published(&node, 10, s(20));

    client.delete_stream("EVENTS").expect("deleted");
    application.commit(&EventGenerator::new("second", 5).take(50)).expect("committed");
    await_status(&node, "the missing stream in status", s(20), |status| status["nats"].to_string().contains("EVENTS"));
    assert_eq!(count_by_status(&node, "pending"), 50);
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("recreated");
    await_published(&node, 60, s(20));
    assert_no_failed_attempts(&node);

    world.nats.stop().expect("stopped");
    world.nats.set_extra("jetstream: off");
    world.nats.restart().expect("broker restarts without JetStream");
    application.commit(&EventGenerator::new("third", 5).take(50)).expect("committed");
    await_status(&node, "the missing JetStream in status", s(30), |status| {
        status["nats"]["reason"].as_str().is_some_and(|reason| reason.contains("JetStream"))
    });
    proxy.await_requests(12);
    assert_eq!(
        (count_by_status(&node, "pending"), count_by_status(&node, "failed")),
        (50, 0),
        "events stay pending without JetStream"
    );
    world.nats.stop().expect("stopped");
    world.nats.set_extra("");
    world.nats.restart().expect("broker restarts with JetStream");
    await_published(&node, 110, s(30));
    assert_no_failed_attempts(&node);
    assert_eq!(
        world.client().count("EVENTS").expect("counted"),
        110,
        "the first ten were deleted with the first stream, and published again"
    );
}

#[test]
fn shutdown_during_an_outage_exits_0_promptly() {
    let mut world = World::new();
    let mut node = node_without_retries(&world);
    // A shutdown that waited for a ping to fail would exceed the grace period, and exit with 1.
    node.set("nats.ping_interval", "10m");
    let mut application = world.application(&node);
    let mut committed = 0;
    for (n, outage) in ["down", "frozen", "frozen while in flight"].into_iter().enumerate() {
        node.start().expect("daemon starts");
        await_connected(&node, true);
        match outage {
            "down" => world.nats.stop().expect("stopped"),
            _ => world.nats.freeze().expect("frozen"),
        }
        if outage != "frozen" {
            application.commit(&EventGenerator::new(&format!("w{n}"), 5).take(100)).expect("committed");
            committed += 100;
        }
        node.signal(Signal::TERM).expect("sent");
        let exit = node.daemon().expect("started").wait(s(25)).expect("daemon exits");
        assert_eq!(exit.code(), Some(0), "{outage}: {}", node.log());
        assert_eq!(query_string(&node, "PRAGMA integrity_check"), "ok");
        match outage {
            "down" => world.nats.restart().expect("restarted"),
            _ => world.nats.thaw().expect("thawed"),
        }
    }
    node.start().expect("daemon starts");
    await_published(&node, committed, s(30));
    assert_no_failed_attempts(&node);
    assert_delivered(&world);
}
