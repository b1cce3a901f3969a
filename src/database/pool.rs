//! The connection pools of a database: one connection for writing, some for reading, and some for monitoring.
//!
//! This is the only module that uses deadpool. It maintains these invariants:
//!
//! - The database file is never created here.
//! - No job receives a connection with an open transaction.
//! - The connection of [`PinnedSnapshot`] is open whenever any other is, so SQLite never deletes the WAL in between and
//!   the identity of that file can be compared.

mod closing;
mod idle;
mod single_wal;
mod wal_growth;

use std::any::Any;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use deadpool_sqlite::{Config, InteractError, Manager, Object, Pool, PoolError, Runtime};
use parking_lot::Mutex;
use rusqlite::Connection;
use tokio::sync::{Semaphore, SemaphorePermit, SetOnce};

use crate::database::pinned_snapshot::PinnedSnapshot;
use crate::database::wal_watcher::WalWatcher;
use crate::database::watch_connection::WatchConnection;
pub(in crate::database) use closing::Closing;
use closing::Usage;
use idle::CompleteFile;
use outboxd_admin::maintenance::lock::SharedLock;
use outboxd_admin::reports::statistics;
use outboxd_setup::upgrade;
use outboxd_store::sqlite::claim::FileClaim;
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings, FileIdentity};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::locks::LockInspector;
use outboxd_store::sqlite::separate_wal::{self, ExpendableCommits};
use outboxd_store::sqlite::wal::{self, TruncateResult};
use outboxd_store::sqlite::writes::WriteTracker;
use outboxd_store::sqlite::writes::yielder::Yielder;
use outboxd_store::suggestion::Target;
use outboxd_tenants::held::{ClaimedConnection, HeldFile};
use wal_growth::WalGrowth;

/// Monitoring connections, opened on first use. With two, one is available while the other runs a search.
const MONITOR_CONNECTIONS: usize = 2;

/// The longest pause of our connections while another process restarts the WAL.
const RESTART_TIMEOUT: Duration = Duration::from_millis(500);
/// The commits that process gets for the restart. It needs one to end the transaction in progress, and one whose
/// checkpoint none of our snapshots limits.
const RESTART_COMMITS: u32 = 3;
/// Longest wait for a gap between other processes' read transactions before the WAL is truncated.
const TRUNCATE_YIELD: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Options for [`Store::open`].
#[derive(Clone, Debug)]
pub struct StoreOptions {
    pub path: PathBuf,
    /// How long a statement waits for another process's lock.
    pub busy_timeout: Duration,
    /// The number of read connections. At least one is used.
    pub readers: usize,
    /// How long truncating a large WAL may hold the write lock while waiting for readers.
    ///
    /// `None` disables our checkpoints, for databases whose WAL is managed by a replicator.
    pub truncate_timeout: Option<Duration>,
    /// Disables our checkpoints only while another process, which may be a replicator, has the file open.
    pub yields_to_replicator: bool,
    /// For how long after the opening reads take turns with writes on the write connection. Each further connection
    /// parses the schema, which is most of the cost of a file that is open only briefly.
    pub single_connection_time: Duration,
}

impl StoreOptions {
    /// Returns the default options for the database at `path`.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let busy_timeout = ConnectionSettings::default().busy_timeout;
        Self {
            path: path.into(),
            busy_timeout,
            readers: 2,
            truncate_timeout: Some(Duration::from_millis(5)),
            yields_to_replicator: false,
            single_connection_time: Duration::ZERO,
        }
    }
}

/// An open outbox database, shared by all components of the daemon. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Store(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    writer: ConnectionPool,
    readers: ConnectionPool,
    monitors: ConnectionPool,
    watch_connection: WatchConnection,
    usage: Usage,
    /// The end of [`StoreOptions::single_connection_time`].
    single_connection_until: Instant,
    /// See [`StoreOptions::truncate_timeout`].
    truncate_timeout: Option<Duration>,
    yields_to_replicator: bool,
    database_identity: FileIdentity,
    wal_identity: Mutex<Option<FileIdentity>>,
    /// Set from [`Store::complete_file`] or [`Store::empty_wal`] until the next commit.
    complete_file: Mutex<Option<CompleteFile>>,
    /// A second descriptor of the WAL, for fsync. Closing it is safe because SQLite holds no lock on that file.
    wal_file: Mutex<Option<(FileIdentity, File)>>,
    notes: Vec<String>,
    /// The first fatal error caused by a replaced file, a separate WAL or a failing disk. See [`Store::record_if_fatal`].
    loss_error: SetOnce<StoreError>,
    /// The first fatal error caused by corruption.
    corruption_error: SetOnce<StoreError>,
    pinned_snapshot: PinnedSnapshot,
    database_file: wal::DatabaseSyncer,
    holders: LockInspector,
    database_locks: LockInspector,
    expendable_commits: ExpendableCommits,
    writes: WriteTracker,
    yielder: Yielder,
    wal_growth: WalGrowth,
    /// The watcher that the writer mutes during the relay's transactions, if any.
    wal_watcher: OnceLock<Arc<WalWatcher>>,
}

