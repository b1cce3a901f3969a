//! Tests that memory use stays bounded, and events keep flowing, when other NATS clients flood the daemon.

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::wait;

use super::support::{
    World, await_eq, await_in, await_log, await_published, await_status, eventually, query_i64, raw, s,
};

const MIB: u64 = 1 << 20;

/// The limit on memory growth. Each flood would exceed it if it were buffered in full.
const MEMORY_LIMIT: u64 = 128 * MIB;

/// Just below the server's default `max_payload`.
const LARGE: usize = 1_000_000;

const NO_HEADERS: &[u8] = b"NATS/1.0\r\n\r\n";

#[test]
fn message_flood_uses_bounded_memory_and_events_keep_flowing() {
    let world = World::new();
    let port = world.nats.port();
    let mut node = world.node("plant-a");
    node.add_handler("asset.*", "store", "").set("inbox.own_events", "apply");
    node.start().expect("start daemon");
    let client = world.client();
    let announcements = client.subscribe("_OUTBOXD.relay.>").expect("subscribe");
    await_in("the daemon to announce itself", 1.., s(30), || announcements.count());
    let before = node.resident_bytes().expect("read memory usage").1;
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("own", 3);
    let mut committed = 0;
    let mut assert_healthy = |node: &mut Node, flood: &str| {
        application.commit(&events.take(20)).expect("commit");
        committed += 20;
        await_published(node, committed, s(60));
        let stored = "SELECT count(*) FROM inbox_events WHERE state = 'stored'";
        await_eq("the daemon's own events to be applied", committed as i64, s(120), || query_i64(node, stored));
        let growth = node.resident_bytes().expect("read memory usage").1 - before;
        assert!(growth < MEMORY_LIMIT, "{flood}: {} MiB more", growth / MIB);
    };

    let announcement = |n: usize, host_length: usize| {
        let body = format!(r#"{{"instance":"{n}","host":"{}"}}"#, "h".repeat(host_length));
        ("_OUTBOXD.relay.plant-a".to_owned(), NO_HEADERS.to_vec(), body.into_bytes())
    };
    raw::publish_all(port, (0..300).map(|n| announcement(n, LARGE)));
    raw::publish_all(port, (0..300_000).map(|n| announcement(n, 200)));
    assert_healthy(&mut node, "relay announcements");

    // No handler matches these events, so nothing is written. Many tiny headers are the most expensive to parse.
    let identity_headers = b"NATS/1.0\r\nce-id: 1\r\nce-type: noise\r\n".to_vec();
    let mut block = identity_headers.clone();
    for n in 0..8_000 {
        block.extend(format!("{n:x}:\r\n").bytes());
    }
    block.extend(b"\r\n");
    raw::publish_all(port, (0..50).map(|_| ("events.noise".to_owned(), block.clone(), Vec::new())));
    assert_healthy(&mut node, "headers");

    // While the database is locked, the inbox must buffer the messages that it has pulled.
    let other = application::open(&node.database()).expect("open database");
    other.busy_timeout(s(20)).expect("set busy timeout");
    other.execute_batch("BEGIN IMMEDIATE").expect("take write lock");
    let block = [&identity_headers[..], b"\r\n"].concat();
    raw::publish_all(port, (0..300).map(|_| ("events.noise".to_owned(), block.clone(), vec![b' '; LARGE])));
    let stream = client.stream("EVENTS").expect("read stream");
    let unacked = || client.block_on(stream.consumer_info("outboxd")).map_or(0, |info| info.num_ack_pending);
    wait::until_stable("the inbox to stop pulling", s(2), s(60), unacked).expect("count is stable");
    assert!(unacked() > 0, "the inbox pulled nothing");
    let growth = node.resident_bytes().expect("read memory usage").1 - before;
    assert!(growth < MEMORY_LIMIT, "large messages: {} MiB more", growth / MIB);
    other.execute_batch("ROLLBACK").expect("release write lock");
    // The server may still be storing the messages.
    let last = || client.stream("EVENTS").expect("read stream").cached_info().state.last_sequence;
    assert!(last() > 100, "the server has dropped nearly all of them");
    eventually("the inbox to catch up", s(120), || {
        match (query_i64(&node, "SELECT settled_seq FROM outboxd_inbox_position").unsigned_abs(), last()) {
            (position, last) if position == last => Ok(()),
            (position, last) => Err(format!("{position} of {last}")),
        }
    });
}

/// Concurrent responses can each be as large as `max_payload`, so only two requests fit the budget here.
#[test]
fn concurrent_stream_reads_are_limited_by_memory_budget() {
    let world = World::with_server_config("max_payload: 16MB");
    let mut node = world.node("plant-a");
    let mut application = world.application(&node);
    let mut events = EventGenerator::new("own", 3);
    node.start().expect("start daemon");
    application.commit(&events.take(5)).expect("commit");
    await_published(&node, 5, s(60));
    node.stop(s(20)).expect("stop");

    // At startup the daemon reads the end of the stream to detect a restored database. This mock stream replies only to
    // `STREAM.INFO`, so the reads are repeated and then count as refused.
    let stream = r#"{"config":{"name":"EVENTS","subjects":["events.>"],"retention":"limits","storage":"file","num_replicas":1,
        "duplicate_window":120000000000,"max_msgs":-1,"max_bytes":-1,"max_msg_size":-1,"max_msgs_per_subject":-1},
        "created":"2026-01-01T00:00:00Z","state":{"messages":1000,"first_seq":1,"last_seq":1000}}"#;
    raw::respond_to_all(world.nats.port(), "$JS.hub.API.STREAM.INFO.EVENTS", stream.into());
    let mut requests = raw::Subscription::new(world.nats.port(), "$JS.hub.API.STREAM.MSG.GET.EVENTS");
    node.set("stream.domain", "hub").set("stream.manage", "check");
    node.start().expect("start daemon");
    await_log(&node, "cannot check whether the database is older", s(60));

    let mut sequences = Vec::new();
    for body in requests.take_bodies() {
        let request: serde_json::Value = serde_json::from_slice(&body).expect("parse the request");
        sequences.push(request["seq"].as_u64().expect("a sequence"));
    }
    // The refusal has freed the budget, so the daemon may already be checking its own five events.
    sequences.retain(|&seq| seq > 5);
    sequences.sort_unstable();
    sequences.dedup();
    assert_eq!(sequences.len(), 2, "{sequences:?}");
}

