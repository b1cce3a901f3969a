//! `outboxd verify`, which compares the outbox with the stream, and the commands that publish events again.

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::checker::DeliveryReport;
use outboxd_lab::nats_client::StoredMessage;
use outboxd_lab::node::Node;
use serde_json::Value;

use super::support::doctor::DoctorReport;
use super::support::raw::publish_block;
use super::support::{
    World, await_outbox, await_published, count_by_status, eventually, execute, run, run_expecting, s,
};

/// Returns a stopped node that has published `total` events.
fn node_with_published(world: &World, configure: impl FnOnce(&mut Node), total: usize) -> Node {
    let mut node = world.node("plant-a");
    configure(&mut node);
    world.application(&node).commit(&EventGenerator::new("v", 3).take(total)).expect("committed");
    node.start().expect("daemon starts");
    await_published(&node, total, s(30));
    node.stop(s(20)).expect("stopped");
    node
}

/// Runs `verify --json`, and returns its exit code and report.
fn verify(node: &Node, flags: &[&str]) -> (Option<i32>, Value) {
    let output = node.cli(&[&["verify", "--json"], flags].concat()).expect("command runs");
    let report = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
    (output.code, report)
}

fn counts(report: &Value, names: &[&str]) -> Vec<u64> {
    names.iter().map(|name| report[*name].as_u64().unwrap_or_else(|| panic!("no {name} in {report}"))).collect()
}

/// Returns the `Nats-Msg-Id` of each stored copy of the event `id`.
fn msg_ids(messages: &[StoredMessage], id: &str) -> Vec<String> {
    messages.iter().filter(|m| m.header("ce-id") == id).map(|m| m.header("Nats-Msg-Id").to_owned()).collect()
}

#[test]
fn unparsable_messages_hide_nothing_from_verify_and_doctor() {
    let world = World::new();
    let node = world.started_node("plant-a");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("v", 3);
    for (round, block) in (1..).zip([&b"NATS/1.0\r\nx: a\rb\r\n\r\n"[..], b"NATS/1.0\r\nno colon\r\n\r\n"]) {
        application.commit(&events.take(20)).expect("committed");
        await_published(&node, 20 * round, s(30));
        publish_block(world.nats.port(), "events.hostile", block, b"{}");
    }
    // Doctor reads the whole executable of each program that has the database open, and the test binary is large.
    drop(application);
    let client = world.client();
    client.block_on(client.stream("EVENTS").expect("the stream").delete_message(30)).expect("deleted");
    let (code, report) = verify(&node, &[]);
    assert_eq!(code, Some(3), "{report}");
    assert_eq!(counts(&report, &["checked", "held", "missing"]), [40, 39, 1]);
    let stderr = node.cli(&["verify"]).expect("command runs").stderr;
    assert!(!stderr.contains("panicked"), "{stderr}");
    let doctor = DoctorReport::run(&node);
    doctor.assert_finding("publishing", "ok", "goes to EVENTS", "");
    doctor.assert_finding("source", "ok", "plant-a", "");
}

#[test]
fn lost_messages_are_found_and_republished_once() {
    let world = World::new();
    let mut node = node_with_published(&world, |_| (), 30);
    let (code, report) = verify(&node, &[]);
    assert_eq!(code, Some(0), "{report}");
    assert_eq!(counts(&report, &["checked", "held", "missing"]), [30, 30, 0]);

    let client = world.client();
    let lost: Vec<StoredMessage> =
        client.messages("EVENTS").expect("read").into_iter().skip(7).step_by(11).take(2).collect();
    let stream = client.stream("EVENTS").expect("the stream");
    for message in &lost {
        client.block_on(stream.delete_message(message.sequence)).expect("deleted");
    }
    let (code, report) = verify(&node, &[]);
    assert_eq!(code, Some(3), "{report}");
    assert_eq!(counts(&report, &["checked", "held", "missing", "expired"]), [30, 28, 2, 0]);
    assert_eq!(report["rows"][0]["event_id"], lost[0].header("ce-id"));
    assert_eq!(count_by_status(&node, "pending"), 0, "verify without --repair changes nothing");

    let (code, report) = verify(&node, &["--repair"]);
    assert_eq!((code, counts(&report, &["missing", "repaired"])), (Some(3), vec![2, 2]), "{report}");
    assert_eq!(count_by_status(&node, "pending"), 2);
    node.start().expect("daemon starts");
    await_published(&node, 30, s(30));
    let (code, report) = verify(&node, &[]);
    assert_eq!(code, Some(0), "with the daemon running: {report}");
    let all = client.messages("EVENTS").expect("read");
    assert_eq!(all.len(), 30, "one copy of each");
    for message in &lost {
        // Within the duplicate window, the stream would have dropped a message with the original id.
        let first = message.header("Nats-Msg-Id");
        assert_eq!(msg_ids(&all, message.header("ce-id")), [format!("{first}:r1")]);
    }
    let audit = run(&node, "audit --json");
    assert!(audit.contains("verify --repair") && audit.contains("uid "), "{audit}");
}

