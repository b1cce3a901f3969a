//! A read-only capture finds every change by comparison, and leaves the application's file as it is (L10).

use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::external::Notice;
use outboxd_capture::external::admin::report;
use outboxd_capture::external::erase::logged_rows::LoggedRows;
use outboxd_capture::external::reader::Next;
use outboxd_capture::{CaptureOptions, Image};
use outboxd_event::AggregateKey;
use rusqlite::functions::FunctionFlags;
use serde_json::json;

use super::kinds::{JOURNAL_MODES, Kind, backup};
use super::{TestDb, names, of};
use crate::support::{in_transaction, texts};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, a); INSERT INTO t VALUES (1, 1), (2, 2), (3, 3)";
const NO_EVENTS: [&str; 0] = [];

fn transactions(file: &TestDb) -> i64 {
    const SQL: &str = "SELECT value -> 'revision' FROM outboxd_meta WHERE key = 'capture cursor'";
    texts(&file.daemon().conn, SQL)[0].parse().unwrap()
}

#[test]
fn changes_between_two_rounds_merge_and_are_no_findings() {
    for journal_mode in JOURNAL_MODES {
        let mut file = Kind::ReadOnly.file_in(journal_mode, TABLE);
        let before = backup(&file.conn);
        file.capture(&of("t"));
        assert!(backup(&file.conn) == before, "{journal_mode}");
        file.daemon().notices();
        file.run("UPDATE t SET a = 7 WHERE id = 1; UPDATE t SET a = 8 WHERE id = 1; UPDATE t SET a = a");
        file.run("INSERT INTO t VALUES (4, 4), (5, 5); DELETE FROM t WHERE id IN (2, 5)");
        assert_eq!(file.history(), ["t.updated 1 1", "t.created 4 1", "t.deleted 2 1"]);
        assert_eq!(file.data(), [json!({"id": 1, "a": 8}), json!({"id": 4, "a": 4}), json!({"id": 2})]);
        assert_eq!(file.daemon().notices(), []);
    }
}

#[test]
fn unchanged_tables_share_one_transaction_and_an_idle_file_needs_none() {
    let tables = String::from_iter((0..20).map(|i| TABLE.replace(" t ", &format!(" t{i} ")) + ";"));
    let mut file = Kind::ReadOnly.file(&tables);
    file.declare_all();
    let before = transactions(&file);
    file.run("UPDATE t7 SET a = 0 WHERE id = 1");
    file.daemon().catch_up();
    file.daemon().idle_for(86_400);
    assert_eq!(transactions(&file), before + 2);
}

#[test]
fn events_flow_while_other_tables_come_and_go() {
    let file = Kind::ReadOnly.captured(TABLE, &of("t"));
    file.run("CREATE TABLE scratch (x); DELETE FROM t WHERE id = 1");
    assert_eq!(file.history(), ["t.deleted 1 1"]);
}

#[test]
fn backfill_does_not_swallow_a_change() {
    let file = Kind::ReadOnly.captured(TABLE, &of("t"));
    in_transaction(file.outbox(), |tx| report::request_backfill(tx, "test", "t", BackfillKind::Snapshot)).unwrap();
    file.run("INSERT INTO t VALUES (4, 4)");
    assert_eq!(file.history()[2..], ["t.snapshot 3 1", "t.created 4 1", "t.snapshot 4 2"]);
}

#[test]
fn excluded_column_stays_out_under_any_new_name() {
    const USERS: &str =
        "CREATE TABLE t (id INTEGER PRIMARY KEY, a, phone, city, b); INSERT INTO t VALUES (1, 1, 'HIDDEN', 1, 1)";
    for (steps, withheld) in [
        (&["RENAME phone TO contact"][..], &["contact"][..]),
        (&["RENAME phone TO contact", "ADD phone"], &["contact"]),
        (&["DROP a", "RENAME phone TO contact", "ADD phone"], &["contact"]),
        (&["RENAME a TO memo", "RENAME phone TO a"], &["memo", "a"]),
        (&["RENAME phone TO x", "RENAME a TO phone", "RENAME x TO a"], &["a"]),
        (&["RENAME a TO title", "ADD c"], &["title", "c"]),
        (&["DROP a"], &[]),
        (&["DROP a", "RENAME phone TO a"], &["a", "city"]),
        // The only row changes too, so no hash shows that this is not the previous case.
        (&["DROP phone"], &["a", "city"]),
    ] {
        let mut file = Kind::ReadOnly.captured(USERS, &CaptureOptions { exclude: names(&["phone"]), ..of("t") });
        steps.iter().for_each(|step| file.run(&format!("ALTER TABLE t {step}")));
        file.run("UPDATE t SET b = 2");
        file.settle();
        let payloads = file.payloads().concat();
        assert!(payloads.contains("\"b\":2") && !payloads.contains("HIDDEN"), "{steps:?}: {payloads}");
        assert_eq!(file.list()[0].withheld, withheld, "{steps:?}");
    }
}

