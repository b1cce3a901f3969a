//! Detects commits by any process within a fraction of a millisecond, at almost no cost when idle.
//!
//! [`spawn`] starts a thread with its own read-only connection, which sleeps until [`WalWatcher`] reports a write to
//! the WAL. That notification arrives before the commit is visible, and no second one follows, because the WAL index is
//! memory-mapped. The writing process holds the write lock until its commit is visible, though, so the thread polls
//! that lock: first after most of the typical commit time, then at growing intervals of up to 2 ms. Once the lock is
//! free, a single read sees everything and the thread goes back to sleep.
//!
//! When the daemon is embedded in another program, that program's locks are invisible to it. The thread then polls
//! until nothing has changed for 30 ms. It waits for the daemon's own transactions to finish, and a slow poll is the
//! fallback if inotify misses a write.
//!
//! Without inotify, [`WalWatcher`] reports commits every [`limits::COMMIT_POLL`], and the rest works the same way.
//!
//! While the store has closed its connections, the thread compares the file's times instead, and reopens a changed file.
//!
//! Only changes that matter to the relay are reported: new or modified rows, an outbox that was emptied or restored,
//! a pause, and an operator's change to a webhook. The relay responds to a schema change by starting a new epoch, which is a write and could make the next
//! step of a migration fail. While there is nothing to publish, that report is therefore postponed until the schema has
//! stopped changing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::database::pool::Store;
pub(crate) use crate::database::wal_watcher::CommitSignal;
use crate::database::wal_watcher::WalWatcher;
use crate::limits;
use outboxd_event::Seq;
use outboxd_store::outbox::generation::{self, OutboxGeneration};
use outboxd_store::outbox::pause::{self, Pause};
use outboxd_store::outbox::rows;
use outboxd_store::schema::{self, webhooks};
use outboxd_store::sqlite::connection::FileIdentity;
use outboxd_store::sqlite::error::{Result, Step, StoreError, chain};
use outboxd_store::sqlite::statements::CachedStatements;

const MIN_POLL_INTERVAL: Duration = Duration::from_micros(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(2);
const QUIET_PERIOD: Duration = Duration::from_millis(30);
/// How long to wait for a busy relay to read after it was notified. Until it does, further notifications are redundant.
const UNREAD_TIMEOUT: Duration = Duration::from_millis(100);
/// How long to wait for one of our own transactions before polling anyway, because another process may have committed
/// before it.
const OWN_WRITE_TIMEOUT: Duration = Duration::from_millis(50);
/// A migration is considered finished this long after its last schema change.
const MIGRATION_QUIET_PERIOD: Duration = Duration::from_secs(30);

/// How long one attempt to reopen the file waits for another program's lock. The heartbeat pauses meanwhile.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(1);

/// A notification from the commit watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchEvent {
    /// Rows were inserted since the last report or, if `touched`, modified behind the read position.
    Work { touched: bool },
    /// The database was restored or migrated. The marker identifies the current end of its outbox.
    SchemaChanged(OutboxGeneration),
    /// Publishing was paused or resumed.
    PauseChanged,
    /// An operator has changed the deliveries or the pause of a webhook.
    WebhooksChanged,
    /// The thread is alive and about to poll. Sent at least every [`limits::SAFETY_POLL`].
    Heartbeat,
}

/// How the watcher learns of commits.
#[derive(Clone, Debug)]
pub(crate) enum CommitSource {
    /// It watches the WAL for the writes of other processes.
    OtherProcesses,
    /// The same, but other connections in this process may write too.
    Embedded,
    /// It is told about the writes of other processes.
    Signal(CommitSignal),
}

/// A handle to the watcher thread. Dropping it stops and joins the thread.
#[derive(Debug)]
pub(crate) struct CommitWatcher {
    stop: Arc<AtomicBool>,
    wal_watcher: Arc<WalWatcher>,
    thread: Option<JoinHandle<()>>,
}

