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

/// The longest pause. It outlasts every sleep of the default busy handler.
pub const LONG_PAUSE: Duration = Duration::from_millis(120);

/// How long a series runs between two long pauses.
pub const LONG_PAUSE_INTERVAL: Duration = Duration::from_millis(500);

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
        let pause = held.max(longest_busy_sleep(held) + SCHEDULING_MARGIN);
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
