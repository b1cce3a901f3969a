//! The gaps and pauses that a consumer has seen in a stream.
//!
//! A *pause* is an interval between two consecutive messages that is long enough for a restart of the server.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{ACK_SLACK, PassedStatus, millis};
use crate::types::MessageMarker;
use outboxd_event::jetstream::first_stored::StreamLocation;
use outboxd_event::{Millis, limits};

/// The shortest time in which a server can restart. It is also the tolerance for the recorded time of an ack, which
/// is an estimate of the server's clock and can be up to this much earlier than the timestamp of its message.
const SHORTEST_OUTAGE: Millis = 100;

/// The evidence that a consumer has not passed a message although its position is beyond the message's sequence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ConsumerHistory {
    /// The sequences that the stream had removed before the consumer reached them, ascending.
    gaps: Vec<RangeInclusive<u64>>,
    /// The messages on both sides of the latest pauses, ascending. A stream may have been rolled back during a pause.
    /// A consumer that was behind does not notice that, and passes the new messages instead of the lost ones.
    markers: Vec<MessageMarker>,
    /// Set once the oldest markers were dropped to stay within the limit. It has the sequence of the first dropped
    /// marker, and the time of the oldest remaining one. The pauses in between are unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    forgotten: Option<MessageMarker>,
}

/// Returns whether the server may have restarted between two consecutive messages.
pub(crate) fn is_pause(before: MessageMarker, after: MessageMarker) -> bool {
    millis(after) - millis(before) >= SHORTEST_OUTAGE
}

impl ConsumerHistory {
    pub(crate) fn add_gap(&mut self, gap: RangeInclusive<u64>) {
        if gap.is_empty() {
            return;
        }
        self.gaps.push(gap);
        if self.gaps.len() > limits::INBOX_HISTORY {
            // The messages between the two oldest gaps no longer count as passed.
            let oldest = self.gaps.remove(0);
            self.gaps[0] = *oldest.start()..=*self.gaps[0].end();
        }
    }

    pub(crate) fn add_marker(&mut self, marker: MessageMarker) {
        let is_new = marker.stream_seq > self.markers.last().map_or(0, |last| last.stream_seq);
        if !is_new {
            return;
        }
        self.markers.push(marker);
        if self.markers.len() > limits::INBOX_HISTORY {
            let oldest = self.markers.remove(0);
            let forgotten = self.forgotten.get_or_insert(oldest);
            forgotten.stored_at = forgotten.stored_at.max(self.markers[0].stored_at);
        }
    }

    /// Forgets what came after `last_kept`.
    pub(super) fn truncate(&mut self, last_kept: u64) {
        self.markers.retain(|marker| marker.stream_seq <= last_kept);
        self.forgotten.take_if(|forgotten| forgotten.stream_seq > last_kept);
        self.gaps.retain(|gap| *gap.start() <= last_kept);
        if let Some(last) = self.gaps.last_mut() {
            *last = *last.start()..=last_kept.min(*last.end());
        }
    }

    /// Returns whether the consumer has seen the message at a location. The location must be before its position.
    pub(super) fn location_status(&self, location: &StreamLocation) -> PassedStatus {
        // A message that is newer than the ack, at or before the ack's sequence, shows that the sequence was reused.
        let shows_reuse = |marker: &MessageMarker| {
            marker.stream_seq <= location.stream_seq && millis(*marker) - SHORTEST_OUTAGE > location.acked_at
        };
        // A message at or after the ack's sequence is much older than the ack. Either the ack was recorded late, or it
        // came from another store that replaced this one during a pause.
        let is_much_older = |marker: &MessageMarker| {
            marker.stream_seq >= location.stream_seq && millis(*marker) + ACK_SLACK < location.acked_at
        };
        if self.has_gap_at(location.stream_seq) || self.markers.iter().any(shows_reuse) {
            PassedStatus::NotPassed
        } else if self.forgotten.as_ref().is_some_and(shows_reuse) || self.markers.iter().any(is_much_older) {
            PassedStatus::Uncertain
        } else {
            PassedStatus::Passed
        }
    }

    /// Returns whether the consumer may have seen this message.
    pub(crate) fn admits_message(&self, message: MessageMarker) -> bool {
        !self.has_gap_at(message.stream_seq) && self.is_in_order(message)
    }

    /// Returns whether the time of a message fits its sequence, given the messages that the consumer has seen.
    fn is_in_order(&self, message: MessageMarker) -> bool {
        let fits = |marker: &MessageMarker| {
            let by_time = message.stored_at.cmp(&marker.stored_at);
            by_time.is_eq() || by_time == message.stream_seq.cmp(&marker.stream_seq)
        };
        self.markers.iter().all(fits)
    }

    pub(super) fn markers(&self) -> impl Iterator<Item = MessageMarker> {
        self.markers.iter().copied()
    }

    pub(crate) fn has_gap_at(&self, seq: u64) -> bool {
        self.gaps.iter().any(|gap| gap.contains(&seq))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_bounded_and_forgets_no_gap() {
        let mut history = ConsumerHistory::default();
        for seq in (2..1_000).step_by(2) {
            history.add_gap(seq..=seq);
            history.add_marker(MessageMarker { stream_seq: seq + 1, stored_at: 0 });
        }
        assert_eq!((history.gaps.len(), history.markers.len()), (limits::INBOX_HISTORY, limits::INBOX_HISTORY));
        assert!((2..1_000).step_by(2).all(|seq| history.has_gap_at(seq)));
        assert!(!history.has_gap_at(1) && !history.has_gap_at(997));
        history.truncate(500);
        assert_eq!((history.gaps, history.markers), (vec![2..=500], vec![]));
    }
}
