//! What a captured query costs: the rows that it reads, the entries that it stores, and the turns that it takes.

use serde_json::json;

use super::super::kinds::Kind;
use super::super::{TestDb, of, warnings};
use super::{KINDS, query};
use crate::support::{sized, texts};

fn numbers(count: usize) -> String {
    format!("WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count})")
}

/// One device with two readings at each time.
fn devices(kind: Kind) -> TestDb {
    let mut file = kind.file(&format!(
        "CREATE TABLE devices (id INTEGER PRIMARY KEY, kind INTEGER);
        CREATE TABLE readings (id INTEGER PRIMARY KEY, device INTEGER, at INTEGER NOT NULL, level INTEGER, kind INTEGER);
        CREATE INDEX by_time ON readings (device, at);
        INSERT INTO devices VALUES (1, 1);
        {} INSERT INTO readings SELECT i, 1, (i + 1) / 2, i, 1 FROM n",
        numbers(8_000)
    ));
    file.reconfigure(|settings| settings.declarations.backfill = true);
    file
}

/// 200 active shops, each in its own region, and ten orders.
fn shops() -> TestDb {
    let mut file = Kind::External.file(&format!(
        "CREATE TABLE regions (id INTEGER PRIMARY KEY, tax INTEGER);
        CREATE TABLE shops (id INTEGER PRIMARY KEY, active INTEGER, region INTEGER);
        CREATE TABLE orders (id INTEGER PRIMARY KEY, shop INTEGER);
        CREATE INDEX by_state ON shops (active);
        CREATE VIEW taxes AS SELECT s.id % 200 AS owner, sum(tax) AS tax
            FROM shops s JOIN regions r ON r.id = region WHERE active = 1 GROUP BY 1;
        {0} INSERT INTO regions SELECT i, i FROM n;
        {0} INSERT INTO shops SELECT i, 1, i FROM n;
        {0} INSERT INTO orders SELECT i, i FROM n LIMIT 10",
        numbers(200)
    ));
    file.reconfigure(|settings| settings.verify = false);
    file
}

impl TestDb {
    #[track_caller]
    fn accept(&mut self, sql: &str) {
        self.declare_query(query(sql));
        assert_eq!(self.refusal() + &self.bad_documents(), "", "{sql}");
    }

    fn in_outbox(&self, sql: &str) -> i64 {
        self.outbox().query_row(sql, [], |row| row.get(0)).unwrap()
    }

    fn stored_reads(&self) -> i64 {
        self.in_outbox("SELECT count(*) FROM outboxd_query_reads")
    }

    fn cost_warning(&self) -> String {
        warnings(self.outbox()).into_iter().map(|(_, warning)| warning).collect()
    }
}

#[test]
fn latest_child_and_exists_read_few_rows_and_agree_with_sqlite() {
    const OF_DEVICE: &str = "FROM readings WHERE device = d.id";
    for rest in [
        format!("(SELECT level {OF_DEVICE} ORDER BY at DESC LIMIT 1) AS x FROM devices d"),
        format!("(SELECT level {OF_DEVICE} ORDER BY at LIMIT 1 OFFSET 2) AS x FROM devices d"),
        format!("(SELECT level {OF_DEVICE} AND kind = 1 ORDER BY at DESC, id LIMIT 1) AS x FROM devices d"),
        format!("(SELECT max(at) {OF_DEVICE}) - (SELECT min(at) {OF_DEVICE}) AS x FROM devices d"),
        format!("EXISTS (SELECT * {OF_DEVICE} AND level > 2) AS x FROM devices d"),
        format!("1 AS x FROM devices d WHERE EXISTS (SELECT 1 {OF_DEVICE} AND level > 2)"),
    ] {
        let mut file = devices(Kind::External);
        file.accept(&format!("SELECT id, {rest}"));
        assert_eq!(file.data()[0]["x"], file.number(&format!("SELECT {rest}")), "{rest}");
        assert!(file.stored_reads() <= 5, "{rest}: {}", file.stored_reads());
        assert_eq!(file.cost_warning(), "", "{rest}");
    }
}

