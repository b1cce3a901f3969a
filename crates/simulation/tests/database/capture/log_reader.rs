//! The log reader: its batches, its first comparison, and what happens to outboxd's own file.

use outboxd_capture::external::Notice;
use outboxd_capture::external::reader::ReaderSettings;
use outboxd_capture::{CaptureOptions, Image};
use outboxd_store::sqlite::error::StoreError;
use serde_json::json;

use super::kinds::{Daemon, Kind, backup, replace_file};
use super::{TestDb, connect, names, of};
use crate::support::texts;

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, a)";

fn insert_rows(count: usize, value: &str) -> String {
    format!(
        "WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < {count})
         INSERT INTO t (a) SELECT {value} FROM s"
    )
}

impl TestDb {
    /// Performs one step, and returns the number of events that it has written.
    fn events_of_a_step(&self) -> usize {
        let events = || texts(&self.daemon().conn, "SELECT event_id FROM outbox_events").len();
        let before = events();
        self.daemon().step(true).unwrap();
        events() - before
    }
}

#[test]
fn huge_transaction_is_read_in_batches_of_limited_rows_and_bytes() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    file.limit_batches(100);
    file.run(&insert_rows(150, "i"));
    assert_eq!([file.events_of_a_step(), file.events_of_a_step()], [100, 50]);
    file.run(&insert_rows(5, "printf('%.*c', 1048576, 'x')"));
    assert_eq!([file.events_of_a_step(), file.events_of_a_step()], [4, 1]);
}

#[test]
fn log_is_pruned_once_the_application_is_idle() {
    let file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 'value')");
    file.daemon().catch_up();
    assert!(file.has_logged("value"));
    file.daemon().settle();
    assert_eq!(file.log_length(), 0);
    assert!(!file.has_logged("value"), "the marker has no values");
    file.run("DELETE FROM t");
    assert_eq!(file.history(), ["t.created 1 1", "t.deleted 1 2"]);
}

#[test]
fn log_with_a_hole_is_pruned() {
    let file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 1); UPDATE outboxd_changes SET seq = 50000 WHERE op <> 0");
    file.daemon().settle();
    assert_eq!(file.log_length(), 0);
    assert_eq!(file.history(), ["t.created 1 1"]);
}

#[test]
fn existing_rows_have_no_events_but_their_changes_during_the_first_comparison_do() {
    let mut file = Kind::External.file(&format!("{TABLE}; {}", insert_rows(6, "i")));
    file.limit_batches(2);
    file.reconfigure(|settings| settings.declarations.tables = vec!["t".into()]);
    while !file.daemon().reader.borrow().status().is_planned {
        assert_eq!(file.events_of_a_step(), 0);
    }
    let progress = file.daemon().report().summary(&file.daemon().conn).unwrap().comparing;
    assert_eq!(progress[0].rows, 2);
    file.run("UPDATE t SET a = 0 WHERE id IN (1, 5); DELETE FROM t WHERE id = 6; INSERT INTO t VALUES (7, 7)");
    file.settle();
    assert_eq!(file.history(), ["t.updated 1 1", "t.updated 5 1", "t.deleted 6 1", "t.created 7 1"]);
}

#[test]
fn job_from_an_earlier_state_is_refused() {
    let file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 1)");
    let mut delayed = None;
    let mut delay = |job| {
        delayed = Some(job);
        Err(StoreError::Crashed("the leader is frozen".into()))
    };
    file.daemon().step_with(&mut delay, true).unwrap_err();
    file.daemon().catch_up();
    assert!(matches!(file.daemon().commit(&delayed.unwrap()), Err(StoreError::Conflict(_))));
    assert_eq!(file.history(), ["t.created 1 1"]);
}

#[test]
fn change_that_is_read_again_keeps_its_event_id_and_time() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    let earlier = backup(file.outbox());
    file.run("INSERT INTO t VALUES (1, 1), (2, 2); UPDATE t SET a = 0; DELETE FROM t");
    let events = file.payloads();
    file.restore_outbox(Some(&earlier));
    assert_eq!(events.len(), 6);
    assert_eq!(file.payloads(), events);
}

#[test]
fn restored_outbox_compares_the_tables_if_the_log_was_pruned() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 1), (2, 2), (3, 3)");
    file.clear_events();
    let earlier = backup(file.outbox());
    file.run("UPDATE t SET a = 0 WHERE id = 1; DELETE FROM t WHERE id = 2");
    file.settle();
    file.restore_outbox(Some(&earlier));
    file.run("INSERT INTO t VALUES (4, 4)");
    file.settle();
    assert_eq!(file.history(), ["t.created 4 1", "t.updated 1 2", "t.deleted 2 2"]);
}

#[test]
fn log_rows_of_triggers_that_a_restored_outbox_does_not_know_are_a_gap() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    let earlier = backup(file.outbox());
    file.run("ALTER TABLE t ADD COLUMN b");
    file.settle();
    file.restore_outbox(Some(&earlier));
    file.run("INSERT INTO t VALUES (1, 2, 3)");
    file.settle();
    assert_eq!(file.data(), [json!({"id": 1, "a": 2, "b": 3})]);
}