/// The values whose changes are reported to the relay.
#[derive(Clone, Copy, Debug, Default)]
struct OutboxMarkers {
    end: OutboxGeneration,
    /// The sequence number and the schema version of `end`.
    seq: Seq,
    schema: i64,
    last_modified: i64,
    pause: Option<Pause>,
    /// The revisions of the webhooks, or `None` if their tables do not exist.
    webhooks: Option<i64>,
}

/// Starts the watcher thread.
///
/// `must_poll` rules out notifications. `report` is called on the thread and must not block.
pub(crate) fn spawn(
    store: &Store,
    source: CommitSource,
    must_poll: bool,
    report: impl Fn(WatchEvent) + Send + 'static,
) -> Result<CommitWatcher> {
    let mut watch = WatcherThread::new(store.clone(), source, must_poll)?;
    let stop = watch.stop.clone();
    let wal_watcher = watch.wal_watcher.clone();
    let thread = std::thread::Builder::new()
        .name("outboxd-watch".into())
        .spawn(move || watch.run(&report))
        .map_err(|e| StoreError::Crashed(format!("cannot start the commit watcher thread: {e}")))?;
    Ok(CommitWatcher { stop, wal_watcher, thread: Some(thread) })
}

impl Drop for CommitWatcher {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.wal_watcher.wake();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct WatcherThread {
    store: Store,
    is_embedded: bool,
    stop: Arc<AtomicBool>,
    wal_watcher: Arc<WalWatcher>,
    identity: Option<FileIdentity>,
    last: OutboxMarkers,
    /// When the postponed schema change is to be reported.
    postponed_until: Option<Instant>,
    /// The number of our own transactions seen so far, and whether they have all finished.
    own_writes: (u64, bool),
    /// The shortest recent time from another process's first write to the end of its commit.
    commit_time: Duration,
    /// The interval of the fallback poll. A commit that takes longer than this is left to that poll.
    safety_poll: Duration,
}

impl WatcherThread {
    fn new(store: Store, source: CommitSource, must_poll: bool) -> Result<Self> {
        let mut watched = store.watch_connection().get(store.path())?;
        watched.data_version = None;
        let conn = &watched.conn;
        let is_embedded = matches!(source, CommitSource::Embedded);
        if is_embedded {
            store.writes().mark_embedded();
        }
        let wal_watcher = Arc::new(match source {
            CommitSource::Signal(signal) if !must_poll => WalWatcher::Signaled(signal),
            _ => WalWatcher::new(store.path(), store.holders().clone(), must_poll),
        });
        if !is_embedded {
            store.set_wal_watcher(wal_watcher.clone());
        }
        let identity = FileIdentity::from_path(store.path());
        // The first poll reports all existing work. The pause is read now so that its end is reported too.
        let last = OutboxMarkers {
            pause: pause::read(conn)?,
            seq: generation::highest_seq(conn)?,
            schema: schema::cookie(conn)?,
            webhooks: webhooks::exist(conn)?.then_some(0),
            ..OutboxMarkers::default()
        };
        drop(watched);
        let stop = Arc::default();
        let commit_time = Duration::ZERO;
        Ok(Self {
            store,
            is_embedded,
            stop,
            wal_watcher,
            identity,
            last,
            postponed_until: None,
            own_writes: (0, true),
            commit_time,
            safety_poll: limits::SAFETY_POLL,
        })
    }

    fn run(&mut self, report: &impl Fn(WatchEvent)) {
        // The relay may have read before this connection was opened, and a commit may have come in between.
        self.poll(report);
        while !self.stop.load(Ordering::Relaxed) {
            let is_woken = self.wal_watcher.wait(self.safety_poll);
            let identity = FileIdentity::from_path(self.store.path());
            if std::mem::replace(&mut self.identity, identity) != identity {
                self.store.record_if_fatal(&StoreError::Replaced { path: self.store.path().to_owned() });
            }
            if self.store.is_closed() {
                self.wait_while_closed(report);
                self.wait_for_commit(report);
            } else if is_woken {
                self.wait_for_commit(report);
            } else {
                self.poll(report);
            }
        }
    }

