//! Paces a long series of write transactions, so that a writer that waits for the lock gets its turn.
//!
//! SQLite does not queue writers. A waiting writer sleeps and retries, and is invisible to other processes until it has
//! committed. The [`Pacer`] therefore does not try to detect one. It assumes that one began to wait at some point of
//! each transaction, and pauses until SQLite's default busy handler must have retried.
//!
//! A writer can still miss that pause, because it was scheduled late, lost the lock to a third one, or polls at a fixed
//! interval. For those, a [`LONG_PAUSE`] follows every [`LONG_PAUSE_INTERVAL`].

use std::time::Duration;

/// How long one transaction of a series may work before it commits.
pub const TIME_BUDGET: Duration = Duration::from_millis(3);

/// The same for one that begins while no other process has the database open. Commits then take a smaller share.
pub const TIME_BUDGET_ALONE: Duration = Duration::from_millis(12);

/// The longest pause. It outlasts every sleep of the default busy handler.
pub(crate) const LONG_PAUSE: Duration = Duration::from_millis(120);

/// How long a series runs between two long pauses.
pub(crate) const LONG_PAUSE_INTERVAL: Duration = Duration::from_millis(500);

/// The successive sleeps of `sqliteDefaultBusyCallback`, in milliseconds. The last one repeats.
const BUSY_SLEEPS: [u64; 12] = [1, 2, 5, 10, 15, 20, 25, 25, 25, 50, 50, 100];

/// How late a writer may wake up and still get its turn in the first pause.
const SCHEDULING_MARGIN: Duration = Duration::from_millis(2);

/// Computes the pauses of one series of write transactions. The caller sleeps.
#[derive(Clone, Debug, Default)]
pub struct Pacer {
    /// The transactions and pauses since the last long pause.
    since_long_pause: Duration,
}

impl Pacer {
    /// Returns how long to leave the write lock free after a transaction that held it for `held`, including the commit.
    ///
    /// An overestimate is safe, such as the duration of a whole request. Up to [`LONG_PAUSE`], the pause is at least as
    /// long as the transaction.
    #[must_use]
    pub fn pause_after(&mut self, held: Duration) -> Duration {
        let pause = turn_after(held);
        self.since_long_pause += held;
        if pause >= LONG_PAUSE || self.since_long_pause >= LONG_PAUSE_INTERVAL {
            self.since_long_pause = Duration::ZERO;
            return LONG_PAUSE;
        }
        self.since_long_pause += pause;
        pause
    }

    /// Like [`Pacer::pause_after`], but skips the pause if no other process had the database open at the end of the
    /// transaction. That can be known only in WAL mode, where every connection holds a lock.
    ///
    /// A writer that connects right after that check waits through two transactions, so the next pause is a long one.
    #[must_use]
    pub fn pause_unless_alone(&mut self, held: Duration, is_alone: bool) -> Duration {
        if is_alone {
            self.since_long_pause = LONG_PAUSE_INTERVAL;
            return Duration::ZERO;
        }
        self.pause_after(held)
    }
}

/// Returns the pause in which a writer that has waited for up to `held` gets the lock.
pub(super) fn turn_after(held: Duration) -> Duration {
    let busy_sleep = longest_busy_sleep(held) + SCHEDULING_MARGIN;
    held.max(busy_sleep).min(LONG_PAUSE)
}

/// Returns the longest sleep that the default busy handler can be in after it has waited for up to `waited`.
fn longest_busy_sleep(waited: Duration) -> Duration {
    let mut sleep = Duration::ZERO;
    let mut wakes_at = Duration::ZERO;
    for millis in BUSY_SLEEPS {
        sleep = Duration::from_millis(millis);
        wakes_at += sleep;
        if wakes_at > waited {
            break;
        }
    }
    sleep
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    /// Returns when the lock is held by a series of transactions, each with its duration and whether it ran alone.
    fn schedule(transactions: impl IntoIterator<Item = (Duration, bool)>) -> Vec<Range<Duration>> {
        let mut pacer = Pacer::default();
        let mut now = Duration::ZERO;
        let mut holds = Vec::new();
        for (held, is_alone) in transactions {
            holds.push(now..now + held);
            now += held + pacer.pause_unless_alone(held, is_alone);
        }
        holds
    }

    /// Returns when a writer gets the lock if it first tries at `now`, and sleeps for `sleep(n)` after failure `n`.
    fn acquired_at(holds: &[Range<Duration>], mut now: Duration, sleep: impl Fn(usize) -> Duration) -> Duration {
        let mut failures = 0;
        while holds.iter().any(|hold| hold.contains(&now)) {
            now += sleep(failures);
            failures += 1;
        }
        now
    }

    /// Models `sqliteDefaultBusyCallback` in a process that always wakes up `late`.
    fn default_handler(late: Duration) -> impl Fn(usize) -> Duration {
        let delays = [1, 2, 5, 10, 15, 20, 25, 25, 25, 50, 50];
        move |failures| ms(delays.get(failures).copied().unwrap_or(100)) + late
    }

    fn micros(range: Range<u64>) -> impl Strategy<Value = Duration> {
        range.prop_map(Duration::from_micros)
    }

    fn any_hold() -> impl Strategy<Value = Duration> {
        prop_oneof![micros(1..10_000), micros(1..60_000), micros(1..400_000)]
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 1_000,
            rng_seed: RngSeed::Fixed(1),
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn default_busy_handler_gets_the_lock_in_the_first_pause(
            durations in prop::collection::vec(any_hold(), 2..12),
            offset in 0.0..1.0,
            late in micros(0..2_000),
        ) {
            let holds = schedule(durations.iter().map(|held| (*held, false)));
            for (pair, held) in holds.windows(2).zip(durations) {
                let arrival = pair[0].start + held.mul_f64(offset);
                prop_assert!(acquired_at(&holds, arrival, default_handler(late)) < pair[1].start);
            }
        }

        #[test]
        fn writer_that_polls_slowly_gets_the_lock_by_the_next_long_pause(
            held in micros(500..20_000),
            arrival in micros(0..1_000_000),
            interval in micros(1_000..120_000),
        ) {
            let holds = schedule([(held, false); 600]);
            let waited = acquired_at(&holds, arrival, |_| interval) - arrival;
            prop_assert!(waited <= LONG_PAUSE_INTERVAL + held * 3 + LONG_PAUSE, "{waited:?}");
        }

        #[test]
        fn writer_that_connects_after_the_check_waits_for_two_transactions(
            first in any_hold(),
            second in any_hold(),
            offset in 0.0..1.0,
        ) {
            let holds = schedule([(first, true), (second, false), (second, false)]);
            prop_assert_eq!(holds[0].end, holds[1].start);
            prop_assert!(acquired_at(&holds, first.mul_f64(offset), default_handler(ms(2))) < holds[2].start);
        }
    }

    #[test]
    fn series_holds_the_lock_between_a_quarter_and_half_of_the_time() {
        for held in [TIME_BUDGET + ms(1), ms(10), ms(40)] {
            let holds = schedule([(held, false); 1_001]);
            let share = (held * 1_000).div_duration_f64(holds[1_000].start);
            assert!((0.25..=0.5).contains(&share), "{held:?}: {share}");
        }
    }

    #[test]
    fn long_wait_for_the_lock_does_not_cause_a_longer_pause() {
        assert_eq!(Pacer::default().pause_after(Duration::from_secs(30)), LONG_PAUSE);
    }
}
