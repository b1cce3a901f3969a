//! The application's file behaves as it does without the daemon. These tests need its locks to be another process's.

use std::process::{Command, Stdio};

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::process::Process;
use outboxd_store::sqlite::connection::sidecar;
use rusqlite::Connection;

use super::{NOTES, Shop, TIMEOUT};
use crate::support::await_eq;

const LOG_LENGTH: &str = "SELECT count(*) FROM outboxd_changes WHERE op <> 0";

impl Shop {
    /// Returns the names of the application's files.
    fn files(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.node.dir()).expect("list directory");
        let names = entries.map(|entry| entry.expect("entry").file_name().to_string_lossy().into_owned());
        names.filter(|name| name.starts_with("app.db")).collect()
    }

    fn await_empty_wal(&self) {
        let wal = sidecar(&self.node.database(), "-wal");
        await_eq("an empty WAL", 0, TIMEOUT, || wal.metadata().map_or(0, |file| file.len()));
    }

    /// Copies the database alone, in another process, because closing it in this one would drop our locks.
    fn copy_to(&self, name: &str) -> std::path::PathBuf {
        let copy = self.node.dir().join(name);
        assert!(Command::new("cp").arg(self.node.database()).arg(&copy).status().expect("run cp").success());
        copy
    }
}

fn count_notes(path: &std::path::Path) -> i64 {
    let conn = Connection::open(path).expect("open copy");
    conn.query_row("SELECT count(*) FROM notes", [], |row| row.get(0)).expect("count")
}

#[test]
fn file_with_a_rollback_journal_can_be_copied_restored_and_emptied() {
    let shop = Shop::start();
    let server = shop.connect();
    server.execute_batch("INSERT INTO notes VALUES (2, 'second'); BEGIN IMMEDIATE").expect("write");
    let backup = shop.copy_to("backup.db");
    server.execute_batch("INSERT INTO notes VALUES (3, zeroblob(100000)); COMMIT").expect("write");
    assert_eq!(count_notes(&backup), 2);
    shop.assert_events(1, &["notes.created 2", "notes.created 3"]);
    drop(server);

    // The daemon now has nothing left to write.
    shop.run("db prune");
    std::fs::copy(&backup, shop.node.database()).expect("restore");
    shop.assert_events(3, &["notes.deleted 3"]);
    assert_eq!(shop.count("SELECT integrity_check = 'ok' FROM pragma_integrity_check"), 1);

    // Laravel resets a database by emptying its file.
    shop.run("db prune");
    std::fs::write(shop.node.database(), "").expect("empty the file");
    shop.execute(&format!("{NOTES}; INSERT INTO notes VALUES (2, 'second')"));
    shop.assert_events(4, &["notes.deleted 1"]);
}

#[test]
fn no_command_converts_the_file() {
    let mut shop = Shop::start();
    let commands = ["status", "doctor", "capture list", "capture backfill notes", "db check", "db prune"];
    commands.iter().for_each(|command| drop(shop.node.cli(&Vec::from_iter(command.split(' '))).expect("run command")));
    shop.run("maintenance -- true");
    shop.assert_replay_equals_table();
    shop.node.stop(TIMEOUT).expect("stop");

    let mistaken = ["db init", "db migrate", "db prune", "pause", "capture add notes", "db uninstall"];
    for command in mistaken.into_iter().chain(["db uninstall --force --yes"]) {
        let arguments = command.split(' ').chain(["--config", "/dev/null", "--database", "app.db"]);
        let mut process = isolated_command(crate::support::executable());
        let output = process.args(arguments).current_dir(shop.node.dir()).output().expect("run command");
        assert_eq!(shop.count("SELECT journal_mode = 'delete' FROM pragma_journal_mode"), 1, "{command}: {output:?}");
    }
    assert_eq!(shop.count("SELECT count(*) FROM sqlite_master"), 1);
    assert_eq!(shop.files(), ["app.db"]);
}

