//! Operator commands at webhooks, through a running daemon and without one.

use outboxd_lab::tenants::{FLAT, Tenants};
use serde_json::{Value, json};

use super::*;
use crate::support::{await_published, count_by_status};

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
    let easy = site.webhook(&mut node, "easy");
    let picky = site.webhook(&mut node, "picky");
    reject_a2(&mut node, &picky);
    node.start().expect("start");
    site.application(&node).commit(&events(&["a1", "a2", "a3", "b1"])).expect("commit");
    await_failure(&node);
    await_drained(&node, "easy");
    (node, easy, picky)
}

#[test]
fn rejected_event_blocks_one_aggregate_at_one_webhook_until_it_is_retried() {
    let world = World::new();
    let ca = Authority::new();
    let mut node = world.node("shop");
    let easy = add_tls_webhook(&mut node, "easy", &ca);
    let picky = add_tls_webhook(&mut node, "picky", &ca);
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
    assert!(
        run_expecting(&node, "events show a3", 0).lines().any(|line| line.starts_with("picky") && line.ends_with("a2"))
    );
    assert!(run_expecting(&node, "events retry --webhook pick a2", 1).contains("known webhooks: easy, picky"));
    assert!(run_expecting(&node, "events retry a2", 1).contains("--webhook picky"));
    assert!(run_expecting(&node, "events retry --all", 0).contains("--webhook picky"));
    assert_eq!(column(&run_json(&node, "events retry --webhook picky --all --dry-run"), "id"), ["a2"]);
    assert_eq!(column(&run_json(&node, "events list --webhook picky --status failed"), "event_id"), ["a2"]);

    picky.always(Response::ok());
    run_expecting(&node, "events retry --webhook picky a2", 0);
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

    run_expecting(&node, "events replay --from 1h --webhook easy", 0);
    await_published(&node, 4, TIMEOUT);
    assert_eq!((easy.accepted().len(), picky.accepted().len()), (8, 4));
    let replayed: Vec<String> = easy.accepted_ids().into_iter().skip(4).filter(|id| id.starts_with('a')).collect();
    assert_eq!(replayed, ["a1", "a2", "a3"]);
    assert!(!run_expecting(&node, "events replay --from 1h", 0).contains("duplicate window"));
    await_published(&node, 4, TIMEOUT);
    assert_eq!((easy.accepted().len(), picky.accepted().len()), (12, 8));
}

#[test]
fn discard_at_a_webhook_works_without_a_daemon() {
    let site = Site::new();
    let (mut node, easy, picky) = start_with_failure(&site);
    node.stop(TIMEOUT).expect("stop");
    site.application(&node).commit(&events(&["a4", "a5"])).expect("commit");
    assert!(run_expecting(&node, "events discard --webhook picky a4", 2).contains("--reason"));
    run_expecting(&node, "events discard --webhook picky a4 --reason obsolete", 0);
    run_expecting(&node, "events discard --webhook picky a2", 0);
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
    run_expecting(&node, "events discard a2", 0);
    site.expected.remove("a2");
    assert_received(&picky, &site.expected);
    await_drained(&node, "picky");
    run_expecting(&node, "events show a2", 1);
}

#[test]
fn pause_waits_for_the_request_in_flight_and_stops_only_its_webhook() {
    let (site, mut node, easy) = Site::with_webhook("shop", "easy");
    let slow = site.webhook(&mut node, "slow");
    slow.always(Response::ok().after(s(1)));
    node.start().expect("start");
    site.application(&node).commit(&events(&["a1"])).expect("commit");
    slow.wait_for_requests(1, TIMEOUT).expect("a request");
    run_expecting(&node, "pause --webhook slow", 0);
    assert_eq!(run_json(&node, "events show a1 --webhook slow")["status"], "published");

    slow.always(Response::ok());
    site.application(&node).commit(&events(&["a2"])).expect("commit");
    assert_received(&easy, &site.expected);
    await_drained(&node, "easy");
    assert_eq!(slow.requests().len(), 1);
    assert_eq!(column(&run_json(&node, "webhook list"), "state"), ["active", "paused"]);

    // A pause with a duration replaces the indefinite one, and ends by itself.
    run_expecting(&node, "pause --webhook slow --for 300ms", 0);
    assert_received(&slow, &site.expected);
}

