//! The reader's connection to the application's file.

use std::io;
use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, Transaction};

use crate::sqlite::connection::{self, Access, ConnectionSettings, FileIdentity, Synchronous, sidecar};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::writes::yielder::Yielder;
use crate::sqlite::{permissions, wal};
use crate::tenants::claim::FileClaim;

/// How long a read waits for a lock, such as that of a connection that is closing, and how long a write does.
const READ_TIMEOUT: Duration = Duration::from_millis(25);
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// The file while it is open. The connection is declared first, because it must close before the claim ends.
#[derive(Debug)]
pub(super) struct ApplicationFile {
    pub(super) conn: Connection,
    claim: FileClaim,
    wal: Option<FileIdentity>,
    index: LockInspector,
}

impl ApplicationFile {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let claim = FileClaim::acquire(path)?;
        // SQLite would delete the WAL of an empty file, although the database may be copied next.
        if claim.path().metadata().is_ok_and(|file| file.len() == 0) {
            return Err(StoreError::Unsuitable { path: path.into(), why: "it is empty; start the application".into() });
        }
        // Opening the file would create -wal and -shm files, which the application must be able to write.
        let denial = permissions::diagnose_foreign_sidecars(claim.path());
        if let Some(why) = denial.or_else(|| permissions::diagnose_permissions(claim.path())) {
            return Err(StoreError::NoAccess { why });
        }
        let settings = ConnectionSettings { busy_timeout: READ_TIMEOUT, autocheckpoint: false };
        let conn = connection::open_without_conversion(claim.path(), Access::Write, &settings)?;
        // A sync under the write lock would make the application wait.
        connection::set_synchronous(&conn, Synchronous::Normal)?;
        Ok(Self { wal: claim.wal_identity(), index: LockInspector::new(&sidecar(claim.path(), "-shm")), conn, claim })
    }

    /// Returns whether the path still names this file and its WAL.
    pub(super) fn is_in_place(&self) -> bool {
        self.claim.is_in_place() && self.claim.wal_identity() == self.wal
    }

    pub(super) fn is_shared(&self) -> bool {
        self.claim.is_shared()
    }

    pub(super) fn is_writing(&self) -> bool {
        self.index.is_writing()
    }

    /// Begins a read transaction.
    pub(super) fn snapshot(&self) -> Result<Transaction<'_>> {
        connection::set_busy_timeout(READ_TIMEOUT);
        self.conn.unchecked_transaction().step("begin a read transaction")
    }

    /// Brings every visible commit to disk. Without a WAL, a checkpoint or the commit itself has done so.
    pub(super) fn sync(&self) -> Result<()> {
        // SQLite holds no lock on the WAL, so closing this descriptor is harmless.
        match std::fs::File::open(sidecar(self.claim.path(), "-wal")).and_then(|wal| wal.sync_data()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(StoreError::SyncFailed { path: self.claim.path().into(), why: error.to_string() })
            }
            _ => Ok(()),
        }
    }

    /// Converts the file to WAL mode, and returns whether that was necessary.
    pub(super) fn convert(&mut self) -> Result<bool> {
        connection::set_busy_timeout(WRITE_TIMEOUT);
        let is_converted = connection::ensure_wal_mode(&self.conn, self.claim.path())?;
        if is_converted {
            // The first read creates the WAL and its index.
            crate::schema::cookie(&self.conn)?;
            (self.wal, self.index) =
                (self.claim.wal_identity(), LockInspector::new(&sidecar(self.claim.path(), "-shm")));
        }
        Ok(is_converted)
    }

    /// Runs a write transaction in a gap between those of the application. If that `may_be_migrating`, it waits longer for
    /// one, because a data migration can read for seconds before its first write.
    pub(super) fn write<T>(&self, may_be_migrating: bool, job: impl Fn(&Transaction<'_>) -> Result<T>) -> Result<T> {
        connection::set_busy_timeout(WRITE_TIMEOUT);
        let yielder = Yielder::new(self.claim.path());
        if may_be_migrating {
            yielder.schema_changed();
        }
        loop {
            let tx = yielder.begin(&self.conn)?;
            let result = job(&tx)?;
            if !self.is_in_place() {
                return Err(StoreError::Replaced { path: self.claim.path().into() });
            }
            if yielder.may_commit(&tx)? {
                tx.commit().step("commit to the application's file")?;
                return Ok(result);
            }
        }
    }

    /// Closes the file. While the reader had it open, the application's last connection has left its commits in the WAL,
    /// so the reader moves them into the file, unless that `is_damaged`.
    pub(super) fn close(self, is_damaged: bool) {
        if !is_damaged && self.is_in_place() && !self.is_shared() && self.index.header().frames > 0 {
            // The next connection does it if this fails.
            let _ = wal::truncate_if_unused(&self.conn, &self.index, || Ok(()));
        }
        self.claim.close(self.conn, self.wal, !is_damaged);
    }
}
