//! A long-lived connection that keeps the WAL from being deleted, and can pin a snapshot to limit checkpoints.
//!
//! An application commit that finds 1,000 pages in the WAL runs an automatic checkpoint, which takes three fsyncs
//! instead of one. While the relay drains a backlog, that would affect about one commit in a hundred. A checkpoint
//! cannot go past a reader's snapshot, however, and one that has nothing to copy costs nothing. The writer therefore
//! pins a snapshot, advances it in steps, and checkpoints up to it itself (docs/design.md).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rusqlite::Connection;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::database::commit_watcher::data_version;
use crate::limits;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::locks::LockInspector;

/// Pages by which the snapshot advances at a time. Syncing many more would delay the application's fsyncs.
const STEP_PAGES: i32 = 250;
/// The WAL length at which pinning starts: one step before SQLite's default automatic checkpoint.
const MIN_WAL_PAGES: i32 = 1_000 - STEP_PAGES;
/// The WAL size at which pinning stops, so that the WAL can restart before the checkpointer has to truncate it.
const MAX_WAL_BYTES: u64 = limits::WAL_TRUNCATE_BYTES / 4 * 3;
/// How long after the last [`PinnedSnapshot::pin`] the snapshot is released automatically.
///
/// An application that truncates the WAL waits for the snapshot, and the writer waits for that application, so the
/// release cannot be left to the writer.
const PIN_TIMEOUT: Duration = Duration::from_millis(100);
/// How often the size of the WAL is checked while a snapshot is pinned.
///
/// An application that commits continuously keeps the writer waiting for the write lock, so the writer cannot notice
/// that the WAL has passed [`MAX_WAL_BYTES`].
const SIZE_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// A shared handle to the connection and the snapshot it may have pinned.
#[derive(Clone, Debug)]
pub(super) struct PinnedSnapshot {
    state: Arc<Mutex<SnapshotState>>,
    /// The WAL lengths, in pages, at which a snapshot is pinned.
    pin_range: Range<i32>,
    wal_index: LockInspector,
}

#[derive(Debug)]
struct SnapshotState {
    conn: Connection,
    /// The WAL length in pages when the snapshot was taken, and the timer that releases it.
    pinned: Option<(i32, AbortHandle)>,
}

impl SnapshotState {
    fn release(&mut self) {
        if let Some((_, timer)) = self.pinned.take() {
            timer.abort();
        }
        if !self.conn.is_autocommit() {
            // Rolling back a read-only transaction cannot fail.
            let _ = self.conn.execute_batch("ROLLBACK");
        }
    }
}

impl PinnedSnapshot {
    /// `wal_index` inspects the -shm file of the connection's database.
    pub(super) fn new(conn: Connection, wal_index: LockInspector) -> Result<Self> {
        let page_size: u32 = conn.query_row("PRAGMA page_size", [], |row| row.get(0)).step("read the page size")?;
        let pin_range = MIN_WAL_PAGES..(MAX_WAL_BYTES / u64::from(page_size)) as i32;
        Ok(Self { state: Arc::new(Mutex::new(SnapshotState { conn, pinned: None })), pin_range, wal_index })
    }

    /// Pins or advances the snapshot for a WAL of `pages` pages. A short or very long WAL is not pinned.
    ///
    /// Returns `false` if the previous snapshot was kept, in which case there is nothing new to checkpoint.
    pub(super) fn pin(&self, pages: i32) -> bool {
        // The lock is held while the WAL is being truncated, and the writer must not wait for that.
        let Some(mut state) = self.state.try_lock() else { return true };
        if let Some((at, timer)) = &mut state.pinned
            && (*at..self.pin_range.end.min(*at + STEP_PAGES)).contains(&pages)
        {
            std::mem::replace(timer, self.spawn_release_timer()).abort();
            return false;
        }
        state.release();
        if self.pin_range.contains(&pages) && state.conn.execute_batch("BEGIN").is_ok() {
            match data_version(&state.conn) {
                Ok(_) => state.pinned = Some((pages, self.spawn_release_timer())),
                // Without a snapshot the application runs its own checkpoints, as it does without the daemon.
                Err(_) => state.release(),
            }
        }
        true
    }

    /// Starts the task that releases the snapshot after [`PIN_TIMEOUT`], or as soon as the WAL is too long to be pinned.
    fn spawn_release_timer(&self) -> AbortHandle {
        let snapshot = self.clone();
        let deadline = Instant::now() + PIN_TIMEOUT;
        let timer = async move {
            // A release aborts this task.
            loop {
                tokio::time::sleep(SIZE_CHECK_INTERVAL).await;
                if Instant::now() >= deadline || snapshot.wal_index.header().bytes() >= MAX_WAL_BYTES {
                    snapshot.release();
                }
            }
        };
        tokio::spawn(timer).abort_handle()
    }

