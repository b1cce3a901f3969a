//! Endpoints that are down or misbehave, and events that cannot be sent. Each case must be explained in the status,
//! lose nothing and reveal no secret.

use outboxd_lab::application;
use serde_json::Value;

use super::*;
use crate::support::{await_published, count_by_status, http_get};

const WEBHOOK: &str = "billing";

/// Parts of the URL, the headers file and the signing secret that must never be shown.
const PATH_TOKEN: &str = "T0kenInPath";
const QUERY_TOKEN: &str = "T0kenInQuery";
const HEADER_TOKEN: &str = "T0kenInHeader";

/// A daemon with one webhook that has secrets in every place, and on which two counted attempts fail an event.
struct Scenario {
    node: Node,
    receiver: Receiver,
    site: Site,
}

impl Scenario {
    fn new() -> Self {
        let (site, mut node, receiver) = Site::with_webhook("shop", WEBHOOK);
        let headers_file = write_file(&node, "headers", &format!("Authorization: Bearer {HEADER_TOKEN}\n"));
        node.set("log.level", "trace").set("http.listen", "127.0.0.1:0");
        node.set_webhook(WEBHOOK, "url", format!("{}/{PATH_TOKEN}?key={QUERY_TOKEN}", receiver.origin()));
        node.set_webhook(WEBHOOK, "headers_file", headers_file).set_webhook(WEBHOOK, "retry_schedule", vec!["50ms"]);
        Self { node, receiver, site }
    }

    fn commit(&self, events: &[NewEvent]) {
        self.site.application(&self.node).commit(events).expect("commit");
    }

    /// Commits six events of two aggregates and starts the daemon.
    fn start_with_backlog(&mut self) {
        self.commit(&EventGenerator::new("a", 2).take(6));
        self.node.start().expect("start");
    }

    fn await_webhook(&self, what: &str, predicate: impl Fn(&Value) -> bool) -> Value {
        await_webhook(&self.node, WEBHOOK, what, predicate)
    }

    /// Waits until the status, as JSON and as text, explains an outage with `reason` and still has the whole backlog.
    fn await_outage(&self, reason: &str) {
        let webhook = self.await_webhook(reason, |w| w["state"] == "outage" && last_error(w).contains(reason));
        assert_eq!((&webhook["pending"], &webhook["failed"]), (&self.site.expected.count().into(), &0.into()));
        let text = self.node.cli(&["status"]).expect("command runs").stdout;
        assert!(text.contains(reason), "{text}");
        self.assert_no_secret_is_shown();
    }

    /// Asserts that every event arrives, and that none has used more than its successful attempt.
    fn assert_delivered_at_first_attempt(&self) {
        self.assert_delivered();
        let attempts = application::query_i64(&self.node.database(), "SELECT max(attempt_count) FROM outbox_events");
        assert_eq!(attempts.expect("query"), 1);
    }

    fn assert_delivered(&self) {
        assert_received(&self.receiver, &self.site.expected);
        await_published(&self.node, self.site.expected.count(), TIMEOUT);
        self.await_webhook("recovery", |w| w["state"] == "active" && w["pending"] == 0 && w["failed"] == 0);
        for request in self.receiver.requests() {
            assert_eq!(request.target, format!("/{PATH_TOKEN}?key={QUERY_TOKEN}"));
            assert_eq!(request.header("authorization"), format!("Bearer {HEADER_TOKEN}"));
        }
        self.assert_no_secret_is_shown();
    }

    fn assert_no_secret_is_shown(&self) {
        let mut shown = vec![self.node.log(), http_get(&self.node.http_address().expect("an address"), "/metrics").1];
        for command in [&["status", "--json"][..], &["status"], &["events", "list", "--webhook", WEBHOOK, "--json"]] {
            let output = self.node.cli(command).expect("command runs");
            assert!(!output.stdout.is_empty(), "{output:?}");
            shown.extend([output.stdout, output.stderr]);
        }
        let secrets = [PATH_TOKEN, QUERY_TOKEN, HEADER_TOKEN, SECRET.trim_start_matches("whsec_")];
        for line in shown.iter().flat_map(|text| text.lines()) {
            assert!(!secrets.iter().any(|secret| line.contains(secret)), "a secret is shown: {line}");
        }
    }

    fn requests_for(&self, event_id: &str) -> usize {
        self.receiver.requests().iter().filter(|request| request.event_id() == event_id).count()
    }

    fn retry(&self, event_id: &str) {
        run_args(&self.node, &["events", "retry", event_id]);
    }
}

