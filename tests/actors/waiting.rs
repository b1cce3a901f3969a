//! Some events get no ack, or crash whoever sends them: the others go on.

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

/// Events that are not acked are tried again after a minute.
fn be_patient(rig: &Rig) {
    let mut patient = rules(&Wish::default());
    let minute = Duration::from_secs(60);
    patient.retry.backoff = Backoff::new(minute, 2.0, minute, Jitter::None).unwrap();
    rig.tree.reconfigure(SettingsUpdate::Relay(Arc::new(patient)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_few_events_that_get_no_ack_never_keep_the_others_back() {
    for answer in [refused(ErrorClass::Subject), Some(PublishResult::Unknown { detail: "no ack".into() })] {
        let world = World::new(up(1, false));
        let no_ack = answer.clone();
        world.judge(move |m| m.head.msg_id().starts_with("test:b").then(|| no_ack.clone()).flatten());
        let rig = Rig::start(world, Wish::default()).await;
        rig.insert(&[("b0", 1), ("b1", 1), ("b2", 1), ("b3", 1)]);
        // nothing was ever acked, and each of them was tried several times
        rig.eventually("tried again and again", |rig| shipped(rig) >= 20).await;
        be_patient(&rig);
        insert_many(&rig, 50, 4);
        all_published(&rig, 200).await;
        rig.eventually("they alone are parked", |rig| {
            rig.shared_status.snapshot().parked_aggregates.iter().sum::<u64>() == 4
        })
        .await;
        assert_eq!(rig.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 4, "{answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn where_everything_was_refused_all_go_on_as_soon_as_one_is_taken() {
    let world = World::new(up(1, false));
    world.judge(|_| refused(ErrorClass::Subject));
    let rig = Rig::start(world, Wish::default()).await;
    be_patient(&rig);
    insert_many(&rig, 60, 2);
    rig.eventually("each was tried, and some again", |rig| shipped(rig) >= 62).await;
    rig.world.judge(|_| None);
    // the wait of each of them is a minute
    all_published(&rig, 120).await;
    assert_in_order(&rig, 60, 2);
}

/// The error names a subject and no message: what was sent to it before may be stored.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_stored_before_its_subject_was_forbidden_is_not_sent_again() {
    let world = World::new(up(1, false));
    let (stream, sent) = (world.clone(), Arc::new(Mutex::new(Vec::new())));
    let seen = sent.clone();
    world.judge(move |m| {
        seen.lock().unwrap().push(m.head.msg_id().to_owned());
        stream.stream.lock().unwrap().push(m.head.msg_id().to_owned());
        refused(ErrorClass::Forbidden)
    });
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 5, 1);
    all_published(&rig, 5).await;
    assert_eq!(sent.lock().unwrap().len(), 5, "{sent:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_that_crashes_whoever_sends_it_lets_all_others_out() {
    let world = World::new(up(1, false));
    let crashes = Arc::new(AtomicUsize::new(0));
    let counted = crashes.clone();
    world.judge(move |m| {
        if m.head.msg_id() == "test:guilty-1" {
            counted.fetch_add(1, Ordering::Relaxed);
            panic!("a bug");
        }
        None
    });
    let rig = Rig::start(world, Wish { publishers: 1, ..Wish::default() }).await;
    // the first of the outbox, so that it is the first to go each time
    let events: Vec<(String, i64)> =
        std::iter::once(("guilty".to_owned(), 1)).chain((0..20).map(|n| (format!("a{n}"), 1))).collect();
    rig.insert(&events.iter().map(|(id, version)| (id.as_str(), *version)).collect::<Vec<_>>());
    all_published(&rig, 20).await;
    assert!(crashes.load(Ordering::Relaxed) <= 6, "{crashes:?} crashes");
    assert_eq!(rig.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 1);
}
