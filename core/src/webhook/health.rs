//! Tracks whether a webhook's endpoint takes events, and paces the probes while it does not.
//!
//! A 500 or a timeout can be the fault of the endpoint or of one event. The endpoint is therefore only in doubt until a
//! second new event fails without a success in between. In doubt, events that have failed before are sent one at a
//! time with backoff, and new events are sent as usual. In an outage, that applies to all events.
//!
//! New events have a backoff of their own, which grows only when a new event fails. An event that fails forever thus
//! does not delay the others. All times are monotonic.

use std::time::Duration;

use crate::event::Millis;

const MIN_PROBE_DELAY: Millis = 200;
const MAX_PROBE_DELAY: Millis = 60_000;
pub(super) const MAX_RETRY_AFTER: Duration = Duration::from_secs(3_600);

/// The number of new events that must fail in a row for an outage.
const OUTAGE_THRESHOLD: u32 = 2;

/// How a request was sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    /// The event has not failed before.
    pub(super) is_first: bool,
    pub(super) is_probe: bool,
}

/// The health of an endpoint. It is not stored, so a new leader starts optimistically.
#[derive(Debug, Default)]
pub(super) struct EndpointHealth {
    streak: Option<FailureStreak>,
    /// The end of the delay that `Retry-After` asked for.
    retry_after: Millis,
    is_probing: bool,
}

/// A series of failures without a success.
#[derive(Debug, Default)]
struct FailureStreak {
    /// The endpoint itself said that it is unavailable, or could not be reached.
    is_certain: bool,
    failed_new_events: u32,
    new_events: ProbeTimer,
    failed_events: ProbeTimer,
}

impl FailureStreak {
    fn is_outage(&self) -> bool {
        self.is_certain || self.failed_new_events >= OUTAGE_THRESHOLD
    }
}

#[derive(Debug, Default)]
pub(super) struct ProbeTimer {
    pub(super) failed_probes: u32,
    pub(super) next_at: Millis,
}

impl ProbeTimer {
    /// Schedules the next probe. Up to a quarter of the delay is random, so that many daemons do not probe in step.
    pub(super) fn restart(&mut self, now: Millis, random: f64) {
        let delay = (MIN_PROBE_DELAY << self.failed_probes.min(16)).min(MAX_PROBE_DELAY);
        self.next_at = now + (delay - (delay as f64 * random / 4.0) as Millis).max(MIN_PROBE_DELAY);
    }
}

impl EndpointHealth {
    /// Returns the earliest time at which an event may be sent, or `None` if it must wait for the probe in flight.
    pub(super) fn allowed_at(&self, is_first: bool) -> Option<Millis> {
        match &self.streak {
            Some(streak) if !is_first || streak.is_outage() => {
                let timer = if is_first { &streak.new_events } else { &streak.failed_events };
                (!self.is_probing).then_some(timer.next_at.max(self.retry_after))
            }
            _ => Some(self.retry_after),
        }
    }

    /// Registers a request that [`allowed_at`](Self::allowed_at) permits.
    pub(super) fn start(&mut self, is_first: bool) -> Attempt {
        let is_probe = self.streak.as_ref().is_some_and(|streak| !is_first || streak.is_outage());
        self.is_probing |= is_probe;
        Attempt { is_first, is_probe }
    }

    /// Registers the end of a request. Call this before the method that describes its result.
    pub(super) fn finish(&mut self, attempt: Attempt) {
        self.is_probing &= !attempt.is_probe;
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.streak.is_none()
    }

    pub(super) fn is_outage(&self) -> bool {
        self.streak.as_ref().is_some_and(FailureStreak::is_outage)
    }

    /// Returns whether the failures are worth reporting, which a single failure is not.
    pub(super) fn is_failing(&self) -> bool {
        self.streak.as_ref().is_some_and(|streak| streak.is_outage() || streak.failed_events.failed_probes > 0)
    }

