//! Closes the connections of an idle store, and opens them again when a job needs them.
//!
//! Any connection keeps the WAL index alive, and that index remembers the size of the database. A backup that is copied
//! over the file is therefore read correctly only if the daemon has no connection. Closing skips SQLite's own last step,
//! whose exclusive lock the application must not meet, and so leaves an empty WAL behind.
//!
//! Nothing but the connections is closed. The actors, the leader's lock and the epoch stay as they are. A read that can be
//! repeated, such as that of a periodic check, uses a connection without locks for as long as the file is unchanged.
//!
//! An application that has [lost its locks](lost_locks) relies on the daemon's. It can be recognized only while the daemon
//! has no connection, so the connections are then opened again at once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use tokio::sync::Notify;

use super::{ConnectionPool, Store};
use crate::platform::thread_cpu_time;
use outboxd_store::sqlite::closed_file::{ClosedFile, FileState};
use outboxd_store::sqlite::connection::{self, ConnectionSettings, FileIdentity};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::lost_locks::{self, IndexLock};
use outboxd_store::sqlite::orphaned_wal::has_frames;
use outboxd_store::sqlite::wal::last_close::CLOSE_AFTER;
use outboxd_store::suggestion::Target;

/// A file whose schema is slow to parse stays open for this multiple of the time that its last opening took.
const OPEN_TIME_FACTOR: u32 = 10;
const MAX_CLOSE_AFTER: Duration = Duration::from_secs(2);

/// Whether the connections of a store are open, and who needs them.
#[derive(Debug)]
pub(super) struct Usage {
    state: Mutex<State>,
    /// Held while connections are being closed or opened.
    transition: Mutex<()>,
    reopened: Notify,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    /// The number of [`InUse`] guards.
    users: usize,
    /// When the last job ended that would have opened the file.
    needed_at: Instant,
    close_after: Duration,
    reopenings: u64,
}

#[derive(Debug)]
enum Phase {
    Open,
    Closed(Arc<Closed>),
    /// The store has been closed for good, so its pools refuse every job.
    Ended,
}

#[derive(Debug)]
struct Closed {
    file: ClosedFile,
    /// Idle connections that take no lock and ignore the WAL.
    immutable: Mutex<Vec<Connection>>,
}

/// What an attempt to close the connections has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::database) enum Closing {
    /// The connections are closed, or the attempt can be repeated at any time.
    Ordinary,
    /// A process uses the file without its locks, so the connections are open.
    HasUnlockedUser,
}

/// Keeps the connections open until it is dropped.
#[derive(Debug)]
pub(in crate::database) struct InUse<'a> {
    usage: &'a Usage,
    postpones_closing: bool,
}

impl Drop for InUse<'_> {
    fn drop(&mut self) {
        let mut state = self.usage.state.lock();
        state.users -= 1;
        if self.postpones_closing {
            state.needed_at = Instant::now();
        }
    }
}

impl Usage {
    pub(super) fn new() -> Self {
        let state =
            State { phase: Phase::Open, users: 0, needed_at: Instant::now(), close_after: CLOSE_AFTER, reopenings: 0 };
        Self { state: Mutex::new(state), transition: Mutex::new(()), reopened: Notify::new() }
    }

    fn enter(&self, postpones_closing: bool) -> Result<InUse<'_>, Arc<Closed>> {
        let mut state = self.state.lock();
        if let Phase::Closed(closed) = &state.phase {
            return Err(closed.clone());
        }
        state.users += 1;
        Ok(InUse { usage: self, postpones_closing })
    }

    fn closed(&self) -> Option<Arc<Closed>> {
        self.enter(false).err()
    }

    /// Rules out any further reopening.
    pub(super) fn end(&self) {
        self.state.lock().phase = Phase::Ended;
    }

    /// Blocks until a closing or a reopening in progress has let go of its connections.
    pub(super) fn finish_transition(&self) {
        drop(self.transition.lock());
    }
}

impl Store {
    pub(in crate::database) fn is_closed(&self) -> bool {
        self.0.usage.closed().is_some()
    }

    /// Returns how often the connections have been replaced.
    pub(in crate::database) fn reopenings(&self) -> u64 {
        self.0.usage.state.lock().reopenings
    }

