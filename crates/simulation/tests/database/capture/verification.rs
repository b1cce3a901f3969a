//! Routine verification finds the changes that fired no trigger, and never invents one.

use std::collections::BTreeMap;

use outboxd_capture::CaptureOptions;
use outboxd_capture::external::Notice;
use outboxd_capture::external::admin::report::TableVerification;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::kinds::{Gap, Kind, external_file, journal_mode};
use super::{ITEMS, TestDb, names, of, replay_events_across};
use crate::support::{sized, texts};

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, a)";
const NO_EVENTS: [&str; 0] = [];

/// Makes the hashes those of a release, none of which the current values have.
const AS_RELEASED: &str = "UPDATE outboxd_log_rows SET hash = hash + 1, layout = 1;
    UPDATE outboxd_meta SET value = json_remove(value, '$.rules') WHERE key = 'capture source'";

impl TestDb {
    fn verification(&self, table: &str) -> TableVerification {
        let summary = self.daemon().report().summary(self.outbox()).unwrap();
        summary.verified.into_iter().find(|verified| verified.table == table).unwrap()
    }

    /// Returns the number of transactions on outboxd's file, without a step of the reader.
    fn revision(&self) -> Vec<String> {
        texts(&self.daemon().conn, "SELECT value -> 'revision' FROM outboxd_meta WHERE key = 'capture cursor'")
    }
}

#[test]
fn changes_that_fire_no_trigger_get_their_events() {
    let file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 1), (2, 2), (3, x'00'), (4, 4)");
    file.clear_events();
    let before = file.verification("t").verified_at;
    file.run_unlogged("UPDATE t SET a = 0 WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (5, 5)")
        .unwrap();
    file.conn.blob_open("main", "t", "a", 3, false).unwrap().write_at(&[1], 0).unwrap();
    assert_eq!(file.history(), NO_EVENTS);
    file.daemon().idle_for(10);
    assert_eq!(file.history(), ["t.updated 1 2", "t.updated 3 2", "t.created 5 1", "t.deleted 2 2"]);
    let after = file.verification("t");
    assert!(after.unlogged == 4 && after.verified_at > before && !after.has_problem(), "{after:?}");
    assert!(matches!(file.daemon().notices().pop(), Some(Notice::Unlogged { table, .. }) if table == "t"));
}

#[test]
fn restart_verifies_only_a_file_that_was_written_meanwhile() {
    let mut file = external_file("delete", TABLE);
    file.capture(&of("t"));
    (0..3).for_each(|_| file.daemon().idle_for(86_400));
    let revision = file.revision();
    file.restart_daemon();
    (0..3).for_each(|_| file.daemon().idle_for(86_400));
    assert_eq!(file.revision(), revision);

    // The file grows, which shows even if its timestamp stays.
    file.run_unlogged("INSERT INTO t VALUES (1, zeroblob(9000))").unwrap();
    file.restart_daemon();
    file.daemon().idle_for(0);
    file.daemon().idle_for(10);
    assert_eq!(file.history(), ["t.created 1 1"]);
}

#[test]
fn without_verification_only_a_gap_is_compared() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    file.reconfigure(|settings| settings.verify = false);
    file.run_unlogged("INSERT INTO t VALUES (1, 1)").unwrap();
    file.daemon().verify();
    assert_eq!(file.history(), NO_EVENTS);
    file.cause(Gap::DropTriggers);
    file.settle();
    assert_eq!(file.history(), ["t.created 1 1"]);
}

/// The application computes `price` with a function that differs from the built-in one.
fn prices() -> TestDb {
    let file = Kind::External.captured("CREATE TABLE t (id INTEGER PRIMARY KEY, net, price AS (round(net)))", &of("t"));
    let flags = rusqlite::functions::FunctionFlags::SQLITE_DETERMINISTIC;
    file.conn.create_scalar_function("round", 1, flags, |call| call.get::<f64>(0).map(f64::floor)).unwrap();
    file.run("INSERT INTO t VALUES (1, 0.5), (2, 2)");
    assert_eq!(file.data()[0]["price"], 0.0);
    file.clear_events();
    file
}

#[test]
fn virtual_column_differs_by_its_expression_and_not_by_its_value() {
    let mut file = prices();
    file.daemon().verify();
    assert_eq!(file.history(), NO_EVENTS);
    file.run("ALTER TABLE t DROP COLUMN price; ALTER TABLE t ADD COLUMN price AS (net * 2)");
    file.settle();
    assert_eq!(file.history(), ["t.updated 1 2", "t.updated 2 2"]);
}

