//! The options of `capture add`, `capture add --all`, and the warnings.

use serde_json::{Value, json};

use super::{World, events, json_of, last_row, open, run, s};

const SCHEMA: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT, town TEXT, password_hash TEXT);
    CREATE TABLE orders (id TEXT PRIMARY KEY, total REAL);
    CREATE TABLE log (line TEXT);
    CREATE VIEW large AS SELECT * FROM orders WHERE total > 100;
    CREATE VIRTUAL TABLE search USING fts5(body);";

#[test]
fn all_tables_are_captured_and_the_others_skipped_with_the_reason() {
    let world = World::new();
    for with_daemon in [false, true] {
        let mut node = world.bare_node(if with_daemon { "running" } else { "stopped" });
        node.write_config().expect("written");
        node.init(&[]).expect("db init");
        assert_eq!(run(&node, "capture add --all"), "the database has no tables of an application\n");
        let application = open(&node);
        application.execute_batch(SCHEMA).expect("the schema");
        if with_daemon {
            node.start().expect("up");
        }
        let script = run(&node, "capture add --all --dry-run");
        assert!(script.ends_with("\n-- 4 tables: 2 would be captured, 2 would be skipped\n"), "{script}");
        assert_eq!(json_of(&node, "capture list --json"), json!([]));
        application.execute_batch(&format!("BEGIN; {script} ROLLBACK")).expect("the output is a script");

        run(&node, "capture add orders --type order");
        let answer = node.cli(&["capture", "add", "--all"]).expect("it ran");
        let lines: Vec<&str> = answer.stdout.lines().collect();
        assert_eq!((answer.code, lines.len()), (Some(0), 3), "{answer:?}");
        assert!(lines[0].starts_with("log: skipped; log has no primary key"), "{answer:?}");
        assert!(lines[1].starts_with("search: skipped; search is a virtual table"), "{answer:?}");
        assert_eq!(lines[2], "4 tables: 1 captured, 1 unchanged, 2 skipped");
        assert!(answer.stderr.contains("warning: users: ") && answer.stderr.contains("password_hash"), "{answer:?}");

        let again = json_of(&node, "capture add --all --skip-unchanged --refresh --json");
        let states: Vec<&Value> = again.as_array().expect("a list").iter().map(|table| &table["state"]).collect();
        assert_eq!(states, ["skipped", "refreshed", "skipped", "refreshed"]);
        application.execute_batch("INSERT INTO orders VALUES ('o1', 1); UPDATE orders SET total = 1").expect("written");
        assert_eq!((events(&node, "order.created"), events(&node, "order.updated")), (1, 0));
        for wrong in [&["--all", "users"][..], &["--all", "--exclude", "name"], &["--all", "--type", "t"], &[]] {
            assert_eq!(node.cli(&[&["capture", "add"], wrong].concat()).expect("it ran").code, Some(2), "{wrong:?}");
        }
        if with_daemon {
            assert!(node.stop(s(20)).expect("stopped").success());
        }
    }
}

#[test]
fn options_are_set_listed_and_taken_back() {
    let world = World::new();
    let node = world.node("shop");
    let application = open(&node);
    application.execute_batch(SCHEMA).expect("the schema");
    application.execute_batch("INSERT INTO users VALUES (1, 'owl', 'Ulm', 'x')").expect("a row");
    let updated = |sql: &str| {
        application.execute_batch(sql).expect(sql);
        last_row(&node)
    };
    let options = || {
        let listed = &json_of(&node, "capture list --json")[0];
        json!(["columns", "follow", "skip_unchanged", "by_name", "withheld"].map(|field| listed[field].clone()))
    };

    run(&node, "capture add users --columns name --no-follow --skip-unchanged --by-name");
    assert_eq!(options(), json!([["id", "name"], false, true, true, []]));
    let listed = run(&node, "capture list");
    assert!(listed.contains("  --columns id,name --no-follow --skip-unchanged --by-name  ok\n"), "{listed}");
    assert_eq!(updated("UPDATE users SET name = 'fox'"), json!({"id": 1, "name": "fox"}));
    updated("UPDATE users SET town = 'Graz'");
    assert_eq!(events(&node, "%"), 1, "no published column has changed");

    run(&node, "capture add users --include town");
    assert_eq!(options(), json!([["id", "name", "town"], false, true, true, []]), "the other options stay");
    assert_eq!(updated("UPDATE users SET town = 'Bern'"), json!({"id": 1, "name": "fox", "town": "Bern"}));

    // Of two contrary flags the last one counts.
    run(&node, "capture add users --refresh --all-columns --no-follow --follow --no-skip-unchanged --no-by-name");
    assert_eq!(options(), json!([[], true, false, false, []]));
    assert_eq!(updated("UPDATE users SET id = id")["password_hash"], "x");
}

#[test]
fn likely_secrets_and_large_values_are_warned_about() {
    let world = World::new();
    let node = world.node("shop");
    let tables = "CREATE TABLE users (id INTEGER PRIMARY KEY, password_hash TEXT, photo BLOB);
        INSERT INTO users VALUES (1, 'x', zeroblob(600000));
        CREATE TABLE sessions (session_key TEXT PRIMARY KEY)";
    open(&node).execute_batch(tables).expect("the schema");
    let warnings = |table: &str| node.cli(&["capture", "add", table]).expect("it ran").stderr;
    let users = warnings("users");
    assert!(users.contains("--exclude password_hash") && users.contains("--exclude photo"), "{users}");
    let sessions = warnings("sessions");
    assert!(sessions.contains("session_key") && sessions.contains("subjects"), "{sessions}");

    let doctor = || {
        let findings: Value =
            serde_json::from_str(&node.cli(&["doctor", "--json"]).expect("it ran").stdout).expect("JSON");
        let findings = findings.as_array().expect("a list").iter().filter(|found| found["check"] == "captured columns");
        findings.map(Value::to_string).collect::<Vec<_>>()
    };
    let found = doctor();
    assert_eq!(found.len(), 3, "{found:?}");
    for (finding, column) in found.iter().zip(["session_key", "password_hash", "photo"]) {
        assert!(finding.contains(column) && finding.contains(r#""level":"warn""#), "{finding}");
    }
    run(&node, "capture add users --refresh --exclude password_hash,photo");
    run(&node, "capture remove sessions");
    assert_eq!(doctor(), [""; 0]);
}

#[test]
fn a_refresh_skips_a_dropped_table_and_records_missed_changes() {
    let world = World::new();
    let node = world.node("shop");
    let application = open(&node);
    application.execute_batch(SCHEMA).expect("the schema");
    run(&node, "capture add --all");
    let migration = "DROP TABLE orders; DROP TABLE users; CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT);
        INSERT INTO users VALUES (1, 'owl')";
    application.execute_batch(migration).expect("migrated");
    let answer = node.cli(&["capture", "refresh"]).expect("it ran");
    let lines: Vec<&str> = answer.stdout.lines().collect();
    assert_eq!((answer.code, lines.len()), (Some(3), 2), "{answer:?}");
    assert!(lines[0].starts_with("orders: skipped; ") && lines[0].contains("capture remove orders"), "{answer:?}");
    assert!(lines[1].starts_with("users: refreshed as users"), "{answer:?}");

    assert_eq!(node.status().expect("a status")["capture"]["missed"], json!(["users"]));
    assert!(
        run(&node, "status").contains("changes of users may have no event; run `outboxd capture backfill --missed`")
    );
    // The record of missed changes goes with its capture.
    run(&node, "capture remove users");
    run(&node, "capture add users");
    assert_eq!(node.status().expect("a status")["capture"]["missed"], json!([]));
}
