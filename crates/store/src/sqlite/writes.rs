//! Tracks who is writing to the database.
//!
//! The writer, the WAL watcher and the relay share one [`WriteTracker`], which serves three purposes:
//!
//! - The WAL watcher can ignore the daemon's own commits.
//! - While another process is writing, the relay and the inboxes hold the write lock for shorter periods and leave
//!   longer gaps.
//! - The watcher sends no further notification until the relay has begun to read after the previous one.

pub mod contention;
pub mod inbox_gaps;
pub mod pacer;
pub(crate) mod policy;
pub mod yielder;

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use contention::{Contention, RecentCommits};
use outboxd_event::Seq;

/// The daemon's own write transactions and the recent activity of other processes.
#[derive(Debug, Default)]
pub struct WriteTracker {
    state: Mutex<State>,
    write_finished: Condvar,
    read_started: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Our writes in progress: at most one, or two if the WAL is truncated while a transaction waits for the lock.
    active: usize,
    /// The writes in progress that the WAL watcher is notified of.
    active_watched: usize,
    /// Whether we truncated the WAL, which looks like an external commit to the writer.
    truncated: bool,
    /// The number of watched writes started so far.
    watched_total: u64,
    /// The commit counter of the WAL index at the end of our last transaction.
    commits_after_own: Option<u32>,
    last_external_commit: Option<Instant>,
    /// The commit counter at the last of our transactions that followed an external commit.
    commits_after_external: Option<u32>,
    /// The external commits that were found at the start of our transactions. The watcher may report them too.
    recent_commits: RecentCommits,
    /// When the writer began to wait for the lock.
    waiting_since: Option<Instant>,
    /// Whether the relay was notified of new rows and has not read since.
    unread: bool,
    /// The average time that the relay holds the lock per changed row, or zero if unknown.
    hold_per_row: Duration,
    /// The `seq` of the newest event at the relay's last transaction.
    last_seq: Option<Seq>,
    /// The rows that the relay changed recently, minus [`OUTRUN_FACTOR`] for each new event.
    lead: i64,
    is_embedded: bool,
}

/// How long the relay aims to hold the lock while another process is writing. SQLite's default busy handler sleeps for
/// 1, 2, 5 and 10 ms, and should succeed at its first retry.
const TARGET_HOLD: Duration = Duration::from_micros(500);
/// The bounds on rows per transaction while another process is writing. With fewer rows, the commit costs more than the
/// rows.
const CONTENDED_ROWS: std::ops::RangeInclusive<u64> = 16..=128;
/// A relay that is this many times faster than new events arrive can afford to yield more.
const OUTRUN_FACTOR: i64 = 4;
/// The bound on the accumulated lead or lag, in rows.
const MAX_LEAD: i64 = 1_000;

/// Marks one of our writes as in progress until dropped. While it holds the write lock, every change to the WAL is
/// ours.
#[derive(Debug)]
pub struct WriteGuard<'a> {
    writes: &'a WriteTracker,
    is_watched: bool,
}

impl WriteTracker {
    /// How long after an external commit another process still counts as writing.
    pub const EXTERNAL_WRITER_WINDOW: Duration = Duration::from_secs(1);

    /// Records that the daemon runs inside another program, whose connections hold no locks that it could see.
    pub fn mark_embedded(&self) {
        self.state.lock().is_embedded = true;
    }

    /// Returns whether [`Self::mark_embedded`] was called.
    pub fn is_embedded(&self) -> bool {
        self.state.lock().is_embedded
    }

    /// Records that the writer is waiting for the lock. A retry keeps the original start time.
    pub fn start_lock_wait(&self) {
        self.state.lock().waiting_since.get_or_insert_with(Instant::now);
    }

    /// Records that the writer is no longer blocked by another process.
    pub fn end_lock_wait(&self) {
        self.state.lock().waiting_since = None;
    }

    /// Returns when the writer began to wait for the lock, if it is waiting.
    pub fn waiting_since(&self) -> Option<Instant> {
        self.state.lock().waiting_since
    }