#[test]
fn gone_response_pauses_the_webhook_until_it_is_resumed() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    receiver.always(Response::status(410));
    node.start().expect("start");
    site.application(&node).commit(&events(&["a1", "a2", "b1"])).expect("commit");
    let paused = await_webhook(&node, "billing", "a pause", |webhook| webhook["state"] == "paused");
    assert!(paused["pause_reason"].as_str().is_some_and(|reason| reason.contains("410")), "{paused}");
    assert_eq!((&paused["pending"], &paused["failed"]), (&json!(3), &json!(0)));
    assert!(run_expecting(&node, "resume", 0).contains("outboxd resume --webhook billing"));

    run_expecting(&node, "pause", 0);
    receiver.always(Response::ok());
    assert!(run_expecting(&node, "resume --webhook billing", 0).contains("all publishing remains paused"));
    assert_eq!(run_expecting(&node, "resume", 0), "resumed\n");
    assert_received(&receiver, &site.expected);
}

#[test]
fn webhook_is_removed_once_it_is_no_longer_configured() {
    let site = Site::new();
    let (mut node, _easy, _picky) = start_with_failure(&site);
    assert!(run_expecting(&node, "webhook remove picky", 1).contains("still configured"));
    node.remove_webhook("picky").write_config().expect("write config");
    assert!(run_expecting(&node, "webhook remove picky", 1).contains("outboxd reload"));
    run_expecting(&node, "reload", 0);
    await_webhook(&node, "picky", "the reload", |webhook| webhook["state"] == "removed");

    let planned = run_json(&node, "webhook remove picky --dry-run");
    assert_eq!(planned, json!({"name": "picky", "pending": 1, "failed": 1, "removed": false}));
    assert!(
        run_expecting(&node, "webhook list", 0).lines().any(|line| line.starts_with("picky") && line.contains("422"))
    );
    assert!(run_expecting(&node, "webhook remove picky", 0).contains("gave up 1 pending and 1 failed"));
    assert_eq!(column(&run_json(&node, "webhook list"), "name"), ["easy"]);
    assert_eq!(count_by_status(&node, "published"), 4);
}

#[test]
fn webhook_is_removed_while_the_daemon_is_stopped() {
    let site = Site::new();
    let (mut node, _easy, _picky) = start_with_failure(&site);
    node.stop(TIMEOUT).expect("stop");
    node.remove_webhook("picky").write_config().expect("write config");
    run_expecting(&node, "webhook remove picky", 0);
    assert_eq!(count_by_status(&node, "published"), 4);
    assert!(run_expecting(&node, "webhook remove picky", 1).contains("known webhooks: easy"));
}

/// Inserts the events `PREFIX1` to `PREFIXcount`, each of its own aggregate, which are due after `delay`.
fn insert_many(node: &Node, prefix: &str, count: u32, delay: &str) {
    execute(
        node,
        &format!(
            "WITH RECURSIVE numbers (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM numbers WHERE n < {count})
            INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json, available_at)
            SELECT '{prefix}' || n, 'asset', '{prefix}' || n, 1, 'asset.due', 1, '{{}}', datetime('now', '{delay}')
            FROM numbers"
        ),
    );
}

/// Waits until `events list` shows a rejection by `picky` for this many events.
fn await_rejections(node: &Node, count: usize) {
    eventually("the rejections to be listed", TIMEOUT, || {
        let listed = run_expecting(node, "events list", 0);
        if listed.matches("picky: HTTP 400").count() == count { Ok(()) } else { Err(listed) }
    });
}

/// Adds the webhook `picky`, which rejects every event and then waits for ten hours.
fn add_rejecting_webhook(node: &mut Node) -> Receiver {
    let picky = add_tls_webhook(node, "picky", &Authority::new());
    node.set_webhook("picky", "retry_schedule", vec!["10h"]);
    picky.always(Response::status(400));
    picky
}

#[test]
fn retry_sends_rejected_events_now_and_in_order_but_no_scheduled_one() {
    let site = Site::new();
    let mut node = site.node("shop");
    let picky = add_rejecting_webhook(&mut node);
    insert_many(&node, "later", 1, "+1 day");
    site.application(&node).commit(&events(&["a1", "a2", "b1", "b2", "c1", "d1", "e1"])).expect("commit");
    node.set("http.listen", "127.0.0.1:0").start().expect("start");
    await_rejections(&node, 5);
    picky.always(Response::ok());
    assert!(run_expecting(&node, "events retry later1 a2", 1).contains("it is pending at picky"));

    assert_eq!(column(&run_json(&node, "events retry --aggregate asset/a"), "id"), ["a1"]);
    run_expecting(&node, "events retry --webhook picky b1", 0);
    picky.wait_for_accepted(4, TIMEOUT).expect("two aggregates");
    await_rejections(&node, 3);

    let mut http = node.http_with_key().expect("connect");
    let listed: Value =
        serde_json::from_str(&http.send("GET", "/v1/events?status=retrying", &[], b"").expect("get").body)
            .expect("JSON");
    assert_eq!(column(&listed["events"], "event_id"), ["c1", "d1", "e1"]);
    let retry = json!({"verb": "events_retry", "webhook": "picky", "ids": ["c1"]}).to_string();
    assert_eq!(http.post("/v1/operate", "application/json", &retry).expect("post").status, 200);
    await_rejections(&node, 2);

    node.stop(TIMEOUT).expect("stop");
    assert_eq!(column(&run_json(&node, "events retry --all"), "id"), ["d1", "e1"]);
    node.start().expect("start");
    assert_received(&picky, &site.expected);
    assert!(picky.requests().iter().all(|request| request.event_id() != "later1"));
}

