//! Decides when the inboxes of a database leave the write lock free for a while.
//!
//! While other processes [write often](Contention), transactions are short, and a waiting writer gets its turn after each.
//!
//! Otherwise that would cost a backlog half of its rate for nothing. But a writer that waits for the lock is invisible
//! until it has committed, and SQLite's default busy handler retries only every 100 ms. An inbox with a backlog would win
//! the lock again and again. It therefore leaves one [`LONG_PAUSE`] after [`LONG_PAUSE_INTERVAL`] of nearly continuous
//! lock time.
//!
//! | the time between two transactions | what it takes off the lock time so far |
//! |---|---|
//! | a long pause or more | all of it |
//! | less, with a backlog | as much, so an inbox that holds the lock under half of the time leaves no gap |
//! | less, without a backlog | nine times as much, so the same is true up to nine tenths of the time |

use std::ops::Range;
use std::time::{Duration, Instant};

use crate::sqlite::writes::contention::Contention;
use crate::sqlite::writes::pacer::{self, LONG_PAUSE, LONG_PAUSE_INTERVAL};

/// Whether more work is known to follow a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum InboxLoad {
    KeepingUp,
    Backlog,
}

impl InboxLoad {
    fn weight_of_free_time(self) -> u32 {
        match self {
            Self::KeepingUp => 9,
            Self::Backlog => 1,
        }
    }
}

/// The recent lock time of all inboxes, replays and retries of one database.
#[derive(Debug, Default)]
pub struct InboxGaps {
    lock_time: Duration,
    last_released: Option<Instant>,
    gap_ends_at: Option<Instant>,
}

impl InboxGaps {
    /// Records a transaction that `held` the lock. `is_alone` says whether nobody else can be waiting for the lock, and
    /// is only called if a long gap is due. A gap that is skipped stays due.
    pub fn record(
        &mut self,
        held: Range<Instant>,
        load: InboxLoad,
        contention: Contention,
        is_alone: impl FnOnce() -> bool,
    ) {
        let free = self.last_released.map_or(LONG_PAUSE, |released| held.start.saturating_duration_since(released));
        let relief = if free >= LONG_PAUSE { self.lock_time } else { free * load.weight_of_free_time() };
        let hold_time = held.end.saturating_duration_since(held.start);
        let lock_time = self.lock_time.saturating_sub(relief) + hold_time;
        self.lock_time = lock_time.min(LONG_PAUSE_INTERVAL);
        self.last_released = Some(held.end);
        if self.lock_time == LONG_PAUSE_INTERVAL && !is_alone() {
            self.gap_ends_at = Some(held.end + LONG_PAUSE);
        } else if contention == Contention::Frequent {
            self.gap_ends_at = Some(held.end + pacer::turn_after(hold_time));
        }
    }

    /// Returns how long the next transaction of an inbox has to wait.
    pub fn remaining(&self, now: Instant) -> Duration {
        self.gap_ends_at.map_or(Duration::ZERO, |end| end.saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::InboxLoad::{Backlog, KeepingUp};
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Runs transactions for a minute, and returns how many there were and when each gap began.
    fn run(
        held: Duration,
        free: Duration,
        load: InboxLoad,
        is_alone_at: impl Fn(Duration) -> bool,
    ) -> (u32, Vec<Duration>) {
        let origin = Instant::now();
        let mut gaps = InboxGaps::default();
        let mut now = Duration::ZERO;
        let mut transactions = 0;
        let mut began = Vec::new();
        while now < Duration::from_secs(60) {
            let end = now + held;
            gaps.record(origin + now..origin + end, load, Contention::Occasional, || is_alone_at(end));
            let gap = gaps.remaining(origin + end);
            if !gap.is_zero() {
                assert_eq!(gap, LONG_PAUSE);
                began.push(end);
            }
            now = end + gap.max(free);
            transactions += 1;
        }
        (transactions, began)
    }

    #[test]
    fn backlog_leaves_a_gap_within_a_second_and_keeps_three_quarters_of_its_rate() {
        for (held, free) in [(ms(5), ms(0)), (ms(20), ms(2)), (ms(251), ms(1)), (ms(249), ms(1))] {
            let (alone, _) = run(held, free, Backlog, |_| true);
            let (shared, gaps) = run(held, free, Backlog, |_| false);
            assert!(4 * shared >= 3 * alone, "{held:?}: {shared} of {alone}");
            assert!(gaps.len() >= 60, "{held:?}: {gaps:?}");
            assert!(gaps.windows(2).all(|pair| pair[1] - pair[0] < ms(1_000)), "{held:?}: {gaps:?}");
        }
    }

    #[test]
    fn frequent_writer_gets_a_turn_after_each_transaction_and_no_long_gap_is_added() {
        for (held, expected) in [(ms(1), ms(4)), (ms(13), ms(13)), (ms(40), ms(40)), (ms(300), LONG_PAUSE)] {
            let mut gaps = InboxGaps::default();
            let mut now = Instant::now();
            for _ in 0..1_000 {
                gaps.record(now..now + held, Backlog, Contention::Frequent, || false);
                assert_eq!(gaps.remaining(now + held), expected, "{held:?}");
                now += held + expected;
            }
        }
    }

    #[test]
    fn inbox_that_keeps_up_leaves_no_gap() {
        for (held, free) in [(ms(1), ms(4)), (ms(8), ms(1)), (ms(400), ms(120))] {
            assert_eq!(run(held, free, KeepingUp, |_| false).1, [], "{held:?}");
        }
        assert_eq!(run(ms(20), ms(20), Backlog, |_| false).1, [], "the network limits this backlog");
    }

    #[test]
    fn inbox_at_its_limit_leaves_gaps_although_its_batches_are_small() {
        assert!(run(ms(50), ms(1), KeepingUp, |_| false).1.len() >= 60);
    }

    #[test]
    fn first_gap_follows_the_transaction_during_which_a_process_connects() {
        let (_, gaps) = run(ms(250), ms(0), Backlog, |now| now < ms(10_100));
        assert_eq!(gaps[0], ms(10_250));
    }
}
