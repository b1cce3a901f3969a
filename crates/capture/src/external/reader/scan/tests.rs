//! Runs a read-only reader on real files, with a virtual clock and without the verification unless a test asks for it.

pub(super) mod bugs;
mod random_writes;

use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde_json::Value;

use super::bug::Bug;
use super::timer::Lane;
use crate::common::declared::{Declarations, QueryDeclaration};
use crate::external::notice::Notice;
use crate::external::reader::context::Context;
use crate::external::reader::{LogReader, Next, ReaderSettings};
use crate::external::write::job::Job;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::test_support::create_outbox;

struct World {
    application: Connection,
    outbox: Connection,
    settings: ReaderSettings,
    reader: LogReader,
    now: Instant,
    is_written: bool,
    _dir: tempfile::TempDir,
}

fn numbers(count: usize) -> String {
    format!("WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {count})")
}

fn query(aggregate_type: &str, sql: &str) -> QueryDeclaration {
    QueryDeclaration { aggregate_type: aggregate_type.into(), sql: sql.into(), ..QueryDeclaration::default() }
}

fn open_to_read(outbox: &std::path::Path) -> Connection {
    connection::open(outbox, Access::Read, &ConnectionSettings::default()).unwrap().conn
}

impl World {
    /// Captures all tables that `setup` creates. The reader has not taken a step.
    fn with(setup: impl FnOnce(&Connection), configure: impl FnOnce(&mut ReaderSettings)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [path, outbox] = ["app.db", "outboxd.db"].map(|name| dir.path().canonicalize().unwrap().join(name));
        let application = Connection::open(&path).unwrap();
        application.execute_batch("PRAGMA synchronous = OFF").unwrap();
        setup(&application);
        create_outbox(&outbox, "test").unwrap();
        let declarations = Declarations { tables: vec!["*".into()], ..Declarations::default() };
        let mut settings = ReaderSettings::new(path, outbox.clone(), declarations);
        settings.read_only = true;
        settings.barrier = false;
        settings.verify = false;
        configure(&mut settings);
        let reader = LogReader::new(settings.clone(), open_to_read(&outbox));
        let outbox = Connection::open(outbox).unwrap();
        outbox.execute_batch("PRAGMA synchronous = OFF").unwrap();
        Self { application, outbox, settings, reader, now: Instant::now(), is_written: false, _dir: dir }
    }

    /// Returns a reader that has built its ranges, each of about 20 rows.
    fn new(sql: &str, configure: impl FnOnce(&mut ReaderSettings)) -> Self {
        let mut world = Self::with(
            |conn| conn.execute_batch(sql).unwrap(),
            |settings| {
                settings.chunk_rows = 200;
                configure(settings);
            },
        );
        world.settle();
        world
    }

    fn restart(&mut self) {
        self.reader = LogReader::new(self.settings.clone(), open_to_read(&self.settings.outbox));
    }

    fn run(&mut self, sql: &str) {
        self.application.execute_batch(sql).unwrap_or_else(|error| panic!("{sql}: {error}"));
        self.is_written = true;
    }

    fn try_step(&mut self) -> Result<Next> {
        let mut write = |job: Job| {
            let tx = self.outbox.unchecked_transaction()?;
            let notices = job.run(&tx)?;
            tx.commit()?;
            Ok(notices)
        };
        loop {
            match self.reader.step(&mut write, std::mem::take(&mut self.is_written), self.now, 0)? {
                Next::After(pause) => self.now += pause,
                next => return Ok(next),
            }
        }
    }

    fn step(&mut self) -> Next {
        self.try_step().unwrap()
    }

    fn catch_up(&mut self) {
        assert!((0..100_000).any(|_| self.step() != Next::Now), "the reader never waits");
    }

    /// Like [`Self::catch_up`], and also waits for the end of a migration, or of a write that looks like a restore.
    fn settle(&mut self) {
        self.catch_up();
        while !self.reader.status().is_planned || self.reader.steps.scan.timer.has_urgent_work() {
            self.now += Duration::from_secs(3);
            self.catch_up();
        }
    }

