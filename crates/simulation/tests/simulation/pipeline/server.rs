//! A model of a JetStream server whose stream can be lost, cut off, purged, brought back and restored.
//!
//! - A stream that is restored from a backup gets a new creation time. Its messages keep their sequences and times.
//! - The stream is visible while it is restored, and a publish gets "no responders" meanwhile.
//! - A work queue removes a message when the consumer acknowledges it.

use std::collections::{BTreeMap, VecDeque};

use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::message::WireMessage;
use outboxd_event::jetstream::types::Gaps;
use outboxd_event::{Millis, time};

use super::simulator::Owner;

pub(super) const STREAM: &str = "EVENTS";
/// Shorter than any outage, so that the server does not hide a repeat.
pub(super) const DUPLICATE_WINDOW: Millis = 100;
pub(super) const NANOS_PER_MILLI: i64 = 1_000_000;

#[derive(Clone, Debug)]
pub(super) struct Message {
    /// Empty for a message of another publisher.
    pub(super) msg_id: String,
    /// Its `stored_at` is unique, and identifies the message in every stream that has it.
    pub(super) inbound: InboundMessage,
}

impl Message {
    pub(super) fn stored_at(&self) -> Millis {
        self.inbound.stored_at / NANOS_PER_MILLI
    }
}

#[derive(Clone, Debug)]
pub(super) struct Stream {
    pub(super) created: String,
    pub(super) messages: BTreeMap<u64, Message>,
    pub(super) last_seq: u64,
}

impl Stream {
    pub(super) fn first_seq(&self) -> u64 {
        self.messages.keys().next().copied().unwrap_or(self.last_seq + 1)
    }

    pub(super) fn gaps(&self) -> Gaps {
        let first_seq = self.first_seq();
        Gaps { first_seq, missing: self.last_seq + 1 - first_seq - self.messages.len() as u64 }
    }

    pub(super) fn is_empty_at(&self, seq: u64) -> bool {
        seq <= self.last_seq && !self.messages.contains_key(&seq)
    }

    pub(super) fn from(&self, seq: u64) -> impl Iterator<Item = &Message> {
        self.messages.range(seq..).map(|(_, message)| message)
    }

    /// Removes the last `count` sequences, which will be used again.
    pub(super) fn cut_off(&mut self, count: u64) {
        self.last_seq = self.last_seq.saturating_sub(count);
        self.messages.split_off(&(self.last_seq + 1));
    }
}

/// What the server does with a publish.
#[derive(Clone, Copy, Debug)]
pub(super) enum Reply {
    Stored(u64),
    Duplicate(u64),
    NoResponders,
}

/// The rest of a backup that is being restored.
pub(super) struct Restore {
    pub(super) messages: VecDeque<Message>,
    pub(super) last_seq: u64,
}

pub(super) struct Server {
    /// Changes when the server stops.
    pub(super) process: Owner,
    /// The server is down until this time.
    pub(super) starts_at: Millis,
    pub(super) stream: Option<Stream>,
    pub(super) restore: Option<Restore>,
    /// The states that the stream had before its losses.
    pub(super) former_stores: Vec<Stream>,
    /// The messages up to this sequence have come from a backup or an earlier store, and no hole takes them.
    pub(super) synced_seq: u64,
    pub(super) clock_skew: Millis,
    /// Whether the sender's connection outlasts a restart.
    pub(super) is_behind_leaf_node: bool,
    /// Until this time, a replica without messages often responds to `STREAM.INFO` before the leader.
    pub(super) has_empty_replica_until: Millis,
    /// The number of publishes whose replies will be lost.
    pub(super) acks_to_lose: i64,
    /// The fraction of a millisecond, which makes every timestamp unique.
    nanos: i64,
}

impl Server {
    pub(super) fn new(clock_skew: Millis) -> Self {
        Self {
            process: Owner::MAX,
            starts_at: 0,
            stream: None,
            restore: None,
            former_stores: Vec::new(),
            synced_seq: 0,
            clock_skew,
            is_behind_leaf_node: false,
            has_empty_replica_until: 0,
            acks_to_lose: 0,
            nanos: 0,
        }
    }

    /// Creates an empty stream. `now` is the server's time.
    pub(super) fn create_stream(&mut self, now: Millis) {
        self.nanos += 1;
        self.synced_seq = 0;
        let created = format!("{}{:06}Z", time::rfc3339(now).trim_end_matches('Z'), self.nanos);
        self.stream = Some(Stream { created, messages: BTreeMap::new(), last_seq: 0 });
    }

    pub(super) fn publish(&mut self, message: &WireMessage, now: Millis) -> Reply {
        let msg_id = message.head.msg_id();
        let is_original =
            |stored: &&Message| stored.msg_id == msg_id && (0..DUPLICATE_WINDOW).contains(&(now - stored.stored_at()));
        let original = self.writable_stream().and_then(|stream| stream.from(1).find(is_original));
        if let Some(original) = original {
            return Reply::Duplicate(original.inbound.stream_seq);
        }
        let inbound = InboundMessage {
            subject: message.head.subject().to_owned(),
            headers: message.head.headers().collect(),
            payload: message.payload.clone(),
            ..InboundMessage::default()
        };
        self.store(Message { msg_id: msg_id.to_owned(), inbound }, now)
    }

    /// Stores an event of another publisher, for which the receiver has no handler.
    pub(super) fn publish_foreign(&mut self, now: Millis) {
        let id = self.nanos.to_string();
        let headers = [("ce-specversion", "1.0"), ("ce-source", "other"), ("ce-type", "other"), ("ce-id", &id)];
        let inbound = InboundMessage {
            subject: "events.other".into(),
            headers: headers.into_iter().collect(),
            payload: "{}".into(),
            ..InboundMessage::default()
        };
        self.store(Message { msg_id: String::new(), inbound }, now);
    }

    fn writable_stream(&mut self) -> Option<&mut Stream> {
        self.stream.as_mut().filter(|_| self.restore.is_none())
    }

    fn store(&mut self, mut message: Message, now: Millis) -> Reply {
        self.nanos += 1;
        message.inbound.stored_at = now * NANOS_PER_MILLI + self.nanos;
        let Some(stream) = self.writable_stream() else { return Reply::NoResponders };
        stream.last_seq += 1;
        message.inbound.stream_seq = stream.last_seq;
        stream.messages.insert(stream.last_seq, message);
        Reply::Stored(stream.last_seq)
    }

    /// Restores the next message of the backup. Returns whether the restore continues.
    pub(super) fn continue_restore(&mut self) -> bool {
        let (Some(stream), Some(restore)) = (&mut self.stream, &mut self.restore) else { return false };
        if let Some(message) = restore.messages.pop_front() {
            stream.last_seq = message.inbound.stream_seq;
            stream.messages.insert(stream.last_seq, message);
            return true;
        }
        stream.last_seq = restore.last_seq;
        self.restore = None;
        false
    }

    /// Describes the stream for the trace.
    pub(super) fn describe(&self) -> String {
        let Some(stream) = &self.stream else { return "no stream".into() };
        let describe = |message: &Message| format!("{}={}", message.inbound.stream_seq, message.msg_id);
        let messages = Vec::from_iter(stream.from(1).map(describe)).join(" ");
        format!("stream {} ends at {}: {messages}", stream.created, stream.last_seq)
    }
}
