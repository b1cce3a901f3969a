//! Tests of the routes that the dashboard uses, and of who may use them.

use axum::http::Method;

use super::*;
use crate::http::tests::write::TestResponse;
use outboxd_event::time;

const RETRY: &str = "{\"verb\":\"events_retry\",\"ids\":[\"evt-1\"]}";
const JSON: &str = "Content-Type: application/json\r\n";

/// Inserts a failed event with a confidential payload.
fn insert_failed_event(server: &TestServer) {
    let database = rusqlite::Connection::open(server.dir.path().join("app.db")).unwrap();
    database
        .execute_batch(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json) VALUES ('evt-1', 'asset', 'a', 1, 'asset.moved', 1, '{\"secret\":1}');
            UPDATE outbox_events SET status = 'failed', last_error = 'too large'",
        )
        .unwrap();
}

fn bearer(key: &str) -> String {
    format!("Authorization: Bearer {key}\r\n")
}

async fn operate(server: &TestServer, headers: &str, body: &str) -> TestResponse {
    server.send(Method::POST, "/v1/operate", &format!("{JSON}{headers}"), body).await
}

#[tokio::test]
async fn operator_commands_require_a_key_even_without_tokens() {
    let server = start_server("127.0.0.1:0").await;
    insert_failed_event(&server);
    for headers in [String::new(), bearer(""), bearer("guessed")] {
        let problem = operate(&server, &headers, RETRY).await.problem(401);
        assert!(problem["detail"].as_str().unwrap().contains("outboxd dashboard"), "{problem}");
        server.send(Method::GET, "/v1/events/evt-1/payload", &headers, "").await.problem(401);
    }
    let listed = server.send(Method::GET, "/v1/events?status=failed", &server.key, "").await;
    assert!(listed.status == 200 && !listed.body.contains("secret"), "{listed:?}");
    assert_eq!(listed.json()["events"][0]["last_error"], "too large");

    let key = bearer(&server.services.keys.issue("uid 7").unwrap());
    let payload = server.send(Method::GET, "/v1/events/evt-1/payload", &key, "").await;
    assert_eq!(payload.json()["payload"], "{\"secret\":1}");
    let response = operate(&server, &key, RETRY).await;
    assert_eq!((response.status, &response.json()[0]["state"]), (200, &json!("pending")), "{response:?}");
    let audit = server.send(Method::GET, "/v1/audit", &server.key, "").await.json();
    assert_eq!((&audit[0]["actor"], &audit[0]["verb"]), (&json!("uid 7, dashboard"), &json!("events retry")));
    let details = server.send(Method::GET, "/v1/events/evt-1", &server.key, "").await.json();
    assert_eq!(details["timeline"][1]["what"], "events retry by uid 7, dashboard", "{details}");
}

#[tokio::test]
async fn cross_site_request_is_rejected_even_with_a_key() {
    let server = start_server("127.0.0.1:0").await;
    insert_failed_event(&server);
    let key = bearer(&server.services.keys.issue("uid 7").unwrap());
    for from in ["Origin: http://evil.example\r\n", "Sec-Fetch-Site: cross-site\r\n"] {
        operate(&server, &format!("{key}{from}"), RETRY).await.problem(403);
        server.send(Method::GET, "/v1/events", &format!("{key}{from}"), "").await.problem(403);
    }
    let form = format!("{key}Content-Type: text/plain\r\n");
    server.send(Method::POST, "/v1/operate", &form, RETRY).await.problem(415);
    assert_eq!(server.send(Method::GET, "/v1/events", &server.key, "").await.json()["events"][0]["status"], "failed");
}

#[tokio::test]
async fn token_file_and_key_open_every_route() {
    let dir = tempfile::tempdir().unwrap();
    let token = dir.path().join("token");
    std::fs::write(&token, "s3cret\n").unwrap();
    let server =
        start_server_with(Http { listen: "127.0.0.1:0".into(), token_file: Some(token), ..Http::default() }).await;
    insert_failed_event(&server);
    let key = bearer(&server.services.keys.issue("uid 7").unwrap());
    for path in [
        "/v1/status",
        "/v1/history",
        "/v1/events",
        "/v1/events/evt-1",
        "/v1/inbox",
        "/v1/audit",
        "/v1/log",
        "/v1/events/evt-1/payload",
    ] {
        server.send(Method::GET, path, "", "").await.problem(401);
        for headers in [bearer("s3cret"), key.clone()] {
            assert_eq!(server.send(Method::GET, path, &headers, "").await.status, 200, "{path}");
        }
    }
    for path in ["/", "/metrics", "/livez"] {
        assert_ne!(server.send(Method::GET, path, "", "").await.status, 401, "{path}");
    }
    assert_eq!(operate(&server, &bearer("s3cret"), RETRY).await.status, 200);
}

