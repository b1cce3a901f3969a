//! Lookups that have many messages of others to read on a slow link.

use std::time::Duration;

use outboxd_lab::link::{Line, Link};
use outboxd_lab::node::Node;
use outboxd_lab::wait;

use crate::support::proxy::Proxy;
use crate::support::{World, await_published, await_status, await_stored, emit_event, query_i64, s};

const FOREIGN_MESSAGES: u64 = 800;
/// About what a lookup downloads for all of them.
const FOREIGN_BYTES: u64 = FOREIGN_MESSAGES * 1_200;

/// Kills a daemon that has one event stored without an ack, and a second one leased. Others then fill the stream.
fn crash_before_foreign_messages(world: &World, duplicate_window: &str) -> Node {
    let proxy = Proxy::start(world.nats.port());
    let mut node = world.node("shop");
    node.set("nats.urls", vec![proxy.url()]).set("stream.duplicate_window", duplicate_window);
    node.set("relay.lease", "10m").set("relay.ack_wait", "2m").set("nats.ping_interval", "10m");
    node.start().expect("start daemon");
    emit_event(&node, "first", "1", "order.changed", "{}");
    await_published(&node, 1, s(60));
    proxy.drop_responses();
    emit_event(&node, "stored", "1", "order.changed", "{}");
    await_stored(&world.client(), 2..=2, s(60));
    emit_event(&node, "unsent", "1", "order.changed", "{}");
    await_status(&node, "the leases", s(60), |status| status["relay"]["leased"] == 2);
    node.kill().expect("kill daemon");
    let client = world.client();
    for _ in 0..FOREIGN_MESSAGES {
        client.publish("events.other", &[], &[b'x'; 1_000]).expect("publish");
    }
    node
}

fn assert_each_is_stored_once(world: &World, node: &Node) {
    await_published(node, 3, s(180));
    assert_eq!(world.client().count("EVENTS").expect("count"), 3 + FOREIGN_MESSAGES);
    assert_eq!(query_i64(node, "SELECT stream_seq FROM outbox_events WHERE event_id = 'stored'"), 2);
}

#[test]
fn lookup_is_skipped_within_the_duplicate_window() {
    let world = World::new();
    let mut node = crash_before_foreign_messages(&world, "1h");
    let link = Link::start(world.nats.port(), Line { round_trip: Duration::ZERO, ..Line::LTE_M }).expect("start link");
    node.set("nats.urls", vec![link.url()]).start().expect("start daemon");
    assert_each_is_stored_once(&world, &node);
    assert!(link.traffic().down < FOREIGN_BYTES / 2, "{:?}", link.traffic());
}

#[test]
fn lookup_after_a_raised_window_keeps_its_progress_across_connections() {
    let world = World::new();
    let mut node = crash_before_foreign_messages(&world, "100ms");
    world.client().update_stream("EVENTS", |config| config.duplicate_window = s(3_600)).expect("edit stream");
    let link = Link::start(world.nats.port(), Line::WEAK_4G).expect("start link");
    node.set("nats.urls", vec![link.url()]).start().expect("start daemon");
    // No connection lasts for the whole search.
    let mut cut_at = FOREIGN_BYTES * 2 / 3;
    let is_published = || {
        let downloaded = link.traffic().down;
        if downloaded >= cut_at {
            cut_at = downloaded + FOREIGN_BYTES * 2 / 3;
            link.cut(Duration::ZERO);
        }
        let pending = query_i64(&node, "SELECT count(*) FROM outbox_events WHERE status = 'pending'");
        if pending == 0 { Ok(()) } else { Err(format!("{pending} pending after {downloaded} bytes")) }
    };
    wait::until("the end of the lookup", s(120), is_published).unwrap_or_else(|timeout| panic!("{timeout}"));
    assert_each_is_stored_once(&world, &node);
    assert!(link.traffic().down > FOREIGN_BYTES * 2 / 3, "the lookup was skipped: {:?}", link.traffic());
}
