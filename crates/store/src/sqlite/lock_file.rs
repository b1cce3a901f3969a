//! The leader's lock file, `<db>.outboxd.lock`, and the rules for opening any lock file beside a database.
//!
//! The leader holds an `flock` on the file for as long as it lives, so its death is detected immediately. The database
//! file itself is never locked here, because its POSIX locks belong to SQLite.

pub mod sent;

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rusqlite::Connection;
use rustix::fs::{FlockOperation, OFlags};

use crate::sqlite::connection::sidecar;
use crate::sqlite::error::{Result, StoreError};
use crate::sqlite::permissions;

/// The leader's lock, released on drop.
#[derive(Debug)]
pub struct LeaderLock {
    file: Arc<File>,
    /// Whether no leader had recorded a source before the lock was acquired.
    pub is_new: bool,
    /// Whether the previous leader left no clean-shutdown marker, because of a crash, a kill or a power failure.
    pub previous_crashed: bool,
}

/// The clean-shutdown marker in the lock file. It tells the next leader that the events in flight caused no crash.
const CLEAN_SHUTDOWN: &[u8] = b"ended\n";

/// The offset of the source in the lock file, after [`CLEAN_SHUTDOWN`]. It is stored there to survive a migration that
/// drops our tables. It ends at the first newline, so the rest of a longer, earlier source is ignored.
const SOURCE_OFFSET: u64 = 8;

/// Returns the source under which the last leader published, if known. It survives a takeover, a crash and a restore.
pub fn last_source(database: &Path) -> Option<String> {
    let contents = std::fs::read(lock_path(database)).ok()?;
    let rest = contents.get(SOURCE_OFFSET as usize..)?;
    let end = rest.iter().position(|&byte| byte == b'\n')?;
    let source = std::str::from_utf8(&rest[..end]).ok()?;
    (!source.is_empty() && !source.contains(char::is_control)).then(|| source.to_owned())
}

/// Returns the path of a database's lock file.
pub fn lock_path(database: &Path) -> PathBuf {
    sidecar(database, ".outboxd.lock")
}

impl LeaderLock {
    /// Acquires the lock, or returns `None` if another process holds it. Clears the clean-shutdown marker and keeps the
    /// rest of the file.
    ///
    /// # Errors
    /// Returns [`StoreError::Unsuitable`] if the lock file cannot be created or locked for any other reason.
    pub fn try_acquire(database: &Path) -> Result<Option<Self>> {
        let unsuitable = |what: &str, e: &dyn std::fmt::Display| StoreError::Unsuitable {
            path: lock_path(database),
            why: format!("{what}: {e}"),
        };
        let file = open(database, true).map_err(|e| unsuitable("the lock file cannot be opened", &e))?;
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {
                let mut marker = [0; CLEAN_SHUTDOWN.len()];
                let previous_crashed = file.read_exact_at(&mut marker, 0).is_err() || marker != CLEAN_SHUTDOWN;
                if !previous_crashed {
                    // Overwriting needs free space only on a copy-on-write file system. If it fails there, one crash
                    // goes uncounted, which is no reason not to lead.
                    let _ = file.write_all_at(&[0; CLEAN_SHUTDOWN.len()], 0);
                }
                let is_new = last_source(database).is_none();
                Ok(Some(Self { file: Arc::new(file), is_new, previous_crashed }))
            }
            Err(rustix::io::Errno::WOULDBLOCK) => Ok(None),
            Err(e) => Err(unsuitable("the lock file cannot be locked", &e)),
        }
    }

    /// Stores the source for [`last_source`].
    pub fn record_source(&self, source: &str) {
        // This can fail on a full disk, which matters only if our tables are dropped too.
        let _ = self.file.write_all_at(format!("{source}\n").as_bytes(), SOURCE_OFFSET);
    }

    /// Applies the database's ownership to a lock file that was created before the database.
    pub fn copy_permissions(&self, database: &Path) {
        copy_permissions(&self.file, database);
    }

    /// Writes the clean-shutdown marker, even if the results of the events in flight could not be recorded.
    pub fn mark_clean_shutdown(&self) {
        // On failure, the shutdown counts as a crash. Three of those only slow down the affected events.
        let _ = self.file.write_all_at(CLEAN_SHUTDOWN, 0);
    }
}

impl Drop for LeaderLock {
    fn drop(&mut self) {
        unlock(&self.file);
    }
}

/// Closing the file is not enough to release an `flock`: a child that another thread is spawning shares the lock until
/// its `exec`.
pub fn unlock(file: &File) {
    let _ = rustix::fs::flock(file, FlockOperation::Unlock);
}

fn open(database: &Path, create: bool) -> io::Result<File> {
    open_lock_file(&lock_path(database), database, create)
}

