//! The life of a captured query: its refusal, its documents, and what happens to its tables and its declaration.

mod plans;

use outboxd_capture::CaptureOptions;
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::declared::QueryDeclaration;
use outboxd_capture::external::admin::report;
use serde_json::{Value, json};

use super::kinds::{Gap, Kind, backup};
use super::{TestDb, names, of};
use crate::support::{in_transaction, texts};

const KINDS: [Kind; 2] = [Kind::External, Kind::ReadOnly];

const LINES: &str = "CREATE TABLE lines (id INTEGER PRIMARY KEY, order_id INTEGER, product TEXT)";

const SHOP: &str = "CREATE TABLE customers (id INTEGER PRIMARY KEY, name TEXT, phone TEXT, api_key TEXT);
    CREATE TABLE orders (id INTEGER PRIMARY KEY, customer_id INTEGER, status TEXT, extra TEXT);
    CREATE VIEW recent AS SELECT id FROM orders WHERE extra > date('now');
    CREATE VIEW accounts AS SELECT id, api_key AS code FROM customers;
    INSERT INTO customers VALUES (1, 'Ann', '555', 'k1'), (2, 'Bob', '556', 'k2');
    INSERT INTO orders VALUES (1, 1, 'paid', '{}'), (2, 2, 'paid', '{}'), (3, 1, 'new', '{}');
    INSERT INTO lines VALUES (1, 1, 'hat'), (2, 2, 'tie')";

const ORDER: &str = "SELECT o.id, c.name,
        (SELECT json_group_array(product ORDER BY id) FROM lines WHERE order_id = o.id) AS products
    FROM orders o LEFT JOIN customers c ON c.id = o.customer_id WHERE o.status = 'paid'";

const NUMBERS: &str = "WITH RECURSIVE n (i) AS (SELECT 101 UNION ALL SELECT i + 1 FROM n WHERE i < 1200)";

fn query(sql: &str) -> QueryDeclaration {
    QueryDeclaration { aggregate_type: "order".into(), sql: sql.into(), key: Vec::new(), include: Vec::new() }
}

fn shop(kind: Kind) -> TestDb {
    let mut file = kind.file(&format!("{LINES}; {SHOP}"));
    file.reconfigure(|settings| settings.verify = kind == Kind::ReadOnly);
    file
}

fn shop_with(kind: Kind, sql: &str) -> TestDb {
    let mut file = shop(kind);
    file.declare_query(query(sql));
    assert_eq!(file.refusal(), "");
    file
}

impl TestDb {
    fn declare_query(&mut self, query: QueryDeclaration) {
        self.reconfigure(|settings| settings.declarations.queries = vec![query]);
        self.daemon().settle();
    }

    fn refusal(&self) -> String {
        self.skipped().into_iter().map(|query| query.reason).collect()
    }

    fn bad_documents(&self) -> String {
        let summary = self.daemon().report().summary(self.outbox()).unwrap();
        summary.verified.iter().filter_map(|query| query.problem()).collect()
    }

    /// Runs statements, asserts the type and the id of the events that follow, and returns their data.
    #[track_caller]
    fn expect_documents(&self, sql: &str, expected: &[&str]) -> Vec<Value> {
        const EVENTS: &str = "SELECT event_type || ' ' || aggregate_id FROM outbox_events ORDER BY aggregate_id, seq";
        self.run(sql);
        self.daemon().settle();
        assert_eq!(texts(self.outbox(), EVENTS), expected, "{sql}");
        let data = self.data();
        self.clear_events();
        data
    }

    fn trigger_count(&self) -> i64 {
        self.number("SELECT count(*) FROM sqlite_master WHERE type = 'trigger'")
    }
}

#[test]
fn document_is_sent_when_it_differs_and_never_otherwise() {
    for kind in KINDS {
        let file = shop_with(kind, ORDER);
        file.expect_documents("UPDATE customers SET phone = 1; INSERT INTO lines VALUES (3, 3, 'cap')", &[]);
        let paid = file.expect_documents("UPDATE orders SET status = 'paid'", &["order.created 3"]);
        assert_eq!(paid, [json!({"id": 3, "name": "Ann", "products": ["cap"]})]);
        file.expect_documents("UPDATE lines SET order_id = 2 WHERE id = 1", &["order.updated 1", "order.updated 2"]);
        let renamed = file.expect_documents("UPDATE customers SET name = '[1]' WHERE id = 2", &["order.updated 2"]);
        assert_eq!(renamed[0]["name"], "[1]", "text that looks like JSON stays text");
        let refunded =
            file.expect_documents("UPDATE orders SET status = 'refunded' WHERE id = 1", &["order.deleted 1"]);
        assert_eq!(refunded, [json!({"id": 1})]);
        assert_eq!(file.trigger_count() > 0, kind == Kind::External);
    }
}

