//! Tests of the options and warnings of `capture add`.

use serde_json::{Value, json};

use super::{World, count_events, last_row, s};
use crate::support::{open, run, run_json};

const SCHEMA: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT, town TEXT, password_hash TEXT);
    CREATE TABLE orders (id TEXT PRIMARY KEY, total REAL);
    CREATE TABLE log (line TEXT);
    CREATE VIEW large AS SELECT * FROM orders WHERE total > 100;
    CREATE VIRTUAL TABLE search USING fts5(body);";

#[test]
fn add_all_reports_skipped_tables() {
    let world = World::new();
    for with_daemon in [false, true] {
        let mut node = world.bare_node(if with_daemon { "running" } else { "stopped" });
        node.write_config().expect("write config");
        node.init(&[]).expect("db init");
        assert_eq!(run(&node, "capture add --all"), "the database has no application tables\n");
        let application = open(&node);
        application.execute_batch(SCHEMA).expect("create schema");
        if with_daemon {
            node.start().expect("start daemon");
        }
        let script = run(&node, "capture add --all --dry-run");
        assert!(script.ends_with("\n-- 4 tables: 2 would be captured, 2 would be skipped\n"), "{script}");
        assert_eq!(run_json(&node, "capture list"), json!([]));
        application.execute_batch(&format!("BEGIN; {script} ROLLBACK")).expect("the output is valid SQL");

        run(&node, "capture add orders --type order");
        let output = node.cli(&["capture", "add", "--all"]).expect("run command");
        let lines: Vec<&str> = output.stdout.lines().collect();
        assert_eq!((output.code, lines.len()), (Some(0), 4), "{output:?}");
        assert!(lines[0].starts_with("log: skipped; log has no primary key"), "{output:?}");
        assert!(lines[1].starts_with("search: skipped; search is a virtual table"), "{output:?}");
        assert!(lines[2].starts_with("users: captured; withheld as possible secrets: password_hash;"), "{output:?}");
        assert_eq!(lines[3], "4 tables: 1 captured, 1 unchanged, 2 skipped");

        let again = run_json(&node, "capture add --all --skip-unchanged --refresh");
        let states: Vec<&Value> = again.as_array().expect("JSON array").iter().map(|table| &table["state"]).collect();
        assert_eq!(states, ["skipped", "refreshed", "skipped", "refreshed"]);
        application.execute_batch("INSERT INTO orders VALUES ('o1', 1); UPDATE orders SET total = 1").expect("execute");
        assert_eq!((count_events(&node, "order.created"), count_events(&node, "order.updated")), (1, 0));
        for invalid in [&["--all", "users"][..], &["--all", "--exclude", "name"], &["--all", "--type", "t"], &[]] {
            assert_eq!(
                node.cli(&[&["capture", "add"], invalid].concat()).expect("run command").code,
                Some(2),
                "{invalid:?}"
            );
        }
        if with_daemon {
            assert!(node.stop(s(20)).expect("stop").success());
        }
    }
}

#[test]
fn options_can_be_set_listed_and_cleared() {
    let world = World::new();
    let node = world.node("shop");
    let application = open(&node);
    application.execute_batch(SCHEMA).expect("create schema");
    application.execute_batch("INSERT INTO users VALUES (1, 'owl', 'Ulm', 'x')").expect("insert");
    let updated = |sql: &str| {
        application.execute_batch(sql).expect(sql);
        last_row(&node)
    };
    let options = || {
        let listed = &run_json(&node, "capture list")[0];
        json!(["columns", "follow", "skip_unchanged", "by_name", "withheld"].map(|field| listed[field].clone()))
    };

    run(&node, "capture add users --columns name --no-follow --skip-unchanged --by-name");
    assert_eq!(options(), json!([["id", "name"], false, true, true, []]));
    let listed = run(&node, "capture list");
    assert!(listed.contains("  --columns id,name --no-follow --skip-unchanged --by-name  ok\n"), "{listed}");
    assert_eq!(updated("UPDATE users SET name = 'fox'"), json!({"id": 1, "name": "fox"}));
    updated("UPDATE users SET town = 'Graz'");
    assert_eq!(count_events(&node, "%"), 1, "no published column has changed");

    run(&node, "capture add users --include town");
    assert_eq!(options(), json!([["id", "name", "town"], false, true, true, []]), "the other options are unchanged");
    assert_eq!(updated("UPDATE users SET town = 'Bern'"), json!({"id": 1, "name": "fox", "town": "Bern"}));

    // When two flags conflict, the last one wins.
    run(&node, "capture add users --refresh --all-columns --no-follow --follow --no-skip-unchanged --no-by-name");
    assert_eq!(options(), json!([[], true, false, false, ["password_hash"]]));
    run(&node, "capture add users --include password_hash");
    assert_eq!(updated("UPDATE users SET id = id")["password_hash"], "x");
}

