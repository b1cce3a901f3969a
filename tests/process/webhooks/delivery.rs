//! What reaches a healthy endpoint, and in which order, through crashes, takeovers and migrations.

use std::time::Duration;

use outboxd_lab::application::{self, now_ns};
use outboxd_lab::producer::Producer;
use rustix::process::Signal;
use serde_json::json;

use super::*;
use crate::support::{assert_delivered, await_published, count_by_status, freeze_outside_transaction};

/// A delay that outlasts a test. The receiver counts such a request as accepted, but the daemon never learns of that.
const FOREVER: Duration = s(3_600);

fn await_role(node: &Node, role: &str) {
    await_status(node, role, TIMEOUT, |status| status["relay"]["role"] == role);
}

fn reload(node: &Node) {
    node.write_config().expect("write config");
    run(node, "reload");
}

/// Commits one event through `outboxd_emit`.
fn emit(node: &Node, order: &str, event_type: &str, data: serde_json::Value) {
    const SQL: &str =
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('order', ?1, ?2, ?3)";
    let database = application::open(&node.database()).expect("open database");
    database.execute(SQL, (order, event_type, data.to_string())).expect("emit");
}

#[test]
fn events_arrive_signed_once_and_in_order_over_reused_connections() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    node.set_webhook("billing", "concurrency", 4);
    receiver.always(Response::ok().after(Duration::from_millis(5)));
    let mut application = site.application(&node);
    let mut events = EventGenerator::new("a", 20);
    application.commit(&events.take(100)).expect("commit");
    application.roll_back(&EventGenerator::new("undone", 1).take(3)).expect("roll back");
    node.start().expect("start");
    application.commit(&events.take(100)).expect("commit");

    assert_eq!(assert_received(&receiver, &site.expected).repeated, [""; 0]);
    assert!((2..=4).contains(&receiver.peak_concurrency()), "{} requests at once", receiver.peak_concurrency());
    assert!(receiver.connections() < 50, "{} connections for 200 requests", receiver.connections());
    let request = &receiver.requests()[0];
    assert_eq!((request.method.as_str(), request.target.as_str()), ("POST", "/events"));
    assert_eq!(request.header("content-type"), "application/json");
    assert_eq!(request.header("ce-type"), "asset.created");
    assert!(!is_signed(request, NEXT_SECRET));

    await_published(&node, 200, TIMEOUT);
    const ONCE: &str = "SELECT count(*) FROM outbox_events WHERE attempt_count = 1 AND published_at IS NOT NULL";
    assert_eq!(query_i64(&node, ONCE), 200);
    await_webhook(&node, "billing", "no backlog", |w| w["state"] == "active" && w["pending"] == 0 && w["failed"] == 0);
}

#[test]
fn kill_repeats_at_most_the_last_event_of_an_aggregate() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    let mut application = site.application(&node);
    let mut events = EventGenerator::new("a", 12);
    for round in 1..=4 {
        // The daemon is killed at full speed, while one response is certainly outstanding.
        let before = receiver.requests().len();
        let mut seen = 0;
        receiver.respond(move |_| {
            seen += 1;
            Response::ok().after(if seen == 20 * round { FOREVER } else { Duration::ZERO })
        });
        application.commit(&events.take(240)).expect("commit");
        node.spawn().expect("spawn");
        receiver.wait_for_requests(before + 20 * round, TIMEOUT).expect("requests");
        node.kill().expect("kill");
    }
    receiver.always(Response::ok());
    node.start().expect("start");
    await_published(&node, 960, TIMEOUT);

    let report = assert_received(&receiver, &site.expected);
    assert!((4..=4 * 12).contains(&report.repeated.len()), "{:?}", report.repeated);
    let requests = receiver.requests();
    for id in &report.repeated {
        let copies: Vec<_> = requests.iter().filter(|r| r.event_id() == id).map(|r| r.header("webhook-id")).collect();
        assert!(copies.iter().all(|webhook_id| *webhook_id == copies[0]), "{copies:?}");
    }
}

