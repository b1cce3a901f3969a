//! Whose process stands in the way: the numbers behind "the database is locked" and "the log cannot be reset".
//!
//! In WAL mode SQLite's locks are POSIX locks on bytes of the -shm, so the kernel names their owners (`F_GETLK`). Asking
//! takes no lock.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::process::{Flock, FlockType, fcntl_getlk};

use crate::sqlite::wal::index::{Header, READ_MARKS};
use crate::sqlite::writes::yielding::Locks;

/// Bytes of the -shm that are locks: SQLite's WAL format (sqlite.org/walformat.html, section 2.3.1), stable since 3.7.0.
const WRITER: u64 = 120;
const CHECKPOINTER: u64 = 121;
/// Read marks 0 to 4: the states of the database that are being read. Mark 0 is the file without its log, into which
/// nothing may be written back as long as somebody reads it.
const FIRST_READER: u64 = 123;
const READERS: u64 = READ_MARKS as u64;
/// Bytes of the database itself that a connection in WAL mode keeps locked until it ends (sqlite.org/lockingv3.html; in the
/// source `SHARED_FIRST` and `SHARED_SIZE`).
const OPEN: u64 = 0x4000_0002;
const OPENS: u64 = 510;

/// Returns a descriptor that stays open until the file is deleted: closing any descriptor of a file drops all POSIX locks that
/// the process has on it, including SQLite's.
pub(super) fn keep_open(path: &Path) -> Option<Arc<File>> {
    static OPEN: Mutex<Vec<Arc<File>>> = Mutex::new(Vec::new());
    let mut open = OPEN.lock().unwrap_or_else(PoisonError::into_inner);
    open.retain(|file| !file.metadata().is_ok_and(|found| found.nlink() == 0));
    let wanted = std::fs::metadata(path).map(|wanted| (wanted.dev(), wanted.ino())).ok()?;
    if let Some(file) = open.iter().find(|file| file.metadata().is_ok_and(|found| (found.dev(), found.ino()) == wanted))
    {
        return Some(file.clone());
    }
    let file = Arc::new(File::open(path).ok()?);
    open.push(file.clone());
    Some(file)
}

/// Whether another process has this WAL-mode database open. Takes no lock and is cheap enough to call before each transaction.
pub fn is_open_elsewhere(database: &Path) -> bool {
    Holders::of(database).held(FlockType::WriteLock, OPEN, OPENS).is_some()
}

/// Looks at the locks of one database.
#[derive(Clone, Debug)]
pub struct Holders(Option<Arc<File>>);

impl Holders {
    /// Of the -shm, which exists while a connection is open.
    pub fn of(file: &Path) -> Self {
        Self(keep_open(file))
    }

    /// Who holds the write lock, where it is another process: `process 4711 (sqlite3)`.
    pub fn writer(&self) -> Option<String> {
        self.who(FlockType::ReadLock, WRITER, 1)
    }

    /// Another process that reads an old state, one of them.
    pub fn reader(&self) -> Option<String> {
        self.who(FlockType::WriteLock, FIRST_READER, READERS)
    }

    /// Another process that has the database open; for a look at the database itself instead of its -shm.
    pub fn user(&self) -> Option<String> {
        self.who(FlockType::WriteLock, OPEN, OPENS)
    }

    /// Another process holds the write lock.
    pub fn is_writing(&self) -> bool {
        self.held(FlockType::ReadLock, WRITER, 1).is_some()
    }

    /// Another process holds the write lock or is running a checkpoint.
    pub fn is_writing_or_checkpointing(&self) -> bool {
        self.held(FlockType::ReadLock, WRITER, CHECKPOINTER - WRITER + 1).is_some()
    }

    /// The header of the WAL index; that of an empty WAL if it cannot be read.
    pub fn header(&self) -> Header {
        let mut bytes = [0; Header::SIZE];
        let is_read = self.0.as_ref().is_some_and(|file| file.read_exact_at(&mut bytes, 0).is_ok());
        if is_read { Header::parse(&bytes) } else { Header::default() }
    }

    /// Which snapshots other processes are reading, and whether one of them is writing.
    pub fn locks(&self) -> Locks {
        let mut held = [false; READ_MARKS];
        if self.held(FlockType::WriteLock, FIRST_READER, READERS).is_some() {
            // an exclusive lock on a mark belongs to a checkpoint, not to a reader
            let is_shared = |lock: Flock| lock.typ == FlockType::ReadLock;
            held = std::array::from_fn(|mark| {
                self.held(FlockType::WriteLock, FIRST_READER + mark as u64, 1).is_some_and(is_shared)
            });
        }
        let header = self.header();
        let mut locks = Locks { snapshot: header.commits, is_writing: self.is_writing(), ..Locks::default() };
        for mark in (0..READ_MARKS).filter(|mark| held[*mark]) {
            *(if header.is_current(mark) { &mut locks.current } else { &mut locks.stale }) |= 1 << mark;
        }
        locks
    }

    fn held(&self, wanted: FlockType, start: u64, length: u64) -> Option<Flock> {
        let mut lock = Flock::from(wanted);
        (lock.start, lock.length) = (start, length);
        fcntl_getlk(&**self.0.as_ref()?, &lock).ok()?
    }

    fn who(&self, wanted: FlockType, start: u64, length: u64) -> Option<String> {
        // the kernel has no number for a process outside of our container
        let Some(pid) = self.held(wanted, start, length)?.pid else {
            return Some("a process in another container".into());
        };
        let pid = pid.as_raw_nonzero();
        // the service's sandbox hides the names of other users' processes
        Some(match std::fs::read_to_string(format!("/proc/{pid}/comm")) {
            Ok(name) => format!("process {pid} ({})", name.trim()),
            Err(_) => format!("process {pid}"),
        })
    }
}
