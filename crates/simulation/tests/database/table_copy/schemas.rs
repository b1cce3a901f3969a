//! Which table and columns an event goes to, and what happens if the receiver lacks them.

use outboxd_capture::{CaptureOptions, Image};
use outboxd_inbox::types::{Disposition, TableTarget};
use serde_json::json;

use super::{Receiver, Site, message};

const ORDERS: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, code TEXT NOT NULL UNIQUE, total REAL);";
const INSERT: &str = "INSERT INTO orders VALUES (1, 'a', 2.5), (2, 'b', 3);";

fn orders_with(options: CaptureOptions) -> Site {
    let source = Site::new("site", ORDERS);
    source.capture("orders", options);
    source
}

fn merged() -> TableTarget {
    TableTarget { source_column: Some("site".into()), ..TableTarget::default() }
}

#[test]
fn events_wait_for_a_missing_table_key_or_column() {
    let mut source = Site::captured(ORDERS);
    let mut copy = Receiver::new("");
    copy.apply(&source.change(&format!("{INSERT} UPDATE orders SET total = 7")));
    for (reason, fix) in [
        ("no such table: orders; create it with", "CREATE TABLE orders (id INT, code TEXT, own NOT NULL)"),
        ("no primary key or unique index on (\"id\")", "CREATE UNIQUE INDEX by_id ON orders (id)"),
        ("table orders has no column named total; add it", "ALTER TABLE orders ADD COLUMN total REAL"),
        ("the column own of table orders is NOT NULL", "ALTER TABLE orders DROP COLUMN own"),
    ] {
        copy.assert_problem(reason);
        copy.site.run(fix);
        copy.retry();
    }
    copy.assert_equals(&source, "orders");
}

#[test]
fn type_and_key_options_do_not_change_the_copy() {
    let aggregate_type = Some("order".into());
    let key = Some(vec!["code".into()]);
    let mut source = orders_with(CaptureOptions { aggregate_type, key, ..CaptureOptions::default() });
    let events =
        source.change(&format!("{INSERT} UPDATE orders SET id = 5 WHERE id = 1; DELETE FROM orders WHERE id = 2"));
    let named = TableTarget { table: Some("archive".into()), ..TableTarget::default() };
    for (table, target) in [("orders", TableTarget::default()), ("order", TableTarget::default()), ("archive", named)] {
        let mut copy = Receiver::with_target(&ORDERS.replace("orders", &format!("[{table}]")), target);
        copy.apply(&events);
        assert_eq!(copy.site.dump(&format!("SELECT * FROM [{table}]")), source.dump("SELECT * FROM orders"));
    }
}

#[test]
fn excluded_column_keeps_its_value() {
    let mut source = orders_with(CaptureOptions { exclude: Some(vec!["total".into()]), ..CaptureOptions::default() });
    let mut copy = Receiver::new(ORDERS);
    copy.site.run("INSERT INTO orders VALUES (1, 'old', 9)");
    copy.apply(&source.change(INSERT));
    assert_eq!(copy.site.texts("SELECT code || quote(total) FROM orders"), ["a9.0", "bNULL"]);
}

#[test]
fn event_with_only_a_key_can_delete_but_not_write() {
    let mut source = orders_with(CaptureOptions { image: Some(Image::Key), ..CaptureOptions::default() });
    let mut copy = Receiver::new(&format!("{ORDERS}{INSERT}"));
    copy.apply(&source.change(&format!("{INSERT} DELETE FROM orders WHERE id = 1")));
    copy.assert_problem("`--image after --refresh`");
    assert_eq!(copy.site.texts("SELECT code FROM orders"), ["b"]);
}

