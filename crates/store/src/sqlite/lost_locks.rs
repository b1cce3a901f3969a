//! Recognizes a process that uses a WAL without SQLite's locks, before an ordinary connection is opened.
//!
//! A process loses its locks on a file when it reads that file without SQLite, for example to archive its directory.
//! The next process that connects finds no lock, and truncates the -shm file while it is still mapped.

use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::platform;
use crate::sqlite::connection::sidecar;
use crate::sqlite::descriptors::{KeptFile, keep_open};
use crate::sqlite::locks::{LockInspector, MAPPED_LOCK};
use crate::sqlite::orphaned_wal::link_target;

/// What is wrong, and the remedy.
pub(super) const EXPLANATION: &str = "a process has the database's WAL open without SQLite's locks, and another \
    connection could crash that process; restart the application. An application loses its locks when it reads its own \
    database as a plain file, for example to make a backup";

/// A process that forks or exits briefly has the WAL open without a lock.
const SAMPLES: usize = 500;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

/// A process that connects has the WAL open for some microseconds before it locks the -shm file.
const CONNECTING_SAMPLES: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LostLocks {
    /// No lock is known to be lost.
    None,
    /// Our connection would delete the live WAL if it checkpointed when it closes.
    OnDatabase,
    /// Even a read-only connection would truncate the -shm file, which the process has mapped.
    All,
}

impl LostLocks {
    pub(super) fn of(database: &Path) -> Self {
        let database = link_target(database);
        for _ in 0..SAMPLES {
            match Self::sample(&database) {
                Self::All => std::thread::sleep(SAMPLE_INTERVAL),
                other => return other,
            }
        }
        Self::All
    }

    fn sample(database: &Path) -> Self {
        let is_locked = || LockInspector::new(database).is_connected();
        if has_wal_writers(database) != Some(true) || is_locked() {
            return Self::None;
        }
        if LockInspector::new(&sidecar(database, "-shm")).is_mapped() {
            // A process may have connected between the two checks.
            return if is_locked() { Self::None } else { Self::OnDatabase };
        }
        if platform::is_written_by_this_process(&sidecar(database, "-wal")) { Self::None } else { Self::All }
    }
}

/// Returns `None` if this user may not ask.
fn has_wal_writers(database: &Path) -> Option<bool> {
    let wal = File::open(sidecar(database, "-wal")).ok()?;
    platform::is_open_for_writing(&wal)
}

/// Returns whether this process could recognize another that has lost its locks.
pub fn can_detect(database: &Path) -> bool {
    has_wal_writers(database).is_some()
}

/// Returns whether a process has the WAL open, but no lock on the database. This process must have no connection.
pub fn has_unlocked_user(database: &Path) -> bool {
    let locks = LockInspector::new(database);
    // A process may disconnect between the two checks of one sample.
    (0..2).all(|_| has_wal_writers(database) == Some(true) && !locks.is_connected())
}

/// Keeps a new connection from truncating the -shm file. The WAL index in that file must be up to date.
#[derive(Debug)]
pub struct IndexLock(Arc<KeptFile>);

impl IndexLock {
    /// Takes the lock by which SQLite recognizes an index that is in use.
    pub fn acquire(database: &Path) -> Option<Self> {
        let index = keep_open(&sidecar(database, "-shm"))?;
        let is_locked = index.with(|file| platform::set_shared_lock(file, MAPPED_LOCK, true))?;
        is_locked.then(|| Self(index))
    }

    /// Takes that lock in place of a process that has lost it, if there is one. This process must have no connection.
    pub fn replace_lost(database: &Path) -> Option<Self> {
        let locks = LockInspector::new(database);
        let index = LockInspector::new(&sidecar(database, "-shm"));
        for _ in 0..CONNECTING_SAMPLES {
            // In exclusive locking mode, a process writes the WAL without updating the -shm file.
            let is_lost = !index.is_mapped() && !locks.is_exclusive() && has_wal_writers(database) == Some(true);
            if !is_lost {
                return None;
            }
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        Self::acquire(database)
    }
}

impl Drop for IndexLock {
    fn drop(&mut self) {
        self.0.with(|file| platform::set_shared_lock(file, MAPPED_LOCK, false));
    }
}
