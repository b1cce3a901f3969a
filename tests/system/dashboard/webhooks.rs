//! The dashboard of a daemon that delivers to webhooks and has no broker.

use outboxd_lab::application::NewEvent;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};

use super::assert_accessible;
use crate::browser::Browser;
use crate::support::webhooks::{Site, TIMEOUT, await_webhook};
use crate::support::{eventually, run, run_args};

/// A response body that would change the page if it were treated as markup.
const MARKUP: &str = "bad <h1 id=injected>total</h1>";

/// A daemon whose webhook `billing` has rejected the first of two events, both of which `crm` has accepted. The fields
/// are declared in drop order.
struct Fixture {
    browser: Browser,
    node: Node,
    billing: Receiver,
    crm: Receiver,
    address: String,
    site: Site,
}

impl Fixture {
    fn new() -> Self {
        let (site, mut node, billing) = Site::with_webhook("shop", "billing");
        let crm = site.webhook(&mut node, "crm");
        billing.always(Response::status(422).body(format!("{MARKUP}{}", "x".repeat(300))));
        node.set("http.listen", "127.0.0.1:0").set_webhook("billing", "retry_schedule", vec!["100ms"]);
        node.start().expect("start");
        let events = [NewEvent::asset("evt-1", "tank", 1, "Tank"), NewEvent::asset("evt-2", "tank", 2, "Tank")];
        site.application(&node).commit(&events).expect("commit");
        await_webhook(&node, "billing", "a failed event", |webhook| webhook["held_aggregates"] == 1);
        await_webhook(&node, "crm", "an empty backlog", |webhook| webhook["pending"] == 0);
        let browser = Browser::start(site.path());
        browser.open(run(&node, "dashboard").trim());
        let address = format!("http://{}/", node.http_address().expect("an HTTP address"));
        Self { browser, node, billing, crm, address, site }
    }

    fn open(&self, view: &str) {
        self.browser.open(&format!("{}#/{view}", self.address));
    }
}

