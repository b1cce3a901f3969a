//! Events that get no ack, or that crash their publisher, do not block other aggregates.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use outboxd::daemon::supervisor::SettingsUpdate;
use outboxd_event::backoff::{Backoff, Jitter};
use outboxd_event::jetstream::types::{ErrorClass, PublishResult};

use super::fixture::{FakeServer, Fixture, Options, relay_settings, up};
use super::{assert_in_order, await_published, insert_many, rejected};

fn sent_count(fixture: &Fixture) -> usize {
    fixture.server.sent.load(Ordering::Relaxed)
}

/// Sets the retry backoff to one minute.
fn slow_down_retries(fixture: &Fixture) {
    let mut slow_retries = relay_settings(&Options::default());
    let minute = Duration::from_secs(60);
    slow_retries.retry.backoff = Backoff::new(minute, 2.0, minute, Jitter::None).unwrap();
    fixture.tree.reconfigure(SettingsUpdate::Relay(Arc::new(slow_retries)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacked_events_do_not_block_other_aggregates() {
    for result in [rejected(ErrorClass::Subject), Some(PublishResult::Unknown { detail: "no ack".into() })] {
        let server = FakeServer::new(up(1, false));
        let no_ack = result.clone();
        server.intercept(move |m| m.head.msg_id().starts_with("test:b").then(|| no_ack.clone()).flatten());
        let fixture = Fixture::start(server, Options::default()).await;
        fixture.insert(&[("b0", 1), ("b1", 1), ("b2", 1), ("b3", 1)]);
        // Wait until each event has been sent several times, before anything has been acked.
        fixture.eventually("the events are retried repeatedly", || sent_count(&fixture) >= 20).await;
        slow_down_retries(&fixture);
        insert_many(&fixture, 50, 4);
        await_published(&fixture, 200).await;
        fixture
            .eventually("only the unacked aggregates are parked", || {
                fixture.shared_status.snapshot().parked_aggregates.iter().sum::<u64>() == 4
            })
            .await;
        assert_eq!(fixture.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 4, "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_ack_unparks_all_aggregates_when_all_were_rejected() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|_| rejected(ErrorClass::Subject));
    let fixture = Fixture::start(server, Options::default()).await;
    slow_down_retries(&fixture);
    insert_many(&fixture, 60, 2);
    fixture.eventually("every aggregate was tried, and some twice", || sent_count(&fixture) >= 62).await;
    fixture.server.intercept(|_| None);
    // This would time out if each aggregate waited for its own backoff.
    await_published(&fixture, 120).await;
    assert_in_order(&fixture, 60, 2);
}

/// A permissions error names a subject, not a message, so earlier messages to that subject may have been stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_stored_before_its_subject_was_forbidden_is_not_resent() {
    let server = FakeServer::new(up(1, false));
    let handle = server.clone();
    let sent = Arc::new(Mutex::new(Vec::new()));
    let seen = sent.clone();
    server.intercept(move |m| {
        seen.lock().unwrap().push(m.head.msg_id().to_owned());
        handle.stream.lock().unwrap().push(m.head.msg_id().to_owned());
        rejected(ErrorClass::Forbidden)
    });
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 5, 1);
    await_published(&fixture, 5).await;
    assert_eq!(sent.lock().unwrap().len(), 5, "{sent:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_that_crashes_its_publisher_does_not_block_others() {
    let server = FakeServer::new(up(1, false));
    let crashes = Arc::new(AtomicUsize::new(0));
    let counted = crashes.clone();
    server.intercept(move |m| {
        if m.head.msg_id() == "test:poison-1" {
            counted.fetch_add(1, Ordering::Relaxed);
            panic!("injected panic");
        }
        None
    });
    let fixture = Fixture::start(server, Options { publishers: 1, ..Options::default() }).await;
    // The poison event comes first in the outbox, so it is sent first after every restart.
    let events: Vec<(String, i64)> =
        std::iter::once(("poison".to_owned(), 1)).chain((0..20).map(|n| (format!("a{n}"), 1))).collect();
    fixture.insert(&events.iter().map(|(id, version)| (id.as_str(), *version)).collect::<Vec<_>>());
    await_published(&fixture, 20).await;
    assert!(crashes.load(Ordering::Relaxed) <= 6, "{crashes:?} crashes");
    assert_eq!(fixture.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 1);
}
