//! What the scheduler remembers about one tenant, and the decisions that depend on nothing else.
//!
//! Times are monotonic, except for the due times of tasks.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::queues::{Place, Queue};
use super::slots::{START_TIME, WorkClass};
use super::sources::SourceRight;
use super::{Clocks, CloseOutcome};
use crate::inspect::COPY_PAUSE;
use crate::types::{Condition, FileState, Inspection, Task, WithStats};
use outboxd_event::Millis;
use outboxd_event::backoff::doubled_millis;

/// How long an idle file stays open after an operator's request, or if it is busy and another process has it open too.
///
/// Any other idle file is closed at once. Our connections keep its WAL from being checkpointed and removed, and its
/// owner may expect that it can be renamed or replaced.
const LINGER: Millis = 200;

/// A file is busy once it has had to be reopened within [`LINGER`] for this long. A brief burst does not count, because
/// that is how an application prepares a file that it is about to move.
const BUSY_AFTER: Millis = 500;

/// The delay before a file that needs a checkpoint is inspected again, and its limit while a reader prevents that.
const CHECKPOINT_DELAY: Millis = COPY_PAUSE + 50;
const MAX_CHECKPOINT_DELAY: Millis = 30_000;

/// How long a lock or a conflict of sources must last to be reported. Commits and renames cause brief ones.
const GRACE: Millis = 1_000;

/// The longest delay between two attempts at a file that is locked or has failed.
const MAX_RETRY_DELAY: Millis = 5_000;

/// The longest delay before a file is opened again for work on which it has made no progress.
const MAX_STALL_DELAY: Millis = 30_000;

/// The longest interval between two inspections of an open file, and between two checks of an undecided source.
const MAX_POLL_INTERVAL: Millis = 250;

/// The longest delay of an inspection for a file that keeps changing without new work.
const MAX_INSPECTION_GAP: Millis = 24;

/// The shortest interval between two inspections of a file whose backlog is being published.
const MIN_BACKLOG_GAP: Millis = 15;

/// How long after opening or closing a file it is not inspected. Until then, notices are mostly about our own writes.
const SETTLING_TIME: Millis = 6;

/// How often the statistics of an open file are read.
const STATS_INTERVAL: Millis = 1_000;

/// Why a file is inspected, in the order of urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    Routine,
    /// The last inspection may have come too early to see something.
    FollowUp,
    /// The file was just written.
    Notified,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Closed,
    Open {
        since: Millis,
        idle_since: Option<Millis>,
    },
    Closing,
}

#[derive(Debug, Default)]
pub(super) struct Tenant {
    pub(super) phase: Phase,
    /// The result of the last inspection.
    pub(super) found: Option<Inspection>,
    /// The file was closed after that inspection.
    pub(super) is_outdated: bool,
    /// The source that the tenant claims.
    pub(super) source: Option<Arc<str>>,
    pub(super) reported: Option<Condition>,
    pub(super) place: Place,
    /// Why another inspection is needed. It is cleared when one starts, so a later change sets it again.
    wanted: Option<Cause>,
    inspecting: Option<Cause>,
    /// The inspections in a row that found nothing due, and when the last one ended.
    fruitless: (u32, Millis),
    /// The inspections since the last notice, and when the next one is due without a notice.
    polls: (u32, Option<Millis>),
    /// The inspections since the last write that have left a checkpoint to do.
    checkpoint_attempts: u32,
    closed_at: Option<Millis>,
    /// The start of the first of the openings that have followed each other within [`LINGER`].
    active_since: Millis,
    /// See [`SETTLING_TIME`].
    settles_at: Millis,
    next_stats_at: Millis,
    /// Since when the file has been locked, without a sign that the holder commits.
    locked_since: Option<Millis>,
    duplicate_since: Option<Millis>,
    /// The openings in a row that left due work without any progress, and when the next one may start.
    stalls: u32,
    stalled_until: Millis,
    /// The openings in a row that ended as [`CloseOutcome::Refused`]. They have the same delay.
    refusals: u32,
    /// The same for openings that failed. New work does not end this delay.
    failures: u32,
    failed_until: Millis,
    /// When a webhook started in this opening, if the last one was too short. An ordinary turn begins then.
    pub(super) started_late_at: Option<Millis>,
    is_requested: bool,
    /// Until when the file stays open for the next request.
    requested_until: Millis,
}

