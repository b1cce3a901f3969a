//! The page says when it is out of date, also on a phone and behind a proxy.

use outboxd_lab::application::NewEvent;
use rustix::process::Signal;
use serde_json::json;

use super::overview::await_texts;
use super::{Fixture, PHONE, await_uncovered, search};
use crate::browser::Browser;
use crate::nginx::Nginx;
use crate::support::{await_eq, eventually, execute, run, s};

const NOT_RESPONDING: &str = "The daemon has not responded since";

fn enter_key(browser: &Browser, text: &str) {
    browser.run(&format!("document.querySelector('dialog input').value = {}", json!(text)));
    browser.click("Unlock");
}

fn await_outage_in_title(browser: &Browser, expected: bool) {
    await_eq("the title", expected, s(30), || browser.run("return document.title.includes('Out of date')"));
}

#[test]
fn unlock_takes_only_a_key_that_may_read() {
    let fixture = Fixture::new();
    let browser = &fixture.browser;
    browser.emulate(false, PHONE);
    browser.open(&fixture.address);
    browser.click("Enter a key");
    let producer = run(&fixture.node, "token shop produce");
    let invalid = "This is not a valid key or token.";
    for (text, objection) in [("password", invalid), (producer.trim(), "role"), ("ключ", invalid)] {
        enter_key(browser, text);
        await_uncovered(browser, "#said", objection);
        assert_eq!(browser.run("return sessionStorage.getItem('key')"), json!(null));
    }
    enter_key(browser, &run(&fixture.node, "token viewer read"));
    browser.await_text("Ready: the outbox is empty");
}

#[test]
fn key_that_ends_while_the_daemon_runs_locks_an_open_event() {
    /// A key ends after 12 hours or with this many newer ones. Either way, the daemon has forgotten it.
    const NEWER_KEYS: usize = 32;
    let fixture = Fixture::new();
    let browser = &fixture.browser;
    browser.emulate(false, PHONE);
    fixture.commit_poison();
    fixture.open_with_key();
    browser.open(&format!("{}#/events?event=evt-large", fixture.address));
    browser.await_text("Timeline");
    for _ in 0..NEWER_KEYS {
        run(&fixture.node, "dashboard");
    }
    await_uncovered(browser, "main h1", "This key is no longer valid");
    assert_eq!(browser.run("return document.body.innerText.includes('evt-large')"), false);
    fixture.open_with_key();
    browser.await_text("1 event failed");
}

#[test]
fn open_event_does_not_cover_a_refusal_or_the_outage_of_a_frozen_daemon() {
    // With this, only the page's own patience can notice a frozen daemon.
    const NO_TIMEOUT: &str = "AbortSignal.timeout = () => new AbortController().signal";
    let mut fixture = Fixture::new();
    fixture.browser.emulate(false, PHONE);
    fixture.commit_poison();
    fixture.await_status("evt-large", "failed");
    execute(&fixture.node, "INSERT OR REPLACE INTO outboxd_suspects (seq, floor) VALUES (1, 0)");
    fixture.open_with_key();
    let Fixture { browser, node, address, .. } = &mut fixture;
    browser.open(&format!("{address}#/events?event=evt-large"));
    browser.click("Discard…");
    browser.await_text("Discard 1 event?");
    browser.run("document.querySelector('[name=reason]').value = 'test'");
    browser.click("Discard 1 event");
    await_uncovered(browser, "#said", "1 unchanged: its publish result is unknown");

    browser.run(NO_TIMEOUT);
    node.daemon().expect("a daemon").freeze().expect("frozen");
    await_uncovered(browser, "#lost", NOT_RESPONDING);
    await_uncovered(browser, "dialog .close", "×");
    await_outage_in_title(browser, true);
    browser.click("×");
    await_uncovered(browser, "body > #lost", NOT_RESPONDING);
    node.signal(Signal::CONT).expect("continued");
    await_texts(browser, "#lost:not([hidden])", &[]);
    await_outage_in_title(browser, false);
}

#[test]
fn list_that_cannot_be_loaded_does_not_show_the_rows_of_another() {
    let mut fixture = Fixture::new();
    fixture.commit(&[NewEvent::asset("evt-1", "tank", 1, "Tank")]);
    fixture.await_status("evt-1", "published");
    fixture.open_with_key();
    fixture.browser.open(&format!("{}#/events", fixture.address));
    fixture.browser.await_text("evt-1");
    fixture.node.kill().expect("killed");
    fixture.browser.run("document.querySelector('[data-key=\"status pending\"]').click()");
    fixture.browser.await_text("This list could not be loaded.");
    await_texts(&fixture.browser, "tbody tr", &[]);
    await_outage_in_title(&fixture.browser, true);
}

#[test]
fn page_works_behind_a_tls_proxy_and_notices_a_stopped_daemon() {
    let mut fixture = Fixture::new();
    fixture.commit(&[NewEvent::asset("shop/evt/9", "tank", 1, &"x".repeat(100_000))]);
    fixture.await_status("shop/evt/9", "failed");
    let Fixture { browser, node, dir, .. } = &mut fixture;
    let socket = dir.path().join("http.sock").display().to_string();
    node.stop(s(30)).expect("stopped");
    node.set("http.listen", format!("unix:{socket}")).set("http.hosts", vec!["127.0.0.1"]).start().expect("up");
    let nginx = Nginx::start(dir.path(), &socket);
    let proxy = format!("127.0.0.1:{}", nginx.port);
    eventually("nginx to listen", s(30), || std::net::TcpStream::connect(&proxy));
    browser.devtools("Security.setIgnoreCertificateErrors", json!({"ignore": true}));
    browser.open(&run(node, "dashboard").trim().replace("YOUR-PROXY", &proxy));
    browser.click("Events");
    search(browser, "shop/evt/9");
    browser.click("Retry");
    browser.await_text("1 requeued.");

    node.stop(s(30)).expect("stopped");
    await_uncovered(browser, "#lost", NOT_RESPONDING);
    node.start().expect("up");
    browser.await_text("This key is no longer valid");
}
