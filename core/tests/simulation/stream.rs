//! A model of a JetStream stream on one server.
//!
//! It answers as nats-server 2.15 does: with the bytes of an ack or of an error, with stored messages, with its state; never
//! with a verdict. What the answers mean is for the product to find out.
//!
//! - The duplicate window counts from the first sighting of an id and a duplicate does not refresh it. The ids survive a
//!   purge. A duplicate is acked with the sequence of the first, also where its subject is another one.
//! - An atomic batch is stored whole or not at all. One known id refuses all of it (10201), without saying which.
//! - An error answer names the stream and the sequence 0 beside the error.
//! - A subject that nobody listens to is answered with status 503 and no body.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use outboxd_core::event::Millis;
use outboxd_core::head::Head;
use outboxd_core::inbox::identity::Inbound;
use outboxd_core::message::WireMessage;
use outboxd_core::relay::recalled::{Page, Recalled};
use outboxd_core::subject::matches;

/// A stored message.
#[derive(Clone, Debug)]
pub(crate) struct Stored {
    pub(crate) subject: String,
    pub(crate) msg_id: String,
    pub(crate) body: Bytes,
    head: Head,
    at: Millis,
}

/// The body of an answer; `None` is status 503.
pub(crate) type Answer = Option<String>;

/// What became of a publish.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) answer: Answer,
    /// The sequences that were given out.
    pub(crate) stored: Vec<u64>,
    /// It was refused for what the message is, or for no reason that the code tells.
    pub(crate) is_own_fault: bool,
}

/// What `STREAM.INFO` says, as far as the relay needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) created: String,
    pub(crate) last_seq: u64,
    /// It takes no more messages (`discard: new`).
    pub(crate) full: bool,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Stream {
    pub(crate) name: &'static str,
    /// Its creation time, in seconds: no two streams have the same.
    created: u32,
    messages: BTreeMap<u64, Stored>,
    last_seq: u64,
    /// By message id: its sequence, and when it was first seen.
    ids: HashMap<String, (u64, Millis)>,
    pub(crate) duplicate_window: Millis,
    /// Largest body in bytes (`max_msg_size`).
    pub(crate) max_size: usize,
    /// Most messages; beyond it new ones are refused.
    pub(crate) max_messages: Option<usize>,
    /// Aggregates whose subjects the stream does not cover now.
    pub(crate) deaf_to: BTreeSet<String>,
    /// Messages from here on are refused with a code that says nothing, this often.
    pub(crate) odd_refusals: u32,
}

