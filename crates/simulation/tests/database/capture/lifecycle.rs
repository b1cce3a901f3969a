//! The lifecycle of a capture: versions, drift, refresh and removal.

use outboxd_admin::maintenance::{check, uninstall};
use outboxd_admin::reports::browse;
use outboxd_capture::{self as capture, CaptureInfo, CaptureOptions, CaptureState, DriftState, Image};
use outboxd_store::sqlite::error::StoreError;
use serde_json::json;

use super::{ITEMS, TestDb, file, of};
use crate::support::texts;

#[test]
fn versions_survive_purges_removals_and_manual_events() {
    let mut file = TestDb::captured("CREATE TABLE t (id TEXT PRIMARY KEY, n)", &of("t"));
    file.run("INSERT INTO t VALUES ('a', 1); UPDATE t SET n = 2; DELETE FROM outbox_events; UPDATE t SET n = 3");
    assert_eq!(file.history(), ["t.updated a 3"]);
    let removed = file.change(|tx| capture::inline::remove(tx, "uid 1", "T", false, false)).unwrap();
    assert_eq!((removed.state, removed.detail.as_str()), (CaptureState::Removed, ""));
    file.run("UPDATE t SET n = 4");
    assert_eq!(file.history().len(), 1, "no longer captured");
    file.run("INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version, payload_json)
        VALUES ('by-hand', 't', 'a', 8, 't.noted', 1, '{}')");
    assert!(file.add(&of("t")).unwrap().detail.contains("versions continue above them"));
    file.run("UPDATE t SET n = 5");
    assert_eq!(file.history(), ["t.updated a 3", "t.noted a 8", "t.updated a 9"]);
    file.change(|tx| capture::inline::remove(tx, "uid 1", "t", true, false)).unwrap();
    file.run("DELETE FROM outbox_events");
    file.add(&of("t")).unwrap();
    file.run("UPDATE t SET n = 6");
    assert_eq!(file.history(), ["t.updated a 1"], "the version counters were deleted on request");
}

#[test]
fn removal_restores_the_original_schema() {
    let mut file = file("CREATE TABLE t (id TEXT PRIMARY KEY, n); CREATE UNIQUE INDEX u ON t (lower(n));");
    let schema = "SELECT type || name || coalesce(sql, '') FROM sqlite_master ORDER BY 1";
    let before = texts(&file.conn, schema);
    file.add(&of("t")).unwrap();
    file.run("INSERT INTO t VALUES ('a', 'x'); INSERT OR IGNORE INTO t VALUES ('b', 'X')");
    assert_eq!(texts(&file.conn, schema).len(), before.len() + 7);
    file.change(|tx| capture::inline::remove(tx, "uid 1", "t", true, false)).unwrap();
    assert_eq!(texts(&file.conn, schema), before);
    for table in ["outboxd_captures", "outboxd_capture_rows", "outboxd_versions"] {
        assert_eq!(file.number(&format!("SELECT count(*) FROM {table}")), 0, "{table}");
    }
    let rows = browse::audit_entries(&file.conn, 9).unwrap();
    let verbs: Vec<&str> = rows.iter().rev().map(|r| r.verb.as_str()).collect();
    assert_eq!(verbs, ["capture add", "capture remove"]);
    assert!(rows.iter().all(|r| r.actor == "uid 1" && r.target == "t"), "{rows:?}");
    let error = file.change(|tx| capture::inline::remove(tx, "", "t", false, false)).unwrap_err();
    assert!(matches!(error, StoreError::NotFound(_)), "{error:?}");
}

fn only(file: &TestDb) -> CaptureInfo {
    let mut list = file.list();
    assert_eq!(list.len(), 1);
    list.remove(0)
}

#[test]
fn recreated_table_gets_its_triggers_back() {
    let mut file = TestDb::captured("CREATE TABLE t (id TEXT PRIMARY KEY, n)", &of("t"));
    file.run("ALTER TABLE t ADD COLUMN note; ALTER TABLE t RENAME TO u; ALTER TABLE u RENAME TO t");
    assert_eq!(capture::inline::gaps(&file.conn).unwrap(), [], "it is still captured");
    file.run("CREATE TABLE tmp (id TEXT PRIMARY KEY, n, more); DROP TABLE t");
    let gap = capture::inline::gaps(&file.conn).unwrap().remove(0);
    assert!(gap.fault.to_string().contains("there is no table t"), "{gap:?}");
    assert_eq!(file.follow(), []);
    file.run("ALTER TABLE tmp RENAME TO t");
    let fixed = file.follow();
    assert!(fixed.len() == 1 && fixed[0].missed, "{fixed:?}");
    file.run("INSERT INTO t VALUES ('a', 1, 2)");
    assert_eq!(file.history(), ["t.created a 1"]);
    assert_eq!(capture::inline::gaps(&file.conn).unwrap(), []);
}

#[test]
fn table_that_replaces_a_renamed_one_is_captured() {
    let mut file = TestDb::captured("CREATE TABLE t (id TEXT PRIMARY KEY, n)", &of("t"));
    // A manual migration keeps the old table for a while.
    file.run(
        "ALTER TABLE t RENAME TO t_old; CREATE TABLE t (id TEXT PRIMARY KEY, n, note);
         INSERT INTO t (id, n) SELECT id, n FROM t_old",
    );
    assert!(only(&file).detail.contains("nothing is captured"), "{:?}", only(&file));
    let fixed = file.follow();
    assert!(fixed.len() == 1 && fixed[0].missed, "{fixed:?}");
    file.run("INSERT INTO t VALUES ('a', 1, 2); INSERT INTO t_old VALUES ('b', 1)");
    assert_eq!(file.history(), ["t.created a 1"]);
    assert_eq!((only(&file).table.as_str(), only(&file).state), ("t", DriftState::Ok));
}

#[test]
fn drift_after_alter_table_is_shown_and_fixed() {
    let mut file = TestDb::captured("CREATE TABLE t (id TEXT PRIMARY KEY, name TEXT, note TEXT)", &of("t"));
    let refresh = |file: &mut TestDb| file.change(|tx| capture::inline::refresh(tx, "uid 1", &[])).unwrap();
    assert_eq!(only(&file).state, DriftState::Ok);
    assert_eq!(file.add(&of("t")).unwrap().state, CaptureState::Unchanged);
    for (sql, detail, insert) in [
        ("ALTER TABLE t ADD COLUMN price REAL", "columns added: price", "INSERT INTO t (id, price) VALUES ('1', 2.5)"),
        (
            "ALTER TABLE t RENAME COLUMN name TO title",
            "columns renamed: name to title",
            "INSERT INTO t (id, title) VALUES ('2', 'x')",
        ),
        ("ALTER TABLE t RENAME COLUMN id TO tid", "columns renamed: id to tid", "INSERT INTO t (tid) VALUES ('3')"),
        (
            "CREATE UNIQUE INDEX by_title ON t (title)",
            "its triggers do not match",
            "INSERT OR REPLACE INTO t (tid, title) VALUES ('4', 'x')",
        ),
        ("ALTER TABLE t RENAME TO things", "table renamed to: things", "INSERT INTO things (tid) VALUES ('5')"),
    ] {
        file.run(sql);
        let shown = only(&file);
        assert!(shown.state == DriftState::Drift && shown.detail.starts_with(detail), "{sql}: {shown:?}");
        let done = refresh(&mut file);
        assert_eq!(done[0].state, CaptureState::Refreshed, "{sql}: {done:?}");
        assert_eq!((only(&file).state, only(&file).detail.as_str()), (DriftState::Ok, ""), "{sql}");
        assert_eq!(refresh(&mut file)[0].state, CaptureState::Unchanged);
        file.run(insert);
    }
    assert_eq!(
        file.history(),
        ["t.created 1 1", "t.created 2 1", "t.created 3 1", "t.deleted 2 2", "t.created 4 1", "t.created 5 1"]
    );
    assert_eq!(file.data()[5], json!({"tid": "5", "title": null, "note": null, "price": null}));
    let other = CaptureOptions { exclude: Some(vec!["note".into()]), ..of("things") };
    assert!(file.add(&other).unwrap_err().to_string().contains("--refresh"));
    file.add(&CaptureOptions { refresh: true, ..other }).unwrap();
    assert_eq!(only(&file).aggregate_type, "t", "options that were not given are kept");
    file.run("ALTER TABLE things DROP COLUMN note");
    assert_eq!(refresh(&mut file)[0].state, CaptureState::Unchanged, "no event carried it");
    assert_eq!(only(&file).state, DriftState::Ok);
}

#[test]
fn renamed_excluded_column_is_recorded() {
    let mut file = TestDb::captured("CREATE TABLE t (id TEXT PRIMARY KEY, secret, total)", &of("t"));
    file.add(&CaptureOptions { exclude: Some(vec!["secret".into()]), refresh: true, ..of("t") }).unwrap();
    file.run("ALTER TABLE t RENAME COLUMN secret TO digest");
    assert_eq!(file.add(&of("t")).unwrap().state, CaptureState::Unchanged);
    assert_eq!((only(&file).state, only(&file).exclude), (DriftState::Ok, vec!["digest".to_owned()]));
}

#[test]
fn exclusions_persist_and_affect_no_other_column() {
    let leave_out = |column: &str| CaptureOptions { exclude: Some(vec![column.into()]), refresh: true, ..of("t") };
    let mut file = TestDb::captured("CREATE TABLE t (id TEXT PRIMARY KEY, note, total, passwordHash)", &of("t"));
    file.add(&leave_out("note")).unwrap();
    file.run("ALTER TABLE t DROP COLUMN note");
    assert_eq!(file.add(&of("t")).unwrap().state, CaptureState::Unchanged, "each deployment does this");
    file.run("ALTER TABLE t ADD COLUMN price");
    file.change(|tx| capture::inline::refresh(tx, "uid 1", &[])).unwrap();
    assert_eq!(only(&file).exclude, [""; 0]);
    // SQL names are case-insensitive.
    file.add(&leave_out("passwordhash")).unwrap();
    assert_eq!((only(&file).state, only(&file).exclude), (DriftState::Ok, vec!["passwordHash".to_owned()]));
    file.run("ALTER TABLE t ADD COLUMN more");
    file.change(|tx| capture::inline::refresh(tx, "uid 1", &[])).unwrap();
    assert_eq!(only(&file).withheld, ["more"], "it may be a copy of the excluded column");
    file.add(&CaptureOptions { include: Some(vec!["more".into()]), ..of("t") }).unwrap();
    file.run("INSERT INTO t VALUES ('a', 1, 'secret', 2, 3)");
    assert_eq!(file.data(), [json!({"id": "a", "total": 1, "price": 2, "more": 3})]);
}

#[test]
fn repeated_add_restores_lost_triggers_and_reports_it() {
    let mut file = TestDb::captured("CREATE TABLE t (id TEXT PRIMARY KEY, n)", &of("t"));
    file.run("DROP TABLE t; CREATE TABLE t (id TEXT PRIMARY KEY, n); INSERT INTO t VALUES ('unseen', 1)");
    let done = file.add(&of("t")).unwrap();
    assert!(done.state == CaptureState::Refreshed && done.detail.contains("`outboxd capture backfill t`"), "{done:?}");
    file.run("INSERT INTO t VALUES ('seen', 1)");
    assert_eq!(file.history(), ["t.created seen 1"]);
    // No change was missed here. The events only lacked a column.
    file.run("ALTER TABLE t ADD COLUMN note");
    let done = file.add(&of("t")).unwrap();
    assert_eq!((done.state, done.detail.as_str()), (CaptureState::Refreshed, "now capturing column note"));
    assert_eq!(file.add(&of("t")).unwrap().state, CaptureState::Unchanged);
}

#[test]
fn table_rebuilt_by_a_migration_is_detected() {
    let mut file = TestDb::captured("CREATE TABLE t (id INTEGER PRIMARY KEY, n)", &of("t"));
    file.run("INSERT INTO t VALUES (1, 1)");
    // Alembic's batch mode, Rails, Django and Prisma do this for changes that ALTER TABLE cannot make.
    file.run(
        "PRAGMA foreign_keys = OFF; BEGIN; CREATE TABLE new_t (id INTEGER PRIMARY KEY, n INTEGER NOT NULL);
         INSERT INTO new_t SELECT * FROM t; DROP TABLE t; ALTER TABLE new_t RENAME TO t; COMMIT;",
    );
    let shown = only(&file);
    assert!(shown.state == DriftState::Drift && shown.detail.contains("nothing is captured"), "{shown:?}");
    let findings = check::check(&file.path).unwrap();
    let found = findings.iter().find(|f| f.check == "captured tables").unwrap();
    assert!(found.level == check::Level::Fail && found.detail.starts_with("t: its triggers are gone"), "{found:?}");
    file.run("INSERT INTO t VALUES (2, 2)");
    file.change(|tx| capture::inline::refresh(tx, "uid 1", &["t".into()])).unwrap();
    file.run("INSERT INTO t VALUES (3, 3); UPDATE t SET n = 5 WHERE id = 1");
    assert_eq!(file.history(), ["t.created 1 1", "t.created 3 1", "t.updated 1 2"]);
    file.run("DROP TABLE t");
    assert!(only(&file).detail.contains("there is no table t"), "{:?}", only(&file));
    file.change(|tx| capture::inline::remove(tx, "uid 1", "t", false, false)).unwrap();
    assert_eq!(file.list(), []);
}

#[test]
fn a_dry_run_shows_the_triggers_and_changes_nothing() {
    let mut file = file("CREATE TABLE t (id INTEGER PRIMARY KEY, n)");
    let done = file.change(|tx| capture::inline::add(tx, "uid 1", &of("t"), true)).unwrap();
    assert_eq!((done.sql.len(), file.list().len(), browse::audit_entries(&file.conn, 9).unwrap().len()), (9, 0, 0));
    for sql in &done.sql {
        file.run(sql);
    }
    file.run("INSERT INTO t VALUES (1, 1)");
    assert_eq!(file.history(), ["t.created 1 1"]);
    assert_eq!(texts(&file.conn, "SELECT table_name FROM outboxd_captures"), ["t"]);
    assert_eq!(file.add(&of("t")).unwrap().state, CaptureState::Unchanged);
    let other = CaptureOptions { aggregate_type: Some("other".into()), ..of("t") };
    assert!(file.add(&other).unwrap_err().to_string().contains("already captured with other options"));
    // Other objects with the same names are not taken for a capture.
    file.change(|tx| capture::inline::remove(tx, "uid 1", "t", false, false)).unwrap();
    file.run("CREATE TRIGGER outboxd_capture_insert_t AFTER INSERT ON t BEGIN SELECT 1; END");
    assert!(file.add(&other).unwrap_err().to_string().contains("already has an object named outboxd_capture_"));
}

#[test]
fn uninstall_drops_capture_triggers_and_is_blocked_by_application_triggers() {
    let file = TestDb::captured("CREATE TABLE t (id INTEGER PRIMARY KEY)", &of("t"));
    file.run("CREATE TABLE other (id INTEGER PRIMARY KEY);
        CREATE TRIGGER other_event AFTER INSERT ON other BEGIN INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('other', NEW.id, 'other.made', '{}'); END;");
    let error = uninstall::uninstall(&file.path, true, true).unwrap_err().to_string();
    assert!(error.contains("the trigger other_event uses outboxd_emit"), "{error}");
    file.run("DROP TRIGGER other_event");
    assert!(uninstall::uninstall(&file.path, true, true).unwrap().done);
    assert_eq!(texts(&file.conn, "SELECT name FROM sqlite_master WHERE name LIKE 'outbox%'"), [] as [&str; 0]);
    file.run("INSERT INTO t VALUES (1)");
}

#[test]
fn triggers_are_compatible_with_sqlite_3_35() {
    let mut file = file(ITEMS);
    let done = file
        .change(|tx| capture::inline::add(tx, "", &CaptureOptions { image: Some(Image::Both), ..of("items") }, true))
        .unwrap();
    let script = done.sql.join("\n").to_lowercase().replace("group_concat(", "");
    for newer in [
        "iif(",
        "->",
        "format(",
        "unixepoch",
        "returning",
        "string_agg",
        "concat(",
        "is not distinct",
        "'subsec'",
        "json_valid(",
        "unhex",
    ] {
        assert!(!script.contains(newer), "{newer}");
    }
    for (at, _) in script.match_indices("raise(abort, '") {
        let end = script[at..].find("')").unwrap();
        assert!(script[at..at + end].matches('\'').count() % 2 == 1, "a literal alone: {}", &script[at..at + end]);
    }
}
