//! A power failure in which nats-server's index has reached the disk, but the messages before it have not.

use std::path::PathBuf;

use async_nats::jetstream::stream::Config;
use serde_json::Value;

use super::*;
use crate::support::doctor::DoctorReport;
use crate::support::{
    count_by_status, create_tenants, has_problem, http_get, query_i64, query_string, run, run_expecting, try_run_json,
};

const KIND: &str = "stream_lost_events";
const HEADLINE: &str = "The stream may have lost events";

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

fn await_hole(node: &Node) -> Value {
    await_status(node, "the hole", s(90), |status| status.to_string().contains(HEADLINE))
}

fn await_end_of_report(node: &Node) {
    await_status(node, "the end of the report", s(60), |status| !status.to_string().contains("lost"));
}

#[test]
fn hole_below_a_lost_end_is_reported_until_it_is_repaired() {
    let mut site = Site::start(World::new(), 20, |node| _ = node.set("http.listen", "127.0.0.1:0"));
    make_hole(&mut site);
    site.publish(5);
    assert_eq!(site.stored(), 20 + 20 + 5, "only the end is refilled");
    let status = await_hole(&site.node);
    assert!(has_problem(&status, KIND), "{status}");
    assert_eq!(status["database"]["stream_lost_is_uncertain"], true);
    DoctorReport::run(&site.node).assert_finding("published events", "warn", "sequence 40", "verify --repair");
    let (_, metrics) = http_get(&site.node.http_address().expect("an address"), "/metrics");
    assert!(metrics.lines().any(|line| line.contains(KIND) && line.ends_with(" 1")), "{metrics}");

    site.world.nats.stop().expect("stop server");
    site.world.nats.restart().expect("start server");
    site.publish(1);
    await_hole(&site.node);
    site.node.kill().expect("kill daemon");
    site.node.start().expect("start daemon");
    await_hole(&site.node);

    assert_eq!(try_run_json(&site.node, "verify")["missing"], 20);
    run_expecting(&site.node, "verify --repair", 3);
    await_end_of_report(&site.node);
    await_published(&site.node, site.committed, s(60));
    run(&site.node, "verify --repair");
    site.node.stop(s(30)).expect("stop daemon");
    site.node.start().expect("start daemon");
    site.publish(1);
    assert_eq!(site.stored(), site.committed as u64);
    assert!(!has_problem(&site.node.status().expect("status"), KIND));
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
fn hole_of_an_idle_tenant_is_reported_after_a_restart_and_the_advice_covers_all_tenants() {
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
    cut_power(&mut world, [messages, index]);
    await_hole(&node);
    await_idle(&world, &node, 15);

    node.stop(s(30)).expect("stop daemon");
    node.start().expect("start daemon");
    let status = await_hole(&node);
    let reason = status["tenants"]["worst"][0]["reason"].as_str().expect("a reason");
    assert!(reason.contains("verify --repair") && !reason.contains("--tenant"), "{reason}");
    run_expecting(&node, "verify --repair", 3);
    await_messages(&world, 25);
    await_end_of_report(&node);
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
    let purge = |site: &Site| {
        let client = site.world.client();
        client.block_on(client.stream("EVENTS").expect("read stream").purge()).expect("purge");
    };
    let erase = |site: &Site| {
        let aggregate =
            query_string(&site.node, "SELECT 'asset/' || aggregate_id FROM outbox_events WHERE stream_seq = 5");
        run(&site.node, &format!("erase --aggregate {aggregate} --reason test --yes"));
    };
    let cases: [(&str, Configure, Remove); 4] = [
        ("purge", |_| (), purge),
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
