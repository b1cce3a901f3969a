//! Reads snapshots of a database without a lock, and keeps a snapshot only if the file did not change meanwhile.
//!
//! A *job* is the closure that runs its queries on a snapshot. A job may see torn pages, so it must have no side
//! effects.

use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::{Connection, ffi};

use super::connection::GuestConnection;
use super::files::{Files, Version};
use super::gate::{self, Request};
use super::session::{STEP, SchemaId, Session};
use super::vfs::UnlockedConnection;
use crate::platform;
use crate::sqlite::connection::{self, FileIdentity, sidecar};
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::journal::{Journal, lock_directory};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::separate_wal::{self, Sidecars};
use crate::sqlite::stamp::FINE_GRANULARITY;
use crate::sqlite::{descriptors, permissions};

/// How long a reader retries without a lock before it reads a snapshot under SQLite's shared lock.
pub const PATIENCE: Duration = Duration::from_secs(5);

/// An ordinary commit holds the exclusive lock for less time than this.
pub const LONG_LOCK: Duration = Duration::from_secs(1);

/// The pause before a command repeats a snapshot.
const RETRY: Duration = Duration::from_micros(500);

/// The number of attempts under one shared lock. Several are needed, because in WAL mode the lock still allows one
/// checkpoint or one restart of the WAL.
const LOCKED_ATTEMPTS: usize = 4;

/// Whether a read that makes no progress may take SQLite's shared lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locking {
    AsLastResort,
    Never,
}

impl Locking {
    pub fn of_capture(is_read_only: bool) -> Self {
        if is_read_only { Self::Never } else { Self::AsLastResort }
    }
}

/// The outcome of one snapshot.
#[derive(Debug, PartialEq, Eq)]
pub enum Attempt<T> {
    Kept(T),
    Failed(Obstacle),
}

/// Why an attempt to read a snapshot has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The file changed while it was being read, so the snapshot was discarded.
    Changed,
    /// Another process holds the exclusive lock. `commits` changes with each commit, which distinguishes one long
    /// transaction from a series of short transactions.
    Locked { commits: u32 },
    /// An interrupted transaction has not been rolled back.
    HotJournal,
}

/// A connection in a read transaction, and the state of the file when the transaction began.
#[derive(Debug)]
pub struct Snapshot<'a> {
    pub(super) conn: &'a UnlockedConnection,
    pub(super) files: &'a Files,
    pub journal: Journal,
    pub identity: FileIdentity,
    pub schema: SchemaId,
    /// Changes with each commit.
    pub commits: u32,
    /// Another process had a write transaction open. The notification of that transaction's commit may already have
    /// arrived.
    pub is_writing: bool,
    /// The file is in WAL mode, and another process has it open.
    pub is_shared: bool,
    /// The last change to the database or its WAL was not a commit. The change may be the first part of a restore.
    pub is_overwritten: bool,
}

impl Deref for Snapshot<'_> {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.conn.conn()
    }
}

/// A job whose type is erased, so that the code around it is compiled only once.
type BoxedJob<'a> = Box<dyn FnOnce(&Snapshot<'_>) -> Result<()> + 'a>;

/// Reads the database at one path. It creates, writes and deletes no file.
#[derive(Debug)]
pub struct GuestReader {
    path: PathBuf,
    locking: Locking,
    session: Option<Session>,
    /// The canonical path and the identity of the file whose descriptors are open.
    opened: Option<(PathBuf, FileIdentity)>,
    last_kept: Option<KeptState>,
    /// The version of the database file when it was last synced in WAL mode.
    synced_version: Option<Version>,
}

/// The state of the database file at the last snapshot that was kept.
#[derive(Debug)]
struct KeptState {
    version: Version,
    commits: u32,
    is_overwritten: bool,
}

impl GuestReader {
    /// Creates a reader. The file is not opened until the first snapshot.
    pub fn new(path: &Path) -> Self {
        Self::with_locking(path, Locking::AsLastResort)
    }

