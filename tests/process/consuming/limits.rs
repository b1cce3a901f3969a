//! Tests of the inbox under limits set on the server, account, stream or consumer.

use std::time::Instant;

use async_nats::jetstream::consumer::PullConsumer;
use futures_util::StreamExt;
use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::nats_client::Client;
use outboxd_lab::node::Node;
use outboxd_lab::server::ServerOptions;
use serde_json::{Value, json};

use super::{assert_applied_once_and_drained, await_effects, consumer, publish};
use crate::support::doctor::DoctorReport;
use crate::support::{World, await_status, eventually, query_i64, s};

const SECOND: u64 = 1_000_000_000;
const PULLS: &str = "$JS.API.CONSUMER.MSG.NEXT.>";

/// Sends a request to the JetStream API and asserts that it succeeds.
fn api(client: &Client, subject: &str, body: &Value) -> Value {
    let response: Value = client.block_on(client.jetstream.request(subject.to_owned(), body)).expect("send request");
    assert!(response["error"].is_null(), "{subject}: {response}");
    response
}

fn merged(mut config: Value, settings: &Value) -> Value {
    config.as_object_mut().expect("JSON object").extend(settings.as_object().expect("JSON object").clone());
    config
}

fn create_stream(client: &Client, settings: &Value) {
    api(client, "STREAM.CREATE.EVENTS", &merged(json!({ "name": "EVENTS", "subjects": ["events.>"] }), settings));
}

/// Creates a stream with these settings, and a consuming node that is not started.
fn stream_with_consumer(settings: &Value) -> (World, Client, Node) {
    let world = World::new();
    let client = world.client();
    let node = consumer(&world);
    create_stream(&client, settings);
    (world, client, node)
}

fn put_consumer(client: &Client, config: &Value) {
    let subject = format!("CONSUMER.CREATE.EVENTS.{}", config["durable_name"].as_str().expect("durable name"));
    api(client, &subject, &json!({ "stream_name": "EVENTS", "config": config }));
}

fn create_consumer(client: &Client, settings: &Value) {
    let config = json!({ "durable_name": "outboxd", "ack_policy": "explicit", "filter_subject": "events.>" });
    put_consumer(client, &merged(config, settings));
}

