//! Tests of the routes that help to find things: counts, previews, subjects and captures.

use axum::http::Method;

use super::routes::Role;
use super::*;
use outboxd_capture::backfill::{BackfillKind, BackfillPosition};
use outboxd_capture::inline::backfill;
use outboxd_capture::{self as capture, CaptureOptions};
use outboxd_event::jetstream::subject::SubjectTemplate;

impl TestServer {
    async fn read(&self, path: &str) -> Value {
        let response = self.send(Method::GET, path, &self.key, "").await;
        assert_eq!(response.status, 200, "{response:?}");
        response.json()
    }

    /// Inserts the events `e1` to `e{count}`. `event_type` is an SQL expression of their number `i`.
    fn insert_events(&self, count: u32, event_type: &str) {
        self.execute(&format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {count})
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json)
            SELECT 'e' || i, 'order', 'no.' || i, 1, {event_type}, 1, '{{\"data\": {{\"card\": 1.50}}}}' FROM n"
        ));
    }

    fn execute(&self, sql: &str) {
        self.database().execute_batch(sql).unwrap();
    }

    fn transact(&self, change: impl FnOnce(&rusqlite::Transaction<'_>)) {
        let mut conn = self.database();
        let tx = conn.transaction().unwrap();
        change(&tx);
        tx.commit().unwrap();
    }

    fn capture(&self, options: CaptureOptions) {
        self.transact(|tx| drop(capture::inline::add(tx, "test", &options, false).unwrap()));
    }
}

fn states(counts: &Value) -> Value {
    ["pending", "published", "failed"].iter().map(|state| counts["states"][state]["count"].clone()).collect()
}

#[tokio::test]
async fn each_count_follows_the_other_filters() {
    let server = start_server("127.0.0.1:0").await;
    server.insert_events(6, "iif(i % 3, 'order.placed', 'order.paid')");
    server.execute(
        "UPDATE outbox_events SET status = 'published' WHERE seq <= 3;
        UPDATE outbox_events SET status = 'failed', last_error = 'too large' WHERE seq = 4",
    );
    let all = server.read("/v1/event-counts").await;
    assert_eq!(states(&all), json!([2, 3, 1]));
    assert_eq!(all["types"], json!([{"type": "order.placed", "count": 4}, {"type": "order.paid", "count": 2}]));
    assert_eq!(all["types_complete"], true);
    let narrowed = server.read("/v1/event-counts?status=failed&type=order.paid").await;
    assert_eq!(states(&narrowed), json!([1, 1, 0]));
    assert_eq!(narrowed["types"], json!([{"type": "order.placed", "count": 1}]));
    assert_eq!(states(&server.read("/v1/event-counts?aggregate=order/no.4").await), json!([0, 0, 1]));
    assert_eq!(states(&server.read("/v1/event-counts?to=2001-01-01").await), json!([0, 0, 0]));
    server.send(Method::GET, "/v1/event-counts?webhook=none", &server.key, "").await.problem(404);
    server.send(Method::GET, "/v1/event-counts?limit=5", &server.key, "").await.problem(400);
}

#[tokio::test]
async fn counts_of_a_large_outbox_are_bounded_and_say_so() {
    let server = start_server("127.0.0.1:0").await;
    server.insert_events(10_100, "'type.' || (i % 60)");
    server.execute("UPDATE outbox_events SET status = 'failed', last_error = 'too large' WHERE seq = 1");
    // The route's time limit would make the result depend on the load of the machine.
    let counts =
        outboxd_admin::reports::browse::counts(&server.database(), &Default::default(), Duration::MAX).unwrap();
    let counts = json!(counts);
    assert_eq!(counts["states"]["pending"], json!({"count": 10_000, "complete": false}));
    assert_eq!(counts["states"]["published"], json!({"count": 0, "complete": false}));
    assert_eq!(counts["states"]["failed"], json!({"count": 1, "complete": true}));
    assert_eq!((&counts["types_complete"], &counts["other_types"]), (&json!(false), &json!(10)));
    let hurried =
        outboxd_admin::reports::browse::counts(&server.database(), &Default::default(), Duration::ZERO).unwrap();
    assert!(!hurried.states.pending.complete && hurried.states.pending.count < 10_000, "{hurried:?}");
}