#[test]
fn released_hashes_of_virtual_columns_are_converted_in_silence_unless_there_is_a_gap() {
    for (has_gap, events) in [(false, 0), (true, 2)] {
        let mut file = prices();
        file.run_in_outbox(AS_RELEASED);
        if has_gap {
            file.cause(Gap::DropTriggers);
        }
        file.restart_daemon();
        file.settle();
        file.daemon().verify();
        assert_eq!(file.history().len(), events);
    }
}

#[test]
fn conversion_sends_a_row_that_differs_although_it_has_no_real() {
    let mut file = Kind::External.captured("CREATE TABLE t (id INTEGER PRIMARY KEY, a, twice AS (a * 2))", &of("t"));
    file.run("INSERT INTO t VALUES (1, 1)");
    file.run_in_outbox(AS_RELEASED);
    file.restart_daemon();
    file.settle();
    assert_eq!(file.history(), ["t.created 1 1", "t.updated 1 2"]);
}

#[test]
fn skip_unchanged_skips_a_replace_but_no_change_of_a_virtual_column() {
    let options = CaptureOptions { skip_unchanged: Some(true), ..of("t") };
    let file = Kind::External.captured(TABLE, &options);
    file.run("REPLACE INTO t VALUES (1, 1); REPLACE INTO t VALUES (1, 1); REPLACE INTO t VALUES (1, 2)");
    assert_eq!(file.history(), ["t.created 1 1", "t.updated 1 2"]);

    let options = CaptureOptions { exclude: names(&["net"]), include: names(&["price"]), ..options };
    let file = Kind::External.captured("CREATE TABLE t (id INTEGER PRIMARY KEY, net, price AS (net * 2))", &options);
    file.run("INSERT INTO t VALUES (1, 1); UPDATE t SET net = 2");
    assert_eq!(file.data()[1], json!({"id": 1, "price": 4}));
}

#[test]
fn replaced_collation_makes_no_row_differ() {
    for (collation, option) in [("NOCASE", ""), ("NOCASE", "WITHOUT ROWID"), ("own", ""), ("own", "WITHOUT ROWID")] {
        let mut file = Kind::External.file("");
        file.conn.create_collation(collation, |one, other| other.cmp(one)).unwrap();
        file.run(&format!(
            "CREATE TABLE t (id TEXT PRIMARY KEY COLLATE {collation}, a) {option};
             WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 40) INSERT INTO t SELECT 'k' || i, i FROM n"
        ));
        file.limit_batches(7);
        file.capture(&of("t"));
        file.run_unlogged("DELETE FROM t WHERE id = 'k17'; UPDATE t SET a = 0 WHERE id = 'k3'").unwrap();
        file.daemon().verify();
        assert_eq!(file.history(), ["t.updated k3 1", "t.deleted k17 1"], "{collation} {option}");
    }
}

#[test]
fn rows_with_one_id_are_reported_and_get_no_repeated_events() {
    let file = Kind::External.captured("CREATE TABLE t (id PRIMARY KEY, a)", &of("t"));
    file.run("INSERT INTO t VALUES (1, 'number'), ('1', 'text'), (2, 'other')");
    file.clear_events();
    file.run_unlogged("DELETE FROM t WHERE id = 2").unwrap();
    (0..2).for_each(|_| file.daemon().verify());
    assert_eq!(file.history(), ["t.deleted 2 2"]);
    assert_eq!(file.verification("t").without_key, 1);
}

#[test]
fn rows_with_one_id_from_before_the_capture_stop_nothing() {
    for backfill in [false, true] {
        let mut file = Kind::External.file("CREATE TABLE t (id PRIMARY KEY, a); INSERT INTO t VALUES (1, 1), ('1', 2)");
        file.reconfigure(|settings| settings.declarations.backfill = backfill);
        file.declare_all();
        file.daemon().verify();
        assert_eq!(file.history().len(), usize::from(backfill));
        assert_eq!(file.verification("t").without_key, 1);
    }
}

#[test]
fn table_whose_events_are_rejected_is_set_aside() {
    let file = Kind::External.captured(TABLE, &of("t"));
    file.run_in_outbox("CREATE TRIGGER picky BEFORE INSERT ON outbox_events BEGIN SELECT RAISE(ABORT, 'no'); END");
    file.run_unlogged("INSERT INTO t VALUES (1, 1)").unwrap();
    file.daemon().catch_up();
    file.daemon().advance(10);
    assert!((0..5).any(|_| file.daemon().step(false).is_err()));
    assert!(file.verification("t").failure.starts_with("the outbox rejects"));
}