#[test]
fn with_a_stream_retry_ends_the_waits_there_and_at_the_webhooks() {
    let world = World::new();
    let mut node = world.node("shop");
    let picky = add_rejecting_webhook(&mut node);
    world.application(&node).commit(&events(&["a1", "b1", "b2"])).expect("commit");
    // This is how the relay records a rejection.
    execute(
        &node,
        "UPDATE outbox_events SET attempt_count = 1, last_error = 'rejected', failing_since = 1,
            available_at = datetime('now', '+1 hour') WHERE event_id = 'b1'",
    );
    node.start().expect("start");
    await_published(&node, 1, TIMEOUT);
    await_rejections(&node, 2);
    picky.always(Response::ok());
    assert_eq!(column(&run_json(&node, "events retry --all"), "id"), ["a1", "b1"]);
    assert_received(&picky, &world.expected);
    await_published(&node, 3, TIMEOUT);
    assert!(world.check_delivery().passed());
}

#[test]
fn retry_at_a_webhook_covers_one_tenant_or_all() {
    let site = Site::new();
    let mut node = site.node("saas");
    let picky = add_rejecting_webhook(&mut node);
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure");
    for name in ["acme", "bolt", "core"] {
        tenants.create(name).expect("create");
        let mut application = tenants.application(name, &site.expected).expect("open");
        application.commit(&EventGenerator::new(name, 1).take(2)).expect("commit");
    }
    node.start().expect("start");
    await_rejections(&node, 3);
    picky.always(Response::ok());
    run_expecting(&node, "events retry --tenant acme --all", 0);
    await_rejections(&node, 2);
    assert_eq!(column(&run_json(&node, "events retry --webhook picky --all"), "tenant"), ["bolt", "core"]);
    assert_received(&picky, &site.expected);
}

#[test]
fn pending_events_are_discarded_only_with_their_own_flag() {
    let site = Site::new();
    let (mut node, _easy, picky) = start_with_failure(&site);
    run_expecting(&node, "pause", 0);
    insert_many(&node, "old", 10_100, "-1 hour");
    assert!(run_expecting(&node, "events discard --type asset.due --reason full", 0).contains("--pending"));
    assert!(run_expecting(&node, "events discard --pending --all", 2).contains("--reason"));
    assert!(
        run_expecting(&node, "events discard --pending --all --reason full --dry-run", 0).contains("10101 discarded")
    );

    let discarded = run_json(&node, "events discard --pending --type asset.due --reason full");
    assert_eq!(column(&discarded, "state"), ["discarded"; 10_100]);
    assert_eq!((count_by_status(&node, "pending"), count_by_status(&node, "failed")), (1, 1));
    assert!(!run_expecting(&node, "audit --json", 0).contains("payload_json"));

    node.stop(TIMEOUT).expect("stop");
    assert_eq!(column(&run_json(&node, "events discard --pending --all --webhook picky --reason full"), "id"), ["a3"]);
    picky.always(Response::ok());
    run_expecting(&node, "resume", 0);
    run_expecting(&node, "events retry --all", 0);
    node.start().expect("start");
    await_published(&node, 4, TIMEOUT);
    assert_eq!(picky.accepted_ids().iter().filter(|id| *id != "b1").collect::<Vec<_>>(), ["a1", "a2"]);
}

#[test]
fn backlog_of_the_only_destination_is_deleted_at_once() {
    let site = Site::new();
    let mut node = site.node("shop");
    let picky = add_rejecting_webhook(&mut node);
    site.application(&node).commit(&events(&["a1", "a2", "b1"])).expect("commit");
    node.start().expect("start");
    await_rejections(&node, 2);
    run_expecting(&node, "events discard --pending --all --webhook picky --reason full", 0);
    assert_eq!(run_json(&node, "events list"), json!([]));
    picky.always(Response::ok());
    site.application(&node).commit(&events(&["a3"])).expect("commit");
    await_published(&node, 1, TIMEOUT);
    assert_eq!(picky.accepted_ids(), ["a3"]);
}