#[test]
fn shutdown_waits_for_responses_so_that_nothing_is_repeated() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    receiver.always(Response::ok().after(Duration::from_millis(300)));
    site.application(&node).commit(&EventGenerator::new("a", 8).take(160)).expect("commit");
    node.spawn().expect("spawn");
    receiver.wait_for_requests(8, TIMEOUT).expect("requests");
    assert!(node.stop(TIMEOUT).expect("stop").success(), "{}", node.log());
    assert_eq!(count_by_status(&node, "published"), receiver.requests().len() as i64);

    receiver.always(Response::ok());
    node.start().expect("start");
    assert_eq!(assert_received(&receiver, &site.expected).repeated, [""; 0]);
}

#[test]
fn two_webhooks_and_a_stream_do_not_wait_for_each_other() {
    let mut world = World::new();
    let ca = Authority::new();
    let mut node = world.node("shop");
    let billing = add_tls_webhook(&mut node, "billing", &ca);
    let mut search = add_tls_webhook(&mut node, "search", &ca);
    search.stop();
    node.start().expect("start");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("a", 5);
    application.commit(&events.take(50)).expect("commit");
    assert_received(&billing, &world.expected);
    await_published(&node, 50, TIMEOUT);
    await_webhook(&node, "search", "its own backlog", |w| w["state"] == "outage" && w["pending"] == 50);

    world.nats.kill().expect("kill nats-server");
    search.restart().expect("restart");
    application.commit(&events.take(50)).expect("commit");
    assert_received(&billing, &world.expected);
    assert_received(&search, &world.expected);
    assert_eq!(count_by_status(&node, "pending"), 50, "the status column describes the stream");

    world.nats.restart().expect("restart nats-server");
    await_published(&node, 100, TIMEOUT);
    assert_delivered(&world);
    assert_eq!([billing.requests().len(), search.requests().len()], [100, 100]);
}

#[test]
fn secret_is_rotated_without_a_request_that_the_endpoint_cannot_verify() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    node.start().expect("start");
    let mut application = site.application(&node);
    let mut events = EventGenerator::new("a", 1);
    let mut next_request = || {
        application.commit(&events.take(1)).expect("commit");
        let request = receiver.wait_for_accepted(site.expected.count(), TIMEOUT).expect("accepted").pop();
        [SECRET, NEXT_SECRET].map(|secret| is_signed(request.as_ref().expect("a request"), secret))
    };
    assert_eq!(next_request(), [true, false]);

    // As saved by an editor on Windows.
    write_file(&node, "billing.secret", &format!("\u{feff}{NEXT_SECRET} \r\n{SECRET}\r\n\r\n"));
    reload(&node);
    assert_eq!(next_request(), [true, true]);

    // The daemon also notices a changed file by itself.
    write_file(&node, "billing.secret", NEXT_SECRET);
    eventually("the old secret to be dropped", TIMEOUT, || {
        let [old, new] = next_request();
        assert!(new);
        if old { Err("signed with both") } else { Ok(()) }
    });
    assert!(receiver.check(&site.expected).passed());
}

