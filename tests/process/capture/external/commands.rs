//! The commands that work for both kinds of capture, and the move from one kind to the other.

use serde_json::json;

use super::{Shop, TIMEOUT};
use crate::support::doctor::DoctorReport;
use crate::support::webhooks::await_webhook;
use crate::support::{query_i64, run, run_json};

const OURS: &str = "SELECT count(*) FROM sqlite_master WHERE name GLOB 'outbox*'";

#[test]
fn list_and_backfill_work_with_and_without_the_daemon() {
    let mut shop = Shop::start();
    for is_running in [true, false] {
        let listed = run_json(&shop.node, "capture list");
        assert_eq!((&listed[0]["table"], &listed[0]["state"]), (&json!("notes"), &json!("ok")), "{listed}");
        shop.run("capture backfill notes");
        for command in ["capture add notes", "capture add --all", "capture remove notes", "capture refresh"] {
            assert!(shop.refusal(command).contains("change capture.tables"), "{command}");
        }
        if is_running {
            shop.node.stop(TIMEOUT).expect("stop");
        }
    }
    shop.node.start().expect("start daemon");
    shop.assert_events(1, &["notes.snapshot 1", "notes.snapshot 1"]);
}

#[test]
fn maintenance_without_triggers_is_followed_by_a_comparison() {
    let shop = Shop::start();
    let script = "import sqlite3; c = sqlite3.connect('app.db')
assert not c.execute(\"SELECT 1 FROM sqlite_master WHERE type = 'trigger'\").fetchall()
c.executescript('DELETE FROM notes')";
    let output = shop.node.cli(&["maintenance", "--drop-triggers", "--", "python3", "-c", script]);
    output.expect("run command").ok().expect("exit code 0");
    shop.assert_events(1, &["notes.deleted 1"]);
}

#[test]
fn uninstall_keeps_unread_changes_and_then_leaves_the_file_as_it_was() {
    let mut shop = Shop::start();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.execute("UPDATE notes SET body = 'unread'");
    let status = shop.node.command(&["status"]).output().expect("run status");
    let status = String::from_utf8_lossy(&status.stdout);
    assert!(status.contains("1 unread row"), "{status}");
    assert!(shop.refusal("db uninstall --yes").contains("nothing was removed"));
    assert!(shop.refusal("db uninstall --yes --database app.db").contains("outboxd.db captures this file"));
    shop.node.start().expect("start daemon");
    shop.assert_events(1, &["notes.updated 1"]);
    shop.node.stop(TIMEOUT).expect("stop");
    let output = shop.run("db uninstall --yes");
    let is_captured_file = |line: &str| line.starts_with("removed: 1 table, ") && line.ends_with("app.db");
    assert!(output.lines().any(is_captured_file) && output.lines().count() <= 10, "{output}");
    assert_eq!(shop.count(OURS), 0);
    shop.execute("UPDATE notes SET body = 'alone'");
    shop.node.start().expect("start daemon");
    shop.execute("INSERT INTO notes VALUES (2, 'captured again')");
    shop.assert_events(2, &["notes.created 2"]);
}

#[test]
fn commands_on_the_applications_file_point_to_its_outbox_and_a_copy_is_on_its_own() {
    let shop = Shop::start();
    for command in ["status --database app.db", "db init app.db"] {
        assert!(shop.refusal(command).contains("outboxd.db; pass that file with --database"), "{command}");
    }
    shop.run("db backup staging-outbox.db");
    assert!(shop.run("db uninstall --yes --force --database staging-outbox.db").contains("belong to another outbox"));
    let copy = shop.node.dir().join("staging.db");
    shop.execute(&format!("VACUUM INTO '{}'", copy.display()));
    shop.run("db uninstall --yes --database staging.db");
    assert_eq!(query_i64(&copy, OURS), 0);
    shop.execute("DELETE FROM notes");
    shop.assert_events(1, &["notes.deleted 1"]);
    assert!(!shop.node.log().contains("has a gap"), "{}", shop.node.log());
}

#[test]
fn capture_moves_out_of_the_file_without_a_lost_event_or_a_repeated_version() {
    let mut shop = Shop::new();
    let mut old = shop.node.copy_to(&shop.site.path().join("old")).expect("create node");
    old.unset("capture").set("database.path", shop.node.database().display().to_string());
    old.write_config().expect("write config");
    run(&old, "db init");
    run(&old, "capture add notes");
    shop.execute("INSERT INTO notes VALUES (1, 'a'), (2, 'b'); DELETE FROM notes WHERE id = 2");
    old.start().expect("start daemon");
    shop.assert_replay_equals_table();
    await_webhook(&old, "all", "the drain", |webhook| webhook["pending"] == 0);
    old.stop(TIMEOUT).expect("stop");
    run(&old, "capture remove notes");

    shop.node.start().expect("start daemon");
    shop.execute("UPDATE notes SET body = 'moved'; INSERT INTO notes VALUES (2, 'again')");
    shop.assert_events(3, &["notes.updated 1", "notes.created 2"]);
    shop.run("db uninstall --yes --database app.db");
    shop.execute("DELETE FROM notes WHERE id = 1");
    shop.assert_events(5, &["notes.deleted 1"]);
    shop.assert_replay_equals_table();
}

#[test]
fn uninstall_works_after_the_last_webhook_has_left_the_configuration() {
    let mut shop = Shop::start();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.node.remove_webhook("all").write_config().expect("write config");
    run(&shop.node, "db uninstall --yes");
    assert_eq!(shop.count("SELECT count(*) FROM sqlite_master WHERE name LIKE 'outboxd%'"), 0);
}

#[test]
fn restored_outbox_also_sends_the_rows_that_are_back_in_their_state_of_the_backup() {
    let mut shop = Shop::start();
    shop.execute("CREATE TABLE pairs (a BLOB, b TEXT, PRIMARY KEY (a, b)); INSERT INTO notes VALUES (2, 'second')");
    shop.assert_events(1, &["notes.created 2"]);
    shop.await_count("SELECT count(*) > 0 FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'pairs'", 1);
    shop.await_idle();
    run(&shop.node, "db backup backup.db");
    shop.execute(
        "INSERT INTO pairs VALUES (x'ff', 'b'); DELETE FROM notes WHERE id = 1; UPDATE notes SET body = 'new'",
    );
    shop.assert_events(2, &["pairs.created ff/b", "notes.deleted 1", "notes.updated 2"]);
    run(&shop.node, "pause");
    shop.execute(
        "DELETE FROM pairs; INSERT INTO notes VALUES (1, 'first'); UPDATE notes SET body = 'second' WHERE id = 2",
    );
    shop.await_empty_log();
    shop.node.stop(TIMEOUT).expect("stop");

    run(&shop.node, "db restore backup.db");
    run(&shop.node, "resume");
    shop.node.start().expect("start daemon");
    shop.assert_events(5, &["pairs.deleted ff/b", "notes.created 1", "notes.updated 2"]);
    let deleted = shop.events().into_iter().find(|event| event["event_type"] == "pairs.deleted").expect("an event");
    assert_eq!(deleted["data"], serde_json::json!({"a": "ff", "b": "b"}));
}

#[test]
fn doctor_warns_about_a_table_that_is_held_as_temporary() {
    let shop = Shop::start_in("wal");
    shop.execute("CREATE TABLE notes_new AS SELECT * FROM notes");
    let warns =
        || DoctorReport::run(&shop.node).check_finding("skipped tables", "warn", "notes_new: it may be a temporary");
    outboxd_lab::wait::until("a warning", TIMEOUT, warns).expect("a warning");
}

#[test]
fn reload_warns_when_both_images_would_starve_a_filter() {
    let shop = Shop::start();
    let path = shop.node.config();
    let mut config = std::fs::read_to_string(&path).expect("read config");
    config = config.replace("[[webhook]]", "[[webhook]]\nfilter = \":data ->> 'id' > 0\"");
    config += "\n[[capture.table]]\nname = 'notes'\nimage = 'both'\n";
    std::fs::write(&path, config).expect("write config");
    let output = shop.run("reload");
    assert!(output.contains("warning: ") && output.contains("'$.after.id'"), "{output}");
}

#[test]
fn status_without_a_daemon_reports_a_missing_file_but_not_a_locked_one() {
    let mut shop = Shop::start();
    shop.node.stop(TIMEOUT).expect("stop");
    let application = shop.connect();
    application.execute_batch("BEGIN EXCLUSIVE; DELETE FROM notes").expect("lock the file");
    crate::support::assert_no_problems(&shop.node.status().expect("a status"));
    drop(application);

    std::fs::remove_file(shop.node.database()).expect("remove the file");
    let troubles = shop.node.status().expect("a status")["troubles"].to_string();
    assert!(troubles.contains("capture_stopped") && troubles.contains("does not exist"), "{troubles}");
}

#[test]
fn plain_doctor_explains_the_skipped_tables_that_status_leaves_out() {
    let shop = Shop::new_in("wal");
    for number in 1..=7 {
        shop.execute(&format!("CREATE VIRTUAL TABLE search{number} USING fts5 (body)"));
    }
    let shop = shop.with_first_event();
    let status = run(&shop.node, "status");
    assert!(status.contains("says why") && !status.contains("search7: "), "{status}");
    let doctor = shop.node.cli(&["doctor"]).expect("it ran").stdout;
    assert!(doctor.contains("search7: "), "{doctor}");
}
