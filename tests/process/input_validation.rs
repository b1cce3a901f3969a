//! Tests of unusual and invalid input. Each outbox row either becomes a valid message or fails with a reason, without
//! affecting other rows.

use std::collections::BTreeSet;

use outboxd_lab::application::{self, EventGenerator, NewEvent};
use outboxd_lab::node::Node;

use super::support::{World, assert_delivered, await_containing, await_outbox, await_published, query_i64, run, s};

const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
    schema_version, payload_json) VALUES (?1, ?2, ?3, 1, ?4, 1, '{}')";

/// Asserts that the daemon never reconnected and that the server logged no errors.
fn assert_no_protocol_errors(world: &World, node: &Node) {
    assert_eq!(node.status().expect("get status")["nats"]["reconnects"], 0);
    let log = world.nats.log();
    let errors: Vec<&str> = log.lines().filter(|line| line.contains("[ERR]")).collect();
    assert!(errors.is_empty(), "{errors:#?}");
}

#[test]
fn any_id_or_type_yields_valid_subject() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let mut application = world.application(&node);
    let values = [
        "new item",
        "x\n",
        "x\r\nPUB y 1",
        "*",
        "orders.*.created",
        ">",
        "a..b",
        ".a",
        "a.",
        "%",
        "%2A",
        "\u{e9}",
        "\u{1}",
        "tab\there",
        "$JS.API.STREAM.DELETE.EVENTS",
        "plain",
    ];
    for (n, value) in values.iter().enumerate() {
        let connection = application.connection();
        connection
            .execute(INSERT, (format!("id-{n}"), "order", value, "order.changed"))
            .expect("insert as aggregate id");
        connection.execute(INSERT, (format!("kind-{n}"), value, "1", "changed")).expect("insert as aggregate type");
        connection
            .execute(INSERT, (format!("event-{n}"), "order", format!("e{n}"), value))
            .expect("insert as event type");
    }
    insert_oversized_id(&mut application);
    node.start().expect("start daemon");
    await_published(&node, values.len() * 3, s(30));
    await_outbox(&node, "failed", 1..=1, s(10));
    let reason =
        application::query_string(&node.database(), "SELECT last_error FROM outbox_events WHERE status = 'failed'");
    assert!(reason.expect("read last_error").contains("subject"));

    let messages = world.client().messages("EVENTS").expect("read stream");
    let mut subjects = BTreeSet::new();
    for message in &messages {
        let is_valid = message
            .subject
            .split('.')
            .all(|token| !token.is_empty() && token.bytes().all(|b| b.is_ascii_graphic() && b != b'*' && b != b'>'));
        assert!(is_valid && message.subject.starts_with("events."), "{:?}", message.subject);
        assert!(subjects.insert(&message.subject), "two events on {:?}", message.subject);
    }
    assert_eq!(messages.len(), values.len() * 3);
    assert_no_protocol_errors(&world, &node);
}

fn insert_oversized_id(application: &mut application::Application) {
    let row = ("long", "order", "x".repeat(2_000), "order.changed");
    application.connection().execute(INSERT, row).expect("subject length is not checked on insert");
}

#[test]
fn message_one_byte_over_max_payload_fails_until_limit_is_raised() {
    let mut world = World::with_server_config("max_payload: 64KB");
    let mut node = world.node("plant-a");
    let mut application = world.application(&node);
    let event =
        |n: usize, padding: usize| NewEvent::asset(&format!("evt-{n}"), &format!("a{n}"), 1, &"x".repeat(padding));
    application.commit(&[event(1, 0)]).expect("commit");
    node.start().expect("start daemon");
    await_published(&node, 1, s(20));
    let first = world.client().messages("EVENTS").expect("read stream").remove(0);
    let header_bytes: usize = first.headers.iter().map(|(name, value)| name.len() + 2 + value.len() + 2).sum();
    let available = 65_536 - "NATS/1.0\r\n\r\n".len() - header_bytes - first.payload.len();

    application
        .commit(&[event(2, available), event(3, available + 1), event(4, 5 << 20), event(5, 0)])
        .expect("commit");
    await_published(&node, 3, s(20));
    await_outbox(&node, "failed", 2..=2, s(20));
    let reason =
        application::query_string(&node.database(), "SELECT last_error FROM outbox_events WHERE event_id = 'evt-3'");
    let reason = reason.expect("read last_error");
    assert!(reason.contains("65536") && reason.contains("65537"), "{reason}");
    assert_no_protocol_errors(&world, &node);

    world.nats.reconfigure("max_payload: 8MB").expect("reload");
    await_containing("max_payload = ", s(10), || world.nats.log());
    run(&node, "events retry evt-3 evt-4");
    await_published(&node, 5, s(20));
    assert_delivered(&world);
}