impl Store {
    /// Opens an initialized database, and upgrades its outboxd schema if that is outdated.
    ///
    /// # Errors
    /// Returns [`StoreError::NoFile`], [`StoreError::NoTables`], [`StoreError::Classic`], [`StoreError::Newer`], or any
    /// error of [`connection::open`].
    pub async fn open(options: &StoreOptions) -> Result<Self> {
        Self::open_with(options, None).await
    }

    /// Like [`open`](Self::open). An `existing` writable connection to the database becomes the write connection.
    pub(crate) async fn open_with(options: &StoreOptions, existing: Option<Connection>) -> Result<Self> {
        let options = options.clone();
        tokio::task::spawn_blocking(move || Self::open_blocking(&options, existing))
            .await
            .map_err(|e| StoreError::Crashed(format!("while opening the database: {e}")))?
    }

    fn open_blocking(options: &StoreOptions, existing: Option<Connection>) -> Result<Self> {
        let settings = ConnectionSettings {
            busy_timeout: options.busy_timeout,
            autocheckpoint: options.truncate_timeout.is_some() && !options.yields_to_replicator,
        };
        // The canonical path names the same file even if the working directory or a symbolic link changes.
        let path =
            std::fs::canonicalize(&options.path).map_err(|_| StoreError::missing_or_inaccessible(&options.path))?;
        let mut opened = match existing {
            Some(conn) => connection::reopen(conn, &path, &settings)?,
            None => connection::open_outbox(&path, &settings)?,
        };
        // A file that is refused keeps its journal mode.
        let outdated = upgrade::outdated(&opened.conn, &path)?;
        connection::ensure_not_read_only(&opened.conn, &path)?;
        opened.convert_to_wal(&path)?;
        if outdated.is_some() {
            opened.notes.extend(upgrade::upgrade(&mut opened.conn, &path)?);
        }
        ensure_wal_writable(&opened.conn).map_err(|e| e.with_path(&path))?;
        let database_identity =
            FileIdentity::from_path(&path).ok_or_else(|| StoreError::missing_or_inaccessible(&path))?;
        let holders = LockInspector::new(&connection::sidecar(&path, "-shm"));
        let checkpoint_connection = connection::open_for_checkpoints(&path, &settings)?;
        Ok(Self(Arc::new(Inner {
            pinned_snapshot: PinnedSnapshot::new(checkpoint_connection, holders.clone())?,
            writer: ConnectionPool::new(&path, Access::Write, settings, 1)?.starting_with(opened.conn),
            readers: ConnectionPool::new(&path, Access::Read, settings, options.readers.max(1))?,
            monitors: ConnectionPool::new(&path, Access::Read, settings, MONITOR_CONNECTIONS)?,
            watch_connection: WatchConnection::default(),
            usage: Usage::new(),
            single_connection_until: Instant::now() + options.single_connection_time,
            truncate_timeout: options.truncate_timeout,
            yields_to_replicator: options.yields_to_replicator,
            database_identity,
            wal_identity: Mutex::new(FileIdentity::from_path(&connection::sidecar(&path, "-wal"))),
            complete_file: Mutex::new(None),
            wal_file: Mutex::new(None),
            notes: opened.notes,
            loss_error: SetOnce::new(),
            corruption_error: SetOnce::new(),
            database_file: wal::DatabaseSyncer::new(&path),
            yielder: Yielder::with_index(holders.clone()),
            wal_growth: WalGrowth::new(holders.clone()),
            holders,
            database_locks: LockInspector::new(&path),
            expendable_commits: ExpendableCommits::default(),
            writes: WriteTracker::default(),
            wal_watcher: OnceLock::new(),
            path,
        })))
    }

