//! The state of the application's HTTP endpoint: classifies responses and decides when an event may be sent.
//!
//! An outage of the application never counts against an event. During an outage, events are sent one at a time as
//! probes until the application responds.
//!
//! Some failures, such as a closed connection, can be caused by either the application or the event. The event then
//! becomes a suspect and is only sent on its own, so that it cannot make other deliveries fail. Its failure counts only
//! if the application has responded to other events since the previous failure.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::limits;

/// The result of posting an event to the application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeliveryResult {
    /// The application accepted the event.
    Accepted,
    /// The application rejected this event, for the given reason.
    Rejected(String),
    /// The application is unreachable or is not accepting events.
    Unavailable {
        reason: String,
        /// The delay requested by `Retry-After`.
        pause: Option<Duration>,
    },
    /// The failure could have been caused by either the application or the event.
    Ambiguous(String),
    /// The application did not respond in time.
    TimedOut(String),
}

impl DeliveryResult {
    /// Classifies an HTTP response. `pause` is the delay in `Retry-After`, and `text` is the start of the body.
    pub fn from_status(status: u16, pause: Option<Duration>, text: &str) -> Self {
        let reason = match text.trim() {
            "" => format!("the application responded with {status}"),
            text => format!("the application responded with {status}: {text}"),
        };
        match status {
            200..=299 => DeliveryResult::Accepted,
            429 | 503 => DeliveryResult::Unavailable { reason, pause },
            // These may mean a wrong secret, a wrong path, or a proxy whose upstream is down.
            401 | 404 | 502 | 504 => DeliveryResult::Ambiguous(reason),
            _ => DeliveryResult::Rejected(reason),
        }
    }
}

/// Tracks the health of the endpoint and the deliveries in flight. It is not persisted, so a restarted daemon probes
/// again.
#[derive(Debug, Default)]
pub struct EndpointState {
    outage: Option<EndpointOutage>,
    /// The number of responses so far that accepted or rejected an event.
    responses: u64,
    /// The events in flight, each with the value of `responses` when it was sent.
    in_flight: HashMap<i64, u64>,
    /// The events with an ambiguous failure, each with the value of `responses` at that time.
    suspects: HashMap<i64, u64>,
}

/// A period in which the application accepts no events.
#[derive(Debug)]
struct EndpointOutage {
    reason: String,
    delay: Duration,
    until: Instant,
}

impl EndpointState {
    /// Marks an event as in flight. Returns `false` if it must wait for the backoff or for other deliveries.
    pub fn try_start(&mut self, event: i64, now: Instant) -> bool {
        let is_allowed = match &self.outage {
            Some(away) => self.in_flight.is_empty() && away.until <= now,
            None => {
                let mut candidates = self.in_flight.keys().chain([&event]);
                let has_suspect = candidates.any(|event| self.suspects.contains_key(event));
                self.in_flight.is_empty() || self.in_flight.len() < limits::HTTP_DELIVERIES && !has_suspect
            }
        };
        if is_allowed {
            self.in_flight.insert(event, self.responses);
        }
        is_allowed
    }

    pub fn is_in_flight(&self, event: i64) -> bool {
        self.in_flight.contains_key(&event)
    }

    /// Returns whether no delivery is in flight.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Removes an in-flight event that was not sent after all.
    pub fn cancel(&mut self, event: i64) {
        self.in_flight.remove(&event);
    }

    /// Returns when the next probe may be sent, or `None` if there is no outage.
    pub fn next_probe_at(&self) -> Option<Instant> {
        self.outage.as_ref().map(|away| away.until)
    }

    /// Returns the reason for the current outage, if any.
    pub fn outage_reason(&self) -> Option<&str> {
        self.outage.as_ref().map(|away| away.reason.as_str())
    }

