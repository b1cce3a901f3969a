//! Tests of how the daemon updates captures after a migration and reports the drift that it cannot fix.

use outboxd_lab::node::Node;
use serde_json::{Value, json};

use super::{World, count_events, eventually, last_row, s};
use crate::support::doctor::DoctorReport;
use crate::support::{await_eq, await_status, open, problems, query_string, run, run_json};

fn await_log(node: &Node, expected: &str) {
    eventually(expected, s(20), || Some(node.log()).filter(|log| !log.contains(expected)).map_or(Ok(()), Err));
}

#[test]
fn daemon_updates_captures_after_schema_changes() {
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    let tables = "CREATE TABLE people (id INTEGER PRIMARY KEY, name TEXT, fax TEXT, pin TEXT);
        CREATE TABLE members (id INTEGER PRIMARY KEY, nick TEXT);
        CREATE TABLE fixed (id INTEGER PRIMARY KEY);
        CREATE TABLE gone (id INTEGER PRIMARY KEY);
        INSERT INTO members VALUES (1, 'owl')";
    application.execute_batch(tables).expect("create schema");
    for arguments in ["people --exclude pin", "fixed --no-follow", "--all"] {
        run(&node, &format!("capture add {arguments}"));
    }
    node.start().expect("start daemon");
    let migration = "BEGIN IMMEDIATE;
        ALTER TABLE people DROP COLUMN fax;
        ALTER TABLE people RENAME COLUMN name TO full_name;
        ALTER TABLE people ADD COLUMN phone TEXT;
        ALTER TABLE people ADD COLUMN totp_secret TEXT;
        ALTER TABLE fixed ADD COLUMN note TEXT;
        ALTER TABLE members ADD COLUMN town TEXT;
        CREATE UNIQUE INDEX one_nick ON members (nick);
        DROP TABLE gone;
        COMMIT";
    application.execute_batch(migration).expect("migrate");
    await_log(&node, "now capturing column town");
    await_log(&node, "withheld as possible secrets: phone, totp_secret");
    run(&node, "capture add people --include phone");
    let capture_write = |node: &Node, sql: &str| {
        application.execute_batch(sql).expect(sql);
        last_row(node)
    };
    let person = capture_write(&node, "INSERT INTO people VALUES (1, 'Ann', '1234', '555', 'HIDDEN')");
    assert_eq!(person, json!({"id": 1, "full_name": "Ann", "phone": "555"}));
    assert_eq!(capture_write(&node, "INSERT INTO fixed VALUES (1, 'new')"), json!({"id": 1}));
    capture_write(&node, "INSERT OR REPLACE INTO members VALUES (2, 'owl', NULL)");
    assert_eq!(count_events(&node, "members.deleted"), 1);

    let reports_dropped_table =
        |status: &Value| status["database"]["uncaptured"].to_string().contains("capture remove gone");
    await_status(&node, "the dropped table", s(20), reports_dropped_table);
    run(&node, "capture remove gone");
    let status = await_status(&node, "no gap", s(20), |status| status["database"]["uncaptured"] == "");
    assert!(problems(&status).is_empty(), "a withheld column is not a problem: {status}");
    run(&node, "status --check");

    let include = "outboxd capture add people --include totp_secret";
    let exclude = "outboxd capture add people --refresh --exclude pin,totp_secret";
    let assert_column_withheld = |node: &Node| {
        let withheld = json!([{
            "table": "people", "columns": ["totp_secret"], "include_command": include, "exclude_command": exclude
        }]);
        assert_eq!(node.status().expect("get status")["capture"], json!({"missed": [], "withheld": withheld}));
        let text = run(node, "status");
        assert!(text.contains(include) && text.contains(exclude), "{text}");
    };
    assert_column_withheld(&node);
    assert!(node.stop(s(20)).expect("stop").success());
    assert_column_withheld(&node);
    assert!(run(&node, "capture list").contains("withheld: totp_secret"));

    run(&node, &exclude["outboxd ".len()..]);
    assert_eq!(node.status().expect("get status")["capture"]["withheld"], json!([]));
    assert_eq!(capture_write(&node, "UPDATE people SET id = id"), person);
    run(&node, &include["outboxd ".len()..]);
    let person = capture_write(&node, "UPDATE people SET id = id");
    assert_eq!((&person["totp_secret"], &person["pin"]), (&json!("HIDDEN"), &Value::Null));
}

