//! Hears when somebody writes to the write-ahead log, by inotify, and stays deaf to the relay's own transactions: where
//! events come one by one, each of these would wake the watch for nothing.
//!
//! Of the directory it hears only new files. Else each page of a checkpoint, and each line of a log file beside the database,
//! would wake the watch.

use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use outboxd_core::sqlite::connection::{folder, sidecar};
use outboxd_core::sqlite::error::{Result, StoreError};

/// See the module.
#[derive(Debug)]
pub(super) struct Ear {
    /// `None` where inotify does not work.
    inotify: Option<OwnedFd>,
    log: PathBuf,
    /// Name of the database in its directory.
    name: Vec<u8>,
    call: OwnedFd,
}

const NEW_FILES: WatchFlags = WatchFlags::CREATE.union(WatchFlags::MOVED_TO);
const WRITES: WatchFlags = WatchFlags::MODIFY;
/// A watch has to ask for something.
const NO_WRITES: WatchFlags = WatchFlags::DELETE_SELF;

/// An ear that hears nothing of writes. See [`Ear::close`].
#[derive(Debug)]
pub(super) struct Closed<'a> {
    ear: &'a Ear,
    has_missed: bool,
}

impl Closed<'_> {
    /// Hears again. `has_missed`: others have written meanwhile, or still do.
    pub(super) fn open(mut self, has_missed: impl FnOnce() -> bool) {
        self.ear.hear(WRITES);
        self.has_missed = has_missed();
    }
}

impl Drop for Closed<'_> {
    fn drop(&mut self) {
        if self.has_missed {
            self.ear.hear(WRITES);
            self.ear.call();
        }
    }
}

impl Ear {
    /// The log must exist, which it does while a connection is open.
    pub(super) fn new(database: &Path) -> Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        let call = eventfd(0, flags).map_err(|e| StoreError::Crashed(format!("eventfd: {e}")))?;
        let log = sidecar(database, "-wal");
        let inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        let inotify = inotify.filter(|fd| inotify::add_watch(fd, folder(database), NEW_FILES).is_ok());
        let inotify = inotify.filter(|fd| inotify::add_watch(fd, &log, WRITES).is_ok());
        let name = database.file_name().map(|name| name.as_encoded_bytes().to_owned()).unwrap_or_default();
        Ok(Self { inotify, log, name, call })
    }

    pub(super) fn works(&self) -> bool {
        self.inotify.is_some()
    }

    /// Ends a wait: there is something to look at that was not heard.
    pub(super) fn call(&self) {
        let _ = rustix::io::write(&self.call, &1u64.to_ne_bytes());
    }

    /// Hears nothing of writes until the answer is dropped.
    pub(super) fn close(&self) -> Closed<'_> {
        self.hear(NO_WRITES);
        Closed { ear: self, has_missed: true }
    }

    fn hear(&self, news: WatchFlags) {
        // the watch of a file is replaced by a new one; where that fails the slow poll remains
        let _ = self.inotify.as_ref().map(|fd| inotify::add_watch(fd, &self.log, news));
    }

    /// Sleeps until something was written or called, `longest` at most; whether something was.
    pub(super) fn wait(&self, longest: Duration) -> bool {
        let timeout = Timespec { tv_sec: longest.as_secs() as i64, tv_nsec: i64::from(longest.subsec_nanos()) };
        let mut fds = vec![PollFd::new(&self.call, PollFlags::IN)];
        fds.extend(self.inotify.as_ref().map(|inotify| PollFd::new(inotify, PollFlags::IN)));
        let is_ready = poll(&mut fds, Some(&timeout)).unwrap_or(0) > 0;
        let is_called = fds.first().is_some_and(|call| !call.revents().is_empty());
        is_ready && (self.empty() || (is_called && rustix::io::read(&self.call, &mut [0; 8]).is_ok()))
    }

    /// Forgets what was heard; whether it was about the database.
    pub(super) fn empty(&self) -> bool {
        let Some(inotify) = &self.inotify else { return false };
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(inotify, &mut buffer);
        let mut is_ours = false;
        while let Ok(event) = reader.next() {
            // a write to the log has no name
            is_ours |= event.file_name().is_none_or(|file| file.to_bytes().starts_with(&self.name));
        }
        is_ours
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_millis(1);

    #[test]
    fn neither_a_checkpoint_nor_a_file_beside_the_database_wakes_the_thread() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name| std::fs::write(folder.path().join(name), "1").unwrap();
        ["a.db", "a.db-wal", "app.log"].into_iter().for_each(write);
        let ear = Ear::new(&folder.path().join("a.db")).unwrap();
        for (name, wakes) in [("a.db", false), ("app.log", false), ("a.db-wal", true)] {
            write(name);
            assert_eq!(rustix::io::ioctl_fionread(ear.inotify.as_ref().unwrap()).unwrap() > 0, wakes, "{name}");
        }
    }

    #[test]
    fn a_closed_ear_hears_no_writes_and_is_called_for_those_of_others() {
        let folder = tempfile::tempdir().unwrap();
        let [database, log] = ["a.db", "a.db-wal"].map(|name| folder.path().join(name));
        std::fs::write(&log, "1").unwrap();
        let ear = Ear::new(&database).unwrap();
        assert!(ear.works());
        let write = |path: &Path| std::fs::write(path, "2").unwrap();
        let hears = |path: &Path| {
            write(path);
            ear.wait(SOON)
        };
        assert!(hears(&log) && !hears(&folder.path().join("b.db")));
        for others_wrote in [false, true] {
            let closed = ear.close();
            assert!(!hears(&log), "it is closed");
            closed.open(|| others_wrote);
            assert_eq!(ear.wait(SOON), others_wrote);
            assert!(hears(&log), "it is open");
        }
        drop(ear.close());
        assert!(ear.wait(SOON), "nobody has looked whether others wrote");
        assert!(!ear.wait(SOON) && hears(&log));
    }
}
