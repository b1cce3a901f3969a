//! Several inboxes in one daemon, and the hands of an operator on what they could not apply.

mod schemas;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;

use super::support::{World, await_published, eventually, s};

const EVENTS: &str = r#"
[[inbox]]
enabled = true
durable = "events"
[[inbox.handler]]
event_type = "*"
apply = "sql"
sql = "INSERT INTO effects (durable, event_id) VALUES ('events', :event_id)"
"#;

/// Its handler cannot work for any event until `json('{')` is gone.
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
    let table: toml::Table = text.parse().expect("valid TOML");
    node.set("inbox", table["inbox"].clone());
    node.write_config().expect("config.toml");
}

fn await_effects(node: &Node, durable: &str, wanted: i64) {
    let query = format!("SELECT count(*) FROM effects WHERE durable = '{durable}'");
    eventually(&format!("effects of {durable}"), s(20), || match application::query_i64(&node.database(), &query) {
        Ok(n) if n == wanted => Ok(()),
        Ok(n) => Err(format!("{n} of {wanted}")),
        Err(e) => Err(e.to_string()),
    });
}

fn publish(world: &World, subject: &str, ids: std::ops::Range<usize>) {
    let client = world.client();
    for id in ids {
        let body = format!(r#"{{"event_id":"e-{id}","event_type":"thing.made","data":{{}}}}"#);
        client.publish(subject, &[], body.as_bytes()).expect("published");
    }
}

#[test]
fn two_inboxes_keep_their_records_apart_and_dead_letters_meet_the_handlers_that_run() {
    let world = World::new();
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    world.client().create_stream("ORDERS", &["orders.>"], |_| ()).expect("a stream");
    let mut node = world.node("plant-b");
    let database = application::open(&node.database()).expect("open");
    database
        .execute_batch("CREATE TABLE effects (n INTEGER PRIMARY KEY, durable TEXT, event_id TEXT)")
        .expect("a table");
    set_inboxes(&mut node, &format!("{EVENTS}{ORDERS}"));
    node.start().expect("up");

    // the same ids on both streams: each inbox has an effect of its own. What the node itself publishes is no news to it
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("own", 3).take(10)).expect("committed");
    publish(&world, "events.x", 0..5);
    publish(&world, "orders.x", 0..5);
    await_effects(&node, "events", 5);
    let inbox = eventually("dead letters", s(20), || match node.status() {
        Ok(status) if status["inbox"]["dead"] == 5 => Ok(status["inbox"].clone()),
        Ok(status) => Err(status["inbox"].to_string()),
        Err(e) => Err(e.to_string()),
    });
    let figures: Vec<_> = inbox["durables"]
        .as_array()
        .expect("a list")
        .iter()
        .map(|d| (d["durable"].as_str(), d["connected"].as_bool(), d["processed"].as_i64(), d["dead"].as_i64()))
        .collect();
    let wanted = [(Some("events"), Some(true), Some(5), Some(0)), (Some("orders"), Some(true), Some(0), Some(5))];
    assert_eq!(figures, wanted, "{inbox}");

    // the handler is fixed by a reload; what is tried again has the fixed one
    set_inboxes(&mut node, &format!("{EVENTS}{}", ORDERS.replace(" WHERE json('{') IS NULL", "")));
    let again: Vec<String> = (1..=6).map(|id| id.to_string()).collect();
    let retry: Vec<&str> = ["inbox", "retry"].into_iter().chain(again.iter().map(String::as_str)).collect();
    assert_eq!(node.cli(&retry).expect("it ran").code, Some(1), "the old one still fails");
    node.cli(&["reload", "--wait"]).expect("it ran").ok().expect("accepted");
    let retried = node.cli(&retry).expect("it ran");
    assert_eq!(retried.code, Some(3), "five are done, the sixth does not exist: {retried:?}");
    await_effects(&node, "orders", 5);
    let keys = "SELECT group_concat(event_id, ' ') FROM (SELECT event_id FROM processed_events ORDER BY event_id)";
    let keys = application::query_string(&node.database(), keys).expect("readable");
    assert_eq!(keys, "e-0 e-1 e-2 e-3 e-4 orders/e-0 orders/e-1 orders/e-2 orders/e-3 orders/e-4");

    // the tables change places, the records do not
    node.stop(s(20)).expect("stopped");
    set_inboxes(&mut node, &format!("{}{EVENTS}", ORDERS.replace(" WHERE json('{') IS NULL", "")));
    node.start().expect("up");
    publish(&world, "events.x", 0..7);
    publish(&world, "orders.x", 0..7);
    await_effects(&node, "events", 7);
    await_effects(&node, "orders", 7);
}

