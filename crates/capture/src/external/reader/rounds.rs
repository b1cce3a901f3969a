//! Decides when all tables are verified. Pure.
//!
//! A round is one comparison of each table. A round begins only if the file was written since the previous round began,
//! so a file that nobody writes costs nothing.

use std::time::{Duration, Instant};

use outboxd_event::backoff::doubled;

/// The time from a write to the round that it causes, and the shortest time between two rounds.
const DELAY: Duration = Duration::from_secs(10);

/// The time between rounds doubles while the rounds find nothing, up to this limit.
const MAX_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// A round [works](super::pace) for a tenth of its duration. The pause after a round is this many times as long as the
/// round, so verification uses 1 % of a core.
const PAUSE_FACTOR: u32 = 9;

/// A write can leave the file's timestamps unchanged if it follows another write within this time.
const TIMESTAMP_GRANULARITY: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Rounds {
    /// The first write since the last round began.
    written_at: Option<Instant>,
    /// When the current round began.
    began_at: Option<Instant>,
    /// How many consecutive rounds have found nothing, including the current round.
    clean_rounds: u32,
    /// The earliest start of the next round.
    earliest: Option<Instant>,
}

impl Rounds {
    pub(super) fn record_write(&mut self, now: Instant) {
        self.written_at.get_or_insert(now);
    }

    pub(super) fn record_finding(&mut self) {
        self.clean_rounds = 0;
    }

    /// Returns when the next round is due, or `None` if the file has not been written since the last round began.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let after_write = self.written_at? + DELAY;
        Some(self.earliest.map_or(after_write, |earliest| earliest.max(after_write)))
    }

    /// Returns whether any write after `now` is certain to change the file's timestamps. If not, a round that begins
    /// now is followed by another round.
    pub(super) fn can_notice_writes(last_write: Instant, now: Instant) -> bool {
        last_write + TIMESTAMP_GRANULARITY <= now
    }

    pub(super) fn begin(&mut self, last_write: Instant, now: Instant) {
        self.written_at = if Self::can_notice_writes(last_write, now) { None } else { Some(now) };
        self.began_at = Some(now);
        self.clean_rounds = self.clean_rounds.saturating_add(1);
    }

    /// Records that no table is being compared.
    pub(super) fn finish(&mut self, now: Instant) {
        let Some(began_at) = self.began_at.take() else { return };
        let spacing = doubled(DELAY, self.clean_rounds, MAX_INTERVAL);
        let pause = (now - began_at).saturating_mul(PAUSE_FACTOR);
        self.earliest = Some(now + spacing.max(pause).min(MAX_INTERVAL));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a round as soon as it is due, and returns the seconds from its end to the next one under steady writes.
    fn next_interval(rounds: &mut Rounds, seconds: u64, has_finding: bool) -> u64 {
        let began_at = rounds.due_at().unwrap();
        rounds.begin(began_at, began_at);
        if has_finding {
            rounds.record_finding();
        }
        let ended_at = began_at + Duration::from_secs(seconds);
        rounds.finish(ended_at);
        (rounds.due_at().unwrap() - ended_at).as_secs()
    }

    #[test]
    fn clean_rounds_space_out_up_to_a_day_and_a_finding_resets_that() {
        let mut rounds = Rounds::default();
        rounds.record_write(Instant::now());
        let intervals = Vec::from_iter((0..40).map(|_| next_interval(&mut rounds, 0, false)));
        assert_eq!(intervals[..3], [20, 40, 80]);
        assert_eq!(intervals[39], 86_400);
        assert_eq!(next_interval(&mut rounds, 0, true), 10);
        assert_eq!(next_interval(&mut rounds, 100, true), 900);
    }

    #[test]
    fn round_needs_a_write() {
        let mut rounds = Rounds::default();
        assert_eq!(rounds.due_at(), None);
        let written_at = Instant::now();
        rounds.record_write(written_at);
        rounds.record_write(written_at + Duration::from_secs(1));
        assert_eq!(rounds.due_at(), Some(written_at + DELAY));
        rounds.begin(written_at, written_at + DELAY);
        assert_eq!(rounds.due_at(), None);
    }
}
