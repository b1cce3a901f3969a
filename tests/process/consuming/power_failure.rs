//! A running inbox applies every event after the server has lost its last messages and reused their sequences.

use async_nats::jetstream::stream::RetentionPolicy;
use outboxd_lab::application::EventGenerator;
use outboxd_lab::node::Node;
use outboxd_lab::server::unused_port;

use super::{consumer, publish};
use crate::support::leaf::{hub_options, start_leaf};
use crate::support::proxy::{Fault, Proxy, READ};
use crate::support::store::SavedStore;
use crate::support::{World, await_eq, await_i64, await_in, await_log, await_status, open, query_column, raw, s};

/// An inbox that has applied 20 events, of which the server has synced 10.
struct Site {
    node: Node,
    /// The inbox's way to the server.
    link: Proxy,
    synced: SavedStore,
    events: EventGenerator,
    world: World,
}

impl Site {
    fn start(retention: RetentionPolicy) -> Self {
        let world = World::new();
        let link = Proxy::start(world.nats.port());
        let mut node = consumer(&world);
        node.set("nats.urls", vec![link.url()]);
        Self::start_with(world, node, link, retention)
    }

    fn start_with(mut world: World, mut node: Node, link: Proxy, retention: RetentionPolicy) -> Self {
        let created = world.client().create_stream("EVENTS", &["events.>"], |config| config.retention = retention);
        created.expect("create stream");
        node.start().expect("start daemon");
        await_acked(&world, 0);
        let mut events = EventGenerator::new("a", 5);
        publish(&world, &mut events, 10);
        await_acked(&world, 10);
        let synced = SavedStore::take(&mut world, "synced");
        publish(&world, &mut events, 10);
        await_acked(&world, 20);
        Self { node, link, synced, events, world }
    }

    /// Restarts the server with what `put_back` leaves of its store. The inbox cannot reach it yet.
    fn cut_power(&mut self, put_back: fn(&SavedStore, &World)) {
        self.link.cut();
        self.world.nats.kill().expect("kill server");
        put_back(&self.synced, &self.world);
        self.world.nats.restart().expect("start server");
    }

    fn publish(&mut self, count: usize) {
        publish(&self.world, &mut self.events, count);
    }

    /// Asserts that the first `count` events have had one effect each, in order.
    fn assert_applied(&self, count: usize) {
        let expected = Vec::from_iter(EventGenerator::new("a", 5).take(count).into_iter().map(|event| event.event_id));
        let effects = || query_column(&self.node, "SELECT event_id FROM effects ORDER BY n");
        await_eq("the effects", expected, s(60), effects);
    }
}

/// Returns the last sequence that the inbox's consumer has delivered, and its ack floor.
fn consumer_position(world: &World) -> Option<(u64, u64)> {
    let client = world.client();
    let stream = client.stream("EVENTS").ok()?;
    let info = client.block_on(stream.consumer_info("outboxd")).ok()?;
    Some((info.delivered.stream_sequence, info.ack_floor.stream_sequence))
}

fn await_acked(world: &World, seq: u64) {
    await_eq("the acks", Some((seq, seq)), s(60), || consumer_position(world));
}

#[test]
fn running_inbox_skips_nothing_if_the_senders_reconnect_first() {
    for retention in [RetentionPolicy::Limits, RetentionPolicy::Interest, RetentionPolicy::WorkQueue] {
        let mut site = Site::start(retention);
        site.cut_power(SavedStore::put_back);
        site.publish(30);
        site.link.reset();
        site.assert_applied(50);
    }
}

#[test]
fn unparsable_message_at_a_reused_sequence_becomes_one_dead_letter() {
    let mut site = Site::start(RetentionPolicy::Limits);
    site.cut_power(SavedStore::put_back);
    site.publish(3);
    raw::publish_block(site.world.nats.port(), "events.bad", b"NATS/1.0\r\nno colon\r\n\r\n", b"{}");
    site.publish(27);
    site.link.reset();
    site.assert_applied(50);
    await_status(&site.node, "a pulling inbox", s(60), |status| status["inbox"]["connected"] == true);
    site.publish(5);
    site.assert_applied(55);
    await_i64(&site.node, "SELECT count(*) FROM inbox_events WHERE state = 'dead'", 1..=1, s(60));
}

/// The inbox keeps its connection, and the hub moves the consumer back without a gap in the consumer sequence.
#[test]
fn inbox_behind_a_leaf_node_skips_nothing_after_a_power_failure_at_the_hub() {
    for put_back in [SavedStore::put_back, SavedStore::put_messages_back] {
        let leaf_port = unused_port().expect("a port");
        let world = World::with_options(hub_options(leaf_port));
        let link = Proxy::start(leaf_port);
        let leaf = start_leaf(world.path(), "site", &link);
        let mut node = consumer(&world);
        node.set("nats.urls", vec![leaf.url()]).set("stream.domain", "hub").set("inbox.domain", "hub");
        let mut site = Site::start_with(world, node, link, RetentionPolicy::Limits);
        site.cut_power(put_back);
        site.publish(30);
        site.link.reset();
        site.assert_applied(50);
    }
}

/// The batch is committed only after the next session has checked the stream.
#[test]
fn batch_that_waits_for_the_database_during_a_power_failure_hides_no_event() {
    assert_late_commit_hides_no_event(Site::start(RetentionPolicy::Limits));
}

/// The reused sequence is a batch of its own, so the next batch seems to continue from the position.
#[test]
fn batch_behind_one_with_a_reused_sequence_hides_no_event() {
    let world = World::new();
    let link = Proxy::start(world.nats.port());
    let mut node = consumer(&world);
    node.set("nats.urls", vec![link.url()]).set("inbox.batch", 1);
    assert_late_commit_hides_no_event(Site::start_with(world, node, link, RetentionPolicy::Limits));
}

fn assert_late_commit_hides_no_event(mut site: Site) {
    site.synced = SavedStore::take(&mut site.world, "synced later");
    let application = open(&site.node);
    application.execute_batch("BEGIN IMMEDIATE").expect("take write lock");
    site.publish(1);
    await_eq("the delivery", Some((21, 20)), s(60), || consumer_position(&site.world));
    await_log(&site.node, "the database is locked", s(60));
    site.cut_power(SavedStore::put_back);
    site.link.reset();
    await_in("the next session", 2.., s(60), || site.node.log().matches("inbox: pulling").count());
    site.publish(9);
    let delivered = || consumer_position(&site.world).map_or(0, |(delivered, _)| delivered);
    await_in("the new deliveries", 22.., s(60), delivered);
    application.execute_batch("ROLLBACK").expect("release write lock");
    site.assert_applied(30);
}

#[test]
fn check_for_a_rollback_waits_for_a_link_that_has_stalled() {
    let world = World::new();
    let link = Proxy::start(world.nats.port());
    let mut node = consumer(&world);
    node.set("nats.urls", vec![link.url()]).set("nats.ping_interval", "10m");
    let mut site = Site::start_with(world, node, link, RetentionPolicy::Limits);
    site.cut_power(SavedStore::put_back);
    site.publish(15);
    site.link.on_request(READ, Fault::HoldRequests, 1);
    site.link.reset();
    site.link.await_hold();
    await_status(&site.node, "the check", s(60), |status| status["inbox"].to_string().contains("has lost messages"));
    site.link.resume();
    site.assert_applied(35);
}