    /// Records the start of one of our transactions, at which point all earlier external commits are visible.
    /// `is_watched` is true if the WAL watcher is notified of its writes.
    pub fn begin(&self, wakes_watcher: bool) -> WriteGuard<'_> {
        let mut state = self.state.lock();
        state.active += 1;
        state.active_watched += usize::from(wakes_watcher);
        state.watched_total += u64::from(wakes_watcher);
        WriteGuard { writes: self, is_watched: wakes_watcher }
    }

    /// Records that we are truncating the WAL.
    pub fn begin_truncation(&self) -> WriteGuard<'_> {
        self.state.lock().truncated = true;
        self.begin(true)
    }

    /// Returns whether one of our transactions is in progress in addition to the truncation.
    pub fn is_writing_during_truncation(&self) -> bool {
        self.state.lock().active > 1
    }

    /// Returns whether the WAL was truncated since the last call.
    pub fn take_truncated(&self) -> bool {
        std::mem::take(&mut self.state.lock().truncated)
    }

    /// Waits up to `timeout` until no watched write is in progress. Returns how many have started so far, and whether
    /// all have finished.
    pub fn wait_for_watched_writes(&self, timeout: Duration) -> (u64, bool) {
        let mut state = self.state.lock();
        self.write_finished.wait_while_for(&mut state, |state| state.active_watched > 0, timeout);
        (state.watched_total, state.active_watched == 0)
    }

    /// Returns whether another process has committed since our last transaction ended. `commits` is the counter of the WAL
    /// index, read before this call. Earlier commits are noticed by the writer.
    pub fn is_external_commit(&self, commits: u32) -> bool {
        let state = self.state.lock();
        let is_newer = |own: u32| commits.wrapping_sub(own).cast_signed() > 0;
        state.active == 0 && state.commits_after_own.is_none_or(is_newer)
    }

    /// Records whether another process has committed between our transactions. The writer calls this once it has the
    /// lock, before [`Self::begin`]. `commits` is the counter of the WAL index. The first transaction assumes a commit.
    pub fn observe_commits(&self, commits: u32) {
        if self.is_external_commit(commits) {
            let mut state = self.state.lock();
            state.recent_commits.record(Instant::now());
            state.commits_after_external = Some(commits);
        }
    }

    /// Returns what the counter of the WAL index was after the latest commit of another process. `commits` is the counter
    /// now.
    pub fn latest_external_commit(&self, commits: u32) -> Option<u32> {
        if self.is_external_commit(commits) { Some(commits) } else { self.state.lock().commits_after_external }
    }

    /// Forgets the values of the counter, because the WAL index may be a new one. `own_commits` is the counter now, if no
    /// other process has committed meanwhile.
    pub fn restart_counter(&self, own_commits: Option<u32>) {
        let mut state = self.state.lock();
        state.commits_after_own = own_commits;
        state.commits_after_external = None;
    }

    /// Returns whether one of our writes is in progress.
    pub fn is_writing(&self) -> bool {
        self.state.lock().active > 0
    }

    /// Returns how often other processes have committed between our recent transactions.
    pub fn contention(&self) -> Contention {
        self.state.lock().recent_commits.contention(Instant::now())
    }

    /// Records a commit by another process.
    pub fn record_external_commit(&self) {
        self.state.lock().last_external_commit = Some(Instant::now());
    }

    /// Returns when another process was last seen to commit.
    pub fn last_external_commit(&self) -> Option<Instant> {
        self.state.lock().last_external_commit
    }

    /// Returns whether another process has committed within the last second.
    pub fn has_external_writer(&self) -> bool {
        self.state.lock().last_external_commit.is_some_and(|at| at.elapsed() < Self::EXTERNAL_WRITER_WINDOW)
    }

    /// Records that the relay held the lock for `hold` to change `rows` rows.
    pub fn record_hold(&self, rows: u64, hold: Duration) {
        // With few rows, the commit dominates the time.
        if rows >= *CONTENDED_ROWS.start() {
            let mut state = self.state.lock();
            let sample = hold.div_f64(rows as f64);
            let average = state.hold_per_row;
            // A moving average. The sample is capped so that a single disk stall has little effect.
            state.hold_per_row = if average.is_zero() { sample } else { (average * 7 + sample.min(average * 4)) / 8 };
        }
    }

    /// Records that the relay changed `rows` rows, and that the newest event is `end`.
    pub fn record_progress(&self, rows: u64, end: Seq) {
        let mut state = self.state.lock();
        let new = end.saturating_sub(state.last_seq.replace(end).unwrap_or(end)).max(0);
        let lead = state.lead.saturating_add_unsigned(rows).saturating_sub(new.saturating_mul(OUTRUN_FACTOR));
        state.lead = lead.clamp(-MAX_LEAD, MAX_LEAD);
    }

    /// Returns whether another process is writing while the relay drains a backlog much faster than new events arrive.
    pub fn outruns_external_writer(&self) -> bool {
        self.has_external_writer() && self.state.lock().lead > 0
    }

    /// Returns how many rows the relay may change per transaction, or `None` if no other process is writing.
    pub fn contended_row_limit(&self) -> Option<usize> {
        let row = self.state.lock().hold_per_row;
        let rows = TARGET_HOLD.as_nanos().checked_div(row.as_nanos()).map_or(*CONTENDED_ROWS.end(), |rows| rows as u64);
        self.has_external_writer().then_some(rows.clamp(*CONTENDED_ROWS.start(), *CONTENDED_ROWS.end()) as usize)
    }

    /// Records that the relay is being notified of new rows.
    pub fn mark_unread(&self) {
        self.state.lock().unread = true;
    }

    /// Records that the relay is starting a read, which sees everything committed so far.
    pub fn begin_read(&self) {
        if std::mem::take(&mut self.state.lock().unread) {
            self.read_started.notify_all();
        }
    }

    /// Waits up to `timeout` until the relay has started a read since it was last notified.
    pub fn wait_for_read(&self, timeout: Duration) {
        self.read_started.wait_while_for(&mut self.state.lock(), |state| state.unread, timeout);
    }
}

