//! Events read back from the stream, for comparison with the outbox that published them.

use crate::headers::{ERASED, percent_decode};
use crate::jetstream::head::has_control;
use crate::jetstream::inbound::InboundMessage;
use crate::{AggregateKey, Millis, Seq};

/// An event in the stream that this outbox published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredEvent {
    pub stream_seq: u64,
    /// When the server stored it.
    pub stored_at: Millis,
    pub subject: String,
    pub event_id: String,
    pub event_type: String,
    /// The event is a deletion that an erasure has reduced to its key.
    pub is_erased: bool,
    pub key: AggregateKey,
    pub aggregate_version: i64,
    /// The event's `seq` in the outbox.
    pub seq: Seq,
}

/// One page of a reverse scan of the stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoredEventPage {
    /// The name and the creation time of the stream.
    pub stream: String,
    pub stream_created: String,
    /// The server's clock minus ours, if it is known.
    pub clock_offset: Option<Millis>,
    pub events: Vec<StoredEvent>,
    /// Whether the scan has reached the start of the stream.
    pub is_last: bool,
}

/// The largest version or `seq` accepted. Any client with publish permission can forge our headers, and counters are
/// raised above the values read here, so those values must stay far from overflow.
const MAX_COUNTER: i64 = 1 << 53;

impl StoredEvent {
    /// Returns the source of a message, provided that it is the event with this ID.
    pub fn source_of(message: &InboundMessage, event_id: &str) -> Option<String> {
        let text = |name: &str| percent_decode(message.headers.get(name)?);
        text("ce-id").filter(|id| id == event_id).and(text("ce-source")).map(String::from)
    }

    /// Parses a message of any outbox, and also returns its source.
    pub fn with_source(message: &InboundMessage) -> Option<(Self, String)> {
        let source = percent_decode(message.headers.get("ce-source")?)?;
        Some((Self::from_message(message, &source)?, source.into()))
    }

    /// Parses a message. Returns `None` if it is not an event published by the outbox of `source`.
    pub fn from_message(message: &InboundMessage, source: &str) -> Option<Self> {
        let header = |name: &str| message.headers.get(name);
        let text = |name: &str| percent_decode(header(name)?);
        let number = |name: &str| header(name)?.parse().ok().filter(|n| (1..=MAX_COUNTER).contains(n));
        if text("ce-source")? != source {
            return None;
        }
        Some(Self {
            stream_seq: message.stream_seq,
            stored_at: message.stored_at / 1_000_000,
            subject: message.subject.clone(),
            event_id: text("ce-id").filter(|id| !has_control(id))?.into_owned(),
            event_type: text("ce-type").unwrap_or_default().into_owned(),
            is_erased: header(ERASED).is_some(),
            key: AggregateKey::new(&text("Outboxd-Aggregate-Type")?, &text("Outboxd-Aggregate-Id")?),
            aggregate_version: number("Outboxd-Aggregate-Version")?,
            seq: number("Outboxd-Seq")?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(source: &str, seq: &str) -> InboundMessage {
        let headers = [
            ("ce-id", "e%201"),
            ("ce-source", source),
            ("Outboxd-Aggregate-Type", "order"),
            ("Outboxd-Aggregate-Id", "o1"),
            ("Outboxd-Aggregate-Version", "4"),
            ("Outboxd-Seq", seq),
        ];
        InboundMessage {
            stream_seq: 7,
            stored_at: 1_500_000,
            headers: headers.into_iter().collect(),
            ..InboundMessage::default()
        }
    }

    #[test]
    fn only_events_of_the_same_source_are_parsed() {
        let event = StoredEvent::from_message(&message("plant-a", "12"), "plant-a").expect("an event of this source");
        assert_eq!((event.event_id.as_str(), event.seq, event.aggregate_version), ("e 1", 12, 4));
        assert_eq!((event.stream_seq, event.stored_at), (7, 1));
        assert_eq!(StoredEvent::from_message(&message("plant-b", "12"), "plant-a"), None);
        assert_eq!(StoredEvent::from_message(&InboundMessage::default(), "plant-a"), None);
        for forged in ["9223372036854775807", "0", "-1", "x", ""] {
            assert_eq!(StoredEvent::from_message(&message("plant-a", forged), "plant-a"), None, "{forged:?}");
        }
    }
}
