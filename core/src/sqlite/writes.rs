//! Who writes to the database: the daemon itself, so that whoever watches the log for others is not kept awake by us, and
//! others, so that we hold the lock for shorter and leave it alone for longer. And whether what others wrote has been read:
//! before that nobody needs to hear of more.

pub mod yielder;
pub mod yielding;

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::event::Seq;

/// The daemon's own write transactions, at most one at a time, and the last sign of others.
#[derive(Debug, Default)]
pub struct Writes {
    state: Mutex<State>,
    over: Condvar,
    read: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Two where the log is cut while a transaction waits for the lock.
    under_way: usize,
    /// Those of them that whoever watches the log hears.
    heard: usize,
    /// The log was cut: to the writer that looks like a commit of others.
    cut: bool,
    /// How many of ours have begun that are heard.
    begun: u64,
    others_at: Option<Instant>,
    /// Since when the writer has been waiting for the lock.
    waiting_since: Option<Instant>,
    /// The relay was told of new rows and has not read since.
    unread: bool,
    /// How long the relay holds the lock for each row that it changes; zero: not known yet.
    row: Duration,
    /// The number of the newest event at the relay's last transaction.
    end: Option<Seq>,
    /// Rows that the relay has changed lately beyond [`FASTER`] for each new event.
    lead: i64,
}

/// Beside others the relay holds the lock about as long: whoever finds it taken sleeps for a millisecond at first, then
/// for two, five, ten, and should find it free the second time.
const BRIEF: Duration = Duration::from_micros(500);
/// Rows that the relay changes at a time beside others: a commit for fewer costs more than the rows.
const ROWS: std::ops::RangeInclusive<u64> = 16..=128;
/// A relay that is so many times as fast as new events come can afford to give way further.
const FASTER: i64 = 4;
/// Rows of a lead, or of a lag, that are remembered.
const LEAD: i64 = 1_000;

/// A transaction of ours under way: as long as it has the lock, whatever is written to the log is ours.
#[derive(Debug)]
pub struct OwnWrite<'a> {
    writes: &'a Writes,
    is_heard: bool,
}

impl Writes {
    /// Others are taken to write for as long as this after a commit of theirs.
    pub const LATELY: Duration = Duration::from_secs(1);

    /// The writer asks for the lock, for the first time or again.
    pub fn wait_for_lock(&self) {
        self.state().waiting_since.get_or_insert_with(Instant::now);
    }

    /// Another process does not keep the writer from the lock any more.
    pub fn lock_was_free(&self) {
        self.state().waiting_since = None;
    }

    /// Since when the writer has been waiting for the lock; `None` where it is not.
    pub fn waiting_since(&self) -> Option<Instant> {
        self.state().waiting_since
    }

