//! Declared captures in the database that has the outbox, and the keys and tables that `capture add` chooses.

use std::path::Path;

use outboxd_lab::node::Node;
use outboxd_lab::tenants::{FLAT, Tenants};
use rusqlite::Connection;
use serde_json::json;

use super::{World, eventually, last_row, s};
use crate::support::{
    assert_contains, await_outbox, await_status, open, query_i64, query_string, run, run_expecting, run_json,
};

pub(super) fn execute(file: &Path, sql: &str) {
    let conn = Connection::open(file).expect("open database");
    conn.busy_timeout(s(60)).and_then(|()| conn.execute_batch(sql)).expect(sql);
}

/// Waits until the stream has exactly these subjects, in any order.
fn await_subjects(world: &World, node: &Node, expected: &[&str]) {
    eventually("the events", s(60), || {
        let messages = world.client().messages("EVENTS").unwrap_or_default();
        let mut subjects = Vec::from_iter(messages.into_iter().map(|message| message.subject));
        subjects.sort();
        if subjects == expected { Ok(()) } else { Err(format!("{subjects:?}\n{}", node.log())) }
    });
}

pub(super) fn await_captured(node: &Node, expected: &[&str]) {
    eventually("the captures", s(60), || {
        let listed = run_json(node, "capture list");
        let tables = Vec::from_iter(listed.as_array().into_iter().flatten().map(|capture| &capture["table"]));
        if tables == expected.iter().collect::<Vec<_>>() { Ok(()) } else { Err(listed) }
    });
}

#[test]
fn daemon_applies_declarations_and_leaves_other_captures_alone() {
    let world = World::new();
    let mut node = world.bare_node("shop");
    node.init(&[]).expect("db init");
    let file = node.database();
    for table in ["orders", "manual", "sessions", "_litestream_seq"] {
        execute(&file, &format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY); INSERT INTO {table} VALUES (1)"));
    }
    run(&node, "capture add manual");
    node.set("capture.tables", vec!["*"]).set("capture.skip_tables", vec!["sess*"]).start().expect("start daemon");
    execute(&file, "INSERT INTO orders VALUES (2)");
    // In one transaction, the row is certain to be older than the capture.
    execute(
        &file,
        "BEGIN IMMEDIATE; CREATE TABLE later (id INTEGER PRIMARY KEY, api_token TEXT);
        INSERT INTO later VALUES (1, 'secret'); COMMIT",
    );
    await_subjects(&world, &node, &["events.later.1.snapshot", "events.orders.2.created"]);
    assert_eq!(last_row(&node), json!({"id": 1}));
    await_captured(&node, &["later", "manual", "orders"]);

    assert!(run(&node, "capture remove later --dry-run").contains("the daemon captures it again"));
    node.set("capture.tables", vec!["later"]).write_config().expect("write config");
    run(&node, "reload");
    await_captured(&node, &["later", "manual"]);
    const TRIGGERS: &str = "SELECT count(*) FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'orders'";
    assert_eq!(query_i64(&file, TRIGGERS), 0);
}

#[test]
fn table_that_is_declared_again_is_compared() {
    for is_external in [false, true] {
        let world = World::new();
        let mut node = world.bare_node("shop");
        node.init(&[]).expect("db init");
        let file = if is_external { node.dir().join("shop.db") } else { node.database() };
        execute(&file, "CREATE TABLE orders (id INTEGER PRIMARY KEY); CREATE TABLE users (id INTEGER PRIMARY KEY)");
        if is_external {
            node.set("capture.database", "shop.db");
        }
        node.set("capture.tables", vec!["orders", "users"]).start().expect("start daemon");
        await_captured(&node, &["orders", "users"]);
        if !is_external {
            super::repair::await_baseline(&file);
        }
        let mut declare = |tables: &[&str]| {
            node.set("capture.tables", tables.to_vec()).write_config().expect("write config");
            run(&node, "reload");
            await_captured(&node, tables);
            node.status().expect("a status")
        };
        assert!(!declare(&["users"]).to_string().contains("backfill --missed"));
        execute(&file, "INSERT INTO orders VALUES (1)");
        declare(&["orders", "users"]);
        await_subjects(
            &world,
            &node,
            &[if is_external { "events.orders.1.created" } else { "events.orders.1.snapshot" }],
        );
        await_status(&node, "no report", s(60), |status| !status.to_string().contains("backfill --missed"));
    }
}

