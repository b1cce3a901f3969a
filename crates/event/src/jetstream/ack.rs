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

use crate::jetstream::ack_validation::AckValidator;
use crate::jetstream::error_codes::{self, ApiError, PublishErrorKind};
use crate::jetstream::types::{DuplicateStatus, PublishResult};
use crate::wire::body::contains_payload;

/// The body of JetStream's reply to a publish.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct PubAck<'a> {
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
pub enum AckStatus {
    /// The message was stored at the sequence in the ack.
    Stored,
    /// The ack reports a duplicate or has an implausible sequence. The message at that sequence must be read and
    /// checked with [`MessageComparison::verify_ack`].
    NeedsVerification(DuplicateStatus),
    /// The server rejected the request. The result includes the server's description.
    Rejected(ApiError, PublishResult),
    /// The reply does not belong to this request. The reason is reported if no other reply arrives.
    Unrelated(String),
}

impl<'a> PubAck<'a> {
    /// Parses a reply. Returns `None` if it is not a JetStream reply.
    pub fn parse(body: &'a [u8]) -> Option<Self> {
        serde_json::from_slice(body).ok()
    }

    /// Classifies the ack of a request that published `count` messages to `stream`.
    ///
    /// `sent` is the total number of messages sent on this connection.
    pub fn classify(&self, stream: &str, count: usize, validator: &AckValidator, sent: u64, now: Instant) -> AckStatus {
        if let Some(error) = &self.error {
            if self.stream != stream {
                return AckStatus::Unrelated(format!("rejected by a different stream, {:?}: {error}", self.stream));
            }
            return classify_rejection(error, count > 1);
        }
        if self.stream != stream || validator.is_foreign_domain(&self.domain) {
            let Self { stream, domain, .. } = self;
            return AckStatus::Unrelated(format!(
                "acknowledged by a different stream, {stream:?} in domain {domain:?}"
            ));
        }
        if self.count.unwrap_or(1) != count as u64 {
            return AckStatus::Unrelated(format!("the ack counts {:?} messages instead of {count}", self.count));
        }
        if self.duplicate {
            return AckStatus::NeedsVerification(DuplicateStatus::Verified);
        }
        if validator.is_plausible(self.seq, sent, now) {
            AckStatus::Stored
        } else {
            AckStatus::NeedsVerification(DuplicateStatus::New)
        }
    }

    /// Returns whether a stream with the same name in another domain stored the message as well.
    pub fn is_from_other_domain(&self, stream: &str, validator: &AckValidator) -> bool {
        self.error.is_none() && self.stream == stream && validator.is_foreign_domain(&self.domain)
    }
}

fn classify_rejection(error: &ApiError, run: bool) -> AckStatus {
    let result = match error_codes::classify_publish_error(error, run) {
        PublishErrorKind::OtherStream => {
            return AckStatus::Unrelated(format!("another stream over the same subject answered: {error}"));
        }
        PublishErrorKind::InProcess => PublishResult::Unknown { detail: error.to_string() },
        PublishErrorKind::SplitBatch => PublishResult::BatchRejected,
        PublishErrorKind::Rejected(class) => {
            let detail = if error.description.is_empty() { "rejected" } else { &error.description };
            PublishResult::Rejected { class, code: error.err_code, detail: detail.into() }
        }
    };
    AckStatus::Rejected(error.clone(), result)
}

/// How the message at an ack's sequence compares with the message that was sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageComparison {
    /// It has the same ID and payload.
    Same,
    /// There is no message at that sequence.
    Gone,
    /// It has the same ID but a different payload.
    DifferentPayload(String),
    /// It has a different ID, so the ack was not for this message.
    DifferentId,
}

/// The result of checking an ack against the message at its sequence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AckVerification {
    /// The ack is valid.
    Stored(DuplicateStatus),
    /// The message is gone, and the sequence is not known to belong to this stream. The next `STREAM.INFO` decides; see
    /// [`AckValidator::confirms`].
    Unconfirmed(DuplicateStatus),
    /// The stream has a different event with the same ID.
    Collision(String),
    /// The ack was not for this message.
    Unrelated,
}

impl MessageComparison {
    /// Compares the ID and body of a stored message with the ID and event payload that were sent.
    pub fn new(found: Option<(Option<&str>, &[u8])>, msg_id: &str, event: &[u8]) -> Self {
        let Some((id, body)) = found else { return Self::Gone };
        if id != Some(msg_id) {
            return Self::DifferentId;
        }
        payload_difference(body, event).map_or(Self::Same, Self::DifferentPayload)
    }

