//! Remembers the reads that got no response, across connections. The caller supplies the time.
//!
//! A message that is too large for the link ends the connection, or that of the leaf node, each time it is read. An
//! outage looks the same, but does not hit the same read every time. So a read counts as refused after
//! [`MAX_LOSSES`] failures, and is then repeated only once a minute, which keeps the connection up for other traffic.

use std::collections::VecDeque;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::history::RETRY_INTERVAL;
use crate::nats::api::{MAX_LOSSES, RequestError};

/// How many failed reads are remembered. The oldest one is forgotten first.
const CAPACITY: usize = 256;

/// What a read asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReadTarget {
    /// The first message from `seq` on that matches the filter.
    Next { seq: u64, filter: String },
    /// The last message that matches the filter.
    Last { filter: String },
    /// The whole message at this sequence.
    Message(u64),
}

impl ReadTarget {
    pub(super) fn describe_disconnects(&self) -> String {
        format!(
            "{self} have ended the connection {MAX_LOSSES} times, possibly because a message is too large for the \
             link: allow temporary consumers, or see \"A remote server\" in docs/operations.md"
        )
    }
}

impl fmt::Display for ReadTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Next { seq, .. } => write!(f, "reads from sequence {seq}"),
            Self::Last { filter } => write!(f, "reads of the last message on {filter}"),
            Self::Message(seq) => write!(f, "reads of message {seq}"),
        }
    }
}

/// How a read has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// The client's connection has ended.
    Disconnected,
    /// The connection is open, and the response was lost once.
    Lost,
    /// The connection is open, and the response was lost [`MAX_LOSSES`] times.
    Dropped,
}

impl Failure {
    /// Returns the failure of a read that got no response from a server that was reachable.
    pub(super) fn of(error: &RequestError) -> Option<Self> {
        match error {
            RequestError::Disconnected { .. } => Some(Self::Disconnected),
            RequestError::Lost { .. } => Some(Self::Lost),
            RequestError::Dropped { .. } => Some(Self::Dropped),
            _ => None,
        }
    }
}

#[derive(Debug)]
struct FailedRead {
    target: ReadTarget,
    count: u32,
    last: Failure,
    at: Instant,
}

/// The failed reads of one stream. Clones share them.
#[derive(Clone, Debug, Default)]
pub(in crate::nats) struct FailedReads(Arc<Mutex<VecDeque<FailedRead>>>);

impl FailedReads {
    /// Records the failure of a read that `began` at that time. Concurrent reads of one target count once.
    pub(super) fn record(&self, target: ReadTarget, failure: Failure, began: Instant, now: Instant) {
        let mut reads = self.0.lock();
        let known = reads.iter().position(|read| read.target == target).and_then(|index| reads.remove(index));
        let count = match known {
            _ if failure == Failure::Dropped => MAX_LOSSES,
            Some(known) if began < known.at => known.count,
            Some(known) => known.count.saturating_add(1),
            None => 1,
        };
        if reads.len() == CAPACITY {
            reads.pop_front();
        }
        reads.push_back(FailedRead { target, count, last: failure, at: now });
    }

    pub(super) fn forget(&self, target: &ReadTarget) {
        self.0.lock().retain(|read| read.target != *target);
    }

    /// Forgets the failed reads of a range that has now been read.
    pub(super) fn forget_range(&self, range: &RangeInclusive<u64>, filter: &str) {
        self.0.lock().retain(|read| read.start_in(range, filter).is_none());
    }

    /// Returns the last failure of a read that counts as refused for now.
    pub(super) fn refusal(&self, target: &ReadTarget, now: Instant) -> Option<Failure> {
        let reads = self.0.lock();
        let read = reads.iter().find(|read| read.target == *target)?;
        (read.count >= MAX_LOSSES && now < read.at + RETRY_INTERVAL).then_some(read.last)
    }

    /// Describes the read that has just ended a connection, if it counts as refused.
    pub(in crate::nats) fn cause_of_disconnect(&self, now: Instant) -> Option<String> {
        let target = self.0.lock().back()?.target.clone();
        (self.refusal(&target, now)? == Failure::Disconnected).then(|| target.describe_disconnects())
    }

    /// Returns the first sequence in the range from which a read has failed, and how.
    pub(super) fn first_in(&self, range: &RangeInclusive<u64>, filter: &str) -> Option<(u64, Failure)> {
        let reads = self.0.lock();
        let in_range = reads.iter().filter_map(|read| Some((read.start_in(range, filter)?, read.last)));
        in_range.min_by_key(|(seq, _)| *seq)
    }
}

impl FailedRead {
    fn start_in(&self, range: &RangeInclusive<u64>, wanted: &str) -> Option<u64> {
        match &self.target {
            ReadTarget::Next { seq, filter } if range.contains(seq) && filter == wanted => Some(*seq),
            ReadTarget::Next { .. } | ReadTarget::Last { .. } | ReadTarget::Message(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn from(seq: u64) -> ReadTarget {
        ReadTarget::Next { seq, filter: ">".into() }
    }

    #[test]
    fn read_that_keeps_failing_is_repeated_once_a_minute() {
        let reads = FailedReads::default();
        let mut now = Instant::now();
        for _ in 0..MAX_LOSSES {
            assert_eq!((reads.refusal(&from(10), now), reads.cause_of_disconnect(now)), (None, None));
            let began = now;
            now += Duration::from_secs(1);
            reads.record(from(10), Failure::Disconnected, began, now);
            reads.forget_range(&(100..=200), ">");
        }
        assert_eq!(reads.refusal(&from(10), now), Some(Failure::Disconnected));
        assert_eq!(reads.cause_of_disconnect(now), Some(from(10).describe_disconnects()));
        assert_eq!(reads.refusal(&from(11), now), None);
        assert_eq!(reads.refusal(&from(10), now + RETRY_INTERVAL), None);
        assert_eq!(reads.first_in(&(1..=40), ">"), Some((10, Failure::Disconnected)));
        assert_eq!(reads.first_in(&(1..=40), "other.>"), None);
        reads.forget_range(&(1..=40), ">");
        assert_eq!(reads.refusal(&from(10), now), None);
    }

    #[test]
    fn outages_are_not_mistaken_for_a_refusal() {
        let reads = FailedReads::default();
        let began = Instant::now();
        let now = began + Duration::from_secs(1);
        for seq in 20..30 {
            reads.record(from(10), Failure::Disconnected, began, now);
            reads.record(from(seq), Failure::Disconnected, now, now);
        }
        assert_eq!(reads.refusal(&from(10), now), None, "one outage has ended all these reads");
        assert_eq!(reads.refusal(&from(29), now), None, "each outage has ended another read");
    }
}
