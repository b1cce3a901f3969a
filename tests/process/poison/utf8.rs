//! An event with invalid UTF-8 fails, and an operator can inspect, retry and discard it.

use outboxd_lab::node::Node;
use serde_json::{Value, json};

use crate::support::{World, await_published, await_status, count_by_status, execute, query_string, run_args, s};

/// Returns an SQL expression for `before`, `Köln` in Latin-1, and `after`.
fn latin1(before: &str, after: &str) -> String {
    format!("'{before}K' || CAST(x'f6' AS TEXT) || 'ln{after}'")
}

/// Inserts an event whose `column` has the SQL expression `value`. The other columns are valid.
fn insert(node: &Node, name: &str, version: i64, column: &str, value: &str) {
    let mut row = [
        ("event_id", format!("'{name}-{version}'")),
        ("aggregate_type", "'town'".into()),
        ("aggregate_id", format!("'{name}'")),
        ("event_type", "'town.renamed'".into()),
        ("payload_json", "'{}'".into()),
        ("headers_json", "NULL".into()),
    ];
    row.iter_mut().filter(|(name, _)| *name == column).for_each(|(_, old)| *old = value.into());
    let (columns, values): (Vec<_>, Vec<_>) = row.into_iter().unzip();
    let sql = format!(
        "INSERT INTO outbox_events ({}, aggregate_version, schema_version) VALUES ({}, {version}, 1)",
        columns.join(", "),
        values.join(", ")
    );
    execute(node, &sql);
}

fn command(node: &Node, arguments: &[&str]) -> Value {
    let output = run_args(node, &[arguments, &["--json"]].concat());
    serde_json::from_str(&output).expect("JSON")
}

fn get(node: &Node, path: &str) -> Value {
    let path = path.replace('\u{fffd}', "%EF%BF%BD");
    let response = node.http_with_key().expect("connected").send("GET", &path, &[], b"").expect("a response");
    assert_eq!(response.status, 200, "{path}: {}", response.body);
    serde_json::from_str(&response.body).expect("JSON")
}

fn await_counts(node: &Node, pending: i64, failed: i64) {
    await_status(node, "the counts", s(20), |status| {
        status["outbox"]["pending"] == pending && status["outbox"]["failed"] == failed && status["relay"]["leased"] == 0
    });
}

#[test]
fn invalid_text_in_any_column_fails_its_event_until_it_is_discarded() {
    let world = World::new();
    let mut node = world.node("atlas");
    node.set("http.listen", "127.0.0.1:0");
    let columns = [
        ("event_id", latin1("", "")),
        ("aggregate_type", latin1("", "")),
        ("aggregate_id", latin1("", "")),
        ("event_type", latin1("", "")),
        ("payload_json", latin1("{\"name\":\"", "\"}")),
        ("headers_json", latin1("{\"x-town\":\"", "\"}")),
    ];
    for (column, value) in &columns {
        insert(&node, column, 1, column, value);
        insert(&node, column, 2, "", "");
    }
    // A replacement character that the application wrote is valid text.
    insert(&node, "valid\u{fffd}", 1, "", "");
    node.start().expect("daemon starts");
    // With an invalid aggregate type or id, the second event belongs to another aggregate.
    await_counts(&node, 4, 6);
    await_published(&node, 3, s(20));

    let failed = command(&node, &["events", "list", "--status", "failed"]);
    assert_eq!(get(&node, "/v1/events?status=failed")["events"].as_array().map(Vec::len), Some(6));
    for ((column, _), event) in columns.iter().zip(failed.as_array().expect("a list")) {
        let id = event["event_id"].as_str().expect("an id");
        let shown = command(&node, &["events", "show", id]);
        let reason = shown["last_error"].as_str().expect("a reason");
        assert!(
            reason.contains(&format!("{column} is not valid UTF-8")) && reason.contains("events discard"),
            "{reason}"
        );
        assert_eq!(get(&node, &format!("/v1/events/{id}"))["event"]["seq"], event["seq"]);
        get(&node, &format!("/v1/events/{id}/payload"));
        command(&node, &["events", "retry", id]);
    }
    await_counts(&node, 4, 6);
    command(&node, &["events", "discard", "--all", "--reason", "Latin-1"]);
    await_published(&node, 7, s(20));
    assert_eq!((count_by_status(&node, "failed"), world.client().count("EVENTS").expect("counted")), (0, 7));

    const AUDITED_PAYLOAD: &str = "SELECT detail ->> 'payload_hex' FROM outboxd_audit WHERE target = 'payload_json-1' AND verb = 'events discard'";
    assert_eq!(query_string(&node, AUDITED_PAYLOAD), "7b226e616d65223a224bf66c6e227d");
}

#[test]
fn aggregate_with_invalid_id_is_found_by_its_displayed_id() {
    let world = World::new();
    let mut node = world.node("atlas");
    node.set("http.listen", "127.0.0.1:0");
    for version in 1..=2 {
        insert(&node, "e", version, "aggregate_id", &latin1("", ""));
    }
    node.start().expect("daemon starts");
    await_counts(&node, 1, 1);
    assert_eq!(get(&node, "/v1/events?status=failed")["events"][0]["waiting"], 1);
    assert_eq!(get(&node, "/v1/events/e-2")["event"]["behind"], json!({"event_id": "e-1", "status": "failed"}));
    for failed in [1, 0] {
        command(&node, &["events", "discard", "--aggregate", "town/K\u{fffd}ln", "--reason", "Latin-1"]);
        await_counts(&node, 0, failed);
    }
    assert_eq!((count_by_status(&node, "failed"), count_by_status(&node, "published")), (0, 0));
}

#[test]
fn retry_publishes_a_corrected_payload() {
    let world = World::new();
    let mut node = world.node("atlas");
    insert(&node, "e", 1, "payload_json", &latin1("\"", "\""));
    node.start().expect("daemon starts");
    await_counts(&node, 0, 1);
    let correct = "UPDATE outbox_events SET payload_json = '\"Köln\"'";
    execute(&node, correct);
    command(&node, &["events", "retry", "e-1"]);
    await_published(&node, 1, s(20));
    assert_eq!(world.client().messages("EVENTS").expect("read")[0].payload, "\"Köln\"");
}
