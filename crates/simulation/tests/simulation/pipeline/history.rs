//! What the oracle knows about each event.
//!
//! A *copy* of an event is one message that a stream has stored. A copy stays the same when its store returns or its
//! backup is restored. Streams are named by their creation times.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use outboxd_event::Millis;

use super::exceptions::Exception;
use super::server::Stream;

/// The server's timestamp of a copy, which is unique.
pub(super) type CopyId = i64;

#[derive(Debug, Default)]
pub(super) struct EventCopy {
    pub(super) stream_seq: u64,
    pub(super) stored_at: Millis,
    /// The stream to which the copy was published.
    pub(super) stored_in: String,
    /// The copy's time on the server's clock.
    pub(super) server_time: Millis,
    /// Whether the server's clock had been set back, and had not yet left its earlier times behind.
    pub(super) repeats_time: bool,
    /// Whether the server's clock was changed before the sender converted the time of the lost ack to that clock.
    pub(super) has_shifted_place: bool,
    /// How often the stream had been removed or cut off before.
    pub(super) earlier_losses: usize,
    /// Whether the stream has lacked the copy at some time.
    pub(super) was_absent: bool,
    /// Whether a power failure or a purge has emptied the copy's sequence, in any store.
    pub(super) had_empty_sequence: bool,
    /// Whether the copy's stream had replaced another one while the sender's connection stayed up.
    pub(super) is_unchecked: bool,
    /// Whether the event had been requeued before.
    pub(super) is_refill: bool,
    /// Whether the copy has been in a restored stream, or a stream has replaced another one while the sender was
    /// publishing the copy or checking for its loss.
    pub(super) has_changed_stream: bool,
    /// Whether the copy was stored after a rollback, and the receiver has had no session from then until its loss.
    pub(super) follows_unnoticed_rollback: bool,
    /// When the sender has found the copy in a store that had returned, on the server's clock, if the receiver has had no
    /// session on that store.
    pub(super) found_unnoticed_at: Option<Millis>,
    /// When the sender first recorded this copy as the event's ack.
    pub(super) recorded_at: Option<Millis>,
    /// The stream to which the sender has attributed the ack when it found the copy lost.
    pub(super) lost_from: Option<String>,
    /// The streams in which the receiver has reached this copy, in order.
    pub(super) reached_in: Vec<String>,
    /// Whether the receiver has first reached this copy in a session that began during a restore.
    pub(super) was_read_during_restore: bool,
    /// Whether the receiver has skipped this copy for lack of a handler, or has begun after it.
    pub(super) is_passed: bool,
    /// The number of losses before the last session that has read this copy.
    pub(super) read_at_losses: Option<usize>,
}

/// What the sender knows about a purge, or about a restart of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Knowledge {
    Unseen,
    /// A check has read the stream's state, and has not recorded it yet.
    Seen,
    Recorded,
    /// The sender cannot rule out that the server has restarted between its last check and the one that finds the purge.
    LikeHole,
    /// The stream has been lost since, together with the evidence of the purge.
    Lost,
}

#[derive(Debug, Default)]
pub(super) struct Event {
    pub(super) aggregate: i64,
    pub(super) written_at: Millis,
    pub(super) copies: BTreeMap<CopyId, EventCopy>,
    /// The copies for which the receiver has run the handler or has let the event wait, in order.
    pub(super) handled: Vec<CopyId>,
    /// The sequence of the recorded ack. `None` while the event is pending.
    pub(super) acked_seq: Option<u64>,
    pub(super) was_requeued: bool,
    /// Whether the event was requeued after its column was excluded.
    pub(super) must_lack_column: bool,
    /// Whether a later event of the aggregate has entered an unchecked stream that lacked this event.
    pub(super) is_overtaken: bool,
    /// Set if an operator has purged a copy, and the event has not been stored since.
    pub(super) purge: Option<Knowledge>,
    pub(super) was_purged: bool,
    /// Whether a check has found its highest ack at an empty sequence while the stream lacked this event.
    pub(super) was_hidden: bool,
    /// Whether a check has found another copy at the sequence of its highest ack while the stream lacked this event.
    pub(super) was_hidden_by_copy: bool,
    /// Whether a loss has been reported since the ack was recorded.
    pub(super) is_reported: bool,
    /// Whether a stream had stored the event before a receiver with `deliver = "new"` began.
    pub(super) precedes_receiver: bool,
    /// Whether the receiver has taken a copy for a duplicate before it had handled any.
    pub(super) was_skipped: bool,
    /// Whether the event was then old enough to have lost a dedupe record.
    pub(super) was_skipped_as_old: bool,
    /// Whether the event has been a dead letter or was discarded.
    pub(super) is_dead: bool,
    /// Whether an operator has retried the event's dead letter, and the event has not taken effect since.
    pub(super) is_retried: bool,
    /// Whether the event has had a dead letter that does not hold its aggregate.
    pub(super) has_lost_turn: bool,
    /// Whether a retry has applied the event without regard to its aggregate, as under `on_failed = "skip"`.
    pub(super) is_out_of_turn: bool,
    /// Why the receiver has not recognized the passed event when it arrived. It may take effect much later.
    pub(super) revived_by: Option<Exception>,
    pub(super) has_expired_record: bool,
    /// Whether the event has arrived again after its record had expired, and has waited since.
    pub(super) waits_without_record: bool,
    /// The event's first and last place in the order of arrival at the receiver, since it last took effect.
    pub(super) queued_as: Option<RangeInclusive<u64>>,
    /// The first of those places when it last took effect.
    pub(super) applied_as: Option<u64>,
    pub(super) is_discarded: bool,
    pub(super) is_applied: bool,
    /// Whether a replay has run the event, which has neither taken effect nor become a dead letter since.
    pub(super) is_replayed: bool,
}

impl Event {
    pub(super) fn is_passed(&self) -> bool {
        self.is_dead || self.copies.values().any(|copy| copy.is_passed)
    }

    pub(super) fn is_in(&self, stream: &Stream) -> bool {
        stream.from(1).any(|message| self.copies.contains_key(&message.inbound.stored_at))
    }

    /// Returns the latest copy at a sequence.
    pub(super) fn copy_at(&mut self, stream_seq: u64) -> Option<&mut EventCopy> {
        self.copies.values_mut().filter(|copy| copy.stream_seq == stream_seq).max_by_key(|copy| copy.stored_at)
    }

    pub(super) fn record_ack(&mut self, stream_seq: u64, now: Millis) {
        self.acked_seq = Some(stream_seq);
        self.is_reported = false;
        if let Some(copy) = self.copy_at(stream_seq) {
            copy.recorded_at.get_or_insert(now);
        }
    }
}
