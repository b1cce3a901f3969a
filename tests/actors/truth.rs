//! The truth stands in the database: what an operator, a cleaner or a restore changes there holds for what is in memory.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outboxd::ports::Clock;
use outboxd::relay::RelayMsg;
use outboxd::telemetry::shared_status::RelayRole;
use outboxd_core::jetstream::types::PublishResult;
use outboxd_core::leader::election::LeaderInput;
use outboxd_core::maintenance;
use outboxd_core::outbox::{operations, pause};
use outboxd_core::sqlite::lock_file::LeaderLock;
use rusqlite::Connection;

use super::fake::{Rig, Wish, World, by_aggregate, down, up};
use super::{all_published, assert_in_order, insert_many};

/// What the cleaner of a test suite does between two tests.
const CLEAN: &str = "DELETE FROM outbox_events; DELETE FROM sqlite_sequence WHERE name = 'outbox_events'";

fn no_ack() -> Option<PublishResult> {
    Some(PublishResult::Unknown { detail: "no ack".into() })
}

/// Puts a copy in place of what the file holds, and the relay is woken.
fn restore(rig: &Rig, copy: &Path) {
    let (from, mut to) = (Connection::open(copy).unwrap(), Connection::open(rig.store.path()).unwrap());
    to.busy_timeout(Duration::from_secs(5)).unwrap();
    let backup = rusqlite::backup::Backup::new(&from, &mut to).unwrap();
    backup.run_to_completion(1_000, Duration::from_millis(5), None).unwrap();
    rig.relay.cast(RelayMsg::Input(LeaderInput::Wake { modified: false }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outbox_that_was_emptied_begins_again_and_in_order() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    insert_many(&rig, 2, 5);
    all_published(&rig, 10).await;
    // every table of the file, ours among them
    let conn = Connection::open(rig.store.path()).unwrap();
    const TABLES: &str = "SELECT group_concat('DELETE FROM ' || name, ';') FROM sqlite_master WHERE type = 'table'";
    let all: String = conn.query_row(TABLES, [], |row| row.get(0)).unwrap();
    for clean in [CLEAN, &format!("{all}; DELETE FROM sqlite_sequence")] {
        rig.world.stream.lock().unwrap().clear();
        rig.sql(clean);
        // fewer than before, and then more
        rig.insert(&[("a0", 1), ("a1", 1), ("a0", 2)]);
        all_published(&rig, 3).await;
        rig.insert(&[("a1", 2), ("a0", 3), ("a1", 3), ("a0", 4), ("a1", 4), ("a0", 5), ("a1", 5)]);
        all_published(&rig, 10).await;
        assert_in_order(&rig, 2, 5);
    }
    assert!(rig.number("SELECT value FROM outboxd_meta WHERE key = 'epoch'") >= 3, "no epoch comes twice");
    let kept = "SELECT count(*) FROM outboxd_meta WHERE key IN ('schema_version', 'source', 'epoch') AND value <> ''";
    assert_eq!(rig.number(kept), 3, "the next start finds an outbox");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_ack_under_way_marks_no_other_event_that_has_its_number_now() {
    let world = World::new(up(1, false));
    let rig = Rig::start(world, Wish::default()).await;
    let path = rig.store.path().to_owned();
    let cleaned = AtomicBool::new(false);
    rig.world.judge(move |_| {
        if !cleaned.swap(true, Ordering::Relaxed) {
            let conn = Connection::open(&path).unwrap();
            conn.busy_timeout(Duration::from_secs(5)).unwrap();
            let other = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json, available_at) VALUES ('b0-1', 'asset', 'b0', 1, 'x', 1, '{}', '2999-01-01 00:00')";
            conn.execute_batch(&format!("BEGIN IMMEDIATE; {CLEAN}; {other}; COMMIT")).unwrap();
        }
        None
    });
    rig.insert(&[("a0", 1)]);
    rig.eventually("the other one is there", |rig| rig.count("outbox_events WHERE event_id = 'b0-1'") == 1).await;
    rig.insert(&[("c0", 1)]);
    all_published(&rig, 1).await;
    assert_eq!(rig.count("outbox_events WHERE event_id = 'b0-1' AND status = 'pending' AND stream_seq IS NULL"), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_was_restored_in_place_is_taken_over_again() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    insert_many(&rig, 1, 2);
    all_published(&rig, 2).await;
    let copy = rig.store.path().with_extension("copy");
    rig.sql(&format!("VACUUM INTO '{}'", copy.display()));
    rig.insert(&[("a0", 3), ("a0", 4), ("a0", 5)]);
    all_published(&rig, 5).await;
    restore(&rig, &copy);
    // with other numbers than the first time
    rig.insert(&[("b0", 1), ("a0", 3), ("b0", 2)]);
    all_published(&rig, 5).await;
    assert_eq!(by_aggregate(&rig.world.stored())["b0"], [1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_is_noticed_where_no_event_came_after_the_copy() {
    let world = World::new(up(1, false));
    world.judge(|_| no_ack());
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 2, 2);
    rig.eventually("one is under way", |rig| rig.count("outboxd_leases") > 0).await;
    let copy = rig.store.path().with_extension("copy");
    rig.sql(&format!("VACUUM INTO '{}'", copy.display()));
    rig.world.judge(|_| None);
    all_published(&rig, 4).await;
    rig.eventually("all is settled", |rig| rig.count("outboxd_leases") == 0).await;
    restore(&rig, &copy);
    all_published(&rig, 4).await;
    rig.eventually("no lease of before is left", |rig| rig.count("outboxd_leases") == 0).await;
    assert_in_order(&rig, 2, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_program_that_changes_the_schema_all_the_time_keeps_no_event_back() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    for version in 1..=100 {
        rig.sql("CREATE TABLE scratch (a); DROP TABLE scratch");
        rig.insert(&[("a0", version), ("a1", version)]);
    }
    all_published(&rig, 200).await;
    assert_in_order(&rig, 2, 100);
    assert_eq!(rig.count("outbox_events WHERE attempt_count > 1"), 0);
}

/// A frozen owner that wakes sends what it has in memory, unless its lease has run out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_owner_is_relieved_after_its_last_lease_and_not_before() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("a.db");
    maintenance::init(&path, "test", false).unwrap();
    let _frozen = LeaderLock::try_acquire(&path).unwrap().expect("nobody else");
    let rig = Rig::on(&path, World::new(up(1, false)), Wish { lease: Duration::from_secs(1), ..Wish::default() }).await;
    // its last sign of life is older than its last lease
    let until = rig.clock.now() + 1_600;
    rig.sql(&format!(
        "INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, stream_created, floor, seqs)
         VALUES (0, 0, 0, {until}, '', 0, '1')"
    ));
    rig.eventually("relieved", |rig| rig.shared_status.snapshot().relay_role == RelayRole::Active).await;
    assert!(rig.clock.now() >= until, "{} ms too early", until - rig.clock.now());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_whoever_was_told() {
    let rig = Rig::start(World::new(up(1, false)), Wish::default()).await;
    let write = |sql: &'static str| rig.sql(sql);
    // another process writes it, and nobody tells this one
    write("INSERT INTO outboxd_meta (key, value) VALUES ('paused_until_ms', 9223372036854775807)");
    for version in 1..=20 {
        rig.insert(&[("a0", version), ("a1", version)]);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!((rig.count("outboxd_leases"), rig.world.shipped.load(Ordering::Relaxed)), (0, 0));
    write("DELETE FROM outboxd_meta WHERE key = 'paused_until_ms'");
    all_published(&rig, 40).await;
    assert_in_order(&rig, 2, 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_is_obeyed_once_nothing_is_in_hand() {
    let world = World::new(up(1, false));
    world.judge(|_| no_ack());
    let rig = Rig::start(world, Wish::default()).await;
    insert_many(&rig, 3, 4);
    rig.eventually("sent without an answer", |rig| rig.world.shipped.load(Ordering::Relaxed) > 0).await;
    // asked in the same transaction: the relay may see the pause in the database before it is told
    let begin = |tx: &rusqlite::Transaction<'_>| {
        pause::begin(tx, "ann", 0, None)?;
        pause::has_taken_effect(tx)
    };
    let is_obeyed = rig.writer.write(outboxd::database::writer::JobKind::Operate, begin).await.unwrap();
    assert!(!is_obeyed, "the relay has events in hand");
    let obeyed = |rig: &Rig| pause::has_taken_effect(&Connection::open(rig.store.path()).unwrap()).unwrap();
    rig.tree.reconfigure(outboxd::daemon::supervisor::SettingsUpdate::Paused(true));
    rig.eventually("obeyed", obeyed).await;
    let sent = rig.world.shipped.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert_eq!(rig.world.shipped.load(Ordering::Relaxed), sent, "nothing goes out after that");
    assert!(rig.count("outboxd_suspects") > 0, "what was sent is looked for afterwards");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_discarded_in_an_outage_never_goes_out() {
    let world = World::new(up(1, false));
    world.judge(|_| no_ack());
    // it runs out during the outage
    let rig = Rig::start(world, Wish { lease: Duration::from_millis(600), ..Wish::default() }).await;
    insert_many(&rig, 1, 4);
    rig.eventually("sent without an answer", |rig| rig.world.shipped.load(Ordering::Relaxed) > 0).await;
    rig.world.set_link(down());
    rig.world.judge(|_| None);
    rig.eventually("nothing is in hand", |rig| rig.count("outboxd_leases") == 0).await;
    let ids = ["a0-1".to_owned(), "a0-3".to_owned()];
    let job = move |tx: &rusqlite::Transaction<'_>| operations::discard(tx, "ann", &ids, "why", false);
    let changed = rig.writer.write(outboxd::database::writer::JobKind::Operate, job).await.unwrap();
    assert_eq!(changed.done, ["a0-3"]);
    assert!(changed.left[0].1.contains("may hold it already"), "{changed:?}");
    rig.world.set_link(up(2, false));
    all_published(&rig, 3).await;
    assert_eq!(by_aggregate(&rig.world.stored())["a0"], [1, 2, 4]);
}