#[tokio::test]
async fn event_list_filters_by_time_paginates_and_explains_waits() {
    let server = start_server("127.0.0.1:0").await;
    insert_failed_event(&server);
    let database = rusqlite::Connection::open(server.dir.path().join("app.db")).unwrap();
    database
        .execute_batch(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json, created_at) VALUES
                ('evt-2', 'asset', 'a', 2, 'asset.moved', 1, '{}', '2026-12-01 12:00:00.000'),
                ('evt-3', 'asset', 'b', 1, 'asset.moved', 1, '{}', '2026-12-01 13:00:00.000')",
        )
        .unwrap();
    let noon = time::parse("2026-12-01 12:00").unwrap();
    let get =
        async |query: &str| server.send(Method::GET, &format!("/v1/events?{query}"), &server.key, "").await.json();
    let list = async |query: String| {
        let found = get(&query).await;
        let row = |row: &serde_json::Value| format!("{}: {}", row["event_id"], row["waits_for"]).replace('"', "");
        found["events"].as_array().unwrap().iter().map(row).collect::<Vec<_>>()
    };
    let blocked = "evt-2: behind evt-1 (failed) of the same aggregate";
    assert_eq!(list(format!("from={noon}&to={}", noon + 1)).await, [blocked]);
    for range in ["from=2026-12-01T13:00:00%2B01:00&to=2026-12-01+12:30", "from=1796126400&to=1796126401"] {
        assert_eq!(list(range.into()).await, [blocked], "{range}");
    }
    assert_eq!(list("from=2026-12-01&to=2026-12-01&type=asset.moved".into()).await.len(), 2, "a date includes its day");
    let waiting = list("status=pending&limit=1".into()).await;
    assert_eq!(waiting, [blocked]);
    let next = list("status=pending&limit=1&after=2".into()).await;
    assert!(next.len() == 1 && next[0].starts_with("evt-3: "), "{next:?}");
    assert_eq!(list("status=pending&after=3".into()).await, [""; 0]);
    let next = async |query| get(query).await["next"].take();
    assert_eq!(next("status=pending&limit=1").await, json!({"seq": 2, "created_at": "2026-12-01 12:00:00.000"}));
    assert_eq!(next("status=pending&after=2").await, json!(null));
}

#[tokio::test]
async fn invalid_filters_and_ids_are_rejected() {
    let server = start_server("127.0.0.1:0").await;
    for query in
        ["status=gone", "limit=0", "limit=501", "limit=x", "aggregate=asset", "colour=red", "from=noon", "after=x"]
    {
        server.send(Method::GET, &format!("/v1/events?{query}"), &server.key, "").await.problem(400);
    }
    server.send(Method::GET, "/v1/events/none", &server.key, "").await.problem(404);
    let key = bearer(&server.services.keys.issue("uid 7").unwrap());
    server.send(Method::GET, "/v1/inbox/1/payload", &key, "").await.problem(404);
    server.send(Method::GET, "/v1/inbox/one/payload", &key, "").await.problem(400);
}

#[tokio::test]
async fn failed_event_that_is_pending_at_a_webhook_is_discarded_only_on_request() {
    use outboxd_relay::webhook::{settings::WebhookSettings, store};

    let server = start_server("127.0.0.1:0").await;
    let mut database = rusqlite::Connection::open(server.dir.path().join("app.db")).unwrap();
    let tx = database.transaction().unwrap();
    store::register(&tx, &[WebhookSettings::new("crm").into()], true).unwrap();
    tx.commit().unwrap();
    insert_failed_event(&server);
    let key = bearer(&server.services.keys.issue("uid 7").unwrap());

    let mut command = json!({"verb": "events_discard", "ids": ["evt-1"], "reason": "too large"});
    let skipped = operate(&server, &key, &command.to_string()).await.json();
    assert!(skipped[0]["detail"].as_str().unwrap().contains("still pending at crm"), "{skipped}");
    command["even_if_undelivered"] = true.into();
    assert_eq!(operate(&server, &key, &command.to_string()).await.json()[0]["state"], "discarded");
}

#[tokio::test]
async fn webhook_parameter_narrows_lists_and_commands() {
    use outboxd_relay::webhook::{settings::WebhookSettings, store};

    let server = start_server("127.0.0.1:0").await;
    insert_failed_event(&server);
    let mut database = rusqlite::Connection::open(server.dir.path().join("app.db")).unwrap();
    let mut configure = |names: &[&str]| {
        let tx = database.transaction().unwrap();
        let webhooks: Vec<_> = names.iter().map(|name| WebhookSettings::new(name).into()).collect();
        store::register(&tx, &webhooks, true).unwrap();
        tx.commit().unwrap();
    };
    configure(&["crm"]);
    let get = async |path: &str| server.send(Method::GET, path, &server.key, "").await;
    let key = bearer(&server.services.keys.issue("uid 7").unwrap());

    const REPLAY: &str = r#"{"verb": "events_replay", "webhook": "crm", "ids": ["evt-1"]}"#;
    operate(&server, "", REPLAY).await.problem(401);
    assert_eq!(operate(&server, &key, REPLAY).await.json()[0]["state"], "pending");
    operate(&server, &key, r#"{"verb": "pause", "webhook": "crm"}"#).await;
    let listed = get("/v1/events?webhook=crm&status=pending").await.json();
    assert_eq!(listed["events"][0]["waits_for"], "until webhook crm is resumed", "{listed}");
    let plain = get("/v1/events/evt-1").await.json();
    assert_eq!([&plain["event"]["status"], &plain["event"]["webhooks"][0]["status"]], ["failed", "pending"]);
    let narrowed = get("/v1/events/evt-1?webhook=crm").await.json();
    assert_eq!(narrowed["event"]["status"], "pending");
    assert_eq!(narrowed["timeline"][1]["what"], "events replay --webhook crm by uid 7, dashboard", "{narrowed}");
    assert_eq!(operate(&server, &key, r#"{"verb": "resume"}"#).await.json()["paused_webhooks"], json!(["crm"]));

    for path in ["/v1/events?webhook=x", "/v1/events/evt-1?webhook=x"] {
        assert!(get(path).await.problem(404)["detail"].as_str().unwrap().contains("known webhooks: crm"));
    }
    const REMOVE: &str = r#"{"verb": "webhook_remove", "webhook": "crm"}"#;
    operate(&server, &key, REMOVE).await.problem(409);
    configure(&[]);
    let removed = operate(&server, &key, REMOVE).await.json();
    assert_eq!(removed, json!({"name": "crm", "pending": 1, "failed": 0, "removed": true}));
    operate(&server, &key, REMOVE).await.problem(404);
}