#[test]
fn deleted_stream_is_refilled_except_for_events_of_other_relays() {
    let world = World::new();
    let mut node = node_with_published(&world, |_| (), 12);
    let database = application::open(&node.database()).expect("open");
    database
        .execute_batch("UPDATE outbox_events SET stream = NULL, stream_seq = NULL WHERE event_id = 'v-evt-000000003'")
        .expect("simulate an event published by a classic relay");
    world.client().delete_stream("EVENTS").expect("deleted");
    let (code, report) = verify(&node, &["--repair"]);
    assert_eq!(code, Some(3));
    assert_eq!(counts(&report, &["checked", "missing", "repaired", "unproven"]), [11, 11, 11, 1], "{report}");
    node.start().expect("daemon starts");
    await_published(&node, 12, s(30));
    assert_eq!(world.client().count("EVENTS").expect("count"), 11);
    assert_eq!(verify(&node, &[]).0, Some(0));
}

#[test]
fn expired_messages_are_not_missing_and_moved_ones_are_recorded() {
    let world = World::new();
    let client = world.client();
    client.create_stream("EVENTS", &["events.>"], |config| config.max_messages = 10).expect("a stream");
    let node = node_with_published(&world, |_| (), 25);
    let (code, report) = verify(&node, &[]);
    assert_eq!(code, Some(0), "{report}");
    assert_eq!(counts(&report, &["checked", "held", "expired", "missing"]), [25, 10, 15, 0]);
    assert_eq!(counts(&verify(&node, &["--since", "1h"]).1, &["checked"]), [25]);
    assert_eq!(counts(&verify(&node, &["--since", "2199-01-01"]).1, &["checked"]), [0]);
    assert_eq!(node.cli(&["verify", "--since", "soon"]).expect("command runs").code, Some(2));

    // Recreate the stream with the same messages at different sequences.
    let kept = client.messages("EVENTS").expect("read");
    client.delete_stream("EVENTS").expect("deleted");
    client.create_stream("EVENTS", &["events.>"], |_| ()).expect("a stream");
    client.publish("events.other", &[], b"{}").expect("published");
    for message in kept.iter().skip(1) {
        let headers: Vec<(&str, &str)> = message.headers.iter().map(|(n, v)| (n.as_str(), v.as_str())).collect();
        client.publish(&message.subject, &headers[..], &message.payload).expect("republished");
    }
    let (code, report) = verify(&node, &["--repair"]);
    assert_eq!(code, Some(3));
    assert_eq!(counts(&report, &["moved", "missing", "repaired"]), [9, 16, 25], "{report}");
    assert_eq!(count_by_status(&node, "pending"), 16, "moved events are not republished");
    assert_eq!(counts(&verify(&node, &[]).1, &["checked", "held"]), [9, 9]);
}

#[test]
fn different_payload_is_reported_but_not_repaired() {
    let world = World::new();
    let node = node_with_published(&world, |node| _ = node.set("relay.format", "cloudevents"), 6);
    assert_eq!(verify(&node, &[]).0, Some(0), "a structured CloudEvent carries the payload");
    execute(&node, "UPDATE outbox_events SET payload_json = '{}' WHERE seq = 2");
    let (code, report) = verify(&node, &["--repair"]);
    assert_eq!((code, counts(&report, &["differs", "missing", "repaired"])), (Some(3), vec![1, 0, 0]), "{report}");
    assert_eq!(count_by_status(&node, "published"), 6);
}

#[test]
fn verify_without_a_server_changes_nothing() {
    let mut world = World::new();
    let node = node_with_published(&world, |_| (), 3);
    world.nats.stop().expect("stopped");
    let output = node.cli(&["verify", "--repair"]).expect("command runs");
    assert_eq!(output.code, Some(69), "{output:?}");
    assert!(output.stderr.contains("cannot connect") && output.stderr.contains("outboxd doctor"), "{output:?}");
    assert_eq!(count_by_status(&node, "published"), 3);
}