    /// Removes the events from the outbox, and returns their payloads.
    fn take_payloads(&self) -> Vec<Value> {
        let parse = |row: &rusqlite::Row<'_>| Ok(serde_json::from_str(row.get_ref(0)?.as_str()?).unwrap());
        let payloads = self.outbox.fetch_all("SELECT payload_json FROM outbox_events ORDER BY seq", [], parse).unwrap();
        self.outbox.execute_batch("DELETE FROM outbox_events").unwrap();
        payloads
    }

    fn take_events(&self) -> Vec<String> {
        let describe = |event: Value| format!("{} {}", event["event_type"], event["aggregate_id"]).replace('"', "");
        self.take_payloads().into_iter().map(describe).collect()
    }

    fn ranges(&self) -> usize {
        self.reader.steps.scan.captures.values().map(|capture| capture.ranges.len()).sum()
    }

    fn waiting(&self, lane: Lane) -> usize {
        self.reader.steps.scan.captures.values().map(|capture| capture.ranges.waiting(lane).count()).sum()
    }

    fn is_sweeping(&self) -> bool {
        self.reader.steps.scan.watch.sweep_since().is_some()
    }

    /// Commits, and lets the reader find the pages that were written. Returns the number of stale ranges.
    fn stale_after(&mut self, sql: &str) -> usize {
        self.run(&format!("BEGIN; {sql}; COMMIT"));
        self.step();
        self.waiting(Lane::Urgent) + self.waiting(Lane::Background)
    }
}

fn table(journal_mode: &str, key: &str, rows: usize) -> String {
    format!(
        "PRAGMA page_size = 512; PRAGMA journal_mode = {journal_mode}; CREATE TABLE t (id {key}, n);
        {} INSERT INTO t SELECT i * 7919 % 100000, 0 FROM n",
        numbers(rows)
    )
}

#[test]
fn commit_makes_only_a_few_ranges_stale_although_the_keys_are_scattered() {
    let mut world = World::new(&table("wal", "TEXT PRIMARY KEY", 4_000), |_| ());
    assert!(world.ranges() >= 200);
    let stale = world.stale_after("UPDATE t SET n = 1 WHERE rowid = 1; DELETE FROM t WHERE rowid = 2000");
    assert!((2..=8).contains(&stale) && !world.is_sweeping(), "{stale}");
    world.catch_up();
    assert_eq!(world.take_events(), ["t.updated 7919", "t.deleted 38000"]);
}

#[test]
fn changed_child_makes_only_a_few_ranges_of_documents_stale() {
    const ORDERS: &str = "SELECT id, (SELECT sum(n) FROM lines WHERE parent = t.id) AS total FROM t";
    let lines =
        "CREATE TABLE lines AS SELECT id AS parent, 1 AS n FROM t NOT INDEXED; CREATE INDEX i ON lines (parent)";
    let mut world = World::new(&format!("{}; {lines}", table("wal", "TEXT PRIMARY KEY", 1_000)), |settings| {
        settings.declarations = Declarations { queries: vec![query("order", ORDERS)], ..Declarations::default() };
        settings.chunk_rows = 1_000;
    });
    assert!(world.ranges() >= 50);
    let stale = world.stale_after("UPDATE lines SET n = 2 WHERE parent = '7919'");
    assert!((1..=8).contains(&stale), "{stale}");
    world.catch_up();
    assert_eq!(world.take_events(), ["order.updated 7919"]);
}

#[test]
fn checkpoint_needs_a_sweep_only_if_the_wal_was_reset_over_unseen_commits() {
    let mut world = World::new(&table("wal", "INTEGER PRIMARY KEY", 100), |_| ());
    let update = "UPDATE t SET n = n + 1 WHERE id = 7919;";
    let checkpoint = "PRAGMA wal_checkpoint;";
    for (statements, is_sweeping) in [
        (&[update, checkpoint][..], false),
        (&[update], false),
        (&[update, checkpoint, "PRAGMA user_version = 1"], true),
    ] {
        world.run(&statements.concat());
        world.step();
        assert_eq!(world.is_sweeping(), is_sweeping, "{statements:?}");
        world.catch_up();
        assert_eq!(world.take_events(), ["t.updated 7919"]);
    }
}

