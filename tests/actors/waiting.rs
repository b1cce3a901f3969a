//! Events that get no ack, or that crash their publisher, do not block other aggregates.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use outboxd::daemon::supervisor::SettingsUpdate;
use outboxd_core::backoff::{Backoff, Jitter};
use outboxd_core::jetstream::types::{ErrorClass, PublishResult};

use super::fake::{Rig, Wish, World, rules, up};
use super::{all_published, assert_in_order, insert_many, refused};

fn shipped(rig: &Rig) -> usize {
    rig.world.shipped.load(Ordering::Relaxed)
}

/// Sets the retry backoff to one minute.
fn slow_down_retries(rig: &Rig) {
    let mut slow_retries = rules(&Wish::default());
    let minute = Duration::from_secs(60);
    slow_retries.retry.backoff = Backoff::new(minute, 2.0, minute, Jitter::None).unwrap();
    rig.tree.reconfigure(SettingsUpdate::Relay(Arc::new(slow_retries)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacked_events_do_not_block_other_aggregates() {
    for result in [refused(ErrorClass::Subject), Some(PublishResult::Unknown { detail: "no ack".into() })] {
        let world = World::new(up(1, false));
        let no_ack = result.clone();
        world.judge(move |m| m.head.msg_id().starts_with("test:b").then(|| no_ack.clone()).flatten());
        let rig = Rig::start(world, Wish::default()).await;
        rig.insert(&[("b0", 1), ("b1", 1), ("b2", 1), ("b3", 1)]);
        // Wait until each event has been sent several times, before anything has been acked.
        rig.eventually("the events are retried repeatedly", |rig| shipped(rig) >= 20).await;
        slow_down_retries(&rig);
        insert_many(&rig, 50, 4);
        all_published(&rig, 200).await;
        rig.eventually("only the unacked aggregates are parked", |rig| {
            rig.shared_status.snapshot().parked_aggregates.iter().sum::<u64>() == 4
        })
        .await;
        assert_eq!(rig.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 4, "{result:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_ack_unparks_all_aggregates_when_all_were_rejected() {
    let world = World::new(up(1, false));
    world.judge(|_| refused(ErrorClass::Subject));
    let rig = Rig::start(world, Wish::default()).await;
    slow_down_retries(&rig);
    insert_many(&rig, 60, 2);
    rig.eventually("every aggregate was tried, and some twice", |rig| shipped(rig) >= 62).await;
    rig.world.judge(|_| None);
    // This would time out if each aggregate waited for its own backoff.
    all_published(&rig, 120).await;
    assert_in_order(&rig, 60, 2);
}

/// A permissions error names a subject, not a message, so earlier messages to that subject may have been stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_stored_before_its_subject_was_forbidden_is_not_resent() {
    let world = World::new(up(1, false));
    let (server, sent) = (world.clone(), Arc::new(Mutex::new(Vec::new())));
    let seen = sent.clone();
    world.judge(move |m| {
        seen.lock().unwrap().push(m.head.msg_id().to_owned());
        server.stream.lock().unwrap().push(m.head.msg_id().to_owned());
        refused(ErrorClass::Forbidden)
    });
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 5, 1);
    all_published(&rig, 5).await;
    assert_eq!(sent.lock().unwrap().len(), 5, "{sent:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_that_crashes_its_publisher_does_not_block_others() {
    let world = World::new(up(1, false));
    let crashes = Arc::new(AtomicUsize::new(0));
    let counted = crashes.clone();
    world.judge(move |m| {
        if m.head.msg_id() == "test:poison-1" {
            counted.fetch_add(1, Ordering::Relaxed);
            panic!("injected panic");
        }
        None
    });
    let rig = Rig::start(world, Wish { publishers: 1, ..Wish::default() }).await;
    // The poison event comes first in the outbox, so it is sent first after every restart.
    let events: Vec<(String, i64)> =
        std::iter::once(("poison".to_owned(), 1)).chain((0..20).map(|n| (format!("a{n}"), 1))).collect();
    rig.insert(&events.iter().map(|(id, version)| (id.as_str(), *version)).collect::<Vec<_>>());
    all_published(&rig, 20).await;
    assert!(crashes.load(Ordering::Relaxed) <= 6, "{crashes:?} crashes");
    assert_eq!(rig.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 1);
}
