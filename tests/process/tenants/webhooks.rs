//! Tenants that share a webhook: its limits and outages concern all of them, and one tenant's failures only that one.

use std::collections::BTreeSet;
use std::time::Duration;

use outboxd_lab::application::EventGenerator;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Request, Response};
use outboxd_lab::tenants::{FLAT, Tenants};

use crate::support::webhooks::{Site, TIMEOUT, assert_received, await_webhook};
use crate::support::{await_outbox, await_status, eventually, run, run_args};

const WEBHOOK: &str = "billing";

struct Scenario {
    node: Node,
    receiver: Receiver,
    tenants: Tenants,
    site: Site,
}

impl Scenario {
    fn new() -> Self {
        let (site, mut node, receiver) = Site::with_webhook("saas", WEBHOOK);
        node.set("tenants.max_active", 8);
        let tenants = Tenants::configure(&mut node, FLAT).expect("configure");
        Self { node, receiver, tenants, site }
    }

    /// Creates a tenant with events of different aggregates.
    fn add(&self, name: &str, events: usize) {
        self.tenants.create(name).expect("create");
        let mut application = self.tenants.application(name, &self.site.expected).expect("open");
        application.commit(&EventGenerator::new(name, events).take(events)).expect("commit");
    }

    fn start_with(&mut self, tenants: usize, events: usize) {
        (0..tenants).for_each(|n| self.add(&format!("t{n}"), events));
        self.node.start().expect("daemon starts");
    }

    fn requests_of(&self, tenant: &str) -> Vec<Request> {
        self.receiver.requests().into_iter().filter(|request| request.header("outboxd-tenant") == tenant).collect()
    }

    fn await_requests_of(&self, tenant: &str, count: usize) -> Vec<Request> {
        eventually(&format!("{count} requests of {tenant}"), TIMEOUT, || match self.requests_of(tenant) {
            requests if requests.len() >= count => Ok(requests),
            requests => Err(format!("{} requests; {}", requests.len(), self.node.log())),
        })
    }

    fn assert_received(&self) {
        assert_received(&self.receiver, &self.site.expected);
    }
}

fn seconds_between(first: &Request, last: &Request) -> f64 {
    (last.received_ns - first.received_ns) as f64 / 1e9
}

#[test]
fn requests_name_their_tenant_and_share_the_concurrency() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "concurrency", 3);
    scenario.receiver.always(Response::ok().after(Duration::from_millis(20)));
    scenario.start_with(12, 5);
    scenario.assert_received();
    assert!(scenario.receiver.peak_concurrency() <= 3, "{}", scenario.receiver.peak_concurrency());
    let requests = scenario.receiver.requests();
    assert!(requests.iter().all(|r| r.event_id().starts_with(&format!("{}-", r.header("outboxd-tenant")))));
    assert_eq!(requests.iter().map(|request| request.header("ce-source")).collect::<BTreeSet<_>>().len(), 12);
}

#[test]
fn expressions_and_the_request_log_know_the_tenant() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "filter", ":tenant <> 't0'").set_webhook(WEBHOOK, "batch", 10);
    scenario.node.set_webhook(WEBHOOK, "path", "json_array(:tenant)");
    scenario.start_with(3, 2);
    let node = &scenario.node;
    let log = |options: &[&str]| node.cli(&[&["webhook", "log", WEBHOOK], options].concat()).expect("runs").stdout;
    eventually("both requests", TIMEOUT, || Some(log(&[])).filter(|text| text.lines().count() == 3).ok_or("fewer"));
    await_webhook(node, WEBHOOK, "an empty backlog", |webhook| webhook["pending"] == 0);
    let requests = scenario.receiver.requests();
    let seen = BTreeSet::from_iter(requests.iter().map(|it| (it.header("outboxd-tenant"), it.target.as_str())));
    assert_eq!(seen, BTreeSet::from([("t1", "/events/t1"), ("t2", "/events/t2")]));
    let text = log(&["--tenant", "t2"]);
    assert!(text.contains("t2-evt-000000000 +1") && !text.contains("t1"), "{text}");

    let preview = ["webhook", "test", WEBHOOK, "--dry-run", "--event", "t1-evt-000000000"];
    assert!(node.cli(&preview).expect("runs").stderr.contains("--tenant"));
    assert!(node.cli(&preview[..4]).expect("runs").stderr.contains("--tenant NAME"), "the sample has no tenant");
    let text = node.cli(&[&preview[..], &["--tenant", "t1"]].concat()).expect("runs").stdout;
    assert!(text.contains("/***/t1\n"), "{text}");
}

