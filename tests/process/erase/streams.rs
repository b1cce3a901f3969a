//! Finding the messages under any subject, and what keeps them from being deleted.

use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::SubjectTransform;
use futures_util::StreamExt;

use super::{MARK, assert_erases, emit_in, erase, publish, stored};
use crate::support::{World, count_by_status, eventually, execute, s, try_run};

#[test]
fn messages_are_found_under_earlier_subjects_and_without_their_rows() {
    let world = World::new();
    let mut shop = world.node("shop");
    let mut other = world.node("other");
    publish(&mut other, &["p1"]);
    for subject in ["events.{aggregate_type}.{aggregate_id}.{event}", "events.all", "events.{event}.{aggregate_id}"] {
        shop.set("relay.subject", subject);
        publish(&mut shop, &["p1", "p10"]);
        shop.stop(s(20)).expect("stopped");
    }
    execute(&shop, "DELETE FROM outbox_events WHERE seq <= 4");
    assert_erases(&shop, "--aggregate people/nobody", 1, 3);
    let mut left = stored(&world);
    left.sort();
    assert_eq!(left, ["other p1 1", "shop p10 1", "shop p10 2", "shop p10 3"]);
}

#[test]
fn messages_are_found_under_subjects_that_no_template_gives() {
    let world = World::new();
    let mut node = world.node("shop");
    for subject in ["events.another-type.{aggregate_id}.{event}", "events.a.b.c.{aggregate_id}"] {
        node.set("relay.subject", subject);
        publish(&mut node, &["p1", "p1"]);
        node.stop(s(20)).expect("stopped");
    }
    node.set("relay.subject", "events.{aggregate_type}.{aggregate_id}.{event}").write_config().expect("write config");
    execute(&node, "DELETE FROM outbox_events WHERE seq <= 3; DELETE FROM outboxd_meta WHERE key = 'subjects'");
    assert_erases(&node, "", 1, 4);

    let transform = SubjectTransform { source: "events.>".into(), destination: "stored.>".into() };
    world.client().update_stream("EVENTS", |config| config.subject_transform = Some(transform)).expect("updated");
    publish(&mut node, &["p1", "p10"]);
    execute(&node, "DELETE FROM outbox_events");
    assert_erases(&node, "", 0, 1);
    assert_eq!(stored(&world), ["shop p10 1"]);
}

#[test]
fn erasure_waits_for_pending_events_and_durable_consumers_unless_forced() {
    let world = World::new();
    let mut node = world.node("shop");
    let client = world.client();
    publish(&mut node, &["p1"]);
    node.stop(s(20)).expect("stopped");
    let stream = client.stream("EVENTS").expect("the stream");
    let consumer = |name: &str, filter: &str| {
        let config =
            pull::Config { durable_name: Some(name.into()), filter_subject: filter.into(), ..Default::default() };
        client.block_on(stream.create_consumer(config)).expect("create consumer")
    };
    let search = consumer("search", "");
    let _ = consumer("billing", "events.orders.>");
    let assert_refused = |reason: &str| {
        let (code, message) = erase(&node, "");
        let message = message.to_string();
        assert!(code == 1 && message.contains(reason) && !message.contains("billing"), "{code}: {message}");
        assert_eq!(stored(&world).len(), 1);
    };
    assert_refused("people/p1 has 1 message that the durable consumer search has not acknowledged");
    let message =
        client.block_on(async { search.fetch().max_messages(1).messages().await.expect("pull").next().await });
    assert_refused("consumer search");
    client.block_on(message.expect("a message").expect("no error").double_ack()).expect("ack");
    eventually("the ack", s(30), || Some(erase(&node, "--dry-run")).filter(|(code, _)| *code == 0).ok_or("refused"));
    emit_in(&node.database(), "p1");
    assert_refused("people/p1 has 1 pending event");
    assert!(!try_run(&node, "audit").stdout.contains("erase"));
    assert_erases(&node, "--force", 2, 1);
    assert_eq!((count_by_status(&node, "pending"), stored(&world).len()), (0, 0));
}

