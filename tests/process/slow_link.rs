//! A relay whose server is slow to respond, drops requests, or has a message that is too large for the link.

mod large_events;
mod lookups;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::link::{Line, Link};
use outboxd_lab::node::Node;
use outboxd_lab::server::unused_port;
use serde_json::Value;

use super::support::leaf::{hub_options, start_leaf};
use super::support::proxy::{Fault, Proxy, READ};
use super::support::store::SavedStore;
use super::support::{
    World, assert_contains, assert_delivered, assert_no_problems, await_log, await_published, await_status,
    await_stored, emit_event, execute, has_problem, problems, query_i64, s,
};

const RESTORED: &str = "possibly restored from a backup";
pub(super) const NO_CONSUMERS: &str = r#"
    no_auth_user: app
    authorization { users = [
        { user: app, password: app, permissions: { publish: { deny: ["$JS.API.CONSUMER.CREATE.*.*"] } } }
    ] }"#;

/// A stopped daemon that has published five changes of one order.
struct Site {
    node: Node,
    proxy: Proxy,
    world: World,
}

impl Site {
    fn new(world: World) -> Self {
        let proxy = Proxy::start(world.nats.port());
        let mut node = world.node("shop");
        node.set("nats.urls", vec![proxy.url()]);
        let mut site = Self { node, proxy, world };
        site.node.start().expect("start daemon");
        for number in 1..=5 {
            site.change_order(number);
            await_published(&site.node, number, s(60));
            if number == 3 {
                execute(&site.node, &format!("VACUUM INTO '{}'", site.node.dir().join("copy.db").display()));
            }
        }
        site.node.stop(s(20)).expect("stop daemon");
        site
    }

    fn change_order(&self, number: usize) {
        emit_event(&self.node, &format!("change-{number}"), "1", "order.changed", "{}");
    }

    /// Puts back a copy of the file that lacks the last two changes.
    fn restore(&self) {
        let database = self.node.database();
        for suffix in ["-wal", "-shm"] {
            let _ = std::fs::remove_file(format!("{}{suffix}", database.display()));
        }
        std::fs::copy(self.node.dir().join("copy.db"), &database).expect("restore");
        execute(&self.node, "PRAGMA journal_mode = WAL");
    }

    fn assert_next_version_is_new(&self) {
        await_log(&self.node, RESTORED, s(120));
        let last = self.world.client().count("EVENTS").expect("count");
        emit_event(&self.node, "after", "1", "order.changed", "{}");
        await_stored(&self.world.client(), last + 1.., s(60));
        assert!(query_i64(&self.node, "SELECT aggregate_version FROM outbox_events WHERE event_id = 'after'") > 5);
    }

    /// Stores another sender's event, whose payload ends each connection that it is read on.
    fn store_event_that_is_too_large(&self) {
        self.world.client().publish("events.archive", &[], &vec![b'z'; 100_000]).expect("publish");
        self.proxy.on_response("zzzzzzzzzzzzzzzz", Fault::Close);
        // The same in base64.
        self.proxy.on_response("enp6enp6enp6enp6", Fault::Close);
    }
}

fn await_blocked(node: &Node, reason: &str) {
    await_status(node, reason, s(60), |status| {
        status["nats"]["reason"].as_str().is_some_and(|text| text.contains(reason))
    });
}

fn await_skipped_check(node: &Node) -> String {
    let status = await_status(node, "a skipped check", s(120), |status| has_problem(status, "stream_unchecked"));
    Value::from_iter(problems(&status).into_iter().cloned()).to_string()
}

#[test]
fn check_for_a_restore_waits_for_a_link_that_has_stalled() {
    let mut site = Site::new(World::new());
    site.restore();
    site.change_order(6);
    site.proxy.on_request(READ, Fault::HoldRequests, 1);
    site.node.set("nats.ping_interval", "10m");
    site.node.start().expect("start daemon");
    site.proxy.await_hold();
    await_blocked(&site.node, "with the stream");
    assert_eq!(site.world.client().count("EVENTS").expect("count"), 5);
    site.proxy.resume();
    await_log(&site.node, RESTORED, s(120));
    await_stored(&site.world.client(), 6..=6, s(60));
    site.assert_next_version_is_new();
}

#[test]
fn check_for_a_restore_repeats_a_lost_request_and_survives_a_lost_connection() {
    let mut site = Site::new(World::new());
    site.restore();
    site.proxy.on_request(READ, Fault::Close, 1);
    site.proxy.on_request(READ, Fault::Drop, 1);
    site.node.start().expect("start daemon");
    site.assert_next_version_is_new();
    assert!(!has_problem(&site.node.status().expect("status"), "stream_unchecked"));
}

