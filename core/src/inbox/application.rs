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
pub enum Answer {
    /// The application accepted the event.
    Taken,
    /// The application rejected this event, for the given reason.
    Refused(String),
    /// The application is unreachable or is not accepting events.
    Away {
        reason: String,
        /// The delay requested by `Retry-After`.
        pause: Option<Duration>,
    },
    /// The failure could have been caused by either the application or the event.
    Unclear(String),
    /// The application did not respond in time.
    Late(String),
}

impl Answer {
    /// Classifies an HTTP response. `retry_after` is the value of that header, and `text` is the start of the body.
    pub fn of_status(status: u16, retry_after: Option<&str>, text: &str) -> Self {
        let reason = match text.trim() {
            "" => format!("the application responded with {status}"),
            text => format!("the application responded with {status}: {text}"),
        };
        match status {
            200..=299 => Answer::Taken,
            429 | 503 => {
                let pause = retry_after.and_then(|seconds| seconds.trim().parse().ok()).map(Duration::from_secs);
                Answer::Away { reason, pause }
            }
            // These may mean a wrong secret, a wrong path, or a proxy whose upstream is down.
            401 | 404 | 502 | 504 => Answer::Unclear(reason),
            _ => Answer::Refused(reason),
        }
    }
}

/// Tracks the health of the endpoint and the deliveries in flight. It is not persisted, so a restarted daemon probes
/// again.
#[derive(Debug, Default)]
pub struct Application {
    away: Option<Away>,
    /// The number of responses so far that accepted or rejected an event.
    answers: u64,
    /// The events in flight, each with the value of `responses` when it was sent.
    under_way: HashMap<i64, u64>,
    /// The events with an ambiguous failure, each with the value of `responses` at that time.
    suspects: HashMap<i64, u64>,
}

/// A period in which the application accepts no events.
#[derive(Debug)]
struct Away {
    reason: String,
    pause: Duration,
    until: Instant,
}

impl Application {
    /// Marks an event as in flight. Returns `false` if it must wait for the backoff or for other deliveries.
    pub fn begin(&mut self, event: i64, now: Instant) -> bool {
        let is_allowed = match &self.away {
            Some(away) => self.under_way.is_empty() && away.until <= now,
            None => {
                let mut candidates = self.under_way.keys().chain([&event]);
                let has_suspect = candidates.any(|event| self.suspects.contains_key(event));
                self.under_way.is_empty() || self.under_way.len() < limits::POSTS && !has_suspect
            }
        };
        if is_allowed {
            self.under_way.insert(event, self.answers);
        }
        is_allowed
    }

    pub fn is_under_way(&self, event: i64) -> bool {
        self.under_way.contains_key(&event)
    }

    /// Returns whether no delivery is in flight.
    pub fn is_idle(&self) -> bool {
        self.under_way.is_empty()
    }

    /// Removes an in-flight event that was not sent after all.
    pub fn end(&mut self, event: i64) {
        self.under_way.remove(&event);
    }

    /// Returns when the next probe may be sent, or `None` if there is no outage.
    pub fn next(&self) -> Option<Instant> {
        self.away.as_ref().map(|away| away.until)
    }

    /// Returns the reason for the current outage, if any.
    pub fn trouble(&self) -> Option<&str> {
        self.away.as_ref().map(|away| away.reason.as_str())
    }

