//! Operator commands at webhooks, through a running daemon and without one.

use serde_json::{Value, json};

use super::*;
use crate::support::{await_published, count_by_status};

/// Runs a command, asserts its exit code, and returns its standard output followed by its standard error.
fn run(node: &Node, command: &str, code: i32) -> String {
    let output = node.cli(&command.split(' ').collect::<Vec<_>>()).expect("run the command");
    assert_eq!(output.code, Some(code), "{command}: {}{}", output.stdout, output.stderr);
    output.stdout + &output.stderr
}

fn run_json(node: &Node, command: &str) -> Value {
    let arguments: Vec<&str> = command.split(' ').chain(["--json"]).collect();
    serde_json::from_str(&node.cli(&arguments).expect("run the command").ok().expect("success")).expect("JSON")
}

/// Returns one field of each object in an array.
fn column<'a>(rows: &'a Value, field: &str) -> Vec<&'a str> {
    rows.as_array().expect("an array").iter().map(|row| row[field].as_str().expect("a string")).collect()
}

/// Creates events whose IDs are their aggregate followed by their version.
fn events(ids: &[&str]) -> Vec<NewEvent> {
    ids.iter().map(|id| NewEvent::asset(id, &id[..1], id[1..].parse().expect("a version"), "pump")).collect()
}

/// Makes the webhook `picky` reject `a2`, which then fails after three attempts.
fn reject_a2(node: &mut Node, picky: &Receiver) {
    node.set_webhook("picky", "retry_schedule", vec!["100ms", "100ms"]);
    picky.respond(|request: &Request| if request.event_id() == "a2" { Response::status(422) } else { Response::ok() });
}

fn await_failure(node: &Node) {
    await_webhook(node, "picky", "a2 to fail and block a3", |w| w["failed"] == 1 && w["pending"] == 1);
}

fn await_drained(node: &Node, name: &str) {
    await_webhook(node, name, "an empty backlog", |w| w["failed"] == 0 && w["pending"] == 0);
}

/// Starts a daemon without a stream, at whose webhook `picky` the event `a2` has failed and blocks `a3`.
fn start_with_failure(site: &Site) -> (Node, Receiver, Receiver) {
    let mut node = site.node("shop");
    let (easy, picky) = (site.webhook(&mut node, "easy"), site.webhook(&mut node, "picky"));
    reject_a2(&mut node, &picky);
    node.start().expect("start");
    site.application(&node).commit(&events(&["a1", "a2", "a3", "b1"])).expect("commit");
    await_failure(&node);
    await_drained(&node, "easy");
    (node, easy, picky)
}

#[test]
fn rejected_event_blocks_one_aggregate_at_one_webhook_until_it_is_retried() {
    let (world, ca) = (World::new(), Authority::new());
    let mut node = world.node("shop");
    let (easy, picky) = (add_tls_webhook(&mut node, "easy", &ca), add_tls_webhook(&mut node, "picky", &ca));
    reject_a2(&mut node, &picky);
    node.start().expect("start");
    world.application(&node).commit(&events(&["a1", "a2", "a3", "b1"])).expect("commit");
    await_failure(&node);
    await_published(&node, 4, TIMEOUT);
    await_drained(&node, "easy");

    let listed = run_json(&node, "events list --webhook picky --status failed");
    assert_eq!((column(&listed, "event_id"), &listed[0]["attempt_count"]), (vec!["a2"], &json!(3)));
    assert!(column(&listed, "last_error")[0].contains("422"), "{listed}");
    let shown = run_json(&node, "events show a2");
    assert_eq!(
        (&shown["status"], column(&shown["webhooks"], "status")),
        (&json!("published"), vec!["published", "failed"])
    );
    assert!(run(&node, "events show a3", 0).lines().any(|line| line.starts_with("picky") && line.ends_with("a2")));
    assert!(run(&node, "events retry --webhook pick a2", 1).contains("known webhooks: easy, picky"));
    assert!(run(&node, "events retry a2", 1).contains("--webhook picky"));
    assert!(run(&node, "events retry --all", 0).contains("--webhook picky"));
    assert_eq!(column(&run_json(&node, "events retry --webhook picky --all --dry-run"), "id"), ["a2"]);
    assert_eq!(column(&run_json(&node, "events list --webhook picky --status failed"), "event_id"), ["a2"]);

    picky.always(Response::ok());
    run(&node, "events retry --webhook picky a2", 0);
    assert_received(&picky, &world.expected);
    assert_eq!(easy.accepted().len(), 4);
    assert!(world.check_delivery().passed());
}

#[test]
fn without_a_stream_retry_and_replay_act_on_every_webhook_concerned() {
    let site = Site::new();
    let (node, easy, picky) = start_with_failure(&site);
    picky.always(Response::ok());
    assert_eq!(column(&run_json(&node, "events retry --all"), "id"), ["a2"]);
    assert_received(&picky, &site.expected);
    await_published(&node, 4, TIMEOUT);
    assert_eq!(easy.accepted().len(), 4);

    run(&node, "events replay --from 1h --webhook easy", 0);
    await_published(&node, 4, TIMEOUT);
    assert_eq!((easy.accepted().len(), picky.accepted().len()), (8, 4));
    let replayed: Vec<String> = easy.accepted_ids().into_iter().skip(4).filter(|id| id.starts_with('a')).collect();
    assert_eq!(replayed, ["a1", "a2", "a3"]);
    assert!(!run(&node, "events replay --from 1h", 0).contains("duplicate window"));
    await_published(&node, 4, TIMEOUT);
    assert_eq!((easy.accepted().len(), picky.accepted().len()), (12, 8));
}

