//! Opens and closes a tenant's file without leaving descriptors or a WAL behind.
//!
//! SQLite's last connection checkpoints the WAL under an exclusive lock when it closes. The application must not meet
//! that lock after each of its events, so connections under a [`FileClaim`] skip that step. But while one of them is
//! open, the application's own last connection skips it too, and the user may then copy or rename a database whose
//! latest commits are in the WAL. The holder of a claim therefore truncates the WAL if it is the last to close it, or if
//! the application has stopped writing.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rusqlite::Connection;

use crate::platform;
use crate::sqlite::connection::{self, Access, ConnectionSettings, FileIdentity, sidecar};
use crate::sqlite::descriptors::{self, KeptFile, Reservation};
use crate::sqlite::error::{Result, StoreError, chain};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::orphaned_wal::MarkedBy;
pub use crate::sqlite::orphaned_wal::has_frames;
use crate::sqlite::{orphaned_wal, wal};

/// How long a process that has found us in its way may take to finish closing the file.
const CLOSE_TIME: Duration = Duration::from_micros(500);

/// The sole right, within this process, to use a file.
///
/// It must outlive every connection to the file: dropping it closes descriptors, which would release their locks.
#[derive(Debug)]
pub struct FileClaim {
    reservation: Reservation,
    /// `None` if the file cannot be opened, which the first connection explains.
    file: Option<Arc<KeptFile>>,
}

/// What the end of a claim has left in the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalState {
    Checkpointed,
    /// The database file lacks commits, or nobody is left to remove the WAL.
    NeedsCheckpoint,
}

impl FileClaim {
    /// # Errors
    /// Returns [`StoreError::Busy`] if the file or its path is claimed already, and [`StoreError::NoFile`],
    /// [`StoreError::NoAccess`] or [`StoreError::Unsuitable`] if there is no regular file to claim.
    pub fn acquire(path: &Path) -> Result<Self> {
        let found = path.canonicalize().and_then(|path| Ok((path.metadata()?, path)));
        let (metadata, canonical) = found.map_err(|_| StoreError::missing_or_inaccessible(path))?;
        if !metadata.is_file() {
            return Err(StoreError::Unsuitable { path: path.into(), why: "it is not a regular file".into() });
        }
        let Some(reservation) = Reservation::acquire(canonical, FileIdentity::of(&metadata)) else {
            let why = "outboxd is still closing the file, or has the file open under another name";
            return Err(StoreError::busy("open the database", why));
        };
        Ok(Self { file: descriptors::keep_open(&reservation.path), reservation })
    }

    /// Returns the canonical path that the file had when it was claimed.
    pub fn path(&self) -> &Path {
        &self.reservation.path
    }

    /// Returns whether the path still names the claimed file.
    pub fn is_in_place(&self) -> bool {
        FileIdentity::from_path(self.path()) == Some(self.reservation.identity)
    }

    /// Returns whether another process has the file open.
    pub fn is_shared(&self) -> bool {
        self.file.clone().is_some_and(|file| LockInspector::from(file).is_connected())
    }

    /// Returns the identity of the WAL. An open connection keeps it from being reused.
    pub fn wal_identity(&self) -> Option<FileIdentity> {
        FileIdentity::from_path(&self.wal_path())
    }

    /// Closes the last connection, and ends the claim as [`release`](Self::release) does.
    ///
    /// `wal` is the [identity](Self::wal_identity) of the WAL that the connection has opened. Pass false for
    /// `may_checkpoint` if the file is damaged. A replicator keeps its file open, so its WAL is left alone.
    pub fn close(self, conn: Connection, wal: Option<FileIdentity>, may_checkpoint: bool) -> WalState {
        if may_checkpoint {
            self.truncate_abandoned_wal(&conn);
        }
        if !self.is_in_place() && wal.is_some() && wal == self.wal_identity() {
            self.detach_wal();
        }
        drop(conn);
        self.empty_abandoned_wal(may_checkpoint);
        self.wal_state()
    }

    /// Empties the WAL if `conn` can write and no other process has the file open. This saves opening another connection.
    pub fn truncate_abandoned_wal(&self, conn: &Connection) {
        if is_writable(conn) && self.has_abandoned_wal() {
            truncate(conn);
        }
    }

