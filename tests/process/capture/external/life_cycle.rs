//! What happens to the two files in ordinary use. No test here repairs anything with a command.

use std::process::Stdio;
use std::sync::mpsc;
use std::time::Duration;

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::process::Process;
use outboxd_store::sqlite::orphaned_wal;
use serde_json::json;

use super::{NOTES, Shop, TIMEOUT, await_status};
use crate::support::doctor::DoctorReport;
use crate::support::{assert_no_problems, await_in, executable, query_string};

const REBUILD: &str = "BEGIN; CREATE TABLE new_notes (id INTEGER PRIMARY KEY, body TEXT);
    INSERT INTO new_notes SELECT * FROM notes; DROP TABLE notes; ALTER TABLE new_notes RENAME TO notes; COMMIT;";
const TRIGGERS: &str = "SELECT count(*) > 0 FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'notes'";

#[test]
fn flags_alone_capture_an_application_that_knows_nothing() {
    let shop = Shop::new();
    shop.execute("INSERT INTO notes VALUES (1, 'old'); CREATE TABLE \"a,b\" (id INTEGER PRIMARY KEY)");
    shop.execute("CREATE TABLE other (id INTEGER PRIMARY KEY)");
    std::fs::remove_file(shop.node.config()).expect("remove config");
    let mut command = isolated_command(executable());
    command.current_dir(shop.node.dir()).env("OUTBOXD_HTTP_LISTEN", "");
    command.args(["run", "--capture-from", "app.db", "--capture", "note*", "--capture", "a,b", "--webhook"]);
    command.arg(shop.receiver.url()).stdout(Stdio::null()).stderr(Stdio::null());
    let _daemon = Process::spawn(&mut command, "outboxd run").expect("start daemon");
    shop.await_count(TRIGGERS, 1);
    shop.execute(
        "INSERT INTO other VALUES (1); BEGIN; DELETE FROM notes; ROLLBACK; UPDATE notes SET body = 'new';
        INSERT INTO \"a,b\" VALUES (7)",
    );
    shop.receiver.wait_for_accepted(2, TIMEOUT).expect("two events");
    let mut events = Vec::from_iter(shop.events().iter().map(|event| json!([event["event_type"], event["data"]])));
    events.sort_by_key(ToString::to_string);
    assert_eq!(events, [json!(["a,b.created", {"id": 7}]), json!(["notes.updated", {"id": 1, "body": "new"}])]);
    const OURS: &str = "SELECT group_concat(name) FROM sqlite_master WHERE type <> 'trigger' AND name GLOB 'outbox*'";
    assert_eq!(query_string(&shop.node, OURS), "outboxd_changes");
    assert!(shop.outbox().exists());
}

#[test]
fn each_change_has_one_event_through_kills() {
    in_journal_modes(&["wal", "delete", "truncate", "persist"], write_through_kills);
}