#[test]
fn operator_retries_and_replays_at_one_webhook() {
    let fixture = Fixture::new();
    let Fixture { browser, billing, crm, .. } = &fixture;
    let assert_shown_as_text = || {
        browser.await_text(MARKUP);
        assert_eq!(browser.run("return document.getElementById('injected')"), serde_json::Value::Null);
    };
    browser.await_text("1 event failed at webhook billing");
    browser.await_text("HTTP 204");
    assert_shown_as_text();
    let page = browser.run("return document.body.innerText").to_string();
    assert!(!page.contains("NATS") && !page.contains("Inbox"), "{page}");

    fixture.open("events?event=evt-2");
    browser.await_text("Behind evt-1 (failed)");
    browser.await_text("crm delivered");

    fixture.open("failed");
    browser.await_text("Outbox");
    browser.run("document.querySelector('[data-key=\"destination billing\"]').click()");
    browser.await_text("Failed events at webhook billing");
    assert_shown_as_text();
    billing.always(Response::ok());
    browser.click("Select evt-1");
    browser.click("Retry 1");
    browser.await_text("1 requeued.");
    billing.wait_for_accepted(2, TIMEOUT).expect("the retry and its successor");

    fixture.open("events?webhook=crm&event=evt-1");
    browser.await_text("Show all destinations");
    browser.click("Replay…");
    browser.await_text("Replay 1 event at webhook crm?");
    browser.click("Replay 1 event");
    crm.wait_for_requests(3, TIMEOUT).expect("the replay");
    assert_eq!(billing.accepted().len(), 2);
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn request_log_shows_responses_as_text_and_leads_to_their_events() {
    let fixture = Fixture::new();
    let browser = &fixture.browser;
    browser.await_text("HTTP 204");
    browser.run("document.querySelector('[data-key=\"requests billing\"]').click()");
    browser.await_text("Requests to webhook billing");
    browser.await_text("rejected HTTP 422");
    browser.await_text("asset/tank");
    browser.await_text(MARKUP);
    assert_eq!(browser.run("return document.getElementById('injected')"), serde_json::Value::Null);
    browser.run("document.querySelector('tbody a').click()");
    browser.await_text("Show all destinations");

    fixture.open("events?event=evt-2");
    browser.await_text("crm delivered");
    browser.run("document.querySelector('[data-key=\"requests crm\"]').click()");
    browser.await_text("The latest requests with event evt-2");
    assert_eq!(browser.run("return document.querySelectorAll('dialog[open], tbody tr').length"), 1);
    browser.await_text("delivered HTTP 204");
    browser.run("document.querySelector('[data-key=\"requests Failed\"]').click()");
    browser.await_text("No such requests.");
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn operator_pauses_discards_and_resumes_at_one_webhook() {
    let fixture = Fixture::new();
    let Fixture { browser, node, billing, crm, site, .. } = &fixture;
    // The first button is that of `billing`.
    browser.click("Pause…");
    browser.await_text("Pause webhook billing?");
    browser.click("Pause");
    browser.await_text("Webhook billing is paused.");
    billing.always(Response::ok());
    site.application(node).commit(&[NewEvent::asset("evt-3", "tank", 3, "Tank")]).expect("commit");
    crm.wait_for_accepted(3, TIMEOUT).expect("the other webhook continues");

    fixture.open("events?event=evt-1");
    browser.await_text("2 attempts: HTTP 422");
    browser.click("Discard…");
    browser.await_text("Discard 1 event at webhook billing?");
    browser.run("document.querySelector('[name=reason]').value = 'a test order'");
    browser.click("Discard 1 event");
    browser.await_text("1 discarded.");

    fixture.open("");
    browser.click("Resume");
    browser.await_text("Healthy: all events are delivered");
    assert_eq!(billing.accepted_ids(), ["evt-2", "evt-3"]);
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn operator_sends_the_events_that_wait_for_a_retry() {
    let mut fixture = Fixture::new();
    fixture.node.set_webhook("crm", "retry_schedule", vec!["10h"]).write_config().expect("write config");
    run(&fixture.node, "reload");
    let Fixture { browser, node, crm, site, .. } = &fixture;
    crm.always(Response::status(400));
    let events = [("evt-3", "pump", 1), ("evt-4", "pump", 2), ("evt-5", "pipe", 1)];
    let events = events.map(|(id, asset, version)| NewEvent::asset(id, asset, version, "Part"));
    site.application(node).commit(&events).expect("commit");
    eventually("both rejections to be recorded", TIMEOUT, || {
        let listed = run(node, "events list");
        if listed.matches("crm: HTTP 400").count() == 2 { Ok(()) } else { Err(listed) }
    });
    fixture.open("events?webhook=crm&event=evt-3");
    browser.await_text("request to crm failed");
    crm.always(Response::ok());
    browser.click("Retry");
    crm.wait_for_accepted(4, TIMEOUT).expect("the retry and its successor");

    fixture.open("events?status=pending&webhook=crm");
    browser.await_text("Last error: HTTP 400");
    browser.click("Retry all…");
    browser.await_text("Retry 1 event at webhook crm?");
    browser.click("Retry 1 event");
    crm.wait_for_accepted(5, TIMEOUT).expect("the last event");
    assert_eq!(crm.accepted_ids()[2..], ["evt-3", "evt-4", "evt-5"]);
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn every_view_counts_the_events_that_wait_for_a_retry_and_the_banner_sends_them() {
    let mut fixture = Fixture::new();
    fixture.billing.always(Response::ok());
    fixture.node.set_webhook("crm", "retry_schedule", vec!["10h"]).write_config().expect("write config");
    for command in [&["reload"][..], &["events", "retry", "--webhook", "billing", "--all"]] {
        run_args(&fixture.node, command);
    }
    let Fixture { browser, node, crm, site, .. } = &fixture;
    crm.always(Response::status(400));
    let events = [("evt-3", "pump", 1), ("evt-4", "pump", 2), ("evt-5", "pipe", 1)];
    let events = events.map(|(id, asset, version)| NewEvent::asset(id, asset, version, "Part"));
    site.application(node).commit(&events).expect("commit");
    browser.await_text("2 rejected events wait for a retry at webhook crm");
    browser.await_text("crm retrying");
    let tiles = browser.run("return document.querySelector('.figures').textContent").to_string();
    assert!(tiles.contains("Retrying21 aggregate blocked") && !tiles.contains("0 aggregates"), "{tiles}");

    fixture.open("failed");
    browser.await_text("2 events waiting for a retry at webhook crm");
    assert_eq!(browser.run("return document.querySelectorAll('.count').length"), 0, "no badge counts a retry");
    browser.run("document.querySelector('[data-key=\"retrying crm\"]').click()");
    browser.await_text("Retrying events at webhook crm");
    browser.await_text("Retrying\n2");
    assert_eq!(browser.run("return document.querySelectorAll('tbody tr').length"), 2);

    fixture.open("");
    crm.always(Response::ok());
    browser.click("Retry…");
    browser.click("Retry 2 events");
    browser.await_text("Healthy: all events are delivered");
    assert_eq!(crm.accepted().len(), 5);
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn views_of_webhooks_are_accessible_and_fit_a_phone() {
    let fixture = Fixture::new();
    let views = [
        ("", "Last response"),
        ("failed?webhook=billing", "Outbox"),
        ("events?event=evt-1", "Timeline"),
        ("requests?webhook=billing", "HTTP 422"),
    ];
    assert_accessible(&fixture.browser, &fixture.address, &views);
}
