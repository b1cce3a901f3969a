//! Tests of trace export. They run the real binary against a minimal collector that decodes OTLP by hand.

#![cfg(feature = "otel")]

mod support;

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use outboxd_lab::application;
use support::{World, await_published, execute, s};

/// Decodes a protobuf message into its field numbers and values. A varint becomes eight little-endian bytes.
fn fields(mut bytes: &[u8]) -> Vec<(u64, Vec<u8>)> {
    fn varint(bytes: &mut &[u8]) -> u64 {
        let mut value = 0;
        for shift in (0..).step_by(7) {
            let (first, rest) = bytes.split_first().expect("complete varint");
            *bytes = rest;
            value |= u64::from(first & 0x7f) << shift;
            if first & 0x80 == 0 {
                break;
            }
        }
        value
    }
    let mut decoded = Vec::new();
    while !bytes.is_empty() {
        let tag = varint(&mut bytes);
        let length = match tag & 7 {
            0 => {
                decoded.push((tag >> 3, varint(&mut bytes).to_le_bytes().to_vec()));
                continue;
            }
            1 => 8,
            2 => varint(&mut bytes) as usize,
            5 => 4,
            other => panic!("wire type {other}"),
        };
        let (value, rest) = bytes.split_at(length);
        bytes = rest;
        decoded = [decoded, vec![(tag >> 3, value.to_vec())]].concat();
    }
    decoded
}

fn repeated(message: &[u8], number: u64) -> Vec<Vec<u8>> {
    fields(message).into_iter().filter(|(n, _)| *n == number).map(|(_, value)| value).collect()
}

fn field(message: &[u8], number: u64) -> Vec<u8> {
    repeated(message, number).pop().unwrap_or_default()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|b| format!("{b:02x}")).collect()
}

/// Decodes string and integer attributes into a map of strings.
fn attributes(message: &[u8], number: u64) -> BTreeMap<String, String> {
    let read = |entry: Vec<u8>| {
        let value = field(&entry, 2);
        let number = field(&value, 3).try_into().map(i64::from_le_bytes).map(|n| n.to_string());
        (text(&field(&entry, 1)), number.unwrap_or_else(|_| text(&field(&value, 1))))
    };
    repeated(message, number).into_iter().map(read).collect()
}

/// A span received by the collector (see opentelemetry/proto/trace/v1/trace.proto).
#[derive(Clone, Debug)]
struct Span {
    name: String,
    kind: u8,
    parent: String,
    service: BTreeMap<String, String>,
    attributes: BTreeMap<String, String>,
    /// The trace ID, span ID and event ID of each link.
    links: Vec<(String, String, String)>,
}

fn spans(request: &[u8]) -> Vec<Span> {
    let mut received = Vec::new();
    for resource in repeated(request, 1) {
        let service = attributes(&field(&resource, 1), 1);
        for span in repeated(&resource, 2).iter().flat_map(|scope| repeated(scope, 2)) {
            let link = |link: Vec<u8>| {
                let id = attributes(&link, 4).remove("messaging.message.id").unwrap_or_default();
                (hex(&field(&link, 1)), hex(&field(&link, 2)), id)
            };
            received.push(Span {
                name: text(&field(&span, 5)),
                kind: field(&span, 6).first().copied().unwrap_or(0),
                parent: hex(&field(&span, 4)),
                service: service.clone(),
                attributes: attributes(&span, 9),
                links: repeated(&span, 13).into_iter().map(link).collect(),
            });
        }
    }
    received
}

/// Starts a collector on a free port. If it is `unresponsive`, it accepts connections and never replies.
fn collector(unresponsive: bool) -> (String, Arc<Mutex<Vec<Span>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("free port");
    let endpoint = format!("http://{}", listener.local_addr().expect("local address"));
    let received = Arc::new(Mutex::new(Vec::new()));
    let sink = received.clone();
    std::thread::spawn(move || {
        let mut open_streams = Vec::new();
        for stream in listener.incoming().flatten() {
            if unresponsive {
                open_streams.push(stream);
                continue;
            }
            let sink = sink.clone();
            std::thread::spawn(move || serve(BufReader::new(stream), &sink));
        }
    });
    (endpoint, received)
}