#[test]
fn source_column_keeps_sources_and_tenants_apart() {
    const ALL: &str = "CREATE TABLE orders (id INTEGER, code TEXT, total REAL, site TEXT, PRIMARY KEY (site, id),
        UNIQUE (site, code))";
    let mut north = Site::captured(ORDERS);
    let mut south = Site::captured(ORDERS);
    north.source = "north";
    south.source = "south";
    let mut events = south.change(&format!("{INSERT} DELETE FROM orders WHERE id = 1; UPDATE orders SET code = 'a'"));
    events.iter_mut().for_each(|event| event.headers.push("Outboxd-Tenant", "Z%C3%BCrich"));
    let mut copy = Receiver::with_target(ALL, merged());
    copy.apply(&north.change(INSERT));
    copy.apply(&[0, 1, 3, 2].map(|index| events[index].clone()));
    copy.retry();
    let rows = copy.site.texts("SELECT site || id || code FROM orders ORDER BY 1");
    assert_eq!((rows, copy.problems()), (["Zürich2a", "north1a", "north2b"].map(String::from).into(), vec![]));
}

#[test]
fn source_column_must_be_a_new_part_of_the_key() {
    let with_site = ORDERS.replace("REAL", "REAL, site TEXT");
    let keyed = "CREATE TABLE orders (id, code, total, site, PRIMARY KEY (id, site))";
    for (sent, received, reason) in [
        (ORDERS, ORDERS, "no column named site, the handler's source_column"),
        (ORDERS, &with_site, "no primary key or unique index on (\"id\", \"site\")"),
        (&with_site, keyed, "choose another source_column"),
    ] {
        let mut copy = Receiver::with_target(received, merged());
        copy.apply(&Site::captured(sent).change("INSERT INTO orders (code) VALUES ('a')"));
        copy.assert_problem(reason);
    }
}

#[test]
fn events_of_the_application_are_unmatched() {
    let events = Site::new("site", "").change(
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES
         ('asset', 1, 'asset.updated', '{\"id\":1}'), ('orders', 1, 'orders.paid', '{\"id\":1}'),
         ('orders', 1, 'orders.created', '{\"total\":1}'), ('outboxd_meta', 1, 'outboxd_meta.deleted', '{\"key\":\"source\"}')",
    );
    let mut copy = Receiver::new(ORDERS);
    assert_eq!(copy.apply(&events), vec![Disposition::Skipped; 4]);
    assert_eq!((copy.site.dump("SELECT * FROM orders"), copy.problems()), (vec![], vec![]));
}

#[test]
fn event_can_write_only_an_ordinary_table_of_the_application() {
    let tables = format!("{ORDERS} CREATE VIEW v AS SELECT * FROM orders; CREATE VIRTUAL TABLE f USING fts5 (id)");
    for (table, data, reason) in [
        ("OUTBOXD_META", json!({"id": 1}), "belongs to outboxd or SQLite"),
        ("processed_events", json!({"id": 1}), "belongs to outboxd or SQLite"),
        ("sqlite_sequence", json!({"id": 1}), "belongs to outboxd or SQLite"),
        ("v", json!({"id": 1}), "is a view, a virtual table or part of one"),
        ("f", json!({"id": 1}), "is a view, a virtual table or part of one"),
        ("f_data", json!({"id": 1}), "is a view, a virtual table or part of one"),
        ("orders\"; DROP TABLE orders; --", json!({"id": 1}), "no such table"),
        ("orders", json!({"id": 1, "code\") SELECT 1, (\"x": "a"}), "has no column named"),
        ("orders", json!({"id": 1, "code": "a", "CODE": "b"}), "two values for the column"),
        ("orders", json!({"id": null, "code": "a"}), "is null"),
        ("orders", json!({"code": "a"}), "lacks the key column \"id\""),
        ("orders", json!([1]), "a row in data"),
    ] {
        let event = json!({"event_id": "e", "event_type": "t.created", "aggregate_type": "t", "aggregate_id": "1",
            "data": data, "capture": {"table": table, "key": ["id"]}});
        let mut copy = Receiver::new(&tables);
        copy.apply(&[message("site", event.to_string())]);
        copy.assert_problem(reason);
        assert_eq!(copy.site.dump("SELECT * FROM orders"), [""; 0]);
    }
}
