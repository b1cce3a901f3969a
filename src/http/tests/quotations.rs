//! Tests that only a caller who may operate sees what an error has quoted.

use axum::http::Method;

use super::routes::Role;
use super::*;

#[tokio::test]
async fn stored_quotations_are_masked_unless_the_caller_may_operate() {
    const ROWS: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
            event_type, schema_version, payload_json) VALUES ('e1', 'page', 'HTTP 404: gone', 1, 'page.added', 1, '{}');
        UPDATE outbox_events SET status = 'failed', last_error = 'crm: HTTP 422: card-4242';
        INSERT INTO inbox_events (subject, payload, state, reason)
            VALUES ('s', '', 'dead', 'gave up after 2 failures: the application responded with 422: card-4242');
        INSERT INTO outboxd_inbox_waiting (inbox, retry_at, failures, reason, stream, stream_seq, subject, payload, bytes)
            VALUES ('', 1, 1, 'rejected by a constraint or trigger: card-4242', 'EVENTS', 1, 's', x'', 0)";
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens");
    let config = Http { listen: "127.0.0.1:0".into(), tokens: Some(file.clone()), ..Http::default() };
    let server = start_server_with(config).await;
    server.database().execute_batch(ROWS).unwrap();
    server.statistics.lock().unwrap().as_mut().unwrap().counts.waiting.reason = "HTTP 422: card-4242".into();
    let bearer = |role: Role| format!("Authorization: Bearer {}\r\n", issue(&file, &role.to_string(), role).unwrap());
    let [producer, reader, operator] = [Role::Produce, Role::Read, Role::Operate].map(bearer);
    let get = async |path: &str, token: &str| server.send(Method::GET, path, token, "").await;

    let paths = "/v1/status /v1/events /v1/events/e1 /v1/inbox /v1/inbox/waiting /v1/inbox/waiting-counts";
    for path in paths.split(' ') {
        let masked = get(path, &reader).await;
        assert!(masked.body.contains(": ***") && !masked.body.contains("card-4242"), "{path}: {masked:?}");
        assert!(get(path, &operator).await.body.contains("card-4242"), "{path}");
    }
    assert_eq!(get("/v1/status", &producer).await.json()["inbox"]["waiting_reason"], "HTTP 422: ***");
    assert_eq!(get("/v1/events/e1", &reader).await.json()["event"]["aggregate_id"], "HTTP 404: gone");

    let guess = "/v1/inbox/waiting?reason=rejected+by+a+constraint+or+trigger:+card-4242";
    get(guess, &reader).await.problem(403);
    assert_eq!(get(guess, &operator).await.json()[0]["id"], "w1");
    assert_eq!(get("/v1/inbox/waiting?reason=no+such+table:+log", &reader).await.status, 200);
}
