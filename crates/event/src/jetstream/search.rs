//! Searches a stream for in-doubt messages.
//!
//! A message is identified by its ID and payload, never by its subject. A subject mapping or a stream's subject
//! transform can store it under any subject, and a client cannot see the server's mappings. A message is therefore
//! missing only if it is nowhere between its lower bound and the end of the stream. An event that a stream has lost is
//! also looked for at its former sequences, and among the messages that are older than its refill.
//!
//! The caller reads the stream from [`StreamSearch::next`] on, passes the messages to [`StreamSearch::compare`] and
//! reports its progress with [`StreamSearch::advance`]. A [`SearchIndex`] lets several searches share one pass over the
//! stream, and [`AckedRanges`] keeps a refill from reading its own messages.
//!
//! If others publish faster than the link reads, each search up to the newest message is longer than the last. A request
//! can therefore let the search end where the stream ended at an earlier time, such as when its message could last arrive.

mod acked;
mod index;
mod skip;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use crate::Millis;
use crate::jetstream::ack::payload_difference;
use crate::jetstream::types::{LookupRequest, LookupResult};

pub use acked::{AckedRanges, may_skip_acked};
pub use index::{MessageLocation, SearchIndex, StoredAt, StreamEnd};
pub use skip::{Skip, is_worth_skipping};

/// The assumed size of the subject and the headers of a message that has not been read.
const HEADER_BYTES: usize = 1_024;

/// Returns the first sequence that may have a requested message, and the later ones that cannot.
fn scope(request: &LookupRequest, created: &str, last_seq: u64) -> (u64, Range<u64>) {
    // A lower bound is invalid if the stream was re-created or has lost its last messages.
    let is_bound_valid = request.stream_created == created && request.lower_bound <= last_seq;
    let first = if is_bound_valid { request.lower_bound + 1 } else { 1 };
    let Some(refill) = &request.refill else { return (first, 0..0) };
    match refill.search.as_ref().filter(|limit| limit.stream_created == created) {
        Some(limit) => (1, limit.last_seq.saturating_add(1)..first),
        None => (1, 0..0),
    }
}

fn before(now: Millis, time: Duration) -> Millis {
    now.saturating_sub(Millis::try_from(time.as_millis()).unwrap_or(Millis::MAX))
}

/// The state of one search.
#[derive(Debug)]
pub struct StreamSearch<'a> {
    requests: &'a [LookupRequest],
    created: String,
    /// The last sequence of the stream when the search began.
    last_seq: u64,
    /// On the clock of [`StreamEnd::asked_at`].
    started_at: Option<Millis>,
    /// The search may end where the stream ended at this time.
    earliest_end_at: Option<Millis>,
    /// For each request, the sequence after its lower bound.
    first_seqs: Vec<u64>,
    /// For each request, the lowest sequence that no earlier search has ruled out.
    starts: Vec<u64>,
    /// For each request, sequences above its start that cannot have the message, other than its former ones.
    skipped: Vec<Range<u64>>,
    /// Positions in `requests` of the messages that are not found yet, by message ID.
    remaining: HashMap<&'a str, Vec<usize>>,
    /// Nothing below this sequence remains to be read.
    cursor: u64,
    /// The first sequence that was skipped because an ack has named it.
    first_acked: Option<u64>,
    /// Sequences with a requested ID that need not be read again.
    compared: HashSet<u64>,
    results: Vec<LookupResult>,
}

/// What a search with a [`SearchIndex`] needs next.
#[derive(Debug, PartialEq, Eq)]
pub enum SearchStep {
    /// Read these messages, and pass each to [`StreamSearch::compare`] or [`StreamSearch::dismiss`].
    Fetch(Vec<MessageLocation>),
    /// Read the start of this range, and record it in the index.
    Scan(RangeInclusive<u64>),
    /// The result is complete.
    Done,
}

impl<'a> StreamSearch<'a> {
    /// Starts a search of the stream that was created at `created` and ends at `last_seq`.
    pub fn new(created: &str, last_seq: u64, requests: &'a [LookupRequest]) -> Self {
        let (first_seqs, skipped): (Vec<u64>, _) =
            requests.iter().map(|request| scope(request, created, last_seq)).unzip();
        let mut remaining: HashMap<&str, Vec<usize>> = HashMap::new();
        for (position, request) in requests.iter().enumerate() {
            remaining.entry(&request.msg_id).or_default().push(position);
        }
        let results = vec![LookupResult::Missing; requests.len()];
        Self {
            requests,
            created: created.to_owned(),
            last_seq,
            started_at: None,
            earliest_end_at: None,
            starts: first_seqs.clone(),
            first_seqs,
            skipped,
            remaining,
            cursor: 1,
            first_acked: None,
            compared: HashSet::new(),
            results,
        }
    }

    /// Lets the search end early, as far as its requests allow. `now` is on the clock of [`StreamEnd::asked_at`],
    /// and not before the requests were made.
    #[must_use]
    pub fn started_at(self, now: Millis) -> Self {
        // `None` is the minimum.
        let max_lag = self.requests.iter().map(|request| request.attempts.max_lag).min().flatten();
        Self { started_at: Some(now), earliest_end_at: max_lag.map(|time| before(now, time)), ..self }
    }

