//! Tracks whether the broker acks anything, and schedules probes while it does not.
//!
//! There are two kinds of incident:
//!
//! - **Rejections without acks.** Normally a rejected aggregate waits for its own backoff while the others continue. If
//!   no ack follows a rejection, the broker may be rejecting everything. Parked aggregates are then retried one at a
//!   time, and all of them as soon as an ack arrives. If no further aggregate is rejected, the fault probably lies with
//!   these subjects, so the interval grows until each is retried once per maximum backoff.
//! - **A stall.** If publishes get no reply at all, the publisher sends nothing but probes. See
//!   [`BrokerHealth::is_stalled`]. A probe is one event, unless untried aggregates keep timing out although the stream
//!   passes its checks. They may be a run of subjects that reach no stream, so probes grow to get past it.
//!
//! An ack received by any publisher ends either kind.

use outboxd_event::{Millis, limits};

/// How long after a rejection to wait for an ack before probing. Also the minimum interval between those probes.
const ACK_GRACE_PERIOD: Millis = 1_000;

/// The interval between the probes of a stalled publisher.
const STALL_PROBE_INTERVAL: Millis = limits::PROBE_INTERVAL.as_millis() as Millis;

/// How many further events may be sent for each aggregate that is parked, beyond what is otherwise allowed in flight
/// or in a probe. This opens the window within two timeouts if a run of aggregates gets no reply.
pub(super) const EVENTS_PER_PARKED: usize = 8;

/// The health of the broker as seen by one publisher.
#[derive(Debug, Default)]
pub(super) struct BrokerHealth(Option<Incident>);

/// A period without acks.
#[derive(Debug)]
struct Incident {
    /// When the incident began.
    since: Millis,
    /// When a new aggregate was last rejected, or conditions may have changed.
    changed_at: Millis,
    probe_at: Millis,
    /// Whether publishes get no reply or cannot be sent.
    stalled: bool,
    /// How many events the probes of a stall may have, beyond one each.
    extra_probes: usize,
    /// The reason to log. Empty once it is logged, or if the connection has already reported it.
    reason: String,
    reported: bool,
}

/// Which parked aggregates may be retried now.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum UnparkPolicy {
    /// Those whose delay has expired.
    WhenDue,
    /// All of them, because acks have resumed. `reported` says whether the incident was logged.
    Recovered { reported: bool },
    /// The one that is due first. The first probe of an incident carries the reason to log.
    Probe(Option<String>),
    /// None of them.
    Wait,
}

impl BrokerHealth {
    /// Records the first rejection of an aggregate.
    pub(super) fn on_rejection(&mut self, reason: &str, now: Millis) {
        let incident = self.0.get_or_insert_with(|| Incident::new(now, now + ACK_GRACE_PERIOD, false, reason));
        incident.changed_at = now;
        incident.probe_at = incident.probe_at.min(now + ACK_GRACE_PERIOD);
    }

    /// Records that a publish got no reply or could not be sent.
    pub(super) fn stall(&mut self, reason: &str, now: Millis) {
        if !self.is_stalled() {
            let since = self.0.as_ref().map_or(now, |incident| incident.since);
            self.0 = Some(Incident::new(since, now + STALL_PROBE_INTERVAL, true, reason));
        }
    }

    /// Returns whether only probes may be sent.
    pub(super) fn is_stalled(&self) -> bool {
        self.0.as_ref().is_some_and(|incident| incident.stalled)
    }

    /// Records that the first request of an aggregate has timed out.
    pub(super) fn on_first_timeout(&mut self) {
        if let Some(incident) = &mut self.0 {
            incident.extra_probes = (incident.extra_probes + EVENTS_PER_PARKED).min(limits::PUBLISH_WINDOW);
        }
    }

    /// Returns the maximum number of events in the next probe, or `None` if the publisher is not stalled.
    pub(super) fn probe_size(&self) -> Option<usize> {
        self.0.as_ref().filter(|incident| incident.stalled).map(|incident| 1 + incident.extra_probes)
    }

    pub(super) fn on_probe_sent(&mut self, events: usize) {
        if let Some(incident) = &mut self.0 {
            incident.extra_probes = incident.extra_probes.saturating_sub(events.saturating_sub(1));
        }
    }

    /// Makes the next probe due immediately. Called when the broker responds, the connection is down or the clock jumps
    /// backwards.
    pub(super) fn probe_now(&mut self, now: Millis) {
        if let Some(incident) = &mut self.0 {
            incident.changed_at = now;
            incident.since = incident.since.min(now);
            incident.probe_at = incident.probe_at.min(now);
        }
    }

    /// Returns which parked aggregates may be retried. Must be called before sending.
    ///
    /// `last_ack` is the time of the latest ack of any publisher. `max_interval` caps the time between probes of
    /// rejected aggregates.
    pub(super) fn poll(&mut self, last_ack: Millis, max_interval: Millis, now: Millis) -> UnparkPolicy {
        if let Some(Incident { since, stalled, reported, .. }) = self.0.take_if(|incident| last_ack > incident.since) {
            return if stalled || last_ack - since >= ACK_GRACE_PERIOD {
                UnparkPolicy::Recovered { reported }
            } else {
                UnparkPolicy::WhenDue
            };
        }
        let Some(incident) = &mut self.0 else { return UnparkPolicy::WhenDue };
        if incident.probe_at > now {
            return if incident.in_grace_period(now) { UnparkPolicy::WhenDue } else { UnparkPolicy::Wait };
        }
        // Waiting as long as nothing has changed doubles the interval with each probe.
        incident.probe_at = now
            + if incident.stalled {
                STALL_PROBE_INTERVAL
            } else {
                (now - incident.changed_at).min(max_interval).max(ACK_GRACE_PERIOD)
            };
        let is_unreported = !incident.reason.is_empty();
        incident.reported |= is_unreported;
        UnparkPolicy::Probe(is_unreported.then(|| std::mem::take(&mut incident.reason)))
    }

