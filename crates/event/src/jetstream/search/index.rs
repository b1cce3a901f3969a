//! A cache of what earlier searches have read from a stream.
//!
//! After a crash, in-doubt events are looked up in many small groups, and each group would read the same part of the
//! stream. The index records where that part holds messages of our source, or of all sources if several are looked up.
//! When it is full, it starts over.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::{Range, RangeInclusive};

use crate::jetstream::types::LookupRequest;

/// The maximum number of entries of each kind that an index keeps, about 10 MB in all.
pub(super) const CAPACITY: usize = 100_000;

/// Where a message is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MessageLocation {
    pub stream_seq: u64,
    /// The total bytes of its subject, headers and payload.
    pub size: usize,
}

/// The locations of message IDs with a common prefix, within the scanned ranges of one stream.
#[derive(Debug)]
pub struct SearchIndex {
    stream_created: String,
    prefix: String,
    /// Keyed by the hash of the message ID. A collision only costs a read.
    locations: BTreeSet<(u64, MessageLocation)>,
    /// Start and exclusive end of the ranges whose messages are all recorded. They neither overlap nor touch.
    covered: BTreeMap<u64, u64>,
    /// For a message id, a range that does not hold it.
    absences: HashMap<String, Range<u64>>,
    /// The highest sequence that was ever covered.
    highest: u64,
}

impl SearchIndex {
    /// Creates an empty index for the source of these messages, in the stream that was created at `created`.
    pub fn new(created: &str, requests: &[LookupRequest]) -> Self {
        let source = requests.first().and_then(|request| request.msg_id.split_inclusive(':').next());
        let prefix = source.filter(|source| requests.iter().all(|request| request.msg_id.starts_with(source)));
        Self {
            stream_created: created.to_owned(),
            prefix: prefix.unwrap_or_default().to_owned(),
            locations: BTreeSet::new(),
            covered: BTreeMap::new(),
            absences: HashMap::new(),
            highest: 0,
        }
    }

    /// Creates the empty index that replaces this one, which does not [apply](Self::applies_to) to these messages.
    ///
    /// A second source in the same stream leads to an index of all sources. Tenants would otherwise evict each other's
    /// progress, and could all time out for ever.
    #[must_use]
    pub fn successor(&self, created: &str, requests: &[LookupRequest]) -> Self {
        let index = Self::new(created, requests);
        if self.stream_created == created { Self { prefix: String::new(), ..index } } else { index }
    }

    /// Returns whether this index can be used to search that stream for these messages.
    pub fn applies_to(&self, created: &str, requests: &[LookupRequest]) -> bool {
        self.stream_created == created && requests.iter().all(|request| request.msg_id.starts_with(&self.prefix))
    }

    /// Returns the highest sequence that was read. If the stream ends below it, the stream has lost messages and the
    /// index is invalid.
    pub fn highest(&self) -> u64 {
        self.highest
    }

    /// Empties a full index. Call it before a range is recorded, not between [`SearchIndex::record`] and
    /// [`SearchIndex::cover`].
    pub fn clear_if_full(&mut self) {
        if self.locations.len().max(self.covered.len()) >= CAPACITY {
            self.locations.clear();
            self.covered.clear();
        }
    }

    /// Records a stored message.
    pub fn record(&mut self, msg_id: &str, location: MessageLocation) {
        if msg_id.starts_with(&self.prefix) {
            self.locations.insert((hash(msg_id), location));
        }
    }

    /// Declares that all messages in this range are recorded.
    pub fn cover(&mut self, Range { mut start, mut end }: Range<u64>) {
        while let Some((&from, &to)) = self.covered.range(..=end).next_back().filter(|(_, to)| **to >= start) {
            self.covered.remove(&from);
            start = start.min(from);
            end = end.max(to);
        }
        self.covered.insert(start, end);
        self.highest = self.highest.max(end.saturating_sub(1));
    }

    /// Returns the first range within `from..=last` that is not covered.
    pub(crate) fn first_gap(&self, from: u64, last: u64) -> Option<RangeInclusive<u64>> {
        let start = self.covered.range(..=from).next_back().map_or(from, |(_, end)| from.max(*end));
        let end = self.covered.range(start..).next().map_or(last, |(next, _)| last.min(next.saturating_sub(1)));
        (start <= end).then_some(start..=end)
    }

    pub(super) fn locations(&self, msg_id: &str) -> impl Iterator<Item = MessageLocation> {
        let hash = hash(msg_id);
        let from_lowest = self.locations.range((hash, MessageLocation { stream_seq: 0, size: 0 })..);
        from_lowest.take_while(move |(other, _)| *other == hash).map(|(_, location)| *location)
    }

    pub(super) fn save_absence(&mut self, msg_id: &str, range: Range<u64>) {
        if self.absences.len() >= CAPACITY {
            self.absences.clear();
        }
        self.absences.insert(msg_id.to_owned(), range);
    }

    pub(super) fn take_absence(&mut self, msg_id: &str) -> Option<Range<u64>> {
        self.absences.remove(msg_id)
    }
}

fn hash(msg_id: &str) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(msg_id)
}
