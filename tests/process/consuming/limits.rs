//! The inbox under the limits of a stream, a server, an account or the consumer's administrator.

use std::time::Instant;

use async_nats::jetstream::consumer::PullConsumer;
use futures_util::StreamExt;
use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::nats_client::Client;
use outboxd_lab::node::Node;
use outboxd_lab::server::ServerOptions;
use serde_json::{Value, json};

use super::{assert_each_once_and_at_rest, await_effects, consumer, publish};
use crate::support::report::Report;
use crate::support::{World, await_status, eventually, s};

const SECOND: u64 = 1_000_000_000;
const PULLS: &str = "$JS.API.CONSUMER.MSG.NEXT.>";

/// Sends a request to the JetStream API and asserts that it succeeds.
fn api(client: &Client, subject: &str, body: &Value) -> Value {
    let answer: Value = client.block_on(client.jetstream.request(subject.to_owned(), body)).expect("an answer");
    assert!(answer["error"].is_null(), "{subject}: {answer}");
    answer
}

fn merged(mut config: Value, settings: &Value) -> Value {
    config.as_object_mut().expect("an object").extend(settings.as_object().expect("an object").clone());
    config
}

fn create_stream(client: &Client, settings: &Value) {
    api(client, "STREAM.CREATE.EVENTS", &merged(json!({ "name": "EVENTS", "subjects": ["events.>"] }), settings));
}

fn put_consumer(client: &Client, config: &Value) {
    let subject = format!("CONSUMER.CREATE.EVENTS.{}", config["durable_name"].as_str().expect("a name"));
    api(client, &subject, &json!({ "stream_name": "EVENTS", "config": config }));
}

fn create_consumer(client: &Client, settings: &Value) {
    let config = json!({ "durable_name": "outboxd", "ack_policy": "explicit", "filter_subject": "events.>" });
    put_consumer(client, &merged(config, settings));
}

fn consumer_info(client: &Client) -> Value {
    eventually("the consumer", s(20), || {
        let info: Value =
            client.block_on(client.jetstream.request("CONSUMER.INFO.EVENTS.outboxd", &json!({}))).expect("an answer");
        if info["error"].is_null() { Ok(info) } else { Err(info) }
    })
}

fn edit_consumer(client: &Client, settings: &Value) {
    put_consumer(client, &merged(consumer_info(client)["config"].clone(), settings));
}

#[track_caller]
fn assert_settings(client: &Client, settings: &Value) {
    let config = consumer_info(client)["config"].clone();
    assert_eq!(merged(config.clone(), settings), config);
}

fn await_pulling(node: &Node) {
    await_status(node, "the inbox pulls", s(20), |status| status["inbox"]["connected"] == true);
}

/// Each event was applied once and in stream order, and no session failed on the way.
fn assert_consumed(world: &World, node: &Node, events: i64) {
    assert_each_once_and_at_rest(world, node, events);
    let disordered = "SELECT count(*) FROM (SELECT event_id, lag(event_id) OVER (ORDER BY n) AS before FROM effects)
        WHERE before > event_id";
    assert_eq!(application::query_i64(&node.database(), disordered).expect("readable"), 0);
    assert!(!node.log().contains("not pulling"), "{}", node.log());
}

#[test]
fn the_lowest_limits_of_server_account_and_stream_apply() {
    let account = "accounts { A { jetstream { max_ack_pending: 50 }, users: [{ user: a }] } }\nno_auth_user: a";
    let server = "limits { max_ack_pending: 100, max_request_batch: 7 }";
    for (stream, max_ack_pending) in [(json!({}), 50), (json!({ "consumer_limits": { "max_ack_pending": 1 } }), 1)] {
        let world = World::planned(ServerOptions {
            extra: account.into(),
            jetstream: server.into(),
            ..ServerOptions::default()
        });
        let (client, mut node) = (world.client(), consumer(&world));
        create_stream(&client, &stream);
        publish(&world, &mut EventGenerator::new("asset", 3), 120);
        node.start().expect("up");
        assert_consumed(&world, &node, 120);
        let limits = format!("limits: max_ack_pending {max_ack_pending}, max_batch 7");
        Report::of(&node).says("inbox", "ok", &limits, "");
    }
}

