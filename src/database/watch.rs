//! Notices commits of any process within a fraction of a millisecond, at next to no cost when idle.
//!
//! A thread of its own with a read-only connection of its own. It sleeps until inotify tells of a write to the log ([`Ear`]).
//! That comes before the commit is visible, and nothing comes after: the index is mapped memory. But whoever writes has the
//! write lock until the commit is visible. So the thread asks whether another process has that lock: first when most of the time
//! is over that a commit takes here, then after ever longer pauses, up to 2 ms. Once nobody has, one look tells everything, and
//! the thread sleeps again.
//!
//! Inside of another program nobody sees the locks of that program. There the thread looks until nothing has moved for 30 ms.
//! Transactions of the daemon itself are waited out. A slow poll is the safety net where inotify does not work. What the watch
//! reports is what the relay can use: new rows, or touched ones, an outbox that was emptied or restored, and a pause.
//!
//! The relay answers a schema change with a takeover, which is a write and could fail the next step of the migration. So while
//! there is nothing to publish, the report is postponed until the schema has settled.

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
/// Longest wait for a relay that was told of new rows and has enough in hand: it will read them without hearing of more.
const UNREAD: Duration = Duration::from_millis(100);
/// Longest wait for a transaction of our own without a look: others may have committed before it.
const OWN_WRITE: Duration = Duration::from_millis(50);
/// A migration is taken to be over this long after its last schema change.
const SETTLED: Duration = Duration::from_secs(30);

/// What the watcher has seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// Rows were inserted (or, `touched`, changed behind the read position) since the last report.
    Work { touched: bool },
    /// The database was restored or migrated, and its outbox ends here.
    Schema(Mark),
    /// Publishing was paused, or goes on.
    Pause,
    /// A look begins: the thread is alive. At least every [`limits::SAFETY_POLL`].
    Looking,
}

/// A running watcher; ends its thread when dropped.
#[derive(Debug)]
pub struct Watcher {
    stop: Arc<AtomicBool>,
    ear: Arc<Ear>,
    thread: Option<JoinHandle<()>>,
}

/// What the relay has to hear of where it is another than before.
#[derive(Clone, Copy, Debug, Default)]
struct Marks {
    end: Mark,
    /// The sequence number and the schema version of `end`.
    seq: Seq,
    schema: i64,
    touched: i64,
    pause: Option<Pause>,
}

/// Starts the thread. `is_guest`: other connections of this very process may write. `report` is called from the thread and must
/// not block.
pub fn start(store: &Store, is_guest: bool, report: impl Fn(Seen) + Send + 'static) -> Result<Watcher> {
    let mut watch = Watch::new(store.clone(), is_guest)?;
    let (stop, ear) = (watch.stop.clone(), watch.ear.clone());
    let thread = std::thread::Builder::new()
        .name("outboxd-watch".into())
        .spawn(move || watch.run(&report))
        .map_err(|e| StoreError::Crashed(format!("cannot start the waking thread: {e}")))?;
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
    /// When the schema change that has not been reported yet is due.
    postponed_until: Option<Instant>,
    /// Transactions of our own that are known, and whether they are over.
    own: (u64, bool),
    /// The shortest time lately from the first write of others to the end of their commit.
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
                "cannot watch the directory of the database by inotify; commits are noticed by polling"
            );
        }
        let (identity, data_version) = (Identity::of(store.path()), data_version(&conn)?);
        // the first look tells of all work; of a pause it has to tell the end too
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

    /// Something was written to the log: looks until whoever did it has committed.
    fn follow(&mut self, report: &impl Fn(Seen)) {
        let (begun, mut moved) = (Instant::now(), Instant::now());
        let mut first = Some((self.commit * 3 / 4).min(SLOWEST_LOOK));
        let mut pause = FIRST_LOOK.max(self.commit / 6).min(SLOWEST_LOOK);
        loop {
            let own @ (_, ours_are_over) = self.store.writes().wait(OWN_WRITE);
            let is_ours = std::mem::replace(&mut self.own, own) != own;
            // whatever was heard of until now is visible, or its writer still has the lock
            self.ear.empty();
            let is_over = !self.is_guest && !self.store.holders().is_writing();
            let schema = self.last.schema;
            // somebody may have the lock for long and write nothing, after others have committed
            let has_moved = (is_over || self.is_guest || pause == SLOWEST_LOOK) && self.look(report);
            // none of ours is under way, and none has begun meanwhile
            let is_alone = ours_are_over && self.store.writes().wait(Duration::ZERO) == own;
            if has_moved {
                moved = Instant::now();
                if !is_ours && self.last.schema != schema {
                    self.store.yielder().schema_changed();
                }
                if !is_ours && is_alone {
                    self.store.writes().note_others();
                    self.commit = begun.elapsed().min(self.commit * 5 / 4 + FIRST_LOOK);
                }
            }
            let is_quiet = self.is_guest && moved.elapsed() > QUIET;
            let may_end = is_alone && (is_over || is_quiet || begun.elapsed() > limits::SAFETY_POLL);
            if may_end || self.stop.load(Ordering::Relaxed) {
                return;
            }
            if !is_alone {
                // a lock of our own process is seen by nobody, and nothing is heard when the disk has the commit at last
                continue;
            }
            if let Some(most) = first.take().filter(|most| *most > pause) {
                std::thread::sleep(most);
                continue;
            }
            std::thread::sleep(pause);
            pause = (pause * 3 / 2).min(SLOWEST_LOOK);
        }
    }

    /// Whether another connection has committed since the last look; reports where it left work.
    fn look(&mut self, report: &impl Fn(Seen)) -> bool {
        self.store.writes().wait_for_read(UNREAD);
        report(Seen::Looking);
        // one look for all of them
        let Ok(snapshot) = self.conn.unchecked_transaction() else { return false };
        let Ok(version) = data_version(&snapshot) else { return false };
        let has_moved = std::mem::replace(&mut self.data_version, version) != version;
        let is_due = self.postponed_until.take_if(|due| *due <= Instant::now()).is_some();
        if !has_moved && !is_due {
            return false;
        }
        let marks = read_marks(&snapshot).map(|now| {
            let due =
                if now.schema == self.last.schema { self.postponed_until } else { Some(Instant::now() + SETTLED) };
            let is_idle = || now.seq == self.last.seq && mark::has_pending(&snapshot).is_ok_and(|pending| !pending);
            self.postponed_until = due.filter(|_| is_idle());
            if self.postponed_until.is_some() { Marks { end: self.last.end, ..now } } else { now }
        });
        drop(snapshot);
        match marks {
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
            // the relay finds out what is wrong when it reads
            Err(_) => report(Seen::Work { touched: true }),
        }
        self.store.log_growth().check();
        has_moved
    }
}