#[test]
fn table_that_only_a_query_reads_logs_no_values() {
    let file = shop_with(Kind::External, ORDER);
    file.run("UPDATE customers SET name = 'Anna' WHERE id = 1");
    assert!(file.log_length() > 0 && !file.has_logged("Anna") && !file.has_logged("k1"));
    let event: Value = serde_json::from_str(&file.payloads()[0]).unwrap();
    assert_eq!(event["capture"], json!({"query": "order", "key": ["id"]}));
}

#[test]
fn query_that_cannot_be_followed_is_refused_and_adds_no_trigger() {
    let mut file = shop(Kind::External);
    file.run("CREATE VIRTUAL TABLE texts USING fts5 (body)");
    for (sql, reason) in [
        ("DELETE FROM orders RETURNING id", "single SELECT"),
        ("SELECT id, random() AS r FROM orders", "random()"),
        ("SELECT * FROM recent", "in the view recent"),
        ("SELECT id FROM orders ORDER BY id LIMIT 2", "LIMIT"),
        ("SELECT id, rank() OVER (ORDER BY status) AS r FROM orders", "window"),
        ("SELECT id FROM orders UNION ALL SELECT id FROM lines", "UNION"),
        ("SELECT id + 1 AS next FROM orders", "is computed"),
        ("SELECT id, slug(status) AS slug FROM orders", "slug"),
        ("SELECT id FROM orders WHERE status IN (SELECT body FROM texts)", "texts is a virtual"),
        ("SELECT id FROM orders WHERE status = \"paid\"", "paid"),
        ("SELECT id FROM orders WHERE id = ?", "parameter"),
        ("SELECT * FROM orders JOIN lines ON order_id = orders.id", "two of its columns are named id"),
        ("SELECT id FROM invoices", "invoices"),
    ] {
        file.declare_query(query(sql));
        assert!(file.refusal().contains(reason), "{sql}: {}", file.refusal());
        assert_eq!(file.trigger_count(), 0, "{sql}");
    }
}

