//! The clock, the event queue, and a daemon that performs the scheduler's effects.

use std::collections::{BTreeMap, BTreeSet};

use outboxd_event::Millis;
use outboxd_event::time::Clocks;
use outboxd_tenants::scheduler::{CloseOutcome, Scheduler, SchedulerEffect, SchedulerInput};
use outboxd_tenants::types::{Condition, FileNotice, FileState, Inspection, Ownership};

use super::super::rng::Rng;
use super::super::runner::{Scenario, Violation};
use super::files::{File, name};
use super::oracle::{InjectedBug, Invariant};
use super::plan::{Action, SeedPlan, Step, TenantPhase};

/// The time after the last step by which everything must be published.
const RECOVERY_TIME: Millis = 400_000;

/// The number of events that a relay publishes at a time.
const BATCH: usize = 64;

#[derive(Debug)]
pub(super) enum Event {
    Step(Step),
    Unlock {
        inode: u64,
    },
    Notice(FileNotice),
    Tick,
    /// An inspection takes its snapshot.
    Read(usize),
    Inspected(usize, Inspection),
    /// The relay of an open file publishes a batch.
    Work(usize),
    Closed(usize),
}

impl Event {
    /// Returns the tenant whose inspection or opening this event is part of.
    fn tenant(&self) -> Option<usize> {
        match self {
            Event::Read(tenant) | Event::Inspected(tenant, _) | Event::Work(tenant) | Event::Closed(tenant) => {
                Some(*tenant)
            }
            Event::Step(_) | Event::Unlock { .. } | Event::Notice(_) | Event::Tick => None,
        }
    }
}

#[derive(Debug)]
pub(super) struct Opening {
    /// `None` if the file was no longer the one that had been inspected.
    inode: Option<u64>,
    pub(super) source: u64,
    is_closing: bool,
    has_published: bool,
}

pub(super) struct Simulator {
    pub(super) max_open: usize,
    pub(super) checkpoints: bool,
    pub(super) rng: Rng,
    pub(super) now: Millis,
    pub(super) clock_offset: Millis,
    pub(super) files: Vec<Option<File>>,
    pub(super) is_outage: bool,
    pub(super) is_suspended: bool,
    pub(super) requested: BTreeSet<usize>,
    pub(super) open: BTreeMap<usize, Opening>,
    pub(super) inspecting: BTreeSet<usize>,
    pub(super) conditions: BTreeMap<usize, Condition>,
    /// When the daemon last did something for each tenant.
    pub(super) last_effect: BTreeMap<usize, Millis>,
    pub(super) is_drained: bool,
    pub(super) bug: Option<InjectedBug>,
    pub(super) violation: Option<Violation<Invariant>>,
    pub(super) injected: Vec<(Action, Option<TenantPhase>)>,
    pub(super) trace: Option<Vec<String>>,
    start_time: Millis,
    scheduler: Scheduler,
    events: BTreeMap<(Millis, u64), Event>,
    tick: Option<(Millis, u64)>,
    last_id: u64,
    last_step_at: Millis,
}

impl Simulator {
    pub(super) fn new(plan: SeedPlan, scenario: &Scenario, bug: Option<InjectedBug>, traced: bool) -> Self {
        let clocks = Clocks { system: 1_000_000, monotonic: 0 };
        let mut world = Self {
            max_open: plan.max_open,
            checkpoints: plan.checkpoints,
            rng: Rng::new(!scenario.seed),
            now: clocks.monotonic,
            clock_offset: clocks.system,
            files: (1..=plan.tenants as u64).map(|inode| Some(File::from_template(inode))).collect(),
            is_outage: false,
            is_suspended: false,
            requested: BTreeSet::new(),
            open: BTreeMap::new(),
            inspecting: BTreeSet::new(),
            conditions: BTreeMap::new(),
            last_effect: BTreeMap::new(),
            is_drained: false,
            bug,
            violation: None,
            injected: Vec::new(),
            trace: traced.then(Vec::new),
            start_time: plan.start_time,
            scheduler: Scheduler::new(plan.max_open, clocks),
            events: BTreeMap::new(),
            tick: None,
            last_id: plan.tenants as u64,
            last_step_at: plan.steps.last().map_or(0, |step| step.at),
        };
        for (index, step) in plan.steps.into_iter().enumerate() {
            if scenario.only.as_ref().is_none_or(|only| only.contains(&index)) {
                world.after(step.at, Event::Step(step));
            }
        }
        world.restart();
        world
    }

