//! The recipes of docs/recipes.md, against endpoints that behave as their services document. The recipes for
//! Meilisearch are tested against the real server in `tests/system/`.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use percent_encoding::percent_decode_str;
use rusqlite::Connection;
use serde_json::{Value, json};

use super::*;

/// Starts the daemon, and waits until it captures the table.
fn start(node: &mut Node, application: &Connection, table: &str) {
    node.start().unwrap();
    eventually("the triggers", TIMEOUT, || {
        application
            .query_row("SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND tbl_name = ?1", [table], |_| Ok(()))
    });
}

#[test]
fn rest_collection_follows_its_table_and_an_id_stays_in_its_segment() {
    let site = Site::new();
    let receiver = Receiver::start().unwrap();
    let (mut node, application) = site.recipe("catalog", &receiver.origin());
    write_file(&node, "catalog.headers", "Authorization: Bearer token\n");
    let collection = Arc::new(Mutex::new(BTreeMap::new()));
    let stored = collection.clone();
    receiver.respond(move |request| {
        let id = request.target.strip_prefix("/v1/products/").filter(|id| !id.contains(['/', '?', '#']));
        let Some(id) = id.map(|id| percent_decode_str(id).decode_utf8_lossy().into_owned()) else {
            return Response::status(500);
        };
        let mut stored = stored.lock().unwrap();
        Response::status(match request.method.as_str() {
            "PUT" => stored.insert(id, request.json()["name"].clone()).map_or(201, |_| 200),
            "DELETE" if request.body.is_empty() => stored.remove(&id).map_or(404, |_| 204),
            _ => 405,
        })
    });
    application.execute_batch("INSERT INTO products (id, name) VALUES ('old', 'one'), ('lost', 'one')").unwrap();
    start(&mut node, &application, "products");
    receiver.wait_for_accepted(2, TIMEOUT).unwrap();
    collection.lock().unwrap().remove("lost");
    let changes = "INSERT INTO products (id, name) SELECT column1, 'one' FROM (VALUES ('..'), ('a/b'), ('../up'), ('q?x#y'), ('%2e é'));
        UPDATE products SET name = 'two' WHERE id = 'a/b';
        DELETE FROM products WHERE id IN ('old', 'lost')";
    application.execute_batch(changes).unwrap();

    receiver.wait_for_requests(2 + 3 + 1 + 2, TIMEOUT).unwrap();
    await_webhook(&node, "catalog", "the dots to fail", |webhook| webhook["failed"] == 2 && webhook["pending"] == 0);
    assert_eq!(json!(*collection.lock().unwrap()), json!({"a/b": "two", "q?x#y": "one", "%2e é": "one"}));
    assert_eq!(
        Vec::from_iter(receiver.requests().iter().filter(|it| !it.is_accepted()).map(|it| it.status)),
        [Some(404)]
    );
}

