//! What a crash, a stall or a lock held by others leaves behind: nothing that lasts.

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

async fn await_another_relay(rig: &Rig, before: ractor::ActorId) {
    rig.eventually("another relay is active", |rig| {
        rig.relay.get().is_some_and(|relay| relay.get_id() != before)
            && rig.shared_status.snapshot().relay_role == RelayRole::Active
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relay_that_is_started_again_has_the_rules_and_the_pause_of_now() {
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
    // once for a crash that follows at once, once for a relay that has missed every message
    for _ in 0..2 {
        let relay = rig.relay.get().expect("a relay");
        let before = relay.get_id();
        rig.shared_status.update(|facts| facts.relay_role = RelayRole::Off);
        relay.kill();
        await_another_relay(&rig, before).await;
    }
    rig.insert(&[("a0", 2)]);
    // a publisher that had not been told would have sent it by the time that the lease of another one is written
    rig.eventually("asked and not sent", |rig| rig.count("outbox_events WHERE status = 'pending'") == 1).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(rig.count("outboxd_leases"), 0, "paused");
    rig.tree.reconfigure(SettingsUpdate::Paused(false));
    all_published(&rig, 2).await;
    assert_eq!(*subjects.lock().unwrap(), ["events.asset.a0.updated", "events.v2.a0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_stall_beyond_the_duplicate_window_all_is_looked_for_together() {
    let world = World::new(up_with_window(1, Duration::from_millis(100)));
    let mute = Arc::new(AtomicBool::new(true));
    let is_mute = mute.clone();
    world.judge(move |_| is_mute.load(Ordering::Relaxed).then(|| PublishResult::Unknown { detail: "no ack".into() }));
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 60, 1);
    rig.eventually("sent without an answer", |rig| rig.world.shipped.load(Ordering::Relaxed) >= 30).await;
    tokio::time::sleep(Duration::from_millis(150)).await;
    mute.store(false, Ordering::Relaxed);
    let begun = Instant::now();
    all_published(&rig, 60).await;
    // one look a probe would take a quarter of a second for each of them
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    assert_in_order(&rig, 60, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_held_by_another_program_is_not_taken_for_a_frozen_owner() {
    let world = World::new(up(1, false));
    let wish = Wish { lease: Duration::from_millis(900), ..Wish::default() };
    let first = Rig::start(world.clone(), wish.clone()).await;
    insert_many(&first, 2, 1);
    all_published(&first, 2).await;
    let second = Rig::on(first.store.path(), world, wish).await;
    const OWNER_SEEN: &str =
        "SELECT coalesce(max(CAST(value AS INTEGER)), 0) FROM outboxd_meta WHERE key = 'owner_seen_ms'";
    let epoch = |rig: &Rig| rig.number("SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = 'epoch'");
    let begun = first.number(OWNER_SEEN);
    second.eventually("the owner shows life", |rig| rig.number(OWNER_SEEN) > begun).await;
    let owner = epoch(&first);

    let other = rusqlite::Connection::open(first.store.path()).unwrap();
    other.busy_timeout(Duration::from_secs(10)).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let held = first.number(OWNER_SEEN);
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    other.execute_batch("ROLLBACK").unwrap();
    for _ in 0..3 {
        let seen = first.number(OWNER_SEEN).max(held);
        second.eventually("the owner shows life again", |rig| rig.number(OWNER_SEEN) > seen).await;
    }
    assert_eq!(epoch(&first), owner, "nobody took over");
    assert_eq!(second.shared_status.snapshot().relay_role, RelayRole::Standby);
    first.insert(&[("a0", 2), ("a1", 2)]);
    all_published(&first, 4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_publisher_that_was_dismissed_is_no_loop_that_is_gone() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    let publishers =
        |rig: &Rig| rig.shared_status.loops().statuses().iter().filter(|sign| sign.name.starts_with("pub")).count();
    rig.eventually("they publish", |rig| publishers(rig) > 0).await;
    rig.sql("UPDATE outboxd_meta SET value = value + 1000 WHERE key = 'epoch'");
    insert_many(&rig, 2, 1);
    rig.eventually("another daemon relays", |rig| rig.shared_status.snapshot().relay_role == RelayRole::Standby).await;
    rig.eventually("nobody waits for their signs of life", |rig| publishers(rig) == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_jumps_ahead_relieves_no_living_owner() {
    let world = World::new(up(1, false));
    let wish = Wish { lease: Duration::from_millis(1_500), ..Wish::default() };
    let first = Rig::start(world.clone(), wish.clone()).await;
    insert_many(&first, 1, 1);
    all_published(&first, 1).await;
    let second = Rig::on(first.store.path(), world, wish).await;
    const OWNER_SEEN: &str = "SELECT max(CAST(value AS INTEGER)) FROM outboxd_meta WHERE key = 'owner_seen_ms'";
    const EPOCH: &str = "SELECT CAST(value AS INTEGER) FROM outboxd_meta WHERE key = 'epoch'";
    let (mut seen, epoch) = (first.number(OWNER_SEEN), first.number(EPOCH));
    // both clocks, then one of them, then back again
    for (owners, standbys) in [(0, 0), (3_600_000, 3_600_000), (3_600_000, 0), (0, 3_600_000), (0, 0)] {
        first.clock.0.store(owners, Ordering::Relaxed);
        second.clock.0.store(standbys, Ordering::Relaxed);
        for _ in 0..2 {
            second.eventually("the owner shows life", |rig| rig.number(OWNER_SEEN) != seen).await;
            seen = first.number(OWNER_SEEN);
        }
        assert_eq!(first.number(EPOCH), epoch, "taken over with the clocks {owners} and {standbys} ms ahead");
    }
    assert_eq!(second.shared_status.snapshot().relay_role, RelayRole::Standby);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_that_failed_by_a_collision_is_looked_for_when_it_is_retried() {
    let world = World::new(up(1, false));
    let server = world.clone();
    world.judge(move |message| {
        server.store_unheard(message);
        Some(PublishResult::Collision { stream_seq: 1, detail: "test".into() })
    });
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 1, 1);
    rig.eventually("it has failed", |rig| rig.count("outbox_events WHERE status = 'failed'") == 1).await;
    rig.sql("UPDATE outbox_events SET status = 'pending', attempt_count = 0");
    all_published(&rig, 1).await;
    assert_eq!(rig.world.shipped.load(Ordering::Relaxed), 1, "the stream may have forgotten the id: nothing is sent");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_names_the_stream_that_stored_it_and_not_the_configured_one() {
    let world = World::new(up(1, false));
    // the old connection finishes what it has in flight while the new one is at work
    world.answer_from(|id| if id.len() % 2 == 0 { "EVENTS" } else { "BEFORE" });
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 12, 20);
    all_published(&rig, 240).await;
    let wrong = "outbox_events WHERE stream <> iif(length('test:' || event_id) % 2 = 0, 'EVENTS', 'BEFORE')";
    assert_eq!((rig.count(wrong), rig.count("outbox_events WHERE stream = 'BEFORE'") > 50), (0, true));
    rig.eventually("no lease is left", |rig| rig.count("outboxd_leases") == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_sent_after_the_server_lost_its_last_messages_is_found_below_their_sequences() {
    let window = Duration::from_millis(600);
    let world = World::new(up_at(1, window, 0));
    let rig = Rig::start(world.clone(), Wish { publishers: 1, ..Wish::default() }).await;
    insert_many(&rig, 20, 1);
    all_published(&rig, 20).await;
    // leased while the stream ends at 20, and never stored
    world.judge(|_| Some(PublishResult::Unknown { detail: "no ack".into() }));
    rig.insert(&[("b0", 1)]);
    rig.eventually("in flight", |rig| rig.count("outboxd_leases WHERE floor = 20") == 1).await;
    world.set_link(down());
    world.cut(5);
    let server = world.clone();
    world.judge(move |message| server.store_unheard(message));
    world.set_link(up_at(2, window, 5));
    rig.eventually("stored at 6, without an answer", |rig| rig.world.stored().len() == 6).await;
    // the lease of before may still stand there: whoever relays after a crash looks above the lowest floor of the row
    assert_eq!(rig.number("SELECT min(floor) FROM outboxd_leases"), 5);
    // no ack will ever come: only a look can tell
    all_published(&rig, 21).await;
    assert_eq!(rig.number("SELECT stream_seq FROM outbox_events WHERE aggregate_id = 'b0'"), 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn attempts_without_end_neither_overflow_nor_hurry() {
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
    rig.eventually("each was tried again", |rig| {
        rig.count("outbox_events WHERE failing_since IS NOT NULL AND last_error LIKE 'test%'") == counts.len()
    })
    .await;
    assert_eq!(rig.count("outbox_events WHERE typeof(attempt_count) <> 'integer' OR attempt_count < 0"), 0);
    assert_eq!(rig.count("outbox_events WHERE event_id = 'a6-1' AND attempt_count < 9223372036854775807"), 0);
    // the cap is 20 ms: nothing is due in the year 584 billion
    assert_eq!(rig.count("outbox_events WHERE available_at > datetime('now', '+1 minute')"), 0);
    // one of them has used up whatever was allowed
    rig.eventually("it has failed", |rig| {
        rig.count("outbox_events WHERE event_id = 'a6-1' AND status = 'failed'") == 1
    })
    .await;
    rig.world.judge(|_| None);
    all_published(&rig, counts.len() - 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_is_set_back_holds_nothing_up() {
    let world = World::new(up(1, false));
    world.judge(|_| Some(PublishResult::Unknown { detail: "no ack".into() }));
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 5, 2);
    rig.eventually("in doubt", |rig| rig.world.shipped.load(Ordering::Relaxed) >= 5).await;
    rig.clock.0.store(-3_600_000, Ordering::Relaxed);
    rig.world.judge(|_| None);
    all_published(&rig, 10).await;
    assert_in_order(&rig, 5, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scheduled_event_goes_at_its_instant_without_anybody_asking() {
    let world = World::new(up(1, false));
    let gone: Arc<Mutex<Vec<(String, i64)>>> = Arc::default();
    let seen = gone.clone();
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
    // nothing wakes the relay from here on: only its own clock
    all_published(&rig, 20).await;
    let mut late = Vec::new();
    for (id, at) in gone.lock().unwrap().iter() {
        let due = "SELECT CAST(round((julianday(available_at) - 2440587.5) * 86400000) AS INTEGER)";
        let due = rig.number(&format!("{due} FROM outbox_events WHERE 'test:' || event_id = '{id}'"));
        assert!(*at >= due, "{id} went {} ms too early", due - at);
        late.push(at - due);
    }
    late.sort_unstable();
    println!("after the instant, in ms: {late:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subjects_that_nobody_answers_take_no_room_from_the_others() {
    let world = World::new(up(1, false));
    world.judge(|message| {
        message.head.msg_id().starts_with("test:b").then(|| PublishResult::Unknown { detail: "no ack".into() })
    });
    let rig = Rig::start(world, Wish::default()).await;
    let mut patient = rules(&Wish::default());
    let minute = Duration::from_secs(60);
    patient.retry.backoff = Backoff::new(minute, 2.0, minute, Jitter::None).unwrap();
    rig.tree.reconfigure(SettingsUpdate::Relay(Arc::new(patient)));
    // more silent aggregates than two batches hold
    let silent: Vec<String> = (0..100).map(|n| format!("b{n}")).collect();
    let mut version = 0;
    rig.insert(&silent.iter().map(|id| (id.as_str(), 1)).collect::<Vec<_>>());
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
    rig.eventually("they are given back", |rig| rig.count("outboxd_leases") == 0).await;
}

/// The commit checks a deferred constraint for all jobs at once, and RAISE(ROLLBACK) undoes them all.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_takes_the_transaction_with_it_fails_alone() {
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
    for (guilty, whole, why) in [(2, Some(99), "FOREIGN KEY constraint failed"), (4, None, "never 4")] {
        // all of them wait for the lock before it is free
        other.execute_batch("BEGIN IMMEDIATE").unwrap();
        let release = async { other.execute_batch("ROLLBACK").unwrap() };
        let (before, refused, after, ()) =
            tokio::join!(write(guilty - 1, None), write(guilty, whole), write(guilty + 10, None), release);
        assert_eq!((before.unwrap(), after.unwrap()), (1, 1), "beside {guilty}");
        assert_eq!(refused.unwrap_err().constraint_message().as_deref(), Some(why));
    }
    assert_eq!(rig.count("parts WHERE id IN (1, 12, 3, 14)"), 4);
    assert_eq!(rig.count("parts"), 4);
}

/// Removing rows changes many pages: who is committed together with it would hold the lock for both, and for the disk.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_rows_go_in_a_transaction_of_their_own() {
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
    // all of them wait for the lock before it is free
    let release = async { other.execute_batch("ROLLBACK").unwrap() };
    let (apply, prune, more, ()) =
        tokio::join!(write(JobKind::Apply, "a"), write(JobKind::Prune, "b"), write(JobKind::Apply, "c"), release);
    (apply.and(prune).and(more)).unwrap();
    assert_eq!(rig.count("outboxd_meta WHERE key IN ('a', 'b', 'c')"), 3);
    let alone = "outboxd_write_lock_seconds_count{holder=\"retention\"} 1";
    // it is noted after the answer
    rig.eventually(alone, |rig| {
        rig.metrics
            .render(&SharedStatus { database: rig.shared_status.clone(), ..SharedStatus::default() }, None, 0)
            .contains(alone)
    })
    .await;
}