fn last_error(webhook: &Value) -> &str {
    webhook["last_error"].as_str().unwrap_or_default()
}

/// Returns the event `poison` and its successor.
fn poison_and_successor() -> [NewEvent; 2] {
    [NewEvent::asset("poison", "tank", 1, "Poison"), NewEvent::asset("successor", "tank", 2, "Tank")]
}

/// Checks that an endpoint that gives `response` to every request causes an outage, which costs no attempt.
fn assert_is_outage(mut scenario: Scenario, response: Response, reason: &str) {
    scenario.receiver.always(response);
    scenario.start_with_backlog();
    // That is more than the retry schedule allows for the first events of both aggregates.
    scenario.receiver.wait_for_requests(5, TIMEOUT).expect("probes");
    scenario.await_outage(reason);
    scenario.receiver.always(Response::ok());
    scenario.assert_delivered_at_first_attempt();
}

#[test]
fn refused_connection_costs_no_attempt() {
    let mut scenario = Scenario::new();
    scenario.receiver.stop();
    scenario.start_with_backlog();
    scenario.await_outage("refused");
    scenario.receiver.restart().expect("restart");
    scenario.assert_delivered_at_first_attempt();
}

#[test]
fn server_error_for_every_event_costs_no_attempt() {
    assert_is_outage(Scenario::new(), Response::status(500).body("database is down"), "HTTP 500: database is down");
}

#[test]
fn closed_connection_costs_no_attempt() {
    assert_is_outage(Scenario::new(), Response::close(), "closed");
}

#[test]
fn receiver_that_never_answers_times_out_and_costs_no_attempt() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "timeout", "1s");
    assert_is_outage(scenario, Response::never(), "no response within the timeout of 1s");
}

#[test]
fn redirect_is_reported_and_not_followed() {
    let scenario = Scenario::new();
    let elsewhere = Receiver::start().expect("start receiver");
    let location = format!("{}/{PATH_TOKEN}/?key={QUERY_TOKEN}", elsewhere.origin());
    assert_is_outage(scenario, Response::status(307).header("location", location), "redirect");
    assert_eq!(elsewhere.connections(), 0);
}

#[test]
fn error_page_that_echoes_the_request_reveals_no_secret() {
    let page = format!("Cannot POST /{PATH_TOKEN}?key={QUERY_TOKEN} with Bearer {HEADER_TOKEN}");
    assert_is_outage(Scenario::new(), Response::status(404).body(page), "HTTP 404: Cannot POST");
}

#[test]
fn retry_after_is_honored_and_costs_no_attempt() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "concurrency", 1);
    scenario.receiver.always(Response::status(503).header("retry-after", "1"));
    scenario.start_with_backlog();
    let probes = scenario.receiver.wait_for_requests(3, TIMEOUT).expect("probes");
    for pair in probes.windows(2) {
        let gap_ms = (pair[1].received_ns - pair[0].received_ns) / 1_000_000;
        assert!(gap_ms >= 990, "a probe followed after {gap_ms} ms");
    }
    scenario.await_outage("HTTP 503");
    scenario.receiver.always(Response::ok());
    scenario.assert_delivered_at_first_attempt();
}

#[test]
fn wrong_certificate_is_explained_and_gets_no_request() {
    let certificates = |ca: &Authority| {
        [
            (Authority::new().server(&["127.0.0.1"]), "ca_file"),
            (ca.server(&["other.example"]), "not valid for"),
            (ca.expired_server(), "expired"),
        ]
    };
    for case in 0..3 {
        let mut scenario = Scenario::new();
        let (config, reason) = certificates(&scenario.site.ca)[case].clone();
        scenario.receiver.set_tls(config);
        scenario.start_with_backlog();
        scenario.await_outage(reason);
        assert_eq!(scenario.receiver.requests().len(), 0);
        scenario.receiver.set_tls(scenario.site.ca.server(&["127.0.0.1"]));
        scenario.assert_delivered_at_first_attempt();
    }
}

#[test]
fn success_with_an_endless_or_stalled_body_is_a_delivery() {
    let mut scenario = Scenario::new();
    // The timeout outlasts the test, so a daemon that waits for the body fails it.
    scenario.node.set_webhook(WEBHOOK, "timeout", "5m");
    let mut responses =
        [Response::status(200).endless_body(), Response::status(200).stalled_body()].into_iter().cycle();
    scenario.receiver.respond(move |_| responses.next().expect("endless"));
    scenario.start_with_backlog();
    scenario.assert_delivered_at_first_attempt();
    assert_eq!(scenario.receiver.requests().len(), 6);
}