#[test]
fn secret_needs_include_however_it_is_read() {
    let mut file = shop(Kind::External);
    for sql in [
        "SELECT * FROM customers",
        "SELECT * FROM accounts",
        "SELECT id FROM customers WHERE api_key LIKE 'k%'",
        "SELECT a.id, b.name FROM customers a JOIN customers b USING (api_key)",
    ] {
        file.declare_query(query(sql));
        assert!(file.refusal().contains(r#"include = ["customers.api_key"]"#), "{sql}: {}", file.refusal());
        file.declare_query(QueryDeclaration { include: vec!["customers.api_key".into()], ..query(sql) });
        assert_eq!(file.refusal(), "", "{sql}");
    }
}

#[test]
fn column_that_becomes_hidden_stops_the_query() {
    for kind in KINDS {
        let file = shop_with(kind, "SELECT * FROM orders");
        file.expect_documents("ALTER TABLE orders ADD access_token; UPDATE orders SET access_token = 'x'", &[]);
        assert!(file.refusal().contains("orders.access_token"), "{}", file.refusal());

        let mut file = shop_with(kind, ORDER);
        file.capture(&CaptureOptions { exclude: names(&["name"]), ..of("customers") });
        file.expect_documents("UPDATE lines SET product = 'cap'", &[]);
        assert!(file.refusal().contains("customers.name"), "{}", file.refusal());
    }
}

#[test]
fn missing_index_refuses_a_new_query_until_the_advice_is_followed() {
    let grow = format!("{NUMBERS} INSERT INTO lines SELECT i, 3, 'pin' FROM n");
    let mut file = shop(Kind::External);
    file.run(&grow);
    file.declare_query(query(ORDER));
    let refusal = file.refusal();
    file.expect_documents(&refusal[refusal.find("CREATE INDEX").expect(&refusal)..], &[]);
    file.expect_documents("DELETE FROM lines WHERE id = 1", &["order.updated 1"]);

    let running = shop_with(Kind::External, ORDER);
    running.expect_documents(&format!("{grow}; ALTER TABLE lines ADD note"), &[]);
    running.expect_documents("DELETE FROM lines WHERE id = 1", &["order.updated 1"]);
}

#[test]
fn subquery_that_reads_the_same_rows_for_each_document_is_refused_despite_its_index() {
    let mut file = shop(Kind::External);
    file.run(&format!("{NUMBERS} INSERT INTO orders SELECT i, i, 'paid', '' FROM n"));
    file.run("CREATE INDEX by_status ON orders (status); CREATE INDEX by_customer ON orders (customer_id)");
    for (rest, is_refused) in [
        ("WHERE id IN (SELECT customer_id FROM orders WHERE status = 'paid')", true),
        ("WHERE id IN (SELECT customer_id FROM orders WHERE status IN ('paid', 'sent'))", true),
        ("WHERE id < (SELECT count(*) FROM orders WHERE status = 'paid')", true),
        ("WHERE id = (SELECT customer_id FROM orders WHERE id = 1)", false),
        ("WHERE EXISTS (SELECT 1 FROM orders WHERE customer_id = c.id AND status = 'paid')", false),
        ("WHERE (SELECT count(*) FROM orders WHERE customer_id IN (c.id, c.phone))", false),
    ] {
        file.declare_query(query(&format!("SELECT id, name FROM customers c {rest}")));
        let refusal = file.refusal();
        assert!(if is_refused { refusal.contains("use EXISTS") } else { refusal.is_empty() }, "{rest}: {refusal}");
    }
}

#[test]
fn bad_document_is_reported_and_the_others_continue() {
    const JOINED: &str =
        "SELECT o.id, status, json(extra) AS extra, product FROM orders o JOIN lines ON order_id = o.id";
    const REPAIR: &str = "DELETE FROM lines WHERE id = 3; UPDATE orders SET extra = '{}';
        UPDATE lines SET product = 'hat' WHERE id = 1";
    let hash = format!("UPDATE lines SET product = '$2b$12${}' WHERE id = 1", "a".repeat(53));
    for kind in KINDS {
        for (damage, reason) in [
            ("INSERT INTO lines VALUES (3, 1, 'cap')", "several rows"),
            ("UPDATE orders SET extra = '{' WHERE id = 1", "malformed JSON"),
            (&hash, "lines.product looks like a secret"),
        ] {
            let file = shop_with(kind, JOINED);
            file.expect_documents(&format!("{damage}; UPDATE orders SET status = 'sent'"), &["order.updated 2"]);
            assert!(file.bad_documents().contains(reason), "{}", file.bad_documents());
            file.expect_documents(REPAIR, &["order.updated 1"]);
            assert_eq!(file.bad_documents(), "");
        }
    }
}

/// Captures a query on a table of settings, and optionally the table too.
fn settings_with(kind: Kind, sql: &str, captures_table: bool) -> TestDb {
    let mut file = shop(kind);
    file.run(
        "CREATE TABLE settings (id INTEGER PRIMARY KEY, name, value); INSERT INTO settings VALUES (1, 'title', 'Shop')",
    );
    if captures_table {
        file.capture(&of("settings"));
    }
    file.declare_query(query(sql));
    file
}

#[test]
fn secret_setting_holds_back_only_its_document_although_the_query_omits_the_name() {
    for kind in KINDS {
        for captures_table in [false, true] {
            let file = settings_with(kind, "SELECT id, value FROM settings", captures_table);
            for row in ["2, 'smtp_password', 'hidden'", "3, 'colour', 'red'"] {
                file.run(&format!("INSERT INTO settings VALUES ({row})"));
                file.daemon().settle();
            }
            let documents = Vec::from_iter(file.history().into_iter().filter(|event| event.starts_with("order")));
            assert_eq!(documents, ["order.created 3 1"]);
            assert!(!file.payloads().concat().contains("hidden"));
            assert!(file.bad_documents().contains("settings.value looks like a secret"), "{}", file.bad_documents());
        }
    }
}

#[test]
fn documents_continue_when_only_the_name_of_their_setting_changes() {
    for kind in KINDS {
        let file =
            settings_with(kind, "SELECT id, (SELECT value FROM settings WHERE id = 1) AS v FROM customers", false);
        file.expect_documents("UPDATE settings SET name = 'api_key', value = 'new'", &[]);
        file.expect_documents("UPDATE settings SET name = 'motto'", &["order.updated 1", "order.updated 2"]);
    }
}

#[test]
fn secret_in_a_row_that_the_query_rejects_holds_back_nothing() {
    const SQL: &str = "SELECT id, (SELECT max(value) FROM settings WHERE name LIKE 'tit%') AS title FROM customers";
    for kind in KINDS {
        let file = settings_with(kind, SQL, false);
        file.expect_documents("INSERT INTO settings VALUES (2, 'smtp_password', 'hidden')", &[]);
        file.expect_documents(
            "UPDATE settings SET value = 'Store' WHERE id = 1",
            &["order.updated 1", "order.updated 2"],
        );
        assert_eq!(file.bad_documents(), "");
    }
}

#[test]
fn endless_recursion_fails_only_its_document() {
    const DEPTH: &str =
        "SELECT id, (WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i <> customer_id)
        SELECT count(*) FROM n) AS depth FROM orders";
    let file = shop_with(Kind::External, DEPTH);
    file.expect_documents("UPDATE orders SET customer_id = iif(id = 1, -1, 1)", &["order.updated 2"]);
    assert!(file.bad_documents().contains("recursion"), "{}", file.bad_documents());
}

/// Q4. Each statement commits by itself, and the reader has time to act in between.
#[test]
fn slow_rebuild_sends_only_the_differences() {
    let copy = |from: &str, to: &str| format!("INSERT INTO {to} SELECT * FROM {from} WHERE id <> 2");
    let under_new_name = [
        LINES.replace("lines", "new_lines"),
        copy("lines", "new_lines"),
        "DROP TABLE lines".into(),
        "ALTER TABLE new_lines RENAME TO lines".into(),
    ];
    let under_old_name = [
        "ALTER TABLE lines RENAME TO lines_old".into(),
        LINES.into(),
        copy("lines_old", "lines"),
        "DROP TABLE lines_old".into(),
    ];
    for kind in KINDS {
        for steps in [&under_new_name, &under_old_name] {
            let file = shop_with(kind, ORDER);
            for step in steps {
                file.run(step);
                file.daemon().catch_up();
                for _ in 0..5 {
                    file.daemon().idle_for(6);
                }
            }
            file.expect_documents("", &["order.updated 2"]);
            file.expect_documents("DELETE FROM lines", &["order.updated 1"]);
        }
    }
}

#[test]
fn query_that_a_migration_breaks_sends_the_differences_once_it_is_corrected() {
    for kind in KINDS {
        let mut file = shop_with(kind, ORDER);
        file.expect_documents("ALTER TABLE customers RENAME name TO title; DELETE FROM lines WHERE id = 2", &[]);
        assert!(file.refusal().contains("c.name"), "{}", file.refusal());
        file.declare_query(query(&ORDER.replace("c.name", "c.title AS name")));
        file.expect_documents("", &["order.updated 2"]);
        file.expect_documents("UPDATE customers SET title = 'Anna' WHERE id = 1", &["order.updated 1"]);
    }
}

#[test]
fn changed_query_sends_the_differences() {
    for kind in KINDS {
        let mut file = shop_with(kind, ORDER);
        file.declare_query(query(&ORDER.replace("o.status = 'paid'", "o.customer_id = 1")));
        file.expect_documents("", &["order.deleted 2", "order.created 3"]);
        file.declare_query(QueryDeclaration { key: vec!["product".into()], ..query("SELECT id, product FROM lines") });
        file.expect_documents("", &["order.deleted 1", "order.deleted 3", "order.created hat", "order.created tie"]);
    }
}

#[test]
fn removed_query_leaves_no_trigger_and_catches_up_when_it_returns() {
    for kind in KINDS {
        let mut file = shop_with(kind, ORDER);
        file.reconfigure(|settings| settings.declarations.queries.clear());
        file.expect_documents("", &[]);
        file.expect_documents("DELETE FROM orders WHERE id = 1", &[]);
        assert_eq!(file.trigger_count(), 0);
        file.declare_query(query(ORDER));
        file.expect_documents("", &["order.deleted 1"]);
        file.expect_documents("DELETE FROM lines", &["order.updated 2"]);
    }
}

#[test]
fn table_can_be_captured_and_removed_under_a_query() {
    let mut file = shop_with(Kind::External, ORDER);
    file.capture(&of("lines"));
    file.expect_documents("INSERT INTO lines VALUES (9, 1, 'cap')", &["order.updated 1", "lines.created 9"]);
    file.remove_capture("lines");
    file.expect_documents("DELETE FROM lines WHERE id = 9", &["order.updated 1"]);
}

#[test]
fn restored_file_and_lost_triggers_send_the_differences() {
    for kind in KINDS {
        let mut file = shop_with(kind, ORDER);
        let saved = backup(&file.conn);
        file.expect_documents("UPDATE orders SET status = 'paid'", &["order.created 3"]);
        file.restore(Some(&saved));
        file.expect_documents("", &["order.deleted 3"]);
        file.cause(Gap::DropTriggers);
        file.expect_documents("DELETE FROM customers WHERE id = 2", &["order.updated 2"]);
    }
}

#[test]
fn backfill_sends_a_snapshot_of_each_document() {
    for kind in KINDS {
        let mut file = shop(kind);
        file.reconfigure(|settings| settings.declarations.backfill = true);
        file.declare_query(query(ORDER));
        file.expect_documents("", &["order.snapshot 1", "order.snapshot 2"]);
        in_transaction(file.outbox(), |tx| report::request_backfill(tx, "test", "order", BackfillKind::Snapshot))
            .unwrap();
        file.expect_documents("", &["order.snapshot 1", "order.snapshot 2"]);
    }
}

/// Q2.
#[test]
fn small_change_overtakes_a_wide_one_which_survives_a_restart() {
    let mut file = shop(Kind::External);
    // These ids are in every segment of the read sets, and wrap around.
    file.run(&format!("{NUMBERS} INSERT INTO orders SELECT i * 3000, 1, 'paid', '' FROM n"));
    file.run("CREATE INDEX by_order ON lines (order_id)");
    file.declare_query(query(ORDER));
    file.limit_batches(500);
    file.run("UPDATE customers SET name = 'Anna' WHERE id = 1");
    for _ in 0..3 {
        file.daemon().step(true).unwrap();
    }
    file.run("DELETE FROM lines WHERE id = 2");
    file.restart_daemon();
    let history = file.history();
    assert_eq!(history.len(), 1102);
    let position = history.iter().position(|event| event == "order.updated 2 1").unwrap();
    assert!((1..200).contains(&position), "{position}");
}

#[test]
fn document_that_shared_its_id_is_sent_once_the_other_is_gone() {
    for kind in KINDS {
        let mut file = shop(kind);
        file.run("CREATE TABLE parts (id INTEGER PRIMARY KEY, code, name); INSERT INTO parts VALUES (1, 7, 'bolt')");
        file.declare_query(query("SELECT code, name FROM parts"));
        file.expect_documents("INSERT INTO parts VALUES (2, '7', 'nut')", &[]);
        file.expect_documents("UPDATE parts SET name = 'screw' WHERE id = 1", &["order.updated 7"]);
        assert!(file.bad_documents().contains("two keys"), "{}", file.bad_documents());
        file.run("DELETE FROM parts WHERE id = 1");
        file.daemon().settle();
        assert_eq!(file.data().last(), Some(&json!({"code": "7", "name": "nut"})));
        assert_eq!(file.bad_documents(), "");
    }
}

#[test]
fn secret_that_the_query_does_not_read_is_no_reason_to_refuse_it() {
    let mut file = shop(Kind::External);
    let options = String::from_iter((0..70).map(|number| format!("option_{number}, ")));
    file.run(&format!("CREATE TABLE lists (id INTEGER PRIMARY KEY, {options} owner_password, title)"));
    file.run("CREATE INDEX by_name ON customers (name, phone, api_key)");
    let first_by = |order| {
        format!("SELECT id, (SELECT id FROM customers WHERE name = status ORDER BY {order} LIMIT 1) AS c FROM orders")
    };
    for (sql, is_refused) in [
        ("SELECT id, title FROM lists", false),
        ("SELECT id, title FROM lists WHERE owner_password > ''", true),
        ("SELECT id FROM orders WHERE NOT EXISTS (SELECT * FROM customers WHERE id = customer_id)", false),
        (&first_by("phone"), false),
        (&first_by("phone, api_key"), true),
    ] {
        file.declare_query(query(sql));
        let refusal = file.refusal();
        assert!(
            if is_refused { refusal.contains("may hold a secret") } else { refusal.is_empty() },
            "{sql}: {refusal}"
        );
    }
}
