//! Tracks when the application's file is written, and decides when a file in rollback mode may be read. Pure.
//!
//! In rollback mode a reader blocks a commit, which fails if the application has no busy timeout. Commits come in bursts,
//! so the reader waits for a pause.

use std::time::{Duration, Instant};

/// How long the file must be unchanged before it is read.
const QUIET: Duration = Duration::from_millis(100);

/// The longest wait for such a pause.
const MAX_DELAY: Duration = Duration::from_secs(1);

/// How long a script or a request usually keeps its connection after its first commit.
const SHORT_CONNECTION: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct Activity {
    changed_at: Option<Instant>,
    /// The first change since the last snapshot.
    unread_since: Option<Instant>,
    /// The last snapshot has left work that must not wait for another pause.
    has_backlog: bool,
}

impl Activity {
    pub(super) fn record_change(&mut self, now: Instant) {
        self.changed_at = Some(now);
        self.unread_since.get_or_insert(now);
    }

    pub(super) fn record_snapshot(&mut self, has_backlog: bool) {
        self.unread_since = None;
        self.has_backlog = has_backlog;
    }

    /// Returns the time of the last change, or else that of the first call.
    pub(super) fn changed_at(&mut self, now: Instant) -> Instant {
        *self.changed_at.get_or_insert(now)
    }

    /// Returns whether the first change since the last snapshot is so recent that its connection may still be closing.
    pub(super) fn has_recent_first_change(&self, now: Instant) -> bool {
        self.unread_since.is_some_and(|since| now < since + SHORT_CONNECTION)
    }

    /// Returns how much longer the next snapshot has to wait, if it does.
    pub(super) fn delay(&self, now: Instant) -> Option<Duration> {
        if self.has_backlog {
            return None;
        }
        let quiet_at = self.changed_at? + QUIET;
        let overdue_at = self.unread_since? + MAX_DELAY;
        let due_at = quiet_at.min(overdue_at);
        (now < due_at).then(|| due_at - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the milliseconds at which the file is read, if it is written at those for which `is_written` is true.
    fn reads(is_written: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut activity = Activity::default();
        let start = Instant::now();
        let mut is_unread = false;
        let mut reads = Vec::new();
        for millis in 0..2_500 {
            let now = start + Duration::from_millis(millis);
            if is_written(millis) {
                activity.record_change(now);
                is_unread = true;
            }
            if is_unread && activity.delay(now).is_none() {
                activity.record_snapshot(false);
                is_unread = false;
                reads.push(millis);
            }
        }
        reads
    }

    #[test]
    fn file_is_read_after_a_burst_and_once_a_second_beside_a_steady_writer() {
        assert_eq!(reads(|millis| [0, 60, 150, 700].contains(&millis)), [250, 800]);
        assert_eq!(reads(|millis| millis % 50 == 0), [1_000, 2_050]);
    }

    #[test]
    fn backlog_does_not_wait_for_a_pause() {
        let mut activity = Activity::default();
        let now = Instant::now();
        activity.record_snapshot(true);
        activity.record_change(now);
        assert_eq!(activity.delay(now), None);
        activity.record_snapshot(false);
        activity.record_change(now);
        assert_eq!(activity.delay(now), Some(QUIET));
    }
}
