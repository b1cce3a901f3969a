//! Publishing to a real nats-server: acks, duplicates, atomic batches and rejections of single messages.

use std::time::Duration;

use super::{TestBroker, TestServer, lookup_request, message, rejection, stored};
use async_nats::jetstream::consumer::pull;
use futures_util::{FutureExt, StreamExt};
use outboxd::ports::{ConnectionState, LookupRequest, LookupResult, PublishRequest};
use outboxd_event::jetstream::head::MessageHead;
use outboxd_event::jetstream::types::{DuplicateStatus, ErrorClass, PublishResult};

#[test]
fn missing_stream_is_created_from_the_configuration() {
    let site = TestServer::new();
    let mut settings = site.settings();
    settings.stream.max_age = Duration::from_secs(3_600);
    settings.stream.max_bytes = 1 << 30;
    let fixture = TestBroker::connected(settings);
    let topology = fixture.await_up();
    assert_eq!((&*topology.stream, topology.last_seq, topology.replicas), ("EVENTS", 0, 1));
    assert!(topology.atomic_batches && topology.max_batch == 1_000, "{topology:?}");
    assert_eq!(topology.duplicate_window, Duration::from_secs(120));
    assert_eq!(topology.max_message_bytes, 1_048_576);
    assert_eq!(topology.server_version, "2.15.1");
    assert!(topology.created.ends_with('Z'), "{}", topology.created);
    assert_eq!(fixture.broker.findings(), []);
    let config = site.client().stream("EVENTS").expect("the stream").cached_info().config.clone();
    use async_nats::jetstream::stream::{DiscardPolicy, RetentionPolicy, StorageType};
    assert_eq!(config.subjects, ["events.>"]);
    assert_eq!(config.storage, StorageType::File);
    assert_eq!(config.retention, RetentionPolicy::Limits);
    assert_eq!(config.discard, DiscardPolicy::New);
    assert!(config.allow_direct && config.allow_atomic_publish && !config.no_ack);
    assert_eq!((config.max_age, config.max_bytes), (Duration::from_secs(3_600), 1 << 30));
}

#[test]
fn message_is_stored_with_its_id_headers_and_payload() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.send(7, message("a", "1", "{\"n\": 1}")), stored(1));
    let all = site.client().messages("EVENTS").expect("readable");
    assert_eq!(all.len(), 1);
    assert_eq!(all[0].subject, "events.asset.a.updated");
    assert_eq!(&all[0].payload[..], b"{\"n\": 1}");
    assert_eq!((all[0].header("Nats-Msg-Id"), all[0].header("ce-id")), ("s:1", "1"));
    assert_eq!(all[0].header("Nats-Expected-Stream"), "EVENTS");
}

#[test]
fn pipelined_requests_complete_once_and_in_order() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    for window in 0..10 {
        let requests = (0..1_000u64).map(|n| {
            let request_id = window * 1_000 + n;
            PublishRequest {
                request_id,
                messages: [message(&format!("a{}", n % 50), &request_id.to_string(), "{}")].into(),
            }
        });
        fixture.submit_all(requests.collect());
        fixture.await_results((window as usize + 1) * 1_000);
    }
    for (request_id, result) in fixture.results().clone() {
        assert_eq!(result, stored(request_id + 1), "one sender's requests are stored in order");
    }
    assert_eq!(site.client().count("EVENTS").expect("readable"), 10_000);
}

#[test]
fn duplicate_ack_distinguishes_same_colliding_and_deleted_messages() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
    let same = fixture.send(2, message("a", "1", "{}"));
    assert_eq!(same, PublishResult::Stored { stream_seq: 1, duplicate: DuplicateStatus::Verified });
    let PublishResult::Collision { stream_seq: 1, detail } = fixture.send(3, message("a", "1", "{\"other\":1}")) else {
        panic!("{:?}", fixture.results());
    };
    assert_eq!(detail, "its payload has 2 bytes instead of 11");
    let moved = fixture.send(4, message("b", "1", "{}"));
    assert_eq!(moved, same, "a changed subject is still the same event");
    let mut structured = message("a", "1", "{\"specversion\":\"1.0\",\"id\":\"1\",\"data\":{}}");
    structured.event = message("a", "1", "{}").event;
    assert_eq!(fixture.send(6, structured), same, "a changed format is still the same event");
    let client = site.client();
    client.block_on(client.stream("EVENTS").expect("the stream").delete_message(1)).expect("deleted");
    let gone = fixture.send(5, message("a", "1", "{}"));
    assert_eq!(gone, PublishResult::Stored { stream_seq: 1, duplicate: DuplicateStatus::Gone });
}

