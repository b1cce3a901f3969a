//! Lookups find a stored message regardless of its subject and of mirrors that respond for the stream.

use async_nats::jetstream::stream::Source;

use crate::jetstream::{TIMEOUT, TestBroker, TestServer, lookup_request, message};
use outboxd::ports::{LookupResult, Message};
use outboxd_lab::wait;

/// Publishes `count` messages over `aggregates` subjects to an empty stream.
fn publish(fixture: &mut TestBroker, count: usize, aggregates: usize) -> Vec<Message> {
    let nth = |n| message(&format!("a{}", n % aggregates), &format!("{n}"), &format!("{{\"n\":{n}}}"));
    let messages: Vec<Message> = (0..count).map(nth).collect();
    for (request_id, message) in (0..).zip(&messages) {
        fixture.submit(request_id, message.clone());
    }
    fixture.await_results(count);
    messages
}

/// Looks up the messages, which are stored from sequence `first` on, and one that was never sent.
fn assert_found(fixture: &TestBroker, messages: &[Message], first: u64) {
    let mut requests: Vec<_> = messages.iter().map(|message| lookup_request(message, 0)).collect();
    requests.push(lookup_request(&message("a0", "never", "{}"), 0));
    // On a busy machine a long lookup reaches its time limit, and the next one continues it.
    let mut results = wait::until("the lookup is done", TIMEOUT, || match fixture.look_up(requests.clone()) {
        Err(error) if error.0.contains("will continue") => Err(error),
        result => Ok(result.expect("readable")),
    })
    .unwrap_or_else(|timeout| panic!("{timeout}"));
    assert_eq!(results.pop(), Some(LookupResult::Missing));
    for (stream_seq, result) in (first..).zip(results) {
        assert_eq!(result, LookupResult::Stored { stream_seq });
    }
}

#[test]
fn messages_are_found_under_a_subject_mapping() {
    for allow_direct in [true, false] {
        let site = TestServer::with_config(
            r#"mappings { "events.asset.*.*": "events.mapped.{{wildcard(2)}}.{{wildcard(1)}}" }"#,
        );
        site.create_stream(|config| config.allow_direct = allow_direct);
        let mut fixture = TestBroker::connected(site.settings());
        let messages = publish(&mut fixture, 200, 5);
        assert_eq!(site.client().messages("EVENTS").expect("readable")[0].subject, "events.mapped.updated.a0");
        assert_found(&fixture, &messages, 1);
    }
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn mirror_with_gaps_does_not_hide_messages() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let client = site.client();
    let messages = publish(&mut fixture, 2_000, 20);
    // The server picks one of the responders at random.
    for name in ["RECENT1", "RECENT2", "RECENT3"] {
        let created = client.create_stream(name, &[], |config| {
            config.mirror = Some(Source { name: "EVENTS".into(), ..Source::default() });
            config.max_messages_per_subject = 10;
            config.allow_direct = true;
            config.mirror_direct = true;
        });
        created.expect("a mirror");
        wait::until("the mirror has caught up", TIMEOUT, || {
            let last = client.stream(name).expect("the mirror").cached_info().state.last_sequence;
            if last == 2_000 { Ok(()) } else { Err(last) }
        })
        .unwrap_or_else(|timeout| panic!("{timeout}"));
    }
    for _ in 0..3 {
        assert_found(&TestBroker::connected(site.settings()), &messages, 1);
    }
}

#[test]
fn stored_headers_are_not_mistaken_for_server_headers() {
    let site = TestServer::new();
    let mut fixture = TestBroker::connected(site.settings());
    let client = site.client();
    let foreign = [
        ("Nats-Stream", "OTHER"),
        ("Nats-Subject", "elsewhere"),
        ("Nats-Sequence", "900000"),
        ("Nats-Last-Sequence", "899999"),
        ("Nats-Num-Pending", "0"),
        ("Status", "404"),
    ];
    for _ in 0..100 {
        client.publish("events.asset.a0.updated", &foreign, b"{}").expect("published");
    }
    let messages = publish(&mut fixture, 100, 1);
    let leader_reads = client.subscribe("$JS.API.STREAM.MSG.GET.EVENTS").expect("a listener");
    assert_found(&fixture, &messages, 101);
    assert_eq!(leader_reads.count(), 0, "one batch covers the stream");
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn deleted_messages_do_not_end_a_lookup() {
    for allow_direct in [true, false] {
        let site = TestServer::new();
        site.create_stream(|config| config.allow_direct = allow_direct);
        let mut fixture = TestBroker::connected(site.settings());
        let client = site.client();
        let messages = publish(&mut fixture, 1_000, 1);
        let stream = client.stream("EVENTS").expect("the stream");
        for seq in (2..=900).chain(990..=1_000) {
            client.block_on(stream.delete_message(seq)).expect("deleted");
        }
        assert_found(&fixture, &messages[900..989], 901);
        assert_eq!(fixture.look_up(vec![lookup_request(&messages[999], 0)]), Ok(vec![LookupResult::Missing]));
    }
}

#[test]
fn later_lookups_read_only_what_is_new() {
    let site = TestServer::new();
    site.create_stream(|config| config.allow_direct = false);
    let mut fixture = TestBroker::connected(site.settings());
    let client = site.client();
    let messages = publish(&mut fixture, 300, 3);
    let late = message("a0", "late", "{}");
    assert_eq!(fixture.look_up(vec![lookup_request(&late, 0)]), Ok(vec![LookupResult::Missing]));
    fixture.send(300, late.clone());

    let reads = client.subscribe("$JS.API.STREAM.MSG.GET.EVENTS").expect("a listener");
    let results = fixture.look_up(vec![lookup_request(&late, 0), lookup_request(&messages[150], 0)]);
    assert_eq!(results, Ok(vec![LookupResult::Stored { stream_seq: 301 }, LookupResult::Stored { stream_seq: 151 }]));
    assert!(reads.count() <= 2, "{} reads", reads.count());
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn long_stream_is_searched_by_subject_before_a_full_scan() {
    let site = TestServer::with_config(r#"mappings { "events.asset.mapped.*": "events.elsewhere.{{wildcard(1)}}" }"#);
    let mut fixture = TestBroker::connected(site.settings());
    let client = site.client();
    publish(&mut fixture, 21_000, 1);
    let plain = message("plain", "x", "{}");
    let mapped = message("mapped", "y", "{}");
    fixture.send(21_000, plain.clone());
    fixture.send(21_001, mapped.clone());

    assert_found(&TestBroker::connected(site.settings()), &[plain.clone(), mapped.clone()], 21_001);
    let batches = client.subscribe("$JS.API.DIRECT.GET.EVENTS").expect("a listener");
    assert_eq!(fixture.look_up(vec![lookup_request(&plain, 0)]), Ok(vec![LookupResult::Stored { stream_seq: 21_001 }]));
    assert_eq!(batches.count(), 0);

    // Without batches, a consumer reads most of it.
    client.update_stream("EVENTS", |config| config.allow_direct = false).expect("changed");
    let reads = client.subscribe("$JS.API.STREAM.MSG.GET.EVENTS").expect("a listener");
    assert_found(&TestBroker::connected(site.settings()), &[plain, mapped], 21_001);
    assert!(reads.count() < 2_500, "{} reads", reads.count());
}
