//! An inbox whose link is slow or breaks, and whose messages another client takes.

use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use futures_util::StreamExt;
use outboxd_lab::application::EventGenerator;
use outboxd_lab::link::{Line, Link};
use outboxd_lab::node::Node;

use super::{await_effects, consumer, publish};
use crate::slow_link::NO_CONSUMERS;
use crate::support::proxy::{Fault, Proxy, READ};
use crate::support::store::SavedStore;
use crate::support::{
    World, await_eq, await_i64, await_status, eventually, has_problem, query_column, query_i64, raw, s,
};

/// Starts an inbox that connects to `url`, and lets it apply one event.
fn started_inbox(world: &World, url: String, events: &mut EventGenerator) -> Node {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let mut node = consumer(world);
    node.set("nats.urls", vec![url]).unset("inbox.ack_wait").unset("nats.ping_interval");
    node.start().expect("start daemon");
    publish(world, events, 1);
    await_effects(&node, 1);
    node
}

#[test]
fn backlog_is_pulled_at_the_rate_of_the_link() {
    // The server disconnects a client whose pending messages take longer than this.
    let world = World::with_server_config(r#"write_deadline: "6s""#);
    let link = Link::start(world.nats.port(), Line::FAST).expect("start link");
    let mut events = EventGenerator::new("a", 5).with_payload_size(20_000);
    let mut node = started_inbox(&world, link.url(), &mut events);
    node.stop(s(20)).expect("stop daemon");
    publish(&world, &mut events, 70);
    link.set(Line::WEAK_4G);
    let before = link.traffic().down;
    node.start().expect("start daemon");
    await_i64(&node, "SELECT count(*) FROM effects", 71..=71, s(120));
    let downloaded = link.traffic().down - before;
    assert!(downloaded < 90 * 20_000, "{downloaded} bytes");
    assert!(!node.log().contains("not pulling"), "{}", node.log());
}

#[test]
fn backlog_is_pulled_without_direct_reads_after_a_lost_connection() {
    let world = World::new();
    let proxy = Proxy::start(world.nats.port());
    let mut events = EventGenerator::new("a", 5);
    let node = started_inbox(&world, proxy.url(), &mut events);
    let mut reads = raw::Subscription::new(world.nats.port(), "$JS.API.STREAM.MSG.GET.EVENTS");
    proxy.cut();
    publish(&world, &mut events, 50);
    proxy.reset();
    await_effects(&node, 51);
    let reads = reads.take_bodies().len();
    assert!(reads < 10, "{reads} reads, although only the check for a rollback needs any");
}

#[test]
fn server_that_drops_every_read_does_not_stop_the_inbox() {
    let world = World::new();
    let proxy = Proxy::start(world.nats.port());
    let mut events = EventGenerator::new("a", 5);
    let mut node = started_inbox(&world, proxy.url(), &mut events);
    node.stop(s(20)).expect("stop daemon");
    publish(&world, &mut events, 1);
    proxy.on_request(READ, Fault::Drop, u32::MAX);
    node.start().expect("start daemon");
    await_i64(&node, "SELECT count(*) FROM effects", 2..=2, s(120));
    assert!(has_problem(&node.status().expect("status"), "stream_unchecked"));
}

/// Stores an event that a consumer can deliver, but whose base64 ends each connection that it is read on.
fn publish_unreadable(world: &World, proxy: &Proxy) {
    let mut events = EventGenerator::new("large", 1).take(1);
    let event = events.pop().expect("an event");
    let payload = event.payload.replacen('{', &format!(r#"{{"padding":"{}","#, "z".repeat(100_000)), 1);
    world.client().publish("events.asset.large.created", &[], payload.as_bytes()).expect("publish");
    proxy.on_response("enp6enp6enp6enp6", Fault::Close);
}

/// The server forbids temporary consumers, and allows the inbox's own.
fn world_without_temporary_consumers() -> World {
    let only_durable = r#"allow: [
        "events.>", "$JS.ACK.>", "$JS.API.STREAM.>", "$JS.API.DIRECT.>",
        "$JS.API.CONSUMER.*.EVENTS.outboxd", "$JS.API.CONSUMER.*.EVENTS.outboxd.>", "$JS.API.CONSUMER.MSG.NEXT.>"
    ]"#;
    World::with_server_config(&NO_CONSUMERS.replace(r#"deny: ["$JS.API.CONSUMER.CREATE.*.*"]"#, only_durable))
}

#[test]
fn inbox_assumes_a_rollback_if_the_message_at_its_position_keeps_ending_the_connection() {
    let mut world = world_without_temporary_consumers();
    let proxy = Proxy::start(world.nats.port());
    let mut events = EventGenerator::new("a", 5);
    let mut node = started_inbox(&world, proxy.url(), &mut events);
    node.stop(s(20)).expect("stop daemon");
    let synced = SavedStore::take(&mut world, "synced");
    publish(&world, &mut events, 2);
    node.start().expect("start daemon");
    await_effects(&node, 3);
    node.stop(s(20)).expect("stop daemon");

    world.nats.kill().expect("kill server");
    synced.put_back(&world);
    world.nats.restart().expect("start server");
    publish(&world, &mut events, 1);
    publish_unreadable(&world, &proxy);
    publish(&world, &mut events, 1);
    node.start().expect("start daemon");
    await_i64(&node, "SELECT count(*) FROM effects", 6..=6, s(120));
    assert!(!has_problem(&node.status().expect("status"), "stream_unchecked"));
}

#[test]
fn inbox_repeats_no_event_if_the_message_at_its_position_keeps_ending_the_connection() {
    for is_last in [true, false] {
        let world = world_without_temporary_consumers();
        let proxy = Proxy::start(world.nats.port());
        let mut events = EventGenerator::new("a", 5);
        let mut node = started_inbox(&world, proxy.url(), &mut events);
        publish_unreadable(&world, &proxy);
        await_effects(&node, 2);
        node.stop(s(20)).expect("stop daemon");
        if !is_last {
            publish(&world, &mut events, 1);
        }
        node.start().expect("start daemon");
        await_status(&node, "the inbox", s(120), |status| status["inbox"]["connected"] == true);
        publish(&world, &mut events, 1);
        await_effects(&node, if is_last { 3 } else { 4 });
        assert_eq!(query_i64(&node, "SELECT count(*) - count(DISTINCT event_id) FROM effects"), 0);
        // `STREAM.INFO` has the time of the last message, so nothing needs to be assumed about that one.
        assert_eq!(node.log().contains("in case the stream has lost messages"), !is_last, "{}", node.log());
    }
}

#[test]
fn inbox_stops_in_order_while_its_check_waits() {
    let world = World::new();
    let proxy = Proxy::start(world.nats.port());
    let mut node = started_inbox(&world, proxy.url(), &mut EventGenerator::new("a", 5));
    node.stop(s(20)).expect("stop daemon");
    proxy.on_request(READ, Fault::HoldRequests, 1);
    // Only the shutdown can end the wait.
    node.set("nats.ping_interval", "10m");
    node.start().expect("start daemon");
    proxy.await_hold();
    await_status(&node, "the check", s(60), |status| status["inbox"].to_string().contains("has lost messages"));
    assert!(node.stop(s(60)).expect("stop daemon").success(), "{}", node.log());
}

#[test]
fn idle_inbox_applies_a_message_that_another_client_has_taken() {
    let world = World::new();
    let mut events = EventGenerator::new("a", 1);
    let node = started_inbox(&world, world.nats.url(), &mut events);
    let client = world.client();
    let stream = client.stream("EVENTS").expect("read stream");
    let consumer: PullConsumer = client.block_on(stream.get_consumer("outboxd")).expect("read consumer");
    let mut taken = client.block_on(consumer.batch().max_messages(1).expires(s(120)).messages()).expect("pull");
    eventually("two open requests", s(60), || match client.block_on(stream.consumer_info("outboxd")) {
        Ok(info) if info.num_waiting >= 2 => Ok(()),
        other => Err(format!("{other:?}")),
    });

    // The server serves the open requests in turn. No event follows the one that the other client gets.
    let mut published = 1;
    let message = loop {
        publish(&world, &mut events, 1);
        published += 1;
        let found = eventually("a delivery", s(60), || {
            let next = client.block_on(async { tokio::time::timeout(Duration::from_millis(20), taken.next()).await });
            let is_applied = query_i64(&node, "SELECT count(*) FROM effects") == published as i64;
            next.or_else(|elapsed| if is_applied { Ok(None) } else { Err(elapsed) })
        });
        if let Some(message) = found {
            break message.expect("a message");
        }
    };
    client.block_on(message.double_ack()).expect("ack");
    let expected = Vec::from_iter(EventGenerator::new("a", 1).take(published).into_iter().map(|event| event.event_id));
    await_eq("the effects", expected, s(60), || query_column(&node, "SELECT event_id FROM effects ORDER BY n"));
}
