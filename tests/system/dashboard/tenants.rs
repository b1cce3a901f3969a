//! The list of tenants, and the views of one tenant.

use outboxd_lab::application::NewEvent;
use outboxd_lab::tenants::FLAT;

use super::assert_accessible;
use super::overview::await_texts;
use crate::browser::Browser;
use crate::support::{World, await_status, create_tenants, run, s};

/// A name with markup, and with characters that are special in an address and in a shell.
const ODD: &str = "<b>ann's #1&co";

#[test]
fn operator_finds_a_tenant_and_discards_its_failed_event() {
    let world = World::with_server_config("max_payload: 64KB");
    let mut node = world.node("saas");
    node.set("http.listen", "127.0.0.1:0");
    let tenants = create_tenants(&mut node, FLAT, &["acme", "globex", ODD]);
    std::fs::write(tenants.path("rotten"), "not a database ".repeat(500)).expect("write");
    let large = NewEvent::asset("evt-large", "tank", 1, &"x".repeat(100_000));
    tenants.application(ODD, &world.expected).expect("open").commit(&[large]).expect("commit");
    node.start().expect("start");
    await_status(&node, "the event fails", s(30), |status| status["outbox"]["failed"] == 1);
    let address = format!("http://{}/", node.http_address().expect("an HTTP address"));
    let browser = Browser::start(world.path());
    browser.open(run(&node, "dashboard").trim());
    browser.await_text("1 tenant is not served");
    await_texts(&browser, "td:first-child", &["rotten", ODD, "acme", "globex"]);
    assert_accessible(&browser, &address, &[("", "globex"), ("tenants", "Name contains")]);

    browser.run("const input = document.querySelector('input'); input.value = 'ANN'; input.form.requestSubmit()");
    await_texts(&browser, "td:first-child", &[ODD]);
    browser.click(ODD);
    await_texts(&browser, ".headline", &["1 event failed"]);
    browser.click("Captures");
    browser.await_text(r"outboxd capture add TABLE --tenant '<b>ann'\''s #1&co'");
    browser.run("location.hash = '#/failed'");
    browser.click("Select evt-large");
    browser.click("Discard 1");
    browser
        .run("const input = document.querySelector('dialog input'); input.value = 'test'; input.form.requestSubmit()");
    browser.await_text("1 discarded.");
    await_status(&node, "the event is gone", s(30), |status| status["outbox"]["failed"] == 0);
    browser.click("‹ Tenants");
    await_texts(&browser, "td:first-child", &["rotten", ODD, "acme", "globex"]);
    assert_eq!(browser.console_messages(), [""; 0]);

    browser.open(&format!("{address}?tenant=rotten#/"));
    browser.await_text("Tenant rotten is not served");
    browser.click("Events");
    browser.await_text("tenant rotten is unavailable");
    browser.open(&format!("{address}?tenant=gone#/"));
    browser.await_text("there is no tenant \"gone\"");
}
