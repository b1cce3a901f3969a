//! Decides what the log reader does next. Pure.
//!
//! The application must not feel the reader, so it writes to the application's file only when it has to, and has the
//! file open only while there is something to read.

use std::time::{Duration, Instant};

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

/// How long the application must be idle before the log is pruned.
const IDLE: Duration = Duration::from_secs(3);

/// The most rows that one transaction prunes. A log of twice as many is pruned although the application is busy.
const PRUNE_ROWS: i64 = 10_000;

/// The delay after a write to the application's file has failed.
const WRITE_RETRY: Duration = Duration::from_secs(1);

/// The pause per row of a comparison in the background, which is about ten times its work.
const PAUSE_PER_ROW: Duration = Duration::from_micros(20);

/// A commit is announced before it is visible, so the reader polls while the write lock is held. The interval grows from
/// the first value to the second, and is the third once the transaction has lasted for [`LINGER`].
const POLL: [Duration; 3] = [Duration::from_micros(100), Duration::from_millis(2), Duration::from_millis(20)];

/// One snapshot of the application's file, compared with outboxd's.
#[derive(Clone, Copy, Debug)]
pub(super) struct Observation {
    pub(super) schema: i64,
    /// Changes when another connection commits.
    pub(super) commits: i64,
    pub(super) plan: PlanState,
    /// `None` if the log has a gap.
    pub(super) log: Option<LogRange>,
    /// Whether a comparison can go on, and if so whether it is urgent.
    pub(super) comparison: Option<bool>,
    /// Another process held the write lock just before the snapshot.
    pub(super) is_writing: bool,
    /// Another process has the file open.
    pub(super) is_shared: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlanState {
    /// The triggers are those of the schema and the declarations.
    Current,
    /// The application has changed its schema, or may have.
    Outdated,
    /// Only the declarations or the paths have changed, so there is no migration to wait for.
    Redeclared,
    /// The log table is missing, so the application cannot write to captured tables.
    Blocking,
}

/// Values of `seq`.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogRange {
    pub(super) first: i64,
    pub(super) position: i64,
    pub(super) last: i64,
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
    /// Prunes the log up to this `seq`.
    Prune(i64),
    /// Looks again after this time, whether or not the file is written.
    Poll(Duration),
    /// Keeps the file open until it is written or closed, or this time has passed.
    Wait(Duration),
    /// Closes the file until it is written, or this time has come.
    Close(Option<Instant>),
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
    writing_since: Option<Instant>,
    transaction: Option<OpenTransaction>,
    write_at: Option<Instant>,
    compare_at: Option<Instant>,
}

impl Schedule {
    pub(super) fn decide(&mut self, seen: &Observation, now: Instant) -> Action {
        self.observe(seen, now);
        let mut timers = Timers { now, earliest: None };
        self.repair(seen, &mut timers)
            .or_else(|| self.read_or_prune(seen, &mut timers))
            .unwrap_or_else(|| self.wait(seen, &timers))
    }

    fn repair(&mut self, seen: &Observation, timers: &mut Timers) -> Option<Action> {
        let unsettled = self.unsettled.as_mut()?;
        // A restore can shorten the log.
        let has_unread = seen.log.is_some_and(|log| log.position < unsettled.last.min(log.last));
        let repair_at = (seen.plan != PlanState::Blocking).then_some(unsettled.settles_at.min(unsettled.busy_at));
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
        let LogRange { first, position, last } = seen.log?;
        let prunable = self.boundaries.read - first;
        let prune = Action::Prune(first + prunable.min(PRUNE_ROWS));
        if prunable >= 2 * PRUNE_ROWS && timers.is_due(self.write_at) {
            return Some(prune);
        }
        let compare = seen.comparison.is_some_and(|is_urgent| is_urgent || timers.is_due(self.compare_at));
        if position < last || compare {
            return Some(Action::Read { compare });
        }
        // The application may be between two steps of a migration.
        let may_prune = prunable > 0 && self.unsettled.is_none() && !seen.is_writing;
        let idle_at = self.activity.map(|(_, since)| since + IDLE);
        (may_prune && timers.is_due(idle_at.max(self.write_at))).then_some(prune)
    }

    fn wait(&self, seen: &Observation, &Timers { now, earliest }: &Timers) -> Action {
        if let Some(since) = self.writing_since {
            let lasted = now - since;
            return Action::Poll(if lasted < LINGER { (lasted / 2).clamp(POLL[0], POLL[1]) } else { POLL[2] });
        }
        // A transaction writes nothing to the file until it commits or its cache is full.
        if let Some(unsettled) = self.unsettled.filter(|unsettled| seen.is_shared && now < unsettled.settles_at) {
            return Action::Wait((earliest.unwrap_or(unsettled.settles_at) - now).min(LONG_TRANSACTION));
        }
        let closes_at = self.activity.map_or(now, |(_, since)| since) + LINGER;
        if seen.is_shared && now < closes_at {
            return Action::Wait(earliest.map_or(closes_at, |earliest| earliest.min(closes_at)) - now);
        }
        Action::Close(earliest)
    }

    fn observe(&mut self, seen: &Observation, now: Instant) {
        let last = seen.log.map_or(0, |log| log.last);
        if self.activity.is_none_or(|(known, _)| known != last) {
            (self.activity, self.writing_since) = (Some((last, now)), None);
        }
        self.writing_since = seen.is_writing.then(|| self.writing_since.unwrap_or(now));
        self.transaction = seen.is_writing.then(|| match self.transaction {
            Some(open) if open.commits == seen.commits => open,
            previous => OpenTransaction { commits: seen.commits, since: now, follows_another: previous.is_some() },
        });
        self.boundaries = seen.log.map(|log| self.boundaries.advance(log)).unwrap_or_default();
        let is_current = seen.plan == PlanState::Current && seen.log.is_some();
        self.unsettled = (!is_current).then(|| self.next_unsettled(seen, last, now));
    }