#[test]
fn batch_is_stored_with_consecutive_sequences() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
    let batch = |from: u64, to: u64| (from..=to).map(|n| message("a", &n.to_string(), &n.to_string())).collect();
    fixture.submit_batch(2, batch(2, 501));
    assert_eq!(fixture.result(2), stored(501));
    fixture.submit_batch(3, batch(502, 1_501));
    assert_eq!(fixture.result(3), stored(1_501), "the largest batch that the server accepts");
    let all = site.client().messages("EVENTS").expect("readable");
    let ids: Vec<String> = all.iter().map(|m| m.header("Nats-Msg-Id").to_owned()).collect();
    let expected: Vec<String> = (1..=1_501).map(|n| format!("s:{n}")).collect();
    assert_eq!(ids, expected);
    assert_eq!(all[7].header("ce-id"), "8");
}

#[test]
fn batch_with_a_known_id_is_rejected_entirely() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.send(1, message("a", "2", "{}")), stored(1));
    fixture.submit_batch(2, (1..=3).map(|n| message("a", &n.to_string(), "{}")).collect());
    assert_eq!(fixture.result(2), PublishResult::BatchRejected);
    assert_eq!(site.client().count("EVENTS").expect("readable"), 1);
    assert!(matches!(fixture.state(), ConnectionState::Up { .. }));
}

#[test]
fn batches_above_the_concurrency_limit_are_rejected() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let requests = (0..100u64).map(|request_id| {
        let id = |n| format!("{request_id}-{n}");
        PublishRequest {
            request_id,
            messages: (0..10).map(|n| message(&format!("a{request_id}"), &id(n), "{}")).collect(),
        }
    });
    fixture.submit_all(requests.collect());
    let mut stored_batches = 0;
    for (request_id, result) in fixture.await_results(100) {
        match result {
            PublishResult::Stored { .. } => stored_batches += 1,
            PublishResult::BatchRejected => {}
            other => panic!("batch {request_id}: {other:?}"),
        }
    }
    // The server allows 50 per stream, which other daemons may share.
    assert!((1..50).contains(&stored_batches), "{stored_batches} batches were stored");
    assert_eq!(site.client().count("EVENTS").expect("readable"), stored_batches * 10);
}

#[test]
fn message_above_the_stream_or_server_limit_fails_alone() {
    let site = TestServer::with_config("max_payload: 64KB");
    site.create_stream(|config| config.max_message_size = 1_024);
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.await_up().max_message_bytes, 1_024);
    let result = fixture.send(1, message("a", "1", &"x".repeat(2_000)));
    assert_eq!(rejection(&result).0, ErrorClass::Event, "{result:?}");
    assert_eq!(rejection(&result).1, 10_054);
    let result = fixture.send(2, message("a", "2", &"x".repeat(70_000)));
    let (class, _, detail) = rejection(&result);
    assert_eq!(class, ErrorClass::Event);
    assert!(detail.contains("65536"), "{detail}");
    fixture
        .submit_batch(3, vec![message("a", "3", "{}"), message("a", "4", &"x".repeat(2_000)), message("a", "5", "{}")]);
    assert_eq!(fixture.result(3), PublishResult::BatchRejected, "only the oversized message may fail");
    fixture.submit_batch(
        4,
        vec![message("a", "3", "{}"), message("a", "4", &"x".repeat(70_000)), message("a", "5", "{}")],
    );
    assert_eq!(fixture.result(4), PublishResult::BatchRejected);
    assert_eq!(fixture.send(5, message("a", "6", "{}")), stored(1), "the connection is unaffected");
}

#[test]
fn message_larger_than_the_stream_fails_alone() {
    let site = TestServer::new();
    site.create_stream(|config| {
        config.max_bytes = 100_000;
        config.discard = async_nats::jetstream::stream::DiscardPolicy::New;
    });
    let mut fixture = TestBroker::connected(site.settings());
    let result = fixture.send(1, message("a", "1", &"x".repeat(200_000)));
    let (class, _, detail) = rejection(&result);
    assert!(class == ErrorClass::Event && detail.contains("100000"), "{result:?}");
    assert_eq!(fixture.send(2, message("a", "2", "{}")), stored(1), "the stream is not full");
}

#[test]
fn message_whose_headers_exceed_the_stream_size_fails_alone() {
    let site = TestServer::new();
    site.create_stream(|config| {
        config.max_bytes = 100_000;
        config.discard = async_nats::jetstream::stream::DiscardPolicy::New;
    });
    let result = TestBroker::connected(site.settings()).send(1, message("a", "1", &"x".repeat(99_990)));
    assert_eq!(rejection(&result).0, ErrorClass::Event, "{result:?}");
}

