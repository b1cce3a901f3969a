//! Outages of a real nats-server. Each request completes exactly once, the connection state names the cause, and
//! publishing resumes without intervention.

use std::sync::Arc;
use std::time::Duration;

use super::{TIMEOUT, TestBroker, TestServer, lookup_request, message, rejection, settings, stored};
use async_nats::jetstream::stream::DiscardPolicy;
use futures_util::StreamExt;
use outboxd::ports::{ConnectionState, LookupResult, PublishRequest};
use outboxd_event::jetstream::types::{DuplicateStatus, ErrorClass, PublishResult};
use outboxd_lab::server::unused_port;
use outboxd_lab::wait;

fn generation(fixture: &TestBroker) -> u64 {
    match fixture.state() {
        ConnectionState::Up { generation, .. } => generation,
        other => panic!("not up: {other:?}"),
    }
}

fn burst(from: u64, count: u64) -> Vec<PublishRequest> {
    (from..from + count)
        .map(|n| PublishRequest {
            request_id: n,
            messages: [message(&format!("a{}", n % 100), &n.to_string(), "{}")].into(),
        })
        .collect()
}

#[test]
fn sends_nothing_while_the_server_is_down_and_then_connects() {
    let mut site = TestServer::new();
    site.server.stop().expect("stopped");
    let mut fixture = TestBroker::start(site.settings());
    fixture.await_down("cannot connect to nats://127.0.0.1:");
    assert_eq!(fixture.send(1, message("a", "1", "{}")), PublishResult::NotSent);
    assert!(fixture.look_up(vec![lookup_request(&message("a", "1", "{}"), 0)]).is_err());
    site.server.restart().expect("started");
    fixture.await_up();
    assert_eq!(fixture.send(2, message("a", "1", "{}")), stored(1));
}

#[test]
fn configuration_changed_during_an_outage_applies_afterwards() {
    let mut site = TestServer::new();
    let fixture = TestBroker::connected(site.settings());
    site.server.stop().expect("stopped");
    fixture.await_down("");
    let mut other = site.settings();
    other.stream.name = "OTHER".into();
    other.stream.subjects = vec!["orders.>".into()];
    other.covers_subjects = Arc::new(|subjects| subjects == ["orders.>"]);
    fixture.reconfigure(other).expect("accepted during an outage");
    site.server.restart().expect("started");
    assert_eq!(&*fixture.await_up().stream, "OTHER");
}

#[test]
fn unresolvable_host_is_reported_and_other_addresses_are_tried() {
    let site = TestServer::new();
    let fixture = TestBroker::start(settings("nats://no-such-host.invalid:4222"));
    fixture.await_down("does not resolve");
    drop(fixture);
    let mut two = site.settings();
    two.nats.urls.insert(0, format!("nats://127.0.0.1:{}", unused_port().expect("a port")));
    TestBroker::connected(two);
}

#[test]
fn every_request_completes_if_the_server_is_killed() {
    let mut site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let mut next = 0;
    for round in 1..=5u64 {
        let before = generation(&fixture);
        fixture.submit_all(burst(next, 2_000));
        // Kill the server when some acks have arrived but most have not.
        fixture.await_results(next as usize + 1);
        site.server.kill().expect("killed");
        next += 2_000;
        fixture.await_results(next as usize);
        fixture.await_state("disconnected", |link| matches!(link, ConnectionState::Down { .. }));
        site.server.restart().expect("started");
        fixture.await_up();
        assert!(generation(&fixture) > before, "round {round}");
    }
    let outcomes = fixture.results().clone();
    assert_eq!(outcomes.len(), 10_000);
    let in_stream: std::collections::BTreeSet<String> = site
        .client()
        .messages("EVENTS")
        .expect("readable")
        .iter()
        .map(|m| m.header("Nats-Msg-Id").to_owned())
        .collect();
    let mut acked = 0;
    let mut unknown = Vec::new();
    for (request_id, result) in &outcomes {
        match result {
            PublishResult::Stored { .. } => {
                acked += 1;
                assert!(in_stream.contains(&format!("s:{request_id}")), "{request_id} was acked but is not stored");
            }
            PublishResult::NotSent => assert!(!in_stream.contains(&format!("s:{request_id}")), "{request_id} was sent"),
            PublishResult::Unknown { .. } => unknown.push(*request_id),
            other => panic!("{request_id}: {other:?}"),
        }
    }
    assert!(acked > 0 && !unknown.is_empty(), "{acked} acked, {} unknown: nothing was tested", unknown.len());
    let requests =
        unknown.iter().map(|n| lookup_request(&message(&format!("a{}", n % 100), &n.to_string(), "{}"), 0)).collect();
    let results = fixture.look_up(requests).expect("readable");
    for (request_id, result) in unknown.iter().zip(results) {
        let is_stored = in_stream.contains(&format!("s:{request_id}"));
        assert_eq!(matches!(result, LookupResult::Stored { .. }), is_stored, "{request_id}: {result:?}");
    }
}

