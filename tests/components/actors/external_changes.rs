//! External changes to the database, made by an operator, a test cleaner or a restore, override the relay's in-memory
//! state.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outboxd::ports::Clock;
use outboxd::relay::RelayMsg;
use outboxd::telemetry::shared_status::RelayRole;
use outboxd_event::jetstream::types::PublishResult;
use outboxd_relay::leader::election::LeaderInput;
use outboxd_relay::webhook::operations::discard_everywhere;
use outboxd_store::outbox::pause;
use outboxd_store::sqlite::lock_file::LeaderLock;
use rusqlite::Connection;

use super::fixture::{FakeServer, Fixture, Options, by_aggregate, down, up};
use super::{assert_in_order, await_published, insert_many};

/// What a test suite's database cleaner runs between tests.
const CLEAN: &str = "DELETE FROM outbox_events; DELETE FROM sqlite_sequence WHERE name = 'outbox_events'";

fn no_ack() -> Option<PublishResult> {
    Some(PublishResult::Unknown { detail: "no ack".into() })
}

/// Restores a backup in place with SQLite's backup API, and wakes the relay.
fn restore(fixture: &Fixture, backup_path: &Path) {
    let from = Connection::open(backup_path).unwrap();
    let mut to = Connection::open(fixture.store.path()).unwrap();
    to.busy_timeout(Duration::from_secs(5)).unwrap();
    let backup = rusqlite::backup::Backup::new(&from, &mut to).unwrap();
    backup.run_to_completion(1_000, Duration::from_millis(5), None).unwrap();
    fixture.relay.cast(RelayMsg::Input(LeaderInput::Wake { modified: false }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_outbox_is_published_again_in_order() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
    insert_many(&fixture, 2, 5);
    await_published(&fixture, 10).await;
    // The second cleaner empties every table, including outboxd's.
    let conn = Connection::open(fixture.store.path()).unwrap();
    const TABLES: &str = "SELECT group_concat('DELETE FROM ' || name, ';') FROM sqlite_master WHERE type = 'table'";
    let all: String = conn.query_row(TABLES, [], |row| row.get(0)).unwrap();
    for clean in [CLEAN, &format!("{all}; DELETE FROM sqlite_sequence")] {
        fixture.server.stream.lock().unwrap().clear();
        fixture.sql(clean);
        // Insert fewer events than were deleted, then the rest.
        fixture.insert(&[("a0", 1), ("a1", 1), ("a0", 2)]);
        await_published(&fixture, 3).await;
        fixture.insert(&[("a1", 2), ("a0", 3), ("a1", 3), ("a0", 4), ("a1", 4), ("a0", 5), ("a1", 5)]);
        await_published(&fixture, 10).await;
        assert_in_order(&fixture, 2, 5);
    }
    assert!(fixture.query_i64("SELECT value FROM outboxd_meta WHERE key = 'epoch'") >= 3, "an epoch was reused");
    let kept = "SELECT count(*) FROM outboxd_meta WHERE key IN ('schema_version', 'source', 'epoch') AND value <> ''";
    assert_eq!(fixture.query_i64(kept), 3, "the next start needs these keys");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_ack_does_not_mark_an_event_that_reuses_the_seq() {
    let server = FakeServer::new(up(1, false));
    let fixture = Fixture::start(server, Options::default()).await;
    let path = fixture.store.path().to_owned();
    let cleaned = AtomicBool::new(false);
    fixture.server.intercept(move |_| {
        if !cleaned.swap(true, Ordering::Relaxed) {
            let conn = Connection::open(&path).unwrap();
            conn.busy_timeout(Duration::from_secs(5)).unwrap();
            let other = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json, available_at) VALUES ('b0-1', 'asset', 'b0', 1, 'x', 1, '{}', '2999-01-01 00:00')";
            conn.execute_batch(&format!("BEGIN IMMEDIATE; {CLEAN}; {other}; COMMIT")).unwrap();
        }
        None
    });
    fixture.insert(&[("a0", 1)]);
    fixture
        .eventually("the other event is inserted", || fixture.count("outbox_events WHERE event_id = 'b0-1'") == 1)
        .await;
    fixture.insert(&[("c0", 1)]);
    await_published(&fixture, 1).await;
    assert_eq!(fixture.count("outbox_events WHERE event_id = 'b0-1' AND status = 'pending' AND stream_seq IS NULL"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_resumes_after_an_in_place_restore() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
    insert_many(&fixture, 1, 2);
    await_published(&fixture, 2).await;
    let backup_path = fixture.store.path().with_extension("copy");
    fixture.sql(&format!("VACUUM INTO '{}'", backup_path.display()));
    fixture.insert(&[("a0", 3), ("a0", 4), ("a0", 5)]);
    await_published(&fixture, 5).await;
    restore(&fixture, &backup_path);
    // The events get different sequence numbers than before the restore.
    fixture.insert(&[("b0", 1), ("a0", 3), ("b0", 2)]);
    await_published(&fixture, 5).await;
    assert_eq!(by_aggregate(&fixture.server.stored())["b0"], [1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_is_detected_without_events_after_the_backup() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|_| no_ack());
    let fixture = Fixture::start(server, Options::default()).await;
    insert_many(&fixture, 2, 2);
    fixture.eventually("an event is in flight", || fixture.count("outboxd_leases") > 0).await;
    let backup_path = fixture.store.path().with_extension("copy");
    fixture.sql(&format!("VACUUM INTO '{}'", backup_path.display()));
    fixture.server.intercept(|_| None);
    await_published(&fixture, 4).await;
    fixture.eventually("all results are recorded", || fixture.count("outboxd_leases") == 0).await;
    restore(&fixture, &backup_path);
    await_published(&fixture, 4).await;
    fixture.eventually("the restored leases are released", || fixture.count("outboxd_leases") == 0).await;
    assert_in_order(&fixture, 2, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn constant_schema_changes_do_not_block_events() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::default()).await;
    for version in 1..=100 {
        fixture.sql("CREATE TABLE scratch (a); DROP TABLE scratch");
        fixture.insert(&[("a0", version), ("a1", version)]);
    }
    await_published(&fixture, 200).await;
    assert_in_order(&fixture, 2, 100);
    assert_eq!(fixture.count("outbox_events WHERE attempt_count > 1"), 0);
}

/// A frozen leader that resumes sends the events it has in memory, unless their lease has expired.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_replaces_a_frozen_leader_only_after_its_leases_expire() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.db");
    outboxd_setup::init(&path, "test", false).unwrap();
    let _frozen = LeaderLock::try_acquire(&path).unwrap().expect("the lock is free");
    let options = Options { lease: Duration::from_secs(1), ..Options::default() };
    let fixture = Fixture::open(&path, FakeServer::new(up(1, false)), options).await;
    // The leader's last lease expires after its heartbeat has timed out.
    let until = fixture.clock.now() + 1_600;
    fixture.sql(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, stream_created, floor, seqs)
         VALUES (0, 0, 0, {until}, '', 0, '1')"
    ));
    fixture
        .eventually("the standby takes over", || fixture.shared_status.snapshot().relay_role == RelayRole::Active)
        .await;
    assert!(fixture.clock.now() >= until, "{} ms too early", until - fixture.clock.now());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_in_the_database_applies_without_a_notification() {
    let fixture = Fixture::start(FakeServer::new(up(1, false)), Options::with_short_lease()).await;
    let write = |sql: &'static str| fixture.sql(sql);
    // Another process writes the pause, and this one is not notified of it.
    write("INSERT INTO outboxd_meta (key, value) VALUES ('paused_until_ms', 9223372036854775807)");
    for version in 1..=20 {
        fixture.insert(&[("a0", version), ("a1", version)]);
    }
    fixture.await_rounds(2).await;
    assert_eq!((fixture.count("outboxd_leases"), fixture.server.sent.load(Ordering::Relaxed)), (0, 0));
    write("DELETE FROM outboxd_meta WHERE key = 'paused_until_ms'");
    await_published(&fixture, 40).await;
    assert_in_order(&fixture, 2, 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pause_is_confirmed_once_nothing_is_in_flight() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|_| no_ack());
    let fixture = Fixture::start(server, Options::with_short_lease()).await;
    insert_many(&fixture, 3, 4);
    fixture.eventually("events are sent without an ack", || fixture.server.sent.load(Ordering::Relaxed) > 0).await;
    // Check in the same transaction, because the relay may see the pause in the database before it is notified.
    let begin = |tx: &rusqlite::Transaction<'_>| {
        pause::begin(tx, "ann", 0, None)?;
        pause::has_taken_effect(tx)
    };
    let confirmed_at_once = fixture.writer.write(outboxd::database::writer::JobKind::Operate, begin).await.unwrap();
    assert!(!confirmed_at_once, "the relay still has events in flight");
    let is_confirmed = || pause::has_taken_effect(&Connection::open(fixture.store.path()).unwrap()).unwrap();
    fixture.tree.reconfigure(outboxd::daemon::supervisor::SettingsUpdate::Paused(true));
    fixture.eventually("the pause is confirmed", is_confirmed).await;
    let sent = fixture.server.sent.load(Ordering::Relaxed);
    fixture.await_rounds(3).await;
    assert_eq!(fixture.server.sent.load(Ordering::Relaxed), sent, "events were sent after the pause was confirmed");
    assert!(fixture.count("outboxd_suspects") > 0, "in-doubt events are recorded for a later lookup");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_discarded_during_an_outage_is_never_published() {
    let server = FakeServer::new(up(1, false));
    server.intercept(|_| no_ack());
    // The lease expires during the outage.
    let fixture = Fixture::start(server, Options { lease: Duration::from_millis(600), ..Options::default() }).await;
    insert_many(&fixture, 1, 4);
    fixture.eventually("events are sent without an ack", || fixture.server.sent.load(Ordering::Relaxed) > 0).await;
    fixture.server.set_connection(down());
    fixture.server.intercept(|_| None);
    fixture.eventually("all leases are released", || fixture.count("outboxd_leases") == 0).await;
    let ids = ["a0-1".to_owned(), "a0-3".to_owned()];
    let job = move |tx: &rusqlite::Transaction<'_>| discard_everywhere(tx, "ann", &ids, "why", false);
    let changed = fixture.writer.write(outboxd::database::writer::JobKind::Operate, job).await.unwrap();
    assert_eq!(changed.done, ["a0-3"]);
    assert!(changed.left[0].1.contains("may already be in the stream"), "{changed:?}");
    fixture.server.set_connection(up(2, false));
    await_published(&fixture, 3).await;
    assert_eq!(by_aggregate(&fixture.server.stored())["a0"], [1, 2, 4]);
}
