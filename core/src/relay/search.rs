//! Searches a stream for in-doubt messages.
//!
//! A message is identified by its ID and payload, never by its subject. A subject mapping or a stream's subject
//! transform can store it under any subject, and a client cannot see the server's mappings. A message is therefore
//! missing only if it is nowhere between its lower bound and the end of the stream.
//!
//! The caller reads the stream from [`StreamSearch::next`] on, passes the messages to [`StreamSearch::compare`] and
//! reports its progress with [`StreamSearch::advance`]. A [`SearchIndex`] lets several searches share one pass over the
//! stream.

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
    /// For each request, the sequence after its lower bound.
    floors: Vec<u64>,
    /// For each request, the lowest sequence that no earlier search has ruled out.
    starts: Vec<u64>,
    /// Positions in `requests` of the messages that are not found yet, by message ID.
    open: HashMap<&'a str, Vec<usize>>,
    /// Nothing below this sequence remains to be read.
    cursor: u64,
    /// Sequences with a requested ID that need not be read again.
    compared: HashSet<u64>,
    places: Vec<Whereabouts>,
}

/// What a search with a [`SearchIndex`] needs next.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Read these messages, and pass each to [`StreamSearch::compare`] or [`StreamSearch::dismiss`].
    Fetch(Vec<Location>),
    /// Read the start of this range, and record it in the index.
    Scan(RangeInclusive<u64>),
    /// The result is complete.
    Done,
}

impl<'a> Search<'a> {
    /// Starts a search of the stream that was created at `created` and ends at `last_seq`.
    pub fn new(created: &str, last_seq: u64, requests: &'a [Sought]) -> Self {
        // A lower bound is invalid if the stream was re-created or has lost its last messages.
        let start = |request: &Sought| {
            if request.stream_created == created && request.floor <= last_seq { request.floor + 1 } else { 1 }
        };
        let first_seqs: Vec<u64> = requests.iter().map(start).collect();
        let mut remaining: HashMap<&str, Vec<usize>> = HashMap::new();
        for (position, request) in requests.iter().enumerate() {
            remaining.entry(&request.msg_id).or_default().push(position);
        }
        let results = vec![Whereabouts::Missing; requests.len()];
        Self {
            sought: requests,
            last: last_seq,
            starts: first_seqs.clone(),
            floors: first_seqs,
            open: remaining,
            cursor: 1,
            compared: HashSet::new(),
            places: results,
        }
    }

    /// Returns the next sequence to read, or `None` if the result is complete.
    pub fn next(&self) -> Option<u64> {
        let lowest = self.unfound().map(|position| self.starts[position]).min()?;
        Some(lowest.max(self.cursor)).filter(|next| *next <= self.last)
    }

    /// Records that every message from [`StreamSearch::next`] up to, but not including, `next` was compared.
    pub fn advance(&mut self, next: u64) {
        self.cursor = self.cursor.max(next);
    }

    /// Compares a stored message with the requested ones.
    ///
    /// A different payload under a requested ID does not end the search, because the right one may follow after the
    /// duplicate window.
    pub fn compare(&mut self, stream_seq: u64, msg_id: &str, body: &[u8]) {
        let Some(positions) = self.open.get_mut(msg_id) else { return };
        self.compared.insert(stream_seq);
        positions.retain(|&position| {
            let result = &mut self.places[position];
            let Some(detail) = difference(body, &self.sought[position].event) else {
                *result = Whereabouts::Stored { stream_seq };
                return false;
            };
            if *result == Whereabouts::Missing {
                *result = Whereabouts::Differs { stream_seq, detail };
            }
            true
        });
        if positions.is_empty() {
            self.open.remove(msg_id);
        }
    }

    /// Records that a message from [`SearchStep::Fetch`] can be skipped, for instance because it no longer exists.
    pub fn dismiss(&mut self, stream_seq: u64) {
        self.compared.insert(stream_seq);
    }

    /// Returns the subjects that the remaining messages were published to, each with the lowest sequence to read. They
    /// are a shortcut to a stored message, and prove nothing about a missing one.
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

    /// Returns the result of each request, in order.
    pub fn into_places(self) -> Vec<Whereabouts> {
        self.places
    }

    fn unfound(&self) -> impl Iterator<Item = usize> {
        self.open.values().flatten().copied()
    }
}
