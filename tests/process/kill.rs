//! Tests of crash recovery after SIGKILL.
//!
//! Under load, no event is lost, duplicated or reordered, and each is applied once. The leases of a killed daemon are
//! recovered immediately, however long they would have lasted.

use std::time::Duration;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use outboxd_lab::wait;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::support::{
    World, assert_delivered, await_i64, await_in, await_outbox, await_published, eventually, execute, query_i64, s,
};

#[test]
fn leases_of_killed_daemon_are_recovered_immediately() {
    kill_with_leases(1);
}

#[test]
fn leases_of_three_killed_publishers_are_recovered_immediately() {
    kill_with_leases(3);
}

fn kill_with_leases(publishers: i64) {
    let mut world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.publishers", publishers).set("relay.lease", "10m").set("relay.ack_wait", "5s");
    node.start().expect("start daemon");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("warm", 5).take(5)).expect("commit");
    await_published(&node, 5, s(20));
    world.nats.freeze().expect("freeze");
    application.commit(&EventGenerator::new("asset", 50).take(500)).expect("commit");
    const LEASES: &str = "SELECT count(*) FROM outboxd_leases";
    await_i64(&node, LEASES, 1.., s(10));
    node.kill().expect("kill");
    let backup = node.dir().join("backup.db");
    node.cli(&["db", "backup", &backup.display().to_string()]).expect("run command").ok().expect("back up");
    world.nats.thaw().expect("thaw");
    node.start().expect("restart daemon");
    await_published(&node, 505, s(60));
    await_i64(&node, LEASES, 0..=0, s(10));
    assert_delivered(&world);

    // Another daemon that starts on a backup from the time of the crash must not publish any event twice.
    node.stop(s(20)).expect("wait for exit");
    let mut other = world.bare_node("copy");
    other.set("source", "plant-a").set("database.path", backup.display().to_string());
    other.start().expect("start daemon");
    await_outbox(&backup, "published", 505..=505, s(60));
    assert_delivered(&world);
}

/// Each applied event inserts a row, so duplicates are visible.
const EFFECT: &str =
    "INSERT INTO effects (event_id, aggregate, version) VALUES (:event_id, :aggregate_id, :aggregate_version)";

fn consumer(world: &World) -> Node {
    let mut node = world.bare_node("plant-b");
    node.set("relay.enabled", false).set("inbox.ack_wait", "2s").add_handler("asset.*", "sql", EFFECT);
    node.write_config().expect("write config");
    node.init(&[]).expect("db init");
    execute(&node, "CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT, aggregate TEXT, version INTEGER)");
    node
}

/// Returns the number of publishers that the daemon last logged when it became the leader.
fn started_publishers(node: &Node) -> i64 {
    let log = node.log();
    let line = log.lines().rfind(|line| line.contains("this daemon is the leader")).expect("leader log line");
    let (_, rest) = line.split_once("publishers").expect("publishers field");
    let digits = rest.split(|c: char| !c.is_ascii_digit()).find(|digits| !digits.is_empty());
    digits.expect("field value").parse().expect("integer")
}

fn effects(node: &Node) -> i64 {
    application::query_i64(&node.database(), "SELECT count(*) FROM effects").expect("query")
}

#[test]
fn twenty_kills_under_load_cause_no_loss_or_duplicates() {
    twenty_kills_under_load(1);
}

#[test]
fn twenty_kills_of_three_publishers_cause_no_loss_or_duplicates() {
    twenty_kills_under_load(3);
}

/// A restarted daemon can take ten seconds to publish again. A busy machine cannot drain all that is committed meanwhile.
const MAX_EVENTS_PER_ROUND: usize = 2_000;

fn twenty_kills_under_load(publishers: i64) {
    let seed = rand::random::<u64>();
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let world = World::new();
    let mut sender = world.node("plant-a");
    let mut receiver = consumer(&world);
    sender.set("relay.publishers", publishers);
    let client = world.client();
    sender.start().expect("start daemon");
    receiver.start().expect("start daemon");
    let mut committed = 0;

    let mut unrecorded = 0;
    let mut redelivered = 0;
    for round in 0..20 {
        // Without this wait, on a slow machine each round would leave a larger backlog, take longer, and commit even
        // more events.
        await_outbox(&sender, "pending", ..1_000, s(60));
        // Kill the daemon at a random point while the producer keeps committing.
        let before = client.count("EVENTS").unwrap_or(0);
        let events = EventGenerator::new(&format!("round{round}"), 60);
        let mut producer = Some(Producer::start(world.application(&sender), events, 5, Duration::from_millis(3)));
        let ahead = rng.random_range(1..225);
        eventually("more events in the stream", s(30), || {
            if let Some(finished) = producer.take_if(|producer| producer.committed() >= MAX_EVENTS_PER_ROUND) {
                committed += finished.stop().expect("no write failed");
            }
            match client.count("EVENTS") {
                Ok(n) if n >= before + ahead => Ok(()),
                Ok(n) => Err(format!("{n} stored, waiting for {}", before + ahead)),
                Err(e) => Err(e.to_string()),
            }
        });
        sender.kill().expect("kill");
        if round % 3 == 0 {
            redelivered += receiver.status().map_or(0, |s| s["inbox"]["duplicates"].as_i64().unwrap_or(0));
            receiver.kill().expect("kill");
            receiver.spawn().expect("restart daemon");
        }
        let quiet_period = Duration::from_millis(100);
        let stored = wait::until_stable("the stream", quiet_period, s(10), || client.count("EVENTS").unwrap_or(0))
            .expect("stream is stable");
        unrecorded +=
            stored.saturating_sub(application::count_by_status(&sender.database(), "published").expect("query") as u64);
        sender.spawn().expect("restart daemon");
        committed += producer.map_or(0, |producer| producer.stop().expect("no write failed"));
    }
    println!("{committed} committed, {unrecorded} stored but not recorded at a kill, {redelivered} redelivered");
    assert!(
        unrecorded > 0,
        "no kill occurred between an ack and its row update, so the run tested nothing (seed {seed})"
    );

    await_published(&sender, committed, s(60));
    await_in("all events to be applied", committed as i64.., s(60), || effects(&receiver));
    // New events still flow afterwards.
    world.application(&sender).commit(&EventGenerator::new("fresh", 1).take(1)).expect("commit");
    await_published(&sender, committed + 1, s(20));
    await_in("the new event to be applied", committed as i64 + 1.., s(20), || effects(&receiver));

    assert_delivered(&world);
    assert_eq!(started_publishers(&sender), publishers);
    let distinct = query_i64(&receiver, "SELECT count(DISTINCT event_id) FROM effects");
    assert_eq!(
        (effects(&receiver), distinct),
        (committed as i64 + 1, committed as i64 + 1),
        "each event is applied once"
    );
    const OUT_OF_ORDER: &str = "SELECT count(*) FROM effects x JOIN effects y ON x.aggregate = y.aggregate
                            WHERE x.n < y.n AND x.version > y.version";
    assert_eq!(query_i64(&receiver, OUT_OF_ORDER), 0, "events are applied in order");
    for node in [&sender, &receiver] {
        assert_eq!(application::query_string(&node.database(), "PRAGMA integrity_check").expect("query"), "ok");
    }
}
