//! The invariants of the scheduler, and deliberate bugs that must violate them.

use outboxd_event::Millis;
use outboxd_tenants::scheduler::{INSPECTIONS, SchedulerEffect};
use outboxd_tenants::types::{Condition, FileState, Inspection, Ownership};

use super::super::runner::Violation;
use super::files::File;
use super::plan::TenantPhase;
use super::simulator::Simulator;

/// For how long at the end of a run the daemon must have left a file without work alone.
const QUIET_TIME: Millis = 10_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Invariant {
    /// T1 and T5: every event is published in the end.
    Published,
    /// T2: the uses of one file do not overlap.
    Exclusive,
    /// T3: the numbers of open files and of inspections are limited.
    Bounded,
    /// T4: no two open files have the same source.
    OneFilePerSource,
    /// T6: a file without work is closed and left alone.
    Quiet,
    /// T7: a file that is left alone has all its commits.
    Checkpointed,
    /// No file is inspected or opened during a maintenance of all tenants.
    Suspended,
    /// The last report of each tenant is true.
    Reported,
    /// A shutdown ends, and only when all files are closed.
    Drained,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InjectedBug {
    /// An inspection does not report the write lock, so a commit that is not visible yet is missed.
    WriteLockIsIgnored,
    /// This is the effect of clearing the dirty flag after the read instead of before it.
    NoticeDuringInspectionIsDropped,
    ScheduledEventsAreIgnored,
    LockedFileIsNotRetried,
    RecoveryIsNotReported,
    OneSlotTooMany,
    CheckpointIsForgotten,
}

impl InjectedBug {
    pub(super) const ALL: &[(Self, Invariant)] = &[
        (Self::WriteLockIsIgnored, Invariant::Published),
        (Self::NoticeDuringInspectionIsDropped, Invariant::Published),
        (Self::ScheduledEventsAreIgnored, Invariant::Published),
        (Self::LockedFileIsNotRetried, Invariant::Published),
        (Self::RecoveryIsNotReported, Invariant::Published),
        (Self::OneSlotTooMany, Invariant::Bounded),
        (Self::CheckpointIsForgotten, Invariant::Checkpointed),
    ];

    /// Returns what an inspection with this bug reports.
    pub(super) fn distort(self, inspection: Inspection) -> Inspection {
        match (self, inspection) {
            (Self::WriteLockIsIgnored, Inspection::Ready(state)) => {
                Inspection::Ready(FileState { locked_by: None, ..state })
            }
            (Self::ScheduledEventsAreIgnored, Inspection::Ready(mut state)) => {
                state.tasks.retain(|(_, due)| *due == 0);
                Inspection::Ready(state)
            }
            (Self::CheckpointIsForgotten, Inspection::Ready(state)) => {
                Inspection::Ready(FileState { needs_checkpoint: false, ..state })
            }
            (Self::LockedFileIsNotRetried, Inspection::Unavailable(reason)) => Inspection::Unusable(reason),
            (_, inspection) => inspection,
        }
    }
}

impl Simulator {
    pub(super) fn check(&mut self, holds: bool, invariant: Invariant, detail: impl FnOnce() -> String) {
        if !holds && self.violation.is_none() {
            self.violation = Some(Violation { invariant, detail: detail() });
        }
    }

    /// Checks that the scheduler may ask for this now.
    pub(super) fn check_effect(&mut self, effect: &SchedulerEffect) {
        let phase = |tenant: &str| self.phase(tenant.parse().unwrap());
        let closed_inspections = self.inspecting.iter().filter(|tenant| !self.open.contains_key(tenant)).count();
        let (is_exclusive, is_bounded) = match effect {
            SchedulerEffect::Inspect(tenant, _) if phase(tenant).is_none() => (true, closed_inspections < INSPECTIONS),
            SchedulerEffect::Inspect(tenant, _) => {
                (phase(tenant) == Some(TenantPhase::Open) && !self.inspecting.contains(&tenant.parse().unwrap()), true)
            }
            SchedulerEffect::Open(tenant, _) => (phase(tenant).is_none(), self.open.len() < self.max_open),
            SchedulerEffect::Close(tenant) => (phase(tenant) == Some(TenantPhase::Open), true),
            SchedulerEffect::Forget(tenant) => (phase(tenant).is_none(), true),
            SchedulerEffect::Report(..) | SchedulerEffect::WakeAt(_) | SchedulerEffect::Drained => (true, true),
        };
        self.check(is_exclusive, Invariant::Exclusive, || format!("{effect:?}"));
        self.check(is_bounded, Invariant::Bounded, || format!("{effect:?}"));
        let is_early = *effect == SchedulerEffect::Drained && !(self.open.is_empty() && self.inspecting.is_empty());
        let uses_file = matches!(effect, SchedulerEffect::Open(..) | SchedulerEffect::Inspect(..));
        self.check(!(self.is_suspended && uses_file), Invariant::Suspended, || format!("{effect:?}"));
        let is_late = self.is_drained && uses_file;
        self.check(!is_early && !is_late, Invariant::Drained, || format!("{effect:?}"));
    }

    pub(super) fn check_source(&mut self, tenant: usize, source: u64) {
        let rival = self.open.iter().find(|(_, opening)| opening.source == source).map(|(rival, _)| *rival);
        self.check(rival.is_none(), Invariant::OneFilePerSource, || format!("{tenant} has the source of {rival:?}"));
    }

    /// Checks the state long after the last fault.
    pub(super) fn check_recovery(&mut self) {
        let files = self.files.clone();
        let claim = |tenant: usize| {
            let file = files[tenant].as_ref().filter(|file| file.ownership(tenant) != Ownership::Unpublished);
            file.map(|file| file.source)
        };
        // Of the files with one source, exactly one is not held.
        let is_held = |tenant: usize, world: &Self| match world.conditions.get(&tenant) {
            Some(Condition::Duplicate { of }) => {
                let owner = of.parse().unwrap();
                let is_owner = !matches!(world.conditions.get(&owner), Some(Condition::Duplicate { .. }));
                is_owner && claim(tenant).is_some() && claim(owner) == claim(tenant)
            }
            _ => false,
        };
        let is_stuck = |file: &File| file.is_rejected && !file.pending.is_empty();
        let present = || files.iter().enumerate().filter_map(|(tenant, file)| Some((tenant, file.as_ref()?)));
        for (tenant, file) in present().filter(|(_, file)| !is_stuck(file)) {
            let left = file.pending.len();
            let is_done = file.pending.is_empty() || is_held(tenant, self);
            self.check(is_done, Invariant::Published, || format!("{tenant} has {left} pending events"));
        }
        for (tenant, file) in files.iter().enumerate().filter(|(_, file)| !file.as_ref().is_some_and(is_stuck)) {
            let last = self.last_effect.get(&tenant).copied().unwrap_or(0);
            let is_quiet = self.phase(tenant).is_none() && self.now - last > QUIET_TIME;
            self.check(is_quiet, Invariant::Quiet, || format!("{tenant} was last used at {last}"));
            let written_at = file.as_ref().and_then(|file| file.written_at);
            self.check(written_at.is_none(), Invariant::Checkpointed, || {
                format!("{tenant} was written at {written_at:?}")
            });
            let condition = self.conditions.get(&tenant).cloned();
            let is_twin = |other| other != tenant && claim(other) == claim(tenant) && !is_held(other, self);
            let has_twin = claim(tenant).is_some() && (0..files.len()).any(is_twin);
            let is_true = is_held(tenant, self) || !has_twin && condition == file.as_ref().map(|_| Condition::Idle);
            self.check(is_true, Invariant::Reported, || format!("{tenant} is reported as {condition:?}"));
        }
    }
}