    /// A transaction of ours has begun: every commit of others before it is visible. `is_heard`: by whoever watches the log.
    pub fn begin(&self, is_heard: bool) -> OwnWrite<'_> {
        let mut state = self.state();
        state.under_way += 1;
        state.heard += usize::from(is_heard);
        state.begun += u64::from(is_heard);
        OwnWrite { writes: self, is_heard }
    }

    /// The log is being cut, by us.
    pub fn cut(&self) -> OwnWrite<'_> {
        self.state().cut = true;
        self.begin(true)
    }

    /// A transaction of ours is under way beside the cut.
    pub fn beside_cut(&self) -> bool {
        self.state().under_way > 1
    }

    /// Whether the log was cut since this was asked last.
    pub fn was_cut(&self) -> bool {
        std::mem::take(&mut self.state().cut)
    }

    /// Waits until none of ours is under way that is heard, `longest` at most; answers how many have begun, and whether they
    /// are over.
    pub fn wait(&self, longest: Duration) -> (u64, bool) {
        let waited = self.over.wait_timeout_while(self.state(), longest, |state| state.heard > 0);
        let state = waited.unwrap_or_else(PoisonError::into_inner).0;
        (state.begun, state.heard == 0)
    }

    /// A commit of another process was seen.
    pub fn note_others(&self) {
        self.state().others_at = Some(Instant::now());
    }

    /// Whether another process has written within the last second.
    pub fn others_write(&self) -> bool {
        self.state().others_at.is_some_and(|at| at.elapsed() < Self::LATELY)
    }

    /// The relay has held the lock for as long, and changed so many rows.
    pub fn note_hold(&self, rows: u64, hold: Duration) {
        // of a few rows it is mostly the commit
        if rows >= *ROWS.start() {
            let mut state = self.state();
            let (row, known) = (hold.div_f64(rows as f64), state.row);
            // a mean that follows slowly, and hardly at all when the disk stalls once
            state.row = if known.is_zero() { row } else { (known * 7 + row.min(known * 4)) / 8 };
        }
    }

    /// The relay has changed so many rows of an outbox that ends at `end`.
    pub fn note_progress(&self, rows: u64, end: Seq) {
        let mut state = self.state();
        let new = end.saturating_sub(state.end.replace(end).unwrap_or(end)).max(0);
        let lead = state.lead.saturating_add_unsigned(rows).saturating_sub(new.saturating_mul(FASTER));
        state.lead = lead.clamp(-LEAD, LEAD);
    }

    /// Another process writes, and the relay drains a backlog much faster than new events come.
    pub fn outruns_others(&self) -> bool {
        self.others_write() && self.state().lead > 0
    }

    /// Where another process has written within the last second: how many rows the relay may change at a time.
    pub fn brief(&self) -> Option<usize> {
        let row = self.state().row;
        let rows = BRIEF.as_nanos().checked_div(row.as_nanos()).map_or(*ROWS.end(), |rows| rows as u64);
        self.others_write().then_some(rows.clamp(*ROWS.start(), *ROWS.end()) as usize)
    }

    /// The relay is being told of new rows.
    pub fn told(&self) {
        self.state().unread = true;
    }

    /// A read of the relay begins: it finds everything that is visible by now.
    pub fn read_begins(&self) {
        if std::mem::take(&mut self.state().unread) {
            self.read.notify_all();
        }
    }

    /// Waits until the relay has begun to read since it was told, `longest` at most.
    pub fn wait_for_read(&self, longest: Duration) {
        drop(self.read.wait_timeout_while(self.state(), longest, |state| state.unread));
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
    fn who_waits_goes_on_after_the_write_or_its_patience() {
        let writes = Writes::default();
        let unheard = writes.begin(false);
        assert_eq!(writes.wait(Duration::from_secs(60)), (0, true), "nobody writes who is heard");
        drop(unheard);
        let own = writes.begin(true);
        assert_eq!(writes.wait(Duration::from_millis(1)), (1, false), "it still writes");
        std::thread::scope(|scope| {
            let waits = scope.spawn(|| writes.wait(Duration::from_secs(60)));
            drop(own);
            assert_eq!(waits.join().expect("no panic"), (1, true));
        });
    }

    #[test]
    fn others_are_remembered_and_our_own_writes_are_none_of_theirs() {
        let writes = Writes::default();
        drop(writes.begin(false));
        assert!(!writes.others_write());
        writes.note_others();
        assert!(writes.others_write());
    }

    #[test]
    fn the_relay_outruns_others_only_while_it_is_several_times_as_fast() {
        let (writes, mut end) = (Writes::default(), 1_000_000);
        writes.note_progress(100, end);
        assert!(!writes.outruns_others(), "it is alone");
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
        assert!(outruns(20, 10), "and so is an import");
    }

    #[test]
    fn beside_others_the_relay_changes_as_many_rows_as_hold_the_lock_briefly() {
        let (writes, ms) = (Writes::default(), Duration::from_millis(1));
        writes.note_hold(100, ms);
        assert_eq!(writes.brief(), None, "it is alone");
        writes.note_others();
        assert_eq!(writes.brief(), Some(50));
        writes.note_hold(1, 100 * ms);
        assert_eq!(writes.brief(), Some(50), "a single row says nothing");
        (0..50).for_each(|_| writes.note_hold(100, 20 * ms));
        assert_eq!(writes.brief(), Some(16), "a slow disk");
        (0..50).for_each(|_| writes.note_hold(1_000, ms));
        assert_eq!(writes.brief(), Some(128));
    }
}
