//! An external capture repairs itself: after a gap, exactly the rows that differ get events.

use outboxd_capture::external::Notice;
use outboxd_capture::{CaptureOptions, Image};
use serde_json::json;

use super::kinds::{Gap, Kind, backup};
use super::{TestDb, of};
use crate::support::texts;

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, a, b)";

/// Returns a captured table with the rows 1 to 3, whose events have been delivered.
fn three_rows(options: &CaptureOptions) -> TestDb {
    let file = Kind::External.captured(TABLE, options);
    file.run("INSERT INTO t VALUES (1, 'a1', 'b1'), (2, 'a2', NULL), (3, 'a3', 'b3')");
    file.clear_events();
    file
}

/// Changes that leave row 2 as it was, and their events after a gap.
const CHANGES: &str = "UPDATE t SET a = 'x'; UPDATE t SET a = 'a2' WHERE id = 2; DELETE FROM t WHERE id = 3;
    INSERT INTO t VALUES (4, 'a4', 'b4'), (5, 'a5', 'b5'); DELETE FROM t WHERE id = 5";
const DIFFERENCES: [&str; 3] = ["t.updated 1 2", "t.created 4 1", "t.deleted 3 2"];

/// Rebuilds the table as SQLite's documentation recommends, and runs `sql` while it has no triggers.
fn rebuild_with_triggers(file: &TestDb, sql: &str) {
    let triggers = texts(&file.conn, "SELECT sql FROM sqlite_master WHERE type = 'trigger' ORDER BY rowid").join(";");
    file.run(&format!(
        "BEGIN; CREATE TABLE n (id INTEGER PRIMARY KEY, a, b); INSERT INTO n SELECT * FROM t; DROP TABLE t;
         ALTER TABLE n RENAME TO t; {sql}; {triggers}; COMMIT"
    ));
}

#[test]
fn after_a_gap_exactly_the_rows_that_differ_get_events() {
    for gap in [Gap::DropTriggers, Gap::EmptyLog] {
        let mut file = three_rows(&CaptureOptions { image: Some(Image::Both), ..of("t") });
        file.cause(gap);
        file.run(CHANGES);
        file.settle();
        assert_eq!(file.history(), DIFFERENCES, "{gap:?}");
        assert_eq!(file.data()[0], json!({"before": null, "after": {"id": 1, "a": "x", "b": "b1"}}));
        assert_eq!(file.data()[2], json!({"before": {"id": 3}, "after": null}));
        let Some(Notice::Compared { findings, .. }) = file.daemon().notices().pop() else { panic!("no comparison") };
        assert_eq!([findings.rows, findings.created, findings.updated, findings.deleted], [3, 1, 1, 1]);
    }
}

#[test]
fn rebuild_that_changes_nothing_sends_nothing() {
    let mut file = three_rows(&of("t"));
    for migration in [
        "CREATE TABLE n (b, a, id INTEGER PRIMARY KEY); INSERT INTO n SELECT b, a, id FROM t; DROP TABLE t;
         ALTER TABLE n RENAME TO t",
        "ALTER TABLE t RENAME TO old; CREATE TABLE t (id INT PRIMARY KEY, a, b, c) WITHOUT ROWID;
         INSERT INTO t SELECT id, a, b, NULL FROM old; DROP TABLE old",
        "ALTER TABLE t DROP COLUMN c",
        "VACUUM",
    ] {
        file.run(migration);
        file.settle();
        assert_eq!(file.history(), [""; 0], "{migration}");
    }
    file.run("DELETE FROM t WHERE id = 1");
    assert_eq!(file.history(), ["t.deleted 1 2"]);
}

#[test]
fn generated_real_is_the_same_in_the_log_and_in_a_comparison() {
    const TABLE: &str =
        "CREATE TABLE t (id INTEGER PRIMARY KEY, a, virtual_copy REAL AS (a), stored_copy DOUBLE AS (a) STORED)";
    let mut file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 4), (2, 0.5), (3, 'text'), (4, NULL)");
    assert_eq!(file.data()[0], json!({"id": 1, "a": 4, "virtual_copy": 4.0, "stored_copy": 4.0}));
    file.clear_events();
    file.cause(Gap::DropTriggers);
    file.settle();
    assert_eq!(file.history(), [""; 0]);
}

#[test]
fn gap_is_found_although_the_triggers_were_put_back() {
    let mut file = three_rows(&of("t"));
    rebuild_with_triggers(&file, CHANGES);
    file.settle();
    assert_eq!(file.history(), DIFFERENCES);

    // This leaves no trace but the schema version.
    let mut file = three_rows(&of("t"));
    let triggers = texts(&file.conn, "SELECT sql FROM sqlite_master WHERE type = 'trigger' ORDER BY rowid").join(";");
    file.cause(Gap::DropTriggers);
    file.run(&format!("{CHANGES}; {triggers}"));
    file.settle();
    assert_eq!(file.history(), DIFFERENCES);
}