#[test]
fn change_that_the_event_does_not_carry_is_still_noticed() {
    const DERIVED: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, a, twice AS (2 * a)); INSERT INTO t VALUES (1, 1)";
    for options in [
        CaptureOptions { exclude: names(&["a"]), include: names(&["twice"]), ..of("t") },
        CaptureOptions { image: Some(Image::Key), ..of("t") },
    ] {
        let file = Kind::ReadOnly.captured(DERIVED, &options);
        file.run("UPDATE t SET a = 2");
        assert_eq!(file.history(), ["t.updated 1 1"]);
    }
}

#[test]
fn table_that_cannot_be_read_stops_no_other_and_is_retried() {
    let mut file = Kind::ReadOnly.file(&format!("{TABLE}; CREATE TABLE u (id INTEGER PRIMARY KEY, a, b AS (json(a)))"));
    file.run("INSERT INTO u VALUES (1, '1')");
    file.declare_all();
    // The application's version of the function accepts any text.
    let flags = FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_UTF8;
    file.conn.create_scalar_function("json", 1, flags, |_| Ok(0)).unwrap();
    file.run("UPDATE u SET a = '{'; DELETE FROM t WHERE id = 1");
    assert_eq!(file.history(), ["t.deleted 1 1"]);
    assert!(matches!(file.daemon().notices().pop(), Some(Notice::Unreadable { table, .. }) if table == "u"));
    file.run("UPDATE u SET a = '2'");
    file.daemon().catch_up();
    file.daemon().idle_for(20);
    assert_eq!(file.history(), ["t.deleted 1 1", "u.updated 1 1"]);
    assert!(!file.daemon().notices().iter().any(|notice| matches!(notice, Notice::Unlogged { .. })));
}

#[test]
fn database_that_is_copied_before_its_wal_sends_nothing() {
    let mut file = Kind::ReadOnly.captured(TABLE, &of("t"));
    let without_wal = backup(&file.conn);
    file.run("UPDATE t SET a = 0");
    let wal_path = file.path.with_extension("db-wal");
    let wal = std::fs::read(&wal_path).unwrap();
    file.conn = rusqlite::Connection::open_in_memory().unwrap();
    file.clear_events();
    // The application has closed the file some time ago.
    let directory = std::fs::File::open(file.path.parent().unwrap()).unwrap();
    directory.set_modified(std::time::UNIX_EPOCH).unwrap();
    std::fs::write(&file.path, without_wal).unwrap();
    assert_eq!(file.history(), NO_EVENTS);
    std::fs::write(wal_path, wal).unwrap();
    file.daemon().verify();
    assert_eq!(file.history(), NO_EVENTS);
}

#[test]
fn copy_that_stalls_in_its_last_page_sends_nothing() {
    let mut file = Kind::ReadOnly.file_in("delete", TABLE);
    file.capture(&of("t"));
    let whole = backup(&file.conn);
    std::fs::write(&file.path, &whole[..whole.len() - 512]).unwrap();
    for _ in 0..3 {
        file.daemon().advance(10);
        while matches!(file.daemon().step(false), Ok(Next::Now)) {}
    }
    std::fs::write(&file.path, whole).unwrap();
    file.daemon().verify();
    assert_eq!(file.history(), NO_EVENTS);
}

#[test]
fn erasure_sees_a_deletion_that_has_no_event_yet() {
    let file = Kind::ReadOnly.captured(TABLE, &of("t"));
    file.run("DELETE FROM t WHERE id = 1");
    let aggregates = ["1", "2"].map(|id| AggregateKey::new("t", id));
    let deleted = |outbox| LoggedRows::read(outbox, &aggregates.clone().into()).unwrap().unwrap().deleted;
    assert_eq!(deleted(&file.daemon().conn), aggregates[..1]);
    assert_eq!(deleted(file.outbox()), []);
}

#[test]
fn mistyped_file_gets_no_advice_to_delete_the_captured_one() {
    let mut file = Kind::ReadOnly.captured(TABLE, &of("t"));
    let missing = file.path.with_file_name("pap.db");
    file.reconfigure(|settings| settings.application = missing);
    let error = file.daemon().step(true).unwrap_err().to_string();
    assert!(error.contains("does not exist") && !error.contains("delete"), "{error}");
}

#[test]
fn other_file_is_refused_while_the_captured_one_exists() {
    let mut file = Kind::ReadOnly.captured(TABLE, &of("t"));
    let other = file.path.with_file_name("other.db");
    std::fs::write(&other, backup(&file.conn)).unwrap();
    file.reconfigure(|settings| settings.application = other);
    let error = file.daemon().step(true).unwrap_err().to_string();
    assert!(error.contains("can capture only one file"), "{error}");
    std::fs::remove_file(&file.path).unwrap();
    file.settle();
    assert_eq!(file.history(), NO_EVENTS);
}

#[test]
fn rows_of_an_awaited_file_are_new_although_the_mode_has_changed() {
    let mut file = Kind::ReadOnly.file("");
    file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
    let daemon = file.daemon.take().unwrap();
    file.while_closed(|path| {
        super::kinds::replace_file(path, None);
        // The steps report that the file is missing.
        (0..3).for_each(|_| drop(daemon.step(true)));
    });
    file.daemon = Some(daemon);
    file.run("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1)");
    file.reconfigure(|settings| settings.read_only = false);
    file.restart_daemon();
    file.settle();
    assert_eq!(file.history(), ["t.created 1 1"]);
}
