//! Shares the limited number of open files among the tenants that have work.
//!
//! Backlogs get an eighth of the slots, and slow work and retries a quarter each, so that a tenant with a few new events
//! normally finds a free one. An open file gives up its slot only if another is waiting: at once if it is idle, and
//! otherwise at the end of its turn.

use super::queues::Queue;
use super::tenant::Phase;
use super::{Scheduler, SchedulerEffect};
use crate::types::TenantName;
use outboxd_event::Millis;

/// The number of files that may be starting at a time, and for how long one counts as starting. Opening a file mostly
/// takes CPU time, so more of them at once would only need more threads and memory.
const STARTS: usize = 6;
pub(super) const START_TIME: Millis = 60;

/// The kind of work for which a file is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum WorkClass {
    /// A few events, or an operator's request.
    Prompt,
    Backlog,
    /// Housekeeping, which first waits for a migration to end, or work for which an ordinary turn was not enough.
    Slow,
    /// Deliveries that a webhook refused in the last turn.
    Retry,
}

impl WorkClass {
    const ALL: [Self; 4] = [Self::Prompt, Self::Backlog, Self::Slow, Self::Retry];

    fn slots(self, total: usize) -> usize {
        match self {
            Self::Prompt => total,
            // A few backlogs keep the broker busy. More of them only make each one's transactions smaller.
            Self::Backlog => total.div_ceil(8),
            Self::Slow | Self::Retry => total.div_ceil(4),
        }
    }

    /// Returns how long a file may stay open while others wait.
    fn turn(self) -> Millis {
        if self == Self::Slow { 10_000 } else { 1_000 }
    }

    /// Returns how long later arrivals of the first class may overtake. The limit prevents starvation.
    fn patience(self) -> Millis {
        match self {
            Self::Prompt => 0,
            Self::Backlog => 1_000,
            Self::Slow | Self::Retry => 10_000,
        }
    }
}

/// A file that is open and not closing.
struct Occupant {
    name: TenantName,
    /// `None` if it is idle.
    class: Option<WorkClass>,
    /// Since when it is idle, or else since when it has its turn.
    since: Millis,
}

impl Scheduler {
    /// Opens the files that have waited longest, and makes room for the rest.
    pub(super) fn assign_slots(&mut self) {
        if WorkClass::ALL.iter().all(|class| self.queues.len(Queue::Opening(*class)) == 0) {
            return;
        }
        let mut occupants = self.occupants();
        let now = self.clocks.monotonic;
        let is_starting = |occupant: &&Occupant| occupant.class.is_some() && now < occupant.since + START_TIME;
        while self.open.len() < self.max_open
            && occupants.iter().filter(is_starting).count() < STARTS
            && let Some((class, name)) = self.next_to_open(&occupants)
        {
            self.open_file(&name);
            occupants.push(Occupant { name, class: Some(class), since: now });
        }
        let mut admissible = 0;
        for class in WorkClass::ALL {
            let waiting = self.queues.len(Queue::Opening(class));
            let excess = waiting.saturating_sub(self.room(class, &occupants));
            if class != WorkClass::Prompt {
                self.evict(&mut occupants, excess, |occupant| occupant.class == Some(class));
            }
            admissible += if class == WorkClass::Prompt { waiting } else { waiting.min(self.room(class, &occupants)) };
        }
        let missing = (occupants.len() + admissible.min(STARTS)).saturating_sub(self.max_open);
        self.evict(&mut occupants, missing, |_| true);
    }

    /// Returns the occupants in the order in which they give up their slots.
    fn occupants(&self) -> Vec<Occupant> {
        let occupant = |name: &TenantName| {
            let tenant = self.tenants.get(name)?;
            let Phase::Open { since, idle_since } = tenant.phase else { return None };
            let class = tenant.work_class(self.clocks, &self.unavailable);
            Some(Occupant { name: name.clone(), class, since: idle_since.or(tenant.started_late_at).unwrap_or(since) })
        };
        let mut occupants: Vec<_> = self.open.iter().filter_map(occupant).collect();
        occupants.sort_by_key(|occupant| (occupant.class.is_some(), occupant.since));
        occupants
    }

    fn room(&self, class: WorkClass, occupants: &[Occupant]) -> usize {
        let used = occupants.iter().filter(|occupant| occupant.class == Some(class)).count();
        class.slots(self.max_open).saturating_sub(used)
    }

    fn next_to_open(&self, occupants: &[Occupant]) -> Option<(WorkClass, TenantName)> {
        let classes = WorkClass::ALL.into_iter().filter(|class| self.room(*class, occupants) > 0);
        let heads = classes.filter_map(|class| Some((class, self.queues.first(Queue::Opening(class))?)));
        heads.min_by_key(|(class, (since, _))| since + class.patience()).map(|(class, (_, name))| (class, name))
    }

    /// Closes up to `count` of the selected occupants that are idle or have had their turn.
    fn evict(&mut self, occupants: &mut Vec<Occupant>, count: usize, is_selected: impl Fn(&Occupant) -> bool) {
        let now = self.clocks.monotonic;
        let may_go = |occupant: &mut Occupant| {
            is_selected(occupant) && occupant.class.is_none_or(|class| now - occupant.since >= class.turn())
        };
        for occupant in occupants.extract_if(.., may_go).take(count) {
            self.close(&occupant.name);
        }
    }

    fn open_file(&mut self, name: &TenantName) {
        if let Some(state) = self.tenants.get_mut(name).and_then(|tenant| tenant.open(self.clocks.monotonic)) {
            self.open.insert(name.clone());
            self.effects.push(SchedulerEffect::Open(name.clone(), state));
        }
        self.advance(name);
    }

    pub(super) fn close(&mut self, name: &TenantName) {
        if let Some(tenant) = self.tenants.get_mut(name).filter(|tenant| matches!(tenant.phase, Phase::Open { .. })) {
            tenant.phase = Phase::Closing;
            self.effects.push(SchedulerEffect::Close(name.clone()));
            self.advance(name);
        }
    }
}
