//! Finds the acks that a stream has lost.
//!
//! A stream never reuses a sequence and never ends earlier than before, unless it has lost messages. A sequence that
//! is merely empty is no loss: its message was purged, erased, consumed from a work queue, or removed by a limit.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;

use crate::nats::JetStream;
use crate::nats::api::RequestError;
use crate::nats::inspector::StreamReadError;
use crate::nats::read::{StreamEntry, StreamReader, msg_id};
use outboxd_core::event::Millis;
use outboxd_core::jetstream::inbound::InboundMessage;
use outboxd_core::jetstream::message::is_msg_id_of;
use outboxd_core::outbox::lost_events::Ack;

/// Gaps of up to this many sequences between two acks are read through rather than skipped with another request.
const MAX_GAP: u64 = 2;

/// The gap limit across a leaf node connection, where each range needs a consumer.
const MAX_LEAF_GAP: u64 = 1_024;

const MAX_RECENT_IDS: usize = 1_024;

/// The IDs of the messages that tenants' restore checks have read on one connection, by sequence. The check for lost
/// events follows, and usually needs the same message.
#[derive(Default)]
pub(super) struct RecentIds(Mutex<HashMap<u64, String>>);

impl RecentIds {
    pub(super) fn record(&self, message: &InboundMessage) {
        let mut ids = self.0.lock();
        if ids.len() >= MAX_RECENT_IDS {
            ids.clear();
        }
        ids.insert(message.stream_seq, msg_id(message).unwrap_or_default().to_owned());
    }

    fn take(&self, stream_seq: u64) -> Option<String> {
        self.0.lock().remove(&stream_seq)
    }
}

/// Compares acks with the stream as it was when the checker was opened.
pub(crate) struct AckChecker {
    reader: StreamReader,
}

impl JetStream {
    /// Returns a checker for the stream that the relay publishes to.
    pub(crate) async fn ack_checker(&self) -> Result<AckChecker, StreamReadError> {
        let context = self.read_context().await.ok_or_else(|| StreamReadError("the connection was lost".into()))?;
        Ok(AckChecker { reader: StreamReader::open(context).await? })
    }
}

impl AckChecker {
    pub(crate) fn last_seq(&self) -> u64 {
        self.reader.info.state.last_seq
    }

    /// Returns whether the stream's `max_age` would have removed the event by now.
    pub(crate) fn has_expired(&self, ack: &Ack, now: Millis) -> bool {
        let max_age = self.reader.info.config.max_age / 1_000_000;
        max_age > 0 && ack.published_at.is_some_and(|at| at.saturating_add(max_age) < now)
    }

    /// Returns the lost acks in their given order.
    pub(crate) async fn find_lost(&self, mut acks: Vec<Ack>) -> Result<Vec<Ack>, StreamReadError> {
        let concurrency = if self.reader.is_limited() { 1 } else { self.reader.concurrency() };
        let reads = stream::iter(self.ranges(&acks)).map(|range| self.read_ids(range));
        let ids: HashMap<u64, String> = reads.buffer_unordered(concurrency).try_concat().await?;
        let is_replaced = |ack: &Ack| ids.get(&ack.stream_seq).is_some_and(|id| !is_msg_id_of(id, &ack.event_id));
        acks.retain(|ack| ack.stream_seq > self.last_seq() || is_replaced(ack));
        Ok(acks)
    }

    /// Returns the parts of the stream that have the sequences of these acks.
    fn ranges(&self, acks: &[Ack]) -> Vec<RangeInclusive<u64>> {
        let gap = if self.reader.is_limited() { MAX_LEAF_GAP } else { MAX_GAP };
        let mut sequences = Vec::from_iter(acks.iter().map(|ack| ack.stream_seq));
        sequences.retain(|seq| *seq <= self.last_seq());
        sequences.sort_unstable();
        sequences.chunk_by(|one, next| next - one <= gap).map(|run| run[0]..=run[run.len() - 1]).collect()
    }

    /// Returns the message ID at each sequence. The ID is empty if the message has none.
    async fn read_ids(&self, range: RangeInclusive<u64>) -> Result<HashMap<u64, String>, RequestError> {
        if range.start() == range.end()
            && let Some(id) = self.reader.context.recent_ids.take(*range.start())
        {
            return Ok(HashMap::from([(*range.start(), id)]));
        }
        let mut ids = HashMap::new();
        let on_entry = |StreamEntry { message, .. }| {
            ids.insert(message.stream_seq, msg_id(&message).unwrap_or_default().to_owned());
        };
        self.reader.scan(range, on_entry).await?;
        Ok(ids)
    }
}
