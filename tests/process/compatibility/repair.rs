//! Tests that the daemon restores views, triggers and indexes that the application has dropped.

use outboxd_lab::application;
use outboxd_lab::node::Node;

use super::{DEBEZIUM, EMIT, error};
use crate::support::{World, await_log, await_published, eventually, query_string, run, s};

const SCHEMA: &str = "SELECT group_concat(sql, ';') FROM (SELECT sql FROM sqlite_master ORDER BY name)";
const VIEWS: &str = "SELECT group_concat(sql, ';') FROM sqlite_master WHERE type = 'view'";
const DROP_VIEWS: &str = "DROP VIEW outboxd_emit; DROP VIEW outbox";

/// Creates a node with both views. Returns it with the SQL of its complete schema.
fn node_with_views(world: &World) -> (Node, String) {
    let node = world.node("shop");
    run(&node, "db migrate --compat debezium");
    let schema = query_string(&node, SCHEMA);
    (node, schema)
}

/// Waits for the repair, and checks that both views work.
fn assert_restored(node: &Node, schema: &str) {
    eventually("the complete schema", s(30), || {
        if query_string(node, SCHEMA) == schema { Ok(()) } else { Err(node.log()) }
    });
    let conn = application::open(&node.database()).expect("open database");
    conn.execute_batch(&format!("{EMIT}; {DEBEZIUM}")).expect("insert");
    await_published(node, 2, s(30));
    run(node, "db check");
    assert_eq!(query_string(node, "SELECT group_concat(actor) FROM outboxd_audit WHERE verb = 'restore'"), "outboxd");
}

#[test]
fn triggers_are_restored_on_recreated_views() {
    let world = World::new();
    let (mut node, schema) = node_with_views(&world);
    node.start().expect("start daemon");
    let conn = application::open(&node.database()).expect("open database");
    conn.execute_batch(&format!("BEGIN IMMEDIATE; {DROP_VIEWS}; {}; COMMIT", query_string(&node, VIEWS)))
        .expect("migrate");
    assert_restored(&node, &schema);
}

#[test]
fn non_transactional_migration_can_recreate_views() {
    let world = World::new();
    let (mut node, schema) = node_with_views(&world);
    node.start().expect("start daemon");
    let conn = application::open(&node.database()).expect("open database");
    let views = query_string(&node, VIEWS);
    conn.execute_batch(DROP_VIEWS).expect("drop");
    await_log(&node, "view outboxd_emit", s(20));
    let status = node.status().expect("get status");
    conn.execute_batch(&views).expect("the names are still free");
    assert!(status["troubles"].as_array().expect("JSON array").iter().any(|t| t["about"] == "schema"), "{status}");
    assert_restored(&node, &schema);
}

#[test]
fn objects_missing_at_startup_are_reported_and_restored() {
    let world = World::new();
    let (mut node, schema) = node_with_views(&world);
    let conn = application::open(&node.database()).expect("open database");
    conn.execute_batch(&format!("{DROP_VIEWS}; {}", query_string(&node, VIEWS))).expect("migrate");
    assert_eq!(error(&conn, DEBEZIUM), "cannot modify outbox because it is a view");
    for command in [&["db", "check"][..], &["doctor"]] {
        let output = node.cli(command).expect("run command");
        assert!(output.code == Some(1) && output.stdout.contains("outboxd_debezium_insert is missing"), "{output:?}");
    }
    assert!(run(&node, "db migrate --dry-run").contains("needs repair: the trigger outboxd_emit_id is missing"));
    let status = node.status().expect("get status");
    assert_eq!([&status["troubles"][0]["about"], &status["troubles"][0]["level"]], ["schema", "fail"], "{status}");
    conn.execute_batch("DROP VIEW outbox; DROP TRIGGER outboxd_guard_insert; DROP INDEX idx_outbox_delivery")
        .expect("drop");
    let status = node.cli(&["status"]).expect("run command");
    assert!(status.code == Some(1) && status.stderr.contains("`outboxd db init` restores them"), "{status:?}");
    node.start().expect("start daemon");
    assert_restored(&node, &schema);
}
