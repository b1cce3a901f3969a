//! Tests of change capture: the examples in `docs/capture/inline.md`, replication between nodes, and table rebuilds.

mod backfill;
mod bench;
mod declared;
mod drift;
mod external;
mod options;
mod repair;
mod resets;
mod secrets;

use outboxd_lab::application;
use outboxd_lab::http::HttpClient;
use outboxd_lab::node::Node;
use serde_json::Value;

use super::support::{
    World, await_published, await_status, await_string, count_by_status, eventually, open, query_i64, query_string,
    run, run_args, s,
};

/// Returns the language and text of each code block in a page.
fn code_blocks(page: &str) -> Vec<(String, String)> {
    let parts: Vec<&str> = page.split("```").collect();
    let fenced = parts.iter().skip(1).step_by(2).filter_map(|text| text.split_once('\n'));
    fenced.map(|(language, text)| (language.to_owned(), text.trim_end().to_owned())).collect()
}

/// Runs the commands of a console block and compares their output, ignoring trailing whitespace.
fn run_console_block(node: &Node, text: &str) {
    let trim = |text: &str| text.lines().map(|l| l.trim_end().to_owned()).collect::<Vec<_>>().join("\n");
    for command in text.split("$ outboxd ").skip(1) {
        let (arguments, expected) = command.split_once('\n').unwrap_or((command, ""));
        let arguments: Vec<&str> = arguments.split_whitespace().collect();
        let output = run_args(node, &arguments);
        assert_eq!(trim(&output), trim(expected), "{arguments:?}");
    }
}

/// Returns the `data` of the newest event.
fn last_row(node: &Node) -> Value {
    const SQL: &str = "SELECT json_extract(payload_json, '$.data') FROM outbox_events ORDER BY seq DESC LIMIT 1";
    serde_json::from_str(&query_string(node, SQL)).expect("parse JSON")
}

/// Counts the events whose type matches a LIKE pattern.
fn count_events(node: &Node, pattern: &str) -> i64 {
    let sql = format!("SELECT count(*) FROM outbox_events WHERE event_type LIKE '{pattern}'");
    query_i64(node, &sql)
}

#[test]
fn capture_docs_examples_work() {
    let world = World::new();
    let mut node = world.started_node("shop");
    let application = open(&node);
    for (language, text) in code_blocks(include_str!("../../docs/capture/inline.md")) {
        match language.as_str() {
            "sh" => {
                let (_, sql) = text.trim_end_matches("SQL").split_once("<<'SQL'").expect("a here-document");
                application.execute_batch(sql).unwrap_or_else(|e| panic!("{sql}: {e}"));
            }
            "console" => run_console_block(&node, &text.replace(" --database shop.db", "")),
            other => panic!("unexpected {other} block"),
        }
    }
    await_published(&node, 7, s(20));
    let mut messages = world.client().messages("EVENTS").expect("read stream");
    // Events of different aggregates may be published in any order.
    messages.sort_by_key(|message| message.header("Outboxd-Aggregate-Type").to_owned());
    let subjects: Vec<&str> = messages.iter().map(|m| m.subject.as_str()).collect();
    assert_eq!(
        subjects,
        [
            "events.orders.o1.created",
            "events.orders.o1.updated",
            "events.orders.o1.updated",
            "events.orders.o1.deleted",
            "events.orders.o1.created",
            "events.orders.o1.snapshot",
            "events.payment.1.received"
        ]
    );
    let mut first: Value = serde_json::from_slice(&messages[0].payload).expect("parse JSON");
    // The sample is that of an external capture, whose events are the same.
    let sample =
        code_blocks(include_str!("../../docs/capture.md")).into_iter().find(|(language, _)| language == "json");
    let mut sample: Value = serde_json::from_str(&sample.expect("JSON sample").1).expect("parse JSON");
    for event in [&mut first, &mut sample] {
        let members = event.as_object_mut().expect("JSON object");
        assert_eq!(members.remove("event_id").expect("event id").as_str().map(str::len), Some(36));
        assert_eq!(members.remove("occurred_at").expect("event time").as_str().map(str::len), Some(24));
    }
    assert_eq!(first, sample);
    const AUDITED_ACTIONS: &str = "SELECT group_concat(verb) FROM (SELECT verb FROM outboxd_audit ORDER BY id)";
    let actions = query_string(&node, AUDITED_ACTIONS);
    assert_eq!(actions, "capture add,capture refresh,capture backfill,capture backfill,capture remove");
    // The same commands work without a daemon.
    node.stop(s(20)).expect("stop");
    run(&node, "capture add orders");
    application.execute_batch("UPDATE orders SET total = 1 WHERE id = 'o1'").expect("execute");
    const VERSION: &str = "SELECT max(aggregate_version) FROM outbox_events WHERE aggregate_type = 'orders'";
    assert_eq!(query_i64(&node, VERSION), 7, "versions continue after a capture is added again");
    let rejected = node.cli(&["capture", "add", "outbox_events"]).expect("run command");
    assert!(rejected.code == Some(1) && rejected.stderr.contains("a table of outboxd"), "{rejected:?}");
}

