//! Tests of the routes that write assets and events, as seen by a client.

use std::time::Instant;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, Method};
use rusqlite::Connection;

use super::*;
use crate::limits;

/// A parsed HTTP response.
#[derive(Debug)]
pub(super) struct TestResponse {
    pub(super) status: u16,
    head: String,
    pub(super) body: String,
}

impl TestResponse {
    fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or((text, ""));
        let status = head.split(' ').nth(1).and_then(|s| s.parse().ok()).unwrap_or(0);
        let head = head.to_ascii_lowercase();
        let body = if head.contains("transfer-encoding: chunked") { decode_chunked(body) } else { body.to_owned() };
        Self { status, head, body }
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }

    fn lines(&self) -> Vec<Value> {
        self.body.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    /// Asserts that this is a problem document with the given status, and returns it.
    #[track_caller]
    pub(super) fn problem(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{self:?}");
        assert!(self.head.contains("content-type: application/problem+json"), "{self:?}");
        let problem = self.json();
        assert_eq!(problem["status"], status, "{self:?}");
        assert!(problem["detail"].as_str().is_some_and(|d| !d.is_empty()), "{self:?}");
        problem
    }
}

fn decode_chunked(mut body: &str) -> String {
    let mut whole = String::new();
    while let Some((size, rest)) = body.split_once("\r\n") {
        let Ok(size @ 1..) = usize::from_str_radix(size, 16) else { break };
        whole.push_str(&rest[..size]);
        body = &rest[size + 2..];
    }
    whole
}

pub(super) const JSON: &str = "Content-Type: application/json\r\n";
pub(super) const NDJSON: &str = "Content-Type: application/x-ndjson\r\n";

impl TestServer {
    /// Sends one request on a new connection.
    pub(super) async fn send(&self, method: Method, path: &str, headers: &str, body: &str) -> TestResponse {
        let address = self.address().await;
        let host = if address.starts_with(UNIX_PREFIX) { "localhost" } else { &address };
        let length = body.len();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\nContent-Length: {length}\r\n{headers}\r\n{body}"
        );
        TestResponse::parse(&self.send_raw(&request).await.1)
    }

    pub(super) async fn post(&self, media: &str, body: &str) -> TestResponse {
        self.send(Method::POST, "/v1/events", &format!("{}{media}", self.key), body).await
    }

    pub(super) async fn put(&self, id: &str, precondition: &str, body: &str) -> TestResponse {
        let headers = format!("{}{JSON}{precondition}\r\n", self.key);
        self.send(Method::PUT, &format!("/v1/assets/{id}"), &headers, body).await
    }

    pub(super) fn database(&self) -> Connection {
        Connection::open(self.dir.path().join("app.db")).unwrap()
    }

    fn query_number(&self, sql: &str) -> i64 {
        self.database().query_row(sql, [], |row| row.get(0)).unwrap()
    }

    pub(super) fn event_count(&self) -> i64 {
        self.query_number("SELECT count(*) FROM outbox_events")
    }
}

pub(super) fn event(id: &str, version: i64) -> String {
    format!(
        "{{\"event_id\":\"{id}\",\"event_type\":\"t.x\",\"schema_version\":1,\"aggregate_type\":\"t\",\"aggregate_id\":\"a\",\
         \"aggregate_version\":{version},\"occurred_at\":\"2026-12-01T12:00:00Z\",\"data\":{{\"n\":1}}}}"
    )
}