/// Such a transaction fails at once if another connection has begun to write beside it.
#[test]
fn prunes_do_not_fail_transactions_that_read_before_they_write() {
    const EDIT: &str = "BEGIN; SELECT count(*) FROM notes; UPDATE notes SET body = hex(randomblob(100000)); COMMIT";
    let shop = Shop::start();
    let conn = shop.connect();
    let first_seq = || conn.query_row("SELECT min(seq) FROM outboxd_changes", [], |row| row.get::<_, i64>(0));
    let mut edits: usize = 0;
    while first_seq().expect("read the log") < 40 {
        conn.execute_batch(EDIT).unwrap_or_else(|error| panic!("edit {edits}: {error}"));
        edits += 1;
        assert!(edits < 1_000, "the log is not pruned\n{}", shop.node.log());
        // On a busy host, the application would otherwise get a hundred megabytes ahead of the daemon.
        shop.receiver.wait_for_accepted(edits.saturating_sub(40), TIMEOUT).expect("the earlier edits");
        std::thread::sleep(std::time::Duration::from_millis(50));
    }
    shop.assert_replay_equals_table();
}

#[test]
fn file_is_complete_as_soon_as_the_application_has_closed_it() {
    let shop = Shop::start_in("wal");
    shop.await_count(LOG_LENGTH, 0);
    shop.await_empty_wal();
    let server = shop.connect();
    // A write that fires no trigger leaves nothing to prune, so the daemon only reads.
    server.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).expect("configure");
    server.execute_batch("INSERT INTO notes VALUES (2, 'second')").expect("write");
    shop.run("capture backfill notes");
    drop(server);
    assert_eq!(shop.files(), ["app.db"]);
    assert_eq!(count_notes(&shop.copy_to("copy.db")), 2);
}

#[test]
fn slow_copy_of_a_file_in_wal_mode_is_not_disturbed() {
    // It reads the database for longer than the prune waits, and the application commits meanwhile.
    const COPY: &str = "import subprocess, sys, time
with open('app.db', 'rb', buffering=0) as file:
    before = file.read()
    writer = subprocess.Popen([sys.executable, '-c', sys.argv[1]])
    for _ in range(250):
        time.sleep(0.02)
        file.seek(0)
        if file.read() != before:
            sys.exit('the database was written')
sys.exit(writer.wait())";
    const WRITER: &str = "import sqlite3
sqlite3.connect('app.db', timeout=60).executescript('INSERT INTO notes VALUES (3, NULL)')";
    let shop = Shop::start_in("wal");
    let server = shop.connect();
    server.execute_batch("INSERT INTO notes VALUES (2, 'second')").expect("write");
    shop.assert_events(1, &["notes.created 2"]);
    shop.await_count(LOG_LENGTH, 0);
    let output =
        Command::new("python3").args(["-c", COPY, WRITER]).current_dir(shop.node.dir()).output().expect("run copy");
    assert!(output.status.success(), "{output:?}");
    shop.await_count(LOG_LENGTH, 0);
}

#[test]
fn stopped_daemon_leaves_no_sidecars() {
    let mut shop = Shop::start_in("wal");
    shop.execute("INSERT INTO notes VALUES (2, 'second')");
    shop.assert_events(1, &["notes.created 2"]);
    shop.node.stop(TIMEOUT).expect("stop");
    assert_eq!(shop.files(), ["app.db"]);
}

#[test]
fn wal_of_an_application_that_has_died_is_read_and_recovered_by_the_next_prune() {
    const SERVER: &str = "import sqlite3, time
conn = sqlite3.connect('app.db', timeout=60, isolation_level=None)
conn.executescript('INSERT INTO notes VALUES (2, NULL); BEGIN; SELECT * FROM notes')
time.sleep(600)";
    let mut shop = Shop::start_in("wal");
    shop.node.stop(TIMEOUT).expect("stop");
    let mut command = Command::new("python3");
    command.args(["-c", SERVER]).current_dir(shop.node.dir()).stdout(Stdio::null());
    let server = Process::spawn(&mut command, "the application").expect("start application");
    shop.await_count("SELECT count(*) FROM notes", 2);
    drop(server);
    shop.node.start().expect("start daemon");
    shop.assert_events(1, &["notes.created 2"]);
    shop.await_empty_wal();
}

