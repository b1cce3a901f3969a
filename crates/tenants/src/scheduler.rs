//! The state machine that decides when the tenants' files are inspected, opened and closed.
//!
//! The caller passes each input to [`Scheduler::step`] and performs the effects in order.
//!
//! # Invariants
//!
//! - T1: No commit is missed. A notice that arrives after an inspection has started causes another one, and so does a
//!   write lock that an inspection has seen, and so does closing the file.
//! - T2: A file is used by one inspection or one opening at a time.
//! - T3: No more than the configured number of files are open.
//! - T4: A file is not opened while another one that is present has its source.
//! - T5: Every file with due work gets a turn, whatever the other files do. Deliveries that a webhook has refused wait
//!   only for each other, and nothing else waits long for them.
//! - T6: A file that nothing happens to causes no work.
//! - T7: A file without work is closed at once unless it is busy, and is inspected until its WAL is checkpointed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::types::{Condition, FileNotice, FileState, Inspection, Task, TenantName, WithStats};
use outboxd_event::Millis;
use outboxd_event::time::Clocks;

mod queues;
mod slots;
mod sources;
mod tenant;

use queues::{Queue, Queues};
use tenant::{Cause, Phase, Tenant};

/// The number of closed files that are inspected at a time.
pub const INSPECTIONS: usize = 8;

/// No inspection that can wait starts while this many are in progress.
const BACKGROUND_INSPECTIONS: usize = 2;

/// The longest timer, so that jumps of the system clock are noticed.
const MAX_TIMER_DELAY: Millis = 10_000;

/// Smaller jumps of the system clock are ignored.
const CLOCK_JUMP_THRESHOLD: Millis = 1_000;

/// An event or command for the scheduler.
#[derive(Debug)]
pub enum SchedulerInput {
    /// The reply to [`SchedulerEffect::WakeAt`].
    Tick,
    Notice(FileNotice),
    /// The reply to [`SchedulerEffect::Inspect`].
    Inspected(TenantName, Inspection),
    /// A file that was to be opened is closed, whether or not that was requested. This also answers an inspection.
    Closed(TenantName, CloseOutcome),
    /// A webhook of an open file has asked for its turn at the endpoint, so the file has had enough time to start.
    Requesting(TenantName),
    /// Whether requests of operators need the file to be open.
    SetRequested(TenantName, bool),
    /// The tasks that cannot be done now, because their destination is down.
    SetUnavailable(BTreeSet<Task>),
    /// The configuration has changed, and with it what counts as work.
    Reconfigured,
    /// Whether a maintenance covers all tenants. It closes all files, and none is inspected or opened until it ends.
    SetSuspended(bool),
    /// Closes all files. [`SchedulerEffect::Drained`] follows.
    Drain,
}

/// What an opening has achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseOutcome {
    Progress,
    /// There was no progress, and a webhook is failing for this tenant. A longer turn would not have helped.
    Refused,
    NoProgress,
    /// The file could not be opened, or failed while it was open.
    Failure,
}

/// An operation for the caller to perform.
#[derive(Debug, PartialEq, Eq)]
pub enum SchedulerEffect {
    /// Read the file, on its own connection if it is open. Reply with [`SchedulerInput::Inspected`].
    Inspect(TenantName, WithStats),
    /// Open the file and start its actors, provided that it still has this state's source.
    Open(TenantName, FileState),
    /// Finish the work in flight and close the file. Reply with [`SchedulerInput::Closed`].
    Close(TenantName),
    /// The tenant is new, or its condition has changed.
    Report(TenantName, Condition),
    /// The tenant's file is gone.
    Forget(TenantName),
    /// Send a tick at this monotonic time. This replaces the previous request.
    WakeAt(Millis),
    /// All files are closed, and none will be opened.
    Drained,
}

