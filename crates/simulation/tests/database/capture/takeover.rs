//! What a new outbox sends of the log that a lost outbox has left.

use outboxd_capture::CaptureOptions;
use outboxd_capture::declared::QueryDeclaration;
use serde_json::json;

use super::kinds::Kind;
use super::{TestDb, names, of};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, code NOT NULL UNIQUE, a);
    INSERT INTO t VALUES (1, 'one', 1), (2, 'two', 2), (3, 'three', 3), (4, 'four', 4)";

const CHANGES: &str = "UPDATE t SET a = 0 WHERE id = 1; UPDATE t SET a = 9 WHERE id = 1; DELETE FROM t WHERE id = 2";

fn lost_after(changes: &str) -> TestDb {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    file.run(changes);
    file.restore_outbox(None);
    file
}

#[test]
fn each_logged_key_is_sent_once_with_its_current_state() {
    let mut file = lost_after(&format!(
        "{CHANGES}; REPLACE INTO t VALUES (5, 'three', 5); INSERT OR IGNORE INTO t VALUES (6, 'four', 6)"
    ));
    file.settle();
    assert_eq!(file.history(), ["t.updated 1 1", "t.updated 5 1", "t.deleted 2 1", "t.deleted 3 1"]);
    assert_eq!(file.data()[0], json!({"id": 1, "code": "one", "a": 9}));
    assert_eq!(file.daemon().report().tables_needing_backfill(), ["t"]);
}

#[test]
fn logged_keys_are_read_after_a_migration() {
    const REBUILD: &str = "CREATE TABLE n (id INTEGER PRIMARY KEY, code NOT NULL UNIQUE, a);
        INSERT INTO n SELECT * FROM t; DROP TABLE t; ALTER TABLE n RENAME TO t";
    for migration in ["ALTER TABLE t ADD b", "ALTER TABLE t RENAME id TO nr", REBUILD] {
        let mut file = lost_after(&format!("{CHANGES}; {migration}"));
        file.settle();
        assert_eq!(file.history(), ["t.updated 1 1", "t.deleted 2 1"], "{migration}");
    }
}

#[test]
fn only_changes_under_another_key_cause_a_backfill() {
    for (changes, events) in [(CHANGES, 3), ("", 0)] {
        let mut file = lost_after(changes);
        file.capture(&CaptureOptions { key: names(&["code"]), ..of("t") });
        assert_eq!(file.history().len(), events);
    }
}

#[test]
fn change_just_before_the_log_starts_anew_is_sent() {
    let mut file = lost_after("DELETE FROM t WHERE id = 2");
    let daemon = file.daemon();
    let mut write = |job| {
        if format!("{job:?}").contains("Inherit(") {
            file.run("DELETE FROM t WHERE id = 3");
        }
        daemon.commit(&job)
    };
    for _ in 0..5 {
        daemon.step_with(&mut write, true).unwrap();
    }
    file.settle();
    assert_eq!(file.history(), ["t.deleted 2 1", "t.deleted 3 1"]);
}

#[test]
fn documents_with_logged_keys_are_sent() {
    let mut file = Kind::External.file(TABLE);
    let query = QueryDeclaration {
        aggregate_type: "doc".into(),
        sql: "SELECT id, a FROM t".into(),
        ..QueryDeclaration::default()
    };
    file.reconfigure(|settings| settings.declarations.queries = vec![query]);
    file.settle();
    file.run(CHANGES);
    file.restore_outbox(None);
    file.settle();
    assert_eq!(file.history(), ["doc.updated 1 1", "doc.deleted 2 1"]);
}
