//! Finds the files that have disappeared with pending events, by comparing each inspection with the previous one.
//!
//! A file that is renamed, or restored in several steps, disappears too. It is therefore reported only if no file with
//! its events appears at about the same time. Times are monotonic.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::types::{FileState, Inspection, Ownership, Task, TenantName};
use outboxd_admin::reports::statistics::DatabaseStats;
use outboxd_event::{Millis, Seq};

/// How far apart the two names of a renamed file may be inspected.
const GRACE: Millis = 2_000;

/// A file that is gone, and its events with it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Departure {
    pub tenant: TenantName,
    /// The events that were pending when they were last counted, and at least one.
    pub pending: u64,
}

/// The files as they were last seen, and those that have come or gone recently.
#[derive(Debug, Default)]
pub struct Departures {
    present: BTreeMap<TenantName, LastSeen>,
    /// Both are ordered by their time.
    arrived: VecDeque<(Millis, TenantName, OutboxEnd)>,
    departed: VecDeque<(Millis, OutboxEnd, Departure)>,
}

#[derive(Debug)]
struct LastSeen {
    end: OutboxEnd,
    pending: u64,
    has_tasks: bool,
}

/// What identifies the events of a file.
#[derive(Clone, Debug)]
struct OutboxEnd {
    source: Arc<str>,
    last_seq: Seq,
}

impl OutboxEnd {
    fn includes(&self, other: &Self) -> bool {
        self.source == other.source && self.last_seq >= other.last_seq
    }

    /// A file gets a new source together with its tenant's name.
    fn is_continued_by(&self, state: &FileState) -> bool {
        (state.source == self.source || state.ownership == Ownership::Own) && state.last_seq >= self.last_seq
    }
}

/// Returns the events that are pending at the destination with the most.
pub fn backlog(stats: &DatabaseStats) -> u64 {
    stats.counts.webhooks.iter().map(|webhook| webhook.backlog.pending).fold(stats.counts.outbox.pending, u64::max)
}

impl Departures {
    /// Records an inspection, with the [`backlog`] if it has read the statistics.
    pub fn observe(&mut self, name: &TenantName, inspection: &Inspection, backlog: Option<u64>, now: Millis) {
        let state = match inspection {
            Inspection::Ready(state) => Some(state),
            Inspection::Missing | Inspection::Uninitialized => None,
            // It is probably still the same file, and its problem is reported.
            Inspection::Unavailable(_) | Inspection::Unusable(_) => return,
        };
        while self.arrived.front().is_some_and(|(at, ..)| now - at > GRACE) {
            self.arrived.pop_front();
        }
        let mut previous = self.present.remove(name);
        if let Some(gone) = previous.take_if(|seen| !state.is_some_and(|state| seen.end.is_continued_by(state))) {
            self.depart(name, gone, now);
        }
        let Some(state) = state else { return };
        let end = OutboxEnd { source: state.source.clone(), last_seq: state.last_seq };
        if previous.is_none() {
            self.departed.retain(|(_, gone, _)| !end.includes(gone));
            self.arrived.push_back((now, name.clone(), end.clone()));
        }
        let has_tasks = state.tasks.iter().any(|(task, _)| *task != Task::Housekeeping);
        // Paused and blocked events cause no task, so their count stands unless tasks have just been finished.
        let estimate = previous.filter(|seen| has_tasks || !seen.has_tasks).map_or(0, |seen| seen.pending);
        let pending = backlog.unwrap_or(estimate.max(has_tasks.into()));
        self.present.insert(name.clone(), LastSeen { end, pending, has_tasks });
    }

    fn depart(&mut self, name: &TenantName, LastSeen { end, pending, .. }: LastSeen, now: Millis) {
        // A file that was found only a moment ago has an arrival of its own.
        let has_arrived = || self.arrived.iter().any(|(_, tenant, other)| tenant != name && other.includes(&end));
        if pending > 0 && !has_arrived() {
            self.departed.push_back((now + GRACE, end, Departure { tenant: name.clone(), pending }));
        }
    }

    /// Returns when [`take_due`](Self::take_due) has something to return.
    pub fn next_due(&self) -> Option<Millis> {
        self.departed.front().map(|(at, ..)| *at)
    }

    /// Returns the files that have not reappeared in time, each once.
    pub fn take_due(&mut self, now: Millis) -> Vec<Departure> {
        let due = self.departed.partition_point(|(at, ..)| *at <= now);
        self.departed.drain(..due).map(|(.., departure)| departure).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(source: &str, ownership: Ownership, last_seq: Seq, is_due: bool) -> Inspection {
        Inspection::Ready(FileState {
            source: source.into(),
            ownership,
            tasks: if is_due { vec![(Task::Publish, 0)] } else { Vec::new() },
            last_seq,
            has_backlog: false,
            locked_by: None,
            is_shared: false,
            needs_checkpoint: false,
        })
    }

    fn own(last_seq: Seq, is_due: bool) -> Inspection {
        file("s", Ownership::Own, last_seq, is_due)
    }

    /// Returns the counts that are reported if these inspections follow one that found three pending events in `a`.
    fn reported(inspections: &[(&str, Inspection, Option<u64>)]) -> Vec<u64> {
        let mut departures = Departures::default();
        departures.observe(&"a".into(), &own(5, true), Some(3), 0);
        for (name, inspection, backlog) in inspections {
            departures.observe(&(*name).into(), inspection, *backlog, 10);
        }
        assert_eq!(departures.take_due(GRACE), []);
        let due = departures.take_due(10 + GRACE);
        assert_eq!(departures.next_due(), None);
        due.iter().map(|departure| departure.pending).collect()
    }

    #[test]
    fn file_that_is_removed_or_replaced_is_reported() {
        let template = file("template", Ownership::Unpublished, 9, false);
        for successor in [Inspection::Missing, Inspection::Uninitialized, template, own(2, false)] {
            let locked = Inspection::Unavailable("locked".into());
            assert_eq!(reported(&[("a", locked, None), ("a", successor.clone(), None)]), [3], "{successor:?}");
        }
    }

    #[test]
    fn last_known_backlog_decides() {
        let gone = ("a", Inspection::Missing, None);
        assert_eq!(reported(&[("a", own(5, false), None), gone.clone()]), [0; 0], "published");
        assert_eq!(reported(&[("a", own(5, false), Some(0)), ("a", own(6, true), None), gone.clone()]), [1]);
        assert_eq!(reported(&[("a", own(5, false), Some(2)), ("a", own(5, false), None), gone]), [2], "paused");
    }

    #[test]
    fn file_that_keeps_its_events_is_not_reported() {
        let gone = ("a", Inspection::Missing, None);
        let renamed = ("b", file("s", Ownership::Moved { from: Some("a".into()) }, 5, true), None);
        assert_eq!(reported(&[gone.clone(), renamed.clone()]), [0; 0]);
        assert_eq!(reported(&[renamed, gone.clone()]), [0; 0]);
        assert_eq!(reported(&[gone, ("a", own(5, true), None)]), [0; 0], "put back");
        assert_eq!(reported(&[("a", file("new", Ownership::Own, 5, true), None)]), [0; 0], "a new source");
    }
}