#[test]
fn backup_that_is_copied_under_an_unchanged_wal_is_noticed() {
    let mut world = World::new(&format!("{}; CREATE TABLE u (id)", table("wal", "INTEGER PRIMARY KEY", 100)), |_| ());
    world.run("PRAGMA wal_checkpoint(TRUNCATE)");
    let backup = std::fs::read(&world.settings.application).unwrap();
    world.run("UPDATE t SET n = 1 WHERE id = 7919; PRAGMA wal_checkpoint(TRUNCATE); PRAGMA user_version = 1");
    world.catch_up();
    std::fs::write(&world.settings.application, backup).unwrap();
    world.now += Duration::from_secs(10);
    world.catch_up();
    assert_eq!(world.take_events(), ["t.updated 7919"; 2]);
}

#[test]
fn split_of_a_leaf_makes_only_the_neighboring_ranges_stale() {
    for (statement, event) in [
        ("INSERT INTO t VALUES ('new', zeroblob(400))", "t.created new"),
        ("UPDATE t SET n = zeroblob(400) WHERE rowid = 2000", "t.updated 38000"),
    ] {
        let mut world = World::new(&table("wal", "TEXT PRIMARY KEY", 4_000), |_| ());
        let pages =
            |world: &World| world.application.pragma_query_value(None, "page_count", |row| row.get::<_, i64>(0));
        let before = pages(&world).unwrap();
        let stale = world.stale_after(statement);
        assert!(stale <= 10 && pages(&world).unwrap() > before, "{stale}");
        world.catch_up();
        assert_eq!(world.take_events(), [event]);
    }
}

#[test]
fn appended_row_does_not_wait_for_the_ranges_below_a_changed_page_of_an_index() {
    let setup = table("wal", "INTEGER PRIMARY KEY", 1_000).replace(", n);", ", n) WITHOUT ROWID;");
    let mut world = World::new(&setup, |_| ());
    world.stale_after(&format!("{} INSERT INTO t SELECT 100000 + i, zeroblob(90) FROM n", numbers(6)));
    while world.waiting(Lane::Urgent) > 0 {
        world.step();
    }
    assert_eq!(world.take_events().len(), 6);
    assert!(world.waiting(Lane::Background) > 20);
}

#[test]
fn sweep_ends_although_a_commit_precedes_each_of_its_snapshots() {
    let busy = "CREATE TABLE busy (id INTEGER PRIMARY KEY, n); INSERT INTO busy VALUES (1, 0)";
    let mut world = World::new(&format!("{}; {busy}", table("delete", "INTEGER PRIMARY KEY", 20_000)), |_| ());
    world.run("INSERT INTO t VALUES (1 << 40, zeroblob(100000))");
    world.catch_up();
    // This changes only the last page of the file.
    world.run("UPDATE t SET n = unhex(hex(zeroblob(99999)) || 'ff') WHERE id = 1 << 40");
    let steps = (0..100).position(|_| {
        world.run("UPDATE busy SET n = n + 1");
        world.step();
        assert!(world.is_sweeping());
        world.take_events().iter().any(|event| event.starts_with("t.updated"))
    });
    assert!(steps.is_some(), "the sweep has not reached the row");
}

#[test]
fn deletion_under_a_collation_is_confirmed_in_steps_beside_other_tables() {
    let busy = "CREATE TABLE busy (id INTEGER PRIMARY KEY, n); INSERT INTO busy VALUES (1, 0)";
    let mut world = World::new(&format!("{}; {busy}", table("wal", "TEXT PRIMARY KEY COLLATE NOCASE", 2_000)), |_| ());
    world.run("DELETE FROM t WHERE id = '7919'");
    let mut events = Vec::new();
    while !events.contains(&"t.deleted 7919".to_owned()) {
        assert!(events.len() < 100);
        world.run("UPDATE busy SET n = n + 1");
        for _ in 0..3 {
            world.step();
            world.now += Duration::from_millis(50);
        }
        events.extend(world.take_events());
    }
    assert!(events.len() > 4, "{events:?}");
}