impl Stream {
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
            deaf_to: BTreeSet::new(),
            odd_refusals: 0,
        }
    }

    pub(crate) fn state(&self) -> State {
        State {
            created: format!("2026-01-01T00:00:{:02}Z", self.created),
            last_seq: self.last_seq,
            full: self.is_full(1),
        }
    }

    fn is_full(&self, more: usize) -> bool {
        self.max_messages.is_some_and(|most| self.messages.len() + more > most)
    }

    /// It does not cover the subject of one of these.
    pub(crate) fn refuses(&self, messages: &[WireMessage]) -> bool {
        messages.iter().any(|message| self.deaf_to.iter().any(|token| message.head.subject().ends_with(token)))
    }

    /// One message, or an atomic batch.
    pub(crate) fn publish(&mut self, messages: &[WireMessage], now: Millis) -> Reply {
        let refused = |answer, is_own_fault| Reply { answer, stored: Vec::new(), is_own_fault };
        let is_batch = messages.len() > 1;
        if self.refuses(messages) {
            // in a batch the message is never staged, and its commit finds a gap
            let incomplete = || self.error(400, 10_176, "batch is incomplete");
            return refused(is_batch.then(incomplete).flatten(), false);
        }
        if messages.iter().any(|message| message.payload.len() > self.max_size) {
            return refused(self.error(400, 10_054, "message size exceeds maximum allowed"), true);
        }
        let known = messages.iter().find_map(|message| {
            let (seq, first) = self.ids.get(message.head.msg_id())?;
            (now - first < self.duplicate_window).then_some(*seq)
        });
        match known {
            Some(_) if is_batch => {
                return refused(self.error(400, 10_201, "atomic publish contains duplicate message id"), false);
            }
            Some(seq) => {
                let ack = format!(r#"{{"stream":"{}","seq":{seq},"duplicate":true}}"#, self.name);
                return refused(Some(ack), false);
            }
            None => {}
        }
        if self.is_full(messages.len()) {
            return refused(self.error(503, 10_077, "maximum messages exceeded"), false);
        }
        if self.odd_refusals > 0 {
            self.odd_refusals -= 1;
            return refused(self.error(400, 19_999, "a code of a later server"), true);
        }
        let first = self.last_seq + 1;
        for message in messages {
            self.last_seq += 1;
            let WireMessage { head, payload, .. } = message.clone();
            let (subject, msg_id) = (head.subject().to_owned(), head.msg_id().to_owned());
            self.ids.insert(msg_id.clone(), (self.last_seq, now));
            self.messages.insert(self.last_seq, Stored { subject, msg_id, body: payload, head, at: now });
        }
        let count = if is_batch { format!(r#","batch":"b","count":{}"#, messages.len()) } else { String::new() };
        let ack = format!(r#"{{"stream":"{}","seq":{}{count}}}"#, self.name, self.last_seq);
        Reply { answer: Some(ack), stored: (first..=self.last_seq).collect(), is_own_fault: false }
    }

    fn error(&self, code: u32, err_code: u32, description: &str) -> Answer {
        let error = format!(r#"{{"code":{code},"err_code":{err_code},"description":"{description}"}}"#);
        Some(format!(r#"{{"error":{error},"stream":"{}","seq":0}}"#, self.name))
    }

    /// `STREAM.MSG.GET` by sequence.
    pub(crate) fn get(&self, seq: u64) -> Option<&Stored> {
        self.messages.get(&seq)
    }

    /// `STREAM.MSG.GET` with `next_by_subj`.
    pub(crate) fn next_by_subject(&self, filter: &str, from: u64) -> Option<(u64, &Stored)> {
        let mut later = self.messages.range(from..);
        later.find(|(_, message)| matches(filter, &message.subject)).map(|(seq, message)| (*seq, message))
    }

    /// What stands before this sequence of the events of `source`, and where the part before it ends.
    pub(crate) fn older(&self, before: u64, source: &str) -> (Page, u64) {
        const LENGTH: usize = 16;
        let part: Vec<_> = self.messages.range(..before).rev().take(LENGTH).collect();
        let first = part.last().map_or(0, |(seq, _)| **seq);
        let recall = |(seq, message): (&u64, &Stored)| {
            let Stored { subject, head, at, .. } = message.clone();
            let (stored_at, headers) = (at * 1_000_000, head.headers().collect());
            Recalled::of(&Inbound { stream_seq: *seq, subject, stored_at, headers, ..Inbound::default() }, source)
        };
        let is_last = part.len() < LENGTH;
        (Page { created: self.state().created, is_last, events: part.into_iter().filter_map(recall).collect() }, first)
    }

    /// Every message goes; sequences and ids stay.
    pub(crate) fn purge(&mut self) {
        self.messages.clear();
    }

    /// An operator deletes the stream and re-creates it.
    pub(crate) fn make_anew(&mut self) {
        let deaf_to = std::mem::take(&mut self.deaf_to);
        *self = Self { deaf_to, ..Self::new(self.name, self.created + 1, self.duplicate_window) };
    }

    /// The server was cut from its power before it had its last messages on disk. What it reads back of the ids is what it
    /// reads back of the messages.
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
        let (payload, event) = (Bytes::from_static(b"{}"), Bytes::from_static(b"{}"));
        WireMessage { head: Head::new("events.a1", id, 0), payload, event }
    }

    fn publish(stream: &mut Stream, ids: &[&str], now: Millis) -> String {
        let messages: Vec<_> = ids.iter().map(|id| message(id)).collect();
        stream.publish(&messages, now).answer.unwrap_or_else(|| "503".into())
    }

    #[test]
    fn an_id_is_known_from_its_first_sighting_on_and_a_duplicate_does_not_refresh_it() {
        let mut stream = Stream::new("EVENTS", 1, 1_000);
        assert_eq!(publish(&mut stream, &["a"], 0), r#"{"stream":"EVENTS","seq":1}"#);
        assert_eq!(publish(&mut stream, &["a"], 900), r#"{"stream":"EVENTS","seq":1,"duplicate":true}"#);
        stream.purge();
        assert!(publish(&mut stream, &["a"], 999).contains("duplicate"), "a purge does not clear the ids");
        assert_eq!(publish(&mut stream, &["a"], 1_000), r#"{"stream":"EVENTS","seq":2}"#);
    }

    #[test]
    fn a_batch_is_stored_whole_or_not_at_all() {
        let mut stream = Stream::new("EVENTS", 1, 1_000);
        assert!(publish(&mut stream, &["a", "b"], 0).contains(r#""seq":2,"batch":"b","count":2"#));
        assert!(publish(&mut stream, &["c", "b"], 1).contains("10201"));
        stream.max_messages = Some(3);
        assert!(publish(&mut stream, &["c", "d"], 2).contains("10077"));
        assert_eq!(stream.state().last_seq, 2);
        assert!(publish(&mut stream, &["c"], 2).contains(r#""seq":3"#));
    }

    #[test]
    fn a_server_that_lost_its_last_messages_gives_their_sequences_again_and_knows_no_id_of_them() {
        let mut stream = Stream::new("EVENTS", 1, 1_000);
        for id in ["a", "b", "c"] {
            publish(&mut stream, &[id], 0);
        }
        stream.lose_last(2);
        assert_eq!(stream.state().last_seq, 1);
        assert_eq!(publish(&mut stream, &["c"], 1), r#"{"stream":"EVENTS","seq":2}"#);
        let created = stream.state().created;
        stream.make_anew();
        assert!(stream.state().created != created && stream.state().last_seq == 0);
        assert_eq!(publish(&mut stream, &["a"], 2), r#"{"stream":"EVENTS","seq":1}"#);
    }
}
