//! An application's file that cannot be used is reported in every view, is retried, and loses nothing.

use std::os::unix::fs::FileExt;

use outboxd_capture::declared::Declarations;
use outboxd_capture::inline::declared::Differences;
use outboxd_lab::application;

use super::{NOTES, Shop, TIMEOUT, await_status, eventually};
use crate::support::await_containing;
use crate::support::doctor::DoctorReport;
use crate::support::{http_get, problems};

impl Shop {
    /// Waits until `status`, `doctor`, the log and the metrics report that the capture has stopped.
    fn await_stopped(&self, why: &str) {
        await_status(&self.node, why, TIMEOUT, |status| {
            status["capture"]["log"]["problem"].as_str().is_some_and(|problem| problem.contains(why))
        });
        assert!(self.run("status").contains("changes are not being captured"));
        let report = DoctorReport::run(&self.node);
        assert_eq!(report.exit_code, Some(1));
        let failures = Vec::from_iter(report.findings.iter().filter(|finding| finding["level"] == "fail"));
        assert!(matches!(failures[..], [only] if only["detail"].to_string().contains("app.db")), "{failures:?}");
        assert!(self.node.log().contains(why), "{}", self.node.log());
        let address = self.node.http_address().expect("address");
        eventually("the metric", TIMEOUT, || {
            let (_, metrics) = http_get(&address, "/metrics");
            let is_set = metrics.lines().any(|line| line.contains("\"capture_stopped\"") && line.ends_with(" 1"));
            if is_set { Ok(()) } else { Err(metrics) }
        });
    }

    fn await_recovered(&self) {
        self.assert_replay_equals_table();
        await_status(&self.node, "no problem", TIMEOUT, |status| problems(status).is_empty());
    }
}

#[test]
fn missing_file_is_not_created_and_is_captured_once_it_exists() {
    let mut shop = Shop::without_file();
    shop.node.start().expect("start daemon");
    shop.await_stopped("it does not exist");
    assert!(!shop.node.database().exists());
    shop.execute(&format!("{NOTES}; INSERT INTO notes VALUES (1, 'first')"));
    shop.await_recovered();
}

#[test]
fn locked_file_is_read_after_the_lock() {
    let shop = Shop::start();
    let conn = shop.connect();
    conn.execute_batch("PRAGMA locking_mode = EXCLUSIVE; UPDATE notes SET body = 'locked'").expect("lock");
    super::await_status(&shop.node, "the note", TIMEOUT, |status| status["capture"]["log"]["locked"] == true);
    drop(conn);
    shop.await_recovered();
}

#[test]
fn lock_at_the_first_start_is_reported_and_then_asks_for_a_backfill() {
    for is_read_only in [false, true] {
        let mut shop = Shop::new();
        let conn = shop.connect();
        conn.execute_batch("PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT").expect("lock");
        shop.node.set("capture.read_only", is_read_only).start().expect("start daemon");
        super::await_status(&shop.node, "the wait", TIMEOUT, |status| {
            status["capture"]["external"]["not_begun"] == true
        });
        let status = shop.run("status");
        assert!(status.contains("has not begun") && !status.contains("when the lock is released"), "{status}");
        DoctorReport::run(&shop.node).assert_finding("start of capture", "warn", "has not begun", "capture backfill");
        conn.execute_batch("INSERT INTO notes VALUES (1, 'first')").expect("write");
        drop(conn);
        shop.await_problem("changes_missed", true);
        shop.run("capture backfill --missed");
        shop.assert_events(0, &["notes.snapshot 1"]);
        shop.await_problem("changes_missed", false);
    }
}

#[test]
fn damaged_file_sends_nothing_and_is_left_as_it_is() {
    let mut shop = Shop::start();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.execute("UPDATE notes SET body = 'second'");
    let path = shop.node.database();
    let intact = std::fs::read(&path).expect("read file");
    let file = std::fs::OpenOptions::new().write(true).open(&path).expect("open file");
    file.write_all_at(&vec![0xee; intact.len() - 100], 100).expect("damage file");
    let damaged = std::fs::read(&path).expect("read file");
    shop.node.start().expect("start daemon");
    shop.await_stopped("damaged");
    assert!(std::fs::read(&path).expect("read file") == damaged);
    let repaired = path.with_extension("repaired");
    std::fs::write(&repaired, intact).and_then(|()| std::fs::rename(&repaired, &path)).expect("repair file");
    shop.await_recovered();
    shop.assert_events(1, &["notes.updated 1"]);
}