    /// Returns when the store has its connections again, or the watcher is stopped.
    fn wait_while_closed(&mut self, report: &impl Fn(WatchEvent)) {
        let mut is_woken = true;
        let mut is_logged = false;
        while self.store.is_closed() && !self.stop.load(Ordering::Relaxed) {
            report(WatchEvent::Heartbeat);
            self.wal_watcher.follow_wal();
            match self.reopen_if_needed(is_woken) {
                Ok(true) => {}
                Ok(false) => is_woken = self.wal_watcher.wait_while_closed(self.safety_poll),
                Err(error) => {
                    // The daemon reports a fatal error.
                    if !error.is_fatal() && !std::mem::replace(&mut is_logged, true) {
                        tracing::warn!(error = %chain(&error), "cannot open the database again; waiting, no events are lost");
                    }
                    std::thread::sleep(MAX_POLL_INTERVAL);
                    self.wal_watcher.wait(limits::PROBE_INTERVAL);
                }
            }
        }
    }

    /// Returns whether the store was reopened.
    fn reopen_if_needed(&self, is_woken: bool) -> Result<bool> {
        // An application that stays connected gets its first event out sooner. A brief read wakes the watcher too.
        let has_application = !is_woken && self.store.is_open_elsewhere();
        let is_due = self.postponed_until.is_some_and(|due| due <= Instant::now());
        let is_needed = self.store.has_changed_while_closed()? || has_application || is_due;
        if is_needed {
            self.store.reopen(REOPEN_TIMEOUT)?;
        }
        Ok(is_needed)
    }

    /// Polls after a write to the WAL until the writer has committed.
    fn wait_for_commit(&mut self, report: &impl Fn(WatchEvent)) {
        let started = Instant::now();
        let mut changed_at = Instant::now();
        let mut first_delay = Some((self.commit_time * 3 / 4).min(MAX_POLL_INTERVAL));
        let mut interval = MIN_POLL_INTERVAL.max(self.commit_time / 6).min(MAX_POLL_INTERVAL);
        loop {
            let own @ (_, own_writes_finished) = self.store.writes().wait_for_watched_writes(OWN_WRITE_TIMEOUT);
            let is_ours = std::mem::replace(&mut self.own_writes, own) != own;
            // Every write reported so far is either visible or its writer still holds the lock.
            self.wal_watcher.drain_events();
            let lock_is_free = !self.is_embedded && !self.store.holders().is_writing();
            let schema = self.last.schema;
            // The relay may answer the poll with a commit of its own.
            let was_external = self.is_last_commit_external();
            // Poll at the longest interval even if the lock is taken. A process may hold it for a long time without
            // writing, after another has committed.
            let has_changed = (lock_is_free || self.is_embedded || interval == MAX_POLL_INTERVAL) && self.poll(report);
            // None of our transactions is in progress, and none has started in the meantime.
            let no_own_write =
                own_writes_finished && self.store.writes().wait_for_watched_writes(Duration::ZERO) == own;
            if has_changed {
                changed_at = Instant::now();
                // One polling interval often contains commits of both sides, and a migration must not lose its grace.
                if (!is_ours || self.wal_watcher.is_polling()) && self.last.schema != schema {
                    self.store.yielder().schema_changed();
                }
                // The relay's own transactions are muted, but a late notification can still lead here after one.
                if !is_ours && no_own_write && (was_external || self.is_last_commit_external()) {
                    self.store.writes().record_external_commit();
                    self.commit_time = started.elapsed().min(self.commit_time * 5 / 4 + MIN_POLL_INTERVAL);
                }
            }
            let is_quiet = self.is_embedded && changed_at.elapsed() > QUIET_PERIOD;
            let is_done = no_own_write && (lock_is_free || is_quiet || started.elapsed() > self.safety_poll);
            if is_done || self.stop.load(Ordering::Relaxed) {
                return;
            }
            if !no_own_write {
                // Our own process's locks are invisible to us, and the end of the fsync raises no inotify event.
                continue;
            }
            if let Some(delay) = first_delay.take().filter(|delay| *delay > interval) {
                std::thread::sleep(delay);
                continue;
            }
            std::thread::sleep(interval);
            interval = (interval * 3 / 2).min(MAX_POLL_INTERVAL);
        }
    }

