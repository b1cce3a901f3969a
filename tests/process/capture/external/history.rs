//! A capture keeps its history: no start leaves its outbox behind, and no first pass hides a change.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use outboxd_lab::isolation::isolated_command;
use outboxd_lab::process::Process;
use rusqlite::Connection;
use serde_json::json;

use super::{Shop, TIMEOUT, await_status};
use crate::support::{assert_contains, await_containing, await_eq, executable};

const STARTED: &str = "outboxd started";

/// More rows than one chunk of a comparison has.
const FILL: &str = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000)
    INSERT INTO notes SELECT i, 'old' FROM n";

impl Shop {
    /// Runs a read-only capture with a state directory, and then stops it.
    fn with_remembered_outbox() -> Self {
        let mut shop = Self::new();
        let state = shop.path("state").display().to_string();
        shop.node.set("capture.read_only", true).set_env("XDG_STATE_HOME", state);
        let mut shop = shop.with_first_event();
        shop.node.stop(TIMEOUT).expect("stop");
        shop
    }

    fn path(&self, name: &str) -> PathBuf {
        self.node.dir().canonicalize().expect("resolve the directory").join(name)
    }

    fn start_with_outbox(&mut self, name: &str) -> bool {
        self.node.set("database.path", name).start().is_ok()
    }

    /// Runs a capture whose files are in the directory `p`, stops it, and then inserts a row.
    fn stopped_in_directory(outbox: &str, is_read_only: bool) -> Self {
        let mut shop = Self::new();
        std::fs::create_dir_all(shop.path("p/var")).expect("create the directory");
        shop.rename("app.db", "p/app.db");
        shop.node.set("capture.database", "p/app.db").set("capture.read_only", is_read_only);
        assert!(shop.start_with_outbox(outbox));
        await_containing(STARTED, TIMEOUT, || shop.node.log());
        shop.node.stop(TIMEOUT).expect("stop");
        let conn = Connection::open(shop.path("p/app.db")).expect("open database");
        conn.execute_batch("INSERT INTO notes VALUES (1, 'first')").expect("insert");
        shop
    }

    fn rename(&self, from: &str, to: &str) {
        std::fs::rename(self.path(from), self.path(to)).expect("rename");
    }

    fn lock(&self) -> Connection {
        let conn = self.connect();
        conn.execute_batch("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT").expect("lock");
        conn
    }

    fn await_locked_first_pass(&self) {
        await_status(&self.node, "the first pass", TIMEOUT, |status| {
            let log = &status["capture"]["log"];
            log["first_pass"] == true && log["locked"] == true
        });
        assert_contains(&self.run("status"), &["has not begun"]);
    }
}

#[test]
fn start_that_would_leave_the_outbox_behind_is_refused_and_its_advice_works() {
    let mut shop = Shop::with_remembered_outbox();
    std::fs::set_permissions(shop.node.database(), std::fs::Permissions::from_mode(0o600)).expect("chmod");
    shop.execute("DELETE FROM notes");
    assert!(!shop.start_with_outbox("second.db"));
    assert!(!shop.path("second.db").exists());
    let log = shop.node.log();
    assert_contains(&log, &[&format!("`--database {}`", shop.path("outboxd.db").display())]);
    assert!(shop.start_with_outbox("outboxd.db"));
    shop.assert_events(1, &["notes.deleted 1"]);
    shop.node.stop(TIMEOUT).expect("stop");

    let init = log.split('`').find(|part| part.contains("db init")).expect("the command");
    let mut shell = isolated_command("/bin/sh");
    shell.args(["-c", init]).env("PATH", executable().parent().expect("a directory"));
    let output = shell.output().expect("run sh");
    assert!(output.status.success(), "{output:?}");
    assert_eq!(shop.path("second.db").metadata().expect("the new outbox").permissions().mode() & 0o077, 0);
    assert!(shop.start_with_outbox("second.db"));
}

#[test]
fn remembered_path_that_no_longer_holds_the_outbox_refuses_nothing() {
    let mut other = Shop::start();
    other.node.stop(TIMEOUT).expect("stop");
    let mut shop = Shop::with_remembered_outbox();
    let replacements = [None, Some(other.outbox()), Some(other.node.database()), Some(other.node.config())];
    for replacement in replacements {
        for name in ["outboxd.db", "outboxd.db-wal", "second.db", "second.db-wal"] {
            let _ = std::fs::remove_file(shop.path(name));
        }
        if let Some(file) = &replacement {
            std::fs::copy(file, shop.outbox()).expect("copy");
        }
        assert!(shop.start_with_outbox("second.db"), "{replacement:?}: {}", shop.node.log());
        shop.node.stop(TIMEOUT).expect("stop");
    }
}

#[test]
fn log_of_a_lost_outbox_is_sent_from_a_moved_file_but_not_from_a_copy() {
    let mut shop = Shop::stopped_in_directory("lost.db", false);
    std::fs::remove_file(shop.path("lost.db")).expect("remove the outbox");
    std::fs::copy(shop.path("p/app.db"), shop.path("copy.db")).expect("copy");
    shop.node.set("capture.database", "copy.db");
    assert!(shop.start_with_outbox("staging.db"));
    shop.assert_events(0, &[]);
    assert_eq!(shop.node.status().expect("status")["capture"]["missed"], json!([]));
    shop.node.stop(TIMEOUT).expect("stop");

    shop.rename("p/app.db", "app.db");
    shop.node.set("capture.database", "app.db");
    assert!(shop.start_with_outbox("outboxd.db"));
    shop.assert_events(0, &["notes.updated 1"]);
    assert_eq!(shop.node.status().expect("status")["capture"]["missed"], json!(["notes"]));
}

