//! A power failure in which nats-server's index has reached the disk, but the messages before it have not.

use std::path::PathBuf;

use async_nats::jetstream::stream::Config;

use outboxd_lab::server::unused_port;

use super::*;
use crate::support::leaf::{hub_options, start_leaf};
use crate::support::proxy::Proxy;
use crate::support::{
    await_eq, await_in, count_by_status, create_tenants, has_problem, query_i64, query_string, run, run_expecting,
};

const KIND: &str = "stream_lost_events";

/// The stream's first sequence, as the last check has recorded it.
const FIRST_SEQ: &str =
    "SELECT value ->> '$.provisional.gaps.first_seq' FROM outboxd_meta WHERE key = 'checked_stream'";

const MESSAGES: &str = "blk";
const INDEX: &str = "db";

/// A file of the stream's store, as it was at the last sync.
struct SyncedFile {
    path: PathBuf,
    contents: Vec<u8>,
}

impl SyncedFile {
    /// Restarts the server, which writes both its messages and its index when it stops. The store must have one file
    /// with this extension.
    fn take(world: &mut World, extension: &str) -> Self {
        world.nats.stop().expect("stop server");
        let directory = world.path().join("nats/store/jetstream/$G/streams/EVENTS/msgs");
        let files = std::fs::read_dir(directory).expect("list the store").map(|file| file.expect("a file").path());
        let files = Vec::from_iter(files.filter(|path| path.extension().is_some_and(|found| found == extension)));
        let [path] = <[PathBuf; 1]>::try_from(files).expect("one file");
        let contents = std::fs::read(&path).expect("read the store");
        world.nats.restart().expect("start server");
        Self { path, contents }
    }
}

fn cut_power(world: &mut World, files: [SyncedFile; 2]) {
    world.nats.kill().expect("kill server");
    for file in files {
        std::fs::write(file.path, file.contents).expect("put the file back");
    }
    world.nats.restart().expect("start server");
}

/// Adds 40 events to a site that has 20. The first half ends up in a hole, and the second half is the lost end.
fn make_hole(site: &mut Site) {
    let messages = SyncedFile::take(&mut site.world, MESSAGES);
    site.publish(20);
    let index = SyncedFile::take(&mut site.world, INDEX);
    site.publish(20);
    cut_power(&mut site.world, [messages, index]);
}

/// Publishes five events, which the stream then loses without a hole, and waits for their refill.
fn lose_end(site: &mut Site) {
    let files = [MESSAGES, INDEX].map(|extension| SyncedFile::take(&mut site.world, extension));
    site.publish(5);
    cut_power(&mut site.world, files);
    site.publish(1);
}

fn await_end_of_report(node: &Node) {
    await_status(node, "the end of the report", s(60), |status| !status.to_string().contains("lost"));
}

#[test]
fn hole_is_refilled_before_newer_events_with_or_without_a_lost_end() {
    let mut site = Site::start(World::new(), 20, |_| ());
    make_hole(&mut site);
    site.commit(5);
    site.assert_repaired();

    let mut site = Site::start(World::new(), 20, |_| ());
    let messages = SyncedFile::take(&mut site.world, MESSAGES);
    site.publish(10);
    let index = SyncedFile::take(&mut site.world, INDEX);
    cut_power(&mut site.world, [messages, index]);
    site.commit(5);
    site.assert_repaired();
}

/// Starts a site behind a leaf node, whose connection outlasts a restart of the hub.
fn behind_leaf_node() -> (Site, impl Sized) {
    let leaf_port = unused_port().expect("a port");
    let world = World::with_options(hub_options(leaf_port));
    let link = Proxy::start(leaf_port);
    let leaf = start_leaf(world.path(), "site", &link);
    let site = Site::start(world, 20, |node| _ = node.set("nats.urls", vec![leaf.url()]).set("stream.domain", "hub"));
    (site, (leaf, link))
}

#[test]
fn quiet_sender_behind_a_leaf_node_refills_a_hole() {
    let (mut site, _leaf) = behind_leaf_node();
    let messages = SyncedFile::take(&mut site.world, MESSAGES);
    site.publish(10);
    let index = SyncedFile::take(&mut site.world, INDEX);
    cut_power(&mut site.world, [messages, index]);
    site.assert_repaired();
}

#[test]
fn purge_behind_a_leaf_node_is_left_to_the_duplicate_window() {
    let (mut site, _leaf) = behind_leaf_node();
    purge(&site.world);
    let refills = || query_i64(&site.node, "SELECT count(*) FROM outboxd_audit WHERE actor = 'outboxd'");
    await_in("the second attempt", 1.., s(90), refills);
    site.publish(1);
    assert_eq!(site.stored(), 1);
    assert!(!has_problem(&site.node.status().expect("status"), KIND));
}

fn purge(world: &World) {
    let client = world.client();
    client.block_on(client.stream("EVENTS").expect("read stream").purge()).expect("purge");
}