#[test]
fn check_for_lost_events_waits_for_a_link_that_has_stalled() {
    let mut world = World::new();
    let proxy = Proxy::start(world.nats.port());
    let mut node = world.node("shop");
    node.set("nats.urls", vec![proxy.url()]).set("nats.ping_interval", "10m");
    node.start().expect("start daemon");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("a", 2);
    application.commit(&events.take(4)).expect("commit");
    await_published(&node, 4, s(60));
    let synced = SavedStore::take(&mut world, "synced");
    application.commit(&events.take(4)).expect("commit");
    await_published(&node, 8, s(60));

    proxy.cut();
    world.nats.kill().expect("kill server");
    synced.put_back(&world);
    world.nats.restart().expect("start server");
    application.commit(&events.take(4)).expect("commit");
    proxy.on_request(READ, Fault::HoldRequests, 1);
    proxy.reset();
    proxy.await_hold();
    await_blocked(&node, "for lost events");
    assert_eq!(world.client().count("EVENTS").expect("count"), 4);
    proxy.resume();
    await_stored(&world.client(), 12.., s(120));
    assert_delivered(&world);
}

#[test]
fn events_that_a_hub_has_lost_are_refilled_although_others_have_reused_their_sequences() {
    let leaf_port = unused_port().expect("a port");
    let mut world = World::with_options(hub_options(leaf_port));
    let link = Proxy::start(leaf_port);
    let leaf = start_leaf(world.path(), "site", &link);
    let mut node = world.node("shop");
    node.set("nats.urls", vec![leaf.url()]).set("stream.domain", "hub");
    node.start().expect("start daemon");
    let change = |number: usize| emit_event(&node, &format!("change-{number}"), "1", "order.changed", "{}");
    change(1);
    await_published(&node, 1, s(60));
    let synced = SavedStore::take(&mut world, "synced");
    change(2);
    await_published(&node, 2, s(60));

    link.cut();
    world.nats.kill().expect("kill hub");
    synced.put_back(&world);
    world.nats.restart().expect("start hub");
    for _ in 0..3 {
        world.client().publish("events.other", &[], b"{}").expect("publish");
    }
    change(3);
    await_blocked(&node, "does not respond");
    link.reset();
    await_stored(&world.client(), 6..=6, s(120));
    let messages = world.client().messages("EVENTS").expect("read messages");
    let ids = Vec::from_iter(messages[4..].iter().map(|message| message.header("ce-id")));
    assert_eq!(ids, ["change-2", "change-3"]);
}

#[test]
fn server_that_drops_every_read_does_not_stop_the_relay() {
    let mut site = Site::new(World::new());
    site.proxy.on_request(READ, Fault::Drop, u32::MAX);
    site.change_order(6);
    site.node.start().expect("start daemon");
    await_published(&site.node, 6, s(180));
    assert_contains(&await_skipped_check(&site.node), &["for a restore", "although it responds to other requests"]);

    site.node.stop(s(20)).expect("stop daemon");
    site.node.set("nats.urls", vec![site.world.nats.url()]);
    site.node.start().expect("start daemon");
    site.change_order(7);
    await_published(&site.node, 7, s(60));
    assert_no_problems(&site.node.status().expect("status"));
}

#[test]
fn event_that_is_too_large_for_the_link_is_passed_by_reading_its_headers() {
    let mut site = Site::new(World::new());
    site.store_event_that_is_too_large();
    site.restore();
    site.node.start().expect("start daemon");
    site.assert_next_version_is_new();
    assert!(!has_problem(&site.node.status().expect("status"), "stream_unchecked"));
}

#[test]
fn check_for_a_restore_survives_many_lost_connections() {
    let mut site = Site::new(World::with_server_config(NO_CONSUMERS));
    site.restore();
    site.proxy.on_request(READ, Fault::Close, 4);
    site.node.start().expect("start daemon");
    site.assert_next_version_is_new();
    assert!(!has_problem(&site.node.status().expect("status"), "stream_unchecked"));
}

