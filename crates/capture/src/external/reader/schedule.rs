//! Decides what the log reader does next. Pure.
//!
//! The reader must not disturb the application. It therefore writes to the application's file only when it has to, and
//! keeps the file open only while there is something to read.

use std::time::{Duration, Instant};

use super::copying::{CopyEvidence, MAX_COPY_TIME};
use crate::external::log::PRUNE_BYTES;
use crate::external::store::comparison::Priority;
use outboxd_store::sqlite::journal::Journal;

/// How long the reader waits after a schema change, or after finding the log broken, before it repairs the triggers and
/// the log. The steps of a migration are closer together than this.
pub(super) const SETTLE: Duration = Duration::from_secs(2);

/// A write transaction that lasts this long counts as a step of the migration, such as the copying of a table.
const LONG_TRANSACTION: Duration = Duration::from_millis(200);

/// A migration can continue with steps that change only data. A repair therefore also waits until the application has
/// not committed for this long.
const MIGRATION_PAUSE: Duration = Duration::from_secs(1);
/// A repair waits for that [`MIGRATION_PAUSE`] at most this long after the last change of the schema.
const MAX_DATA_STEP: Duration = Duration::from_secs(10);

/// The longest time for which a migration postpones a repair. It is also the longest time for which a migration, or a
/// program that copies the file, postpones the pruning of a long log.
pub(super) const MAX_POSTPONEMENT: Duration = Duration::from_secs(60);

/// How long the file stays open after a change.
const LINGER: Duration = Duration::from_secs(1);

/// How long the application must be idle before the log is pruned. A [`jitter`] is subtracted from this time.
const IDLE: Duration = Duration::from_secs(3);

/// Replaces [`IDLE`] with a rollback journal, where a prune also blocks the application's readers.
const ROLLBACK_IDLE: Duration = Duration::from_secs(13);

/// With a rollback journal, how long a short log is left alone. Every prune can fail a read that has no busy timeout.
pub(super) const ROLLBACK_SHORT_LOG: Duration = Duration::from_secs(3_600);

/// How often the reader reconsiders a write that is postponed because a program may be copying the file.
const COPY_RECHECK: Duration = Duration::from_secs(2);

/// The most rows that one transaction prunes.
const PRUNE_ROWS: i64 = 10_000;

/// A log of this many rows, or of [`PRUNE_BYTES`], is pruned although the application is busy.
pub(super) const LONG_LOG_ROWS: i64 = 2 * PRUNE_ROWS;

/// On a nearly full disk, the log is pruned as soon as its size reaches the free space divided by this number, because
/// a prune needs free space itself.
const FREE_SPACE_DIVISOR: u64 = 16;
/// A smaller log is not pruned for lack of disk space.
const MIN_PRUNE_BYTES: usize = 64 << 10;

/// The delay after a write to the application's file has failed.
const WRITE_RETRY: Duration = Duration::from_secs(1);

/// The delay after the snapshot for a plan was discarded.
const PLAN_RETRY: Duration = Duration::from_millis(20);

/// The limits of the polling interval. The reader is notified of a commit's writes before the commit is visible, so it
/// polls while the application holds the write lock. The interval grows while the lock is held.
const MIN_POLL: Duration = Duration::from_micros(100);
const MAX_POLL: Duration = Duration::from_millis(2);

/// The polling interval once the transaction has lasted for [`LINGER`], and always in a read-only capture.
const SLOW_POLL: Duration = Duration::from_millis(20);

