//! Events that take longer to cross the link than any timeout lasts.

use outboxd_lab::link::{Line, Link};
use outboxd_lab::node::Node;
use outboxd_lab::server::{NatsServer, unused_port};

use crate::support::leaf::{hub_options, start_leaf};
use crate::support::proxy::Proxy;
use crate::support::{
    World, await_i64, await_published, await_status, await_stored, emit_event, execute, query_i64, s,
};

/// LTE-M carries this in 19 s.
const LARGE: u64 = 300_000;

/// Returns a payload that a leaf node connection cannot compress.
fn large_payload(bytes: u64) -> String {
    let words = std::iter::successors(Some(1_u64), |word| {
        Some(word.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407))
    });
    let text = String::from_iter(words.skip(1).take(bytes as usize / 8).map(|word| format!("{:08x}", word >> 32)));
    format!(r#"{{"text":"{text}"}}"#)
}

/// A hub and a leaf node with a link between them.
struct LeafSite {
    link: Link,
    leaf: NatsServer,
    _proxy: Proxy,
    world: World,
}

impl LeafSite {
    fn new() -> Self {
        let leaf_port = unused_port().expect("a port");
        let world = World::with_options(hub_options(leaf_port));
        let link = Link::start(leaf_port, Line::FAST).expect("start link");
        let proxy = Proxy::start(link.port());
        let leaf = start_leaf(world.path(), "site", &proxy);
        Self { link, leaf, _proxy: proxy, world }
    }
}

/// Starts a sender with the default timeouts, and lets it publish one event.
fn start_sender(world: &World, url: String, domain: &str) -> Node {
    let mut node = world.node("shop");
    node.set("nats.urls", vec![url]).set("stream.domain", domain).unset("relay.ack_wait").unset("relay.lease");
    node.start().expect("start daemon");
    emit_event(&node, "first", "1", "order.changed", "{}");
    await_published(&node, 1, s(60));
    node
}

/// Starts an inbox that would get a message again after 10 s, and lets it apply one event.
fn start_inbox(world: &World, url: String, domain: &str) -> Node {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let mut node = world.bare_node("branch");
    node.set("nats.urls", vec![url]).set("relay.enabled", false);
    node.set("stream.domain", domain).set("inbox.domain", domain).set("inbox.ack_wait", "10s");
    node.add_handler("*", "sql", "INSERT INTO effects (event_id) VALUES (:event_id)");
    node.write_config().expect("write config");
    node.init(&[]).expect("db init");
    execute(&node, "CREATE TABLE effects (event_id)");
    node.start().expect("start daemon");
    store(world, "first", "{}");
    await_i64(&node, "SELECT count(*) FROM effects", 1..=1, s(60));
    node
}

fn store(world: &World, id: &str, payload: &str) {
    let headers = [("ce-id", id), ("ce-type", "order.changed"), ("ce-source", "shop")];
    world.client().publish("events.order", &headers, payload.as_bytes()).expect("publish");
}

fn assert_is_uploaded_once(node: &Node, link: &Link) {
    link.set(Line::LTE_M);
    let before = link.traffic();
    emit_event(node, "large", "1", "order.changed", &large_payload(LARGE));
    await_published(node, 2, s(180));
    // A leaf node gives its hub only a second to greet it.
    link.set(Line::WEAK_4G);
    // The check of the next connection compares this event's ack with the stream.
    link.cut(s(0));
    emit_event(node, "next", "1", "order.changed", "{}");
    await_published(node, 3, s(180));
    let after = link.traffic();
    assert!(after.up - before.up < LARGE * 3 / 2 && after.down - before.down < LARGE / 2, "{before:?}, {after:?}");
}

fn assert_is_downloaded_once(world: &World, node: &Node, link: &Link) {
    link.set(Line::LTE_M);
    let before = link.traffic().down;
    store(world, "large", &large_payload(LARGE));
    await_i64(node, "SELECT count(*) FROM effects", 2..=2, s(180));
    // This one would follow a redelivery.
    store(world, "next", "{}");
    await_i64(node, "SELECT count(*) FROM effects", 3..=3, s(180));
    let downloaded = link.traffic().down - before;
    assert!(downloaded < LARGE * 3 / 2, "{downloaded} bytes: {}", node.log());
}

#[test]
fn large_event_is_uploaded_once() {
    let world = World::new();
    let link = Link::start(world.nats.port(), Line::FAST).expect("start link");
    assert_is_uploaded_once(&start_sender(&world, link.url(), ""), &link);
}

#[test]
fn large_event_is_uploaded_once_by_a_leaf_node() {
    let site = LeafSite::new();
    assert_is_uploaded_once(&start_sender(&site.world, site.leaf.url(), "hub"), &site.link);
}