#[test]
fn table_that_serves_as_a_queue_collects_no_ranges() {
    let mut world = World::new(&table("wal", "INTEGER PRIMARY KEY AUTOINCREMENT", 100), |_| ());
    for _ in 0..10 {
        world.run(&format!("DELETE FROM t; {} INSERT INTO t (n) SELECT i FROM n", numbers(100)));
        world.catch_up();
        assert_eq!(world.take_events().len(), 200);
    }
    assert!(world.ranges() <= 12, "{}", world.ranges());
}

#[test]
fn unrelated_change_of_the_schema_keeps_the_ranges() {
    let mut world = World::new(&table("wal", "INTEGER PRIMARY KEY", 1_000), |settings| {
        settings.declarations.tables = vec!["t".into()];
        settings.declarations.queries = vec![query("row", "SELECT id, n FROM t")];
    });
    assert_eq!(world.stale_after("CREATE TABLE scratch (x)"), 0);
    while !world.reader.status().is_planned || world.step() == Next::Now {
        world.now += Duration::from_secs(3);
        world.step();
        assert_eq!(world.waiting(Lane::Background), 0);
    }
}

#[test]
fn row_that_is_deleted_during_a_stop_is_found_although_another_is_inserted() {
    let mut world = World::new(&table("wal", "TEXT PRIMARY KEY", 100), |_| ());
    world.restart();
    world.run("DELETE FROM t WHERE id = '7919'; INSERT INTO t VALUES ('new', 0)");
    world.catch_up();
    assert_eq!(world.take_events(), ["t.created new", "t.deleted 7919"]);
}

#[test]
fn ranges_are_built_at_full_speed_after_a_start_but_not_after_an_error() {
    let pauses = |world: &mut World| {
        let start = world.now;
        loop {
            let next = world.step();
            let is_built = world.reader.steps.scan.captures.values().any(|capture| capture.ranges.is_built);
            if is_built || next != Next::Now && world.reader.status().is_planned {
                return !is_built || world.now > start + Duration::from_secs(5);
            }
            let is_building = world.ranges() > 1 && !world.reader.status().lacks_baseline;
            world.reader.record_cpu_time(Duration::from_millis(if is_building { 50 } else { 0 }));
        }
    };
    let setup = |conn: &Connection| conn.execute_batch(&table("wal", "INTEGER PRIMARY KEY", 4_000)).unwrap();
    let mut world = World::with(setup, |settings| settings.chunk_rows = 200);
    assert!(!pauses(&mut world));
    world.restart();
    assert!(!pauses(&mut world));

    let reader = &mut world.reader;
    let state = reader.state.as_ref().unwrap();
    let context = Context { settings: &reader.settings, own: &reader.own, state, now: world.now, clock: 0 };
    let failed = reader.steps.scan.update_or_discard(context, |_| Err(StoreError::Refused("the disk is full".into())));
    assert!(failed.is_err() && pauses(&mut world));
    while world.reader.steps.scan.is_recovering {
        world.now += Duration::from_secs(1);
        world.step();
    }
}

#[test]
fn row_that_was_deleted_before_a_start_is_found_at_full_speed() {
    let setup = |conn: &Connection| conn.execute_batch(&table("wal", "INTEGER PRIMARY KEY", 4_000)).unwrap();
    let mut world = World::with(setup, |settings| settings.chunk_rows = 200);
    world.settle();
    world.restart();
    world.run("DELETE FROM t WHERE id = (SELECT id FROM t ORDER BY CAST(id AS TEXT) DESC LIMIT 1)");
    while !world.reader.steps.scan.captures.values().any(|capture| capture.ranges.is_built) {
        world.now += Duration::from_millis(100);
        world.step();
    }
    let start = world.now;
    while world.take_events().is_empty() {
        assert_eq!(world.step(), Next::Now);
        world.reader.record_cpu_time(Duration::from_millis(200));
    }
    assert!(world.now < start + Duration::from_secs(2), "{:?}", world.now - start);
}

