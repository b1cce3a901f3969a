//! Tests of a replay that begins while an HTTP request is in flight.

use super::*;

/// Publishes an event of the order `a`. Its id is its type.
fn publish_type(world: &World, event_type: &str) {
    let body = body("a", 0).replace("order.placed", event_type);
    let body = body.replace(r#""event_id":"a""#, &format!(r#""event_id":"{event_type}""#));
    world.client().publish("events.order.a", &[], body.as_bytes()).expect("publish");
}

fn http_handler(node: &Node, application: &Receiver) -> toml::Value {
    let secret = write_file(node, "secret", "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
    let handler = format!("event_type = '*'\napply = 'http'\nurl = '{}'\nsecret_file = '{secret}'", application.url());
    toml::Value::Table(handler.parse().expect("TOML"))
}

/// Replays `placed` while `paid` is being posted, and publishes `shipped` behind both.
fn replay_during_a_request(world: &World, node: &mut Node, application: &Receiver, before: impl FnOnce(&Node)) {
    node.start().expect("start daemon");
    publish_type(world, "placed");
    await_i64(node, "SELECT count(*) FROM processed_events", 1..=1, s(60));
    before(node);
    let earlier = application.requests().len();
    application.always(Response::ok().after(s(4)));
    publish_type(world, "paid");
    application.wait_for_requests(earlier + 1, s(60)).expect("the request begins");
    application.always(Response::ok());
    run(node, "inbox replay --type placed --again");
    publish_type(world, "shipped");
    await_position(node, 3);
}

fn await_posted(node: &Node, application: &Receiver, expected: &[&str]) {
    await_i64(node, "SELECT count(*) FROM outboxd_inbox_waiting", 0..=0, s(60));
    let requests = application.requests();
    assert_eq!(Vec::from_iter(requests.iter().map(|request| request.header("webhook-id"))), expected);
    assert_eq!(application.peak_concurrency(), 1, "an aggregate has one request in flight");
}

#[test]
fn replayed_request_follows_the_one_in_flight_which_is_not_repeated() {
    let world = World::new();
    let mut node = billing(&world, |_| ());
    let application = Receiver::start().expect("start the application");
    let handler = http_handler(&node, &application);
    node.set("inbox.enabled", true).set("inbox.handler", vec![handler]);
    replay_during_a_request(&world, &mut node, &application, |_| ());
    await_posted(&node, &application, &["placed", "paid", "placed", "shipped"]);
}

#[test]
fn replayed_sql_event_that_has_to_wait_does_not_repeat_the_request_in_flight() {
    let world = World::new();
    let mut node = billing(&world, |_| ());
    let application = Receiver::start().expect("start the application");
    let sql = format!("event_type = 'placed'\napply = 'sql'\nsql = '{RECORD}'");
    let handlers = vec![toml::Value::Table(sql.parse().expect("TOML")), http_handler(&node, &application)];
    node.set("inbox.enabled", true).set("inbox.handler", handlers);
    replay_during_a_request(&world, &mut node, &application, |node| execute(node, "DROP TABLE effects"));
    execute(&node, "CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT NOT NULL)");
    await_effects(&node, "placed");
    await_posted(&node, &application, &["paid", "shipped"]);
}

#[test]
fn hanging_request_holds_up_only_a_replay_of_its_aggregate_and_only_until_that_is_cancelled() {
    let world = World::new();
    let mut node = billing(&world, |_| ());
    let application = Receiver::start().expect("start the application");
    application.always(Response::never());
    let sql = format!("event_type = 'order.placed'\napply = 'sql'\nsql = '{RECORD}'");
    let handlers = vec![toml::Value::Table(sql.parse().expect("TOML")), http_handler(&node, &application)];
    node.set("inbox.enabled", true).set("inbox.handler", handlers);
    node.start().expect("start daemon");
    publish(&world, &["a1", "b1"]);
    publish_type(&world, "paid");
    application.wait_for_requests(1, s(60)).expect("the request begins");

    run(&node, "inbox replay --aggregate order/b --again");
    await_effects(&node, "a1 b1 b1");
    await_log(&node, COMPLETE, s(60));
    run(&node, "inbox replay --type order.placed --again");
    await_log(&node, "the replay waits for an HTTP request", s(60));
    run(&node, "inbox replay --cancel");
    publish(&world, &["b2"]);
    await_effects(&node, "a1 b1 b1 b2");
    assert_eq!(application.requests().len(), 1, "the first request has not timed out");
}
