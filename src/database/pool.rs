//! The pools: exactly one connection that writes, some that read, some for those who only look. The only file that knows
//! deadpool.
//!
//! Invariants: the file is never created here · nobody gets a connection with an open transaction · an
//! anchor connection lives as long as the store, so that the write-ahead log is never removed in between and its
//! identity can be compared.

mod growth;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use deadpool_sqlite::{Config, InteractError, Manager, Object, Pool, PoolError, Runtime};
use rusqlite::Connection;
use tokio::sync::{Semaphore, SemaphorePermit, SetOnce};

use crate::database::anchor::Anchor;
use crate::database::ear::Ear;
use growth::LogGrowth;
use outboxd_core::schema::upgrade;
use outboxd_core::sqlite::connection::{self, Access, Identity, Settings};
use outboxd_core::sqlite::error::{Result, Step, StoreError};
use outboxd_core::sqlite::holders::Holders;
use outboxd_core::sqlite::wal::{self, Tidied};
use outboxd_core::sqlite::writes::Writes;
use outboxd_core::sqlite::writes::yielder::Yielder;

/// Connections for those who only look; opened when they are first needed. One is left while the other searches.
const LOOKERS: usize = 2;

/// Longest pause of our connections while another process restarts the WAL, and the commits that it needs for that: one to
/// end the transaction in progress, and one whose checkpoint none of our snapshots limits.
const RESTART_TIME: Duration = Duration::from_millis(500);
const RESTART_COMMITS: u32 = 3;
/// Longest wait for a gap between other processes' read transactions before the WAL is truncated.
const TRUNCATE_YIELD: Duration = Duration::from_millis(100);
const POLL: Duration = Duration::from_millis(1);

/// How a store is opened.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    pub path: PathBuf,
    /// How long a statement waits for a lock of another process.
    pub busy_timeout: Duration,
    /// Connections that read; at least 1.
    pub readers: usize,
    /// How long a log that has become large may hold the write lock while it waits for readers, to be cut. `None`: a
    /// replicator looks after the log, and our commits never write it back.
    pub log_patience: Option<Duration>,
}

impl StoreOptions {
    /// The defaults for a file.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        let busy_timeout = Settings::default().busy_timeout;
        Self { path: path.into(), busy_timeout, readers: 2, log_patience: Some(Duration::from_millis(5)) }
    }
}

/// The database of one outbox: cheap to clone, shared by everybody in the daemon.
#[derive(Clone, Debug)]
pub struct Store(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    writer: Connections,
    readers: Connections,
    lookers: Connections,
    /// See [`StoreOptions::log_patience`].
    log_patience: Option<Duration>,
    file: Identity,
    wal: Mutex<Option<Identity>>,
    /// The write-ahead log once more, to sync it. SQLite has no lock on that file that closing this could drop.
    log: Mutex<Option<(Identity, File)>>,
    notes: Vec<String>,
    /// See [`Store::note`]. What stands at the path is another file, or its disk fails.
    loss: SetOnce<StoreError>,
    /// The same, where the content is damaged.
    damage: SetOnce<StoreError>,
    anchor: Anchor,
    body: wal::Body,
    holders: Holders,
    writes: Writes,
    yielder: Yielder,
    log_growth: LogGrowth,
    /// Of the watch, where it need not hear the relay.
    ear: OnceLock<Arc<Ear>>,
}

impl Store {
    /// Opens the file, which must have our tables; an older schema of ours is brought up to date.
    ///
    /// # Errors
    /// [`StoreError::NoFile`], [`StoreError::NoTables`], [`StoreError::Classic`], [`StoreError::Newer`], and what
    /// [`connection::open`] answers.
    pub async fn open(options: &StoreOptions) -> Result<Self> {
        let options = options.clone();
        tokio::task::spawn_blocking(move || Self::open_blocking(&options))
            .await
            .map_err(|e| StoreError::Crashed(format!("while opening the database: {e}")))?
    }

