//! An in-memory log of recent failed publish attempts, for the event timeline.
//!
//! An outbox row stores only the attempt count and the last error. This log adds the individual attempts. It is bounded
//! and is lost on restart.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::limits;
use crate::telemetry::recent_log;
use outboxd_event::{Millis, Seq};
use outboxd_relay::publisher::next_action::NextAction;
use outboxd_store::outbox::lease::RowUpdate;

/// An attempt that did not publish its event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FailedAttempt {
    pub seq: Seq,
    pub at: Millis,
    pub reason: String,
    pub then: NextStep,
}

/// What happens to the event after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NextStep {
    /// The event is retried at `at`. `counted` is true if the attempt counts towards the retry limit.
    Retry { at: Millis, counted: bool },
    /// The event has failed permanently.
    Failed,
}

/// The most recent failed attempts. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(crate) struct AttemptLog(Arc<Mutex<VecDeque<FailedAttempt>>>);

impl AttemptLog {
    /// Records an attempt if it failed for a reason specific to the event or its subject.
    pub(crate) fn record(&self, seq: Seq, at: Millis, decision: &NextAction) {
        let (reason, then) = match decision {
            NextAction::Record(RowUpdate::RetryAt { available_at, reason }) => {
                (reason, NextStep::Retry { at: *available_at, counted: true })
            }
            NextAction::Record(RowUpdate::Failed { reason }) => (reason, NextStep::Failed),
            NextAction::Park { delay, reason, .. } => {
                let delay = Millis::try_from(delay.as_millis()).unwrap_or(Millis::MAX);
                (reason, NextStep::Retry { at: at.saturating_add(delay), counted: false })
            }
            // A connection failure is reported once in the status rather than for each event.
            NextAction::Record(RowUpdate::Published { .. })
            | NextAction::AwaitConnection { .. }
            | NextAction::SplitBatch => return,
        };
        let mut attempts = self.0.lock();
        recent_log::push_bounded(
            &mut attempts,
            FailedAttempt { seq, at, reason: reason.clone(), then },
            limits::RECENT_ATTEMPTS,
        );
    }

    /// Returns the recorded attempts of one event, oldest first.
    pub(crate) fn for_event(&self, seq: Seq) -> Vec<FailedAttempt> {
        let attempts = self.0.lock();
        attempts.iter().filter(|attempt| attempt.seq == seq).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn attempts_are_listed_per_event_and_the_oldest_are_evicted() {
        let attempts = AttemptLog::default();
        let reason = || "503".to_owned();
        attempts.record(
            7,
            1_000,
            &NextAction::Park { delay: Duration::from_secs(2), reason: reason(), in_doubt: false },
        );
        attempts.record(8, 1_500, &NextAction::SplitBatch);
        attempts.record(7, 2_000, &NextAction::Record(RowUpdate::Failed { reason: reason() }));
        let parked =
            FailedAttempt { seq: 7, at: 1_000, reason: reason(), then: NextStep::Retry { at: 3_000, counted: false } };
        let failed = FailedAttempt { seq: 7, at: 2_000, reason: reason(), then: NextStep::Failed };
        assert_eq!((attempts.for_event(7), attempts.for_event(8)), (vec![parked, failed], vec![]));
        for _ in 0..limits::RECENT_ATTEMPTS {
            attempts.record(9, 0, &NextAction::Record(RowUpdate::Failed { reason: reason() }));
        }
        assert_eq!((attempts.for_event(7).len(), attempts.for_event(9).len()), (0, limits::RECENT_ATTEMPTS));
    }
}