/// What to do with a tenant now.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) queue: Option<Queue>,
    pub(super) wake_at: Option<Millis>,
    pub(super) condition: Condition,
    /// These two apply only to an open file.
    pub(super) should_inspect: bool,
    pub(super) should_close: bool,
}

impl Plan {
    /// Returns whether a time has come, and otherwise arranges for another plan at that time.
    fn has_reached(&mut self, at: Millis, now: Millis) -> bool {
        if at > now {
            self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
        }
        at <= now
    }
}

impl Tenant {
    pub(super) fn state(&self) -> Option<&FileState> {
        if let Some(Inspection::Ready(state)) = &self.found { Some(state) } else { None }
    }

    fn tasks(&self) -> &[(Task, Millis)] {
        self.state().map_or(&[], |state| &state.tasks)
    }

    pub(super) fn has_tasks(&self) -> bool {
        !self.tasks().is_empty()
    }

    pub(super) fn has_any_task(&self, tasks: &BTreeSet<Task>) -> bool {
        self.tasks().iter().any(|(task, _)| tasks.contains(task))
    }

    /// Returns the kind of work that can be done now, if any.
    pub(super) fn work_class(&self, clocks: Clocks, unavailable: &BTreeSet<Task>) -> Option<WorkClass> {
        let state = self.state()?;
        let due = state.tasks.iter().filter(|(task, due)| *due <= clocks.system && !unavailable.contains(task));
        let classes = due.map(|(task, _)| match task {
            Task::Housekeeping => WorkClass::Slow,
            Task::Deliver(_) if self.refusals > 0 => WorkClass::Retry,
            Task::Deliver(_) if self.stalls > 0 && self.started_late_at.is_none() => WorkClass::Slow,
            Task::Publish if self.stalls > 0 => WorkClass::Slow,
            Task::Publish | Task::Deliver(_) if state.has_backlog => WorkClass::Backlog,
            Task::Publish | Task::Deliver(_) => WorkClass::Prompt,
        });
        classes.chain(self.is_requested.then_some(WorkClass::Prompt)).min()
    }

    /// Returns whether the tenant can be forgotten.
    pub(super) fn is_gone(&self) -> bool {
        let is_settled = self.phase == Phase::Closed && self.wanted.is_none() && self.inspecting.is_none();
        is_settled && self.found == Some(Inspection::Missing)
    }

    pub(super) fn request_inspection(&mut self, cause: Cause) {
        self.wanted = self.wanted.max(Some(cause));
    }

    pub(super) fn cancel_backoff(&mut self) {
        self.stalled_until = 0;
    }

    pub(super) fn on_requesting(&mut self, now: Millis) {
        if self.stalls > 0 && matches!(self.phase, Phase::Open { .. }) {
            self.started_late_at.get_or_insert(now);
        }
    }

    pub(super) fn set_requested(&mut self, is_requested: bool, now: Millis) {
        self.is_requested = is_requested;
        self.requested_until = now + LINGER;
    }

    /// Records the start of an inspection. `could_open` means that nothing would keep the file from being opened.
    pub(super) fn start_inspection(&mut self, could_open: bool, clocks: Clocks) -> WithStats {
        self.inspecting = self.wanted.take();
        self.polls.1 = None;
        let is_stalled = self.stalls > 0 || self.refusals > 0;
        match self.phase {
            Phase::Closed if could_open && self.inspecting == Some(Cause::Notified) && !is_stalled => {
                WithStats::UnlessDue
            }
            Phase::Closed => WithStats::Always,
            _ if clocks.monotonic < self.next_stats_at => WithStats::Never,
            _ => {
                self.next_stats_at = clocks.monotonic + STATS_INTERVAL;
                WithStats::Always
            }
        }
    }