#[test]
fn stored_message_with_a_timed_out_ack_is_found_by_lookup() {
    let mut site = TestServer::new();
    let mut settings = site.settings();
    settings.ack_wait = Duration::from_secs(1);
    // Only the ack timeout can complete the requests within the test.
    settings.nats.ping_interval = Duration::from_secs(600);
    let mut fixture = TestBroker::connected(settings);
    assert_eq!(fixture.send(0, message("a", "0", "{}")), stored(1));
    site.server.freeze().expect("frozen");
    let messages: Vec<_> = (1..=20).map(|n| message("a", &n.to_string(), "{}")).collect();
    for (request_id, message) in (1..).zip(&messages) {
        fixture.submit(request_id, message.clone());
    }
    for request_id in 1..=20 {
        let result = fixture.result(request_id);
        assert!(
            matches!(&result, PublishResult::Unknown { detail } if detail.contains("no ack within 1s")),
            "{result:?}"
        );
    }
    assert_eq!(fixture.broker.ack_timeouts(), 20);
    fixture.await_unusable("");
    assert_eq!(
        fixture.send(99, message("a", "99", "{}")),
        PublishResult::NotSent,
        "an unusable connection sends nothing"
    );
    site.server.thaw().expect("thawed");
    fixture.await_up();
    let requests: Vec<_> = messages.iter().map(|m| lookup_request(m, 1)).collect();
    wait::until("all twenty found", TIMEOUT, || {
        let results = fixture.look_up(requests.clone()).map_err(|e| e.to_string())?;
        let expected: Vec<_> = (2..=21).map(|stream_seq| LookupResult::Stored { stream_seq }).collect();
        if results == expected { Ok(()) } else { Err(format!("{results:?}")) }
    })
    .unwrap_or_else(|timeout| panic!("{timeout}"));
}

#[test]
fn queued_messages_are_not_sent_after_a_frozen_server_is_abandoned() {
    let mut site = TestServer::new();
    let mut settings = site.settings();
    settings.nats.ping_interval = Duration::from_millis(500);
    settings.ack_wait = Duration::from_millis(500);
    let mut fixture = TestBroker::connected(settings);
    // Send more than fits into the kernel's buffers and the client's queue.
    let payload = "x".repeat(100_000);
    let big = |n: u64| PublishRequest { request_id: n, messages: [message("a", &n.to_string(), &payload)].into() };
    // On a busy machine, building the requests takes longer than the client needs to abandon a frozen server.
    let requests = (0..1_000).map(big).collect();
    site.server.freeze().expect("frozen");
    fixture.submit_all(requests);
    fixture.await_results(1_000);
    fixture.await_state("disconnected", |link| matches!(link, ConnectionState::Down { .. }));
    let reported = fixture.results().clone();
    assert!(reported.values().any(|o| matches!(o, PublishResult::Unknown { .. })), "some were in flight");
    assert!(!reported.values().any(|o| matches!(o, PublishResult::Stored { .. })), "no ack came");
    site.server.thaw().expect("thawed");
    fixture.await_up();
    let client = site.client();
    let still = wait::until_stable("the stream at rest", Duration::from_millis(500), TIMEOUT, || {
        client.count("EVENTS").expect("readable")
    });
    assert!(still.expect("at rest") < 1_000, "what was only queued must never be sent");
    assert_eq!(fixture.results().len(), 1_000);
}

