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
//! fallback if inotify does not work.
//!
//! Only changes that matter to the relay are reported: new or modified rows, an outbox that was emptied or restored,
//! and a pause. The relay responds to a schema change by starting a new epoch, which is a write and could make the next
//! step of a migration fail. While there is nothing to publish, that report is therefore postponed until the schema has
//! stopped changing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::database::ear::Ear;
use crate::database::pool::Store;
use crate::limits;
use outboxd_core::event::Seq;
use outboxd_core::outbox::mark::{self, Mark};
use outboxd_core::outbox::pause::{self, Pause};
use outboxd_core::outbox::rows;
use outboxd_core::schema;
use outboxd_core::sqlite::connection::{self, Access, Identity, Settings};
use outboxd_core::sqlite::error::{Result, Step, StoreError};
use outboxd_core::sqlite::statements::Statements;

const FIRST_LOOK: Duration = Duration::from_micros(50);
const SLOWEST_LOOK: Duration = Duration::from_millis(2);
const QUIET: Duration = Duration::from_millis(30);
/// How long to wait for a busy relay to read after it was notified. Until it does, further notifications are redundant.
const UNREAD: Duration = Duration::from_millis(100);
/// How long to wait for one of our own transactions before polling anyway, because another process may have committed
/// before it.
const OWN_WRITE: Duration = Duration::from_millis(50);
/// A migration is considered finished this long after its last schema change.
const SETTLED: Duration = Duration::from_secs(30);

/// A notification from the commit watcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// Rows were inserted since the last report or, if `touched`, modified behind the read position.
    Work { touched: bool },
    /// The database was restored or migrated. The marker identifies the current end of its outbox.
    Schema(Mark),
    /// Publishing was paused or resumed.
    Pause,
    /// The thread is alive and about to poll. Sent at least every [`limits::SAFETY_POLL`].
    Looking,
}

/// A handle to the watcher thread. Dropping it stops and joins the thread.
#[derive(Debug)]
pub struct Watcher {
    stop: Arc<AtomicBool>,
    ear: Arc<Ear>,
    thread: Option<JoinHandle<()>>,
}

/// The values whose changes are reported to the relay.
#[derive(Clone, Copy, Debug, Default)]
struct Marks {
    end: Mark,
    /// The sequence number and the schema version of `end`.
    seq: Seq,
    schema: i64,
    touched: i64,
    pause: Option<Pause>,
}