#[test]
fn message_above_the_file_store_limit_fails_alone() {
    let site = TestServer::with_config("max_payload: 64MB");
    let mut fixture = TestBroker::connected_to_existing_stream(site.settings());
    let link = fixture.state();
    let large = message("a", "large", &"x".repeat(32 << 20));
    for index in 0..3 {
        let mut batch = vec![message("a", "1", "{}"), message("a", "2", "{}")];
        batch.insert(index, large.clone());
        fixture.submit_batch(index as u64, batch);
        assert_eq!(fixture.result(index as u64), PublishResult::BatchRejected);
    }
    let result = fixture.send(3, large);
    let (class, code, detail) = rejection(&result);
    assert!((class, code) == (ErrorClass::Event, 10_077) && detail.contains("32 MiB"), "{result:?}");
    assert_eq!(fixture.state(), link, "there was no outage");
    assert_eq!(fixture.send(4, message("a", "1", "{}")), stored(1));
}

#[test]
fn invalid_id_or_subject_fails_alone() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let with_id = |msg_id: &str| {
        let mut message = message("a", "1", "{}");
        message.head = MessageHead::new(message.head.subject(), msg_id, 0);
        message
    };
    let with_subject = |id: &str, subject: &str| {
        let mut message = message("a", id, "{}");
        message.head = MessageHead::new(subject, message.head.msg_id(), 0);
        message
    };
    let bad = [
        with_id("a\r\nNats-Rollup: all"),
        with_id("a\n"),
        with_subject("5", "events.new item"),
        with_subject("6", "events.x\n"),
        with_subject("7", ""),
    ];
    for (request_id, message) in (0..).zip(bad) {
        let result = fixture.send(request_id, message);
        assert_eq!(rejection(&result).0, ErrorClass::Event, "request_id {request_id}: {result:?}");
    }
    let result = fixture.send(50, with_subject("8", "events..x"));
    assert_eq!((rejection(&result).0, rejection(&result).1), (ErrorClass::Subject, 503));
    assert_eq!(fixture.send(99, message("a", "9", "{}")), stored(1));
}

#[test]
fn forbidden_subject_fails_immediately_and_others_continue() {
    let users = "authorization { users: [ { user: app, password: pw, permissions: \
                 { publish: { deny: \"events.asset.secret.>\" } } }, { user: admin, password: pw } ] }\n\
                 no_auth_user: admin";
    let site = TestServer::with_config(users);
    let mut settings = site.settings();
    settings.nats.user = "app".into();
    settings.nats.password_file = Some(site.write_file("pw", "pw\n"));
    // The test would end before the ack timeout.
    settings.ack_wait = Duration::from_secs(600);
    let mut fixture = TestBroker::connected(settings);
    fixture.submit(1, message("secret", "1", "{}"));
    fixture.submit(2, message("open", "2", "{}"));
    assert_eq!(fixture.result(2), stored(1));
    let result = fixture.result(1);
    let (class, _, detail) = rejection(&result);
    assert_eq!(class, ErrorClass::Subject);
    assert!(detail.contains("publish to events.asset.secret.updated"), "{detail}");
    assert!(matches!(fixture.state(), ConnectionState::Up { .. }));
}

#[test]
fn lookup_distinguishes_stored_different_and_missing() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let mut messages = Vec::new();
    for n in 0..300u64 {
        let message = message(&format!("a{}", n % 3), &n.to_string(), &format!("{{\"n\":{n}}}"));
        fixture.submit(n, message.clone());
        messages.push(message);
    }
    fixture.await_results(300);
    let mut requests: Vec<_> = messages.iter().map(|m| lookup_request(m, 0)).collect();
    requests.push(lookup_request(&message("a0", "never", "{}"), 0));
    requests.push(lookup_request(&message("nobody", "never", "{}"), 0));
    requests.push(lookup_request(&message("a0", "0", "{\"n\":1}"), 0));
    requests.push(lookup_request(&messages[299], 299));
    requests.push(lookup_request(&messages[0], 1));
    requests.push(lookup_request(&message("a1", "never", "{}"), 1_000_000));
    let mut moved = lookup_request(&messages[7], 0);
    moved.subjects.insert(0, "events.v2.a1".into());
    requests.push(moved);
    let results = fixture.look_up(requests).expect("readable");
    assert_eq!(results.len(), 307);
    for (n, result) in (0u64..300).zip(&results) {
        assert_eq!(*result, LookupResult::Stored { stream_seq: n + 1 });
    }
    assert_eq!(results[300], LookupResult::Missing);
    assert_eq!(results[301], LookupResult::Missing);
    assert!(matches!(&results[302], LookupResult::Collision { stream_seq: 1, detail } if detail.contains("payload")));
    assert_eq!(results[303], LookupResult::Stored { stream_seq: 300 }, "just above the lower bound");
    assert_eq!(results[305], LookupResult::Missing, "a lower bound from another stream");
    assert_eq!(results[306], LookupResult::Stored { stream_seq: 8 }, "stored under the previous subject");
}

