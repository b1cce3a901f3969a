//! Parsing and classification of publish acks.
//!
//! Any subscriber of a subject can reply to a publish. An ack is therefore accepted only if its stream, domain and
//! sequence are plausible, and a rejection only if it names our stream. Other replies are ignored, and the request
//! keeps waiting for its real ack.
//!
//! A duplicate ack, or an ack with an implausible sequence, is verified by reading the message at that sequence and
//! passing it to [`MessageComparison`].

use std::borrow::Cow;
use std::time::Instant;

use serde::Deserialize;

use crate::message;
use crate::relay::belief::Belief;
use crate::relay::codes::{self, ApiError, Meaning};
use crate::relay::decide::{Duplicate, Outcome};

/// The body of JetStream's reply to a publish.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Ack<'a> {
    #[serde(borrow)]
    pub stream: Cow<'a, str>,
    #[serde(borrow)]
    pub domain: Cow<'a, str>,
    pub seq: u64,
    pub duplicate: bool,
    /// The number of messages, if this acks an atomic batch.
    pub count: Option<u64>,
    pub error: Option<ApiError>,
}

/// What a reply means for the request that is waiting for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The message was stored at the sequence in the ack.
    Stored,
    /// The ack reports a duplicate or has an implausible sequence. The message at that sequence must be read and
    /// checked with [`MessageComparison::verify_ack`].
    Compare(Duplicate),
    /// The server rejected the request. The result includes the server's description.
    Refused(ApiError, Outcome),
    /// The reply does not belong to this request. The reason is reported if no other reply arrives.
    NotIt(String),
}

impl<'a> Ack<'a> {
    /// Parses a reply. Returns `None` if it is not a JetStream reply.
    pub fn parse(body: &'a [u8]) -> Option<Self> {
        serde_json::from_slice(body).ok()
    }

    /// Classifies the ack of a request that published `count` messages to `stream`.
    ///
    /// `sent` is the total number of messages sent on this connection.
    pub fn read(&self, stream: &str, count: usize, validator: &Belief, sent: u64, now: Instant) -> Answer {
        if let Some(error) = &self.error {
            if self.stream != stream {
                return Answer::NotIt(format!("rejected by a different stream, {:?}: {error}", self.stream));
            }
            return refusal(error, count > 1);
        }
        if self.stream != stream || validator.is_elsewhere(&self.domain) {
            let Self { stream, domain, .. } = self;
            return Answer::NotIt(format!("acknowledged by a different stream, {stream:?} in domain {domain:?}"));
        }
        if self.count.unwrap_or(1) != count as u64 {
            return Answer::NotIt(format!("the ack counts {:?} messages instead of {count}", self.count));
        }
        if self.duplicate {
            return Answer::Compare(Duplicate::Same);
        }
        if validator.accepts(self.seq, sent, now) { Answer::Stored } else { Answer::Compare(Duplicate::No) }
    }

    /// Returns whether a stream with the same name in another domain stored the message as well.
    pub fn is_copy(&self, stream: &str, validator: &Belief) -> bool {
        self.error.is_none() && self.stream == stream && validator.is_elsewhere(&self.domain)
    }
}

fn refusal(error: &ApiError, run: bool) -> Answer {
    let result = match codes::of_publish(error, run) {
        Meaning::OtherStream => {
            return Answer::NotIt(format!("another stream over the same subject answered: {error}"));
        }
        Meaning::InProcess => Outcome::Unknown { detail: error.to_string() },
        Meaning::Unbundle => Outcome::RunRefused,
        Meaning::Refused(class) => {
            let detail = if error.description.is_empty() { "rejected" } else { &error.description };
            Outcome::Refused { class, code: error.err_code, detail: detail.into() }
        }
    };
    Answer::Refused(error.clone(), result)
}

/// How the message at an ack's sequence compares with the message that was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Compared {
    /// It has the same ID and payload.
    Same,
    /// There is no message at that sequence.
    Gone,
    /// It has the same ID but a different payload.
    Differs(String),
    /// It has a different ID, so the ack was not for this message.
    Stranger,
}

/// The result of checking an ack against the message at its sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Proof {
    /// The ack is valid.
    Stored(Duplicate),
    /// The message is gone, and the sequence is not known to belong to this stream. The next `STREAM.INFO` decides; see
    /// [`AckValidator::confirms`].
    Open(Duplicate),
    /// The stream has a different event with the same ID.
    Collision(String),
    /// The ack was not for this message.
    None,
}

