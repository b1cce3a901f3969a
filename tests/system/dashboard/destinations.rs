//! The dashboard agrees with the status about every destination, and stays current at a bounded cost.

use outboxd_lab::application::{EventGenerator, NewEvent};
use outboxd_lab::node::Node;
use outboxd_lab::receiver::Response;
use outboxd_lab::tenants::FLAT;

use super::assert_accessible;
use super::overview::await_texts;
use crate::browser::Browser;
use crate::support::webhooks::{Site, TIMEOUT, add_tls_webhook};
use crate::support::{World, await_eq, await_status, create_tenants, eventually, run};

/// Starts the daemon, and opens its dashboard with a key.
pub(super) fn open(node: &mut Node) -> (Browser, String) {
    node.set("http.listen", "127.0.0.1:0").start().expect("start");
    let browser = Browser::start(node.dir());
    browser.open(run(node, "dashboard").trim());
    (browser, format!("http://{}/", node.http_address().expect("an HTTP address")))
}

#[test]
fn tiles_and_charts_show_a_webhook_that_is_behind_the_stream() {
    let world = World::new();
    let site = Site::new();
    let mut node = world.node("shop");
    let crm = add_tls_webhook(&mut node, "crm", &site.ca);
    crm.always(Response::status(503));
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(130)).expect("commit");
    let (browser, address) = open(&mut node);
    await_status(&node, "the stream to have all", TIMEOUT, |status| status["outbox"]["pending"] == 0);
    await_texts(&browser, ".figures > :first-child dd > *", &["130", "at webhook crm"]);
    await_texts(&browser, ".history h3", &["Stream", "Webhooks"]);
    await_texts(&browser, ".charts:last-of-type .chart:first-child output", &["130"]);
    await_texts(&browser, ".legend .outage", &["Webhook unavailable"]);
    await_status(&node, "the outage", TIMEOUT, |status| status["troubles"][0]["about"] == "webhook");
    eventually("the problem to be the headline", TIMEOUT, || {
        let headline = browser.run("return document.querySelector('.headline').textContent");
        if headline.to_string().contains("crm") && !headline.to_string().contains("Healthy") {
            Ok(())
        } else {
            Err(headline)
        }
    });
    browser.click("Pending");
    browser.await_text("Pending events at webhook crm");
    assert_eq!(browser.console_messages(), [""; 0]);
    assert_accessible(&browser, &address, &[("", "Largest webhook backlog")]);
}