#[test]
fn column_that_is_dropped_and_added_again_changes_the_rows_that_had_a_value() {
    let mut file = three_rows(&of("t"));
    file.run("ALTER TABLE t DROP COLUMN b; ALTER TABLE t ADD COLUMN b");
    file.settle();
    assert_eq!(file.history(), ["t.updated 1 2", "t.updated 3 2"]);
}

#[test]
fn inline_capture_has_missed_changes_if_a_column_takes_the_name_of_a_renamed_one() {
    let mut file = super::kinds::Kind::Inline.file("CREATE TABLE t (id INTEGER PRIMARY KEY, a TEXT)");
    file.capture(&of("t"));
    file.run("INSERT INTO t VALUES (1, 'x'); ALTER TABLE t RENAME a TO old_a; ALTER TABLE t ADD a TEXT");
    assert!(file.follow()[0].missed);
}

#[test]
fn inline_capture_has_missed_changes_if_two_columns_swap_their_names() {
    let mut file = Kind::Inline.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 'a1', 'b1')");
    file.run("ALTER TABLE t RENAME a TO z; ALTER TABLE t RENAME b TO a; ALTER TABLE t RENAME z TO b");
    assert!(file.follow()[0].missed);
}

#[test]
fn rows_that_differ_after_a_change_of_columns_get_snapshots() {
    let mut file = three_rows(&of("t"));
    file.run("ALTER TABLE t RENAME COLUMN b TO c");
    file.settle();
    assert_eq!(file.history(), ["t.snapshot 1 2", "t.snapshot 3 2"]);
    assert_eq!(file.data()[0], json!({"id": 1, "a": "a1", "c": "b1"}));
}

#[test]
fn log_rows_from_before_a_migration_keep_their_columns() {
    let mut file = three_rows(&of("t"));
    file.run("UPDATE t SET a = 'x' WHERE id = 2; ALTER TABLE t DROP COLUMN a; UPDATE t SET b = 'y' WHERE id = 2");
    file.settle();
    assert_eq!(file.data()[..2], [json!({"id": 2, "a": "x", "b": null}), json!({"id": 2, "b": "y"})]);
}

#[test]
fn changed_primary_key_ends_the_old_ids() {
    let mut file = three_rows(&of("t"));
    file.run(
        "CREATE TABLE n (id, a TEXT PRIMARY KEY, b); INSERT INTO n SELECT * FROM t WHERE id < 3; DROP TABLE t;
         ALTER TABLE n RENAME TO t",
    );
    file.settle();
    assert_eq!(file.history(), ["t.deleted 1 2", "t.deleted 2 2", "t.deleted 3 2", "t.created a1 1", "t.created a2 1"]);
    assert_eq!(file.data()[0], json!({"id": 1}));
}

#[test]
fn deletion_in_a_gap_has_the_current_image() {
    let mut file = three_rows(&of("t"));
    file.capture(&CaptureOptions { image: Some(Image::Both), ..of("t") });
    file.cause(Gap::DropTriggers);
    file.run("DELETE FROM t WHERE id = 1");
    file.settle();
    assert_eq!(file.data(), [json!({"before": {"id": 1}, "after": null})]);
}

#[test]
fn dropped_log_is_created_again_at_once() {
    let mut file = three_rows(&of("t"));
    file.run("UPDATE t SET a = 'unread' WHERE id = 1");
    file.cause(Gap::DropLog);
    assert!(file.error_of("DELETE FROM t").contains("outboxd_changes"));
    file.daemon().catch_up();
    file.reload_schema();
    file.run("DELETE FROM t WHERE id = 2");
    assert_eq!(file.history(), ["t.updated 1 2", "t.deleted 2 2"]);
}

#[test]
fn rows_that_were_deleted_from_the_middle_of_the_log_are_a_gap() {
    let mut file = three_rows(&of("t"));
    file.run("UPDATE t SET a = 'x'; DELETE FROM outboxd_changes WHERE v1 = 2");
    file.settle();
    assert_eq!(file.history(), ["t.updated 1 2", "t.updated 3 2", "t.updated 2 2"]);
}

#[test]
fn restore_is_noticed_although_the_numbers_of_the_log_repeat() {
    let mut file = three_rows(&of("t"));
    let earlier = backup(&file.conn);
    file.run("UPDATE t SET a = 'undone' WHERE id = 1");
    file.clear_events();
    file.restore(Some(&earlier));
    file.run("UPDATE t SET a = 'x' WHERE id > 1");
    file.settle();
    assert_eq!(file.history(), ["t.updated 1 3", "t.updated 2 2", "t.updated 3 2"]);
    assert!(file.daemon().notices().contains(&Notice::Gap));
}