    pub(super) fn run_to_end(&mut self) {
        self.run_until(self.last_step_at + 1);
        self.heal();
        self.run_until(self.now + RECOVERY_TIME);
        self.check_recovery();
        self.input(SchedulerInput::Drain);
        self.run_until(self.now + 1_000);
        self.check(self.is_drained, Invariant::Drained, || "the scheduler has not drained".into());
    }

    fn run_until(&mut self, end: Millis) {
        while self.violation.is_none()
            && let Some(entry) = self.events.first_entry().filter(|entry| entry.key().0 <= end)
        {
            let ((at, _), event) = entry.remove_entry();
            self.now = at;
            self.handle(event);
        }
        self.now = end;
    }

    pub(super) fn system_time(&self) -> Millis {
        self.now + self.clock_offset
    }

    fn clocks(&self) -> Clocks {
        Clocks { system: self.system_time(), monotonic: self.now }
    }

    pub(super) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(super) fn after(&mut self, delay: Millis, event: Event) -> (Millis, u64) {
        let key = (self.now + delay, self.next_id());
        self.events.insert(key, event);
        key
    }

    fn within(&mut self, longest: Millis, event: Event) {
        let delay = self.rng.between(1, longest);
        self.after(delay, event);
    }

    fn log(&mut self, line: impl FnOnce() -> String) {
        if let Some(trace) = &mut self.trace {
            trace.push(format!("{:>7} {}", self.now, line()));
        }
    }

    pub(super) fn phase(&self, tenant: usize) -> Option<TenantPhase> {
        match self.open.get(&tenant) {
            Some(opening) if opening.is_closing => Some(TenantPhase::Closing),
            Some(_) => Some(TenantPhase::Open),
            None => self.inspecting.contains(&tenant).then_some(TenantPhase::Inspecting),
        }
    }

    fn drops_notice(&self, tenant: usize) -> bool {
        let is_commit = self.files[tenant].as_ref().is_some_and(|file| file.lock.is_some());
        let has_bug = self.bug == Some(InjectedBug::NoticeDuringInspectionIsDropped);
        has_bug && is_commit && self.phase(tenant) == Some(TenantPhase::Inspecting)
    }