    fn open_blocking(options: &StoreOptions) -> Result<Self> {
        let settings = Settings { busy_timeout: options.busy_timeout, autocheckpoint: options.log_patience.is_some() };
        // the same file whatever becomes of the working directory or of a symbolic link on the way
        let path = std::fs::canonicalize(&options.path).map_err(|_| StoreError::unseen(&options.path))?;
        let mut opened = connection::open(&path, Access::Write, &settings)?;
        opened.notes.extend(upgrade::upgrade(&mut opened.conn, &path)?);
        prove_writable(&opened.conn).map_err(|e| e.of_file(&path))?;
        let file = Identity::of(&path).ok_or_else(|| StoreError::unseen(&path))?;
        let holders = Holders::of(&connection::sidecar(&path, "-shm"));
        Ok(Self(Arc::new(Inner {
            writer: Connections::new(&path, Access::Write, settings, 1)?,
            readers: Connections::new(&path, Access::Read, settings, options.readers.max(1))?,
            lookers: Connections::new(&path, Access::Read, settings, LOOKERS)?,
            log_patience: options.log_patience,
            file,
            wal: Mutex::new(None),
            log: Mutex::new(None),
            notes: opened.notes,
            loss: SetOnce::new(),
            damage: SetOnce::new(),
            body: wal::Body::of(&path),
            yielder: Yielder::new(&path),
            log_growth: LogGrowth::new(holders.clone()),
            holders,
            writes: Writes::default(),
            ear: OnceLock::new(),
            anchor: Anchor::new(opened.conn)?,
            path,
        })))
    }

    /// Waits for running jobs and closes every connection. Later jobs fail.
    pub async fn close(&self) {
        for connections in [&self.0.lookers, &self.0.readers, &self.0.writer] {
            connections.close().await;
        }
        let anchor = self.0.anchor.clone();
        let _ = tokio::task::spawn_blocking(move || anchor.close()).await;
    }

    /// The canonical path of the file.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// How long a statement waits for a lock of another process.
    pub fn busy_timeout(&self) -> Duration {
        self.0.writer.settings.busy_timeout
    }

    /// What had to be done to the file to use it, in words for the log.
    pub fn notes(&self) -> &[String] {
        &self.0.notes
    }

