//! An in-memory log of recent failed publish attempts, for the event timeline.
//!
//! An outbox row stores only the attempt count and the last error. This log adds the individual attempts. It is bounded
//! and is lost on restart.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};

use crate::limits;
use crate::telemetry::recent;
use outboxd_core::event::{Millis, Seq};
use outboxd_core::relay::decide::{Decision, Verdict};

/// An attempt that did not publish its event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    pub seq: Seq,
    pub at: Millis,
    pub reason: String,
    pub then: Then,
}

/// What happens to the event after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Then {
    /// The event is retried at `at`. `counted` is true if the attempt counts towards the retry limit.
    Retry { at: Millis, counted: bool },
    /// The event has failed permanently.
    Failed,
}

/// The most recent failed attempts. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Attempts(Arc<Mutex<VecDeque<Attempt>>>);

impl Attempts {
    /// Records an attempt if it failed for a reason specific to the event or its subject.
    pub fn note(&self, seq: Seq, at: Millis, decision: &Decision) {
        let (reason, then) = match decision {
            Decision::Settle(Verdict::RetryAt { available_at, reason }) => {
                (reason, Then::Retry { at: *available_at, counted: true })
            }
            Decision::Settle(Verdict::Failed { reason }) => (reason, Then::Failed),
            Decision::Park { delay, reason, .. } => {
                let delay = Millis::try_from(delay.as_millis()).unwrap_or(Millis::MAX);
                (reason, Then::Retry { at: at.saturating_add(delay), counted: false })
            }
            // A connection failure is reported once in the status rather than for each event.
            Decision::Settle(Verdict::Published { .. }) | Decision::AwaitLink { .. } | Decision::Unbundle => return,
        };
        let mut attempts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        recent::push(&mut attempts, Attempt { seq, at, reason: reason.clone(), then }, limits::ATTEMPTS);
    }

    /// Returns the recorded attempts of one event, oldest first.
    pub fn of(&self, seq: Seq) -> Vec<Attempt> {
        let attempts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        attempts.iter().filter(|attempt| attempt.seq == seq).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn attempts_are_listed_per_event_and_the_oldest_are_evicted() {
        let attempts = Attempts::default();
        let reason = || "503".to_owned();
        attempts.note(7, 1_000, &Decision::Park { delay: Duration::from_secs(2), reason: reason(), unknown: false });
        attempts.note(8, 1_500, &Decision::Unbundle);
        attempts.note(7, 2_000, &Decision::Settle(Verdict::Failed { reason: reason() }));
        let parked = Attempt { seq: 7, at: 1_000, reason: reason(), then: Then::Retry { at: 3_000, counted: false } };
        let failed = Attempt { seq: 7, at: 2_000, reason: reason(), then: Then::Failed };
        assert_eq!((attempts.of(7), attempts.of(8)), (vec![parked, failed], vec![]));
        for _ in 0..limits::ATTEMPTS {
            attempts.note(9, 0, &Decision::Settle(Verdict::Failed { reason: reason() }));
        }
        assert_eq!((attempts.of(7).len(), attempts.of(9).len()), (0, limits::ATTEMPTS));
    }
}
