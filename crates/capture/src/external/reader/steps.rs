//! One step of the reader: it observes the file, lets the schedule decide, and performs that action.

use std::time::{Duration, Instant};

use super::batch::{self, Batch};
use super::comparer::{Comparer, Runnable};
use super::context::{Context, Outbox};
use super::emit_watch::Deliveries;
use super::file::ApplicationFile;
use super::observe::{Observer, View};
use super::scan::Scan;
use super::schedule::{Action, EmitState, Mode, Observation, PlanState, Removable, Schedule};
use super::upkeep::{Upkeep, WriteStatus};
use super::{Next, ReaderSettings, ReaderStatus, late_start};
use crate::external::admin::report::Backlog;
use crate::external::application;
use crate::external::notice::Notice;
use crate::external::store::Cursor;
use crate::external::write::job::{self, Work};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::guest::writer::Urgency;
use outboxd_store::sqlite::guest::{Attempt, LONG_LOCK, Obstacle};

/// How soon the file is read again if its stamp is so recent that another write could leave the stamp unchanged.
const RECHECK: Duration = Duration::from_millis(50);

/// The longest time between two steps. Every step checks for a write of which the reader was not notified, and for a
/// backfill that a command has requested.
const MAX_WAIT: Duration = Duration::from_secs(1);

/// The longest interval at which the reader polls a lock that the application keeps. There is no notification when a
/// lock is released.
const MAX_LOCK_POLL: Duration = Duration::from_millis(200);

/// A read-only capture divides its pause into sleeps whose lengths are between these limits. The last sleep is short,
/// so that the next round knows how recent the last write is.
const MIN_SLEEP: Duration = Duration::from_millis(20);
const MAX_SLEEP: Duration = Duration::from_millis(250);

/// A period in which nothing is due and the application's file is closed. A write to the file ends the rest.
#[derive(Clone, Copy, Debug)]
struct Rest {
    until: Option<Instant>,
    /// The cursor when the rest began. A different cursor ends the rest, as after a command has requested a backfill.
    cursor: Cursor,
}

impl Rest {
    /// Returns how long to wait before the next step, or `None` if the rest is over.
    fn remaining(self, cursor: Cursor, now: Instant) -> Option<Duration> {
        let until = self.until.unwrap_or(now + MAX_WAIT);
        (cursor == self.cursor && now < until).then(|| MAX_WAIT.min(until - now))
    }
}

/// The parts of the reader that keep state from one step to the next.
#[derive(Debug)]
pub(super) struct Steps {
    pub(super) file: ApplicationFile,
    observer: Observer,
    deliveries: Deliveries,
    schedule: Schedule,
    comparer: Comparer,
    pub(super) scan: Scan,
    upkeep: Upkeep,
    rest: Option<Rest>,
    pub(super) status: ReaderStatus,
}

impl Steps {
    pub(super) fn new(settings: &ReaderSettings) -> Self {
        Self {
            file: ApplicationFile::new(&settings.application, settings.locking()),
            observer: Observer::default(),
            deliveries: Deliveries::default(),
            schedule: Schedule::default(),
            comparer: Comparer::default(),
            scan: Scan::new(&settings.outbox),
            upkeep: Upkeep::default(),
            rest: None,
            status: ReaderStatus::default(),
        }
    }

    /// Makes the next step take a snapshot even if the file is unchanged, and plan a refused repair again. This is
    /// needed after the settings have changed or the file was closed.
    pub(super) fn require_fresh_look(&mut self) {
        self.rest = None;
        self.upkeep.plan_again();
    }

