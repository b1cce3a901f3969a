//! The daemon updates captures after a migration, and reports what it does not update.

use outboxd_lab::node::Node;
use serde_json::{Value, json};

use super::{World, application, events, eventually, json_of, last_row, open, run, s};
use crate::support::await_status;

fn await_log(node: &Node, wanted: &str) {
    eventually(wanted, s(20), || Some(node.log()).filter(|log| !log.contains(wanted)).map_or(Ok(()), Err));
}

#[test]
fn the_daemon_follows_every_kind_of_drift() {
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    let tables = "CREATE TABLE people (id INTEGER PRIMARY KEY, name TEXT, fax TEXT, pin TEXT);
        CREATE TABLE members (id INTEGER PRIMARY KEY, nick TEXT);
        CREATE TABLE fixed (id INTEGER PRIMARY KEY);
        CREATE TABLE gone (id INTEGER PRIMARY KEY);
        INSERT INTO members VALUES (1, 'owl')";
    application.execute_batch(tables).expect("the schema");
    for arguments in ["people --exclude pin", "fixed --no-follow", "--all"] {
        run(&node, &format!("capture add {arguments}"));
    }
    node.start().expect("up");
    let migration = "BEGIN IMMEDIATE;
        ALTER TABLE people DROP COLUMN fax;
        ALTER TABLE people RENAME COLUMN name TO full_name;
        ALTER TABLE people ADD COLUMN phone TEXT;
        ALTER TABLE people ADD COLUMN totp_secret TEXT;
        ALTER TABLE fixed ADD COLUMN note TEXT;
        CREATE UNIQUE INDEX one_nick ON members (nick);
        DROP TABLE gone;
        COMMIT";
    application.execute_batch(migration).expect("migrated");
    await_log(&node, "columns added: phone");
    let written = |node: &Node, sql: &str| {
        application.execute_batch(sql).expect(sql);
        last_row(node)
    };
    let person = written(&node, "INSERT INTO people VALUES (1, 'Ann', '1234', '555', 'HIDDEN')");
    assert_eq!(person, json!({"id": 1, "full_name": "Ann", "phone": "555"}));
    assert_eq!(written(&node, "INSERT INTO fixed VALUES (1, 'new')"), json!({"id": 1}));
    written(&node, "INSERT OR REPLACE INTO members VALUES (2, 'owl')");
    assert_eq!(events(&node, "members.deleted"), 1);

    let says_gone = |status: &Value| status["database"]["uncaptured"].to_string().contains("capture remove gone");
    await_status(&node, "the dropped table", s(20), says_gone);
    run(&node, "capture remove gone");
    let status = await_status(&node, "no gap", s(20), |status| status["database"]["uncaptured"] == "");
    assert_eq!(status["troubles"], json!([]), "a withheld column is no trouble");
    run(&node, "status --check");

    let (include, exclude) = (
        "outboxd capture add people --include totp_secret",
        "outboxd capture add people --refresh --exclude pin,totp_secret",
    );
    let names_the_column = |node: &Node| {
        let withheld = json!([{
            "table": "people", "columns": ["totp_secret"], "include_command": include, "exclude_command": exclude
        }]);
        assert_eq!(node.status().expect("a status")["capture"], json!({"missed": [], "withheld": withheld}));
        let text = run(node, "status");
        assert!(text.contains(include) && text.contains(exclude), "{text}");
    };
    names_the_column(&node);
    assert!(node.stop(s(20)).expect("stopped").success());
    names_the_column(&node);
    assert!(run(&node, "capture list").contains("withheld: totp_secret"));

    run(&node, &exclude["outboxd ".len()..]);
    assert_eq!(node.status().expect("a status")["capture"]["withheld"], json!([]));
    assert_eq!(written(&node, "UPDATE people SET id = id"), person);
    run(&node, &include["outboxd ".len()..]);
    let person = written(&node, "UPDATE people SET id = id");
    assert_eq!((&person["totp_secret"], &person["pin"]), (&json!("HIDDEN"), &Value::Null));
}

