//! A stream that loses events: the daemon publishes them again, before the newer events of their aggregates.

mod holes;
mod restraint;

use std::time::Duration;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::isolation::isolated_command;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::Receiver;
use outboxd_lab::tenants::{FLAT, Tenants};

use super::support::{
    World, assert_delivered, assert_no_problems, await_published, await_status, await_stored, eventually, execute, s,
};

struct Site {
    node: Node,
    events: EventGenerator,
    committed: usize,
    world: World,
}

impl Site {
    /// Starts a daemon with two publishers, and lets it publish `count` events of five aggregates.
    fn start(world: World, count: usize, configure: impl FnOnce(&mut Node)) -> Self {
        let mut node = world.node("shop");
        node.set("relay.publishers", 2);
        configure(&mut node);
        node.start().expect("start daemon");
        let mut site = Self { node, events: EventGenerator::new("a", 5), committed: 0, world };
        site.publish(count);
        site
    }

    fn commit(&mut self, count: usize) {
        self.world.application(&self.node).commit(&self.events.take(count)).expect("commit");
        self.committed += count;
    }

    fn publish(&mut self, count: usize) {
        self.commit(count);
        await_published(&self.node, self.committed, s(120));
    }

    fn stored(&self) -> u64 {
        self.world.client().count("EVENTS").expect("count messages")
    }

    fn assert_repaired(&self) {
        await_messages(&self.world, self.committed);
        await_published(&self.node, self.committed, s(120));
        assert_delivered(&self.world);
        assert!(!self.node.status().expect("status").to_string().contains("stream_lost"));
        self.node.cli(&["verify"]).expect("run command").ok().expect("nothing is missing");
    }

    fn await_report(&self) {
        await_status(&self.node, "the loss", s(90), |status| status.to_string().contains("stream_lost_events"));
    }
}

fn await_messages(world: &World, expected: usize) {
    let client = world.client();
    await_stored(&client, expected as u64.., s(120));
}

fn stop_and_lose_store(world: &mut World) {
    world.nats.kill().expect("kill server");
    std::fs::remove_dir_all(world.path().join("nats/store")).expect("remove store");
}

fn replace_stream(world: &World) {
    let client = world.client();
    client.delete_stream("EVENTS").expect("delete stream");
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
}

/// Starts a site whose daemon does not create the stream.
fn with_operators_stream(world: World) -> Site {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    Site::start(world, 20, |node| _ = node.set("stream.manage", "check"))
}

#[test]
fn lost_events_precede_pending_ones_and_spare_webhooks() {
    let receiver = Receiver::start().expect("start receiver");
    let mut site = Site::start(World::new(), 20, |node| _ = node.add_webhook("all", &receiver.url()));
    stop_and_lose_store(&mut site.world);
    site.commit(10);
    site.world.nats.restart().expect("start server");
    site.assert_repaired();
    site.publish(5);
    receiver.wait_for_accepted(35, s(60)).expect("all events");
    await_status(&site.node, "an idle webhook", s(60), |status| status["webhooks"][0]["pending"] == 0);
    assert_eq!(receiver.accepted().len(), 35);
}

#[test]
fn refill_does_not_read_its_own_messages_back() {
    const EVENTS: usize = 8_000;
    let mut site = Site::start(World::new(), 0, |_| ());
    site.events = EventGenerator::new("many", 800);
    site.publish(EVENTS);
    let replies = site.world.client().subscribe("_INBOX.>").expect("subscribe");
    site.world.client().delete_stream("EVENTS").expect("delete stream");
    site.publish(1);
    await_messages(&site.world, site.committed);
    // Of all replies, only the messages that are read have distinct ids.
    let read_back = replies.count().saturating_sub(replies.duplicates());
    assert!(read_back < EVENTS / 4, "{read_back} messages were read back");
    drop(replies);
    site.assert_repaired();
}

#[test]
fn stream_that_is_deleted_under_load_is_refilled_in_order_despite_a_kill() {
    let mut site = Site::start(World::new(), 600, |_| ());
    site.commit(600);
    site.world.client().delete_stream("EVENTS").expect("delete stream");
    site.commit(5);
    await_messages(&site.world, 1);
    site.node.kill().expect("kill daemon");
    site.node.start().expect("start daemon");
    site.assert_repaired();
}

#[test]
fn no_event_enters_the_stream_that_the_daemon_recreates_before_the_lost_ones() {
    let mut site = Site::start(World::new(), 0, |node| _ = node.set("relay.max_rate", 500));
    site.events = EventGenerator::new("many", 500);
    site.commit(1_500);
    await_messages(&site.world, 500);
    site.world.client().delete_stream("EVENTS").expect("delete stream");
    site.commit(1);
    site.assert_repaired();
}

#[test]
fn stream_that_another_client_replaces_is_refilled_in_order() {
    let mut site = with_operators_stream(World::new());
    replace_stream(&site.world);
    await_messages(&site.world, 1);
    site.commit(5);
    site.assert_repaired();
}

