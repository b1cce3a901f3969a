//! A producer that cannot open the file: what was answered stays, whatever happens to the daemon.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::http::HttpClient;
use outboxd_lab::node::Node;
use serde_json::Value;

use super::support::{World, await_published, eventually, s};

const NDJSON: &str = "application/x-ndjson";

fn serving(world: &World, relay: bool) -> Node {
    let mut node = world.node("plant-a");
    node.set("http.listen", "127.0.0.1:0").set("relay.enabled", relay);
    node.start().expect("up");
    node
}

#[test]
fn the_subject_limit_follows_the_configured_template() {
    let world = World::new();
    let mut node = serving(&world, true);
    let event = serde_json::json!({"specversion": "1.0", "id": "1", "source": "plant-a", "type": "t", "subject": "部".repeat(120)});
    let post = |node: &Node| {
        let mut http = node.http_with_key().expect("connected");
        http.post("/v1/events", "application/json", &event.to_string()).expect("answered")
    };
    assert_eq!(post(&node).status, 422);
    node.set("relay.subject", "events.{aggregate_type}.{event}").write_config().expect("config.toml");
    node.cli(&["reload"]).and_then(|answer| answer.ok()).expect("reloaded");
    assert_eq!(post(&node).body, "{\"event_id\":\"1\",\"result\":\"created\"}\n");
    await_published(&node, 1, s(20));
}

#[test]
fn events_and_assets_by_http_reach_the_stream_byte_for_byte() {
    let world = World::new();
    let node = serving(&world, true);
    let mut http = node.http_with_key().expect("connected");
    let events = EventGenerator::new("asset", 3).take(7);
    let one = http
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
        .expect("answered");
    assert_eq!(one.status, 201, "{one:?}");
    let array = format!("[{},{}]", events[1].payload, events[2].payload);
    assert_eq!(http.post("/v1/events", "application/json", &array).expect("answered").status, 201);
    let lines: String = events[3..].iter().map(|event| format!("{}\n", event.payload)).collect();
    let stream = http.post("/v1/events", NDJSON, &lines).expect("answered");
    assert_eq!(stream.body.matches("\"created\"").count(), 4, "{stream:?}");
    let asset = http.send(
        "PUT",
        "/v1/assets/unit%2F1",
        &[("Content-Type", "application/json"), ("If-None-Match", "*")],
        r#"{"name":"油圧ユニットB","material":"S45C"}"#.as_bytes(),
    );
    let asset: Value = serde_json::from_str(&asset.expect("answered").body).expect("JSON");

    await_published(&node, 8, s(20));
    let messages = world.client().messages("EVENTS").expect("read");
    // aggregates have no order among each other
    let in_stream = |event_id: &str| {
        let id = format!("plant-a:{event_id}");
        messages.iter().find(|m| m.header("Nats-Msg-Id") == id).expect("in the stream")
    };
    for event in &events {
        assert_eq!(&in_stream(&event.event_id).payload[..], event.payload.as_bytes());
    }
    let first = in_stream(&events[0].event_id);
    assert_eq!(first.header("tenant"), "nörd");
    assert!(first.header("traceparent").starts_with("00-4bf92f35"));
    let of_asset = messages.iter().find(|m| m.header("ce-id") == asset["event_id"]).expect("in the stream");
    assert!(String::from_utf8_lossy(&of_asset.payload).contains("油圧ユニットB"));
}

/// Posts streams of lines until nobody answers; notes what was confirmed, which is what the producer may forget.
fn produce(mut http: HttpClient, name: &str, confirmed: &Arc<Mutex<BTreeSet<String>>>, answers: &AtomicUsize) {
    let mut generator = EventGenerator::new(name, 5);
    loop {
        let lines: String = generator.take(40).iter().map(|event| format!("{}\n", event.payload)).collect();
        let Ok(answer) = http.post("/v1/events", NDJSON, &lines) else { return };
        let mut confirmed = confirmed.lock().expect("nobody panics");
        for line in answer.body.lines() {
            let line: Value = serde_json::from_str(line).expect("a result is JSON");
            if line["status"] == 201 {
                confirmed.insert(line["event_id"].as_str().expect("an id").to_owned());
            } else {
                assert_eq!(line["status"], 503, "{line}");
            }
        }
        answers.fetch_add(1, Ordering::Relaxed);
        if answer.status != 200 {
            assert!(answer.status == 503 && !answer.header("retry-after").is_empty(), "{answer:?}");
            return;
        }
    }
}

/// Producers at work; `end` is done to the daemon in the middle. Answers what was confirmed.
fn under_load(node: &mut Node, end: impl FnOnce(&mut Node)) -> BTreeSet<String> {
    let (confirmed, answers) = (Arc::default(), AtomicUsize::new(0));
    std::thread::scope(|scope| {
        for name in ["a", "b", "c"] {
            let (confirmed, answers) = (&confirmed, &answers);
            let http = node.http_with_key().expect("connected");
            scope.spawn(move || produce(http, name, confirmed, answers));
        }
        eventually("some answers", s(30), || match answers.load(Ordering::Relaxed) {
            n @ 0..20 => Err(format!("{n} answers")),
            _ => Ok(()),
        });
        end(node);
    });
    std::mem::take(&mut *confirmed.lock().expect("nobody panics"))
}

fn ids(node: &Node) -> BTreeSet<String> {
    let all = "SELECT group_concat(event_id) FROM outbox_events";
    application::query_string(&node.database(), all).expect("readable").split(',').map(str::to_owned).collect()
}

#[test]
fn a_stop_answers_what_it_took_and_takes_nothing_else() {
    let world = World::new();
    let mut node = serving(&world, true);
    let confirmed = under_load(&mut node, |node| {
        let end = node.stop(s(20)).expect("it ends");
        assert_eq!(end.code(), Some(0), "{}", node.log());
    });
    let there = ids(&node);
    assert!(confirmed.len() >= 800 && confirmed.is_subset(&there), "{:?}", confirmed.difference(&there).next());
    let silent = there.difference(&confirmed).count();
    assert_eq!(silent, 0, "everything that was taken was answered");
}

#[test]
fn kill_9_loses_nothing_that_was_answered() {
    let world = World::new();
    let mut node = serving(&world, false);
    let confirmed = under_load(&mut node, |node| node.kill().expect("killed"));
    let there = ids(&node);
    assert!(confirmed.len() >= 800 && confirmed.is_subset(&there), "{:?}", confirmed.difference(&there).next());
}