    /// Returns when [`BrokerHealth::poll`] should be called next. `next_unpark` is when the first parked aggregate is
    /// due.
    pub(super) fn next_deadline(&self, next_unpark: Option<Millis>, now: Millis) -> Option<Millis> {
        match &self.0 {
            None => next_unpark,
            Some(incident) if incident.in_grace_period(now) => next_unpark.into_iter().chain([incident.probe_at]).min(),
            Some(incident) => Some(incident.probe_at),
        }
    }
}

impl Incident {
    fn new(since: Millis, probe_at: Millis, stalled: bool, reason: &str) -> Self {
        Self {
            since,
            changed_at: since,
            probe_at,
            stalled,
            extra_probes: 0,
            reason: reason.to_owned(),
            reported: false,
        }
    }

    /// Returns whether the rejection may still turn out to affect only one aggregate.
    fn in_grace_period(&self, now: Millis) -> bool {
        !self.stalled && now < self.since + ACK_GRACE_PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T: Millis = 1_000_000;
    const MINUTE: Millis = 60_000;

    #[test]
    fn rejection_followed_by_an_ack_is_no_incident() {
        let mut health = BrokerHealth::default();
        health.on_rejection("forbidden", T);
        assert_eq!(health.poll(T - 5, MINUTE, T + 10), UnparkPolicy::WhenDue);
        assert_eq!(health.next_deadline(Some(T + 200), T + 10), Some(T + 200));
        assert_eq!(health.poll(T + 20, MINUTE, T + 30), UnparkPolicy::WhenDue);
        assert_eq!(health.poll(T + 20, MINUTE, T + 5_000), UnparkPolicy::WhenDue, "the rejection is forgotten");
    }

    #[test]
    fn rejections_without_acks_are_probed_without_stalling() {
        let mut health = BrokerHealth::default();
        health.on_rejection("forbidden", T);
        health.on_rejection("another", T + 300);
        assert_eq!(health.poll(T - 5, MINUTE, T + ACK_GRACE_PERIOD), UnparkPolicy::Probe(Some("forbidden".into())));
        assert!(!health.is_stalled());
        assert_eq!(health.poll(T - 5, MINUTE, T + ACK_GRACE_PERIOD + 1), UnparkPolicy::Wait);
        assert_eq!(health.next_deadline(Some(T), T + ACK_GRACE_PERIOD + 1), Some(T + 2 * ACK_GRACE_PERIOD));
        assert_eq!(
            health.poll(T - 5, MINUTE, T + 2 * ACK_GRACE_PERIOD),
            UnparkPolicy::Probe(None),
            "the reason is reported once"
        );
        assert_eq!(
            health.poll(T + 2 * ACK_GRACE_PERIOD, MINUTE, T + 2 * ACK_GRACE_PERIOD),
            UnparkPolicy::Recovered { reported: true }
        );
        assert_eq!(health.poll(T + 2 * ACK_GRACE_PERIOD, MINUTE, T + 2 * ACK_GRACE_PERIOD), UnparkPolicy::WhenDue);
    }

    #[test]
    fn probe_interval_grows_until_something_changes() {
        let mut health = BrokerHealth::default();
        let probes = |health: &mut BrokerHealth, from: Millis, count: usize| -> Vec<Millis> {
            let at = std::iter::successors(health.next_deadline(None, from), |at| {
                assert!(matches!(health.poll(T - 5, MINUTE, *at), UnparkPolicy::Probe(_)), "{at}");
                health.next_deadline(None, *at)
            });
            at.take(count).map(|at| (at - from) / 1_000).collect()
        };
        health.on_rejection("forbidden", T);
        assert_eq!(probes(&mut health, T, 9), [1, 2, 4, 8, 16, 32, 64, 124, 184]);
        let later = T + 200_000;
        health.on_rejection("another", later);
        assert_eq!(probes(&mut health, later, 4), [1, 2, 4, 8]);
        health.probe_now(later + 9_000);
        assert_eq!(probes(&mut health, later + 9_000, 4), [0, 1, 2, 4]);
    }

    #[test]
    fn probes_grow_only_as_far_as_timeouts_allow() {
        let mut health = BrokerHealth::default();
        assert_eq!(health.probe_size(), None);
        health.stall("no ack", T);
        assert_eq!(health.probe_size(), Some(1));
        health.on_first_timeout();
        assert_eq!(health.probe_size(), Some(1 + EVENTS_PER_PARKED));
        health.on_probe_sent(1 + EVENTS_PER_PARKED);
        assert_eq!(health.probe_size(), Some(1));
    }

    #[test]
    fn stall_lasts_until_any_publisher_gets_an_ack() {
        let mut health = BrokerHealth::default();
        health.stall("no ack", T);
        assert!(health.is_stalled());
        assert_eq!(health.poll(T - 5, MINUTE, T + 1), UnparkPolicy::Wait);
        health.probe_now(T + 2);
        assert_eq!(health.poll(T - 5, MINUTE, T + 2), UnparkPolicy::Probe(Some("no ack".into())));
        assert_eq!(health.next_deadline(None, T + 2), Some(T + 2 + STALL_PROBE_INTERVAL));
        assert_eq!(health.poll(T + 3, MINUTE, T + 4), UnparkPolicy::Recovered { reported: true });
        assert!(!health.is_stalled());
    }
}