/// The scheduler of all tenants.
#[derive(Debug)]
pub struct Scheduler {
    max_open: usize,
    tenants: BTreeMap<TenantName, Tenant>,
    /// The tenants whose files are open or closing.
    open: BTreeSet<TenantName>,
    queues: Queues,
    /// The tenants whose files have each source. The first of them may publish.
    sources: BTreeMap<Arc<str>, Vec<TenantName>>,
    unavailable: BTreeSet<Task>,
    /// The inspections of closed files that are in progress.
    inspections: usize,
    /// The number of tenants that have never been inspected.
    unread: usize,
    stage: Stage,
    is_suspended: bool,
    clocks: Clocks,
    wake_at: Option<Millis>,
    effects: Vec<SchedulerEffect>,
}

/// The lifecycle of the scheduler, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Listing,
    /// Some of the files that existed at startup have not been inspected.
    Reading,
    Running,
    Draining,
    Stopped,
}

impl Scheduler {
    /// Creates a scheduler that keeps at most `max_open` files open, and at least one.
    pub fn new(max_open: usize, clocks: Clocks) -> Self {
        Self {
            max_open: max_open.max(1),
            tenants: BTreeMap::new(),
            open: BTreeSet::new(),
            queues: Queues::default(),
            sources: BTreeMap::new(),
            unavailable: BTreeSet::new(),
            inspections: 0,
            unread: 0,
            stage: Stage::Listing,
            is_suspended: false,
            clocks,
            wake_at: None,
            effects: Vec::new(),
        }
    }

    /// Returns whether every file that existed at startup has been inspected.
    pub fn has_read_all_files(&self) -> bool {
        self.stage > Stage::Reading
    }

    /// Handles one input and returns the resulting effects.
    pub fn step(&mut self, input: SchedulerInput, clocks: Clocks) -> Vec<SchedulerEffect> {
        let before = std::mem::replace(&mut self.clocks, clocks);
        self.handle(input);
        let jump = (clocks.system - clocks.monotonic) - (before.system - before.monotonic);
        if jump.abs() > CLOCK_JUMP_THRESHOLD {
            // Work that was due may now lie in the future, and the other way round.
            self.update_all(|tenant| tenant.has_tasks(), |tenant| tenant.request_inspection(Cause::Routine));
        }
        if self.stage == Stage::Reading && self.unread == 0 {
            self.stage = Stage::Running;
        }
        while let Some(name) = self.queues.pop_timer(clocks.monotonic) {
            self.advance(&name);
        }
        if self.stage < Stage::Draining && !self.is_suspended {
            self.assign_slots();
            self.start_inspections();
        } else if self.stage == Stage::Draining && self.open.is_empty() && self.inspections == 0 {
            self.stage = Stage::Stopped;
            self.effects.push(SchedulerEffect::Drained);
        }
        self.schedule_tick();
        std::mem::take(&mut self.effects)
    }

    fn handle(&mut self, input: SchedulerInput) {
        let now = self.clocks.monotonic;
        match input {
            SchedulerInput::Tick => self.wake_at = None,
            SchedulerInput::Notice(FileNotice::Changed(name)) => self.on_notice(&name, Cause::Notified),
            SchedulerInput::Notice(FileNotice::Listed(name)) => self.on_notice(&name, Cause::Routine),
            SchedulerInput::Notice(FileNotice::ListingComplete) => self.stage = self.stage.max(Stage::Reading),
            SchedulerInput::Inspected(name, inspection) => self.on_inspected(&name, inspection),
            SchedulerInput::Closed(name, outcome) => {
                self.open.remove(&name);
                if let Some(tenant) = self.tenants.get_mut(&name) {
                    tenant.on_closed(outcome, self.clocks, &self.unavailable);
                }
                self.advance(&name);
            }
            SchedulerInput::Requesting(name) => self.update(&name, |tenant| tenant.on_requesting(now)),
            SchedulerInput::SetRequested(name, is_requested) => {
                if is_requested {
                    self.on_notice(&name, Cause::FollowUp);
                }
                self.update(&name, |tenant| tenant.set_requested(is_requested, now));
            }
            SchedulerInput::SetUnavailable(tasks) => {
                let changed = &tasks ^ &self.unavailable;
                self.unavailable = tasks;
                self.update_all(|tenant| tenant.has_any_task(&changed), Tenant::cancel_backoff);
            }
            SchedulerInput::Reconfigured => self.update_all(
                |_| true,
                |tenant| {
                    tenant.cancel_backoff();
                    tenant.request_inspection(Cause::Routine);
                },
            ),
            SchedulerInput::SetSuspended(is_suspended) => {
                self.is_suspended = is_suspended;
                if is_suspended {
                    self.close_all();
                    self.update_all(|_| true, Tenant::forget_lock);
                }
            }
            SchedulerInput::Drain => {
                self.stage = self.stage.max(Stage::Draining);
                self.close_all();
            }
        }
    }

