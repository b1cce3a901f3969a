//! The reader's connection to the application's file.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Transaction};

use crate::capture::cursor;
use crate::sqlite::claim::{FileClaim, has_frames};
use crate::sqlite::connection::{self, Access, ConnectionSettings, FileIdentity, sidecar};
use crate::sqlite::disk_space::DiskSpace;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::journal::Journal;
use crate::sqlite::locks::LockInspector;
use crate::sqlite::stamp::FileStamp;
use crate::sqlite::writes::guest::{GuestWriter, Urgency};
use crate::sqlite::{permissions, wal};

/// How long a read waits for a lock, such as that of a commit in rollback mode or of a connection that is closing.
const READ_TIMEOUT: Duration = Duration::from_millis(25);

const SETTINGS: ConnectionSettings = ConnectionSettings { busy_timeout: READ_TIMEOUT, autocheckpoint: false };

/// What the header and the locks of the file show. Finding that out takes no lock and creates no file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    pub(super) journal: Journal,
    /// In rollback mode, another process has a write transaction open.
    pub(super) is_reserved: bool,
    /// In WAL mode, another process has the file open.
    pub(super) is_shared: bool,
}

impl Probe {
    /// Probes a file that the reader does not have open. Returns `None` if there is none.
    pub(super) fn read(path: &Path) -> Option<Self> {
        FileClaim::acquire(path).ok().map(|claim| Self::of(&claim))
    }

    fn of(claim: &FileClaim) -> Self {
        let locks = claim.locks();
        // SQLite uses a WAL that is not empty whatever the header says.
        let is_wal = locks.database_header().is_wal || has_frames(claim.path());
        let journal = if is_wal { Journal::Wal } else { Journal::Rollback };
        Self { journal, is_reserved: !is_wal && locks.is_reserved(), is_shared: is_wal && locks.is_connected() }
    }
}

/// Whether an open file is still the one that its path names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placement {
    Unchanged,
    /// Its -wal or -shm file was deleted, and the database may be next.
    LostSidecar,
    /// It was deleted, replaced or overwritten, or has another journal mode.
    Replaced,
}

/// The owner, group and mode of a database, which SQLite gives to the -wal and -shm files that it creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ownership {
    user: u32,
    group: u32,
    mode: u32,
}

/// What the reader knows about the file in each journal mode.
#[derive(Debug)]
enum Mode {
    Wal {
        sidecars: Sidecars,
        index: LockInspector,
    },
    /// The stamp and the commit counter when the file was last checked.
    Rollback {
        stamp: Option<FileStamp>,
        commits: u32,
    },
}

/// The identities of the -wal and -shm files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sidecars {
    wal: Option<FileIdentity>,
    shm: Option<FileIdentity>,
}

impl Sidecars {
    /// `database` must be canonical.
    pub(super) fn read(database: &Path) -> Self {
        let identity = |suffix| FileIdentity::from_path(&sidecar(database, suffix));
        Self { wal: identity("-wal"), shm: identity("-shm") }
    }

    pub(super) fn exist(self) -> bool {
        self.wal.is_some() && self.shm.is_some()
    }
}

/// The file while it is open. The connection is declared first, because it must close before the claim ends.
#[derive(Debug)]
pub(super) struct ApplicationFile {
    /// It is read-only in rollback mode, because a writable connection rolls back a hot journal at its first read.
    pub(super) conn: Connection,
    claim: FileClaim,
    mode: Mode,
}

