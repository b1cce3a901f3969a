//! The types exchanged between a publisher and the broker.
//!
//! The NATS client, the fake broker of the tests and the simulation all use them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::replicas::ReplicaShortage;
use crate::jetstream::message::WireMessage;
use crate::{FirstAttempt, Millis, Refill};

/// A single message, or an atomic batch that is stored completely and in order or not at all.
///
/// Every request gets exactly one [`PublishCompletion`], even if it fails.
#[derive(Debug)]
pub struct PublishRequest {
    pub request_id: RequestId,
    /// Never empty. More than one message requires [`StreamCapabilities::atomic_batches`], and the limit is
    /// [`StreamCapabilities::max_batch`].
    pub messages: Messages,
}

/// The messages of a request. There is nearly always just one, which is stored inline.
pub type Messages = smallvec::SmallVec<[WireMessage; 1]>;

/// The result of a [`PublishRequest`], with its ID.
#[derive(Debug)]
pub struct PublishCompletion {
    pub request_id: RequestId,
    pub result: PublishResult,
    /// The stream that replied, or empty if nothing was sent. During a reload it may differ from the configured stream.
    pub stream: Arc<str>,
}

/// The properties of the configured stream and its server, read from `STREAM.INFO` before the first publish and after
/// every reconnect.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StreamCapabilities {
    pub stream: Arc<str>,
    /// The stream's creation time as reported by the server (RFC 3339). It changes if the stream is re-created.
    pub created: String,
    /// The stream's last sequence at the time of the request. Later messages get higher sequences.
    pub last_seq: u64,
    /// Whether both the server and the stream support atomic batches.
    pub atomic_batches: bool,
    /// The maximum number of messages per atomic batch, or 1 if batches are not supported.
    pub max_batch: usize,
    /// The largest message including headers, given the server's `max_payload` and the stream's `max_msg_size`.
    pub max_message_bytes: usize,
    pub duplicate_window: Duration,
    pub server_version: String,
    pub replicas: usize,
    /// Set if the stream has fewer replicas than `stream.replicas`.
    pub replica_shortage: Option<ReplicaShortage>,
    /// How long the request took. Unlike a publish, the first request of a connection waits behind no other message.
    pub round_trip: Duration,
    pub store: StoreState,
}

/// What a `STREAM.INFO` response says about whether the server may have lost acknowledged messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreState {
    /// A value that changes when the stream's leader restarts. `None` if a restart cannot be seen.
    pub server_run: Option<String>,
    /// Whether the stream is behind a leaf node, so that its server can restart while the connection stays up.
    pub is_remote: bool,
    pub gaps: Gaps,
}

impl StoreState {
    /// Returns whether the stream's server can restart without ending the connection.
    pub fn may_restart_unnoticed(&self) -> bool {
        self.is_remote || self.server_run.is_none()
    }
}

/// The sequences of a stream that have no message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gaps {
    /// The sequence of the first message. All earlier sequences are empty.
    pub first_seq: u64,
    /// The number of empty sequences after that.
    pub missing: u64,
}

impl Gaps {
    /// Returns whether sequences above `seq` may have become empty since the stream had the `earlier` gaps.
    pub fn may_have_grown(self, earlier: Self, seq: u64) -> bool {
        self.missing > earlier.missing || (self.first_seq != earlier.first_seq && self.first_seq > seq + 1)
    }
}

/// The current state of the broker connection. Observers may miss intermediate states.
#[derive(Clone, Debug, PartialEq)]
pub enum ConnectionState {
    /// Not connected. `since` is the start of the outage, whose `reason` may have changed since. There is no
    /// reason while the [first attempt](Self::connecting) lasts.
    Down { since: Millis, reason: String },
    /// Connected, but JetStream is disabled or the stream is missing, full or sealed. Checked again every second.
    Unusable { since: Millis, reason: String },
    /// Ready to publish. `generation` increases with every new connection. `unconfirmed_outage` is a previous outage
    /// whose end only an ack can confirm.
    Up { generation: u64, capabilities: Arc<StreamCapabilities>, unconfirmed_outage: Option<Outage> },
}

/// A period in which publishing does not work, as shown to users.
#[derive(Clone, Debug, PartialEq)]
pub struct Outage {
    pub since: Millis,
    pub reason: String,
}

impl ConnectionState {
    /// Returns the state before the first attempt to connect has ended.
    pub fn connecting(since: Millis) -> Self {
        ConnectionState::Down { since, reason: String::new() }
    }

    /// Returns whether the first attempt to connect has not ended yet.
    pub fn is_connecting(&self) -> bool {
        matches!(self, ConnectionState::Down { reason, .. } if reason.is_empty())
    }

    /// Returns whether the connection of this generation is up.
    pub fn is_up_in(&self, generation: u64) -> bool {
        matches!(self, ConnectionState::Up { generation: current, .. } if *current == generation)
    }

    /// Returns the stream's capabilities if the connection is up.
    pub fn capabilities(&self) -> Option<&Arc<StreamCapabilities>> {
        if let ConnectionState::Up { capabilities, .. } = self { Some(capabilities) } else { None }
    }

