//! The queues in which tenants wait, and their timers. A tenant is in at most one queue and has at most one timer.

use std::collections::{BTreeMap, BTreeSet};

use super::slots::WorkClass;
use crate::types::TenantName;
use outboxd_event::Millis;

/// What a tenant waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Queue {
    Inspection,
    /// An inspection that no new event is likely to depend on.
    RoutineInspection,
    Opening(WorkClass),
}

/// A tenant's entries in [`Queues`], by which they are found.
#[derive(Debug, Default)]
pub(super) struct Place {
    queue: Option<(Queue, Millis)>,
    /// The last entry in a queue for an opening, to which the tenant returns after an inspection.
    position: Option<(Queue, Millis)>,
    timer: Option<Millis>,
}

impl Place {
    /// Makes the tenant wait at the end of the queue for its next opening.
    pub(super) fn forget_position(&mut self) {
        self.position = None;
    }
}

/// Tenants, ordered by a monotonic time.
type Timeline = BTreeSet<(Millis, TenantName)>;

#[derive(Debug, Default)]
pub(super) struct Queues {
    waiting: BTreeMap<Queue, Timeline>,
    timers: Timeline,
}

impl Queues {
    /// Sets a tenant's queue and timer. It keeps its position if the queue is the same.
    pub(super) fn place(
        &mut self,
        name: &TenantName,
        place: &mut Place,
        queue: Option<Queue>,
        timer: Option<Millis>,
        now: Millis,
    ) {
        if place.queue.map(|(queue, _)| queue) != queue {
            let entry = queue.map(|queue| place.position.filter(|(last, _)| *last == queue).unwrap_or((queue, now)));
            if let Some((previous, since)) = std::mem::replace(&mut place.queue, entry) {
                self.waiting.entry(previous).or_default().remove(&(since, name.clone()));
            }
            if let Some((queue, since)) = entry {
                self.waiting.entry(queue).or_default().insert((since, name.clone()));
            }
            if let Some(Queue::Opening(_)) = queue {
                place.position = entry;
            }
        }
        if let Some(previous) = std::mem::replace(&mut place.timer, timer) {
            self.timers.remove(&(previous, name.clone()));
        }
        self.timers.extend(timer.map(|at| (at, name.clone())));
    }

    /// Returns the tenant that has waited longest, and since when.
    pub(super) fn first(&self, queue: Queue) -> Option<(Millis, TenantName)> {
        self.waiting.get(&queue)?.first().cloned()
    }

    pub(super) fn len(&self, queue: Queue) -> usize {
        self.waiting.get(&queue).map_or(0, Timeline::len)
    }

    pub(super) fn next_timer(&self) -> Option<Millis> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Removes a timer that has expired, and returns its tenant.
    pub(super) fn pop_timer(&mut self, now: Millis) -> Option<TenantName> {
        self.next_timer().filter(|at| *at <= now).and_then(|_| self.timers.pop_first()).map(|(_, name)| name)
    }
}