    /// Records the result of a delivery and returns what to write to the database: success, or a failure with its
    /// reason. Returns `None` if the attempt does not count and the event should be sent again.
    pub fn hear(&mut self, event: i64, result: Answer, now: Instant) -> Option<Result<(), String>> {
        let responses_before = self.under_way.remove(&event).unwrap_or(self.answers);
        let outcome = match result {
            Answer::Taken => Ok(()),
            Answer::Refused(reason) => Err(reason),
            Answer::Away { reason, pause } => {
                self.retreat(reason, pause, now);
                return None;
            }
            // The application responded to other events in the meantime, so this event is the cause.
            Answer::Late(reason) if responses_before < self.answers => return Some(Err(reason)),
            Answer::Unclear(reason) | Answer::Late(reason) => {
                if self.suspects.len() >= limits::POSTS_SUSPECT {
                    // Forgetting a suspect only gives it one extra attempt.
                    self.suspects.clear();
                }
                let last = self.suspects.insert(event, self.answers);
                if last.is_some_and(|answers| answers < self.answers) {
                    return Some(Err(reason));
                }
                self.retreat(reason, None, now);
                return None;
            }
        };
        self.answers += 1;
        self.suspects.remove(&event);
        self.away = None;
        Some(outcome)
    }

    /// Starts or extends an outage. Each failed probe doubles the delay, but concurrent failures count as one.
    fn retreat(&mut self, reason: String, retry_after: Option<Duration>, now: Instant) {
        let pause = match &self.away {
            Some(away) if now < away.until => away.pause,
            Some(away) => (away.pause * 2).min(LONGEST_PAUSE),
            None => limits::PROBE,
        };
        let until = now + pause.max(retry_after.unwrap_or_default().min(LONGEST_ASKED));
        self.away = Some(Away { reason, pause, until });
    }
}

/// The maximum time that it takes to notice that the application is back.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

