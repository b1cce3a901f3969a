//! Retention, backups and schema repair beside a daemon that delivers to webhooks.

use outboxd_lab::application;

use super::*;

fn await_count(node: &Node, rows: &str, expected: i64) {
    await_i64(node, &format!("SELECT count(*) FROM {rows}"), expected..=expected, TIMEOUT);
}

fn assert_no_findings(node: &Node) {
    let findings: Vec<serde_json::Value> = serde_json::from_str(&run(node, "db check --json")).expect("JSON");
    assert!(findings.iter().any(|finding| finding["check"] == "webhook queues"), "{findings:?}");
    assert!(findings.iter().all(|finding| finding["level"] == "ok"), "{findings:?}");
}

/// Writes an event of the aggregate `order` 1, which gets its version from the counter.
fn emit(node: &Node, id: &str) {
    emit_event(node, id, "1", "order.changed", "{}");
}

#[test]
fn daemon_prunes_only_delivered_events_without_a_stream() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    receiver.respond(|request| if request.event_id() == "poison" { Response::status(422) } else { Response::ok() });
    node.set("retention.published", "1s").set_webhook("billing", "retry_schedule", Vec::<String>::new());
    let poison = NewEvent::asset("poison", "a", 1, "x");
    let blocked = NewEvent::asset("blocked", "a", 2, "x");
    let mut application = site.application(&node);
    application.commit(&[poison, blocked]).expect("committed");
    application.commit(&EventGenerator::new("other", 3).take(9)).expect("committed");
    node.start().expect("daemon starts");
    await_count(&node, "outbox_events WHERE status <> 'pending'", 10);

    // The first round of a daemon starts within seconds, and the next one only after a minute.
    node.stop(TIMEOUT).expect("stopped");
    execute(&node, "UPDATE outbox_events SET published_at = '2020-01-01 00:00:00' WHERE status = 'published'");
    node.start().expect("daemon starts");
    await_count(&node, "outbox_events", 2);
    receiver.always(Response::ok());
    run(&node, "events retry poison");
    assert_received(&receiver, &site.expected);
}

#[test]
fn prune_keeps_published_events_for_an_endpoint_that_is_down() {
    let world = World::new();
    let mut node = world.node("shop");
    let mut receiver = add_tls_webhook(&mut node, "billing", &Authority::new());
    receiver.stop();
    node.start().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("a", 3).take(9)).expect("committed");
    await_count(&node, "outbox_events WHERE status = 'published'", 9);
    node.stop(TIMEOUT).expect("stopped");

    execute(&node, "UPDATE outbox_events SET published_at = '2020-01-01 00:00:00'");
    run(&node, "db prune");
    await_count(&node, "outbox_events", 9);
    assert!(run(&node, "db uninstall").contains("9 events not delivered to the webhook billing"));
    assert_ne!(node.cli(&["db", "uninstall", "--yes"]).expect("command runs").code, Some(0));

    receiver.restart().expect("receiver restarts");
    node.start().expect("daemon starts");
    assert_received(&receiver, &world.expected);
    await_webhook(&node, "billing", "the deliveries to be recorded", |webhook| webhook["pending"] == 0);
    run(&node, "db prune");
    await_count(&node, "outbox_events", 0);
}

#[test]
fn check_passes_beside_a_busy_daemon_and_after_it_is_killed() {
    let site = Site::new();
    let mut node = site.node("shop");
    let receivers = ["billing", "search"].map(|name| site.webhook(&mut node, name));
    // Every fifth event is rejected once, so that queues form and dissolve.
    let mut seen = std::collections::HashSet::new();
    receivers[0].respond(move |request| {
        let is_rejected = seen.insert(request.event_id().to_owned()) && seen.len() % 5 == 0;
        if is_rejected { Response::status(422) } else { Response::ok() }
    });
    node.set_webhook("billing", "retry_schedule", vec!["20ms"]);
    let mut application = site.application(&node);
    let mut events = EventGenerator::new("a", 10);
    for round in 0..3 {
        node.start().expect("daemon starts");
        application.commit(&events.take(100)).expect("committed");
        receivers[0].wait_for_accepted(100 * round + 10, TIMEOUT).expect("deliveries");
        assert_no_findings(&node);
        application.commit(&events.take(1)).expect("committed");
        node.kill().expect("killed");
        assert_no_findings(&node);
    }
    node.start().expect("daemon starts");
    for receiver in &receivers {
        assert_received(receiver, &site.expected);
    }
    assert_no_findings(&node);
}