#[test]
fn restore_is_noticed_although_the_schema_version_repeats() {
    let mut file = three_rows(&of("t"));
    let earlier = backup(&file.conn);
    file.run("CREATE TABLE of_one_branch (x)");
    file.settle();
    file.restore(Some(&earlier));
    file.run("ALTER TABLE t ADD COLUMN of_another DEFAULT 1");
    file.settle();
    assert_eq!(file.history(), ["t.snapshot 1 2", "t.snapshot 2 2", "t.snapshot 3 2"]);
}

#[test]
fn reset_deletes_the_rows_that_do_not_come_back() {
    let mut file = three_rows(&of("t"));
    file.restore(None);
    file.run(&format!("{TABLE}; INSERT INTO t VALUES (1, 'x', 'b1'), (2, 'a2', NULL), (4, 'a4', 'b4')"));
    file.settle();
    assert_eq!(file.history(), DIFFERENCES);
}

#[test]
fn table_that_comes_back_is_compared_with_what_it_had() {
    let mut file = three_rows(&of("t"));
    file.run("CREATE TABLE kept AS SELECT * FROM t; DROP TABLE t");
    file.daemon().settle();
    assert_eq!(file.history(), [""; 0]);
    file.run(&format!("{TABLE}; INSERT INTO t SELECT * FROM kept; {CHANGES}"));
    file.settle();
    assert_eq!(file.history(), DIFFERENCES);
}

#[test]
fn table_that_is_declared_again_is_compared_with_what_it_had() {
    let mut file = three_rows(&of("t"));
    let with_triggers = backup(&file.conn);
    file.remove_capture("t");
    file.restore(Some(&with_triggers));
    file.run(CHANGES);
    file.settle();
    assert_eq!(file.history(), [""; 0]);
    assert!(outboxd_capture::list(file.outbox()).unwrap().is_empty());
    file.capture(&of("t"));
    assert_eq!(file.history(), DIFFERENCES);
}

#[test]
fn table_that_takes_the_type_of_an_undeclared_one_is_compared_with_its_rows() {
    let mut file = three_rows(&of("t"));
    file.run("CREATE TABLE n (id INTEGER PRIMARY KEY, a, b); INSERT INTO n SELECT * FROM t WHERE id < 3");
    file.remove_capture("t");
    file.capture(&CaptureOptions { aggregate_type: Some("t".into()), ..of("n") });
    assert_eq!(file.history(), ["t.deleted 3 2"]);
}

#[test]
fn repair_waits_for_a_migration_but_not_for_a_schema_that_never_rests() {
    let mut file = three_rows(&of("t"));
    file.cause(Gap::DropTriggers);
    file.run(CHANGES);
    let repaired_after = (0..70).find(|second| {
        file.run(&format!("CREATE TABLE step{second} (x)"));
        let is_repaired = !file.history().is_empty();
        file.daemon().advance(1);
        is_repaired
    });
    assert_eq!(repaired_after, Some(60));
    assert_eq!(file.history(), DIFFERENCES);
}

#[test]
fn temporary_table_of_a_long_migration_is_not_captured() {
    let mut file = three_rows(&of("t"));
    file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
    // The first repair of a schema that keeps changing is after a minute.
    for second in 0..70 {
        if second == 40 {
            file.run("CREATE TABLE t_backup (id INTEGER PRIMARY KEY, a, b); INSERT INTO t_backup SELECT * FROM t");
        }
        file.run("CREATE VIEW step AS SELECT 1; DROP VIEW step");
        file.daemon().catch_up();
        file.daemon().advance(1);
    }
    file.run("DROP TABLE t_backup");
    file.settle();
    assert_eq!(file.history(), [""; 0]);
}

#[test]
fn many_tables_get_their_triggers_although_a_renamed_one_has_taken_the_names() {
    let tables =
        |name: &str| Vec::from_iter((0..9).map(|i| format!("CREATE TABLE {name}{i} (id INTEGER PRIMARY KEY);")));
    let mut file = Kind::External.file(&tables("t").concat());
    file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
    file.settle();
    let renames: String = (0..9).map(|i| format!("ALTER TABLE t{i} RENAME TO u{i};")).collect();
    file.run(&(renames + &tables("t").concat()));
    file.settle();
    for table in file.daemon().report().tables() {
        file.run(&format!("INSERT INTO {table} VALUES (1)"));
    }
    assert_eq!(file.history().len(), 18);
}

#[test]
fn table_that_appears_later_gets_events_for_its_rows() {
    let mut file = three_rows(&of("t"));
    file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
    file.settle();
    file.run("CREATE TABLE later (x REAL PRIMARY KEY); INSERT INTO later VALUES (0.1), (2)");
    file.settle();
    file.run("DELETE FROM later WHERE x = 2");
    assert_eq!(file.history(), ["later.created 0.1 1", "later.created 2.0 1", "later.deleted 2.0 2"]);
}
