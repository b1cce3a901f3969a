//! Watches the WAL for writes with inotify.
//!
//! The directory is watched for new files only. Watching it for writes would cause a wake-up for every checkpointed
//! page and for every line appended to a log file next to the database.

use std::cell::Cell;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use tokio::net::unix::pipe;

use outboxd_capture::external::reader::FileUse;
use outboxd_store::sqlite::connection::{parent_dir, sidecar};
use outboxd_store::sqlite::guest::lock_directory;

/// An inotify watch on the WAL, plus an eventfd for explicit wake-ups.
#[derive(Debug)]
pub(crate) struct WalNotifier {
    inotify: OwnedFd,
    wal_path: PathBuf,
    /// The file name of the database, without its directory.
    database_name: Vec<u8>,
    wakeup: OwnedFd,
}

const NEW_FILES: WatchFlags = WatchFlags::CREATE.union(WatchFlags::MOVED_TO);
const WRITES: WatchFlags = WatchFlags::MODIFY;
/// Used while muted, because inotify rejects an empty mask.
const NO_WRITES: WatchFlags = WatchFlags::DELETE_SELF;

impl WalNotifier {
    /// Starts watching. The WAL must exist, which it does while any connection is open. Returns `None` only on a
    /// platform without notifications.
    pub(crate) fn new(database: &Path) -> io::Result<Option<Self>> {
        let wakeup = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let wal_path = sidecar(database, "-wal");
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        inotify::add_watch(&inotify, parent_dir(database), NEW_FILES)?;
        inotify::add_watch(&inotify, &wal_path, WRITES)?;
        let database_name = database.file_name().map(|name| name.as_encoded_bytes().to_owned()).unwrap_or_default();
        Ok(Some(Self { inotify, wal_path, database_name, wakeup }))
    }

    /// Wakes [`wait`](Self::wait) for a change that inotify did not report.
    pub(crate) fn wake(&self) {
        let _ = rustix::io::write(&self.wakeup, &1u64.to_ne_bytes());
    }

    /// Sets whether writes to the WAL are ignored.
    pub(crate) fn set_muted(&self, is_muted: bool) {
        // Adding a watch for the same file replaces its mask. If that fails, the fallback poll still notices commits.
        let _ = inotify::add_watch(&self.inotify, &self.wal_path, if is_muted { NO_WRITES } else { WRITES });
    }

    /// Blocks until the WAL is written or [`wake`](Self::wake) is called. Returns `false` on timeout or for an
    /// unrelated file.
    pub(crate) fn wait(&self, duration: Duration) -> bool {
        let timeout = Timespec { tv_sec: duration.as_secs() as i64, tv_nsec: i64::from(duration.subsec_nanos()) };
        let mut fds = [&self.wakeup, &self.inotify].map(|fd| PollFd::new(fd, PollFlags::IN));
        let is_ready = poll(&mut fds, Some(&timeout)).unwrap_or(0) > 0;
        let is_woken = !fds[0].revents().is_empty();
        is_ready && (self.drain_events() || (is_woken && rustix::io::read(&self.wakeup, &mut [0; 8]).is_ok()))
    }

    /// Discards the queued inotify events, and returns whether any of them concerned the database.
    pub(crate) fn drain_events(&self) -> bool {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut is_relevant = false;
        while let Ok(event) = reader.next() {
            // Events from the watch on the WAL itself carry no file name.
            is_relevant |= event.file_name().is_none_or(|file| file.to_bytes().starts_with(&self.database_name));
        }
        is_relevant
    }
}

/// Reports that any process has closed a file.
#[derive(Debug)]
pub(crate) struct CloseNotifier(pipe::Receiver);

impl CloseNotifier {
    pub(crate) fn new(file: &Path) -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        inotify::add_watch(&inotify, file, WatchFlags::CLOSE)?;
        // An inotify descriptor is read like a pipe, and this type registers one without `unsafe`.
        pipe::Receiver::from_owned_fd_unchecked(inotify).map(Self)
    }

    /// Waits until the file has been closed since the last call. The locks of that descriptor are gone by then.
    pub(crate) async fn closed(&self) {
        let mut buffer = [0; 1024];
        while self.0.readable().await.is_ok() {
            match self.0.try_read(&mut buffer) {
                Ok(_) => return,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(_) => break,
            }
        }
        // The caller's fallback poll remains.
        std::future::pending().await
    }
}

/// Watches a database that this process may not have open, and that may not exist.
#[derive(Debug)]
pub(crate) struct FileNotifier {
    inotify: OwnedFd,
    path: PathBuf,
    has_seen_lock_directory: Cell<bool>,
}

impl FileNotifier {
    /// Returns `None` only on a platform without notifications.
    pub(crate) fn new(database: &Path) -> io::Result<Option<Self>> {
        let notifier = Self {
            inotify: inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?,
            path: database.into(),
            has_seen_lock_directory: Cell::new(false),
        };
        notifier.watch();
        Ok(Some(notifier))
    }