fn consumer_info(client: &Client) -> Value {
    eventually("the consumer", s(20), || {
        let info: Value = client
            .block_on(client.jetstream.request("CONSUMER.INFO.EVENTS.outboxd", &json!({})))
            .expect("send request");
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
    await_status(node, "the inbox to start pulling", s(20), |status| status["inbox"]["connected"] == true);
}

/// Asserts that each event was applied once and in stream order, and that no pull session failed.
fn assert_consumed(world: &World, node: &Node, events: i64) {
    assert_applied_once_and_drained(world, node, events);
    let out_of_order = "SELECT count(*) FROM (SELECT event_id, lag(event_id) OVER (ORDER BY n) AS before FROM effects)
        WHERE before > event_id";
    assert_eq!(query_i64(node, out_of_order), 0);
    assert!(!node.log().contains("not pulling"), "{}", node.log());
}

#[test]
fn lowest_of_server_account_and_stream_limits_applies() {
    let account = "accounts { A { jetstream { max_ack_pending: 50 }, users: [{ user: a }] } }\nno_auth_user: a";
    let server = "limits { max_ack_pending: 100, max_request_batch: 7 }";
    for (stream, max_ack_pending) in [(json!({}), 50), (json!({ "consumer_limits": { "max_ack_pending": 1 } }), 1)] {
        let world = World::with_options(ServerOptions {
            extra: account.into(),
            jetstream: server.into(),
            ..ServerOptions::default()
        });
        let client = world.client();
        let mut node = consumer(&world);
        create_stream(&client, &stream);
        publish(&world, &mut EventGenerator::new("asset", 3), 120);
        node.start().expect("start daemon");
        assert_consumed(&world, &node, 120);
        let limits = format!("limits: max_ack_pending {max_ack_pending}, max_batch 7");
        DoctorReport::run(&node).assert_finding("inbox", "ok", &limits, "");
    }
}

#[test]
fn waiting_events_do_not_count_against_max_ack_pending() {
    let (world, _client, mut node) = stream_with_consumer(&json!({ "consumer_limits": { "max_ack_pending": 2 } }));
    let database = application::open(&node.database()).expect("open database");
    database.execute_batch("ALTER TABLE effects RENAME TO later").expect("rename table");
    publish(&world, &mut EventGenerator::new("asset", 1), 30);
    node.start().expect("start daemon");
    await_status(&node, "all events to be waiting", s(20), |status| status["inbox"]["durables"][0]["waiting"] == 30);
    database.execute_batch("ALTER TABLE later RENAME TO effects").expect("rename table");
    assert_consumed(&world, &node, 30);
}

#[test]
fn consumer_limits_survive_update_and_recreation() {
    let (world, client, mut node) = stream_with_consumer(&json!({}));
    let limits = json!({
        "max_ack_pending": 20, "max_batch": 10, "max_bytes": 2_000, "max_expires": SECOND, "max_waiting": 1,
        "inactive_threshold": 600 * SECOND, "mem_storage": true, "description": "ask the billing team",
    });
    create_consumer(&client, &merged(limits.clone(), &json!({ "metadata": { "team": "billing" } })));
    // The three events in the middle exceed `max_bytes`.
    publish(&world, &mut EventGenerator::new("a", 3), 60);
    publish(&world, &mut EventGenerator::new("b", 3).with_payload_size(5_000), 3);
    publish(&world, &mut EventGenerator::new("c", 3), 60);
    node.start().expect("start daemon");
    assert_consumed(&world, &node, 123);
    assert_settings(&client, &merged(limits.clone(), &json!({ "ack_wait": 2 * SECOND })));

    // Let another client fetch a message, so that the consumer no longer matches the database.
    node.stop(s(20)).expect("stop");
    let created = consumer_info(&client)["created"].clone();
    publish(&world, &mut EventGenerator::new("d", 3), 5);
    let durable: PullConsumer =
        client.block_on(client.jetstream.get_consumer_from_stream("outboxd", "EVENTS")).expect("get consumer");
    eventually("a message for another client", s(20), || {
        let fetched = client.block_on(async {
            durable.fetch().max_messages(1).expires(s(1) / 2).messages().await.expect("fetch").next().await
        });
        fetched.and_then(Result::ok).map(drop).ok_or("none")
    });
    node.start().expect("start daemon");
    assert_consumed(&world, &node, 128);
    assert_ne!(consumer_info(&client)["created"], created);
    assert_settings(&client, &limits);
    let metadata = &consumer_info(&client)["config"]["metadata"];
    assert_eq!([&metadata["team"], &metadata["outboxd.source"]], ["billing", "plant-b"]);
}

#[test]
fn max_waiting_of_one_does_not_stall_a_backlog() {
    let (world, client, mut node) = stream_with_consumer(&json!({}));
    create_consumer(&client, &json!({ "max_waiting": 1, "max_ack_pending": 3 }));
    publish(&world, &mut EventGenerator::new("asset", 3), 100);
    node.set("inbox.batch", 10).start().expect("start daemon");
    assert_consumed(&world, &node, 100);
}

#[test]
fn limits_lowered_during_session_apply_to_next_pull() {
    let (world, client, mut node) = stream_with_consumer(&json!({}));
    node.set("inbox.batch", 10).start().expect("start daemon");
    await_pulling(&node);
    let pulls = client.subscribe(PULLS).expect("subscribe");
    let mut events = EventGenerator::new("asset", 3);
    let mut total = 0;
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
fn tiny_max_expires_does_not_cause_busy_loop() {
    let (world, client, mut node) = stream_with_consumer(&json!({}));
    create_consumer(&client, &json!({ "max_expires": SECOND / 100 }));
    let pulls = client.subscribe(PULLS).expect("subscribe");
    let start = Instant::now();
    node.start().expect("start daemon");
    eventually("eleven requests", s(20), || if pulls.count() > 10 { Ok(()) } else { Err(pulls.count()) });
    assert!(start.elapsed() >= s(2), "eleven requests in {:?}", start.elapsed());
    publish(&world, &mut EventGenerator::new("asset", 3), 10);
    assert_consumed(&world, &node, 10);
}

#[test]
fn unexplained_pull_rejection_is_logged_and_consumer_is_updated() {
    let (world, client, mut node) = stream_with_consumer(&json!({}));
    node.set("inbox.batch", 2).start().expect("start daemon");
    await_pulling(&node);
    edit_consumer(&client, &json!({ "priority_groups": ["a"], "priority_policy": "overflow" }));
    publish(&world, &mut EventGenerator::new("asset", 3), 20);
    assert_applied_once_and_drained(&world, &node, 20);
    let message = "the server rejects pull requests: Bad Request - Priority Group missing";
    assert!(node.log().contains(message), "{}", node.log());
}

#[test]
fn account_consumer_limit_is_reported_in_log_status_and_doctor() {
    let world = World::with_server_config(
        "accounts { A { jetstream { max_consumers: 1 }, users: [{ user: a }] } }\nno_auth_user: a",
    );
    let client = world.client();
    let mut node = consumer(&world);
    create_stream(&client, &json!({}));
    create_consumer(&client, &json!({ "durable_name": "other" }));
    publish(&world, &mut EventGenerator::new("asset", 3), 5);
    node.start().expect("start daemon");
    let limit = "maximum consumers limit reached";
    await_status(&node, "the reason", s(20), |status| status["inbox"]["reason"].to_string().contains(limit));
    DoctorReport::run(&node).assert_finding("inbox", "warn", limit, "");
    assert!(node.log().contains(limit), "{}", node.log());
    client.block_on(client.jetstream.delete_consumer_from_stream("other", "EVENTS")).expect("delete consumer");
    assert_applied_once_and_drained(&world, &node, 5);
}

#[test]
fn consumer_pause_is_reported_and_survives_restarts() {
    const UNTIL: &str = "2999-01-01T00:00:00Z";
    let mut world = World::new();
    let client = world.client();
    let mut node = consumer(&world);
    create_stream(&client, &json!({}));
    let mut events = EventGenerator::new("asset", 3);
    publish(&world, &mut events, 5);
    node.start().expect("start daemon");
    assert_consumed(&world, &node, 5);

    api(&client, "CONSUMER.PAUSE.EVENTS.outboxd", &json!({ "pause_until": UNTIL }));
    publish(&world, &mut events, 5);
    let paused = format!("paused until {UNTIL}");
    let assert_paused = |node: &Node| {
        let status = await_status(node, "the pause", s(20), |status| status["troubles"].to_string().contains(&paused));
        assert_eq!(status["inbox"]["connected"], false);
        DoctorReport::run(node).assert_finding("inbox", "warn", &paused, "nats consumer resume EVENTS outboxd");
        await_effects(node, 5);
    };
    assert_paused(&node);

    // After a reconnect the inbox reads the stream directly, which must not bypass the pause.
    world.nats.stop().expect("stop");
    await_status(&node, "the outage", s(20), |status| !status["troubles"].to_string().contains(&paused));
    world.nats.restart().expect("restart server");
    assert_paused(&node);

    // A stored position behind the consumer's makes the inbox recreate the consumer.
    let client = world.client();
    node.stop(s(20)).expect("stop");
    let created = consumer_info(&client)["created"].clone();
    let database = application::open(&node.database()).expect("open database");
    database.execute_batch("UPDATE outboxd_inbox_position SET settled_seq = 4").expect("update");
    node.start().expect("start daemon");
    assert_paused(&node);
    assert_ne!(consumer_info(&client)["created"], created);

    api(&client, "CONSUMER.PAUSE.EVENTS.outboxd", &json!({}));
    assert_applied_once_and_drained(&world, &node, 10);
    await_pulling(&node);
    DoctorReport::run(&node).assert_finding("inbox", "ok", "0 messages behind", "");
}

#[test]
fn consumer_resume_is_detected_without_messages() {
    let (_world, client, mut node) = stream_with_consumer(&json!({}));
    create_consumer(&client, &json!({ "pause_until": "2999-01-01T00:00:00Z" }));
    node.start().expect("start daemon");
    await_status(&node, "the pause", s(20), |status| status["inbox"]["reason"].to_string().contains("paused"));
    api(&client, "CONSUMER.PAUSE.EVENTS.outboxd", &json!({}));
    await_pulling(&node);
}

#[test]
fn delete_markers_are_skipped_and_advance_position() {
    let (world, client, mut node) =
        stream_with_consumer(&json!({ "allow_msg_ttl": true, "subject_delete_marker_ttl": 600 * SECOND }));
    node.start().expect("start daemon");
    await_pulling(&node);
    publish(&world, &mut EventGenerator::new("asset", 3), 3);
    await_effects(&node, 3);
    // The messages on the three subjects expire, and each subject gets a delete marker.
    client.update_stream("EVENTS", |config| (config.max_age, config.duplicate_window) = (s(2), s(1))).expect("update");
    let counts_at = |seq: u64| {
        let status = await_status(&node, "the position", s(20), |s| s["inbox"]["durables"][0]["settled_seq"] == seq);
        (status["inbox"]["processed"].clone(), status["inbox"]["dead"].clone())
    };
    assert_eq!(counts_at(6), (json!(3), json!(0)));
    client.update_stream("EVENTS", |config| config.max_age = s(600)).expect("update");
    client.publish("events.empty", &[], b"").expect("publish");
    assert_eq!(counts_at(7), (json!(3), json!(1)), "an empty message without the marker header is a dead letter");
}
