//! A captured query as a release has left it, with its read sets, and the tombstone of an erased row.

use std::path::Path;

use outboxd_lab::workdir::Workdir;
use serde_json::json;

use super::scenario;
use super::shop::Shop;
use super::{assert_recording_continues, external, recordings};
use crate::support::webhooks::TIMEOUT;
use crate::support::{await_status, eventually, executable, execute, query_column, run};

pub(super) const PART: &str = "queries";

/// 3,000 orders, ten for each customer. Their ULIDs begin with a time, and so have the same first characters.
const TABLES: &str = "CREATE TABLE customers (id INTEGER PRIMARY KEY, name TEXT);
    CREATE TABLE orders (id TEXT PRIMARY KEY, customer_id INTEGER REFERENCES customers, total INTEGER);
    CREATE INDEX by_customer ON orders (customer_id);
    CREATE TEMP VIEW n AS WITH RECURSIVE n (i) AS (VALUES (0) UNION ALL SELECT i + 1 FROM n LIMIT 3000) SELECT i FROM n;
    INSERT INTO customers SELECT i, 'customer ' || i FROM n WHERE i < 300;
    INSERT INTO orders SELECT printf('01KD%06XZQ7VWXYM%08X', i * 997, i * 2654435761 % 4294967296), i % 300, i FROM n";

const QUERY: &str = "SELECT o.id, total, name FROM orders o JOIN customers c ON c.id = o.customer_id";
const ERASED_ROW: &str = "INSERT INTO customers VALUES (999, 'erased')";

fn shop(executable: &Path, dir: &Path) -> Shop {
    let mut shop = Shop::external(executable, dir);
    shop.node.set("capture.tables", vec!["customers"]).set_query("order", QUERY).write_config().expect("config.toml");
    shop
}

fn record(executable: &Path, fixture: &Path) {
    let dir = Workdir::new("released").expect("a directory");
    let mut shop = shop(executable, dir.path());
    std::fs::write(shop.node.database(), "").expect("created");
    execute(&shop.node, TABLES);
    shop.node.start().expect("daemon starts");
    await_status(&shop.node, "the first pass", TIMEOUT, |status| {
        let external = &status["capture"]["external"];
        external["queries"] == json!(["order"]) && external["comparing"] == json!([])
    });
    execute(
        &shop.node,
        &format!("UPDATE customers SET name = 'Ann' WHERE id = 7; {ERASED_ROW}; DELETE FROM customers WHERE id = 999"),
    );
    shop.await_events(13);
    // The command is refused until the deliveries are recorded.
    eventually("the erasure", TIMEOUT, || {
        shop.node.cli(&["erase", "--aggregate", "customers/999", "--reason", "request", "--yes"]).expect("it ran").ok()
    });
    shop.node.stop(TIMEOUT).expect("stopped");

    // This change stays unread.
    execute(&shop.node, "UPDATE customers SET name = 'Anna' WHERE id = 7");
    shop.checkpoint();
    scenario::save(fixture, dir.path(), &["external/app.db", "external/outboxd.db"]);
}

fn assert_continues(fixture: &Path) {
    const VERSIONS: &str = "SELECT count(*) || ' ' || event_type || ' ' || aggregate_version || ' ' || name
        FROM (SELECT *, payload_json ->> '$.data.name' AS name FROM outbox_events WHERE aggregate_type = 'order')
        GROUP BY name, event_type, aggregate_version";
    let dir = Workdir::new("released").expect("a directory");
    scenario::extract(fixture, dir.path());
    let mut shop = shop(&executable(), dir.path());
    external::adopt_directory(&shop.node, &shop.outbox);
    run(&shop.node, "db check");

    // Only the recorded read sets show which orders a customer has.
    shop.node.start().expect("daemon starts");
    shop.await_events(11);
    execute(&shop.node, "UPDATE customers SET name = 'Bob' WHERE id = 299");
    shop.await_events(22);
    shop.node.stop(TIMEOUT).expect("stopped");

    // The erased row returns in a gap, after which all documents are compared with their recorded hashes.
    execute(&shop.node, &format!("DROP TRIGGER outboxd_log_insert_customers; {ERASED_ROW}"));
    shop.node.start().expect("daemon starts");
    await_status(&shop.node, "the erased row", TIMEOUT, |status| {
        status["capture"]["external"]["erased_rows_returned"] == json!(["customers/999"])
    });
    shop.await_events(22);
    let expected = ["10 order.updated 1 Ann", "10 order.updated 2 Anna", "10 order.updated 1 Bob"];
    assert_eq!(query_column(&shop.outbox, VERSIONS), expected);
    assert!(shop.events().iter().all(|event| event["data"]["name"] != "erased"));
}

#[test]
fn query_and_tombstone_continue_where_each_release_stopped() {
    recordings(PART).for_each(|fixture| assert_continues(&fixture));
}

#[test]
fn query_with_ulids_keeps_its_segments_through_a_wide_rename_and_an_erasure() {
    const SEGMENTS: &str = "SELECT DISTINCT segment || '' FROM outboxd_query_reads";
    const QUOTING: &str = "SELECT count(*) || '' FROM outbox_events WHERE payload_json LIKE '%\"Ann%'";
    for fixture in recordings(PART) {
        let dir = Workdir::new("released").expect("a directory");
        scenario::extract(&fixture, dir.path());
        let mut shop = shop(&executable(), dir.path());
        external::adopt_directory(&shop.node, &shop.outbox);
        let segments = query_column(&shop.outbox, SEGMENTS);
        shop.node.start().expect("daemon starts");
        shop.await_events(11);

        // The rename of a customer with 400 orders takes several steps of the backlog.
        execute(&shop.node, "UPDATE orders SET customer_id = 0 WHERE customer_id < 40");
        shop.await_events(11 + 390);
        execute(&shop.node, "UPDATE customers SET name = 'Cy' WHERE id = 0; DELETE FROM customers WHERE id = 7");
        shop.await_events(11 + 390 + 402);
        assert_eq!(shop.events().iter().filter(|event| event["data"]["name"] == "Cy").count(), 401);

        assert_eq!(query_column(&shop.outbox, QUOTING), ["23"]);
        run(&shop.node, "erase --aggregate customers/7 --related --reason request --yes");
        assert_eq!(query_column(&shop.outbox, QUOTING), ["0"]);
        assert_eq!(query_column(&shop.outbox, SEGMENTS), segments);
    }
}

#[test]
fn recording_can_be_continued() {
    assert_recording_continues(PART, record, assert_continues);
}
