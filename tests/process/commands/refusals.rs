//! A command that is refused leaves the bytes of the database and the listing of its directory as they were.

use std::collections::BTreeMap;
use std::path::PathBuf;

use rusqlite::Connection;

use super::*;
use crate::support::{await_log, run, try_run};

const JOURNAL_MODES: [&str; 2] = ["DELETE", "WAL"];
const ORDERS: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT)";
const INCOMPATIBLE: &str = "CREATE TABLE processed_events (id)";

/// Each schema that `db init --example` refuses, with a part of the message.
const REFUSED_SCHEMAS: [(&str, &str); 7] = [
    (INCOMPATIBLE, "incompatible table processed_events"),
    ("CREATE TABLE outbox_events (id)", "lacks the columns"),
    (
        "CREATE TABLE outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json, status, attempt_count, available_at, created_at, published_at, last_error)",
        "db migrate",
    ),
    ("CREATE TABLE inbox_events (id)", "inbox_events"),
    ("CREATE TABLE t (id); CREATE INDEX idx_outbox_delivery ON t (id)", "idx_outbox_delivery"),
    ("CREATE TABLE outboxd_meta (key PRIMARY KEY, value); CREATE TABLE processed_events (id)", "incompatible"),
    ("CREATE TABLE assets (id)", "incompatible table assets"),
];

fn shop(site: &Site, name: &str) -> (Node, Receiver) {
    let mut node = site.bare_node(name);
    let receiver = site.webhook(&mut node, "hook");
    node.write_config().expect("written");
    (node, receiver)
}

fn prepare(database: &Path, journal_mode: &str, sql: &str) {
    let conn = Connection::open(database).expect("open");
    conn.execute_batch(&format!("PRAGMA journal_mode = {journal_mode}; {sql}")).expect(sql);
}

/// Returns the contents of each file in a directory. A subdirectory counts as empty.
fn files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = directory.read_dir().expect("list").map(|entry| entry.expect("an entry").path());
    paths.map(|path| (path.clone(), std::fs::read(path).unwrap_or_default())).collect()
}

#[track_caller]
fn assert_unchanged(directory: &Path, what: &str, action: impl FnOnce()) {
    let before = files(directory);
    action();
    let after = files(directory);
    assert_eq!(Vec::from_iter(after.keys()), Vec::from_iter(before.keys()), "{what}");
    assert!(after == before, "{what} has changed a file");
}

/// Returns the standard output.
#[track_caller]
fn assert_refused(node: &Node, command: &str, reason: &str) -> String {
    let mut stdout = String::new();
    assert_unchanged(node.dir(), &format!("{command} ({reason})"), || {
        let output = try_run(node, command);
        assert!(output.code != Some(0) && output.stderr.contains(reason), "{command}: {output:?}");
        stdout = output.stdout;
    });
    stdout
}

#[test]
fn refused_init_changes_nothing_and_announces_no_conversion() {
    for journal_mode in JOURNAL_MODES {
        for (schema, reason) in REFUSED_SCHEMAS {
            let site = Site::new();
            let (node, _receiver) = shop(&site, "shop");
            prepare(&node.database(), journal_mode, schema);
            assert_eq!(assert_refused(&node, "db init --example", reason), "");
            assert_unchanged(node.dir(), schema, || {
                outboxd_setup::init(&node.database(), "", true).expect_err(schema);
            });
        }
    }
}

#[test]
fn refused_dev_changes_nothing() {
    let site = Site::new();
    let (node, _receiver) = shop(&site, "shop");
    prepare(&node.database(), "DELETE", INCOMPATIBLE);
    assert_eq!(assert_refused(&node, "dev", "incompatible table processed_events"), "");
}

#[test]
fn commands_and_the_daemon_do_not_change_a_file_that_they_cannot_use() {
    const NEWER: &str = "UPDATE outboxd_meta SET value = 99 WHERE key = 'schema_version'";
    for journal_mode in JOURNAL_MODES {
        let site = Site::new();
        let (node, _receiver) = shop(&site, "shop");
        let commands = [
            "run",
            "db migrate",
            "capture add orders",
            "db prune",
            "db uninstall --yes",
            "pause",
            "maintenance -- true",
        ];
        prepare(&node.database(), journal_mode, ORDERS);
        commands.iter().for_each(|command| _ = assert_refused(&node, command, "db init"));
        run(&node, "db init");
        prepare(&node.database(), journal_mode, NEWER);
        commands.iter().for_each(|command| _ = assert_refused(&node, command, "99"));
    }
}

/// A backup is in rollback-journal mode, and so is a database that has got the tables from a migration.
#[test]
fn refused_command_and_dry_run_do_not_convert_an_outbox() {
    let site = Site::new();
    let (node, _receiver) = shop(&site, "shop");
    run(&node, "db init");
    emit(&node.database(), "o1", "order.paid");
    prepare(&node.database(), "DELETE", &format!("{ORDERS}; INSERT INTO orders VALUES (1, 'paid')"));
    assert_refused(&node, "capture add missing", "missing");
    assert_refused(&node, "db uninstall --yes", "nothing was removed");
    assert_unchanged(node.dir(), "a dry run", || _ = run(&node, "db uninstall"));
    assert_eq!(try_run_json(&node, "capture add orders --backfill")[0]["backfill"]["rows"], 1);
}

#[test]
fn refused_copy_init_changes_nothing() {
    let site = Site::new();
    let (source, _receiver) = shop(&site, "shop");
    prepare(&source.database(), "WAL", ORDERS);
    run(&source, "db init");
    run(&source, "capture add orders");
    for journal_mode in JOURNAL_MODES {
        let (office, _receiver) = shop(&site, journal_mode);
        let command = format!("copy init {}", source.database().display());
        assert_refused(&office, &format!("{command} --table missing"), "missing");
        prepare(&office.database(), journal_mode, ORDERS);
        assert_refused(&office, &format!("{command} --table missing"), "missing");
        assert_refused(&office, &format!("{command} --source-column shop"), "has no column shop");
    }
}

#[test]
fn tenant_that_the_daemon_cannot_initialize_is_not_changed() {
    let site = Site::new();
    let (mut node, _receiver) = shop(&site, "fleet");
    let tenants = node.dir().join("tenants");
    std::fs::create_dir(&tenants).expect("created");
    node.unset("source").set("database.path", "tenants/{tenant}.db").set("capture.tables", vec!["orders"]);
    prepare(&tenants.join("acme.db"), "DELETE", &format!("{ORDERS}; {INCOMPATIBLE}"));
    assert_unchanged(&tenants, "the daemon", || {
        node.start().expect("daemon starts");
        await_log(&node, "incompatible table processed_events", TIMEOUT);
        node.stop(TIMEOUT).expect("stopped");
    });
}

#[test]
fn concurrent_inits_all_succeed() {
    for _ in 0..10 {
        let site = Site::new();
        let database = site.path().join("app.db");
        prepare(&database, "DELETE", ORDERS);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| outboxd::init(&database).expect("initialized"));
            }
        });
    }
}