#[test]
fn oversized_jetstream_response_is_rejected_and_reported() {
    let world = World::with_server_config("max_payload: 32MB");
    let mut node = world.node("plant-a");
    // Use a domain in which only the mock responds.
    node.set("stream.domain", "hub").set("stream.manage", "check");
    // Just over the limit of 8 MiB, so that the buffers of repeated requests stay far below one decoded response.
    let sources = "[0],".repeat(2_100_000);
    let response = format!(
        r#"{{"config":{{"name":"EVENTS","subjects":["events.>"],"sources":[{sources}[]]}},"created":"2026-01-01T00:00:00Z","state":{{}}}}"#
    );
    let size = response.len();
    node.start().expect("start daemon");
    let before = node.resident_bytes().expect("read memory usage").1;
    raw::respond_to_all(world.nats.port(), "$JS.hub.API.STREAM.INFO.EVENTS", response.into_bytes());
    let reason = format!("invalid JetStream response to STREAM.INFO: too large ({size} bytes)");
    await_status(&node, "a reason", s(60), |status| {
        status["nats"]["reason"].as_str().is_some_and(|text| text.contains(&reason))
    });
    // Decoded, the sources alone would take over 300 MiB.
    let growth = node.resident_bytes().expect("read memory usage").1 - before;
    assert!(growth < MEMORY_LIMIT, "{} MiB", growth / MIB);
}
