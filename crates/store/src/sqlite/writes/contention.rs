//! Detects whether other processes write often, in which case an inbox keeps its transactions short.
//!
//! One commit counts as frequent writes for [`BURST`], which gives the next ones a chance to get through. If they go on for
//! longer, or return within [`WINDOW`], writes count as frequent until that much time passes without one.

use std::time::{Duration, Instant};

use crate::sqlite::writes::WriteTracker;
use crate::sqlite::writes::pacer::LONG_PAUSE;
use outboxd_event::limits;

const WINDOW: Duration = WriteTracker::EXTERNAL_WRITER_WINDOW;
const BURST: Duration = LONG_PAUSE;

/// How often other processes commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Contention {
    #[default]
    Occasional,
    Frequent,
}

impl Contention {
    /// Returns how long the handlers of an inbox may work before they commit.
    pub fn inbox_time_budget(self) -> Duration {
        match self {
            Self::Occasional => limits::INBOX_TRANSACTION_TIME,
            Self::Frequent => limits::INBOX_SHORT_TRANSACTION_TIME,
        }
    }
}

/// The recent commits of other processes.
#[derive(Debug, Default)]
pub(super) struct RecentCommits {
    latest: Option<Instant>,
    /// The first commit of the latest burst.
    burst_began: Option<Instant>,
    /// Whether that burst closely followed another one.
    is_repeated: bool,
}

impl RecentCommits {
    /// Records a commit. Each must be reported at most once.
    pub(super) fn record(&mut self, now: Instant) {
        if age(self.burst_began, now) >= BURST {
            self.is_repeated = age(self.burst_began, now) < WINDOW;
            self.burst_began = Some(now);
        }
        self.latest = Some(now);
    }

    pub(super) fn contention(&self, now: Instant) -> Contention {
        let lasts_for = if self.is_repeated { WINDOW } else { BURST };
        if age(self.latest, now) < lasts_for { Contention::Frequent } else { Contention::Occasional }
    }
}

fn age(time: Option<Instant>, now: Instant) -> Duration {
    time.map_or(Duration::MAX, |time| now.saturating_duration_since(time))
}

#[cfg(test)]
mod tests {
    use super::Contention::{Frequent, Occasional};
    use super::*;

    #[test]
    fn one_burst_is_soon_forgotten_but_a_second_one_within_a_second_is_not() {
        for (commits, now, expected) in [
            (&[][..], 0, Occasional),
            (&[0], 119, Frequent),
            (&[0], 120, Occasional),
            (&[0, 1_500, 3_000], 3_120, Occasional),
            (&[0, 5, 40, 1_500, 1_505, 1_600], 1_720, Occasional),
            (&[0, 50, 100], 149, Frequent),
            (&[0, 50, 100, 150], 1_100, Frequent),
            (&[0, 620], 1_600, Frequent),
            (&[0, 620], 1_620, Occasional),
            (&[0, 620, 1_700], 1_820, Occasional),
        ] {
            let origin = Instant::now();
            let at = |millis| origin + Duration::from_millis(millis);
            let mut recent = RecentCommits::default();
            commits.iter().for_each(|commit| recent.record(at(*commit)));
            assert_eq!(recent.contention(at(now)), expected, "{commits:?} at {now}");
        }
    }
}
