//! Remembers the reads that got no response, across connections. The caller supplies the time.
//!
//! After [`MAX_LOSSES`] failures with the same [`Cause`], a read is suspended for a while:
//!
//! | Cause | Suspended for | Meanwhile, the read |
//! |---|---|---|
//! | `Ignored` | a minute | counts as refused |
//! | `Interrupted` | 4 s, doubling up to a minute | fails with an error that names its message, and is no refusal |
//!
//! A message that is too large for the link ends the connection, or that of the leaf node, each time it is read. The
//! suspension keeps the connection up for other traffic. A link that fails during a long download looks the same, so
//! such a read is never given up.

use std::collections::VecDeque;
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use super::page::ALL_SUBJECTS;
use crate::nats::api::MAX_LOSSES;
use crate::nats::timers::{FIRST_SUSPENSION, MAX_SUSPENSION, REFUSAL_RETRY_INTERVAL};
use outboxd_event::backoff::doubled;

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
    pub(super) fn describe_interruptions(&self) -> String {
        format!(
            "the connection keeps ending while {self} is read; unless the link recovers, allow temporary consumers, or \
             raise write_deadline in the NATS server's configuration: see \"A remote server\" in docs/operations.md"
        )
    }
}

impl fmt::Display for ReadTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Next { seq, filter } if filter != ALL_SUBJECTS => {
                write!(f, "the first message on {filter} from sequence {seq}")
            }
            Self::Next { seq, .. } | Self::Message(seq) => write!(f, "message {seq}"),
            Self::Last { filter } => write!(f, "the last message on {filter}"),
        }
    }
}

/// Why a read got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// A connection has ended: the client's, or one between servers.
    Interrupted,
    /// The stream's leader responds only to other requests.
    Ignored,
}

/// How an attempt at a read has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Failure {
    pub(super) cause: Cause,
    /// The number of requests that got no response.
    pub(super) losses: u32,
}

impl Failure {
    pub(super) const DISCONNECTED: Self = Self { cause: Cause::Interrupted, losses: 1 };
}

#[derive(Debug)]
struct FailedRead {
    target: ReadTarget,
    cause: Cause,
    /// The losses in a row that had this cause.
    losses: u32,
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
        let losses = match known.filter(|known| known.cause == failure.cause) {
            Some(known) if began < known.at => known.losses.max(failure.losses),
            Some(known) => known.losses.saturating_add(failure.losses),
            None => failure.losses,
        };
        if reads.len() == CAPACITY {
            reads.pop_front();
        }
        reads.push_back(FailedRead { target, cause: failure.cause, losses, at: now });
    }

    /// Records a message that has taken long to cross the link, so that a check reads only its headers.
    pub(in crate::nats) fn record_slow_message(&self, seq: u64, now: Instant) {
        let target = ReadTarget::Next { seq, filter: ALL_SUBJECTS.into() };
        self.record(target, Failure { cause: Cause::Interrupted, losses: 0 }, now, now);
    }

    pub(super) fn forget(&self, target: &ReadTarget) {
        self.0.lock().retain(|read| read.target != *target);
    }

    /// Forgets the failed reads of a range that has now been read.
    pub(super) fn forget_range(&self, range: &RangeInclusive<u64>, filter: &str) {
        self.0.lock().retain(|read| read.start_in(range, filter).is_none());
    }

    /// Returns why a read is suspended, if it is.
    pub(super) fn suspension(&self, target: &ReadTarget, now: Instant) -> Option<Cause> {
        let reads = self.0.lock();
        let read = reads.iter().find(|read| read.target == *target)?;
        read.is_suspended(now).then_some(read.cause)
    }

    /// Describes the read that has just ended a connection, if it keeps doing so.
    pub(in crate::nats) fn cause_of_disconnect(&self, now: Instant) -> Option<String> {
        let target = self.0.lock().back()?.target.clone();
        (self.suspension(&target, now)? == Cause::Interrupted).then(|| target.describe_interruptions())
    }

    /// Returns the first sequence in the range from which a read has failed, and why.
    pub(super) fn first_in(&self, range: &RangeInclusive<u64>, filter: &str) -> Option<(u64, Cause)> {
        let reads = self.0.lock();
        let in_range = reads.iter().filter_map(|read| Some((read.start_in(range, filter)?, read.cause)));
        in_range.min_by_key(|(seq, _)| *seq)
    }

    /// Returns the last sequence in the range at which a read of all subjects was interrupted.
    pub(super) fn last_interrupted_in(&self, range: &RangeInclusive<u64>) -> Option<u64> {
        let reads = self.0.lock();
        let interrupted = reads.iter().filter(|read| read.cause == Cause::Interrupted);
        interrupted.filter_map(|read| read.start_in(range, ALL_SUBJECTS)).max()
    }
}