#[test]
fn disabled_jetstream_is_an_outage() {
    let mut site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
    site.server.stop().expect("stopped");
    site.server.set_extra("jetstream: off");
    site.server.restart().expect("started");
    fixture.await_unusable("no JetStream");
    assert!(fixture.state().is_connected());
    assert_eq!(fixture.send(2, message("a", "2", "{}")), PublishResult::NotSent);
    site.server.stop().expect("stopped");
    site.server.set_extra("");
    site.server.restart().expect("started");
    fixture.await_up();
    assert_eq!(fixture.send(3, message("a", "2", "{}")), stored(2));
}

#[test]
fn deleted_stream_is_not_recreated_without_manage_create() {
    use outboxd::config::Manage;
    let site = TestServer::new();
    for manage in [Manage::Check, Manage::Off] {
        site.create_stream(|_| ());
        let mut settings = site.settings();
        settings.stream.manage = manage;
        let mut fixture = TestBroker::connected(settings);
        let created = fixture.await_up().created.clone();
        assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
        site.delete_stream();
        let result = fixture.send(2, message("a", "2", "{}"));
        let (class, code, _) = rejection(&result);
        assert_eq!((class, code), (ErrorClass::Outage, 503), "{result:?}");
        fixture.await_unusable("stream EVENTS does not exist");
        site.create_stream(|_| ());
        fixture.await_up();
        assert_ne!(fixture.await_up().created, created, "the new stream is recognised as a different one");
        assert_eq!(fixture.send(3, message("a", "2", "{}")), stored(1));
        drop(fixture);
        site.delete_stream();
    }
}