/// Changes with each commit of another connection.
pub(super) fn data_version(conn: &Connection) -> Result<i64> {
    conn.one("PRAGMA data_version", [], |row| row.get(0)).step("look for commits")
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

    async fn fresh() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        schema::init(&path, "test", false).unwrap();
        let store = Store::open(&StoreOptions::new(path)).await.unwrap();
        (dir, store)
    }

    /// Commits on a connection that is not the watch's.
    fn commit(store: &Store, job: impl FnOnce(&Transaction<'_>)) {
        let mut conn = Connection::open(store.path()).unwrap();
        let tx = conn.transaction().unwrap();
        job(&tx);
        tx.commit().unwrap();
    }

    #[tokio::test]
    async fn a_commit_of_ours_is_told_however_long_the_disk_takes() {
        let (_dir, store) = fresh().await;
        for is_guest in [false, true] {
            let mut watch = Watch::new(store.clone(), is_guest).unwrap();
            let own = store.writes().begin(true);
            let is_told = std::thread::scope(|scope| {
                let follows = scope.spawn(|| {
                    let is_told = Cell::new(false);
                    watch.follow(&|seen| is_told.set(is_told.get() || matches!(seen, Seen::Work { .. })));
                    is_told.get()
                });
                std::thread::sleep(OWN_WRITE * 3);
                commit(&store, |tx| assert_eq!(tx.execute(EVENT, [is_guest]).unwrap(), 1));
                drop(own);
                follows.join().unwrap()
            });
            assert!(is_told, "{is_guest}");
        }
    }

    #[tokio::test]
    async fn a_restore_in_place_is_told_and_other_commits_are_none() {
        let (dir, store) = fresh().await;
        let mut watch = Watch::new(store.clone(), false).unwrap();
        let mut is_told = || {
            let is_told = Cell::new(false);
            assert!(watch.look(&|seen| is_told.set(is_told.get() || matches!(seen, Seen::Schema(_)))));
            is_told.get()
        };
        commit(&store, |tx| assert_eq!(tx.execute(EVENT, [1]).unwrap(), 1));
        commit(&store, |tx| assert!(pause::begin(tx, "ann", 0, None).is_ok()));
        // the first look tells of everything
        is_told();
        commit(&store, |tx| assert!(pause::resume(tx, "ann").unwrap()));
        assert!(!is_told());
        let (mut conn, copy) = (Connection::open(store.path()).unwrap(), dir.path().join("copy.db"));
        conn.backup("main", &copy, None).unwrap();
        conn.restore("main", &copy, Some(|_| ())).unwrap();
        assert!(is_told());
    }

    #[tokio::test]
    async fn a_migration_is_reported_once_it_has_settled_or_there_is_an_event() {
        let (_dir, store) = fresh().await;
        let mut watch = Watch::new(store.clone(), false).unwrap();
        let look = |watch: &mut Watch| {
            let seen = std::cell::RefCell::new(Vec::new());
            watch.look(&|one| seen.borrow_mut().push(one));
            store.writes().read_begins();
            seen.into_inner()
        };
        let is_reported = |seen: Vec<Seen>| matches!(seen[..], [Seen::Looking, Seen::Schema(_), Seen::Work { .. }]);
        for table in ["a", "b"] {
            commit(&store, |tx| tx.execute_batch(&format!("CREATE TABLE {table} (x)")).unwrap());
            assert_eq!(look(&mut watch), [Seen::Looking]);
        }
        watch.postponed_until = Some(Instant::now());
        assert!(is_reported(look(&mut watch)));

        commit(&store, |tx| tx.execute_batch("CREATE TABLE c (x)").unwrap());
        assert_eq!(look(&mut watch), [Seen::Looking]);
        commit(&store, |tx| assert_eq!(tx.execute(EVENT, [1]).unwrap(), 1));
        assert!(is_reported(look(&mut watch)));
    }

    #[tokio::test]
    async fn the_end_of_a_pause_from_before_is_told() {
        let (_dir, store) = fresh().await;
        commit(&store, |tx| assert!(pause::begin(tx, "ann", 0, None).is_ok()));
        let mut watch = Watch::new(store.clone(), false).unwrap();
        commit(&store, |tx| assert!(pause::resume(tx, "ann").unwrap()));
        let is_told = Cell::new(false);
        watch.look(&|seen| is_told.set(is_told.get() || seen == Seen::Pause));
        assert!(is_told.get());
    }
}
