//! Whatever anybody may send by NATS has a ceiling: a flood costs little memory and keeps nothing from its work.

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::wait;

use super::support::{World, await_published, await_status, eventually, raw, s};

const MIB: u64 = 1 << 20;

/// What a flood may cost. Each of them has more.
const CEILING: u64 = 128 * MIB;

/// Just below what a server takes in one message.
const LARGE: usize = 1_000_000;

const NO_HEADERS: &[u8] = b"NATS/1.0\r\n\r\n";

fn number(node: &Node, sql: &str) -> i64 {
    application::query_i64(&node.database(), sql).expect("readable")
}

#[test]
fn a_flood_of_what_anybody_may_send_costs_little_memory_and_events_flow() {
    let world = World::new();
    let port = world.nats.port();
    let mut node = world.node("plant-a");
    node.add_handler("asset.*", "store", "").set("inbox.own_events", "apply");
    node.start().expect("up");
    let client = world.client();
    let signs = client.subscribe("_OUTBOXD.relay.>").expect("a listener");
    eventually("the daemon listens for other relays", s(30), || match signs.count() {
        0 => Err("no sign of it"),
        _ => Ok(()),
    });
    let before = node.resident_bytes().expect("it runs").1;
    let (mut application, mut events) = (world.application(&node), EventGenerator::new("own", 3));
    let mut committed = 0;
    let mut works = |node: &mut Node, flood: &str| {
        application.commit(&events.take(20)).expect("committed");
        committed += 20;
        await_published(node, committed, s(60));
        eventually("its own events are applied", s(120), || {
            match number(node, "SELECT count(*) FROM inbox_events WHERE state = 'stored'") {
                stored if stored == committed as i64 => Ok(()),
                stored => Err(format!("{stored} of {committed}")),
            }
        });
        let grown = node.resident_bytes().expect("it runs").1 - before;
        assert!(grown < CEILING, "{flood}: {} MiB more", grown / MIB);
    };

    let sign = |n: usize, host: usize| {
        let body = format!(r#"{{"instance":"{n}","host":"{}"}}"#, "h".repeat(host));
        ("_OUTBOXD.relay.plant-a".to_owned(), NO_HEADERS.to_vec(), body.into_bytes())
    };
    raw::publish_all(port, (0..300).map(|n| sign(n, LARGE)));
    raw::publish_all(port, (0..300_000).map(|n| sign(n, 200)));
    works(&mut node, "signs of relays");

    // events that no handler is for: nothing of them is written. Headers of a few bytes each cost a client the most
    let named = b"NATS/1.0\r\nce-id: 1\r\nce-type: noise\r\n".to_vec();
    let mut block = named.clone();
    for n in 0..8_000 {
        block.extend(format!("{n:x}:\r\n").bytes());
    }
    block.extend(b"\r\n");
    raw::publish_all(port, (0..50).map(|_| ("events.noise".to_owned(), block.clone(), Vec::new())));
    works(&mut node, "headers");

    // while the database is locked, the inbox has to keep what it has taken
    let other = application::open(&node.database()).expect("another program");
    other.busy_timeout(s(20)).expect("set");
    other.execute_batch("BEGIN IMMEDIATE").expect("the lock");
    let block = [&named[..], b"\r\n"].concat();
    raw::publish_all(port, (0..300).map(|_| ("events.noise".to_owned(), block.clone(), vec![b' '; LARGE])));
    let stream = client.stream("EVENTS").expect("the stream");
    let taken = || client.block_on(stream.consumer_info("outboxd")).map_or(0, |info| info.num_ack_pending);
    wait::until_stable("as much as the inbox takes", s(2), s(60), taken).expect("an end");
    assert!(taken() > 0, "the inbox took nothing");
    let grown = node.resident_bytes().expect("it runs").1 - before;
    assert!(grown < CEILING, "large messages: {} MiB more", grown / MIB);
    other.execute_batch("ROLLBACK").expect("free");
    // the server may still store them
    let last = || client.stream("EVENTS").expect("the stream").cached_info().state.last_sequence;
    assert!(last() > 100, "the server has dropped nearly all of them");
    eventually("the inbox goes on", s(120), || {
        match (number(&node, "SELECT settled_seq FROM outboxd_inbox_position").unsigned_abs(), last()) {
            (settled, last) if settled == last => Ok(()),
            (settled, last) => Err(format!("{settled} of {last}")),
        }
    });
}

/// They come all at once, and are as large as the server allows.
#[test]
fn as_many_messages_are_read_back_at_a_time_as_there_is_room_for() {
    let world = World::with("max_payload: 16MB");
    let mut node = world.node("plant-a");
    let (mut application, mut events) = (world.application(&node), EventGenerator::new("own", 3));
    node.start().expect("up");
    application.commit(&events.take(5)).expect("committed");
    await_published(&node, 5, s(60));
    node.stop(s(20)).expect("stopped");

    // a start reads the end of the stream, because the database may be an old one. This one answers to nothing else
    let stream = r#"{"config":{"name":"EVENTS","subjects":["events.>"],"retention":"limits","storage":"file","num_replicas":1,
        "duplicate_window":120000000000,"max_msgs":-1,"max_bytes":-1,"max_msg_size":-1,"max_msgs_per_subject":-1},
        "created":"2026-01-01T00:00:00Z","state":{"messages":1000,"first_seq":1,"last_seq":1000}}"#;
    raw::answer_all(world.nats.port(), "$JS.hub.API.STREAM.INFO.EVENTS", stream.into());
    let client = world.client();
    let asked = client.subscribe("$JS.hub.API.STREAM.MSG.GET.EVENTS").expect("a listener");
    node.set("stream.domain", "hub").set("stream.manage", "check");
    node.start().expect("up");
    eventually("it gives up", s(60), || match node.log() {
        log if log.contains("cannot see whether the database is older") => Ok(()),
        log => Err(log),
    });
    assert_eq!(asked.count(), 2);
}

#[test]
fn an_answer_that_is_too_large_for_jetstream_is_a_strangers_and_is_named() {
    let world = World::with("max_payload: 32MB");
    let mut node = world.node("plant-a");
    // where nobody else answers
    node.set("stream.domain", "hub").set("stream.manage", "check");
    let subjects = "\"\",".repeat(7_000_000);
    let answer = format!(
        r#"{{"config":{{"name":"EVENTS","subjects":[{subjects}"events.>"]}},"created":"2026-01-01T00:00:00Z","state":{{}}}}"#
    );
    let size = answer.len();
    raw::answer_all(world.nats.port(), "$JS.hub.API.STREAM.INFO.EVENTS", answer.into_bytes());
    node.start().expect("up");
    let reason = format!("the answer to STREAM.INFO is not JetStream's: it has {size} bytes");
    await_status(&node, "a reason", s(60), |status| {
        status["nats"]["reason"].as_str().is_some_and(|told| told.contains(&reason))
    });
    let most = node.resident_bytes().expect("it runs").1;
    assert!(most < CEILING, "{} MiB", most / MIB);
}
