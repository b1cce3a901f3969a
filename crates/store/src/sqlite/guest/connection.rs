//! A short-lived, ordinary connection to the application's database. The caller must ask the [gate](super::gate) first.
//!
//! If this connection is the last to close, it checkpoints and removes the WAL, as the `sqlite3` shell does.

use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::RwLockReadGuard;
use rusqlite::Connection;
use rusqlite::config::DbConfig;

use super::gate::{self, FileState, Writers};
use super::reader::explain;
use crate::sqlite::connection::{self, ConnectionSettings, FileIdentity, sidecar};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::separate_wal::{self, ExpendableCommits};
use crate::sqlite::{descriptors, orphaned_wal};

/// The busy timeout covers a read that collides with a commit in rollback mode, or with a connection that is closing.
/// Checkpoints are left to the application or its replicator.
const SETTINGS: ConnectionSettings =
    ConnectionSettings { busy_timeout: Duration::from_millis(25), autocheckpoint: false };

#[derive(Debug)]
pub(super) struct GuestConnection {
    /// `None` only during `drop`.
    conn: Option<Connection>,
    /// The canonical path.
    pub(super) path: PathBuf,
    identity: Option<FileIdentity>,
    wal: Option<FileIdentity>,
    /// Whether another process, the *peer*, held the locks of a WAL-mode connection when this connection was opened.
    had_peer: bool,
    /// Our commits to the WAL. They prune the log or change the triggers, so losing them loses no event.
    pub(super) commits: ExpendableCommits,
    _descriptors: RwLockReadGuard<'static, ()>,
}

impl GuestConnection {
    /// Opens the file, which rolls back a hot journal. The schema is not parsed.
    pub(super) fn open(path: &Path, busy_timeout: Duration) -> Result<Self> {
        let _descriptors = descriptors::postpone_closing();
        let path = path.canonicalize().map_err(|error| explain(&error, path))?;
        let identity = FileIdentity::from_path(&path);
        let had_peer = LockInspector::new(&path).database_header().is_wal && gate::has_locked_wal(&path);
        let conn = connection::open_as_guest(&path, &ConnectionSettings { busy_timeout, ..SETTINGS })?;
        let wal = FileIdentity::from_path(&sidecar(&path, "-wal"));
        Ok(Self {
            conn: Some(conn),
            path,
            identity,
            wal,
            had_peer,
            commits: ExpendableCommits::default(),
            _descriptors,
        })
    }

    /// Opens the file, and holds a read transaction until the result is dropped.
    pub(super) fn with_shared_lock(path: &Path) -> Result<Self> {
        const STEP: &str = "take the shared lock";
        let opened = Self::open(path, SETTINGS.busy_timeout)?;
        opened.conn().execute_batch("BEGIN").step(STEP)?;
        opened.conn().query_row("PRAGMA schema_version", [], |_| Ok(())).step(STEP)?;
        Ok(opened)
    }

    pub(super) fn conn(&self) -> &Connection {
        self.conn.as_ref().expect("the connection is taken only when this is dropped")
    }

    /// Returns whether the peer's locks, on which the gate relied, are gone. The peer has either closed the file or
    /// lost its locks. The two cases cannot be told apart while this connection also has the WAL open.
    pub(super) fn has_lost_peer(&self) -> bool {
        self.had_peer && !gate::has_locked_wal(&self.path)
    }

    /// Fails unless the path still names the file that was opened.
    pub(super) fn ensure_in_place(&self) -> Result<()> {
        if FileIdentity::from_path(&self.path) != self.identity {
            return Err(StoreError::Replaced { path: self.path.clone() });
        }
        Ok(())
    }
}

impl Drop for GuestConnection {
    /// Closes without removing the WAL if there was a peer, because the peer may have lost its locks and still be using
    /// the WAL. If the peer has closed the file instead, this connection prevented it from removing the WAL. In that
    /// case a second connection is opened and closed, which removes the WAL. If it is unknown which case applies, the
    /// WAL stays until the application has used the file again.
    fn drop(&mut self) {
        if self.ensure_in_place().is_err() {
            // The database was replaced. SQLite would leave the old WAL in place, where it corrupts the new database.
            if self.wal.is_some() && self.wal == FileIdentity::from_path(&sidecar(&self.path, "-wal")) {
                orphaned_wal::detach(&self.path, None);
            }
            return;
        }
        if !self.had_peer {
            drop(self.conn.take());
            // A program that has connected meanwhile has prevented the checkpoint, and may have a separate WAL.
            if self.commits.exist() && orphaned_wal::has_frames(&self.path) {
                separate_wal::handle_remaining_wal(&self.path, &self.commits);
            }
            return;
        }
        // SQLite rejects only an unknown option.
        let _ = self.conn().set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true);
        drop(self.conn.take());
        let state = FileState::read(&self.path);
        if let Ok(FileState::UnlockedWal { writers: Writers::None, .. }) = state {
            // If this fails, the next connection recovers the WAL.
            let _ = connection::open_as_guest(&self.path, &SETTINGS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_that_replaces_the_open_one_does_not_inherit_its_wal() {
        let dir = tempfile::tempdir().unwrap();
        let [path, backup] = ["a.db", "backup.db"].map(|name| dir.path().join(name));
        for file in [&path, &backup] {
            Connection::open(file).unwrap().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (a)").unwrap();
        }
        let guest = GuestConnection::open(&path, Duration::ZERO).unwrap();
        guest.conn().execute_batch("INSERT INTO t VALUES (1)").unwrap();
        std::fs::rename(&backup, &path).unwrap();
        drop(guest);
        assert!(!sidecar(&path, "-wal").exists());
        assert_eq!(orphaned_wal::of_database(&path).len(), 1);
    }
}
