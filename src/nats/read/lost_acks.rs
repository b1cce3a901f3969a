//! Reads what a check for lost events needs from the stream.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use parking_lot::Mutex;

use crate::nats::JetStream;
use crate::nats::api::RequestError;
use crate::nats::inspector::StreamReadError;
use crate::nats::read::{CONCURRENCY, StreamEntry, StreamReader, msg_id};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::time;
use outboxd_relay::refill::stream::{MessageIds, StreamHead};

/// Gaps of up to this many sequences between two acks are read through rather than skipped with another request.
const MAX_GAP: u64 = 2;

/// The gap limit across a leaf node connection, where each range needs a consumer.
const MAX_LEAF_GAP: u64 = 1_024;

/// Up to this many sequences are read separately across a leaf node connection, which spares the messages between them.
const MAX_LEAF_RANGES: usize = 8;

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
        let context = self.read_context().await.ok_or_else(StreamReadError::disconnected)?;
        Ok(AckChecker { reader: StreamReader::open(context).await? })
    }
}

impl AckChecker {
    pub(crate) fn head(&self) -> StreamHead {
        let info = &self.reader.info;
        StreamHead {
            created: info.created.clone(),
            last_seq: info.state.last_seq,
            last_stored_at: time::parse(&info.state.last_ts).filter(|_| info.state.messages > 0),
            max_age: info.config.max_age / 1_000_000,
            is_queue: info.config.retention != "limits",
            displaces_messages: info.config.max_msgs_per_subject > 0 || info.config.allow_rollup_hdrs,
            discards_oldest: info.config.discard != "new" && (info.config.max_msgs > 0 || info.config.max_bytes > 0),
            server_time: time::parse(&info.ts),
            store: info.store_state(&self.reader.context.api.client.server_info()),
        }
    }

    /// Reads the messages at these ascending sequences, and possibly some in between.
    /// With `may_reuse`, a message that a restore check has read on this connection is not read again.
    pub(crate) async fn read_ids(&self, sequences: &[u64], may_reuse: bool) -> Result<MessageIds, StreamReadError> {
        let is_limited = self.reader.is_limited();
        let concurrency = if is_limited { 1 } else { CONCURRENCY };
        let gap = if is_limited && sequences.len() > MAX_LEAF_RANGES { MAX_LEAF_GAP } else { MAX_GAP };
        // A message between two acks is not needed, and must not hold up the check if it is too large for the link.
        let is_readable = |between| self.reader.last_interrupted_in(&between).is_none();
        let runs = sequences.chunk_by(|one, next| next - one <= gap && is_readable(one + 1..=next - 1));
        let ranges = Vec::from_iter(runs.map(|run| run[0]..=run[run.len() - 1]));
        let reads = stream::iter(ranges).map(|range| self.read_range(range, may_reuse));
        Ok(reads.buffer_unordered(concurrency).try_concat().await?)
    }

    async fn read_range(&self, range: RangeInclusive<u64>, may_reuse: bool) -> Result<MessageIds, RequestError> {
        if may_reuse
            && range.start() == range.end()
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
