//! Detects whether other processes write often, in which case an inbox keeps its transactions short.
//!
//! Writes are frequent from the second commit within [`WINDOW`], until that much time passes without one. Commits that
//! are less than [`BURST`] apart count as one, because a single request often makes several.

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
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RecentCommits {
    /// When the latest burst began.
    latest: Option<Instant>,
    /// Whether that burst closely followed another one.
    is_repeated: bool,
}

impl RecentCommits {
    /// Records a commit. Each must be reported at most once.
    pub(super) fn record(&mut self, now: Instant) {
        let interval = self.since_latest(now);
        if interval >= BURST {
            self.is_repeated = interval < WINDOW;
            self.latest = Some(now);
        }
    }

    pub(super) fn contention(&self, now: Instant) -> Contention {
        let is_frequent = self.is_repeated && self.since_latest(now) < WINDOW;
        if is_frequent { Contention::Frequent } else { Contention::Occasional }
    }

    fn since_latest(&self, now: Instant) -> Duration {
        self.latest.map_or(Duration::MAX, |latest| now.saturating_duration_since(latest))
    }
}

#[cfg(test)]
mod tests {
    use super::Contention::{Frequent, Occasional};
    use super::*;

    #[test]
    fn writes_are_frequent_from_the_second_burst_within_a_second() {
        for (commits, now, expected) in [
            (&[][..], 0, Occasional),
            (&[0], 1, Occasional),
            (&[0, 1_500, 3_000], 3_001, Occasional),
            (&[0, 5, 40, 1_500, 1_505, 1_600], 1_601, Occasional),
            (&[0, 50, 100, 150], 151, Frequent),
            (&[0, 620], 1_600, Frequent),
            (&[0, 620], 1_620, Occasional),
            (&[0, 620, 1_700], 1_701, Occasional),
        ] {
            let origin = Instant::now();
            let at = |millis| origin + Duration::from_millis(millis);
            let mut recent = RecentCommits::default();
            commits.iter().for_each(|commit| recent.record(at(*commit)));
            assert_eq!(recent.contention(at(now)), expected, "{commits:?} at {now}");
        }
    }
}
