//! Finds the processes that hold SQLite's locks, for example to explain "database is locked" or a WAL that keeps
//! growing.
//!
//! In WAL mode, SQLite's locks are POSIX locks on bytes of the -shm file, so `F_GETLK` reports their holders without
//! taking a lock. In rollback mode they are on bytes of the database itself.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use parking_lot::RwLock;

use crate::platform::{self, HeldLock, LockKind};
use crate::sqlite::descriptors::{KeptFile, keep_open};
use crate::sqlite::journal::DatabaseHeader;
use crate::sqlite::wal::index::{READ_MARKS, WalIndexHeader};
use crate::sqlite::writes::policy::LockState;

/// Offsets of the locks in the -shm file (sqlite.org/walformat.html, section 2.3.1), stable since SQLite 3.7.0.
const WRITE_LOCK: u64 = 120;
const CHECKPOINT_LOCK: u64 = 121;
/// The locks of read marks 0 to 4, each of which pins a snapshot. Readers of mark 0 ignore the WAL and block
/// checkpoints.
const FIRST_READ_LOCK: u64 = 123;
const READ_LOCKS: u64 = READ_MARKS as u64;
/// The lock that a process holds for as long as it has the -shm file mapped.
pub(super) const MAPPED_LOCK: u64 = 128;
/// The range of the database file that a WAL-mode connection keeps locked until it closes (sqlite.org/lockingv3.html).
const SHARED_FIRST: u64 = 0x4000_0002;
const SHARED_SIZE: u64 = 510;
/// In rollback mode, a writer locks these two bytes before that range: the PENDING and the RESERVED lock.
const PENDING_BYTE: u64 = 0x4000_0000;
const RESERVED_BYTE: u64 = PENDING_BYTE + 1;
const WRITER_SIZE: u64 = 2;

/// Returns whether another process has this WAL-mode database open. Takes no lock and is cheap enough to call before
/// each transaction.
pub fn is_open_elsewhere(database: &Path) -> bool {
    LockInspector::new(database).is_connected()
}

/// Returns the ID of one other process that has this WAL-mode database open.
pub fn connected_pid(database: &Path) -> Option<u32> {
    holder_pid(&LockInspector::new(database).conflicting_lock(LockKind::Exclusive, SHARED_FIRST, SHARED_SIZE)?)
}

fn holder_pid(lock: &HeldLock) -> Option<u32> {
    (lock.pid > 0).then(|| lock.pid.cast_unsigned())
}

/// Queries the locks that other processes hold on one file. Clones inspect the same file.
#[derive(Clone, Debug, Default)]
pub struct LockInspector(Arc<RwLock<Option<Arc<KeptFile>>>>);

impl From<Arc<KeptFile>> for LockInspector {
    fn from(file: Arc<KeptFile>) -> Self {
        Self(Arc::new(RwLock::new(Some(file))))
    }
}

impl LockInspector {
    /// Inspects `file`, which is usually the -shm. That file exists while any connection is open.
    pub fn new(file: &Path) -> Self {
        Self(Arc::new(RwLock::new(keep_open(file))))
    }

    /// Inspects the file that has this path now, and so do all clones.
    pub fn follow(&self, file: &Path) {
        *self.0.write() = keep_open(file);
    }

    /// Describes the other process that holds the write lock, such as `process 4711 (sqlite3)`.
    pub fn writer(&self) -> Option<String> {
        self.describe_holder(LockKind::Shared, WRITE_LOCK, 1)
    }

    /// Describes one of the other processes that hold a snapshot.
    pub fn reader(&self) -> Option<String> {
        self.describe_holder(LockKind::Exclusive, FIRST_READ_LOCK, READ_LOCKS)
    }

    /// Describes another process that has the database open. The inspected file must be the database, not its -shm.
    pub fn connected_process(&self) -> Option<String> {
        self.describe_holder(LockKind::Exclusive, SHARED_FIRST, SHARED_SIZE)
    }

    /// Describes the process that has locked all others out, as the last connection does while it closes. The inspected
    /// file must be the database.
    pub fn exclusive_holder(&self) -> Option<String> {
        self.describe_holder(LockKind::Shared, SHARED_FIRST, SHARED_SIZE)
    }

    /// Returns whether there is an [exclusive holder](Self::exclusive_holder).
    pub(crate) fn is_exclusive(&self) -> bool {
        self.conflicting_lock(LockKind::Shared, SHARED_FIRST, SHARED_SIZE).is_some()
    }

    /// Returns whether another process has the database open. The inspected file must be the database.
    pub fn is_connected(&self) -> bool {
        self.conflicting_lock(LockKind::Exclusive, SHARED_FIRST, SHARED_SIZE).is_some()
    }

    /// Returns the [ID](HeldLock::pid) of a process that holds the shared lock. The inspected file must be the database.
    pub(super) fn shared_holder(&self) -> Option<i32> {
        let lock = self.conflicting_lock(LockKind::Exclusive, SHARED_FIRST, SHARED_SIZE)?;
        (lock.kind == LockKind::Shared).then_some(lock.pid)
    }

    /// Returns the [ID](HeldLock::pid) of a process that holds any lock on this WAL index.
    pub(super) fn index_user(&self) -> Option<i32> {
        self.conflicting_lock(LockKind::Exclusive, WRITE_LOCK, MAPPED_LOCK - WRITE_LOCK + 1).map(|lock| lock.pid)
    }

    /// Returns whether another process has a write transaction open. The inspected file must be a database in rollback
    /// mode.
    pub(crate) fn is_reserved(&self) -> bool {
        self.conflicting_lock(LockKind::Shared, RESERVED_BYTE, 1).is_some()
    }

