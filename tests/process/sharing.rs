//! The database belongs to others too: a second daemon, an application with a long lock, a frozen owner.

mod yielding;

use std::time::{Duration, Instant};

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use rustix::process::Signal;

use super::support::{World, assert_proven, await_published, count, eventually, freeze_without_the_lock, s, second};

fn await_role(node: &Node, wanted: &str, bound: Duration) {
    eventually(&format!("role {wanted}"), bound, || match node.status() {
        Ok(status) if status["relay"]["role"] == wanted => Ok(()),
        Ok(status) => Err(status["relay"].to_string()),
        Err(e) => Err(e.to_string()),
    });
}

#[test]
fn a_standby_takes_over_when_the_owner_is_killed() {
    let world = World::new();
    let mut first = world.node("plant-a");
    // a lease far beyond the test: only the owner's lock file can tell that it is dead
    first.set("relay.lease", "10m");
    let mut standby = second(&world, &first);
    standby.set("relay.lease", "10m");
    first.start().expect("up");
    await_role(&first, "active", s(10));
    standby.start().expect("up");
    await_role(&standby, "standby", s(10));

    let producer =
        Producer::start(world.application(&first), EventGenerator::new("asset", 30), 5, Duration::from_millis(5));
    eventually("some published", s(20), || match count(&first, "published") {
        n if n > 200 => Ok(()),
        n => Err(n),
    });
    first.kill().expect("killed");
    let published = count(&first, "published");
    let begun = Instant::now();
    eventually("the standby publishes", s(10), || match count(&first, "published") {
        n if n > published + 50 => Ok(()),
        n => Err(n),
    });
    println!("taken over after {:?}", begun.elapsed());
    await_role(&standby, "active", s(10));

    // the first comes back and stands by now
    first.start().expect("up again");
    await_role(&first, "standby", s(10));
    let committed = producer.stop().expect("the producer was never refused");
    await_published(&first, committed, s(30));
    assert_proven(&world);
}

/// The stand-by is asked, the owner obeys, and so does whoever relays afterwards.
#[test]
fn a_pause_holds_for_every_daemon_on_the_database_and_ends_for_all() {
    let world = World::new();
    let mut first = world.node("plant-a");
    let mut standby = second(&world, &first);
    first.start().expect("up");
    await_role(&first, "active", s(10));
    standby.start().expect("up");
    await_role(&standby, "standby", s(10));
    let producer =
        Producer::start(world.application(&first), EventGenerator::new("asset", 30), 5, Duration::from_millis(5));
    eventually("some published", s(20), || match count(&first, "published") {
        n if n > 200 => Ok(()),
        n => Err(n),
    });

    let client = world.client();
    let stored = || client.count("EVENTS").expect("a stream");
    standby.cli(&["pause"]).expect("it ran").ok().expect("paused");
    let paused_at = stored();
    let seen = producer.committed();
    eventually("more events wait", s(20), || match producer.committed() {
        n if n > seen + 200 => Ok(()),
        n => Err(n),
    });
    assert_eq!(stored(), paused_at, "nothing goes out after the answer");
    eventually("both say so", s(5), || {
        let states = [&first, &standby].map(|node| node.state().expect("status"));
        if states == ["paused", "paused"] { Ok(()) } else { Err(states.join(", ")) }
    });

    first.kill().expect("killed");
    await_role(&standby, "active", s(20));
    let committed = producer.stop().expect("the producer was never refused");
    first.start().expect("up again");
    await_role(&first, "standby", s(10));
    assert_eq!(stored(), paused_at, "nor from whoever takes over");

    first.cli(&["resume"]).expect("it ran").ok().expect("resumed");
    await_published(&first, committed, s(30));
    assert_proven(&world);
}

#[test]
fn a_frozen_owner_loses_its_lease_and_changes_nothing_when_it_wakes() {
    let world = World::new();
    let mut first = world.node("plant-a");
    first.set("relay.lease", "2s").set("relay.ack_wait", "500ms");
    let mut standby = second(&world, &first);
    standby.set("relay.lease", "2s").set("relay.ack_wait", "500ms");
    first.start().expect("up");
    await_role(&first, "active", s(10));
    standby.start().expect("up");
    let producer =
        Producer::start(world.application(&first), EventGenerator::new("asset", 30), 5, Duration::from_millis(5));
    eventually("some published", s(20), || match count(&first, "published") {
        n if n > 200 => Ok(()),
        n => Err(n),
    });
    let database = first.database();
    freeze_without_the_lock(&mut first, &database);
    let published = count(&first, "published");
    eventually("the standby publishes", s(30), || match count(&first, "published") {
        n if n > published + 500 => Ok(()),
        n => Err(n),
    });
    first.signal(Signal::CONT).expect("woken");
    let seen = producer.committed();
    eventually("both awake under load", s(20), || match producer.committed() {
        n if n > seen + 500 => Ok(()),
        n => Err(n),
    });
    let committed = producer.stop().expect("the producer was never refused");
    await_published(&first, committed, s(30));
    assert_proven(&world);
    await_role(&first, "standby", s(10));
    await_role(&standby, "active", s(10));
}

