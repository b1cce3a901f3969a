//! Signals that the WAL is large and still growing.
//!
//! Components that observe a commit call [`WalGrowth::check`], so no polling is needed.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use crate::limits::LOG_LARGE;
use outboxd_core::sqlite::holders::Holders;

/// Growth in bytes after which a WAL that could not be restarted is tried again.
pub(super) const STEP: u64 = LOG_LARGE / 4;

/// Tracks the WAL length and wakes the checkpointer when it crosses a threshold.
#[derive(Debug)]
pub(in crate::database) struct LogGrowth {
    holders: Holders,
    /// The WAL length in bytes after the last attempt to restart it, or 0 once it has restarted.
    handled_at: AtomicU64,
    grown: Notify,
}

impl LogGrowth {
    pub(super) fn new(holders: Holders) -> Self {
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
    pub(in crate::database) fn handled(&self) {
        self.handled_at.store(self.holders.header().bytes(), Ordering::Relaxed);
    }

    fn is_exceeded(&self) -> bool {
        let bytes = self.holders.header().bytes();
        if bytes < self.handled_at.load(Ordering::Relaxed) {
            self.handled_at.store(0, Ordering::Relaxed);
        }
        bytes >= LOG_LARGE.max(self.handled_at.load(Ordering::Relaxed) + STEP)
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
        let growth = LogGrowth::new(Holders::of(&dir.path().join("a.db-shm")));
        let is_signalled_after = |bytes: u64| {
            let mut exceeded = std::pin::pin!(growth.exceeded());
            assert!(exceeded.as_mut().now_or_never().is_none());
            conn.execute_batch(&format!("INSERT INTO t VALUES (zeroblob({bytes}))")).unwrap();
            growth.check();
            exceeded.now_or_never().inspect(|()| growth.handled()).is_some()
        };
        assert_eq!([LOG_LARGE - STEP, STEP, STEP / 2, STEP / 2].map(is_signalled_after), [false, true, false, true]);
        conn.execute_batch("PRAGMA wal_checkpoint(RESTART)").unwrap();
        assert_eq!([LOG_LARGE - STEP, STEP].map(is_signalled_after), [false, true]);
    }
}
