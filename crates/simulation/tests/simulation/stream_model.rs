//! A model of a JetStream stream on one server.
//!
//! The model replies as nats-server 2.15 does, with raw acks, errors, stored messages and stream state. Interpreting
//! them is left to the code under test.
//!
//! - The duplicate window starts when an ID is first seen, and duplicates do not extend it. IDs survive a purge. A
//!   duplicate is acked with the original's sequence, even if its subject differs.
//! - An atomic batch is stored completely or not at all. One duplicate ID rejects the whole batch (10201), and the
//!   error does not say which.
//! - An error reply also contains the stream name and sequence 0.
//! - A subject without a listener gets status 503 (no responders) and no body. If its only listener is not a stream,
//!   it gets no reply.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::RangeInclusive;

use bytes::Bytes;
use outboxd_event::Millis;
use outboxd_event::jetstream::head::MessageHead;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::message::WireMessage;
use outboxd_event::jetstream::search::StoredAt;
use outboxd_event::jetstream::stored_event::{StoredEvent, StoredEventPage};

/// A stored message.
#[derive(Clone, Debug)]
pub(crate) struct StoredMessage {
    pub(crate) subject: String,
    pub(crate) msg_id: String,
    pub(crate) body: Bytes,
    pub(crate) head: MessageHead,
    stored_at: Millis,
}

/// The body of a reply. `None` is status 503.
pub(crate) type ReplyBody = Option<String>;

/// The server's reply to a publish request, and what it did.
#[derive(Debug)]
pub(crate) struct PublishReply {
    pub(crate) body: ReplyBody,
    /// The sequence numbers that were assigned.
    pub(crate) stored: Vec<u64>,
    /// Whether the message itself caused the rejection, or the error code is unknown.
    pub(crate) counts_as_attempt: bool,
}

/// The fields of `STREAM.INFO` that the relay uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StreamState {
    pub(crate) created: String,
    pub(crate) last_seq: u64,
    /// Whether the stream rejects new messages (`discard: new`).
    pub(crate) full: bool,
}

/// A simulated stream.
#[derive(Debug)]
pub(crate) struct StreamModel {
    pub(crate) name: &'static str,
    /// The creation time in seconds, which is unique to each stream.
    created: u32,
    messages: BTreeMap<u64, StoredMessage>,
    last_seq: u64,
    /// The sequence and first-seen time of each message ID.
    ids: HashMap<String, (u64, Millis)>,
    pub(crate) duplicate_window: Millis,
    /// The maximum body size in bytes (`max_msg_size`).
    pub(crate) max_size: usize,
    /// The message count at which new messages are rejected.
    pub(crate) max_messages: Option<usize>,
    /// Aggregates whose subjects the stream currently does not cover.
    pub(crate) uncovered_aggregates: BTreeSet<String>,
    /// Aggregates whose subjects currently reach only a subscriber that does not reply.
    pub(crate) ignored_aggregates: BTreeSet<String>,
    /// How many of the next requests are rejected with an unknown error code.
    pub(crate) unknown_errors: u32,
}

impl StreamModel {
    pub(crate) fn new(name: &'static str, created: u32, duplicate_window: Millis) -> Self {
        Self {
            name,
            created,
            messages: BTreeMap::new(),
            last_seq: 0,
            ids: HashMap::new(),
            duplicate_window,
            max_size: 4_096,
            max_messages: None,
            uncovered_aggregates: BTreeSet::new(),
            ignored_aggregates: BTreeSet::new(),
            unknown_errors: 0,
        }
    }

    pub(crate) fn state(&self) -> StreamState {
        StreamState {
            created: format!("2026-01-01T00:00:{:02}Z", self.created),
            last_seq: self.last_seq,
            full: self.is_full(1),
        }
    }

    fn is_full(&self, additional: usize) -> bool {
        self.max_messages.is_some_and(|limit| self.messages.len() + additional > limit)
    }

    /// Returns whether any of the messages has a subject that the stream does not cover.
    pub(crate) fn has_uncovered_subject(&self, messages: &[WireMessage]) -> bool {
        let tokens = || self.uncovered_aggregates.iter().chain(&self.ignored_aggregates);
        messages.iter().any(|message| tokens().any(|token| message.head.subject().ends_with(token)))
    }

    /// Returns whether a request gets no reply. That of a batch is the reply to its last message.
    pub(crate) fn ignores(&self, messages: &[WireMessage]) -> bool {
        let subject = messages.last().map(|message| message.head.subject()).unwrap_or_default();
        self.ignored_aggregates.iter().any(|token| subject.ends_with(token))
    }

