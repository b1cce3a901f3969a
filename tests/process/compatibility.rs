//! Tests of how outboxd affects the application that shares its database.
//!
//! They cover the advice of `db init` and `doctor`, and the limits listed in `docs/compatibility.md`.

mod repair;

use std::time::Duration;

use outboxd_lab::application;
use outboxd_lab::node::Node;
use rusqlite::Connection;

use super::support::doctor::DoctorReport;
use super::support::{World, assert_contains, await_published, eventually, execute, run, s};

const EMIT: &str =
    "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('note', '1', 'note.made', '{}')";
const DEBEZIUM: &str =
    "INSERT INTO outbox (id, aggregatetype, aggregateid, type, payload) VALUES ('d1', 'order', '1', 'placed', '{}')";

/// Creates a database with `sql` and runs `db init` on it. Returns the node and the command's output.
fn init(world: &World, name: &str, sql: &str) -> (Node, String) {
    let node = world.bare_node(name);
    Connection::open(node.database()).and_then(|conn| conn.execute_batch(sql)).expect(sql);
    let output = run(&node, "db init");
    (node, output)
}

fn error(conn: &Connection, sql: &str) -> String {
    conn.execute_batch(sql).expect_err(sql).to_string()
}

#[test]
fn init_and_doctor_recommend_framework_settings() {
    let world = World::new();
    for (name, table, setting) in [
        ("django", "django_migrations (app, name)", r#""transaction_mode": "IMMEDIATE""#),
        ("unknown", "orders (id)", "BEGIN IMMEDIATE"),
    ] {
        let (node, output) = init(&world, name, &format!("CREATE TABLE {table}"));
        assert_contains(&output, &[setting, "will be converted to WAL mode", "journal_mode", "docs/compatibility.md"]);
        assert!(!output.contains("UTF-16"), "{output}");
        DoctorReport::run(&node).assert_finding("application settings", "ok", setting, "");
        assert!(run(&node, "explain compatibility").starts_with("Compatibility with the application\n"));
    }
}

#[test]
fn utf16_database_is_reported_and_exchanges_utf8_messages() {
    let world = World::new();
    let (mut node, output) = init(&world, "shop", "PRAGMA encoding = 'UTF-16le'; CREATE TABLE t (a)");
    assert!(output.contains("warning: the database's encoding is UTF-16le"), "{output}");
    DoctorReport::run(&node).assert_finding("encoding", "ok", "UTF-16le", "");
    node.set("inbox.enabled", true).set("inbox.own_events", "apply").add_handler("*", "store", "");
    node.start().expect("start daemon");

    let conn = application::open(&node.database()).expect("open database");
    let insert = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json) VALUES ('e1', 'note', '1', 1, 'note.made', 1, ?1)";
    let payload = r#"{"name":"Zoë 東京"}"#;
    let rejected = conn.execute(insert, [payload.as_bytes()]).expect_err("a UTF-8 blob");
    assert!(rejected.to_string().contains("payload_json must be JSON"), "{rejected}");
    conn.execute(insert, [payload]).expect("insert as text");
    let (stored, cast): (Vec<u8>, String) = eventually("stored by the inbox", s(30), || {
        conn.query_row("SELECT payload, CAST(payload AS TEXT) FROM inbox_events", [], |row| row.try_into())
    });
    assert_eq!(stored, payload.as_bytes());
    assert_ne!(cast, payload);
}

#[test]
fn journal_mode_and_locking_mode_cannot_be_changed_while_the_daemon_has_the_file_open() {
    const STATEMENTS: [&str; 2] =
        ["PRAGMA locking_mode = EXCLUSIVE; CREATE TABLE t (a)", "PRAGMA journal_mode = DELETE"];
    let world = World::new();
    let mut node = world.node("shop");
    let connect = |node: &Node| {
        let conn = Connection::open(node.database()).expect("open database");
        conn.busy_timeout(Duration::from_millis(50)).expect("set busy timeout");
        conn
    };
    // With this setting, the daemon does not close the idle file.
    node.set("database.checkpoint", "off").start().expect("start daemon");
    for sql in STATEMENTS {
        assert_eq!(error(&connect(&node), sql), "database is locked", "{sql}");
    }
    node.stop(s(20)).expect("stop");
    for sql in STATEMENTS {
        connect(&node).execute_batch(sql).expect(sql);
    }
    node.start().expect("the daemon switches back to WAL mode");
    execute(&node, EMIT);
    await_published(&node, 1, s(20));
}

#[test]
fn triggers_count_in_total_changes_and_views_report_no_rows() {
    let world = World::new();
    let (node, _) = init(&world, "shop", "CREATE TABLE orders (id INTEGER PRIMARY KEY)");
    run(&node, "capture add orders");
    run(&node, "db migrate --compat debezium");
    let conn = application::open(&node.database()).expect("open database");
    assert_eq!(conn.execute("INSERT INTO orders VALUES (7)", []), Ok(1));
    assert_eq!(conn.last_insert_rowid(), 7);
    assert!(conn.total_changes() > 1);
    assert_eq!([conn.execute(EMIT, []), conn.execute(DEBEZIUM, [])], [Ok(0), Ok(0)]);
    assert_eq!(application::count_by_status(&node.database(), "pending").expect("query"), 3);
}

#[test]
fn documented_statements_fail_on_captured_table() {
    const TABLE: &str =
        "CREATE TABLE t (id INTEGER PRIMARY KEY, code TEXT, note TEXT); CREATE UNIQUE INDEX i ON t (code)";
    let world = World::new();
    for (name, sql, message) in [
        ("key", "DROP INDEX i; ALTER TABLE t DROP COLUMN code", "after drop column"),
        ("null", "INSERT INTO t (code) VALUES (NULL)", "NULL"),
        ("column", "ALTER TABLE t RENAME COLUMN note TO old; ALTER TABLE t DROP COLUMN old", "after drop column"),
        (
            "table",
            "PRAGMA legacy_alter_table = ON; ALTER TABLE t RENAME TO u; INSERT INTO u (code) VALUES ('a')",
            "no such table",
        ),
    ] {
        let (node, _) = init(&world, name, TABLE);
        run(&node, "capture add t --key code");
        let error = error(&application::open(&node.database()).expect("open database"), sql);
        assert!(error.contains(message), "{sql}: {error}");
    }
}

#[test]
fn trigger_referencing_dropped_view_blocks_alter_table() {
    const RENAME: &str = "ALTER TABLE other RENAME COLUMN a TO b";
    let world = World::new();
    let (node, _) = init(&world, "shop", "CREATE TABLE notes (id); CREATE TABLE other (a)");
    let conn = application::open(&node.database()).expect("open database");
    conn.execute_batch(&format!(
        "CREATE TRIGGER note_event AFTER INSERT ON notes BEGIN {EMIT}; END; DROP VIEW outboxd_emit"
    ))
    .expect("create trigger");
    assert_eq!(error(&conn, RENAME), "error in trigger note_event: no such table: main.outboxd_emit");
    run(&node, "db init");
    conn.execute_batch(RENAME).expect("the view is back");
}