#[test]
fn discard_at_a_webhook_works_without_a_daemon() {
    let site = Site::new();
    let (mut node, easy, picky) = start_with_failure(&site);
    node.stop(TIMEOUT).expect("stop");
    site.application(&node).commit(&events(&["a4", "a5"])).expect("commit");
    assert!(run(&node, "events discard --webhook picky a4", 2).contains("--reason"));
    run(&node, "events discard --webhook picky a4 --reason obsolete", 0);
    run(&node, "events discard --webhook picky a2", 0);
    assert_eq!(column(&run_json(&node, "audit"), "target")[..2], ["a2", "a4"]);

    node.start().expect("start");
    await_published(&node, 6, TIMEOUT);
    assert_received(&easy, &site.expected);
    let received: Vec<String> = picky.accepted_ids().into_iter().filter(|id| id.starts_with('a')).collect();
    assert_eq!(received, ["a1", "a3", "a5"]);
    assert_eq!(run_json(&node, "events show a4 --webhook picky")["status"], "discarded");
}

#[test]
fn plain_discard_unblocks_the_webhook() {
    let site = Site::new();
    let (node, _easy, picky) = start_with_failure(&site);
    run(&node, "events discard a2", 0);
    site.expected.remove("a2");
    assert_received(&picky, &site.expected);
    await_drained(&node, "picky");
    run(&node, "events show a2", 1);
}

#[test]
fn pause_waits_for_the_request_in_flight_and_stops_only_its_webhook() {
    let site = Site::new();
    let mut node = site.node("shop");
    let (easy, slow) = (site.webhook(&mut node, "easy"), site.webhook(&mut node, "slow"));
    slow.always(Response::ok().after(s(1)));
    node.start().expect("start");
    site.application(&node).commit(&events(&["a1"])).expect("commit");
    slow.wait_for_requests(1, TIMEOUT).expect("a request");
    run(&node, "pause --webhook slow", 0);
    assert_eq!(run_json(&node, "events show a1 --webhook slow")["status"], "published");

    slow.always(Response::ok());
    site.application(&node).commit(&events(&["a2"])).expect("commit");
    assert_received(&easy, &site.expected);
    await_drained(&node, "easy");
    assert_eq!(slow.requests().len(), 1);
    assert_eq!(column(&run_json(&node, "webhook list"), "state"), ["active", "paused"]);

    // A pause with a duration replaces the indefinite one, and ends by itself.
    run(&node, "pause --webhook slow --for 300ms", 0);
    assert_received(&slow, &site.expected);
}

#[test]
fn gone_response_pauses_the_webhook_until_it_is_resumed() {
    let site = Site::new();
    let mut node = site.node("shop");
    let receiver = site.webhook(&mut node, "billing");
    receiver.always(Response::status(410));
    node.start().expect("start");
    site.application(&node).commit(&events(&["a1", "a2", "b1"])).expect("commit");
    let paused = await_webhook(&node, "billing", "a pause", |webhook| webhook["state"] == "paused");
    assert!(paused["pause_reason"].as_str().is_some_and(|reason| reason.contains("410")), "{paused}");
    assert_eq!((&paused["pending"], &paused["failed"]), (&json!(3), &json!(0)));
    assert!(run(&node, "resume", 0).contains("outboxd resume --webhook billing"));

    run(&node, "pause", 0);
    receiver.always(Response::ok());
    assert!(run(&node, "resume --webhook billing", 0).contains("all publishing remains paused"));
    assert_eq!(run(&node, "resume", 0), "resumed\n");
    assert_received(&receiver, &site.expected);
}

#[test]
fn webhook_is_removed_once_it_is_no_longer_configured() {
    let site = Site::new();
    let (mut node, _easy, _picky) = start_with_failure(&site);
    assert!(run(&node, "webhook remove picky", 1).contains("still configured"));
    node.remove_webhook("picky").write_config().expect("write config");
    assert!(run(&node, "webhook remove picky", 1).contains("outboxd reload"));
    run(&node, "reload", 0);
    await_webhook(&node, "picky", "the reload", |webhook| webhook["state"] == "removed");

    let planned = run_json(&node, "webhook remove picky --dry-run");
    assert_eq!(planned, json!({"name": "picky", "pending": 1, "failed": 1, "removed": false}));
    assert!(run(&node, "webhook list", 0).lines().any(|line| line.starts_with("picky") && line.contains("422")));
    assert!(run(&node, "webhook remove picky", 0).contains("gave up 1 pending and 1 failed"));
    assert_eq!(column(&run_json(&node, "webhook list"), "name"), ["easy"]);
    assert_eq!(count_by_status(&node, "published"), 4);
}

#[test]
fn webhook_is_removed_while_the_daemon_is_stopped() {
    let site = Site::new();
    let (mut node, _easy, _picky) = start_with_failure(&site);
    node.stop(TIMEOUT).expect("stop");
    node.remove_webhook("picky").write_config().expect("write config");
    run(&node, "webhook remove picky", 0);
    assert_eq!(count_by_status(&node, "published"), 4);
    assert!(run(&node, "webhook remove picky", 1).contains("known webhooks: easy"));
}