    /// Handles a publish request with one message or an atomic batch.
    pub(crate) fn publish(&mut self, messages: &[WireMessage], now: Millis) -> PublishReply {
        let not_stored = |body, counts_as_attempt| PublishReply { body, stored: Vec::new(), counts_as_attempt };
        let is_batch = messages.len() > 1;
        if self.has_uncovered_subject(messages) {
            // In a batch, the message is never staged, so the commit finds a gap.
            let incomplete = || self.error(400, 10_176, "batch is incomplete");
            return not_stored(is_batch.then(incomplete).flatten(), false);
        }
        if messages.iter().any(|message| message.payload.len() > self.max_size) {
            return not_stored(self.error(400, 10_054, "message size exceeds maximum allowed"), true);
        }
        let known = messages.iter().find_map(|message| {
            let (seq, first) = self.ids.get(message.head.msg_id())?;
            (now - first < self.duplicate_window).then_some(*seq)
        });
        match known {
            Some(_) if is_batch => {
                return not_stored(self.error(400, 10_201, "atomic publish contains duplicate message id"), false);
            }
            Some(seq) => {
                let ack = format!(r#"{{"stream":"{}","seq":{seq},"duplicate":true}}"#, self.name);
                return not_stored(Some(ack), false);
            }
            None => {}
        }
        if self.is_full(messages.len()) {
            return not_stored(self.error(503, 10_077, "maximum messages exceeded"), false);
        }
        if self.unknown_errors > 0 {
            self.unknown_errors -= 1;
            return not_stored(self.error(400, 19_999, "an error code of a newer server"), true);
        }
        let first = self.last_seq + 1;
        for message in messages {
            self.last_seq += 1;
            let WireMessage { head, payload, .. } = message.clone();
            let subject = head.subject().to_owned();
            let msg_id = head.msg_id().to_owned();
            self.ids.insert(msg_id.clone(), (self.last_seq, now));
            self.messages.insert(self.last_seq, StoredMessage { subject, msg_id, body: payload, head, stored_at: now });
        }
        let count = if is_batch { format!(r#","batch":"b","count":{}"#, messages.len()) } else { String::new() };
        let ack = format!(r#"{{"stream":"{}","seq":{}{count}}}"#, self.name, self.last_seq);
        PublishReply { body: Some(ack), stored: (first..=self.last_seq).collect(), counts_as_attempt: false }
    }

    /// Stores messages of another source.
    pub(crate) fn store_foreign(&mut self, count: usize, now: Millis) {
        if self.is_full(count) {
            return;
        }
        let head = MessageHead::new("events.other", "other:1", 0);
        let subject = head.subject().to_owned();
        let message = StoredMessage { subject, msg_id: head.msg_id().into(), body: Bytes::new(), head, stored_at: now };
        for _ in 0..count {
            self.last_seq += 1;
            self.messages.insert(self.last_seq, message.clone());
        }
    }

    /// Raises the duplicate window tenfold, which does not bring forgotten IDs back.
    pub(crate) fn raise_window(&mut self, now: Millis) {
        self.ids.retain(|_, (_, first)| now - *first < self.duplicate_window);
        self.duplicate_window *= 10;
    }

    pub(crate) fn range(&self, range: RangeInclusive<u64>) -> impl Iterator<Item = (StoredAt, &StoredMessage)> {
        let stored_at =
            |stream_seq, message: &StoredMessage| StoredAt { stream_seq, nanos: message.stored_at * 1_000_000 };
        self.messages.range(range).map(move |(seq, message)| (stored_at(*seq, message), message))
    }

    pub(crate) fn first_from(&self, seq: u64) -> Option<StoredAt> {
        self.range(seq..=u64::MAX).next().map(|(stored_at, _)| stored_at)
    }

    fn error(&self, code: u32, err_code: u32, description: &str) -> ReplyBody {
        let error = format!(r#"{{"code":{code},"err_code":{err_code},"description":"{description}"}}"#);
        Some(format!(r#"{{"error":{error},"stream":"{}","seq":0}}"#, self.name))
    }

    /// `STREAM.MSG.GET` by sequence.
    pub(crate) fn get(&self, seq: u64) -> Option<&StoredMessage> {
        self.messages.get(&seq)
    }

    /// Scans one page backwards from `before`. Returns the events of `source` in it and the page's lowest sequence.
    pub(crate) fn page_before(&self, before: u64, source: &str) -> (StoredEventPage, u64) {
        const PAGE_SIZE: usize = 16;
        let page: Vec<_> = self.messages.range(..before).rev().take(PAGE_SIZE).collect();
        let first = page.last().map_or(0, |(seq, _)| **seq);
        let to_event = |(seq, message): (&u64, &StoredMessage)| {
            let StoredMessage { subject, head, stored_at: at, .. } = message.clone();
            let stored_at = at * 1_000_000;
            let headers = head.headers().collect();
            StoredEvent::from_message(
                &InboundMessage { stream_seq: *seq, subject, stored_at, headers, ..InboundMessage::default() },
                source,
            )
        };
        let is_last = page.len() < PAGE_SIZE;
        (
            StoredEventPage {
                stream_created: self.state().created,
                is_last,
                events: page.into_iter().filter_map(to_event).collect(),
                ..StoredEventPage::default()
            },
            first,
        )
    }

    /// Removes all messages, but keeps the last sequence and the known IDs.
    pub(crate) fn purge(&mut self) {
        self.messages.clear();
    }

    /// Deletes and recreates the stream.
    pub(crate) fn recreate(&mut self) {
        let uncovered_aggregates = std::mem::take(&mut self.uncovered_aggregates);
        *self = Self { uncovered_aggregates, ..Self::new(self.name, self.created + 1, self.duplicate_window) };
    }

    /// Drops the last `count` messages, as after a power loss before they were synced. The server rebuilds the known
    /// IDs from the remaining messages.
    pub(crate) fn lose_last(&mut self, count: u64) {
        self.last_seq = self.last_seq.saturating_sub(count);
        self.messages.retain(|seq, _| *seq <= self.last_seq);
        self.ids.retain(|_, (seq, _)| *seq <= self.last_seq && self.messages.contains_key(seq));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(id: &str) -> WireMessage {
        let payload = Bytes::from_static(b"{}");
        let event = Bytes::from_static(b"{}");
        WireMessage { head: MessageHead::new("events.a1", id, 0), payload, event }
    }

    fn publish(stream: &mut StreamModel, ids: &[&str], now: Millis) -> String {
        let messages: Vec<_> = ids.iter().map(|id| message(id)).collect();
        stream.publish(&messages, now).body.unwrap_or_else(|| "503".into())
    }

    #[test]
    fn duplicates_do_not_extend_duplicate_window() {
        let mut stream = StreamModel::new("EVENTS", 1, 1_000);
        assert_eq!(publish(&mut stream, &["a"], 0), r#"{"stream":"EVENTS","seq":1}"#);
        assert_eq!(publish(&mut stream, &["a"], 900), r#"{"stream":"EVENTS","seq":1,"duplicate":true}"#);
        stream.purge();
        assert!(publish(&mut stream, &["a"], 999).contains("duplicate"), "a purge does not clear the ids");
        assert_eq!(publish(&mut stream, &["a"], 1_000), r#"{"stream":"EVENTS","seq":2}"#);
    }

    #[test]
    fn batch_is_stored_atomically() {
        let mut stream = StreamModel::new("EVENTS", 1, 1_000);
        assert!(publish(&mut stream, &["a", "b"], 0).contains(r#""seq":2,"batch":"b","count":2"#));
        assert!(publish(&mut stream, &["c", "b"], 1).contains("10201"));
        stream.max_messages = Some(3);
        assert!(publish(&mut stream, &["c", "d"], 2).contains("10077"));
        assert_eq!(stream.state().last_seq, 2);
        assert!(publish(&mut stream, &["c"], 2).contains(r#""seq":3"#));
    }

    #[test]
    fn lost_messages_free_their_sequences_and_ids() {
        let mut stream = StreamModel::new("EVENTS", 1, 1_000);
        for id in ["a", "b", "c"] {
            publish(&mut stream, &[id], 0);
        }
        stream.lose_last(2);
        assert_eq!(stream.state().last_seq, 1);
        assert_eq!(publish(&mut stream, &["c"], 1), r#"{"stream":"EVENTS","seq":2}"#);
        let created = stream.state().created;
        stream.recreate();
        assert!(stream.state().created != created && stream.state().last_seq == 0);
        assert_eq!(publish(&mut stream, &["a"], 2), r#"{"stream":"EVENTS","seq":1}"#);
    }
}