    /// Records the result of a delivery and returns what to write to the database: success, or a failure with its
    /// reason. Returns `None` if the attempt does not count and the event should be sent again.
    pub fn record_result(&mut self, event: i64, result: DeliveryResult, now: Instant) -> Option<Result<(), String>> {
        let responses_before = self.in_flight.remove(&event).unwrap_or(self.responses);
        let outcome = match result {
            DeliveryResult::Accepted => Ok(()),
            DeliveryResult::Rejected(reason) => Err(reason),
            DeliveryResult::Unavailable { reason, pause } => {
                self.back_off(reason, pause, now);
                return None;
            }
            // The application responded to other events in the meantime, so this event is the cause.
            DeliveryResult::TimedOut(reason) if responses_before < self.responses => return Some(Err(reason)),
            DeliveryResult::Ambiguous(reason) | DeliveryResult::TimedOut(reason) => {
                if self.suspects.len() >= limits::HTTP_DELIVERY_SUSPECTS {
                    // Forgetting a suspect only gives it one extra attempt.
                    self.suspects.clear();
                }
                let last = self.suspects.insert(event, self.responses);
                if last.is_some_and(|responses| responses < self.responses) {
                    return Some(Err(reason));
                }
                self.back_off(reason, None, now);
                return None;
            }
        };
        self.responses += 1;
        self.suspects.remove(&event);
        self.outage = None;
        Some(outcome)
    }

    /// Starts or extends an outage. Each failed probe doubles the delay, but concurrent failures count as one.
    fn back_off(&mut self, reason: String, retry_after: Option<Duration>, now: Instant) {
        let delay = match &self.outage {
            Some(away) if now < away.until => away.delay,
            Some(away) => (away.delay * 2).min(MAX_PROBE_DELAY),
            None => limits::PROBE_INTERVAL,
        };
        let until = now + delay.max(retry_after.unwrap_or_default().min(MAX_RETRY_AFTER));
        self.outage = Some(EndpointOutage { reason, delay, until });
    }
}

/// The maximum time that it takes to notice that the application is back.
const MAX_PROBE_DELAY: Duration = Duration::from_secs(2);