#[test]
fn outbox_that_has_moved_with_the_file_is_not_left_behind() {
    for (outbox, is_read_only) in [("var/events.db", false), ("outboxd.db", true)] {
        let mut shop = Shop::stopped_in_directory(&format!("p/{outbox}"), is_read_only);
        shop.rename("p", "q");
        shop.node.set("capture.database", "q/app.db");
        assert!(!shop.start_with_outbox("second.db"));
        assert!(!shop.path("second.db").exists());
        let moved = shop.path(&format!("q/{outbox}")).display().to_string();
        let log = shop.node.log();
        assert_contains(&log, &[&format!("`--database {moved}`")]);
        assert_eq!(log.contains("db init"), is_read_only, "{log}");
        assert!(shop.start_with_outbox(&moved));
        shop.assert_events(0, &["notes.created 1"]);
    }
}

#[test]
fn read_only_outbox_above_a_moved_file_is_not_left_behind_but_that_of_another_file_is() {
    let mut shop = Shop::stopped_in_directory("outboxd.db", true);
    std::fs::create_dir(shop.path("q")).expect("create the directory");
    shop.rename("p", "q/p");
    for name in ["outboxd.db", "outboxd.db-wal"].into_iter().filter(|name| shop.path(name).exists()) {
        shop.rename(name, &format!("q/{name}"));
    }
    shop.node.set("capture.database", "q/p/app.db");
    assert!(!shop.start_with_outbox("second.db"));
    assert_contains(&shop.node.log(), &[&format!("`--database {}`", shop.path("q/outboxd.db").display())]);

    std::fs::copy(shop.path("q/p/app.db"), shop.path("q/p/var/app.db")).expect("copy");
    shop.node.set("capture.database", "q/p/var/app.db");
    assert!(shop.start_with_outbox("second.db"));
}

#[test]
fn doctor_does_not_send_a_copy_of_the_outbox_to_the_file_of_the_original() {
    for is_read_only in [false, true] {
        let mut shop = Shop::stopped_in_directory("outboxd.db", is_read_only);
        shop.run("db backup clone.db");
        shop.node.unset("capture").write_config().expect("write config");
        let advice = format!("--capture-from {}", shop.path("p/app.db").display());
        let doctor = |outbox| shop.node.cli(&["doctor", "--database", outbox]).expect("run doctor").stdout;
        assert_contains(&doctor("outboxd.db"), &[&advice]);
        let of_clone = doctor("clone.db");
        assert!(!of_clone.contains(&advice) && of_clone.contains("--capture-from FILE"), "{of_clone}");
    }
}

#[test]
fn dev_refuses_a_second_outbox_for_triggers() {
    let mut shop = Shop::stopped_in_directory("p/outboxd.db", false);
    for directory in ["p", "q"] {
        shop.rename("p", directory);
        shop.node.set("capture.database", format!("{directory}/app.db")).write_config().expect("write config");
        let refused = shop.node.cli(&["dev", "--database", "dev.db"]).expect("dev exits");
        assert_eq!(refused.code, Some(78), "{refused:?}");
        assert_contains(&refused.stderr, &["captured by another outbox", &format!("{directory}/outboxd.db")]);
        assert!(!shop.path("dev.db").exists());
    }
}

#[test]
fn read_only_dev_is_neither_refused_nor_remembered() {
    let mut shop = Shop::with_remembered_outbox();
    let mut command = shop.node.command(&["dev", "--database", "dev.db"]);
    command.env("XDG_STATE_HOME", shop.path("state"));
    let log = shop.path("dev.log");
    command.stdout(std::fs::File::create(&log).expect("create the log"));
    let _dev = Process::spawn(&mut command, "outboxd dev").expect("start dev");
    await_containing("waiting for events", TIMEOUT, || std::fs::read_to_string(&log).unwrap_or_default());
    std::fs::remove_file(shop.outbox()).expect("remove the outbox");
    assert!(shop.start_with_outbox("second.db"), "{}", shop.node.log());
}

#[test]
fn daemon_is_ready_during_the_first_pass_and_says_afterwards_that_it_has_started() {
    let mut shop = Shop::new();
    shop.execute(FILL);
    let lock = shop.lock();
    shop.node.set("capture.read_only", true).start().expect("start daemon");
    shop.await_locked_first_pass();
    assert!(!shop.node.log().contains(STARTED), "{}", shop.node.log());
    drop(lock);
    await_containing(STARTED, TIMEOUT, || shop.node.log());
    shop.execute("UPDATE notes SET body = 'new' WHERE id = 20000");
    shop.assert_events(0, &["notes.updated 20000"]);

    // With the hashes, a lock hides no change.
    shop.node.stop(TIMEOUT).expect("stop");
    let _lock = shop.lock();
    shop.node.start().expect("start daemon");
    await_eq("the second start", 2, TIMEOUT, || shop.node.log().matches(STARTED).count());
}

#[test]
fn reload_returns_after_the_first_pass() {
    let mut shop = Shop::new();
    shop.execute(&format!("{FILL}; CREATE TABLE tags (id INTEGER PRIMARY KEY)"));
    shop.node.set("capture.read_only", true).set("capture.tables", vec!["tags"]).start().expect("start daemon");
    await_containing(STARTED, TIMEOUT, || shop.node.log());
    let lock = shop.lock();
    shop.node.set("capture.tables", vec!["*"]).write_config().expect("write config");
    let reloaded = shop.node.cli_with(&["reload"], |reload| {
        shop.await_locked_first_pass();
        assert!(reload.try_wait().is_none());
        drop(lock);
        reload.wait(TIMEOUT)
    });
    reloaded.expect("run reload").ok().expect("reload");
    shop.execute("UPDATE notes SET body = 'new' WHERE id = 20000");
    shop.assert_events(0, &["notes.updated 20000"]);
}
