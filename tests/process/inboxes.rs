//! Tests of multiple inboxes in one daemon, and of retrying their dead letters.

mod bench;
mod schemas;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;

use super::support::{World, await_i64, await_published, await_status, await_string, query_string, run, s};

const EVENTS: &str = r#"
[[inbox]]
enabled = true
durable = "events"
[[inbox.handler]]
event_type = "*"
apply = "sql"
sql = "INSERT INTO effects (durable, event_id) VALUES ('events', :event_id)"
"#;

/// An inbox whose handler fails for every event until `json('{')` is removed.
const ORDERS: &str = r#"
[[inbox]]
enabled = true
stream = "ORDERS"
durable = "orders"
filter_subjects = ["orders.>"]
max_deliver = 1
[[inbox.handler]]
event_type = "*"
apply = "sql"
sql = "INSERT INTO effects (durable, event_id) SELECT 'orders', :event_id WHERE json('{') IS NULL"
"#;

fn set_inboxes(node: &mut Node, text: &str) {
    let table: toml::Table = text.parse().expect("parse TOML");
    node.set("inbox", table["inbox"].clone());
    node.write_config().expect("write config");
}

fn await_effects(node: &Node, durable: &str, expected: i64) {
    let query = format!("SELECT count(*) FROM effects WHERE durable = '{durable}'");
    await_i64(node, &query, expected..=expected, s(20));
}

fn publish(world: &World, subject: &str, ids: std::ops::Range<usize>) {
    let client = world.client();
    for id in ids {
        let body = format!(r#"{{"event_id":"e-{id}","event_type":"thing.made","data":{{}}}}"#);
        client.publish(subject, &[], body.as_bytes()).expect("publish");
    }
}

#[test]
fn inboxes_deduplicate_separately_and_retries_use_current_handlers() {
    let world = World::new();
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    world.client().create_stream("ORDERS", &["orders.>"], |_| ()).expect("create stream");
    let mut node = world.node("plant-b");
    let database = application::open(&node.database()).expect("open database");
    database
        .execute_batch("CREATE TABLE effects (n INTEGER PRIMARY KEY, durable TEXT, event_id TEXT)")
        .expect("create table");
    set_inboxes(&mut node, &format!("{EVENTS}{ORDERS}"));
    node.start().expect("start daemon");

    // Both streams get the same ids, and each inbox applies them independently. The node's own events are skipped.
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("own", 3).take(10)).expect("commit");
    publish(&world, "events.x", 0..5);
    publish(&world, "orders.x", 0..5);
    await_effects(&node, "events", 5);
    let inbox = await_status(&node, "dead letters", s(20), |status| status["inbox"]["dead"] == 5)["inbox"].take();
    let stats: Vec<_> = inbox["durables"]
        .as_array()
        .expect("JSON array")
        .iter()
        .map(|d| (d["durable"].as_str(), d["connected"].as_bool(), d["processed"].as_i64(), d["dead"].as_i64()))
        .collect();
    let expected = [(Some("events"), Some(true), Some(5), Some(0)), (Some("orders"), Some(true), Some(0), Some(5))];
    assert_eq!(stats, expected, "{inbox}");

    // A retry uses the fixed handler only after a reload.
    set_inboxes(&mut node, &format!("{EVENTS}{}", ORDERS.replace(" WHERE json('{') IS NULL", "")));
    let ids: Vec<String> = (1..=6).map(|id| id.to_string()).collect();
    let retry: Vec<&str> = ["inbox", "retry"].into_iter().chain(ids.iter().map(String::as_str)).collect();
    assert_eq!(node.cli(&retry).expect("run command").code, Some(1), "the old handler still fails");
    run(&node, "reload");
    let retried = node.cli(&retry).expect("run command");
    assert_eq!(retried.code, Some(3), "five succeed and the sixth does not exist: {retried:?}");
    await_effects(&node, "orders", 5);
    let keys = "SELECT group_concat(event_id, ' ') FROM (SELECT event_id FROM processed_events ORDER BY event_id)";
    let keys = query_string(&node, keys);
    assert_eq!(keys, "e-0 e-1 e-2 e-3 e-4 orders/e-0 orders/e-1 orders/e-2 orders/e-3 orders/e-4");

    // Reordering the inboxes in the configuration does not affect their deduplication records.
    node.stop(s(20)).expect("stop");
    set_inboxes(&mut node, &format!("{}{EVENTS}", ORDERS.replace(" WHERE json('{') IS NULL", "")));
    node.start().expect("start daemon");
    publish(&world, "events.x", 0..7);
    publish(&world, "orders.x", 0..7);
    await_effects(&node, "events", 7);
    await_effects(&node, "orders", 7);
}