impl ApplicationFile {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let claim = claim(path)?;
        let expected = Probe::of(&claim).journal;
        let rollback =
            Mode::Rollback { stamp: FileStamp::read(claim.path()), commits: claim.locks().database_header().commits };
        let access = if expected == Journal::Wal { Access::Write } else { Access::Read };
        let conn = connection::open_as_guest(claim.path(), access, &SETTINGS)?;
        cursor::substitute_collations(&conn).step("configure the connection")?;
        let mode = match Journal::of(&conn)? {
            found if found != expected => return Err(StoreError::Conflict("the journal mode has changed".into())),
            Journal::Rollback => rollback,
            Journal::Wal => Mode::Wal {
                sidecars: Sidecars::read(claim.path()),
                index: LockInspector::new(&sidecar(claim.path(), "-shm")),
            },
        };
        Ok(Self { conn, claim, mode })
    }

    /// Opens a file that has an empty WAL which no process uses.
    pub(super) fn open_if_abandoned(path: &Path) -> Option<Self> {
        let canonical = path.canonicalize().ok()?;
        let has_empty_wal = Sidecars::read(&canonical).exist() && !has_frames(&canonical);
        if has_empty_wal && !Probe::read(path)?.is_shared { Self::open(path).ok() } else { None }
    }

    /// Rolls back the transaction that a crash has interrupted, as the application's next connection would.
    pub(super) fn roll_back_hot_journal(path: &Path) -> Result<()> {
        let claim = claim(path)?;
        connection::open_as_guest(claim.path(), Access::Write, &SETTINGS).map(drop)
    }

    pub(super) fn path(&self) -> &Path {
        self.claim.path()
    }

    /// Returns the free space on its disk, which is unlimited if the file system does not report it.
    pub(super) fn free_bytes(&self) -> u64 {
        let disk = DiskSpace::of(self.path()).filter(|disk| disk.total > 0);
        disk.map_or(u64::MAX, |disk| disk.free)
    }

    pub(super) fn ownership(&self) -> Option<Ownership> {
        let metadata = self.path().metadata().ok()?;
        Some(Ownership { user: metadata.uid(), group: metadata.gid(), mode: metadata.mode() })
    }

    pub(super) fn journal(&self) -> Journal {
        match self.mode {
            Mode::Wal { .. } => Journal::Wal,
            Mode::Rollback { .. } => Journal::Rollback,
        }
    }

    pub(super) fn probe(&self) -> Probe {
        match self.mode {
            // The open connection keeps the file in WAL mode.
            Mode::Wal { .. } => Probe { journal: Journal::Wal, is_reserved: false, is_shared: self.claim.is_shared() },
            Mode::Rollback { .. } => Probe::of(&self.claim),
        }
    }

    /// Checks what has happened to the file since the last call. `current` is its stamp.
    pub(super) fn check_placement(&mut self, current: Option<FileStamp>) -> Placement {
        if !self.claim.is_in_place() {
            return Placement::Replaced;
        }
        match &mut self.mode {
            Mode::Wal { sidecars, .. } if Sidecars::read(self.claim.path()) == *sidecars => Placement::Unchanged,
            Mode::Wal { .. } => Placement::LostSidecar,
            Mode::Rollback { stamp, .. } if *stamp == current => Placement::Unchanged,
            Mode::Rollback { stamp, commits } => {
                // SQLite trusts its cache while the counters in the header are the same. A file that was written without
                // a commit may have been overwritten by one that has the same counters.
                let header = self.claim.locks().database_header();
                let has_commit = header.commits > *commits && !header.is_wal;
                *stamp = current;
                *commits = header.commits;
                if has_commit { Placement::Unchanged } else { Placement::Replaced }
            }
        }
    }

    fn is_in_place(&self) -> bool {
        let has_sidecars = match &self.mode {
            Mode::Wal { sidecars, .. } => Sidecars::read(self.path()) == *sidecars,
            Mode::Rollback { .. } => true,
        };
        has_sidecars && self.claim.is_in_place()
    }

    /// Fails unless the path still names this file. A transaction calls it just before it commits.
    pub(super) fn ensure_in_place(&self) -> Result<()> {
        if self.is_in_place() { Ok(()) } else { Err(StoreError::Replaced { path: self.path().into() }) }
    }

    /// Returns whether another process has a write transaction open.
    pub(super) fn is_writing(&self) -> bool {
        match &self.mode {
            Mode::Wal { index, .. } => index.is_writing(),
            Mode::Rollback { .. } => self.claim.locks().is_reserved(),
        }
    }

    /// Begins a read transaction.
    pub(super) fn snapshot(&self) -> Result<Transaction<'_>> {
        connection::set_busy_timeout(READ_TIMEOUT);
        self.conn.unchecked_transaction().step("begin a read transaction")
    }

    /// Runs `read` in an open snapshot, and fails if a program that ignores locks, such as `cp`, has written meanwhile.
    pub(super) fn read_undisturbed<T>(&self, read: impl FnOnce() -> Result<T>) -> Result<T> {
        if self.journal() == Journal::Wal {
            return read();
        }
        let before = FileStamp::read(self.path());
        let result = read()?;
        if FileStamp::read(self.path()) != before {
            return Err(StoreError::Conflict("the file is being overwritten".into()));
        }
        Ok(result)
    }

    /// Brings every visible commit to disk.
    pub(super) fn sync(&self) -> Result<()> {
        self.journal().sync(self.path())
    }

    /// Calls `job` with a writer for a series of transactions.
    pub(super) fn with_writer<T>(
        &self,
        urgency: Urgency,
        job: impl FnOnce(&mut GuestWriter<'_>) -> Result<T>,
    ) -> Result<T> {
        match self.mode {
            Mode::Wal { .. } => job(&mut GuestWriter::new(&self.conn, urgency)?),
            Mode::Rollback { .. } => {
                let conn = connection::open_as_guest(self.path(), Access::Write, &SETTINGS)?;
                job(&mut GuestWriter::new(&conn, urgency)?)
            }
        }
    }

    /// Returns whether the WAL is not empty, and checkpoints are not left to a replicator.
    pub(super) fn needs_checkpoint(&self) -> bool {
        self.journal() == Journal::Wal && has_frames(self.path()) && connection::may_checkpoint(self.path())
    }

    /// Empties the WAL, unless another process has a transaction open. That one may be copying the file.
    pub(super) fn checkpoint(&self) {
        let Mode::Wal { index, .. } = &self.mode else { return };
        if !index.is_writing_or_checkpointing() && index.reader().is_none() {
            // Nothing is lost if this fails, and it is tried again.
            let _ = wal::truncate_if_unused(&self.conn, index, || self.ensure_in_place());
        }
    }

    /// Lets SQLite remove an empty WAL and its index if this is the last connection when it closes.
    pub(super) fn remove_sidecars_at_close(&self) {
        if !has_frames(self.path()) && self.is_in_place() {
            // They merely stay if this fails.
            let _ = self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false);
        }
    }

    /// Closes the file. While the reader had it open, the application's last connection has left its commits in the WAL,
    /// so the reader moves them into the file, unless that `is_damaged`.
    pub(super) fn close(self, is_damaged: bool) {
        let Mode::Wal { sidecars, index } = &self.mode else { return };
        if !is_damaged && self.is_in_place() && !self.claim.is_shared() && index.header().frames > 0 {
            self.checkpoint();
        }
        self.claim.close(self.conn, sidecars.wal, !is_damaged);
    }
}

/// Claims a file, unless opening it would harm the application.
fn claim(path: &Path) -> Result<FileClaim> {
    let claim = FileClaim::acquire(path)?;
    // SQLite would delete the WAL or the journal of an empty file, although the database may be copied next.
    if claim.path().metadata().is_ok_and(|file| file.len() == 0) {
        return Err(StoreError::Unsuitable { path: path.into(), why: "it is empty; start the application".into() });
    }
    // The application must be able to write the files that SQLite creates beside the database.
    let denial = permissions::diagnose_foreign_sidecars(claim.path());
    match denial.or_else(|| permissions::diagnose_permissions(claim.path())) {
        Some(why) => Err(StoreError::NoAccess { why }),
        None => Ok(claim),
    }
}
