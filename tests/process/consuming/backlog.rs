//! Tests of an inbox that is far behind its stream.

use outboxd_lab::application::EventGenerator;
use outboxd_lab::node::Node;
use serde_json::Value;

use super::{await_effects, consumer, publish};
use crate::support::{
    World, assert_contains, assert_no_problems, await_containing, await_eq, await_i64, await_status, execute, http_get,
    open, query_i64, run, s,
};

/// Counts up to `work.steps` for each event.
const SLOW_EFFECT: &str = "INSERT INTO effects (event_id) SELECT :event_id WHERE 0 < (
    WITH RECURSIVE c (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM c LIMIT (SELECT steps FROM work))
    SELECT count(*) FROM c)";

fn lag(status: &Value) -> Option<u64> {
    status["inbox"]["durables"][0]["lag"].as_u64()
}

fn await_gauge(node: &Node, value: &str) {
    let address = node.http_address().expect("an HTTP address");
    let line = format!("outboxd_inbox_lag{{durable=\"outboxd\"}} {value}");
    await_containing(&line, s(20), || http_get(&address, "/metrics").1);
}

#[test]
fn slow_inbox_lets_the_application_write_shows_its_lag_and_stops_promptly() {
    const EVENTS: usize = 1_500;
    const APPLIED: &str = "SELECT count(*) FROM effects";
    let world = World::new();
    let mut node = consumer(&world);
    node.set("inbox.handler", Vec::<toml::Value>::new()).add_handler("asset.*", "sql", SLOW_EFFECT);
    execute(&node, "CREATE TABLE notes (text); CREATE TABLE work AS SELECT 200000 AS steps");
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    publish(&world, &mut EventGenerator::new("asset", 7), EVENTS);
    node.start().expect("start daemon");
    await_i64(&node, APPLIED, 1..=i64::MAX, s(20));

    let application = open(&node);
    application.busy_timeout(s(5)).expect("set the README's timeout");
    application.execute_batch("INSERT INTO notes VALUES ('x')").expect("the application gets the write lock");

    let status = await_status(&node, "the lag", s(20), |status| lag(status).is_some());
    let unapplied = EVENTS as u64 - query_i64(&node, APPLIED).unsigned_abs();
    assert!((unapplied..=EVENTS as u64).contains(&lag(&status).expect("known")), "{status:#}");
    assert_no_problems(&status);
    assert_contains(&run(&node, "status"), &[" messages behind"]);

    assert!(node.stop(s(30)).expect("stop daemon").success(), "{}", node.log());
    assert!(query_i64(&node, APPLIED) < 512, "the daemon has not worked through the two batches that it held");
    assert!(!node.log().contains("WARN"), "{}", node.log());

    execute(&node, "UPDATE work SET steps = 1");
    node.start().expect("start daemon");
    await_effects(&node, EVENTS as i64);
    let misplaced = "SELECT count(*) FROM effects WHERE event_id <> printf('asset-evt-%09d', n - 1)";
    assert_eq!(query_i64(&node, misplaced), 0, "each event is applied once and in order");
    await_status(&node, "no lag", s(20), |status| lag(status) == Some(0));
}

#[test]
fn inbox_commits_after_each_slow_event_while_the_application_writes_often() {
    const APPLIED: &str = "SELECT count(*) FROM effects";
    let world = World::new();
    let mut node = consumer(&world);
    node.set("inbox.handler", Vec::<toml::Value>::new()).add_handler("asset.*", "sql", SLOW_EFFECT);
    execute(&node, "CREATE TABLE notes (applied); CREATE TABLE work AS SELECT 200000 AS steps");
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    publish(&world, &mut EventGenerator::new("asset", 7), 3_000);
    node.start().expect("start daemon");
    await_i64(&node, APPLIED, 1..=i64::MAX, s(20));

    // A long transaction has many events, so no other write can fall between two of them.
    let application = open(&node);
    let turns = "SELECT count(DISTINCT applied) FROM notes WHERE applied - 1 IN (SELECT applied FROM notes)";
    await_eq("writes between single events", true, s(60), || {
        application.execute(&format!("INSERT INTO notes {APPLIED}"), []).expect("the application gets the write lock");
        query_i64(&node, turns) >= 20
    });
}

#[test]
fn lag_stays_current_while_the_inbox_is_full_and_is_unknown_without_a_connection() {
    const FILL: &str = "INSERT INTO outboxd_inbox_waiting
        (inbox, failures, reason, stream, stream_seq, subject, payload, bytes)
        VALUES ('', 0, '', 'EVENTS', 1, 'a', x'', 1 << 40)";
    let mut world = World::new();
    let mut node = consumer(&world);
    node.set("inbox.batch", 2).set("http.listen", "127.0.0.1:0");
    execute(&node, FILL);
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let mut events = EventGenerator::new("asset", 3);
    publish(&world, &mut events, 30);
    node.start().expect("start daemon");
    await_gauge(&node, "30.0");
    publish(&world, &mut events, 12);
    await_gauge(&node, "42.0");

    world.nats.kill().expect("kill server");
    await_gauge(&node, "NaN");
    assert_eq!(lag(&node.status().expect("status")), None);
    let status = node.cli(&["status"]).expect("run command");
    assert_contains(&status.stdout, &["lag unknown"]);
}