#[test]
fn latest_child_that_is_not_deleted_is_found_by_an_index_for_soft_deletes() {
    for index in ["(device, deleted, at)", r#"(device, at) WHERE ("deleted" IS NULL)"#] {
        let mut file = devices(Kind::External);
        file.run(&format!(
            "DROP INDEX by_time; ALTER TABLE readings ADD deleted INTEGER; UPDATE readings SET deleted = 1 WHERE id > 7000;
            CREATE INDEX live ON readings {index}; CREATE INDEX by_deletion ON readings (deleted)"
        ));
        file.accept(
            "SELECT id, (SELECT id FROM readings WHERE device = d.id AND deleted IS NULL ORDER BY at DESC LIMIT 1) AS x
            FROM devices d",
        );
        assert_eq!(file.data()[0]["x"], 7_000, "{index}");
        assert_eq!((file.stored_reads(), file.cost_warning()), (3, String::new()), "{index}");
        file.clear_events();
        file.expect_documents("UPDATE readings SET deleted = NULL WHERE id = 7500", &["order.updated 1"]);
    }
}

#[test]
fn latest_child_stays_an_object_inside_another() {
    let mut file = devices(Kind::External);
    file.accept(
        "SELECT id, json_object('last', (SELECT json_object('level', level) FROM readings WHERE device = d.id
            ORDER BY at DESC LIMIT 1)) AS x FROM devices d",
    );
    assert_eq!(file.data()[0]["x"], json!({"last": {"level": 8000}}));
}

#[test]
fn array_without_an_order_keeps_the_order_of_its_table() {
    for sql in [
        "SELECT id, (SELECT json_group_array(level) FROM readings WHERE device = d.id) AS x FROM devices d",
        "SELECT device, json_group_array(level) AS x FROM readings GROUP BY device ORDER BY device",
    ] {
        let mut file = devices(Kind::External);
        file.run("DELETE FROM readings WHERE id > 3; UPDATE readings SET at = -id");
        file.accept(sql);
        assert_eq!(file.data()[0]["x"], json!([1, 2, 3]), "{sql}");
    }
}

/// Q6. Two documents read each row, so its hash decides whether a change matters.
#[test]
fn column_that_only_breaks_a_tie_counts_as_read() {
    let mut file = devices(Kind::External);
    file.run(
        "DROP INDEX by_time; CREATE INDEX by_kind ON readings (kind, at, level); INSERT INTO devices VALUES (2, 1)",
    );
    file.reconfigure(|settings| settings.verify = false);
    file.accept(
        "SELECT id, (SELECT id FROM readings WHERE kind = d.kind ORDER BY at DESC LIMIT 1) AS x FROM devices d",
    );
    file.clear_events();
    for level in [9_000, 0, 9_000] {
        let change = format!("UPDATE readings SET level = {level} WHERE id = 7999");
        file.expect_documents(&change, &["order.updated 1", "order.updated 2"]);
    }
}

#[test]
fn neither_a_constant_nor_the_order_of_the_table_chooses_the_index() {
    for (indexes, sql) in [
        ("(level)", "SELECT level, at FROM readings WHERE kind = 1"),
        ("(level)", "SELECT level, at FROM readings WHERE kind = (SELECT kind FROM devices WHERE id = 1)"),
        ("(level)", "SELECT id, (SELECT sum(at) FROM readings WHERE level = d.id AND kind = 1) AS x FROM devices d"),
        (
            "(level, kind, at)",
            "SELECT id, (SELECT sum(device) FROM readings WHERE level = d.id AND kind = d.kind) AS x FROM devices d",
        ),
    ] {
        let mut file = devices(Kind::External);
        file.run(&format!("CREATE INDEX good ON readings {indexes}; CREATE INDEX bad ON readings (kind)"));
        file.reconfigure(|settings| settings.declarations.backfill = false);
        file.accept(sql);
        assert_eq!(file.cost_warning(), "", "{sql}");
    }
}

#[test]
fn slow_document_gets_a_warning_until_its_advice_is_followed_and_a_large_one_gets_none() {
    let of_device =
        |condition| format!("SELECT id, (SELECT sum(at) FROM readings WHERE {condition}) AS x FROM devices d");
    let mut file = devices(Kind::External);
    file.run("CREATE INDEX by_kind ON readings (kind)");
    file.accept(&of_device("level = d.id AND kind = 1"));
    let warning = file.cost_warning();
    file.run(&warning[warning.find("CREATE INDEX").expect(&warning)..]);
    file.daemon().settle();
    assert_eq!(file.cost_warning(), "");

    file.accept(&of_device("device = d.id"));
    assert_eq!(file.cost_warning(), "");
    file.accept(&of_device("device = d.id AND at > 3999"));
    assert!(file.cost_warning().contains("far more than in the application"), "{}", file.cost_warning());
    file.accept(&of_device("kind = 1 AND at > d.id"));
    assert!(file.cost_warning().contains("the same rows of readings"), "{}", file.cost_warning());
}

