//! Sharing the database with other processes: a standby daemon, a frozen leader, and applications that hold locks.

mod yielding;

use std::time::Duration;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use rustix::process::Signal;

use super::support::{
    World, assert_delivered, await_in, await_locked_out, await_outbox, await_published, await_status, count_by_status,
    eventually, freeze_outside_transaction, publish_and_get_subject, query_i64, run, s, standby_node,
};

fn await_role(node: &Node, expected: &str, timeout: Duration) {
    await_status(node, &format!("role {expected}"), timeout, |status| status["relay"]["role"] == expected);
}

#[test]
fn standby_takes_over_when_the_leader_is_killed() {
    let world = World::new();
    let mut first = world.node("plant-a");
    // The lease outlasts the test, so only the lock file can reveal that the leader is dead.
    first.set("relay.lease", "10m");
    let mut standby = standby_node(&world, &first);
    standby.set("relay.lease", "10m");
    first.start().expect("daemon starts");
    await_role(&first, "active", s(10));
    standby.start().expect("daemon starts");
    await_role(&standby, "standby", s(10));

    let producer =
        Producer::start(world.application(&first), EventGenerator::new("asset", 30), 5, Duration::from_millis(5));
    await_outbox(&first, "published", 201.., s(20));
    first.kill().expect("killed");
    let published = count_by_status(&first, "published");
    await_outbox(&first, "published", published + 51.., s(10));
    await_role(&standby, "active", s(10));

    // The former leader restarts as a standby.
    first.start().expect("daemon restarts");
    await_role(&first, "standby", s(10));
    let committed = producer.stop().expect("every commit succeeds");
    await_published(&first, committed, s(30));
    assert_delivered(&world);
}

/// The pause is requested through the standby. It applies to the leader and to the leader's successor.
#[test]
fn pause_and_resume_apply_to_every_daemon_on_the_database() {
    let world = World::new();
    let mut first = world.node("plant-a");
    let mut standby = standby_node(&world, &first);
    first.start().expect("daemon starts");
    await_role(&first, "active", s(10));
    standby.start().expect("daemon starts");
    await_role(&standby, "standby", s(10));
    let producer =
        Producer::start(world.application(&first), EventGenerator::new("asset", 30), 5, Duration::from_millis(5));
    await_outbox(&first, "published", 201.., s(20));

    let client = world.client();
    let stored = || client.count("EVENTS").expect("a stream");
    run(&standby, "pause");
    let paused_at = stored();
    let before = producer.committed();
    await_in("more events committed", before + 201.., s(20), || producer.committed());
    assert_eq!(stored(), paused_at, "nothing is published after `pause` returns");
    eventually("both daemons report the pause", s(30), || {
        let states = [&first, &standby].map(|node| node.state().expect("status"));
        if states == ["paused", "paused"] { Ok(()) } else { Err(states.join(", ")) }
    });

    first.kill().expect("killed");
    await_role(&standby, "active", s(20));
    let committed = producer.stop().expect("every commit succeeds");
    first.start().expect("daemon restarts");
    await_role(&first, "standby", s(10));
    assert_eq!(stored(), paused_at, "the new leader publishes nothing either");

    run(&first, "resume");
    await_published(&first, committed, s(30));
    assert_delivered(&world);
}

#[test]
fn frozen_leader_loses_its_lease_and_is_fenced_when_it_resumes() {
    let world = World::new();
    let mut first = world.node("plant-a");
    first.set("relay.lease", "2s").set("relay.ack_wait", "500ms");
    let mut standby = standby_node(&world, &first);
    standby.set("relay.lease", "2s").set("relay.ack_wait", "500ms");
    first.start().expect("daemon starts");
    await_role(&first, "active", s(10));
    standby.start().expect("daemon starts");
    let producer =
        Producer::start(world.application(&first), EventGenerator::new("asset", 30), 5, Duration::from_millis(5));
    await_outbox(&first, "published", 201.., s(20));
    let database = first.database();
    freeze_outside_transaction(&mut first, &database);
    let published = count_by_status(&first, "published");
    await_outbox(&first, "published", published + 501.., s(30));
    first.signal(Signal::CONT).expect("resumed");
    let before = producer.committed();
    await_in("more commits with both daemons running", before + 501.., s(20), || producer.committed());
    let committed = producer.stop().expect("every commit succeeds");
    await_published(&first, committed, s(30));
    assert_delivered(&world);
    await_role(&first, "standby", s(10));
    await_role(&standby, "active", s(10));
}