impl FailedRead {
    fn is_suspended(&self, now: Instant) -> bool {
        let Some(further_losses) = self.losses.checked_sub(MAX_LOSSES) else { return false };
        let duration = match self.cause {
            Cause::Interrupted => doubled(FIRST_SUSPENSION, further_losses, MAX_SUSPENSION),
            Cause::Ignored => REFUSAL_RETRY_INTERVAL,
        };
        now < self.at + duration
    }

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

    const IGNORED: Failure = Failure { cause: Cause::Ignored, losses: 1 };
    const SECOND: Duration = Duration::from_secs(1);

    fn from(seq: u64) -> ReadTarget {
        ReadTarget::Next { seq, filter: ">".into() }
    }

    /// Returns the cause and the seconds of the suspension after these failures of one read.
    fn suspension_after(failures: &[Failure]) -> Option<(Cause, usize)> {
        let reads = FailedReads::default();
        let mut now = Instant::now();
        for failure in failures {
            reads.record(from(10), *failure, now, now + SECOND);
            now += SECOND;
        }
        let cause = reads.suspension(&from(10), now)?;
        let seconds = (0..).take_while(|seconds| reads.suspension(&from(10), now + SECOND * *seconds).is_some());
        Some((cause, seconds.count()))
    }

    #[test]
    fn interrupted_read_is_repeated_at_growing_intervals() {
        let after = |count| suspension_after(&vec![Failure::DISCONNECTED; count]);
        assert_eq!(after(2), None);
        for (count, seconds) in [(3, 4), (4, 8), (6, 32), (7, 60), (100, 60)] {
            assert_eq!(after(count), Some((Cause::Interrupted, seconds)));
        }
    }

    #[test]
    fn lost_connections_do_not_count_towards_a_refusal() {
        assert_eq!(suspension_after(&[IGNORED; 3]), Some((Cause::Ignored, 60)));
        assert_eq!(suspension_after(&[Failure::DISCONNECTED, Failure::DISCONNECTED, IGNORED]), None);
    }

    #[test]
    fn failed_read_is_named_until_its_range_has_been_read() {
        let reads = FailedReads::default();
        let now = Instant::now();
        reads.record(from(10), Failure { cause: Cause::Interrupted, losses: MAX_LOSSES }, now, now);
        reads.forget_range(&(100..=200), ">");
        assert_eq!(reads.cause_of_disconnect(now), Some(from(10).describe_interruptions()));
        assert_eq!(reads.suspension(&from(11), now), None);
        assert_eq!(reads.first_in(&(1..=40), ">"), Some((10, Cause::Interrupted)));
        assert_eq!(reads.first_in(&(1..=40), "other.>"), None);
        assert_eq!(reads.last_interrupted_in(&(1..=40)), Some(10));
        reads.forget_range(&(1..=40), ">");
        assert_eq!(reads.suspension(&from(10), now), None);
    }

    #[test]
    fn outages_of_other_reads_suspend_nothing() {
        let reads = FailedReads::default();
        let began = Instant::now();
        let now = began + SECOND;
        for seq in 20..30 {
            reads.record(from(10), Failure::DISCONNECTED, began, now);
            reads.record(from(seq), Failure::DISCONNECTED, now, now);
        }
        assert_eq!(reads.suspension(&from(10), now), None, "one outage has ended all these reads");
        assert_eq!(reads.suspension(&from(29), now), None, "each outage has ended another read");
    }
}
