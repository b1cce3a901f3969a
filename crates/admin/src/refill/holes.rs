//! Recognizes a hole: empty sequences that a power failure has left just below a stream's lost end.
//!
//! nats-server does not sync its messages before it writes its index. After a power failure, the stream continues at the
//! last sequence in the index, even if the messages up to that sequence are gone. Deleted messages leave the same empty
//! sequences, so a hole is reported and never refilled.
//!
//! The highest ack below a [`LostEnd`] decides:
//!
//! | the ack's sequence | finding |
//! |---|---|
//! | has a message | no hole |
//! | is empty, and [the stream may have removed the message](StreamHead::may_have_removed) | no hole |
//! | is empty otherwise | a hole |
//!
//! Every check repeats this test, so a hole is reported until its events are published again, deleted, or back in the
//! stream.

use super::stream::StreamHead;
use outboxd_store::outbox::checked_stream::LostEnd;
use outboxd_store::outbox::lost_events::{Ack, LostAck, Remedy};

/// The limit on the recorded ends. The latest ones are kept.
const MAX_LOST_ENDS: usize = 8;

/// A lost end, and the highest ack below it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AckBelowEnd {
    pub end: LostEnd,
    pub ack: Ack,
}

/// The lost ends that a check must examine.
#[derive(Debug, Default)]
pub(super) struct LostEnds {
    /// The ends that earlier checks have recorded, oldest first.
    recorded: Vec<LostEnd>,
    /// The end that this check has found so far.
    found: Option<LostEnd>,
}

impl LostEnds {
    pub(super) fn new(recorded: Vec<LostEnd>) -> Self {
        Self { recorded, found: None }
    }

    /// Extends the end that this check has found by a page of lost acks.
    pub(super) fn extend(&mut self, acks: &[LostAck], head: &StreamHead) {
        for LostAck { ack, .. } in acks.iter().filter(|lost| !matches!(lost.remedy, Remedy::Correct(_))) {
            let end = self.found.get_or_insert(LostEnd { after_seq: head.last_seq, acked_until: None });
            end.after_seq = end.after_seq.min(ack.stream_seq.saturating_sub(1));
            end.acked_until = end.acked_until.max(ack.published_at);
        }
    }

    /// Returns the ends that can have an ack below them, oldest first.
    pub(super) fn to_vec(&self) -> Vec<LostEnd> {
        let mut ends = self.recorded.clone();
        ends.extend(self.found.filter(|end| end.after_seq > 0 && !self.recorded.contains(end)));
        ends.split_off(ends.len().saturating_sub(MAX_LOST_ENDS))
    }
}
