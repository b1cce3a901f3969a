//! Tracks whether a session can publish, based on stream checks (`STREAM.INFO`) and on the replies to publish requests.

use std::time::Duration;

use tokio::time::Instant;

use crate::limits;
use crate::nats::stream_setup::StreamSize;
use crate::nats::timers::{ACK_CHECK_INTERVAL, FULL_RETRY_DELAY, MIN_STREAM_CHECK_INTERVAL, STREAM_CHECK_INTERVAL};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SessionState {
    /// The first stream check has not finished.
    New,
    Up,
    Unusable,
    /// The session accepts no new requests and waits for those in flight.
    Draining,
}

/// Schedules stream checks, which run one at a time and are numbered from 1.
#[derive(Default)]
pub(super) struct CheckSchedule {
    /// The number of the latest check.
    last: u64,
    last_started: Option<Instant>,
    is_running: bool,
    /// The latest check that started while publishing worked.
    last_healthy: u64,
    requested: bool,
}

impl CheckSchedule {
    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Requests an early check.
    pub(super) fn request(&mut self) {
        self.requested = true;
    }

    /// Returns when the next check is due, or `None` if a running check must finish first.
    pub(super) fn due(&self, state: SessionState, has_unconfirmed_acks: bool, now: Instant) -> Option<Instant> {
        let default_interval = match state {
            SessionState::New | SessionState::Unusable => limits::probe_interval(self.last - self.last_healthy),
            SessionState::Up | SessionState::Draining => STREAM_CHECK_INTERVAL,
        };
        let interval = match (has_unconfirmed_acks, self.requested) {
            (true, _) => ACK_CHECK_INTERVAL,
            (false, true) => MIN_STREAM_CHECK_INTERVAL,
            (false, false) => default_interval,
        };
        (!self.is_running).then(|| self.last_started.map_or(now, |started| started + interval))
    }

    pub(super) fn begin(&mut self, state: SessionState, now: Instant) -> u64 {
        self.requested = false;
        self.last_started = Some(now);
        self.is_running = true;
        self.last += 1;
        if state == SessionState::Up {
            self.last_healthy = self.last;
        }
        self.last
    }

    pub(super) fn end(&mut self) {
        self.is_running = false;
    }
}

/// Tracks the replies to publish requests, because a stream check cannot show whether the stream accepts messages.
///
/// After an outage that only a publish can prove to be over, publishing resumes on *probation*.
pub(super) struct PublishHealth {
    last_ack: Instant,
    /// Nothing was acked for `ack_wait`.
    silent: bool,
    /// When the stream rejected a message for being full, and its size at that time.
    rejected: Option<(Instant, StreamSize)>,
    size: Option<StreamSize>,
    /// The end of the probation, unless an ack or a failure ends it earlier.
    probation_until: Option<Instant>,
}

impl PublishHealth {
    pub(super) fn new(now: Instant) -> Self {
        Self { last_ack: now, silent: false, rejected: None, size: None, probation_until: None }
    }

    /// Records the stream size from the latest check.
    pub(super) fn set_size(&mut self, size: StreamSize) {
        self.size = Some(size);
    }

    /// Returns whether publishing may resume after a successful check, and starts a probation if needed.
    pub(super) fn try_resume(&mut self, now: Instant, ack_wait: Duration) -> bool {
        let unchanged = self.rejected.filter(|(_, size)| Some(*size) == self.size);
        if unchanged.is_some_and(|(at, _)| now.duration_since(at) < FULL_RETRY_DELAY) {
            return false;
        }
        if self.silent || unchanged.is_some() {
            // By then, an event that is sent immediately has been acked or has timed out.
            self.probation_until = Some(now + 2 * ack_wait);
        }
        self.silent = false;
        self.rejected = None;
        true
    }

    pub(super) fn is_on_probation(&self) -> bool {
        self.probation_until.is_some()
    }

    /// Records a stored message. Returns whether this ends a probation.
    pub(super) fn on_stored(&mut self, now: Instant) -> bool {
        self.on_reply(now);
        self.rejected = None;
        self.probation_until.take().is_some()
    }

    pub(super) fn last_ack(&self) -> Instant {
        self.last_ack
    }

