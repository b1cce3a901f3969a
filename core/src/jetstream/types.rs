//! The types exchanged between a publisher and the broker.
//!
//! The NATS client, the fake broker of the tests and the simulation all use them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::event::Millis;
use crate::jetstream::message::WireMessage;
use crate::publisher::next_action::PublishResult;
use crate::publisher::queues::RequestId;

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
#[derive(Clone, Debug, PartialEq)]
pub struct StreamCapabilities {
    pub stream: Arc<str>,
    /// The stream's creation time as reported by the server (RFC 3339). It changes if the stream is re-created.
    pub created: String,
    /// The stream's last sequence at the time of the request. Later messages get higher sequences.
    pub last_seq: u64,
    /// Whether both the server and the stream support atomic batches.
    pub atomic_batches: bool,
    /// The most messages per atomic batch, or 1 if batches are not supported.
    pub max_batch: usize,
    /// The largest message including headers, given the server's `max_payload` and the stream's `max_msg_size`.
    pub max_message_bytes: usize,
    pub duplicate_window: Duration,
    pub server_version: String,
    pub replicas: usize,
}

/// The current state of the broker connection. Observers may miss intermediate states.
#[derive(Clone, Debug, PartialEq)]
pub enum ConnectionState {
    /// Not connected. `since` is the start of the outage, whose `reason` may have changed since.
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
    /// Returns the stream's capabilities if the connection is up.
    pub fn capabilities(&self) -> Option<&Arc<StreamCapabilities>> {
        if let ConnectionState::Up { capabilities, .. } = self { Some(capabilities) } else { None }
    }

    /// Returns the current outage, including one whose end is not confirmed yet.
    pub fn outage(&self) -> Option<Outage> {
        match self {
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
}

/// The results of a group of lookups, in request order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookupResponse {
    /// The stream that was read.
    pub stream: Arc<str>,
    pub results: Vec<LookupResult>,
}

/// A lookup failed because the stream could not be read. Retry it when the connection is up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read the stream: {0}")]
pub struct LookupError(pub String);
