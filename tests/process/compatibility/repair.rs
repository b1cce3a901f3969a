//! The daemon restores views, triggers and indexes that the application has dropped.

use outboxd_lab::application;
use outboxd_lab::node::Node;

use super::{DEBEZIUM, EMIT, error, run};
use crate::support::{World, await_published, eventually, s};

const SCHEMA: &str = "SELECT group_concat(sql, ';') FROM (SELECT sql FROM sqlite_master ORDER BY name)";
const VIEWS: &str = "SELECT group_concat(sql, ';') FROM sqlite_master WHERE type = 'view'";
const DROP_VIEWS: &str = "DROP VIEW outboxd_emit; DROP VIEW outbox";

/// A node with both views, and its complete schema.
fn shop(world: &World) -> (Node, String) {
    let node = world.node("shop");
    run(&node, "db migrate --compat debezium");
    let schema = query(&node, SCHEMA);
    (node, schema)
}

fn query(node: &Node, sql: &str) -> String {
    application::query_string(&node.database(), sql).expect(sql)
}

/// Waits for the repair, and checks that both views work.
fn assert_restored(node: &Node, schema: &str) {
    eventually("the complete schema", s(30), || if query(node, SCHEMA) == schema { Ok(()) } else { Err(node.log()) });
    let conn = application::open(&node.database()).expect("open");
    conn.execute_batch(&format!("{EMIT}; {DEBEZIUM}")).expect("inserted");
    await_published(node, 2, s(30));
    run(node, "db check");
    assert_eq!(query(node, "SELECT group_concat(actor) FROM outboxd_audit WHERE verb = 'restore'"), "outboxd");
}

#[test]
fn recreated_views_get_their_triggers_back() {
    let world = World::new();
    let (mut node, schema) = shop(&world);
    node.start().expect("up");
    let conn = application::open(&node.database()).expect("open");
    conn.execute_batch(&format!("BEGIN IMMEDIATE; {DROP_VIEWS}; {}; COMMIT", query(&node, VIEWS))).expect("migrated");
    assert_restored(&node, &schema);
}

#[test]
fn a_migration_without_a_transaction_can_recreate_the_views_itself() {
    let world = World::new();
    let (mut node, schema) = shop(&world);
    node.start().expect("up");
    let (conn, views) = (application::open(&node.database()).expect("open"), query(&node, VIEWS));
    conn.execute_batch(DROP_VIEWS).expect("dropped");
    eventually("the daemon notices", s(20), || match node.log() {
        log if log.contains("view outboxd_emit") => Ok(()),
        log => Err(log),
    });
    let status = node.status().expect("status");
    conn.execute_batch(&views).expect("the names are still free");
    assert!(status["troubles"].as_array().expect("a list").iter().any(|t| t["about"] == "schema"), "{status}");
    assert_restored(&node, &schema);
}

#[test]
fn objects_that_are_missing_at_the_start_are_reported_and_restored() {
    let world = World::new();
    let (mut node, schema) = shop(&world);
    let conn = application::open(&node.database()).expect("open");
    conn.execute_batch(&format!("{DROP_VIEWS}; {}", query(&node, VIEWS))).expect("migrated");
    assert_eq!(error(&conn, DEBEZIUM), "cannot modify outbox because it is a view");
    for command in [&["db", "check"][..], &["doctor"]] {
        let answer = node.cli(command).expect("it ran");
        assert!(answer.code == Some(1) && answer.stdout.contains("outboxd_debezium_insert is missing"), "{answer:?}");
    }
    assert!(run(&node, "db migrate --dry-run").contains("needs repair: the trigger outboxd_emit_id is missing"));
    let status = node.status().expect("status");
    assert_eq!([&status["troubles"][0]["about"], &status["troubles"][0]["level"]], ["schema", "fail"], "{status}");
    conn.execute_batch("DROP VIEW outbox; DROP TRIGGER outboxd_guard_insert; DROP INDEX idx_outbox_delivery")
        .expect("dropped");
    let status = node.cli(&["status"]).expect("it ran");
    assert!(status.code == Some(1) && status.stderr.contains("`outboxd db init` restores them"), "{status:?}");
    node.start().expect("up");
    assert_restored(&node, &schema);
}
