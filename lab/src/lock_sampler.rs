//! Measures the fraction of time for which another process holds a database's write lock.
//!
//! In WAL mode, SQLite's write lock is a POSIX lock on byte 120 of the -shm file (see `WAL_WRITE_LOCK` in SQLite's
//! wal.c). The kernel lists these locks and their owners in `/proc/locks`, which this module samples. It only calls
//! `stat` on the -shm file, because opening and closing it would drop this process's own locks.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::background::BackgroundThread;
use crate::platform::procfs;
use crate::{LabError, cannot};

/// The offset of the write lock in the -shm file.
const WRITE_LOCK_OFFSET: &str = "120";

/// A sample costs about 20 µs. This interval is short enough to observe locks held for a millisecond.
const SAMPLE_INTERVAL: Duration = Duration::from_micros(500);

/// Large enough to read `/proc/locks` in one call. The kernel resumes a partial read by position, so it skips entries
/// if other locks were released in between.
const BUFFER_SIZE: usize = 64 * 1_024;

/// Samples `/proc/locks` in a background thread until it is finished or dropped.
#[derive(Debug)]
pub(crate) struct LockSampler(BackgroundThread<(u64, u64)>);

impl LockSampler {
    /// Starts sampling whether `process` holds the write lock of `database`.
    pub(crate) fn start(database: &Path, process: u32) -> Result<Self, LabError> {
        let mut shm = database.as_os_str().to_owned();
        shm.push("-shm");
        let inode = std::fs::metadata(&shm).map_err(cannot("stat the database's -shm file"))?.ino();
        let owner = process.to_string();
        let inode_suffix = format!(":{inode}");
        Ok(Self(BackgroundThread::spawn(move |stopped: &AtomicBool| {
            let mut samples = 0u64;
            let mut held = 0u64;
            let mut locks = String::with_capacity(BUFFER_SIZE);
            while !stopped.load(Ordering::Relaxed) {
                locks.clear();
                // An unreadable file counts as no lock.
                let _ = File::open(procfs::LOCKS).and_then(|mut list| list.read_to_string(&mut locks));
                samples += 1;
                held += u64::from(locks.lines().any(|line| is_held(line, &owner, &inode_suffix)));
                std::thread::sleep(SAMPLE_INTERVAL);
            }
            (samples, held)
        })))
    }

    /// Stops sampling and returns the fraction of samples, from 0 to 1, in which the process held the lock.
    pub(crate) fn finish(mut self) -> Result<f64, LabError> {
        match self.0.stop() {
            Some((samples, held)) if samples > 0 => Ok(held as f64 / samples as f64),
            _ => Err(LabError::failed("the write lock could not be sampled")),
        }
    }
}

/// Matches a line such as `42: POSIX  ADVISORY  WRITE 1234 08:01:5678 120 120`. A process that is waiting for the lock
/// has `->` before `POSIX`.
fn is_held(line: &str, owner: &str, inode_suffix: &str) -> bool {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    let [_, "POSIX", _, "WRITE", holder, file, first, _] = fields[..] else { return false };
    holder == owner && file.ends_with(inode_suffix) && first == WRITE_LOCK_OFFSET
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workdir::Workdir;

    #[test]
    fn held_lock_is_always_sampled_and_free_lock_never() {
        let dir = Workdir::new("lock").expect("a temporary directory");
        let database = dir.path().join("app.db");
        let connection = rusqlite::Connection::open(&database).expect("a database");
        connection.execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE t (x)").expect("a table");
        let watched = || {
            let watch = LockSampler::start(&database, std::process::id()).expect("watched");
            std::thread::sleep(Duration::from_millis(50));
            watch.finish().expect("watched")
        };
        assert_eq!(watched(), 0.0);
        connection.execute_batch("BEGIN IMMEDIATE").expect("locked");
        // Other locks that are taken and released concurrently must not hide it.
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let other = rusqlite::Connection::open(dir.path().join("other.db")).expect("a database");
                while !is_done.load(Ordering::Relaxed) {
                    other.execute_batch("BEGIN IMMEDIATE; ROLLBACK").expect("a lock");
                }
            });
            let share = watched();
            is_done.store(true, Ordering::Relaxed);
            assert_eq!(share, 1.0);
        });
        connection.execute_batch("ROLLBACK").expect("free");
        assert_eq!(watched(), 0.0);
    }

    #[test]
    fn other_locks_are_ignored() {
        let held = |line| is_held(line, "7", ":99");
        assert!(held("1: POSIX  ADVISORY  WRITE 7 08:01:99 120 120"));
        assert!(!held("1: -> POSIX  ADVISORY  WRITE 7 08:01:99 120 120"), "a waiter does not hold the lock");
        assert!(!held("1: POSIX  ADVISORY  READ 7 08:01:99 120 120"));
        assert!(!held("1: POSIX  ADVISORY  WRITE 70 08:01:99 120 120"));
        assert!(!held("1: POSIX  ADVISORY  WRITE 7 08:01:99 128 128"), "a read lock is not the write lock");
        assert!(!held("1: POSIX  ADVISORY  WRITE 7 08:01:199 120 120"));
    }
}