#[test]
fn second_outbox_is_refused() {
    let first = Shop::start();
    let mut second = Shop::without_file();
    second.node.set("capture.database", first.node.database().display().to_string()).start().expect("start daemon");
    second.await_stopped("it is captured by another outbox");
    await_containing("correct the error that stops the capture", TIMEOUT, || second.node.log());
    first.execute("UPDATE notes SET body = 'second'");
    first.assert_events(1, &["notes.updated 1"]);
    assert!(second.events().is_empty());
}

#[test]
fn daemon_for_another_file_does_not_stand_by_on_the_same_outbox() {
    let shop = Shop::start();
    let other = Shop::new();
    let mut standby = shop.site.standby(&shop.node);
    standby.set("database.path", shop.outbox().display().to_string());
    standby.set("capture.database", other.node.database().display().to_string()).write_config().expect("write config");
    let output = standby.cli(&["run"]).expect("the daemon exits");
    assert_eq!(output.code, Some(78), "{output:?}");
    assert!(output.stderr.contains("can capture only one file; choose another outbox with --database"), "{output:?}");
    assert_eq!(other.count("SELECT count(*) FROM sqlite_master"), 1);
    shop.execute("UPDATE notes SET body = 'second'");
    shop.assert_events(1, &["notes.updated 1"]);
}

#[test]
fn daemon_that_was_not_told_about_the_file_reports_the_growing_log() {
    let mut shop = Shop::start();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.node.unset("capture").start().expect("start daemon");
    shop.await_stopped("capture.database is not set");
}

#[test]
fn doctor_reports_a_long_log_and_a_missing_file_without_a_daemon() {
    let mut shop = Shop::start();
    shop.node.stop(TIMEOUT).expect("stop");
    shop.execute(
        "WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 100001)
        INSERT INTO notes SELECT i, '' FROM n",
    );
    DoctorReport::run(&shop.node).assert_finding("unread changes", "warn", "unread rows", "keep the daemon running");
    std::fs::remove_file(shop.node.database()).expect("remove file");
    DoctorReport::run(&shop.node).assert_finding("change log", "fail", "does not exist", "the daemon retries");
    assert!(shop.run("capture list").contains("does not exist"));
}

#[test]
fn mistaken_flags_change_nothing() {
    let mut shop = Shop::new();
    shop.node.unset("capture").write_config().expect("write config");
    assert!(shop.refusal("run --capture-from app.db").contains("no table is declared"));
    let swapped = shop.refusal("run --capture-from outboxd.db --database app.db --capture notes");
    assert!(swapped.contains("it has an application's table, notes"), "{swapped}");
    assert!(shop.refusal("copy schema app.db").contains("outboxd run --capture-from "));
    assert_eq!(shop.count("SELECT count(*) FROM sqlite_master"), 1);
}

#[test]
fn named_table_that_cannot_be_captured_is_a_problem() {
    let mut shop = Shop::new();
    shop.execute("CREATE TABLE lines (token TEXT PRIMARY KEY); CREATE TABLE scratch (token TEXT PRIMARY KEY)");
    shop.node.set("capture.tables", vec!["lines", "ntoes", "scr*"]).start().expect("start daemon");
    let has_all =
        |status: &serde_json::Value| status["capture"]["skipped"].as_array().is_some_and(|all| all.len() == 3);
    await_status(&shop.node, "the skipped tables", TIMEOUT, has_all);
    // The monitor of inline captures runs too, and must leave the list alone.
    shop.node.stop(TIMEOUT).expect("stop");
    let own = application::open(&shop.outbox()).expect("open outbox");
    let differences = Differences::read(&own, &Declarations::default()).expect("read");
    assert_eq!(differences.changed_survey(&own, &Declarations::default()).expect("read"), None);
    shop.node.start().expect("start daemon");
    let status = shop.run("status");
    assert!(status.contains("2 tables are not captured") && status.contains("scratch: its key token"), "{status}");
    DoctorReport::run(&shop.node).assert_finding("declared tables", "warn", "did you mean", "");
}
