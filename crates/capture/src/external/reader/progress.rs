//! Decides how a read makes progress although its snapshots are discarded. Pure.
//!
//! The first remedy is a smaller batch, which fits into a shorter gap between two commits. If the application leaves no
//! gap at all, the reader takes SQLite's shared lock until it has caught up. A read-only capture never takes the lock.

use std::time::{Duration, Instant};

use outboxd_store::sqlite::guest::PATIENCE;

/// The maximum number of times that the size of a batch is halved.
const MAX_HALVINGS: u32 = 8;

/// The number of failed attempts from which a stall counts. A stall with fewer attempts shows only that the reader was
/// busy with something else.
const MIN_FAILURES: u32 = 10;

/// The limits of the pause before another attempt. The longer the read has stalled, the longer the pause.
const MIN_RETRY: Duration = Duration::from_micros(100);
const MAX_RETRY: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(super) struct Progress {
    halvings: u32,
    stall: Option<Stall>,
}

/// A period in which snapshots have failed and the backlog has not shrunk.
#[derive(Clone, Copy, Debug)]
struct Stall {
    since: Instant,
    failures: u32,
    /// The first backlog that was seen in this stall.
    backlog: Option<u64>,
}

impl Progress {
    pub(super) fn needs_lock(&self, now: Instant) -> bool {
        self.keeps_failing() && self.stall.is_some_and(|stall| stall.since + PATIENCE <= now)
    }

    pub(super) fn keeps_failing(&self) -> bool {
        self.stall.is_some_and(|stall| stall.failures >= MIN_FAILURES)
    }

    /// Returns whether the next snapshot may include work that is long and cannot be divided.
    pub(super) fn allows_long_work(&self) -> bool {
        self.halvings == 0 && self.stall.is_none()
    }

    /// Returns the size of the next batch.
    pub(super) fn limit(&self, full: usize, has_lock: bool) -> usize {
        if has_lock { full } else { full.div_ceil(1 << self.halvings) }
    }

    pub(super) fn retry_after(&self, now: Instant) -> Duration {
        let stalled = self.stall.map_or(Duration::ZERO, |stall| now - stall.since);
        (stalled / 8).clamp(MIN_RETRY, MAX_RETRY)
    }

    pub(super) fn record_discard(&mut self, now: Instant) {
        self.halvings = MAX_HALVINGS.min(self.halvings + 2);
        self.record_wait(now);
    }

    /// Records that a commit was in the way, so that no snapshot has begun.
    pub(super) fn record_wait(&mut self, now: Instant) {
        let stall = self.stall.get_or_insert(Stall { since: now, failures: 0, backlog: None });
        stall.failures = stall.failures.saturating_add(1);
    }

    /// Records a snapshot that has left nothing urgent to read.
    pub(super) fn record_caught_up(&mut self) {
        self.halvings = self.halvings.saturating_sub(1);
        self.stall = None;
    }

    /// Records a snapshot that has read only part of the urgent work. `backlog` is the size of the rest, or `None` if
    /// the application's writes do not add to the rest.
    pub(super) fn record_partial_read(&mut self, backlog: Option<u64>, now: Instant) {
        self.halvings = self.halvings.saturating_sub(1);
        if self.needs_lock(now) {
            return;
        }
        let Some(stall) = &mut self.stall else { return };
        let has_shrunk = backlog.is_none_or(|backlog| backlog < *stall.backlog.get_or_insert(backlog));
        if has_shrunk {
            self.stall = None;
        }
    }

    /// Forgets a stall, because the read is no longer needed or a lock would not help it.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_shrinks_with_discards_and_grows_back() {
        let mut progress = Progress::default();
        let now = Instant::now();
        for expected in [250, 63, 16, 4, 4] {
            progress.record_discard(now);
            assert_eq!(progress.limit(1_000, progress.needs_lock(now)), expected);
        }
        assert_eq!(progress.limit(1, false), 1);
        assert!(!progress.needs_lock(now + PATIENCE));
        for _ in 0..MAX_HALVINGS {
            assert!(!progress.allows_long_work());
            progress.record_caught_up();
        }
        assert!(progress.allows_long_work());
    }

    #[test]
    fn lock_is_taken_only_if_the_backlog_does_not_shrink_and_is_kept_until_that_is_read() {
        let start = Instant::now();
        let later = start + PATIENCE;
        let after = |backlogs: [u64; 2]| {
            let mut progress = Progress::default();
            for backlog in backlogs {
                (0..MIN_FAILURES).for_each(|_| progress.record_discard(start));
                progress.record_partial_read(Some(backlog), start);
            }
            progress
        };
        assert!(!after([500, 400]).needs_lock(later));
        let mut losing = after([500, 600]);
        assert!(!losing.needs_lock(start + PATIENCE / 2));
        losing.record_partial_read(Some(100), later);
        assert!(losing.needs_lock(later));
        assert_eq!(losing.limit(1_000, true), 1_000);
        losing.record_caught_up();
        assert!(!losing.needs_lock(later));
    }
}