#[test]
fn erasure_that_an_outage_interrupts_brings_nothing_back_and_can_be_repeated() {
    let mut world = World::new();
    let mut node = world.node("shop");
    publish(&mut node, &["p1", "p10"]);
    node.stop(s(20)).expect("stopped");
    try_run(&node, "db backup backup.db").ok().expect("backup");
    publish(&mut node, &["p1"]);
    node.stop(s(20)).expect("stopped");
    world.nats.stop().expect("stop server");
    let (code, report) = erase(&node, "");
    assert!(code == 3 && report["failures"][0].to_string().contains("stream EVENTS"), "{code}: {report:#}");
    assert!(!try_run(&node, "events show --seq 1").ok().expect("the row is still there").contains(MARK));
    assert!(try_run(&node, "audit").ok().expect("audit").contains("erase unfinished"));
    world.nats.restart().expect("start server");
    try_run(&node, "verify --repair").ok().expect("nothing differs");
    try_run(&node, "events replay --aggregate people/p1 --as-new-msg-id").ok().expect("nothing matches");
    assert_eq!(count_by_status(&node, "pending"), 0);
    assert_erases(&node, "", 0, 2);
    assert_eq!(count_by_status(&node, "published"), 1);

    let restored = try_run(&node, "db restore backup.db").ok().expect("restore");
    assert!(
        restored.contains("repeated the erasure") && restored.contains("nothing was published since"),
        "{restored}"
    );
    try_run(&node, "verify --repair").ok().expect("nothing is missing");
    publish(&mut node, &["p1"]);
    assert_eq!(stored(&world), ["shop p10 1", "shop p1 3"]);
}

#[test]
fn source_of_a_lost_database_is_named_and_its_backup_is_restored_with_a_warning() {
    let world = World::new();
    let mut node = world.node("shop");
    publish(&mut node, &["p1"]);
    node.stop(s(20)).expect("stopped");
    try_run(&node, "db backup backup.db").ok().expect("backup");
    for file in ["app.db", "app.db-wal", "app.db-shm"].map(|name| node.dir().join(name)) {
        assert!(!file.exists() || std::fs::remove_file(file).is_ok());
    }
    node.set("source", "new").write_config().and_then(|()| node.init(&[])).expect("db init");
    let (code, report) = erase(&node, "");
    assert!(code == 0 && report["remains"].to_string().contains("other sources (shop)"), "{code}: {report:#}");
    assert_eq!(stored(&world), ["shop p1 1"]);
    node.set("source", "shop").write_config().expect("write config");
    assert_erases(&node, "", 0, 1);
    let restored = try_run(&node, "db restore backup.db").ok().expect("restore");
    assert!(restored.contains("repeat those erasures"), "{restored}");
}

#[test]
fn missing_rights_are_reported() {
    let users = r#"no_auth_user: admin, authorization { users: [
        {user: admin, password: a},
        {user: blind, password: a, permissions: {publish: {deny: ["$JS.API.CONSUMER.LIST.>"]}}},
        {user: reader, password: a, permissions: {publish: {deny: ["$JS.API.STREAM.MSG.DELETE.>"]}}}] }"#;
    let world = World::with_server_config(users);
    let mut node = world.node("shop");
    let client = world.client();
    publish(&mut node, &["p1"]);
    node.stop(s(20)).expect("stopped");
    let config =
        pull::Config { durable_name: Some("billing".into()), filter_subject: "events.a".into(), ..Default::default() };
    client.block_on(client.stream("EVENTS").expect("the stream").create_consumer(config)).expect("create consumer");
    client.update_stream("EVENTS", |config| config.deny_delete = true).expect("updated");
    std::fs::write(node.dir().join("password"), "a").expect("write file");
    for (user, reason) in
        [("blind", "CONSUMER.LIST.EVENTS"), ("reader", "MSG.DELETE.EVENTS"), ("admin", "not permitted")]
    {
        node.set("nats.user", user).set("nats.password_file", "password").write_config().expect("write config");
        let (code, report) = erase(&node, "");
        assert!(code == 3 && report["failures"][0].to_string().contains(reason), "{user}: {code}: {report:#}");
    }
    assert_eq!(stored(&world), ["shop p1 1"]);
}

#[test]
fn messages_without_rows_are_found_in_earlier_streams_and_reported_for_earlier_sources() {
    let world = World::new();
    let mut node = world.node("shop");
    publish(&mut node, &["p1"]);
    node.stop(s(20)).expect("stopped");
    try_run(&node, "db backup backup.db").ok().expect("a backup");
    node.set("relay.subject", "events.v2.{event_type}");
    publish(&mut node, &["p1"]);
    node.stop(s(20)).expect("stopped");
    node.unset("relay.subject").write_config().expect("write config");
    try_run(&node, "db restore backup.db").ok().expect("restored");
    node.set("source", "north").set("stream.name", "NORTH").set("stream.subjects", vec!["north.>"]);
    node.set("relay.subject", "north.{aggregate_id}");
    publish(&mut node, &["p1"]);
    node.stop(s(20)).expect("stopped");
    execute(&node, "DELETE FROM outbox_events");

    let (code, report) = erase(&node, "");
    assert_eq!((code, report["removed"]["stream"].as_u64()), (3, Some(1)), "{report:#}");
    assert!(report["failures"].to_string().contains("EVENTS that were published as source shop"), "{report:#}");
    node.set("source", "shop").write_config().expect("write config");
    assert_erases(&node, "", 0, 2);
    assert_eq!(stored(&world), [""; 0]);
}