#[test]
fn large_event_is_downloaded_once() {
    let world = World::with_server_config(r#"write_deadline: "2m""#);
    let link = Link::start(world.nats.port(), Line::FAST).expect("start link");
    assert_is_downloaded_once(&world, &start_inbox(&world, link.url(), ""), &link);
}

#[test]
fn large_event_is_not_downloaded_again_by_the_next_connection() {
    let world = World::with_server_config(r#"write_deadline: "2m""#);
    let link = Link::start(world.nats.port(), Line::FAST).expect("start link");
    let node = start_inbox(&world, link.url(), "");
    link.set(Line::LTE_M);
    store(&world, "large", &large_payload(LARGE / 2));
    await_i64(&node, "SELECT count(*) FROM effects", 2..=2, s(180));
    let before = link.traffic().down;
    link.cut(s(0));
    store(&world, "next", "{}");
    await_i64(&node, "SELECT count(*) FROM effects", 3..=3, s(180));
    assert!(link.traffic().down - before < LARGE / 4, "{before} bytes, then {:?}", link.traffic());
}

#[test]
fn large_event_is_downloaded_once_by_a_leaf_node() {
    let site = LeafSite::new();
    assert_is_downloaded_once(&site.world, &start_inbox(&site.world, site.leaf.url(), "hub"), &site.link);
}

#[test]
fn upload_that_outlasts_the_servers_pings_is_named_and_lets_other_aggregates_pass() {
    let world = World::with_server_config(r#"ping_interval: "1s""#);
    let link = Link::start(world.nats.port(), Line::FAST).expect("start link");
    let node = start_sender(&world, link.url(), "");
    link.set(Line { round_trip: Line::BROADBAND.round_trip, ..Line::LTE_M });
    emit_event(&node, "large", "1", "order.changed", &large_payload(3 * LARGE));
    await_status(&node, "the server's setting", s(120), |status| {
        status["troubles"].to_string().contains("raise ping_interval or ping_max")
    });
    emit_event(&node, "other", "2", "order.changed", "{}");
    await_published(&node, 2, s(120));
    assert_eq!(query_i64(&node, "SELECT attempt_count FROM outbox_events WHERE event_id = 'large'"), 0);

    link.set(Line::FAST);
    await_published(&node, 3, s(180));
    assert_eq!(world.client().count("EVENTS").expect("count"), 3);
}

#[test]
fn download_that_outlasts_the_servers_deadline_is_named() {
    let world = World::with_server_config(r#"write_deadline: "1s""#);
    let link = Link::start(world.nats.port(), Line::FAST).expect("start link");
    let node = start_inbox(&world, link.url(), "");
    link.set(Line { bytes_per_second: 40_000, round_trip: Line::BROADBAND.round_trip });
    store(&world, "large", &large_payload(3 * LARGE));
    await_status(&node, "the server's setting", s(120), |status| {
        status["troubles"].to_string().contains("raise write_deadline")
    });
    link.set(Line::FAST);
    await_i64(&node, "SELECT count(*) FROM effects", 2..=2, s(120));
}

#[test]
fn checks_of_a_new_process_do_not_download_a_large_event() {
    let world = World::with_server_config(r#"write_deadline: "2m""#);
    let link = Link::start(world.nats.port(), Line::FAST).expect("start link");
    let mut node = start_sender(&world, link.url(), "");
    emit_event(&node, "large", "1", "order.changed", &large_payload(LARGE));
    await_published(&node, 2, s(60));
    node.stop(s(20)).expect("stop daemon");
    link.set(Line::WEAK_4G);
    let before = link.traffic().down;
    emit_event(&node, "next", "1", "order.changed", "{}");
    node.start().expect("start daemon");
    await_published(&node, 3, s(120));
    assert!(link.traffic().down - before < LARGE / 2, "{before} bytes, then {:?}", link.traffic());
}

#[test]
fn large_event_that_cannot_be_read_back_is_named_and_lets_other_aggregates_pass() {
    let world = World::with_server_config(r#"write_deadline: "1s""#);
    let proxy = Proxy::start(world.nats.port());
    let mut node = world.node("shop");
    node.set("nats.urls", vec![proxy.url()]).set("stream.duplicate_window", "100ms");
    node.set("relay.lease", "10m").set("relay.ack_wait", "2m").set("nats.ping_interval", "10m");
    node.start().expect("start daemon");
    emit_event(&node, "first", "1", "order.changed", "{}");
    await_published(&node, 1, s(60));
    proxy.drop_responses();
    emit_event(&node, "small", "2", "order.changed", "{}");
    await_stored(&world.client(), 2..=2, s(60));
    emit_event(&node, "large", "1", "order.changed", &large_payload(3 * LARGE));
    await_stored(&world.client(), 3..=3, s(60));
    node.kill().expect("kill daemon");

    let link = Link::start(world.nats.port(), Line { bytes_per_second: 40_000, ..Line::WEAK_4G }).expect("start link");
    node.set("nats.urls", vec![link.url()]).start().expect("start daemon");
    await_published(&node, 2, s(120));
    await_status(&node, "the server's setting", s(120), |status| {
        status["troubles"].to_string().contains("raise write_deadline")
    });
    link.set(Line::FAST);
    await_published(&node, 3, s(180));
    assert_eq!(world.client().count("EVENTS").expect("count"), 3);
}

#[test]
fn link_that_stalls_during_an_upload_is_given_up() {
    let world = World::new();
    let link = Link::start(world.nats.port(), Line::FAST).expect("start link");
    let mut node = start_sender(&world, link.url(), "");
    node.stop(s(20)).expect("stop daemon");
    node.set("nats.ping_interval", "1s").start().expect("start daemon");
    emit_event(&node, "second", "1", "order.changed", "{}");
    await_published(&node, 2, s(60));
    link.stall(s(3_600));
    emit_event(&node, "large", "1", "order.changed", &large_payload(3 * LARGE));
    await_status(&node, "the lost connection", s(60), |status| status["nats"]["connected"] == false);
}
