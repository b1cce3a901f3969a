//! Watches the WAL for writes with inotify.
//!
//! The writer mutes the watcher during the relay's own transactions. At low event rates, each of them would otherwise
//! wake the commit watcher for nothing.
//!
//! The directory is watched for new files only. Watching it for writes would cause a wake-up for every checkpointed
//! page and for every line appended to a log file next to the database.

use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use outboxd_core::sqlite::connection::{parent_dir, sidecar};
use outboxd_core::sqlite::error::{Result, StoreError};

/// An inotify watch on the WAL, plus an eventfd for explicit wake-ups.
#[derive(Debug)]
pub(super) struct WalWatcher {
    /// `None` if inotify is unavailable.
    inotify: Option<OwnedFd>,
    wal_path: PathBuf,
    /// The file name of the database, without its directory.
    database_name: Vec<u8>,
    wakeup: OwnedFd,
}

const NEW_FILES: WatchFlags = WatchFlags::CREATE.union(WatchFlags::MOVED_TO);
const WRITES: WatchFlags = WatchFlags::MODIFY;
/// Used while muted, because inotify rejects an empty mask.
const NO_WRITES: WatchFlags = WatchFlags::DELETE_SELF;

/// Keeps a [`WalWatcher`] muted.
///
/// Dropping the guard without calling [`unmute`](Self::unmute) assumes that a write was missed and wakes the watcher.
#[derive(Debug)]
pub(super) struct MuteGuard<'a> {
    watcher: &'a WalWatcher,
    missed_writes: bool,
}

impl MuteGuard<'_> {
    /// Resumes watching, then wakes the watcher if `missed_writes` reports that another process wrote in the meantime
    /// or is still writing.
    pub(super) fn unmute(mut self, missed_writes: impl FnOnce() -> bool) {
        self.watcher.set_watch_flags(WRITES);
        self.missed_writes = missed_writes();
    }
}

impl Drop for MuteGuard<'_> {
    fn drop(&mut self) {
        if self.missed_writes {
            self.watcher.set_watch_flags(WRITES);
            self.watcher.wake();
        }
    }
}

impl WalWatcher {
    /// Creates a watcher. The WAL must exist, which it does while any connection is open.
    pub(super) fn new(database: &Path) -> Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let wakeup = eventfd(0, flags).map_err(|e| StoreError::Crashed(format!("eventfd: {e}")))?;
        let wal_path = sidecar(database, "-wal");
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        let inotify = inotify.filter(|fd| inotify::add_watch(fd, parent_dir(database), NEW_FILES).is_ok());
        let inotify = inotify.filter(|fd| inotify::add_watch(fd, &wal_path, WRITES).is_ok());
        let database_name =
            database.file_name().map(|database_name| database_name.as_encoded_bytes().to_owned()).unwrap_or_default();
        Ok(Self { inotify, wal_path, database_name, wakeup })
    }

    pub(super) fn uses_inotify(&self) -> bool {
        self.inotify.is_some()
    }

    /// Wakes [`wait`](Self::wait) for a change that inotify did not report.
    pub(super) fn wake(&self) {
        let _ = rustix::io::write(&self.wakeup, &1u64.to_ne_bytes());
    }

    /// Ignores writes to the WAL until the returned guard is dropped.
    pub(super) fn mute(&self) -> MuteGuard<'_> {
        self.set_watch_flags(NO_WRITES);
        MuteGuard { watcher: self, missed_writes: true }
    }

    fn set_watch_flags(&self, flags: WatchFlags) {
        // Adding a watch for the same file replaces its mask. If that fails, the fallback poll still notices commits.
        let _ = self.inotify.as_ref().map(|fd| inotify::add_watch(fd, &self.wal_path, flags));
    }

    /// Blocks until the WAL is written or [`wake`](Self::wake) is called. Returns `false` on timeout or for an
    /// unrelated file.
    pub(super) fn wait(&self, duration: Duration) -> bool {
        let timeout = Timespec { tv_sec: duration.as_secs() as i64, tv_nsec: i64::from(duration.subsec_nanos()) };
        let mut fds = vec![PollFd::new(&self.wakeup, PollFlags::IN)];
        fds.extend(self.inotify.as_ref().map(|inotify| PollFd::new(inotify, PollFlags::IN)));
        let is_ready = poll(&mut fds, Some(&timeout)).unwrap_or(0) > 0;
        let is_woken = fds.first().is_some_and(|wakeup| !wakeup.revents().is_empty());
        is_ready && (self.drain_events() || (is_woken && rustix::io::read(&self.wakeup, &mut [0; 8]).is_ok()))
    }

    /// Discards the queued inotify events, and returns whether any of them concerned the database.
    pub(super) fn drain_events(&self) -> bool {
        let Some(inotify) = &self.inotify else { return false };
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(inotify, &mut buffer);
        let mut is_relevant = false;
        while let Ok(event) = reader.next() {
            // Events from the watch on the WAL itself carry no file name.
            is_relevant |= event.file_name().is_none_or(|file| file.to_bytes().starts_with(&self.database_name));
        }
        is_relevant
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(1);

    #[test]
    fn checkpoints_and_unrelated_files_cause_no_wakeup() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name| std::fs::write(dir.path().join(name), "1").unwrap();
        ["a.db", "a.db-wal", "app.log"].into_iter().for_each(write);
        let watcher = WalWatcher::new(&dir.path().join("a.db")).unwrap();
        for (name, wakes) in [("a.db", false), ("app.log", false), ("a.db-wal", true)] {
            write(name);
            assert_eq!(rustix::io::ioctl_fionread(watcher.inotify.as_ref().unwrap()).unwrap() > 0, wakes, "{name}");
        }
    }

    #[test]
    fn muted_watcher_ignores_writes_and_wakes_for_missed_ones() {
        let dir = tempfile::tempdir().unwrap();
        let [database, wal] = ["a.db", "a.db-wal"].map(|name| dir.path().join(name));
        std::fs::write(&wal, "1").unwrap();
        let watcher = WalWatcher::new(&database).unwrap();
        assert!(watcher.uses_inotify());
        let write = |path: &Path| std::fs::write(path, "2").unwrap();
        let is_woken_by = |path: &Path| {
            write(path);
            watcher.wait(TIMEOUT)
        };
        assert!(is_woken_by(&wal) && !is_woken_by(&dir.path().join("b.db")));
        for others_wrote in [false, true] {
            let guard = watcher.mute();
            assert!(!is_woken_by(&wal), "the watcher is muted");
            guard.unmute(|| others_wrote);
            assert_eq!(watcher.wait(TIMEOUT), others_wrote);
            assert!(is_woken_by(&wal), "the watcher is unmuted");
        }
        drop(watcher.mute());
        assert!(watcher.wait(TIMEOUT), "a dropped guard assumes a missed write");
        assert!(!watcher.wait(TIMEOUT) && is_woken_by(&wal));
    }
}