    /// Watches the files that have the names now. The caller's own polling covers any that cannot be watched.
    fn watch(&self) {
        let database = self.path.canonicalize().unwrap_or_else(|_| self.path.clone());
        let _ = inotify::add_watch(&self.inotify, parent_dir(&database), NEW_FILES);
        let _ = inotify::add_watch(&self.inotify, &database, WRITES | WatchFlags::CLOSE_WRITE);
        let _ = inotify::add_watch(&self.inotify, sidecar(&database, "-wal"), WRITES);
    }

    /// Blocks until the database is created, written or closed, or `timeout` has passed. Returns whether it was written.
    pub(crate) fn wait(&self, timeout: Duration) -> bool {
        let limit = Timespec { tv_sec: timeout.as_secs() as i64, tv_nsec: i64::from(timeout.subsec_nanos()) };
        let is_ready = poll(&mut [PollFd::new(&self.inotify, PollFlags::IN)], Some(&limit)).unwrap_or(0) > 0;
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut is_written = false;
        let mut has_new_file = !is_ready && !timeout.is_zero();
        while let Ok(event) = reader.next() {
            is_written |= event.events().contains(ReadFlags::MODIFY);
            has_new_file |= event.file_name().is_some();
            let is_directory = event.events().contains(ReadFlags::ISDIR);
            if is_directory && event.file_name().is_some_and(|name| self.is_lock_directory(name.to_bytes())) {
                self.has_seen_lock_directory.set(true);
            }
        }
        if has_new_file {
            self.watch();
        }
        is_written
    }

    fn is_lock_directory(&self, name: &[u8]) -> bool {
        let database = self.path.canonicalize().unwrap_or_else(|_| self.path.clone());
        lock_directory(&database).file_name().is_some_and(|expected| expected.as_encoded_bytes() == name)
    }

    /// Returns whether [`wait`](Self::wait) has seen the database's [`lock_directory`] appear since the last call.
    pub(crate) fn take_lock_directory(&self) -> bool {
        self.has_seen_lock_directory.take()
    }
}

/// Finds out what other programs do with a database, even if they take no lock. It wakes nobody.
#[derive(Debug)]
pub(crate) struct OpenWatcher {
    inotify: OwnedFd,
    path: PathBuf,
    /// The watch on the database itself.
    database: Option<i32>,
}

impl OpenWatcher {
    pub(crate) fn new(path: &Path) -> io::Result<Self> {
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let mut watcher = Self { inotify, path: path.into(), database: None };
        watcher.reset();
        Ok(watcher)
    }

    /// Discards what has happened so far, and watches the files that have the names now.
    pub(crate) fn reset(&mut self) {
        const USES: WatchFlags = WatchFlags::OPEN.union(WatchFlags::ACCESS).union(WatchFlags::CLOSE).union(WRITES);
        let database = self.path.canonicalize().unwrap_or_else(|_| self.path.clone());
        self.database = inotify::add_watch(&self.inotify, &database, USES).ok();
        for suffix in ["-wal", "-journal"] {
            let _ = inotify::add_watch(&self.inotify, sidecar(&database, suffix), USES);
        }
        self.take_uses();
    }

    /// Returns what has happened since the last call, in order. The kernel merges equal events, so they cannot be counted.
    pub(crate) fn take_uses(&self) -> Vec<FileUse> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.inotify, &mut buffer);
        let mut uses = Vec::new();
        while let Ok(event) = reader.next() {
            let flags = event.events();
            if flags.contains(ReadFlags::OPEN) && Some(event.wd()) == self.database {
                uses.push(FileUse::Opened);
            } else if flags.contains(ReadFlags::ACCESS) {
                uses.push(FileUse::Read);
            } else if !flags.contains(ReadFlags::IGNORED) {
                uses.push(FileUse::Other);
            }
        }
        uses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_opening_the_database_itself_is_reported_as_opened() {
        let dir = tempfile::tempdir().unwrap();
        let database = dir.path().join("a.db");
        let wal = sidecar(&database, "-wal");
        std::fs::write(&database, "1").unwrap();
        std::fs::write(&wal, "1").unwrap();
        let watcher = OpenWatcher::new(&database).unwrap();
        let mut file = std::fs::File::open(&database).unwrap();
        io::Read::read_exact(&mut file, &mut [0]).unwrap();
        assert_eq!(watcher.take_uses(), [FileUse::Opened, FileUse::Read]);
        assert_eq!(watcher.take_uses(), []);
        let _wal = std::fs::File::open(&wal).unwrap();
        assert_eq!(watcher.take_uses(), [FileUse::Other]);
    }

    #[test]
    fn checkpoints_and_unrelated_files_cause_no_wakeup() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name| std::fs::write(dir.path().join(name), "1").unwrap();
        ["a.db", "a.db-wal", "app.log"].into_iter().for_each(write);
        let notifier = WalNotifier::new(&dir.path().join("a.db")).unwrap().unwrap();
        for (name, wakes) in [("a.db", false), ("app.log", false), ("a.db-wal", true)] {
            write(name);
            assert_eq!(rustix::io::ioctl_fionread(&notifier.inotify).unwrap() > 0, wakes, "{name}");
        }
    }
}
