//! What the README tells a stranger to type works as it stands there.

use outboxd_lab::application;
use outboxd_lab::node::Node;

use super::support::{World, await_published, eventually, executable, s};

/// The first block of a language that contains a word.
fn block(language: &str, word: &str) -> String {
    let readme = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/README.md")).expect("README.md");
    let found = readme.split(&format!("```{language}\n")).skip(1).find_map(|rest| {
        let code = rest.split("\n```").next().unwrap_or("");
        code.contains(word).then(|| code.to_owned())
    });
    found.unwrap_or_else(|| panic!("the README has no {language} block with {word:?}"))
}

#[test]
fn the_sql_of_the_readme_writes_an_event_and_applies_it() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let sql = block("sql", "outbox_events");
    application::open(&node.database()).expect("open").execute_batch(&sql).expect("the transaction");
    node.start().expect("up");
    await_published(&node, 1, s(20));
    let messages = world.client().messages("EVENTS").expect("read");
    assert_eq!(messages[0].header("ce-type"), "asset.created");

    let mut second = Node::new(&executable(), world.path(), "plant-b", &world.nats.url()).expect("a node");
    second.set("relay.enabled", false);
    second
        .write_config_text(&format!("{}\n{}\n", second.config_text(), block("toml", "apply = \"sql\"")))
        .expect("written");
    second.init(&[]).expect("db init");
    let stock = "CREATE TABLE stock (asset_id TEXT PRIMARY KEY, name TEXT, version INTEGER)";
    application::open(&second.database()).expect("open").execute_batch(stock).expect("a table");
    second.spawn().expect("started");
    eventually("applied", s(20), || {
        let version = "SELECT coalesce(max(version), 0) FROM stock WHERE asset_id = 'asset-042'";
        match application::query_i64(&second.database(), version) {
            Ok(1) => Ok(()),
            Ok(n) => Err(format!("version {n}; {}", second.log())),
            Err(e) => Err(e.to_string()),
        }
    });
    let name = application::query_string(&second.database(), "SELECT name FROM stock").expect("readable");
    assert_eq!(name, "Hydraulic unit A");
}