    pub(super) fn on_inspected(&mut self, inspection: Inspection, clocks: Clocks, unavailable: &BTreeSet<Task>) {
        let now = clocks.monotonic;
        let was_notified = self.inspecting.take() == Some(Cause::Notified);
        let (is_locked, may_have_committed) = match &inspection {
            Inspection::Ready(state) => (state.locked_by.is_some(), was_notified),
            other => (matches!(other, Inspection::Unavailable(_)), false),
        };
        // An application that commits back to back almost always holds the lock, and only the writer finds the gaps.
        self.locked_since = (is_locked && !may_have_committed).then(|| self.locked_since.unwrap_or(now));
        let work = |state: &FileState| (state.last_seq, state.tasks.clone());
        let before = self.state().map(work);
        self.found = Some(inspection);
        self.is_outdated = false;
        if self.state().map(work) != before {
            self.cancel_backoff();
        }
        let has_new_events = self.state().map(|state| state.last_seq) != before.map(|(last_seq, _)| last_seq);
        // The relay often publishes a new event before an inspection finds it pending.
        if has_new_events && let Phase::Open { idle_since, .. } = &mut self.phase {
            *idle_since = None;
        }
        // The webhook may accept a new event. A refused backlog must not return to the slots of the others with each one.
        if has_new_events && self.state().is_some_and(|state| !state.has_backlog) {
            self.refusals = 0;
        }
        if self.state().is_some_and(|state| state.tasks.iter().all(|(_, due)| *due > clocks.system)) {
            self.stalls = 0;
            self.refusals = 0;
        }
        let is_fruitless = self.phase != Phase::Closed || self.work_class(clocks, unavailable).is_none();
        let streak = if now - self.fruitless.1 < GRACE { self.fruitless.0 } else { 0 };
        self.fruitless = (if is_fruitless { streak.saturating_add(1) } else { 0 }, now);
        let polls = if was_notified { 0 } else { self.polls.0.saturating_add(1) };
        let delay = match self.phase {
            // No notice announces that our own commit has become visible, or that another process has closed the file.
            Phase::Open { .. } => Some(doubled_millis(2, polls, MAX_POLL_INTERVAL)),
            _ => is_locked.then(|| doubled_millis(4, polls, MAX_RETRY_DELAY)),
        };
        if was_notified {
            self.checkpoint_attempts = 0;
        }
        let polls = if delay.is_some() { polls } else { 0 };
        self.polls = (polls, delay.or_else(|| self.next_checkpoint_delay()).map(|delay| now + delay));
    }

    /// Nothing announces that the application has stopped writing, or that its reader has finished.
    fn next_checkpoint_delay(&mut self) -> Option<Millis> {
        let attempts = std::mem::take(&mut self.checkpoint_attempts);
        self.state().filter(|state| state.needs_checkpoint)?;
        self.checkpoint_attempts = attempts.saturating_add(1);
        Some(doubled_millis(CHECKPOINT_DELAY, attempts, MAX_CHECKPOINT_DELAY))
    }

    /// Keeps a lock from being reported when it cannot be checked again.
    pub(super) fn forget_lock(&mut self) {
        self.locked_since = None;
    }

    /// Records that the file is being opened, and returns the state that it is opened for.
    pub(super) fn open(&mut self, now: Millis) -> Option<FileState> {
        let state = self.state()?.clone();
        self.phase = Phase::Open { since: now, idle_since: None };
        self.place.forget_position();
        if self.closed_at.is_none_or(|at| now - at >= LINGER) {
            self.active_since = now;
        }
        self.polls = (0, Some(now + START_TIME));
        self.fruitless = (0, now);
        self.settles_at = now + SETTLING_TIME;
        self.next_stats_at = now + MAX_POLL_INTERVAL;
        Some(state)
    }

