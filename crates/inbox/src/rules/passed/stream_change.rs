//! What an inbox remembers of a change of `inbox.stream`.
//!
//! The new stream is read from its beginning, and may have events of the old one. If it *sources* the old stream, each
//! copy has a header with the name of that stream and the sequence of the original. The copy's timestamp is new.

use serde::{Deserialize, Serialize};

use super::{ACK_SLACK, ConsumerHistory, millis};
use crate::rules::selection::{event_time, own_time};
use crate::types::InboxPosition;
use outboxd_event::Millis;
use outboxd_event::jetstream::first_stored;
use outboxd_event::jetstream::inbound::InboundMessage;

/// Its value begins with `STREAM SEQUENCE`. The name of a stream in another domain or account has a suffix.
const SOURCE_HEADER: &str = "Nats-Stream-Source";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamChange {
    pub at: Millis,
    /// Up to this sequence, events that are older than the dedupe records or than `began_at` are skipped. It is the end
    /// of the stream at the change if `inbox.deliver` was `new`, and otherwise 0.
    pub skips_old_until_seq: u64,
    /// The time up to which the inbox was told to leave events out when it first began, or 0.
    pub began_at: Millis,
    pub former: FormerPosition,
}

/// Where the inbox has left the old stream.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FormerPosition {
    stream: String,
    acked_seq: u64,
    last_seen_at: Millis,
    #[serde(rename = "trail")]
    history: ConsumerHistory,
}

impl FormerPosition {
    pub(crate) fn new(position: &InboxPosition, history: &ConsumerHistory) -> Self {
        Self {
            stream: position.stream.clone(),
            acked_seq: position.acked_seq,
            last_seen_at: millis(position.last_seen),
            history: history.clone(),
        }
    }
}

impl StreamChange {
    pub(crate) fn follows(&self, message: &InboundMessage) -> bool {
        event_time(message) <= self.at
    }

    /// Returns whether the message is the copy of one that the inbox has passed in the old stream.
    pub(crate) fn has_passed_original(&self, message: &InboundMessage) -> bool {
        let FormerPosition { stream, acked_seq, last_seen_at, history } = &self.former;
        let Some(seq) = original_seq(message, stream) else { return false };
        if seq > *acked_seq || history.has_gap_at(seq) {
            return false;
        }
        // The old stream may have been replaced since, and have reused the sequence for a refill or a later event.
        let is_refill = message.headers.contains(first_stored::HEADER);
        let is_later = own_time(message).is_some_and(|time| time > last_seen_at + ACK_SLACK);
        !is_refill && !is_later && self.follows(message)
    }
}

/// Returns the sequence in `stream` from which the message was copied.
fn original_seq(message: &InboundMessage, stream: &str) -> Option<u64> {
    let mut fields = message.headers.get(SOURCE_HEADER)?.split(' ');
    if fields.next()? != stream {
        return None;
    }
    fields.next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::passed::stored_by;

    #[test]
    fn only_the_copy_of_a_message_that_was_read_is_passed() {
        let last_seen = stored_by(9, 10_000);
        let position = InboxPosition { stream: "OLD".into(), stream_created: "t0".into(), acked_seq: 9, last_seen };
        let mut history = ConsumerHistory::default();
        history.add_gap(4..=5);
        let former = FormerPosition::new(&position, &history);
        let change = StreamChange { at: 60_000, skips_old_until_seq: 0, began_at: 0, former };
        let is_passed = |source: &str, other: (&str, &str), copied_at: Millis| {
            let headers = [(SOURCE_HEADER, source), other].into_iter().collect();
            let stored_at = stored_by(1, copied_at).stored_at;
            change.has_passed_original(&InboundMessage { headers, stored_at, ..InboundMessage::default() })
        };
        let old = ("ce-time", "1970-01-01T00:00:09Z");
        let undated = ("ce-id", "e1");
        assert!(is_passed("OLD 9 > > events.a", old, 90_000));
        assert!(is_passed("OLD 3", undated, 50_000));
        for source in ["OLD 10", "OLD 4", "OTHER 3", "OLD:d3f1 3", "OLD"] {
            assert!(!is_passed(source, old, 50_000), "{source}");
        }
        assert!(!is_passed("OLD 3", undated, 90_000));
        assert!(!is_passed("OLD 3", ("ce-time", "1970-01-01T00:00:30Z"), 50_000));
        assert!(!is_passed("OLD 3", (first_stored::HEADER, ""), 50_000));
    }
}
