//! Rows as nobody should write them, and somebody does: each becomes a legal message, or fails alone with its reason.

use std::collections::BTreeSet;

use outboxd_lab::application::{self, EventGenerator, NewEvent};
use outboxd_lab::node::Node;

use super::support::{World, assert_proven, await_published, count, eventually, s};

const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
    schema_version, payload_json) VALUES (?1, ?2, ?3, 1, ?4, 1, '{}')";

/// The connection was never lost, and the server had nothing to complain about.
fn assert_undisturbed(world: &World, node: &Node) {
    assert_eq!(node.status().expect("status")["nats"]["reconnects"], 0);
    let log = world.nats.log();
    let complaints: Vec<&str> = log.lines().filter(|line| line.contains("[ERR]")).collect();
    assert!(complaints.is_empty(), "{complaints:#?}");
}

#[test]
fn whatever_an_id_or_a_type_holds_its_subject_is_legal() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let mut application = world.application(&node);
    let words = [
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
    for (n, word) in words.iter().enumerate() {
        let connection = application.connection();
        connection.execute(INSERT, (format!("id-{n}"), "order", word, "order.changed")).expect("as an id");
        connection.execute(INSERT, (format!("kind-{n}"), word, "1", "changed")).expect("as a type");
        connection.execute(INSERT, (format!("event-{n}"), "order", format!("e{n}"), word)).expect("as an event");
    }
    connection_insert_long(&mut application);
    node.start().expect("up");
    await_published(&node, words.len() * 3, s(30));
    eventually("the long one has failed", s(10), || if count(&node, "failed") == 1 { Ok(()) } else { Err("not yet") });
    let reason =
        application::query_string(&node.database(), "SELECT last_error FROM outbox_events WHERE status = 'failed'");
    assert!(reason.expect("a reason").contains("subject"));

    let messages = world.client().messages("EVENTS").expect("the stream");
    let mut subjects = BTreeSet::new();
    for message in &messages {
        let legal = message
            .subject
            .split('.')
            .all(|token| !token.is_empty() && token.bytes().all(|b| b.is_ascii_graphic() && b != b'*' && b != b'>'));
        assert!(legal && message.subject.starts_with("events."), "{:?}", message.subject);
        assert!(subjects.insert(&message.subject), "two events on {:?}", message.subject);
    }
    assert_eq!(messages.len(), words.len() * 3);
    assert_undisturbed(&world, &node);
}

fn connection_insert_long(application: &mut application::Application) {
    let row = ("long", "order", "x".repeat(2_000), "order.changed");
    application.connection().execute(INSERT, row).expect("only the relay knows the template");
}

#[test]
fn a_message_that_just_fits_goes_out_and_one_byte_more_fails_until_the_limit_is_raised() {
    let mut world = World::with("max_payload: 64KB");
    let mut node = world.node("plant-a");
    let mut application = world.application(&node);
    let event =
        |n: usize, filler: usize| NewEvent::asset(&format!("evt-{n}"), &format!("a{n}"), 1, &"x".repeat(filler));
    application.commit(&[event(1, 0)]).expect("committed");
    node.start().expect("up");
    await_published(&node, 1, s(20));
    let first = world.client().messages("EVENTS").expect("the stream").remove(0);
    let lines: usize = first.headers.iter().map(|(name, value)| name.len() + 2 + value.len() + 2).sum();
    let room = 65_536 - "NATS/1.0\r\n\r\n".len() - lines - first.payload.len();

    application.commit(&[event(2, room), event(3, room + 1), event(4, 5 << 20), event(5, 0)]).expect("committed");
    await_published(&node, 3, s(20));
    eventually("both have failed", s(20), || if count(&node, "failed") == 2 { Ok(()) } else { Err("not yet") });
    let reason =
        application::query_string(&node.database(), "SELECT last_error FROM outbox_events WHERE event_id = 'evt-3'");
    let reason = reason.expect("a reason");
    assert!(reason.contains("65536") && reason.contains("65537"), "{reason}");
    assert_undisturbed(&world, &node);

    world.nats.reconfigure("max_payload: 8MB").expect("reloaded");
    eventually("the new limit", s(10), || {
        if world.nats.log().contains("max_payload = ") { Ok(()) } else { Err("not yet") }
    });
    node.cli(&["events", "retry", "evt-3", "evt-4"]).expect("it ran").ok().expect("put back");
    await_published(&node, 5, s(20));
    assert_proven(&world);
}