#[test]
fn endless_error_body_is_cut_short() {
    let mut scenario = Scenario::new();
    scenario.receiver.always(Response::status(500).endless_body());
    scenario.start_with_backlog();
    scenario.await_outage("HTTP 500: xxx");
    let webhook = scenario.node.webhook_status(WEBHOOK).expect("status");
    assert!(last_error(&webhook).len() < 2_000, "{webhook}");
    scenario.receiver.always(Response::ok());
    scenario.assert_delivered_at_first_attempt();
}

#[test]
fn missing_secret_file_stops_delivery_instead_of_signing() {
    let mut scenario = Scenario::new();
    scenario.node.start().expect("start");
    scenario.receiver.always(Response::status(503));
    std::fs::remove_file(scenario.node.dir().join("billing.secret")).expect("remove file");
    scenario.commit(&EventGenerator::new("a", 2).take(6));
    scenario.await_outage("billing.secret");
    scenario.receiver.always(Response::ok());
    write_file(&scenario.node, "billing.secret", SECRET);
    scenario.assert_delivered_at_first_attempt();
}

#[test]
fn rejected_event_blocks_only_its_aggregate_at_that_webhook() {
    let mut scenario = Scenario::new();
    let other = scenario.site.webhook(&mut scenario.node, "search");
    scenario.receiver.respond(|request| match request.event_id() {
        "poison" => Response::status(422).body("unknown tank"),
        _ => Response::ok(),
    });
    scenario.commit(&poison_and_successor());
    scenario.start_with_backlog();
    let webhook = scenario.await_webhook("the failure", |w| w["failed"] == 1 && w["pending"] == 1);
    assert!(last_error(&webhook).contains("HTTP 422: unknown tank") && webhook["state"] == "active", "{webhook}");
    assert_received(&other, &scenario.site.expected);

    // The block is in the database.
    scenario.node.kill().expect("kill");
    scenario.node.start().expect("start");
    scenario.commit(&EventGenerator::new("b", 2).take(4));
    await_published(&scenario.node, 10, TIMEOUT);
    assert_eq!((scenario.requests_for("poison"), scenario.requests_for("successor")), (2, 0));
    assert_eq!(count_by_status(&scenario.node, "failed"), 1);

    scenario.receiver.always(Response::ok());
    scenario.retry("poison");
    scenario.assert_delivered();
    assert_received(&other, &scenario.site.expected);
}

#[test]
fn server_error_for_one_event_fails_it_while_others_succeed() {
    let mut scenario = Scenario::new();
    scenario.receiver.respond(|request| Response::status(if request.event_id() == "poison" { 500 } else { 204 }));
    scenario.commit(&poison_and_successor());
    scenario.node.start().expect("start");
    let mut others = EventGenerator::new("a", 5);
    eventually("the event to fail", TIMEOUT, || {
        scenario.commit(&others.take(1));
        if count_by_status(&scenario.node, "failed") == 1 { Ok(()) } else { Err(scenario.requests_for("poison")) }
    });
    let webhook = scenario.await_webhook("all others", |w| w["failed"] == 1 && w["pending"] == 1);
    assert!(last_error(&webhook).contains("HTTP 500"), "{webhook}");
    assert_eq!(scenario.requests_for("successor"), 0);
    scenario.receiver.always(Response::ok());
    scenario.retry("poison");
    scenario.assert_delivered();
}

#[test]
fn gone_pauses_the_webhook_and_drops_nothing() {
    let mut scenario = Scenario::new();
    scenario.receiver.always(Response::status(410));
    scenario.start_with_backlog();
    let webhook = scenario.await_webhook("the pause", |w| w["state"] == "paused");
    assert!(webhook["pause_reason"].as_str().is_some_and(|reason| reason.contains("410")), "{webhook}");
    assert!(webhook["pending"] == 6 && webhook["failed"] == 0, "{webhook}");
    assert!(scenario.receiver.requests().len() <= 2, "requests were sent after the 410");
    scenario.receiver.always(Response::ok());
    run_args(&scenario.node, &["resume", "--webhook", WEBHOOK]);
    scenario.assert_delivered_at_first_attempt();
}

