//! Series of failed requests, and the delays that follow them. All times are monotonic.

use super::{Attempt, OUTAGE_THRESHOLD};
use outboxd_event::Millis;
use outboxd_event::backoff::doubled_millis;

/// How long failures must last before they are reported or start a search.
const PATIENCE: Millis = 1_000;

/// A series of failures.
#[derive(Clone, Copy, Debug)]
pub(super) struct Failures {
    count: u32,
    /// When the first one was sent.
    pub(super) since: Millis,
}

impl Failures {
    pub(super) fn starting_with(attempt: Attempt) -> Self {
        Self { count: 0, since: attempt.sent_at }
    }

    /// Adds a failure, and returns whether the series is more than a passing one.
    pub(super) fn add(&mut self, now: Millis) -> bool {
        self.count = self.count.saturating_add(1);
        self.count >= OUTAGE_THRESHOLD && now - self.since >= PATIENCE
    }
}

/// A delay that doubles with each failed probe. Only probes make it grow, so concurrent failures count as one.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Backoff {
    pub(super) doublings: u32,
    /// `None` allows a probe at once.
    pub(super) failed_at: Option<Millis>,
    /// The fraction by which the delay is shortened.
    pub(super) jitter: f64,
}

impl Backoff {
    pub(super) fn restart(&mut self, grows: bool, now: Millis) {
        self.doublings = self.doublings.saturating_add(grows.into());
        self.failed_at = Some(now);
    }

    pub(super) fn ends_at(&self, first: Millis, max: Millis) -> Millis {
        let delay = doubled_millis(first, self.doublings, max);
        self.failed_at.map_or(0, |at| at + (delay - (delay as f64 * self.jitter) as Millis).max(first))
    }
}