#[test]
fn join_that_reads_every_child_in_the_application_too_gets_no_warning() {
    let mut file = devices(Kind::External);
    file.accept("SELECT DISTINCT d.id FROM devices d JOIN readings ON device = d.id");
    assert_eq!(file.cost_warning(), "");
}

#[test]
fn index_that_the_statistics_rule_out_is_not_advised_again() {
    let mut file = devices(Kind::External);
    file.run("ANALYZE; INSERT INTO devices VALUES (2, 1)");
    file.accept("SELECT id, (SELECT sum(level) FROM readings WHERE device = d.id) AS x FROM devices d");
    let warning = file.cost_warning();
    assert!(warning.contains("run ANALYZE") && !warning.contains("CREATE INDEX"), "{warning}");
}

#[test]
fn sampled_document_that_is_too_large_gets_a_warning() {
    let mut file = devices(Kind::External);
    file.run("UPDATE readings SET level = zeroblob(2200)");
    file.declare_query(query(
        "SELECT id, (SELECT sum(length(level)) FROM readings WHERE device = d.id) AS x FROM devices d",
    ));
    assert!(file.cost_warning().contains("cannot be sent: it reads more than"), "{}", file.cost_warning());
}

/// Each of the device's readings examines all readings, and finds none.
#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn document_whose_searches_examine_too_many_rows_fails_until_it_has_the_advised_index() {
    let mut file = devices(Kind::External);
    file.reconfigure(|settings| settings.verify = false);
    file.run("CREATE INDEX by_kind ON readings (kind); INSERT INTO devices VALUES (2, 1)");
    file.declare_query(query(
        "SELECT id, (SELECT count((SELECT at FROM readings WHERE level = -r.id AND kind = 1))
            FROM readings r WHERE device = d.id) AS x FROM devices d",
    ));
    assert!(file.bad_documents().contains("examine too many rows"), "{}", file.bad_documents());
    assert_eq!(file.data(), [json!({"id": 2, "x": 0})]);

    let warning = file.cost_warning();
    file.run(&warning[warning.find("CREATE INDEX").expect(&warning)..]);
    file.daemon().settle();
    assert_eq!(file.bad_documents(), "");
    assert_eq!(file.data().len(), 2);
}

#[test]
fn refusal_names_the_clause_that_causes_it() {
    for (sql, clause) in [
        ("SELECT id FROM readings INDEXED BY by_time", "INDEXED BY"),
        ("WITH d AS MATERIALIZED (SELECT id FROM devices) SELECT id FROM d", "MATERIALIZED"),
        ("SELECT id, (SELECT max(level) FROM readings WHERE id < d.id) AS x FROM devices d", "a range"),
    ] {
        let mut file = devices(Kind::External);
        file.declare_query(query(sql));
        assert!(file.refusal().contains(clause), "{sql}: {}", file.refusal());
    }
}

#[test]
fn shared_list_is_not_stored_for_each_document_and_its_changes_are_followed() {
    for rest in [
        "shop IN (SELECT id FROM shops WHERE active = 1) AS x FROM orders",
        "shop IN (SELECT tax FROM shops JOIN regions r ON r.id = region WHERE active = 1) AS x FROM orders",
        "(SELECT count(*) FROM shops s WHERE active = 1 AND s.id BETWEEN shop AND shop) AS x FROM orders",
        "tax FROM orders LEFT JOIN taxes ON owner = shop",
        "(SELECT tax FROM taxes t WHERE t.owner = shop) AS x FROM orders",
    ] {
        let mut file = shops();
        file.accept(&format!("SELECT id, {rest}"));
        assert!(file.stored_reads() <= 30, "{rest}: {}", file.stored_reads());
        file.expect_documents("UPDATE shops SET active = 0 WHERE id = 3", &["order.updated 3"]);
        file.expect_documents("DELETE FROM shops WHERE id = 4", &["order.updated 4"]);
        file.expect_documents("UPDATE shops SET active = 1", &["order.updated 3"]);
    }
}

