//! Tests of an inbox whose filter, durable or database is changed.

use async_nats::jetstream::stream::{RetentionPolicy, Source};
use outboxd_lab::node::Node;

use super::{await_effects, consumer};
use crate::support::doctor::DoctorReport;
use crate::support::proxy::{Fault, Proxy};
use crate::support::{
    World, assert_contains, await_eq, await_log, await_published, await_status, emit_event, execute, has_problem,
    problems, query_column, query_i64, run, s,
};

const NO_DELETE: &str = r#"
    no_auth_user: app
    authorization { users = [
        { user: app, password: app, permissions: { publish: { deny: ["$JS.API.CONSUMER.DELETE.>"] } } }
    ] }"#;

/// Publishes one event for each id, to the subject `events.asset.{kind}`.
fn publish(world: &World, kind: &str, ids: &[&str]) {
    publish_to(world, &format!("events.asset.{kind}"), ids);
}

fn publish_to(world: &World, subject: &str, ids: &[&str]) {
    let client = world.client();
    for id in ids {
        let body = format!(r#"{{"event_id":"{id}","event_type":"asset.changed","data":{{}}}}"#);
        client.publish(subject, &[], body.as_bytes()).expect("publish");
    }
}

fn create_stream(world: &World, retention: RetentionPolicy) {
    world
        .client()
        .create_stream("EVENTS", &["events.>"], |config| config.retention = retention)
        .expect("create stream");
}

fn await_applied(node: &Node, expected: &str) {
    let applied = || query_column(node, "SELECT event_id FROM effects ORDER BY n").join(" ");
    await_eq("the effects", expected, s(60), applied);
}

fn restart(node: &mut Node) {
    node.stop(s(20)).expect("stop daemon");
    node.start().expect("start daemon");
}

fn await_pulling(node: &Node) {
    await_status(node, "the inbox to pull", s(60), |status| status["inbox"]["connected"] == true);
}

fn delete_consumer(world: &World) {
    let client = world.client();
    let stream = client.stream("EVENTS").expect("read stream");
    client.block_on(stream.delete_consumer("outboxd")).expect("delete consumer");
}

/// Starts an inbox for `events.asset.a`, which applies the event `a1`.
fn narrow_inbox(world: &World, retention: RetentionPolicy) -> Node {
    create_stream(world, retention);
    let mut node = consumer(world);
    node.set("inbox.filter_subjects", vec!["events.asset.a"]);
    node.start().expect("start daemon");
    await_pulling(&node);
    publish(world, "b", &["b0"]);
    publish(world, "a", &["a1"]);
    await_applied(&node, "a1");
    node
}

#[test]
fn wider_filter_continues_at_the_stored_position() {
    for extra in ["", NO_DELETE] {
        let world = World::with_server_config(extra);
        let mut node = narrow_inbox(&world, RetentionPolicy::Limits);
        // The open pull request moves the consumer past these.
        publish(&world, "b", &["b1", "b2", "b3"]);
        node.stop(s(20)).expect("stop daemon");
        publish(&world, "a", &["a2"]);
        node.set("inbox.filter_subjects", vec!["events.>"]).set("inbox.batch", 2);
        node.start().expect("start daemon");
        await_pulling(&node);
        publish(&world, "b", &["b4"]);
        await_applied(&node, "a1 b1 b2 b3 a2 b4");
        assert_contains(&node.log(), &["the added subjects have no complete history"]);
        assert_eq!(node.log().contains("cannot re-create the consumer"), extra == NO_DELETE);
        assert_eq!(query_i64(&node, "SELECT missed FROM outboxd_inbox_position"), 0);
        DoctorReport::run(&node).assert_finding("inbox", "ok", "0 messages behind", "");
    }
}

#[test]
fn wider_filter_skips_nothing_if_a_read_stalls() {
    let world = World::with_server_config(NO_DELETE);
    let mut node = narrow_inbox(&world, RetentionPolicy::Limits);
    publish(&world, "b", &["b1", "b2"]);
    node.stop(s(20)).expect("stop daemon");
    publish(&world, "a", &["a2"]);
    let proxy = Proxy::start(world.nats.port());
    proxy.on_request(r#""next_by_subj":"events.>""#, Fault::HoldRequests, 1);
    node.set("inbox.filter_subjects", vec!["events.>"]).set("nats.urls", vec![proxy.url()]);
    node.start().expect("start daemon");
    proxy.await_hold();
    // The client gives up the connection after its pings.
    await_log(&node, "not pulling", s(60));
    proxy.reset();
    await_applied(&node, "a1 b1 b2 a2");
}

#[test]
fn wider_filter_keeps_the_messages_of_a_stream_with_interest_retention() {
    let world = World::new();
    let mut node = narrow_inbox(&world, RetentionPolicy::Interest);
    node.stop(s(20)).expect("stop daemon");
    publish(&world, "a", &["a2", "a3"]);
    node.set("inbox.filter_subjects", vec!["events.asset.a", "events.asset.b"]);
    node.start().expect("start daemon");
    await_pulling(&node);
    publish(&world, "b", &["b1"]);
    await_applied(&node, "a1 a2 a3 b1");
    await_eq("every message to be acked", 0, s(20), || world.client().count("EVENTS").expect("count"));
}

#[test]
fn advice_for_a_replaced_filter_skips_and_repeats_nothing() {
    let world = World::new();
    let mut node = narrow_inbox(&world, RetentionPolicy::Limits);
    node.set("inbox.filter_subjects", vec!["events.asset.b"]);
    restart(&mut node);
    publish(&world, "b", &["b1"]);
    await_log(&node, "run `nats consumer rm EVENTS outboxd`", s(20));
    await_applied(&node, "a1");
    delete_consumer(&world);
    await_applied(&node, "a1 b1");
}

#[test]
fn filter_that_cannot_match_is_reported_and_can_be_corrected() {
    let world = World::new();
    world.client().create_stream("ORDERS", &["orders.>"], |_| ()).expect("create stream");
    publish_to(&world, "orders.1", &["o1"]);
    let mut node = consumer(&world);
    node.set("inbox.stream", "ORDERS");
    node.start().expect("start daemon");
    await_pulling(&node);
    let fix = r#"set inbox.filter_subjects = ["orders.>"]"#;
    DoctorReport::run(&node).assert_finding("inbox", "warn", "receives nothing", fix);
    node.set("inbox.filter_subjects", vec!["orders.>"]);
    restart(&mut node);
    await_applied(&node, "o1");
}

#[test]
fn stream_with_sources_may_have_any_subject() {
    let world = World::new();
    create_stream(&world, RetentionPolicy::Limits);
    let source = Source { name: "EVENTS".into(), ..Default::default() };
    let archive = world.client().create_stream("ARCHIVE", &["archive"], |config| config.sources = Some(vec![source]));
    archive.expect("create stream");
    let mut node = consumer(&world);
    node.set("inbox.stream", "ARCHIVE").write_config().expect("write config");
    DoctorReport::run(&node).assert_finding("inbox", "ok", "the daemon will create it", "");
}

/// Returns a stopped inbox that has applied `a1` and `a2`, and whose records of them have expired.
fn with_expired_records(world: &World) -> Node {
    create_stream(world, RetentionPolicy::Limits);
    let mut node = consumer(world);
    node.set("retention.processed", "1s");
    let client = world.client();
    for id in ["a1", "a2"] {
        let body =
            format!(r#"{{"event_id":"{id}","event_type":"asset.changed","occurred_at":"2020-01-01T00:00:00Z"}}"#);
        client.publish("events.asset.a", &[], body.as_bytes()).expect("publish");
    }
    node.start().expect("start daemon");
    await_applied(&node, "a1 a2");
    node.stop(s(20)).expect("stop daemon");
    await_eq("the records to expire", 0, s(60), || {
        run(&node, "db prune");
        query_i64(&node, "SELECT count(*) FROM processed_events")
    });
    // A longer retention brings no record back.
    node.set("retention.processed", "30d");
    node
}

/// Waits until the inbox has stopped with this advice, and `status` fails.
fn await_refusal(node: &Node, advice: &str) {
    await_status(node, "the refusal", s(20), |status| {
        let troubles = status["troubles"].as_array().expect("a list");
        troubles.iter().any(|trouble| trouble["level"] == "fail" && trouble.to_string().contains(advice))
    });
}

#[test]
fn renamed_durable_repeats_no_expired_event() {
    let world = World::new();
    let mut node = with_expired_records(&world);
    publish(&world, "a", &["a3"]);
    node.set("inbox.durable", "billing").write_config().expect("write config");
    DoctorReport::run(&node).assert_finding("inbox", "fail", "no longer configured", r#"inbox.name = "outboxd""#);
    node.start().expect("start daemon");
    await_refusal(&node, "inbox.name");
    await_applied(&node, "a1 a2");

    node.set("inbox.name", "outboxd");
    restart(&mut node);
    await_applied(&node, "a1 a2 a3");
    assert_contains(&node.log(), &["`nats consumer rm EVENTS outboxd`"]);
    assert_healthy(&node);

    node.set("inbox.name", "anew").set("inbox.durable", "anew");
    restart(&mut node);
    await_applied(&node, "a1 a2 a3 a1 a2 a3");
}

#[test]
fn other_stream_with_expired_events_is_refused_and_the_advice_works() {
    let world = World::new();
    let mut node = with_expired_records(&world);
    publish(&world, "a", &["a3"]);
    let source = Source { name: "EVENTS".into(), ..Default::default() };
    let client = world.client();
    client.create_stream("ARCHIVE", &["archive"], |config| config.sources = Some(vec![source])).expect("create stream");
    await_eq("the archive", 3, s(60), || client.messages("ARCHIVE").expect("read stream").len());
    node.set("inbox.stream", "ARCHIVE").start().expect("start daemon");
    await_refusal(&node, "inbox.deliver");
    await_applied(&node, "a1 a2");
    run(&node, "db backup before.db");

    node.set("inbox.deliver", "new");
    restart(&mut node);
    await_applied(&node, "a1 a2 a3");

    // The backup has the position in the old stream, and the consumer of the new stream is ahead.
    node.stop(s(20)).expect("stop daemon");
    run(&node, "db restore before.db");
    node.start().expect("start daemon");
    await_applied(&node, "a1 a2 a3");

    node.set("inbox.deliver", "all");
    restart(&mut node);
    publish(&world, "a", &["a4"]);
    await_applied(&node, "a1 a2 a3 a4");
}

#[test]
fn archive_or_mirror_gives_a_new_handler_no_event_that_was_passed() {
    for is_mirror in [false, true] {
        let world = World::new();
        create_stream(&world, RetentionPolicy::Limits);
        let client = world.client();
        let publish_other = |id: &str| {
            let body = format!(r#"{{"event_id":"{id}","event_type":"other.changed","data":{{}}}}"#);
            client.publish("events.other", &[], body.as_bytes()).expect("publish");
        };
        let mut node = consumer(&world);
        publish_other("o1");
        publish(&world, "a", &["a1"]);
        node.start().expect("start daemon");
        await_applied(&node, "a1");
        node.stop(s(20)).expect("stop daemon");
        publish_other("o2");

        let source = Source { name: "EVENTS".into(), ..Default::default() };
        let copy = client.create_stream("COPY", &[], |config| match is_mirror {
            true => config.mirror = Some(source),
            false => config.sources = Some(vec![source]),
        });
        copy.expect("create stream");
        await_eq("the copy", 3, s(60), || client.messages("COPY").expect("read stream").len());
        node.add_handler("other.*", "sql", "INSERT INTO effects (event_id) VALUES (:event_id)");
        node.set("inbox.stream", "COPY").start().expect("start daemon");
        await_applied(&node, "a1 o2");
    }
}

#[test]
fn other_stream_without_expired_events_is_read_from_its_beginning() {
    let world = World::new();
    let mut node = with_expired_records(&world);
    world.client().delete_stream("EVENTS").expect("delete stream");
    world.client().create_stream("RENAMED", &["events.>"], |_| ()).expect("create stream");
    publish(&world, "a", &["a3"]);
    node.set("inbox.stream", "RENAMED").start().expect("start daemon");
    await_applied(&node, "a1 a2 a3");
}

/// Returns a running daemon whose inbox has found the consumer of a lost database. That one had applied `a1` but not `a2`.
fn successor_of_a_lost_database(world: &World) -> Node {
    create_stream(world, RetentionPolicy::Limits);
    let mut lost = consumer(world);
    publish(world, "a", &["a1"]);
    lost.start().expect("start daemon");
    await_effects(&lost, 1);
    lost.stop(s(20)).expect("stop daemon");
    std::fs::remove_dir_all(lost.dir()).expect("remove the database");
    publish(world, "a", &["a2"]);

    let mut node = consumer(world);
    DoctorReport::run(&node).assert_finding("inbox", "fail", "up to sequence 1 went to an earlier", "inbox.deliver");
    node.start().expect("start daemon");
    await_refusal(&node, "`nats consumer rm EVENTS outboxd`");
    await_applied(&node, "");
    node
}

fn assert_healthy(node: &Node) {
    await_pulling(node);
    await_status(node, "no problem", s(20), |status| problems(status).is_empty());
    DoctorReport::run(node).assert_finding("inbox", "ok", "0 messages behind", "");
}

#[test]
fn successor_of_a_lost_database_gets_the_history_once_the_old_consumer_is_removed() {
    let world = World::new();
    let node = successor_of_a_lost_database(&world);
    delete_consumer(&world);
    await_applied(&node, "a1 a2");
    assert_healthy(&node);
}

#[test]
fn successor_of_a_lost_database_can_do_without_the_history() {
    let world = World::new();
    let mut node = successor_of_a_lost_database(&world);
    node.set("inbox.deliver", "new");
    restart(&mut node);
    await_applied(&node, "a2");
    assert_healthy(&node);
}

#[test]
fn doctor_fails_if_an_inbox_cannot_write_its_records() {
    const TABLE: &str = "CREATE TABLE processed_events (event_id TEXT PRIMARY KEY, processed_at, consumer NOT NULL)";
    let world = World::new();
    create_stream(&world, RetentionPolicy::Limits);
    let mut node = world.bare_node("plant-b");
    rusqlite::Connection::open(node.database()).and_then(|conn| conn.execute_batch(TABLE)).expect("create table");
    node.init(&[]).expect("db init");
    let is_reported = |node: &Node| DoctorReport::run(node).findings.iter().any(|f| f["check"] == "dedupe records");
    assert!(!is_reported(&node), "the relay does not use the table");

    execute(&node, "CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT)");
    node.add_handler("*", "sql", "INSERT INTO effects (event_id) VALUES (:event_id)").set("inbox.max_deliver", 1);
    node.start().expect("start daemon");
    publish(&world, "a", &["a1"]);
    await_status(&node, "a waiting event", s(20), |status| has_problem(status, "inbox_waiting"));
    DoctorReport::run(&node).assert_finding("dedupe records", "fail", "processed_events.consumer", "db init");
    emit_event(&node, "own", "1", "report.built", "{}");
    await_published(&node, 1, s(20));

    execute(&node, "ALTER TABLE processed_events RENAME TO our_events");
    run(&node, "db init");
    await_applied(&node, "a1");
    assert!(!is_reported(&node));
}
