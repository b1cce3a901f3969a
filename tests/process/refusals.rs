//! The broker refuses some events, or everything: who waits, who pays, and what is said about it.

mod size_limits;

use outboxd_lab::application::{self, EventGenerator, NewEvent};
use outboxd_lab::node::Node;

use super::support::{World, assert_proven, await_published, count, eventually, s};

/// Events that have paid for what was not their own fault.
fn paid(node: &Node) -> i64 {
    const PAID: &str = "SELECT count(*) FROM outbox_events WHERE status = 'failed'
        OR status = 'published' AND attempt_count <> 1 OR status = 'pending' AND attempt_count <> 0";
    application::query_i64(&node.database(), PAID).expect("readable")
}

/// A user who may not publish to this subject; everybody else may do all.
fn users(denied: &str) -> String {
    format!(
        "authorization {{ users: [ {{ user: app, password: s3cr3t, permissions: {{ publish: {{ deny: \"{denied}\" }} }} }}, \
         {{ user: admin, password: pw }} ] }}\nno_auth_user: admin"
    )
}

#[test]
fn a_forbidden_subject_holds_its_own_aggregate_until_it_is_allowed() {
    let mut world = World::with(&users("events.asset.k-00001.>"));
    let mut node = world.node("plant-a");
    let password = node.dir().join("password");
    std::fs::write(&password, "s3cr3t\n").expect("written");
    node.set("nats.user", "app").set("nats.password_file", password.display().to_string());
    node.set("relay.max_attempts", 1).set("relay.min_failing_for", "100ms").set("relay.backoff.cap", "500ms");
    node.start().expect("up");
    world.application(&node).commit(&EventGenerator::new("k", 5).take(50)).expect("committed");
    await_published(&node, 40, s(20));
    let parked = eventually("it is named", s(10), || match node.status() {
        Ok(status) if status["outbox"]["parked_aggregates"] == 1 => Ok(status["outbox"]["parked"][0].clone()),
        Ok(status) => Err(status["outbox"].to_string()),
        Err(e) => Err(e.to_string()),
    });
    assert_eq!(parked["aggregate"], "asset/k-00001");
    assert!(parked["reason"].as_str().unwrap_or_default().contains("events.asset.k-00001"), "{parked}");
    assert_eq!(paid(&node), 0, "a subject that is refused is nobody's attempt");

    world.nats.reconfigure(&users("events.asset.nobody.>")).expect("allowed");
    await_published(&node, 50, s(20));
    assert_eq!(paid(&node), 0);
    assert_proven(&world);
    assert!(!node.log().contains("s3cr3t"));
}

#[test]
fn a_full_stream_takes_what_it_can_and_the_rest_waits_without_noise() {
    for by_bytes in [false, true] {
        let world = World::new();
        let mut node = world.node("plant-a");
        node.set("relay.max_attempts", 1).set("relay.min_failing_for", "100ms");
        let client = world.client();
        client
            .create_stream("EVENTS", &["events.>"], |config| {
                config.discard = async_nats::jetstream::stream::DiscardPolicy::New;
                if by_bytes { config.max_bytes = 2_500 } else { config.max_messages = 2 }
            })
            .expect("made");
        node.start().expect("up");
        world.application(&node).commit(&EventGenerator::new("asset", 10).take(10)).expect("committed");
        let full = |status: &serde_json::Value| status["nats"]["reason"].to_string();
        eventually("it is told", s(20), || match node.status() {
            Ok(status) if ["full", "exceeded"].iter().any(|word| full(&status).contains(word)) => Ok(()),
            Ok(status) => Err(status["nats"].to_string()),
            Err(e) => Err(e.to_string()),
        });
        // long enough for a dozen probes
        std::thread::sleep(s(3));
        let stored = client.count("EVENTS").expect("readable") as i64;
        assert!((1..10).contains(&stored), "{stored} stored");
        assert_eq!((count(&node, "published"), count(&node, "failed"), paid(&node)), (stored, 0, 0));
        let log = node.log();
        let said = log.lines().filter(|line| line.contains("publishing cannot work")).count();
        assert!((1..=2).contains(&said), "a line a state, not a probe: {log}");
        client.update_stream("EVENTS", |config| (config.max_bytes, config.max_messages) = (-1, -1)).expect("room");
        await_published(&node, 10, s(20));
        assert_eq!(paid(&node), 0);
        assert_proven(&world);
    }
}

/// An event of a type to which the user of [`users`] may not publish.
fn order(id: &str) -> NewEvent {
    let asset = NewEvent::asset(&format!("order-{id}"), id, 1, "a pump");
    NewEvent { aggregate_type: "order".into(), event_type: "order.created".into(), ..asset }
}

#[test]
fn a_few_refused_subjects_never_keep_the_others_back() {
    let world = World::with(&users("events.order.>"));
    // each subject has room for one message: the third event of an asset is its second `updated`
    let one_each = |config: &mut async_nats::jetstream::stream::Config| {
        config.discard = async_nats::jetstream::stream::DiscardPolicy::New;
        (config.discard_new_per_subject, config.max_messages_per_subject) = (true, 1);
    };
    world.client().create_stream("EVENTS", &["events.>"], one_each).expect("made");
    let mut node = world.node("plant-a");
    let password = node.dir().join("password");
    std::fs::write(&password, "s3cr3t\n").expect("written");
    node.set("nats.user", "app").set("nats.password_file", password.display().to_string());
    // so that they are tried each second, however long it lasts
    node.set("relay.backoff.cap", "2s");
    node.start().expect("up");
    let mut application = world.application(&node);
    application.commit(&EventGenerator::new("full", 4).take(12)).expect("committed");
    application.commit(&["a", "b", "c", "d"].map(order)).expect("committed");
    await_published(&node, 8, s(20));
    eventually("refused again and again, and nothing else to do", s(30), || {
        match world.nats.log().matches("Publish Violation").count() {
            refused if refused >= 20 => Ok(()),
            refused => Err(refused),
        }
    });
    application.commit(&EventGenerator::new("free", 200).take(200)).expect("committed");
    await_published(&node, 208, s(10));
    eventually("the refused ones are named", s(10), || match node.status() {
        Ok(status) if status["outbox"]["parked_aggregates"] == 8 => Ok(()),
        Ok(status) => Err(status["outbox"].to_string()),
        Err(e) => Err(e.to_string()),
    });
    assert_eq!(paid(&node), 0);
}