#[test]
fn open_event_follows_its_deliveries_and_keeps_its_payload() {
    let site = Site::new();
    let mut node = site.node("shop");
    let _receivers = [site.webhook(&mut node, "chat"), site.webhook(&mut node, "crm")];
    node.set_webhook("chat", "filter", ":aggregate_id = 'pump'");
    let (browser, address) = open(&mut node);
    run(&node, "pause");
    site.application(&node).commit(&[NewEvent::asset("evt-1", "tank", 1, "Big tank")]).expect("commit");
    browser.open(&format!("{address}#/events?event=evt-1"));
    await_texts(&browser, "dialog h2 .badge", &["pending"]);
    browser.run("document.querySelector('.payload button').click()");
    await_texts(&browser, ".payload button", &[]);

    run(&node, "resume");
    await_texts(&browser, "dialog .badge", &["published", "filtered", "delivered"]);
    let payload = browser.run("return document.activeElement.textContent");
    assert!(payload.as_str().is_some_and(|text| text.starts_with('{') && text.contains("Big tank")), "{payload}");
    browser.open(&format!("{address}#/events?webhook=chat&type=asset.*"));
    await_texts(&browser, "main td .badge", &["filtered"]);
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn links_in_the_overview_of_tenants_lead_to_the_events_of_one() {
    let site = Site::new();
    let mut node = site.bare_node("saas");
    let crm = site.webhook(&mut node, "crm");
    crm.always(Response::status(503));
    let tenants = create_tenants(&mut node, FLAT, &["acme", "globex"]);
    let event = NewEvent::asset("evt-1", "tank", 1, "Tank");
    tenants.application("globex", &site.expected).expect("open").commit(&[event]).expect("commit");
    let (browser, address) = open(&mut node);
    await_texts(&browser, ".webhooks dd a", &["1 event", "1 event", "0 events"]);
    await_texts(&browser, ".webhooks button", &[]);
    browser.click("1 event");
    browser.await_text("Choose a tenant to see its pending events at webhook crm.");
    browser.await_text("1 pending at crm");
    browser.run("const input = document.querySelector('input'); input.value = 'glo'; input.form.requestSubmit()");
    await_texts(&browser, "td:first-child", &["globex"]);
    browser.click("globex");
    browser.await_text("Pending events at webhook crm");
    browser.await_text("evt-1");

    browser.open(&address);
    browser.click("1 pending");
    browser.await_text("evt-1");
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn expensive_list_is_refreshed_in_proportion_to_its_cost() {
    // Makes every search appear to take 1.5 s, and records the searches and the delays of the page's timers.
    const OBSERVE: &str = "const [send, schedule] = [fetch, setTimeout];
        window.seen = { searches: 0, delays: [] };
        window.setTimeout = (action, delay) => { seen.delays.push(delay); return schedule(action, delay) };
        window.fetch = async (path, options) => {
            const response = await send(path, options);
            if (!path.startsWith('/v1/events?') || !response.headers.has('Server-Timing')) return response;
            seen.searches += 1;
            return new Response(response.body, { headers: { 'Server-Timing': 'cpu;dur=1500' } });
        }";
    let (site, mut node, _crm) = Site::with_webhook("shop", "crm");
    site.application(&node).commit(&[NewEvent::asset("evt-1", "tank", 1, "Tank")]).expect("commit");
    let (browser, _) = open(&mut node);
    browser.await_text("Webhooks");
    browser.run(OBSERVE);
    browser.run("location.hash = '#/events?webhook=crm'");
    browser.await_text("Search again");
    assert_eq!(browser.run("return Math.max(...seen.delays)"), 150_000);

    browser.run("document.querySelector('[data-key=\"evt-1\"]').click()");
    browser.await_text("Timeline");
    assert_eq!(browser.run("return seen.searches"), 1);
    browser.click("×");
    browser.click("Search again");
    await_eq("a second search", 2, TIMEOUT, || browser.run("return seen.searches"));
}

#[test]
fn tab_tiles_and_charts_agree_about_an_event_that_waits_for_a_retry() {
    const TILES_PER_ROW: &str = "const tiles = [...document.querySelectorAll('.figures > div')];
        return Object.values(Object.groupBy(tiles, (tile) => tile.offsetTop)).map((row) => row.length)";
    const LINES_OF_NUMBERS: &str = "const numbers = [...document.querySelectorAll('.figures b')];
        return new Set(numbers.map((number) => number.getBoundingClientRect().top)).size";
    const COLOURS: &str = "const keys = [...document.querySelectorAll('.legend .outage')];
        return new Set(keys.map((key) => getComputedStyle(key, '::before').backgroundColor)).size";
    const CHARTED_AGE: &str =
        "return document.querySelector('.charts:last-of-type > :nth-child(2) output').textContent";
    let mut world = World::new();
    let site = Site::new();
    let mut node = world.node("shop");
    let mut crm = add_tls_webhook(&mut node, "crm", &site.ca);
    crm.always(Response::status(422));
    node.set_webhook("crm", "retry_schedule", vec!["10h"]);
    let (browser, _) = open(&mut node);
    world.application(&node).commit(&[NewEvent::asset("evt-1", "tank", 1, "Tank")]).expect("commit");
    await_texts(&browser, ".figures > :nth-child(n+6) b", &["1", "0", "0"]);
    await_texts(&browser, "nav .count", &[]);
    eventually("the chart to show the event's age", TIMEOUT, || {
        let age = browser.run(CHARTED_AGE);
        let seconds = age.as_str().and_then(|text| text.strip_suffix(" s")?.parse::<f64>().ok());
        if seconds.is_some_and(|seconds| seconds >= 2.0) { Ok(()) } else { Err(age) }
    });
    for (width, rows) in [(1360, vec![8]), (900, vec![4, 4]), (400, vec![2; 4])] {
        browser.emulate(false, width);
        assert_eq!(browser.run(TILES_PER_ROW), serde_json::json!(rows), "{width} pixels");
        assert_eq!(browser.run(LINES_OF_NUMBERS), rows.len(), "{width} pixels");
    }

    crm.stop();
    world.nats.stop().expect("stopped");
    world.application(&node).commit(&[NewEvent::asset("evt-2", "pump", 1, "Pump")]).expect("commit");
    await_texts(&browser, ".legend .outage", &["NATS unreachable", "Webhook unavailable"]);
    assert_eq!(browser.run(COLOURS), 2);
}
