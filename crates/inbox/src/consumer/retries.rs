//! When and how the waiting events are retried. All times are values of [`ConsumerEnv::monotonic`].

use std::time::Duration;

use super::rechecks::{RecheckCause, Rechecks};
use super::search::{Next, Search};
use super::{ConsumerEnv, ConsumerJob, ConsumerWork, MAX_BACKOFF, Pace};
use crate::apply::ApplyResult;
use crate::apply::retries::{CompletedDelivery, RetryRequest};
use crate::store::waiting::summary::PreviousSummary;
use crate::types::{Disposition, RECHECK_INTERVAL};
use outboxd_event::{Millis, limits};
use outboxd_store::sqlite::error::StoreError;
use outboxd_store::sqlite::writes::pacer::Pacer;

/// The minimum time between two retries of waiting events, which lets a new batch in between.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// The same after a retry in which no event made progress.
const IDLE_RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The same if that retry ran out of time, as a multiple of its budget. Failing handlers thus get the same share of the
/// time with any budget.
const IDLE_BUDGETS: u32 = 2;

/// The maximum number of waiting events retried in one transaction.
const RETRY_BATCH: usize = 256;

/// The time between two recounts, for each waiting event. Recounts thus take the same small share of the time however
/// many events wait.
const RECOUNT_PAUSE_PER_EVENT: Duration = Duration::from_micros(100);

#[derive(Debug, Default)]
pub(super) struct RetrySchedule {
    /// The time of the next retry, or `None` if no event is waiting.
    next_at: Option<Duration>,
    not_before: Duration,
    /// The last retry failed, so completed deliveries also wait until `next_at`.
    has_failed: bool,
    search: Search,
    /// The search ends after this many more events, even if others keep becoming due.
    events_to_search: usize,
    /// Whether the search blames the first completed delivery, rather than the first event that is due.
    is_delivery_blamed: bool,
    /// When the last retry was submitted.
    began_at: Duration,
    /// Paces the retries that continue a sweep.
    sweep_pacer: Pacer,
    rechecks: Rechecks,
    /// When the last recount began, or `None` if the next retry has to recount.
    recounted_at: Option<Duration>,
    /// Whether retries recount until one has committed.
    is_recounting: bool,
    /// An operator has changed something since the last recount.
    is_count_stale: bool,
}

impl RetrySchedule {
    pub(super) fn next_at(&self) -> Option<Duration> {
        self.next_at
    }

    /// Looks at all waiting events again, after a start or a reload.
    pub(super) fn start_over(&mut self, environment: ConsumerEnv) {
        self.rechecks.request(RecheckCause::Settings);
        self.recounted_at = None;
        self.next_at = Some(environment.monotonic);
    }

    pub(super) fn on_operator_change(&mut self, environment: ConsumerEnv) {
        self.rechecks.request(RecheckCause::Operator);
        self.is_count_stale = true;
        self.next_at = Some(environment.monotonic);
    }

    /// Returns the earliest time of the next recount. A full inbox must not wait long for room that an operator has made.
    fn recount_at(&self, previous: &PreviousSummary) -> Duration {
        let pause = RECOUNT_PAUSE_PER_EVENT * u32::try_from(previous.waiting.events).unwrap_or(u32::MAX);
        let pause = if previous.is_full { pause.min(RECHECK_INTERVAL) } else { pause };
        self.recounted_at.map_or(Duration::ZERO, |at| at + pause)
    }

    pub(super) fn is_due(&self, environment: ConsumerEnv) -> bool {
        self.next_at.is_some_and(|at| at <= environment.monotonic)
    }

    /// Returns whether completed HTTP deliveries should be recorded now. They are recorded immediately, except that
    /// queued batches get a turn in between.
    pub(super) fn can_record_deliveries(&self, has_batch: bool, environment: ConsumerEnv) -> bool {
        !self.has_failed && (!has_batch || self.not_before <= environment.monotonic)
    }