#[test]
fn a_message_above_the_limit_of_the_stream_fails_with_size_and_limit() {
    let world = World::new();
    let mut node = world.node("plant-a");
    world.client().create_stream("EVENTS", &["events.>"], |config| config.max_message_size = 1_024).expect("made");
    let events = [NewEvent::asset("small", "a1", 1, "x"), NewEvent::asset("large", "a2", 1, &"x".repeat(2_000))];
    world.application(&node).commit(&events).expect("committed");
    node.start().expect("up");
    await_published(&node, 1, s(20));
    eventually("the large one has failed", s(20), || if count(&node, "failed") == 1 { Ok(()) } else { Err("not yet") });
    let reason =
        application::query_string(&node.database(), "SELECT last_error FROM outbox_events WHERE status = 'failed'");
    let reason = reason.expect("a reason");
    assert!(reason.contains("1024 bytes") && reason.contains("max_msg_size"), "{reason}");
}

#[test]
fn bad_rows_at_the_head_stop_nobody_and_are_told_once() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("relay.batch", 10).set("relay.publishers", 1);
    let mut application = world.application(&node);
    for n in 0..15 {
        let row = (format!("bad-{n}"), "order", format!("{n}{}", "x".repeat(2_000)), "order.changed");
        application.connection().execute(INSERT, row).expect("inserted");
    }
    application.commit(&EventGenerator::new("good", 20).take(100)).expect("committed");
    node.start().expect("up");
    await_published(&node, 100, s(20));
    const TOLD: &str =
        "SELECT count(*) FROM outbox_events WHERE status = 'failed' AND last_error <> '' AND attempt_count = 1";
    assert_eq!(application::query_i64(&node.database(), TOLD).expect("readable"), 15);
    // a cause that repeats itself is a few lines, and a count once its time is over
    let lines = node.log().matches("event failed").count();
    assert!((1..=6).contains(&lines), "{lines} lines: {}", node.log());
    assert_proven(&world);
}

#[test]
fn a_time_means_the_same_in_every_form() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let mut application = world.application(&node);
    let forms = [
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
    for (n, (form, offset, zone)) in forms.iter().enumerate() {
        for (name, from_now) in [("past", "-1 hour"), ("future", "+1 hour")] {
            let row = (format!("{name}-{n}"), form, from_now, format!("{offset} hours"), zone);
            application.connection().execute(AT, row).unwrap_or_else(|e| panic!("{form}{zone}: {e}"));
        }
    }
    for not_a_time in ["20261007", "202610070120", "tomorrow", "2026-13-01 00:00:00"] {
        let row = ("never", not_a_time, "+0 hours", "0 hours", "");
        assert!(application.connection().execute(AT, row).is_err(), "{not_a_time}");
    }
    application.commit(&[NewEvent::asset("last", "last", 1, "x")]).expect("committed");
    node.start().expect("up");
    await_published(&node, forms.len() + 1, s(20));
    let ids = world.client().messages("EVENTS").expect("the stream");
    let ids: BTreeSet<&str> = ids.iter().map(|m| m.header("ce-id")).collect();
    let mut wanted: BTreeSet<String> = (0..forms.len()).map(|n| format!("past-{n}")).collect();
    wanted.insert("last".into());
    assert_eq!(ids, wanted.iter().map(String::as_str).collect());
}

#[test]
fn a_capital_m_is_a_warning_in_every_place_that_reads_a_duration() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("retention.audit", "5M");
    node.start().expect("up");
    assert!(node.log().contains("means months"), "{}", node.log());
    for command in [&["config", "check"][..], &["doctor"], &["events", "list", "--older-than", "3M"]] {
        let answer = node.cli(command).expect("an answer");
        assert_eq!(format!("{}{}", answer.stdout, answer.stderr).matches("means months").count(), 1, "{answer:?}");
    }
    let answer = node.cli(&["events", "list", "--older-than", "7D"]).expect("an answer");
    assert_eq!((answer.code, answer.stderr.contains("warning")), (Some(0), false), "{answer:?}");
}