    /// The endpoint accepted or refused an event. A response that may be older than a 429 or 503 does not override it.
    pub(super) fn responded(&mut self, attempt: Attempt) {
        self.streak.take_if(|streak| attempt.is_probe || !streak.is_certain);
    }

    /// The endpoint is unreachable or has asked for a break.
    pub(super) fn unavailable(&mut self, attempt: Attempt, retry_after: Option<Duration>, now: Millis, random: f64) {
        let delay = retry_after.unwrap_or_default().min(MAX_RETRY_AFTER);
        self.retry_after = self.retry_after.max(now + delay.as_millis() as Millis);
        self.failed(attempt, now, random);
        self.streak.get_or_insert_default().is_certain = true;
    }

    /// A request failed, and the event is not known to be the cause. Only probes make the backoff grow, so concurrent
    /// failures count as one.
    pub(super) fn failed(&mut self, attempt: Attempt, now: Millis, random: f64) {
        let streak = self.streak.get_or_insert_default();
        streak.failed_new_events = streak.failed_new_events.saturating_add(attempt.is_first.into());
        for (timer, grows) in [(&mut streak.new_events, attempt.is_first), (&mut streak.failed_events, true)] {
            timer.failed_probes = timer.failed_probes.saturating_add((attempt.is_probe && grows).into());
            timer.restart(now, random);
        }
    }

    /// Allows a probe at once, because an operator may have fixed the cause.
    pub(super) fn probe_now(&mut self) {
        if let Some(streak) = &mut self.streak {
            (streak.new_events.next_at, streak.failed_events.next_at) = (0, 0);
        }
    }

    /// Like [`probe_now`](Self::probe_now), for an endpoint that may be a different one.
    pub(super) fn reconfigured(&mut self) {
        self.retry_after = 0;
        self.probe_now();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends an event as soon as it is allowed and lets it fail. Returns how long it had to wait.
    fn fail(health: &mut EndpointHealth, now: &mut Millis, is_first: bool) -> Millis {
        let wait = (health.allowed_at(is_first).unwrap() - *now).max(0);
        *now += wait;
        let attempt = health.start(is_first);
        health.finish(attempt);
        health.failed(attempt, *now, 0.0);
        wait
    }

    #[test]
    fn probes_back_off_from_200_ms_to_a_minute() {
        let (mut health, mut now) = (EndpointHealth::default(), 0);
        let waits: Vec<Millis> = (0..13).map(|_| fail(&mut health, &mut now, true)).collect();
        assert_eq!(waits, [0, 0, 200, 400, 800, 1_600, 3_200, 6_400, 12_800, 25_600, 51_200, 60_000, 60_000]);
        let probe = health.start(true);
        assert_eq!((health.allowed_at(true), health.allowed_at(false)), (None, None), "one probe at a time");
        health.finish(probe);
        health.responded(probe);
        assert!(health.is_healthy());
    }

    #[test]
    fn one_failing_event_does_not_delay_new_ones() {
        let (mut health, mut now) = (EndpointHealth::default(), 0);
        fail(&mut health, &mut now, true);
        assert!(!health.is_failing());
        assert_eq!((0..20).map(|_| fail(&mut health, &mut now, false)).last(), Some(MAX_PROBE_DELAY));
        health.start(false);
        assert!(health.is_failing() && !health.is_outage());
        assert_eq!(health.allowed_at(true), Some(0), "not even while its request hangs");
    }

    #[test]
    fn earlier_success_does_not_end_a_requested_break() {
        let mut health = EndpointHealth::default();
        let (accepted, throttled) = (health.start(true), health.start(true));
        health.unavailable(throttled, Some(Duration::from_secs(7)), 1_000, 0.0);
        health.responded(accepted);
        assert!(health.is_outage());
        health.probe_now();
        assert_eq!(health.allowed_at(true), Some(8_000));
        health.unavailable(throttled, Some(Duration::MAX), 1_000, 0.0);
        assert_eq!(health.allowed_at(true), Some(3_601_000));
    }
}