#[test]
fn events_that_wait_do_not_use_up_max_ack_pending() {
    let world = World::new();
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({ "consumer_limits": { "max_ack_pending": 2 } }));
    let database = application::open(&node.database()).expect("open");
    database.execute_batch("ALTER TABLE effects RENAME TO later").expect("renamed");
    publish(&world, &mut EventGenerator::new("asset", 1), 30);
    node.start().expect("up");
    await_status(&node, "all events wait", s(20), |status| status["inbox"]["durables"][0]["waiting"] == 30);
    database.execute_batch("ALTER TABLE later RENAME TO effects").expect("renamed");
    assert_consumed(&world, &node, 30);
}

#[test]
fn the_limits_of_an_administrators_consumer_survive_its_update_and_its_recreation() {
    let world = World::new();
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({}));
    let limits = json!({
        "max_ack_pending": 20, "max_batch": 10, "max_bytes": 2_000, "max_expires": SECOND, "max_waiting": 1,
        "inactive_threshold": 600 * SECOND, "mem_storage": true,
    });
    create_consumer(&client, &limits);
    // the events in the middle exceed max_bytes
    publish(&world, &mut EventGenerator::new("a", 3), 60);
    publish(&world, &mut EventGenerator::new("b", 3).with_payload_size(5_000), 3);
    publish(&world, &mut EventGenerator::new("c", 3), 60);
    node.start().expect("up");
    assert_consumed(&world, &node, 123);
    assert_settings(&client, &merged(limits.clone(), &json!({ "ack_wait": 2 * SECOND })));

    // another client takes a message, so the consumer no longer matches the database
    node.stop(s(20)).expect("stopped");
    let created = consumer_info(&client)["created"].clone();
    publish(&world, &mut EventGenerator::new("d", 3), 5);
    let durable: PullConsumer =
        client.block_on(client.jetstream.get_consumer_from_stream("outboxd", "EVENTS")).expect("it exists");
    eventually("a message for another client", s(20), || {
        let fetched = client.block_on(async {
            durable.fetch().max_messages(1).expires(s(1) / 2).messages().await.expect("asked").next().await
        });
        fetched.and_then(Result::ok).map(drop).ok_or("none")
    });
    node.start().expect("up");
    assert_consumed(&world, &node, 128);
    assert_ne!(consumer_info(&client)["created"], created);
    assert_settings(&client, &limits);
}

#[test]
fn max_waiting_of_one_does_not_stall_a_backlog() {
    let world = World::new();
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({}));
    create_consumer(&client, &json!({ "max_waiting": 1, "max_ack_pending": 3 }));
    publish(&world, &mut EventGenerator::new("asset", 3), 100);
    node.set("inbox.batch", 10).start().expect("up");
    assert_consumed(&world, &node, 100);
}

#[test]
fn limits_that_are_lowered_during_a_session_apply_at_the_next_request() {
    let world = World::new();
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({}));
    node.set("inbox.batch", 10).start().expect("up");
    await_pulling(&node);
    let pulls = client.subscribe(PULLS).expect("listening");
    let (mut events, mut total) = (EventGenerator::new("asset", 3), 0);
    for limit in [json!({ "max_batch": 5 }), json!({ "max_expires": 10 * SECOND }), json!({ "max_bytes": 3_000 })] {
        edit_consumer(&client, &limit);
        publish(&world, &mut events, 30);
        total += 30;
        assert_consumed(&world, &node, total);
        assert_settings(&client, &limit);
    }
    assert!(pulls.count() < 60, "{} pull requests for 90 events", pulls.count());
}

#[test]
fn a_tiny_max_expires_does_not_cause_a_busy_loop() {
    let world = World::new();
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({}));
    create_consumer(&client, &json!({ "max_expires": SECOND / 100 }));
    let (pulls, begun) = (client.subscribe(PULLS).expect("listening"), Instant::now());
    node.start().expect("up");
    eventually("eleven requests", s(20), || if pulls.count() > 10 { Ok(()) } else { Err(pulls.count()) });
    assert!(begun.elapsed() >= s(2), "eleven requests in {:?}", begun.elapsed());
    publish(&world, &mut EventGenerator::new("asset", 3), 10);
    assert_consumed(&world, &node, 10);
}

#[test]
fn a_refusal_that_no_limit_explains_is_logged_and_the_consumer_is_corrected() {
    let world = World::new();
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({}));
    node.set("inbox.batch", 2).start().expect("up");
    await_pulling(&node);
    edit_consumer(&client, &json!({ "priority_groups": ["a"], "priority_policy": "overflow" }));
    publish(&world, &mut EventGenerator::new("asset", 3), 20);
    assert_each_once_and_at_rest(&world, &node, 20);
    let refusal = "the server refuses pull requests: Bad Request - Priority Group missing";
    assert!(node.log().contains(refusal), "{}", node.log());
}