#[test]
fn only_webhook_is_removed_once_its_daemon_has_stopped() {
    for has_file in [true, false] {
        let site = Site::new();
        let mut node = site.node("shop");
        let _picky = add_rejecting_webhook(&mut node);
        node.start().expect("start");
        await_webhook(&node, "picky", "its registration", |webhook| webhook["state"] == "active");
        assert!(run_expecting(&node, "webhook remove picky", 1).contains("stop the daemon"));
        node.remove_webhook("picky").write_config().expect("write config");
        assert!(run_expecting(&node, "webhook remove picky", 1).contains("stop the daemon"));
        node.stop(TIMEOUT).expect("stop");
        site.application(&node).commit(&events(&["a1", "a2"])).expect("commit");

        let arguments = ["webhook", "remove", "picky"];
        let mut command = if has_file { node.command(&arguments) } else { lifecycle::bare_command(&node, &arguments) };
        let output = command.output().expect("run the command");
        assert!(String::from_utf8_lossy(&output.stdout).contains("gave up 2 pending"), "{output:?}");
        assert_eq!(count_by_status(&node, "published"), 2);
    }
}

#[test]
fn new_webhook_gets_the_old_pending_events_but_not_the_history_after_them() {
    let site = Site::new();
    let (mut node, easy, _picky) = start_with_failure(&site);
    // More than one registration queues.
    insert_many(&node, "later", 1_200, "+1 day");
    site.application(&node).commit(&events(&["b2", "c1"])).expect("commit");
    await_published(&node, 4, TIMEOUT);

    let added = site.webhook(&mut node, "added");
    run_expecting(&node, "reload", 0);
    site.application(&node).commit(&events(&["b3"])).expect("commit");
    await_webhook(&node, "added", "only scheduled events", |w| w["scheduled"] == 1_200 && w["pending"] == 1_200);
    execute(&node, "UPDATE outbox_events SET available_at = created_at WHERE event_id = 'later1'");
    added.wait_for_accepted(3, TIMEOUT).expect("the rescheduled event");
    easy.wait_for_accepted(8, TIMEOUT).expect("the other webhook continues");
    let mut received = added.accepted_ids();
    received.sort();
    assert_eq!(received, ["a3", "b3", "later1"]);
}

#[test]
fn discard_skips_an_event_that_has_failed_at_the_stream_until_the_webhook_has_it() {
    let world = World::new();
    let mut node = world.node("shop");
    let crm = add_tls_webhook(&mut node, "crm", &Authority::new());
    node.start().expect("start");
    run(&node, "pause --webhook crm");
    node.stop(TIMEOUT).expect("stop");
    for id in ["a", "b"] {
        emit_event(&node, id, id, "order.placed", "{}");
    }
    execute(&node, "UPDATE outbox_events SET status = 'failed', last_error = 'too large'");
    for command in ["events discard a --dry-run", "events discard a", "events discard --all --reason test"] {
        assert_contains(&run_expecting(&node, command, 1), &["still pending at crm", "--even-if-undelivered"]);
    }
    run(&node, "events discard b --even-if-undelivered");

    run(&node, "resume --webhook crm");
    node.start().expect("start");
    await_drained(&node, "crm");
    assert_eq!(crm.accepted_ids(), ["a"]);
    run(&node, "events discard a");
    assert_eq!(query_i64(&node, "SELECT count(*) FROM outbox_events"), 0);
}

#[test]
fn reload_says_what_a_removed_or_replaced_webhook_leaves_behind() {
    let site = Site::new();
    let (mut node, _easy, _picky) = start_with_failure(&site);
    node.remove_webhook("picky");
    let _with_other_url = site.webhook(&mut node, "fussy");
    let output = run_expecting(&node, "reload", 0);
    for part in ["1 pending and 1 failed events", "the added webhook is a new one", "`outboxd webhook remove picky`"] {
        assert!(output.contains(part) && node.log().contains(part), "{part}: {output}{}", node.log());
    }
    node.remove_webhook("easy").write_config().expect("write config");
    let output = run_expecting(&node, "reload", 0);
    assert!(output.contains("`outboxd webhook remove easy`") && !output.contains("backlog"), "{output}");
    assert!(!run_expecting(&node, "reload", 0).contains("warning"));
}