    /// Runs one step, and returns when the next step is due.
    pub(super) fn run(&mut self, context: Context<'_>, outbox: &mut Outbox<'_>, is_written: bool) -> Result<Next> {
        self.status.has_separate_wal = self.file.has_separate_wal(context);
        self.comparer.pace.begin_step(context.now);
        self.scan.begin_step(context);
        let has_news = self.check_for_news(context, is_written)?;
        self.status.delay = context.settings.read_only.then(|| self.scan.timer.delay(context.now));
        self.status.has_rollback_journal = self.file.has_rollback_journal();
        if !has_news && let Some(wait) = self.rest.and_then(|rest| rest.remaining(context.state.cursor, context.now)) {
            return Ok(Next::Change(wait));
        }
        self.rest = None;
        if let Some(pause) = self.remaining_scan_pause(context) {
            return Ok(Next::After((pause / 2).clamp(MIN_SLEEP, MAX_SLEEP).min(pause)));
        }
        self.status.is_locked_out = false;
        let next = match self.observer.observe(&mut self.file, context)? {
            Attempt::Kept(view) => self.act(view, context, outbox),
            Attempt::Failed(obstacle) => self.wait_for(obstacle, context, outbox),
        };
        self.status.overdue_write = self.upkeep.overdue(context.now);
        next
    }

    /// Returns how long a read-only capture leaves the file alone, or `None` if it is not pausing. Taking a snapshot
    /// after each commit would cost more than the rounds do.
    fn remaining_scan_pause(&self, context: Context<'_>) -> Option<Duration> {
        let Mode::ReadOnly { scan_at: Some(scan_at) } = self.mode(context) else { return None };
        // Other work may be due much later, and a write must end that wait.
        if !self.scan.timer.has_urgent_work() {
            return None;
        }
        if scan_at <= context.now || context.state.active_comparisons().next().is_some() {
            return None;
        }
        Some(scan_at - context.now)
    }

    fn mode(&self, Context { settings, state, .. }: Context<'_>) -> Mode {
        if !settings.read_only {
            return Mode::Triggers;
        }
        if state.cursor.follows_log() {
            return Mode::LeavingLog;
        }
        // No round runs until changed declarations have been applied, because they may exclude a column.
        let is_applied = state.file.declarations == settings.declarations;
        Mode::ReadOnly { scan_at: if is_applied { self.scan.timer.due_at() } else { None } }
    }

    /// Returns whether the file was written, or custom events were delivered, since the last step.
    fn check_for_news(&mut self, context: Context<'_>, is_announced: bool) -> Result<bool> {
        let Context { own, state, now, .. } = context;
        let is_first_look = self.file.stamp.is_none();
        let is_written = self.file.check_for_write(is_announced, now);
        if is_written || is_first_look {
            self.scan.record_write(context);
        }
        if is_written {
            self.comparer.rounds.record_write(now);
            self.observer.history.corrections.record_write();
        } else if is_first_look
            && let Some(stamp) = self.file.stamp
            && job::STAMP.get(own)?.is_none_or(|verified| stamp.has_writes_since(&verified))
        {
            self.comparer.rounds.record_write(now);
        }
        let has_deliveries = context.reads_log() && self.deliveries.update(own, state.cursor.emit_mark, now)?;
        Ok(is_written || has_deliveries)
    }

    /// Handles an obstacle that has prevented the step's snapshot. Usually that means waiting, but a hot journal that
    /// persists is rolled back.
    fn wait_for(&mut self, obstacle: Obstacle, context: Context<'_>, outbox: &mut Outbox<'_>) -> Result<Next> {
        let blocked_for = self.file.blocked_for(context.now);
        if obstacle == Obstacle::Changed || blocked_for < LONG_LOCK {
            self.scan.record_attempt(context.now);
            let pause = self.observer.progress.retry_after(context.now);
            return Ok(Next::After(if obstacle == Obstacle::HotJournal { pause.max(blocked_for / 4) } else { pause }));
        }
        // Forget the stalls, because taking a shared lock would not have helped against this obstacle.
        self.observer.progress.reset();
        self.comparer.progress.reset();
        self.scan.timer.record_outage(context.now);
        if obstacle == Obstacle::HotJournal {
            if context.settings.read_only {
                return Err(application::needs_rollback(self.file.path()));
            }
            let outcome = self.upkeep.roll_back(&self.file, context, outbox)?;
            return Ok(if outcome == WriteStatus::Refused { Next::Change(MAX_WAIT) } else { Next::Now });
        }
        self.schedule.record_long_transaction(context.now);
        self.status.is_locked_out = true;
        Ok(Next::After(MAX_LOCK_POLL.min(blocked_for / 100)))
    }