/// Publishes a message with a header block that the client library cannot parse.
fn publish_unparsable(url: &str, subject: &str) {
    use std::io::{Read, Write};
    let mut socket = std::net::TcpStream::connect(url.trim_start_matches("nats://")).expect("connected");
    let block = b"NATS/1.0\r\nno colon here\r\n\r\n";
    let mut text = b"CONNECT {\"verbose\":false,\"headers\":true}\r\n".to_vec();
    text.extend(format!("HPUB {subject} {0} {0}\r\n", block.len()).bytes());
    text.extend_from_slice(block);
    text.extend_from_slice(b"\r\nPING\r\n");
    socket.write_all(&text).expect("sent");
    let mut response = Vec::new();
    while !response.ends_with(b"PONG\r\n") {
        let mut part = [0; 4_096];
        let read = socket.read(&mut part).expect("a response");
        assert!(read > 0, "the server hung up");
        response.extend_from_slice(&part[..read]);
    }
}

#[test]
fn lookup_survives_unparsable_headers() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let messages: Vec<_> = (0..40u64).map(|n| message("a", &n.to_string(), "{}")).collect();
    for (n, message) in (0..).zip(&messages) {
        assert!(matches!(fixture.send(n, message.clone()), PublishResult::Stored { .. }));
        if [0, 30].contains(&n) {
            publish_unparsable(&site.settings().nats.urls[0], message.head.subject());
        }
    }
    // The first unparsable message is among those read singly, and the second is in a batch.
    let sought = vec![lookup_request(&messages[39], 0), lookup_request(&message("a", "never", "{}"), 0)];
    let results = fixture.look_up(sought).expect("readable");
    assert_eq!(results, [LookupResult::Stored { stream_seq: 42 }, LookupResult::Missing]);
    assert!(matches!(fixture.state(), ConnectionState::Up { generation: 1, .. }), "{:?}", fixture.state());
}

#[test]
fn lookup_ignores_messages_below_the_lower_bound() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let first = message("a", "1", "{}");
    assert_eq!(fixture.send(1, first.clone()), stored(1));
    assert_eq!(fixture.send(2, message("a", "2", "{}")), stored(2));
    assert_eq!(fixture.look_up(vec![lookup_request(&first, 1)]), Ok(vec![LookupResult::Missing]));
    let from_old_stream = LookupRequest { stream_created: "another stream".into(), ..lookup_request(&first, 1) };
    assert_eq!(fixture.look_up(vec![from_old_stream]), Ok(vec![LookupResult::Stored { stream_seq: 1 }]));
    assert_eq!(fixture.look_up(vec![]), Ok(vec![]));
}

#[test]
fn long_subject_is_searched_with_and_without_direct_gets() {
    for allow_direct in [true, false] {
        let site = TestServer::new();
        site.create_stream(|config| config.allow_direct = allow_direct);
        let mut fixture = TestBroker::connected(site.settings());
        let messages: Vec<_> = (0..1_500u64).map(|n| message("one", &n.to_string(), &n.to_string())).collect();
        for (request_id, message) in (0..).zip(&messages) {
            fixture.submit(request_id, message.clone());
        }
        fixture.await_results(1_500);
        let requests = vec![
            lookup_request(&messages[0], 0),
            lookup_request(&messages[1_499], 0),
            lookup_request(&messages[700], 0),
            lookup_request(&message("one", "never", "{}"), 0),
            lookup_request(&message("one", "1200", "other"), 0),
        ];
        let results = fixture.look_up(requests).expect("readable");
        let stored = |stream_seq| LookupResult::Stored { stream_seq };
        assert_eq!(results[..4], [stored(1), stored(1_500), stored(701), LookupResult::Missing]);
        assert!(matches!(results[4], LookupResult::Collision { stream_seq: 1_201, .. }), "{:?}", results[4]);
    }
}

