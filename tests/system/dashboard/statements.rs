//! What the page says is true for every destination.

use outboxd_lab::application::NewEvent;
use outboxd_lab::receiver::{Receiver, Response};
use serde_json::json;

use super::destinations::open;
use super::overview::await_texts;
use super::{Fixture, PHONE, assert_accessible, await_uncovered, search};
use crate::support::webhooks::{Site, TIMEOUT, add_tls_webhook, await_webhook, write_file};
use crate::support::{World, await_status, run, run_json};

#[test]
fn list_counts_and_timeline_of_an_order_show_a_failure_at_a_webhook() {
    let world = World::new();
    let site = Site::new();
    let mut node = world.node("shop");
    let crm = add_tls_webhook(&mut node, "crm", &site.ca);
    crm.always(Response::status(422));
    node.set_webhook("crm", "retry_schedule", vec!["100ms"]);
    let (browser, address) = open(&mut node);
    let events = [("evt-1", "tank", 1), ("evt-2", "tank", 2), ("evt-3", "pump", 1)];
    let events = events.map(|(id, asset, version)| NewEvent::asset(id, asset, version, "Name"));
    world.application(&node).commit(&events).expect("commit");
    await_webhook(&node, "crm", "two failed events", |webhook| webhook["failed"] == 2);

    browser.click("Show");
    browser.await_text("Failed events at webhook crm");
    browser.open(&format!("{address}#/events?aggregate=asset/tank"));
    await_texts(&browser, "td .badge", &["published", "pending at crm", "published", "failed at crm"]);
    browser.await_text("behind evt-1 (failed)");
    assert_accessible(&browser, &address, &[("events?aggregate=asset/tank", "1 event failed at webhook crm")]);
    browser.click("1 event failed at webhook crm");
    await_texts(&browser, "td.name .id", &["evt-1"]);

    browser.open(&format!("{address}#/events?event=evt-1"));
    browser.await_text("failed permanently at crm after 2 attempts");
    browser.open(&format!("{address}#/events?event=evt-2"));
    browser.await_text("behind evt-1 (failed at crm) of the same aggregate");
}

#[test]
fn dead_letter_of_an_http_handler_is_only_queued_and_can_be_found_from_the_events_behind_it() {
    let world = World::new();
    world.client().create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    let mut node = world.node("mailer");
    let application = Receiver::start().expect("a receiver");
    application.always(Response::status(422));
    write_file(&node, "secret", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
    let handler = format!("event_type = '*'\napply = 'http'\nurl = '{}'\nsecret_file = 'secret'", application.url());
    node.set("inbox.handler", vec![toml::Value::Table(handler.parse().expect("TOML"))]);
    node.set("inbox.enabled", true).set("inbox.max_deliver", 1);
    let (browser, address) = open(&mut node);
    browser.emulate(false, PHONE);
    for id in ["e1", "e2"] {
        let event = json!({"event_id": id, "event_type": "order.paid", "aggregate_type": "order", "aggregate_id": "7"});
        world.client().publish("events.order", &[], event.to_string().as_bytes()).expect("published");
    }
    let await_dead_letter = || {
        let is_held = |inbox: &serde_json::Value| inbox["dead"] == 1 && inbox["waiting"] == 1;
        await_status(&node, "a dead letter", TIMEOUT, |status| is_held(&status["inbox"]));
    };
    await_dead_letter();

    browser.open(&format!("{address}#/waiting"));
    browser.await_text("behind dead letter 1");
    browser.await_text("order/7");
    browser.click("dead letter 1");
    browser.await_text("Inbound dead letters");
    browser.await_text("dead letter 1");
    browser.click("Select 1");
    browser.click("Retry 1");
    await_uncovered(&browser, "#said", "1 queued, not yet applied.");
    await_dead_letter();
    assert_eq!(run_json(&node, "inbox retry --all")[0]["state"], "queued");
}

#[test]
fn discarded_event_and_the_end_of_a_pause_are_described_as_they_are() {
    const PAUSE_HOURS: &str = "const [end, begin] = [...document.querySelectorAll('tbody tr:first-child time')];
        return (24 + Number(end.textContent.slice(-8, -6)) - Number(begin.textContent.slice(-8, -6))) % 24";
    let fixture = Fixture::new();
    let browser = &fixture.browser;
    browser.devtools("Emulation.setTimezoneOverride", json!({"timezoneId": "Asia/Tokyo"}));
    fixture.commit_poison();
    fixture.await_status("evt-large", "failed");
    run(&fixture.node, "events discard evt-large");
    run(&fixture.node, "pause --for 150min");
    fixture.open_with_key();
    browser.click("Events");
    search(browser, "evt-large");
    await_uncovered(browser, "#said", "the event \"evt-large\" was discarded by");
    search(browser, "tank");
    await_texts(browser, "#said", &[""]);
    browser.click("Audit");
    browser.await_text("until ");
    let hours = browser.run(PAUSE_HOURS);
    assert!(hours == 2 || hours == 3, "{hours}");
}

#[test]
fn log_that_is_refused_is_not_shown_as_empty() {
    const REFUSE_LOG: &str = "const real = fetch;
        window.fetch = (path, options) =>
          path === '/v1/log' ? Promise.resolve(new Response('{\"detail\":\"not for you\"}', { status: 403 })) : real(path, options)";
    let fixture = Fixture::new();
    fixture.browser.devtools("Page.addScriptToEvaluateOnNewDocument", json!({"source": REFUSE_LOG}));
    fixture.open_with_key();
    fixture.browser.await_text("A part of this page is out of date: not for you");
    await_texts(&fixture.browser, "#log + p", &["Not loaded."]);
}
