//! Checkpoints and truncates the WAL with minimal blocking of other connections.
//!
//! The automatic checkpoint after a commit is passive. The WAL restarts only if no reader is using it at that moment,
//! and the file never shrinks, so with steady readers it can grow to hundreds of megabytes. Two programs that commit
//! back to back act as each other's readers, and one of them is always checkpointing. [`truncate`] therefore has to
//! wait for a gap.

pub(super) mod frames;
pub mod idle;
pub(crate) mod index;
pub mod last_close;

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::hooks::Wal;
use rusqlite::{Connection, Transaction};

use crate::sqlite::connection::{TimeoutExemption, set_busy_timeout, set_busy_timeout_with_exemption, sidecar};
use crate::sqlite::descriptors::{KeptFile, keep_open};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::locks::LockInspector;
use crate::sqlite::separate_wal;

/// The WAL size in pages at which a commit triggers a checkpoint. It is half of SQLite's default, so that the
/// application's commits rarely reach their own threshold.
pub const CHECKPOINT_PAGES: i32 = 500;
/// The threshold while no other process is writing. It is higher because a checkpoint costs three syncs.
pub const CHECKPOINT_PAGES_UNCONTENDED: i32 = 900;

/// A commit that wrote to the WAL.
#[derive(Clone, Copy, Debug)]
pub struct WalCommit {
    /// When the write lock was released.
    pub released: Instant,
    /// The size of the WAL in pages after the commit.
    pub pages: i32,
}

thread_local! {
    /// The last commit on this thread.
    static LAST_COMMIT: Cell<Option<WalCommit>> = const { Cell::new(None) };
    /// Set during [`commit_without_checkpoint`].
    static SKIP_CHECKPOINT: Cell<bool> = const { Cell::new(false) };
}

/// Commits, and leaves the much slower [`checkpoint`] to the caller. Returns `None` if nothing was written.
pub fn commit_without_checkpoint(tx: Transaction<'_>) -> Result<Option<WalCommit>> {
    LAST_COMMIT.set(None);
    SKIP_CHECKPOINT.set(true);
    let committed = tx.commit();
    SKIP_CHECKPOINT.set(false);
    committed.step("commit a transaction").map(|()| LAST_COMMIT.get())
}

/// Runs a passive checkpoint, which copies as much as readers allow and blocks no writer. Errors are ignored, because
/// the next commit tries again.
pub fn checkpoint(conn: &Connection) {
    let _ = checkpoint_passively(conn);
}

/// Returns whether the checkpoint has copied every frame.
fn checkpoint_passively(conn: &Connection) -> Result<bool> {
    separate_wal::ensure_absent(Path::new(conn.path().unwrap_or_default()))?;
    let (_, frames, checkpointed) = run_checkpoint(conn, "PASSIVE")?;
    Ok(checkpointed >= frames)
}

/// Brings every commit to a database to disk. Without a WAL, a checkpoint or the commit itself has done so.
///
/// `database` must be a canonical path. SQLite holds no lock on the WAL, so closing its descriptor is harmless.
pub fn sync(database: &Path) -> Result<()> {
    match std::fs::File::open(sidecar(database, "-wal")).and_then(|wal| wal.sync_data()) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(StoreError::SyncFailed { path: database.into(), why: error.to_string() })
        }
        _ => Ok(()),
    }
}

/// Installs a WAL hook that records when each commit releases the write lock. The hook replaces SQLite's automatic
/// checkpoint, so it also checkpoints if `autocheckpoint` is set.
pub(crate) fn install_commit_hook(conn: &Connection, autocheckpoint: bool) {
    fn record(_: &Wal, pages: i32) -> rusqlite::Result<()> {
        LAST_COMMIT.set(Some(WalCommit { released: Instant::now(), pages }));
        Ok(())
    }
    fn record_and_checkpoint(wal: &Wal, pages: i32) -> rusqlite::Result<()> {
        record(wal, pages)?;
        if pages >= CHECKPOINT_PAGES && !SKIP_CHECKPOINT.get() {
            // As in SQLite's own hook, a failure does not affect the commit, and the next commit tries again.
            let _ = wal.checkpoint();
        }
        Ok(())
    }
    conn.wal_hook(Some(if autocheckpoint { record_and_checkpoint } else { record }));
}