#[test]
fn duplicates_and_lookups_work_with_a_subject_transform() {
    let site = TestServer::new();
    site.create_stream(|config| {
        config.subject_transform = Some(async_nats::jetstream::stream::SubjectTransform {
            source: "events.asset.*.updated".into(),
            destination: "kept.{{wildcard(1)}}".into(),
        });
    });
    let mut fixture = TestBroker::connected(site.settings());
    let first = message("a", "1", "{}");
    assert_eq!(fixture.send(1, first.clone()), stored(1));
    assert_eq!(site.client().messages("EVENTS").expect("readable")[0].subject, "kept.a");
    assert_eq!(
        fixture.send(2, first.clone()),
        PublishResult::Stored { stream_seq: 1, duplicate: DuplicateStatus::Verified }
    );
    let results = fixture.look_up(vec![lookup_request(&first, 0), lookup_request(&message("a", "2", "{}"), 0)]);
    assert_eq!(results, Ok(vec![LookupResult::Stored { stream_seq: 1 }, LookupResult::Missing]));
    assert!(fixture.broker.findings().iter().any(|f| f.field == "subject_transform"));
}

#[test]
fn interest_stream_is_unusable_without_a_consumer() {
    let site = TestServer::new();
    site.create_stream(|config| config.retention = async_nats::jetstream::stream::RetentionPolicy::Interest);
    let mut fixture = TestBroker::start(site.settings());
    fixture.await_unusable("there is no consumer");
    assert_eq!(fixture.send(1, message("a", "1", "{}")), PublishResult::NotSent, "it would be acked and discarded");
    let client = site.client();
    let reader = pull::Config { durable_name: Some("reader".into()), ..Default::default() };
    client.block_on(client.stream("EVENTS").expect("the stream").create_consumer(reader)).expect("a consumer");
    fixture.await_up();
    assert_eq!(fixture.send(2, message("a", "1", "{}")), stored(1));
    assert_eq!(site.client().count("EVENTS").expect("readable"), 1);
    assert!(fixture.broker.findings().iter().any(|f| f.field == "retention"), "the retention is still reported");
}

#[test]
fn disabling_atomic_batches_falls_back_to_single_messages() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    assert!(fixture.await_up().atomic_batches);
    site.client().update_stream("EVENTS", |config| config.allow_atomic_publish = false).expect("changed");
    fixture.submit_batch(1, (1..=3).map(|n| message("a", &n.to_string(), "{}")).collect());
    assert_eq!(fixture.result(1), PublishResult::BatchRejected);
    fixture.await_state("no more batches", |link| {
        link.capabilities().is_some_and(|t| !t.atomic_batches && t.max_batch == 1)
    });
    assert_eq!(fixture.send(2, message("a", "1", "{}")), stored(1));
}

#[test]
fn other_publishers_do_not_invalidate_acks() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let client = site.client();
    for round in 0..20u64 {
        for n in 0..30 {
            client.publish("events.other", &[], format!("{round}-{n}").as_bytes()).expect("published");
        }
        let result = fixture.send(round, message("a", &round.to_string(), "{}"));
        assert_eq!(result, stored(round * 31 + 31));
    }
}

/// Any core NATS subscriber that receives an event can reply to it any number of times.
#[test]
fn fake_acks_cause_a_limited_number_of_reads() {
    let site = TestServer::new();
    // The stream does not cover the event's subject, so no real ack arrives.
    site.create_stream(|config| config.subjects = vec!["elsewhere.>".into()]);
    let mut settings = site.settings();
    settings.covers_subjects = std::sync::Arc::new(|_: &[String]| true);
    settings.ack_wait = Duration::from_secs(5);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (subscriber, mut events, mut reads) = runtime.block_on(async {
        let subscriber = async_nats::connect(site.server.url()).await.expect("connected");
        let events = subscriber.subscribe("events.>").await.expect("subscribed");
        let reads = subscriber.subscribe("$JS.API.STREAM.MSG.GET.EVENTS").await.expect("subscribed");
        subscriber.flush().await.expect("flushed");
        (subscriber, events, reads)
    });
    let mut fixture = TestBroker::connected(settings);
    fixture.submit(1, message("a", "1", "{}"));
    runtime.block_on(async {
        let reply = events.next().await.expect("the event").reply.expect("a reply subject");
        for seq in 1..=5_000 {
            let ack = format!(r#"{{"stream":"EVENTS","seq":{seq},"duplicate":true}}"#);
            subscriber.publish(reply.clone(), ack.into()).await.expect("sent");
        }
        subscriber.flush().await.expect("flushed");
    });
    assert!(matches!(fixture.result(1), PublishResult::Unknown { .. }), "none of them is accepted");
    let read_count = runtime.block_on(async {
        subscriber.flush().await.expect("flushed");
        std::iter::from_fn(|| reads.next().now_or_never().flatten()).count()
    });
    assert!((1..=8).contains(&read_count), "{read_count} reads of the stream");
}
