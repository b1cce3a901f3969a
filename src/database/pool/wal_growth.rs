//! Signals that the WAL is large and still growing.
//!
//! Components that observe a commit call [`WalGrowth::check`], so no polling is needed.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use crate::limits::WAL_TRUNCATE_BYTES;
use outboxd_store::sqlite::locks::LockInspector;

/// Growth in bytes after which a WAL that could not be restarted is tried again.
pub(super) const STEP_BYTES: u64 = WAL_TRUNCATE_BYTES / 4;

/// Tracks the WAL length and wakes the checkpointer when it crosses a threshold.
#[derive(Debug)]
pub(in crate::database) struct WalGrowth {
    holders: LockInspector,
    /// The WAL length in bytes after the last attempt to restart it, or 0 once it has restarted.
    handled_at: AtomicU64,
    grown: Notify,
}

impl WalGrowth {
    pub(super) fn new(holders: LockInspector) -> Self {
        Self { holders, handled_at: AtomicU64::new(0), grown: Notify::new() }
    }

    /// Wakes the waiter if the threshold is exceeded. Call this after a commit by any process.
    pub(in crate::database) fn check(&self) {
        if self.is_exceeded() {
            self.grown.notify_one();
        }
    }

    /// Waits until the WAL is at least [`WAL_TRUNCATE_BYTES`] long and has grown by [`STEP_BYTES`] since the last
    /// [`Self::mark_handled`].
    pub(in crate::database) async fn exceeded(&self) {
        while !self.is_exceeded() {
            self.grown.notified().await;
        }
    }

    /// Records an attempt to restart the WAL.
    pub(in crate::database) fn mark_handled(&self) {
        self.handled_at.store(self.holders.header().bytes(), Ordering::Relaxed);
    }

    fn is_exceeded(&self) -> bool {
        let bytes = self.holders.header().bytes();
        if bytes < self.handled_at.load(Ordering::Relaxed) {
            self.handled_at.store(0, Ordering::Relaxed);
        }
        bytes >= WAL_TRUNCATE_BYTES.max(self.handled_at.load(Ordering::Relaxed) + STEP_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use rusqlite::Connection;

    use super::*;

    #[test]
    fn growth_is_signalled_at_the_limit_and_then_once_per_step() {
        let dir = tempfile::tempdir().unwrap();
        let conn = Connection::open(dir.path().join("a.db")).unwrap();
        const SETUP: &str =
            "PRAGMA journal_mode = WAL; PRAGMA synchronous = OFF; PRAGMA wal_autocheckpoint = 0; CREATE TABLE t (a)";
        conn.execute_batch(SETUP).unwrap();
        let growth = WalGrowth::new(LockInspector::new(&dir.path().join("a.db-shm")));
        let is_signalled_after = |bytes: u64| {
            let mut exceeded = std::pin::pin!(growth.exceeded());
            assert!(exceeded.as_mut().now_or_never().is_none());
            conn.execute_batch(&format!("INSERT INTO t VALUES (zeroblob({bytes}))")).unwrap();
            growth.check();
            exceeded.now_or_never().inspect(|()| growth.mark_handled()).is_some()
        };
        assert_eq!(
            [WAL_TRUNCATE_BYTES - STEP_BYTES, STEP_BYTES, STEP_BYTES / 2, STEP_BYTES / 2].map(is_signalled_after),
            [false, true, false, true]
        );
        conn.execute_batch("PRAGMA wal_checkpoint(RESTART)").unwrap();
        assert_eq!([WAL_TRUNCATE_BYTES - STEP_BYTES, STEP_BYTES].map(is_signalled_after), [false, true]);
    }
}