/// The longest `Retry-After` that is honored.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    fn refused_connection() -> DeliveryResult {
        DeliveryResult::Unavailable { reason: "connection refused".into(), pause: None }
    }

    fn closed() -> DeliveryResult {
        DeliveryResult::Ambiguous("closed".into())
    }

    /// An endpoint with a simulated clock.
    struct Fixture(EndpointState, Instant);

    impl Fixture {
        fn new() -> Self {
            Self(EndpointState::default(), Instant::now())
        }

        /// Tries to start each event, and returns those that were started.
        fn start(&mut self, events: impl IntoIterator<Item = i64>) -> Vec<i64> {
            events.into_iter().filter(|event| self.0.try_start(*event, self.1)).collect()
        }

        fn finish(&mut self, event: i64, result: DeliveryResult) -> Option<Result<(), String>> {
            self.0.record_result(event, result, self.1)
        }

        /// Waits out the backoff, then delivers a single event.
        fn send_alone(&mut self, event: i64, result: DeliveryResult) -> Option<Result<(), String>> {
            self.1 = self.0.next_probe_at().map_or(self.1, |next| next.max(self.1));
            assert_eq!(self.start([event]), [event]);
            self.finish(event, result)
        }
    }

    #[test]
    fn status_codes_are_classified() {
        let of = |status| DeliveryResult::from_status(status, None, "");
        assert!([200, 201, 202, 204].map(of).iter().all(|result| *result == DeliveryResult::Accepted));
        // Redirects are not followed.
        let rejections = [301, 308, 400, 403, 409, 410, 413, 422, 500, 501];
        assert!(rejections.map(of).iter().all(|result| matches!(result, DeliveryResult::Rejected(_))));
        assert!(
            [429, 503].map(of).iter().all(|result| matches!(result, DeliveryResult::Unavailable { pause: None, .. }))
        );
        assert!([401, 404, 502, 504].map(of).iter().all(|result| matches!(result, DeliveryResult::Ambiguous(_))));
        let rejected = DeliveryResult::from_status(422, None, " no such order\n");
        assert_eq!(rejected, DeliveryResult::Rejected("the application responded with 422: no such order".into()));
        let retry_after = DeliveryResult::from_status(429, Some(Duration::from_secs(7)), "");
        assert!(
            matches!(retry_after, DeliveryResult::Unavailable { pause: Some(pause), .. } if pause == Duration::from_secs(7))
        );
    }

    #[test]
    fn outage_is_probed_with_one_event_and_counts_no_failures() {
        let (mut fixture, limit) = (Fixture::new(), limits::HTTP_DELIVERIES as i64);
        assert_eq!(fixture.start(0..100), (0..limit).collect::<Vec<_>>());
        assert!((0..limit).all(|event| fixture.finish(event, refused_connection()).is_none()));
        assert_eq!(
            fixture.0.next_probe_at(),
            Some(fixture.1 + limits::PROBE_INTERVAL),
            "concurrent failures count as one"
        );
        let mut pauses = Vec::new();
        for event in 0..100 {
            assert!(fixture.start([event]).is_empty());
            let next = fixture.0.next_probe_at().unwrap();
            pauses.push(next - fixture.1);
            fixture.1 = next;
            assert_eq!(fixture.start([event, event + 1]), [event]);
            assert_eq!(fixture.finish(event, refused_connection()), None);
        }
        assert!(pauses.is_sorted() && pauses.last() == Some(&MAX_PROBE_DELAY), "{pauses:?}");
        assert_eq!(fixture.0.outage_reason(), Some("connection refused"));
        // A rejection also ends the outage.
        assert_eq!(fixture.send_alone(1, DeliveryResult::Rejected("500".into())), Some(Err("500".into())));
        assert_eq!(fixture.0.outage_reason(), None);
        assert_eq!(fixture.start(0..100).len(), limits::HTTP_DELIVERIES);
    }

    #[test]
    fn retry_after_is_honored() {
        let mut fixture = Fixture::new();
        let mut pause = |seconds: Option<u64>| {
            fixture.send_alone(1, DeliveryResult::from_status(429, seconds.map(Duration::from_secs), ""));
            fixture.0.next_probe_at().unwrap() - fixture.1
        };
        assert_eq!(pause(Some(7)), Duration::from_secs(7));
        assert_eq!(pause(Some(86_400)), MAX_RETRY_AFTER, "the delay is capped");
        assert_eq!(pause(None), limits::PROBE_INTERVAL * 4);
    }

    #[test]
    fn event_that_crashes_the_application_is_isolated() {
        let mut fixture = Fixture::new();
        fixture.start([1, 2, 3]);
        assert_eq!(fixture.finish(3, DeliveryResult::Accepted), Some(Ok(())));
        // Event 1 crashes the application, so the response to event 2 is lost too.
        assert_eq!((fixture.finish(1, closed()), fixture.finish(2, closed())), (None, None));
        for _ in 0..20 {
            assert_eq!(fixture.send_alone(1, closed()), None, "indistinguishable from an outage");
        }
        assert_eq!(fixture.send_alone(4, DeliveryResult::Accepted), Some(Ok(())));
        assert_eq!(fixture.start([5, 1]), [5], "a suspect does not join other deliveries");
        fixture.finish(5, DeliveryResult::Accepted);
        assert_eq!(fixture.start([1, 6]), [1], "other deliveries do not join a suspect");
        assert_eq!(
            fixture.finish(1, closed()),
            Some(Err("closed".into())),
            "other events succeeded since its last failure"
        );
        assert_eq!(fixture.send_alone(1, closed()), None, "each counted failure needs a new response in between");
        assert_eq!(fixture.send_alone(2, DeliveryResult::Accepted), Some(Ok(())));
        assert_eq!(fixture.start([2, 7]), [2, 7], "event 2 is no longer a suspect");
    }

    #[test]
    fn timeout_counts_if_other_events_get_responses() {
        let late = || DeliveryResult::TimedOut("late".into());
        let mut fixture = Fixture::new();
        fixture.start([1, 2]);
        assert_eq!((fixture.finish(1, late()), fixture.finish(2, late())), (None, None), "all deliveries timed out");
        assert_eq!(fixture.send_alone(3, DeliveryResult::Accepted), Some(Ok(())));
        fixture.start([4, 5]);
        fixture.finish(5, DeliveryResult::Accepted);
        assert_eq!(fixture.finish(4, late()), Some(Err("late".into())));
        assert_eq!(fixture.0.outage_reason(), None, "the application works");
    }

    #[test]
    fn suspect_list_is_bounded() {
        let mut fixture = Fixture::new();
        for event in 0..3 * limits::HTTP_DELIVERY_SUSPECTS as i64 {
            fixture.send_alone(event, closed());
        }
        assert!(fixture.0.suspects.len() <= limits::HTTP_DELIVERY_SUSPECTS);
    }
}