/// A scan would make each change to the table compute every document, and each erasure list them all.
#[test]
fn short_shared_list_and_a_long_list_of_one_document_are_not_recorded_as_scans() {
    const SCANS: &str = "SELECT count(*) FROM outboxd_query_reads r, outboxd_log_captures
        WHERE json_array_length(record, printf('$.query.searches[%d].columns', r.search)) = 0";
    for sql in [
        "SELECT id, shop IN (SELECT id FROM shops WHERE region = 5) AS x FROM orders",
        "SELECT o.id, count(*) AS x FROM orders o JOIN shops ON active = o.id GROUP BY o.id",
        "SELECT o.id, count(*) AS x FROM regions CROSS JOIN orders o JOIN shops ON active = o.id WHERE tax = 1 GROUP BY o.id",
    ] {
        let mut file = shops();
        file.accept(sql);
        assert_eq!(file.in_outbox(SCANS), 0, "{sql}");
    }
}

#[test]
fn subquery_on_a_grouped_view_is_told_to_read_the_table() {
    let mut file = devices(Kind::External);
    file.run("CREATE VIEW totals AS SELECT device, sum(level) AS total FROM readings GROUP BY device");
    file.declare_query(query("SELECT id, (SELECT total FROM totals WHERE device = d.id) AS x FROM devices d"));
    assert!(file.refusal().contains("select from readings itself"), "{}", file.refusal());
}

#[test]
fn row_of_a_table_does_not_wait_for_an_expensive_query() {
    const EVENTS: &str = "SELECT event_type FROM outbox_events ORDER BY seq";
    for kind in KINDS {
        let mut file = devices(kind);
        file.run(&format!("{} REPLACE INTO devices SELECT i, 1 FROM n", numbers(100)));
        file.run("CREATE INDEX by_kind ON readings (kind); CREATE TABLE notes (id INTEGER PRIMARY KEY)");
        file.capture(&of("notes"));
        file.accept("SELECT id, kind, (SELECT at FROM readings WHERE level = -d.id AND kind = 1) AS x FROM devices d");
        file.clear_events();
        file.limit_batches(1_000);
        file.run("UPDATE devices SET kind = 2");
        while texts(&file.daemon().conn, EVENTS).is_empty() {
            file.daemon().advance(1);
            file.daemon().step(true).unwrap();
        }
        file.run("INSERT INTO notes VALUES (1)");
        file.daemon().settle();
        let events = texts(file.outbox(), EVENTS);
        let position = events.iter().position(|event| event == "notes.created").unwrap();
        assert!(events.len() == 101 && position < 30, "{kind:?}: {position} of {}", events.len());
    }
}

#[test]
fn first_pass_spreads_any_keys_over_segments_and_a_wide_change_reaches_each_document_once() {
    const LARGEST: &str = "SELECT count(*) FROM outboxd_query_reads GROUP BY segment ORDER BY 1 DESC";
    let keys = ["printf('01JD%06XZQ7VWXYM', i * 997)", "'order_' || i", "(i << 40) + 7"];
    for key in &keys[..sized(1, keys.len())] {
        let mut file = shops();
        file.run("CREATE TABLE sales (id NOT NULL PRIMARY KEY, shop INTEGER)");
        file.run(&format!("{} INSERT INTO sales SELECT {key}, 1 FROM n", numbers(1_500)));
        file.limit_batches(40);
        file.accept("SELECT sales.id, region FROM sales JOIN shops s ON s.id = shop");
        let stored = file.stored_reads();
        assert!(file.in_outbox(LARGEST) < stored / 4, "{key}: {} of {stored}", file.in_outbox(LARGEST));

        file.run("UPDATE shops SET region = 0 WHERE id = 1");
        assert_eq!(file.history().len(), 1_500, "{key}");
        file.accept("SELECT sales.id, region FROM sales JOIN shops s ON shop = s.id");
        assert_eq!(file.stored_reads(), stored, "{key}: a later pass stores nothing again");
    }
}

#[test]
fn query_of_an_earlier_planner_is_computed_again_and_sends_only_the_wrong_documents() {
    let mut file = shops();
    file.accept("SELECT id, shop FROM orders");
    file.run_in_outbox(
        "UPDATE outboxd_log_captures SET record = json_set(record, '$.query.planner', '0.1.0 ' || sqlite_version());
        UPDATE outboxd_log_rows SET hash = 1 WHERE id = '3'",
    );
    file.restart_daemon();
    file.expect_documents("", &["order.updated 3"]);
}
