//! What `status` and the metrics report about webhooks.

use serde_json::{Value, json};

use super::*;

fn get(node: &Node, path: &str) -> String {
    node.http_with_key().and_then(|mut http| http.send("GET", path, &[], b"")).expect(path).body
}

/// Returns the values of the named fields.
fn fields(object: &Value, names: &[&str]) -> Value {
    names.iter().map(|name| object[name].clone()).collect()
}

/// Asserts that the only problem is about a webhook and has this text, and returns the command that ends its detail.
#[track_caller]
fn suggested_command(node: &Node, text: &str) -> String {
    let status = node.status().expect("status");
    let problems = crate::support::problems(&status);
    let [problem] = problems[..] else { panic!("{problems:?}") };
    assert_eq!(fields(problem, &["about", "text"]), json!(["webhook", text]));
    let (_, command) = problem["detail"].as_str().and_then(|text| text.rsplit_once("`outboxd ")).expect("a command");
    command.split('`').next().unwrap_or_default().to_owned()
}

#[test]
fn daemon_without_a_broker_reports_deliveries_and_nothing_about_nats() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    node.set("http.listen", "127.0.0.1:0").write_config().expect("write config");
    let webhook = node.webhook_status("billing").expect("listed before the first start");
    assert_eq!(fields(&webhook, &["state", "url"]), json!(["stopped", receiver.origin()]));

    node.start().expect("start");
    site.application(&node).commit(&EventGenerator::new("a", 3).take(9)).expect("commit");
    await_status(&node, "all events to be published", TIMEOUT, |status| status["outbox"]["published"] == 9);
    let webhook =
        await_webhook(&node, "billing", "the last response", |webhook| webhook["last_response"] == "HTTP 204");
    let expected = json!(["active", receiver.origin(), 0, 0, 0.0, ""]);
    let names = ["state", "url", "pending", "failed", "oldest_pending_age_seconds", "last_error"];
    assert_eq!(fields(&webhook, &names), expected);
    let expected = [
        "outboxd_nats_enabled 0\n",
        "outboxd_published_total 9\n",
        "outboxd_webhook_requests_total{webhook=\"billing\",result=\"delivered\"} 9\n",
        "outboxd_webhook_delivery_latency_seconds_count{webhook=\"billing\"} 9\n",
        "outboxd_webhook_state{webhook=\"billing\",state=\"active\"} 1\n",
    ];
    eventually("the metrics to count the deliveries", TIMEOUT, || {
        let metrics = get(&node, "/metrics");
        if expected.iter().all(|line| metrics.contains(line)) { Ok(()) } else { Err(metrics) }
    });

    let running = run(&node, "status");
    assert_contains(&running, &[&format!("webhook    billing: active, {}\n", receiver.origin()), ": HTTP 204\n"]);
    node.stop(TIMEOUT).expect("stop");
    for text in [running, run(&node, "status")] {
        assert!(!text.contains("NATS") && !text.contains("  nats ") && !text.contains("/events"), "{text}");
    }
    assert_eq!(fields(&node.status().expect("status")["nats"], &["enabled", "connected"]), json!([false, false]));
}