#[test]
fn table_of_a_pattern_may_be_dropped_and_keeps_its_exclusions_when_renamed() {
    let world = World::new();
    let mut node = world.bare_node("shop");
    node.init(&[]).expect("db init");
    let file = node.database();
    execute(&file, "CREATE TABLE users (id INTEGER PRIMARY KEY, phone); CREATE TABLE tmp (id INTEGER PRIMARY KEY)");
    let config = "database.path = 'app.db'\nhttp.listen = ''\nnats.urls = ['URL']\n\
        capture.tables = ['*']\n[[capture.table]]\nname = 'users'\nexclude = ['phone']";
    std::fs::write(node.config(), config.replace("URL", &world.nats.url())).expect("write config");
    node.spawn().and_then(|()| node.wait_until_ready()).expect("start daemon");
    await_captured(&node, &["tmp", "users"]);
    execute(&file, "DROP TABLE tmp; ALTER TABLE users RENAME TO members");
    await_captured(&node, &["members", "tmp"]);
    execute(&file, "INSERT INTO members VALUES (1, 'private')");
    await_subjects(&world, &node, &["events.users.1.created"]);
    assert_eq!(last_row(&node), json!({"id": 1}));
    let status = await_status(&node, "the old name", s(60), |status| status.to_string().contains("no such table"));
    assert!(
        !status["problems"].to_string().contains("tmp") && !node.log().contains("ERROR"),
        "{status}\n{}",
        node.log()
    );
}

#[test]
fn new_tenant_file_is_initialized_only_if_it_has_a_declared_table() {
    let world = World::new();
    let mut node = world.bare_node("saas");
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure tenants");
    node.set("capture.tables", vec!["orders"]).start().expect("start daemon");
    execute(&tenants.path("other"), "CREATE TABLE cache (id INTEGER PRIMARY KEY)");
    let untouched = std::fs::read(tenants.path("other")).expect("read file");
    execute(
        &tenants.path("acme"),
        "BEGIN IMMEDIATE; CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (1); COMMIT",
    );
    await_subjects(&world, &node, &["events.acme.orders.1.snapshot"]);
    execute(&tenants.path("acme"), "DELETE FROM orders");
    await_subjects(&world, &node, &["events.acme.orders.1.deleted", "events.acme.orders.1.snapshot"]);
    assert!(std::fs::read(tenants.path("other")).expect("read file") == untouched);
}

#[test]
fn tenant_with_a_declared_table_is_not_uninstalled_beside_the_daemon() {
    let world = World::new();
    let mut node = world.bare_node("saas");
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure tenants");
    let file = tenants.path("acme");
    execute(&file, "CREATE TABLE orders (id INTEGER PRIMARY KEY); INSERT INTO orders VALUES (1)");
    node.set("capture.tables", vec!["orders"]).start().expect("start daemon");
    await_outbox(&file, "published", 1..=1, s(60));
    let refusal = run_expecting(&node, "db uninstall --tenant acme --yes", 1);
    assert_contains(&refusal, &["the table orders is declared", "stop the daemon"]);
    node.stop(s(60)).expect("stop daemon");
    run(&node, "db uninstall --tenant acme --yes");
    assert_eq!(query_i64(&file, "SELECT count(*) FROM sqlite_master WHERE name <> 'sqlite_sequence'"), 1);
}

#[test]
fn unique_constraint_is_a_key_only_for_a_table_that_is_named() {
    let world = World::new();
    let node = world.bare_node("shop");
    node.init(&[]).expect("db init");
    let conn = open(&node);
    conn.execute_batch(
        "CREATE TABLE members (room TEXT NOT NULL, user TEXT NOT NULL, UNIQUE (room, user));
        CREATE TABLE _litestream_seq (id INTEGER PRIMARY KEY, seq INTEGER);
        CREATE TABLE orders (id INTEGER PRIMARY KEY)",
    )
    .expect("create tables");
    let output = node.cli(&["capture", "add", "--all"]).expect("run command");
    let text = output.stdout + &output.stderr;
    assert!(text.contains("members --key room,user") && !text.contains("litestream"), "{text}");
    await_captured(&node, &["orders"]);
    run(&node, "capture add members");
    conn.execute_batch("INSERT INTO members VALUES ('a', 'b')").expect("insert");
    let id = query_string(&node, "SELECT aggregate_id FROM outbox_events");
    assert_eq!(id, "a/b");
}
