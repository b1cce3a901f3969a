//! `outboxd webhook log`, and its route.

use outboxd_lab::http::HttpClient;
use serde_json::{Value, json};

use super::*;

fn log(node: &Node, options: &[&str]) -> Vec<Value> {
    let arguments = [&["webhook", "log", "billing", "--json"], options].concat();
    serde_json::from_str(&run_args(node, &arguments)).unwrap()
}

#[test]
fn log_shows_what_was_sent_and_answered_without_secrets() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    let headers_file = write_file(&node, "headers", "Authorization: Bearer hunter2-token\n");
    node.set_webhook("billing", "url", receiver.url() + "?key=hunter2-key").set("http.listen", "127.0.0.1:0");
    node.set_webhook("billing", "headers_file", headers_file).set_webhook("billing", "method", "PUT");
    node.set_webhook("billing", "path", "json_array(:aggregate_id)").set_webhook("billing", "rejected_statuses", 409);
    node.set_webhook("billing", "retry_schedule", Vec::<&str>::new()).set("http.tokens", "tokens");
    receiver.respond(|request| match request.event_id() {
        "evt-1" => {
            Response::status(202).body(format!("task 7\x1b[2J {} {}", request.header("authorization"), request.target))
        }
        _ => Response::status(409).body("exists"),
    });
    let stopped = node.cli(&["webhook", "log", "billing"]).unwrap();
    assert!(stopped.code == Some(69) && stopped.stderr.contains("events list --webhook billing"), "{stopped:?}");
    node.start().unwrap();
    let events = [NewEvent::asset("evt-1", "tank", 1, "Tank"), NewEvent::asset("evt-2", "tank", 2, "Tank")];
    site.application(&node).commit(&events).unwrap();
    await_webhook(&node, "billing", "a failed event", |webhook| webhook["failed"] == 1);
    node.set_webhook("billing", "concurrency", 2).write_config().unwrap();
    run(&node, "reload");

    let requests = log(&node, &[]);
    let summary = |it: &Value| json!([it["events"], it["method"], it["path"], it["result"], it["status"]]);
    let expected = json!([[["evt-2"], "PUT", "/tank", "rejected", 409], [["evt-1"], "PUT", "/tank", "delivered", 202]]);
    assert_eq!(Value::from_iter(requests.iter().map(summary)), expected);
    assert!(requests[0]["response"] == "exists" && requests[0]["duration_seconds"].as_f64() > Some(0.0));
    assert_eq!(log(&node, &["--failed"]), requests[..1]);
    assert_eq!(log(&node, &["--limit", "1"]), requests[..1]);
    assert_eq!(log(&node, &["--event", "evt-1"]), requests[1..]);
    let text = run(&node, "webhook log billing");
    assert!(text.contains("task 7") && !text.contains("hunter2") && !text.contains('\x1b'), "{text}");
    let unknown = node.cli(&["webhook", "log", "biling"]).unwrap();
    assert!(unknown.code == Some(1) && unknown.stderr.contains(r#"did you mean "billing"?"#), "{unknown:?}");

    let get = |mut http: HttpClient| -> Vec<Value> {
        serde_json::from_str(&http.send("GET", "/v1/webhooks/billing/requests", &[], b"").unwrap().body).unwrap()
    };
    assert_eq!(get(node.http_with_key().unwrap()), requests);
    let reader = run(&node, "token grafana read");
    let masked = get(HttpClient::connect(&node.http_address().unwrap()).unwrap().with_key(reader.trim()));
    assert_eq!([&masked[0]["response"], &masked[1]["response"], &masked[1]["path"]], ["***", "***", "/***"]);
}

#[test]
fn log_has_every_event_of_a_batch_and_requests_without_a_response() {
    let (site, mut node, mut receiver) = Site::with_webhook("shop", "billing");
    node.set_webhook("billing", "batch", 10);
    receiver.stop();
    site.application(&node).commit(&EventGenerator::new("a", 3).take(3)).unwrap();
    node.start().unwrap();
    await_webhook(&node, "billing", "an outage", |webhook| webhook["state"] == "outage");
    receiver.restart().unwrap();
    await_webhook(&node, "billing", "the delivery", |webhook| webhook["pending"] == 0);

    let requests = log(&node, &["--event", "a-evt-000000002"]);
    let last = &requests[0];
    let first = &requests[requests.len() - 1];
    assert!(last["status"] == 204 && last["events"].as_array().unwrap().len() == 3, "{last}");
    assert!(first["status"].is_null() && first["response"].as_str().unwrap().contains("refused"), "{first}");
    let text = run(&node, "webhook log billing");
    assert!(text.contains("a-evt-000000000 +2"), "{text}");
}

#[test]
fn erasure_empties_the_log() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    receiver.always(Response::status(200).body("Tank"));
    node.set("http.listen", "127.0.0.1:0").start().unwrap();
    let deliver = |id: &str| {
        site.application(&node).commit(&[NewEvent::asset(id, id, 1, "Tank")]).unwrap();
        await_webhook(&node, "billing", "the delivery", |webhook| {
            webhook["pending"] == 0 && log(&node, &[]).len() == 1
        });
    };
    deliver("a");
    let erase = |flag| run_args(&node, &["erase", "--aggregate", "asset/a", "--reason", "test", flag]);
    erase("--dry-run");
    assert_eq!(log(&node, &[]).len(), 1);
    erase("--yes");
    assert_eq!(log(&node, &[]).len(), 0);
    assert_eq!(node.webhook_status("billing").unwrap()["last_response"], "");

    deliver("b");
    let headers = [("Content-Type", "application/json")];
    let body = br#"{"aggregates": ["asset/b"], "reason": "test"}"#;
    assert_eq!(node.http_with_key().unwrap().send("POST", "/v1/erase", &headers, body).unwrap().status, 200);
    assert_eq!(log(&node, &[]).len(), 0);
}