#[test]
fn rate_holds_for_all_tenants_and_waiting_is_no_failure() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "max_rate", 20);
    scenario.start_with(12, 5);
    scenario.assert_received();
    let requests = scenario.receiver.requests();
    let elapsed = seconds_between(&requests[0], &requests[59]);
    assert!(requests.len() == 60 && elapsed >= 2.0, "{} requests at 20 per second in {elapsed:.2} s", requests.len());
    assert!(!scenario.node.log().contains("the webhook is unavailable"), "{}", scenario.node.log());
}

#[test]
fn endpoint_that_is_down_is_probed_and_costs_no_attempts() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "concurrency", 2).set_webhook(WEBHOOK, "retry_schedule", Vec::<&str>::new());
    scenario.receiver.always(Response::status(500).body("quoted payload"));
    scenario.start_with(30, 2);
    await_webhook(&scenario.node, WEBHOOK, "an outage", |webhook| webhook["state"] == "outage");
    let before = scenario.receiver.requests().len();
    let requests = scenario.receiver.wait_for_requests(before + 24, TIMEOUT).expect("probes");
    // The outage can be reported while the delays of both kinds of probe still double from 4 ms. One second then has
    // room for 10 probes of untried events, 8 retries, and 2 requests that were in flight.
    let elapsed = seconds_between(&requests[before], &requests[before + 23]);
    assert!(elapsed >= 1.0, "24 requests in {elapsed:.2} s");
    scenario.receiver.always(Response::ok());
    run(&scenario.node, "reload");
    scenario.assert_received();
    await_webhook(&scenario.node, WEBHOOK, "recovery", |webhook| webhook["state"] == "active");
    let log = scenario.node.log();
    assert!(log.contains("unavailable for all tenants") && !log.contains("quoted payload"), "{log}");
}

#[test]
fn events_wait_for_an_unreachable_endpoint() {
    let mut scenario = Scenario::new();
    scenario.receiver.stop();
    scenario.start_with(20, 1);
    await_webhook(&scenario.node, WEBHOOK, "an outage", |webhook| webhook["state"] == "outage");
    await_status(&scenario.node, "all files to be closed", TIMEOUT, |status| status["tenants"]["active"] == 0);
    scenario.receiver.restart().expect("receiver restarts");
    scenario.assert_received();
}

#[test]
fn retry_after_holds_for_all_tenants() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "concurrency", 1);
    let mut throttle = Some(Response::status(429).header("Retry-After", "2"));
    scenario.receiver.respond(move |_| throttle.take().unwrap_or_else(Response::ok));
    scenario.start_with(5, 1);
    scenario.assert_received();
    let requests = scenario.receiver.requests();
    assert!(seconds_between(&requests[0], &requests[1]) >= 1.99, "{requests:?}");
}

#[test]
fn tenants_that_fail_or_hang_do_not_stop_the_others() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "timeout", "10m");
    scenario.receiver.respond(|request| match request.header("outboxd-tenant") {
        "hanging" => Response::never(),
        name => name.parse().map_or_else(|_| Response::ok(), Response::status),
    });
    scenario.node.start().expect("daemon starts");
    for name in ["429", "500", "503", "hanging"] {
        scenario.add(name, 20);
        scenario.await_requests_of(name, 1);
        if name == "503" {
            scenario.add("first", 10);
            scenario.await_requests_of("first", 10);
        }
    }
    scenario.add("second", 10);
    scenario.await_requests_of("second", 10);
}