#[test]
fn likely_secrets_and_large_values_cause_warnings() {
    let world = World::new();
    let node = world.node("shop");
    let tables = "CREATE TABLE users (id INTEGER PRIMARY KEY, password_hash TEXT, photo BLOB);
        INSERT INTO users VALUES (1, 'x', zeroblob(600000));
        CREATE TABLE sessions (session_key TEXT PRIMARY KEY)";
    open(&node).execute_batch(tables).expect("create schema");
    let warnings = |table: &str| node.cli(&["capture", "add", table]).expect("run command").stderr;
    let users = warnings("users");
    assert!(users.contains("--exclude photo"), "{users}");
    assert!(warnings("sessions").contains("add --include session_key to publish it"));
    let sessions = node.cli(&["capture", "add", "sessions", "--key", "session_key"]).expect("run command").stderr;
    assert!(sessions.contains("session_key") && sessions.contains("subjects"), "{sessions}");

    let doctor = || {
        let findings: Value =
            serde_json::from_str(&node.cli(&["doctor", "--json"]).expect("run command").stdout).expect("parse JSON");
        let findings =
            findings.as_array().expect("JSON array").iter().filter(|found| found["check"] == "captured columns");
        findings.map(Value::to_string).collect::<Vec<_>>()
    };
    let found = doctor();
    assert_eq!(found.len(), 3, "{found:?}");
    for (finding, column) in found.iter().zip(["session_key", "photo"]) {
        assert!(finding.contains(column) && finding.contains(r#""level":"warn""#), "{finding}");
    }
    assert!(found[2].contains("withheld pending your review: password_hash"), "{found:?}");
    run(&node, "capture add users --refresh --exclude password_hash,photo");
    run(&node, "capture remove sessions");
    assert_eq!(doctor(), [""; 0]);
}

#[test]
fn refresh_skips_dropped_table_and_records_missed_changes() {
    let world = World::new();
    let node = world.node("shop");
    let application = open(&node);
    application.execute_batch(SCHEMA).expect("create schema");
    run(&node, "capture add --all");
    let migration = "DROP TABLE orders; DROP TABLE users; CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT);
        INSERT INTO users VALUES (1, 'owl')";
    application.execute_batch(migration).expect("migrate");
    let output = node.cli(&["capture", "refresh"]).expect("run command");
    let lines: Vec<&str> = output.stdout.lines().collect();
    assert_eq!((output.code, lines.len()), (Some(3), 2), "{output:?}");
    assert!(lines[0].starts_with("orders: skipped; ") && lines[0].contains("capture remove orders"), "{output:?}");
    assert!(lines[1].starts_with("users: refreshed"), "{output:?}");

    assert_eq!(node.status().expect("get status")["capture"]["missed"], json!(["users"]));
    assert!(
        run(&node, "status").contains("changes to users may have no event; run `outboxd capture backfill --missed`")
    );
    // Removing a capture also removes its record of missed changes.
    run(&node, "capture remove users");
    run(&node, "capture add users");
    assert_eq!(node.status().expect("get status")["capture"]["missed"], json!([]));
}
