//! Remembers when the in-doubt rows were sent, which limits their lookups.
//!
//! | what is known | effect on the lookup |
//! |---|---|
//! | the first attempt is recent | On a slow link it is skipped, because the server still deduplicates the event. |
//! | the last attempt is older than the duplicate window | The attempt is *settled*: it can no longer arrive. The lookup ends where the stream ended then, and is not repeated. |
//! | the row was sent again after such a lookup | It begins where the stream ended at that attempt. |
//! | the last attempt is younger | It may end where the stream ended a quarter of the window ago, so that a lookup which is interrupted keeps its end. It is repeated if its result gets old. |
//!
//! This is only a cache. Without it, every lookup is of the last kind for one duplicate window.

use std::time::Duration;

use foldhash::HashMap;

use outboxd_event::jetstream::types::{EarlierAttempts, RecentAttempt};
use outboxd_event::{FirstAttempt, Millis, PendingEvent, Seq, limits};

/// How many rows are remembered.
const CAPACITY: usize = 16 * limits::PUBLISH_WINDOW;

/// What it means that a lookup has not found a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Evidence {
    /// No attempt has stored it, and none can still arrive.
    Settled,
    /// The stream lacked it `lag` before the lookup began.
    Missing { lag: Duration },
}

#[derive(Debug)]
struct Attempts {
    first: Option<FirstAttempt>,
    /// When the last attempt was over at the latest, on the monotonic clock.
    last_at: Millis,
    /// What the latest lookup shows if it does not find the row.
    evidence: Evidence,
    /// When `first` was made on the monotonic clock, if a lookup had ruled out earlier attempts.
    restarted_at: Option<Millis>,
}

/// The attempts of one publisher's in-doubt rows.
#[derive(Debug, Default)]
pub(super) struct AttemptLog {
    rows: HashMap<Seq, Attempts>,
    /// The attempts that `rows` lacks were over at this time on the monotonic clock.
    begins_at: Option<Millis>,
}

/// The two clocks, and the stream's current duplicate window.
#[derive(Clone, Copy, Debug)]
pub(super) struct LookupTime {
    pub now: Millis,
    pub monotonic: Millis,
    pub duplicate_window: Duration,
}

impl AttemptLog {
    /// Must be called when the publisher has a connection, by which time its predecessors have been fenced.
    pub(super) fn begin(&mut self, monotonic: Millis) {
        self.begins_at.get_or_insert(monotonic);
    }

    fn entry(&mut self, seq: Seq, first: Option<FirstAttempt>, last_at: Millis, monotonic: Millis) -> &mut Attempts {
        if self.rows.len() >= CAPACITY && !self.rows.contains_key(&seq) {
            *self = Self { rows: HashMap::default(), begins_at: Some(monotonic) };
        }
        self.rows.entry(seq).or_insert(Attempts {
            first,
            last_at,
            evidence: Evidence::Missing { lag: Duration::ZERO },
            restarted_at: None,
        })
    }

    /// Records an attempt that may have stored the row. `first` is ignored if the row has had an earlier one.
    pub(super) fn on_attempt(&mut self, seq: Seq, first: Option<FirstAttempt>, monotonic: Millis) {
        let attempts = self.entry(seq, first, monotonic, monotonic);
        attempts.last_at = monotonic;
    }

    /// Records that the stream has another message with the row's ID, which may be older than the row's attempts.
    pub(super) fn on_collision(&mut self, seq: Seq, monotonic: Millis) {
        self.rows.remove(&seq);
        self.on_attempt(seq, None, monotonic);
    }

    /// Records that a row is sent after its lookup. If that lookup was settled, this counts as its first attempt.
    pub(super) fn on_resend(&mut self, seq: Seq, attempt: FirstAttempt, is_settled: bool, monotonic: Millis) {
        let Some(attempts) = self.rows.get_mut(&seq) else { return };
        if is_settled {
            attempts.first = Some(attempt);
            attempts.restarted_at = Some(monotonic);
        } else if let Some(first) = &mut attempts.first {
            // The stream may have lost its end.
            first.lower_bound = first.lower_bound.min(attempt.lower_bound);
            first.duplicate_window = first.duplicate_window.min(attempt.duplicate_window);
        }
    }

    pub(super) fn on_published(&mut self, seq: Seq) {
        self.rows.remove(&seq);
    }

    /// Returns what a lookup that begins now may assume about the event.
    pub(super) fn begin_lookup(&mut self, event: &PendingEvent, time: LookupTime) -> EarlierAttempts {
        if event.refill.is_some() {
            // The lost messages can return at any time.
            self.rows.remove(&event.seq);
            return EarlierAttempts::default();
        }
        // A record without a stream is not from a lease. This publisher may have published its event before a replay.
        let is_from_lease = event.in_doubt.as_ref().is_some_and(|record| !record.stream_created.is_empty());
        let last_at = self.begins_at.filter(|_| is_from_lease).unwrap_or(time.monotonic);
        let attempts = self.entry(event.seq, event.first_attempt(), last_at, time.monotonic);
        let age = elapsed(attempts.last_at, time.monotonic).unwrap_or_default();
        let settled_for = age.checked_sub(time.duplicate_window);
        let lag = settled_for.unwrap_or(age.min(time.duplicate_window / 4));
        attempts.evidence = if settled_for.is_some() { Evidence::Settled } else { Evidence::Missing { lag } };
        let max_lag = Some(lag);
        let Some(first) = attempts.first else { return EarlierAttempts { max_lag, ..EarlierAttempts::default() } };
        let recent_age = elapsed(first.at, time.now).filter(|age| *age < time.duplicate_window / 2);
        let restart_age = attempts.restarted_at.and_then(|at| elapsed(at, time.monotonic));
        let with_age = |age| RecentAttempt { first, age };
        let recent = recent_age.map(with_age);
        let restart = restart_age.map(with_age);
        EarlierAttempts { max_lag, recent, restart, is_unsent_refill: false }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Returns what the row's latest lookup shows. Returns `None` for a refilled or a forgotten row.
    pub(super) fn evidence(&self, seq: Seq) -> Option<Evidence> {
        self.rows.get(&seq).map(|attempts| attempts.evidence)
    }
}

/// Returns `None` if `since` is in the future.
fn elapsed(since: Millis, now: Millis) -> Option<Duration> {
    u64::try_from(now.saturating_sub(since)).ok().map(Duration::from_millis)
}