#[tokio::test]
async fn only_operators_get_previews_and_only_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens");
    let config = Http { listen: "127.0.0.1:0".into(), tokens: Some(file.clone()), ..Http::default() };
    let server = start_server_with(config).await;
    server.insert_events(1, "'order.placed'");
    let token = |name, role| format!("Authorization: Bearer {}\r\n", issue(&file, name, role).unwrap());
    let reader = token("grafana", Role::Read);
    let operator = token("ann", Role::Operate);
    for (headers, query, is_shown) in [
        (operator.as_str(), "?preview=true", true),
        (&server.key, "?preview=true", true),
        (&operator, "", false),
        (&reader, "?preview=true", false),
    ] {
        let response = server.send(Method::GET, &format!("/v1/events{query}"), headers, "").await;
        assert_eq!((response.status, response.body.contains("card")), (200, is_shown), "{headers} {response:?}");
    }
    for path in ["/v1/event-counts", "/v1/captures"] {
        server.send(Method::GET, path, "", "").await.problem(401);
    }
}

#[tokio::test]
async fn preview_is_short_valid_text_for_any_payload() {
    let server = start_server("127.0.0.1:0").await;
    server.insert_events(6, "'order.placed'");
    // Such rows come from a classic outbox, or from a writer that has disabled the triggers.
    let conn = server.database();
    conn.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).unwrap();
    conn.execute_batch(
        "UPDATE outbox_events SET payload_json = CASE seq
            WHEN 2 THEN '{ \"a\": 1 }' WHEN 3 THEN CAST(x'61ff62' AS TEXT) WHEN 4 THEN x'7b2264617461223a22ff227d'
            WHEN 5 THEN printf('%.300c', 'é') ELSE printf('%.2000000c', 'x') END WHERE seq > 1",
    )
    .unwrap();
    let listed = server.read("/v1/events?status=pending&preview=true").await;
    let field = |name: &str| -> Value {
        listed["events"].as_array().unwrap().iter().map(|event| event["preview"][name].clone()).collect()
    };
    let texts = json!(["{\"card\":1.50}", "{\"a\":1}", "a\u{fffd}b", "\"\u{fffd}\"", "é".repeat(200), null]);
    assert_eq!(field("text"), texts);
    assert_eq!(field("truncated"), json!([false, false, false, false, true, true]));
    assert_eq!(field("payload_bytes")[5], 2_000_000);
}

#[tokio::test]
async fn event_has_a_subject_only_with_a_stream() {
    let server = start_server("127.0.0.1:0").await;
    server.insert_events(2, "'order.placed'");
    assert_eq!(server.read("/v1/events/e1").await["event"]["subject"], Value::Null);
    let template = SubjectTemplate::parse("shop.{source}.{aggregate_id}.{event}").unwrap();
    server.services.database.ingest.set_subject_rule(template, "test");
    assert_eq!(server.read("/v1/events/e1").await["event"]["subject"], "shop.test.no%2E1.placed");
    server.execute("UPDATE outbox_events SET status = 'published' WHERE seq = 2");
    assert_eq!(server.read("/v1/events/e2").await["event"]["subject"], Value::Null, "another program published it");
}

