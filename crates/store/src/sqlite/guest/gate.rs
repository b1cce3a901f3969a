//! Decides whether outboxd may open an ordinary connection to another program's database now.
//!
//! SQLite trusts the locks that it sees. If it sees no locks, it rolls back a journal, resets the WAL index, and
//! deletes the WAL when the connection closes. These steps destroy the work of a program that uses the files without
//! SQLite's locks.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use super::files::Files;
use super::reader::explain;
use crate::sqlite::connection::sidecar;
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::journal::{self, Journal, lock_directory};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::separate_wal::{self, Sidecars};
use crate::sqlite::{descriptors, lost_locks, permissions};
use crate::{platform, suggest};

/// How long the files must have been unchanged before the daemon opens them, if a restore may be in progress.
pub const STABLE: Duration = Duration::from_secs(5);

/// Replaces [`STABLE`] for an operator's request, which is unlikely to coincide with a restore.
const STABLE_ON_REQUEST: Duration = Duration::from_secs(1);

/// How long a command waits for the gate.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3);

/// How many samples in a row must fail before the gate refuses. One is not enough, because a connection that is opening
/// or closing briefly has the files open without their locks.
const SAMPLES: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// What the caller knows about the file.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub occasion: Occasion,
    /// A lock directory has been seen beside the file.
    pub uses_lock_directory: bool,
}

impl Request {
    pub fn explicit(uses_lock_directory: bool) -> Self {
        Self { occasion: Occasion::Explicit, uses_lock_directory }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Occasion {
    /// A command, or the first installation of the triggers.
    Explicit,
    /// The daemon's own upkeep.
    Routine {
        /// The files have been unchanged for [`STABLE`].
        is_stable: bool,
        /// The last change to the files was not a commit.
        is_overwritten: bool,
    },
}

/// Why the file must not be opened now. Displays as the reason and the remedy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("{}", lost_locks::EXPLANATION)]
    LostLocks,
    #[error(
        "the application locks the database with a .lock directory, which outboxd's own locks would ignore; stop the \
         application, run `{prune}` and `{maintenance}` as the owner of the database, and consider setting \
         capture.read_only, with which outboxd never writes to the database",
        prune = suggest!(DbPrune), maintenance = suggest!(Maintenance, "--", "true")
    )]
    LockDirectory,
    #[error(
        "the database's -wal or -journal file has to be recovered, but a process has the files open for writing \
         without a lock; let that process finish, or let the application read its database, and do not delete any of \
         the files"
    )]
    OpenForWriting,
    #[error(
        "no process has locked the database's -wal or -journal file, and outboxd cannot tell whether that file is in \
         use; start or restart the application, or run outboxd as the owner of the database"
    )]
    UseUnknown,
    #[error(
        "the database has just been changed and is not locked, so a restore may be in progress; wait a few seconds"
    )]
    Unstable,
    #[error("{}", separate_wal::EXPLANATION)]
    SeparateWal,
    #[error("{}", journal::SUPER_JOURNAL)]
    SuperJournal,
}

impl Refusal {
    /// Returns whether the refusal persists even if the application goes on using its database.
    pub fn needs_operator(self) -> bool {
        matches!(self, Self::LostLocks | Self::LockDirectory | Self::SeparateWal)
    }

    pub fn into_error(self, database: &Path) -> StoreError {
        StoreError::Unsuitable { path: database.into(), why: format!("a write is not safe now, because {self}") }
    }
}

/// Whether another process has a file open for writing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Writers {
    None,
    Some,
    /// The check is not possible. It needs Linux, and the rights of the file's owner.
    Unknown,
}

impl Writers {
    fn of(path: &Path, is_open_for_writing: Option<bool>) -> Self {
        match is_open_for_writing {
            Some(false) => Self::None,
            _ if !path.exists() || platform::is_written_by_this_process(path) => Self::None,
            Some(true) => Self::Some,
            None => Self::Unknown,
        }
    }