    fn is_last_commit_external(&self) -> bool {
        self.store.writes().is_external_commit(self.store.holders().header().commits)
    }

    /// Reports any changes, and returns whether another connection has committed since the last poll.
    fn poll(&mut self, report: &impl Fn(WatchEvent)) -> bool {
        self.store.writes().wait_for_read(UNREAD_TIMEOUT);
        report(WatchEvent::Heartbeat);
        let Some(_in_use) = self.store.use_if_open() else { return false };
        let Ok(mut watched) = self.store.watch_connection().get(self.store.path()) else { return false };
        let watched = &mut *watched;
        let commits = self.store.holders().header().commits;
        // All values are read from one snapshot.
        let Ok(snapshot) = watched.conn.unchecked_transaction() else { return false };
        let Ok(version) = data_version(&snapshot) else { return false };
        watched.commits = Some(commits);
        let has_changed = watched.data_version.replace(version) != Some(version);
        let is_due = self.postponed_until.take_if(|due| *due <= Instant::now()).is_some();
        if !has_changed && !is_due {
            return false;
        }
        let markers = read_markers(&snapshot, &self.last).map(|now| {
            let due = if now.schema == self.last.schema {
                self.postponed_until
            } else {
                Some(Instant::now() + MIGRATION_QUIET_PERIOD)
            };
            let is_idle =
                || now.seq == self.last.seq && generation::has_pending(&snapshot).is_ok_and(|pending| !pending);
            self.postponed_until = if due.is_some() && is_idle() { due } else { None };
            if self.postponed_until.is_some() { OutboxMarkers { end: self.last.end, ..now } } else { now }
        });
        drop(snapshot);
        match markers {
            Ok(now) => {
                let before = std::mem::replace(&mut self.last, now);
                let touched = now.last_modified > before.last_modified;
                if before.end.is_outdated_by(now.end) {
                    report(WatchEvent::SchemaChanged(now.end));
                }
                if now.end != before.end || touched {
                    self.store.writes().mark_unread();
                    report(WatchEvent::Work { touched });
                }
                if now.pause != before.pause {
                    report(WatchEvent::PauseChanged);
                }
                if now.webhooks != before.webhooks {
                    report(WatchEvent::WebhooksChanged);
                }
            }
            // The relay diagnoses the error when it reads.
            Err(_) => report(WatchEvent::Work { touched: true }),
        }
        self.store.wal_growth().check();
        has_changed
    }
}

/// Returns `PRAGMA data_version`, which changes with every commit by another connection.
pub(super) fn data_version(conn: &Connection) -> Result<i64> {
    conn.fetch_one("PRAGMA data_version", [], |row| row.get(0)).step("check for commits")
}

fn read_markers(conn: &Connection, last: &OutboxMarkers) -> Result<OutboxMarkers> {
    let seq = generation::highest_seq(conn)?;
    let schema = schema::cookie(conn)?;
    let has_webhooks = if schema == last.schema { last.webhooks.is_some() } else { webhooks::exist(conn)? };
    Ok(OutboxMarkers {
        end: OutboxGeneration::read(conn)?,
        seq,
        schema,
        last_modified: rows::last_modification_id(conn)?,
        pause: pause::read(conn)?,
        webhooks: has_webhooks.then(|| webhooks::revisions(conn)).transpose()?,
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use rusqlite::Transaction;

    use super::*;
    use crate::database::pool::StoreOptions;

    const EVENT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
        event_type, schema_version, payload_json) VALUES ('e' || ?1, 'asset', 'a' || ?1, 1, 'asset.made', 1, '{}')";

    async fn open_store() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_setup::init(&path, "test", false).unwrap();
        let store = Store::open(&StoreOptions::new(path)).await.unwrap();
        (dir, store)
    }

    /// Commits on a connection other than the watcher's.
    fn commit(store: &Store, job: impl FnOnce(&Transaction<'_>)) {
        let mut conn = Connection::open(store.path()).unwrap();
        let tx = conn.transaction().unwrap();
        job(&tx);
        tx.commit().unwrap();
    }

    #[tokio::test]
    async fn own_commit_is_reported_after_a_slow_fsync() {
        let (_dir, store) = open_store().await;
        for (is_embedded, source) in [(false, CommitSource::OtherProcesses), (true, CommitSource::Embedded)] {
            let mut watch = WatcherThread::new(store.clone(), source, false).unwrap();
            let own = store.writes().begin(true);
            let is_reported = std::thread::scope(|scope| {
                let waiter = scope.spawn(|| {
                    let is_reported = Cell::new(false);
                    watch.wait_for_commit(&|event| {
                        is_reported.set(is_reported.get() || matches!(event, WatchEvent::Work { .. }))
                    });
                    is_reported.get()
                });
                std::thread::sleep(OWN_WRITE_TIMEOUT * 3);
                commit(&store, |tx| assert_eq!(tx.execute(EVENT, [is_embedded]).unwrap(), 1));
                drop(own);
                waiter.join().unwrap()
            });
            assert!(is_reported, "{is_embedded}");
        }
    }

    #[tokio::test]
    async fn commits_of_another_process_are_reported_without_the_fallback_poll() {
        const PROGRAM: &str = "import sqlite3, sys
with sqlite3.connect(sys.argv[1]) as db: db.execute(sys.argv[2].replace('?1', '?'), sys.argv[3:] * 2)";
        let (_dir, store) = open_store().await;
        let mut watch = WatcherThread::new(store.clone(), CommitSource::OtherProcesses, false).unwrap();
        watch.safety_poll = Duration::from_secs(3_600);
        let (sender, work) = std::sync::mpsc::channel();
        let stop = watch.stop.clone();
        let wal_watcher = watch.wal_watcher.clone();
        let report = move |event| {
            if matches!(event, WatchEvent::Work { .. }) {
                let _ = sender.send(());
            }
        };
        let _watcher =
            CommitWatcher { stop, wal_watcher, thread: Some(std::thread::spawn(move || watch.run(&report))) };
        let await_work = || work.recv_timeout(Duration::from_secs(30)).expect("a report");
        // The first poll always reports work.
        await_work();
        for n in 0..5 {
            let mut application = std::process::Command::new("python3");
            application.args(["-c", PROGRAM]).arg(store.path()).arg(EVENT).arg(n.to_string());
            assert!(application.status().unwrap().success());
            await_work();
        }
    }

    #[tokio::test]
    async fn muted_commit_of_the_relay_is_not_taken_for_another_writer() {
        let (_dir, store) = open_store().await;
        let mut watch = WatcherThread::new(store.clone(), CommitSource::OtherProcesses, false).unwrap();
        let muted = store.writes().begin(false);
        commit(&store, |tx| assert_eq!(tx.execute(EVENT, [1]).unwrap(), 1));
        muted.finish(store.holders().header().commits);
        watch.wait_for_commit(&|_| ());
        assert_eq!(store.writes().last_external_commit(), None);
        commit(&store, |tx| assert_eq!(tx.execute(EVENT, [2]).unwrap(), 1));
        watch.wait_for_commit(&|_| ());
        assert!(store.writes().last_external_commit().is_some());
    }

    #[tokio::test]
    async fn commit_before_the_start_is_reported() {
        let (_dir, store) = open_store().await;
        commit(&store, |tx| assert_eq!(tx.execute(EVENT, [1]).unwrap(), 1));
        let (sender, events) = std::sync::mpsc::channel();
        let report = move |event| {
            let _ = sender.send(event);
        };
        let _watcher = spawn(&store, CommitSource::Signal(CommitSignal::default()), false, report).unwrap();
        assert!(events.iter().take(4).any(|event| matches!(event, WatchEvent::Work { .. })));
    }

    #[tokio::test]
    async fn only_a_restore_is_reported_as_a_schema_change() {
        let (dir, store) = open_store().await;
        let mut watch = WatcherThread::new(store.clone(), CommitSource::OtherProcesses, false).unwrap();
        let mut is_reported = || {
            let is_reported = Cell::new(false);
            assert!(
                watch
                    .poll(&|event| is_reported.set(is_reported.get() || matches!(event, WatchEvent::SchemaChanged(_))))
            );
            is_reported.get()
        };
        commit(&store, |tx| assert_eq!(tx.execute(EVENT, [1]).unwrap(), 1));
        commit(&store, |tx| assert!(pause::begin(tx, "ann", 0, None).is_ok()));
        // The first poll reports everything.
        is_reported();
        commit(&store, |tx| assert!(pause::resume(tx, "ann").unwrap()));
        assert!(!is_reported());
        let mut conn = Connection::open(store.path()).unwrap();
        let copy = dir.path().join("copy.db");
        conn.backup("main", &copy, None).unwrap();
        conn.restore("main", &copy, Some(|_| ())).unwrap();
        assert!(is_reported());
    }

    #[tokio::test]
    async fn migration_is_reported_when_finished_or_at_the_next_event() {
        let (_dir, store) = open_store().await;
        let mut watch = WatcherThread::new(store.clone(), CommitSource::OtherProcesses, false).unwrap();
        let poll = |watch: &mut WatcherThread| {
            let events = std::cell::RefCell::new(Vec::new());
            watch.poll(&|event| events.borrow_mut().push(event));
            store.writes().begin_read();
            events.into_inner()
        };
        let is_reported = |events: Vec<WatchEvent>| {
            matches!(events[..], [WatchEvent::Heartbeat, WatchEvent::SchemaChanged(_), WatchEvent::Work { .. }])
        };
        poll(&mut watch);
        for table in ["a", "b"] {
            commit(&store, |tx| tx.execute_batch(&format!("CREATE TABLE {table} (x)")).unwrap());
            assert_eq!(poll(&mut watch), [WatchEvent::Heartbeat]);
        }
        watch.postponed_until = Some(Instant::now());
        assert!(is_reported(poll(&mut watch)));

        commit(&store, |tx| tx.execute_batch("CREATE TABLE c (x)").unwrap());
        assert_eq!(poll(&mut watch), [WatchEvent::Heartbeat]);
        commit(&store, |tx| assert_eq!(tx.execute(EVENT, [1]).unwrap(), 1));
        assert!(is_reported(poll(&mut watch)));
    }

    #[tokio::test]
    async fn end_of_a_preexisting_pause_is_reported() {
        let (_dir, store) = open_store().await;
        commit(&store, |tx| assert!(pause::begin(tx, "ann", 0, None).is_ok()));
        let mut watch = WatcherThread::new(store.clone(), CommitSource::OtherProcesses, false).unwrap();
        commit(&store, |tx| assert!(pause::resume(tx, "ann").unwrap()));
        let is_reported = Cell::new(false);
        watch.poll(&|event| is_reported.set(is_reported.get() || event == WatchEvent::PauseChanged));
        assert!(is_reported.get());
    }
}