#[test]
fn lost_outbox_asks_for_a_backfill_and_its_backup_can_still_be_restored() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 1)");
    let earlier = backup(file.outbox());
    file.run("UPDATE t SET a = 2");
    file.restore_outbox(None);
    file.daemon().settle();
    assert!(file.daemon().notices().contains(&Notice::TakenOver));
    assert_eq!(file.daemon().report().tables_needing_backfill(), ["t"]);

    file.restore_outbox(Some(&earlier));
    file.settle();
    assert_eq!(file.history(), ["t.created 1 1", "t.updated 1 2"]);
    assert_eq!(file.daemon().report().tables_needing_backfill(), [""; 0]);
}

#[test]
fn second_outbox_is_refused_and_a_standby_is_not() {
    let file = Kind::External.captured(TABLE, &of("t"));
    let settings = file.daemon().settings.clone();
    let error = refusal(&file.other_daemon("second.db", false));
    assert!(error.contains(&format!("another outbox, {}", settings.outbox.display())), "{error}");

    file.run("INSERT INTO t VALUES (1, 1)");
    Daemon::start(settings).catch_up();
    file.run("DELETE FROM t");
    assert_eq!(file.history(), ["t.created 1 1", "t.deleted 1 2"]);
}

impl TestDb {
    /// Starts a daemon on another file beside the application's, which is new or a copy of the outbox.
    fn other_daemon(&self, name: &str, is_copy: bool) -> Daemon {
        let outbox = self.path.with_file_name(name);
        replace_file(&outbox, is_copy.then(|| backup(self.outbox())).as_deref());
        Daemon::start(ReaderSettings { outbox, ..self.daemon().settings.clone() })
    }
}

fn refusal(daemon: &Daemon) -> String {
    (0..3).find_map(|_| daemon.step(true).err()).unwrap().to_string()
}

#[test]
fn copy_of_the_outbox_is_refused_until_the_original_is_gone_and_then_guards_the_log() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    let copy = file.other_daemon("moved.db", true);
    assert!(refusal(&copy).contains("outboxd.db, and there can be only one"));
    assert!(!refusal(&copy).contains("delete"));

    file.run("INSERT INTO t VALUES (1, 1); UPDATE t SET a = 2");
    let original = file.daemon.replace(copy).unwrap().settings.outbox;
    replace_file(&original, None);
    assert_eq!(file.history(), ["t.created 1 1", "t.updated 1 2"]);
    assert!(!file.daemon().notices().contains(&Notice::Gap));
    assert!(refusal(&file.other_daemon("outboxd.db", false)).contains("moved.db, and there can be only one"));
}

#[test]
fn other_application_is_refused_until_the_former_file_is_gone() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 1); UPDATE t SET a = 2");
    let moved = file.path.with_file_name("moved.db");
    replace_file(&moved, Some(&backup(&file.conn)));
    file.reconfigure(|settings| settings.application.clone_from(&moved));
    assert!(refusal(file.daemon()).contains("app.db, and it can capture only one file"));

    file.restore(None);
    file.settle();
    assert_eq!(file.history(), ["t.created 1 1", "t.updated 1 2"]);
    file.conn = connect(&moved);
    file.path = moved;
    assert!(refusal(&file.other_daemon("second.db", false)).contains("there can be only one"));
}

/// In two containers, two outboxes can have the same path, and each takes the other for a file that was lost.
#[test]
fn running_reader_gives_way_to_the_outbox_that_has_taken_its_log() {
    let file = Kind::External.captured(TABLE, &of("t"));
    file.run("UPDATE outboxd_changes SET v1 = json_set(v1, '$.log', 1, '$.owner', 2, '$.predecessor', v1 ->> 'owner')");
    let error = file.daemon().step(true).unwrap_err().to_string();
    assert!(error.contains("another outbox"), "{error}");
}

#[test]
fn excluded_and_withheld_values_are_never_logged() {
    let file = Kind::External.captured(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, a, phone UNIQUE, password)",
        &CaptureOptions { image: Some(Image::Both), exclude: names(&["phone"]), ..of("t") },
    );
    file.run(
        "INSERT INTO t VALUES (1, 'shown', 'hidden', 'hidden'); REPLACE INTO t VALUES (2, 'shown', 'hidden', 'hidden');
         UPDATE t SET id = 3; DELETE FROM t",
    );
    assert!(file.has_logged("shown") && !file.has_logged("hidden"));
    assert_eq!(file.history().len(), 6);
}

#[test]
fn table_that_is_too_wide_is_skipped_and_the_others_are_captured() {
    let columns = Vec::from_iter((1..2_000).map(|i| format!("c{i}"))).join(", ");
    let mut file = Kind::External.file(&format!("{TABLE}; CREATE TABLE wide (id INTEGER PRIMARY KEY, {columns})"));
    file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
    file.daemon().settle();
    assert_eq!(file.daemon().report().tables(), ["t"]);
    let is_explained =
        |notice: &Notice| matches!(notice, Notice::Skipped(table) if table.reason.contains("2000 columns"));
    assert!(file.daemon().notices().iter().any(is_explained));
}