    pub(super) fn on_closed(&mut self, outcome: CloseOutcome, clocks: Clocks, unavailable: &BTreeSet<Task>) {
        let now = clocks.monotonic;
        self.phase = Phase::Closed;
        self.is_outdated = true;
        self.inspecting = None;
        self.fruitless = (0, now);
        self.settles_at = now + SETTLING_TIME;
        self.closed_at = Some(now);
        self.checkpoint_attempts = 0;
        self.started_late_at = None;
        self.request_inspection(Cause::FollowUp);
        if outcome == CloseOutcome::Failure {
            self.failed_until = now + doubled_millis(20, self.failures, MAX_RETRY_DELAY);
            self.failures = self.failures.saturating_add(1);
            return;
        }
        self.failures = 0;
        self.stalled_until = 0;
        self.refusals = if outcome == CloseOutcome::Refused { self.refusals.saturating_add(1) } else { 0 };
        // A lock has a backoff of its own.
        let class = if self.locked_since.is_none() { self.work_class(clocks, unavailable) } else { None };
        self.stalls = match class {
            _ if outcome == CloseOutcome::Progress => 0,
            None => self.stalls,
            Some(WorkClass::Retry) => 0,
            Some(_) => self.stalls.saturating_add(1),
        };
        if let Some(earlier) = class.and(self.stalls.max(self.refusals).checked_sub(1)) {
            self.stalled_until = now + doubled_millis(250, earlier, MAX_STALL_DELAY);
        }
    }

    /// Decides what to do with the tenant now, and when to decide again.
    pub(super) fn plan(&mut self, right: &SourceRight, clocks: Clocks, unavailable: &BTreeSet<Task>) -> Plan {
        let mut plan = Plan::default();
        let now = clocks.monotonic;
        if self.polls.1.is_some_and(|at| plan.has_reached(at, now)) {
            self.polls.1 = None;
            // A lock that has lasted this long is not that of an ordinary commit.
            self.request_inspection(if self.polls.0 < 4 { Cause::FollowUp } else { Cause::Routine });
        }
        for (_, due) in self.tasks() {
            plan.has_reached(now.saturating_add(due.saturating_sub(clocks.system)), now);
        }
        self.duplicate_since = matches!(right, SourceRight::TakenBy(_)).then(|| self.duplicate_since.unwrap_or(now));
        plan.condition = self.condition(right, clocks, &mut plan);
        let class = self.work_class(clocks, unavailable);
        match self.phase {
            Phase::Closed if self.inspecting.is_none() => plan.queue = self.queue(class, right, now, &mut plan),
            Phase::Open { since, idle_since } => {
                let idle_since = class.is_none().then(|| idle_since.unwrap_or(now));
                self.phase = Phase::Open { since, idle_since };
                // Another file may be waiting for this one's start to end.
                plan.has_reached(since + START_TIME, now);
                plan.should_close = self.should_close(idle_since, right, now, &mut plan);
                plan.should_inspect = self.inspecting.is_none() && self.is_inspection_due(now, &mut plan);
            }
            Phase::Closed | Phase::Closing => {}
        }
        plan
    }

