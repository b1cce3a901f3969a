//! Decides when to read the outbox again from its first pending row, instead of reloading the modified aggregates.
//!
//! A reload reads the whole history of its aggregate, and the rows are then leased aggregate by aggregate. That suits a
//! few modifications. After many, as in a replay or a refill, a *rewind* is much cheaper:
//!
//! 1. Stop reading until the rows in memory are finished, so that they are not read twice.
//! 2. Remove the stale queues, and move the cursor to the start.
//! 3. Read ahead in commit order, as a new publisher would.
//!
//! A rewind also reads the rows that cannot be sent, such as those behind a failed event. It therefore happens only after
//! more modifications than there are such rows, which keeps its cost linear.
//!
//! Modifications are counted by their IDs in `outboxd_touched`, where each modified row takes a new one.

use crate::publisher::state_machine::PublisherStateMachine;
use outboxd_event::Millis;

/// The fewest modifications that cause a rewind.
const MANY_MODIFICATIONS: usize = 64;

/// If no row in memory is finished for this long, the rewind goes ahead. The queues that are still busy are reloaded.
const MAX_STALL: Millis = 1_000;

/// What has happened since the last rewind.
#[derive(Debug, Default)]
pub(super) struct Rewinder {
    /// The ID of the latest modification that the leader has announced.
    announced: i64,
    /// The value of `announced` at the last rewind.
    handled: i64,
    /// The ID of the latest modification that has made a queue stale since then.
    latest: Option<i64>,
    /// The rows that the reloads of overflowing queues have listed since that modification or an earlier one.
    listed_rows: usize,
    /// The rows that were read ahead in vain, because they were blocked or already known.
    wasted_rows: usize,
    wait: Option<RewindWait>,
}

/// A rewind that waits for the rows in memory.
#[derive(Clone, Copy, Debug)]
struct RewindWait {
    unfinished_rows: usize,
    /// When that number last changed.
    since: Millis,
}

impl Rewinder {
    /// Records that the leader has announced the modifications up to `id`, in any partition.
    pub(super) fn on_announced(&mut self, id: i64) {
        self.announced = id;
        // Another program can reset the counter.
        self.handled = self.handled.min(id);
    }

    /// Records that a modification has made a queue stale.
    pub(super) fn on_modified(&mut self, id: i64) {
        self.latest = self.latest.max(Some(id));
    }

    /// Records that a reload has listed only the first `rows` rows of an aggregate. Each further part would need another
    /// reload.
    pub(super) fn on_overflow(&mut self, rows: usize) {
        if self.latest.is_some() {
            self.listed_rows += rows;
        }
    }

    pub(super) fn on_wasted_row(&mut self) {
        self.wasted_rows += 1;
    }

    pub(super) fn is_due(&self, scheduled_rows: usize) -> bool {
        let Some(latest) = self.latest else { return false };
        let modifications = usize::try_from(latest.saturating_sub(self.handled)).unwrap_or(0);
        modifications.saturating_add(self.listed_rows) >= MANY_MODIFICATIONS + self.wasted_rows + scheduled_rows
    }

    /// Returns when a waiting rewind goes ahead at the latest. Nothing is read while it waits.
    pub(super) fn waits_until(&self) -> Option<Millis> {
        self.wait.map(|wait| wait.since + MAX_STALL)
    }

    /// Begins or continues the wait. Returns whether it has lasted too long without progress.
    fn has_stalled(&mut self, unfinished_rows: usize, now: Millis) -> bool {
        // A time in the future means that the clock has jumped backwards.
        self.wait.take_if(|wait| wait.unfinished_rows != unfinished_rows || wait.since > now);
        let wait = self.wait.get_or_insert(RewindWait { unfinished_rows, since: now });
        now - wait.since >= MAX_STALL
    }

    fn on_rewound(&mut self, has_busy_queues: bool) {
        let announced = self.announced;
        let latest = has_busy_queues.then_some(announced);
        *self = Self { announced, handled: announced, latest, ..Self::default() };
    }
}

impl PublisherStateMachine {
    /// Rewinds the cursor if that is due and the rows in memory are finished.
    pub(super) fn maybe_rewind(&mut self, now: Millis) {
        if !self.rewinder.is_due(self.queues.scheduled_rows()) {
            self.rewinder.wait = None;
            return;
        }
        let unfinished_rows = self.queues.ready_rows() + self.queues.in_flight() + self.results.buffered_rows();
        let is_finished = unfinished_rows == 0 && self.results.is_flushed();
        let has_stalled = self.rewinder.has_stalled(unfinished_rows, now);
        if self.fetcher.is_idle() && (is_finished || has_stalled) {
            self.queues.rewind_stale();
            self.fetcher.on_rewound();
            self.rewinder.on_rewound(!is_finished);
        }
    }
}
