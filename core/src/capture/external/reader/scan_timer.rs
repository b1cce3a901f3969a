//! Decides when a read-only capture compares its tables, and measures the delay that results. Pure.

use std::time::{Duration, Instant};

/// The time from a write to the round that it causes. The application writes the rest of its commit meanwhile.
const DELAY: Duration = Duration::from_millis(40);

/// Work earns a pause. Together, the work and its pause take this many times as long as the work alone. Including the
/// steps that only wait, a read-only capture then uses a tenth of a core.
const SLOWDOWN: u32 = 12;

/// A round goes on until it has earned a pause of this length. A short round therefore pauses only after its end.
const LONG_PAUSE: Duration = Duration::from_secs(1);

/// The maximum time that counts as the work of one step, since a step may also have waited for outboxd's writer.
const MAX_WORK: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct ScanTimer {
    /// The first write since the last round began.
    written_at: Option<Instant>,
    /// When the current round began.
    began_at: Option<Instant>,
    /// When the last step began, if it counts as work.
    working_since: Option<Instant>,
    /// The end of the pause that the work so far has earned.
    earned_until: Option<Instant>,
    /// The end of the pause that is being taken.
    paused_until: Option<Instant>,
    /// Since when a write has been waiting for the end of a round.
    waiting_since: Option<Instant>,
    /// The length of the last round, with its pauses.
    last_round: Duration,
    /// The number of writes so far.
    pub(super) writes: u64,
}

impl ScanTimer {
    pub(super) fn record_write(&mut self, now: Instant) {
        self.writes += 1;
        self.written_at.get_or_insert(now);
        self.waiting_since.get_or_insert(now);
    }

    /// Counts the time from `now` to the next step as work.
    pub(super) fn record_work(&mut self, now: Instant) {
        self.working_since = Some(now);
    }

    /// Records that the file cannot be read at all. An outage is reported separately, so it counts as neither work nor
    /// delay.
    pub(super) fn record_outage(&mut self, now: Instant) {
        self.record_write(now);
        self.working_since = None;
        self.waiting_since = Some(now);
        if self.began_at.is_some() {
            self.began_at = Some(now);
        }
    }

    /// Records the start of a step. If the previous step counts as work, adds the pause that it has earned.
    pub(super) fn begin_step(&mut self, now: Instant) {
        let Some(since) = self.working_since.take() else { return };
        let work = MAX_WORK.min(now - since);
        let start = self.earned_until.map_or(since, |until| until.max(since));
        let until = start + work * SLOWDOWN;
        self.earned_until = Some(until);
        if self.began_at.is_none() || until >= now + LONG_PAUSE {
            self.paused_until = Some(until);
        }
    }

    /// Returns when the current round goes on or the next one begins, or `None` if no round is needed.
    pub(super) fn due_at(&self) -> Option<Instant> {
        let earliest = match self.began_at {
            Some(began_at) => began_at,
            None => self.written_at? + DELAY,
        };
        self.paused_until.max(Some(earliest))
    }

    /// Records the start of a round. Unless the reader `can_notice_writes` from now on, another round follows this
    /// round.
    pub(super) fn begin(&mut self, can_notice_writes: bool, now: Instant) {
        self.written_at = if can_notice_writes { None } else { Some(now) };
        self.began_at = Some(now);
    }

    pub(super) fn finish(&mut self, now: Instant) {
        let Some(began_at) = self.began_at.take() else { return };
        let ends_at = self.earned_until.map_or(now, |until| until.max(now));
        self.last_round = ends_at - began_at + DELAY;
        self.waiting_since = if self.written_at.is_some() { Some(now) } else { None };
    }

    /// Returns about how long a change waits for its event at most.
    pub(super) fn delay(&self, now: Instant) -> Duration {
        let waited = self.waiting_since.map_or(Duration::ZERO, |since| now - since);
        waited.max(self.last_round)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: Duration = Duration::from_millis(5);

    /// Runs the round that is due, and returns its start and its end.
    fn run_round(timer: &mut ScanTimer, chunks: u32) -> (Instant, Instant) {
        let began_at = timer.due_at().unwrap();
        let mut now = began_at;
        timer.begin(true, now);
        for _ in 0..chunks {
            timer.begin_step(now);
            now = now.max(timer.due_at().unwrap());
            timer.record_work(now);
            now += CHUNK;
        }
        timer.finish(now);
        timer.begin_step(now);
        (began_at, now)
    }

    #[test]
    fn short_round_runs_at_once_and_no_other_follows_without_a_write() {
        let mut timer = ScanTimer::default();
        let written_at = Instant::now();
        timer.record_write(written_at);
        assert_eq!(run_round(&mut timer, 10), (written_at + DELAY, written_at + DELAY + 10 * CHUNK));
        assert_eq!(timer.due_at(), None);
        assert!(timer.delay(written_at + Duration::from_secs(60)) < Duration::from_secs(1));
    }

    #[test]
    fn rounds_of_any_length_take_the_same_share_of_the_time() {
        for chunks in [1, 10, 1_000] {
            let mut timer = ScanTimer::default();
            timer.record_write(Instant::now());
            let (began_at, ended_at) = run_round(&mut timer, chunks);
            timer.record_write(ended_at);
            assert_eq!(timer.due_at(), Some(began_at + chunks * CHUNK * SLOWDOWN));
            assert!(timer.due_at() < Some(ended_at + 2 * LONG_PAUSE));
        }
    }

    #[test]
    fn delay_grows_while_no_round_ends_except_in_an_outage() {
        let mut timer = ScanTimer::default();
        let written_at = Instant::now();
        let later = written_at + Duration::from_secs(60);
        timer.record_write(written_at);
        assert_eq!(timer.delay(later), later - written_at);
        timer.record_outage(later);
        assert_eq!(timer.delay(later), Duration::ZERO);
    }
}
