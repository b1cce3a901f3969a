//! Decides which senders may pass messages to the client, and slows backlogs down while a tenant's file is opened.
//!
//! At full speed, a backlog occupies the cores and the disk that the opening needs, and the file's first message would
//! wait at the server behind a full window.

use tokio::time::Instant;

use crate::nats::timers::{THROTTLE_INTERVAL, THROTTLE_TIME};
use outboxd_event::limits::PUBLISH_WINDOW;

/// While throttled, at most this many messages are in flight, and at most as many are sent per [`THROTTLE_INTERVAL`].
const BURST: u64 = 64;

/// Which senders may send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    All,
    /// The window is full. Only those with few messages in flight may send.
    FewInFlight,
    /// The throttle applies. Only those with few messages in flight and without a backlog may send.
    NoBacklogs,
}

#[derive(Debug, Default)]
pub(super) struct Throttle {
    until: Option<Instant>,
    /// The end of the current interval, and the total number of sent messages at which its allowance is used up.
    interval: Option<(Instant, u64)>,
}

impl Throttle {
    pub(super) fn engage(&mut self, now: Instant) {
        self.until = Some(now + THROTTLE_TIME);
    }

    /// Returns who may send, given the total number of messages sent and the number in flight.
    pub(super) fn admit(&mut self, sent: u64, in_flight: u64, now: Instant) -> Admission {
        if self.until.is_none_or(|until| until <= now) {
            *self = Self::default();
            return if in_flight < PUBLISH_WINDOW as u64 { Admission::All } else { Admission::FewInFlight };
        }
        let (end, limit) = self.interval.get_or_insert((now, sent));
        if *end <= now {
            // An atomic batch can overshoot the limit, and then uses up the next intervals too.
            *end = now + THROTTLE_INTERVAL;
            *limit = sent.min(*limit) + BURST;
        }
        if sent < *limit && in_flight < BURST { Admission::All } else { Admission::NoBacklogs }
    }

    /// Returns when [`admit`](Self::admit) may change its answer although no ack has arrived.
    pub(super) fn next_change(&self) -> Option<Instant> {
        self.interval.map(|(end, _)| end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_window_applies_without_throttling() {
        let mut throttle = Throttle::default();
        let now = Instant::now();
        let window = PUBLISH_WINDOW as u64;
        assert_eq!(throttle.admit(window - 1, window - 1, now), Admission::All);
        assert_eq!(throttle.admit(window, window, now), Admission::FewInFlight);
        assert_eq!(throttle.next_change(), None);
    }

    #[test]
    fn throttled_backlog_gets_one_burst_per_interval_until_the_throttle_ends() {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        throttle.engage(start);
        assert_eq!(throttle.admit(500, 0, start), Admission::All);
        assert_eq!(throttle.admit(500 + BURST, 0, start), Admission::NoBacklogs, "although all are acked");
        assert_eq!(throttle.next_change(), Some(start + THROTTLE_INTERVAL));
        assert_eq!(
            throttle.admit(500 + BURST, BURST, start + THROTTLE_INTERVAL),
            Admission::NoBacklogs,
            "none is acked"
        );
        assert_eq!(throttle.admit(500 + BURST, 0, start + THROTTLE_INTERVAL), Admission::All);

        assert_eq!(throttle.admit(5_000, BURST, start + THROTTLE_TIME), Admission::All);
        assert_eq!(throttle.next_change(), None);
    }

    #[test]
    fn large_batch_uses_up_several_intervals() {
        let mut throttle = Throttle::default();
        let start = Instant::now();
        throttle.engage(start);
        assert_eq!(throttle.admit(0, 0, start), Admission::All);
        let later = [1, 2, 3].map(|intervals| throttle.admit(3 * BURST, 0, start + THROTTLE_INTERVAL * intervals));
        assert_eq!(later, [Admission::NoBacklogs, Admission::NoBacklogs, Admission::All]);
    }
}
