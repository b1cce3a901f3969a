//! What the state of a stream proves about the acks that it has given.
//!
//! A stream never reuses a sequence and never ends earlier than before, unless it has lost messages. A sequence that
//! is merely empty proves no loss: its message was purged, erased, consumed from a work queue, or removed by a limit.
//! Only the empty sequence of a provisional ack may be a hole.

use std::collections::HashMap;

use outboxd_event::jetstream::message::is_msg_id_of;
use outboxd_event::jetstream::types::StoreState;
use outboxd_event::{Millis, time};
use outboxd_store::outbox::lost_events::Ack;
use outboxd_store::outbox::provisional::SYNC_TIME;

/// nats-server abandons a restore that receives nothing for five seconds.
const RESTORE_STALL: Millis = 6_000;

/// How long to wait for the first message of a restore after its stream has appeared.
const RESTORE_START: Millis = 1_000;

/// The message id at each sequence that was read. The id is empty if the message has none.
pub type MessageIds = HashMap<u64, String>;

/// The state of a stream, according to its leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamHead {
    pub created: String,
    pub last_seq: u64,
    /// When the last message was stored. `None` if the stream is empty.
    pub last_stored_at: Option<Millis>,
    /// Zero if there is no limit.
    pub max_age: Millis,
    /// Whether the stream has work queue or interest retention.
    pub is_queue: bool,
    /// Whether a message can displace earlier messages of its subject, through `max_msgs_per_subject` or as a rollup.
    pub displaces_messages: bool,
    /// Whether the stream removes its oldest messages when it reaches `max_msgs` or `max_bytes`.
    pub discards_oldest: bool,
    /// `None` before nats-server 2.10.
    pub server_time: Option<Millis>,
    pub store: StoreState,
}

impl StreamHead {
    /// Returns whether `max_age` would have removed the event by now.
    pub(super) fn has_expired(&self, ack: &Ack, now: Millis) -> bool {
        self.max_age > 0 && ack.published_at.is_some_and(|at| at.saturating_add(self.max_age) < now)
    }

    pub(super) fn ends_before(&self, ack: &Ack) -> bool {
        ack.stream_seq > self.last_seq
    }

    /// `ids` must cover the ack's sequence.
    pub(super) fn has_lost(&self, ack: &Ack, ids: &MessageIds) -> bool {
        self.ends_before(ack) || ids.get(&ack.stream_seq).is_some_and(|id| !is_msg_id_of(id, &ack.event_id))
    }

    /// `ids` must cover the ack's sequence.
    pub(super) fn is_empty_at(&self, ack: &Ack, ids: &MessageIds) -> bool {
        !self.ends_before(ack) && !ids.contains_key(&ack.stream_seq)
    }

    /// Returns whether the stream certainly had a message at this sequence, which must not be after its end.
    pub(super) fn has_message_at(&self, seq: u64) -> bool {
        self.store.gaps.missing == 0 && seq >= self.store.gaps.first_seq
    }

    /// Returns whether messages are removed from anywhere in the stream, or so soon that no ack is ever confirmed.
    pub(super) fn removes_fresh_messages(&self) -> bool {
        self.is_queue || self.displaces_messages || (1..2 * SYNC_TIME).contains(&self.max_age)
    }

    /// Returns whether a limit explains why the ack's sequence is empty.
    ///
    /// A per-message TTL explains nothing, because an event cannot have a `Nats-TTL` header.
    pub(super) fn may_have_removed(&self, ack: &Ack, now: Millis) -> bool {
        let is_displaced = self.last_stored_at.is_some() && ack.stream_seq < self.store.gaps.first_seq;
        // A message is older than the record of its ack.
        (self.discards_oldest && is_displaced) || self.has_expired(ack, now + SYNC_TIME)
    }

    /// Returns whether the stream has the same messages as it had at `earlier`.
    pub(super) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        *self == Self { server_time: self.server_time, ..earlier.clone() }
    }

    /// Returns whether a backup may still be filling the stream, whose end has not moved for `quiet`.
    ///
    /// Since nats-server 2.15, a stream is visible while it is restored, and no field says so. Its messages keep their
    /// times, and it accepts no new ones. A message that is younger than the stream therefore rules a restore out.
    pub(super) fn may_be_restoring(&self, quiet: Millis) -> bool {
        let (Some(created), Some(now)) = (time::parse(&self.created), self.server_time) else { return false };
        match self.last_stored_at {
            Some(stored) => stored < created && quiet < RESTORE_STALL,
            // The server takes the creation time before it creates the store, which can take long on a busy disk.
            None => quiet < RESTORE_START && now - created < RESTORE_STALL,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_or_restored_stream_is_waited_for() {
        const CREATED: &str = "2026-03-01T08:00:00.123456789Z";
        let created = time::parse(CREATED).unwrap();
        for (age, last_stored, quiet, expected) in [
            (10, None, 0, true),
            (10, None, RESTORE_START, false),
            (RESTORE_START, None, 0, true),
            (RESTORE_STALL, None, 0, false),
            (10, Some(5), 0, false),
            (60_000, Some(-1), RESTORE_STALL - 1, true),
            (60_000, Some(-1), RESTORE_STALL, false),
        ] {
            let head = StreamHead {
                created: CREATED.into(),
                last_stored_at: last_stored.map(|offset| created + offset),
                server_time: Some(created + age),
                ..StreamHead::default()
            };
            assert_eq!(head.may_be_restoring(quiet), expected, "{age} {last_stored:?} {quiet}");
        }
    }
}