#[test]
fn a_consumer_limit_of_the_account_is_named_in_log_status_and_doctor() {
    let world = World::with("accounts { A { jetstream { max_consumers: 1 }, users: [{ user: a }] } }\nno_auth_user: a");
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({}));
    create_consumer(&client, &json!({ "durable_name": "other" }));
    publish(&world, &mut EventGenerator::new("asset", 3), 5);
    node.start().expect("up");
    let limit = "maximum consumers limit reached";
    await_status(&node, "the reason", s(20), |status| status["inbox"]["reason"].to_string().contains(limit));
    Report::of(&node).says("inbox", "warn", limit, "");
    assert!(node.log().contains(limit), "{}", node.log());
    client.block_on(client.jetstream.delete_consumer_from_stream("other", "EVENTS")).expect("deleted");
    assert_each_once_and_at_rest(&world, &node, 5);
}

#[test]
fn a_pause_is_reported_and_survives_restarts() {
    const UNTIL: &str = "2999-01-01T00:00:00Z";
    let mut world = World::new();
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({}));
    let mut events = EventGenerator::new("asset", 3);
    publish(&world, &mut events, 5);
    node.start().expect("up");
    assert_consumed(&world, &node, 5);

    api(&client, "CONSUMER.PAUSE.EVENTS.outboxd", &json!({ "pause_until": UNTIL }));
    publish(&world, &mut events, 5);
    let paused = format!("paused until {UNTIL}");
    let assert_paused = |node: &Node| {
        let status = await_status(node, "the pause", s(20), |status| status["troubles"].to_string().contains(&paused));
        assert_eq!(status["inbox"]["connected"], false);
        Report::of(node).says("inbox", "warn", &paused, "nats consumer resume EVENTS outboxd");
        await_effects(node, 5, "nothing is applied during the pause");
    };
    assert_paused(&node);

    // after a lost connection the inbox reads the stream directly, unless it is paused
    world.nats.stop().expect("stopped");
    await_status(&node, "the outage", s(20), |status| !status["troubles"].to_string().contains(&paused));
    world.nats.restart().expect("started");
    assert_paused(&node);

    // a position behind that of the consumer makes the inbox re-create it
    let client = world.client();
    node.stop(s(20)).expect("stopped");
    let created = consumer_info(&client)["created"].clone();
    let database = application::open(&node.database()).expect("open");
    database.execute_batch("UPDATE outboxd_inbox_position SET settled_seq = 4").expect("updated");
    node.start().expect("up");
    assert_paused(&node);
    assert_ne!(consumer_info(&client)["created"], created);

    api(&client, "CONSUMER.PAUSE.EVENTS.outboxd", &json!({}));
    assert_each_once_and_at_rest(&world, &node, 10);
    await_pulling(&node);
    Report::of(&node).says("inbox", "ok", "0 messages behind", "");
}

#[test]
fn the_end_of_a_pause_is_noticed_without_a_message() {
    let world = World::new();
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({}));
    create_consumer(&client, &json!({ "pause_until": "2999-01-01T00:00:00Z" }));
    node.start().expect("up");
    await_status(&node, "the pause", s(20), |status| status["inbox"]["reason"].to_string().contains("paused"));
    api(&client, "CONSUMER.PAUSE.EVENTS.outboxd", &json!({}));
    await_pulling(&node);
}

#[test]
fn delete_markers_are_skipped_and_the_position_passes_them() {
    let world = World::new();
    let (client, mut node) = (world.client(), consumer(&world));
    create_stream(&client, &json!({ "allow_msg_ttl": true, "subject_delete_marker_ttl": 600 * SECOND }));
    node.start().expect("up");
    await_pulling(&node);
    publish(&world, &mut EventGenerator::new("asset", 3), 3);
    await_effects(&node, 3, "the events");
    // the three subjects expire, and each leaves a marker
    client.update_stream("EVENTS", |config| (config.max_age, config.duplicate_window) = (s(2), s(1))).expect("changed");
    let settled = |seq: u64| {
        let status = await_status(&node, "the position", s(20), |s| s["inbox"]["durables"][0]["settled_seq"] == seq);
        (status["inbox"]["processed"].clone(), status["inbox"]["dead"].clone())
    };
    assert_eq!(settled(6), (json!(3), json!(0)));
    client.update_stream("EVENTS", |config| config.max_age = s(600)).expect("changed");
    client.publish("events.empty", &[], b"").expect("published");
    assert_eq!(settled(7), (json!(3), json!(1)), "an empty message without the marker header is dead");
}