    /// Where no user can check, only the operator can know that the application is stopped.
    fn counts_as_closed(self) -> bool {
        self == Self::None || self == Self::Unknown && !platform::HAS_LEASES
    }

    fn of_database(database: &Path) -> Self {
        let kept = descriptors::keep_open(database);
        Self::of(database, kept.and_then(|kept| kept.with(platform::is_open_for_writing)?))
    }

    fn of_sidecar(database: &Path, suffix: &str) -> Self {
        let path = sidecar(database, suffix);
        let file = std::fs::File::open(&path).ok();
        Self::of(&path, file.as_ref().and_then(platform::is_open_for_writing))
    }
}

/// What the files and their locks show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileState {
    /// A driver has locked the database by creating a `.lock` directory.
    HasLockDirectory,
    /// The database is in WAL mode, and another connection holds the locks that prevent our connection from recovering
    /// or deleting anything.
    Connected,
    /// Another program may have commits in a WAL that this process cannot see.
    HasSeparateWal,
    /// The database has neither a WAL nor a hot journal.
    Plain(Journal),
    /// A WAL exists, but no connection holds its locks. `writers` refers to the -wal file.
    UnlockedWal { has_frames: bool, writers: Writers },
    /// An interrupted transaction has left a rollback journal. `writers` refers to the -journal file.
    HotJournal { writers: Writers },
    /// The hot journal belongs to a commit to several databases.
    HasSuperJournal,
}

impl FileState {
    /// `database` must be canonical.
    pub(super) fn read(database: &Path) -> Result<Self> {
        if separate_wal::exists(database, Sidecars::Maintained) {
            return Ok(Self::HasSeparateWal);
        }
        let files = Files::open(database).map_err(|error| explain(&error, database))?;
        if lock_directory(database).is_dir() {
            return Ok(Self::HasLockDirectory);
        }
        if files.has_hot_journal().map_err(|error| explain(&error, database))? {
            if journal::has_super_journal(database) {
                return Ok(Self::HasSuperJournal);
            }
            return Ok(Self::HotJournal { writers: Writers::of_sidecar(database, "-journal") });
        }
        let wal = sidecar(database, "-wal");
        if files.journal() == Journal::Rollback || !wal.exists() {
            return Ok(Self::Plain(files.journal()));
        }
        // SQLite coordinates the connections of one process without file locks.
        if has_locked_wal(database) || platform::is_written_by_this_process(&wal) {
            return Ok(Self::Connected);
        }
        Ok(Self::UnlockedWal { has_frames: files.has_wal(), writers: Writers::of_sidecar(database, "-wal") })
    }
}

/// Returns whether another process holds the locks of a connection in WAL mode. The lock on the database prevents other
/// connections from deleting the WAL. The lock on the -shm file prevents them from truncating the -shm file.
pub(super) fn has_locked_wal(database: &Path) -> bool {
    let locks = LockInspector::new(database);
    locks.is_exclusive() || locks.is_connected() && LockInspector::new(&sidecar(database, "-shm")).is_mapped()
}