    /// Waits for running jobs and closes every connection. Later jobs fail.
    pub(crate) async fn close(&self) {
        self.close_with(|_, last| drop(last)).await;
    }

    /// Closes the file of a tenant and ends its claim. The WAL is left empty if `may_checkpoint` is set, the file is
    /// intact and no other process has it open.
    ///
    /// `hold` gets the last connection of such a file, on a blocking thread.
    pub(crate) async fn close_cleanly(
        &self,
        claim: FileClaim,
        maintenance_lock: Option<SharedLock>,
        may_checkpoint: bool,
        hold: Option<impl FnOnce(HeldFile) + Send + 'static>,
    ) {
        self.close_with(move |store, last| {
            let inner = &*store.0;
            let is_intact = inner.corruption_error.get().is_none() && inner.loss_error.get().is_none();
            let may_checkpoint = may_checkpoint && is_intact;
            let wal = *inner.wal_identity.lock();
            match (last, hold) {
                (Some(conn), Some(hold)) if may_checkpoint => {
                    hold(HeldFile::after_store(ClaimedConnection { conn, claim, maintenance_lock }, wal));
                }
                (Some(conn), _) => _ = claim.close(conn, wal, may_checkpoint),
                (None, _) => claim.release(may_checkpoint),
            }
        })
        .await;
    }

    /// Closes the pools, and passes the last connection to `finish` on a blocking thread, unless it is closed already.
    async fn close_with(&self, finish: impl FnOnce(&Store, Option<Connection>) + Send + 'static) {
        self.0.usage.end();
        tokio::join!(self.0.monitors.close(), self.0.readers.close(), self.0.writer.close());
        let store = self.clone();
        let close = move || {
            store.0.usage.finish_transition();
            store.0.wal_file.lock().take();
            drop(store.0.watch_connection.take());
            drop(store.0.monitors.take_connections());
            drop(store.0.readers.take_connections());
            let writer = store.0.writer.take_connections();
            // The write connection has parsed the schema already, which a checkpoint needs.
            let mut last = store.0.pinned_snapshot.take_connection().into_iter().chain(writer).last();
            if let Some(conn) = last.take_if(|_| store.ensure_single_wal().is_err()) {
                separate_wal::close(conn, store.path(), store.expendable_commits());
            }
            finish(&store, last);
        };
        let _ = tokio::task::spawn_blocking(close).await;
    }

    /// Returns the canonical path of the database.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns how long a statement waits for another process's lock.
    pub(crate) fn busy_timeout(&self) -> Duration {
        self.0.writer.settings.busy_timeout
    }

    /// Returns log messages that describe the changes made to the database when it was opened.
    pub(crate) fn notes(&self) -> &[String] {
        &self.0.notes
    }

