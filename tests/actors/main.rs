//! Tests of the actor tree with a fake broker, a real SQLite database and real panics.

mod fake;
mod odd_rows;
mod recovery;
mod truth;
mod waiting;

use std::sync::atomic::Ordering;
use std::time::Duration;

use fake::{Rig, Wish, World, by_aggregate, down, up};
use outboxd::telemetry::shared_status::RelayRole;
use outboxd_core::jetstream::types::{ErrorClass, PublishResult};
use outboxd_core::leader::election::LeaderInput;

fn refused(class: ErrorClass) -> Option<PublishResult> {
    Some(PublishResult::Rejected { class, code: 10_077, detail: "test".into() })
}

/// Returns the aggregate id and version of each event, with the aggregates interleaved.
fn event_keys(aggregates: usize, versions: i64) -> Vec<(String, i64)> {
    (1..=versions).flat_map(|v| (0..aggregates).map(move |a| (format!("a{a}"), v))).collect()
}

fn insert_many(rig: &Rig, aggregates: usize, versions: i64) {
    let events = event_keys(aggregates, versions);
    let events: Vec<(&str, i64)> = events.iter().map(|(a, v)| (a.as_str(), *v)).collect();
    rig.insert(&events);
}

fn assert_in_order(rig: &Rig, aggregates: usize, versions: i64) {
    let actual = by_aggregate(&rig.world.stored());
    assert_eq!(actual.len(), aggregates);
    for (aggregate, order) in actual {
        assert_eq!(order, (1..=versions).collect::<Vec<_>>(), "{aggregate}");
    }
}