impl Compared {
    /// Compares the ID and body of a stored message with the ID and event payload that were sent.
    pub fn of(found: Option<(Option<&str>, &[u8])>, msg_id: &str, event: &[u8]) -> Self {
        let Some((id, body)) = found else { return Self::Gone };
        if id != Some(msg_id) {
            return Self::Stranger;
        }
        difference(body, event).map_or(Self::Same, Self::Differs)
    }

    /// Checks an ack for `seq`. `claimed` is the duplicate status that the ack reported, and `known_seq` is the highest
    /// sequence known to exist.
    pub fn prove(self, seq: u64, claimed: Duplicate, known_seq: u64) -> Proof {
        let is_new = claimed == Duplicate::No;
        match self {
            Self::Same => Proof::Stored(claimed),
            Self::Gone if !is_new && seq <= known_seq => Proof::Stored(Duplicate::Gone),
            // The ack may have come from another stream.
            Self::Gone => Proof::Open(if is_new { Duplicate::No } else { Duplicate::Gone }),
            Self::Differs(detail) if !is_new => Proof::Collision(detail),
            Self::Differs(_) | Self::Stranger => Proof::None,
        }
    }
}

/// Describes how a message body differs from an event's payload. Returns `None` if it carries that event.
pub fn difference(body: &[u8], event: &[u8]) -> Option<String> {
    (!message::carries(body, event)).then(|| match (body.len(), event.len()) {
        (theirs, ours) if theirs == ours => {
            format!("its payload has the same size ({theirs} bytes) but different content")
        }
        (theirs, ours) => format!("its payload has {theirs} bytes instead of {ours}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::relay::decide::Class;

    fn read(body: &str, count: usize) -> Answer {
        let now = Instant::now();
        let mut validator = Belief::new("hub".into(), now);
        validator.learn("2026", 100, 0, now);
        Ack::parse(body.as_bytes()).expect("a JetStream reply").read("EVENTS", count, &validator, 5, now)
    }

    #[test]
    fn ack_needs_plausible_stream_domain_and_sequence() {
        assert_eq!(read(r#"{"stream":"EVENTS","domain":"hub","seq":101}"#, 1), Answer::Stored);
        assert_eq!(
            read(r#"{"stream":"EVENTS","domain":"hub","seq":7,"duplicate":true}"#, 1),
            Answer::Compare(Duplicate::Same)
        );
        for seq in [100, 106] {
            let ack = format!(r#"{{"stream":"EVENTS","domain":"hub","seq":{seq}}}"#);
            assert_eq!(read(&ack, 1), Answer::Compare(Duplicate::No), "{seq}");
        }
        for (ack, count) in [
            (r#"{"stream":"OTHER","domain":"hub","seq":101}"#, 1),
            (r#"{"stream":"EVENTS","domain":"leaf","seq":101}"#, 1),
            (r#"{"stream":"EVENTS","domain":"hub","seq":101}"#, 2),
            (r#"{"error":{"code":400,"err_code":10060},"stream":"EVENTS","seq":0}"#, 1),
        ] {
            assert!(matches!(read(ack, count), Answer::NotIt(_)), "{ack}");
        }
        assert!(Ack::parse(b"hello").is_none());
    }

    #[test]
    fn error_with_stream_and_sequence_is_a_rejection() {
        let full = r#"{"error":{"code":503,"err_code":10077,"description":"maximum messages exceeded"},"stream":"EVENTS","seq":0}"#;
        let Answer::Refused(error, Outcome::Refused { class: Class::Outage, code: 10_077, detail }) = read(full, 1)
        else {
            panic!("{:?}", read(full, 1))
        };
        assert_eq!((error.err_code, detail.as_str()), (10_077, "maximum messages exceeded"));
    }

    #[test]
    fn duplicate_ack_is_verified_against_the_stored_message() {
        let verify = |found, claimed, known_seq| Compared::of(found, "s:1", b"{}").prove(7, claimed, known_seq);
        let (same, other): (&[u8], &[u8]) = (b"{}", b"[]");
        assert_eq!(verify(Some((Some("s:1"), same)), Duplicate::Same, 9), Proof::Stored(Duplicate::Same));
        assert!(matches!(verify(Some((Some("s:1"), other)), Duplicate::Same, 9), Proof::Collision(_)));
        assert_eq!(verify(Some((Some("s:2"), same)), Duplicate::Same, 9), Proof::None);
        assert_eq!(verify(None, Duplicate::Same, 9), Proof::Stored(Duplicate::Gone));
        assert_eq!(
            verify(None, Duplicate::Same, 6),
            Proof::Open(Duplicate::Gone),
            "the sequence may belong to another stream"
        );
        assert_eq!(verify(None, Duplicate::No, 9), Proof::Open(Duplicate::No));
    }
}