    fn close_all(&mut self) {
        for name in &self.open.clone() {
            self.close(name);
        }
    }

    fn on_notice(&mut self, name: &TenantName, cause: Cause) {
        if !self.tenants.contains_key(name) {
            self.tenants.insert(name.clone(), Tenant::default());
            self.unread += 1;
        }
        self.update(name, |tenant| tenant.request_inspection(cause));
    }

    fn on_inspected(&mut self, name: &TenantName, inspection: Inspection) {
        let Some(tenant) = self.tenants.get_mut(name) else { return };
        self.inspections -= usize::from(tenant.phase == Phase::Closed);
        self.unread -= usize::from(tenant.found.is_none());
        tenant.on_inspected(inspection, self.clocks, &self.unavailable);
        if self.is_suspended {
            tenant.forget_lock();
        }
        let rivals = self.update_claim(name);
        self.advance(name);
        for rival in &rivals {
            self.advance(rival);
        }
    }

    fn update(&mut self, name: &TenantName, change: impl FnOnce(&mut Tenant)) {
        if let Some(tenant) = self.tenants.get_mut(name) {
            change(tenant);
            self.advance(name);
        }
    }

    fn update_all(&mut self, applies: impl Fn(&Tenant) -> bool, change: impl Fn(&mut Tenant)) {
        let names = self.tenants.iter().filter(|(_, tenant)| applies(tenant)).map(|(name, _)| name.clone());
        for name in names.collect::<Vec<_>>() {
            self.update(&name, &change);
        }
    }

    /// Does what the state of one tenant calls for, and sets its queue and its timer. Runs after every change of it.
    fn advance(&mut self, name: &TenantName) {
        let right = self.right_to_source(name);
        let Some(tenant) = self.tenants.get_mut(name) else { return };
        let plan = tenant.plan(&right, self.clocks, &self.unavailable);
        self.queues.place(name, &mut tenant.place, plan.queue, plan.wake_at, self.clocks.monotonic);
        if tenant.is_gone() {
            self.tenants.remove(name);
            return self.effects.push(SchedulerEffect::Forget(name.clone()));
        }
        if tenant.reported.as_ref() != Some(&plan.condition) {
            tenant.reported = Some(plan.condition.clone());
            self.effects.push(SchedulerEffect::Report(name.clone(), plan.condition));
        }
        if plan.should_close {
            self.close(name);
        } else if plan.should_inspect {
            self.effects.push(SchedulerEffect::Inspect(name.clone(), tenant.start_inspection(false, self.clocks)));
            self.advance(name);
        }
    }

    fn start_inspections(&mut self) {
        for (queue, limit) in [(Queue::Inspection, INSPECTIONS), (Queue::RoutineInspection, BACKGROUND_INSPECTIONS)] {
            while self.inspections < limit
                && let Some((_, name)) = self.queues.first(queue)
                && let Some(tenant) = self.tenants.get_mut(&name)
            {
                let could_open = self.open.len() < self.max_open && self.unavailable.is_empty();
                self.effects
                    .push(SchedulerEffect::Inspect(name.clone(), tenant.start_inspection(could_open, self.clocks)));
                self.inspections += 1;
                self.advance(&name);
            }
        }
    }

    fn schedule_tick(&mut self) {
        let Some(next) = self.queues.next_timer() else { return };
        let at = next.min(self.clocks.monotonic + MAX_TIMER_DELAY);
        if self.wake_at.is_none_or(|requested| at < requested) {
            self.wake_at = Some(at);
            self.effects.push(SchedulerEffect::WakeAt(at));
        }
    }
}
