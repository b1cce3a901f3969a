//! Tests of CloudEvents, times, encodings and limits at `POST /v1/events` and `PUT /v1/assets/{id}`.

use axum::http::Method;
use outboxd_event::jetstream::subject::SubjectTemplate;

use super::*;
use crate::http::tests::write::{JSON, NDJSON, event};
use crate::limits;

const STRUCTURED: &str = "Content-Type: application/cloudevents+json; charset=utf-8\r\n";
const BATCH: &str = "Content-Type: application/cloudevents-batch+json\r\n";

fn cloudevent(source: &str, id: &str, total: i64) -> Value {
    json!({"specversion": "1.0", "id": id, "source": source, "type": "ticket.sold", "subject": "7", "data": {"total": total}})
}

impl TestServer {
    fn column(&self, expression: &str) -> Vec<String> {
        let database = self.database();
        let mut rows = database.prepare(&format!("SELECT {expression} FROM outbox_events ORDER BY seq")).unwrap();
        rows.query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
    }

    fn use_template(&self, template: &str) {
        self.services.database.ingest.set_subject_rule(SubjectTemplate::parse(template).unwrap(), "test");
    }
}

#[tokio::test]
async fn cloudevent_is_stored_once_per_source_and_id() {
    let server = start_server("127.0.0.1:0").await;
    let created = server.post(STRUCTURED, &cloudevent("/north", "1", 99).to_string()).await;
    assert_eq!((created.status, created.json()), (201, json!({"result": "created", "event_id": "/north#1"})));

    let binary = "ce-specversion: 1.0\r\nce-id: 1\r\nce-source: /north\r\nce-type: ticket.sold\r\nce-subject: 7\r\n\
                  ce-time: 2030-01-01T00:00:00+00:00\r\n";
    let retry = server.post(binary, "{ \"total\": 99 }").await;
    assert_eq!((retry.status, retry.json()), (200, json!({"result": "exists", "event_id": "/north#1"})));
    let different = server.post(STRUCTURED, &cloudevent("/north", "1", 100).to_string()).await.problem(409);
    assert_eq!(different["pointer"], "/id");

    assert_eq!(server.post(JSON, &cloudevent("/south", "1", 5).to_string()).await.status, 201);
    assert_eq!(server.post(NDJSON, &cloudevent("/south", "2", 6).to_string()).await.json()["status"], 201);
    let rows = server.column("event_id || ' ' || aggregate_version || ' ' || (payload_json ->> '$.data.total')");
    assert_eq!(rows, ["/north#1 1 99", "/south#1 2 5", "/south#2 3 6"], "retries and conflicts use no version");
}

#[tokio::test]
async fn cloudevents_batch_is_one_transaction() {
    let server = start_server("127.0.0.1:0").await;
    let batch = |events: &[(&str, i64)]| {
        events.iter().map(|(id, total)| cloudevent("s", id, *total)).collect::<Value>().to_string()
    };
    let created = server.post(BATCH, &batch(&[("1", 1), ("2", 2), ("1", 1)])).await;
    let results: Vec<Value> = created.json().as_array().unwrap().iter().map(|row| row["result"].clone()).collect();
    assert_eq!((created.status, json!(results)), (201, json!(["created", "created", "exists"])));
    let conflict = server.post(BATCH, &batch(&[("3", 3), ("2", 0)])).await.problem(409);
    assert_eq!((&conflict["index"], &conflict["pointer"]), (&json!(1), &json!("/1/id")));
    assert_eq!(server.post(BATCH, "[]").await.json(), json!([]));
    assert_eq!(server.post(BATCH, &batch(&[("4", 4)])).await.status, 201);
    assert_eq!(server.column("event_id || ' ' || aggregate_version"), ["s#1 1", "s#2 2", "s#4 3"]);
}

#[tokio::test]
async fn unsupported_cloudevents_request_names_the_cause() {
    let server = start_server("127.0.0.1:0").await;
    server.post("Content-Type: application/cloudevents+protobuf\r\nce-specversion: 1.0\r\n", "").await.problem(415);
    server.post("ce-specversion: 1.0\r\nContent-Encoding: gzip\r\n", "").await.problem(415);
    let incomplete = server.post(&format!("{JSON}ce-id: 1\r\nce-source: s\r\nce-type: t\r\n"), "{}").await.problem(422);
    assert_eq!(incomplete["detail"], "the header ce-specversion is missing");
    assert_eq!(server.event_count(), 0);
}

