//! The operator finds an event, and acts on what is shown.

use outboxd_lab::application::NewEvent;

use super::destinations::open;
use super::overview::await_texts;
use super::{Fixture, PHONE, search};
use crate::support::webhooks::Site;
use crate::support::{await_eq, execute, run, s};

/// Returns a page that lists three failed events, each of another order.
fn failed_orders() -> Fixture {
    let fixture = Fixture::new();
    run(&fixture.node, "pause");
    execute(
        &fixture.node,
        "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
         VALUES ('a', 'order', '2027/0042', 'order.paid', '{}'), ('shop/evt/9', 'order', 9, 'order.paid', '{}'),
           ('c', 'order', 10, 'order.paid', '{}');
         UPDATE outbox_events SET status = 'failed', last_error = 'refused'",
    );
    fixture.open_with_key();
    fixture.browser.open(&format!("{}#/failed", fixture.address));
    fixture.browser.await_text("order/10");
    fixture
}

#[test]
fn search_finds_ids_with_slashes_and_narrows_what_an_action_applies_to() {
    let fixture = failed_orders();
    let browser = &fixture.browser;
    browser.emulate(false, PHONE);
    for (text, found) in
        [("2027/0042", "order/2027/0042"), ("order/10", "order/10"), ("order/2027/0042", "order/2027/0042")]
    {
        search(browser, text);
        await_texts(browser, "td.of .id", &[found]);
    }
    search(browser, "shop/evt/9");
    await_texts(browser, "dl.whole a.id", &["order/9"]);
    browser.click("×");
    await_texts(browser, "td.of .id", &["order/9"]);
    assert_eq!(browser.run("return document.querySelector('[name=about]').value"), "order/9");
    browser.click("Discard all…");
    browser.await_text("Discard 1 event?");
}

#[test]
fn double_click_retries_once() {
    const CLICK_TWICE: &str = "const real = fetch;
        window.orders = 0;
        window.fetch = (path, options) => ((orders += path === '/v1/operate'), real(path, options));
        const retry = document.querySelector('[data-key=events_retry]');
        retry.click();
        retry.click();
        return orders";
    // By now, the button acts on all other rows.
    const CLICK_LATE: &str = "let requests = 0;
        const real = fetch;
        window.fetch = (...request) => (requests++, real(...request));
        document.querySelector('[data-key=events_retry]').dispatchEvent(new MouseEvent('click', { detail: 2 }));
        return requests";
    let fixture = failed_orders();
    let browser = &fixture.browser;
    browser.click("Select a");
    browser.await_text("Retry 1");
    assert_eq!(browser.run(CLICK_TWICE), 1);
    browser.await_text("1 requeued.");
    browser.await_text("Retry all…");
    assert_eq!(browser.run(CLICK_LATE), 0);
}

#[test]
fn list_of_requests_keeps_the_focus_while_requests_arrive() {
    let (site, mut node, _crm) = Site::with_webhook("shop", "crm");
    let (browser, address) = open(&mut node);
    let mut application = site.application(&node);
    application.commit(&[NewEvent::asset("evt-1", "tank", 1, "Tank")]).expect("commit");
    browser.open(&format!("{address}#/requests?webhook=crm"));
    browser.await_text("evt-1");
    browser.run("document.querySelector('td a').focus()");
    application.commit(&[NewEvent::asset("evt-2", "tank", 2, "Tank")]).expect("commit");
    browser.await_text("evt-2");
    let focused = || browser.run("return document.activeElement.closest('td a')?.lastChild.textContent");
    await_eq("the focused link", "evt-1", s(1), focused);
}