#[test]
fn missed_changes_are_summarized_and_survive_restart() {
    const TABLES: usize = 12;
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    let for_each_table = |sql: &str| {
        let script: String = (0..TABLES).map(|n| sql.replace("$t", &format!("table_{n:02}"))).collect();
        application.execute_batch(&script).expect(sql);
    };
    for_each_table("CREATE TABLE $t (id INTEGER PRIMARY KEY);");
    application
        .execute_batch("CREATE TABLE intact (id INTEGER PRIMARY KEY); INSERT INTO intact VALUES (1)")
        .expect("create table");
    run(&node, "capture add --all");
    for_each_table("DROP TABLE $t; CREATE TABLE $t (id INTEGER PRIMARY KEY); INSERT INTO $t VALUES (1), (2);");
    let has_gap = |status: &Value| status["database"]["uncaptured"].to_string().contains("backfill --missed");
    let assert_reported_once = |node: &Node| {
        let text = run(node, "status");
        let lines: Vec<&str> = text.lines().filter(|line| line.contains("table_")).collect();
        assert!(lines.len() == 1 && lines[0].len() < 250, "{text}");
        assert!(
            lines[0].contains("table_00, table_01, table_02 and 9 more") && lines[0].contains("--missed"),
            "{text}"
        );
        assert_eq!(node.status().expect("get status")["capture"]["missed"].as_array().map(Vec::len), Some(TABLES));
    };
    node.start().expect("start daemon");
    await_status(&node, "the gap", s(20), has_gap);
    let text = run(&node, "status");
    assert_eq!((text.matches("- table_").count(), text.matches("--missed").count()), (5, 1), "{text}");
    assert!(text.contains("- table_04: between ") && text.contains("- and 7 more\n"), "{text}");
    node.kill().expect("kill");
    assert_reported_once(&node);
    node.start().expect("start daemon");
    await_status(&node, "the gap", s(20), has_gap);

    // The alert clears after an hour, but the record of missed changes remains.
    const AGE: &str = "UPDATE outboxd_meta SET value = json_set(value, '$.to', 0) WHERE key GLOB 'missed *'";
    application.execute_batch(AGE).expect("execute");
    await_status(&node, "the end of the alert", s(20), |status| status["database"]["uncaptured"] == "");
    assert_reported_once(&node);

    assert_eq!(run(&node, "capture backfill --missed"), "created 24 events for 12 tables\n");
    assert_eq!((count_events(&node, "table%.snapshot"), count_events(&node, "intact%")), (24, 0));
    assert!(!run(&node, "status").contains("table_"));
    assert_eq!(run(&node, "capture backfill --missed"), "no table has missed changes\n");
}

#[test]
fn drift_is_only_reported_when_restore_is_disabled() {
    const TRIGGERS: &str = "SELECT group_concat(sql) FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'people'";
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    application.execute_batch("CREATE TABLE people (id INTEGER PRIMARY KEY)").expect("create table");
    run(&node, "capture add people");
    let triggers = query_string(&node, TRIGGERS);
    application.execute_batch("ALTER TABLE people ADD COLUMN phone TEXT").expect("migrate");
    node.set("capture.restore", false).start().expect("start daemon");
    let status = await_status(&node, "the drift", s(20), |status| status["database"]["capture_drift"] != "");
    let problem = &status["troubles"][0];
    assert_eq!((&problem["about"], &problem["level"]), (&json!("capture"), &json!("warn")), "{status}");
    assert!(problem["detail"].to_string().contains("people: columns added: phone"), "{status}");
    await_log(&node, "a capture is out of date");
    assert_eq!(query_string(&node, TRIGGERS), triggers);
    assert_eq!(run_json(&node, "capture list")[0]["state"], "drift");
    run(&node, "capture refresh");
    await_status(&node, "no drift", s(20), |status| status["database"]["capture_drift"] == "");
}

#[test]
fn doctor_advises_no_refresh_for_a_dropped_table() {
    let world = World::new();
    let mut node = world.node("shop");
    let tables = "CREATE TABLE people (id INTEGER PRIMARY KEY); CREATE TABLE places (id INTEGER PRIMARY KEY)";
    open(&node).execute_batch(tables).expect("create tables");
    run(&node, "capture add people");
    node.set("capture.tables", vec!["pl*"]).start().expect("start daemon");
    super::declared::await_captured(&node, &["people", "places"]);
    node.stop(s(60)).expect("stop daemon");
    open(&node).execute_batch("DROP TABLE people; DROP TABLE places").expect("drop tables");
    DoctorReport::run(&node).assert_finding(
        "captured tables",
        "fail",
        "no table people",
        "outboxd capture remove people",
    );
}

#[test]
fn migration_writes_to_new_column_are_sent() {
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    application
        .execute_batch("CREATE TABLE users (id INTEGER PRIMARY KEY); INSERT INTO users VALUES (1)")
        .expect("create table");
    run(&node, "capture add users");
    application.execute_batch("ALTER TABLE users ADD plan TEXT; UPDATE users SET plan = 'pro'").expect("migrate");
    node.start().expect("start daemon");
    await_eq("the snapshot", 1, s(20), || count_events(&node, "users.snapshot"));
    assert_eq!(last_row(&node), json!({"id": 1, "plan": "pro"}));
}