#[tokio::test]
async fn every_time_format_gives_the_same_event() {
    let server = start_server("127.0.0.1:0").await;
    let clean = event("e1", 1);
    for (n, form) in ["\"2026-12-01T13:00:00+01:00\"", "\"2026-12-01T12:00:00Z\"", "1796126400"].iter().enumerate() {
        let response = server.post(JSON, &clean.replace("\"2026-12-01T12:00:00Z\"", form)).await;
        assert_eq!(response.status, if n == 0 { 201 } else { 200 }, "{form}: {response:?}");
    }
    assert_eq!(server.column("payload_json"), [clean]);
}

#[tokio::test]
async fn byte_order_marks_are_ignored_in_every_body() {
    let server = start_server("127.0.0.1:0").await;
    let events = [1, 2, 3, 4].map(|n| event(&format!("e{n}"), n));
    assert_eq!(server.post(JSON, &format!("\u{feff}{}\r\n", events[0])).await.status, 201);
    assert_eq!(server.post(JSON, &format!("\u{feff} [{}]\u{a0}", events[1])).await.status, 201);
    let concatenated = format!("\u{feff}\r\n{}\r\n\u{feff}{}\r\n", events[2], events[3]);
    assert_eq!(server.post(NDJSON, &concatenated).await.body.lines().count(), 2);
    assert_eq!(server.column("payload_json"), events);
    assert_eq!(server.put("a", "If-None-Match: *", "\u{feff}{\"name\":\"n\",\"material\":\"m\"}").await.status, 201);
    let command = "\u{feff}{\"verb\":\"events_discard\",\"ids\":[\"e1\"],\"reason\":\"a test\"}";
    assert_eq!(server.send(Method::POST, "/v1/operate", &format!("{}{JSON}", server.key), command).await.status, 200);
}

#[tokio::test]
async fn oversized_subject_is_rejected_on_every_route() {
    let server = start_server("127.0.0.1:0").await;
    server.use_template("events.{aggregate_id}");
    let with_id = |event_id, id: &str| event(event_id, 1).replace("\"a\"", &format!("\"{id}\""));
    // Each of these characters takes nine bytes in a subject.
    let longest = "部".repeat(113);
    assert_eq!(server.post(JSON, &with_id("e1", &longest)).await.status, 201);

    let too_long = format!("{longest}x");
    let rejected = with_id("e2", &too_long);
    let problem = server.post(JSON, &rejected).await.problem(422);
    assert!(problem["detail"].as_str().unwrap().contains("1025 bytes, but the limit is 1024"), "{problem}");
    assert_eq!(server.post(JSON, &format!("[{},{rejected}]", event("e3", 1))).await.problem(422)["index"], 1);
    assert_eq!(server.post(NDJSON, &rejected).await.json()["status"], 422);
    let mut cloud = cloudevent("s", "1", 1);
    cloud["subject"] = too_long.into();
    server.post(STRUCTURED, &cloud.to_string()).await.problem(422);
    let asset = "{\"name\":\"n\",\"material\":\"m\"}";
    server.put(&format!("{}x", "%E9%83%A8".repeat(113)), "If-None-Match: *", asset).await.problem(422);
    assert_eq!(server.event_count(), 1);

    server.use_template("events.longer.{aggregate_id}");
    assert_eq!(server.post(JSON, &with_id("e1", &longest)).await.status, 200, "a retry still finds its event");
    server.services.process_status.update(|status| status.max_message_bytes = Some(1_000));
    server.put("a", "If-None-Match: *", asset).await.problem(422);
}

#[tokio::test]
async fn request_head_limit_is_exact() {
    let server = start_server("127.0.0.1:0").await;
    let head =
        |filler: &str| format!("GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nX: {filler}\r\n\r\n");
    for (size, status) in [(limits::HTTP_BUFFER, 200), (limits::HTTP_BUFFER + 1, 431), (100 * 1_024, 431)] {
        let mut stream = TcpStream::connect(server.address().await).await.unwrap();
        stream.write_all(head(&"v".repeat(size - head("").len())).as_bytes()).await.unwrap();
        // Only the status line is read: closing a socket with unread input resets the connection.
        let mut line = [0; 12];
        stream.read_exact(&mut line).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&line), format!("HTTP/1.1 {status}"), "{size} bytes");
    }
}
