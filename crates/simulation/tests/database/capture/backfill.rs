//! Backfill creates events for rows that were written without the triggers, while the application keeps writing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use outboxd_admin::reports::browse;
use outboxd_capture::backfill::{BackfillKind, BackfillProgress};
use outboxd_capture::inline::backfill::{self, missed};
use outboxd_capture::{self as capture, CaptureOptions, Image};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::writes::pacer::TIME_BUDGET;
use proptest::prelude::*;
use rusqlite::config::DbConfig;
use rusqlite::functions::FunctionFlags;
use rusqlite::{Connection, Row};
use serde_json::{Value, json};

use super::statements::{items, statement};
use super::{ITEMS, TestDb, file, of};
use crate::support::texts;

impl TestDb {
    fn slice(&mut self, table: &str) -> BackfillProgress {
        self.change(|tx| backfill::write_chunk(tx, "uid 1", table, BackfillKind::Snapshot, TIME_BUDGET)).unwrap()
    }

    /// Runs a backfill to completion and returns the number of events and transactions.
    fn backfill(&mut self, table: &str) -> (i64, usize) {
        let mut rows = 0;
        let mut slices = 0;
        loop {
            let told = self.slice(table);
            rows += told.rows;
            slices += 1;
            if told.finished {
                return (rows, slices);
            }
        }
    }

    fn remaining(&self, table: &str) -> i64 {
        backfill::remaining(&self.conn, table, BackfillKind::Snapshot).unwrap().rows
    }
}

/// Creates a table with `rows` rows, then captures it.
fn with_existing_rows(rows: u32, tables: &str, definition: &CaptureOptions) -> TestDb {
    let mut file = file(tables);
    let insert = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) INSERT INTO t SELECT i % 7, i, 'row ' || i, x'00' FROM n"
    );
    file.run(&insert);
    file.add(definition).unwrap();
    // As on outboxd's own connections. Otherwise SQLite compiles a statement again for each value of its LIMIT.
    file.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true).unwrap();
    file
}

const PLAIN: &str = "CREATE TABLE t (area INTEGER, id INTEGER PRIMARY KEY, name TEXT, secret BLOB)";

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn each_row_gets_one_event_without_excluded_columns_for_any_key() {
    let keyed = |key: &str| format!("CREATE TABLE t (area INTEGER, id INTEGER, name TEXT, secret BLOB, {key})");
    let by = |key: &[&str]| CaptureOptions { key: Some(key.iter().map(|&k| k.into()).collect()), ..of("t") };
    for (tables, definition) in [
        (PLAIN.to_owned(), of("t")),
        (PLAIN.to_owned(), by(&["area", "id"])),
        (keyed("PRIMARY KEY (area, id)"), of("t")),
        (keyed("PRIMARY KEY (area DESC, id)) WITHOUT ROWID; CREATE TABLE other (x"), of("t")),
        (keyed("PRIMARY KEY (name COLLATE NOCASE)"), of("t")),
        (keyed("UNIQUE (name)"), by(&["area", "name"])),
    ] {
        let definition = CaptureOptions { exclude: Some(vec!["secret".into()]), ..definition };
        let mut file = with_existing_rows(1_000, &tables, &definition);
        assert_eq!(file.remaining("t"), 1_000, "{tables}");
        let (rows, slices) = file.backfill("T");
        assert!(rows == 1_000 && slices > 3, "{tables}: {rows} rows in {slices} transactions");
        assert_eq!(file.number("SELECT count(DISTINCT aggregate_id) FROM outbox_events"), 1_000, "{tables}");
        assert_eq!(file.number("SELECT count(*) FROM outbox_events WHERE event_type = 't.snapshot'"), 1_000);
        let one = file.data().into_iter().find(|data| data["id"] == 8).unwrap();
        assert_eq!(one, json!({"area": 1, "id": 8, "name": "row 8"}), "{tables}");
    }
}

#[test]
fn events_equal_those_of_a_no_op_update() {
    for (image, inbound) in [(Image::After, false), (Image::Both, true), (Image::Key, false)] {
        let definition = CaptureOptions { image: Some(image), inbound: Some(inbound), ..of("t") };
        let mut file = with_existing_rows(3, PLAIN, &definition);
        file.run("UPDATE t SET id = id");
        file.change(|tx| backfill::write_chunk(tx, "uid 1", "t", BackfillKind::Updated, Duration::MAX)).unwrap();
        let data = file.data();
        let history = file.history();
        assert_eq!(data[..3], data[3..]);
        assert_eq!(history[3..], ["t.updated 1 2", "t.updated 2 2", "t.updated 3 2"]);
    }
}