#[test]
fn sql_error_fails_only_that_event() {
    let mut scenario = Scenario::new();
    scenario.node.set_webhook(WEBHOOK, "filter", "json(iif(:event_id = 'poison', '{', '{}')) IS NOT NULL");
    scenario.commit(&poison_and_successor());
    scenario.start_with_backlog();
    let webhook = scenario.await_webhook("the failure", |w| w["failed"] == 1 && w["pending"] == 1);
    assert!(last_error(&webhook).contains("filter: malformed JSON"), "{webhook}");
    assert_eq!(scenario.receiver.requests().len(), 6);

    scenario.node.set_webhook(WEBHOOK, "filter", "true").write_config().expect("write config");
    run(&scenario.node, "reload");
    scenario.retry("poison");
    scenario.assert_delivered();
}

#[test]
fn event_text_becomes_neither_a_header_nor_part_of_the_url() {
    const TEXT: &str = "x\r\nX-Injected: 1\r\n\r\nPOST /other?q=é#f HTTP/1.1";
    let mut scenario = Scenario::new();
    let event = |id: &str, aggregate: &str| NewEvent::asset(id, aggregate, 1, TEXT);
    let events = [
        event("in-aggregate-id", TEXT),
        NewEvent { aggregate_type: TEXT.to_owned(), ..event("in-aggregate-type", "a") },
        NewEvent { event_type: TEXT.to_owned(), ..event("in-event-type", "b") },
        event(TEXT, "c"),
    ];
    scenario.commit(&events);
    let headers = serde_json::json!({"Authorization": "forged", "Host": "forged", "X-Injected": "1"});
    let database = application::open(&scenario.node.database()).expect("open database");
    const WITH_HEADERS: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
        event_type, schema_version, payload_json, headers_json) VALUES ('in-headers', 'a', 'd', 1, 'a.b', 1, '{}', ?1)";
    database.execute(WITH_HEADERS, [headers.to_string()]).expect("insert");
    scenario.node.start().expect("start");
    await_published(&scenario.node, events.len() + 1, TIMEOUT);

    let requests = scenario.receiver.requests();
    assert_eq!(requests.len(), events.len() + 1);
    assert!(events.iter().all(|event| requests.iter().any(|request| request.body == event.payload)));
    for request in requests {
        assert_eq!(request.target, format!("/{PATH_TOKEN}?key={QUERY_TOKEN}"));
        assert!(!request.headers.contains_key("x-injected") && is_signed(&request, SECRET), "{request:?}");
        assert!(request.headers.values().all(|value| value != "forged"), "{request:?}");
    }
    assert!(!scenario.node.log().lines().any(|line| line.starts_with("X-Injected")), "event text became a log line");
}

#[test]
fn first_rejection_of_an_event_is_logged_at_a_bounded_rate() {
    const LINE: &str = "the webhook rejected an event";
    let (site, mut node, receiver) = Site::with_webhook("shop", "crm");
    receiver.respond(|request| Response::status(422).body(format!("quoted: {}", request.text())));
    node.set_webhook("crm", "retry_schedule", vec!["100ms", "100ms", "10h"]).start().expect("start");
    site.application(&node).commit(&poison_and_successor()).expect("commit");
    receiver.wait_for_requests(3, TIMEOUT).expect("three attempts");
    let log = node.log();
    assert!(log.contains("HTTP 422") && log.contains("events show"), "{log}");
    assert_eq!(log.matches(LINE).count(), 1, "{log}");

    site.application(&node).commit(&EventGenerator::new("a", 100).take(100)).expect("commit");
    receiver.wait_for_requests(303, TIMEOUT).expect("three attempts for each");
    let log = node.log();
    assert!(log.matches(LINE).count() < 25 && !log.contains("quoted"), "{log}");
}

#[test]
fn log_of_a_failure_and_of_an_outage_leaves_out_the_body_of_the_response() {
    let site = Site::new();
    let mut node = site.node("shop");
    let _receivers = [("picky", 422), ("broken", 500)].map(|(name, status)| {
        let receiver = site.webhook(&mut node, name);
        receiver.always(Response::status(status).body("quoted payload"));
        receiver
    });
    node.set_webhook("picky", "retry_schedule", vec!["100ms"]).start().expect("start");
    site.application(&node).commit(&EventGenerator::new("a", 3).take(3)).expect("commit");
    let log = eventually("a failure and an outage", TIMEOUT, || match node.log() {
        log if log.contains("event failed at a webhook") && log.contains("the webhook is unavailable") => Ok(log),
        log => Err(log),
    });
    assert!(log.contains("HTTP 422") && log.contains("HTTP 500") && !log.contains("quoted"), "{log}");
    await_status(&node, "the body", TIMEOUT, |status| status.to_string().contains("HTTP 500: quoted payload"));
}