/// Runs a test in each of the modes, side by side.
fn in_journal_modes(modes: &[&'static str], test: fn(Shop)) {
    std::thread::scope(|scope| {
        for &mode in modes {
            let thread = std::thread::Builder::new().name(mode.into());
            thread.spawn_scoped(scope, move || test(Shop::start_in(mode))).expect("start thread");
        }
    });
}

/// The number of writes is fixed, so that a slow machine does not also get more events to deliver.
fn write_through_kills(mut shop: Shop) {
    const WRITES_PER_KILL: usize = 150;
    const WRITES_BEFORE_KILL: usize = 30;
    let mut conn = shop.connect();
    let mut changes = 0;
    for round in 0..3 {
        let (kill, is_kill_due) = mpsc::channel();
        let writer = std::thread::spawn(move || {
            for count in 0..WRITES_PER_KILL {
                if count == WRITES_BEFORE_KILL {
                    kill.send(()).expect("the test waits");
                }
                let i = round * WRITES_PER_KILL + count;
                let sql = match i % 7 {
                    0 => format!("DELETE FROM notes WHERE id = {}", i % 10),
                    _ => format!("INSERT OR REPLACE INTO notes VALUES ({}, 'body {i}')", i % 10),
                };
                changes += conn.execute(&sql, []).expect("write");
                std::thread::sleep(Duration::from_millis(5));
            }
            (conn, changes)
        });
        is_kill_due.recv().expect("the application writes");
        shop.node.kill().expect("kill");
        shop.node.start().expect("start daemon");
        (conn, changes) = writer.join().expect("the application ends");
    }
    await_in("every change", changes + 1.., TIMEOUT, || shop.events().len());
    shop.assert_replay_equals_table();
    shop.await_idle();
    assert_eq!(shop.events().len(), 1 + changes);
    shop.await_empty_log();
}

#[test]
fn rebuild_restore_and_reset_send_exactly_the_rows_that_differ() {
    in_journal_modes(&["wal", "delete"], rebuild_restore_and_reset);
}

fn rebuild_restore_and_reset(shop: Shop) {
    shop.execute("INSERT INTO notes VALUES (2, 'second'), (3, 'third')");
    shop.assert_events(1, &["notes.created 2", "notes.created 3"]);
    let backup = shop.node.dir().join("backup.db");
    shop.execute(&format!("VACUUM INTO '{}'", backup.display()));

    shop.execute(&format!("{REBUILD} DELETE FROM notes WHERE id = 1; UPDATE notes SET body = 'new' WHERE id = 2"));
    shop.assert_events(3, &["notes.deleted 1", "notes.updated 2"]);
    assert!(shop.node.log().contains("created=0 updated=1 deleted=1"), "{}", shop.node.log());

    std::fs::rename(&backup, shop.node.database()).expect("restore");
    shop.assert_events(5, &["notes.created 1", "notes.updated 2"]);

    for suffix in ["", "-wal", "-shm"] {
        let _ = std::fs::remove_file(shop.node.dir().join(format!("app.db{suffix}")));
    }
    shop.execute(&format!("{NOTES}; INSERT INTO notes VALUES (3, 'third'), (4, 'fourth')"));
    shop.assert_events(7, &["notes.deleted 1", "notes.deleted 2", "notes.created 4"]);
    shop.assert_replay_equals_table();
    // The file may have been replaced while its WAL had frames.
    for wal in orphaned_wal::of_database(&shop.node.database()) {
        std::fs::remove_file(wal).expect("delete WAL");
    }
    assert_no_problems(&shop.node.status().expect("status"));
    shop.execute("CREATE TABLE alembic_version (version_num TEXT PRIMARY KEY)");
    let report = DoctorReport::run(&shop.node);
    report.check_finding("migration tool", "ok", "include_name").expect("the setting for Alembic");
    report.check_finding("change log", "ok", "app.db").expect("the log is healthy");
    assert!(report.findings.iter().all(|finding| finding["check"] != "application settings"));
}

#[test]
fn repair_waits_for_a_data_migration_that_reads_before_it_writes() {
    in_journal_modes(&["wal", "delete"], migrate_after_a_long_read);
}

fn migrate_after_a_long_read(shop: Shop) {
    let migration = shop.connect();
    migration.execute_batch(&format!("{REBUILD} BEGIN; SELECT count(*) FROM notes")).expect("read");
    // The schema has settled long before this ends.
    std::thread::sleep(Duration::from_secs(5));
    migration.execute_batch("UPDATE notes SET body = 'migrated'; COMMIT").expect("no lock error");
    shop.assert_events(1, &["notes.updated 1"]);
}

#[test]
fn reload_adds_and_removes_tables_and_applies_their_options() {
    let mut shop = Shop::new();
    shop.execute("CREATE TABLE users (id INTEGER PRIMARY KEY, phone TEXT, password_hash TEXT)");
    shop.execute("INSERT INTO users VALUES (1, '555', 'hash')");
    shop.node.set("capture.tables", vec!["notes"]).start().expect("start daemon");

    let users = toml::toml! { name = "users" exclude = ["phone"] };
    shop.node.set("capture.tables", Vec::<String>::new()).set("capture.table", vec![users]);
    shop.node.set("capture.backfill", true);
    shop.reload();
    shop.assert_events(0, &["users.snapshot 1"]);
    assert_eq!(shop.events()[0]["data"], json!({"id": 1}));
    assert_eq!(shop.count(TRIGGERS), 0);
    let withheld = &shop.node.status().expect("status")["capture"]["withheld"][0];
    assert_eq!(withheld["columns"], json!(["password_hash"]));
    assert_eq!(withheld["settings"], json!({"include": ["password_hash"], "exclude": ["phone", "password_hash"]}));
    assert!(
        shop.run("status").contains(r#"set include = ["password_hash"] in a [[capture.table]] with name = "users""#)
    );
}

#[test]
fn table_that_appears_later_has_events_for_its_first_rows() {
    let mut shop = Shop::start();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.node.start().expect("start daemon");
    shop.execute("CREATE TABLE tags (name TEXT NOT NULL UNIQUE); INSERT INTO tags VALUES ('a')");
    shop.execute("CREATE TABLE readings (at REAL PRIMARY KEY); INSERT INTO readings VALUES (0.1)");
    shop.assert_events(1, &["tags.created a", "readings.created 0.1"]);
}

#[test]
fn standby_continues_where_the_leader_died() {
    let mut shop = Shop::start();
    let mut standby = shop.site.standby(&shop.node);
    standby.set("database.path", shop.outbox().display().to_string());
    standby.set("capture.database", shop.node.database().display().to_string()).start().expect("start standby");
    assert!(standby.status().expect("status")["capture"]["log"].is_null(), "only the leader reads");
    shop.node.kill().expect("kill");
    shop.execute("UPDATE notes SET body = 'second'");
    shop.assert_replay_equals_table();
    assert_eq!(shop.events().len(), 2);
}

#[test]
fn lost_outbox_is_reported_until_a_backfill() {
    let mut shop = Shop::start();
    shop.await_empty_log();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.execute("INSERT INTO notes VALUES (2, 'second')");
    for suffix in ["", "-wal", "-shm"] {
        let _ = std::fs::remove_file(shop.node.dir().join(format!("outboxd.db{suffix}")));
    }
    shop.node.start().expect("start daemon");
    await_status(&shop.node, "the report", TIMEOUT, |status| status["capture"]["missed"] == json!(["notes"]));
    shop.assert_events(1, &["notes.updated 2"]);
    shop.run("capture backfill --missed");
    shop.assert_events(2, &["notes.snapshot 1", "notes.snapshot 2"]);
    await_status(&shop.node, "its end", TIMEOUT, |status| status["capture"]["missed"] == json!([]));
}