/// The longest `Retry-After` that is honored.
const LONGEST_ASKED: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use super::*;

    fn refused_connection() -> Answer {
        Answer::Away { reason: "connection refused".into(), pause: None }
    }

    fn closed() -> Answer {
        Answer::Unclear("closed".into())
    }

    /// An endpoint with a simulated clock.
    struct Fixture(Application, Instant);

    impl Fixture {
        fn new() -> Self {
            Self(Application::default(), Instant::now())
        }

        /// Tries to start each event, and returns those that were started.
        fn start(&mut self, events: impl IntoIterator<Item = i64>) -> Vec<i64> {
            events.into_iter().filter(|event| self.0.begin(*event, self.1)).collect()
        }

        fn finish(&mut self, event: i64, result: Answer) -> Option<Result<(), String>> {
            self.0.hear(event, result, self.1)
        }

        /// Waits out the backoff, then delivers a single event.
        fn send_alone(&mut self, event: i64, result: Answer) -> Option<Result<(), String>> {
            self.1 = self.0.next().map_or(self.1, |next| next.max(self.1));
            assert_eq!(self.start([event]), [event]);
            self.finish(event, result)
        }
    }

    #[test]
    fn status_codes_are_classified() {
        let of = |status| Answer::of_status(status, None, "");
        assert!([200, 201, 202, 204].map(of).iter().all(|result| *result == Answer::Taken));
        // Redirects are not followed.
        let rejections = [301, 308, 400, 403, 409, 410, 413, 422, 500, 501];
        assert!(rejections.map(of).iter().all(|result| matches!(result, Answer::Refused(_))));
        assert!([429, 503].map(of).iter().all(|result| matches!(result, Answer::Away { pause: None, .. })));
        assert!([401, 404, 502, 504].map(of).iter().all(|result| matches!(result, Answer::Unclear(_))));
        let rejected = Answer::of_status(422, None, " no such order\n");
        assert_eq!(rejected, Answer::Refused("the application responded with 422: no such order".into()));
        let retry_after = Answer::of_status(429, Some("7"), "");
        assert!(matches!(retry_after, Answer::Away { pause: Some(pause), .. } if pause == Duration::from_secs(7)));
        // The date form of `Retry-After` is ignored.
        let date = Answer::of_status(503, Some("Wed, 21 Oct 2026 07:28:00 GMT"), "");
        assert!(matches!(date, Answer::Away { pause: None, .. }));
    }

    #[test]
    fn outage_is_probed_with_one_event_and_counts_no_failures() {
        let (mut fixture, limit) = (Fixture::new(), limits::POSTS as i64);
        assert_eq!(fixture.start(0..100), (0..limit).collect::<Vec<_>>());
        assert!((0..limit).all(|event| fixture.finish(event, refused_connection()).is_none()));
        assert_eq!(fixture.0.next(), Some(fixture.1 + limits::PROBE), "concurrent failures count as one");
        let mut pauses = Vec::new();
        for event in 0..100 {
            assert!(fixture.start([event]).is_empty());
            let next = fixture.0.next().unwrap();
            pauses.push(next - fixture.1);
            fixture.1 = next;
            assert_eq!(fixture.start([event, event + 1]), [event]);
            assert_eq!(fixture.finish(event, refused_connection()), None);
        }
        assert!(pauses.is_sorted() && pauses.last() == Some(&LONGEST_PAUSE), "{pauses:?}");
        assert_eq!(fixture.0.trouble(), Some("connection refused"));
        // A rejection also ends the outage.
        assert_eq!(fixture.send_alone(1, Answer::Refused("500".into())), Some(Err("500".into())));
        assert_eq!(fixture.0.trouble(), None);
        assert_eq!(fixture.start(0..100).len(), limits::POSTS);
    }

    #[test]
    fn retry_after_is_honored() {
        let mut fixture = Fixture::new();
        let mut pause = |retry_after| {
            fixture.send_alone(1, Answer::of_status(429, retry_after, ""));
            fixture.0.next().unwrap() - fixture.1
        };
        assert_eq!(pause(Some("7")), Duration::from_secs(7));
        assert_eq!(pause(Some("86400")), LONGEST_ASKED, "the delay is capped");
        assert_eq!(pause(None), limits::PROBE * 4);
    }

    #[test]
    fn event_that_crashes_the_application_is_isolated() {
        let mut fixture = Fixture::new();
        fixture.start([1, 2, 3]);
        assert_eq!(fixture.finish(3, Answer::Taken), Some(Ok(())));
        // Event 1 crashes the application, so the response to event 2 is lost too.
        assert_eq!((fixture.finish(1, closed()), fixture.finish(2, closed())), (None, None));
        for _ in 0..20 {
            assert_eq!(fixture.send_alone(1, closed()), None, "indistinguishable from an outage");
        }
        assert_eq!(fixture.send_alone(4, Answer::Taken), Some(Ok(())));
        assert_eq!(fixture.start([5, 1]), [5], "a suspect does not join other deliveries");
        fixture.finish(5, Answer::Taken);
        assert_eq!(fixture.start([1, 6]), [1], "other deliveries do not join a suspect");
        assert_eq!(
            fixture.finish(1, closed()),
            Some(Err("closed".into())),
            "other events succeeded since its last failure"
        );
        assert_eq!(fixture.send_alone(1, closed()), None, "each counted failure needs a new response in between");
        assert_eq!(fixture.send_alone(2, Answer::Taken), Some(Ok(())));
        assert_eq!(fixture.start([2, 7]), [2, 7], "event 2 is no longer a suspect");
    }

    #[test]
    fn timeout_counts_if_other_events_get_responses() {
        let late = || Answer::Late("late".into());
        let mut fixture = Fixture::new();
        fixture.start([1, 2]);
        assert_eq!((fixture.finish(1, late()), fixture.finish(2, late())), (None, None), "all deliveries timed out");
        assert_eq!(fixture.send_alone(3, Answer::Taken), Some(Ok(())));
        fixture.start([4, 5]);
        fixture.finish(5, Answer::Taken);
        assert_eq!(fixture.finish(4, late()), Some(Err("late".into())));
        assert_eq!(fixture.0.trouble(), None, "the application works");
    }

    #[test]
    fn suspect_list_is_bounded() {
        let mut fixture = Fixture::new();
        for event in 0..3 * limits::POSTS_SUSPECT as i64 {
            fixture.send_alone(event, closed());
        }
        assert!(fixture.0.suspects.len() <= limits::POSTS_SUSPECT);
    }
}