    /// Lets the schedule choose an action for this snapshot, and performs the action.
    fn act(&mut self, view: View, context: Context<'_>, outbox: &mut Outbox<'_>) -> Result<Next> {
        let now = context.now;
        if context.settings.read_only {
            self.scan.observe(&view, context)?;
        }
        let comparison = self.comparer.next(context, &view)?;
        let seen = self.summarize(&view, comparison, context);
        self.record_status(&view, &seen, context);
        let action = self.schedule.decide(&seen, now);
        if matches!(action, Action::Read { .. } | Action::Repair { .. }) {
            self.scan.record_other_work(now);
        }
        match action {
            Action::Read { compare: true } => return self.read(view, comparison, context, outbox),
            Action::Read { compare: false } => return self.read(view, None, context, outbox),
            Action::Repair { is_settled } => self.repair(&view, is_settled, context, outbox)?,
            Action::Prune { seq, is_long } => self.prune(seq, is_long, seen.plan, context, outbox)?,
            Action::Rescan => outbox.commit(Work::Rescan)?,
            Action::Verify => self.comparer.begin_round(&self.file, context, outbox)?,
            Action::Scan => return self.scan.advance(&mut self.file, &view, context, outbox),
            Action::Poll(pause) => return Ok(Next::After(pause)),
            Action::Wait(timeout) => return Ok(Next::Change(timeout)),
            Action::Close(due_at) => {
                let recheck_at = if self.file.is_stamp_settled { None } else { Some(now + RECHECK) };
                let until = due_at.into_iter().chain(recheck_at).min();
                self.rest = Some(Rest { until, cursor: context.state.cursor });
                self.file.reader.close();
            }
        }
        Ok(Next::Now)
    }

    /// Collects everything that the schedule needs for its decision.
    fn summarize(&self, view: &View, comparison: Option<Runnable>, context: Context<'_>) -> Observation {
        let now = context.now;
        let history = &self.observer.history;
        let release_at = history.release_at(context.state);
        let plan = match view.plan_state(context) {
            // A migration may still be copying rows into the held table, so the repair waits as after a schema change.
            PlanState::Current if release_at.is_some_and(|at| at <= now) => PlanState::Outdated,
            plan => plan,
        };
        Observation {
            schema: view.schema.version,
            commits: view.commits.into(),
            plan,
            log: view.log(context),
            comparison: comparison.map(|comparison| comparison.priority),
            compare_at: self.comparer.pace.resume_at(),
            restore_ends_at: self.file.restore_ends_at(now),
            is_writing: view.is_writing,
            journal: view.journal,
            is_shared: view.is_shared,
            changed_at: self.file.changed_at(now),
            copy: self.file.copying.evidence(view.journal, now),
            release_at,
            verify_at: self.comparer.verify_at(context),
            mode: self.mode(context),
            short_log_delay: context.settings.short_log_delay,
            emitted: EmitState {
                has_unread: view.has_unread_emitted,
                has_correction: view.has_correction,
                check_at: history.corrections.due_at(),
                removable: self.deliveries.removable,
            },
        }
    }

    fn record_status(&mut self, view: &View, seen: &Observation, Context { settings, state, .. }: Context<'_>) {
        self.status.lacks_baseline = late_start::lacks_baseline(settings, state);
        self.status.backlog = Backlog {
            unread: seen.log.map(|log| log.last.abs_diff(log.position)),
            emit: view.emit_backlog,
            unattended: view.unattended,
            has_pending_outbox: view.has_pending_outbox,
        };
        self.status.is_planned = seen.plan == PlanState::Current;
        let has_read_rows = seen.log.is_some_and(|log| log.first < log.position);
        self.upkeep.forget_needless_writes(
            !self.status.is_planned,
            has_read_rows || seen.emitted.removable != Removable::None,
        );
    }

