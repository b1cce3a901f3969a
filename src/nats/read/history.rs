//! Adapts reads to the speed of the link, and to recent timeouts and rejections. The caller supplies the time.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// Concurrent requests on a fast link.
const MAX_CONCURRENCY: usize = 64;

/// The bounds on the bytes of a page, and their first value. The server closes a connection on which it cannot write its
/// pending responses within 10 s.
const PAGE_BYTES: RangeInclusive<usize> = 64 << 10..=8 << 20;
const FIRST_PAGE_BYTES: usize = 512 << 10;

/// A full page that takes less time is doubled, and a page that takes longer is halved.
const PAGE_TIME: RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(1);

/// How long to wait before retrying a rejected consumer or a failing range.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// This many consecutive timeouts in one range suggest a message that closes the leaf node connection.
const MAX_TIMEOUTS: u32 = 4;

#[derive(Debug)]
pub(super) struct ReadHistory {
    width: usize,
    page_bytes: usize,
    /// The size of the largest message of the last page.
    largest_message: usize,
    /// When and why a temporary consumer was last rejected.
    refusal: Option<(Instant, String)>,
    /// The range in which reads without a consumer keep timing out.
    failing: Option<FailingRange>,
}

/// The messages of one read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Transfer {
    bytes: usize,
    largest_message: usize,
}

impl Transfer {
    pub(super) fn add(&mut self, message_bytes: usize) {
        self.bytes += message_bytes;
        self.largest_message = self.largest_message.max(message_bytes);
    }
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
        Self { width: MAX_CONCURRENCY, page_bytes: FIRST_PAGE_BYTES, largest_message: 0, refusal: None, failing: None }
    }
}

impl ReadHistory {
    /// Returns how many requests to send at a time. On a slow link, fewer responses arrive before their timeout.
    pub(super) fn width(&self) -> usize {
        self.width
    }

    /// Returns how many bytes of messages a page should have.
    pub(super) fn page_bytes(&self) -> usize {
        self.page_bytes
    }

    /// Returns how many messages fit into a page. `mean_size` is that of the stream's messages.
    pub(super) fn page_messages(&self, mean_size: usize) -> usize {
        (self.page_bytes / mean_size.max(self.largest_message).max(1)).max(1)
    }

    /// Records what a read has transferred, and how long that took.
    pub(super) fn on_transferred(&mut self, transfer: Transfer, elapsed: Duration) {
        self.largest_message = transfer.largest_message;
        let is_full = transfer.bytes >= self.page_bytes / 2;
        let page_bytes = match elapsed {
            _ if elapsed > *PAGE_TIME.end() => self.page_bytes / 2,
            _ if elapsed < *PAGE_TIME.start() && is_full => self.page_bytes * 2,
            _ => self.page_bytes,
        };
        self.page_bytes = page_bytes.clamp(*PAGE_BYTES.start(), *PAGE_BYTES.end());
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
    fn page_follows_the_speed_of_the_link_and_the_size_of_the_messages() {
        let page_after = |bytes_per_second: f64, size: usize| {
            let mut history = ReadHistory::default();
            for _ in 0..20 {
                let mut transfer = Transfer::default();
                (0..history.page_messages(1_000)).for_each(|_| transfer.add(size));
                history.on_transferred(transfer, Duration::from_secs_f64(transfer.bytes as f64 / bytes_per_second));
            }
            history.page_messages(1_000)
        };
        assert_eq!(page_after(1e9, 1_000), 8_388);
        assert_eq!(page_after(1e9, 900_000), 9);
        assert_eq!(page_after(250e3, 20_000), 6);
        assert_eq!(page_after(250e3, 900_000), 1);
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