    /// Releases the snapshot without blocking.
    ///
    /// If the lock is taken, its holder either releases the snapshot or sets a new timer.
    pub(super) fn release(&self) {
        if let Some(mut state) = self.state.try_lock() {
            state.release();
        }
    }

    /// Takes the connection, and leaves an empty in-memory database in its place. Returns `None` the second time.
    pub(super) fn take_connection(&self) -> Option<Connection> {
        let mut state = self.state.lock();
        state.release();
        super::take_connection(&mut state.conn)
    }

    /// Replaces the connection that was [taken](Self::take_connection).
    pub(super) fn set_connection(&self, conn: Connection) {
        self.state.lock().conn = conn;
    }

    /// Releases the snapshot and runs `job` on the connection.
    pub(super) fn with_connection<T>(&self, job: impl FnOnce(&Connection) -> T) -> T {
        let mut state = self.state.lock();
        state.release();
        job(&state.conn)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates a database with the given page size, and returns an application connection and an unpinned snapshot.
    fn setup(page_size: u32) -> (tempfile::TempDir, Connection, PinnedSnapshot) {
        let dir = tempfile::tempdir().unwrap();
        let open = || Connection::open(dir.path().join("a.db")).unwrap();
        let application = open();
        let sql = format!("PRAGMA page_size = {page_size}; PRAGMA journal_mode = WAL; CREATE TABLE t (a)");
        application.execute_batch(&sql).unwrap();
        let snapshot = PinnedSnapshot::new(open(), LockInspector::new(&dir.path().join("a.db-shm"))).unwrap();
        (dir, application, snapshot)
    }

    fn is_pinned(snapshot: &PinnedSnapshot) -> bool {
        !snapshot.state.lock().conn.is_autocommit()
    }

    #[tokio::test]
    async fn application_checkpoints_stop_at_the_pinned_snapshot() {
        let (dir, application, snapshot) = setup(4_096);
        // Commits 1,000 pages and returns the size of the database file in thousands of pages.
        let commit = || {
            application.execute_batch("INSERT INTO t VALUES (zeroblob(4096000))").unwrap();
            dir.path().join("a.db").metadata().unwrap().len() / 4_096_000
        };
        assert_eq!((snapshot.pin(MIN_WAL_PAGES), commit()), (true, 0));
        assert_eq!((snapshot.pin(MIN_WAL_PAGES + STEP_PAGES - 1), commit()), (false, 0));
        assert_eq!((snapshot.pin(MIN_WAL_PAGES + STEP_PAGES), commit()), (true, 2));
        snapshot.release();
        assert_eq!(commit(), 4);
        assert!(snapshot.pin(MIN_WAL_PAGES) && snapshot.with_connection(Connection::is_autocommit));
        assert!(
            snapshot.with_connection(|_| snapshot.pin(MIN_WAL_PAGES)) && !is_pinned(&snapshot),
            "pinning must not block while the connection is in use"
        );
    }

    #[tokio::test]
    async fn wal_is_pinned_up_to_12_mib_for_any_page_size() {
        for (page_size, expected) in
            [(4_096, [false, true, true, false]), (8_192, [false, true, false, false]), (65_536, [false; 4])]
        {
            let (_dir, _application, snapshot) = setup(page_size);
            assert_eq!(
                [700, 1_500, 3_000, 3_100].map(|pages| snapshot.pin(pages) && is_pinned(&snapshot)),
                expected,
                "{page_size}"
            );
            assert!(!is_pinned(&snapshot));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn snapshot_is_released_before_its_timeout_when_the_application_fills_the_wal() {
        let (_dir, application, snapshot) = setup(4_096);
        snapshot.pin(MIN_WAL_PAGES);
        for is_expected in [true, false] {
            application.execute("INSERT INTO t VALUES (zeroblob(?1))", [MAX_WAL_BYTES as i64 * 2 / 3]).unwrap();
            tokio::time::sleep(PIN_TIMEOUT / 10).await;
            assert_eq!(is_pinned(&snapshot), is_expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn snapshot_is_released_soon_after_the_last_pin() {
        let (_dir, _application, snapshot) = setup(4_096);
        for pages in [MIN_WAL_PAGES, MIN_WAL_PAGES + STEP_PAGES, MIN_WAL_PAGES + STEP_PAGES] {
            snapshot.pin(pages);
            tokio::time::sleep(PIN_TIMEOUT * 3 / 4).await;
            assert!(is_pinned(&snapshot));
        }
        tokio::time::sleep(PIN_TIMEOUT / 2).await;
        assert!(!is_pinned(&snapshot));
    }
}