#[test]
fn ndjson_sink_gets_one_row_per_change() {
    let site = Site::new();
    let receiver = Receiver::start().unwrap();
    let (mut node, application) = site.recipe("history", &receiver.origin());
    write_file(&node, "history.headers", "X-ClickHouse-User: outboxd\nX-ClickHouse-Key: password\n");
    start(&mut node, &application, "orders");
    let changes = "INSERT INTO orders VALUES (1, 'A' || char(10) || 'nn', 'new', 12.5), (2, 'Bob', 'new', 7);
        UPDATE orders SET status = 'paid' WHERE id = 1;
        DELETE FROM orders WHERE id = 2";
    application.execute_batch(changes).unwrap();

    let mut rows = eventually("four rows", TIMEOUT, || {
        let text: String = receiver.requests().iter().map(Request::text).collect();
        let rows = Vec::from_iter(text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
        if rows.len() == 4 { Ok(rows) } else { Err(text) }
    });
    rows.sort_by_key(|row| row["id"].as_i64());
    let columns =
        |row: &Value| json!([row["id"], row["outboxd_version"], row["outboxd_change"], row["customer"], row["status"]]);
    let expected = json!([
        [1, 1, "orders.created", "A\nnn", "new"],
        [1, 2, "orders.updated", "A\nnn", "paid"],
        [2, 1, "orders.created", "Bob", "new"],
        [2, 2, "orders.deleted", "Bob", "new"],
    ]);
    assert_eq!(Value::from_iter(rows.iter().map(columns)), expected);
    let requests = receiver.requests();
    assert!(requests.len() < 4 && requests[0].header("content-type") == "application/x-ndjson", "{requests:?}");
    let strict = "input_format_skip_unknown_fields=0&input_format_null_as_default=0";
    assert_eq!(requests[0].target, format!("/?query=INSERT+INTO+order_changes+FORMAT+JSONEachRow&{strict}"));
}

#[test]
fn chat_message_is_sent_only_when_the_column_changes_to_the_value() {
    let site = Site::new();
    let receiver = Receiver::start().unwrap();
    let (mut node, application) = site.recipe("shipped", &receiver.origin());
    write_file(&node, "slack.url", &receiver.url());
    receiver.always(Response::status(200).body("ok"));
    start(&mut node, &application, "orders");
    let changes =
        "INSERT INTO orders VALUES (1, '<!channel> & Co', NULL, 12.5), (2, 'Bob', 'shipped', 7), (3, 'Eve', 'new', 1);
        UPDATE orders SET total = 8 WHERE id = 2;
        UPDATE orders SET status = 'paid' WHERE id = 3;
        DELETE FROM orders WHERE id = 2;
        UPDATE orders SET status = 'shipped' WHERE id = 1";
    application.execute_batch(changes).unwrap();

    receiver.wait_for_requests(1, TIMEOUT).unwrap();
    await_webhook(&node, "shipped", "an empty backlog", |webhook| webhook["pending"] == 0 && webhook["failed"] == 0);
    let messages = Value::from_iter(receiver.requests().iter().map(Request::json));
    assert_eq!(messages, json!([{"text": "Order 1 of &lt;!channel> &amp; Co has shipped"}]));
}

#[test]
fn paid_order_is_sent_with_its_lines_until_it_is_refunded() {
    let site = Site::new();
    let receiver = Receiver::start().unwrap();
    let (mut node, application) = site.recipe("fulfillment", &receiver.origin());
    write_file(&node, "fulfillment.headers", "Authorization: Bearer token\n");
    receiver.respond(|request| Response::status(if request.method == "DELETE" { 404 } else { 200 }));
    application.execute_batch(code_block(RECIPES, "sql", "TABLE order_lines")).unwrap();
    // The lines of the unpaid order 3 make the table large enough to need the recipe's index.
    let existing = "INSERT INTO products VALUES ('hat', 'Hat', 7.5), ('tie', 'Tie', 2.5);
        INSERT INTO orders VALUES (1, 'Ann', 'new', 17.5), (2, 'Bob', 'paid', 0.5), (3, 'Eve', 'new', 1);
        WITH RECURSIVE n (i) AS (SELECT 10 UNION ALL SELECT i + 1 FROM n WHERE i < 1100)
        INSERT INTO order_lines SELECT i, 3, 'hat', 1 FROM n";
    application.execute_batch(existing).unwrap();
    // A verification would hide a missed change.
    node.set("capture.verify", false);
    node.start().unwrap();
    await_status(&node, "the first pass", TIMEOUT, |status| {
        let capture = &status["capture"]["external"];
        capture["queries"] == json!(["paid_order"]) && capture["comparing"] == json!([])
    });

    let mut count = 0;
    let mut next_request = |method: &str, order: u32| {
        count += 1;
        receiver.wait_for_requests(count, TIMEOUT).unwrap();
        let request = receiver.requests().remove(count - 1);
        assert_eq!(request.method, method, "{request:?}");
        assert_eq!(request.target, format!("/v1/orders/{order}"));
        request
    };
    let payment = "BEGIN IMMEDIATE;
        UPDATE orders SET status = 'paid' WHERE id = 1;
        INSERT INTO order_lines VALUES (1, 1, 'hat', 2), (2, 1, 'tie', 1);
        COMMIT";
    application.execute_batch(payment).unwrap();
    let mut order: Value = serde_json::from_str(code_block(RECIPES, "json", "quantity")).unwrap();
    assert_eq!(next_request("PUT", 1).json(), order);

    let invisible = "UPDATE orders SET status = 'shipped' WHERE id = 1; UPDATE products SET price = price + 1";
    application.execute_batch(invisible).unwrap();
    application.execute_batch("UPDATE order_lines SET quantity = 3 WHERE id = 2").unwrap();
    order["lines"][1]["quantity"] = json!(3);
    assert_eq!(next_request("PUT", 1).json(), order);

    application.execute_batch("UPDATE products SET name = 'Cap' WHERE id = 'hat'").unwrap();
    order["lines"][0]["product"] = json!("Cap");
    assert_eq!(next_request("PUT", 1).json(), order);

    application.execute_batch("UPDATE orders SET status = 'refunded' WHERE id = 1").unwrap();
    assert!(next_request("DELETE", 1).body.is_empty());

    run(&node, "capture backfill paid_order");
    assert_eq!(next_request("PUT", 2).json(), json!({"id": 2, "customer": "Bob", "total": 0.5, "lines": []}));
    await_webhook(&node, "fulfillment", "an empty backlog", |webhook| {
        webhook["pending"] == 0 && webhook["failed"] == 0
    });
    assert_eq!(receiver.requests().len(), count);
}
