//! Runs the SQL in the README, and the producer and handler on the pages that it links to.

use std::path::Path;

use outboxd_lab::application;
use outboxd_lab::node::Node;

use super::support::{World, await_i64, await_published, eventually, executable, query_string, s};

/// Returns the first code block in `page` that is in `language` and contains all of `needles`.
fn code_block(page: &str, language: &str, needles: &[&str]) -> String {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(page)).expect("read the page");
    let fence = format!("```{language}\n");
    let mut blocks = text.split(&fence).skip(1).filter_map(|rest| rest.split("\n```").next());
    let block = blocks.find(|code| needles.iter().all(|needle| code.contains(needle)));
    block.unwrap_or_else(|| panic!("{page} has no {language} block that contains {needles:?}")).to_owned()
}

#[test]
fn readme_transaction_is_published() {
    let world = World::new();
    let mut node = world.bare_node("plant");
    node.write_config().expect("write the configuration");
    node.init(&["--example"]).expect("db init");
    let shell = code_block("README.md", "sh", &["outboxd_emit"]);
    let (_, transaction) = shell.trim_end_matches("SQL").split_once("<<'SQL'").expect("a here-document");
    let database = application::open(&node.database()).expect("open the database");
    database.execute_batch(transaction).expect("run the transaction");

    node.start().expect("start the daemon");
    let messages = eventually("the event is published", s(20), || {
        world.client().messages("EVENTS").ok().filter(|messages| !messages.is_empty()).ok_or_else(|| node.log())
    });
    assert_eq!(messages[0].subject, "events.asset.pump-7.created");
    assert_eq!(messages[0].header("ce-type"), "asset.created");
}

#[test]
fn documented_insert_is_published_and_applied_by_documented_handler() {
    let world = World::new();
    let mut producer = world.node("plant-a");
    let transaction = code_block("docs/producing.md", "sql", &["outbox_events", "asset-042"]);
    let database = application::open(&producer.database()).expect("open the database");
    database.execute_batch(&transaction).expect("run the transaction");
    producer.start().expect("start the producer");
    await_published(&producer, 1, s(20));
    let messages = world.client().messages("EVENTS").expect("read the stream");
    assert_eq!(messages[0].header("ce-type"), "asset.created");

    let mut consumer = Node::new(&executable(), world.path(), "plant-b", &world.nats.url()).expect("create a node");
    consumer.set("relay.enabled", false);
    let handler = code_block("docs/consuming.md", "toml", &["apply = \"sql\"", "INTO stock"]);
    consumer.write_config_text(&format!("{}\n{handler}\n", consumer.config_text())).expect("write the configuration");
    consumer.init(&[]).expect("db init");
    let database = application::open(&consumer.database()).expect("open the database");
    database
        .execute_batch("CREATE TABLE stock (asset_id TEXT PRIMARY KEY, name TEXT, version INTEGER)")
        .expect("create the table");
    consumer.spawn().expect("start the consumer");
    let query = "SELECT coalesce(max(version), 0) FROM stock WHERE asset_id = 'asset-042'";
    await_i64(&consumer, query, 1..=1, s(20));
    let name = query_string(&consumer, "SELECT name FROM stock");
    assert_eq!(name, "Hydraulic unit A");
}
