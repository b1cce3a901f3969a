//! Retention and checkpoints keep up with an application that writes all the time.
//!
//! They can do so only if the daemon gets its share of the CPU. These tests therefore have a target of their own, and
//! run one at a time.

mod support;

use std::collections::BTreeSet;
use std::time::Duration;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::history::{self, History};
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use parking_lot::Mutex;

use support::{World, assert_delivered, await_published, eventually, http_get, query_i64, s};

const MIB: u64 = 1 << 20;

static ALONE: Mutex<()> = Mutex::new(());

/// `outboxd bench retention` measures how long commits take during a purge.
#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn large_purge_does_not_block_the_application_and_can_be_interrupted() {
    const OLD: usize = 60_000;
    let _alone = ALONE.lock();
    let world = World::new();
    let mut node = world.node("plant-a");
    history::write(&node.database(), History { published: OLD, ..History::default() }, 300).expect("a history");
    node.set("retention.published", "1h").set("http.listen", "127.0.0.1:0");
    let producer =
        Producer::start(world.application(&node), EventGenerator::new("asset", 20), 1, Duration::from_millis(20));
    let old_rows = |node: &Node| {
        const QUERY: &str = "SELECT count(*) FROM outbox_events WHERE aggregate_type = 'history'";
        query_i64(node, QUERY)
    };
    node.start().expect("daemon starts");
    eventually("the purge has started", s(30), || {
        if old_rows(&node) < OLD as i64 - 2_000 { Ok(()) } else { Err(old_rows(&node)) }
    });
    assert_eq!(node.stop(s(20)).expect("daemon exits").code(), Some(0), "{}", node.log());
    let left = old_rows(&node);
    assert!(left > 0, "the shutdown waited for the purge");
    node.start().expect("daemon restarts");
    let wal = node.dir().join("app.db-wal");
    let mut largest = 0;
    // The application's progress, as it was seen while the purge was in progress.
    let mut progress = BTreeSet::new();
    eventually("the history is purged", s(200), || {
        largest = largest.max(std::fs::metadata(&wal).map_or(0, |wal| wal.len()));
        let has_resumed = old_rows(&node) < left;
        let committed = world.expected.count();
        let remaining = old_rows(&node);
        progress.extend((has_resumed && remaining > 0).then_some(committed));
        if remaining == 0 { Ok(()) } else { Err(remaining) }
    });
    let committed = producer.stop().expect("every commit succeeds");
    assert!(progress.len() >= 5, "the purge locked the application out: {progress:?}");
    let (_, metrics) = http_get(&node.http_address().expect("an HTTP address"), "/metrics");
    let count = |line: &str| line.strip_prefix("outboxd_write_lock_seconds_count{holder=\"retention\"} ")?.parse().ok();
    let transactions: i64 = metrics.lines().find_map(count).expect("the metric");
    assert!(left / transactions <= 1_000, "{left} rows were deleted in {transactions} transactions");
    assert!(largest < 64 * MIB, "the WAL grew to {largest} bytes");
    await_published(&node, committed, s(30));
    assert!(!node.log().contains("ERROR"), "{}", node.log());
    assert_delivered(&world);
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn wal_stays_small_under_continuous_commits() {
    let _alone = ALONE.lock();
    let world = World::new();
    let node = world.started_node("plant-a");
    let mut application = application::open(&node.database()).expect("a connection");
    // Each commit rewrites about 3 MiB of business rows, so the WAL could grow quickly while the database stays small.
    const SETUP: &str = "PRAGMA synchronous = NORMAL; CREATE TABLE documents (body TEXT);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200)
        INSERT INTO documents SELECT '' FROM n;
        CREATE TEMP TRIGGER rewrite AFTER INSERT ON outbox_events
        BEGIN
            UPDATE documents SET body = printf('%.12000c', char(65 + NEW.seq % 23)) WHERE rowid = NEW.seq % 200 + 1;
        END";
    application.execute_batch(SETUP).expect("a business table");
    let mut events = EventGenerator::new("asset", 200);
    let transactions: Vec<_> = (0..100).map(|_| events.take(200)).collect();
    let wal = node.dir().join("app.db-wal");
    let mut largest = 0;
    for events in &transactions {
        application::insert_all(&mut application, events).expect("committed");
        largest = largest.max(std::fs::metadata(&wal).expect("a WAL").len());
    }
    println!("the WAL grew to {} MiB", largest / MIB);
    assert!(largest < 64 * MIB, "the WAL grew to {largest} bytes");
    await_published(&node, 100 * 200, s(120));
}
