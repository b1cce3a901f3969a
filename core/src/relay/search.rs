//! The search of a stream for messages whose outcome is unknown.
//!
//! A message is identified by its id and payload, never by its subject: a subject mapping or a stream's subject transform
//! can store it under any subject, and a client cannot see the server's mappings. So a message is missing only if it is
//! nowhere between its floor and the end of the stream.
//!
//! The caller reads the stream from [`Search::next`] on, passes the messages to [`Search::compare`] and reports its progress
//! with [`Search::advance`]. An [`Index`] lets several searches share one pass over the stream.

mod index;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::RangeInclusive;

use crate::relay::answers::difference;
use crate::relay::stream::{Sought, Whereabouts};

pub use index::{Index, Location};

/// The state of one search.
#[derive(Debug)]
pub struct Search<'a> {
    sought: &'a [Sought],
    /// The last sequence of the stream when the search began.
    last: u64,
    /// For each sought message, the sequence after its floor.
    floors: Vec<u64>,
    /// For each sought message, the lowest sequence that no earlier search has ruled out.
    starts: Vec<u64>,
    /// Positions in `sought` of the messages that are not found yet, by message id.
    open: HashMap<&'a str, Vec<usize>>,
    /// Nothing below this sequence remains to be read.
    cursor: u64,
    /// Sequences with a sought id that need not be read again.
    compared: HashSet<u64>,
    places: Vec<Whereabouts>,
}

/// What a search with an [`Index`] needs next.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Read these messages, and pass each to [`Search::compare`] or [`Search::dismiss`].
    Fetch(Vec<Location>),
    /// Read the start of this range, and record it in the index.
    Scan(RangeInclusive<u64>),
    /// The result is complete.
    Done,
}

impl<'a> Search<'a> {
    /// Starts a search of the stream that was created at `created` and ends at `last`.
    pub fn new(created: &str, last: u64, sought: &'a [Sought]) -> Self {
        // A floor is void if the stream was re-created or has lost its last messages.
        let start = |one: &Sought| if one.stream_created == created && one.floor <= last { one.floor + 1 } else { 1 };
        let floors: Vec<u64> = sought.iter().map(start).collect();
        let mut open: HashMap<&str, Vec<usize>> = HashMap::new();
        for (position, one) in sought.iter().enumerate() {
            open.entry(&one.msg_id).or_default().push(position);
        }
        let places = vec![Whereabouts::Missing; sought.len()];
        Self { sought, last, starts: floors.clone(), floors, open, cursor: 1, compared: HashSet::new(), places }
    }

    /// The next sequence to read, or `None` if the result is complete.
    pub fn next(&self) -> Option<u64> {
        let lowest = self.unfound().map(|position| self.starts[position]).min()?;
        Some(lowest.max(self.cursor)).filter(|next| *next <= self.last)
    }

    /// Records that every message from [`Search::next`] up to, but not including, `next` was compared.
    pub fn advance(&mut self, next: u64) {
        self.cursor = self.cursor.max(next);
    }

    /// Compares a stored message with the sought ones.
    ///
    /// Another payload under a sought id does not end the search: the right one may follow after the duplicate window.
    pub fn compare(&mut self, stream_seq: u64, msg_id: &str, body: &[u8]) {
        let Some(positions) = self.open.get_mut(msg_id) else { return };
        self.compared.insert(stream_seq);
        positions.retain(|&position| {
            let place = &mut self.places[position];
            let Some(detail) = difference(body, &self.sought[position].event) else {
                *place = Whereabouts::Stored { stream_seq };
                return false;
            };
            if *place == Whereabouts::Missing {
                *place = Whereabouts::Differs { stream_seq, detail };
            }
            true
        });
        if positions.is_empty() {
            self.open.remove(msg_id);
        }
    }

    /// Records that a message from [`Step::Fetch`] needs no further attention, for instance because it no longer exists.
    pub fn dismiss(&mut self, stream_seq: u64) {
        self.compared.insert(stream_seq);
    }

    /// The subjects that the remaining messages were published to, each with the lowest sequence to read. They are a
    /// shortcut to a stored message, and prove nothing about a missing one.
    pub fn subjects(&self) -> BTreeMap<String, u64> {
        let mut subjects = BTreeMap::new();
        for position in self.unfound() {
            for subject in &self.sought[position].subjects {
                let start = subjects.entry(subject.clone()).or_insert(u64::MAX);
                *start = self.starts[position].min(*start);
            }
        }
        subjects
    }

    /// Decides what to read next, skipping what the index covers.
    pub fn step(&mut self, index: &Index) -> Step {
        let mut candidates: Vec<Location> = self.open.keys().flat_map(|id| index.locations(id)).collect();
        candidates.retain(|location| !self.compared.contains(&location.stream_seq));
        if !candidates.is_empty() {
            return Step::Fetch(candidates);
        }
        let Some(gap) = self.next().and_then(|next| index.first_gap(next, self.last)) else { return Step::Done };
        self.advance(*gap.start());
        Step::Scan(gap)
    }

    /// Saves the progress of an unfinished search, so that it survives when the index runs out of room.
    pub fn suspend(&self, index: &mut Index) {
        for position in self.unfound().filter(|position| self.places[*position] == Whereabouts::Missing) {
            index.save_absence(
                &self.sought[position].msg_id,
                self.floors[position]..self.starts[position].max(self.cursor),
            );
        }
    }

    /// Continues where earlier searches for the same messages were suspended.
    pub fn resume(&mut self, index: &mut Index) {
        for (id, positions) in &self.open {
            let Some(absent) = index.take_absence(id) else { continue };
            for &position in positions.iter().filter(|position| absent.contains(&self.floors[**position])) {
                self.starts[position] = absent.end;
            }
        }
    }

    /// The result for each sought message, in order.
    pub fn into_places(self) -> Vec<Whereabouts> {
        self.places
    }

    fn unfound(&self) -> impl Iterator<Item = usize> {
        self.open.values().flatten().copied()
    }
}