#[test]
fn backfill_resumes_after_a_kill_and_starts_over_once_finished() {
    let mut file = with_existing_rows(1_000, PLAIN, &of("t"));
    let first = file.slice("t");
    assert!(!first.finished && first.rows > 0, "{first:?}");
    // A kill before the commit leaves neither events nor a cursor.
    let tx = file.conn.transaction().unwrap();
    backfill::write_chunk(&tx, "uid 1", "t", BackfillKind::Snapshot, TIME_BUDGET).unwrap();
    drop(tx);
    // The rowids are stable, because they are the key.
    file.run("DELETE FROM t WHERE id = 1; VACUUM");
    file.conn = connection::open(&file.path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
    assert_eq!(file.remaining("t"), 1_000 - first.rows);
    assert_eq!(backfill::finished(&file.conn).unwrap(), [""; 0]);
    assert_eq!(file.backfill("t").0, 1_000 - first.rows);
    assert_eq!(backfill::finished(&file.conn).unwrap(), ["t"]);
    assert_eq!(file.number("SELECT count(*) FROM outbox_events WHERE event_type = 't.snapshot'"), 1_000);
    assert_eq!((file.remaining("t"), file.backfill("t").0), (999, 999));
    let rows = browse::audit_entries(&file.conn, 9).unwrap();
    assert!(rows[..4].iter().all(|r| r.verb == "capture backfill" && r.target == "t"), "{rows:?}");
    let told: Vec<&str> = rows[..4].iter().rev().map(|r| r.detail.as_str()).collect();
    let begun = "begun: every row as t.snapshot";
    let finished = "finished";
    assert_eq!(told, [begun, finished, begun, finished]);
}

#[test]
fn backfill_with_another_event_name_covers_every_row() {
    let mut file = with_existing_rows(1_000, PLAIN, &of("t"));
    // The first backfill is aborted, because the consumers do not handle snapshots.
    assert!(!file.slice("t").finished);
    while !file
        .change(|tx| backfill::write_chunk(tx, "uid 1", "t", BackfillKind::Updated, TIME_BUDGET))
        .unwrap()
        .finished
    {}
    assert_eq!(file.number("SELECT count(*) FROM outbox_events WHERE event_type = 't.updated'"), 1_000);
    assert_eq!(backfill::finished(&file.conn).unwrap(), ["t"]);
    assert_eq!(file.remaining("t"), 1_000);
}

#[test]
fn backfill_is_rejected_without_triggers_and_then_starts_over() {
    let mut file = with_existing_rows(1_000, PLAIN, &of("t"));
    file.slice("t");
    file.run("DROP TRIGGER outboxd_capture_update_t; UPDATE t SET name = 'unseen' WHERE id = 1");
    for error in [
        file.change(|tx| backfill::write_chunk(tx, "uid 1", "t", BackfillKind::Snapshot, TIME_BUDGET)).unwrap_err(),
        backfill::remaining(&file.conn, "t", BackfillKind::Snapshot).unwrap_err(),
    ] {
        let StoreError::UnsupportedTable(why) = error else { panic!("{error:?}") };
        assert!(why.contains("`outboxd capture refresh t`"), "{why}");
    }
    file.change(|tx| capture::inline::refresh(tx, "uid 1", &[])).unwrap();
    assert_eq!(file.remaining("t"), 1_000);
    file.backfill("t");
    assert_eq!(file.data().iter().filter(|data| data["name"] == "unseen").count(), 1);
    let nobody = backfill::remaining(&file.conn, "u", BackfillKind::Snapshot).unwrap_err();
    assert!(matches!(nobody, StoreError::NotFound(_)), "{nobody:?}");
}

#[test]
fn missed_changes_stay_on_record_until_a_whole_backfill_has_finished() {
    let mut file = with_existing_rows(1_000, PLAIN, &of("t"));
    assert!(!file.slice("t").finished);
    file.change(|tx| missed::mark(tx, "T", Some(5))).unwrap();
    assert_eq!(file.remaining("t"), 1_000, "the interrupted backfill starts over");
    file.change(|tx| missed::mark(tx, "t", Some(9))).unwrap();
    file.change(|tx| missed::mark(tx, "not captured", None)).unwrap();
    file.run("ALTER TABLE t RENAME TO u");
    file.change(|tx| capture::inline::refresh(tx, "uid 1", &[])).unwrap();
    assert!(!file.slice("u").finished);
    let listed = missed::list(&file.conn).unwrap();
    let [record] = &listed[..] else { panic!("{listed:?}") };
    assert_eq!((record.table.as_str(), record.from), ("u", Some(5)));
    assert!((file.number("SELECT unixepoch() * 1000") - record.to).abs() < 60_000, "{record:?}");
    file.backfill("u");
    assert_eq!(missed::list(&file.conn).unwrap(), []);
}

#[test]
fn the_cursor_survives_keys_of_every_storage_class() {
    let keys = "(1), (0.1 + 0.2), (0.3), (-9e999), (9e999), (1e300), (''), ('a'), (CAST(x'4bf66c6e' AS TEXT)), \
        (CAST(x'4bf7' AS TEXT)), (CAST(x'610062' AS TEXT)), (x'00'), (x'ff')";
    let mut file = file(&format!("CREATE TABLE t (id BLOB PRIMARY KEY); INSERT INTO t VALUES {keys}"));
    file.add(&of("t")).unwrap();
    for left in (1..=13).rev() {
        assert_eq!(file.remaining("t"), left);
        let slice =
            file.change(|tx| backfill::write_chunk(tx, "uid 1", "t", BackfillKind::Snapshot, Duration::ZERO)).unwrap();
        assert_eq!((slice.rows, slice.finished), (1, left == 1));
    }
    assert_eq!(file.number("SELECT count(DISTINCT aggregate_id) FROM outbox_events"), 13);
}

/// Returns the number of virtual machine instructions, in hundreds, that backfilling one row costs when `remaining` rows
/// follow the cursor in the order of `key`.
fn cost_of_one_row(file: &mut TestDb, key: &str, remaining: i64) -> u32 {
    let last_written = format!("SELECT {key} FROM t ORDER BY {key} LIMIT 1 OFFSET (SELECT count(*) - 1 - ?1 FROM t)");
    let columns = |row: &Row<'_>| (0..row.as_ref().column_count()).map(|at| row.get(at)).collect();
    let cursor: Vec<OwnedValue> = file.conn.query_row(&last_written, [remaining], columns).unwrap();
    file.change(|tx| backfill::cursor_key("t", BackfillKind::Snapshot).set(tx, &cursor)).unwrap();
    assert_eq!(file.remaining("t"), remaining);

    let steps = Arc::new(AtomicU32::new(0));
    let counter = steps.clone();
    file.conn.progress_handler(100, Some(move || counter.fetch_add(1, Ordering::Relaxed) == u32::MAX)).unwrap();
    file.change(|tx| backfill::write_chunk(tx, "uid 1", "t", BackfillKind::Snapshot, Duration::ZERO)).unwrap();
    file.conn.progress_handler(0, None::<fn() -> bool>).unwrap();
    steps.load(Ordering::Relaxed)
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn a_transaction_seeks_to_the_cursor_instead_of_scanning_the_rows_before_it() {
    for key in ["id", "area, id", "area, name COLLATE NOCASE"] {
        let table = format!("CREATE TABLE t (area INTEGER, id INTEGER, name TEXT, secret BLOB, PRIMARY KEY ({key}))");
        // Finding the next area has a cost of its own, so like positions are compared: the end of the sixth of the seven
        // areas, and the end of the table.
        let costs = |rows_per_area: u32| {
            let mut file = with_existing_rows(7 * rows_per_area, &table, &of("t"));
            [rows_per_area.into(), 2].map(|remaining| cost_of_one_row(&mut file, key, remaining))
        };
        let small = costs(300);
        let large = costs(3_000);
        let has_grown = small.iter().zip(large).any(|(small, large)| large > small + 10);
        assert!(!has_grown, "{key}: {small:?} in a small table, {large:?} in a large one");
    }
}

#[test]
fn a_table_that_needs_a_function_of_the_application_is_refused_with_the_remedy() {
    let mut file = file("");
    let flags = FunctionFlags::SQLITE_DETERMINISTIC;
    file.conn.create_scalar_function("twice", 1, flags, |call| Ok(call.get::<i64>(0)? * 2)).unwrap();
    file.run("CREATE TABLE t (id INTEGER PRIMARY KEY, double AS (twice(id))); INSERT INTO t VALUES (1)");
    file.conn = Connection::open(&file.path).unwrap();
    file.add(&of("t")).unwrap();
    let error = backfill::remaining(&file.conn, "t", BackfillKind::Snapshot).unwrap_err();
    assert!(
        matches!(&error, StoreError::UnsupportedTable(why) if why.contains("twice") && why.contains("exclude")),
        "{error:?}"
    );
    file.add(&CaptureOptions { exclude: Some(vec!["double".into()]), refresh: true, ..of("t") }).unwrap();
    assert_eq!(file.backfill("t").0, 1);
}

#[test]
fn a_renamed_and_a_dropped_table_are_refused_with_their_remedies() {
    let file = with_existing_rows(1, PLAIN, &of("t"));
    for (sql, remedy, existing) in [
        ("ALTER TABLE t RENAME TO u", "`outboxd capture refresh`", 1),
        ("DROP TABLE u", "`outboxd capture remove t`", 0),
    ] {
        file.run(sql);
        let error = backfill::remaining(&file.conn, "t", BackfillKind::Snapshot).unwrap_err();
        assert!(matches!(&error, StoreError::UnsupportedTable(why) if why.contains(remedy)), "{error:?}");
        assert_eq!(backfill::existing_tables(&file.conn).unwrap().len(), existing);
    }
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn large_table_is_backfilled_in_short_transactions() {
    let mut file = with_existing_rows(20_000, PLAIN, &of("t"));
    let mut holds = Vec::new();
    let mut rows = 0;
    loop {
        let began = Instant::now();
        let told = file.slice("t");
        holds.push(began.elapsed());
        rows += told.rows;
        assert!(told.rows <= 256, "{told:?}");
        if told.finished {
            break;
        }
    }
    holds.sort();
    let [median, slow] = [holds.len() / 2, holds.len() * 99 / 100].map(|i| holds[i]);
    println!("{rows} rows in {} transactions: median {median:?}, 99 % below {slow:?}", holds.len());
    assert_eq!(rows, 20_000);
}

/// Returns the state of a consumer that stores each event as its row and ignores older versions.
fn consumer_state(conn: &Connection) -> BTreeMap<String, Value> {
    let mut consumer_state: BTreeMap<String, (i64, Option<Value>)> = BTreeMap::new();
    for text in texts(conn, "SELECT CAST(payload_json AS TEXT) FROM outbox_events ORDER BY seq") {
        let event: Value = serde_json::from_str(&text).unwrap();
        let row = consumer_state.entry(event["aggregate_id"].as_str().unwrap().into()).or_default();
        let version = event["aggregate_version"].as_i64().unwrap();
        assert_eq!(version, row.0 + 1, "{text}");
        *row = (version, (event["event_type"] != "items.deleted").then(|| event["data"].clone()));
    }
    consumer_state.into_iter().filter_map(|(id, (_, data))| Some((id, data?))).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn consumer_converges_despite_changes_between_chunks(
        without_rowid in any::<bool>(),
        unseen in prop::collection::vec(statement(), 1..12),
        seen in prop::collection::vec(statement(), 1..12),
    ) {
        let tables = if without_rowid { ITEMS.replacen(");", ") WITHOUT ROWID;", 1) } else { ITEMS.to_owned() };
        let mut file = file(&tables);
        for sql in &unseen {
            let _ = file.conn.execute(sql, []);
        }
        file.add(&of("items")).unwrap();
        for sql in &seen {
            // Backfill one row per transaction.
            file.change(|tx| backfill::write_chunk(tx, "uid 1", "items", BackfillKind::Snapshot, Duration::ZERO)).unwrap();
            let _ = file.conn.execute(sql, []);
        }
        file.backfill("items");
        prop_assert_eq!(consumer_state(&file.conn), items(&file.conn));
        prop_assert_eq!(texts(&file.conn, "PRAGMA integrity_check"), ["ok"]);
    }
}

#[test]
fn descending_key_costs_no_more_than_an_ascending_one_and_keeps_the_order() {
    let run = |key: &str| {
        let table = format!("CREATE TABLE t (area INTEGER, id INTEGER, name TEXT, secret BLOB, PRIMARY KEY ({key}))");
        let mut file = with_existing_rows(7_000, &table, &of("t"));
        let steps = Arc::new(AtomicU32::new(0));
        let counter = steps.clone();
        file.conn.progress_handler(10, Some(move || counter.fetch_add(1, Ordering::Relaxed) == u32::MAX)).unwrap();
        // Without a budget, each transaction writes one row.
        for _ in 0..20 {
            file.change(|tx| backfill::write_chunk(tx, "uid 1", "t", BackfillKind::Snapshot, Duration::ZERO)).unwrap();
        }
        (steps.load(Ordering::Relaxed), file.history())
    };
    let (ascending, expected) = run("area, id");
    for key in ["area DESC, id", "area, id DESC"] {
        let (steps, history) = run(key);
        assert_eq!(history, expected, "{key}");
        assert!(steps < ascending * 3 / 2, "{key}: {steps} steps against {ascending}");
    }
}