#[test]
fn checkpoints_are_left_to_the_application_or_its_replicator() {
    let mut shop = Shop::new_in("wal");
    let server = shop.connect();
    server.execute_batch("SELECT * FROM notes").expect("read");
    shop.node.start().expect("start daemon");
    server.execute_batch("INSERT INTO notes VALUES (1, 'first')").expect("write");
    shop.assert_events(0, &["notes.created 1"]);
    shop.await_count(LOG_LENGTH, 0);
    assert_eq!(count_notes(&shop.copy_to("copy.db")), 0);
}

#[test]
fn command_leaves_no_wal_behind_when_the_replicator_is_not_running() {
    let mut shop = Shop::new_in("wal");
    shop.node.set("database.checkpoint", "off").start().expect("start daemon");
    shop.execute("INSERT INTO notes VALUES (1, 'first')");
    shop.assert_events(0, &["notes.created 1"]);
    shop.await_idle();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.run("db uninstall --yes");
    assert_eq!(shop.files(), ["app.db"]);
}

#[test]
fn db_prune_empties_the_log_without_a_daemon() {
    let mut shop = Shop::start();
    // While a reader holds its lock, the daemon does not prune a short log.
    shop.execute("INSERT INTO notes VALUES (2, 'second')");
    let reader = shop.connect();
    reader.execute_batch("BEGIN; SELECT * FROM notes").expect("read");
    shop.assert_events(1, &["notes.created 2"]);
    shop.node.stop(TIMEOUT).expect("stop");
    drop(reader);

    let read = shop.count(LOG_LENGTH);
    shop.execute("INSERT INTO notes VALUES (3, 'unread')");
    let report: serde_json::Value = serde_json::from_str(&shop.run("db prune --json")).expect("parse JSON");
    let expected = serde_json::json!({"table": "outboxd_changes", "removed": read});
    assert!(read > 0 && report.as_array().expect("a list").contains(&expected), "{report}");
    assert_eq!(shop.count(LOG_LENGTH), 1);
    shop.node.start().expect("start daemon");
    shop.assert_events(2, &["notes.created 3"]);
}

#[test]
fn copy_compare_visits_every_row_once_although_it_reads_in_pages() {
    let mut shop = Shop::new();
    shop.execute(
        "CREATE TABLE tags (name TEXT COLLATE NOCASE, note INT, PRIMARY KEY (name, note)) WITHOUT ROWID;
         WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 2500) INSERT INTO notes SELECT i, 'text' FROM n;
         INSERT INTO tags SELECT char(65 + id % 7 + id % 2 * 32), id FROM notes",
    );
    shop.node.start().expect("start daemon");
    shop.await_count("SELECT count(*) FROM sqlite_master WHERE name GLOB 'outboxd_log_insert_*'", 2);
    shop.await_idle();
    shop.run("copy init outboxd.db copy.db");
    shop.execute(&format!(
        "ATTACH '{}' AS copy; INSERT INTO copy.notes SELECT * FROM main.notes WHERE id <> 1001;
         INSERT INTO copy.tags (name, note) SELECT * FROM main.tags WHERE note % 1000 <> 0",
        shop.node.dir().join("copy.db").display()
    ));
    let output = shop.node.cli(&["copy", "compare", "outboxd.db", "copy.db", "--json"]).expect("run command");
    let report: serde_json::Value = serde_json::from_str(&output.stdout).expect(&output.stderr);
    let counts = |at: usize| ["rows", "missing", "extra"].map(|field| report["tables"][at][field].clone());
    assert_eq!([counts(0), counts(1)], [[2500, 1, 0], [2500, 2, 0]], "{report}");
}