    /// Runs `job` on a connection that reads, on a worker thread.
    pub async fn read<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.0.readers.run(move |conn| job(conn)).await.inspect_err(|error| self.note(error))
    }

    /// The same for metrics, status and the dashboard, on connections of their own: whoever looks never keeps the relay or
    /// the inbox waiting, and a stuck loop cannot freeze what is shown of it.
    pub async fn look<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Connection) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.0.lookers.run(move |conn| job(conn)).await.inspect_err(|error| self.note(error))
    }

    /// Runs `job` on the one connection that writes, on a worker thread. For the writer actor only: everybody else
    /// hands it a job. A dropped future does not stop the job.
    pub async fn with_writer<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Connection) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.0.writer.run(job).await.inspect_err(|error| self.note(error))
    }

    /// Remembers an error that says that the file cannot be trusted any more: from then on nothing is written to it.
    pub fn note(&self, error: &StoreError) {
        if error.is_fatal() {
            let first = if error.is_damage() { &self.0.damage } else { &self.0.loss };
            let _ = first.set(error.clone());
        }
    }

    /// Such an error, once there is one. Damage goes first: it needs a person, and after the others a new start helps.
    pub async fn failed(&self) -> StoreError {
        tokio::select! {
            biased;
            damage = self.0.damage.wait() => damage.clone(),
            loss = self.0.loss.wait() => loss.clone(),
        }
    }

    /// False where a replicator writes the log back.
    pub(super) fn minds_log(&self) -> bool {
        self.0.log_patience.is_some()
    }

    pub(super) fn anchor(&self) -> &Anchor {
        &self.0.anchor
    }

    /// Waits until what was written back is on the disk. See [`wal::Body`].
    pub(super) fn sync_body(&self) {
        self.0.body.sync();
    }

    /// Pauses our connections so that a process that commits continuously can restart the WAL. Returns whether it can.
    ///
    /// The WAL restarts when a checkpoint has copied all of it and nobody reads it at the next write. The application's
    /// automatic checkpoints achieve that on their own, but not while the relay reads and commits after each of its commits.
    pub(super) async fn let_log_restart(&self) -> bool {
        let holders = self.holders();
        // no restart can happen while another process reads an old snapshot
        if holders.locks().stale != 0 || !holders.is_writing_or_checkpointing() {
            return false;
        }
        let restart = async {
            let _paused = tokio::join!(self.0.writer.reserve_all(), self.0.readers.reserve_all());
            self.anchor().let_go();
            let first = holders.header();
            loop {
                let header = holders.header();
                if header.bytes() < crate::limits::LOG_LARGE || header.checkpointed == header.frames {
                    return true;
                }
                if header.commits.wrapping_sub(first.commits) > RESTART_COMMITS {
                    return false;
                }
                tokio::time::sleep(POLL).await;
            }
        };
        tokio::time::timeout(RESTART_TIME, restart).await.unwrap_or(false)
    }

    /// Writes the log back into the database and cuts its file, where no reader needs it.
    pub async fn tidy_log(&self) -> Result<Tidied> {
        let Some(patience) = self.0.log_patience else { return Ok(Tidied::NotOurs) };
        let store = self.clone();
        tokio::task::spawn_blocking(move || {
            // Waiting for the write lock blocks the application's own checkpoints, so it ends when the WAL grows fast.
            let (writers, limit) = (store.clone(), store.holders().header().bytes() + growth::STEP);
            let is_calm = move |store: &Store| store.holders().header().bytes() < limit;
            let others_write =
                move || (writers.holders().is_writing() || writers.writes().beside_cut()) && is_calm(&writers);
            let cut = || {
                store.sync_body();
                // truncation fails deferred transactions just as a commit does
                let begun = Instant::now();
                let has_readers =
                    || matches!(store.holders().locks(), locks if locks.current != 0 && !locks.is_writing);
                while has_readers() && is_calm(&store) && begun.elapsed() < TRUNCATE_YIELD {
                    std::thread::sleep(POLL);
                }
                store.writes().cut()
            };
            store.anchor().lend(|conn| wal::tidy(conn, patience, Box::new(others_write), cut))
        })
        .await
        .unwrap_or_else(|e| Err(StoreError::Crashed(format!("while writing the log back: {e}"))))
        .inspect_err(|error| self.note(error))
    }

    /// Who writes, we or others.
    pub fn writes(&self) -> &Writes {
        &self.0.writes
    }

    pub(super) fn yielder(&self) -> &Yielder {
        &self.0.yielder
    }

    pub(super) fn log_growth(&self) -> &LogGrowth {
        &self.0.log_growth
    }

    /// From now on the writer keeps the relay's transactions from this ear.
    pub(super) fn stay_unheard(&self, ear: Arc<Ear>) {
        let _ = self.0.ear.set(ear);
    }

    /// Who must not hear the relay's transactions.
    pub(super) fn ear(&self) -> Option<&Ear> {
        self.0.ear.get().map(Arc::as_ref)
    }

    /// Other processes that hold locks now.
    pub fn holders(&self) -> &Holders {
        &self.0.holders
    }

    /// Compares what stands at the path, and at the path of its write-ahead log, with what was opened. Two stats,
    /// about 2 us: before write transactions and now and then.
    ///
    /// # Errors
    /// [`StoreError::Replaced`]: every write from now on would go to a file that nobody else sees. The error that was noted,
    /// where there is one.
    pub fn assert_in_place(&self) -> Result<()> {
        let inner = &*self.0;
        if let Some(noted) = inner.damage.get().or_else(|| inner.loss.get()) {
            return Err(noted.clone());
        }
        let now = Identity::of(&connection::sidecar(&inner.path, "-wal"));
        let mut known = inner.wal.lock().unwrap_or_else(PoisonError::into_inner);
        if Identity::of(&inner.path) != Some(inner.file) || (known.is_some() && *known != now) {
            let replaced = StoreError::Replaced { path: inner.path.clone() };
            self.note(&replaced);
            return Err(replaced);
        }
        *known = now;
        Ok(())
    }

    /// Waits until everything that is committed is on the disk: what others committed without a sync too. Holds no lock of
    /// the database, so that nobody waits for the disk with us.
    ///
    /// # Errors
    /// [`StoreError::Unsynced`], [`StoreError::Replaced`]: both are fatal. What is committed stands although it may never
    /// reach the disk, and a later sync says nothing of it (Linux tells of a failed write once).
    pub fn sync_log(&self) -> Result<()> {
        let path = connection::sidecar(&self.0.path, "-wal");
        let mut log = self.0.log.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Identity::of(&path).ok_or_else(|| StoreError::Replaced { path: self.0.path.clone() })?;
        let unsynced =
            |error: std::io::Error| StoreError::Unsynced { path: self.0.path.clone(), why: error.to_string() };
        let file = match log.take().filter(|(known, _)| *known == now) {
            Some((_, file)) => file,
            None => File::open(&path).map_err(unsynced)?,
        };
        file.sync_data().map_err(unsynced)?;
        *log = Some((now, file));
        Ok(())
    }

    /// Bytes of the write-ahead log, by stat; 0 where there is none.
    pub fn wal_bytes(&self) -> u64 {
        std::fs::metadata(connection::sidecar(&self.0.path, "-wal")).map_or(0, |m| m.len())
    }
}