#[test]
fn one_repair_covers_the_hole_and_an_end_that_is_not_refilled() {
    let mut site = Site::start(World::new(), 20, |node| _ = node.set("stream.refill", false));
    make_hole(&mut site);
    site.await_report();
    run_expecting(&site.node, "verify --repair", 3);
    await_end_of_report(&site.node);
    await_messages(&site.world, 60);
}

#[test]
fn holes_of_idle_tenants_are_refilled_although_the_daemon_has_restarted() {
    let mut world = World::new();
    let mut node = world.node("saas");
    let tenants = create_tenants(&mut node, FLAT, &["acme", "quiet"]);
    let mut generators = ["acme", "quiet"].map(|name| (name, EventGenerator::new(name, 2)));
    node.start().expect("start daemon");
    let await_idle = |world: &World, node: &Node, stored| {
        await_messages(world, stored);
        await_status(node, "closed files", s(60), |status| status["tenants"]["idle"] == 2);
    };
    let mut commit = |world: &World, tenant_count| {
        for (name, events) in &mut generators[..tenant_count] {
            tenants.application(name, &world.expected).expect("open").commit(&events.take(5)).expect("commit");
        }
    };
    commit(&world, 2);
    await_idle(&world, &node, 10);
    let messages = SyncedFile::take(&mut world, MESSAGES);
    commit(&world, 2);
    await_idle(&world, &node, 20);
    let index = SyncedFile::take(&mut world, INDEX);
    commit(&world, 1);
    await_idle(&world, &node, 25);
    node.stop(s(30)).expect("stop daemon");
    cut_power(&mut world, [messages, index]);
    node.start().expect("start daemon");
    await_idle(&world, &node, 25);
    assert_delivered(&world);
}

#[test]
fn idle_tenant_is_opened_to_record_a_purge() {
    let mut world = World::new();
    let mut node = world.node("saas");
    let tenants = create_tenants(&mut node, FLAT, &["acme"]);
    let mut events = EventGenerator::new("acme", 2);
    let mut commit = |world: &World, count| {
        tenants.application("acme", &world.expected).expect("open").commit(&events.take(count)).expect("commit");
    };
    commit(&world, 5);
    node.start().expect("start daemon");
    await_messages(&world, 5);
    await_status(&node, "a closed file", s(60), |status| status["tenants"]["idle"] == 1);
    purge(&world);
    let file = rusqlite::Connection::open(tenants.path("acme")).expect("open");
    await_eq("the check", Some(6), s(90), || file.query_row(FIRST_SEQ, [], |row| row.get::<_, i64>(0)).ok());
    world.nats.stop().expect("stop server");
    world.nats.restart().expect("start server");
    commit(&world, 1);
    let pending = "SELECT count(*) FROM outbox_events WHERE status = 'pending'";
    await_eq("the new event", Some(0), s(60), || file.query_row(pending, [], |row| row.get::<_, i64>(0)).ok());
    assert_eq!(world.client().count("EVENTS").expect("count messages"), 1);
}

#[test]
fn messages_that_were_removed_below_a_lost_end_are_no_hole() {
    type Configure = fn(&mut Config);
    type Remove = fn(&Site);
    /// Publishes a message on the subject of each stored message.
    fn displace(site: &Site, headers: &[(&str, &str)]) {
        let client = site.world.client();
        // The first message stays, so that the stream's beginning explains nothing.
        for message in &client.messages("EVENTS").expect("read messages")[1..] {
            client.publish(&message.subject, headers, b"{}").expect("publish");
        }
    }
    let purge_and_check = |site: &Site| {
        purge(&site.world);
        // The daemon would check by itself within 30 seconds.
        run(&site.node, "pause");
        run(&site.node, "resume");
        await_eq("the check", 6, s(60), || query_i64(&site.node, FIRST_SEQ));
    };
    let erase = |site: &Site| {
        let aggregate =
            query_string(&site.node, "SELECT 'asset/' || aggregate_id FROM outbox_events WHERE stream_seq = 5");
        run(&site.node, &format!("erase --aggregate {aggregate} --reason test --yes"));
    };
    let cases: [(&str, Configure, Remove); 4] = [
        ("purge", |_| (), purge_and_check),
        ("erase", |_| (), erase),
        ("per-subject limit", |config| config.max_messages_per_subject = 1, |site| displace(site, &[])),
        ("rollup", |config| config.allow_rollup = true, |site| displace(site, &[("Nats-Rollup", "sub")])),
    ];
    for (name, configure, remove) in cases {
        let world = World::new();
        world.client().create_stream("EVENTS", &["events.>"], configure).expect("create stream");
        let mut site = Site::start(world, 5, |_| ());
        remove(&site);
        site.committed = count_by_status(&site.node, "published") as usize;
        site.events = EventGenerator::new("b", 6);
        lose_end(&mut site);
        assert_eq!(query_i64(&site.node, "SELECT count(*) FROM outboxd_audit WHERE actor = 'outboxd'"), 1, "{name}");
        assert!(!has_problem(&site.node.status().expect("status"), KIND), "{name}");
    }
}