#[test]
fn check_for_a_restore_survives_many_lost_connections_of_a_leaf_node() {
    let leaf_port = unused_port().expect("a port");
    let mut site = Site::new(World::with_options(hub_options(leaf_port)));
    // With this limit, messages are read without a temporary consumer.
    site.world.client().update_stream("EVENTS", |config| config.max_message_size = 100_000).expect("edit stream");
    let link = Proxy::start(leaf_port);
    let leaf = start_leaf(site.world.path(), "site", &link);
    site.restore();
    link.on_request(r#"{"seq":1}"#, Fault::Close, 3);
    site.node.set("nats.urls", vec![leaf.url()]).set("stream.domain", "hub");
    site.node.start().expect("start daemon");
    site.assert_next_version_is_new();
    assert!(!has_problem(&site.node.status().expect("status"), "stream_unchecked"));
}

#[test]
fn hub_that_drops_every_pull_does_not_stop_the_relay() {
    let leaf_port = unused_port().expect("a port");
    let mut site = Site::new(World::with_options(hub_options(leaf_port)));
    let link = Proxy::start(leaf_port);
    let leaf = start_leaf(site.world.path(), "site", &link);
    let proxy = Proxy::start(leaf.port());
    proxy.on_request(".NEXT.", Fault::Drop, u32::MAX);
    site.change_order(6);
    site.node.set("nats.urls", vec![proxy.url()]).set("stream.domain", "hub");
    site.node.start().expect("start daemon");
    await_published(&site.node, 6, s(180));
}

#[test]
fn message_that_keeps_ending_the_connection_is_named_and_holds_back_the_relay() {
    let mut site = Site::new(World::with_server_config(NO_CONSUMERS));
    site.store_event_that_is_too_large();
    site.restore();
    site.change_order(6);
    site.node.start().expect("start daemon");
    await_blocked(&site.node, "while message 6 is read; unless the link recovers, allow temporary consumers");
    assert_eq!(site.world.client().count("EVENTS").expect("count"), 6);

    site.proxy.clear_faults();
    await_stored(&site.world.client(), 7..=7, s(120));
    site.assert_next_version_is_new();
}

#[test]
fn message_that_keeps_ending_the_connection_is_not_needed_below_an_own_event() {
    let mut site = Site::new(World::with_server_config(NO_CONSUMERS));
    site.node.start().expect("start daemon");
    site.change_order(6);
    await_published(&site.node, 6, s(60));
    site.store_event_that_is_too_large();
    site.change_order(7);
    await_published(&site.node, 7, s(60));
    site.node.stop(s(20)).expect("stop daemon");

    site.change_order(8);
    site.node.start().expect("start daemon");
    await_published(&site.node, 8, s(120));
    assert!(!has_problem(&site.node.status().expect("status"), "stream_unchecked"));
}

#[test]
fn own_event_that_cannot_be_read_does_not_count_as_lost() {
    let mut site = Site::new(World::with_server_config(NO_CONSUMERS));
    site.node.start().expect("start daemon");
    emit_event(&site.node, "large", "2", "order.changed", &format!(r#"{{"text":"{}"}}"#, "z".repeat(100_000)));
    await_published(&site.node, 6, s(60));
    site.proxy.on_response("enp6enp6enp6enp6", Fault::Close);
    site.proxy.reset();
    await_blocked(&site.node, "while message 6 is read");

    site.proxy.clear_faults();
    site.change_order(7);
    await_published(&site.node, 7, s(120));
    assert_eq!(site.world.client().count("EVENTS").expect("count"), 7);
    assert!(!site.node.log().contains("has lost events"), "{}", site.node.log());
}

#[test]
fn lookup_that_keeps_ending_the_connection_names_the_cause() {
    let mut site = Site::new(World::with_server_config(NO_CONSUMERS));
    site.node.start().expect("start daemon");
    site.change_order(6);
    await_published(&site.node, 6, s(60));
    site.proxy.blackhole();
    site.store_event_that_is_too_large();
    site.change_order(7);
    await_status(&site.node, "the lease", s(60), |status| status["relay"]["leased"] == 1);
    site.proxy.reset();
    await_status(&site.node, "the cause", s(120), |status| {
        status["troubles"].to_string().contains("the connection keeps ending while message 7 is read")
    });
}

#[test]
fn scan_of_a_shared_stream_stops_early_and_says_so() {
    let mut site = Site::new(World::new());
    let client = site.world.client();
    for _ in 0..400 {
        client.publish("events.other", &[], &[b'x'; 4_000]).expect("publish");
    }
    let link = Link::start(site.world.nats.port(), Line::WEAK_4G).expect("start link");
    site.node.set("nats.urls", vec![link.url()]);
    site.change_order(6);
    site.node.start().expect("start daemon");
    await_log(&site.node, "older messages were not read", s(120));
    await_published(&site.node, 6, s(120));
    assert!(link.traffic().down < 1_600_000, "{:?}", link.traffic());
    assert!(!has_problem(&site.node.status().expect("status"), "stream_unchecked"));
}

#[test]
fn lookup_on_a_slow_link_reads_few_payloads_and_is_shown_in_the_status() {
    let mut site = Site::new(World::new());
    site.node.start().expect("start daemon");
    site.change_order(6);
    await_published(&site.node, 6, s(60));
    site.proxy.blackhole();
    site.change_order(7);
    await_status(&site.node, "the lease", s(60), |status| status["relay"]["leased"] == 1);
    site.node.kill().expect("kill daemon");
    let client = site.world.client();
    for size in [[20_000; 200].as_slice(), &[10; 32]].concat() {
        client.publish("events.other", &[], &vec![b'x'; size]).expect("publish");
    }
    // Within the window, the lookup would be skipped.
    client.update_stream("EVENTS", |config| config.duplicate_window = s(1) / 10).expect("edit stream");
    let link = Link::start(site.world.nats.port(), Line::WEAK_4G).expect("start link");
    let proxy = Proxy::start(link.port());
    proxy.on_request(r#""opt_start_seq":7}"#, Fault::HoldRequests, 1);
    site.node.set("nats.urls", vec![proxy.url()]).set("nats.ping_interval", "10m");
    site.node.start().expect("start daemon");
    proxy.await_hold();
    await_status(&site.node, "the lookup", s(120), |status| status["relay"]["is_looking_up"] == true);
    proxy.resume();
    await_published(&site.node, 7, s(120));
    assert!(link.traffic().down < 3_000_000, "{:?} for a stream of 4 MB", link.traffic());
}
