//! Waits for writes to the WAL, with notifications from the kernel or the directory watcher, or by polling.
//!
//! The writer mutes notifications during the relay's own transactions. At low event rates, each of them would otherwise
//! wake the commit watcher for nothing.
//!
//! Polling reads the commit counter in the WAL index. Unlike `PRAGMA data_version`, that takes no lock, so it never gets
//! in the way of another process's checkpoint.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::limits;
use crate::platform::WalNotifier;
use outboxd_store::sqlite::locks::LockInspector;

#[derive(Debug)]
pub(super) enum WalWatcher {
    Notified(WalNotifier),
    Signaled(CommitSignal),
    Polling { index: LockInspector, commits: AtomicU32, is_woken: AtomicBool },
}

/// Passes the notices of the directory watcher to the commit watcher of one file, which then needs no inotify instance
/// of its own. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommitSignal(Arc<(Mutex<bool>, Condvar)>);

impl CommitSignal {
    /// Reports that the file or its WAL was written.
    pub(crate) fn notify(&self) {
        let (is_set, changed) = &*self.0;
        *is_set.lock() = true;
        changed.notify_one();
    }

    /// Returns whether a write was reported since the last call, and otherwise waits for one.
    fn wait(&self, timeout: Duration) -> bool {
        let (is_set, changed) = &*self.0;
        let mut is_set = is_set.lock();
        changed.wait_while_for(&mut is_set, |is_set| !*is_set, timeout);
        std::mem::take(&mut is_set)
    }
}

/// Keeps a [`WalWatcher`] muted.
///
/// Dropping the guard without calling [`unmute`](Self::unmute) assumes that a write was missed and wakes the watcher.
#[derive(Debug)]
pub(super) struct MuteGuard<'a> {
    notifier: &'a WalNotifier,
    missed_writes: bool,
}

impl MuteGuard<'_> {
    /// Resumes watching, then wakes the watcher if `missed_writes` reports that another process wrote in the meantime
    /// or is still writing.
    pub(super) fn unmute(mut self, missed_writes: impl FnOnce() -> bool) {
        self.notifier.set_muted(false);
        self.missed_writes = missed_writes();
    }
}

impl Drop for MuteGuard<'_> {
    fn drop(&mut self) {
        if self.missed_writes {
            self.notifier.set_muted(false);
            self.notifier.wake();
        }
    }
}

impl WalWatcher {
    /// Creates a watcher, which polls if `must_poll` is set or notifications are unavailable. A connection to the
    /// database must be open, and `index` inspects its -shm file.
    pub(super) fn new(database: &Path, index: LockInspector, must_poll: bool) -> Self {
        match if must_poll { Ok(None) } else { WalNotifier::new(database) } {
            Ok(Some(notifier)) => return Self::Notified(notifier),
            Ok(None) => {}
            Err(error) => tracing::warn!(
                path = %database.display(),
                poll_ms = limits::COMMIT_POLL.as_millis() as u64,
                %error,
                "cannot watch the database directory with inotify; falling back to polling"
            ),
        }
        Self::Polling { commits: index.header().commits.into(), index, is_woken: false.into() }
    }

    fn notifier(&self) -> Option<&WalNotifier> {
        match self {
            Self::Notified(notifier) => Some(notifier),
            Self::Signaled(_) | Self::Polling { .. } => None,
        }
    }

    pub(super) fn is_polling(&self) -> bool {
        matches!(self, Self::Polling { .. })
    }

    /// Ends the current or the next [`wait`](Self::wait).
    pub(super) fn wake(&self) {
        match self {
            Self::Notified(notifier) => notifier.wake(),
            Self::Signaled(signal) => signal.notify(),
            Self::Polling { is_woken, .. } => is_woken.store(true, Ordering::Relaxed),
        }
    }

    /// Ignores writes to the WAL until the returned guard is dropped. Only inotify can be muted.
    pub(super) fn mute(&self) -> Option<MuteGuard<'_>> {
        let notifier = self.notifier()?;
        notifier.set_muted(true);
        Some(MuteGuard { notifier, missed_writes: true })
    }

    /// Blocks until the WAL is written or [`wake`](Self::wake) is called. Returns `false` on timeout or for an
    /// unrelated file.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let (index, commits, is_woken) = match self {
            Self::Notified(notifier) => return notifier.wait(timeout),
            Self::Signaled(signal) => return signal.wait(timeout),
            Self::Polling { index, commits, is_woken } => (index, commits, is_woken),
        };
        let started = Instant::now();
        loop {
            std::thread::sleep(limits::COMMIT_POLL);
            let now = index.header().commits;
            if commits.swap(now, Ordering::Relaxed) != now || is_woken.swap(false, Ordering::Relaxed) {
                return true;
            }
            if started.elapsed() >= timeout {
                return false;
            }
        }
    }

    /// Like [`wait`](Self::wait), for a database without a connection, whose WAL index may have been deleted. A polling
    /// watcher only waits for its next poll.
    pub(super) fn wait_while_closed(&self, timeout: Duration) -> bool {
        if self.is_polling() {
            std::thread::sleep(limits::COMMIT_POLL);
            return false;
        }
        self.wait(timeout)
    }

    /// Watches the file that has the WAL's path now.
    pub(super) fn follow_wal(&self) {
        if let Some(notifier) = self.notifier() {
            notifier.set_muted(false);
        }
    }

    /// Discards the notifications of earlier writes.
    pub(super) fn drain_events(&self) {
        self.notifier().map(WalNotifier::drain_events);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(1);

    #[test]
    fn polling_watcher_wakes_once_for_a_commit_and_when_asked() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("a.db");
        let conn = rusqlite::Connection::open(&database).unwrap();
        conn.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (x)").unwrap();
        let watcher = WalWatcher::new(&database, LockInspector::new(&dir.path().join("a.db-shm")), true);
        conn.execute_batch("BEGIN; INSERT INTO t VALUES (1)").unwrap();
        assert!(!watcher.wait(TIMEOUT));
        conn.execute_batch("COMMIT").unwrap();
        assert!(watcher.wait(TIMEOUT) && !watcher.wait(TIMEOUT));
        watcher.wake();
        assert!(watcher.wait(Duration::from_secs(60)));
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn muted_watcher_ignores_writes_and_wakes_for_missed_ones() {
        let dir = tempfile::tempdir().unwrap();
        let [database, wal] = ["a.db", "a.db-wal"].map(|name| dir.path().join(name));
        std::fs::write(&wal, "1").unwrap();
        let watcher = WalWatcher::new(&database, LockInspector::default(), false);
        let write = |path: &Path| std::fs::write(path, "2").unwrap();
        let is_woken_by = |path: &Path| {
            write(path);
            watcher.wait(TIMEOUT)
        };
        assert!(is_woken_by(&wal) && !is_woken_by(&dir.path().join("b.db")));
        for others_wrote in [false, true] {
            let guard = watcher.mute().unwrap();
            assert!(!is_woken_by(&wal), "the watcher is muted");
            guard.unmute(|| others_wrote);
            assert_eq!(watcher.wait(TIMEOUT), others_wrote);
            assert!(is_woken_by(&wal), "the watcher is unmuted");
        }
        drop(watcher.mute().unwrap());
        assert!(watcher.wait(TIMEOUT), "a dropped guard assumes a missed write");
        assert!(!watcher.wait(TIMEOUT) && is_woken_by(&wal));
    }
}