#[test]
fn deleted_stream_is_recreated_with_manage_create() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
    site.client().delete_stream("EVENTS").expect("deleted");
    let result = fixture.send(2, message("a", "2", "{}"));
    assert!(matches!(result, PublishResult::Rejected { .. }), "{result:?}");
    fixture.await_up();
    wait::until("published again", TIMEOUT, || {
        static NEXT_ID: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(3);
        let request_id = NEXT_ID.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        match fixture.send(request_id, message("a", "2", "{}")) {
            PublishResult::Stored { .. } => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap_or_else(|timeout| panic!("{timeout}"));
}

#[test]
fn full_stream_is_an_outage_until_space_is_freed() {
    for by_bytes in [false, true] {
        let site = TestServer::new();
        site.create_stream(|config| {
            config.discard = DiscardPolicy::New;
            if by_bytes { config.max_bytes = 3_000 } else { config.max_messages = 2 }
        });
        let mut fixture = TestBroker::connected(site.settings());
        let payload = "x".repeat(1_000);
        assert_eq!(fixture.send(1, message("a", "1", &payload)), stored(1));
        assert_eq!(fixture.send(2, message("a", "2", &payload)), stored(2));
        let result = fixture.send(3, message("a", "3", &payload));
        let (class, code, _) = rejection(&result);
        assert_eq!((class, code), (ErrorClass::Outage, 10_077), "{result:?}");
        fixture.await_outage("exceeded");
        // The message is either not sent, or sent to test whether there is space.
        let result = fixture.send(4, message("a", "4", &payload));
        assert!(
            matches!(result, PublishResult::NotSent | PublishResult::Rejected { class: ErrorClass::Outage, .. }),
            "{result:?}"
        );
        let client = site.client();
        client.block_on(client.stream("EVENTS").expect("the stream").purge()).expect("purged");
        fixture.await_up();
        assert_eq!(fixture.send(5, message("a", "3", &payload)), stored(3), "by_bytes {by_bytes}");
    }
}

#[test]
fn stream_that_is_full_at_startup_is_unusable() {
    let site = TestServer::new();
    site.create_stream(|config| {
        config.discard = DiscardPolicy::New;
        config.max_messages = 1;
    });
    site.client().publish("events.x", &[], b"{}").expect("published");
    let fixture = TestBroker::start(site.settings());
    fixture.await_unusable("full: 1 of 1 messages");
}

#[test]
fn failed_publish_condition_is_not_blamed_on_the_event() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let mut conditional = message("a", "1", "{}");
    conditional.head.push("Nats-Expected-Last-Sequence", "99").expect("legal");
    let result = fixture.send(1, conditional);
    assert_eq!((rejection(&result).0, rejection(&result).1), (ErrorClass::Subject, 10_071), "{result:?}");
    assert_eq!(fixture.send(2, message("a", "1", "{}")), stored(1));
}

#[test]
fn full_subject_does_not_affect_others() {
    let site = TestServer::new();
    site.create_stream(|config| {
        config.discard = DiscardPolicy::New;
        config.discard_new_per_subject = true;
        config.max_messages_per_subject = 1;
        config.max_messages = 100;
    });
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
    let result = fixture.send(2, message("a", "2", "{}"));
    assert_eq!((rejection(&result).0, rejection(&result).1), (ErrorClass::Subject, 10_077), "{result:?}");
    assert_eq!(fixture.send(3, message("b", "3", "{}")), stored(2));
}

#[test]
fn nothing_is_published_to_a_stream_with_fatal_findings() {
    type Change = fn(&mut async_nats::jetstream::stream::Config);
    let cases: [(&str, &str, Change); 3] = [
        ("no_ack is true, should be false", "nats stream edit EVENTS --ack", |c| c.no_ack = true),
        ("sealed is true", "use another stream", |c| c.sealed = true),
        ("subjects is [\"orders.>\"], should be a set that covers events.", "--subjects", |c| {
            c.subjects = vec!["orders.>".into()];
        }),
    ];
    for (problem, remedy, change) in cases {
        let site = TestServer::new();
        // A stream can only be sealed after it has been created.
        let mut sealed = false;
        site.create_stream(|config| {
            change(config);
            sealed = std::mem::take(&mut config.sealed);
        });
        if sealed {
            site.client().update_stream("EVENTS", |config| config.sealed = true).expect("sealed");
        }
        let mut fixture = TestBroker::start(site.settings());
        fixture.await_unusable(problem);
        fixture.await_unusable(remedy);
        assert_eq!(fixture.send(1, message("a", "1", "{}")), PublishResult::NotSent, "{problem}");
    }
}

#[test]
fn sealing_the_stream_stops_publishing() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    site.client().update_stream("EVENTS", |config| config.sealed = true).expect("sealed");
    let result = fixture.send(1, message("a", "1", "{}"));
    assert_eq!(rejection(&result).0, ErrorClass::Outage, "{result:?}");
    fixture.await_unusable("sealed");
}

#[test]
fn replies_from_a_core_subscriber_are_not_accepted_as_acks() {
    assert_not_accepted(&[
        "thanks",
        r#"{"stream":"OTHER","seq":1}"#,
        r#"{"stream":"EVENTS","seq":999999999}"#,
        r#"{"stream":"EVENTS","seq":2}"#,
    ]);
}

#[test]
fn duplicate_acks_from_a_core_subscriber_are_not_accepted() {
    assert_not_accepted(&[
        r#"{"stream":"EVENTS","seq":1,"duplicate":true}"#,
        r#"{"stream":"EVENTS","seq":7000,"duplicate":true}"#,
    ]);
}

#[test]
fn errors_from_a_core_subscriber_are_not_accepted() {
    assert_not_accepted(&[
        r#"{"error":{"code":500}}"#,
        r#"{"error":{"code":400,"err_code":10054,"description":"too large"},"stream":"OTHER","seq":0}"#,
        r#"{"error":{"code":400,"err_code":10060,"description":"expected stream does not match"},"stream":"X","seq":0}"#,
    ]);
}