#[test]
fn replay_within_the_duplicate_window_needs_a_new_msg_id() {
    let world = World::new();
    let mut node = node_with_published(&world, |_| (), 9);
    let replay = |node: &Node, flags: &[&str]| {
        let output =
            node.cli(&[&["events", "replay", "--from", "1h", "--json"], flags].concat()).expect("command runs");
        let rows: Vec<Value> = serde_json::from_str(&output.stdout).unwrap_or_else(|e| panic!("{e}: {output:?}"));
        (output.code, rows)
    };
    let (code, rows) = replay(&node, &[]);
    assert_eq!((code, rows.len()), (Some(1), 9));
    assert!(rows[0]["detail"].as_str().is_some_and(|d| d.contains("--as-new-msg-id")), "{rows:?}");
    let (code, rows) = replay(&node, &["--as-new-msg-id", "--dry-run", "--subject", "events.asset.v-00001.>"]);
    assert_eq!((code, rows.len(), count_by_status(&node, "pending")), (Some(0), 3, 0), "{rows:?}");
    assert_eq!(replay(&node, &["--to", "30m", "--as-new-msg-id"]).1.len(), 0);

    node.start().expect("daemon starts");
    let (code, rows) = replay(&node, &["--as-new-msg-id", "--subject", "events.asset.v-00001.>"]);
    assert_eq!((code, rows.len()), (Some(0), 3), "the daemon runs the replay: {rows:?}");
    await_published(&node, 9, s(30));
    let all = world.client().messages("EVENTS").expect("read");
    assert_eq!(all.len(), 12, "stored again");
    assert_eq!(msg_ids(&all, "v-evt-000000001"), ["plant-a:v-evt-000000001", "plant-a:v-evt-000000001:r1"]);
    let versions: Vec<&str> = all[9..].iter().map(|m| m.header("Outboxd-Aggregate-Version")).collect();
    assert_eq!(versions, ["1", "2", "3"], "replayed events keep their order");
    assert_eq!(verify(&node, &[]).0, Some(0), "the newest copy is the one that is verified");
    replay(&node, &["--as-new-msg-id", "--subject", "events.asset.v-00001.created"]);
    await_published(&node, 9, s(30));
    let all = world.client().messages("EVENTS").expect("read");
    assert_eq!(msg_ids(&all, "v-evt-000000001")[2], "plant-a:v-evt-000000001:r2");
}

#[test]
fn replay_after_the_duplicate_window_keeps_its_msg_id() {
    let world = World::new();
    let mut node = node_with_published(&world, |node| _ = node.set("stream.duplicate_window", "1s"), 4);
    eventually("the duplicate window has passed", s(30), || {
        let output = node.cli(&["events", "replay", "--from", "1h", "--dry-run"]).expect("command runs");
        if output.code == Some(0) { Ok(()) } else { Err(output.stdout) }
    });
    run(&node, "events replay --from 1h");
    node.start().expect("daemon starts");
    await_published(&node, 4, s(30));
    let all = world.client().messages("EVENTS").expect("read");
    assert_eq!(all.len(), 8);
    assert_eq!(msg_ids(&all, "v-evt-000000002"), ["plant-a:v-evt-000000002"; 2]);
}

#[test]
fn failed_events_are_retried_and_discarded_by_filter() {
    let world = World::with_server_config("max_payload: 64KB");
    let mut node = world.node("plant-a");
    let large = |asset: &str| application::NewEvent::asset(&format!("big-{asset}"), asset, 1, &"n".repeat(90_000));
    world.application(&node).commit(&[large("x"), large("y"), large("z")]).expect("committed");
    node.start().expect("daemon starts");
    await_outbox(&node, "failed", 3..=3, s(20));
    node.stop(s(20)).expect("stopped");
    let rows = |arguments: &[&str]| -> Vec<Value> {
        let output = node.cli(arguments).expect("command runs");
        assert_eq!(output.code, Some(0), "{output:?}");
        serde_json::from_str(&output.stdout).expect("JSON")
    };
    assert_eq!(rows(&["events", "retry", "--aggregate", "asset/y", "--dry-run", "--json"]).len(), 1);
    assert_eq!(rows(&["events", "retry", "--older-than", "1h", "--json"]).len(), 0);
    assert_eq!(count_by_status(&node, "failed"), 3);
    assert_eq!(rows(&["events", "discard", "--aggregate", "asset/x", "--reason", "too large", "--json"]).len(), 1);
    assert_eq!(rows(&["events", "retry", "--all", "--json"]).len(), 2);
    assert_eq!((count_by_status(&node, "failed"), count_by_status(&node, "pending")), (0, 2));
}

#[test]
fn events_of_a_renamed_stream_are_published_again_by_the_advised_replay() {
    const REPLAY: &str = "events replay --all --as-new-msg-id";
    let world = World::new();
    let mut node = node_with_published(&world, |_| (), 30);
    world.client().delete_stream("EVENTS").expect("deleted");
    node.set("stream.name", "SHOP").write_config().expect("write config");
    for command in ["verify", "verify --repair"] {
        let text = run_expecting(&node, command, 3);
        assert!(text.contains(REPLAY) && !text.contains("verify --repair") && !text.contains("pending"), "{text}");
    }
    run(&node, REPLAY);
    world.application(&node).commit(&EventGenerator::new("later", 3).take(5)).expect("committed");
    node.start().expect("daemon starts");
    await_published(&node, 35, s(30));
    let report = DeliveryReport::check(&world.expected, &world.client().messages("SHOP").expect("read"));
    assert!(report.passed(), "{report}");
    run(&node, "verify");
}
