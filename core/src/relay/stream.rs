//! The values that pass between the relay and the stream.
//!
//! The daemon's client of NATS, the fake broker of the tests and the model of the simulation all speak in these.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::event::Millis;
use crate::message::WireMessage;
use crate::relay::decide::Outcome;
use crate::relay::lanes::Ticket;

/// Messages that are handed to the stream at once: a single one, or an atomic batch, which is stored whole and in order or
/// not at all. Exactly one [`Report`] comes back for each ticket, whatever happens.
#[derive(Debug)]
pub struct Shipment {
    pub ticket: Ticket,
    /// Never empty; more than one only where [`Topology::atomic`] says so, at most [`Topology::max_batch`].
    pub messages: Messages,
}

/// Nearly always one, which needs no allocation.
pub type Messages = smallvec::SmallVec<[WireMessage; 1]>;

/// The fate of a shipment.
#[derive(Debug)]
pub struct Report {
    pub ticket: Ticket,
    pub outcome: Outcome,
    /// The stream that answered. While the configuration changes it may not be the configured one any more. Empty where
    /// nothing was sent.
    pub stream: Arc<str>,
}

/// The abilities of the configured stream and its server, read from `STREAM.INFO` before the first publish and after every
/// reconnect.
#[derive(Clone, Debug, PartialEq)]
pub struct Topology {
    pub stream: Arc<str>,
    /// Creation time of the stream as the server gives it (RFC 3339): another one means another stream.
    pub created: String,
    /// Last sequence of the stream when it was read: whatever is published later has a greater one.
    pub last_seq: u64,
    /// The server and the stream take atomic batches.
    pub atomic: bool,
    /// Most messages of one atomic batch; 1 where `atomic` is false.
    pub max_batch: usize,
    /// Largest message in bytes, headers included (`max_payload` of the server, `max_msg_size` of the stream).
    pub max_message: usize,
    pub duplicate_window: Duration,
    pub server_version: String,
    pub replicas: usize,
}

/// State of the connection to the broker, as a level: watch it, don't count it.
#[derive(Clone, Debug, PartialEq)]
pub enum Link {
    /// Not connected yet, or no more; the reason is for people. `since` is the begin of the outage, which may have had other
    /// reasons before this one.
    Down { since: Millis, reason: String },
    /// Connected, but publishing cannot work now: JetStream off, stream missing, full or sealed. Probed every second.
    Unusable { since: Millis, reason: String },
    /// Publishing can work. `generation` grows with each new connection. `on_trial`: what was wrong until now; only an ack
    /// can tell that it is over.
    Up { generation: u64, topology: Arc<Topology>, on_trial: Option<Outage> },
}

/// What people are told of an outage.
#[derive(Clone, Debug, PartialEq)]
pub struct Outage {
    pub since: Millis,
    pub reason: String,
}

impl Link {
    /// The topology while publishing can work.
    pub fn topology(&self) -> Option<&Arc<Topology>> {
        if let Link::Up { topology, .. } = self { Some(topology) } else { None }
    }

    /// Why publishing does not work, or did not until now and is only tried again.
    pub fn outage(&self) -> Option<Outage> {
        match self {
            Link::Down { since, reason } | Link::Unusable { since, reason } => {
                Some(Outage { since: *since, reason: reason.clone() })
            }
            Link::Up { on_trial, .. } => on_trial.clone(),
        }
    }

    /// There is a connection, even if publishing cannot work.
    pub fn is_connected(&self) -> bool {
        matches!(self, Link::Up { .. } | Link::Unusable { .. })
    }
}

/// A message whose fate is unknown, to be looked for in the stream.
#[derive(Clone, Debug)]
pub struct Sought {
    /// The subjects that it may have been published to. Only a hint: the server may have stored it under another one.
    pub subjects: Vec<String>,
    pub msg_id: String,
    /// Its `payload_json`, in whatever format it was sent.
    pub event: Bytes,
    /// It cannot stand at or below this sequence, in the stream that was made at `stream_created`.
    pub floor: u64,
    pub stream_created: String,
}

/// Where a sought message was found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Whereabouts {
    /// It stands at this sequence.
    Stored { stream_seq: u64 },
    /// Another event under the same id.
    Differs { stream_seq: u64, detail: String },
    /// The stream does not have it.
    Missing,
}

/// The answers to one look, in the order of its questions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    /// The stream that was read.
    pub stream: Arc<str>,
    pub places: Vec<Whereabouts>,
}

/// The stream could not be read now; nothing is known. Ask again when the link is up.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read the stream: {0}")]
pub struct Unreadable(pub String);
