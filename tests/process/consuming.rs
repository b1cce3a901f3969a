//! Tests of the inbox under server restarts, daemon crashes and failover.

mod backlog;
mod changes;
mod limits;
mod mistakes;
mod power_failure;
mod replays;
mod slow_link;
mod tables;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::node::Node;

use super::support::{World, await_eq, await_i64, await_status, eventually, executable, execute, query_i64, s};

/// Publishes events as a third-party producer would, with an envelope in the body and no outboxd headers.
fn publish(world: &World, events: &mut EventGenerator, count: usize) {
    let client = world.client();
    for event in events.take(count) {
        let subject = format!("events.asset.{}.created", event.aggregate_id);
        client.publish(&subject, &[], event.payload.as_bytes()).expect("publish");
    }
}

fn consumer(world: &World) -> Node {
    let mut node = world.bare_node("plant-b");
    let effect = "INSERT INTO effects (event_id) VALUES (:event_id)";
    node.set("relay.enabled", false).set("inbox.ack_wait", "2s").set("nats.ping_interval", "1s");
    node.add_handler("asset.*", "sql", effect);
    node.write_config().expect("write config");
    node.init(&[]).expect("db init");
    execute(&node, "CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT)");
    node
}

fn await_effects(node: &Node, expected: i64) {
    await_i64(node, "SELECT count(*) FROM effects", expected..=expected, s(20));
}

#[test]
fn consumer_resumes_after_every_server_restart() {
    let mut world = World::new();
    let mut node = consumer(&world);
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    node.start().expect("start daemon");
    let mut events = EventGenerator::new("asset", 3);
    for round in 0..30 {
        publish(&world, &mut events, 5);
        await_effects(&node, (round + 1) * 5);
        if round % 2 == 0 { world.nats.kill() } else { world.nats.stop() }.expect("stop server");
        world.nats.restart().expect("restart server");
    }
    let distinct = "SELECT count(DISTINCT event_id) FROM effects";
    assert_eq!(query_i64(&node, distinct), 150, "each event is applied once");
}

#[test]
fn inbox_with_a_filter_warns_of_messages_that_may_have_expired_unread() {
    const WARNING: &str = "messages may have expired unread";
    let world = World::new();
    let mut node = consumer(&world);
    node.set("inbox.filter_subjects", vec!["events.asset.>"]);
    node.write_config().expect("write config");
    world.client().create_stream("EVENTS", &["events.>"], |config| config.max_messages = 2).expect("create stream");
    let mut events = EventGenerator::new("asset", 3);
    // Each round begins while the daemon is stopped. The stream keeps two messages, so only the last round loses one.
    for (published, effects, warns) in [(3, 2, false), (2, 4, false), (3, 6, true)] {
        publish(&world, &mut events, published);
        node.start().expect("start daemon");
        await_effects(&node, effects);
        node.stop(s(20)).expect("stop daemon");
        assert_eq!(node.log().contains(WARNING), warns, "{}", node.log());
    }
}

/// Publishes each event twice, like a producer that retries after a lost ack.
fn publish_twice(world: &World, events: &mut EventGenerator, count: usize) {
    let client = world.client();
    for event in events.take(count) {
        let subject = format!("events.asset.{}.created", event.aggregate_id);
        for _ in 0..2 {
            client.publish(&subject, &[], event.payload.as_bytes()).expect("publish");
        }
    }
}

/// Asserts that each event was applied exactly once and that no message is pending or unacknowledged.
fn assert_applied_once_and_drained(world: &World, node: &Node, expected: i64) {
    await_effects(node, expected);
    let distinct = "SELECT count(DISTINCT event_id) FROM effects";
    assert_eq!(query_i64(node, distinct), expected, "each event is applied once");
    let client = world.client();
    let stream = client.stream("EVENTS").expect("read stream");
    eventually("the consumer to be drained", s(20), || match client.block_on(stream.consumer_info("outboxd")) {
        Ok(info) if (info.num_ack_pending, info.num_pending) == (0, 0) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(query_i64(node, "SELECT count(*) FROM inbox_events"), 0);
}

/// Invariant I6: the deduplication record and the effect commit in one transaction, so a crash cannot separate them.
#[test]
fn repeatedly_killed_consumer_applies_each_event_once() {
    const PER_ROUND: usize = 50;
    let world = World::new();
    let mut node = consumer(&world);
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let mut events = EventGenerator::new("asset", 20);
    for round in 0..20 {
        publish_twice(&world, &mut events, PER_ROUND);
        let at_least = (round * PER_ROUND + rand::random_range(1..=PER_ROUND)) as i64;
        node.spawn().expect("spawn");
        await_i64(&node, "SELECT count(*) FROM effects", at_least.., s(20));
        node.kill().expect("kill");
    }
    node.start().expect("start daemon");
    assert_applied_once_and_drained(&world, &node, 20 * PER_ROUND as i64);
}

#[test]
fn only_leader_consumes_and_standby_takes_over() {
    let mut world = World::new();
    let mut leader = consumer(&world);
    let mut standby = Node::new(&executable(), world.path(), "plant-b-too", &world.nats.url()).expect("create node");
    standby.set("source", "plant-b").set("database.path", leader.database().display().to_string());
    standby.set("admin.socket", standby.dir().join("socket").display().to_string());
    standby.add_handler("asset.*", "sql", "INSERT INTO effects (event_id) VALUES (:event_id)");
    for node in [&mut leader, &mut standby] {
        node.set("relay.enabled", true).set("inbox.ack_wait", "2s").set("inbox.batch", 20);
        node.set("nats.ping_interval", "1s");
    }
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    leader.start().expect("start daemon");
    standby.start().expect("start daemon");
    let connected = |node: &Node| node.status().expect("get status")["inbox"]["connected"].as_bool();
    await_eq("the leader to start pulling", Some(true), s(20), || connected(&leader));
    assert_eq!(connected(&standby), Some(false));
    // With only three aggregates, any reordering is likely to be detected.
    let mut events = EventGenerator::new("asset", 3);
    for round in 1..=3 {
        publish_twice(&world, &mut events, 300);
        await_i64(&leader, "SELECT count(*) FROM effects", (round - 1) * 300 + 1.., s(20));
        let await_connection = |expected: bool| {
            await_status(&standby, "the connection state", s(30), |status| status["nats"]["connected"] == expected);
        };
        await_connection(true);
        if round == 2 {
            leader.kill().expect("kill");
        }
        // Two unanswered pings take longer than `ack_wait`, so committed events are redelivered.
        world.nats.freeze().expect("freeze");
        await_connection(false);
        world.nats.thaw().expect("thaw");
    }
    assert_applied_once_and_drained(&world, &leader, 900);
    await_status(&standby, "the new leader to pull", s(30), |status| status["inbox"]["connected"] == true);
    let out_of_order = "SELECT count(*) FROM (SELECT event_id, lag(event_id) OVER
        (PARTITION BY CAST(substr(event_id, -9) AS INTEGER) % 3 ORDER BY n) AS before FROM effects) WHERE before > event_id";
    assert_eq!(query_i64(&leader, out_of_order), 0, "events are applied in stream order");
}