#[test]
fn row_takes_over_a_shared_id_once_its_owner_in_another_range_is_deleted() {
    let mut world = World::new(&table("wal", "PRIMARY KEY", 300), |_| ());
    world.run("UPDATE t SET id = 0 WHERE rowid = 1; INSERT INTO t VALUES ('0', 1)");
    world.catch_up();
    assert_eq!(world.take_events(), ["t.created 0", "t.deleted 7919"]);
    world.run("DELETE FROM t WHERE rowid = 1");
    world.catch_up();
    assert_eq!(world.take_payloads().last().unwrap()["data"]["n"], 1);
}

#[test]
fn row_that_returns_unchanged_before_a_sweep_has_seen_its_deletion_is_sent_again() {
    let mut world = World::new(&table("delete", "INTEGER PRIMARY KEY", 100), |_| ());
    let before = std::fs::read(&world.settings.application).unwrap();
    // The id is in a fresh range and among the missing ids, as after its row has moved.
    let scan = &mut world.reader.steps.scan;
    let since = scan.timer.since(world.now);
    scan.captures.values_mut().for_each(|capture| capture.missing.add(b"7919", since));
    world.run("DELETE FROM t WHERE id = 7919");
    world.step();
    assert!(world.is_sweeping());
    std::fs::write(&world.settings.application, before).unwrap();
    world.catch_up();
    world.now += Duration::from_secs(10);
    world.catch_up();
    assert_eq!(world.take_events(), ["t.deleted 7919", "t.created 7919"]);
}

#[test]
fn verification_finds_and_reports_what_a_bug_has_missed_and_nothing_else() {
    let overlooked = |world: &mut World| {
        world.now += Duration::from_secs(59);
        world.catch_up();
        let before = world.take_events();
        world.now += Duration::from_secs(2);
        world.catch_up();
        assert_eq!(world.reader.steps.scan.timer.due_at(), None, "one pass is enough");
        let notices = world.reader.take_notices();
        (before, world.take_events(), notices.iter().any(|notice| matches!(notice, Notice::Overlooked { .. })))
    };
    let events = || vec!["t.updated 7919".to_owned()];
    let mut world = World::new(&table("delete", "INTEGER PRIMARY KEY", 100), |settings| settings.verify = true);
    world.run("UPDATE t SET n = 1 WHERE id = 7919");
    world.catch_up();
    assert_eq!(overlooked(&mut world), (events(), Vec::new(), false));
    bugs::INJECTED.set(Some(Bug::WalReset));
    world.run("UPDATE t SET n = 2 WHERE id = 7919");
    world.catch_up();
    assert_eq!(overlooked(&mut world), (Vec::new(), events(), true));
}

#[test]
fn change_during_a_verification_is_not_reported_as_missed() {
    for journal_mode in ["wal", "delete"] {
        let mut world = World::new(&table(journal_mode, "TEXT PRIMARY KEY", 2_000), |settings| settings.verify = true);
        world.run("PRAGMA user_version = 1");
        world.catch_up();
        world.now += Duration::from_secs(61);
        world.step();
        let mut deleted = 0;
        while world.waiting(Lane::Verification) > 0 {
            deleted += 1;
            // The reader is not notified of the write, so it continues the verification.
            world.application.execute("DELETE FROM t WHERE rowid = ?1", [deleted * 150]).unwrap();
            for _ in 0..6 {
                world.step();
            }
        }
        world.catch_up();
        let notices = world.reader.take_notices();
        assert!(deleted > 1 && !notices.iter().any(|notice| matches!(notice, Notice::Overlooked { .. })));
    }
}