/// A second descriptor of the database file, for syncing checkpointed pages while no lock is held.
///
/// SQLite defers that sync to the first checkpoint that finds no newer commit. Next to a busy application, that is the
/// checkpoint that holds the write lock.
#[derive(Debug)]
pub struct DatabaseSyncer(Option<Arc<KeptFile>>);

impl DatabaseSyncer {
    pub fn new(path: &Path) -> Self {
        Self(keep_open(path))
    }

    pub fn sync(&self) {
        // SQLite sees a disk error on its own descriptor too.
        let _ = self.0.as_ref().map(|kept| kept.with(std::fs::File::sync_data));
    }
}

/// The result of an attempt to truncate the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TruncateResult {
    /// The WAL file is empty.
    Truncated,
    /// A reader of an old snapshot still needs the WAL.
    BlockedByReader,
    /// The WAL was checkpointed but not truncated, because writers left no gap or a reader outlasted the timeout.
    Busy,
    /// `database.checkpoint = "off"`: a replicator runs the checkpoints.
    Disabled,
}

/// How long to wait for a gap between other processes' transactions. This wait blocks no other process.
const MAX_GAP_WAIT: Duration = Duration::from_millis(250);
/// The delay before retrying while another process is checkpointing. SQLite does not call the busy handler for that
/// lock.
const RETRY_DELAY: Duration = Duration::from_micros(100);

/// Checkpoints the WAL, then truncates it if that blocks other writers for no longer than `timeout`.
///
/// The slow part is a passive checkpoint, which blocks no other connection. The write lock is taken afterwards, when
/// almost nothing is left to copy, and is held only until older readers finish. Time spent waiting for the write lock
/// while `is_writing` returns true does not count towards `timeout`.
///
/// `guard` is called before the truncation, and its result is dropped afterwards.
pub fn truncate<T>(
    conn: &Connection,
    timeout: Duration,
    is_writing: TimeoutExemption,
    guard: impl FnOnce() -> T,
) -> Result<TruncateResult> {
    if !checkpoint_passively(conn)? {
        return Ok(TruncateResult::BlockedByReader);
    }
    let _guard = guard();
    let started = Instant::now();
    set_busy_timeout_with_exemption(timeout, Box::new(move || started.elapsed() < MAX_GAP_WAIT && is_writing()));
    let result = loop {
        match run_checkpoint(conn, "TRUNCATE") {
            // A negative frame count means that another process is checkpointing.
            Ok((true, ..0, _)) if started.elapsed() < MAX_GAP_WAIT => std::thread::sleep(RETRY_DELAY),
            result => {
                break result.map(|(busy, _, _)| if busy { TruncateResult::Busy } else { TruncateResult::Truncated });
            }
        }
    };
    set_busy_timeout(timeout);
    result
}

/// Truncates the WAL as soon as its readers have finished. Unlike [`truncate`], this also waits for the reader of an old
/// snapshot, and so blocks all writers for up to `timeout`.
pub fn truncate_after_readers(conn: &Connection, timeout: Duration) -> Result<TruncateResult> {
    set_busy_timeout(timeout);
    let (is_busy, ..) = run_checkpoint(conn, "TRUNCATE")?;
    Ok(if is_busy { TruncateResult::Busy } else { TruncateResult::Truncated })
}

/// Checkpoints the WAL, then truncates it unless another process has a transaction open. This never waits.
///
/// A truncation makes a deferred transaction fail at its first write, just as a commit does. `holders` inspects the
/// -shm file. `guard` is called before the truncation, which its error prevents, and its result is dropped afterwards.
pub fn truncate_if_unused<T>(
    conn: &Connection,
    holders: &LockInspector,
    guard: impl FnOnce() -> Result<T>,
) -> Result<TruncateResult> {
    set_busy_timeout(Duration::ZERO);
    if !checkpoint_passively(conn)? {
        return Ok(TruncateResult::BlockedByReader);
    }
    if holders.is_writing() || holders.reader().is_some() {
        return Ok(TruncateResult::Busy);
    }
    let _guard = guard()?;
    let (is_busy, ..) = run_checkpoint(conn, "TRUNCATE")?;
    Ok(if is_busy { TruncateResult::Busy } else { TruncateResult::Truncated })
}