/// What the schedule decides from: one snapshot of the application's file, compared with outboxd's file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    /// The version of the application's schema.
    pub(super) schema: i64,
    /// Changes when another connection commits.
    pub(super) commits: i64,
    pub(super) plan: PlanState,
    /// `None` if the log has a gap, or if the file has no table yet.
    pub(super) log: Option<LogRange>,
    /// The priority of the next runnable table comparison.
    pub(super) comparison: Option<Priority>,
    /// When a background comparison may continue.
    pub(super) compare_at: Option<Instant>,
    /// No table is compared before this time, because the files may be half restored.
    pub(super) restore_ends_at: Option<Instant>,
    /// Another process held the write lock just before the snapshot.
    pub(super) is_writing: bool,
    pub(super) journal: Journal,
    /// The file is in WAL mode, and another process has it open.
    pub(super) is_shared: bool,
    /// When the file was last written, whether or not a captured table was.
    pub(super) changed_at: Instant,
    pub(super) copy: CopyEvidence,
    /// When the hold on a table expires, which makes the plan outdated although nothing else has changed.
    pub(super) release_at: Option<Instant>,
    /// When the next round of verification is due, or `None` if no round is needed.
    pub(super) verify_at: Option<Instant>,
    pub(super) emitted: EmitState,
    pub(super) mode: Mode,
    /// Normally [`ROLLBACK_SHORT_LOG`].
    pub(super) short_log_delay: Duration,
}

/// How changes are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    /// Triggers write the changes to the log.
    Triggers,
    /// The capture has become read-only, and reads the rest of the log.
    LeavingLog,
    /// Changes are found by comparison. `scan_at` is when a round begins or continues, or `None` if no round is needed.
    ReadOnly { scan_at: Option<Instant> },
}

/// What is to be done about the emit table.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EmitState {
    pub(super) has_unread: bool,
    /// A row that has no event has changed, or is gone.
    pub(super) has_correction: bool,
    /// When the rows that have no event are next checked for corrections.
    pub(super) check_at: Option<Instant>,
    pub(super) removable: Removable,
}

/// How many rows of the emit table have finished events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Removable {
    #[default]
    None,
    Some,
    /// Enough rows to fill a transaction. They are deleted even while the application is busy.
    Many,
}

impl Observation {
    fn has_unread(&self) -> bool {
        self.log.is_some_and(|log| log.position < log.last || self.emitted.has_unread)
    }

    fn log_end(&self) -> i64 {
        self.log.map_or(0, |log| log.last)
    }

