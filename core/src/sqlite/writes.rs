//! Tracks who is writing to the database.
//!
//! The writer, the WAL watcher and the relay share one [`WriteTracker`], which serves three purposes:
//!
//! - The WAL watcher can ignore the daemon's own commits.
//! - While another process is writing, the relay holds the write lock for shorter periods and leaves longer gaps.
//! - The watcher sends no further notification until the relay has begun to read after the previous one.

pub mod yielder;
pub mod yielding;

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::event::Seq;

/// The daemon's own write transactions and the recent activity of other processes.
#[derive(Debug, Default)]
pub struct Writes {
    state: Mutex<State>,
    over: Condvar,
    read: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Our writes in progress: at most one, or two if the WAL is truncated while a transaction waits for the lock.
    under_way: usize,
    /// The writes in progress that the WAL watcher is notified of.
    heard: usize,
    /// Whether we truncated the WAL, which looks like an external commit to the writer.
    cut: bool,
    /// The number of watched writes started so far.
    begun: u64,
    others_at: Option<Instant>,
    /// When the writer began to wait for the lock.
    waiting_since: Option<Instant>,
    /// Whether the relay was notified of new rows and has not read since.
    unread: bool,
    /// The average time that the relay holds the lock per changed row, or zero if unknown.
    row: Duration,
    /// The `seq` of the newest event at the relay's last transaction.
    end: Option<Seq>,
    /// The rows that the relay changed recently, minus [`OUTRUN_FACTOR`] for each new event.
    lead: i64,
}

/// How long the relay aims to hold the lock while another process is writing. SQLite's default busy handler sleeps for
/// 1, 2, 5 and 10 ms, and should succeed at its first retry.
const BRIEF: Duration = Duration::from_micros(500);
/// The bounds on rows per transaction while another process is writing. With fewer rows, the commit costs more than the
/// rows.
const ROWS: std::ops::RangeInclusive<u64> = 16..=128;
/// A relay that is this many times faster than new events arrive can afford to yield more.
const FASTER: i64 = 4;
/// The bound on the accumulated lead or lag, in rows.
const LEAD: i64 = 1_000;

/// Marks one of our writes as in progress until dropped. While it holds the write lock, every change to the WAL is
/// ours.
#[derive(Debug)]
pub struct OwnWrite<'a> {
    writes: &'a Writes,
    is_heard: bool,
}

impl Writes {
    /// How long after an external commit another process still counts as writing.
    pub const LATELY: Duration = Duration::from_secs(1);

    /// Records that the writer is waiting for the lock. A retry keeps the original start time.
    pub fn wait_for_lock(&self) {
        self.state().waiting_since.get_or_insert_with(Instant::now);
    }

    /// Records that the writer is no longer blocked by another process.
    pub fn lock_was_free(&self) {
        self.state().waiting_since = None;
    }

    /// Returns when the writer began to wait for the lock, if it is waiting.
    pub fn waiting_since(&self) -> Option<Instant> {
        self.state().waiting_since
    }

