//! The sequences that the acks of one connection have named during a refill.
//!
//! An ack without `duplicate` says which message its sequence has. That is not the message of a refilled event that has
//! not been sent since it was requeued, so the lookup of such an event skips the sequence. Otherwise a refill would read
//! all of its own messages back. No other search uses the ranges, and they never enter a [`SearchIndex`](super::SearchIndex).
//!
//! Behind a leaf node, a store can change on an unbroken connection. The ranges are therefore forgotten at each sign of
//! that:
//!
//! | Sign | Noticed by |
//! |---|---|
//! | An ack is not above all earlier ones, so its sequence may have been acked twice. | [`AckedRanges::record`] |
//! | The stream has another creation time. | [`AckedRanges::begin`] |
//! | The stream ends below the highest ack. | the lookup |
//! | Events are requeued, a publish has no responders, or a stream check is requested. | the connection |

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};

use crate::jetstream::types::LookupRequest;

/// The limit on ranges. The latest ones are kept.
const MAX_RANGES: usize = 4_096;

/// A scan reads through a shorter range, because that is cheaper than another request.
const MIN_SKIPPED: u64 = 64;

/// Returns whether a search for these messages may skip the acked sequences.
pub fn may_skip_acked(requests: &[LookupRequest]) -> bool {
    requests.iter().all(|request| request.attempts.is_unsent_refill)
}

/// The acked sequences of one stream.
#[derive(Debug, Default)]
pub struct AckedRanges {
    /// The creation time of the stream. Nothing is recorded without it, so a drain has no ranges.
    stream_created: Option<String>,
    /// In ascending order. The ranges do not touch.
    ranges: VecDeque<Range<u64>>,
}

impl AckedRanges {
    /// Records the acks from now on. Must be called before each search that [may skip them](may_skip_acked).
    pub fn begin(&mut self, stream_created: &str) {
        if !self.describes(stream_created) {
            *self = Self { stream_created: Some(stream_created.to_owned()), ranges: VecDeque::new() };
        }
    }

    /// Forgets the ranges, and records nothing until the next call of [`AckedRanges::begin`].
    pub fn forget(&mut self) {
        *self = Self::default();
    }

    pub fn is_recording(&self) -> bool {
        self.stream_created.is_some()
    }

    /// Records an ack without `duplicate`, for `count` messages of which the last is at `last_seq`.
    pub fn record(&mut self, last_seq: u64, count: u64) {
        if !self.is_recording() {
            return;
        }
        let end = last_seq.saturating_add(1);
        let start = end.saturating_sub(count);
        match self.ranges.back_mut() {
            Some(last) if start < last.end => self.forget(),
            Some(last) if start == last.end => last.end = end,
            Some(_) | None => self.ranges.push_back(start..end),
        }
        if self.ranges.len() > MAX_RANGES {
            self.ranges.pop_front();
        }
    }

    /// Returns the highest sequence, or 0 if there is none.
    pub fn highest(&self) -> u64 {
        self.ranges.back().map_or(0, |last| last.end.saturating_sub(1))
    }

    pub(super) fn describes(&self, stream_created: &str) -> bool {
        self.stream_created.as_deref() == Some(stream_created)
    }

    /// Returns the exclusive end of the range that contains `seq`, if there is one.
    pub(super) fn end_of_range(&self, seq: u64) -> Option<u64> {
        self.ranges_from(seq).next().filter(|range| range.contains(&seq)).map(|range| range.end)
    }

    /// Ends a scan before the first long range. The scan must not start in a range.
    pub(super) fn shorten(&self, scan: RangeInclusive<u64>) -> RangeInclusive<u64> {
        let (first, last) = scan.into_inner();
        let mut within = self.ranges_from(first).take_while(|range| range.start <= last);
        let long = within.find(|range| range.end - range.start >= MIN_SKIPPED);
        first..=long.map_or(last, |long| long.start - 1)
    }

    fn ranges_from(&self, seq: u64) -> impl Iterator<Item = &Range<u64>> {
        self.ranges.range(self.ranges.partition_point(|range| range.end <= seq)..)
    }
}