/// Lets a core subscriber answer every publish with each of `replies` in turn.
fn assert_not_accepted(replies: &[&'static str]) {
    let site = TestServer::new();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("one");
    let url = site.server.url();
    let spawn_responder = |payload: &'static str| {
        let (ready, is_ready) = std::sync::mpsc::channel();
        let url = url.clone();
        let task = runtime.spawn(async move {
            let client = async_nats::connect(url).await.expect("connected");
            let mut requests = client.subscribe("events.>").await.expect("subscribed");
            client.flush().await.expect("flushed");
            ready.send(()).expect("awaited");
            while let Some(request) = requests.next().await {
                if let Some(reply) = request.reply {
                    client.publish(reply, payload.into()).await.expect("answered");
                }
            }
        });
        is_ready.recv_timeout(TIMEOUT).expect("a responder");
        task
    };
    // While the stream exists, only its ack counts, whatever the subscriber replies and whichever arrives first.
    let mut settings = site.settings();
    settings.stream.manage = outboxd::config::Manage::Check;
    settings.ack_wait = Duration::from_secs(3);
    for &fake_ack in replies {
        site.create_stream(|_| ());
        let responder = spawn_responder(fake_ack);
        let mut fixture = TestBroker::connected(settings.clone());
        for request_id in 1..=20 {
            // A fake duplicate ack causes a read, which may find our own message at that sequence.
            let result = fixture.send(request_id, message("a", &request_id.to_string(), "{}"));
            let is_correct = matches!(result, PublishResult::Stored { stream_seq, .. } if stream_seq == request_id);
            assert!(
                is_correct && (result == stored(request_id) || fake_ack.contains("duplicate")),
                "{fake_ack}: {result:?}"
            );
        }
        // Without the stream, the subscriber's replies prove nothing.
        site.client().delete_stream("EVENTS").expect("deleted");
        let result = fixture.send(50, message("a", "50", "{}"));
        assert!(matches!(result, PublishResult::Unknown { .. }), "{fake_ack}: {result:?}");
        fixture.await_unusable("stream EVENTS does not exist");
        responder.abort();
    }
}

#[test]
fn duplicate_is_recognised_after_a_server_restart() {
    let mut site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
    let before = generation(&fixture);
    site.server.kill().expect("killed");
    site.server.restart().expect("started");
    fixture.await_state(
        "a new connection",
        |link| matches!(link, ConnectionState::Up { generation, .. } if *generation > before),
    );
    assert_eq!(
        fixture.send(2, message("a", "1", "{}")),
        PublishResult::Stored { stream_seq: 1, duplicate: DuplicateStatus::Verified }
    );
}

#[test]
fn lame_duck_mode_stops_new_requests() {
    let mut site = TestServer::with_config("lame_duck_duration: \"30s\"\nlame_duck_grace_period: \"1s\"");
    let mut fixture = TestBroker::connected(site.settings());
    assert_eq!(fixture.send(1, message("a", "1", "{}")), stored(1));
    let pid = site.server.id().expect("running");
    let pid = rustix::process::Pid::from_raw(i32::try_from(pid).expect("a pid")).expect("a pid");
    rustix::process::kill_process(pid, rustix::process::Signal::USR2).expect("signalled");
    fixture.await_state("disconnected", |link| matches!(link, ConnectionState::Down { .. }));
    assert_eq!(fixture.send(2, message("a", "2", "{}")), PublishResult::NotSent);
    site.server.kill().expect("killed");
    site.server.restart().expect("started");
    fixture.await_up();
    assert_eq!(fixture.send(3, message("a", "2", "{}")), stored(2));
}

#[test]
fn closing_the_broker_completes_open_requests() {
    let mut site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    site.server.freeze().expect("frozen");
    fixture.submit_all(burst(0, 100));
    fixture.broker.close();
    for (request_id, result) in fixture.await_results(100) {
        assert!(matches!(result, PublishResult::Unknown { .. } | PublishResult::NotSent), "{request_id}: {result:?}");
    }
    assert_eq!(fixture.send(200, message("a", "200", "{}")), PublishResult::NotSent);
    fixture.await_down("stopped");
}
