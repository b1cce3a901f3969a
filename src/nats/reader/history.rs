//! Adapts reads to recent timeouts and rejections. The caller supplies the time.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// Concurrent requests on a fast link.
const WIDEST: usize = 64;

/// How long to wait before retrying a rejected consumer or a failing range.
const RETRY: Duration = Duration::from_secs(60);

/// This many consecutive timeouts in one range suggest a message that closes the leaf node connection.
const STRIKES: u32 = 4;

#[derive(Debug)]
pub(super) struct History {
    width: usize,
    /// When and why a temporary consumer was last rejected.
    refusal: Option<(Instant, String)>,
    /// The range in which reads without a consumer keep timing out.
    suspect: Option<Suspect>,
}

#[derive(Debug)]
struct Suspect {
    range: RangeInclusive<u64>,
    strikes: u32,
    at: Instant,
}

impl Suspect {
    fn overlaps(&self, range: &RangeInclusive<u64>) -> bool {
        self.range.start() <= range.end() && range.start() <= self.range.end()
    }
}

impl Default for History {
    fn default() -> Self {
        Self { width: WIDEST, refusal: None, suspect: None }
    }
}

impl History {
    /// Returns how many requests to send at a time. On a slow link, fewer responses arrive before their timeout.
    pub(super) fn width(&self) -> usize {
        self.width
    }

    pub(super) fn succeeded(&mut self, range: &RangeInclusive<u64>) {
        self.width = (self.width + 1).min(WIDEST);
        self.suspect.take_if(|suspect| suspect.overlaps(range));
    }

    pub(super) fn timed_out(&mut self) {
        self.width = (self.width / 4).max(1);
    }

    /// Records that a temporary consumer was rejected. Returns whether this is the first time.
    pub(super) fn consumer_refused(&mut self, reason: String, now: Instant) -> bool {
        self.refusal.replace((now, reason)).is_none()
    }

    /// Returns the reason for a recent rejection, during which no temporary consumer should be requested.
    pub(super) fn refusal(&self, now: Instant) -> Option<&str> {
        self.refusal.as_ref().filter(|(at, _)| now < *at + RETRY).map(|(_, reason)| reason.as_str())
    }

    /// Records the timeout of a read whose response may have been too large for a leaf node connection.
    pub(super) fn strike(&mut self, range: RangeInclusive<u64>, now: Instant) {
        let before = self.suspect.take().filter(|suspect| suspect.overlaps(&range));
        self.suspect = Some(Suspect { range, strikes: before.map_or(0, |suspect| suspect.strikes) + 1, at: now });
    }

    /// Returns whether reads of this range are suspended, so that the connection stays up for other traffic.
    pub(super) fn is_suspended(&self, range: &RangeInclusive<u64>, now: Instant) -> bool {
        let applies =
            |suspect: &Suspect| suspect.overlaps(range) && suspect.strikes >= STRIKES && now < suspect.at + RETRY;
        self.suspect.as_ref().is_some_and(applies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_range_is_read_once_a_minute() {
        let (mut history, now) = (History::default(), Instant::now());
        for shift in 0..u64::from(STRIKES) {
            assert!(!history.is_suspended(&(10..=40), now));
            history.strike(10 + shift..=40 + shift, now);
            history.succeeded(&(100..=200));
        }
        assert!(history.is_suspended(&(10..=40), now));
        assert!(!history.is_suspended(&(100..=200), now));
        assert!(!history.is_suspended(&(10..=40), now + RETRY));
        history.succeeded(&(10..=40));
        assert!(!history.is_suspended(&(10..=40), now));
    }

    #[test]
    fn rejected_consumer_is_reported_once_and_retried_later() {
        let (mut history, now) = (History::default(), Instant::now());
        assert!(history.consumer_refused("denied".into(), now));
        assert_eq!(history.refusal(now), Some("denied"));
        assert_eq!(history.refusal(now + RETRY), None);
        assert!(!history.consumer_refused("denied".into(), now + RETRY));
    }
}