    pub fn with_locking(path: &Path, locking: Locking) -> Self {
        Self { path: path.into(), locking, session: None, opened: None, last_kept: None, synced_version: None }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn locking(&self) -> Locking {
        self.locking
    }

    pub fn is_open(&self) -> bool {
        self.opened.is_some()
    }

    /// Runs `job` on one snapshot, without a lock.
    ///
    /// # Errors
    /// Fails if the file cannot be opened. An error of SQLite or of `job` is returned only if the snapshot was kept.
    pub fn try_read<T>(&mut self, job: impl FnOnce(&Snapshot<'_>) -> Result<T>) -> Result<Attempt<T>> {
        self.attempt(false, job)
    }

    /// Like [`try_read`](Self::try_read), but holds SQLite's shared lock meanwhile if the gate allows that.
    pub fn try_read_locked<T>(
        &mut self,
        request: Request,
        mut job: impl FnMut(&Snapshot<'_>) -> Result<T>,
    ) -> Result<Attempt<T>> {
        let is_allowed = self.locking == Locking::AsLastResort && matches!(gate::check(&self.path, request), Ok(None));
        let lock = if is_allowed { GuestConnection::with_shared_lock(&self.path).ok() } else { None };
        if lock.is_none() {
            return self.try_read(job);
        }
        for _ in 1..LOCKED_ATTEMPTS {
            match self.attempt(true, &mut job)? {
                Attempt::Failed(Obstacle::Changed) => std::thread::sleep(RETRY),
                other => return Ok(other),
            }
        }
        self.attempt(true, job)
    }

    /// Repeats `job` until its snapshot is kept. Takes the shared lock only after [`PATIENCE`] has passed.
    ///
    /// # Errors
    /// [`StoreError::Busy`] if the file stays locked. Also fails for a hot journal, and as [`Self::try_read`] does.
    pub fn read<T>(&mut self, mut job: impl FnMut(&Snapshot<'_>) -> Result<T>) -> Result<T> {
        let started = Instant::now();
        let mut obstacle = Obstacle::Changed;
        let mut obstacle_since = started;
        let mut uses_lock_directory = false;
        loop {
            let attempt = if started.elapsed() < PATIENCE {
                self.try_read(&mut job)?
            } else {
                self.try_read_locked(Request::explicit(uses_lock_directory), &mut job)?
            };
            match attempt {
                Attempt::Kept(result) => return Ok(result),
                Attempt::Failed(new) if new != obstacle => {
                    obstacle = new;
                    obstacle_since = Instant::now();
                }
                Attempt::Failed(_) => {}
            }
            uses_lock_directory |= self.opened.as_ref().is_some_and(|(path, _)| lock_directory(path).is_dir());
            match obstacle {
                Obstacle::HotJournal if obstacle_since.elapsed() >= LONG_LOCK => {
                    return Err(StoreError::with_code(
                        STEP,
                        ffi::SQLITE_READONLY_ROLLBACK,
                        "the database has a hot journal, left by an interrupted transaction",
                    ));
                }
                Obstacle::Locked { .. } if obstacle_since.elapsed() >= PATIENCE => {
                    let why = "that process holds the exclusive lock, or has left a .lock directory beside the file";
                    return Err(StoreError::busy(STEP, why));
                }
                _ if started.elapsed() >= 3 * PATIENCE => {
                    return Err(StoreError::busy(
                        STEP,
                        "that process never stops writing for long enough to allow a consistent read",
                    ));
                }
                _ => std::thread::sleep(RETRY),
            }
        }
    }

    fn attempt<T>(&mut self, has_lock: bool, job: impl FnOnce(&Snapshot<'_>) -> Result<T>) -> Result<Attempt<T>> {
        let mut output = None;
        let attempt = self.read_once(has_lock, Box::new(|snapshot| job(snapshot).map(|value| output = Some(value))));
        let is_denied = matches!(attempt, Err(StoreError::NoAccess { .. }));
        // The default error advises granting write permission, which a read-only capture does not need.
        if is_denied
            && self.locking == Locking::Never
            && let Some(why) = permissions::diagnose_reading(&self.path)
        {
            return Err(StoreError::NoAccess { why });
        }
        Ok(match attempt? {
            Attempt::Kept(()) => Attempt::Kept(output.expect("a snapshot is kept only after its job")),
            Attempt::Failed(obstacle) => Attempt::Failed(obstacle),
        })
    }

    fn read_once(&mut self, has_lock: bool, job: BoxedJob<'_>) -> Result<Attempt<()>> {
        let path = self.path.canonicalize().map_err(|error| explain(&error, &self.path))?;
        if self.session.is_none() {
            connection::check_suitable(&path)?;
        }
        // Check the locks before reading the header of the WAL index. In the opposite order, a transaction could commit
        // in between, and would be neither in the snapshot nor reported as open.
        let shm = LockInspector::new(&sidecar(&path, "-shm"));
        let is_writing_to_wal = shm.is_writing();
        let is_index_live = shm.is_index_live();
        let mut files = Files::open(&path).map_err(|error| explain(&error, &path))?;
        if !files.version.is_reliable() && !has_lock {
            std::thread::sleep(FINE_GRANULARITY);
            files = Files::open(&path).map_err(|error| explain(&error, &path))?;
        }
        self.opened = Some((path, files.identity()));
        if let Some(obstacle) = find_obstacle(&files, has_lock)? {
            return Ok(Attempt::Failed(obstacle));
        }

        let journal = files.journal();
        let is_wal = journal == Journal::Wal;
        let identity = files.identity();
        let commits = if is_wal { shm.header().commits } else { files.header.commits };
        let is_writing = if is_wal { is_writing_to_wal } else { files.locks().is_reserved() };
        let is_shared = is_wal && files.locks().is_connected();
        let is_overwritten = !is_shared && self.is_overwritten(&files);
        let files = Arc::new(files);
        let attempt = Session::run(&mut self.session, &files, is_index_live, |conn, schema| {
            let files = &files;
            job(&Snapshot { conn, files, journal, identity, schema, commits, is_writing, is_shared, is_overwritten })
        });
        let Some(result) = attempt else { return Ok(Attempt::Failed(Obstacle::Changed)) };
        self.last_kept =
            Some(KeptState { version: files.version.clone(), commits: files.header.commits, is_overwritten });
        result.map(Attempt::Kept).map_err(|error| error.with_path(&self.path))
    }

    fn is_overwritten(&self, files: &Files) -> bool {
        match (files.journal(), &self.last_kept) {
            // SQLite writes a WAL without an index only in exclusive locking mode.
            (Journal::Wal, _) => files.has_wal() && files.index().is_none(),
            (Journal::Rollback, None) => false,
            (Journal::Rollback, Some(kept)) if files.header.commits > kept.commits => false,
            (Journal::Rollback, Some(kept)) => kept.is_overwritten || files.version.differs_from(&kept.version),
        }
    }

    /// See [`separate_wal::exists`]. A file that was closed stays closed.
    pub fn has_separate_wal(&self, sidecars: Sidecars) -> bool {
        let Ok(path) = self.path.canonicalize() else { return false };
        let Some(identity) = FileIdentity::from_path(&path) else { return false };
        let exists = separate_wal::exists(&path, sidecars);
        if !self.is_open() {
            descriptors::close(path, identity);
        }
        exists
    }

    /// Syncs every commit that a snapshot has shown to disk, whatever the application's `synchronous` setting.
    pub fn sync(&mut self) -> Result<()> {
        let path = self.path.canonicalize().map_err(|error| explain(&error, &self.path))?;
        Journal::Wal.sync(&path)?;
        // By now, a checkpoint may have moved those commits into the database file.
        let files = Files::open(&path).map_err(|error| explain(&error, &path))?;
        let is_synced = self.synced_version.as_ref().is_some_and(|synced| files.version.is_same_as(synced));
        if !is_synced {
            Journal::Rollback.sync(&path)?;
        }
        self.synced_version = (files.journal() == Journal::Wal).then_some(files.version);
        Ok(())
    }

    /// Closes the descriptors, which otherwise stay open for as long as the file exists. This process must have no
    /// connection to the file outside this module, because closing a descriptor drops that connection's locks.
    pub fn close(&mut self) {
        self.session = None;
        if let Some((path, identity)) = self.opened.take() {
            descriptors::close(path, identity);
        }
    }
}

fn find_obstacle(files: &Files, has_lock: bool) -> Result<Option<Obstacle>> {
    let locked = Obstacle::Locked { commits: files.header.commits };
    if files.is_locked() {
        return Ok(Some(locked));
    }
    if files.has_hot_journal().map_err(|error| explain(&error, &files.path))? {
        // The journal may belong to another thread of this process, for example during an erasure. A process cannot see
        // its own locks.
        let is_own = platform::is_written_by_this_process(&sidecar(&files.path, "-journal"));
        return Ok(Some(if is_own { locked } else { Obstacle::HotJournal }));
    }
    let can_be_checked = files.version.is_reliable() || has_lock;
    Ok(if can_be_checked { None } else { Some(Obstacle::Changed) })
}

/// Converts the error of opening a database or one of its sidecar files.
pub(super) fn explain(error: &io::Error, database: &Path) -> StoreError {
    let code = match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::NotADirectory => return StoreError::missing_or_inaccessible(database),
        io::ErrorKind::PermissionDenied => ffi::SQLITE_CANTOPEN,
        _ => ffi::SQLITE_IOERR,
    };
    StoreError::with_code("open the database", code, &error.to_string()).with_path(database)
}