async fn all_published(rig: &Rig, rows: usize) {
    rig.eventually("all rows published", |rig| rig.count("outbox_events WHERE status = 'published'") == rows).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_are_published_once_and_in_order() {
    for atomic in [false, true] {
        let rig = Rig::start(World::new(up(1, atomic)), Wish::default()).await;
        insert_many(&rig, 7, 40);
        all_published(&rig, 280).await;
        assert_in_order(&rig, 7, 40);
        assert_eq!(rig.count("outbox_events WHERE attempt_count <> 1 OR stream <> 'EVENTS' OR stream_seq IS NULL"), 0);
        rig.eventually("all leases are released", |rig| rig.count("outboxd_leases") == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_with_two_batches_leases_one_batch_at_a_time() {
    let rig = Rig::start(World::new(down()), Wish { publishers: 1, batches: 2, ..Wish::default() }).await;
    rig.sql("CREATE TABLE seen (seqs)");
    rig.sql("CREATE TRIGGER see AFTER INSERT ON outboxd_leases BEGIN INSERT INTO seen VALUES (NEW.seqs); END");
    insert_many(&rig, 96, 1);
    rig.world.set_link(up(1, false));
    all_published(&rig, 96).await;
    assert_eq!(rig.count("seen WHERE seqs IN ('1-32', '33-64', '65-96')"), 3);
    assert_eq!(rig.count("seen"), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_event_blocks_its_aggregate_until_retried() {
    let world = World::new(up(1, false));
    world.judge(|m| (m.head.msg_id() == "test:a1-2").then(|| refused(ErrorClass::Event)).flatten());
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 3, 4);
    all_published(&rig, 9).await;
    assert_eq!(by_aggregate(&rig.world.stored())["a1"], [1]);
    rig.eventually("the event has failed with a reason", |rig| {
        rig.count("outbox_events WHERE status = 'failed' AND last_error <> '' AND attempt_count = 1") == 1
    })
    .await;
    // New events of the blocked aggregate wait too. Other aggregates are not affected.
    rig.insert(&[("a1", 5), ("a2", 5)]);
    all_published(&rig, 10).await;
    rig.world.judge(|_| None);
    rig.sql("UPDATE outbox_events SET status = 'pending', attempt_count = 0 WHERE status = 'failed'");
    all_published(&rig, 14).await;
    assert_eq!(by_aggregate(&rig.world.stored())["a1"], [1, 2, 3, 4, 5]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discarding_a_failed_event_unblocks_its_aggregate() {
    let world = World::new(up(1, true));
    world.judge(|m| (m.head.msg_id() == "test:a1-2").then(|| refused(ErrorClass::Event)).flatten());
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 2, 6);
    all_published(&rig, 7).await;
    rig.eventually("the event has failed", |rig| rig.count("outbox_events WHERE status = 'failed'") == 1).await;
    rig.sql("DELETE FROM outbox_events WHERE status = 'failed'");
    all_published(&rig, 11).await;
    assert_eq!(by_aggregate(&rig.world.stored())["a1"], [1, 3, 4, 5, 6]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_event_does_not_block_under_skip_policy() {
    let world = World::new(up(1, false));
    world.judge(|m| (m.head.msg_id() == "test:a1-2").then(|| refused(ErrorClass::Event)).flatten());
    let rig = Rig::start(world, Wish { hold: false, ..Wish::default() }).await;
    insert_many(&rig, 2, 4);
    all_published(&rig, 7).await;
    assert_eq!(by_aggregate(&rig.world.stored())["a1"], [1, 3, 4]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counted_failure_is_retried_before_later_events() {
    let world = World::new(up(1, false));
    let mut rejections = 0;
    world.judge(move |m| {
        if m.head.msg_id() == "test:a0-2" && rejections < 3 {
            rejections += 1;
            return refused(ErrorClass::Other);
        }
        None
    });
    let rig = Rig::start(world, Wish { max_attempts: 10, ..Wish::default() }).await;
    insert_many(&rig, 2, 5);
    all_published(&rig, 10).await;
    assert_in_order(&rig, 2, 5);
    assert_eq!(rig.count("outbox_events WHERE event_id = 'a0-2' AND attempt_count = 4 AND last_error IS NULL"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_fails_with_a_reason_after_max_attempts() {
    let world = World::new(up(1, false));
    world.judge(|m| (m.head.msg_id() == "test:a0-1").then(|| refused(ErrorClass::Other)).flatten());
    let rig = Rig::start(world, Wish { max_attempts: 3, ..Wish::default() }).await;
    insert_many(&rig, 2, 1);
    rig.eventually("the event has failed", |rig| {
        rig.count("outbox_events WHERE status = 'failed' AND attempt_count = 3") == 1
    })
    .await;
    assert_eq!(rig.count("outbox_events WHERE last_error LIKE '%gave up after 3 attempts%'"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_subject_parks_its_aggregate_without_counting_attempts() {
    let world = World::new(up(1, false));
    world.judge(|m| m.head.msg_id().starts_with("test:a0-").then(|| refused(ErrorClass::Subject)).flatten());
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 4, 10);
    all_published(&rig, 30).await;
    rig.eventually("the aggregate is reported as parked", |rig| {
        rig.shared_status.snapshot().parked.iter().flatten().any(|parked| parked.aggregate == "asset/a0")
    })
    .await;
    assert_eq!(rig.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 10);
    rig.world.judge(|_| None);
    all_published(&rig, 40).await;
    assert_in_order(&rig, 4, 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outage_does_not_count_attempts() {
    let rig = Rig::start(World::new(down()), Wish { max_attempts: 1, ..Wish::default() }).await;
    insert_many(&rig, 3, 5);
    rig.world.judge(|_| refused(ErrorClass::Outage));
    rig.world.set_link(up(1, false));
    rig.eventually("a publish was attempted", |rig| rig.world.shipped.load(Ordering::Relaxed) > 0).await;
    rig.world.set_link(down());
    rig.world.judge(|_| None);
    assert_eq!(rig.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), 15);
    rig.world.set_link(up(2, false));
    all_published(&rig, 15).await;
    assert_in_order(&rig, 3, 5);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_doubt_events_are_resent_and_stored_once() {
    let world = World::new(up(1, true));
    let server = world.clone();
    let mut publishes = 0;
    world.judge(move |m| {
        publishes += 1;
        if publishes % 5 == 0 {
            // The message is stored, but its ack is lost.
            let mut stream = server.stream.lock().unwrap();
            if !stream.iter().any(|id| id == m.head.msg_id()) {
                stream.push(m.head.msg_id().to_owned());
            }
            return Some(PublishResult::Unknown { detail: "no ack".into() });
        }
        None
    });
    let rig = Rig::start(world, Wish::default()).await;
    // Insert one event per aggregate at a time. A batch is stored atomically, which the interceptor does not model.
    for version in 1..=6 {
        rig.insert(&[("a0", version), ("a1", version), ("a2", version)]);
        all_published(&rig, 3 * version as usize).await;
    }
    assert_in_order(&rig, 3, 6);
    assert_eq!(
        rig.count("outbox_events WHERE attempt_count <> 1"),
        0,
        "an unknown result must not count as an attempt"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashed_publisher_is_restarted_and_its_leases_are_recovered() {
    let world = World::new(up(1, false));
    let mut crashes = 0;
    world.judge(move |m| {
        if m.head.msg_id() == "test:a1-3" && crashes < 2 {
            crashes += 1;
            panic!("injected panic");
        }
        None
    });
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 4, 6);
    all_published(&rig, 24).await;
    assert_in_order(&rig, 4, 6);
    assert!(rig.world.looked_up.load(Ordering::Relaxed) > 0, "leased events are looked up before they are resent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publisher_crash_loop_stops_the_root() {
    let world = World::new(up(1, false));
    world.judge(|_| panic!("injected panic"));
    let mut rig = Rig::start(world, Wish { publishers: 1, ..Wish::default() }).await;
    let mut events = 0;
    // An event that was in flight during several crashes is quarantined, so further crashes need new events.
    while tokio::time::timeout(Duration::from_millis(50), rig.tree.stopped()).await.is_err() {
        events += 1;
        assert!(events < 1_200, "the root did not stop");
        rig.insert(&[(&format!("a{events}"), 1)]);
    }
    assert_eq!(rig.count("outbox_events WHERE status = 'pending' AND attempt_count = 0"), events, "events were lost");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_releases_leases_and_records_in_doubt_events() {
    let world = World::new(up(1, false));
    world.judge(|m| m.head.msg_id().ends_with("-1").then(|| PublishResult::Unknown { detail: "no ack".into() }));
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 3, 4);
    rig.eventually("a publish was attempted", |rig| rig.world.shipped.load(Ordering::Relaxed) > 0).await;
    tokio::time::timeout(Duration::from_secs(10), rig.tree.drain()).await.expect("the drain should finish");
    assert_eq!(rig.count("outboxd_leases"), 0);
    assert!(rig.count("outboxd_suspects WHERE crashes = 0") > 0, "in-doubt events are recorded for the next leader");
    assert_eq!(rig.count("outbox_events WHERE attempt_count <> 0"), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_relay_takes_over() {
    let world = World::new(up(1, false));
    let first = Rig::start(world.clone(), Wish::default()).await;
    insert_many(&first, 2, 3);
    all_published(&first, 6).await;
    let second = Rig::on(first.store.path(), world, Wish::default()).await;
    second
        .eventually("the second relay is a standby", |rig| rig.shared_status.snapshot().relay_role == RelayRole::Standby)
        .await;
    first.tree.drain().await;
    first.tree.stop(false).await;
    drop(first.relay.get());
    second.eventually("the second relay takes over", |rig| rig.shared_status.snapshot().relay_role == RelayRole::Active).await;
    second.insert(&[("a0", 4), ("a1", 4)]);
    all_published(&second, 8).await;
    assert_in_order(&second, 2, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_event_does_not_block_in_unordered_mode() {
    let world = World::new(up(1, false));
    world.judge(|m| (m.head.msg_id() == "test:a0-1").then(|| refused(ErrorClass::Event)).flatten());
    let rig = Rig::start(world, Wish { ordered: false, ..Wish::default() }).await;
    insert_many(&rig, 2, 5);
    all_published(&rig, 9).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_event_does_not_block_later_events() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    rig.sql(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json, available_at)
         VALUES ('a0-1', 'asset', 'a0', 1, 'asset.updated', 1, '{}', '2999-01-01 00:00:00')",
    );
    rig.insert(&[("a0", 2)]);
    all_published(&rig, 1).await;
    rig.sql("UPDATE outbox_events SET available_at = created_at WHERE event_id = 'a0-1'");
    all_published(&rig, 2).await;
    assert_eq!(rig.world.stored(), ["test:a0-2", "test:a0-1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_database_is_no_longer_written() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    insert_many(&rig, 1, 1);
    all_published(&rig, 1).await;
    // An application that has the database open keeps writing to the renamed file.
    let conn = rusqlite::Connection::open(rig.store.path()).unwrap();
    conn.query_row("SELECT count(*) FROM outbox_events", [], |_| Ok(())).unwrap();
    std::fs::rename(rig.store.path(), rig.store.path().with_extension("away")).unwrap();
    std::fs::write(rig.store.path(), "another").unwrap();
    conn.execute(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json) VALUES ('a0-2', 'asset', 'a0', 2, 'asset.updated', 1, '{}')",
        [],
    )
    .unwrap();
    rig.relay.cast(outboxd::relay::RelayMsg::Input(LeaderInput::Wake { modified: false }));
    let error =
        tokio::time::timeout(Duration::from_secs(20), rig.store.fatal_error()).await.expect("the store should fail");
    assert!(matches!(error, outboxd_core::sqlite::error::StoreError::Replaced { .. }), "{error:?}");
}
