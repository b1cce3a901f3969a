//! Adapts reads to recent timeouts and rejections. The caller supplies the time.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// Concurrent requests on a fast link.
const MAX_CONCURRENCY: usize = 64;

/// How long to wait before retrying a rejected consumer or a failing range.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// This many consecutive timeouts in one range suggest a message that closes the leaf node connection.
const MAX_TIMEOUTS: u32 = 4;

#[derive(Debug)]
pub(super) struct ReadHistory {
    width: usize,
    /// When and why a temporary consumer was last rejected.
    refusal: Option<(Instant, String)>,
    /// The range in which reads without a consumer keep timing out.
    failing: Option<FailingRange>,
}

#[derive(Debug)]
struct FailingRange {
    range: RangeInclusive<u64>,
    timeouts: u32,
    last_timeout: Instant,
}

impl FailingRange {
    fn overlaps(&self, range: &RangeInclusive<u64>) -> bool {
        self.range.start() <= range.end() && range.start() <= self.range.end()
    }
}

impl Default for ReadHistory {
    fn default() -> Self {
        Self { width: MAX_CONCURRENCY, refusal: None, failing: None }
    }
}

impl ReadHistory {
    /// Returns how many requests to send at a time. On a slow link, fewer responses arrive before their timeout.
    pub(super) fn width(&self) -> usize {
        self.width
    }

    pub(super) fn on_success(&mut self, range: &RangeInclusive<u64>) {
        self.width = (self.width + 1).min(MAX_CONCURRENCY);
        self.failing.take_if(|suspect| suspect.overlaps(range));
    }

    pub(super) fn on_timeout(&mut self) {
        self.width = (self.width / 4).max(1);
    }

    /// Records that a temporary consumer was rejected. Returns whether this is the first time.
    pub(super) fn on_consumer_rejected(&mut self, reason: String, now: Instant) -> bool {
        self.refusal.replace((now, reason)).is_none()
    }

    /// Returns the reason for a recent rejection, during which no temporary consumer should be requested.
    pub(super) fn refusal(&self, now: Instant) -> Option<&str> {
        self.refusal.as_ref().filter(|(at, _)| now < *at + RETRY_INTERVAL).map(|(_, reason)| reason.as_str())
    }

    /// Records the timeout of a read whose response may have been too large for a leaf node connection.
    pub(super) fn on_range_timeout(&mut self, range: RangeInclusive<u64>, now: Instant) {
        let before = self.failing.take().filter(|suspect| suspect.overlaps(&range));
        self.failing =
            Some(FailingRange { range, timeouts: before.map_or(0, |suspect| suspect.timeouts) + 1, last_timeout: now });
    }

    /// Returns whether reads of this range are suspended, so that the connection stays up for other traffic.
    pub(super) fn is_suspended(&self, range: &RangeInclusive<u64>, now: Instant) -> bool {
        let applies = |suspect: &FailingRange| {
            suspect.overlaps(range) && suspect.timeouts >= MAX_TIMEOUTS && now < suspect.last_timeout + RETRY_INTERVAL
        };
        self.failing.as_ref().is_some_and(applies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_range_is_read_once_a_minute() {
        let mut history = ReadHistory::default();
        let now = Instant::now();
        for shift in 0..u64::from(MAX_TIMEOUTS) {
            assert!(!history.is_suspended(&(10..=40), now));
            history.on_range_timeout(10 + shift..=40 + shift, now);
            history.on_success(&(100..=200));
        }
        assert!(history.is_suspended(&(10..=40), now));
        assert!(!history.is_suspended(&(100..=200), now));
        assert!(!history.is_suspended(&(10..=40), now + RETRY_INTERVAL));
        history.on_success(&(10..=40));
        assert!(!history.is_suspended(&(10..=40), now));
    }

    #[test]
    fn rejected_consumer_is_reported_once_and_retried_later() {
        let mut history = ReadHistory::default();
        let now = Instant::now();
        assert!(history.on_consumer_rejected("denied".into(), now));
        assert_eq!(history.refusal(now), Some("denied"));
        assert_eq!(history.refusal(now + RETRY_INTERVAL), None);
        assert!(!history.on_consumer_rejected("denied".into(), now + RETRY_INTERVAL));
    }
}
