//! Decides what the log reader does next. Pure.
//!
//! The application must not feel the reader, so it writes to the application's file only when it has to, and has the
//! file open only while there is something to read.

use std::time::{Duration, Instant};

use super::copying::MAX_COPY_TIME;
use crate::capture::external::comparison::Priority;
use crate::capture::external::log::PRUNE_BYTES;

/// How long a schema must be unchanged, or a log broken, before it is repaired. The steps of a migration are closer
/// together than this.
pub(super) const SETTLE: Duration = Duration::from_secs(2);

/// A write transaction that lasts this long counts as a step of the migration, such as the copying of a table.
const LONG_TRANSACTION: Duration = Duration::from_millis(200);

/// The interval between repairs while the schema keeps changing.
const BUSY_INTERVAL: Duration = Duration::from_secs(5);

/// The longest interval between them while the application also has long transactions.
const MIGRATION_INTERVAL: Duration = Duration::from_secs(60);

/// How long the file stays open after a change, provided that the application has it open too.
const LINGER: Duration = Duration::from_secs(1);

/// How long the application must be idle before the log is pruned, less a [`jitter`].
const IDLE: Duration = Duration::from_secs(3);

/// The same in rollback mode, where a prune also blocks readers.
const ROLLBACK_IDLE: Duration = Duration::from_secs(13);

/// The interval at which a write that waits for a copy is considered again.
const COPY_RECHECK: Duration = Duration::from_secs(2);

/// How long the application must be idle before its WAL is emptied, and the longest interval between attempts.
const CHECKPOINT_IDLE: Duration = Duration::from_secs(1);
const MAX_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// The most rows that one transaction prunes.
const PRUNE_ROWS: i64 = 10_000;

/// A log of this many rows, or of [`PRUNE_BYTES`], is pruned although the application is busy.
pub(super) const LONG_LOG_ROWS: i64 = 2 * PRUNE_ROWS;

/// On a nearly full disk, the log is pruned once it takes this part of the free space, but not below this size. A prune
/// needs free space itself.
const FREE_SPACE_DIVISOR: u64 = 16;
const MIN_PRUNE_BYTES: usize = 64 << 10;

/// The delay after a write to the application's file has failed.
const WRITE_RETRY: Duration = Duration::from_secs(1);

/// A commit is announced before it is visible, so the reader polls while the write lock is held. The interval grows from
/// the minimum to the maximum.
const MIN_POLL: Duration = Duration::from_micros(100);
const MAX_POLL: Duration = Duration::from_millis(2);

/// The interval once the transaction has lasted for [`LINGER`].
const SLOW_POLL: Duration = Duration::from_millis(20);

/// One snapshot of the application's file, compared with outboxd's.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) schema: i64,
    /// Changes when another connection commits.
    pub(super) commits: i64,
    pub(super) plan: PlanState,
    /// `None` if the log has a gap, or if the file has no table yet.
    pub(super) log: Option<LogRange>,
    /// That of the comparison that can go on, if there is one.
    pub(super) comparison: Option<Priority>,
    /// When one in the background may go on.
    pub(super) compare_at: Option<Instant>,
    /// Another process held the write lock just before the snapshot.
    pub(super) is_writing: bool,
    pub(super) file: FileState,
    /// When the file was last written, whether or not a captured table was.
    pub(super) changed_at: Instant,
    /// A program that takes no lock may be copying the file.
    pub(super) may_be_copied: bool,
    /// When the plan becomes outdated by itself, because a table is held no longer.
    pub(super) release_at: Option<Instant>,
    /// When the next round of verification is due, if one is.
    pub(super) verify_at: Option<Instant>,
    pub(super) emitted: EmitState,
}

/// What is to be done about the emit table.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EmitState {
    pub(super) has_unread: bool,
    /// A row that has no event has changed, or is gone.
    pub(super) has_correction: bool,
    /// When those rows are checked next.
    pub(super) check_at: Option<Instant>,
    pub(super) removable: Removable,
}

/// How many rows of the emit table have finished events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Removable {
    #[default]
    None,
    Some,
    /// They are deleted although the application is busy.
    Many,
}

impl Observation {
    fn log_end(&self) -> i64 {
        self.log.map_or(0, |log| log.last)
    }

