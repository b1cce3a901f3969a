//! Reports that the writer is stalled because the database is locked or unwritable.
//!
//! A stall is logged when it begins, at growing intervals while it lasts, and when it ends. It is also published in the
//! shared status, where `status`, the readiness check and the service manager read it.

use std::time::{Duration, Instant};

use crate::database::pool::Store;
use crate::telemetry::shared_status::SharedDatabaseStatus;
use outboxd_event::Millis;
use outboxd_event::backoff::doubled;
use outboxd_store::sqlite::error::{StoreError, chain};

/// The initial interval between log lines about one stall. It doubles after each line.
const MIN_LOG_INTERVAL: Duration = Duration::from_secs(30);
const MAX_LOG_INTERVAL: Duration = Duration::from_secs(3_600);

/// An ongoing stall.
#[derive(Debug)]
struct Stall {
    since: Instant,
    /// `true` if another process holds the lock, `false` if the database is unwritable.
    locked: bool,
    next_log_at: Instant,
    log_interval: Duration,
    failures: u64,
}

/// Tracks the current stall, if any.
#[derive(Debug, Default)]
pub(super) struct StallReporter(Option<Stall>);

impl StallReporter {
    /// Reports that another process holds the write lock.
    pub(super) fn report_locked(&mut self, store: &Store, shared_status: &SharedDatabaseStatus, now: Millis) {
        let Some(stall) = self.record_failure(true) else { return };
        let by = store.holders().writer().unwrap_or_else(|| "another process".into());
        let tenant = shared_status.tenant();
        if stall.failures <= 1 {
            tracing::warn!(tenant, by, "the database is locked; waiting, no events are lost");
        } else {
            let seconds = stall.since.elapsed().as_secs();
            tracing::warn!(tenant, by, seconds, "the database is still locked; waiting, no events are lost");
        }
        shared_status.update(|status| {
            status.problems.unwritable = None;
            status.problems.locked_by = Some(by);
            status.locked_since.get_or_insert(now);
        });
    }

    /// Reports that the database cannot be written, regardless of the job.
    pub(super) fn report_unwritable(
        &mut self,
        error: &StoreError,
        store: &Store,
        shared_status: &SharedDatabaseStatus,
    ) {
        let Some(stall) = self.record_failure(false) else { return };
        let error = error.clone().with_path(store.path());
        let text = error.to_string();
        let tries = stall.failures;
        let seconds = stall.since.elapsed().as_secs();
        let tenant = shared_status.tenant();
        if tries <= 1 {
            let message = "the database cannot be written; publishing is paused, no events are lost";
            tracing::error!(tenant, error = %chain(&error), "{message}");
        } else {
            tracing::error!(tenant, error = %chain(&error), tries, seconds, "the database still cannot be written");
        }
        shared_status.update(|status| {
            status.locked_since = None;
            status.problems.locked_by = None;
            status.problems.unwritable = Some(text);
        });
    }

    /// Reports that the lock was acquired. An unwritable database counts as recovered only if `wrote` is set.
    pub(super) fn report_recovered(&mut self, shared_status: &SharedDatabaseStatus, wrote: bool) {
        let Some(stall) = self.0.take_if(|stall| stall.locked || wrote) else { return };
        shared_status.update(|status| {
            status.locked_since = None;
            status.problems.locked_by = None;
            status.problems.unwritable = None;
        });
        let tenant = shared_status.tenant();
        let seconds = stall.since.elapsed().as_secs_f64();
        if stall.locked {
            tracing::info!(tenant, seconds, "the database is no longer locked");
        } else {
            tracing::info!(tenant, seconds, tries = stall.failures, "the database can be written again");
        }
    }

    /// Counts a failure, and returns the stall if a log line is due.
    fn record_failure(&mut self, locked: bool) -> Option<&Stall> {
        let now = Instant::now();
        let new_stall = || Stall { since: now, locked, next_log_at: now, log_interval: MIN_LOG_INTERVAL, failures: 0 };
        if self.0.as_ref().is_some_and(|stall| stall.locked != locked) {
            self.0 = None;
        }
        let stall = self.0.get_or_insert_with(new_stall);
        stall.failures += 1;
        if now < stall.next_log_at {
            return None;
        }
        stall.next_log_at = now + stall.log_interval;
        stall.log_interval = doubled(stall.log_interval, 1, MAX_LOG_INTERVAL);
        Some(stall)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_is_logged_at_first_and_then_at_growing_intervals() {
        let mut reporter = StallReporter::default();
        assert!(reporter.record_failure(true).is_some());
        assert!((0..1_000).all(|_| reporter.record_failure(true).is_none()));
        let stall = reporter.0.as_mut().unwrap();
        assert_eq!((stall.failures, stall.log_interval), (1_001, MIN_LOG_INTERVAL * 2));
        stall.next_log_at = Instant::now();
        assert!(reporter.record_failure(true).is_some_and(|stall| stall.log_interval == MIN_LOG_INTERVAL * 4));
        // A different kind of stall starts over.
        assert!(reporter.record_failure(false).is_some_and(|stall| stall.failures == 1));
    }
}
