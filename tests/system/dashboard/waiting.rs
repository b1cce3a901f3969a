//! The dashboard of an inbox that is behind, or whose events wait or are skipped.

use outboxd_lab::application;
use serde_json::json;

use super::{Fixture, assert_accessible};
use crate::support::{await_status, execute, run, s};

/// An event type that would change the page if it were treated as markup.
const MARKUP: &str = "order.<h1 id=injected>&x=1";

#[test]
fn operator_inspects_discards_and_retries_waiting_events() {
    let mut fixture = Fixture::new();
    fixture.node.add_handler("order.*", "sql", "INSERT INTO orders VALUES (:event_id)").write_config().expect("config");
    assert!(fixture.node.stop(s(30)).expect("stopped").success());
    fixture.node.start().expect("restarted");
    await_status(&fixture.node, "the inbox to connect", s(30), |status| status["inbox"]["connected"] == true);
    fixture.address = format!("http://{}/", fixture.node.http_address().expect("an HTTP address"));
    let Fixture { browser, node, nats, address, .. } = &fixture;
    let client = outboxd_lab::nats_client::Client::connect(&nats.url()).expect("a client");
    let publish = |id: &str, event_type: &str| {
        let event = json!({"event_id": id, "event_type": event_type, "aggregate_type": "o", "aggregate_id": id[..1]});
        client.publish("events.order", &[], event.to_string().as_bytes()).expect("published");
    };
    fixture.open_with_key();
    publish("x1", "invoice.sent");
    browser.await_text("Skipped as unmatched");
    browser.await_text("every event so far was skipped");

    [("a1", "order.placed"), ("a2", "order.paid"), ("b1", MARKUP), ("c1", MARKUP)]
        .into_iter()
        .for_each(|(id, event_type)| publish(id, event_type));
    browser.await_text("4 inbound messages are waiting");
    browser.click("Show");
    for text in ["4 waiting, oldest first", "no such table: orders", "sql (order.*)", "w2 · a2 · behind w1", MARKUP] {
        browser.await_text(text);
    }
    assert_eq!(browser.run("return document.getElementById('injected')"), serde_json::Value::Null);
    assert_accessible(browser, address, &[("waiting", "4 waiting")]);

    browser.click("2 events");
    browser.await_text("2 in this group");
    browser.click("Discard all…");
    browser.await_text("Discard 2 events?");
    browser.run("document.querySelector('[name=reason]').value = 'test orders'");
    browser.click("Discard 2 events");
    browser.await_text("2 discarded.");

    browser.click("Show all groups");
    browser.click("Select w2");
    browser.click("Retry 1");
    browser.await_text("1 unchanged: it is behind w1");
    browser.run("document.querySelector('[data-key=\"payload w2\"]').click()");
    browser.await_text("\"event_id\": \"a2\"");
    browser.run("document.querySelector('dialog').close()");
    let database = application::open(&node.database()).expect("the database");
    database.execute_batch("CREATE TABLE orders (id TEXT)").expect("a table");
    browser.await_text("No waiting events.");
    let applied = application::query_string(&node.database(), "SELECT group_concat(id) FROM orders");
    assert_eq!(applied.expect("a query"), "a1,a2");
    assert_eq!(browser.console_messages(), [""; 0]);
}

#[test]
fn overview_shows_the_lag_and_a_running_replay() {
    const SLOW: &str = "INSERT INTO seen SELECT count(*) FROM (
        WITH RECURSIVE c (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM c LIMIT (SELECT steps FROM work)) SELECT i FROM c)";
    let mut fixture = Fixture::new();
    execute(&fixture.node, "CREATE TABLE seen (n); CREATE TABLE work AS SELECT 200000 AS steps");
    fixture.node.add_handler("order.*", "sql", SLOW).write_config().expect("config");
    assert!(fixture.node.stop(s(30)).expect("stopped").success());
    fixture.node.start().expect("restarted");
    await_status(&fixture.node, "the inbox to connect", s(30), |status| status["inbox"]["connected"] == true);
    fixture.address = format!("http://{}/", fixture.node.http_address().expect("an HTTP address"));
    let Fixture { browser, node, nats, .. } = &fixture;
    let client = outboxd_lab::nats_client::Client::connect(&nats.url()).expect("a client");
    for id in 0..1_500 {
        let event = json!({"event_id": format!("e{id}"), "event_type": "order.placed"});
        client.publish("events.order", &[], event.to_string().as_bytes()).expect("published");
    }
    fixture.open_with_key();
    browser.await_text("Inbox lag");
    browser.await_text("messages behind its stream");

    execute(node, "UPDATE work SET steps = 1");
    await_status(node, "the inbox to catch up", s(30), |status| status["inbox"]["processed"] == 1_500);
    execute(node, "UPDATE work SET steps = 200000");
    run(node, "inbox replay --all --again");
    browser.await_text("Replaying: inbox");
    browser.await_text("events so far");
    assert_eq!(browser.console_messages(), [""; 0]);
}