/// The subject of the newest message, after one more event of `node` has gone out.
fn subject_now(world: &World, node: &Node, prefix: &str, wanted: usize) -> String {
    world.application(node).commit(&EventGenerator::new(prefix, 1).take(1)).expect("committed");
    await_published(node, wanted, s(20));
    world.client().messages("EVENTS").expect("read").pop().expect("a message").subject
}

#[test]
fn a_standby_relays_by_the_configuration_of_now_or_by_its_own_where_that_is_broken() {
    let world = World::new();
    let mut first = world.node("plant-a");
    let mut standby = second(&world, &first);
    first.start().expect("up");
    await_role(&first, "active", s(10));
    standby.start().expect("up");
    await_role(&standby, "standby", s(10));
    // changed since it began to stand by, and nobody has told it
    standby.set("relay.subject", "events.v2.{aggregate_id}");
    standby.write_config().expect("written");
    first.kill().expect("killed");
    assert_eq!(subject_now(&world, &first, "a", 1), "events.v2.a-00000");

    for (n, line) in (2..).zip(["subjekt = \"a typing error\"", "publishers = 7 # needs a restart"]) {
        first.start().expect("up again");
        await_role(&first, "standby", s(10));
        let broken = first.config_text().replace("[relay]\n", &format!("[relay]\n{line}\n"));
        first.write_config_text(&broken).expect("written");
        standby.kill().expect("killed");
        let subject = subject_now(&world, &first, &format!("b{n}"), n);
        assert_eq!(subject, format!("events.asset.b{n}-00000.created"), "the rules that it has");
        let config = &first.status().expect("status")["config"];
        assert_eq!(config["last_reload"], "rejected", "{config}");
        assert!(first.log().contains("reload rejected"), "{}", first.log());
        standby.start().expect("up again");
        await_role(&standby, "standby", s(10));
        first.kill().expect("killed");
        await_role(&standby, "active", s(10));
    }
}

#[test]
fn a_lock_held_for_seconds_by_another_program_costs_nothing() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("database.busy_timeout", "500ms");
    node.start().expect("up");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("warm", 5).take(5)).expect("committed");
    await_published(&node, 5, s(20));
    application.commit(&EventGenerator::new("asset", 20).take(200)).expect("committed");
    let locker = application::open(&node.database()).expect("another program");
    locker.execute_batch("BEGIN IMMEDIATE").expect("the lock is held");
    let held = Instant::now();
    while held.elapsed() < s(4) {
        // reading verbs answer meanwhile
        let status = node.status().expect("status");
        assert_eq!(status["outbox"]["failed"], 0);
    }
    locker.execute_batch("ROLLBACK").expect("released");
    await_published(&node, 205, s(20));
    const COUNTED: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(application::query_i64(&node.database(), COUNTED).expect("readable"), 0);
    assert_proven(&world);
}

#[test]
fn a_checkpoint_that_waits_for_a_reader_and_a_vacuum_cost_nothing() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("up");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("first", 20).take(500)).expect("committed");
    await_published(&node, 500, s(20));
    let reader = application::open(&node.database()).expect("a reader");
    reader.execute_batch("BEGIN; SELECT count(*) FROM outbox_events").expect("an old snapshot");
    application.commit(&EventGenerator::new("second", 20).take(500)).expect("committed");
    let other = application::open(&node.database()).expect("another program");
    other.busy_timeout(s(2)).expect("set");
    // holds the lock while it waits for the reader, and gives up
    let busy: i64 = other.query_row("PRAGMA wal_checkpoint(RESTART)", [], |row| row.get(0)).expect("an answer");
    assert_eq!(busy, 1, "the reader was in its way");
    reader.execute_batch("COMMIT").expect("the reader ends");
    other.busy_timeout(s(20)).expect("set");
    other.execute_batch("VACUUM").expect("the file is written again");
    application.commit(&EventGenerator::new("third", 20).take(500)).expect("committed");
    await_published(&node, 1_500, s(20));
    const COUNTED: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(application::query_i64(&node.database(), COUNTED).expect("readable"), 0);
    assert_proven(&world);
}

#[test]
fn an_application_commits_freely_while_the_relay_waits_for_the_broker() {
    let mut world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.ack_wait", "2s").set("relay.lease", "10s");
    node.start().expect("up");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("warm", 5).take(5)).expect("committed");
    await_published(&node, 5, s(20));
    world.nats.freeze().expect("frozen");
    application.commit(&EventGenerator::new("leased", 50).take(50)).expect("committed");
    let mut slowest = Duration::ZERO;
    let mut events = EventGenerator::new("asset", 20);
    for _ in 0..200 {
        let begun = Instant::now();
        application.commit(&events.take(1)).expect("committed");
        slowest = slowest.max(begun.elapsed());
    }
    assert!(slowest < s(1), "a commit took {slowest:?}: the lock is held while the relay waits for the network");
    world.nats.thaw().expect("thawed");
    await_published(&node, 255, s(30));
    assert_proven(&world);
}