    /// Returns the next sequence to read, or `None` if the result is complete.
    pub fn next(&self) -> Option<u64> {
        let next_of = |position: usize| {
            let next = self.starts[position].max(self.cursor);
            if self.skipped[position].contains(&next) { self.skipped[position].end } else { next }
        };
        self.remaining_positions().map(next_of).min().filter(|next| *next <= self.last_seq)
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
        let Some(positions) = self.remaining.get_mut(msg_id) else { return };
        self.compared.insert(stream_seq);
        positions.retain(|&position| {
            let result = &mut self.results[position];
            let Some(detail) = payload_difference(body, &self.requests[position].payload) else {
                *result = LookupResult::Stored { stream_seq };
                return false;
            };
            if *result == LookupResult::Missing {
                *result = LookupResult::Collision { stream_seq, detail };
            }
            true
        });
        if positions.is_empty() {
            self.remaining.remove(msg_id);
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
        for position in self.remaining_positions() {
            for subject in &self.requests[position].subjects {
                let start = subjects.entry(subject.clone()).or_insert(u64::MAX);
                *start = self.starts[position].min(*start);
            }
        }
        subjects
    }

    /// Decides what to read next, skipping what the index covers. If the requests allow it, the acked sequences are
    /// skipped too.
    pub fn step(&mut self, index: &SearchIndex, acked: &AckedRanges) -> SearchStep {
        let none = AckedRanges::default();
        let may_skip = may_skip_acked(self.requests) && acked.describes(&self.created);
        let acked = if may_skip { acked } else { &none };
        let mut candidates: Vec<MessageLocation> = self.remaining.keys().flat_map(|id| index.locations(id)).collect();
        candidates.extend(self.former_locations(index, acked));
        candidates.retain(|location| !self.compared.contains(&location.stream_seq));
        if !candidates.is_empty() {
            return SearchStep::Fetch(candidates);
        }
        let early_end = self.earliest_end_at.and_then(|at| index.first_seq_after(at));
        let last = early_end.map_or(self.last_seq, |end| end.min(self.last_seq));
        while let Some(gap) = self.next().and_then(|next| index.first_gap(next, last)) {
            let start = *gap.start();
            self.advance(start);
            // The gap may start in a range that is skipped.
            if self.next() != Some(start) {
                continue;
            }
            let Some(end) = acked.end_of_range(start) else { return SearchStep::Scan(acked.shorten(gap)) };
            self.first_acked.get_or_insert(start);
            self.advance(end);
        }
        SearchStep::Done
    }

    /// Returns the former locations of lost events that neither the scan, the index nor an ack covers.
    fn former_locations(&self, index: &SearchIndex, acked: &AckedRanges) -> Vec<MessageLocation> {
        let mut locations = Vec::new();
        for position in self.remaining_positions() {
            let request = &self.requests[position];
            let former = request.refill.iter().flat_map(|refill| &refill.locations);
            for stream_seq in former.map(|location| location.stream_seq) {
                let is_unknown = self.skipped[position].contains(&stream_seq)
                    && acked.end_of_range(stream_seq).is_none()
                    && index.first_gap(stream_seq, stream_seq).is_some();
                if is_unknown {
                    locations.push(MessageLocation { stream_seq, size: request.payload.len() + HEADER_BYTES });
                }
            }
        }
        locations
    }

    /// Saves the progress of an unfinished search, so that it survives when the index runs out of room.
    pub fn suspend(&self, index: &mut SearchIndex) {
        // The next search for these messages may not be allowed to rely on acks.
        let read_until = self.first_acked.unwrap_or(self.cursor);
        for position in self.remaining_positions().filter(|position| self.results[*position] == LookupResult::Missing) {
            index.save_absence(
                &self.requests[position].msg_id,
                self.first_seqs[position]..self.starts[position].max(read_until),
            );
        }
    }

    /// Continues where earlier searches for the same messages were suspended, or have ruled out their earlier attempts.
    pub fn resume(&mut self, index: &mut SearchIndex) {
        for (id, positions) in &self.remaining {
            let Some(absent) = index.take_absence(id) else { continue };
            for &position in positions.iter().filter(|position| absent.contains(&self.first_seqs[**position])) {
                self.starts[position] = absent.end;
            }
        }
        for (request, start) in self.requests.iter().zip(&mut self.starts) {
            let Some((restart, now)) = request.attempts.restart.zip(self.started_at) else { continue };
            if index.existed_at(before(now, restart.age)) && restart.first.lower_bound <= self.last_seq {
                *start = (*start).max(restart.first.lower_bound + 1);
            }
        }
    }

    /// Returns the result of each request, in order.
    pub fn results(&self) -> &[LookupResult] {
        &self.results
    }

    fn remaining_positions(&self) -> impl Iterator<Item = usize> {
        self.remaining.values().flatten().copied()
    }
}