    /// Returns what a closed file waits for. Opening comes first, because a busy file always needs another inspection.
    fn queue(&self, class: Option<WorkClass>, right: &SourceRight, now: Millis, plan: &mut Plan) -> Option<Queue> {
        if let Some(class) = class
            && !self.is_outdated
            && self.locked_since.is_none()
        {
            let not_before = self.failed_until.max(if self.is_requested { 0 } else { self.stalled_until });
            if *right == SourceRight::Undecided {
                plan.has_reached(now + MAX_POLL_INTERVAL, now);
            } else if *right == SourceRight::Granted && plan.has_reached(not_before, now) {
                // These queues can be long, and a write may have brought work that belongs in a faster one.
                let may_advance = class >= WorkClass::Slow && self.wanted == Some(Cause::Notified);
                if may_advance && plan.has_reached(self.fruitless.1 + MAX_POLL_INTERVAL, now) {
                    return Some(Queue::Inspection);
                }
                return Some(Queue::Opening(class));
            }
        }
        let queue = if self.wanted == Some(Cause::Routine) { Queue::RoutineInspection } else { Queue::Inspection };
        self.is_inspection_due(now, plan).then_some(queue)
    }

    /// Returns whether an inspection is needed and may start. They are spaced out while they find nothing, because an
    /// application may write thousands of times per second without an event.
    fn is_inspection_due(&self, now: Millis, plan: &mut Plan) -> bool {
        let (streak, last) = self.fruitless;
        // The inspection after a close must not delay the next event.
        let gap = streak.checked_sub(2).map_or(0, |excess| doubled_millis(2, excess / 2, MAX_INSPECTION_GAP));
        let gap = match self.phase {
            // Every batch of a backlog is announced. The longer it has taken, the less a late close matters.
            Phase::Open { since, .. } if self.state().is_some_and(|state| state.has_backlog) => {
                ((last - since) / 4).clamp(MIN_BACKLOG_GAP, MAX_POLL_INTERVAL)
            }
            _ => gap,
        };
        self.wanted.is_some() && plan.has_reached(self.settles_at.max(last + gap), now)
    }

    fn should_close(&self, idle_since: Option<Millis>, right: &SourceRight, now: Millis, plan: &mut Plan) -> bool {
        if matches!(right, SourceRight::TakenBy(_)) {
            return true;
        }
        let Some(state) = self.state() else { return true };
        let is_busy = matches!(self.phase, Phase::Open { since, .. } if since - self.active_since >= BUSY_AFTER);
        let linger = if state.is_shared && is_busy { LINGER } else { 0 };
        self.locked_since.is_some_and(|since| plan.has_reached(since + GRACE, now))
            || idle_since.is_some_and(|since| plan.has_reached(self.requested_until.max(since + linger), now))
    }

    fn condition(&self, right: &SourceRight, clocks: Clocks, plan: &mut Plan) -> Condition {
        let mut has_lasted =
            |since: Option<Millis>| since.is_some_and(|since| plan.has_reached(since + GRACE, clocks.monotonic));
        let is_locked = has_lasted(self.locked_since);
        let is_duplicate = has_lasted(self.duplicate_since);
        // Every new file is unavailable until it has not been written for a moment.
        let stays_unavailable = has_lasted(self.locked_since.map(|since| since + COPY_PAUSE));
        match (&self.found, right) {
            (Some(Inspection::Unavailable(reason)), _) if stays_unavailable => Condition::Locked(reason.clone()),
            (Some(Inspection::Ready(FileState { locked_by: Some(holder), .. })), _) if is_locked => {
                Condition::Locked(format!("{holder} holds the write lock"))
            }
            _ if self.phase != Phase::Closed => Condition::Active,
            (Some(Inspection::Uninitialized), _) => Condition::Uninitialized,
            (Some(Inspection::Unusable(reason)), _) => Condition::Failed(reason.clone()),
            (Some(Inspection::Ready(_)), SourceRight::TakenBy(of)) if is_duplicate => {
                Condition::Duplicate { of: of.clone() }
            }
            (Some(Inspection::Ready(state)), _) if state.tasks.iter().all(|(_, due)| *due > clocks.system) => {
                Condition::Idle
            }
            (Some(Inspection::Ready(_)), _) => Condition::Waiting,
            (Some(Inspection::Unavailable(_) | Inspection::Missing) | None, _) => Condition::Unknown,
        }
    }
}
