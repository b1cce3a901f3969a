//! Endpoints that refuse some events or ask for a break. Other events must not wait, and an operator can end the wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use outboxd_lab::application;

use super::*;
use crate::support::{await_published, problems};

const WEBHOOK: &str = "billing";

fn setup() -> (Site, Node, Receiver) {
    let (site, node, receiver) = Site::with_webhook("shop", WEBHOOK);
    (site, node, receiver)
}

/// Commits one event each for `count` new aggregates. Their IDs start with `prefix`.
fn commit(site: &Site, node: &Node, prefix: &str, count: usize) {
    site.application(node).commit(&EventGenerator::new(prefix, count).take(count)).expect("commit");
}

/// Creates and drops a table, and waits for the takeover that follows.
fn change_schema(node: &Node) {
    let epoch = || application::query_i64(&node.database(), "SELECT value FROM outboxd_meta WHERE key = 'epoch'");
    let before = epoch().expect("query");
    let database = application::open(&node.database()).expect("open database");
    database.execute_batch("BEGIN IMMEDIATE; CREATE TABLE staging (line); DROP TABLE staging; COMMIT").expect("DDL");
    eventually("a takeover", TIMEOUT, || if epoch().expect("query") > before { Ok(()) } else { Err(before) });
}

#[test]
fn events_behind_thousands_of_refused_ones_arrive() {
    for status in [403, 500, 503] {
        let (site, mut node, receiver) = setup();
        receiver
            .respond(move |request| Response::status(if request.event_id().starts_with("bad") { status } else { 204 }));
        commit(&site, &node, "bad", 3_000);
        site.application(&node).commit(&EventGenerator::new("good", 10).take(50)).expect("commit");
        node.start().expect("start");
        receiver.wait_for_accepted(50, TIMEOUT).expect("the acceptable events");
        commit(&site, &node, "late", 5);
        await_published(&node, 55, TIMEOUT);

        receiver.always(Response::ok());
        run_args(&node, &["events", "retry", "--webhook", WEBHOOK, "--all"]);
        assert_received(&receiver, &site.expected);
    }
}

#[test]
fn events_that_always_get_a_503_do_not_stop_those_between_them() {
    let (site, mut node, receiver) = setup();
    let events = EventGenerator::new("a", 1_000).take(1_000);
    let refused: Vec<String> = events.iter().step_by(3).map(|event| event.event_id.clone()).collect();
    let acceptable = events.len() - refused.len();
    receiver.respond(move |request| {
        Response::status(if refused.iter().any(|id| id == request.event_id()) { 503 } else { 204 })
    });
    site.application(&node).commit(&events).expect("commit");
    node.start().expect("start");
    await_published(&node, acceptable, TIMEOUT);
    let attempts = "SELECT max(attempts) FROM outboxd_webhook_deliveries";
    assert_eq!(query_i64(&node, attempts), 0);
}

#[test]
fn retry_after_is_shown_outlasts_a_schema_change_and_ends_with_resume() {
    for resume in [&["resume", "--webhook", WEBHOOK][..], &["resume"]] {
        let (site, mut node, receiver) = setup();
        receiver.always(Response::status(429).header("retry-after", "1800"));
        commit(&site, &node, "a", 1);
        node.start().expect("start");
        let before =
            await_webhook(&node, WEBHOOK, "the delay", |w| w["retry_after"].is_string() && w["state"] == "outage");
        let text = node.cli(&["status"]).expect("command runs").stdout;
        assert!(text.contains("Retry-After") && text.contains("outboxd resume --webhook billing"), "{text}");

        receiver.always(Response::ok());
        change_schema(&node);
        commit(&site, &node, "b", 1);
        let after = await_webhook(&node, WEBHOOK, "the new event", |webhook| webhook["pending"] == 2);
        assert_eq!((&after["retry_after"], &after["outage_since"]), (&before["retry_after"], &before["outage_since"]));
        assert_eq!(receiver.requests().len(), 1);

        run_args(&node, resume);
        assert_received(&receiver, &site.expected);
        await_webhook(&node, WEBHOOK, "recovery", |w| w["state"] == "active" && w["retry_after"].is_null());
    }
}

#[test]
fn schema_change_keeps_the_results_of_requests_in_flight() {
    let (site, mut node, receiver) = setup();
    let has_changed = Arc::new(AtomicBool::new(false));
    let is_released = has_changed.clone();
    // The receiver's thread is held, so that no response precedes the takeover.
    receiver.respond(move |_| {
        eventually("the schema change", TIMEOUT, || is_released.load(Ordering::Relaxed).then_some(()).ok_or("not yet"));
        Response::ok()
    });
    node.set_webhook(WEBHOOK, "timeout", "5m");
    site.application(&node).commit(&EventGenerator::new("a", 1).take(3)).expect("commit");
    node.start().expect("start");
    eventually("a request", TIMEOUT, || if receiver.connections() > 0 { Ok(()) } else { Err("no connection") });
    change_schema(&node);
    has_changed.store(true, Ordering::Relaxed);
    await_published(&node, 3, TIMEOUT);
    assert_received(&receiver, &site.expected);
    assert_eq!(receiver.requests().len(), 3);
}

#[test]
fn every_refused_event_shows_its_last_response() {
    for response in [Response::status(410), Response::status(503), Response::status(429).header("retry-after", "1800")]
    {
        let (site, mut node, receiver) = setup();
        receiver.always(response.body("no, thanks"));
        commit(&site, &node, "a", 1);
        node.start().expect("start");
        await_containing("no, thanks", TIMEOUT, || run_args(&node, &["events", "list", "--webhook", WEBHOOK]));
    }
}

#[test]
fn outage_ends_when_nothing_is_owed() {
    let (site, mut node, receiver) = setup();
    receiver.always(Response::status(500));
    site.application(&node).commit(&[NewEvent::asset("broken", "tank", 1, "Tank")]).expect("commit");
    node.start().expect("start");
    await_webhook(&node, WEBHOOK, "an outage", |webhook| webhook["state"] == "outage");
    run_args(&node, &["events", "discard", "--webhook", WEBHOOK, "--reason", "cannot be handled", "broken"]);
    await_status(&node, "no problem", TIMEOUT, |status| problems(status).is_empty());
}