#[test]
fn event_types_filter_and_body_decide_what_is_sent() {
    let (site, mut node, chat) = Site::with_webhook("shop", "chat");
    let audit = site.webhook(&mut node, "audit");
    node.set_webhook("chat", "event_types", vec!["order.*"]);
    node.set_webhook("chat", "filter", "json_extract(:data, '$.total') > 100");
    node.set_webhook("chat", "body", "json_object('text', 'Order ' || :aggregate_id || ' paid')");
    node.set_webhook("audit", "event_types", vec!["*.issued"]);
    node.start().expect("start");
    emit(&node, "1", "order.paid", json!({"total": 100}));
    emit(&node, "1", "order.paid", json!({}));
    emit(&node, "1", "refund.issued", json!({"total": 500}));
    emit(&node, "1", "order.paid", json!({"total": 101}));
    emit(&node, "it's \"2\"", "order.paid", json!({"total": 250}));
    emit(&node, "3", "cart.emptied", json!({"total": 999}));
    await_published(&node, 6, TIMEOUT);

    let mut bodies: Vec<_> = chat.requests().iter().map(Request::json).collect();
    bodies.sort_by_key(|body| body.to_string());
    assert_eq!(bodies, [json!({"text": "Order 1 paid"}), json!({"text": "Order it's \"2\" paid"})]);
    assert!(chat.requests().iter().all(|r| is_signed(r, SECRET) && r.header("content-type") == "application/json"));
    let types: Vec<_> = audit.requests().iter().map(|request| request.json()["event_type"].clone()).collect();
    assert_eq!(types, ["refund.issued"]);
}

#[test]
fn scheduled_event_is_not_sent_early_even_after_a_kill() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    node.start().expect("start");
    let mut application = site.application(&node);
    let due_ms = (now_ns() / 1_000_000) as i64 + 3_000;
    let next_year = (NewEvent::asset("next-year", "lease", 1, "x"), due_ms + 365 * 86_400_000);
    application.schedule(&[(NewEvent::asset("soon", "reminder", 1, "x"), due_ms), next_year]).expect("schedule");
    site.expected.remove("next-year");
    application.commit(&[NewEvent::asset("now", "other", 1, "x")]).expect("commit");
    receiver.wait_for_accepted(1, TIMEOUT).expect("accepted");
    node.kill().expect("kill");
    node.start().expect("start");

    assert_received(&receiver, &site.expected);
    let early: Vec<_> =
        receiver.requests().into_iter().filter(|r| r.received_ns < i128::from(due_ms) * 1_000_000).collect();
    assert!(early.iter().all(|request| request.event_id() == "now"), "{early:?}");
    await_webhook(&node, "billing", "one scheduled event", |w| w["pending"] == 1 && w["scheduled"] == 1);
}

#[test]
fn rate_limit_is_enforced_until_a_reload_removes_it() {
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    let limit = |events: i64| toml::Table::from_iter([("events".to_owned(), events.into())]);
    node.set_webhook("billing", "max_rate", limit(20));
    node.start().expect("start");
    let mut application = site.application(&node);
    let mut events = EventGenerator::new("a", 40);
    let start_ns = now_ns();
    application.commit(&events.take(40)).expect("commit");
    let last = receiver.wait_for_accepted(40, TIMEOUT).expect("accepted").pop().expect("a request");
    // The limit allows a burst of two events, to compensate for late timers.
    let elapsed = (last.received_ns - start_ns) as f64 / 1e9;
    assert!(elapsed >= 1.8, "40 events at 20 per second took {elapsed:.2} s");

    // With a limit of 1, these would take longer than the timeout.
    node.set_webhook("billing", "max_rate", limit(1));
    reload(&node);
    application.commit(&events.take(120)).expect("commit");
    node.set_webhook("billing", "max_rate", limit(0));
    reload(&node);
    assert_eq!(assert_received(&receiver, &site.expected).repeated, [""; 0]);
}

#[test]
fn standby_takes_over_from_a_killed_leader() {
    let site = Site::new();
    let mut leader = site.node("shop");
    let receiver = site.webhook(&mut leader, "billing");
    // The lease outlasts the test, so only the lock file can reveal that the leader is dead.
    leader.set("relay.lease", "10m");
    let mut standby = site.standby(&leader);
    leader.start().expect("start");
    await_role(&leader, "active");
    standby.start().expect("start");
    await_webhook(&standby, "billing", "standby", |w| w["state"] == "standby");

    let producer =
        Producer::start(site.application(&leader), EventGenerator::new("a", 10), 1, Duration::from_millis(20));
    receiver.wait_for_accepted(30, TIMEOUT).expect("accepted");
    assert_eq!(receiver.check(&site.expected).repeated, [""; 0], "both daemons send");
    leader.kill().expect("kill");
    receiver.wait_for_accepted(producer.committed() + 30, TIMEOUT).expect("the standby delivers");
    let committed = producer.stop().expect("every commit succeeds");
    await_published(&leader, committed, TIMEOUT);
    assert!(assert_received(&receiver, &site.expected).repeated.len() <= 10);
}