#[test]
fn table_that_cannot_be_read_is_reported_and_stops_no_other() {
    let mut file =
        Kind::External.file(&format!("{TABLE}; CREATE TABLE odd (id INTEGER PRIMARY KEY, n, size AS (abs(n)))"));
    let flags = rusqlite::functions::FunctionFlags::SQLITE_DETERMINISTIC;
    file.conn.create_scalar_function("abs", 1, flags, |_| Ok(0)).unwrap();
    file.run("INSERT INTO odd VALUES (1, -9223372036854775808)");
    file.declare_all();
    file.run("INSERT INTO t VALUES (1, 1)");
    file.run_unlogged("INSERT INTO t VALUES (2, 2)").unwrap();
    file.daemon().verify();
    assert_eq!(file.history(), ["t.created 1 1", "t.created 2 1"]);
    let failure = file.verification("odd").failure;
    assert!(failure.contains("integer overflow") && failure.contains("exclude the generated column"), "{failure}");

    file.capture(&CaptureOptions { exclude: names(&["size"]), ..of("odd") });
    assert!(!file.verification("odd").has_problem());
}

#[test]
fn values_arrive_whatever_the_names_of_result_columns_are() {
    const TABLE: &str = r#"CREATE TABLE t (id INTEGER PRIMARY KEY, a UNIQUE, "true")"#;
    let mut file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 'a', 5); REPLACE INTO t VALUES (2, 'a', 6)");
    let first = json!({"id": 1, "a": "a", "true": 5});
    assert_eq!(file.data(), [first.clone(), first, json!({"id": 2, "a": "a", "true": 6})]);
    file.clear_events();

    file.run("PRAGMA full_column_names = 1; PRAGMA short_column_names = 0; INSERT INTO t VALUES (3, 'b', 7)");
    file.settle();
    file.run("UPDATE t SET a = 'c' WHERE id = 3; UPDATE t SET a = NULL WHERE id = 3");
    assert_eq!(file.data(), [json!("b"), json!("c"), json!(null)].map(|a| json!({"id": 3, "a": a, "true": 7})));
    file.run(r#"ALTER TABLE t DROP COLUMN "true""#);
}

fn statement() -> impl Strategy<Value = String> {
    (0..5, 0..6, 0..6).prop_map(|(kind, id, code)| match kind {
        0 => format!("INSERT OR IGNORE INTO items (id, code) VALUES ('k{id}', {code})"),
        1 => format!("REPLACE INTO items VALUES ('k{id}', {code}, 'n{code}')"),
        2 => format!("UPDATE OR REPLACE items SET code = {code} WHERE id = 'k{id}'"),
        3 => format!("UPDATE OR REPLACE items SET id = 'k{code}' WHERE id = 'k{id}'"),
        _ => format!("DELETE FROM items WHERE code = {code}"),
    })
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(11), ..ProptestConfig::with_cases(sized(6, 24)) })]

    #[test]
    fn after_any_logged_and_unlogged_statements_exactly_the_rows_that_differ_get_events(
        rounds in prop::collection::vec(prop::collection::vec((statement(), any::<bool>()), 0..8), 1..5),
        journal_mode in journal_mode(),
    ) {
        const ROWS: &str = "SELECT json_group_object(id, json_object('id', id, 'code', code, 'name', name)) FROM items";
        let mut file = external_file(journal_mode, ITEMS);
        file.capture(&of("items"));
        file.limit_batches(2);
        for statements in rounds {
            for (sql, is_logged) in statements {
                if is_logged { file.run(&sql) } else { file.run_unlogged(&sql).unwrap() }
            }
            let table: BTreeMap<String, Value> = serde_json::from_str(&texts(&file.conn, ROWS)[0]).unwrap();
            let known = replay_events_across(file.outbox(), true).unwrap();
            let changed = table.iter().filter(|(id, row)| known.get(*id) != Some(row)).count();
            let deleted = known.keys().filter(|id| !table.contains_key(*id)).count();
            let events = file.history().len();
            file.daemon().verify();
            prop_assert_eq!(file.history().len(), events + changed + deleted);
            prop_assert_eq!(replay_events_across(file.outbox(), true).unwrap(), table);
        }
    }
}