/// Opens a lock file, rejecting links and special files: the directory may belong to another user, and we may be root.
///
/// Anyone who can open the file can lock it and block every relay, so only users who may write the database get access.
pub fn open_lock_file(path: &Path, database: &Path, create: bool) -> io::Result<File> {
    let file = File::options()
        .create(create)
        .truncate(false)
        .read(true)
        .write(create)
        .mode(0o600)
        .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed())
        .open(path)
        .map_err(|error| match error.raw_os_error() {
            Some(code) if code == rustix::io::Errno::LOOP.raw_os_error() => {
                io::Error::other("it is a symbolic link; remove it")
            }
            _ => error,
        })?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.nlink() > 1 {
        return Err(io::Error::other("it has several hard links or is not a regular file; remove it"));
    }
    if create {
        copy_permissions(&file, database);
    }
    Ok(file)
}

fn copy_permissions(file: &File, database: &Path) {
    if let Ok(metadata) = std::fs::metadata(database) {
        let mode = if metadata.mode() & 0o020 > 0 { 0o660 } else { 0o600 };
        // This fails harmlessly if another user of the database created the file.
        let _ = permissions::set_ownership(file, (metadata.uid(), metadata.gid()), mode);
    }
}

/// Returns whether a leader is running for this connection's database. Returns true if that cannot be determined.
pub fn has_leader(conn: &Connection) -> bool {
    conn.path().is_some_and(|path| is_locked(Path::new(path)))
}

/// Returns whether a process holds the leader's lock. Returns true if that cannot be determined.
pub fn is_locked(database: &Path) -> bool {
    match open(database, false) {
        Ok(file) => rustix::fs::flock(&file, FlockOperation::NonBlockingLockShared).map(|()| unlock(&file)).is_err(),
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Returns whether a daemon relays the database, whichever control socket it has.
pub fn has_relay(database: &Path) -> bool {
    is_locked(&database.canonicalize().unwrap_or_else(|_| database.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_is_exclusive_and_records_clean_shutdown() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        assert!(!is_locked(&db));
        let first = LeaderLock::try_acquire(&db).unwrap();
        assert!(first.is_some() && is_locked(&db));
        assert!(LeaderLock::try_acquire(&db).unwrap().is_none());
        drop(first);
        assert!(!is_locked(&db));
        let second = LeaderLock::try_acquire(&db).unwrap().unwrap();
        assert!(second.previous_crashed);
        assert_eq!(last_source(&db), None);
        second.record_source("plant-a");
        assert_eq!(last_source(&db).as_deref(), Some("plant-a"));
        second.mark_clean_shutdown();
        assert_eq!(last_source(&db).as_deref(), Some("plant-a"));
        drop(second);
        let third = LeaderLock::try_acquire(&db).unwrap().unwrap();
        assert!(!third.previous_crashed);
        drop(third);
        assert!(
            LeaderLock::try_acquire(&db).unwrap().unwrap().previous_crashed,
            "the marker applies only to the leader that wrote it"
        );
    }

    #[test]
    fn source_survives_a_takeover_until_another_is_recorded() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        let acquire = || LeaderLock::try_acquire(&db).unwrap().unwrap();
        acquire().record_source("a-long-source");
        acquire().mark_clean_shutdown();
        let lock = acquire();
        assert_eq!(last_source(&db).as_deref(), Some("a-long-source"));
        lock.record_source("short");
        assert_eq!(last_source(&db).as_deref(), Some("short"));
    }

    #[test]
    fn dropping_the_lock_releases_it_despite_an_inherited_descriptor() {
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        let lock = LeaderLock::try_acquire(&db).unwrap().unwrap();
        // A duplicate shares the lock just as the descriptor of a forked child does.
        let _inherited = lock.file.try_clone().unwrap();
        drop(lock);
        assert!(LeaderLock::try_acquire(&db).unwrap().is_some());
    }

    #[test]
    fn lock_file_rejects_links_and_follows_database_permissions() {
        use std::os::unix::fs::{PermissionsExt, symlink};
        let dir = tempfile::tempdir().unwrap();
        let db = dir.path().join("a.db");
        let other = dir.path().join("other");
        std::fs::write(&other, "precious").unwrap();
        symlink(&other, lock_path(&db)).unwrap();
        let error = LeaderLock::try_acquire(&db).unwrap_err().to_string();
        assert!(error.contains("remove it") && is_locked(&db), "{error}");
        std::fs::remove_file(lock_path(&db)).unwrap();
        std::fs::hard_link(&other, lock_path(&db)).unwrap();
        assert!(LeaderLock::try_acquire(&db).is_err());
        assert_eq!(std::fs::read_to_string(&other).unwrap(), "precious");
        std::fs::remove_file(lock_path(&db)).unwrap();
        for (database, lock) in [(0o644, 0o600), (0o660, 0o660), (0o640, 0o600), (0o600, 0o600)] {
            std::fs::write(&db, "").unwrap();
            std::fs::set_permissions(&db, std::fs::Permissions::from_mode(database)).unwrap();
            drop(LeaderLock::try_acquire(&db).unwrap().unwrap());
            let mode = std::fs::metadata(lock_path(&db)).unwrap().mode() & 0o777;
            assert_eq!(mode, lock, "database mode {database:o}");
        }
    }
}
