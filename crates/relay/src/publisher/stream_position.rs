//! Tracks the identity and last sequence of the destination stream.
//!
//! The last known sequence becomes the lower bound of each new lease. Events published under the lease are stored above
//! it, which limits the range that a lookup has to scan.

use std::sync::Arc;
use std::time::Duration;

use outboxd_event::jetstream::types::StreamCapabilities;

/// The last known end of the stream.
#[derive(Debug, Default)]
pub(super) struct StreamPosition {
    /// The generation of the connection on which the stream was observed, or 0 before the first.
    generation: u64,
    name: Arc<str>,
    created: String,
    /// The highest sequence seen.
    last_seq: u64,
    duplicate_window: Duration,
}

/// The change detected by [`StreamPosition::observe`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StreamChange {
    /// The connection and the stream are the same.
    Unchanged,
    /// The connection is the same, but the stream was re-created.
    Recreated,
    /// The connection is new. `lost_messages` is set if the stream is the same but ends earlier than before.
    Connected { lost_messages: bool },
}

impl StreamPosition {
    /// Updates the position. After a reconnect or a re-created stream, it is reset to the reported last sequence.
    pub(super) fn observe(&mut self, generation: u64, capabilities: &StreamCapabilities) -> StreamChange {
        let StreamCapabilities { stream, created, last_seq, duplicate_window, .. } = capabilities;
        self.duplicate_window = *duplicate_window;
        let is_new_connection = generation != self.generation;
        let is_same_stream = *created == self.created;
        if is_same_stream && !is_new_connection {
            self.last_seq = self.last_seq.max(*last_seq);
            return StreamChange::Unchanged;
        }
        let lost_messages = is_same_stream && *last_seq < self.last_seq;
        *self = Self { generation, name: stream.clone(), created: created.clone(), last_seq: *last_seq, ..*self };
        if is_new_connection { StreamChange::Connected { lost_messages } } else { StreamChange::Recreated }
    }

    /// Records that an event was stored at `seq`. Acks from other streams are ignored.
    pub(super) fn record_stored(&mut self, stream: &str, seq: u64) {
        if *stream == *self.name {
            self.last_seq = self.last_seq.max(seq);
        }
    }

    /// Records that the connection of this generation has seen the stream reach `seq`.
    pub(super) fn raise(&mut self, generation: u64, created: &str, seq: u64) {
        if generation == self.generation && created == self.created {
            self.last_seq = self.last_seq.max(seq);
        }
    }

    pub(super) fn duplicate_window(&self) -> Duration {
        self.duplicate_window
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn created(&self) -> &str {
        &self.created
    }

    pub(super) fn last_seq(&self) -> u64 {
        self.last_seq
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn capabilities(created: &str, last_seq: u64) -> StreamCapabilities {
        StreamCapabilities {
            stream: "EVENTS".into(),
            created: created.into(),
            last_seq,
            ..StreamCapabilities::default()
        }
    }

    #[test]
    fn lost_messages_are_distinguished_from_a_recreated_stream() {
        let mut position = StreamPosition::default();
        assert_eq!(position.observe(1, &capabilities("monday", 10)), StreamChange::Connected { lost_messages: false });
        position.record_stored("EVENTS", 12);
        position.record_stored("OTHER", 99);
        assert_eq!(
            (position.observe(1, &capabilities("monday", 10)), position.last_seq()),
            (StreamChange::Unchanged, 12)
        );
        assert_eq!(
            (position.observe(2, &capabilities("monday", 11)), position.last_seq()),
            (StreamChange::Connected { lost_messages: true }, 11)
        );
        assert_eq!(
            (position.observe(2, &capabilities("friday", 3)), position.last_seq()),
            (StreamChange::Recreated, 3)
        );
        assert_eq!(
            (position.observe(3, &capabilities("sunday", 1)), position.created()),
            (StreamChange::Connected { lost_messages: false }, "sunday")
        );
    }
}