/// Runs `PRAGMA wal_checkpoint`. Returns whether it was blocked, the frames in the WAL, and the frames checkpointed.
fn run_checkpoint(conn: &Connection, mode: &str) -> Result<(bool, i64, i64)> {
    conn.query_row(&format!("PRAGMA wal_checkpoint({mode})"), [], |row| row.try_into()).step("checkpoint the WAL")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::connection::{self, Access, ConnectionSettings};

    fn two_connections() -> (tempfile::TempDir, Connection, Connection) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.db");
        let one = Connection::open(&path).unwrap();
        one.execute_batch(
            "PRAGMA journal_mode = WAL; PRAGMA wal_autocheckpoint = 0; CREATE TABLE t (a); INSERT INTO t VALUES (1)",
        )
        .unwrap();
        (dir, one, Connection::open(&path).unwrap())
    }

    fn try_truncate(conn: &Connection) -> TruncateResult {
        truncate(conn, Duration::from_millis(5), Box::new(|| false), || ()).unwrap()
    }

    #[test]
    fn commit_checkpoints_a_long_wal_unless_skipped() {
        let (dir, mut writer, _) = two_connections();
        install_commit_hook(&writer, true);
        let pages_in_file = || (std::fs::metadata(dir.path().join("a.db")).unwrap().len() / 4096) as i32;
        let fill =
            |conn: &Connection| conn.execute("INSERT INTO t VALUES (zeroblob(?1 * 4096))", [CHECKPOINT_PAGES]).unwrap();
        let tx = writer.transaction().unwrap();
        fill(&tx);
        assert!(
            commit_without_checkpoint(tx).unwrap().unwrap().pages > CHECKPOINT_PAGES
                && pages_in_file() < CHECKPOINT_PAGES
        );
        checkpoint(&writer);
        assert!(pages_in_file() > CHECKPOINT_PAGES);
        fill(&writer);
        assert!(pages_in_file() > 2 * CHECKPOINT_PAGES);
        assert!(
            commit_without_checkpoint(writer.transaction().unwrap()).unwrap().is_none(),
            "an empty transaction writes nothing"
        );
    }

    #[test]
    fn wal_without_readers_is_truncated() {
        let (dir, writer, other) = two_connections();
        writer.execute_batch("INSERT INTO t VALUES (zeroblob(1000000))").unwrap();
        let bytes = || std::fs::metadata(dir.path().join("a.db-wal")).unwrap().len();
        assert!(bytes() > 1_000_000);
        assert_eq!(try_truncate(&other), TruncateResult::Truncated);
        assert_eq!(bytes(), 0);
    }

    #[test]
    fn waiting_for_a_writer_is_exempt_from_the_timeout() {
        let (_dir, writer, _) = two_connections();
        let path = std::path::PathBuf::from(writer.path().unwrap());
        let ours = connection::open(&path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
        writer.execute_batch("BEGIN IMMEDIATE; INSERT INTO t VALUES (2)").unwrap();
        assert_eq!(try_truncate(&ours), TruncateResult::Busy, "without the exemption, the timeout expires");
        // The commit runs in the busy handler, because another thread may not be scheduled within `MAX_GAP_WAIT`.
        let is_writing = move || {
            std::thread::sleep(Duration::from_millis(50));
            writer.execute_batch("COMMIT").is_ok()
        };
        let result = truncate(&ours, Duration::from_millis(5), Box::new(is_writing), || ()).unwrap();
        assert_eq!(result, TruncateResult::Truncated);
    }

    #[test]
    fn old_reader_prevents_truncation_without_blocking_writers() {
        let (_dir, writer, other) = two_connections();
        let reader = Connection::open(writer.path().unwrap()).unwrap();
        reader.execute_batch("BEGIN; SELECT * FROM t").unwrap();
        writer.execute_batch("INSERT INTO t VALUES (2)").unwrap();
        assert_eq!(try_truncate(&other), TruncateResult::BlockedByReader);
        // The write lock is free again.
        writer.execute_batch("INSERT INTO t VALUES (3)").unwrap();
        reader.execute_batch("COMMIT").unwrap();
        assert_eq!(try_truncate(&other), TruncateResult::Truncated);
    }
}
