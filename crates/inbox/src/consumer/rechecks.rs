//! When the events that wait for a table, a column, a handler or a replay are tried again.
//!
//! These events have no timer, because each attempt writes pages even if it fails. A *recheck* tries them all once, in as
//! many transactions as it takes. The pause since the end of the previous recheck depends on the cause:
//!
//! | cause | pause |
//! |---|---|
//! | a start or a reload | none |
//! | a change of the [`Obstacles`], such as the schema | [`RECHECK_INTERVAL`], which leaves time for other events |
//! | an operator's command | the same, or 2 ms per waiting event, because a bulk retry is thousands of commands |
//! | none, for an obstacle that a program's own handler has met elsewhere | 30 s, or 10 s per waiting event |

use std::time::Duration;

use crate::apply::{ApplyResult, Obstacles};
use crate::types::{MAX_RETRY_DELAY, RECHECK_INTERVAL};

/// Why the next recheck is needed, from the least to the most urgent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RecheckCause {
    #[default]
    Routine,
    Operator,
    Obstacles,
    Settings,
}

impl RecheckCause {
    fn pause(self, waiting_events: u64) -> Duration {
        let per_event = |millis: u64| Duration::from_millis(waiting_events.saturating_mul(millis));
        match self {
            Self::Settings => Duration::ZERO,
            Self::Obstacles => RECHECK_INTERVAL,
            Self::Operator => per_event(2).max(RECHECK_INTERVAL),
            Self::Routine => per_event(10_000).max(MAX_RETRY_DELAY),
        }
    }
}

/// All times are values of [`ConsumerEnv::monotonic`](super::ConsumerEnv::monotonic).
#[derive(Debug, Default)]
pub(super) struct Rechecks {
    /// The last row that the running recheck has tried.
    cursor: Option<i64>,
    next_cause: RecheckCause,
    ended_at: Duration,
    obstacles: Option<Obstacles>,
}

impl Rechecks {
    pub(super) fn request(&mut self, cause: RecheckCause) {
        self.next_cause = self.next_cause.max(cause);
    }

    /// Returns `None` unless a recheck is running.
    pub(super) fn cursor(&self) -> Option<i64> {
        self.cursor
    }

    /// Returns when a recheck has its next work.
    pub(super) fn due_at(&self, waiting_events: u64) -> Duration {
        match (self.cursor, self.next_cause) {
            (Some(_), _) | (None, RecheckCause::Settings) => Duration::ZERO,
            (None, cause) => self.ended_at + cause.pause(waiting_events),
        }
    }

    pub(super) fn start_if_due(&mut self, waiting_events: u64, now: Duration) {
        if self.cursor.is_none() && self.due_at(waiting_events) <= now {
            self.cursor = Some(0);
            self.next_cause = RecheckCause::Routine;
        }
    }

    /// Takes the result of a retry.
    pub(super) fn on_committed(&mut self, result: &ApplyResult, now: Duration) {
        if self.cursor.is_some() {
            self.cursor = result.blocked_after;
            self.ended_at = now;
        }
        let previous = std::mem::replace(&mut self.obstacles, result.obstacles);
        if previous.is_some() && previous != result.obstacles {
            self.request(RecheckCause::Obstacles);
        }
    }
}