    /// Returns whether a write now would corrupt a copy of the file that another program is making. A write is harmless
    /// while the application is connected in WAL mode, because the write then only appends to the WAL.
    fn would_spoil_copy(&self) -> bool {
        self.mode == Mode::Triggers && self.copy == CopyEvidence::Reading && !self.is_shared
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlanState {
    /// The triggers match the schema and the declarations.
    Current,
    /// The application has changed its schema, or may have.
    Outdated,
    /// Only the declarations or the paths have changed, so there is no migration to wait for.
    Redeclared,
    /// The log table is missing or has another program's triggers, so the application's writes may fail.
    Blocking,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LogRange {
    /// The `seq` of the log's first row.
    pub(super) first: i64,
    /// The `seq` of the last row that has been read.
    pub(super) position: i64,
    /// The `seq` of the log's last row.
    pub(super) last: i64,
    /// The size of the rows up to `position`. Beyond [`PRUNE_BYTES`] or [`LONG_LOG_ROWS`] it is a lower bound.
    pub(super) read_bytes: usize,
    /// The free space on the file's disk.
    pub(super) free_bytes: u64,
}

impl LogRange {
    /// Returns the size at which the log is pruned although the application is busy.
    fn max_bytes(&self) -> usize {
        let share = usize::try_from(self.free_bytes / FREE_SPACE_DIVISOR).unwrap_or(usize::MAX);
        share.clamp(MIN_PRUNE_BYTES, PRUNE_BYTES)
    }

    fn is_disk_nearly_full(&self) -> bool {
        self.max_bytes() < PRUNE_BYTES
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Updates the triggers and the log. Unless the schema `is_settled`, tables that keep changing are left out.
    Repair { is_settled: bool },
    /// Turns the next rows of the log into events. With `compare`, also continues a comparison.
    Read { compare: bool },
    /// Prunes the log up to `seq`, and prunes the emit table. The prune is optional unless the log or the emit table
    /// `is_long`.
    Prune { seq: i64, is_long: bool },
    /// Begins a comparison of all tables.
    Verify,
    /// Begins or continues a round of a read-only capture.
    Scan,
    /// Makes the next step read the emit table from its start again.
    Rescan,
    /// Looks again after this time, whether or not the file is written.
    Poll(Duration),
    /// Keeps the file open until it is written or closed, or this time has passed.
    Wait(Duration),
    /// Closes the file until it is written, or this time has come.
    Close(Option<Instant>),
}

/// Returns a time between 0.1 and 0.9 s that varies with the end of the log. With a fixed delay, every prune could
/// collide with the next write of a script that runs at the same interval.
fn jitter(last: i64) -> Duration {
    const SPREAD: u64 = 800;
    // The stride has no common factor with the spread, and its successive multiples are far apart.
    const STRIDE: u64 = 493;
    Duration::from_millis(100 + last.unsigned_abs() % SPREAD * STRIDE % SPREAD)
}

/// A change of the schema or the declarations for which the triggers have not been repaired yet.
#[derive(Clone, Copy, Debug)]
struct Unsettled {
    schema: i64,
    /// The time of the migration's last step: a change of the schema, or a long transaction after that change.
    stepped_at: Instant,
    /// When the tables that have stopped changing are repaired, even if the migration is still running.
    overdue_at: Instant,
    /// The end of the log when the change was noticed. Changes up to here are read under the old declarations.
    last: i64,
}

impl Unsettled {
    fn settles_at(self) -> Instant {
        self.stepped_at + SETTLE
    }

    /// Returns when the migration counts as finished, or when that is decided again.
    fn ends_at(self, seen: &Observation, now: Instant) -> Instant {
        // An application that polls its database looks like a program that copies it. A copy therefore postpones the
        // repair no longer than commits do.
        let used_at = if seen.would_spoil_copy() { now } else { seen.changed_at };
        (used_at + MIGRATION_PAUSE).clamp(self.settles_at(), self.stepped_at + MAX_DATA_STEP)
    }
}

/// The application's open write transaction.
#[derive(Clone, Copy, Debug)]
struct OpenTransaction {
    /// The value of [`Observation::commits`] when the transaction was first seen.
    commits: i64,
    since: Instant,
    /// The reader has not seen the write lock free since the previous transaction.
    follows_another: bool,
}

impl OpenTransaction {
    fn is_long(&self, now: Instant) -> bool {
        self.since + LONG_TRANSACTION <= now
    }
}

/// Two values of `seq` at which the log has ended in earlier snapshots. A transaction of the application ends at each
/// of them, so pruning up to `read` never splits a statement (L3).
#[derive(Clone, Copy, Debug, Default)]
struct Boundaries {
    /// The latest boundary that the reader has reached.
    read: i64,
    /// The boundary that replaces `read` once the reader reaches it.
    next: i64,
}

impl Boundaries {
    fn advance(self, log: LogRange) -> Self {
        if log.position >= log.last {
            Self { read: log.last, next: log.last }
        } else if log.position < self.read || log.last < self.next {
            // One of the files was restored, or another daemon has started the log anew.
            Self { read: 0, next: log.last }
        } else if log.position >= self.next {
            Self { read: self.next, next: log.last }
        } else {
            self
        }
    }
}

/// Collects the earliest time at which a postponed action becomes due.
struct Timers {
    now: Instant,
    earliest: Option<Instant>,
}

impl Timers {
    /// Returns whether the time `at` has come. `None` counts as due. A future time is remembered, so that the reader
    /// wakes up for it.
    fn is_due(&mut self, at: Option<Instant>) -> bool {
        let Some(at) = at.filter(|at| *at > self.now) else { return true };
        self.earliest = Some(self.earliest.map_or(at, |earliest| earliest.min(at)));
        false
    }
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    unsettled: Option<Unsettled>,
    /// The last `seq` of the log, and the time when the reader first saw that value.
    activity: Option<(i64, Instant)>,
    boundaries: Boundaries,
    /// The approximate size of the rows up to the boundary that has been read.
    prunable_bytes: usize,
    /// The first `seq` of the log, and since when the log has had rows to prune after that row.
    prunable_since: Option<(i64, Instant)>,
    /// Since when the log or the emit table has been long.
    long_since: Option<Instant>,
    /// [`Observation::is_shared`] of the previous decision.
    was_shared: bool,
    /// Since when the application has held the write lock without the log growing.
    writing_since: Option<Instant>,
    transaction: Option<OpenTransaction>,
    /// The earliest time of the next write.
    write_at: Option<Instant>,
    /// A delay from which the next decision computes `write_at`. The delay is not added to the start of the failed
    /// attempt, because the attempt itself may have taken longer than the delay.
    write_delay: Option<Duration>,
}

impl Schedule {
    /// Chooses the next action. In order of precedence: rescan the emit table, repair, begin a verification, do the
    /// regular work of the [`Mode`], and wait.
    pub(super) fn decide(&mut self, seen: &Observation, now: Instant) -> Action {
        self.observe(seen, now);
        if seen.emitted.has_correction {
            return Action::Rescan;
        }
        let earliest = [seen.release_at, seen.emitted.check_at].into_iter().flatten().filter(|at| *at > now).min();
        let mut timers = Timers { now, earliest };
        self.repair(seen, &mut timers)
            .or_else(|| verify(seen, &mut timers))
            .or_else(|| match seen.mode {
                Mode::Triggers => self.read_or_prune(seen, &mut timers),
                Mode::LeavingLog => seen.has_unread().then_some(Action::Read { compare: false }),
                Mode::ReadOnly { scan_at } => scan_or_compare(seen, scan_at, &mut timers),
            })
            .unwrap_or_else(|| self.wait(seen, &timers))
    }

    /// Returns a repair if one is needed and may run now.
    fn repair(&self, seen: &Observation, timers: &mut Timers) -> Option<Action> {
        let unsettled = self.unsettled?;
        let now = timers.now;
        // The rows that were logged before the change are read first. A restore may have shortened the log since.
        let has_unread = seen.log.is_some_and(|log| log.position < unsettled.last.min(log.last));
        let is_outdated = seen.plan == PlanState::Outdated;
        let repair_at = is_outdated.then(|| unsettled.ends_at(seen, now).min(unsettled.overdue_at));
        // Do not queue for the write lock, because the repair would get the lock between two steps of a migration. The
        // exception is an application that never leaves the lock free between its short transactions.
        let must_leave_lock_alone = is_outdated
            && seen.mode == Mode::Triggers
            && self.transaction.is_some_and(|open| !open.follows_another || open.is_long(now));
        if has_unread || must_leave_lock_alone || !timers.is_due(repair_at.max(self.write_at)) {
            return None;
        }
        Some(Action::Repair { is_settled: seen.plan == PlanState::Redeclared || unsettled.settles_at() <= now })
    }

    /// Returns the most urgent of these actions: prune a long log, read, or prune a short log while the application is
    /// idle.
    fn read_or_prune(&mut self, seen: &Observation, timers: &mut Timers) -> Option<Action> {
        let log = seen.log?;
        let first = log.first;
        let prunable_rows = self.boundaries.read - first;
        let has_many_rows = prunable_rows >= LONG_LOG_ROWS;
        let has_many_bytes = prunable_rows > 0 && self.prunable_bytes >= log.max_bytes();
        let has_many_events = seen.emitted.removable == Removable::Many && self.unsettled.is_none();
        let is_long = has_many_rows || has_many_bytes || has_many_events;
        let prune = Action::Prune { seq: first + prunable_rows.min(PRUNE_ROWS), is_long };
        let unpruned = self.prunable_since.filter(|(known, _)| *known == first);
        self.prunable_since = (prunable_rows > 0).then(|| unpruned.unwrap_or((first, timers.now)));
        self.long_since = is_long.then(|| self.long_since.unwrap_or(timers.now));
        if is_long && timers.is_due(self.long_prune_at(seen, log, timers.now).max(self.write_at)) {
            return Some(prune);
        }
        let compare = is_comparison_due(seen, timers);
        if seen.has_unread() || compare {
            return Some(Action::Read { compare });
        }
        let has_prunable = prunable_rows > 0 || seen.emitted.removable != Removable::None;
        // The application may be between two steps of a migration.
        let may_prune = has_prunable && self.unsettled.is_none() && !seen.is_writing;
        if may_prune && timers.is_due(Some(self.idle_prune_at(seen, log, timers.now)).max(self.write_at)) {
            return Some(prune);
        }
        None
    }

    /// Returns when a long log is pruned, or when that is decided again. `None` means at once.
    fn long_prune_at(&self, seen: &Observation, log: LogRange, now: Instant) -> Option<Instant> {
        let due_at = match self.unsettled {
            _ if log.is_disk_nearly_full() => return None,
            _ if seen.would_spoil_copy() => now + COPY_RECHECK,
            Some(unsettled) => unsettled.ends_at(seen, now),
            None => return None,
        };
        Some(due_at.min(self.long_since? + MAX_POSTPONEMENT))
    }

    /// Returns when a short log is pruned, or when that is decided again.
    fn idle_prune_at(&self, seen: &Observation, log: LogRange, now: Instant) -> Instant {
        let idle_since = self.idle_since(seen, now);
        let idle = if seen.journal == Journal::Rollback { ROLLBACK_IDLE } else { IDLE };
        let mut due_at = idle_since + idle;
        let mut copy_ends_at = seen.changed_at + MAX_COPY_TIME;
        let can_wait = seen.emitted.removable == Removable::None && !log.is_disk_nearly_full();
        if seen.journal == Journal::Rollback
            && can_wait
            && let Some((_, since)) = self.prunable_since
        {
            let delayed_until = since + seen.short_log_delay;
            due_at = due_at.max(delayed_until);
            copy_ends_at = copy_ends_at.max(delayed_until + MAX_COPY_TIME);
        }
        due_at -= jitter(seen.log_end());
        let waits_for_copy = seen.copy != CopyEvidence::None && now < copy_ends_at;
        if waits_for_copy && due_at <= now { now + COPY_RECHECK } else { due_at }
    }

    fn idle_since(&self, seen: &Observation, now: Instant) -> Instant {
        let logged_at = self.activity.map_or(now, |(_, since)| since);
        if seen.journal == Journal::Rollback { logged_at.max(seen.changed_at) } else { logged_at }
    }

    /// Decides how to wait when no action is due.
    fn wait(&self, seen: &Observation, &Timers { now, earliest }: &Timers) -> Action {
        if let Some(since) = self.writing_since {
            let lasted = now - since;
            let is_urgent = lasted < LINGER && seen.mode == Mode::Triggers;
            return Action::Poll(if is_urgent { (lasted / 2).clamp(MIN_POLL, MAX_POLL) } else { SLOW_POLL });
        }
        // Look at the file regularly during a migration. A long transaction would otherwise go unnoticed, because it
        // writes nothing to the file until it commits or its cache is full.
        if let Some(settles_at) = self.unsettled.map(Unsettled::settles_at).filter(|at| now < *at) {
            return Action::Wait((earliest.unwrap_or(settles_at) - now).min(LONG_TRANSACTION));
        }
        let closes_at = seen.changed_at + LINGER;
        // Keep the file open if an action is due soon, because opening the file again would parse its schema.
        if let Some(due_at) = earliest.filter(|at| *at <= now + LINGER) {
            return Action::Wait(due_at - now);
        }
        if now < closes_at {
            return Action::Wait(LINGER.min(closes_at - now));
        }
        Action::Close(earliest)
    }

    fn observe(&mut self, seen: &Observation, now: Instant) {
        let last = seen.log_end();
        if self.activity.is_none_or(|(known, _)| known != last) {
            self.activity = Some((last, now));
            self.writing_since = None;
        }
        self.writing_since = seen.is_writing.then(|| self.writing_since.unwrap_or(now));
        self.transaction = seen.is_writing.then(|| match self.transaction {
            Some(open) if open.commits == seen.commits => open,
            previous => OpenTransaction { commits: seen.commits, since: now, follows_another: previous.is_some() },
        });
        let boundaries = seen.log.map(|log| self.boundaries.advance(log)).unwrap_or_default();
        let read_bytes = seen.log.map_or(0, |log| log.read_bytes);
        if boundaries.read != self.boundaries.read || read_bytes < self.prunable_bytes {
            self.prunable_bytes = read_bytes;
        }
        self.boundaries = boundaries;
        self.unsettled = (seen.plan != PlanState::Current).then(|| self.next_unsettled(seen, last, now));
        if self.transaction.is_some_and(|open| open.is_long(now)) {
            self.record_long_transaction(now);
        }
        // Retry a postponed write as soon as the application connects. The gate may allow a write only while the
        // application is connected, which can be brief.
        if seen.is_shared && !self.was_shared {
            self.resume_writes();
        }
        self.was_shared = seen.is_shared;
        if let Some(delay) = self.write_delay.take() {
            self.write_at = Some(now + delay);
        }
    }

    fn next_unsettled(&self, seen: &Observation, last: i64, now: Instant) -> Unsettled {
        let schema = seen.schema;
        match self.unsettled {
            None => Unsettled { schema, stepped_at: now, overdue_at: now + MAX_POSTPONEMENT, last },
            Some(known) if known.schema != schema => Unsettled { schema, stepped_at: now, ..known },
            Some(known) => known,
        }
    }

    /// Records that the application is in a long transaction, which counts as a step of its migration.
    pub(super) fn record_long_transaction(&mut self, now: Instant) {
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.stepped_at = now;
        }
    }

    /// Records that the log starts anew, and forgets the values of `seq` from the old log.
    pub(super) fn restart_log(&mut self) {
        self.boundaries = Boundaries::default();
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.last = 0;
        }
    }

    /// Records a successful repair. If the schema `is_settled`, all tables were repaired, so any later mismatch counts
    /// as a new change.
    pub(super) fn record_repair(&mut self, is_settled: bool, now: Instant) {
        if is_settled {
            self.unsettled = None;
        } else if let Some(unsettled) = &mut self.unsettled {
            unsettled.overdue_at = now + MAX_POSTPONEMENT;
        }
    }

    /// Allows the next write at once.
    fn resume_writes(&mut self) {
        self.write_at = None;
    }

    /// Records that a write has failed or was refused.
    pub(super) fn postpone_writes(&mut self) {
        self.write_delay = Some(WRITE_RETRY);
    }

    /// Records that the snapshot for a plan was discarded. The log is read before the next attempt.
    pub(super) fn postpone_plan(&mut self) {
        self.write_delay = Some(PLAN_RETRY);
    }
}

fn is_comparison_due(seen: &Observation, timers: &mut Timers) -> bool {
    match seen.comparison {
        Some(Priority::Urgent) => timers.is_due(seen.restore_ends_at),
        Some(Priority::Background) => timers.is_due(seen.compare_at.max(seen.restore_ends_at)),
        None => false,
    }
}

/// Chooses the work of a read-only capture. A backfill or a repair runs in the pauses of the rounds, so that it does
/// not hold up the other tables.
fn scan_or_compare(seen: &Observation, scan_at: Option<Instant>, timers: &mut Timers) -> Option<Action> {
    if scan_at.is_some() && timers.is_due(scan_at.max(seen.restore_ends_at)) {
        return Some(Action::Scan);
    }
    is_comparison_due(seen, timers).then_some(Action::Read { compare: true })
}

fn verify(seen: &Observation, timers: &mut Timers) -> Option<Action> {
    let can_compare = seen.log.is_some() || seen.mode != Mode::Triggers;
    let is_ready = seen.plan == PlanState::Current && can_compare && seen.comparison.is_none();
    if !is_ready {
        return None;
    }
    let verify_at = seen.verify_at?;
    if timers.is_due(Some(verify_at)) { Some(Action::Verify) } else { None }
}

#[cfg(test)]
mod tests;