    /// Returns the current outage, including one whose end is not confirmed yet.
    pub fn outage(&self) -> Option<Outage> {
        match self {
            ConnectionState::Down { since, .. } if self.is_connecting() => {
                Some(Outage { since: *since, reason: "not connected yet".into() })
            }
            ConnectionState::Down { since, reason } | ConnectionState::Unusable { since, reason } => {
                Some(Outage { since: *since, reason: reason.clone() })
            }
            ConnectionState::Up { unconfirmed_outage, .. } => unconfirmed_outage.clone(),
        }
    }

    /// Returns whether there is a connection, even if publishing is not possible.
    pub fn is_connected(&self) -> bool {
        matches!(self, ConnectionState::Up { .. } | ConnectionState::Unusable { .. })
    }
}

/// An in-doubt message to look up in the stream.
#[derive(Clone, Debug)]
pub struct LookupRequest {
    /// The subjects that it may have been published to. Only a hint: the server may have stored it under another one.
    pub subjects: Vec<String>,
    pub msg_id: String,
    /// The event's `payload_json`, regardless of the format it was sent in.
    pub payload: Bytes,
    /// The message can only be stored above this sequence, in the stream created at `stream_created`.
    pub lower_bound: u64,
    pub stream_created: String,
    /// Where it can also be, if a stream has lost it before.
    pub refill: Option<Box<Refill>>,
    pub attempts: EarlierAttempts,
}

/// What is known about the attempts that may have stored a message. The default is nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EarlierAttempts {
    /// The search may end where the stream ended this long before the request. All attempts were made by then.
    pub max_lag: Option<Duration>,
    /// Set if the lookup may be [skipped](LookupResult::Skipped).
    pub recent: Option<RecentAttempt>,
    /// The first attempt after a lookup that has ruled out all earlier ones. Its lower bound applies if the stream is
    /// provably still the one that was searched then.
    pub restart: Option<RecentAttempt>,
    /// A stream has lost the event, and it has not been sent since it was requeued. The search may then skip the
    /// [acked sequences](crate::jetstream::search::AckedRanges).
    pub is_unsent_refill: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentAttempt {
    pub first: FirstAttempt,
    /// The time since then.
    pub age: Duration,
}

/// The result of a [`LookupRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupResult {
    /// The message is stored at this sequence.
    Stored { stream_seq: u64 },
    /// The stream has a different event with the same ID.
    Collision { stream_seq: u64, detail: String },
    /// The stream does not have the message.
    Missing,
    /// The search would take long. If the stream has the message, it was stored at most `age` ago, so the server
    /// deduplicates a copy that arrives within the rest of its window.
    Skipped { age: Duration },
}

/// The results of a group of lookups, in request order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookupResponse {
    /// The stream that was read.
    pub stream: Arc<str>,
    /// Its creation time, as in [`StreamCapabilities::created`].
    pub stream_created: String,
    pub results: Vec<LookupResult>,
}

impl LookupResponse {
    /// Returns the highest sequence at which a message was found.
    pub fn highest_stored(&self) -> Option<u64> {
        let stream_seq = |result: &LookupResult| match result {
            LookupResult::Stored { stream_seq } => Some(*stream_seq),
            LookupResult::Collision { .. } | LookupResult::Missing | LookupResult::Skipped { .. } => None,
        };
        self.results.iter().filter_map(stream_seq).max()
    }
}

/// A lookup failed because the stream could not be read. Retry it when the connection is up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read the stream: {0}")]
pub struct LookupError(pub String);

/// The scope of a publish error. The `error_codes` module assigns one to every JetStream error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ErrorClass {
    /// The broker as a whole: no connection, JetStream disabled, storage or account limits, or a stream that is
    /// missing, full or sealed.
    Outage,
    /// Possibly only this subject.
    Subject,
    /// A permission error for this subject. It does not identify the message, so this one may have been stored.
    Forbidden,
    /// The event itself: it is too large or has an invalid header or subject.
    Event,
    /// Any other rejection. It counts as an attempt.
    Other,
}

/// Whether a stored message was a duplicate, as verified by reading the message at the ack's sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DuplicateStatus {
    /// This publish stored the message.
    New,
    /// The stream already had the message, and it is the same event.
    Verified,
    /// The ack reported a duplicate, but the original is no longer in the stream.
    Gone,
}

impl DuplicateStatus {
    /// Returns the note to store in `last_error` for an ack with this sequence, if any.
    pub fn note(self, stream_seq: u64) -> Option<String> {
        let gone = self == DuplicateStatus::Gone;
        gone.then(|| format!("note: acked as a duplicate of sequence {stream_seq}, which is no longer in the stream"))
    }
}

/// The result of one publish request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PublishResult {
    /// The request was stored. For a batch, `stream_seq` belongs to the last message, and the others directly precede
    /// it.
    Stored { stream_seq: u64, duplicate: DuplicateStatus },
    /// The stream has a different message with the same ID.
    Collision { stream_seq: u64, detail: String },
    /// No part of the request was queued for sending, so it is safe to resend.
    NotSent,
    /// The request may or may not be stored: `ack_wait` expired or the connection was lost.
    Unknown { detail: String },
    /// An atomic batch was rejected because of one of its messages, such as a duplicate ID, or because too many batches
    /// are in flight. This attempt stored nothing.
    BatchRejected,
    /// The request was rejected, and nothing was stored.
    Rejected { class: ErrorClass, code: u32, detail: String },
}

/// Identifies a publish request or lookup. Unique within a publisher.
pub type RequestId = u64;
