//! Tests of HTTP ingest: events reach the stream unchanged, and confirmed events survive a shutdown or crash.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use outboxd_lab::application::EventGenerator;
use outboxd_lab::http::HttpClient;
use outboxd_lab::node::Node;
use serde_json::Value;

use super::support::{World, await_in, await_published, query_string, s};

const NDJSON: &str = "application/x-ndjson";

fn start_http_node(world: &World, relay: bool) -> Node {
    let mut node = world.node("plant-a");
    node.set("http.listen", "127.0.0.1:0").set("relay.enabled", relay);
    node.start().expect("start daemon");
    node
}

#[test]
fn subject_length_limit_follows_configured_template() {
    let world = World::new();
    let mut node = start_http_node(&world, true);
    let event = serde_json::json!({"specversion": "1.0", "id": "1", "source": "plant-a", "type": "t", "subject": "部".repeat(120)});
    let post = |node: &Node| {
        let mut http = node.http_with_key().expect("connect");
        http.post("/v1/events", "application/json", &event.to_string()).expect("send request")
    };
    assert_eq!(post(&node).status, 422);
    node.set("relay.subject", "events.{aggregate_type}.{event}").write_config().expect("write config");
    node.cli(&["reload"]).and_then(|output| output.ok()).expect("reload");
    assert_eq!(post(&node).body, "{\"event_id\":\"1\",\"result\":\"created\"}\n");
    await_published(&node, 1, s(20));
}

#[test]
fn posted_events_and_assets_reach_stream_byte_for_byte() {
    let world = World::new();
    let node = start_http_node(&world, true);
    let mut http = node.http_with_key().expect("connect");
    let events = EventGenerator::new("asset", 3).take(7);
    let single = http
        .send(
            "POST",
            "/v1/events",
            &[
                ("Content-Type", "application/json"),
                ("Outboxd-Headers", "{\"tenant\":\"n\\u00f6rd\"}"),
                ("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"),
            ],
            events[0].payload.as_bytes(),
        )
        .expect("send request");
    assert_eq!(single.status, 201, "{single:?}");
    let array = format!("[{},{}]", events[1].payload, events[2].payload);
    assert_eq!(http.post("/v1/events", "application/json", &array).expect("send request").status, 201);
    let lines: String = events[3..].iter().map(|event| format!("{}\n", event.payload)).collect();
    let stream = http.post("/v1/events", NDJSON, &lines).expect("send request");
    assert_eq!(stream.body.matches("\"created\"").count(), 4, "{stream:?}");
    let asset = http.send(
        "PUT",
        "/v1/assets/unit%2F1",
        &[("Content-Type", "application/json"), ("If-None-Match", "*")],
        r#"{"name":"油圧ユニットB","material":"S45C"}"#.as_bytes(),
    );
    let asset: Value = serde_json::from_str(&asset.expect("send request").body).expect("parse JSON");

    await_published(&node, 8, s(20));
    let messages = world.client().messages("EVENTS").expect("read stream");
    // Events of different aggregates may be published in any order.
    let in_stream = |event_id: &str| {
        let id = format!("plant-a:{event_id}");
        messages.iter().find(|m| m.header("Nats-Msg-Id") == id).expect("event is in the stream")
    };
    for event in &events {
        assert_eq!(&in_stream(&event.event_id).payload[..], event.payload.as_bytes());
    }
    let first = in_stream(&events[0].event_id);
    assert_eq!(first.header("tenant"), "nörd");
    assert!(first.header("traceparent").starts_with("00-4bf92f35"));
    let asset_message =
        messages.iter().find(|m| m.header("ce-id") == asset["event_id"]).expect("event is in the stream");
    assert!(String::from_utf8_lossy(&asset_message.payload).contains("油圧ユニットB"));
}

/// Posts NDJSON batches until the daemon stops accepting them, and records the ids that it confirmed.
fn produce(mut http: HttpClient, name: &str, confirmed: &Arc<Mutex<BTreeSet<String>>>, responses: &AtomicUsize) {
    let mut generator = EventGenerator::new(name, 5);
    loop {
        let lines: String = generator.take(40).iter().map(|event| format!("{}\n", event.payload)).collect();
        let Ok(response) = http.post("/v1/events", NDJSON, &lines) else { return };
        let mut confirmed = confirmed.lock().expect("lock");
        for line in response.body.lines() {
            let line: Value = serde_json::from_str(line).expect("parse JSON");
            if line["status"] == 201 {
                confirmed.insert(line["event_id"].as_str().expect("event id").to_owned());
            } else {
                assert_eq!(line["status"], 503, "{line}");
            }
        }
        responses.fetch_add(1, Ordering::Relaxed);
        if response.status != 200 {
            assert!(response.status == 503 && !response.header("retry-after").is_empty(), "{response:?}");
            return;
        }
    }
}

/// Calls `stop` while three producers are posting events. Returns the ids that were confirmed.
fn under_load(node: &mut Node, stop: impl FnOnce(&mut Node)) -> BTreeSet<String> {
    let confirmed = Arc::default();
    let responses = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for name in ["a", "b", "c"] {
            let confirmed = &confirmed;
            let responses = &responses;
            let http = node.http_with_key().expect("connect");
            scope.spawn(move || produce(http, name, confirmed, responses));
        }
        await_in("some responses", 20.., s(30), || responses.load(Ordering::Relaxed));
        stop(node);
    });
    std::mem::take(&mut *confirmed.lock().expect("lock"))
}

fn ids(node: &Node) -> BTreeSet<String> {
    let all = "SELECT group_concat(event_id) FROM outbox_events";
    query_string(node, all).split(',').map(str::to_owned).collect()
}

#[test]
fn graceful_shutdown_confirms_every_stored_event() {
    let world = World::new();
    let mut node = start_http_node(&world, true);
    let confirmed = under_load(&mut node, |node| {
        let status = node.stop(s(20)).expect("wait for exit");
        assert_eq!(status.code(), Some(0), "{}", node.log());
    });
    let stored = ids(&node);
    assert!(confirmed.len() >= 800 && confirmed.is_subset(&stored), "{:?}", confirmed.difference(&stored).next());
    let unconfirmed = stored.difference(&confirmed).count();
    assert_eq!(unconfirmed, 0, "every stored event was confirmed");
}

#[test]
fn sigkill_loses_no_confirmed_event() {
    let world = World::new();
    let mut node = start_http_node(&world, false);
    let confirmed = under_load(&mut node, |node| node.kill().expect("kill"));
    let stored = ids(&node);
    assert!(confirmed.len() >= 800 && confirmed.is_subset(&stored), "{:?}", confirmed.difference(&stored).next());
}