#[test]
fn missed_changes_of_many_tables_are_one_line_and_one_command_also_after_a_restart() {
    const TABLES: usize = 12;
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    let each = |sql: &str| {
        let script: String = (0..TABLES).map(|n| sql.replace("$t", &format!("table_{n:02}"))).collect();
        application.execute_batch(&script).expect(sql);
    };
    each("CREATE TABLE $t (id INTEGER PRIMARY KEY);");
    application
        .execute_batch("CREATE TABLE intact (id INTEGER PRIMARY KEY); INSERT INTO intact VALUES (1)")
        .expect("a table");
    run(&node, "capture add --all");
    each("DROP TABLE $t; CREATE TABLE $t (id INTEGER PRIMARY KEY); INSERT INTO $t VALUES (1), (2);");
    let has_gap = |status: &Value| status["database"]["uncaptured"].to_string().contains("backfill --missed");
    let says_it_once = |node: &Node| {
        let text = run(node, "status");
        let lines: Vec<&str> = text.lines().filter(|line| line.contains("table_")).collect();
        assert!(lines.len() == 1 && lines[0].len() < 250, "{text}");
        assert!(
            lines[0].contains("table_00, table_01, table_02 and 9 more") && lines[0].contains("--missed"),
            "{text}"
        );
        assert_eq!(node.status().expect("a status")["capture"]["missed"].as_array().map(Vec::len), Some(TABLES));
    };
    node.start().expect("up");
    await_status(&node, "the gap", s(20), has_gap);
    says_it_once(&node);
    node.kill().expect("killed");
    says_it_once(&node);
    node.start().expect("up");
    await_status(&node, "the gap", s(20), has_gap);

    // The alert ends after an hour, and the record stays.
    const AGE: &str = "UPDATE outboxd_meta SET value = json_set(value, '$.to', 0) WHERE key GLOB 'missed *'";
    application.execute_batch(AGE).expect("written");
    await_status(&node, "the end of the alert", s(20), |status| status["database"]["uncaptured"] == "");
    says_it_once(&node);

    assert_eq!(run(&node, "capture backfill --missed"), "made 24 events for 12 tables\n");
    assert_eq!((events(&node, "table%.snapshot"), events(&node, "intact%")), (24, 0));
    assert!(!run(&node, "status").contains("table_"));
    assert_eq!(run(&node, "capture backfill --missed"), "no table has missed changes\n");
}

#[test]
fn without_restore_drift_is_reported_and_nothing_is_changed() {
    const TRIGGERS: &str = "SELECT group_concat(sql) FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'people'";
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    application.execute_batch("CREATE TABLE people (id INTEGER PRIMARY KEY)").expect("a table");
    run(&node, "capture add people");
    let triggers = application::query_string(&node.database(), TRIGGERS).expect("readable");
    application.execute_batch("ALTER TABLE people ADD COLUMN phone TEXT").expect("migrated");
    node.set("capture.restore", false).start().expect("up");
    let status = await_status(&node, "the drift", s(20), |status| status["database"]["capture_drift"] != "");
    let trouble = &status["troubles"][0];
    assert_eq!((&trouble["about"], &trouble["level"]), (&json!("capture"), &json!("warn")), "{status}");
    assert!(trouble["detail"].to_string().contains("people: columns added: phone"), "{status}");
    await_log(&node, "a capture is out of date");
    assert_eq!(application::query_string(&node.database(), TRIGGERS).expect("readable"), triggers);
    assert_eq!(json_of(&node, "capture list --json")[0]["state"], "drift");
    run(&node, "capture refresh");
    await_status(&node, "no drift", s(20), |status| status["database"]["capture_drift"] == "");
}

#[test]
fn values_that_a_migration_writes_to_a_new_column_are_reported_as_missed() {
    let world = World::new();
    let mut node = world.node("shop");
    let application = open(&node);
    application
        .execute_batch("CREATE TABLE users (id INTEGER PRIMARY KEY); INSERT INTO users VALUES (1)")
        .expect("a table");
    run(&node, "capture add users");
    application.execute_batch("ALTER TABLE users ADD plan TEXT; UPDATE users SET plan = 'pro'").expect("migrated");
    node.start().expect("up");
    await_status(&node, "the missed changes", s(20), |status| status["capture"]["missed"] == json!(["users"]));
    run(&node, "capture backfill --missed");
    assert_eq!(last_row(&node), json!({"id": 1, "plan": "pro"}));
}
