//! Decides how long a large message may take to reach the server, and when it is sent again. Performs no I/O.
//!
//! The server is silent during an upload, and socket buffers hide much of it. An upload therefore gets the time that the
//! slowest supported link needs for it, if anything suggests a slow link:
//!
//! - The client is still writing to its socket after a second.
//! - The server is far away, or the stream is behind a leaf node.
//! - An earlier upload was interrupted.
//!
//! Otherwise it gets at most five ping intervals, so that a server which has failed is soon replaced.
//!
//! The server closes a connection whose upload outlasts its pings. After each interruption, messages of that size are
//! therefore suspended for a while, which leaves the link to the other aggregates.

use std::time::Duration;

use tokio::time::Instant;

use crate::nats::connect::Allowance;
use crate::nats::timers::{FIRST_SUSPENSION, INTERRUPTION_MEMORY, MAX_SUSPENSION};
use outboxd_event::backoff::doubled;
use outboxd_event::link::longest_transit;

/// The allowance of an upload on a link that seems fast, in ping intervals.
const ALLOWED_PING_INTERVALS: u32 = 5;

/// A large message that the server may still be receiving.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Upload {
    /// The ID of its request.
    pub(super) id: u64,
    pub(super) bytes: usize,
}

#[derive(Debug)]
struct Interruptions {
    /// The size of the smallest message that was interrupted.
    bytes: usize,
    count: u32,
    last_at: Instant,
    /// The suspension begins with the next message, because connecting again can take longer than the suspension.
    suspended_at: Option<Instant>,
}

/// The uploads that did not finish, across connections.
#[derive(Debug, Default)]
pub(super) struct UploadHistory(Option<Interruptions>);

impl UploadHistory {
    fn recent(&mut self, now: Instant) -> Option<&mut Interruptions> {
        self.0.take_if(|interruptions| now >= interruptions.last_at + INTERRUPTION_MEMORY);
        self.0.as_mut()
    }

    pub(super) fn allowance(&mut self, bytes: usize, ping_interval: Duration, is_far: bool, now: Instant) -> Allowance {
        let total = longest_transit(bytes);
        let may_be_slow = is_far || self.recent(now).is_some();
        let limit = if may_be_slow { total } else { ping_interval.saturating_mul(ALLOWED_PING_INTERVALS) };
        Allowance { after_write: total.min(limit), total }
    }

    pub(super) fn on_interrupted(&mut self, bytes: usize, now: Instant) {
        let (smallest, count) = self.recent(now).map_or((bytes, 0), |earlier| (earlier.bytes, earlier.count));
        let count = count.saturating_add(1);
        self.0 = Some(Interruptions { bytes: smallest.min(bytes), count, last_at: now, suspended_at: None });
    }

    pub(super) fn on_stored(&mut self, bytes: usize) {
        self.0.take_if(|interruptions| bytes >= interruptions.bytes);
    }

    /// Returns whether a message of this size must wait.
    pub(super) fn suspends(&mut self, bytes: usize, now: Instant) -> bool {
        let Some(interruptions) = self.recent(now).filter(|interruptions| bytes >= interruptions.bytes) else {
            return false;
        };
        let suspended_at = *interruptions.suspended_at.get_or_insert(now);
        now < suspended_at + doubled(FIRST_SUSPENSION, interruptions.count - 1, MAX_SUSPENSION)
    }
}

/// Explains an interrupted upload, or the suspension that follows it.
pub(super) fn describe_interruption(bytes: usize) -> String {
    format!(
        "the upload of a large event was interrupted, so this one of {bytes} bytes waits; if that repeats on a \
         slow link, raise ping_interval or ping_max in the NATS server's configuration: see \"A remote server\" in \
         docs/operations.md"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LARGE: usize = 960_000;

    #[test]
    fn allowance_is_short_unless_the_link_may_be_slow() {
        let now = Instant::now();
        let mut history = UploadHistory::default();
        let mut seconds = |bytes, is_far| history.allowance(bytes, 5 * SECOND, is_far, now).after_write.as_secs();
        assert_eq!([seconds(80_000, false), seconds(LARGE, false), seconds(LARGE, true)], [10, 25, 120]);
        history.on_interrupted(LARGE, now);
        assert_eq!(history.allowance(LARGE, 5 * SECOND, false, now).after_write, 120 * SECOND);
        assert_eq!(history.allowance(LARGE, 5 * SECOND, false, now + INTERRUPTION_MEMORY).after_write, 25 * SECOND);
    }

    #[test]
    fn interrupted_size_is_suspended_for_longer_each_time_until_it_is_stored() {
        let mut now = Instant::now();
        let mut history = UploadHistory::default();
        for expected in [4, 8, 16, 32, 60, 60] {
            history.on_interrupted(LARGE, now);
            now += 100 * SECOND;
            assert!(!history.suspends(LARGE - 1, now));
            assert_eq!((0..).take_while(|seconds| history.suspends(LARGE, now + SECOND * *seconds)).count(), expected);
        }
        history.on_interrupted(LARGE, now);
        history.on_stored(1_000);
        assert!(history.suspends(LARGE, now));
        history.on_stored(LARGE);
        assert!(!history.suspends(LARGE, now));
    }
}
