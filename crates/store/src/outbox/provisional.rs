//! Which acks a power failure at the server could still undo, as the last check for lost events has recorded it.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use outboxd_event::Millis;
use outboxd_event::jetstream::types::Gaps;

/// An ack is provisional for this long. By default, nats-server syncs two minutes after its previous sync.
pub const SYNC_TIME: Millis = 5 * 60_000;

/// A part of [`CheckedStream`](super::checked_stream::CheckedStream).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProvisionalAcks {
    /// The acks up to this sequence are confirmed. If their messages are absent, somebody has removed them.
    pub confirmed_seq: u64,
    /// The acks before this time are confirmed. Retention keeps the rows of later ones.
    pub confirmed_until: Millis,
    /// The acks that a later check will confirm, ascending.
    pub marks: Vec<AckMark>,
    /// Empty sequences above `confirmed_seq` that a check has already dealt with, ascending.
    pub known_empty: Vec<RangeInclusive<u64>>,
    /// When this record was made. It says nothing about a later ack, which may be from another stream or store.
    pub recorded_at: Millis,
    pub server_run: Option<String>,
    pub gaps: Gaps,
}

impl ProvisionalAcks {
    /// Returns the sequence up to which every ack is confirmed, or precedes the stream's first message.
    pub fn settled_seq(&self) -> u64 {
        self.confirmed_seq.max(self.gaps.first_seq.saturating_sub(1))
    }
}

/// The stream had acknowledged everything up to a sequence at a time on our clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AckMark {
    pub stream_seq: u64,
    pub at: Millis,
}