#[tokio::test]
async fn asset_is_created_read_and_updated_by_version() {
    let server = start_server("127.0.0.1:0").await;
    let unit = r#"{"name":"Hydraulic unit A","material":"S45C"}"#;
    server.send(Method::GET, "/v1/assets/asset-042", &server.key, "").await.problem(404);
    server.put("asset-042", "If-Match: \"1\"", unit).await.problem(412);
    let created = server.put("asset-042", "If-None-Match: *", unit).await;
    assert_eq!((created.status, created.head.contains("etag: \"1\"")), (201, true), "{created:?}");
    let body = created.json();
    assert_eq!(body["event_id"].as_str().map(str::len), Some(36));
    let mut expected = json!({"asset_id": "asset-042", "name": "Hydraulic unit A", "material": "S45C", "version": 1});
    expected["event_id"] = body["event_id"].clone();
    assert_eq!(body, expected);
    assert_eq!(server.send(Method::GET, "/v1/assets/asset-042", &server.key, "").await.json(), expected);

    let again = server.put("asset-042", "If-None-Match: *", unit).await;
    assert_eq!(again.problem(412)["version"], 1);
    assert!(again.head.contains("etag: \"1\""), "{again:?}");
    server.put("asset-042", "X-Nothing: 1", unit).await.problem(428);
    let changed = server.put("asset-042", "If-Match: \"1\"", r#"{"name":"B","material":"S50C"}"#).await;
    assert_eq!((changed.status, changed.json()["version"].clone()), (200, json!(2)));
    assert!(changed.head.contains("etag: \"2\""));
    assert_eq!(server.put("asset-042", "If-Match: \"1\"", unit).await.problem(412)["version"], 2);
    assert_eq!(server.put("asset-042", "If-Match: *", unit).await.json()["version"], 3);
    assert_eq!(server.event_count(), 3, "one event for each change, none for a conflict");
}

#[tokio::test]
async fn asset_ids_are_percent_decoded() {
    let server = start_server("127.0.0.1:0").await;
    let unit = r#"{"name":"n","material":"m"}"#;
    for (path, id) in
        [("a%2Fb", "a/b"), ("%E6%B2%B9", "油"), ("a%20b%25", "a b%"), ("a.b:c@d", "a.b:c@d"), ("..%2f", "../")]
    {
        let created = server.put(path, "If-None-Match: *", unit).await;
        assert_eq!((created.status, created.json()["asset_id"].clone()), (201, json!(id)), "{path}: {created:?}");
        assert_eq!(
            server.send(Method::GET, &format!("/v1/assets/{path}"), &server.key, "").await.json()["asset_id"],
            id
        );
    }
    for bad in ["%ff", "a%00b", &"x".repeat(limits::NAME_CHARS + 1)] {
        server.put(bad, "If-None-Match: *", unit).await.problem(400);
    }
    for unrouted in ["", "a/", "a/b"] {
        server.put(unrouted, "If-None-Match: *", unit).await.problem(404);
    }
}

#[tokio::test]
async fn idempotency_key_replays_the_response() {
    let server = start_server("127.0.0.1:0").await;
    let unit = r#"{"name":"n","material":"m"}"#;
    let create = "If-None-Match: *\r\nIdempotency-Key: k1";
    let first = server.put("a", create, unit).await;
    assert_eq!(first.status, 201);
    for _ in 0..2 {
        let again = server.put("a", create, r#"{ "material":"m", "name":"n" }"#).await;
        assert_eq!((again.status, again.json()), (201, first.json()));
        assert!(again.head.contains("etag: \"1\""));
    }
    server.put("a", create, r#"{"name":"other","material":"m"}"#).await.problem(422);
    server.put("b", create, unit).await.problem(422);
    assert_eq!(server.event_count(), 1);
    // A conflict wrote nothing, so the retry is evaluated again.
    let change = |version: u8| format!("If-Match: \"{version}\"\r\nIdempotency-Key: k2");
    server.put("a", &change(7), unit).await.problem(412);
    assert_eq!(server.put("a", &change(1), unit).await.json()["version"], 2);
    assert_eq!(server.put("a", &change(2), unit).await.json()["version"], 2, "the update is not applied twice");
    assert_eq!(server.query_number("SELECT count(*) FROM outboxd_idempotency"), 2);
}

#[tokio::test]
async fn foreign_assets_table_disables_only_the_asset_routes() {
    let server = start_server("127.0.0.1:0").await;
    server.database().execute_batch("CREATE TABLE assets (isin TEXT, price REAL)").unwrap();
    let rejected = server.put("a", "If-None-Match: *", r#"{"name":"n","material":"m"}"#).await.problem(409);
    assert!(rejected["detail"].as_str().unwrap().contains("an incompatible table assets"), "{rejected}");
    server.send(Method::GET, "/v1/assets/a", &server.key, "").await.problem(409);
    assert_eq!(server.post(JSON, &event("e1", 1)).await.status, 201);
}

#[tokio::test]
async fn event_is_created_deduplicated_or_conflicts() {
    let server = start_server("127.0.0.1:0").await;
    let created = server.post(JSON, &format!("\n {} \r\n", event("e1", 1))).await;
    assert_eq!((created.status, created.json()), (201, json!({"result": "created", "event_id": "e1"})));
    let again = server.post(JSON, &event("e1", 1)).await;
    assert_eq!((again.status, again.json()), (200, json!({"result": "exists", "event_id": "e1"})));
    let known = server.post(JSON, &event("e1", 2)).await.problem(409);
    assert_eq!(known["pointer"], "/event_id");
    let version = server.post(JSON, &event("e2", 1)).await.problem(409);
    assert_eq!(version["pointer"], "/aggregate_version");
    assert!(version["detail"].as_str().unwrap().contains("event e1"), "{version}");
    assert_eq!(server.event_count(), 1);
    let payload: String =
        server.database().query_row("SELECT payload_json FROM outbox_events", [], |row| row.get(0)).unwrap();
    assert_eq!(payload, event("e1", 1), "the object is stored verbatim, without white space around it");
    let (_, metrics) = server.get("/metrics").await;
    for line in ["created\"} 1", "exists\"} 1", "conflict\"} 2"] {
        assert!(metrics.contains(&format!("outboxd_ingested_events_total{{result=\"{line}")), "{metrics}");
    }
}

#[tokio::test]
async fn array_is_one_transaction_and_errors_name_the_index() {
    let server = start_server("127.0.0.1:0").await;
    let array = |events: &[String]| format!("[{}]", events.join(",\n"));
    let created = server.post(JSON, &array(&[event("e1", 1), event("e2", 2), event("e1", 1)])).await;
    assert_eq!(created.status, 201, "{created:?}");
    let results: Vec<Value> = created.json().as_array().unwrap().iter().map(|r| r["result"].clone()).collect();
    assert_eq!(results, ["created", "created", "exists"]);
    assert_eq!(server.post(JSON, &array(&[event("e1", 1)])).await.status, 200);
    let clash = server.post(JSON, &array(&[event("e3", 3), event("e4", 2), event("e5", 5)])).await.problem(409);
    assert_eq!((&clash["index"], &clash["pointer"]), (&json!(1), &json!("/1/aggregate_version")));
    let bad = server.post(JSON, &array(&[event("e3", 3), event("e4", 4).replace("\"t\"", "7")])).await.problem(422);
    assert_eq!((&bad["index"], &bad["pointer"]), (&json!(1), &json!("/1/aggregate_type")));
    server.post(JSON, "[]").await.problem(422);
    server.post(JSON, "[").await.problem(400);
    assert_eq!(server.event_count(), 2, "all or nothing");
}

#[tokio::test]
async fn every_stream_line_gets_a_result_in_order() {
    let server = start_server("127.0.0.1:0").await;
    let mut body = String::new();
    for n in 1..=1_000 {
        body.push_str(&event(&format!("e{n}"), n));
        body.push_str(if n % 2 == 0 { "\r\n" } else { "\n" });
    }
    body.push_str(&format!("\n{}\n", event("e7", 7)));
    body.push_str("{\n");
    body.push_str(&format!("{}\n", event("e7", 2_000)));
    body.push_str(&event("last", 1_001).replace(":1001", ":1.5"));
    let response = server.post(NDJSON, &body).await;
    assert_eq!(response.status, 200, "{response:?}");
    assert!(response.head.contains("content-type: application/x-ndjson"));
    let lines = response.lines();
    assert_eq!(lines.len(), 1_004);
    for (n, line) in lines.iter().take(1_000).enumerate() {
        let id = format!("e{}", n + 1);
        assert_eq!(*line, json!({"line": n + 1, "status": 201, "result": "created", "event_id": id}));
    }
    assert_eq!(lines[1_000], json!({"line": 1_002, "status": 200, "result": "exists", "event_id": "e7"}));
    assert_eq!((&lines[1_001]["line"], &lines[1_001]["status"]), (&json!(1_003), &json!(400)));
    assert_eq!((&lines[1_002]["status"], &lines[1_002]["pointer"]), (&json!(409), &json!("/event_id")));
    assert_eq!((&lines[1_003]["status"], &lines[1_003]["pointer"]), (&json!(422), &json!("/aggregate_version")));
    let ordered = "SELECT count(*) FROM outbox_events WHERE seq = aggregate_version";
    assert_eq!((server.event_count(), server.query_number(ordered)), (1_000, 1_000));
}

#[tokio::test]
async fn stream_is_committed_and_acknowledged_incrementally() {
    let server = start_server("127.0.0.1:0").await;
    let address = server.address().await;
    let mut stream = TcpStream::connect(&address).await.unwrap();
    let key = &server.key;
    let head = format!(
        "POST /v1/events HTTP/1.1\r\nHost: {address}\r\n{key}{NDJSON}Transfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut received = String::new();
    for n in 1..=3 {
        let line = format!("{}\n", event(&format!("e{n}"), n));
        // The chunk ends in the middle of the next line.
        let chunk = format!("{line}{{\"event_");
        let rest = if n == 1 { chunk.clone() } else { chunk["{\"event_".len()..].to_owned() };
        stream.write_all(format!("{:x}\r\n{rest}\r\n", rest.len()).as_bytes()).await.unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        while !received.contains(&format!("\"event_id\":\"e{n}\"")) {
            assert!(Instant::now() < deadline, "no result for line {n}: {received}");
            let mut buffer = [0; 4_096];
            let read = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut buffer)).await.unwrap().unwrap();
            assert!(read > 0, "{received}");
            received.push_str(&String::from_utf8_lossy(&buffer[..read]));
        }
        assert_eq!(server.event_count(), n, "an acknowledged line is committed");
    }
    // Disconnect in the middle of a line. The complete lines stay, and the partial one is dropped.
    drop(stream);
    assert_eq!(server.post(JSON, &event("e4", 4)).await.status, 201);
    assert_eq!(server.event_count(), 4);
}

#[tokio::test]
async fn oversized_line_does_not_affect_other_lines() {
    let server = start_server("127.0.0.1:0").await;
    let long = event("e2", 2).replace("{\"n\":1}", &format!("{{\"n\":\"{}\"}}", "x".repeat(limits::EVENT_BYTES)));
    let body = format!("{}\n{long}\n{}\n", event("e1", 1), event("e3", 3));
    let lines = server.post(NDJSON, &body).await.lines();
    let statuses: Vec<u64> = lines.iter().filter_map(|line| line["status"].as_u64()).collect();
    assert_eq!(statuses, [201, 413, 201], "{lines:?}");
    assert_eq!(server.event_count(), 2);
}

#[tokio::test]
async fn unsupported_media_types_are_rejected() {
    let server = start_server("127.0.0.1:0").await;
    for media in [
        "",
        "Content-Type: text/plain\r\n",
        "Content-Type: application/x-www-form-urlencoded\r\n",
        "Content-Type: application/json; charset=latin1\r\n",
        "Content-Type: application/json\r\nContent-Encoding: gzip\r\n",
    ] {
        server.post(media, &event("e1", 1)).await.problem(415);
    }
    let unit = r#"{"name":"n","material":"m"}"#;
    let lines = format!("{}{NDJSON}If-None-Match: *\r\n", server.key);
    server.send(Method::PUT, "/v1/assets/a", &lines, unit).await.problem(415);
    assert_eq!(server.event_count(), 0);
    assert_eq!(server.post("content-type: Application/JSON; Charset=\"UTF-8\"\r\n", &event("e1", 1)).await.status, 201);
}

#[tokio::test]
async fn oversized_body_gets_a_response_although_the_client_is_still_sending() {
    let server = start_server("127.0.0.1:0").await;
    let large = format!("[{}]", " ".repeat(limits::HTTP_BODY));
    server.post(JSON, &large).await.problem(413);
    let one = event("e", 1).replace("{\"n\":1}", &format!("{{\"n\":\"{}\"}}", "x".repeat(limits::EVENT_BYTES)));
    server.post(JSON, &one).await.problem(413);
    let many = vec![event("e", 1); limits::EVENT_ARRAY + 1].join(",");
    server.post(JSON, &format!("[{many}]")).await.problem(413);
    server
        .put("a", "If-None-Match: *", &format!("{{\"name\":\"{}\"}}", "x".repeat(limits::EVENT_BYTES)))
        .await
        .problem(413);
    assert_eq!(server.event_count(), 0);
}

#[tokio::test]
async fn rejected_body_releases_its_budget_before_it_is_discarded() {
    let server = start_server("127.0.0.1:0").await;
    let app = AppState {
        open_tenant: None,
        services: server.services.clone(),
        tokens: Tokens::new(None, None),
        hosts: Vec::new().into(),
        is_local: true,
        produce_without_token: false,
        invalid_tokens: Arc::default(),
        search_permit: Arc::new(Semaphore::new(1)),
        needs_nats: false,
    };
    let spare = 10;
    let _others = server.services.database.ingest.reserve_bytes(limits::HTTP_BUFFERED_BYTES - spare).unwrap();
    for media in ["application/json", "application/x-ndjson"] {
        let (sender, receiver) = std::sync::mpsc::channel();
        let ingest = server.services.database.ingest.clone();
        // The first chunk uses up the budget, the second is rejected, and the third is discarded.
        let chunks = [spare, 1, 1].into_iter().map(move |bytes| {
            sender.send(ingest.reserve_bytes(spare).is_some()).unwrap();
            Ok::<_, std::convert::Infallible>(vec![b'x'; bytes])
        });
        let headers = HeaderMap::from_iter([(header::CONTENT_TYPE, HeaderValue::from_static(media))]);
        let body = Body::from_stream(futures_util::stream::iter(chunks));
        let response = events::post(State(app.clone()), headers, body).await.into_response();
        let response = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        let response = String::from_utf8_lossy(&response);
        assert!(response.contains("too much request data is already buffered"), "{media}: {response}");
        assert_eq!(receiver.try_iter().collect::<Vec<_>>(), [true, false, true], "{media}");
    }
}

#[tokio::test]
async fn truncated_body_writes_nothing() {
    let server = start_server("127.0.0.1:0").await;
    let address = server.address().await;
    let whole = event("e1", 1);
    for head in [
        format!("Content-Length: {}\r\n\r\n{whole}", whole.len() + 1),
        format!("Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{whole}\r\n", whole.len()),
    ] {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        let request = format!("POST /v1/events HTTP/1.1\r\nHost: {address}\r\n{}{JSON}{head}", server.key);
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.shutdown().await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        assert!(response.is_empty() || response.starts_with("HTTP/1.1 400"), "{response}");
    }
    assert_eq!(server.event_count(), 0);
}

#[tokio::test]
async fn writes_require_the_token_and_health_checks_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("token");
    std::fs::write(&file, "s3cret\n").unwrap();
    let server =
        start_server_with(Http { listen: "127.0.0.1:0".into(), token_file: Some(file), ..Http::default() }).await;
    let post = async |headers: &str| server.send(Method::POST, "/v1/events", headers, &event("e1", 1)).await;
    let rejected = post(JSON).await;
    rejected.problem(401);
    assert!(rejected.head.contains("www-authenticate: bearer"), "{rejected:?}");
    post(&format!("{JSON}Authorization: Bearer wrong\r\n")).await.problem(401);
    server.send(Method::PUT, "/v1/assets/a", &format!("{JSON}If-None-Match: *\r\n"), "{}").await.problem(401);
    assert_eq!(server.get("/livez").await.0, 200);
    let with = post(&format!("{JSON}Authorization: Bearer s3cret\r\n")).await;
    assert_eq!((with.status, server.event_count()), (201, 1));
    let (_, metrics) = server.get("/metrics").await;
    assert!(metrics.contains("outboxd_http_turned_away_total{reason=\"unauthorised\"} 3"), "{metrics}");
}

#[tokio::test]
async fn cross_site_request_writes_nothing() {
    let server = start_server("127.0.0.1:0").await;
    for page in ["Origin: http://evil.example\r\n", "Origin: null\r\n", "Sec-Fetch-Site: cross-site\r\n"] {
        server.post(&format!("{JSON}{page}"), &event("e1", 1)).await.problem(403);
        server.put("a", page.trim_end(), "{}").await.problem(403);
    }
    let preflight = server.send(Method::OPTIONS, "/v1/events", "Origin: http://evil.example\r\n", "").await;
    preflight.problem(405);
    assert!(!preflight.head.contains("access-control"), "{preflight:?}");
    assert_eq!(server.event_count(), 0);
}

#[tokio::test]
async fn unknown_methods_and_paths_are_problem_documents() {
    let server = start_server("127.0.0.1:0").await;
    for (method, path, allow) in [
        (Method::PUT, "/v1/events", "post"),
        (Method::DELETE, "/v1/assets/a", "put"),
        (Method::OPTIONS, "/v1/assets/a", "get"),
        (Method::POST, "/livez", "get"),
    ] {
        let response = server.send(method, path, "", "").await;
        response.problem(405);
        let allowed = response.head.lines().find(|line| line.starts_with("allow:")).unwrap_or("");
        assert!(allowed.contains(allow), "{path}: {response:?}");
    }
    for path in ["/v1/events/", "/v1", "//livez", "/v1/assets", "/%2e%2e/etc/passwd", "/v1/assets//"] {
        server.send(Method::GET, path, "", "").await.problem(404);
    }
    let head = server.send(Method::HEAD, "/v1/status", &server.key, "").await;
    assert_eq!((head.status, head.body.as_str()), (200, ""));
}

#[tokio::test]
async fn malformed_request_closes_only_its_connection() {
    let server = start_server("127.0.0.1:0").await;
    let flood: String = (0..200).map(|n| format!("X-{n}: {}\r\n", "v".repeat(100))).collect();
    let long = format!("X: {}\r\n", "v".repeat(limits::HTTP_BUFFER * 2));
    for (raw, status) in [
        ("\x16\x03\x01\x02\0\x01\0\x01\r\n\r\n".to_owned(), 400),
        ("GET /livez HTTP/9.9\r\n\r\n".to_owned(), 400),
        (format!("GET /livez HTTP/1.1\r\nHost: localhost\r\n{flood}\r\n"), 431),
        (format!("GET /livez HTTP/1.1\r\nHost: localhost\r\n{long}\r\n"), 431),
        ("GET /livez HTTP/1.1\r\nHost: localhost\r\nBad Name: x\r\n\r\n".to_owned(), 400),
    ] {
        let (actual, text) = server.send_raw(&raw).await;
        assert_eq!(actual, status, "{text}");
    }
    assert_eq!(server.get("/livez").await.0, 200);
}

#[tokio::test]
async fn pipelined_requests_get_responses_in_order() {
    let server = start_server("127.0.0.1:0").await;
    let address = server.address().await;
    let mut requests = String::new();
    let key = &server.key;
    for n in 1..=20 {
        let body = event(&format!("e{n}"), n);
        let last = if n == 20 { "Connection: close\r\n" } else { "" };
        requests.push_str(&format!(
            "POST /v1/events HTTP/1.1\r\nHost: {address}\r\n{key}{last}{JSON}Content-Length: {}\r\n\r\n{body}",
            body.len()
        ));
    }
    let (_, responses) = server.send_raw(&requests).await;
    let ids: Vec<&str> = responses.split("\"event_id\":\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert_eq!(ids, (1..=20).map(|n| format!("e{n}")).collect::<Vec<_>>());
    assert_eq!(server.query_number("SELECT count(*) FROM outbox_events WHERE seq = aggregate_version"), 20);
}

#[tokio::test]
async fn locked_database_times_out_writes_but_not_health_checks() {
    let config = Http { listen: "127.0.0.1:0".into(), ..Http::default() };
    let server = start_server_with_timeout(config, COMMIT_TIMEOUT).await;
    let other = server.database();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let started = Instant::now();
    let posts = (0..limits::WRITER_PERMITS + 8).map(|n| {
        let body = event(&format!("e{n}"), n as i64 + 1);
        let server = &server;
        async move { server.post_with_long_timeout(&body).await }
    });
    let responses = futures_util::future::join_all(posts);
    let health_check = async {
        while server.services.database.ingest.in_flight() < limits::WRITER_PERMITS {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        server.get("/livez").await.0
    };
    let (responses, health) = futures_util::future::join(responses, health_check).await;
    assert_eq!(health, 200, "waiting writes must leave connections for health checks");
    let count = |status: u16| responses.iter().filter(|a| a.status == status).count();
    assert_eq!((count(429), count(503)), (8, limits::WRITER_PERMITS), "{:?}", responses.first());
    assert!(responses.iter().all(|a| a.head.contains("retry-after: ")));
    assert!(started.elapsed() >= COMMIT_TIMEOUT);
    other.execute_batch("ROLLBACK").unwrap();
    wait_until("no request is waiting", || match server.services.database.ingest.in_flight() {
        0 => Ok(()),
        n => Err(format!("{n} wait")),
    })
    .await;
    assert_eq!(server.post(JSON, &event("after", 1)).await.status, 201);
    assert!(server.event_count() <= 2, "timed-out requests must not be written later, except for the one in progress");
}

#[tokio::test]
async fn stalled_body_gets_408() {
    let server = start_server("127.0.0.1:0").await;
    let address = server.address().await;
    let mut stream = TcpStream::connect(&address).await.unwrap();
    let key = &server.key;
    let head = format!("POST /v1/events HTTP/1.1\r\nHost: {address}\r\n{key}{JSON}Content-Length: 9\r\n");
    stream.write_all(format!("{head}Expect: 100-continue\r\n\r\n").as_bytes()).await.unwrap();
    let mut interim = [0; b"HTTP/1.1 100 Continue\r\n\r\n".len()];
    stream.read_exact(&mut interim).await.unwrap();
    tokio::time::pause();
    tokio::time::advance(crate::limits::HTTP_IDLE_TIMEOUT + Duration::from_secs(1)).await;
    tokio::time::resume();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    TestResponse::parse(&response).problem(408);
}

#[tokio::test]
async fn shutdown_finishes_accepted_requests_and_rejects_new_ones() {
    let server = start_server("127.0.0.1:0").await;
    let address = server.address().await;
    let mut stream = TcpStream::connect(&address).await.unwrap();
    let key = &server.key;
    let head =
        format!("POST /v1/events HTTP/1.1\r\nHost: {address}\r\n{key}{NDJSON}Transfer-Encoding: chunked\r\n\r\n");
    let line = format!("{}\n", event("e1", 1));
    stream.write_all(format!("{head}{:x}\r\n{line}\r\n", line.len()).as_bytes()).await.unwrap();
    wait_until("the line committed", || if server.event_count() == 1 { Ok(()) } else { Err("not yet".into()) }).await;
    server.services.database.ingest.close().await;
    let rejected = server.post(JSON, &event("e2", 2)).await;
    rejected.problem(503);
    assert!(rejected.head.contains("retry-after: "));
    let mut response = String::new();
    tokio::time::timeout(Duration::from_secs(10), stream.read_to_string(&mut response)).await.unwrap().unwrap();
    let response = TestResponse::parse(&response);
    let lines = response.lines();
    assert_eq!(lines[0]["result"], "created");
    assert_eq!((&lines[1]["status"], &lines[1]["line"], &lines[1]["ended"]), (&json!(503), &json!(2), &json!(true)));
    assert_eq!(server.event_count(), 1);
}

impl TestServer {
    /// Posts an event, and waits for the response well beyond the commit timeout.
    async fn post_with_long_timeout(&self, body: &str) -> TestResponse {
        let address = self.address().await;
        let mut stream = TcpStream::connect(&address).await.unwrap();
        let length = body.len();
        let key = &self.key;
        let request = format!(
            "POST /v1/events HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{key}{JSON}Content-Length: {length}\r\n\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        let read = stream.read_to_string(&mut response);
        tokio::time::timeout(COMMIT_TIMEOUT * 20, read).await.expect("no response").unwrap();
        TestResponse::parse(&response)
    }
}