    /// Records the start of one of our transactions, at which point all earlier external commits are visible.
    /// `is_watched` is true if the WAL watcher is notified of its writes.
    pub fn begin(&self, is_heard: bool) -> OwnWrite<'_> {
        let mut state = self.state();
        state.under_way += 1;
        state.heard += usize::from(is_heard);
        state.begun += u64::from(is_heard);
        OwnWrite { writes: self, is_heard }
    }

    /// Records that we are truncating the WAL.
    pub fn cut(&self) -> OwnWrite<'_> {
        self.state().cut = true;
        self.begin(true)
    }

    /// Returns whether one of our transactions is in progress in addition to the truncation.
    pub fn beside_cut(&self) -> bool {
        self.state().under_way > 1
    }

    /// Returns whether the WAL was truncated since the last call.
    pub fn was_cut(&self) -> bool {
        std::mem::take(&mut self.state().cut)
    }

    /// Waits up to `timeout` until no watched write is in progress. Returns how many have started so far, and whether
    /// all have finished.
    pub fn wait(&self, timeout: Duration) -> (u64, bool) {
        let waited = self.over.wait_timeout_while(self.state(), timeout, |state| state.heard > 0);
        let state = waited.unwrap_or_else(PoisonError::into_inner).0;
        (state.begun, state.heard == 0)
    }

    /// Records a commit by another process.
    pub fn note_others(&self) {
        self.state().others_at = Some(Instant::now());
    }

    /// Returns whether another process has committed within the last second.
    pub fn others_write(&self) -> bool {
        self.state().others_at.is_some_and(|at| at.elapsed() < Self::LATELY)
    }

    /// Records that the relay held the lock for `hold` to change `rows` rows.
    pub fn note_hold(&self, rows: u64, hold: Duration) {
        // With few rows, the commit dominates the time.
        if rows >= *ROWS.start() {
            let mut state = self.state();
            let (sample, average) = (hold.div_f64(rows as f64), state.row);
            // A moving average. The sample is capped so that a single disk stall has little effect.
            state.row = if average.is_zero() { sample } else { (average * 7 + sample.min(average * 4)) / 8 };
        }
    }

    /// Records that the relay changed `rows` rows, and that the newest event is `end`.
    pub fn note_progress(&self, rows: u64, end: Seq) {
        let mut state = self.state();
        let new = end.saturating_sub(state.end.replace(end).unwrap_or(end)).max(0);
        let lead = state.lead.saturating_add_unsigned(rows).saturating_sub(new.saturating_mul(FASTER));
        state.lead = lead.clamp(-LEAD, LEAD);
    }

    /// Returns whether another process is writing while the relay drains a backlog much faster than new events arrive.
    pub fn outruns_others(&self) -> bool {
        self.others_write() && self.state().lead > 0
    }

    /// Returns how many rows the relay may change per transaction, or `None` if no other process is writing.
    pub fn brief(&self) -> Option<usize> {
        let row = self.state().row;
        let rows = BRIEF.as_nanos().checked_div(row.as_nanos()).map_or(*ROWS.end(), |rows| rows as u64);
        self.others_write().then_some(rows.clamp(*ROWS.start(), *ROWS.end()) as usize)
    }

    /// Records that the relay is being notified of new rows.
    pub fn told(&self) {
        self.state().unread = true;
    }

    /// Records that the relay is starting a read, which sees everything committed so far.
    pub fn read_begins(&self) {
        if std::mem::take(&mut self.state().unread) {
            self.read.notify_all();
        }
    }

    /// Waits up to `timeout` until the relay has started a read since it was last notified.
    pub fn wait_for_read(&self, timeout: Duration) {
        drop(self.read.wait_timeout_while(self.state(), timeout, |state| state.unread));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for OwnWrite<'_> {
    fn drop(&mut self) {
        let mut state = self.writes.state();
        state.under_way -= 1;
        state.heard -= usize::from(self.is_heard);
        drop(state);
        if self.is_heard {
            self.writes.over.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_with_the_write_or_the_timeout() {
        let writes = Writes::default();
        let unwatched = writes.begin(false);
        assert_eq!(writes.wait(Duration::from_secs(60)), (0, true), "no watched write is in progress");
        drop(unwatched);
        let own = writes.begin(true);
        assert_eq!(writes.wait(Duration::from_millis(1)), (1, false), "the write is still in progress");
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| writes.wait(Duration::from_secs(60)));
            drop(own);
            assert_eq!(waiter.join().expect("no panic"), (1, true));
        });
    }

    #[test]
    fn own_writes_are_not_external() {
        let writes = Writes::default();
        drop(writes.begin(false));
        assert!(!writes.others_write());
        writes.note_others();
        assert!(writes.others_write());
    }

    #[test]
    fn relay_outruns_only_while_several_times_faster() {
        let (writes, mut end) = (Writes::default(), 1_000_000);
        writes.note_progress(100, end);
        assert!(!writes.outruns_others(), "no other process is writing");
        let mut outruns = |transactions, new_events| {
            for _ in 0..transactions {
                end += new_events;
                writes.note_progress(100, end);
            }
            writes.note_others();
            writes.outruns_others()
        };
        assert!(outruns(1_000, 10));
        assert!(!outruns(10, 50), "a long lead is soon forgotten");
        assert!(!outruns(1, 1_000_000));
        assert!(outruns(20, 10), "a bulk import is soon forgotten too");
    }

    #[test]
    fn row_limit_follows_the_measured_hold_time() {
        let (writes, ms) = (Writes::default(), Duration::from_millis(1));
        writes.note_hold(100, ms);
        assert_eq!(writes.brief(), None, "no other process is writing");
        writes.note_others();
        assert_eq!(writes.brief(), Some(50));
        writes.note_hold(1, 100 * ms);
        assert_eq!(writes.brief(), Some(50), "a single row is not a useful sample");
        (0..50).for_each(|_| writes.note_hold(100, 20 * ms));
        assert_eq!(writes.brief(), Some(16), "a slow disk");
        (0..50).for_each(|_| writes.note_hold(1_000, ms));
        assert_eq!(writes.brief(), Some(128));
    }
}
