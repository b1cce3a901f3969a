//! kill -9: under load, where nothing is lost, nothing twice, order kept and each effect once; and with leases out, which
//! are void at once, whatever their length.

use std::time::Duration;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use outboxd_lab::wait;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::support::{World, assert_proven, await_published, eventually, s};

#[test]
fn rows_of_a_killed_daemon_go_out_at_once_and_not_after_its_lease() {
    kill_with_leases(1);
}

#[test]
fn rows_of_three_killed_publishers_go_out_at_once_and_not_after_their_leases() {
    kill_with_leases(3);
}

fn kill_with_leases(publishers: i64) {
    let mut world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.publishers", publishers).set("relay.lease", "10m").set("relay.ack_wait", "5s");
    node.start().expect("up");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("warm", 5).take(5)).expect("committed");
    await_published(&node, 5, s(20));
    world.nats.freeze().expect("frozen");
    application.commit(&EventGenerator::new("asset", 50).take(500)).expect("committed");
    const LEASES: &str = "SELECT count(*) FROM outboxd_leases";
    eventually("leases", s(10), || match application::query_i64(&node.database(), LEASES) {
        Ok(n) if n > 0 => Ok(()),
        Ok(n) => Err(format!("{n} leases")),
        Err(e) => Err(e.to_string()),
    });
    node.kill().expect("killed");
    let copy = node.dir().join("copy.db");
    node.cli(&["db", "backup", &copy.display().to_string()]).expect("it ran").ok().expect("a copy");
    world.nats.thaw().expect("thawed");
    node.start().expect("up again");
    await_published(&node, 505, s(60));
    eventually("no lease left", s(10), || match application::query_i64(&node.database(), LEASES) {
        Ok(0) => Ok(()),
        Ok(n) => Err(format!("{n} leases")),
        Err(e) => Err(e.to_string()),
    });
    assert_proven(&world);

    // a copy of the file from the moment of the kill, relayed by another daemon: each event is known, none is doubled
    node.stop(s(20)).expect("it ends");
    let mut other = world.bare_node("copy");
    other.set("source", "plant-a").set("database.path", copy.display().to_string());
    other.start().expect("up");
    eventually("the copy has caught up", s(60), || match application::count_by_status(&copy, "published") {
        Ok(505) => Ok(()),
        Ok(n) => Err(format!("{n} published")),
        Err(e) => Err(e.to_string()),
    });
    assert_proven(&world);
}

/// Every effect of the consuming node is a row: one that happens twice shows.
const EFFECT: &str =
    "INSERT INTO effects (event_id, aggregate, version) VALUES (:event_id, :aggregate_id, :aggregate_version)";

fn consumer(world: &World) -> Node {
    let mut node = world.bare_node("plant-b");
    node.set("relay.enabled", false).set("inbox.ack_wait", "2s").add_handler("asset.*", "sql", EFFECT);
    node.write_config().expect("config.toml");
    node.init(&[]).expect("db init");
    let database = application::open(&node.database()).expect("open");
    database
        .execute_batch("CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT, aggregate TEXT, version INTEGER)")
        .expect("a table of the application's own");
    node
}

/// The number of publishers in the daemon's log.
fn started_publishers(node: &Node) -> i64 {
    let log = node.log();
    let line = log.lines().rfind(|line| line.contains("this daemon relays")).expect("it relays");
    let (_, rest) = line.split_once("publishers").expect("a field");
    let digits = rest.split(|c: char| !c.is_ascii_digit()).find(|digits| !digits.is_empty());
    digits.expect("a value").parse().expect("a number")
}

fn effects(node: &Node) -> i64 {
    application::query_i64(&node.database(), "SELECT count(*) FROM effects").expect("readable")
}

#[test]
fn twenty_kills_under_load_lose_nothing_and_double_nothing() {
    twenty_kills_under_load(1);
}

#[test]
fn twenty_kills_of_three_publishers_lose_nothing_and_double_nothing() {
    twenty_kills_under_load(3);
}

fn twenty_kills_under_load(publishers: i64) {
    let seed = rand::random::<u64>();
    println!("seed {seed}");
    let mut dice = StdRng::seed_from_u64(seed);
    let world = World::new();
    let (mut a, mut b) = (world.node("plant-a"), consumer(&world));
    a.set("relay.publishers", publishers);
    let client = world.client();
    a.start().expect("up");
    b.start().expect("up");
    let mut committed = 0;

    let (mut caught, mut redelivered) = (0, 0);
    for round in 0..20 {
        // on a slow machine each round would leave a larger backlog, take longer for it, and so commit still more
        eventually("a backlog within bounds", s(60), || match application::count_by_status(&a.database(), "pending") {
            Ok(..1_000) => Ok(()),
            other => Err(format!("{other:?} pending")),
        });
        // somewhere in the flow, and each time somewhere else; the load goes on meanwhile
        let before = client.count("EVENTS").unwrap_or(0);
        let events = EventGenerator::new(&format!("round{round}"), 60);
        let producer = Producer::start(world.application(&a), events, 5, Duration::from_millis(3));
        let ahead = dice.random_range(1..225);
        eventually("the flow", s(30), || match client.count("EVENTS") {
            Ok(n) if n >= before + ahead => Ok(()),
            Ok(n) => Err(format!("{n} stored, waiting for {}", before + ahead)),
            Err(e) => Err(e.to_string()),
        });
        a.kill().expect("killed");
        if round % 3 == 0 {
            redelivered += b.status().map_or(0, |s| s["inbox"]["duplicates"].as_i64().unwrap_or(0));
            b.kill().expect("killed");
            b.spawn().expect("started again");
        }
        let calm = Duration::from_millis(100);
        let stored =
            wait::until_stable("the stream", calm, s(10), || client.count("EVENTS").unwrap_or(0)).expect("calm");
        caught +=
            stored.saturating_sub(application::count_by_status(&a.database(), "published").expect("readable") as u64);
        a.spawn().expect("started again");
        committed += producer.stop().expect("the application was never refused");
    }
    println!("{committed} committed, {caught} stored but not settled at a kill, {redelivered} delivered again");
    assert!(caught > 0, "no kill fell between an ack and its settlement: the run tested nothing (seed {seed})");

    await_published(&a, committed, s(60));
    eventually("every effect", s(60), || if effects(&b) >= committed as i64 { Ok(()) } else { Err(effects(&b)) });
    // a fresh event still passes
    world.application(&a).commit(&EventGenerator::new("fresh", 1).take(1)).expect("committed");
    await_published(&a, committed + 1, s(20));
    eventually("the fresh effect", s(20), || if effects(&b) > committed as i64 { Ok(()) } else { Err(effects(&b)) });

    assert_proven(&world);
    assert_eq!(started_publishers(&a), publishers);
    let distinct =
        application::query_i64(&b.database(), "SELECT count(DISTINCT event_id) FROM effects").expect("readable");
    assert_eq!((effects(&b), distinct), (committed as i64 + 1, committed as i64 + 1), "each effect once");
    const DISORDER: &str = "SELECT count(*) FROM effects x JOIN effects y ON x.aggregate = y.aggregate
                            WHERE x.n < y.n AND x.version > y.version";
    assert_eq!(application::query_i64(&b.database(), DISORDER).expect("readable"), 0, "effects in order");
    for node in [&a, &b] {
        assert_eq!(application::query_string(&node.database(), "PRAGMA integrity_check").expect("readable"), "ok");
    }
}