#[test]
fn frozen_leader_is_replaced_and_sends_nothing_when_it_resumes() {
    let site = Site::new();
    let mut leader = site.node("shop");
    let receiver = site.webhook(&mut leader, "billing");
    leader.set_webhook("billing", "concurrency", 2);
    let mut standby = site.standby(&leader);
    leader.start().expect("start");
    await_role(&leader, "active");
    standby.start().expect("start");

    // The leader is frozen with a backlog in memory, and finds two responses when it resumes.
    receiver.always(Response::ok().after(s(2)));
    let mut application = site.application(&leader);
    let mut events = EventGenerator::new("a", 10);
    application.commit(&events.take(50)).expect("commit");
    receiver.wait_for_requests(2, TIMEOUT).expect("requests");
    let database = leader.database();
    freeze_outside_transaction(&mut leader, &database);
    receiver.always(Response::ok());
    await_published(&leader, 50, TIMEOUT);

    let before = receiver.requests().len();
    leader.signal(Signal::CONT).expect("resume");
    await_role(&leader, "standby");
    application.commit(&events.take(10)).expect("commit");
    await_published(&leader, 60, TIMEOUT);
    assert_received(&receiver, &site.expected);
    assert_eq!(receiver.requests().len(), before + 10);
}

#[test]
fn schema_migrations_under_load_lose_nothing_and_keep_the_order() {
    const ONLINE: [&str; 3] =
        ["ALTER TABLE assets ADD COLUMN site TEXT", "CREATE INDEX assets_site ON assets (site)", "VACUUM"];
    // A Prisma-style migration, which needs the daemon to close the database.
    const EXCLUSIVE: &str =
        "PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; CREATE TABLE copy AS SELECT * FROM assets;
        DROP TABLE assets; ALTER TABLE copy RENAME TO assets; COMMIT";
    let (site, mut node, receiver) = Site::with_webhook("shop", "billing");
    receiver.always(Response::ok().after(Duration::from_millis(20)));
    node.start().expect("start");
    let application = site.application(&node).with_assets();
    let producer = Producer::start(application, EventGenerator::new("a", 10), 1, Duration::from_millis(20));
    for statement in ONLINE {
        receiver.wait_for_requests(receiver.requests().len() + 15, TIMEOUT).expect("requests");
        execute(&node, statement);
    }
    await_published(&node, producer.stop().expect("every commit succeeds"), TIMEOUT);
    // A schema change starts a new epoch, which abandons the requests in flight as a crash does.
    let repeated = assert_received(&receiver, &site.expected).repeated;
    assert!(repeated.len() <= ONLINE.len() * 10, "{repeated:?}");

    receiver.always(Response::ok().after(Duration::from_millis(300)));
    site.application(&node).commit(&EventGenerator::new("b", 4).take(100)).expect("commit");
    let script = "import sqlite3, sys; sqlite3.connect('app.db').executescript(sys.argv[1])";
    run_args(&node, &["maintenance", "--", "python3", "-c", script, EXCLUSIVE]);
    receiver.always(Response::ok());
    site.application(&node).commit(&EventGenerator::new("c", 2).take(10)).expect("commit");
    await_published(&node, site.expected.count(), TIMEOUT);
    assert_eq!(assert_received(&receiver, &site.expected).repeated, repeated, "maintenance drains first");
}