#[tokio::test]
async fn captures_explain_withheld_columns_and_drift() {
    let server = start_server("127.0.0.1:0").await;
    assert_eq!(server.read("/v1/captures").await, json!([]));
    server.execute(
        "CREATE TABLE \"my orders\" (id INTEGER PRIMARY KEY); CREATE TABLE old (id INTEGER PRIMARY KEY);
        CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT, iban TEXT)",
    );
    let table = |name: &str| CaptureOptions { table: name.into(), ..CaptureOptions::default() };
    server.capture(CaptureOptions { follow: Some(false), ..table("my orders") });
    server.capture(table("old"));
    server.capture(CaptureOptions { exclude: Some(vec!["iban".into()]), ..table("users") });
    server.execute(
        "ALTER TABLE users ADD api_key TEXT; ALTER TABLE users ADD iban_old TEXT;
        ALTER TABLE \"my orders\" ADD total REAL; DROP TABLE old",
    );
    server.transact(|tx| drop(capture::inline::follow(tx, "test", &["users".into()]).unwrap()));
    let captures = server.read("/v1/captures").await;
    let [orders, old, users] = captures.as_array().unwrap().as_slice() else { panic!("{captures}") };
    assert_eq!(orders["columns"][1], json!({"name": "total", "state": "pending", "reason": null}));
    assert_eq!(orders["drift"], json!({"detail": "columns added: total"}));
    assert_eq!(orders["commands"]["refresh"], "outboxd capture refresh 'my orders'");
    assert!(old["drift"]["detail"].as_str().unwrap().contains("`outboxd capture remove old`"), "{old}");
    assert_eq!(old["commands"]["refresh"], Value::Null);
    let columns = json!([
        {"name": "id", "state": "key", "reason": null},
        {"name": "name", "state": "published", "reason": null},
        {"name": "iban", "state": "excluded", "reason": null},
        {"name": "api_key", "state": "withheld", "reason": "secret_name"},
        {"name": "iban_old", "state": "withheld", "reason": "resembles_excluded"},
    ]);
    assert_eq!((&users["columns"], &users["drift"]), (&columns, &Value::Null));
    assert_eq!(users["commands"]["include"], "outboxd capture add users --include api_key,iban_old");
}

#[tokio::test]
async fn captures_show_the_progress_of_a_backfill() {
    let server = start_server("127.0.0.1:0").await;
    server.execute("CREATE TABLE t (id INTEGER PRIMARY KEY); INSERT INTO t VALUES (1), (2), (3), (4)");
    server.capture(CaptureOptions { table: "t".into(), ..CaptureOptions::default() });
    assert_eq!(server.read("/v1/captures").await[0]["backfill"], json!({"state": "not_started"}));
    // Without a time budget, a chunk is one row.
    let write_row = || {
        server.transact(|tx| {
            drop(backfill::write_chunk(tx, "test", "t", BackfillKind::Updated, Duration::ZERO).unwrap())
        });
    };
    write_row();
    let capture = server.read("/v1/captures").await[0].take();
    let progress = json!({"state": "unfinished", "kind": "updated", "rows": {"done": 1, "total": 4}, "percent": 25});
    assert_eq!(capture["backfill"], progress);
    assert_eq!(capture["commands"]["backfill"], "outboxd capture backfill --as updated t");
    (0..3).for_each(|_| write_row());
    assert_eq!(server.read("/v1/captures").await[0]["backfill"], json!({"state": "finished"}));
}

#[tokio::test]
async fn backfill_progress_is_estimated_if_counting_takes_too_long() {
    let server = start_server("127.0.0.1:0").await;
    server.execute(
        "CREATE TABLE t (id INTEGER PRIMARY KEY);
        WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 20000) INSERT INTO t SELECT i FROM n",
    );
    server.capture(CaptureOptions { table: "t".into(), ..CaptureOptions::default() });
    server.execute("INSERT INTO outboxd_meta (key, value) VALUES ('backfill t', '[15000]')");
    let expected = BackfillPosition::Unfinished { kind: BackfillKind::Snapshot, rows: None, percent: Some(75) };
    assert_eq!(capture::overviews(&server.database(), Duration::ZERO).unwrap()[0].backfill, expected);
}

#[tokio::test]
async fn aggregate_id_finds_the_events_of_every_aggregate_type() {
    let server = start_server("127.0.0.1:0").await;
    server.insert_events(3, "'order.placed'");
    server.execute(
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('a', 'no.2', 'x', '{}'), ('z', 'no.2', 'x', '{}'), ('z', 'no.22', 'x', '{}')",
    );
    for (query, expected) in [
        ("", json!([5, 4, 2])),
        ("&after=5", json!([4, 2])),
        ("&status=pending&after=2", json!([4, 5])),
        ("&status=failed", json!([])),
        ("&aggregate=order/no.1", json!([])),
    ] {
        let found = server.read(&format!("/v1/events?aggregate_id=no.2{query}")).await;
        let seqs = found["events"].as_array().unwrap().iter().map(|event| event["seq"].clone());
        assert_eq!(Value::from_iter(seqs), expected, "{query}");
    }
}