#[test]
fn replicated_changes_are_not_echoed() {
    const TABLE: &str = "CREATE TABLE items (id TEXT PRIMARY KEY, n INTEGER)";
    const APPLY: &str = "INSERT INTO items SELECT json_extract(:data, '$.id'), json_extract(:data, '$.n')
        WHERE :event_type <> 'item.deleted' ON CONFLICT (id) DO UPDATE SET n = excluded.n;
        DELETE FROM items WHERE :event_type = 'item.deleted' AND id = json_extract(:data, '$.id');";
    let world = World::new();
    let mut nodes = ["plant-a", "plant-b"].map(|name| {
        let mut node = world.bare_node(name);
        node.add_handler("item.*", "sql", APPLY).set("inbox.durable", name).write_config().expect("write config");
        node.init(&[]).expect("db init");
        open(&node).execute_batch(TABLE).expect("create table");
        run(&node, "capture add items --type item");
        node.start().expect("start daemon");
        node
    });
    let await_items = |node: &Node, expected: &str| {
        const ITEMS: &str = "SELECT coalesce(group_concat(id || n), '') FROM (SELECT * FROM items ORDER BY id)";
        await_string(node, ITEMS, expected, s(20));
    };
    open(&nodes[0])
        .execute_batch("INSERT INTO items VALUES ('x', 1), ('y', 2); UPDATE items SET n = 3 WHERE id = 'x'")
        .expect("execute");
    await_items(&nodes[1], "x3,y2");
    // A local change to a replicated row is captured and sent back to the first node.
    open(&nodes[1])
        .execute_batch("DELETE FROM items WHERE id = 'y'; REPLACE INTO items VALUES ('x', 9)")
        .expect("execute");
    await_items(&nodes[0], "x9");
    open(&nodes[0]).execute_batch("INSERT INTO items VALUES ('z', 1)").expect("execute");
    await_items(&nodes[1], "x9,z1");
    let total = |node: &Node| query_i64(node, "SELECT count(*) FROM outbox_events");
    assert_eq!((total(&nodes[0]), total(&nodes[1])), (4, 2), "each node has events for its own changes only");
    for node in &mut nodes {
        const APPLY_MARKER: &str = "SELECT count(*) FROM outboxd_meta WHERE key = 'inbox_applies'";
        assert_eq!(query_i64(node, APPLY_MARKER), 0);
        assert!(node.stop(s(20)).expect("stop").success());
    }
}

#[test]
fn capture_survives_table_rebuild() {
    // This is what Alembic's batch mode does, with each statement in its own transaction.
    const STEPS: [&str; 4] = [
        "CREATE TABLE _alembic_tmp_items (id TEXT PRIMARY KEY, n INTEGER, note TEXT)",
        "INSERT INTO _alembic_tmp_items (id, n) SELECT id, n FROM items",
        "DROP TABLE items",
        "ALTER TABLE _alembic_tmp_items RENAME TO items",
    ];
    let world = World::new();
    let mut nodes = ["plant-a", "plant-b"].map(|name| {
        let node = world.node(name);
        open(&node).execute_batch("CREATE TABLE items (id TEXT PRIMARY KEY, n INTEGER)").expect("create table");
        run(&node, "capture add items --type item");
        node
    });
    nodes[0].set("http.listen", "127.0.0.1:0");
    nodes[1].set("capture.restore", false);
    for node in &mut nodes {
        node.start().expect("start daemon");
        repair::await_baseline(&node.database());
        let migration = open(node);
        migration.execute_batch("INSERT INTO items VALUES ('x', 1)").expect("execute");
        STEPS.iter().for_each(|step| migration.execute_batch(step).expect(step));
    }
    let await_activity = |node: &Node, expected: &str| {
        await_status(node, expected, s(20), |status| {
            status["doing"].as_str().is_some_and(|activity| activity.contains(expected))
        })
    };
    crate::support::await_log(&nodes[0], "a capture was updated", s(20));
    await_activity(&nodes[1], "changes to items produce no events: its triggers are gone");
    for node in &nodes {
        open(node).execute_batch("INSERT INTO items VALUES ('y', 2, 'new')").expect("execute");
    }
    await_published(&nodes[0], 2, s(20));
    const NOTE: &str = "SELECT json_extract(payload_json, '$.data.note') FROM outbox_events WHERE aggregate_id = 'y'";
    assert_eq!(query_string(&nodes[0].database(), NOTE), "new");
    assert_eq!(count_by_status(&nodes[1], "published"), 1, "capture.restore is disabled on this node");

    let mut http = HttpClient::connect(&nodes[0].http_address().expect("HTTP address")).expect("connect");
    let mut await_metric = |expected: &str| {
        eventually(expected, s(20), || {
            let metrics = http.send("GET", "/metrics", &[], b"").map_err(|e| e.to_string())?.body;
            let incomplete = metrics.lines().find(|line| line.starts_with("outboxd_capture_incomplete"));
            if incomplete == Some(expected) { Ok(()) } else { Err(format!("{incomplete:?}")) }
        })
    };
    await_metric("outboxd_capture_incomplete 0");
    assert_eq!(count_events(&nodes[0], "item.snapshot"), 0, "the rebuild has changed no row");

    open(&nodes[0]).execute_batch("DROP TABLE items").expect("drop");
    await_activity(&nodes[0], "changes to items produce no events: there is no table items");
    await_metric("outboxd_capture_incomplete 1");
}