#[test]
fn a_table_that_the_application_makes_later_keeps_neither_the_start_nor_the_relay() {
    let world = World::new();
    let mut node = world.node("plant-b");
    set_inboxes(&mut node, EVENTS);
    node.start().expect("up");
    world.application(&node).commit(&EventGenerator::new("own", 3).take(10)).expect("committed");
    await_published(&node, 10, s(30));
    publish(&world, "events.x", 0..5);
    let log = node.log();
    assert!(log.contains("no such table: effects"), "{log}");
    let database = application::open(&node.database()).expect("open");
    database.execute_batch("CREATE TABLE effects (durable TEXT, event_id TEXT)").expect("a table");
    await_effects(&node, "events", 5);
}

const HOLDING: &str = r#"
[[inbox]]
enabled = true
durable = "holding"
own_events = "apply"
on_failed = "hold"
max_deliver = 1
# accepted, without a meaning
on_gap = "wait"
gap_wait = "1h"
[[inbox.handler]]
event_type = "*"
apply = "sql"
sql = "INSERT INTO effects (durable, event_id) SELECT 'holding', :event_id WHERE json(:data) IS NOT NULL"
"#;

#[test]
fn a_dead_event_keeps_its_aggregate_until_it_is_retried_and_a_node_may_hear_itself() {
    let world = World::new();
    let mut node = world.node("plant-b");
    let database = application::open(&node.database()).expect("open");
    database
        .execute_batch(
            "CREATE TABLE effects (n INTEGER PRIMARY KEY, durable TEXT, event_id TEXT);
            CREATE TRIGGER picky BEFORE INSERT ON effects WHEN NEW.event_id = 'v3'
            BEGIN SELECT RAISE(ABORT, 'not this one'); END",
        )
        .expect("a table");
    set_inboxes(&mut node, HOLDING);
    node.start().expect("up");
    world.application(&node).commit(&EventGenerator::new("own", 3).take(10)).expect("committed");
    await_effects(&node, "holding", 10);

    let client = world.client();
    // versions as a producer counts them that was restored from a backup
    for version in [5, 3, 9, 4] {
        let body = format!(
            r#"{{"event_id":"v{version}","event_type":"tank.filled","aggregate_type":"tank","aggregate_id":"t","aggregate_version":{version},"data":{{}}}}"#
        );
        client.publish("events.tank.t.filled", &[], body.as_bytes()).expect("published");
    }
    eventually("the rest waits", s(20), || match node.status().map(|s| s["inbox"].clone()) {
        // the dead one and two behind it
        Ok(inbox) if inbox["dead"] == 1 && inbox["durables"][0]["waiting"] == 3 => Ok(()),
        Ok(inbox) => Err(inbox.to_string()),
        Err(e) => Err(e.to_string()),
    });
    await_effects(&node, "holding", 11);
    database.execute_batch("DROP TRIGGER picky").expect("fixed");
    node.cli(&["inbox", "retry", "1"]).expect("it ran").ok().expect("done");
    await_effects(&node, "holding", 14);
    let order =
        "SELECT group_concat(event_id, ' ') FROM (SELECT event_id FROM effects WHERE event_id LIKE 'v%' ORDER BY n)";
    assert_eq!(application::query_string(&node.database(), order).expect("readable"), "v5 v3 v9 v4");
}

/// `docs/consuming.md`: the producer without a library, and the list of inboxes.
#[test]
fn a_device_with_a_socket_is_a_producer_and_the_list_of_the_page_works() {
    let page =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/consuming.md")).expect("docs/consuming.md");
    let block = |start: &str, word: &str| {
        let blocks = page.split(start).skip(1).filter_map(|rest| rest.split("\n```").next());
        blocks.filter(|code| code.contains(word)).map(str::to_owned).next().expect("a block")
    };
    let world = World::new();
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    world.client().create_stream("ORDERS", &["orders.>"], |_| ()).expect("a stream");
    let port = world.nats.port().to_string();
    let said = std::process::Command::new("python3")
        .args(["-c", &block("```python\n", "import socket"), "127.0.0.1", &port])
        .output()
        .expect("python3 runs");
    let said = String::from_utf8_lossy(&said.stdout).into_owned();
    assert!(said.contains(r#"{"stream":"EVENTS","seq":1}"#), "{said}");
    publish(&world, "orders.x", 0..1);

    let mut node = world.node("plant-b");
    set_inboxes(&mut node, &block("```toml\n", "[[inbox]]").replace("order.*", "*"));
    node.start().expect("up");
    let kept = "SELECT group_concat(durable || ' ' || event_id || ' ' || state, ', ') FROM
        (SELECT * FROM inbox_events ORDER BY durable DESC)";
    eventually("stored events", s(20), || match application::query_string(&node.database(), kept) {
        Ok(text) if text == "outboxd ord-20 stored, orders e-0 stored" => Ok(()),
        Ok(text) => Err(text),
        Err(e) => Err(e.to_string()),
    });
}
