//! The broker rejects some or all publishes. These tests check which events wait, whether attempts are counted, and
//! what is reported.

mod size_limits;

use outboxd_lab::application::{EventGenerator, NewEvent};
use outboxd_lab::node::Node;

use super::support::proxy::Proxy;
use super::support::{
    World, assert_delivered, await_in, await_published, await_status, count_by_status, eventually, query_i64, s,
};

/// Returns the number of events that have failed or had a failed attempt counted.
fn penalized_events(node: &Node) -> i64 {
    const PENALIZED: &str = "SELECT count(*) FROM outbox_events WHERE status = 'failed'
        OR status = 'published' AND attempt_count <> 1 OR status = 'pending' AND attempt_count <> 0";
    query_i64(node, PENALIZED)
}

/// Returns a server configuration in which the user `app` may not publish to `denied`. Anonymous clients are
/// unrestricted.
fn users(denied: &str) -> String {
    format!(
        "authorization {{ users: [ {{ user: app, password: s3cr3t, permissions: {{ publish: {{ deny: \"{denied}\" }} }} }}, \
         {{ user: admin, password: pw }} ] }}\nno_auth_user: admin"
    )
}

#[test]
fn denied_subject_delays_only_its_aggregate_until_allowed() {
    let mut world = World::with_server_config(&users("events.asset.k-00001.>"));
    let mut node = world.node("plant-a");
    let password = node.dir().join("password");
    std::fs::write(&password, "s3cr3t\n").expect("written");
    node.set("nats.user", "app").set("nats.password_file", password.display().to_string());
    node.set("relay.max_attempts", 1).set("relay.min_failing_for", "100ms").set("relay.backoff.cap", "500ms");
    node.start().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("k", 5).take(50)).expect("committed");
    await_published(&node, 40, s(20));
    let parked = eventually("the parked aggregate in the status", s(10), || match node.status() {
        Ok(status) if status["outbox"]["parked_aggregates"] == 1 => Ok(status["outbox"]["parked"][0].clone()),
        Ok(status) => Err(status["outbox"].to_string()),
        Err(e) => Err(e.to_string()),
    });
    assert_eq!(parked["aggregate"], "asset/k-00001");
    assert!(parked["reason"].as_str().unwrap_or_default().contains("events.asset.k-00001"), "{parked}");
    assert_eq!(penalized_events(&node), 0, "a denied subject does not count as an attempt");

    world.nats.reconfigure(&users("events.asset.nobody.>")).expect("allowed");
    await_published(&node, 50, s(20));
    assert_eq!(penalized_events(&node), 0);
    assert_delivered(&world);
    assert_eq!(node.log().matches("NATS rejected an event").count(), 1, "{}", node.log());
    assert!(!node.log().contains("s3cr3t"));
}

#[test]
fn full_stream_leaves_events_pending_without_flooding_the_log() {
    for by_bytes in [false, true] {
        let world = World::new();
        let mut node = world.node("plant-a");
        node.set("relay.max_attempts", 1).set("relay.min_failing_for", "100ms");
        let proxy = Proxy::start(world.nats.port());
        node.set("nats.urls", vec![proxy.url()]);
        let client = world.client();
        client
            .create_stream("EVENTS", &["events.>"], |config| {
                config.discard = async_nats::jetstream::stream::DiscardPolicy::New;
                if by_bytes { config.max_bytes = 2_500 } else { config.max_messages = 2 }
            })
            .expect("created");
        node.start().expect("daemon starts");
        world.application(&node).commit(&EventGenerator::new("asset", 10).take(10)).expect("committed");
        let reason = |status: &serde_json::Value| status["nats"]["reason"].to_string();
        await_status(&node, "the full stream in the status", s(20), |status| {
            ["full", "exceeded"].iter().any(|word| reason(status).contains(word))
        });
        proxy.await_requests(16);
        let stored = client.count("EVENTS").expect("readable") as i64;
        assert!((1..10).contains(&stored), "{stored} stored");
        assert_eq!(
            (count_by_status(&node, "published"), count_by_status(&node, "failed"), penalized_events(&node)),
            (stored, 0, 0)
        );
        let log = node.log();
        let outages_logged = log.lines().filter(|line| line.contains("publishing is not possible")).count();
        assert!((1..=2).contains(&outages_logged), "state changes are logged, probes are not: {log}");
        client
            .update_stream("EVENTS", |config| (config.max_bytes, config.max_messages) = (-1, -1))
            .expect("limits removed");
        await_published(&node, 10, s(20));
        assert_eq!(penalized_events(&node), 0);
        assert_delivered(&world);
    }
}

/// Returns an event that is published under `events.order.>`.
fn order(id: &str) -> NewEvent {
    let asset = NewEvent::asset(&format!("order-{id}"), id, 1, "a pump");
    NewEvent { aggregate_type: "order".into(), event_type: "order.created".into(), ..asset }
}

#[test]
fn rejected_subjects_do_not_block_other_aggregates() {
    let world = World::with_server_config(&users("events.order.>"));
    // Each subject holds one message. The third event of an asset is its second `updated`, so it is rejected.
    let one_per_subject = |config: &mut async_nats::jetstream::stream::Config| {
        config.discard = async_nats::jetstream::stream::DiscardPolicy::New;
        config.discard_new_per_subject = true;
        config.max_messages_per_subject = 1;
    };
    world.client().create_stream("EVENTS", &["events.>"], one_per_subject).expect("created");
    let mut node = world.node("plant-a");
    let password = node.dir().join("password");
    std::fs::write(&password, "s3cr3t\n").expect("written");
    node.set("nats.user", "app").set("nats.password_file", password.display().to_string());
    // The cap keeps the retries about a second apart, however long the test takes.
    node.set("relay.backoff.cap", "2s");
    node.start().expect("daemon starts");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("full", 4).take(12)).expect("committed");
    application.commit(&["a", "b", "c", "d"].map(order)).expect("committed");
    await_published(&node, 8, s(20));
    let rejections = || world.nats.log().matches("Publish Violation").count();
    await_in("repeated rejections on an otherwise idle relay", 20.., s(30), rejections);
    application.commit(&EventGenerator::new("free", 200).take(200)).expect("committed");
    await_published(&node, 208, s(10));
    await_status(&node, "the parked aggregates in the status", s(10), |status| {
        status["outbox"]["parked_aggregates"] == 8
    });
    assert_eq!(penalized_events(&node), 0);
}