    fn next_unsettled(&self, seen: &Observation, last: i64, now: Instant) -> Unsettled {
        let settles_at = if seen.plan == PlanState::Redeclared { now } else { now + SETTLE };
        let (schema, busy_at) = (seen.schema, now + BUSY_INTERVAL);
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
        self.unsettled.iter_mut().for_each(|unsettled| unsettled.last = 0);
    }

    /// Records that all tables were repaired. Whatever is wrong afterwards is a new change.
    pub(super) fn settle(&mut self) {
        self.unsettled = None;
    }

    pub(super) fn postpone_writes(&mut self, now: Instant) {
        self.write_at = Some(now + WRITE_RETRY);
    }

    /// Records that a comparison has examined this many rows.
    pub(super) fn record_chunk(&mut self, rows: usize, now: Instant) {
        self.compare_at = Some(now + PAUSE_PER_ROW * rows as u32);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle(position: i64, last: i64) -> Observation {
        let log = Some(LogRange { first: 1, position, last });
        Observation {
            schema: 1,
            commits: 0,
            plan: PlanState::Current,
            log,
            comparison: None,
            is_writing: false,
            is_shared: true,
        }
    }

    #[test]
    fn idle_file_is_closed_and_later_pruned() {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        assert_eq!(schedule.decide(&idle(1, 9), start), Action::Read { compare: false });
        assert_eq!(schedule.decide(&idle(9, 9), start), Action::Wait(LINGER));
        assert_eq!(
            schedule.decide(&Observation { is_shared: false, ..idle(9, 9) }, start),
            Action::Close(Some(start + IDLE))
        );
        assert_eq!(schedule.decide(&idle(9, 9), start + LINGER), Action::Close(Some(start + IDLE)));
        assert_eq!(schedule.decide(&idle(9, 9), start + IDLE), Action::Prune(9));
    }

    #[test]
    fn long_log_is_pruned_only_up_to_the_end_of_a_transaction_that_was_read() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        for position in [1, 30_000, 49_999] {
            assert_eq!(schedule.decide(&idle(position, 50_000 + position), now), Action::Read { compare: false });
        }
        assert_eq!(schedule.decide(&idle(50_001, 200_000), now), Action::Prune(1 + PRUNE_ROWS));
    }

    #[test]
    fn what_was_known_about_a_longer_log_does_not_apply_after_a_restore() {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        assert!(matches!(schedule.decide(&idle(50_000, 50_000), start), Action::Prune(_)));
        assert_eq!(schedule.decide(&idle(10, 60_000), start), Action::Read { compare: false });

        let outdated = |position, last| Observation { plan: PlanState::Outdated, ..idle(position, last) };
        assert_eq!(schedule.decide(&outdated(10, 60_000), start), Action::Read { compare: false });
        assert_eq!(schedule.decide(&outdated(15, 15), start + SETTLE), Action::Repair { is_settled: true });
    }

    #[test]
    fn repair_waits_for_the_end_of_a_migration_but_not_forever() {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        let mut repairs = Vec::new();
        for second in 0..12 {
            let seen = Observation { schema: second.min(7), plan: PlanState::Outdated, ..idle(1, 1) };
            if let Action::Repair { is_settled } = schedule.decide(&seen, start + Duration::from_secs(second as u64)) {
                repairs.push((second, is_settled));
            }
        }
        assert_eq!(repairs[..2], [(5, false), (9, true)]);
    }

    /// Returns the first repair after a schema change, with its time in tenths of a second.
    fn first_repair(transaction_at: impl Fn(u32) -> Option<i64>) -> Option<(u32, bool)> {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        (0..700).find_map(|tenth| {
            let (is_writing, commits) = (transaction_at(tenth).is_some(), transaction_at(tenth).unwrap_or(-1));
            let seen = Observation { plan: PlanState::Outdated, is_writing, commits, ..idle(1, 1) };
            match schedule.decide(&seen, start + tenth * Duration::from_millis(100)) {
                Action::Repair { is_settled } => Some((tenth, is_settled)),
                _ => None,
            }
        })
    }

    #[test]
    fn long_transaction_is_a_step_of_the_migration_and_short_ones_are_not() {
        assert_eq!(first_repair(|tenth| (tenth < 25).then_some(1)), Some((44, true)));
        assert_eq!(first_repair(|tenth| (tenth < 120).then_some(1)), Some((139, true)));
        assert_eq!(first_repair(|tenth| (tenth == 20).then_some(1)), Some((21, true)));
        assert_eq!(first_repair(|tenth| Some(tenth.into())), Some((20, true)));
        assert_eq!(first_repair(|tenth| Some((tenth / 7).into())), Some((602, false)));
    }

    #[test]
    fn missing_log_and_new_declarations_do_not_wait() {
        let decide = |seen| Schedule::default().decide(&seen, Instant::now());
        assert_eq!(
            decide(Observation { plan: PlanState::Blocking, log: None, ..idle(1, 1) }),
            Action::Repair { is_settled: false }
        );
        assert_eq!(
            decide(Observation { plan: PlanState::Redeclared, ..idle(1, 1) }),
            Action::Repair { is_settled: true }
        );
        assert_eq!(decide(Observation { plan: PlanState::Redeclared, ..idle(1, 5) }), Action::Read { compare: false });
    }
}
