//! Recovery from crashes, stalls, clock changes and lock contention.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use outboxd::daemon::supervisor::SettingsUpdate;
use outboxd::database::writer::JobKind;
use outboxd::telemetry::shared_status::{RelayRole, SharedStatus};
use outboxd_core::backoff::{Backoff, Jitter};
use outboxd_core::jetstream::subject::SubjectTemplate;
use outboxd_core::jetstream::types::{ErrorClass, PublishResult};
use outboxd_core::sqlite::error::StoreError;

use super::fake::{Rig, Wish, World, down, rules, up, up_at, up_with_window};
use super::{all_published, assert_in_order, insert_many};

async fn await_restarted_relay(rig: &Rig, old_id: ractor::ActorId) {
    rig.eventually("a new relay is active", |rig| {
        rig.relay.get().is_some_and(|relay| relay.get_id() != old_id)
            && rig.shared_status.snapshot().relay_role == RelayRole::Active
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_relay_keeps_the_current_settings_and_pause() {
    let world = World::new(up(1, false));
    let subjects: Arc<Mutex<Vec<String>>> = Arc::default();
    let seen = subjects.clone();
    world.judge(move |message| {
        seen.lock().unwrap().push(message.head.subject().to_owned());
        None
    });
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 1, 1);
    all_published(&rig, 1).await;

    let mut changed = rules(&Wish::default());
    changed.template = SubjectTemplate::parse("events.v2.{aggregate_id}").unwrap();
    rig.tree.reconfigure(SettingsUpdate::Relay(Arc::new(changed)));
    rig.tree.reconfigure(SettingsUpdate::Paused(true));
    // The first crash directly follows the update. The second kills a relay that never received the update as a
    // message.
    for _ in 0..2 {
        let relay = rig.relay.get().expect("a running relay");
        let old_id = relay.get_id();
        rig.shared_status.update(|status| status.relay_role = RelayRole::Off);
        relay.kill();
        await_restarted_relay(&rig, old_id).await;
    }
    rig.insert(&[("a0", 2)]);
    // A publisher that had missed the pause would lease and send the event during this sleep.
    rig.eventually("the event is pending", |rig| rig.count("outbox_events WHERE status = 'pending'") == 1).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(rig.count("outboxd_leases"), 0, "nothing is leased while paused");
    rig.tree.reconfigure(SettingsUpdate::Paused(false));
    all_published(&rig, 2).await;
    assert_eq!(*subjects.lock().unwrap(), ["events.asset.a0.updated", "events.v2.a0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stall_beyond_the_duplicate_window_is_resolved_in_one_lookup() {
    let world = World::new(up_with_window(1, Duration::from_millis(100)));
    let drop_acks = Arc::new(AtomicBool::new(true));
    let drops_acks = drop_acks.clone();
    world
        .judge(move |_| drops_acks.load(Ordering::Relaxed).then(|| PublishResult::Unknown { detail: "no ack".into() }));
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 60, 1);
    rig.eventually("events are sent without an ack", |rig| rig.world.shipped.load(Ordering::Relaxed) >= 30).await;
    tokio::time::sleep(Duration::from_millis(150)).await;
    drop_acks.store(false, Ordering::Relaxed);
    let start = Instant::now();
    all_published(&rig, 60).await;
    // With one lookup per probe, each event would take 250 ms.
    assert!(start.elapsed() < Duration::from_secs(5), "{:?}", start.elapsed());
    assert_in_order(&rig, 60, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_write_lock_does_not_trigger_failover() {
    let world = World::new(up(1, false));
    let options = Wish { lease: Duration::from_millis(900), ..Wish::default() };
    let first = Rig::start(world.clone(), options.clone()).await;
    insert_many(&first, 2, 1);
    all_published(&first, 2).await;
    let second = Rig::on(first.store.path(), world, options).await;
    const HEARTBEAT: &str =
        "SELECT coalesce(max(CAST(value AS INTEGER)), 0) FROM outboxd_meta WHERE key = 'owner_seen_ms'";
    let epoch = |rig: &Rig| rig.number("SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = 'epoch'");
    let initial = first.number(HEARTBEAT);
    second.eventually("the leader sends a heartbeat", |rig| rig.number(HEARTBEAT) > initial).await;
    let leader_epoch = epoch(&first);

    let other = rusqlite::Connection::open(first.store.path()).unwrap();
    other.busy_timeout(Duration::from_secs(10)).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let while_locked = first.number(HEARTBEAT);
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    other.execute_batch("ROLLBACK").unwrap();
    for _ in 0..3 {
        let seen = first.number(HEARTBEAT).max(while_locked);
        second.eventually("the leader sends another heartbeat", |rig| rig.number(HEARTBEAT) > seen).await;
    }
    assert_eq!(epoch(&first), leader_epoch, "the standby took over");
    assert_eq!(second.shared_status.snapshot().relay_role, RelayRole::Standby);
    first.insert(&[("a0", 2), ("a1", 2)]);
    all_published(&first, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_publisher_is_not_reported_as_stuck() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    let publishers =
        |rig: &Rig| rig.shared_status.loops().statuses().iter().filter(|status| status.name.starts_with("pub")).count();
    rig.eventually("the publishers are running", |rig| publishers(rig) > 0).await;
    rig.sql("UPDATE outboxd_meta SET value = value + 1000 WHERE key = 'epoch'");
    insert_many(&rig, 2, 1);
    rig.eventually("the relay is a standby", |rig| rig.shared_status.snapshot().relay_role == RelayRole::Standby).await;
    rig.eventually("the publishers' heartbeats are unregistered", |rig| publishers(rig) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_jump_does_not_trigger_failover() {
    let world = World::new(up(1, false));
    let options = Wish { lease: Duration::from_millis(1_500), ..Wish::default() };
    let first = Rig::start(world.clone(), options.clone()).await;
    insert_many(&first, 1, 1);
    all_published(&first, 1).await;
    let second = Rig::on(first.store.path(), world, options).await;
    const HEARTBEAT: &str = "SELECT max(CAST(value AS INTEGER)) FROM outboxd_meta WHERE key = 'owner_seen_ms'";
    const EPOCH: &str = "SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = 'epoch'";
    let (mut seen, epoch) = (first.number(HEARTBEAT), first.number(EPOCH));
    // Move both clocks ahead, then each one alone, then reset both.
    for (leader_offset, standby_offset) in [(0, 0), (3_600_000, 3_600_000), (3_600_000, 0), (0, 3_600_000), (0, 0)] {
        first.clock.0.store(leader_offset, Ordering::Relaxed);
        second.clock.0.store(standby_offset, Ordering::Relaxed);
        for _ in 0..2 {
            second.eventually("the leader sends a heartbeat", |rig| rig.number(HEARTBEAT) != seen).await;
            seen = first.number(HEARTBEAT);
        }
        assert_eq!(
            first.number(EPOCH),
            epoch,
            "failover with the clocks {leader_offset} and {standby_offset} ms ahead"
        );
    }
    assert_eq!(second.shared_status.snapshot().relay_role, RelayRole::Standby);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_collision_is_looked_up_before_resending() {
    let world = World::new(up(1, false));
    let server = world.clone();
    world.judge(move |message| {
        server.store_unheard(message);
        Some(PublishResult::Collision { stream_seq: 1, detail: "test".into() })
    });
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 1, 1);
    rig.eventually("the event has failed", |rig| rig.count("outbox_events WHERE status = 'failed'") == 1).await;
    rig.sql("UPDATE outbox_events SET status = 'pending', attempt_count = 0");
    all_published(&rig, 1).await;
    assert_eq!(rig.world.shipped.load(Ordering::Relaxed), 1, "a resend might not be deduplicated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_records_the_stream_named_in_the_ack() {
    let world = World::new(up(1, false));
    // After a reload, the old connection finishes its in-flight requests while the new one is already publishing.
    world.answer_from(|id| if id.len() % 2 == 0 { "EVENTS" } else { "BEFORE" });
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 12, 20);
    all_published(&rig, 240).await;
    let wrong = "outbox_events WHERE stream <> iif(length('test:' || event_id) % 2 = 0, 'EVENTS', 'BEFORE')";
    assert_eq!((rig.count(wrong), rig.count("outbox_events WHERE stream = 'BEFORE'") > 50), (0, true));
    rig.eventually("all leases are released", |rig| rig.count("outboxd_leases") == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lower_bound_is_lowered_after_the_server_loses_messages() {
    let window = Duration::from_millis(600);
    let world = World::new(up_at(1, window, 0));
    let rig = Rig::start(world.clone(), Wish { publishers: 1, ..Wish::default() }).await;
    insert_many(&rig, 20, 1);
    all_published(&rig, 20).await;
    // This event is leased while the stream ends at sequence 20, and is not stored.
    world.judge(|_| Some(PublishResult::Unknown { detail: "no ack".into() }));
    rig.insert(&[("b0", 1)]);
    rig.eventually("the event is in flight", |rig| rig.count("outboxd_leases WHERE floor = 20") == 1).await;
    world.set_link(down());
    world.cut(5);
    let server = world.clone();
    world.judge(move |message| server.store_unheard(message));
    world.set_link(up_at(2, window, 5));
    rig.eventually("the event is stored at sequence 6", |rig| rig.world.stored().len() == 6).await;
    // The earlier lease may still exist. After a crash, the next leader searches above the row's lowest lower bound.
    assert_eq!(rig.number("SELECT min(floor) FROM outboxd_leases"), 5);
    // No ack will arrive, so only a lookup can find the event.
    all_published(&rig, 21).await;
    assert_eq!(rig.number("SELECT stream_seq FROM outbox_events WHERE aggregate_id = 'b0'"), 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extreme_attempt_counts_do_not_overflow() {
    let world = World::new(up(1, false));
    world.judge(|_| Some(PublishResult::Rejected { class: ErrorClass::Other, code: 0, detail: "test".into() }));
    let rig = Rig::start(world, Wish { max_attempts: u32::MAX, ..Wish::default() }).await;
    let counts = [31, 32, 62, 64, 1_024, i64::from(i32::MAX), i64::MAX, -1];
    for (n, count) in counts.into_iter().enumerate() {
        rig.sql(&format!(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                 schema_version, payload_json) VALUES ('a{n}-1', 'asset', 'a{n}', 1, 'asset.updated', 1, '{{}}');
             UPDATE outbox_events SET attempt_count = {count} WHERE event_id = 'a{n}-1'"
        ));
    }
    rig.eventually("every event was retried", |rig| {
        rig.count("outbox_events WHERE failing_since IS NOT NULL AND last_error LIKE 'test%'") == counts.len()
    })
    .await;
    assert_eq!(rig.count("outbox_events WHERE typeof(attempt_count) <> 'integer' OR attempt_count < 0"), 0);
    assert_eq!(rig.count("outbox_events WHERE event_id = 'a6-1' AND attempt_count < 9223372036854775807"), 0);
    // The backoff is capped at 20 ms, so a distant due time would mean an overflow.
    assert_eq!(rig.count("outbox_events WHERE available_at > datetime('now', '+1 minute')"), 0);
    // The event with `i64::MAX` attempts exceeds even this limit.
    rig.eventually("the event has failed", |rig| {
        rig.count("outbox_events WHERE event_id = 'a6-1' AND status = 'failed'") == 1
    })
    .await;
    rig.world.judge(|_| None);
    all_published(&rig, counts.len() - 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_set_back_does_not_delay_publishing() {
    let world = World::new(up(1, false));
    world.judge(|_| Some(PublishResult::Unknown { detail: "no ack".into() }));
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 5, 2);
    rig.eventually("the events are in doubt", |rig| rig.world.shipped.load(Ordering::Relaxed) >= 5).await;
    rig.clock.0.store(-3_600_000, Ordering::Relaxed);
    rig.world.judge(|_| None);
    all_published(&rig, 10).await;
    assert_in_order(&rig, 5, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_event_is_published_when_due_without_a_wakeup() {
    let world = World::new(up(1, false));
    let sent: Arc<Mutex<Vec<(String, i64)>>> = Arc::default();
    let seen = sent.clone();
    world.judge(move |message| {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as i64;
        seen.lock().unwrap().push((message.head.msg_id().to_owned(), now));
        None
    });
    let rig = Rig::start(world, Wish::default()).await;
    rig.sql(
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20)
         INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json, available_at)
         SELECT 'a' || i || '-1', 'asset', 'a' || i, 1, 'asset.updated', 1, '{}',
             strftime('%Y-%m-%d %H:%M:%f', 'now', printf('+%f seconds', 1.0 + i * 0.05)) FROM n",
    );
    // From here on, only the relay's own timer wakes it.
    all_published(&rig, 20).await;
    let mut delays = Vec::new();
    for (id, sent_at) in sent.lock().unwrap().iter() {
        let due = "SELECT CAST(round((julianday(available_at) - 2440587.5) * 86400000) AS INTEGER)";
        let due = rig.number(&format!("{due} FROM outbox_events WHERE 'test:' || event_id = '{id}'"));
        assert!(*sent_at >= due, "{id} was sent {} ms early", due - sent_at);
        delays.push(sent_at - due);
    }
    delays.sort_unstable();
    println!("delays in ms: {delays:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanswered_subjects_do_not_starve_other_aggregates() {
    let world = World::new(up(1, false));
    world.judge(|message| {
        message.head.msg_id().starts_with("test:b").then(|| PublishResult::Unknown { detail: "no ack".into() })
    });
    let rig = Rig::start(world, Wish::default()).await;
    let mut slow_retries = rules(&Wish::default());
    let minute = Duration::from_secs(60);
    slow_retries.retry.backoff = Backoff::new(minute, 2.0, minute, Jitter::None).unwrap();
    rig.tree.reconfigure(SettingsUpdate::Relay(Arc::new(slow_retries)));
    // There are more unanswered aggregates than fit into two batches.
    let unanswered: Vec<String> = (0..100).map(|n| format!("b{n}")).collect();
    let mut version = 0;
    rig.insert(&unanswered.iter().map(|id| (id.as_str(), 1)).collect::<Vec<_>>());
    let parked = "outbox_events WHERE aggregate_id LIKE 'b%' AND status = 'pending'";
    while rig.shared_status.snapshot().parked_aggregates.iter().sum::<u64>() < 100 {
        version += 1;
        assert!(version < 2_000, "{} parked", rig.shared_status.snapshot().parked_aggregates.iter().sum::<u64>());
        rig.insert(&[("a0", version), ("a1", version), ("a2", version), ("a3", version)]);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    rig.insert(&[("a0", version + 1), ("c0", 1)]);
    all_published(&rig, 4 * version as usize + 2).await;
    assert_eq!(rig.count(parked), 100);
    assert_eq!(rig.count("outbox_events WHERE status = 'pending' AND attempt_count <> 0"), 0);
    rig.eventually("all leases are released", |rig| rig.count("outboxd_leases") == 0).await;
}

/// A deferred constraint is checked at commit for all jobs at once, and `RAISE(ROLLBACK)` undoes all of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_that_aborts_the_transaction_fails_alone() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    let other = rusqlite::Connection::open(rig.store.path()).unwrap();
    other.busy_timeout(Duration::from_secs(10)).unwrap();
    let tables = "CREATE TABLE parts (id INTEGER PRIMARY KEY,
            whole INTEGER REFERENCES parts DEFERRABLE INITIALLY DEFERRED);
        CREATE TRIGGER strict BEFORE INSERT ON parts WHEN NEW.id = 4 BEGIN SELECT RAISE(ROLLBACK, 'never 4'); END";
    other.execute_batch(tables).unwrap();
    let write = |id: i64, whole: Option<i64>| {
        rig.writer.write(JobKind::Enqueue, move |tx| {
            tx.execute("INSERT INTO parts VALUES (?1, ?2)", (id, whole)).map_err(StoreError::from)
        })
    };
    for (bad_id, whole, expected) in [(2, Some(99), "FOREIGN KEY constraint failed"), (4, None, "never 4")] {
        // Holding the lock queues all three jobs for the same transaction.
        other.execute_batch("BEGIN IMMEDIATE").unwrap();
        let release = async { other.execute_batch("ROLLBACK").unwrap() };
        let (before, rejected, after, ()) =
            tokio::join!(write(bad_id - 1, None), write(bad_id, whole), write(bad_id + 10, None), release);
        assert_eq!((before.unwrap(), after.unwrap()), (1, 1), "the jobs next to {bad_id}");
        assert_eq!(rejected.unwrap_err().constraint_message().as_deref(), Some(expected));
    }
    assert_eq!(rig.count("parts WHERE id IN (1, 12, 3, 14)"), 4);
    assert_eq!(rig.count("parts"), 4);
}

/// Retention changes many pages. In a shared transaction, the write lock would be held for both jobs and for the other
/// job's sync.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_runs_in_its_own_transaction() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    let other = rusqlite::Connection::open(rig.store.path()).unwrap();
    other.busy_timeout(Duration::from_secs(10)).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let write = |kind, key: &'static str| {
        rig.writer.write(kind, move |tx| {
            tx.execute("INSERT INTO outboxd_meta (key, value) VALUES (?1, 1)", [key]).unwrap();
            Ok(())
        })
    };
    // All three jobs are queued before the lock is released.
    let release = async { other.execute_batch("ROLLBACK").unwrap() };
    let (apply, prune, more, ()) =
        tokio::join!(write(JobKind::Apply, "a"), write(JobKind::Prune, "b"), write(JobKind::Apply, "c"), release);
    (apply.and(prune).and(more)).unwrap();
    assert_eq!(rig.count("outboxd_meta WHERE key IN ('a', 'b', 'c')"), 3);
    let metric = "outboxd_write_lock_seconds_count{holder=\"retention\"} 1";
    // The metric is recorded after the reply.
    rig.eventually(metric, |rig| {
        rig.metrics
            .render(&SharedStatus { database: rig.shared_status.clone(), ..SharedStatus::default() }, None, 0)
            .contains(metric)
    })
    .await;
}