    /// Returns when a write that is due at `due_at` and can wait is made, or when that is decided again.
    fn after_copy(&self, due_at: Instant, now: Instant) -> Instant {
        let waits_for_copy = self.may_be_copied && now < self.changed_at + MAX_COPY_TIME;
        if waits_for_copy && due_at <= now { now + COPY_RECHECK } else { due_at }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileState {
    /// It is in WAL mode, and no other process has it open.
    Unused,
    /// It is in WAL mode, and another process has it open.
    Shared { needs_checkpoint: bool },
    /// It is in rollback mode. An idle connection holds no lock there, so it neither shows nor is in the way.
    Rollback,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlanState {
    /// The triggers are those of the schema and the declarations.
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
    /// Values of `seq`.
    pub(super) first: i64,
    pub(super) position: i64,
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
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Updates the triggers and the log. Unless the schema `is_settled`, tables that keep changing are left out.
    Repair {
        is_settled: bool,
    },
    Read {
        compare: bool,
    },
    /// Prunes the log up to `seq`, and the emit table. Unless one of them `is_long`, that can wait.
    Prune {
        seq: i64,
        is_long: bool,
    },
    /// Begins a comparison of all tables.
    Verify,
    /// Has the emit table read from its start again.
    Rescan,
    /// Empties the WAL.
    Checkpoint,
    /// Looks again after this time, whether or not the file is written.
    Poll(Duration),
    /// Keeps the file open until it is written or closed, or this time has passed.
    Wait(Duration),
    /// Closes the file until it is written, or this time has come.
    Close(Option<Instant>),
}

/// Returns between 0.1 and 0.9 s, which varies with the end of the log. After a fixed delay, every prune or checkpoint
/// could meet the next write of a script that runs at that interval.
fn jitter(last: i64) -> Duration {
    const SPREAD: u64 = 800;
    // It has no common factor with the spread, and successive multiples are far apart.
    const STRIDE: u64 = 493;
    Duration::from_millis(100 + last.unsigned_abs() % SPREAD * STRIDE % SPREAD)
}

/// A change that has not been followed yet.
#[derive(Clone, Copy, Debug)]
struct Unsettled {
    schema: i64,
    settles_at: Instant,
    busy_at: Instant,
    /// The latest time to which long transactions postpone `busy_at`.
    overdue_at: Instant,
    /// The end of the log when the change was noticed. Changes up to here are read under the old declarations.
    last: i64,
}

/// The application's open write transaction.
#[derive(Clone, Copy, Debug)]
struct OpenTransaction {
    /// [`Observation::commits`].
    commits: i64,
    since: Instant,
    /// The write lock has not been seen free since the previous one.
    follows_another: bool,
}

impl OpenTransaction {
    fn is_long(&self, now: Instant) -> bool {
        self.since + LONG_TRANSACTION <= now
    }
}

/// Two ends that the log has had. A transaction ends at each.
#[derive(Clone, Copy, Debug, Default)]
struct Boundaries {
    /// This one has been read.
    read: i64,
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

/// The times at which something will be due.
struct Timers {
    now: Instant,
    earliest: Option<Instant>,
}

impl Timers {
    /// Returns whether this time has come, and remembers it otherwise.
    fn is_due(&mut self, at: Option<Instant>) -> bool {
        let Some(at) = at.filter(|at| *at > self.now) else { return true };
        self.earliest = Some(self.earliest.map_or(at, |earliest| earliest.min(at)));
        false
    }
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    unsettled: Option<Unsettled>,
    /// The end of the log, and since when it has been there.
    activity: Option<(i64, Instant)>,
    boundaries: Boundaries,
    /// The approximate size of the rows up to the boundary that has been read.
    prunable_bytes: usize,
    /// When a checkpoint was last attempted.
    checkpointed_at: Option<Instant>,
    writing_since: Option<Instant>,
    transaction: Option<OpenTransaction>,
    write_at: Option<Instant>,
}

impl Schedule {
    pub(super) fn decide(&mut self, seen: &Observation, now: Instant) -> Action {
        self.observe(seen, now);
        if seen.emitted.has_correction {
            return Action::Rescan;
        }
        let earliest = [seen.release_at, seen.emitted.check_at].into_iter().flatten().filter(|at| *at > now).min();
        let mut timers = Timers { now, earliest };
        self.repair(seen, &mut timers)
            .or_else(|| verify(seen, &mut timers))
            .or_else(|| self.read_or_prune(seen, &mut timers))
            .or_else(|| self.checkpoint(seen, &mut timers))
            .unwrap_or_else(|| self.wait(seen, &timers))
    }

    fn repair(&mut self, seen: &Observation, timers: &mut Timers) -> Option<Action> {
        let unsettled = self.unsettled.as_mut()?;
        // A restore can shorten the log.
        let has_unread = seen.log.is_some_and(|log| log.position < unsettled.last.min(log.last));
        let repair_at = match seen.plan {
            PlanState::Blocking => None,
            _ => Some(unsettled.settles_at.min(unsettled.busy_at)),
        };
        // A repair that waited for the lock would get it between two steps of a migration. Only an application that never
        // frees it leaves no choice.
        let is_occupied = seen.plan == PlanState::Outdated
            && self.transaction.is_some_and(|open| !open.follows_another || open.is_long(timers.now));
        if has_unread || is_occupied || !timers.is_due(repair_at.max(self.write_at)) {
            return None;
        }
        unsettled.busy_at = timers.now + BUSY_INTERVAL;
        unsettled.overdue_at = timers.now + MIGRATION_INTERVAL;
        Some(Action::Repair { is_settled: unsettled.settles_at <= timers.now })
    }

    fn read_or_prune(&self, seen: &Observation, timers: &mut Timers) -> Option<Action> {
        let log = seen.log?;
        let LogRange { first, position, last, .. } = log;
        let prunable = self.boundaries.read - first;
        let has_many_rows = prunable >= LONG_LOG_ROWS;
        let has_many_bytes = prunable > 0 && self.prunable_bytes >= log.max_bytes();
        let has_many_events = seen.emitted.removable == Removable::Many && self.unsettled.is_none();
        let is_long = has_many_rows || has_many_bytes || has_many_events;
        let prune = Action::Prune { seq: first + prunable.min(PRUNE_ROWS), is_long };
        if is_long && timers.is_due(self.write_at) {
            return Some(prune);
        }
        let compare = match seen.comparison {
            Some(Priority::Urgent) => true,
            Some(Priority::Background) => timers.is_due(seen.compare_at),
            None => false,
        };
        if position < last || seen.emitted.has_unread || compare {
            return Some(Action::Read { compare });
        }
        let has_prunable = prunable > 0 || seen.emitted.removable != Removable::None;
        // The application may be between two steps of a migration.
        let may_prune = has_prunable && self.unsettled.is_none() && !seen.is_writing;
        if may_prune && timers.is_due(Some(self.idle_prune_at(seen, timers.now)).max(self.write_at)) {
            return Some(prune);
        }
        None
    }

    /// Returns when a short log is pruned, or when that is decided again.
    fn idle_prune_at(&self, seen: &Observation, now: Instant) -> Instant {
        let idle_since = self.idle_since(seen, now);
        let idle = if seen.file == FileState::Rollback { ROLLBACK_IDLE } else { IDLE };
        seen.after_copy(idle_since + idle - jitter(seen.log_end()), now)
    }

    fn idle_since(&self, seen: &Observation, now: Instant) -> Instant {
        let logged_at = self.activity.map_or(now, |(_, since)| since);
        if seen.file == FileState::Rollback { logged_at.max(seen.changed_at) } else { logged_at }
    }

    /// A file that no other process has open is checkpointed when it is closed.
    fn checkpoint(&mut self, seen: &Observation, timers: &mut Timers) -> Option<Action> {
        if seen.file != (FileState::Shared { needs_checkpoint: true }) || seen.is_writing {
            return None;
        }
        let due_at = match self.checkpointed_at {
            // A reader was in the way. The interval doubles for as long as the file is not written.
            Some(at) if at > seen.changed_at => at + MAX_CHECKPOINT_INTERVAL.min(at - seen.changed_at),
            _ => seen.changed_at + CHECKPOINT_IDLE + jitter(seen.log_end()) / 2,
        };
        if !timers.is_due(Some(seen.after_copy(due_at, timers.now))) {
            return None;
        }
        self.checkpointed_at = Some(timers.now);
        Some(Action::Checkpoint)
    }

    fn wait(&self, seen: &Observation, &Timers { now, earliest }: &Timers) -> Action {
        if let Some(since) = self.writing_since {
            let lasted = now - since;
            return Action::Poll(if lasted < LINGER { (lasted / 2).clamp(MIN_POLL, MAX_POLL) } else { SLOW_POLL });
        }
        let may_stay_open = seen.file != FileState::Unused;
        // A transaction writes nothing to the file until it commits or its cache is full.
        if let Some(unsettled) = self.unsettled.filter(|unsettled| may_stay_open && now < unsettled.settles_at) {
            return Action::Wait((earliest.unwrap_or(unsettled.settles_at) - now).min(LONG_TRANSACTION));
        }
        let closes_at = self.idle_since(seen, now) + LINGER;
        if may_stay_open && now < closes_at {
            return Action::Wait(earliest.map_or(closes_at, |earliest| earliest.min(closes_at)) - now);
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
    }

    fn next_unsettled(&self, seen: &Observation, last: i64, now: Instant) -> Unsettled {
        let settles_at = if seen.plan == PlanState::Redeclared { now } else { now + SETTLE };
        let schema = seen.schema;
        let busy_at = now + BUSY_INTERVAL;
        match self.unsettled {
            None => Unsettled { schema, settles_at, busy_at, overdue_at: now + MIGRATION_INTERVAL, last },
            Some(known) if self.transaction.is_some_and(|open| open.is_long(now)) => {
                Unsettled { schema, settles_at, busy_at: busy_at.min(known.overdue_at), ..known }
            }
            Some(known) if known.schema != schema => Unsettled { schema, settles_at, ..known },
            Some(known) => known,
        }
    }

    /// Records that the log starts anew, so that what was known about its `seq` no longer holds.
    pub(super) fn restart_log(&mut self) {
        self.boundaries = Boundaries::default();
        if let Some(unsettled) = &mut self.unsettled {
            unsettled.last = 0;
        }
    }

    /// Records that all tables were repaired. Whatever is wrong afterwards is a new change.
    pub(super) fn settle(&mut self) {
        self.unsettled = None;
    }

    pub(super) fn postpone_writes(&mut self, now: Instant) {
        self.write_at = Some(now + WRITE_RETRY);
    }
}

fn verify(seen: &Observation, timers: &mut Timers) -> Option<Action> {
    let is_ready = seen.plan == PlanState::Current && seen.log.is_some() && seen.comparison.is_none();
    let verify_at = seen.verify_at.filter(|_| is_ready)?;
    if timers.is_due(Some(verify_at)) { Some(Action::Verify) } else { None }
}

#[cfg(test)]
mod tests;