/// Serves one connection until the client closes it.
fn serve(mut stream: BufReader<std::net::TcpStream>, sink: &Mutex<Vec<Span>>) {
    loop {
        let mut length = 0;
        let mut head = String::new();
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line).unwrap_or(0) == 0 {
                return;
            }
            if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse().expect("numeric Content-Length");
            }
            if line.trim().is_empty() {
                break;
            }
            head.push_str(&line);
        }
        assert!(head.starts_with("POST /v1/traces "), "{head}");
        let mut body = vec![0; length];
        stream.read_exact(&mut body).expect("read body");
        sink.lock().expect("not poisoned").extend(spans(&body));
        stream.get_mut().write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").expect("write response");
    }
}

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// Commits `count` events. The even-numbered ones have a `traceparent` with the given flags, and the others have no
/// headers.
fn commit(database: &std::path::Path, first: i64, count: i64, flags: &str) {
    let sql = format!(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json, headers_json)
         WITH RECURSIVE n (i) AS (SELECT {first} UNION ALL SELECT i + 1 FROM n WHERE i < {first} + {count} - 1)
         SELECT 'evt-' || i, 'asset', 'a-' || (i % 7), i, 'asset.updated', 1, '{{}}', CASE WHEN i % 2 THEN NULL ELSE
             json_object('traceparent', printf('00-{TRACE_ID}-%016x-{flags}', i)) END FROM n"
    );
    execute(database, &sql);
}

#[test]
fn publish_span_links_to_every_sampled_event() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let (endpoint, received) = collector(false);
    node.set("log.otlp", endpoint);
    node.start().expect("start daemon");
    commit(&node.database(), 2, 40, "01");
    await_published(&node, 40, s(20));
    // These traces are not sampled, so nothing is exported for them.
    commit(&node.database(), 100, 10, "00");
    await_published(&node, 50, s(20));
    // An invalid `traceparent` is forwarded unchanged and produces no link.
    const BAD: [&str; 4] = [
        "",
        "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
        "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
        "00-4bf92f3577b34da6a3ce929d0e0e4736-xyz067aa0ba902b7-01",
    ];
    let database = application::open(&node.database()).expect("open database");
    for (n, bad) in (0i64..).zip(BAD) {
        const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
            event_type, schema_version, payload_json, headers_json)
            VALUES ('bad-' || ?1, 'asset', 'bad', ?1 + 1, 'asset.updated', 1, '{}', json_object('traceparent', ?2))";
        database.execute(INSERT, (n, bad)).expect("commit");
    }
    await_published(&node, 50 + BAD.len(), s(20));
    assert_eq!(node.stop(s(20)).expect("stop daemon").code(), Some(0), "{}", node.log());
    // The remaining spans were flushed during shutdown.
    let spans = received.lock().expect("not poisoned").clone();
    let mut linked: Vec<_> = spans.iter().flat_map(|span| span.links.clone()).collect();
    linked.sort_unstable();
    let mut expected: Vec<_> =
        (2..42).step_by(2).map(|i| (TRACE_ID.to_owned(), format!("{i:016x}"), format!("evt-{i}"))).collect();
    expected.sort_unstable();
    assert_eq!(linked, expected, "each sampled event is linked once");
    for span in &spans {
        assert_eq!(span.name, "publish events.{aggregate_type}.{aggregate_id}.{event}");
        assert_eq!((span.kind, span.parent.as_str()), (3, ""), "expected a root span of kind CLIENT: {span:?}");
        assert_eq!(span.service["service.name"], "outboxd");
        assert_eq!(span.attributes["messaging.system"], "nats");
        assert_eq!(span.attributes["messaging.operation.type"], "send");
        let count: usize = span.attributes["messaging.batch.message_count"].parse().expect("numeric message count");
        assert!(count >= span.links.len() && !span.links.is_empty(), "{span:?}");
    }
    // The message carries the event's own trace context.
    let messages = world.client().messages("EVENTS").expect("read stream");
    let message = messages.iter().find(|m| m.headers["ce-id"] == "evt-4").expect("evt-4 in the stream");
    assert_eq!(message.headers["traceparent"], format!("00-{TRACE_ID}-0000000000000004-01"));
}

#[test]
fn unresponsive_collector_delays_neither_publishing_nor_shutdown() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let (endpoint, _) = collector(true);
    node.set("log.otlp", endpoint);
    node.start().expect("start daemon");
    commit(&node.database(), 2, 40, "01");
    await_published(&node, 40, s(20));
    assert_eq!(node.stop(s(20)).expect("stop daemon").code(), Some(0), "{}", node.log());
    // This is logged only by a shutdown that gives up on the export.
    assert!(node.log().contains("cannot export the last spans"), "{}", node.log());
}