/// A -shm that may only be read opens well and refuses the first write, for as long as any connection of the process
/// has it open: so it is found out here.
fn prove_writable(conn: &Connection) -> Result<()> {
    connection::set_patience(Duration::ZERO);
    match conn.execute_batch("BEGIN IMMEDIATE; ROLLBACK").step("write the database") {
        // whoever holds the lock can write, and so can we afterwards
        Err(StoreError::Busy(_)) => Ok(()),
        other => other,
    }
}

/// Connections of one kind.
///
/// deadpool looks at each connection that it hands out again, which takes two ways to a worker thread and back: longer
/// than reading an event. So what is in order after its job stays `ready` and does not go through the pool again.
#[derive(Debug)]
struct Connections {
    pool: Pool,
    access: Access,
    settings: Settings,
    /// As many as there may be connections.
    turns: Semaphore,
    ready: Mutex<Vec<Object>>,
}

impl Connections {
    fn new(path: &Path, access: Access, settings: Settings, size: usize) -> Result<Self> {
        // deadpool's manager opens with CREATE; the mode in the URI overrules it
        let manager = Manager::from_config(&Config::new(connection::uri(path, access)), Runtime::Tokio1);
        let pool = Pool::builder(manager).max_size(size).runtime(Runtime::Tokio1).build();
        let pool = pool.map_err(|e| StoreError::Crashed(format!("cannot make the connection pool: {e}")))?;
        Ok(Self { pool, access, settings, turns: Semaphore::new(size), ready: Mutex::default() })
    }