    /// Checks an ack for `seq`. `claimed` is the duplicate status that the ack reported, and `known_seq` is the highest
    /// sequence known to exist.
    pub fn verify_ack(self, seq: u64, claimed: DuplicateStatus, known_seq: u64) -> AckVerification {
        let is_new = claimed == DuplicateStatus::New;
        match self {
            Self::Same => AckVerification::Stored(claimed),
            Self::Gone if !is_new && seq <= known_seq => AckVerification::Stored(DuplicateStatus::Gone),
            // The ack may have come from another stream.
            Self::Gone => {
                AckVerification::Unconfirmed(if is_new { DuplicateStatus::New } else { DuplicateStatus::Gone })
            }
            Self::DifferentPayload(detail) if !is_new => AckVerification::Collision(detail),
            Self::DifferentPayload(_) | Self::DifferentId => AckVerification::Unrelated,
        }
    }
}

/// Describes how a message body differs from an event's payload. Returns `None` if it carries that event.
pub(crate) fn payload_difference(body: &[u8], event: &[u8]) -> Option<String> {
    (!contains_payload(body, event)).then(|| match (body.len(), event.len()) {
        (theirs, ours) if theirs == ours => {
            format!("its payload has the same size ({theirs} bytes) but different content")
        }
        (theirs, ours) => format!("its payload has {theirs} bytes instead of {ours}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jetstream::types::ErrorClass;

    fn read(body: &str, count: usize) -> AckStatus {
        let now = Instant::now();
        let mut validator = AckValidator::new("hub".into(), now);
        validator.observe_stream("2026", 100, 0, now);
        PubAck::parse(body.as_bytes()).expect("a JetStream reply").classify("EVENTS", count, &validator, 5, now)
    }

    #[test]
    fn ack_needs_plausible_stream_domain_and_sequence() {
        assert_eq!(read(r#"{"stream":"EVENTS","domain":"hub","seq":101}"#, 1), AckStatus::Stored);
        assert_eq!(
            read(r#"{"stream":"EVENTS","domain":"hub","seq":7,"duplicate":true}"#, 1),
            AckStatus::NeedsVerification(DuplicateStatus::Verified)
        );
        for seq in [100, 106] {
            let ack = format!(r#"{{"stream":"EVENTS","domain":"hub","seq":{seq}}}"#);
            assert_eq!(read(&ack, 1), AckStatus::NeedsVerification(DuplicateStatus::New), "{seq}");
        }
        for (ack, count) in [
            (r#"{"stream":"OTHER","domain":"hub","seq":101}"#, 1),
            (r#"{"stream":"EVENTS","domain":"leaf","seq":101}"#, 1),
            (r#"{"stream":"EVENTS","domain":"hub","seq":101}"#, 2),
            (r#"{"error":{"code":400,"err_code":10060},"stream":"EVENTS","seq":0}"#, 1),
        ] {
            assert!(matches!(read(ack, count), AckStatus::Unrelated(_)), "{ack}");
        }
        assert!(PubAck::parse(b"hello").is_none());
    }

    #[test]
    fn error_with_stream_and_sequence_is_a_rejection() {
        let full = r#"{"error":{"code":503,"err_code":10077,"description":"maximum messages exceeded"},"stream":"EVENTS","seq":0}"#;
        let AckStatus::Rejected(error, PublishResult::Rejected { class: ErrorClass::Outage, code: 10_077, detail }) =
            read(full, 1)
        else {
            panic!("{:?}", read(full, 1))
        };
        assert_eq!((error.err_code, detail.as_str()), (10_077, "maximum messages exceeded"));
    }

    #[test]
    fn duplicate_ack_is_verified_against_the_stored_message() {
        let verify =
            |found, claimed, known_seq| MessageComparison::new(found, "s:1", b"{}").verify_ack(7, claimed, known_seq);
        let same: &[u8] = b"{}";
        let other: &[u8] = b"[]";
        assert_eq!(
            verify(Some((Some("s:1"), same)), DuplicateStatus::Verified, 9),
            AckVerification::Stored(DuplicateStatus::Verified)
        );
        assert!(matches!(
            verify(Some((Some("s:1"), other)), DuplicateStatus::Verified, 9),
            AckVerification::Collision(_)
        ));
        assert_eq!(verify(Some((Some("s:2"), same)), DuplicateStatus::Verified, 9), AckVerification::Unrelated);
        assert_eq!(verify(None, DuplicateStatus::Verified, 9), AckVerification::Stored(DuplicateStatus::Gone));
        assert_eq!(
            verify(None, DuplicateStatus::Verified, 6),
            AckVerification::Unconfirmed(DuplicateStatus::Gone),
            "the sequence may belong to another stream"
        );
        assert_eq!(verify(None, DuplicateStatus::New, 9), AckVerification::Unconfirmed(DuplicateStatus::New));
    }
}