#[test]
fn standby_reloads_on_takeover_and_keeps_its_config_if_rejected() {
    let world = World::new();
    let mut first = world.node("plant-a");
    let mut standby = standby_node(&world, &first);
    first.start().expect("daemon starts");
    await_role(&first, "active", s(10));
    standby.start().expect("daemon starts");
    await_role(&standby, "standby", s(10));
    // The file changes after the standby has started, and no reload is requested.
    standby.set("relay.subject", "events.v2.{aggregate_id}");
    standby.write_config().expect("written");
    first.kill().expect("killed");
    assert_eq!(publish_and_get_subject(&world, &first, "a", 1), "events.v2.a-00000");

    for (n, line) in (2..).zip(["subjekt = \"a typing error\"", "publishers = 7 # needs a restart"]) {
        first.start().expect("daemon restarts");
        await_role(&first, "standby", s(10));
        let broken = first.config_text().replace("[relay]\n", &format!("[relay]\n{line}\n"));
        first.write_config_text(&broken).expect("written");
        standby.kill().expect("killed");
        let subject = publish_and_get_subject(&world, &first, &format!("b{n}"), n);
        assert_eq!(subject, format!("events.asset.b{n}-00000.created"), "the previous configuration stays active");
        let config = &first.status().expect("status")["config"];
        assert_eq!(config["last_reload"], "rejected", "{config}");
        assert!(first.log().contains("reload rejected"), "{}", first.log());
        standby.start().expect("daemon restarts");
        await_role(&standby, "standby", s(10));
        first.kill().expect("killed");
        await_role(&standby, "active", s(10));
    }
}

#[test]
fn long_foreign_write_lock_counts_no_attempts() {
    let mut world = World::new();
    let mut node = world.node("plant-a");
    node.set("database.busy_timeout", "500ms");
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("warm", 5).take(5)).expect("committed");
    await_published(&node, 5, s(20));
    // The results cannot be recorded before the lock is taken.
    world.nats.freeze().expect("frozen");
    application.commit(&EventGenerator::new("asset", 20).take(200)).expect("committed");
    let locker = application::open(&node.database()).expect("a connection");
    locker.execute_batch("BEGIN IMMEDIATE").expect("locked");
    world.nats.thaw().expect("thawed");
    // This is longer than the lease. Read-only commands still work.
    await_locked_out(&node, s(4));
    assert_eq!(node.status().expect("status")["outbox"]["failed"], 0);
    locker.execute_batch("ROLLBACK").expect("released");
    await_published(&node, 205, s(20));
    const EXTRA_ATTEMPTS: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(query_i64(&node, EXTRA_ATTEMPTS), 0);
    assert_delivered(&world);
}

#[test]
fn blocked_checkpoint_and_vacuum_count_no_attempts() {
    let world = World::new();
    let node = world.started_node("plant-a");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("first", 20).take(500)).expect("committed");
    await_published(&node, 500, s(20));
    let reader = application::open(&node.database()).expect("a reader");
    reader.execute_batch("BEGIN; SELECT count(*) FROM outbox_events").expect("an old snapshot");
    application.commit(&EventGenerator::new("second", 20).take(500)).expect("committed");
    let other = application::open(&node.database()).expect("a connection");
    other.busy_timeout(s(2)).expect("set");
    // The checkpoint holds the write lock while it waits for the reader, and then gives up.
    let busy: i64 = other.query_row("PRAGMA wal_checkpoint(RESTART)", [], |row| row.get(0)).expect("a row");
    assert_eq!(busy, 1, "the reader blocked the checkpoint");
    reader.execute_batch("COMMIT").expect("reader commits");
    other.busy_timeout(s(20)).expect("set");
    other.execute_batch("VACUUM").expect("vacuumed");
    application.commit(&EventGenerator::new("third", 20).take(500)).expect("committed");
    await_published(&node, 1_500, s(20));
    const EXTRA_ATTEMPTS: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count <> 1";
    assert_eq!(query_i64(&node, EXTRA_ATTEMPTS), 0);
    assert_delivered(&world);
}

#[test]
fn application_can_commit_while_the_relay_waits_for_the_broker() {
    let mut world = World::new();
    let mut node = world.node("plant-a");
    // The relay waits until the broker is thawed, so a commit would time out if it held the lock meanwhile.
    node.set("relay.ack_wait", "5m").set("relay.lease", "20m").set("nats.ping_interval", "10m");
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("warm", 5).take(5)).expect("committed");
    await_published(&node, 5, s(20));
    world.nats.freeze().expect("frozen");
    application.commit(&EventGenerator::new("leased", 50).take(50)).expect("committed");
    let mut events = EventGenerator::new("asset", 20);
    for _ in 0..200 {
        application.commit(&events.take(1)).expect("committed");
    }
    world.nats.thaw().expect("thawed");
    await_published(&node, 255, s(30));
    assert_delivered(&world);
}