#[test]
fn reload_to_an_empty_server_refills_it_in_order() {
    let mut site = Site::start(World::new(), 20, |_| ());
    let mut other = World::new();
    std::mem::swap(&mut site.world.nats, &mut other.nats);
    site.node.set("nats.urls", vec![site.world.nats.url()]).write_config().expect("write config");
    site.commit(1_000);
    site.node.cli(&["reload"]).expect("run command").ok().expect("reload");
    site.assert_repaired();
    std::mem::swap(&mut site.world.nats, &mut other.nats);
}

#[test]
fn truncated_stream_is_repaired_behind_a_backlog_although_others_have_refilled_it() {
    for foreign in [0, 30] {
        let mut site = Site::start(World::new(), 600, |_| ());
        let store = site.world.path().join("nats/store");
        let saved = site.world.path().join("saved");
        site.world.nats.stop().expect("stop server");
        assert!(isolated_command("cp").arg("-R").args([&store, &saved]).status().expect("run cp").success());
        site.world.nats.restart().expect("start server");
        site.publish(20);
        site.node.stop(s(30)).expect("stop daemon");
        site.commit(300);
        stop_and_lose_store(&mut site.world);
        std::fs::rename(saved, store).expect("put the store back");
        site.world.nats.restart().expect("start server");
        let client = site.world.client();
        let others = Vec::from_iter((0..foreign).map(|_| client.publish("events.other", &[], b"{}").expect("publish")));

        site.node.start().expect("start daemon");
        site.publish(5);
        let stream = client.stream("EVENTS").expect("read stream");
        for sequence in others {
            client.block_on(stream.delete_message(sequence)).expect("delete message");
        }
        site.assert_repaired();
    }
}

#[test]
fn purged_events_are_not_published_again() {
    let mut site = Site::start(World::new(), 20, |_| ());
    site.node.stop(s(30)).expect("stop daemon");
    let client = site.world.client();
    client.block_on(client.stream("EVENTS").expect("read stream").purge()).expect("purge");
    site.node.start().expect("start daemon");
    site.publish(5);
    assert_eq!(site.stored(), 5);
    assert_no_problems(&site.node.status().expect("status"));
}

#[test]
fn erased_pruned_and_expired_events_stay_out_of_a_refilled_stream() {
    let mut site = Site::start(World::new(), 5, |_| ());
    site.node.stop(s(30)).expect("stop daemon");
    execute(
        &site.node,
        r#"DELETE FROM outbox_events WHERE seq = 1;
        UPDATE outbox_events SET published_at = datetime('now', '-2 hours') WHERE seq = 2;
        UPDATE outbox_events SET payload_json = '{"outboxd":"erased"}' WHERE seq = 3"#,
    );
    site.committed -= 1;
    replace_stream(&site.world);
    site.world.client().update_stream("EVENTS", |config| config.max_age = Duration::from_secs(3_600)).expect("update");
    site.node.start().expect("start daemon");
    site.publish(5);
    assert_eq!(site.stored(), 2 + 5);
}

#[test]
fn overtaken_events_are_reported_and_not_published_after_newer_ones() {
    const NO_ADVISORIES: &str = r#"no_auth_user: u
        authorization { users: [{ user: u, password: p, permissions: { subscribe: { deny: "$JS.EVENT.>" } } }] }"#;
    let mut site = with_operators_stream(World::with_server_config(NO_ADVISORIES));
    replace_stream(&site.world);
    site.commit(1);
    await_messages(&site.world, 17);
    await_published(&site.node, 21, s(60));
    // The periodic check of the stream can come before the new event.
    if site.stored() == 21 {
        return site.assert_repaired();
    }
    assert_eq!(site.stored(), 17, "the four earlier events of one aggregate are left out");
    site.await_report();
}

#[test]
fn loss_that_cannot_be_repaired_is_reported_and_does_not_stop_the_relay() {
    let mut site = Site::start(World::new(), 5, |_| ());
    site.node.stop(s(30)).expect("stop daemon");
    execute(
        &site.node,
        "CREATE TRIGGER keep BEFORE UPDATE ON outbox_events WHEN OLD.status = 'published'
        BEGIN SELECT RAISE(ABORT, 'published rows are final'); END",
    );
    replace_stream(&site.world);
    site.node.start().expect("start daemon");
    site.publish(5);
    site.await_report();
}

#[test]
fn tenant_publishes_its_lost_events_first_after_another_has_refilled_the_stream() {
    let mut world = World::new();
    let mut node = world.node("saas");
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure");
    let mut generators = ["acme", "busy"].map(|name| (name, EventGenerator::new(name, 2)));
    for (name, _) in &generators {
        tenants.create(name).expect("create tenant");
    }
    node.start().expect("start daemon");
    let mut commit_in_turn = |world: &World, totals: [usize; 2]| {
        for ((name, events), total) in generators.iter_mut().zip(totals) {
            tenants.application(name, &world.expected).expect("open").commit(&events.take(6)).expect("commit");
            await_messages(world, total);
        }
        await_status(&node, "closed files", s(60), |status| status["tenants"]["active"] == 0);
    };
    commit_in_turn(&world, [6, 12]);
    stop_and_lose_store(&mut world);
    world.nats.restart().expect("start server");
    commit_in_turn(&world, [12, 24]);
    assert_delivered(&world);
}