    pub(super) fn on_reply(&mut self, now: Instant) {
        self.last_ack = now;
    }

    /// Returns whether a publish request got a reply after the latest check started.
    pub(super) fn has_reply_since_check(&self, checks: &CheckSchedule) -> bool {
        checks.last_started.is_some_and(|started| started < self.last_ack)
    }

    pub(super) fn on_rejection(&mut self, now: Instant) {
        self.rejected = self.rejected.or(self.size.map(|size| (now, size)));
    }

    /// Records an ack timeout. Returns whether no request at all got a reply within `ack_wait`.
    pub(super) fn on_ack_timeout(&mut self, now: Instant, ack_wait: Duration) -> bool {
        let is_silent = now.duration_since(self.last_ack) >= ack_wait;
        self.silent |= is_silent;
        is_silent
    }

    /// Ends a probation that has run its full time without a failure, and returns whether it did.
    pub(super) fn expire_probation(&mut self, now: Instant) -> bool {
        self.probation_until.take_if(|until| *until <= now).is_some()
    }

    /// Cancels the probation because publishing has failed again.
    pub(super) fn cancel_probation(&mut self) {
        self.probation_until = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WAIT: Duration = Duration::from_secs(5);

    fn size(messages: u64) -> StreamSize {
        StreamSize { messages, bytes: 0, max_msgs: -1, max_bytes: -1 }
    }

    #[test]
    fn detects_replies_after_the_latest_check_started() {
        let mut checks = CheckSchedule::default();
        let now = Instant::now();
        let mut health = PublishHealth::new(now);
        assert!(!health.has_reply_since_check(&checks));
        checks.begin(SessionState::New, now);
        assert!(!health.has_reply_since_check(&checks), "the last reply preceded the check");
        health.on_reply(now + Duration::from_millis(1));
        assert!(health.has_reply_since_check(&checks));
    }

    #[test]
    fn checks_never_overlap() {
        let mut checks = CheckSchedule::default();
        let now = Instant::now();
        assert_eq!(checks.due(SessionState::New, false, now), Some(now));
        checks.begin(SessionState::New, now);
        assert_eq!(checks.due(SessionState::New, false, now), None);
        assert_eq!(checks.due(SessionState::Up, false, now), None);
        checks.end();
        assert_eq!(checks.due(SessionState::New, false, now), Some(now + limits::PROBE_INTERVAL));
        checks.request();
        assert_eq!(checks.due(SessionState::Up, false, now), Some(now + MIN_STREAM_CHECK_INTERVAL));
        assert_eq!(checks.due(SessionState::Up, true, now), Some(now + ACK_CHECK_INTERVAL));
        checks.last = 240;
        checks.requested = false;
        assert_eq!(
            checks.due(SessionState::Unusable, false, now),
            Some(now + 4 * limits::PROBE_INTERVAL),
            "a minute later"
        );
    }

    #[test]
    fn full_stream_is_retried_after_a_size_change_or_a_delay() {
        let now = Instant::now();
        let mut health = PublishHealth::new(now);
        health.set_size(size(9));
        health.on_rejection(now);
        assert!(!health.try_resume(now, WAIT));
        assert!(health.try_resume(now + FULL_RETRY_DELAY, WAIT));
        assert!(health.is_on_probation(), "the size is unchanged, so only a publish can confirm the recovery");
        assert!(health.on_stored(now + FULL_RETRY_DELAY) && !health.is_on_probation());

        health.on_rejection(now);
        health.set_size(size(8));
        assert!(health.try_resume(now, WAIT));
        assert!(!health.is_on_probation(), "space was freed");
    }

    #[test]
    fn probation_after_timeouts_ends_with_an_ack_or_expires() {
        let now = Instant::now();
        let mut health = PublishHealth::new(now);
        assert!(!health.on_ack_timeout(now, WAIT), "others were acked a moment ago");
        assert!(health.on_ack_timeout(now + WAIT, WAIT));
        assert!(health.try_resume(now + WAIT, WAIT) && health.is_on_probation());
        assert!(!health.expire_probation(now + 2 * WAIT));
        assert!(health.expire_probation(now + 3 * WAIT) && !health.is_on_probation());
    }
}
