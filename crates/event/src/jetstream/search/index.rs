//! A cache of what earlier searches have read from a stream.
//!
//! After a crash, in-doubt events are looked up in many small groups, and each group would read the same part of the
//! stream. The index records where that part holds messages of our source, or of all sources if several are looked up.
//! When it is full, it starts over.
//!
//! An index outlives its connection. The next connection may reach a stream that has lost messages and reused their
//! sequences, so the index is used again only if the newest message that it has seen is unchanged.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::{Range, RangeInclusive};

use crate::Millis;
use crate::jetstream::types::LookupRequest;

/// The maximum number of entries of each kind that an index keeps, about 10 MB in all.
pub(super) const CAPACITY: usize = 100_000;

/// How many ends of the stream are kept, and the shortest time between two of them.
const MAX_ENDS: usize = 10_000;
const END_INTERVAL: Millis = 1_000;

/// A message can be this much older than a state of the stream that lacks it, since it gets its time before it is stored.
const STORE_DELAY: Millis = 5_000;

/// Identifies a message. A sequence does not, because a stream that has lost its end reuses sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredAt {
    pub stream_seq: u64,
    /// The server's time, in nanoseconds since the Unix epoch.
    pub nanos: i64,
}

impl StoredAt {
    pub fn millis(self) -> Millis {
        self.nanos / 1_000_000
    }
}

/// Where the stream ended at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamEnd {
    /// When the stream's state was requested, on a monotonic clock.
    pub asked_at: Millis,
    pub last_seq: u64,
    /// The server's time of the response.
    pub server_time: Millis,
}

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
    /// The message with the highest sequence that was read.
    newest: Option<StoredAt>,
    /// In ascending order.
    ends: Vec<StreamEnd>,
    /// Whether an earlier connection has read some of it.
    is_inherited: bool,
    is_verified: bool,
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
            newest: None,
            ends: Vec::new(),
            is_inherited: false,
            is_verified: true,
        }
    }

    /// Creates the empty index that replaces this one, which does not [apply](Self::applies_to) to these messages.
    ///
    /// A second source in the same stream leads to an index of all sources. Tenants would otherwise evict each other's
    /// progress, and could all time out for ever.
    #[must_use]
    pub fn successor(&self, created: &str, requests: &[LookupRequest]) -> Self {
        let index = Self::new(created, requests);
        let has_other_source = self.stream_created == created && index.prefix != self.prefix;
        if has_other_source { Self { prefix: String::new(), ..index } } else { index }
    }

    /// Returns whether this index can be used to search that stream for these messages.
    pub fn applies_to(&self, created: &str, requests: &[LookupRequest]) -> bool {
        // The messages that a refill looks for can return anywhere in the stream.
        let applies = |request: &LookupRequest| {
            request.msg_id.starts_with(&self.prefix) && !(self.is_inherited && request.refill.is_some())
        };
        self.stream_created == created && requests.iter().all(applies)
    }

    /// Prepares the index for another connection, where [`SearchIndex::verify`] must precede its use.
    pub fn hand_on(&mut self) {
        let Some(newest) = self.newest else { return self.start_over() };
        // Nothing shows whether the empty sequences after the newest message have been reused.
        let end = newest.stream_seq + 1;
        self.covered.retain(|start, covered_end| {
            *covered_end = end.min(*covered_end);
            *start < end
        });
        for absent in self.absences.values_mut() {
            absent.end = absent.end.min(end);
        }
        self.highest = newest.stream_seq;
        self.is_inherited = true;
        self.is_verified = false;
    }

    /// Returns the sequence of the message that [`SearchIndex::verify`] needs, if the index is not verified.
    pub fn unverified_seq(&self) -> Option<u64> {
        self.newest.filter(|_| !self.is_verified).map(|newest| newest.stream_seq)
    }

    /// Empties the index unless `found`, the first message from [`SearchIndex::unverified_seq`] on, is the one that it
    /// has seen there.
    pub fn verify(&mut self, found: Option<StoredAt>) {
        self.is_verified = true;
        if found != self.newest || found.is_none_or(|found| found.nanos == 0) {
            self.start_over();
        }
    }

    fn start_over(&mut self) {
        let prefix = std::mem::take(&mut self.prefix);
        *self = Self { prefix, ..Self::new(&self.stream_created, &[]) };
    }

    /// Records where the stream ends.
    pub fn record_end(&mut self, end: StreamEnd) {
        let is_later = |last: &StreamEnd| end.asked_at >= last.asked_at + END_INTERVAL && end.last_seq >= last.last_seq;
        if self.ends.last().is_none_or(is_later) {
            if self.ends.len() == MAX_ENDS {
                self.ends.remove(0);
            }
            self.ends.push(end);
        }
    }

    /// Returns whether the index has described the stream without a break since the time `at`.
    pub(super) fn existed_at(&self, at: Millis) -> bool {
        self.ends.first().is_some_and(|end| end.asked_at <= at)
    }

    /// Returns a sequence above all messages that the stream had at the time `at`, if one is known. Reading that
    /// sequence too shows whether older messages have returned.
    pub(super) fn first_seq_after(&self, at: Millis) -> Option<u64> {
        let earlier = self.ends.partition_point(|end| end.asked_at < at);
        self.ends.get(earlier).map(|end| end.last_seq + 1)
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

    /// Declares that all messages from the sequence `from` up to this one are recorded.
    pub fn cover_until(&mut self, from: u64, message: StoredAt) {
        self.cover(from..message.stream_seq.saturating_add(1));
        if self.newest.is_none_or(|newest| newest.stream_seq < message.stream_seq) {
            self.newest = Some(message);
        }
        let below = self.ends.partition_point(|end| end.last_seq < message.stream_seq);
        if self.ends[..below].last().is_some_and(|end| message.millis() + STORE_DELAY < end.server_time) {
            // The stream lacked this message only for a while, so its ends in that time prove nothing.
            self.ends.clear();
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