#[test]
fn message_over_stream_limit_fails_with_size_and_limit() {
    let world = World::new();
    let mut node = world.node("plant-a");
    world
        .client()
        .create_stream("EVENTS", &["events.>"], |config| config.max_message_size = 1_024)
        .expect("create stream");
    let events = [NewEvent::asset("small", "a1", 1, "x"), NewEvent::asset("large", "a2", 1, &"x".repeat(2_000))];
    world.application(&node).commit(&events).expect("commit");
    node.start().expect("start daemon");
    await_published(&node, 1, s(20));
    await_outbox(&node, "failed", 1..=1, s(20));
    let reason =
        application::query_string(&node.database(), "SELECT last_error FROM outbox_events WHERE status = 'failed'");
    let reason = reason.expect("read last_error");
    assert!(reason.contains("1024 bytes") && reason.contains("max_msg_size"), "{reason}");
}

#[test]
fn invalid_rows_fail_once_and_do_not_block_others() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.batch", 10).set("relay.publishers", 1);
    let mut application = world.application(&node);
    for n in 0..15 {
        let row = (format!("bad-{n}"), "order", format!("{n}{}", "x".repeat(2_000)), "order.changed");
        application.connection().execute(INSERT, row).expect("insert");
    }
    application.commit(&EventGenerator::new("good", 20).take(100)).expect("commit");
    node.start().expect("start daemon");
    await_published(&node, 100, s(20));
    const FAILED_ONCE: &str =
        "SELECT count(*) FROM outbox_events WHERE status = 'failed' AND last_error <> '' AND attempt_count = 1";
    assert_eq!(query_i64(&node, FAILED_ONCE), 15);
    // Repeated log lines with the same cause are suppressed after the first few and summarized later.
    let lines = node.log().matches("event failed").count();
    assert!((1..=6).contains(&lines), "{lines} lines: {}", node.log());
    assert_delivered(&world);
}

#[test]
fn all_time_formats_are_equivalent() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let mut application = world.application(&node);
    let formats = [
        ("%Y-%m-%dT%H:%M:%SZ", 0, ""),
        ("%Y-%m-%d %H:%M:%S", 0, ""),
        ("%Y-%m-%d %H:%M", 0, ""),
        ("%Y-%m-%dT%H:%M:%fZ", 0, ""),
        ("%Y-%m-%d %H:%M:%S.123456", 0, ""),
        ("%Y-%m-%dT%H:%M:%S.123456789", 0, "+00:00"),
        ("%Y-%m-%dT%H:%M:%S", -5, "-05:00"),
        ("%Y-%m-%d %H:%M:%f", 9, "+09:00"),
        ("%Y-%m-%dT%H:%M:%S", 9, "+0900"),
        ("%Y-%m-%d %H:%M:%f", -5, " -0500 EST"),
        ("%s", 0, ""),
        ("%s", 0, "000"),
    ];
    const AT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
        schema_version, payload_json, available_at)
        VALUES (?1, 'asset', ?1, 1, 'asset.created', 1, '{}', strftime(?2, 'now', ?3, ?4) || ?5)";
    for (n, (format_string, offset, zone)) in formats.iter().enumerate() {
        for (name, from_now) in [("past", "-1 hour"), ("future", "+1 hour")] {
            let row = (format!("{name}-{n}"), format_string, from_now, format!("{offset} hours"), zone);
            application.connection().execute(AT, row).unwrap_or_else(|e| panic!("{format_string}{zone}: {e}"));
        }
    }
    for not_a_time in ["20261007", "202610070120", "tomorrow", "2026-13-01 00:00:00"] {
        let row = ("never", not_a_time, "+0 hours", "0 hours", "");
        assert!(application.connection().execute(AT, row).is_err(), "{not_a_time}");
    }
    application.commit(&[NewEvent::asset("last", "last", 1, "x")]).expect("commit");
    node.start().expect("start daemon");
    await_published(&node, formats.len() + 1, s(20));
    let ids = world.client().messages("EVENTS").expect("read stream");
    let ids: BTreeSet<&str> = ids.iter().map(|m| m.header("ce-id")).collect();
    let mut expected: BTreeSet<String> = (0..formats.len()).map(|n| format!("past-{n}")).collect();
    expected.insert("last".into());
    assert_eq!(ids, expected.iter().map(String::as_str).collect());
}

#[test]
fn capital_m_in_duration_warns_everywhere() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("retention.audit", "5M");
    node.start().expect("start daemon");
    assert!(node.log().contains("means months"), "{}", node.log());
    for command in [&["config", "check"][..], &["doctor"], &["events", "list", "--older-than", "3M"]] {
        let output = node.cli(command).expect("run command");
        assert_eq!(format!("{}{}", output.stdout, output.stderr).matches("means months").count(), 1, "{output:?}");
    }
    let output = node.cli(&["events", "list", "--older-than", "7D"]).expect("run command");
    assert_eq!((output.code, output.stderr.contains("warning")), (Some(0), false), "{output:?}");
}
