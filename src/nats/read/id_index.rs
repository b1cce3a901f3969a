//! An index of the message IDs of every source in a stream.
//!
//! A lookup reads the whole stream, and caches what it learns about one source. If a server has lost messages of a
//! thousand tenants, `verify` would read the stream a thousand times. With this index it is read once, at the price of
//! about 30 bytes of memory per message.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};

use crate::nats::api::RequestError;
use crate::nats::read::{StreamEntry, StreamReader, msg_id};

#[derive(Debug, Default)]
pub(super) struct MessageIdIndex {
    hasher: RandomState,
    /// The lowest sequence for the hash of each ID. A collision only makes a lookup start earlier.
    first_seqs: HashMap<u64, u64>,
    stream_created: String,
    /// The sequence up to which the stream has been read.
    last_seq: u64,
}

impl MessageIdIndex {
    /// Reads the messages that were stored since the last call.
    pub(super) async fn update(&mut self, reader: &StreamReader) -> Result<(), RequestError> {
        let created = &reader.info.created;
        let last_seq = reader.info.state.last_seq;
        if *created != self.stream_created || last_seq < self.last_seq {
            *self = Self { stream_created: created.clone(), ..Self::default() };
        }
        let range = self.last_seq + 1..=last_seq;
        let record = |StreamEntry { message, .. }| {
            if let Some(id) = msg_id(&message) {
                let first = self.first_seqs.entry(self.hasher.hash_one(id)).or_insert(message.stream_seq);
                *first = message.stream_seq.min(*first);
            }
        };
        reader.scan(range, record).await?;
        self.last_seq = last_seq;
        Ok(())
    }

    /// Returns a sequence up to which no message has this ID.
    pub(super) fn lower_bound(&self, id: &str) -> u64 {
        self.first_seqs.get(&self.hasher.hash_one(id)).map_or(self.last_seq, |first| first.saturating_sub(1))
    }
}
