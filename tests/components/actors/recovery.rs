//! Recovery from crashes, stalls, clock changes and lock contention.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use outboxd::daemon::supervisor::SettingsUpdate;
use outboxd::database::writer::JobKind;
use outboxd::telemetry::shared_status::{RelayRole, SharedStatus};
use outboxd_event::backoff::{Backoff, Jitter};
use outboxd_event::jetstream::subject::SubjectTemplate;
use outboxd_event::jetstream::types::{ErrorClass, PublishResult};
use outboxd_store::sqlite::error::StoreError;

use super::fixture::{FakeServer, Fixture, Options, down, relay_settings, up, up_with_last_seq, up_with_window};
use super::{assert_in_order, await_published, insert_many};

async fn await_restarted_relay(fixture: &Fixture, old_id: ractor::ActorId) {
    fixture
        .eventually("a new relay is active", || {
            fixture.relay.get().is_some_and(|relay| relay.get_id() != old_id)
                && fixture.shared_status.snapshot().relay_role == RelayRole::Active
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_relay_keeps_the_current_settings_and_pause() {
    let server = FakeServer::new(up(1, false));
    let subjects: Arc<Mutex<Vec<String>>> = Arc::default();
    let seen = subjects.clone();
    server.intercept(move |message| {
        seen.lock().unwrap().push(message.head.subject().to_owned());
        None
    });
    let fixture = Fixture::start(server, Options::with_short_lease()).await;
    insert_many(&fixture, 1, 1);
    await_published(&fixture, 1).await;

    let mut changed = relay_settings(&Options::with_short_lease());
    changed.template = SubjectTemplate::parse("events.v2.{aggregate_id}").unwrap();
    fixture.tree.reconfigure(SettingsUpdate::Relay(Arc::new(changed)));
    fixture.tree.reconfigure(SettingsUpdate::Paused(true));
    // The first crash directly follows the update. The second kills a relay that never received the update as a
    // message.
    for _ in 0..2 {
        let relay = fixture.relay.get().expect("a running relay");
        let old_id = relay.get_id();
        fixture.shared_status.update(|status| status.relay_role = RelayRole::Off);
        relay.kill();
        await_restarted_relay(&fixture, old_id).await;
    }
    fixture.insert(&[("a0", 2)]);
    // A publisher that had missed the pause would lease and send the event meanwhile.
    fixture.await_rounds(2).await;
    assert_eq!(fixture.count("outbox_events WHERE status = 'pending'"), 1);
    assert_eq!(fixture.count("outboxd_leases"), 0, "nothing is leased while paused");
    fixture.tree.reconfigure(SettingsUpdate::Paused(false));
    await_published(&fixture, 2).await;
    assert_eq!(*subjects.lock().unwrap(), ["events.asset.a0.updated", "events.v2.a0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stall_beyond_the_duplicate_window_is_resolved_in_one_lookup() {
    let server = FakeServer::new(up_with_window(1, Duration::from_millis(100)));
    let drop_acks = Arc::new(AtomicBool::new(true));
    let drops_acks = drop_acks.clone();
    server.intercept(move |_| {
        drops_acks.load(Ordering::Relaxed).then(|| PublishResult::Unknown { detail: "no ack".into() })
    });
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 60, 1);
    fixture.eventually("events are sent without an ack", || fixture.server.sent.load(Ordering::Relaxed) >= 30).await;
    let lookups = || fixture.server.lookups.load(Ordering::Relaxed);
    fixture.eventually("the duplicate window has passed", || lookups() > 0).await;
    drop_acks.store(false, Ordering::Relaxed);
    let before = lookups();
    await_published(&fixture, 60).await;
    // With one lookup per probe, each of the 60 events would have its own.
    assert!(lookups() - before < 20, "{} lookups", lookups() - before);
    assert_in_order(&fixture, 60, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_write_lock_does_not_trigger_failover() {
    let server = FakeServer::new(up(1, false));
    let options = Options::with_short_lease();
    let lease = options.lease;
    let first = Fixture::start(server.clone(), options.clone()).await;
    insert_many(&first, 2, 1);
    await_published(&first, 2).await;
    let second = Fixture::open(first.store.path(), server, options).await;
    const HEARTBEAT: &str =
        "SELECT coalesce(max(CAST(value AS INTEGER)), 0) FROM outboxd_meta WHERE key = 'owner_seen_ms'";
    let epoch =
        |fixture: &Fixture| fixture.query_i64("SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = 'epoch'");
    let initial = first.query_i64(HEARTBEAT);
    second.eventually("the leader sends a heartbeat", || second.query_i64(HEARTBEAT) > initial).await;
    let leader_epoch = epoch(&first);

    let other = rusqlite::Connection::open(first.store.path()).unwrap();
    other.busy_timeout(Duration::from_secs(10)).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let while_locked = first.query_i64(HEARTBEAT);
    let is_locked_out = || first.store.writes().waiting_since().is_some_and(|since| since.elapsed() > 3 * lease);
    first.eventually("the leader has been unable to write for three leases", is_locked_out).await;
    other.execute_batch("ROLLBACK").unwrap();
    for _ in 0..3 {
        let seen = first.query_i64(HEARTBEAT).max(while_locked);
        second.eventually("the leader sends another heartbeat", || second.query_i64(HEARTBEAT) > seen).await;
    }
    assert_eq!(epoch(&first), leader_epoch, "the standby took over");
    assert_eq!(second.shared_status.snapshot().relay_role, RelayRole::Standby);
    first.insert(&[("a0", 2), ("a1", 2)]);
    await_published(&first, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_publisher_is_not_reported_as_stuck() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
    let publishers = |fixture: &Fixture| {
        fixture.shared_status.loops().statuses().iter().filter(|status| status.name.starts_with("pub")).count()
    };
    fixture.eventually("the publishers are running", || publishers(&fixture) > 0).await;
    fixture.sql("UPDATE outboxd_meta SET value = value + 1000 WHERE key = 'epoch'");
    insert_many(&fixture, 2, 1);
    fixture
        .eventually("the relay is a standby", || fixture.shared_status.snapshot().relay_role == RelayRole::Standby)
        .await;
    fixture.eventually("the publishers' heartbeats are unregistered", || publishers(&fixture) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_jump_does_not_trigger_failover() {
    let server = FakeServer::new(up(1, false));
    let options = Options { lease: Duration::from_millis(1_500), ..Options::default() };
    let first = Fixture::start(server.clone(), options.clone()).await;
    insert_many(&first, 1, 1);
    await_published(&first, 1).await;
    let second = Fixture::open(first.store.path(), server, options).await;
    const HEARTBEAT: &str = "SELECT max(CAST(value AS INTEGER)) FROM outboxd_meta WHERE key = 'owner_seen_ms'";
    const EPOCH: &str = "SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = 'epoch'";
    let mut seen = first.query_i64(HEARTBEAT);
    let epoch = first.query_i64(EPOCH);
    // Move both clocks ahead, then each one alone, then reset both.
    for (leader_offset, standby_offset) in [(0, 0), (3_600_000, 3_600_000), (3_600_000, 0), (0, 3_600_000), (0, 0)] {
        first.clock.0.store(leader_offset, Ordering::Relaxed);
        second.clock.0.store(standby_offset, Ordering::Relaxed);
        for _ in 0..2 {
            second.eventually("the leader sends a heartbeat", || second.query_i64(HEARTBEAT) != seen).await;
            seen = first.query_i64(HEARTBEAT);
        }
        assert_eq!(
            first.query_i64(EPOCH),
            epoch,
            "failover with the clocks {leader_offset} and {standby_offset} ms ahead"
        );
    }
    assert_eq!(second.shared_status.snapshot().relay_role, RelayRole::Standby);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retried_collision_is_looked_up_before_resending() {
    let server = FakeServer::new(up(1, false));
    let handle = server.clone();
    server.intercept(move |message| {
        handle.store_without_ack(message);
        Some(PublishResult::Collision { stream_seq: 1, detail: "test".into() })
    });
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 1, 1);
    fixture.eventually("the event has failed", || fixture.count("outbox_events WHERE status = 'failed'") == 1).await;
    fixture.sql("UPDATE outbox_events SET status = 'pending', attempt_count = 0");
    await_published(&fixture, 1).await;
    assert_eq!(fixture.server.sent.load(Ordering::Relaxed), 1, "a resend might not be deduplicated");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn row_records_the_stream_named_in_the_ack() {
    let server = FakeServer::new(up(1, false));
    // After a reload, the old connection finishes its in-flight requests while the new one is already publishing.
    server.set_ack_stream(|id| if id.len() % 2 == 0 { "EVENTS" } else { "BEFORE" });
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 12, 20);
    await_published(&fixture, 240).await;
    let wrong = "outbox_events WHERE stream <> iif(length('test:' || event_id) % 2 = 0, 'EVENTS', 'BEFORE')";
    assert_eq!((fixture.count(wrong), fixture.count("outbox_events WHERE stream = 'BEFORE'") > 50), (0, true));
    fixture.eventually("all leases are released", || fixture.count("outboxd_leases") == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lower_bound_is_lowered_after_the_server_loses_messages() {
    let window = Duration::from_millis(600);
    let server = FakeServer::new(up_with_last_seq(1, window, 0));
    let fixture = Fixture::start(server.clone(), Options { publishers: 1, ..Options::default() }).await;
    insert_many(&fixture, 20, 1);
    await_published(&fixture, 20).await;
    // This event is leased while the stream ends at sequence 20, and is not stored.
    server.intercept(|_| Some(PublishResult::Unknown { detail: "no ack".into() }));
    fixture.insert(&[("b0", 1)]);
    fixture.eventually("the event is in flight", || fixture.count("outboxd_leases WHERE floor = 20") == 1).await;
    server.set_connection(down());
    server.truncate(5);
    let handle = server.clone();
    server.intercept(move |message| handle.store_without_ack(message));
    server.set_connection(up_with_last_seq(2, window, 5));
    fixture.eventually("the event is stored at sequence 6", || fixture.server.stored().len() == 6).await;
    // The earlier lease may still exist. After a crash, the next leader searches above the row's lowest lower bound.
    assert_eq!(fixture.query_i64("SELECT min(floor) FROM outboxd_leases"), 5);
    // No ack will arrive, so only a lookup can find the event.
    await_published(&fixture, 21).await;
    assert_eq!(fixture.query_i64("SELECT stream_seq FROM outbox_events WHERE aggregate_id = 'b0'"), 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extreme_attempt_counts_do_not_overflow() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|_| Some(PublishResult::Rejected { class: ErrorClass::Other, code: 0, detail: "test".into() }));
    let fixture = Fixture::start(server, Options { max_attempts: u32::MAX, ..Options::default() }).await;
    let counts = [31, 32, 62, 64, 1_024, i64::from(i32::MAX), i64::MAX, -1];
    for (n, count) in counts.into_iter().enumerate() {
        fixture.sql(&format!(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                 schema_version, payload_json) VALUES ('a{n}-1', 'asset', 'a{n}', 1, 'asset.updated', 1, '{{}}');
             UPDATE outbox_events SET attempt_count = {count} WHERE event_id = 'a{n}-1'"
        ));
    }
    fixture
        .eventually("every event was retried", || {
            fixture.count("outbox_events WHERE failing_since IS NOT NULL AND last_error LIKE 'test%'") == counts.len()
        })
        .await;
    assert_eq!(fixture.count("outbox_events WHERE typeof(attempt_count) <> 'integer' OR attempt_count < 0"), 0);
    assert_eq!(fixture.count("outbox_events WHERE event_id = 'a6-1' AND attempt_count < 9223372036854775807"), 0);
    // The backoff is capped at 20 ms, so a distant due time would mean an overflow.
    assert_eq!(fixture.count("outbox_events WHERE available_at > datetime('now', '+1 minute')"), 0);
    // The event with `i64::MAX` attempts exceeds even this limit.
    fixture
        .eventually("the event has failed", || {
            fixture.count("outbox_events WHERE event_id = 'a6-1' AND status = 'failed'") == 1
        })
        .await;
    fixture.server.intercept(|_| None);
    await_published(&fixture, counts.len() - 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_set_back_does_not_delay_publishing() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|_| Some(PublishResult::Unknown { detail: "no ack".into() }));
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 5, 2);
    fixture.eventually("the events are in doubt", || fixture.server.sent.load(Ordering::Relaxed) >= 5).await;
    fixture.clock.0.store(-3_600_000, Ordering::Relaxed);
    fixture.server.intercept(|_| None);
    await_published(&fixture, 10).await;
    assert_in_order(&fixture, 5, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_event_is_published_when_due_without_a_wakeup() {
    let server = FakeServer::new(up(1, false));
    let sent: Arc<Mutex<Vec<(String, i64)>>> = Arc::default();
    let seen = sent.clone();
    server.intercept(move |message| {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as i64;
        seen.lock().unwrap().push((message.head.msg_id().to_owned(), now));
        None
    });
    let fixture = Fixture::start(server, Options::default()).await;
    fixture.sql(
        "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 20)
         INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, payload_json, available_at)
         SELECT 'a' || i || '-1', 'asset', 'a' || i, 1, 'asset.updated', 1, '{}',
             strftime('%Y-%m-%d %H:%M:%f', 'now', printf('+%f seconds', 1.0 + i * 0.05)) FROM n",
    );
    // From here on, only the relay's own timer wakes it.
    await_published(&fixture, 20).await;
    let mut delays = Vec::new();
    for (id, sent_at) in sent.lock().unwrap().iter() {
        let due = "SELECT CAST(round((julianday(available_at) - 2440587.5) * 86400000) AS INTEGER)";
        let due = fixture.query_i64(&format!("{due} FROM outbox_events WHERE 'test:' || event_id = '{id}'"));
        assert!(*sent_at >= due, "{id} was sent {} ms early", due - sent_at);
        delays.push(sent_at - due);
    }
    delays.sort_unstable();
    println!("delays in ms: {delays:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanswered_subjects_do_not_starve_other_aggregates() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|message| {
        message.head.msg_id().starts_with("test:b").then(|| PublishResult::Unknown { detail: "no ack".into() })
    });
    let fixture = Fixture::start(server, Options::default()).await;
    let mut slow_retries = relay_settings(&Options::default());
    let minute = Duration::from_secs(60);
    slow_retries.retry.backoff = Backoff::new(minute, 2.0, minute, Jitter::None).unwrap();
    fixture.tree.reconfigure(SettingsUpdate::Relay(Arc::new(slow_retries)));
    // There are more unanswered aggregates than fit into two batches.
    let unanswered: Vec<String> = (0..100).map(|n| format!("b{n}")).collect();
    let mut version = 0;
    fixture.insert(&unanswered.iter().map(|id| (id.as_str(), 1)).collect::<Vec<_>>());
    let parked = "outbox_events WHERE aggregate_id LIKE 'b%' AND status = 'pending'";
    while fixture.shared_status.snapshot().parked_aggregates.iter().sum::<u64>() < 100 {
        version += 1;
        assert!(version < 2_000, "{} parked", fixture.shared_status.snapshot().parked_aggregates.iter().sum::<u64>());
        fixture.insert(&[("a0", version), ("a1", version), ("a2", version), ("a3", version)]);
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    fixture.insert(&[("a0", version + 1), ("c0", 1)]);
    await_published(&fixture, 4 * version as usize + 2).await;
    assert_eq!(fixture.count(parked), 100);
    assert_eq!(fixture.count("outbox_events WHERE status = 'pending' AND attempt_count <> 0"), 0);
    fixture.eventually("all leases are released", || fixture.count("outboxd_leases") == 0).await;
}

/// A deferred constraint is checked at commit for all jobs at once, and `RAISE(ROLLBACK)` undoes all of them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_that_aborts_the_transaction_fails_alone() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
    let other = rusqlite::Connection::open(fixture.store.path()).unwrap();
    other.busy_timeout(Duration::from_secs(10)).unwrap();
    let tables = "CREATE TABLE parts (id INTEGER PRIMARY KEY,
            whole INTEGER REFERENCES parts DEFERRABLE INITIALLY DEFERRED);
        CREATE TRIGGER strict BEFORE INSERT ON parts WHEN NEW.id = 4 BEGIN SELECT RAISE(ROLLBACK, 'never 4'); END";
    other.execute_batch(tables).unwrap();
    let write = |id: i64, whole: Option<i64>| {
        fixture.writer.write(JobKind::Enqueue, move |tx| {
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
    assert_eq!(fixture.count("parts WHERE id IN (1, 12, 3, 14)"), 4);
    assert_eq!(fixture.count("parts"), 4);
}

/// Retention changes many pages. In a shared transaction, the write lock would be held for both jobs and for the other
/// job's sync.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_runs_in_its_own_transaction() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
    let other = rusqlite::Connection::open(fixture.store.path()).unwrap();
    other.busy_timeout(Duration::from_secs(10)).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let write = |kind, key: &'static str| {
        fixture.writer.write(kind, move |tx| {
            tx.execute("INSERT INTO outboxd_meta (key, value) VALUES (?1, 1)", [key]).unwrap();
            Ok(())
        })
    };
    // All three jobs are queued before the lock is released.
    let release = async { other.execute_batch("ROLLBACK").unwrap() };
    let (apply, prune, more, ()) =
        tokio::join!(write(JobKind::Apply, "a"), write(JobKind::Prune, "b"), write(JobKind::Apply, "c"), release);
    (apply.and(prune).and(more)).unwrap();
    assert_eq!(fixture.count("outboxd_meta WHERE key IN ('a', 'b', 'c')"), 3);
    let metric = "outboxd_write_lock_seconds_count{holder=\"retention\"} 1";
    // The metric is recorded after the reply.
    fixture
        .eventually(metric, || {
            fixture
                .metrics
                .render(&SharedStatus { database: fixture.shared_status.clone(), ..SharedStatus::default() }, None, 0)
                .contains(metric)
        })
        .await;
}