/// Returns why the file must not be opened, or `None` if it may be opened. `database_writers` is called only if the
/// decision depends on its result.
fn decide(
    state: FileState,
    request: Request,
    is_stable: bool,
    database_writers: impl Fn() -> Writers,
) -> Option<Refusal> {
    let is_explicit = request.occasion == Occasion::Explicit;
    let is_overwritten = matches!(request.occasion, Occasion::Routine { is_overwritten: true, .. });
    if request.uses_lock_directory && !(is_explicit && database_writers().counts_as_closed()) {
        return Some(Refusal::LockDirectory);
    }
    match state {
        FileState::HasLockDirectory => Some(Refusal::LockDirectory),
        FileState::HasSeparateWal => Some(Refusal::SeparateWal),
        FileState::HasSuperJournal => Some(Refusal::SuperJournal),
        FileState::Connected => None,
        FileState::UnlockedWal { writers: Writers::Some, .. } => Some(Refusal::LostLocks),
        FileState::UnlockedWal { writers: Writers::Unknown, .. }
        | FileState::HotJournal { writers: Writers::Unknown } => Some(Refusal::UseUnknown),
        FileState::UnlockedWal { has_frames: true, writers } | FileState::HotJournal { writers } => {
            if !is_stable {
                Some(Refusal::Unstable)
            } else if writers == Writers::Some || database_writers() == Writers::Some {
                Some(Refusal::OpenForWriting)
            } else {
                None
            }
        }
        // An idle connection has the file open without a lock.
        FileState::Plain(Journal::Rollback) if !is_overwritten => None,
        // The writer is a program such as `cp`, or a connection that has not read anything yet.
        FileState::Plain(_) | FileState::UnlockedWal { has_frames: false, .. } => {
            let may_be_restored = !is_stable && database_writers() == Writers::Some;
            may_be_restored.then_some(Refusal::Unstable)
        }
    }
}

/// Returns why outboxd must not open an ordinary connection to the database now, or `None` if it may.
///
/// # Errors
/// The errors of [`check_access`].
pub fn check(database: &Path, request: Request) -> Result<Option<Refusal>> {
    check_access(database)?;
    let database = &database.canonicalize().map_err(|error| explain(&error, database))?;
    let sample = || {
        let state = FileState::read(database)?;
        let is_stable = match request.occasion {
            Occasion::Explicit => age(database) >= STABLE_ON_REQUEST,
            Occasion::Routine { is_stable, .. } => is_stable,
        };
        Ok(decide(state, request, is_stable, || Writers::of_database(database)))
    };
    for _ in 1..SAMPLES {
        if sample()?.is_none() {
            return Ok(None);
        }
        std::thread::sleep(SAMPLE_INTERVAL);
    }
    sample()
}

/// Like [`check`], but retries for a few seconds, and returns a refusal that persists as an error.
pub(super) fn wait(database: &Path, request: Request) -> Result<()> {
    let started = Instant::now();
    while let Some(refusal) = check(database, request)? {
        if started.elapsed() >= COMMAND_TIMEOUT {
            return Err(refusal.into_error(database));
        }
        std::thread::sleep(COMMAND_TIMEOUT / 100);
    }
    Ok(())
}

/// Fails unless this user can write the database without harm to its owner.
pub fn check_access(database: &Path) -> Result<()> {
    let canonical = database.canonicalize().map_err(|error| explain(&error, database))?;
    // SQLite would delete the WAL or the journal of an empty file, although a restore may be about to fill that file.
    check_not_empty(database)?;
    // The application must be able to write the files that SQLite creates beside the database.
    let denial = permissions::diagnose_foreign_sidecars(&canonical);
    match denial.or_else(|| permissions::diagnose_permissions(&canonical)) {
        Some(why) => Err(StoreError::NoAccess { why }),
        None => Ok(()),
    }
}

pub fn check_not_empty(database: &Path) -> Result<()> {
    if database.metadata().is_ok_and(|file| file.len() == 0) {
        return Err(StoreError::Unsuitable {
            path: database.into(),
            why: "the file is empty; start the application".into(),
        });
    }
    Ok(())
}

/// Returns the time since the last change of the database, its WAL or its journal. A restore cannot set the ctime back.
fn age(database: &Path) -> Duration {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let age_of = |suffix| {
        let file = sidecar(database, suffix).metadata().ok()?;
        let changed_at = Duration::new(file.ctime().try_into().ok()?, file.ctime_nsec().try_into().ok()?);
        Some(now.abs_diff(changed_at))
    };
    ["", "-wal", "-journal"].into_iter().filter_map(age_of).min().unwrap_or(Duration::MAX)
}

#[cfg(test)]
mod tests;
