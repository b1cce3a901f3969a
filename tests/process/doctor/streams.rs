//! Tests of `doctor` on streams with unusual persistence, retention, placement or republishing.

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{PersistenceMode, Republish, RetentionPolicy, Source};
use outboxd_lab::application::EventGenerator;
use outboxd_lab::nats_client::Client;

use crate::support::doctor::DoctorReport;
use crate::support::{World, await_log, await_published, eventually, processed_count, query_i64, s};

fn add_consumer(client: &Client, config: pull::Config) {
    client.block_on(client.jetstream.create_consumer_on_stream(config, "EVENTS")).expect("create consumer");
}

fn durable(name: &str, filter: &str) -> pull::Config {
    pull::Config { durable_name: Some(name.into()), filter_subject: filter.into(), ..pull::Config::default() }
}

fn mentions(report: &DoctorReport, text: &str) -> bool {
    report.findings.iter().any(|finding| finding.to_string().contains(text))
}

#[test]
fn async_persistence_is_a_warning_in_doctor_and_log() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let client = world.client();
    client
        .create_stream("EVENTS", &["events.>"], |c| c.persist_mode = Some(PersistenceMode::Async))
        .expect("create stream");
    let report = DoctorReport::run(&node);
    report.assert_finding("stream", "warn", "persist_mode is async", "even with sync_interval: always");
    assert!(!mentions(&report, "loses power") && !mentions(&report, "--allow-batch"), "{:#?}", report.findings);
    node.start().expect("start daemon");
    await_log(&node, "persist_mode is async", s(20));
}

#[test]
fn interest_retention_is_a_warning_while_a_subject_has_no_consumer() {
    let world = World::new();
    let client = world.client();
    let node = world.node("plant-a");
    client.create_stream("EVENTS", &["events.>"], |c| c.retention = RetentionPolicy::Interest).expect("create stream");
    add_consumer(&client, durable("orders", "events.order.>"));
    let report = DoctorReport::run(&node);
    report.assert_finding("stream", "warn", "its consumers only cover events.order.>", "add a consumer");
    report.assert_finding("publishing", "warn", "acknowledges and drops events.asset.", "add a consumer");

    add_consumer(&client, durable("assets", "events.asset.>"));
    let report = DoctorReport::run(&node);
    report.assert_finding("stream", "warn", "only cover events.asset.>, events.order.>", "");
    report.assert_finding("publishing", "ok", "goes to EVENTS", "");

    add_consumer(&client, durable("all", ""));
    let report = DoctorReport::run(&node);
    assert!(!mentions(&report, "only cover"), "{:#?}", report.findings);
}

#[test]
fn consumer_limits_that_block_inbox_or_lose_events_are_reported() {
    let world = World::new();
    let client = world.client();
    let mut node = world.node("plant-b");
    node.set("relay.enabled", false).add_handler("*", "store", "").write_config().expect("write config");
    let limited =
        |c: &mut async_nats::jetstream::stream::Config| (c.retention, c.max_consumers) = (RetentionPolicy::Interest, 1);
    client.create_stream("EVENTS", &["events.>"], limited).expect("create stream");
    add_consumer(&client, pull::Config { inactive_threshold: s(600), ..durable("other", "events.>") });
    DoctorReport::run(&node).assert_finding("inbox", "fail", "max_consumers of 1", "nats consumer ls EVENTS");
    node.set("inbox.durable", "other").write_config().expect("write config");
    DoctorReport::run(&node).assert_finding(
        "inbox",
        "warn",
        "events are lost if the inbox is down for 10m",
        "inactive_threshold",
    );
}

#[test]
fn stream_in_another_account_is_not_a_failure() {
    for (allow_trace, detail) in [(false, "goes to account A"), (true, "goes to EVENTS")] {
        let world = World::with_server_config(&format!(
            r#"no_auth_user: b
            accounts {{
              A {{ jetstream: enabled, exports: [
                {{ service: "events.>", allow_trace: {allow_trace} }}, {{ service: "$JS.API.>", response_type: stream }}] }}
              B {{ users: [{{ user: b }}], imports: [
                {{ service: {{ account: A, subject: "events.>" }} }}, {{ service: {{ account: A, subject: "$JS.API.>" }} }}] }}
            }}"#
        ));
        let mut node = world.node("plant-a");
        node.set("stream.max_age", "30d").start().expect("start daemon");
        world.application(&node).commit(&EventGenerator::new("asset", 2).take(4)).expect("commit");
        await_published(&node, 4, s(20));
        let report = DoctorReport::run(&node);
        report.assert_finding("publishing", "ok", detail, "");
        assert!(report.problems().is_empty(), "{:#?}", report.problems());
    }
}

#[test]
fn events_can_be_copied_by_sourcing_but_not_by_republish() {
    let world = World::new();
    let client = world.client();
    let mut node = world.node("plant-a");
    let republish =
        Republish { source: "events.*.>".into(), destination: "copy.{{wildcard(1)}}.>".into(), headers_only: false };
    let republishing =
        |c: &mut async_nats::jetstream::stream::Config| (c.republish, c.allow_atomic_publish) = (Some(republish), true);
    client.create_stream("EVENTS", &["events.>"], republishing).expect("create stream");
    assert!(!mentions(&DoctorReport::run(&node), "republish"), "plain subscribers are not affected");

    client.create_stream("COPY", &["copy.asset.>"], |_| ()).expect("create stream");
    DoctorReport::run(&node).assert_finding("stream", "warn", "republish feeds the stream COPY", "--source=EVENTS");
    let subscriber = client.subscribe("copy.>").expect("subscribe");
    world.application(&node).commit(&EventGenerator::new("asset", 2).take(40)).expect("commit");
    node.start().expect("start daemon");
    await_published(&node, 40, s(20));
    // The header alone causes the rejection. Once the last message is in COPY, all earlier ones have reached it.
    client.publish("events.asset.with", &[("Nats-Expected-Stream", "EVENTS")], b"{}").expect("publish");
    client.publish("events.asset.without", &[], b"{}").expect("publish");
    eventually("the republished messages", s(20), || {
        match (subscriber.count(), client.count("COPY").expect("read stream")) {
            (42, 1..) => Ok(()),
            seen => Err(format!("{seen:?}")),
        }
    });
    let stored: Vec<String> = client.messages("COPY").expect("read stream").into_iter().map(|m| m.subject).collect();
    assert_eq!(stored, ["copy.asset.without"]);

    let source = Source { name: "EVENTS".into(), ..Source::default() };
    client.create_stream("ARCHIVE", &[], |c| c.sources = Some(vec![source])).expect("create stream");
    let mut reader = world.node("plant-b");
    reader
        .set("relay.enabled", false)
        .set("inbox.stream", "ARCHIVE")
        .add_handler("*", "store", "")
        .start()
        .expect("start daemon");
    eventually("the sourced events", s(20), || Some(processed_count(&reader)).filter(|n| *n == 40).ok_or("fewer"));
    let from_relay = "SELECT count(*) FROM inbox_events WHERE state = 'stored' AND source = 'plant-a'";
    assert_eq!(query_i64(&reader, from_relay), 40);
}
