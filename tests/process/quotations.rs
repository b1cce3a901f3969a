//! An error that quotes a payload reaches an operator, but neither the log nor a `read` token.

use outboxd_lab::http::HttpClient;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};

use super::support::webhooks::{Site, write_file};
use super::support::{World, await_log, await_status, eventually, execute, http_get_with_key, run, s};

const PRIVATE: &str = "card-4242";

fn start(node: &mut Node) {
    node.set("http.listen", "127.0.0.1:0").set("http.tokens", "tokens").set("log.level", "info");
    node.start().expect("start");
}

/// Asserts that the data is in the list at `path` for an operator, and nowhere for a reader.
fn assert_private(node: &Node, path: &str) {
    assert!(http_get_with_key(node, path).1.contains(PRIVATE), "{path}");
    let token = run(node, "token grafana read");
    let address = node.http_address().expect("an address");
    let mut http = HttpClient::connect(&address).expect("connect").with_key(token.trim());
    for path in [path, "/v1/status", "/v1/log", "/v1/inbox/waiting", "/metrics", "/readyz"] {
        let response = http.send("GET", path, &[], b"").expect("a response");
        assert!(response.status == 200 && !response.body.contains(PRIVATE), "{path}: {response:?}");
    }
    assert!(!node.log().contains(PRIVATE), "{}", node.log());
}

/// Starts an inbox, and waits until an event with private data has become a dead letter.
fn fail_in_inbox(world: &World, node: &mut Node) {
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    start(node.set("inbox.enabled", true).set("inbox.max_deliver", 2));
    let event = format!(
        r#"{{"event_id":"e1","event_type":"order.paid","aggregate_type":"order","aggregate_id":"1",
        "aggregate_version":1,"data":"{PRIVATE}"}}"#
    );
    client.publish("events.order.1.paid", &[], event.as_bytes()).expect("published");
    await_status(node, "a dead letter", s(60), |status| status["inbox"]["dead"] == 1);
    await_log(node, "stored a dead letter", s(30));
}

#[test]
fn response_to_an_http_handler_is_private() {
    let world = World::new();
    let mut node = world.node("mailer");
    let application = Receiver::start().expect("a receiver");
    application.always(Response::status(422).body(PRIVATE));
    write_file(&node, "secret", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
    let handler = format!("event_type = '*'\napply = 'http'\nurl = '{}'\nsecret_file = 'secret'", application.url());
    node.set("inbox.handler", vec![toml::Value::Table(handler.parse().expect("TOML"))]);
    fail_in_inbox(&world, &mut node);
    assert_private(&node, "/v1/inbox");
    assert!(node.log().contains("responded with 422"), "{}", node.log());
}

#[test]
fn errors_of_sqlite_and_of_a_parser_are_private_if_they_can_have_a_value() {
    const SCHEMA: &str = "CREATE TABLE cards (number TEXT NOT NULL); CREATE TRIGGER known BEFORE INSERT ON cards
        WHEN new.number IS NOT NULL BEGIN SELECT RAISE(ABORT, 'unknown card ' || new.number); END;
        CREATE VIRTUAL TABLE notes USING fts5(body)";
    for (apply, sql, is_private) in [
        ("sql", "INSERT INTO cards VALUES (:data)", true),
        ("sql", "INSERT INTO cards VALUES (json_extract('{}', :data))", true),
        ("sql", "INSERT INTO cards SELECT body FROM notes WHERE notes MATCH :data || ': x'", true),
        ("assets", "", true),
        ("sql", "INSERT INTO cards VALUES (NULL)", false),
    ] {
        let world = World::new();
        let mut node = world.node("office");
        execute(&node, SCHEMA);
        fail_in_inbox(&world, node.add_handler("*", apply, sql));
        if is_private {
            assert_private(&node, "/v1/inbox");
        } else {
            await_log(&node, "NOT NULL constraint failed: cards.number", s(30));
        }
    }
}

#[test]
fn error_of_a_trigger_on_the_outbox_is_masked_in_each_log_format() {
    const SQL: &str = "CREATE TRIGGER audit BEFORE UPDATE OF status ON outbox_events
        BEGIN SELECT json_extract('{}', new.payload_json ->> '$.data.card'); END;
        INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('order', 1, 'order.paid', json_object('card', 'card-4242'))";
    let world = World::new();
    for format in ["text", "json"] {
        let mut node = world.node(format);
        execute(&node, SQL);
        node.set("log.format", format).start().expect("start");
        await_log(&node, "bad JSON path: ***", s(30));
        assert!(!node.log().contains(PRIVATE), "{}", node.log());
    }
}

#[test]
fn response_to_a_webhook_and_error_of_its_expression_are_private() {
    const EVENT: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
        VALUES ('order', 1, 'order.paid', json_object('card', 'card-4242'))";
    let (site, mut node, billing) = Site::with_webhook("shop", "billing");
    billing.always(Response::status(422).body(PRIVATE));
    let _crm = site.webhook(&mut node, "crm");
    node.set_webhook("crm", "body", "json_extract('{}', :data ->> 'card')");
    start(&mut node);
    execute(&node, EVENT);
    await_log(&node, "the webhook rejected an event", s(30));
    await_log(&node, "event failed at a webhook", s(30));
    for path in ["/v1/events?webhook=billing", "/v1/events?webhook=crm", "/v1/webhooks/billing/requests"] {
        eventually(path, s(30), || http_get_with_key(&node, path).1.find(PRIVATE).ok_or("not recorded yet"));
        assert_private(&node, path);
    }
}