/// Starts the watcher thread.
///
/// `is_embedded` means that other connections in this process may write. `report` is called on the thread and must not
/// block.
pub fn start(store: &Store, is_embedded: bool, report: impl Fn(Seen) + Send + 'static) -> Result<Watcher> {
    let mut watch = Watch::new(store.clone(), is_embedded)?;
    let (stop, ear) = (watch.stop.clone(), watch.ear.clone());
    let thread = std::thread::Builder::new()
        .name("outboxd-watch".into())
        .spawn(move || watch.run(&report))
        .map_err(|e| StoreError::Crashed(format!("cannot start the commit watcher thread: {e}")))?;
    Ok(Watcher { stop, ear, thread: Some(thread) })
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.ear.call();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct Watch {
    store: Store,
    conn: Connection,
    is_guest: bool,
    stop: Arc<AtomicBool>,
    ear: Arc<Ear>,
    identity: Option<Identity>,
    data_version: i64,
    last: Marks,
    /// When the postponed schema change is to be reported.
    postponed_until: Option<Instant>,
    /// The number of our own transactions seen so far, and whether they have all finished.
    own: (u64, bool),
    /// The shortest recent time from another process's first write to the end of its commit.
    commit: Duration,
}

impl Watch {
    fn new(store: Store, is_guest: bool) -> Result<Self> {
        let conn = connection::open(store.path(), Access::Read, &Settings::default())?.conn;
        let ear = Arc::new(Ear::new(store.path())?);
        if !is_guest {
            store.stay_unheard(ear.clone());
        }
        if !ear.works() {
            tracing::warn!(
                path = %store.path().display(),
                poll_ms = limits::SAFETY_POLL.as_millis() as u64,
                "cannot watch the database directory with inotify; falling back to polling"
            );
        }
        let (identity, data_version) = (Identity::of(store.path()), data_version(&conn)?);
        // The first poll reports all existing work. The pause is read now so that its end is reported too.
        let last = Marks {
            pause: pause::read(&conn)?,
            seq: mark::highest(&conn)?,
            schema: schema::changes(&conn)?,
            ..Marks::default()
        };
        let (stop, commit) = (Arc::default(), Duration::ZERO);
        Ok(Self {
            store,
            conn,
            is_guest,
            stop,
            ear,
            identity,
            data_version,
            last,
            postponed_until: None,
            own: (0, true),
            commit,
        })
    }

    fn run(&mut self, report: &impl Fn(Seen)) {
        while !self.stop.load(Ordering::Relaxed) {
            let is_woken = self.ear.wait(limits::SAFETY_POLL);
            let identity = Identity::of(self.store.path());
            if std::mem::replace(&mut self.identity, identity) != identity {
                self.store.note(&StoreError::Replaced { path: self.store.path().to_owned() });
            }
            if is_woken {
                self.follow(report);
            } else {
                self.look(report);
            }
        }
    }

    /// Polls after a write to the WAL until the writer has committed.
    fn follow(&mut self, report: &impl Fn(Seen)) {
        let (started, mut changed_at) = (Instant::now(), Instant::now());
        let mut first_delay = Some((self.commit * 3 / 4).min(SLOWEST_LOOK));
        let mut interval = FIRST_LOOK.max(self.commit / 6).min(SLOWEST_LOOK);
        loop {
            let own @ (_, own_writes_finished) = self.store.writes().wait(OWN_WRITE);
            let is_ours = std::mem::replace(&mut self.own, own) != own;
            // Every write reported so far is either visible or its writer still holds the lock.
            self.ear.empty();
            let lock_is_free = !self.is_guest && !self.store.holders().is_writing();
            let schema = self.last.schema;
            // Poll at the longest interval even if the lock is taken. A process may hold it for a long time without
            // writing, after another has committed.
            let has_changed = (lock_is_free || self.is_guest || interval == SLOWEST_LOOK) && self.look(report);
            // None of our transactions is in progress, and none has started in the meantime.
            let no_own_write = own_writes_finished && self.store.writes().wait(Duration::ZERO) == own;
            if has_changed {
                changed_at = Instant::now();
                if !is_ours && self.last.schema != schema {
                    self.store.yielder().schema_changed();
                }
                if !is_ours && no_own_write {
                    self.store.writes().note_others();
                    self.commit = started.elapsed().min(self.commit * 5 / 4 + FIRST_LOOK);
                }
            }
            let is_quiet = self.is_guest && changed_at.elapsed() > QUIET;
            let is_done = no_own_write && (lock_is_free || is_quiet || started.elapsed() > limits::SAFETY_POLL);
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
            interval = (interval * 3 / 2).min(SLOWEST_LOOK);
        }
    }

    /// Reports any changes, and returns whether another connection has committed since the last poll.
    fn look(&mut self, report: &impl Fn(Seen)) -> bool {
        self.store.writes().wait_for_read(UNREAD);
        report(Seen::Looking);
        // All values are read from one snapshot.
        let Ok(snapshot) = self.conn.unchecked_transaction() else { return false };
        let Ok(version) = data_version(&snapshot) else { return false };
        let has_changed = std::mem::replace(&mut self.data_version, version) != version;
        let is_due = self.postponed_until.take_if(|due| *due <= Instant::now()).is_some();
        if !has_changed && !is_due {
            return false;
        }
        let markers = read_marks(&snapshot).map(|now| {
            let due =
                if now.schema == self.last.schema { self.postponed_until } else { Some(Instant::now() + SETTLED) };
            let is_idle = || now.seq == self.last.seq && mark::has_pending(&snapshot).is_ok_and(|pending| !pending);
            self.postponed_until = due.filter(|_| is_idle());
            if self.postponed_until.is_some() { Marks { end: self.last.end, ..now } } else { now }
        });
        drop(snapshot);
        match markers {
            Ok(now) => {
                let before = std::mem::replace(&mut self.last, now);
                let touched = now.touched > before.touched;
                if before.end.is_outdated_by(now.end) {
                    report(Seen::Schema(now.end));
                }
                if now.end != before.end || touched {
                    self.store.writes().told();
                    report(Seen::Work { touched });
                }
                if now.pause != before.pause {
                    report(Seen::Pause);
                }
            }
            // The relay diagnoses the error when it reads.
            Err(_) => report(Seen::Work { touched: true }),
        }
        self.store.log_growth().check();
        has_changed
    }
}

/// Returns `PRAGMA data_version`, which changes with every commit by another connection.
pub(super) fn data_version(conn: &Connection) -> Result<i64> {
    conn.one("PRAGMA data_version", [], |row| row.get(0)).step("check for commits")
}

fn read_marks(conn: &Connection) -> Result<Marks> {
    let (seq, schema) = (mark::highest(conn)?, schema::changes(conn)?);
    Ok(Marks { end: Mark::of(conn)?, seq, schema, touched: rows::last_touched(conn)?, pause: pause::read(conn)? })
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
        schema::init(&path, "test", false).unwrap();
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
        for is_embedded in [false, true] {
            let mut watch = Watch::new(store.clone(), is_embedded).unwrap();
            let own = store.writes().begin(true);
            let is_reported = std::thread::scope(|scope| {
                let waiter = scope.spawn(|| {
                    let is_reported = Cell::new(false);
                    watch.follow(&|event| is_reported.set(is_reported.get() || matches!(event, Seen::Work { .. })));
                    is_reported.get()
                });
                std::thread::sleep(OWN_WRITE * 3);
                commit(&store, |tx| assert_eq!(tx.execute(EVENT, [is_embedded]).unwrap(), 1));
                drop(own);
                waiter.join().unwrap()
            });
            assert!(is_reported, "{is_embedded}");
        }
    }

    #[tokio::test]
    async fn only_a_restore_is_reported_as_a_schema_change() {
        let (dir, store) = open_store().await;
        let mut watch = Watch::new(store.clone(), false).unwrap();
        let mut is_reported = || {
            let is_reported = Cell::new(false);
            assert!(watch.look(&|event| is_reported.set(is_reported.get() || matches!(event, Seen::Schema(_)))));
            is_reported.get()
        };
        commit(&store, |tx| assert_eq!(tx.execute(EVENT, [1]).unwrap(), 1));
        commit(&store, |tx| assert!(pause::begin(tx, "ann", 0, None).is_ok()));
        // The first poll reports everything.
        is_reported();
        commit(&store, |tx| assert!(pause::resume(tx, "ann").unwrap()));
        assert!(!is_reported());
        let (mut conn, copy) = (Connection::open(store.path()).unwrap(), dir.path().join("copy.db"));
        conn.backup("main", &copy, None).unwrap();
        conn.restore("main", &copy, Some(|_| ())).unwrap();
        assert!(is_reported());
    }

    #[tokio::test]
    async fn migration_is_reported_when_finished_or_at_the_next_event() {
        let (_dir, store) = open_store().await;
        let mut watch = Watch::new(store.clone(), false).unwrap();
        let poll = |watch: &mut Watch| {
            let events = std::cell::RefCell::new(Vec::new());
            watch.look(&|event| events.borrow_mut().push(event));
            store.writes().read_begins();
            events.into_inner()
        };
        let is_reported = |events: Vec<Seen>| matches!(events[..], [Seen::Looking, Seen::Schema(_), Seen::Work { .. }]);
        for table in ["a", "b"] {
            commit(&store, |tx| tx.execute_batch(&format!("CREATE TABLE {table} (x)")).unwrap());
            assert_eq!(poll(&mut watch), [Seen::Looking]);
        }
        watch.postponed_until = Some(Instant::now());
        assert!(is_reported(poll(&mut watch)));

        commit(&store, |tx| tx.execute_batch("CREATE TABLE c (x)").unwrap());
        assert_eq!(poll(&mut watch), [Seen::Looking]);
        commit(&store, |tx| assert_eq!(tx.execute(EVENT, [1]).unwrap(), 1));
        assert!(is_reported(poll(&mut watch)));
    }

    #[tokio::test]
    async fn end_of_a_preexisting_pause_is_reported() {
        let (_dir, store) = open_store().await;
        commit(&store, |tx| assert!(pause::begin(tx, "ann", 0, None).is_ok()));
        let mut watch = Watch::new(store.clone(), false).unwrap();
        commit(&store, |tx| assert!(pause::resume(tx, "ann").unwrap()));
        let is_reported = Cell::new(false);
        watch.look(&|event| is_reported.set(is_reported.get() || event == Seen::Pause));
        assert!(is_reported.get());
    }
}