    /// Waits until the connections are open. Only one task may call this.
    pub(in crate::database) async fn reopened(&self) {
        while self.is_closed() {
            self.0.usage.reopened.notified().await;
        }
    }

    /// Keeps the connections open, unless they are closed already.
    pub(in crate::database) fn use_if_open(&self) -> Option<InUse<'_>> {
        self.0.usage.enter(false).ok()
    }

    /// Keeps the connections open, and opens them first if necessary.
    pub(super) async fn use_connections(&self) -> Result<InUse<'_>> {
        loop {
            if let Ok(in_use) = self.0.usage.enter(true) {
                return Ok(in_use);
            }
            self.run_blocking("opening the database", |store| store.reopen(store.busy_timeout())).await?;
        }
    }

    /// Runs `job` in `pool`, or on a connection without locks if the file is closed and unchanged.
    pub(super) async fn read_without_reopening<T: Send + 'static>(
        &self,
        pool: &ConnectionPool,
        job: impl FnOnce(&Connection) -> Result<T> + Clone + Send + 'static,
    ) -> Result<T> {
        let _in_use = match self.0.usage.enter(false) {
            Ok(in_use) => in_use,
            Err(closed) => {
                let permit = pool.acquire().await?;
                let attempt = job.clone();
                let read = move |store: &Store| store.read_closed(&closed, attempt);
                if let Some(output) = self.run_blocking("reading the database", read).await? {
                    return Ok(output);
                }
                drop(permit);
                self.use_connections().await?
            }
        };
        pool.run(move |conn| job(conn)).await.inspect_err(|error| self.record_if_fatal(error))
    }

    /// Returns `None` if the file has changed, whatever `job` has made of its pages.
    fn read_closed<T>(&self, closed: &Closed, job: impl FnOnce(&Connection) -> Result<T>) -> Result<Option<T>> {
        if closed.file.check()? == FileState::Changed {
            return Ok(None);
        }
        let idle = closed.immutable.lock().pop();
        let opened = idle.map_or_else(|| connection::open_immutable(self.path()), Ok);
        // The attempt to reopen the file reports why it cannot be read.
        let Ok(conn) = opened else { return Ok(None) };
        let result = job(&conn);
        if closed.file.check()? == FileState::Changed {
            return Ok(None);
        }
        closed.immutable.lock().push(conn);
        result.map(Some)
    }

    /// Closes the connections, unless the WAL has frames, another process has the file open, or a job has needed them
    /// recently.
    pub(in crate::database) async fn close_if_unused(&self) -> Result<Closing> {
        let is_due = self.0.usage.state.lock().is_unused();
        if !is_due {
            return Ok(Closing::Ordinary);
        }
        self.run_blocking("closing the database", Self::close_connections).await
    }

    fn close_connections(&self) -> Result<Closing> {
        let inner = &*self.0;
        let _transition = inner.usage.transition.lock();
        let Some(file) = ClosedFile::new(self.path()) else { return Ok(Closing::Ordinary) };
        self.ensure_not_replaced()?;
        // A commit that has reached the file before its stamp was taken would never be reported.
        if !inner.watch_connection.has_seen(self.holders().header().commits) {
            self.wake_commit_watcher();
            return Ok(Closing::Ordinary);
        }
        let mut state = inner.usage.state.lock();
        if !state.is_unused() || self.is_open_elsewhere() {
            return Ok(Closing::Ordinary);
        }
        let closed = Arc::new(Closed { file, immutable: Mutex::default() });
        state.phase = Phase::Closed(closed.clone());
        drop(state);

        let _index = IndexLock::acquire(self.path());
        inner.complete_file.lock().take();
        inner.wal_file.lock().take();
        let pooled = [&inner.monitors, &inner.readers, &inner.writer].map(ConnectionPool::take_connections);
        let others = [inner.watch_connection.take(), inner.pinned_snapshot.take_connection()];
        for conn in pooled.into_iter().flatten().chain(others.into_iter().flatten()) {
            // SQLite rejects only an unknown option.
            let _ = conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
        }
        self.wake_commit_watcher();
        if !lost_locks::has_unlocked_user(self.path()) {
            return Ok(Closing::Ordinary);
        }
        self.open_connections(&closed.file, &inner.writer.settings)?;
        Ok(Closing::HasUnlockedUser)
    }

    /// Returns whether the file is closed and another process may have committed.
    ///
    /// # Errors
    /// Returns [`StoreError::Replaced`] or [`StoreError::Overwritten`], which are fatal.
    pub(in crate::database) fn has_changed_while_closed(&self) -> Result<bool> {
        let Some(closed) = self.0.usage.closed() else { return Ok(false) };
        let file_state = closed.file.check().inspect_err(|error| self.record_if_fatal(error))?;
        Ok(file_state == FileState::Changed)
    }

    /// Opens the connections unless they are open. Blocks for about `timeout` at most if the file is locked.
    pub(in crate::database) fn reopen(&self, timeout: Duration) -> Result<()> {
        self.ensure_no_fatal_error()?;
        let deadline = Instant::now() + timeout;
        let Some(_transition) = self.0.usage.transition.try_lock_until(deadline) else {
            return Err(StoreError::busy("open the database", "another program has locked the file"));
        };
        let Some(closed) = self.0.usage.closed() else { return Ok(()) };
        let busy_timeout = deadline.saturating_duration_since(Instant::now());
        let settings = ConnectionSettings { busy_timeout, ..self.0.writer.settings };
        // A copy that has begun since the first check explains any other error.
        let opened =
            self.open_connections(&closed.file, &settings).or_else(|error| closed.file.check().and(Err(error)));
        opened.inspect_err(|error| self.record_if_fatal(error))
    }

    fn open_connections(&self, file: &ClosedFile, settings: &ConnectionSettings) -> Result<()> {
        let inner = &*self.0;
        let path = self.path();
        let file_state = file.check()?;
        // After any other change, the index may be that of the file before a migration in exclusive locking mode.
        let is_index_current = file_state == FileState::Unchanged || has_frames(path);
        let _index = is_index_current.then(|| IndexLock::replace_lost(path));
        let started = thread_cpu_time();
        let writer = connection::open_again(path, settings)?;
        let open_time = thread_cpu_time() - started;
        if FileIdentity::from_path(path) != Some(inner.database_identity) {
            return Err(StoreError::Replaced { path: path.into() });
        }
        let checkpointer = connection::open_for_checkpoints(path, settings)?;
        if file_state == FileState::Changed {
            // With `synchronous = OFF`, the application's close has moved its commits out of the WAL without a sync.
            self.sync_database_file();
        }

        // The application's last close deletes the WAL and its index, and a new index counts its commits from zero.
        inner.holders.follow(&connection::sidecar(path, "-shm"));
        *inner.wal_identity.lock() = FileIdentity::from_path(&connection::sidecar(path, "-wal"));
        inner.expendable_commits.clear();
        let is_ours = file_state == FileState::Unchanged;
        inner.writes.restart_counter(is_ours.then(|| inner.holders.header().commits));
        self.record_complete_file();

        let mut state = inner.usage.state.lock();
        if matches!(state.phase, Phase::Ended) {
            return Ok(());
        }
        inner.pinned_snapshot.set_connection(checkpointer);
        *inner.writer.first.lock() = Some(writer);
        state.phase = Phase::Open;
        state.needed_at = Instant::now();
        state.close_after = (open_time * OPEN_TIME_FACTOR).clamp(CLOSE_AFTER, MAX_CLOSE_AFTER);
        state.reopenings += 1;
        drop(state);
        if let Some(watcher) = self.wal_watcher() {
            watcher.follow_wal();
        }
        self.wake_commit_watcher();
        inner.usage.reopened.notify_one();
        tracing::debug!(has_changed = file_state == FileState::Changed, "opened the idle database again");
        Ok(())
    }

    /// Makes the commit watcher look at the file.
    pub(in crate::database) fn wake_commit_watcher(&self) {
        if let Some(watcher) = self.wal_watcher() {
            watcher.wake();
        }
    }

    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        what: &str,
        job: impl FnOnce(&Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let store = self.clone();
        let target = Target::current();
        let finished = tokio::task::spawn_blocking(move || target.enter(|| job(&store))).await;
        let result = finished.unwrap_or_else(|error| Err(StoreError::Crashed(format!("while {what}: {error}"))));
        result.inspect_err(|error| self.record_if_fatal(error))
    }
}

impl State {
    fn is_unused(&self) -> bool {
        matches!(self.phase, Phase::Open) && self.users == 0 && self.needed_at.elapsed() >= self.close_after
    }
}
