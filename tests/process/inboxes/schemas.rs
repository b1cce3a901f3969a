//! Tests of SQL handlers on schemas that use full-text indexes, math functions and application-defined extensions.

use outboxd_lab::application;
use outboxd_lab::node::Node;

use super::publish;
use crate::support::{World, await_published, eventually, execute, query_string, run_args, s};

/// Creates a node with the given schema and one SQL handler, without starting it.
fn consumer(world: &World, schema: &str, sql: &str) -> Node {
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("create stream");
    let mut node = world.node("hub");
    execute(&node, schema);
    node.add_handler("thing.*", "sql", sql).set("inbox.max_deliver", 1);
    node
}

fn await_text(node: &Node, query: &str, expected: &str) {
    eventually(query, s(20), || match application::query_string(&node.database(), query) {
        Ok(found) if found.contains(expected) => Ok(()),
        other => Err(format!("{other:?}; {}", node.log())),
    });
}

#[test]
fn handler_writes_to_virtual_tables_directly_and_through_triggers() {
    let world = World::new();
    let mut node = consumer(
        &world,
        "CREATE VIRTUAL TABLE direct4 USING fts4 (body);
         CREATE VIRTUAL TABLE direct5 USING fts5 (body);
         CREATE VIRTUAL TABLE places USING rtree (id, x, y);
         CREATE TABLE docs (id INTEGER PRIMARY KEY, body, size);
         CREATE VIRTUAL TABLE docs4 USING fts4 (body, content=docs);
         CREATE VIRTUAL TABLE docs5 USING fts5 (body, content=docs, content_rowid=id);
         CREATE TRIGGER indexed AFTER INSERT ON docs BEGIN
             INSERT INTO docs4 (docid, body) VALUES (NEW.id, NEW.body);
             INSERT INTO docs5 (rowid, body) VALUES (NEW.id, NEW.body);
         END",
        "INSERT INTO direct4 VALUES ('hello ' || :event_id);
         INSERT INTO direct5 VALUES ('hello ' || :event_id);
         INSERT INTO places VALUES (NULL, 1, 2);
         INSERT INTO docs (body, size) VALUES ('hello', floor(sqrt(17)))",
    );
    node.start().expect("start daemon");
    publish(&world, "events.thing", 0..3);
    const FOUND: &str =
        "SELECT (SELECT count(*) FROM direct4 WHERE body MATCH 'hello') || (SELECT count(*) FROM direct5('hello'))
        || (SELECT count(*) FROM docs4 WHERE body MATCH 'hello') || (SELECT count(*) FROM docs5('hello'))
        || (SELECT count(*) FROM places) || ' ' || (SELECT sum(size) FROM docs)";
    await_text(&node, FOUND, "33333 12.0");
    assert!(node.cli(&["db", "check"]).expect("run command").stdout.ends_with("0 warn, 0 fail\n"));
}

#[test]
fn handler_emits_events_directly_and_through_inbound_capture() {
    let world = World::new();
    let mut node = consumer(
        &world,
        "CREATE TABLE loud (id TEXT PRIMARY KEY); CREATE TABLE quiet (id TEXT PRIMARY KEY)",
        "INSERT INTO loud VALUES (:event_id); INSERT INTO quiet VALUES (:event_id);
         INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('invoice', 7, 'invoice.made', :data)",
    );
    for arguments in [&["capture", "add", "loud", "--inbound"][..], &["capture", "add", "quiet"]] {
        run_args(&node, arguments);
    }
    node.start().expect("start daemon");
    publish(&world, "events.thing", 0..2);
    await_published(&node, 4, s(20));
    const EVENTS: &str =
        "SELECT group_concat(aggregate_type || aggregate_version, ' ' ORDER BY seq) FROM outbox_events";
    assert_eq!(query_string(&node, EVENTS), "loud1 invoice1 loud1 invoice2");
}

#[test]
fn events_wait_while_table_needs_application_extension() {
    for (table, built_in, custom, reason) in [
        ("TABLE t (a TEXT COLLATE NOCASE UNIQUE)", "NOCASE", "unicase", "no such collation sequence: unicase"),
        ("TABLE t (a TEXT CHECK (unicode(a)))", "unicode", "is_valid", "unknown function: is_valid()"),
        ("VIRTUAL TABLE t USING fts5 (a, tokenize=porter)", "porter", "jieba", "no such tokenizer: jieba"),
    ] {
        let rename = |from: &str, to: &str| {
            format!(
                "PRAGMA writable_schema = ON; UPDATE sqlite_schema SET sql = replace(sql, '{from}', '{to}') WHERE name = 't'"
            )
        };
        let world = World::new();
        let schema = format!("CREATE {table}; {}", rename(built_in, custom));
        let mut node = consumer(&world, &schema, "INSERT INTO t VALUES (:event_id)");
        node.start().expect("start daemon");
        publish(&world, "events.thing", 0..1);
        await_text(&node, "SELECT reason FROM outboxd_inbox_waiting", &format!("{reason}; outboxd lacks"));

        let migration = format!("{}; CREATE TABLE migrated (a)", rename(custom, built_in));
        execute(&node, &migration);
        await_text(&node, "SELECT a FROM t", "e-0");
    }
}