    /// Writes the events of the next rows of the log. If those rows reach the end of the log, also writes the events of
    /// the next chunk of `comparison`.
    fn read(
        &mut self,
        view: View,
        comparison: Option<Runnable>,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<Next> {
        let with_chunk = match comparison {
            Some(comparison) if view.changes.as_ref().is_none_or(batch::allows_chunk) => {
                self.comparer.read_batch(&mut self.file, context, &view, comparison)?
            }
            _ => None,
        };
        let without_chunk = view.changes.map(|changes| Batch { changes, chunk: None });
        let Some(batch) = with_chunk.or(without_chunk) else {
            return Ok(Next::After(self.comparer.progress.retry_after(context.now)));
        };
        self.observer.history.record_batch(&batch.changes);
        batch.commit(&mut self.file, context, outbox)?;
        if outbox.notices.iter().any(|notice| matches!(notice, Notice::Unlogged { .. })) {
            self.comparer.rounds.record_finding();
        }
        let has_finished_comparison = outbox.notices.iter().any(|notice| matches!(notice, Notice::Compared { .. }));
        if has_finished_comparison && self.status.lacks_baseline {
            // The baseline must be on disk. If a power failure lost its hashes, the baseline would be read again, and
            // the rows that have changed since would be mistaken for existing rows.
            outbox.commit(Work::Sync)?;
        }
        Ok(Next::Now)
    }

    fn repair(&mut self, view: &View, is_settled: bool, context: Context<'_>, outbox: &mut Outbox<'_>) -> Result<()> {
        let outcome = self.upkeep.repair(&mut self.file, context, outbox, &self.observer.history, view, is_settled);
        if matches!(outcome, Ok(WriteStatus::RestartedLog)) {
            self.schedule.restart_log();
        }
        if matches!(outcome, Ok(WriteStatus::Done | WriteStatus::RestartedLog)) {
            self.schedule.record_repair(is_settled, context.now);
        }
        self.after_write(outcome, context.now)
    }

    fn prune(
        &mut self,
        seq: i64,
        is_long: bool,
        plan: PlanState,
        context: Context<'_>,
        outbox: &mut Outbox<'_>,
    ) -> Result<()> {
        let urgency = match (is_long, plan) {
            (false, _) => Urgency::Optional,
            (true, PlanState::Outdated) => Urgency::DuringMigration,
            (true, _) => Urgency::Required,
        };
        let outcome = match self.upkeep.prune(&mut self.file, context, outbox, seq, urgency) {
            // A long transaction of the application only delays the pruning.
            Err(StoreError::Busy(_)) => Ok(WriteStatus::Refused),
            outcome => outcome,
        };
        if matches!(outcome, Ok(WriteStatus::Done)) {
            self.deliveries.record_prune();
        }
        self.after_write(outcome, context.now)
    }

    /// Records the outcome of a write to the application's file. A failed write does not stop the reading, unless the
    /// error is fatal or a conflict.
    fn after_write(&mut self, outcome: Result<WriteStatus>, now: Instant) -> Result<()> {
        match outcome {
            Ok(WriteStatus::Done | WriteStatus::RestartedLog) => {
                self.file.record_change(now);
                self.comparer.rounds.record_write(now);
                self.status.write_error = None;
            }
            Ok(WriteStatus::Discarded) => self.schedule.postpone_plan(),
            Ok(WriteStatus::Refused) => self.schedule.postpone_writes(),
            Err(error) if error.is_fatal() || matches!(error, StoreError::Conflict(_)) => return Err(error),
            Err(error) => {
                self.schedule.postpone_writes();
                self.status.write_error = Some(application::explain(error, self.file.path()));
            }
        }
        Ok(())
    }
}