#[test]
fn missing_handler_table_blocks_neither_startup_nor_relay() {
    let world = World::new();
    let mut node = world.node("plant-b");
    set_inboxes(&mut node, EVENTS);
    node.start().expect("start daemon");
    world.application(&node).commit(&EventGenerator::new("own", 3).take(10)).expect("commit");
    await_published(&node, 10, s(30));
    publish(&world, "events.x", 0..5);
    let log = node.log();
    assert!(log.contains("no such table: effects"), "{log}");
    let database = application::open(&node.database()).expect("open database");
    database.execute_batch("CREATE TABLE effects (durable TEXT, event_id TEXT)").expect("create table");
    await_effects(&node, "events", 5);
}

const HOLDING: &str = r#"
[[inbox]]
enabled = true
durable = "holding"
own_events = "apply"
max_deliver = 1
# Accepted, but without effect.
on_gap = "wait"
gap_wait = "1h"
[[inbox.handler]]
event_type = "*"
apply = "sql"
sql = "INSERT INTO effects (durable, event_id) SELECT 'holding', :event_id WHERE json(:data) IS NOT NULL"
"#;

#[test]
fn dead_letter_blocks_its_aggregate_until_retried() {
    let world = World::new();
    let mut node = world.node("plant-b");
    let database = application::open(&node.database()).expect("open database");
    database
        .execute_batch(
            "CREATE TABLE effects (n INTEGER PRIMARY KEY, durable TEXT, event_id TEXT);
            CREATE TRIGGER picky BEFORE INSERT ON effects WHEN NEW.event_id = 'v3'
            BEGIN SELECT RAISE(ABORT, 'not this one'); END",
        )
        .expect("create table");
    set_inboxes(&mut node, HOLDING);
    node.start().expect("start daemon");
    world.application(&node).commit(&EventGenerator::new("own", 3).take(10)).expect("commit");
    await_effects(&node, "holding", 10);

    let client = world.client();
    // A producer that was restored from a backup can send versions out of order.
    for version in [5, 3, 9, 4] {
        let body = format!(
            r#"{{"event_id":"v{version}","event_type":"tank.filled","aggregate_type":"tank","aggregate_id":"t","aggregate_version":{version},"data":{{}}}}"#
        );
        client.publish("events.tank.t.filled", &[], body.as_bytes()).expect("publish");
    }
    // The count includes the dead letter and the two events behind it.
    await_status(&node, "the later events to be blocked", s(20), |status| {
        status["inbox"]["dead"] == 1 && status["inbox"]["durables"][0]["waiting"] == 3
    });
    await_effects(&node, "holding", 11);
    database.execute_batch("DROP TRIGGER picky").expect("apply fix");
    run(&node, "inbox retry 1");
    await_effects(&node, "holding", 14);
    let order =
        "SELECT group_concat(event_id, ' ') FROM (SELECT event_id FROM effects WHERE event_id LIKE 'v%' ORDER BY n)";
    assert_eq!(query_string(&node, order), "v5 v3 v9 v4");
}

/// Runs the manual's raw socket producer and its multi-inbox configuration.
#[test]
fn documented_socket_producer_and_inbox_list_work() {
    let page = concat!(
        include_str!("../../docs/consuming/other-producers.md"),
        include_str!("../../docs/consuming/streams.md")
    );
    let block = |start: &str, word: &str| {
        let blocks = page.split(start).skip(1).filter_map(|rest| rest.split("\n```").next());
        blocks.filter(|code| code.contains(word)).map(str::to_owned).next().expect("code block")
    };
    let world = World::new();
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    world.client().create_stream("ORDERS", &["orders.>"], |_| ()).expect("create stream");
    let port = world.nats.port().to_string();
    let output = std::process::Command::new("python3")
        .args(["-c", &block("```python\n", "import socket"), "127.0.0.1", &port])
        .output()
        .expect("run python3");
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.contains(r#"{"stream":"EVENTS","seq":1}"#), "{output}");
    publish(&world, "orders.x", 0..1);

    let mut node = world.node("plant-b");
    set_inboxes(&mut node, &block("```toml\n", "[[inbox]]").replace("order.*", "*"));
    node.start().expect("start daemon");
    let stored = "SELECT group_concat(durable || ' ' || event_id || ' ' || state, ', ') FROM
        (SELECT * FROM inbox_events ORDER BY durable DESC)";
    await_string(&node, stored, "outboxd ord-20 stored, orders e-0 stored", s(20));
}