impl WriteGuard<'_> {
    /// Ends a transaction. `commits` is the counter of the WAL index after it.
    pub fn finish(self, commits: u32) {
        self.writes.state.lock().commits_after_own = Some(commits);
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.writes.state.lock();
        state.active -= 1;
        state.active_watched -= usize::from(self.is_watched);
        drop(state);
        if self.is_watched {
            self.writes.write_finished.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_with_the_write_or_the_timeout() {
        let writes = WriteTracker::default();
        let unwatched = writes.begin(false);
        assert_eq!(
            writes.wait_for_watched_writes(Duration::from_secs(60)),
            (0, true),
            "no watched write is in progress"
        );
        drop(unwatched);
        let own = writes.begin(true);
        assert_eq!(
            writes.wait_for_watched_writes(Duration::from_millis(1)),
            (1, false),
            "the write is still in progress"
        );
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| writes.wait_for_watched_writes(Duration::from_secs(60)));
            drop(own);
            assert_eq!(waiter.join().expect("no panic"), (1, true));
        });
    }

    #[test]
    fn own_writes_are_not_external() {
        let writes = WriteTracker::default();
        drop(writes.begin(false));
        assert!(!writes.has_external_writer());
        writes.record_external_commit();
        assert!(writes.has_external_writer());
    }

    #[test]
    fn first_transaction_and_commits_between_ours_are_observed() {
        let writes = WriteTracker::default();
        let start = Instant::now();
        let transact = |before, after| {
            writes.state.lock().recent_commits = RecentCommits::default();
            writes.observe_commits(before);
            writes.begin(false).finish(after);
            writes.state.lock().recent_commits.contention(start) == Contention::Frequent
        };
        assert_eq!([transact(7, 8), transact(8, 9), transact(10, 11)], [true, false, true]);
    }

    #[test]
    fn relay_outruns_only_while_several_times_faster() {
        let writes = WriteTracker::default();
        let mut end = 1_000_000;
        writes.record_progress(100, end);
        assert!(!writes.outruns_external_writer(), "no other process is writing");
        let mut outruns = |transactions, new_events| {
            for _ in 0..transactions {
                end += new_events;
                writes.record_progress(100, end);
            }
            writes.record_external_commit();
            writes.outruns_external_writer()
        };
        assert!(outruns(1_000, 10));
        assert!(!outruns(10, 50), "a long lead is soon forgotten");
        assert!(!outruns(1, 1_000_000));
        assert!(outruns(20, 10), "a bulk import is soon forgotten too");
    }

    #[test]
    fn row_limit_follows_the_measured_hold_time() {
        let writes = WriteTracker::default();
        let ms = Duration::from_millis(1);
        writes.record_hold(100, ms);
        assert_eq!(writes.contended_row_limit(), None, "no other process is writing");
        writes.record_external_commit();
        assert_eq!(writes.contended_row_limit(), Some(50));
        writes.record_hold(1, 100 * ms);
        assert_eq!(writes.contended_row_limit(), Some(50), "a single row is not a useful sample");
        (0..50).for_each(|_| writes.record_hold(100, 20 * ms));
        assert_eq!(writes.contended_row_limit(), Some(16), "a slow disk");
        (0..50).for_each(|_| writes.record_hold(1_000, ms));
        assert_eq!(writes.contended_row_limit(), Some(128));
    }
}
