//! Hashes that identify an inbound event or its aggregate.

use std::fmt;

use twox_hash::XxHash64;

use outboxd_event::inbound::identity::{InboundEvent, identify};
use outboxd_event::jetstream::inbound::InboundMessage;

/// The hash of an event's source and id. Its text is stored in the database, so it must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fingerprint(u64);

impl Fingerprint {
    pub fn new(source: &str, event_id: &str) -> Self {
        Self::of_text(&[source, "\n", event_id].concat())
    }

    pub fn of(event: &InboundEvent<'_>) -> Self {
        Self::new(&event.source, &event.event_id)
    }

    /// Returns `None` if the message is no event.
    pub(crate) fn of_message(message: &InboundMessage) -> Option<Self> {
        identify(message).ok().map(|event| Self::of(&event))
    }

    /// Returns the hash of the event's aggregate. An event without an aggregate counts as an aggregate of its own.
    pub fn of_aggregate(event: &InboundEvent<'_>) -> Self {
        aggregate_key(event).map_or_else(|| Self::of(event), |key| Self::of_text(&key))
    }

    /// Returns the hash of any text, such as an [`aggregate_key`].
    pub(crate) fn of_text(text: &str) -> Self {
        Self(XxHash64::oneshot(0, text.as_bytes()))
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// Returns the key of an event's aggregate, as in the column `lane`: source, aggregate type and aggregate id, separated
/// by line feeds, which only the id can contain. Returns `None` if the event has no aggregate.
pub(crate) fn aggregate_key(event: &InboundEvent<'_>) -> Option<String> {
    match (&event.aggregate_type, &event.aggregate_id) {
        (Some(kind), Some(id)) if !id.is_empty() => Some([&*event.source, "\n", &**kind, "\n", &**id].concat()),
        _ => None,
    }
}
