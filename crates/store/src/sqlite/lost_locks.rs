//! Recognizes a process that uses a WAL without SQLite's locks, before an ordinary connection is opened.
//!
//! A process loses its locks on a file when it reads that file without SQLite, for example to archive its directory.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use crate::platform;
use crate::sqlite::connection::sidecar;
use crate::sqlite::locks::LockInspector;
use crate::sqlite::orphaned_wal::link_target;

/// What is wrong, and the remedy.
pub(super) const EXPLANATION: &str = "a process has the database's WAL open without SQLite's locks, and another \
    connection could crash that process; restart the application. An application loses its locks when it reads its own \
    database as a plain file, for example to make a backup";

/// A process that forks or exits briefly has the WAL open without a lock.
const SAMPLES: usize = 500;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(1);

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
        let wal = sidecar(database, "-wal");
        let has_writers = File::open(&wal).ok().as_ref().and_then(platform::is_open_for_writing);
        let is_locked = || LockInspector::new(database).is_connected();
        if has_writers != Some(true) || is_locked() {
            return Self::None;
        }
        if LockInspector::new(&sidecar(database, "-shm")).is_mapped() {
            // A process may have connected between the two checks.
            return if is_locked() { Self::None } else { Self::OnDatabase };
        }
        if platform::is_written_by_this_process(&wal) { Self::None } else { Self::All }
    }
}
