//! Batches.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::*;

fn events_in(request: &Request) -> Vec<Value> {
    serde_json::from_slice(&request.body).unwrap_or_default()
}

fn accepted_events(receiver: &Receiver) -> Vec<Value> {
    receiver.accepted().iter().flat_map(events_in).collect()
}

#[test]
fn batches_keep_the_order_through_a_kill_and_a_rejection_blocks_one_aggregate() {
    const GUILTY: &str = "a-evt-000000307";
    let (site, mut node, receiver) = Site::with_webhook("shop", "bulk");
    node.set_webhook("bulk", "batch", 50).set_webhook("bulk", "concurrency", 2);
    node.set_webhook("bulk", "retry_schedule", vec!["10ms"]);
    let mut requests = 0;
    receiver.respond(move |request| {
        requests += 1;
        match requests {
            20..22 => Response::never(),
            _ if request.text().contains(GUILTY) => Response::status(422),
            _ => Response::ok(),
        }
    });
    site.application(&node).commit(&EventGenerator::new("a", 300).take(1_500)).unwrap();
    node.start().unwrap();
    receiver.wait_for_requests(21, TIMEOUT).unwrap();
    node.kill().unwrap();
    node.start().unwrap();
    await_webhook(&node, "bulk", "all but one aggregate", |webhook| webhook["failed"] == 1 && webhook["pending"] == 3);

    let mut versions = BTreeMap::new();
    for event in accepted_events(&receiver) {
        let version = event["aggregate_version"].as_i64().unwrap();
        let previous = versions.insert(event["aggregate_id"].to_string(), version).unwrap_or(0);
        assert!(version == previous || version == previous + 1, "{event}");
    }
    assert_eq!(versions.values().sum::<i64>(), 1_500 - 4);
    let requests = receiver.requests();
    assert!(requests.len() < 200, "{} requests", requests.len());
    for request in &requests {
        let events = events_in(request);
        let aggregates: BTreeSet<_> = events.iter().map(|event| event["aggregate_id"].to_string()).collect();
        assert!((1..=50).contains(&events.len()) && aggregates.len() == events.len(), "{request:?}");
        assert!(is_signed(request, SECRET) && !request.headers.contains_key("ce-id"), "{request:?}");
    }
    let failed = run_args(&node, &["events", "show", GUILTY, "--webhook", "bulk", "--json"]);
    assert_eq!(serde_json::from_str::<Value>(&failed).unwrap()["attempt_count"], 2);
}

#[test]
fn delivered_status_splits_a_batch_and_delivers_only_its_own_event() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "bulk");
    node.set_webhook("bulk", "batch", 8).set_webhook("bulk", "delivered_statuses", vec![409]);
    receiver.respond(|request| Response::status(if request.text().contains("evt-000000005") { 409 } else { 200 }));
    site.application(&node).commit(&EventGenerator::new("a", 8).take(8)).unwrap();
    node.start().unwrap();
    receiver.wait_for_requests(7, TIMEOUT).unwrap();
    await_webhook(&node, "bulk", "an empty backlog", |webhook| webhook["pending"] == 0 && webhook["failed"] == 0);
    assert_eq!(accepted_events(&receiver).len(), 7);
    let conflicts = receiver.requests().into_iter().filter(|request| !request.is_accepted());
    assert_eq!(Vec::from_iter(conflicts.map(|request| events_in(&request).len())), [8, 4, 2, 1]);
}

#[test]
fn batch_has_one_route_and_at_most_4_mib() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "bulk");
    node.set_webhook("bulk", "batch", 100).set_webhook("bulk", "concurrency", 1);
    node.set_webhook("bulk", "method", "iif(:aggregate_id LIKE 'gone%', 'DELETE', 'POST')");
    node.set_webhook("bulk", "path", "json_array(substr(:aggregate_id, 1, 4))");
    let body = "CASE substr(:aggregate_id, 1, 4) WHEN 'gone' THEN NULL WHEN 'text' THEN 'not JSON'
        ELSE json_quote(hex(zeroblob(:data ->> 'name'))) END";
    node.set_webhook("bulk", "body", body);
    let sizes = [("tiny", 1), ("wide", 750_000), ("gone", 0), ("tiny", 1), ("wide", 750_000), ("gone", 0), ("text", 0)];
    let sizes = sizes.into_iter().chain([("wide", 750_000), ("wide", 2_500_000)]).enumerate();
    let event = |(n, (kind, size)): (usize, (&str, u32))| {
        NewEvent::asset(&format!("evt-{n}"), &format!("{kind}-{n}"), 1, &size.to_string())
    };
    site.application(&node).commit(&Vec::from_iter(sizes.map(event))).unwrap();
    node.start().unwrap();
    await_webhook(&node, "bulk", "the end", |webhook| webhook["failed"] == 1 && webhook["pending"] == 0);

    let mut received: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for request in receiver.requests() {
        let events = events_in(&request).len();
        assert!(request.body.len() <= 4 << 20 || events == 1, "{} bytes", request.body.len());
        received.entry(format!("{} {}", request.method, request.target)).or_default().push(events);
    }
    assert_eq!(json!(received["DELETE /events/gone"]), json!([0, 0]));
    let totals = ["tiny", "wide"].map(|path| received[&format!("POST /events/{path}")].iter().sum::<usize>());
    assert_eq!((received.len(), totals), (3, [2, 4]));
}

#[test]
fn batch_body_is_signed_and_its_failure_is_narrowed_down_to_one_event() {
    const GUILTY: &str = "a-evt-000000007";
    let (site, mut node, receiver) = Site::with_webhook("shop", "bulk");
    let batch_body = format!("iif(instr(:batch, '{GUILTY}'), NULL, json_object('records', json(:batch)))");
    node.set_webhook("bulk", "batch", 10).set_webhook("bulk", "batch_body", batch_body);
    node.set_webhook("bulk", "retry_schedule", vec!["10ms"]);
    site.application(&node).commit(&EventGenerator::new("a", 40).take(40)).unwrap();
    node.start().unwrap();
    await_webhook(&node, "bulk", "all but one event", |webhook| webhook["failed"] == 1 && webhook["pending"] == 0);

    let requests = receiver.requests();
    let records: usize = requests.iter().map(|request| request.json()["records"].as_array().unwrap().len()).sum();
    assert_eq!(records, 39);
    assert!(requests.len() < 20 && requests.iter().all(|request| is_signed(request, SECRET)), "{requests:?}");
    let failed = run_args(&node, &["events", "show", GUILTY, "--webhook", "bulk"]);
    assert!(failed.contains("batch_body: the result is NULL"), "{failed}");
}