    /// Starts a daemon that remembers nothing.
    pub(super) fn restart(&mut self) {
        self.events.retain(|_, event| matches!(event, Event::Step(_) | Event::Unlock { .. }));
        let extra_slots = usize::from(self.bug == Some(InjectedBug::OneSlotTooMany));
        self.scheduler = Scheduler::new(self.max_open + extra_slots, self.clocks());
        (self.open, self.inspecting, self.requested, self.conditions) = Default::default();
        for tenant in 0..self.files.len() {
            if self.files[tenant].is_some() {
                self.within(5, Event::Notice(FileNotice::Listed(name(tenant))));
            }
        }
        self.after(6, Event::Notice(FileNotice::ListingComplete));
        self.set_outage(self.is_outage);
        self.set_suspended(self.is_suspended);
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Step(step) => {
                self.log(|| format!("{step:?}"));
                self.injected.push((step.action, self.phase(step.tenant)));
                self.apply(step);
            }
            Event::Unlock { inode } => {
                self.files.iter_mut().flatten().filter(|file| file.inode == inode).for_each(File::unlock);
            }
            Event::Notice(FileNotice::Changed(tenant)) if self.drops_notice(tenant.parse().unwrap()) => {}
            Event::Notice(notice) => self.input(SchedulerInput::Notice(notice)),
            Event::Tick => self.input(SchedulerInput::Tick),
            Event::Read(tenant) => {
                if let Some(file) = self.files[tenant].as_mut()
                    && !self.open.contains_key(&tenant)
                {
                    file.checkpoint_if_idle(self.now);
                }
                let file = self.files[tenant].as_ref();
                let inspection = file.map_or(Inspection::Missing, |file| file.inspect(tenant, self.system_time()));
                let inspection = self.bug.map_or(inspection.clone(), |bug| bug.distort(inspection));
                self.within(4, Event::Inspected(tenant, inspection));
            }
            Event::Inspected(tenant, inspection) => {
                self.inspecting.remove(&tenant);
                self.input(SchedulerInput::Inspected(name(tenant), inspection));
            }
            Event::Work(tenant) => self.work(tenant),
            Event::Closed(tenant) => {
                let has_published = self.open[&tenant].has_published;
                self.finish_opening(
                    tenant,
                    if has_published { CloseOutcome::Progress } else { CloseOutcome::NoProgress },
                );
            }
        }
    }

    pub(super) fn input(&mut self, input: SchedulerInput) {
        self.log(|| format!("> {input:?}"));
        for effect in self.scheduler.step(input, self.clocks()) {
            self.log(|| format!("  < {effect:?}"));
            self.check_effect(&effect);
            self.perform(effect);
        }
    }

    fn perform(&mut self, effect: SchedulerEffect) {
        match effect {
            SchedulerEffect::Inspect(tenant, _) => {
                let tenant = tenant.parse().unwrap();
                self.inspecting.insert(tenant);
                self.last_effect.insert(tenant, self.now);
                self.within(4, Event::Read(tenant));
            }
            SchedulerEffect::Open(tenant, state) => self.open_file(tenant.parse().unwrap(), &state),
            SchedulerEffect::Close(tenant) => {
                let tenant = tenant.parse().unwrap();
                self.open.entry(tenant).and_modify(|opening| opening.is_closing = true);
                self.within(30, Event::Closed(tenant));
            }
            SchedulerEffect::Report(tenant, condition) => {
                drop(self.conditions.insert(tenant.parse().unwrap(), condition))
            }
            SchedulerEffect::Forget(tenant) => drop(self.conditions.remove(&tenant.parse().unwrap())),
            SchedulerEffect::WakeAt(at) => {
                let key = self.after(at - self.now, Event::Tick);
                self.tick.replace(key).and_then(|previous| self.events.remove(&previous));
            }
            SchedulerEffect::Drained => self.is_drained = true,
        }
    }

    /// Opens a file and stores its name, provided that it is still as it was inspected.
    fn open_file(&mut self, tenant: usize, expected: &FileState) {
        let new_source = self.next_id();
        let is_expected = |file: &&mut File| {
            *file.source.to_string() == *expected.source && file.ownership(tenant) == expected.ownership
        };
        let mut opening = Opening { inode: None, source: new_source, is_closing: false, has_published: false };
        if let Some(file) = self.files[tenant].as_mut().filter(is_expected) {
            if expected.ownership == Ownership::Unpublished {
                file.source = new_source;
            }
            file.stored_name = Some(tenant);
            opening.inode = Some(file.inode);
            opening.source = file.source;
        }
        self.check_source(tenant, opening.source);
        self.open.insert(tenant, opening);
        self.after(self.start_time, Event::Work(tenant));
    }

    fn work(&mut self, tenant: usize) {
        let now = self.system_time();
        let is_outage = self.is_outage;
        let opening = self.open.get_mut(&tenant).unwrap();
        let Some(file) = self.files[tenant].as_mut().filter(|file| Some(file.inode) == opening.inode) else {
            return self.finish_opening(tenant, CloseOutcome::Failure);
        };
        if opening.is_closing {
            return;
        }
        let is_possible = !is_outage && !file.is_rejected && !file.is_damaged && file.lock.is_none();
        if is_possible && file.pending.extract_if(.., |due| *due <= now).take(BATCH).count() > 0 {
            file.has_published = true;
            opening.has_published = true;
            // The daemon's own writes are announced too, and are missing only if the watcher polls.
            if !self.rng.one_in(4) {
                self.notify(tenant);
            }
        }
        self.within(if is_possible { 60 } else { 500 }, Event::Work(tenant));
    }

    pub(super) fn finish_opening(&mut self, tenant: usize, outcome: CloseOutcome) {
        if self.open.remove(&tenant).is_some() {
            self.events.retain(|_, event| event.tenant() != Some(tenant));
            self.inspecting.remove(&tenant);
            self.input(SchedulerInput::Closed(name(tenant), outcome));
        }
    }
}