    /// Runs `job` on a read connection, on a blocking thread.
    pub async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let _in_use = self.use_connections().await?;
        let job = move |conn: &mut Connection| job(conn);
        let result = match self.borrow_writer().await {
            Some(permit) => self.0.writer.run_with(permit, job).await,
            None => self.0.readers.run(job).await,
        };
        result.inspect_err(|error| self.record_if_fatal(error))
    }

    /// Like [`read`](Self::read), for a periodic check, which must not keep an idle file open. `job` may run twice.
    pub(crate) async fn check<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T> + Clone + Send + 'static,
    ) -> Result<T> {
        if Instant::now() < self.0.single_connection_until {
            return self.read(job).await;
        }
        self.read_without_reopening(&self.0.readers, job).await
    }

    /// Waits for the write connection, for as long as the store has [a single one](StoreOptions::single_connection_time).
    async fn borrow_writer(&self) -> Option<SemaphorePermit<'_>> {
        let remaining = self.0.single_connection_until.checked_duration_since(Instant::now())?;
        tokio::time::timeout(remaining, self.0.writer.permits.acquire()).await.ok()?.ok()
    }

    /// Like [`check`](Self::check), but on the connections reserved for metrics, status and the dashboard.
    ///
    /// Monitoring therefore never delays the relay or the inbox, and keeps working when one of them is stuck.
    pub(crate) async fn read_for_monitoring<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T> + Clone + Send + 'static,
    ) -> Result<T> {
        self.read_without_reopening(&self.0.monitors, job).await
    }

    /// Like [`read_for_monitoring`](Self::read_for_monitoring), for a job that can run only once.
    pub(crate) async fn read_for_operator<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let _in_use = self.use_connections().await?;
        self.0.monitors.run(move |conn| job(conn)).await.inspect_err(|error| self.record_if_fatal(error))
    }

    /// Runs `job` on the write connection, on a blocking thread. Dropping the future does not stop the job.
    ///
    /// Only the writer actor may call this. Other components send their jobs to it.
    pub(crate) async fn with_writer<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Connection) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let _in_use = self.use_connections().await?;
        self.0.writer.run(job).await.inspect_err(|error| self.record_if_fatal(error))
    }

    /// Returns the fatal error that has been recorded, if any.
    pub(crate) fn ensure_no_fatal_error(&self) -> Result<()> {
        let recorded = self.0.corruption_error.get().or_else(|| self.0.loss_error.get());
        recorded.map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Records `error` if it means that the database can no longer be trusted. Nothing is written after that.
    pub(crate) fn record_if_fatal(&self, error: &StoreError) {
        if error.is_fatal() {
            let error = self.root_cause(error.clone());
            let slot = if error.is_corruption() { &self.0.corruption_error } else { &self.0.loss_error };
            let _ = slot.set(error);
        }
    }

    /// Waits for a fatal error. Corruption takes precedence because it needs an operator, whereas a restart fixes the
    /// others.
    pub async fn fatal_error(&self) -> StoreError {
        tokio::select! {
            biased;
            damage = self.0.corruption_error.wait() => damage.clone(),
            loss = self.0.loss_error.wait() => loss.clone(),
        }
    }

    /// Returns `false` if checkpoints are left to a replicator.
    pub(super) fn checkpoints_enabled(&self) -> bool {
        self.truncate_timeout().is_some()
    }

    /// Returns whether checkpoints are left to another process only because that has the file open.
    pub(super) fn is_yielding_to_replicator(&self) -> bool {
        self.0.yields_to_replicator && self.is_open_elsewhere()
    }

    fn truncate_timeout(&self) -> Option<Duration> {
        if self.is_yielding_to_replicator() { None } else { self.0.truncate_timeout }
    }

    pub(super) fn watch_connection(&self) -> &WatchConnection {
        &self.0.watch_connection
    }

    pub(super) fn is_disk_nearly_full(&self) -> bool {
        statistics::sizes(self.path()).disk_free_bytes.is_some_and(|free| free < crate::limits::LOW_DISK_BYTES)
    }

    pub(super) fn pinned_snapshot(&self) -> &PinnedSnapshot {
        &self.0.pinned_snapshot
    }

    /// Waits until checkpointed pages are on disk. See [`wal::DatabaseSyncer`].
    pub(super) fn sync_database_file(&self) {
        self.0.database_file.sync();
    }

    /// Pauses our connections so that a process that commits continuously can restart the WAL. Returns whether it can.
    ///
    /// The WAL restarts when a checkpoint has copied all of it and nobody reads it at the next write. The application's
    /// automatic checkpoints achieve that on their own, but not while the relay reads and commits after each of its
    /// commits.
    pub(super) async fn pause_for_wal_restart(&self) -> bool {
        let holders = self.holders();
        // The WAL cannot restart while another process reads an old snapshot.
        if holders.locks().stale != 0 || !holders.is_writing_or_checkpointing() {
            return false;
        }
        let restart = async {
            let _paused = tokio::join!(self.0.writer.reserve_all(), self.0.readers.reserve_all());
            self.pinned_snapshot().release();
            let first = holders.header();
            loop {
                let header = holders.header();
                if header.bytes() < crate::limits::WAL_TRUNCATE_BYTES || header.is_checkpointed() {
                    return true;
                }
                if header.commits.wrapping_sub(first.commits) > RESTART_COMMITS {
                    return false;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(RESTART_TIMEOUT, restart).await.unwrap_or(false)
    }

    /// Checkpoints the WAL and truncates it, unless a reader still needs it.
    pub(crate) async fn truncate_wal(&self) -> Result<TruncateResult> {
        let Some(timeout) = self.truncate_timeout() else { return Ok(TruncateResult::Disabled) };
        self.run_blocking("checkpointing the WAL", move |store| {
            // A file is closed only with an empty WAL.
            let Some(_in_use) = store.use_if_open() else { return Ok(TruncateResult::Truncated) };
            // Waiting for the write lock blocks the application's own checkpoints, so it ends when the WAL grows fast.
            let writers = store.clone();
            let limit = store.holders().header().bytes() + wal_growth::STEP_BYTES;
            let grows_slowly = move |store: &Store| store.holders().header().bytes() < limit;
            let others_write = move || {
                (writers.holders().is_writing() || writers.writes().is_writing_during_truncation())
                    && grows_slowly(&writers)
            };
            let begin_truncate = || {
                store.sync_database_file();
                // Truncation makes deferred transactions fail, just as a commit does.
                let started = Instant::now();
                let has_readers =
                    || matches!(store.holders().locks(), locks if locks.current != 0 && !locks.is_writing);
                while has_readers() && grows_slowly(store) && started.elapsed() < TRUNCATE_YIELD {
                    std::thread::sleep(POLL_INTERVAL);
                }
                store.writes().begin_truncation()
            };
            store
                .pinned_snapshot()
                .with_connection(|conn| wal::truncate(conn, timeout, Box::new(others_write), begin_truncate))
        })
        .await
    }

    /// Returns the tracker of write activity by this and other processes.
    pub fn writes(&self) -> &WriteTracker {
        &self.0.writes
    }

    pub(super) fn yielder(&self) -> &Yielder {
        &self.0.yielder
    }

    pub(super) fn wal_growth(&self) -> &WalGrowth {
        &self.0.wal_growth
    }

    /// Registers the watcher that the writer mutes during the relay's transactions.
    pub(super) fn set_wal_watcher(&self, watcher: Arc<WalWatcher>) {
        let _ = self.0.wal_watcher.set(watcher);
    }

    pub(super) fn wal_watcher(&self) -> Option<&WalWatcher> {
        self.0.wal_watcher.get().map(Arc::as_ref)
    }

    /// Returns whether another process has the database open.
    pub(super) fn is_open_elsewhere(&self) -> bool {
        self.0.database_locks.is_connected()
    }

    /// Returns the view of the locks held by other processes.
    pub(crate) fn holders(&self) -> &LockInspector {
        &self.0.holders
    }

    /// Checks that the database and its WAL are still the files that were opened.
    ///
    /// This takes two `stat` calls, about 2 µs. It runs before every write transaction, again before its commit, and
    /// periodically.
    ///
    /// # Errors
    /// Returns the recorded fatal error if there is one. Otherwise returns [`StoreError::Replaced`] if further writes
    /// would go to a file that no other process sees, or [`StoreError::Overwritten`].
    pub(crate) fn ensure_not_replaced(&self) -> Result<()> {
        self.ensure_no_fatal_error()?;
        let Some(_in_use) = self.use_if_open() else { return self.has_changed_while_closed().map(drop) };
        self.compare_files().inspect_err(|error| self.record_if_fatal(error))
    }

    fn compare_files(&self) -> Result<()> {
        let inner = &*self.0;
        let current = FileIdentity::from_path(&connection::sidecar(&inner.path, "-wal"));
        let mut known = inner.wal_identity.lock();
        if FileIdentity::from_path(&inner.path) != Some(inner.database_identity)
            || (known.is_some() && *known != current)
        {
            return Err(StoreError::Replaced { path: inner.path.clone() });
        }
        if self.was_overwritten() {
            return Err(StoreError::Overwritten { path: inner.path.clone() });
        }
        *known = current;
        Ok(())
    }

    /// Waits until every commit is on disk, including those that other processes made without an fsync.
    ///
    /// No database lock is held, so other connections do not wait for the disk.
    ///
    /// # Errors
    /// Returns [`StoreError::SyncFailed`] or [`StoreError::Replaced`]. Both are fatal: the commits stay visible
    /// although they may never reach the disk, and a later fsync would not reveal that, because Linux reports a failed
    /// write only once.
    pub(crate) fn sync_wal(&self) -> Result<()> {
        let path = connection::sidecar(&self.0.path, "-wal");
        let mut wal_file = self.0.wal_file.lock();
        let current =
            FileIdentity::from_path(&path).ok_or_else(|| StoreError::Replaced { path: self.0.path.clone() })?;
        let unsynced =
            |error: std::io::Error| StoreError::SyncFailed { path: self.0.path.clone(), why: error.to_string() };
        let file = match wal_file.take().filter(|(known, _)| *known == current) {
            Some((_, file)) => file,
            None => File::open(&path).map_err(unsynced)?,
        };
        // On macOS, the standard library implements this with `F_FULLFSYNC`.
        file.sync_data().map_err(unsynced)?;
        *wal_file = Some((current, file));
        Ok(())
    }

    /// Returns the size of the WAL file, or 0 if there is none.
    pub(crate) fn wal_bytes(&self) -> u64 {
        std::fs::metadata(connection::sidecar(&self.0.path, "-wal")).map_or(0, |m| m.len())
    }
}

/// Checks that the `-wal` and `-shm` files can be written.
///
/// With a read-only `-shm` file the database opens normally, but writes fail for as long as any connection of this
/// process has that file open. This detects the problem up front.
fn ensure_wal_writable(conn: &Connection) -> Result<()> {
    connection::set_busy_timeout(Duration::ZERO);
    match conn.execute_batch("BEGIN IMMEDIATE; ROLLBACK").step("write the database") {
        // If another process can take the write lock, so can we once it is released.
        Err(StoreError::Busy(_)) => Ok(()),
        other => other,
    }
}

/// A job whose types are erased. Tokio's task would otherwise be compiled twice for each caller.
type BoxedJob = Box<dyn FnOnce(&mut Connection) -> Result<BoxedOutput> + Send>;
type BoxedOutput = Box<dyn Any + Send>;

/// A pool of connections with the same access mode.
///
/// deadpool checks every connection that it recycles, which takes two round trips to a blocking thread and longer than
/// reading an event. Connections that are healthy after a job are therefore kept in `ready` and bypass deadpool.
#[derive(Debug)]
struct ConnectionPool {
    pool: Pool,
    access: Access,
    settings: ConnectionSettings,
    /// One permit per connection.
    permits: Semaphore,
    ready: Mutex<Vec<Object>>,
    /// A configured connection that takes the place of the first one from deadpool.
    first: Mutex<Option<Connection>>,
}

impl ConnectionPool {
    fn new(path: &Path, access: Access, settings: ConnectionSettings, size: usize) -> Result<Self> {
        // deadpool's manager opens with `SQLITE_OPEN_CREATE`. The mode in the URI overrides that.
        let manager = Manager::from_config(&Config::new(connection::uri(path, access)), Runtime::Tokio1);
        let pool = Pool::builder(manager).max_size(size).runtime(Runtime::Tokio1).build();
        let pool = pool.map_err(|e| StoreError::Crashed(format!("cannot create the connection pool: {e}")))?;
        Ok(Self {
            pool,
            access,
            settings,
            permits: Semaphore::new(size),
            ready: Mutex::default(),
            first: Mutex::default(),
        })
    }

    fn starting_with(self, conn: Connection) -> Self {
        Self { first: Mutex::new(Some(conn)), ..self }
    }

    /// Waits for running jobs, and blocks new ones until the permit is dropped. Returns `None` if the pool is closed.
    async fn reserve_all(&self) -> Option<SemaphorePermit<'_>> {
        self.permits.acquire_many(u32::try_from(self.pool.status().max_size).unwrap_or(u32::MAX)).await.ok()
    }

    /// Waits for running jobs, and refuses all later ones.
    async fn close(&self) {
        let _all = self.reserve_all().await;
        self.permits.close();
    }

    /// Returns the connections for the caller to close. No job may be waiting or running, except one whose caller has
    /// gone, and for which this blocks.
    fn take_connections(&self) -> Vec<Connection> {
        self.ready.lock().clear();
        let mut connections = Vec::from_iter(self.first.lock().take());
        for pooled in self.pool.retain(|_, _| false).removed {
            // A connection whose job has panicked is closed when it is dropped.
            let Ok(mut conn) = pooled.lock() else { continue };
            connections.extend(super::take_connection(&mut conn));
        }
        connections
    }

    async fn acquire(&self) -> Result<SemaphorePermit<'_>> {
        self.permits.acquire().await.map_err(|error| StoreError::Crashed(error.to_string()))
    }

    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Connection) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit = self.acquire().await?;
        self.run_with(permit, job).await
    }

    async fn run_with<T: Send + 'static>(
        &self,
        _permit: SemaphorePermit<'_>,
        job: impl FnOnce(&mut Connection) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let output = self.run_boxed(Box::new(move |conn| Ok(Box::new(job(conn)?)))).await?;
        Ok(*output.downcast().expect("the job returns this type"))
    }

    async fn run_boxed(&self, job: BoxedJob) -> Result<BoxedOutput> {
        let ready = self.ready.lock().pop();
        let is_from_pool = ready.is_none();
        let conn = match ready {
            Some(conn) => conn,
            None => self.pool.get().await.map_err(|error| match error {
                PoolError::Backend(cause) => StoreError::classify("open a connection", cause),
                other => StoreError::Crashed(other.to_string()),
            })?,
        };
        let access = self.access;
        let settings = self.settings;
        let first = self.first.lock().take();
        let work = move |conn: &mut Connection| -> (Result<BoxedOutput>, bool) {
            let cache = |()| if access == Access::Read { connection::use_small_cache(conn) } else { Ok(()) };
            if let Some(first) = first {
                *conn = first;
            } else if is_from_pool && let Err(error) = connection::configure(conn, access, &settings).and_then(cache) {
                // A connection from deadpool may be newly opened.
                return (Err(error), false);
            }
            connection::set_busy_timeout(settings.busy_timeout);
            let result = job(conn);
            // A transaction left open would keep the write lock or an old snapshot.
            let is_reusable = conn.is_autocommit() || conn.execute_batch("ROLLBACK").is_ok();
            (result, is_reusable)
        };
        let target = Target::current();
        let result = conn.interact(move |conn| target.enter(|| work(conn))).await;
        match result {
            Ok((result, true)) => {
                self.ready.lock().push(conn);
                result
            }
            Ok((result, false)) => {
                // The connection could not be configured or is stuck in a transaction, so it must not be reused.
                drop(Object::take(conn));
                result
            }
            // The poisoned connection returns to deadpool, which discards it.
            Err(InteractError::Panic(panic)) => Err(StoreError::panicked(&*panic)),
            Err(InteractError::Cancelled) => Err(StoreError::Crashed("the runtime is shutting down".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    async fn open_store() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        outboxd_setup::init(&path, "test", false).unwrap();
        let options = StoreOptions { busy_timeout: Duration::from_millis(100), ..StoreOptions::new(path) };
        let store = Store::open(&options).await.unwrap();
        (dir, store)
    }

    #[tokio::test]
    async fn uninitialized_database_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let missing = Store::open(&StoreOptions::new(&path)).await.unwrap_err();
        assert!(matches!(missing, StoreError::NoFile { .. }), "{missing:?}");
        Connection::open(&path).unwrap().execute_batch("CREATE TABLE t (a)").unwrap();
        let error = Store::open(&StoreOptions::new(&path)).await.unwrap_err();
        assert!(matches!(error, StoreError::NoTables { .. }), "{error:?}");
    }

    #[tokio::test]
    async fn leaked_transaction_is_rolled_back() {
        let (_dir, store) = open_store().await;
        store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE").step("begin")).await.unwrap();
        store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE; COMMIT").step("begin again")).await.unwrap();
    }

    #[tokio::test]
    async fn monitoring_does_not_wait_for_busy_readers() {
        let (_dir, store) = open_store().await;
        let (release, held) = std::sync::mpsc::channel::<()>();
        let held = Arc::new(Mutex::new(held));
        let barrier = Arc::new(std::sync::Barrier::new(3));
        let busy: Vec<_> = (0..2)
            .map(|_| {
                let store = store.clone();
                let held = held.clone();
                let barrier = barrier.clone();
                let job = move |_: &Connection| {
                    barrier.wait();
                    Ok(held.lock().recv().is_err())
                };
                tokio::spawn(async move { store.read(job).await })
            })
            .collect();
        tokio::task::spawn_blocking(move || barrier.wait()).await.unwrap();
        let query =
            store.read_for_monitoring(|conn| conn.query_row("SELECT 1", [], |r| r.get::<_, i64>(0)).step("query"));
        assert_eq!(
            tokio::time::timeout(Duration::from_secs(10), query).await.expect("monitoring query timed out").unwrap(),
            1
        );
        drop(release);
        for reader in busy {
            assert!(reader.await.unwrap().unwrap());
        }
    }

    #[tokio::test]
    async fn reads_use_the_write_connection_at_first_but_do_not_wait_for_it_beyond_that_time() {
        let (_dir, store) = open_store().await;
        let open = async |single_connection_time| {
            Store::open(&StoreOptions { single_connection_time, ..StoreOptions::new(store.path()) }).await.unwrap()
        };
        let is_read_only = |conn: &Connection| Ok(conn.is_readonly("main")?);
        assert!(store.read(is_read_only).await.unwrap());
        assert!(!open(Duration::from_secs(600)).await.read(is_read_only).await.unwrap());
        let brief = open(Duration::from_millis(100)).await;
        let _writing = brief.0.writer.reserve_all().await;
        assert!(brief.read(is_read_only).await.unwrap());
    }

    #[tokio::test]
    async fn panic_fails_only_its_own_job() {
        let (_dir, store) = open_store().await;
        let error = store.with_writer(|_| -> Result<()> { panic!("job of {}", "doom") }).await.unwrap_err();
        assert!(matches!(&error, StoreError::Crashed(text) if text == "job of doom"), "{error:?}");
        store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE; COMMIT").step("begin")).await.unwrap();
    }

    #[tokio::test]
    async fn locked_database_fails_with_busy_after_the_timeout() {
        let (_dir, store) = open_store().await;
        let other = Connection::open(store.path()).unwrap();
        other.execute_batch("BEGIN IMMEDIATE").unwrap();
        let error = store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE").step("begin")).await.unwrap_err();
        assert!(matches!(error, StoreError::Busy(_)), "{error:?}");
        // Readers are not blocked.
        store
            .read(|conn| conn.query_row("SELECT count(*) FROM outbox_events", [], |_| Ok(())).step("read"))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn replaced_database_and_deleted_wal_are_detected() {
        let (dir, store) = open_store().await;
        store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE; COMMIT").step("begin")).await.unwrap();
        store.ensure_not_replaced().unwrap();
        store
            .with_writer(|conn| conn.execute_batch("INSERT INTO outboxd_meta VALUES ('x', 1)").step("write"))
            .await
            .unwrap();
        store.ensure_not_replaced().unwrap();
        std::fs::remove_file(connection::sidecar(store.path(), "-wal")).unwrap();
        assert!(matches!(store.ensure_not_replaced(), Err(StoreError::Replaced { .. })));
        assert!(
            matches!(store.fatal_error().now_or_never(), Some(StoreError::Replaced { .. })),
            "the error must be fatal"
        );

        let (dir2, store) = open_store().await;
        store.ensure_not_replaced().unwrap();
        std::fs::rename(store.path(), dir2.path().join("away.db")).unwrap();
        std::fs::write(store.path(), "").unwrap();
        assert!(matches!(store.ensure_not_replaced(), Err(StoreError::Replaced { .. })));
        drop(dir);
    }

    #[tokio::test]
    async fn overwritten_file_is_told_from_one_with_earlier_damage() {
        for is_overwritten in [true, false] {
            let (dir, store) = open_store().await;
            // The table has the last page of the file, which nothing else reads.
            let create = "CREATE TABLE t (a); PRAGMA wal_checkpoint; PRAGMA shrink_memory";
            store.with_writer(|conn| conn.execute_batch(create).step("write")).await.unwrap();
            let file = std::fs::File::options().write(true).open(store.path()).unwrap();
            let last_page = file.metadata().unwrap().len() - 4_096;
            if is_overwritten {
                store.empty_wal().await.unwrap();
                file.set_len(last_page).unwrap();
            } else {
                std::os::unix::fs::FileExt::write_all_at(&file, &[0xff; 512], last_page).unwrap();
                store.empty_wal().await.unwrap();
            }
            let read = store.read(|conn| conn.query_row("SELECT count(*) FROM t", [], |_| Ok(())).step("read")).await;
            assert!(read.unwrap_err().is_corruption());
            let error = store.fatal_error().await;
            assert_eq!(matches!(error, StoreError::Overwritten { .. }), is_overwritten, "{error:?}");
            drop(dir);
        }
    }

    #[tokio::test]
    async fn corruption_takes_precedence_over_a_replaced_file() {
        let (_dir, store) = open_store().await;
        store.record_if_fatal(&StoreError::Replaced { path: store.path().into() });
        store.record_if_fatal(&StoreError::NotADatabase { path: store.path().into() });
        assert!(store.fatal_error().await.is_corruption());
    }
}
