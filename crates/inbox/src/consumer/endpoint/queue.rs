//! The events that are ready for HTTP delivery, grouped by what is known about them.
//!
//! It holds only row ids, so [`limits::INBOX_WAITING`] bounds its size.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use crate::types::MAX_RETRY_DELAY;
use outboxd_event::backoff::doubled;
use outboxd_event::limits;

/// A part of the queue from which the next event can be taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Group {
    /// The oldest untried event.
    Oldest,
    /// The newest untried event.
    Newest,
    /// The newest of the events that were offered since the application began to refuse events.
    Arrival,
    /// An event that has failed before.
    Retry,
    /// An event that has failed before, and may have crashed the application.
    Isolated,
}

impl Group {
    pub(super) const ALL: [Group; 5] = [Group::Arrival, Group::Oldest, Group::Newest, Group::Retry, Group::Isolated];

    pub(super) fn is_untried(self) -> bool {
        matches!(self, Group::Oldest | Group::Newest | Group::Arrival)
    }
}

/// A failure that either the event or the application may have caused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Suspicion {
    TimedOut,
    Ambiguous,
}

/// The failed deliveries of one event.
#[derive(Debug)]
struct History {
    tries: u32,
    delay: Duration,
    suspicion: Option<Suspicion>,
    /// The number of responses from the application at the time of the last failure.
    responses: u64,
    is_queued: bool,
}

#[derive(Debug, Default)]
pub(super) struct DeliveryQueue {
    backlog: BTreeSet<i64>,
    arrivals: BTreeSet<i64>,
    /// Failed events by the end of their delay. They then move to `retries` or `isolated`.
    delayed: BTreeSet<(Instant, i64)>,
    /// Events by their number of tries, so that one that failed once goes before those that always fail.
    retries: BTreeSet<(u32, i64)>,
    isolated: BTreeSet<(u32, i64)>,
    history: HashMap<i64, History>,
}

impl DeliveryQueue {
    /// Adds an event unless it is queued already.
    pub(super) fn offer(&mut self, event: i64, is_arrival: bool) {
        match self.history.get(&event) {
            Some(history) if history.is_queued => {}
            Some(_) => self.make_due(event),
            None if self.backlog.contains(&event) || self.arrivals.contains(&event) => {}
            None => {
                let untried = if is_arrival { &mut self.arrivals } else { &mut self.backlog };
                untried.insert(event);
            }
        }
    }

    pub(super) fn has(&self, group: Group) -> bool {
        match group {
            Group::Oldest | Group::Newest => !self.backlog.is_empty(),
            Group::Arrival => !self.arrivals.is_empty(),
            Group::Retry => !self.retries.is_empty(),
            Group::Isolated => !self.isolated.is_empty(),
        }
    }

    /// Returns whether a failure of the event has been recorded here.
    pub(super) fn has_history(&self, event: i64) -> bool {
        self.history.contains_key(&event)
    }

    /// Returns whether a failed event waits here for its next try.
    pub(super) fn has_failed_events(&self) -> bool {
        !self.delayed.is_empty() || self.has(Group::Retry) || self.has(Group::Isolated)
    }

    pub(super) fn take(&mut self, group: Group) -> Option<i64> {
        let event = match group {
            Group::Oldest => self.backlog.pop_first()?,
            Group::Newest => self.backlog.pop_last()?,
            Group::Arrival => self.arrivals.pop_last()?,
            Group::Retry => self.retries.pop_first()?.1,
            Group::Isolated => self.isolated.pop_first()?.1,
        };
        if let Some(history) = self.history.get_mut(&event) {
            history.is_queued = false;
        }
        Some(event)
    }

    pub(super) fn move_arrivals_to_backlog(&mut self) {
        self.backlog.extend(std::mem::take(&mut self.arrivals));
    }

    /// Returns whether the event is under suspicion, and the application has responded since its last failure.
    pub(super) fn was_singled_out(&self, event: i64, responses: u64) -> bool {
        self.history.get(&event).is_some_and(|history| history.suspicion.is_some() && history.responses < responses)
    }

    /// Returns whether the event has failed, but not since the application's response with this number.
    pub(super) fn last_failed_before(&self, event: i64, response: u64) -> bool {
        self.history.get(&event).is_some_and(|history| history.responses < response)
    }

    /// Records a failed delivery. The event's delay grows only if the application has responded in the meantime, so
    /// an outage leaves no long delays behind.
    pub(super) fn record_failure(&mut self, event: i64, suspicion: Option<Suspicion>, responses: u64) {
        if self.history.len() as u64 >= 2 * limits::INBOX_WAITING {
            // Most of them are dead letters by now. Forgetting another one only gives it an extra attempt.
            self.history.retain(|_, history| history.is_queued);
        }
        let first = History { tries: 0, delay: limits::PROBE_INTERVAL, suspicion, responses, is_queued: false };
        let history = self.history.entry(event).or_insert(first);
        if history.responses < responses {
            history.delay = doubled(history.delay, 1, MAX_RETRY_DELAY);
        }
        history.tries = history.tries.saturating_add(1);
        history.suspicion = suspicion.or(history.suspicion);
        history.responses = responses;
    }

    /// Queues a failed event again, for after its delay.
    pub(super) fn retry_later(&mut self, event: i64, now: Instant) {
        if let Some(history) = self.history.get_mut(&event) {
            history.is_queued = true;
            self.delayed.insert((now + history.delay, event));
        }
    }

    pub(super) fn forget(&mut self, event: i64) {
        self.history.remove(&event);
    }

    /// Returns when the next delay ends.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.delayed.first().map(|(due, _)| *due)
    }

    pub(super) fn end_delays(&mut self, now: Instant) {
        while self.next_due().is_some_and(|due| due <= now)
            && let Some((_, event)) = self.delayed.pop_first()
        {
            self.make_due(event);
        }
    }

    fn make_due(&mut self, event: i64) {
        let Some(history) = self.history.get_mut(&event) else { return };
        history.is_queued = true;
        let due = if history.suspicion == Some(Suspicion::Ambiguous) { &mut self.isolated } else { &mut self.retries };
        due.insert((history.tries, event));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_and_keeps_queued_events() {
        let mut queue = DeliveryQueue::default();
        let now = Instant::now();
        queue.record_failure(0, None, 0);
        queue.retry_later(0, now);
        for dead_letter in 1..3 * limits::INBOX_WAITING as i64 {
            queue.record_failure(dead_letter, None, 0);
        }
        assert!(queue.history.len() as u64 <= 2 * limits::INBOX_WAITING);
        queue.end_delays(now + MAX_RETRY_DELAY);
        assert_eq!(queue.take(Group::Retry), Some(0));
    }
}