    /// Ends the claim after all connections were closed, and empties the WAL unless another process has the file open.
    pub fn release(self, may_checkpoint: bool) {
        self.empty_abandoned_wal(may_checkpoint);
    }

    /// Empties the WAL although another process may have the file open. If that process has a transaction open, the WAL
    /// is only checkpointed. An `existing` connection is used if it can write.
    pub fn empty_wal(&self, existing: Option<&Connection>) {
        let settings = ConnectionSettings { busy_timeout: Duration::ZERO, autocheckpoint: true };
        let ensure_in_place =
            || if self.is_in_place() { Ok(()) } else { Err(StoreError::Replaced { path: self.path().into() }) };
        let truncate = |conn: &Connection| {
            ensure_in_place()?;
            connection::set_busy_timeout(settings.busy_timeout);
            wal::truncate_if_unused(conn, &self.wal_index(), ensure_in_place)
        };
        let truncated = match existing {
            Some(conn) if is_writable(conn) => truncate(conn),
            _ => connection::connect(self.path(), Access::Write, &settings).and_then(|conn| truncate(&conn)),
        };
        if let Err(error) = truncated {
            tracing::debug!(path = %self.path().display(), error = %chain(&error), "cannot truncate the WAL");
        }
    }

    pub fn wal_state(&self) -> WalState {
        // The process that has the file open deletes the WAL when it closes it.
        let is_settled = !has_frames(self.path()) || self.is_shared() && self.wal_index().header().is_checkpointed();
        if is_settled { WalState::Checkpointed } else { WalState::NeedsCheckpoint }
    }

    pub fn wal_index(&self) -> LockInspector {
        LockInspector::new(&sidecar(self.path(), "-shm"))
    }

    fn empty_abandoned_wal(&self, may_checkpoint: bool) {
        if !may_checkpoint || !has_frames(self.path()) {
            return;
        }
        if self.is_shared() {
            std::thread::sleep(CLOSE_TIME);
        }
        if self.has_abandoned_wal() {
            self.empty_wal(None);
        }
    }

    fn wal_path(&self) -> PathBuf {
        sidecar(self.path(), "-wal")
    }

    fn has_abandoned_wal(&self) -> bool {
        has_frames(self.path()) && !self.is_shared() && self.is_in_place()
    }

    /// Sets the WAL aside, and marks the database as incomplete, under its new name and in case it is put back. The daemon
    /// would otherwise write to the file, after which the WAL would be useless.
    fn detach_wal(&self) {
        // Two files can share the path of a marker.
        static MARKING: Mutex<()> = Mutex::new(());
        let _marking = MARKING.lock();
        let renamed = self.new_path();
        let Some(wal) = orphaned_wal::detach(self.path(), renamed.as_deref()) else { return };
        let Some(Ok(file)) = self.file.as_ref().and_then(|kept| kept.with(File::metadata)) else { return };
        let mark = |path: &Path, by| {
            if let Err(error) = orphaned_wal::mark_incomplete(path, &file, by, &wal) {
                tracing::warn!(database = %path.display(), %error, "cannot mark the file as incomplete");
            }
        };
        // A file that has been deleted and replaced does not return. If two files have swapped their names, the marker of
        // this path is needed for the other file.
        let may_return = renamed.is_some() || !self.path().exists();
        if may_return && orphaned_wal::missing_from(self.path()).is_none() {
            mark(self.path(), MarkedBy::SizeAndTime);
        }
        if let Some(renamed) = &renamed {
            mark(renamed, MarkedBy::Inode);
        }
    }

    /// Returns the path of a file that was renamed, or `None` if it was deleted.
    fn new_path(&self) -> Option<PathBuf> {
        let path = self.file.as_ref()?.with(platform::current_path)??;
        (FileIdentity::from_path(&path) == Some(self.reservation.identity)).then_some(path)
    }
}

fn is_writable(conn: &Connection) -> bool {
    conn.is_readonly("main") == Ok(false)
}

/// Truncates the WAL unless that means waiting for another process, which then has the file open and takes care of it.
fn truncate(conn: &Connection) {
    connection::set_busy_timeout(Duration::ZERO);
    if let Err(error) = wal::truncate(conn, Duration::ZERO, Box::new(|| false), || ()) {
        // Nothing is lost, and the next write reports a failing disk.
        tracing::debug!(path = conn.path(), error = %chain(&error), "cannot truncate the WAL");
    }
}