/// Delivers `first`, takes a backup in which `owed` is undelivered, and then delivers `owed` and `later`.
fn back_up_and_continue(node: &mut Node, receiver: &Receiver) {
    node.start().expect("daemon starts");
    emit(node, "first");
    await_count(node, "outbox_events WHERE status = 'published'", 1);
    run(node, "pause --webhook billing");
    emit(node, "owed");
    run(node, "db backup copy.db");
    run(node, "resume --webhook billing");
    emit(node, "later");
    await_count(node, "outbox_events WHERE status = 'published'", 3);
    assert_eq!(receiver.accepted_ids(), ["first", "owed", "later"]);
}

#[test]
fn restore_sends_again_what_it_announces_and_versions_continue() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    back_up_and_continue(&mut node, &receiver);
    node.stop(TIMEOUT).expect("stopped");

    let output = run(&node, "db restore copy.db");
    assert!(
        output.contains("webhook billing: up to 1 event that is") && output.contains("higher versions"),
        "{output}"
    );
    assert!(!output.contains("stream"), "{output}");
    emit(&node, "new");
    node.start().expect("daemon starts");
    let requests = receiver.wait_for_accepted(4, TIMEOUT).map(|_| receiver.accepted()).expect("deliveries");
    let version = |request: &Request| format!("{} {}", request.event_id(), request.json()["aggregate_version"]);
    assert_eq!(requests.iter().map(version).collect::<Vec<_>>(), ["first 1", "owed 2", "later 3", "owed 2", "new 4"]);
    assert_eq!(requests[1].header("webhook-id"), requests[3].header("webhook-id"));
    assert_no_findings(&node);
}

#[test]
fn restore_in_place_under_a_running_daemon_skips_no_event() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "billing");
    back_up_and_continue(&mut node, &receiver);

    // This is what `.restore` in the sqlite3 shell does.
    let source = application::open(&node.dir().join("copy.db")).expect("open the backup");
    let mut live = application::open(&node.database()).expect("open");
    let backup = rusqlite::backup::Backup::new(&source, &mut live).expect("a backup");
    backup.run_to_completion(1_000, std::time::Duration::ZERO, None).expect("restored");
    drop(backup);
    // This event has the `seq` that `later` had, which the running daemon has passed.
    emit(&node, "new");
    await_webhook(&node, "billing", "the backup's pause", |w| w["state"] == "paused" && w["pending"] == 2);
    run(&node, "resume --webhook billing");
    await_count(&node, "outbox_events WHERE status = 'published'", 3);
    assert_eq!(receiver.accepted_ids(), ["first", "owed", "later", "owed", "new"]);
    assert_no_findings(&node);
}

#[test]
fn dropped_index_and_tables_are_restored_and_no_pending_event_is_lost() {
    let site = Site::new();
    let mut node = site.node("shop");
    execute(&node, "CREATE TABLE _prisma_migrations (id)");
    let mut receiver = site.webhook(&mut node, "billing");
    receiver.stop();
    node.start().expect("daemon starts");
    await_log(&node, "update the list for Prisma", TIMEOUT);
    site.application(&node).commit(&EventGenerator::new("a", 3).take(9)).expect("committed");

    execute(&node, "DROP INDEX outboxd_webhook_queue");
    await_count(&node, "sqlite_master WHERE name = 'outboxd_webhook_queue'", 1);
    execute(&node, "BEGIN IMMEDIATE; DROP TABLE outboxd_webhooks; DROP TABLE outboxd_webhook_deliveries; COMMIT");
    await_log(&node, "outboxd's tables were dropped", TIMEOUT);
    let status = node.status().expect("status");
    assert!(status["troubles"].to_string().contains("outboxd_webhook_deliveries were dropped"), "{status}");
    let output = run(&node, "db init");
    assert!(output.contains("the table outboxd_webhooks was recreated"), "{output}");
    receiver.restart().expect("receiver restarts");
    assert_received(&receiver, &site.expected);
    assert_no_findings(&node);
}