    /// Like [`Self::is_reserved`], for any transaction.
    pub(crate) fn has_transaction(&self) -> bool {
        self.conflicting_lock(LockKind::Exclusive, PENDING_BYTE, WRITER_SIZE + SHARED_SIZE).is_some()
    }

    /// Returns the header of the inspected database, or the default if it has none.
    pub(crate) fn database_header(&self) -> DatabaseHeader {
        self.first_bytes().map(|bytes| DatabaseHeader::parse(&bytes)).unwrap_or_default()
    }

    /// Returns whether another process uses this WAL index.
    pub(crate) fn is_mapped(&self) -> bool {
        self.conflicting_lock(LockKind::Exclusive, MAPPED_LOCK, 1).is_some()
    }

    /// Like [`Self::is_mapped`], unless that process is the first, and has yet to discard what a crash has left.
    pub(crate) fn is_index_live(&self) -> bool {
        self.conflicting_lock(LockKind::Exclusive, MAPPED_LOCK, 1).is_some_and(|lock| lock.kind == LockKind::Shared)
    }

    /// Returns whether another process holds the write lock.
    pub fn is_writing(&self) -> bool {
        self.conflicting_lock(LockKind::Shared, WRITE_LOCK, 1).is_some()
    }

    /// Returns whether another process holds the write lock or is running a checkpoint.
    pub fn is_writing_or_checkpointing(&self) -> bool {
        self.conflicting_lock(LockKind::Shared, WRITE_LOCK, CHECKPOINT_LOCK - WRITE_LOCK + 1).is_some()
    }

    /// Returns the header of the WAL index, or that of an empty WAL if it cannot be read.
    pub fn header(&self) -> WalIndexHeader {
        self.first_bytes().map(|bytes| WalIndexHeader::parse(&bytes)).unwrap_or_default()
    }

    pub(crate) fn first_bytes<const N: usize>(&self) -> Option<[u8; N]> {
        self.bytes_at(0)
    }

    pub(crate) fn bytes_at<const N: usize>(&self, offset: u64) -> Option<[u8; N]> {
        let mut bytes = [0; N];
        self.0.read().as_ref()?.with(|file| file.read_exact_at(&mut bytes, offset))?.ok()?;
        Some(bytes)
    }

    /// Returns which snapshots other processes are reading, and whether one of them is writing.
    pub fn locks(&self) -> LockState {
        let (header, held) = probe_between_commits(|| self.header(), || self.held_read_marks());
        let mut locks = LockState { snapshot: header.commits, is_writing: self.is_writing(), ..LockState::default() };
        for mark in (0..READ_MARKS).filter(|mark| held[*mark]) {
            *(if header.is_current(mark) { &mut locks.current } else { &mut locks.stale }) |= 1 << mark;
        }
        locks
    }

    fn held_read_marks(&self) -> [bool; READ_MARKS] {
        if self.conflicting_lock(LockKind::Exclusive, FIRST_READ_LOCK, READ_LOCKS).is_none() {
            return [false; READ_MARKS];
        }
        // An exclusive lock on a mark belongs to a checkpoint, not to a reader.
        let is_shared = |lock: HeldLock| lock.kind == LockKind::Shared;
        std::array::from_fn(|mark| {
            self.conflicting_lock(LockKind::Exclusive, FIRST_READ_LOCK + mark as u64, 1).is_some_and(is_shared)
        })
    }

    fn conflicting_lock(&self, kind: LockKind, start: u64, length: u64) -> Option<HeldLock> {
        self.0.read().as_ref()?.with(|file| platform::conflicting_lock(file, kind, start, length))?
    }

    fn describe_holder(&self, kind: LockKind, start: u64, length: u64) -> Option<String> {
        let lock = self.conflicting_lock(kind, start, length)?;
        // The kernel reports no PID for a process in another PID namespace.
        if lock.pid == 0 {
            return Some("a process in another container".into());
        }
        let Some(pid) = holder_pid(&lock) else { return Some("another process".into()) };
        // The systemd sandbox hides the names of other users' processes.
        Some(match platform::process_name(pid) {
            Some(name) => format!("process {pid} ({name})"),
            None => format!("process {pid}"),
        })
    }
}

/// Returns the result of `probe` together with the header that it belongs to, unless commits keep interrupting it.
///
/// With a later header, the read mark of the transaction that has just committed would look like that of a reader on an
/// older snapshot, and the daemon would stop yielding.
fn probe_between_commits<T>(
    mut read_header: impl FnMut() -> WalIndexHeader,
    mut probe: impl FnMut() -> T,
) -> (WalIndexHeader, T) {
    const RETRIES: usize = 2;
    let mut before = read_header();
    let mut retries = 0;
    loop {
        let result = probe();
        let after = read_header();
        if after.commits == before.commits || retries == RETRIES {
            return (after, result);
        }
        before = after;
        retries += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_are_probed_again_if_a_commit_came_between_them_and_the_header() {
        let probe = |commits: &[u32]| {
            let mut commits = commits.iter();
            let mut probes = 0;
            let read_header = || {
                let mut header = WalIndexHeader::default();
                header.commits = *commits.next().unwrap();
                header
            };
            let count_probe = || {
                probes += 1;
                probes
            };
            let (header, last_probe) = probe_between_commits(read_header, count_probe);
            (header.commits, last_probe)
        };
        assert_eq!(probe(&[1, 1]), (1, 1));
        assert_eq!(probe(&[1, 2, 2]), (2, 2));
        assert_eq!(probe(&[1, 2, 3, 4]), (4, 3));
    }
}