    fn ready(&self) -> std::sync::MutexGuard<'_, Vec<Object>> {
        self.ready.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for running jobs, and keeps new ones waiting until the result is dropped. `None`: the pool is closed.
    async fn reserve_all(&self) -> Option<SemaphorePermit<'_>> {
        self.turns.acquire_many(u32::try_from(self.pool.status().max_size).unwrap_or(u32::MAX)).await.ok()
    }

    async fn close(&self) {
        let Some(_all) = self.reserve_all().await else { return };
        self.turns.close();
        self.ready().clear();
        for conn in self.pool.retain(|_, _| false).removed {
            let _ = conn.interact(super::close_in_place).await;
        }
    }

    async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut Connection) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let _turn = self.turns.acquire().await.map_err(|error| StoreError::Crashed(error.to_string()))?;
        let ready = self.ready().pop();
        let is_of_pool = ready.is_none();
        let conn = match ready {
            Some(conn) => conn,
            None => self.pool.get().await.map_err(|error| match error {
                PoolError::Backend(cause) => StoreError::at("open a connection", cause),
                other => StoreError::Crashed(other.to_string()),
            })?,
        };
        let (access, settings) = (self.access, self.settings);
        let work = move |conn: &mut Connection| -> (Result<T>, bool) {
            let cache = |()| if access == Access::Read { connection::cache_little(conn) } else { Ok(()) };
            // one of the pool may be new
            if is_of_pool && let Err(error) = connection::configure(conn, access, &settings).and_then(cache) {
                return (Err(error), false);
            }
            connection::set_patience(settings.busy_timeout);
            let answer = job(conn);
            // a transaction that was left open holds the lock, or an old snapshot
            let is_in_order = conn.is_autocommit() || conn.execute_batch("ROLLBACK").is_ok();
            (answer, is_in_order)
        };
        let answer = conn.interact(work).await;
        match answer {
            Ok((answer, true)) => {
                self.ready().push(conn);
                answer
            }
            Ok((answer, false)) => {
                // it could not be set up, or keeps a transaction: nobody else gets it
                drop(Object::take(conn));
                answer
            }
            // back to the pool, which discards it
            Err(InteractError::Panic(panic)) => Err(StoreError::panicked(&*panic)),
            Err(InteractError::Cancelled) => Err(StoreError::Crashed("the runtime is shutting down".into())),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use outboxd_core::schema;

    async fn fresh() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        schema::init(&path, "test", false).unwrap();
        let options = StoreOptions { busy_timeout: Duration::from_millis(100), ..StoreOptions::new(path) };
        let store = Store::open(&options).await.unwrap();
        (dir, store)
    }

    #[tokio::test]
    async fn a_file_without_our_tables_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let missing = Store::open(&StoreOptions::new(&path)).await.unwrap_err();
        assert!(matches!(missing, StoreError::NoFile { .. }), "{missing:?}");
        Connection::open(&path).unwrap().execute_batch("CREATE TABLE t (a)").unwrap();
        let error = Store::open(&StoreOptions::new(&path)).await.unwrap_err();
        assert!(matches!(error, StoreError::NoTables { .. }), "{error:?}");
    }

    #[tokio::test]
    async fn a_leaked_transaction_does_not_keep_the_lock() {
        let (_dir, store) = fresh().await;
        store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE").step("begin")).await.unwrap();
        store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE; COMMIT").step("begin again")).await.unwrap();
    }

    #[tokio::test]
    async fn whoever_looks_does_not_wait_for_those_who_read() {
        let (_dir, store) = fresh().await;
        let (release, held) = std::sync::mpsc::channel::<()>();
        let (held, begun) = (Arc::new(Mutex::new(held)), Arc::new(std::sync::Barrier::new(3)));
        let busy: Vec<_> = (0..2)
            .map(|_| {
                let (store, held, begun) = (store.clone(), held.clone(), begun.clone());
                let job = move |_: &Connection| {
                    begun.wait();
                    Ok(held.lock().unwrap().recv().is_err())
                };
                tokio::spawn(async move { store.read(job).await })
            })
            .collect();
        tokio::task::spawn_blocking(move || begun.wait()).await.unwrap();
        let look = store.look(|conn| conn.query_row("SELECT 1", [], |r| r.get::<_, i64>(0)).step("look"));
        assert_eq!(tokio::time::timeout(Duration::from_secs(10), look).await.expect("it waits").unwrap(), 1);
        drop(release);
        for reader in busy {
            assert!(reader.await.unwrap().unwrap());
        }
    }

    #[tokio::test]
    async fn a_panic_costs_one_job_only() {
        let (_dir, store) = fresh().await;
        let error = store.with_writer(|_| -> Result<()> { panic!("job of {}", "doom") }).await.unwrap_err();
        assert!(matches!(&error, StoreError::Crashed(text) if text == "job of doom"), "{error:?}");
        store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE; COMMIT").step("begin")).await.unwrap();
    }

    #[tokio::test]
    async fn a_busy_lock_is_told_after_the_time_asked_for() {
        let (_dir, store) = fresh().await;
        let other = Connection::open(store.path()).unwrap();
        other.execute_batch("BEGIN IMMEDIATE").unwrap();
        let error = store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE").step("begin")).await.unwrap_err();
        assert!(matches!(error, StoreError::Busy(_)), "{error:?}");
        // readers are not held up
        store
            .read(|conn| conn.query_row("SELECT count(*) FROM outbox_events", [], |_| Ok(())).step("read"))
            .await
            .unwrap();
    }

    #[tokio::test]
    async fn a_replaced_file_and_a_removed_log_are_noticed() {
        let (dir, store) = fresh().await;
        store.with_writer(|conn| conn.execute_batch("BEGIN IMMEDIATE; COMMIT").step("begin")).await.unwrap();
        store.assert_in_place().unwrap();
        store
            .with_writer(|conn| conn.execute_batch("INSERT INTO outboxd_meta VALUES ('x', 1)").step("write"))
            .await
            .unwrap();
        store.assert_in_place().unwrap();
        std::fs::remove_file(connection::sidecar(store.path(), "-wal")).unwrap();
        assert!(matches!(store.assert_in_place(), Err(StoreError::Replaced { .. })));
        assert!(matches!(store.failed().now_or_never(), Some(StoreError::Replaced { .. })), "the daemon ends");

        let (dir2, store) = fresh().await;
        store.assert_in_place().unwrap();
        std::fs::rename(store.path(), dir2.path().join("away.db")).unwrap();
        std::fs::write(store.path(), "").unwrap();
        assert!(matches!(store.assert_in_place(), Err(StoreError::Replaced { .. })));
        drop(dir);
    }

    #[tokio::test]
    async fn damage_is_told_before_a_loss() {
        let (_dir, store) = fresh().await;
        store.note(&StoreError::Replaced { path: store.path().into() });
        store.note(&StoreError::NotADatabase { path: store.path().into() });
        assert!(store.failed().await.is_damage());
    }
}