    /// Returns the job for a retry, and the number of `completed` deliveries that it records.
    pub(super) fn begin(
        &mut self,
        completed: &[CompletedDelivery],
        max_events: usize,
        previous: &PreviousSummary,
        environment: ConsumerEnv,
    ) -> (ConsumerJob, usize) {
        self.began_at = environment.monotonic;
        let limit = if self.search.is_active() { 1 } else { RETRY_BATCH.min(max_events) };
        let forced_failure = self.search.forced_failure();
        // A failure is counted against the first event, and both of these can put another one first.
        if forced_failure.is_none() {
            self.rechecks.start_if_due(previous.waiting.events, environment.monotonic);
            self.start_recount_if_due(previous, environment);
        }
        // A delivery that has completed after the failure cannot have caused it.
        let max_deliveries = if forced_failure.is_some() && !self.is_delivery_blamed { 0 } else { limit };
        let deliveries = completed.len().min(max_deliveries);
        let completed = completed[..deliveries].to_vec();
        let request = RetryRequest { completed, blocked_after: self.rechecks.cursor(), limit, forced_failure };
        let job = ConsumerJob {
            work: ConsumerWork::Retry(request),
            pace: if deliveries > 0 { Pace::Prompt } else { Pace::Backlog },
            previous: if self.is_recounting { None } else { Some(previous.clone()) },
        };
        (job, deliveries)
    }

    fn start_recount_if_due(&mut self, previous: &PreviousSummary, environment: ConsumerEnv) {
        if self.recount_at(previous) <= environment.monotonic {
            self.recounted_at = Some(environment.monotonic);
            self.is_recounting = true;
            self.is_count_stale = false;
        }
    }

    /// Takes the result of a retry. [`Self::schedule`] has to follow.
    pub(super) fn on_committed(&mut self, result: &ApplyResult, environment: ConsumerEnv) {
        self.has_failed = false;
        self.is_recounting = false;
        self.rechecks.on_committed(result, environment.monotonic);
        self.not_before = environment.monotonic + self.pause_after(result, environment);
        self.search.on_committed();
        self.events_to_search = self.events_to_search.saturating_sub(1);
        if self.events_to_search == 0 || result.dispositions.is_empty() {
            self.search = Search::Together;
        }
    }

    pub(super) fn on_failed(&mut self, error: &StoreError, had_deliveries: bool, environment: ConsumerEnv) {
        self.has_failed = true;
        if !self.search.is_active() {
            self.events_to_search = RETRY_BATCH;
        }
        let next = self.search.on_failed(error, true);
        self.is_delivery_blamed = had_deliveries;
        // A handler that has timed out has kept the application from writing, and a crashed writer has to restart.
        let has_timed_out = environment.monotonic.saturating_sub(self.began_at) >= limits::HANDLER_TIMEOUT;
        let needs_pause = next == Next::AfterDelay || has_timed_out || matches!(error, StoreError::Crashed(_));
        self.schedule_in(if needs_pause { MAX_BACKOFF } else { Duration::ZERO }, environment);
    }

    /// Schedules a retry after a commit, for when the first waiting event is due. The delay is capped, because the schema
    /// may change at any time. A retry also continues the sweep of a resync.
    pub(super) fn schedule(&mut self, latest: &PreviousSummary, is_sweeping: bool, environment: ConsumerEnv) {
        if is_sweeping {
            return self.schedule_in(Duration::ZERO, environment);
        }
        if latest.waiting.events == 0 {
            self.next_at = None;
            return;
        }
        let remaining = latest.waiting.next_retry_at.map_or(Millis::MAX, |due| due.saturating_sub(environment.now));
        let wait = Duration::from_millis(u64::try_from(remaining).unwrap_or(0));
        let recheck_at = self.rechecks.due_at(latest.waiting.events);
        let review_at = if self.is_count_stale { recheck_at.min(self.recount_at(latest)) } else { recheck_at };
        let until_review = review_at.saturating_sub(environment.monotonic);
        self.schedule_in(wait.min(until_review).min(RECHECK_INTERVAL), environment);
    }

    fn schedule_in(&mut self, wait: Duration, environment: ConsumerEnv) {
        self.next_at = Some((environment.monotonic + wait).max(self.not_before));
    }

    /// Returns the minimum time between a retry with this result and the next one.
    fn pause_after(&mut self, result: &ApplyResult, environment: ConsumerEnv) -> Duration {
        if result.is_sweeping {
            let held = environment.monotonic.saturating_sub(self.began_at);
            return self.sweep_pacer.pause_after(held).max(RETRY_INTERVAL);
        }
        let made_progress =
            result.dispositions.iter().any(|disposition| !matches!(disposition, Disposition::Waiting(_)));
        let has_more = self.search.is_active() || result.blocked_after.is_some();
        if made_progress || has_more {
            return RETRY_INTERVAL;
        }
        result.spent_budget.map_or(IDLE_RETRY_INTERVAL, |budget| budget * IDLE_BUDGETS)
    }
}
