//! Follows a database that the daemon has closed, without opening it.
//!
//! SQLite writes a database file only through its WAL or its journal, and touches or deletes that afterwards. A file that
//! is newer than both was therefore written by another tool, as when `cp` puts a backup over it.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::platform;
use crate::sqlite::connection::{FileIdentity, parent_dir, sidecar};
use crate::sqlite::descriptors::keep_open;
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::orphaned_wal::has_frames;
use crate::sqlite::stamp::FileStamp;

/// How long a program that still has the file open for writing may pause in the middle of a copy.
const COPY_PAUSE: Duration = Duration::from_secs(2);

/// The offset of the number of pages in a database's header (sqlite.org/fileformat.html, section 1.3).
const PAGE_COUNT_OFFSET: u64 = 28;

/// A database as it was when its last connection in this process was closed.
#[derive(Debug)]
pub struct ClosedFile {
    path: PathBuf,
    identity: FileIdentity,
    stamp: FileStamp,
}

/// Whether a closed database is still as it was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileState {
    /// The file alone has every commit, and they are the same.
    Unchanged,
    /// There may be new commits.
    Changed,
}

impl ClosedFile {
    /// Returns `None` while the WAL has frames, or the file is so new that another write might not change its times.
    pub fn new(path: &Path) -> Option<Self> {
        let read_at = SystemTime::now();
        let identity = FileIdentity::from_path(path)?;
        let stamp = FileStamp::read(path)?;
        let is_ready = stamp.is_settled(read_at) && !has_frames(path);
        is_ready.then(|| Self { path: path.into(), identity, stamp })
    }

    /// Takes two `stat` calls if nothing has changed.
    ///
    /// # Errors
    /// Returns [`StoreError::Replaced`] or [`StoreError::Overwritten`].
    pub fn check(&self) -> Result<FileState> {
        let stamp = FileStamp::read(&self.path);
        if stamp == Some(self.stamp) {
            return Ok(FileState::Unchanged);
        }
        if FileIdentity::from_path(&self.path) != Some(self.identity) {
            return Err(StoreError::Replaced { path: self.path.clone() });
        }
        let is_written = stamp.is_some_and(|stamp| stamp.has_database_writes_since(&self.stamp));
        if is_written && was_written_without_sqlite(&self.path) {
            return Err(StoreError::Overwritten { path: self.path.clone() });
        }
        Ok(FileState::Changed)
    }
}

fn was_written_without_sqlite(path: &Path) -> bool {
    let Ok(database) = path.metadata() else { return false };
    let locks = LockInspector::new(path);
    let is_newest = match sidecar(path, "-wal").metadata() {
        Ok(wal) if wal.len() > 0 => return false,
        Ok(wal) => FileStamp::of_file(&database).is_newer_than(&wal),
        // A transaction in rollback mode writes the database before it deletes its journal.
        Err(_) if locks.has_transaction() => return false,
        Err(_) => parent_dir(path).metadata().is_ok_and(|parent| FileStamp::of_file(&database).is_newer_than(&parent)),
    };
    is_newest || is_incomplete(path, &locks) && !locks.has_transaction()
}

/// Returns whether a program other than SQLite may be in the middle of writing the database. This process must have no
/// connection to it.
pub fn is_being_overwritten(path: &Path) -> bool {
    let (Ok(database), Some(file)) = (path.metadata(), keep_open(path)) else { return false };
    let locks = LockInspector::from(file.clone());
    if locks.has_transaction() {
        return false;
    }
    let is_recent = FileStamp::of_file(&database).is_younger_than(COPY_PAUSE, SystemTime::now());
    let may_have_writer = || file.with(platform::is_open_for_writing).flatten() != Some(false);
    is_incomplete(path, &locks) || is_recent && may_have_writer()
}

/// Returns whether the file is shorter than its header says.
fn is_incomplete(path: &Path, file: &LockInspector) -> bool {
    let Some(pages) = file.bytes_at(PAGE_COUNT_OFFSET).map(u32::from_be_bytes) else { return true };
    let expected = u64::from(pages) * file.database_header().page_bytes();
    path.metadata().is_ok_and(|database| database.len() < expected)
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;
    use rusqlite::config::DbConfig;

    use super::*;

    /// Returns a database that is closed as the daemon closes it, and the contents of an earlier backup.
    fn closed() -> (tempfile::TempDir, ClosedFile, Vec<u8>) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        Connection::open(&path).unwrap().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (a)").unwrap();
        let backup = std::fs::read(&path).unwrap();
        let conn = Connection::open(&path).unwrap();
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).unwrap();
        conn.execute_batch("INSERT INTO t VALUES (1); PRAGMA wal_checkpoint(TRUNCATE)").unwrap();
        drop(conn);
        (dir, settled(&path), backup)
    }

    fn settled(path: &Path) -> ClosedFile {
        std::iter::repeat_with(|| ClosedFile::new(path)).flatten().next().unwrap()
    }

    fn request(file: &ClosedFile, sql: &str) {
        Connection::open(&file.path).unwrap().execute_batch(sql).unwrap();
    }

    #[test]
    fn requests_of_an_application_are_no_restore() {
        let (_dir, file, _) = closed();
        request(&file, "SELECT * FROM t");
        assert_eq!(file.check().unwrap(), FileState::Unchanged);
        for sql in ["INSERT INTO t VALUES (2)", "VACUUM", "PRAGMA journal_mode = DELETE", "DELETE FROM t"] {
            request(&file, sql);
            assert_eq!(file.check().unwrap(), FileState::Changed, "{sql}");
        }
    }

    #[test]
    fn backup_that_is_copied_over_the_file_is_recognized_with_or_without_a_wal() {
        for has_wal in [true, false] {
            let (_dir, mut file, backup) = closed();
            if !has_wal {
                request(&file, "INSERT INTO t VALUES (2)");
                file = settled(&file.path);
            }
            std::fs::write(&file.path, backup).unwrap();
            assert!(matches!(file.check(), Err(StoreError::Overwritten { .. })), "{has_wal}");
        }
    }

    #[test]
    fn copy_is_in_progress_until_the_file_has_all_its_pages() {
        let (_dir, file, backup) = closed();
        for length in [0, 10, backup.len() - 1] {
            std::fs::write(&file.path, &backup[..length]).unwrap();
            assert!(is_being_overwritten(&file.path), "{length}");
        }
        std::fs::write(&file.path, &backup).unwrap();
        assert!(!is_incomplete(&file.path, &LockInspector::new(&file.path)));
    }
}