#[test]
fn backoff_and_attempts_of_an_event_outlast_the_closing_of_its_file() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "retry_schedule", Vec::<&str>::new());
    scenario
        .receiver
        .respond(|request| Response::status(if request.event_id().starts_with("acme") { 500 } else { 204 }));
    scenario.add("acme", 1);
    scenario.node.start().expect("daemon starts");
    let requests = scenario.await_requests_of("acme", 5);
    // The delays are 200, 400, 800 and 1,600 ms, less up to a quarter.
    assert!(seconds_between(&requests[0], &requests[4]) >= 2.2, "{requests:?}");

    let mut application = scenario.tenants.application("acme", &scenario.site.expected).expect("open");
    application.commit(&EventGenerator::new("good", 1).take(1)).expect("commit");
    drop(application);
    await_outbox(&scenario.tenants.path("acme"), "failed", 1..=1, TIMEOUT);
}

#[test]
fn many_refused_tenants_do_not_stop_the_others() {
    let mut scenario = Scenario::new();
    let is_refused = |request: &Request| request.header("outboxd-tenant").starts_with('t');
    scenario.receiver.respond(move |request| Response::status(if is_refused(request) { 403 } else { 204 }));
    scenario.start_with(30, 1);
    scenario.receiver.wait_for_requests(10, TIMEOUT).expect("requests");
    for name in ["first", "second"] {
        scenario.add(name, 10);
        scenario.await_requests_of(name, 10);
    }
    (0..30).for_each(|n| drop(scenario.await_requests_of(&format!("t{n}"), 1)));
}

#[test]
fn resume_ends_retry_after_for_all_tenants() {
    let mut scenario = Scenario::new();
    scenario.receiver.always(Response::status(429).header("Retry-After", "1800"));
    scenario.start_with(1, 1);
    await_webhook(&scenario.node, WEBHOOK, "the delay", |webhook| webhook["retry_after"].is_string());
    scenario.receiver.always(Response::ok());
    scenario.add("later", 1);
    run_args(&scenario.node, &["resume", "--webhook", WEBHOOK]);
    scenario.assert_received();
}

#[test]
fn resume_accepts_a_tenant_that_does_not_know_the_webhook_yet() {
    let scenario = Scenario::new();
    scenario.add("new", 1);
    scenario.node.write_config().expect("written");
    let resume = |name| scenario.node.cli(&["resume", "--webhook", name]).expect("command runs").ok();
    assert!(resume(WEBHOOK).expect("accepted").contains("was not paused"));
    assert!(resume("misspelled").is_err());
}

#[test]
fn refused_tenant_is_closed_between_retries_and_its_outage_ends_with_a_discard() {
    let mut scenario = Scenario::new();
    scenario.receiver.always(Response::status(403));
    scenario.start_with(1, 1);
    let event = scenario.await_requests_of("t0", 5)[0].event_id().to_owned();
    await_webhook(&scenario.node, WEBHOOK, "an outage", |webhook| webhook["state"] == "outage");
    await_status(&scenario.node, "the file to be closed", TIMEOUT, |status| status["tenants"]["active"] == 0);
    let discard = ["events", "discard", "--tenant", "t0", "--webhook", WEBHOOK, "--reason", "refused", &event];
    run_args(&scenario.node, &discard);
    await_webhook(&scenario.node, WEBHOOK, "the end of the outage", |webhook| webhook["state"] == "active");
}

#[test]
fn tenants_that_wait_for_a_turn_among_throttled_ones_keep_their_place() {
    let mut scenario = Scenario::new();
    let is_refused = |request: &Request| request.header("outboxd-tenant").starts_with('t');
    scenario.receiver.respond(move |request| Response::status(if is_refused(request) { 429 } else { 204 }));
    let healthy = ["u0", "u1", "u2", "u3"];
    healthy.iter().for_each(|name| scenario.add(name, 5));
    scenario.start_with(40, 5);
    healthy.iter().for_each(|name| drop(scenario.await_requests_of(name, 5)));
}