#[test]
fn each_problem_names_the_command_that_fixes_it() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    let _other = site.webhook(&mut node, "crm");
    node.set_webhook("billing", "retry_schedule", vec!["100ms"]);
    receiver.always(Response::status(503).body("deploying"));
    node.start().expect("start");
    site.application(&node).commit(&EventGenerator::new("a", 1).take(3)).expect("commit");

    let webhook = await_webhook(&node, "billing", "an outage", |webhook| webhook["state"] == "outage");
    assert_eq!(fields(&webhook, &["pending", "failed", "last_error"]), json!([3, 0, "HTTP 503: deploying"]));
    let age = webhook["oldest_pending_age_seconds"].as_f64().expect("a number");
    assert!(webhook["outage_since"].is_string() && age > 0.0 && age < 3_600.0, "{webhook}");
    assert_eq!(suggested_command(&node, "Webhook billing is unavailable"), "webhook test billing");
    // A restart would not help, so the daemon counts as alive.
    assert_eq!(run(&node, "status --check"), "running; waiting for webhook billing\n");

    receiver.always(Response::status(410));
    let webhook = await_webhook(&node, "billing", "a pause", |webhook| webhook["state"] == "paused");
    assert_eq!(fields(&webhook, &["pending", "paused_until"]), json!([3, "until resume"]));
    let resume = suggested_command(&node, "Webhook billing was paused by its endpoint");

    receiver.always(Response::status(422).body("bad \u{1b}[2J total"));
    run(&node, &resume);
    let is_blocked = |webhook: &Value| webhook["state"] == "active" && webhook["held_aggregates"] == 1;
    let webhook = await_webhook(&node, "billing", "a failed event", is_blocked);
    assert_eq!(fields(&webhook, &["pending", "failed", "oldest_pending_age_seconds"]), json!([2, 1, 0.0]));
    let text = run(&node, "status");
    assert_contains(&text, &["2 pending, oldest due 0ms; 1 failed; 1 aggregate blocked", "HTTP 422: bad"]);
    assert!(!text.contains('\u{1b}'), "{text:?}");
    let retry = suggested_command(&node, "1 event failed at webhook billing");

    receiver.always(Response::ok());
    run(&node, &retry);
    assert_eq!(node.webhook_status("billing").expect("status")["failed"], 0, "the counts are not cached");
    await_webhook(&node, "billing", "an empty backlog", |webhook| webhook["pending"] == 0);

    node.remove_webhook("billing").write_config().expect("write config");
    run(&node, "reload");
    await_webhook(&node, "billing", "the removal", |webhook| webhook["state"] == "removed");
    assert_eq!(suggested_command(&node, "Webhook billing is no longer configured"), "webhook remove billing");
}

#[test]
fn standby_and_stopped_daemon_report_the_stored_backlog() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "picky");
    receiver.always(Response::status(422).body("no"));
    node.set_webhook("picky", "retry_schedule", vec!["100ms"]);
    node.start().expect("start");
    site.application(&node).commit(&EventGenerator::new("a", 1).take(3)).expect("commit");
    await_webhook(&node, "picky", "a failed event", |webhook| webhook["held_aggregates"] == 1);
    let names = ["state", "pending", "failed", "last_error", "last_response"];

    let mut standby = site.standby(&node);
    standby.start().expect("start");
    let webhook = await_webhook(&standby, "picky", "the standby", |webhook| webhook["state"] != "stopped");
    assert_eq!(fields(&webhook, &names), json!(["standby", 2, 1, "HTTP 422: no", ""]));

    standby.stop(TIMEOUT).expect("stop");
    node.stop(TIMEOUT).expect("stop");
    site.application(&node).commit(&EventGenerator::new("b", 2).take(2)).expect("commit");
    let webhook = node.webhook_status("picky").expect("status");
    assert_eq!(fields(&webhook, &names), json!(["stopped", 4, 1, "HTTP 422: no", ""]));
}

#[test]
fn backlog_of_a_webhook_is_separate_from_that_of_the_stream() {
    let world = World::new();
    let mut node = world.node("shop");
    let mut receiver = add_tls_webhook(&mut node, "billing", &Authority::new());
    receiver.stop();
    node.start().expect("start");
    world.application(&node).commit(&EventGenerator::new("a", 3).take(9)).expect("commit");
    await_status(&node, "the stream to have all events", TIMEOUT, |status| status["outbox"]["published"] == 9);
    let webhook = await_webhook(&node, "billing", "an outage", |webhook| webhook["state"] == "outage");
    assert_eq!(webhook["pending"], 9);
    assert_contains(&run(&node, "status"), &["nats       connected", "outbox     0 pending", "billing: outage since"]);
}
