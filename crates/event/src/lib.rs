//! Events, their wire format and the rules of JetStream. This crate performs no I/O and links no SQLite.
//!
//! Start with [`PendingEvent`], an outbox row that is loaded for publishing, and [`AggregateKey`], the unit of ordering.
//! [`envelope`] parses what a producer submits, [`wire`] encodes what is sent, and [`inbound`] reads it at the receiver.
//! [`jetstream`] has the subjects, acks and error codes of NATS.
//!
//! This crate is internal to outboxd, and may change in any release.

#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::todo, clippy::unimplemented))]

mod aggregate_name;
pub mod backoff;
pub mod derived_id;
pub mod envelope;
pub mod headers;
pub mod inbound;
pub mod jetstream;
pub mod limits;
pub mod link;
pub mod quote;
pub mod rate_limiter;
pub mod text;
pub mod time;
pub mod wire;

use std::fmt;
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::LazyLock;

use bytes::Bytes;
use foldhash::fast::RandomState;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

pub use aggregate_name::AggregateName;

/// Milliseconds since the Unix epoch. All times of the system clock have this type.
pub type Millis = i64;

/// The primary key of `outbox_events`, which increases in commit order.
pub type Seq = i64;

/// Identifies the aggregate that an event belongs to. Events are ordered per aggregate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AggregateKey {
    /// The `aggregate_type` column, such as `asset`.
    pub kind: SmolStr,
    /// The `aggregate_id` column, such as `asset-042`.
    pub id: SmolStr,
    /// Precomputed, because the key is looked up about a dozen times per event.
    hash: u64,
}

impl AggregateKey {
    pub fn new(kind: &str, id: &str) -> Self {
        // The seed is random per process, so that producers cannot choose colliding ids.
        static STATE: LazyLock<RandomState> = LazyLock::new(RandomState::default);
        Self { kind: kind.into(), id: id.into(), hash: STATE.hash_one((kind, id)) }
    }

    /// Returns the index, in `0..publishers`, of the publisher responsible for this aggregate.
    ///
    /// The hash is FNV-1a over `kind`, a zero byte and `id`. It is stable across processes and releases, so all daemons
    /// agree on the partitioning, also after a restart.
    pub fn partition(&self, publishers: usize) -> usize {
        partition(&self.kind, &self.id, publishers)
    }
}

/// Like [`AggregateKey::partition`], for callers that only have the two columns.
pub fn partition(kind: &str, id: &str, publishers: usize) -> usize {
    let hash = fnv1a(kind.bytes().chain([0]).chain(id.bytes()));
    // The low bits of FNV-1a are weak for short keys that differ in the last byte, so fold in the high half.
    (((hash >> 32) ^ hash) % publishers.max(1) as u64) as usize
}

/// Computes the 64-bit FNV-1a hash, which is stable across processes and releases. It is not collision resistant.
pub fn fnv1a(bytes: impl IntoIterator<Item = u8>) -> u64 {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    bytes.into_iter().fold(OFFSET, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}

impl Hash for AggregateKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

impl fmt::Debug for AggregateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.id)
    }
}

impl fmt::Display for AggregateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.kind, self.id)
    }
}

/// A pending row of `outbox_events`, loaded for publishing.
#[derive(Clone, Debug)]
pub struct PendingEvent {
    pub seq: Seq,
    pub key: AggregateKey,
    pub event_id: String,
    /// Positive, or 0 if the column does not hold an integer. The same applies to `schema_version`.
    pub aggregate_version: i64,
    pub event_type: SmolStr,
    pub schema_version: i64,
    /// The unmodified bytes of `payload_json`.
    pub payload: Bytes,
    /// The payload size in bytes if it is too large for any message. In that case `payload` is left empty.
    pub oversize: Option<u64>,
    /// A column other than the payload whose text is not valid UTF-8. Its field here has replacement characters.
    pub invalid_utf8: Option<&'static str>,
    /// Set if the event must not be sent, because receivers saw this version of its aggregate before a restore.
    pub version_floor: Option<i64>,
    /// `headers_json`, a JSON object of string values.
    pub headers_json: Option<String>,
    /// `created_at` as stored.
    pub created_at: SmolStr,
    /// `created_at` parsed, or `None` if it is not a valid time.
    pub created: Option<Millis>,
    /// The earliest time to publish the event. `None` means immediately.
    pub due_at: Option<Millis>,
    /// The number of publish attempts that count against this event. Outages and crashes do not count.
    pub attempt_count: u32,
    /// The time of the first counted failure in the current series of failures.
    pub failing_since: Option<Millis>,
    /// How many times a daemon crashed while this event was in flight.
    pub crashes: u32,
    /// Set if the event may already be in the stream. It must then be looked up before it is published again.
    pub in_doubt: Option<Box<InDoubt>>,
    /// The replay number, which gives the event a new message id. 0 if the event has not been replayed.
    pub replay: u64,
    /// Set if the event is pending again because a stream has lost it.
    pub refill: Option<Box<Refill>>,
}

/// What is known about an event that a stream has lost. The lost messages can return, so the event is in doubt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refill {
    /// Oldest first.
    pub locations: Vec<StreamLocation>,
    /// Where else the stream may have the event. `None` means anywhere.
    pub search: Option<SearchLimit>,
}

/// Where and when a stream has stored an event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamLocation {
    /// The creation time of the stream, as its server has written it.
    pub stream_created: String,
    pub stream_seq: u64,
    /// When the relay recorded the ack, converted to the server's clock. That is usually a few milliseconds after the
    /// message was stored. A stream that has lost its end reuses sequences, and only the time distinguishes them.
    pub acked_at: Millis,
}

/// The messages of a stream that are older than a refill. The refill's own messages need not be searched for an event
/// that has not been sent yet, which would take quadratic time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SearchLimit {
    pub stream_created: String,
    pub last_seq: u64,
}

/// Where to look for an event whose publish result is unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InDoubt {
    /// If the event is in the stream, its stream sequence is greater than this.
    pub lower_bound: u64,
    /// The creation time of the stream that `lower_bound` refers to.
    pub stream_created: String,
    /// The subjects under which the event was seen in the stream, separated by spaces. A restored database no longer
    /// knows the subject template that the event was published with.
    pub subjects: String,
    /// Known if the event is in doubt only because a leader crashed.
    pub first_attempt: Option<FirstAttempt>,
}

/// The earliest attempt that may have stored an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FirstAttempt {
    /// The event was not sent before this time on the system clock.
    pub at: Millis,
    /// The stream had reached this sequence by then.
    pub lower_bound: u64,
    /// The stream's duplicate window then.
    pub duplicate_window: std::time::Duration,
}

/// The payload of a row that an erasure has emptied. Such a row stays until its message is known to be deleted.
pub const ERASED_PAYLOAD: &str = r#"{"outboxd":"erased"}"#;

impl PendingEvent {
    /// Returns whether `copy resync` has written the event, which is then meant for the stream alone.
    pub fn is_of_resync(&self) -> bool {
        let first_name = self.headers_json.as_deref().and_then(|json| json.strip_prefix("{\""));
        first_name.and_then(|rest| rest.strip_prefix(headers::RESYNC)).is_some_and(|rest| rest.starts_with('"'))
    }

    /// Returns whether an erasure has read the event back from the stream, for which alone it is meant.
    pub fn is_read_back(&self) -> bool {
        self.headers_json.as_deref() == Some(headers::READ_BACK)
    }

    /// Returns whether the stream may already have the event.
    pub fn needs_lookup(&self) -> bool {
        self.in_doubt.is_some() || self.refill.is_some()
    }

    /// See [`InDoubt::first_attempt`].
    pub fn first_attempt(&self) -> Option<FirstAttempt> {
        self.in_doubt.as_ref()?.first_attempt
    }

    /// Returns whether an erasure has emptied the event's row.
    pub fn is_erased(&self) -> bool {
        self.payload == ERASED_PAYLOAD
    }

    /// Returns whether the application scheduled the event for later and it has never been attempted. Such an event
    /// does not block its aggregate.
    pub fn is_scheduled(&self, now: Millis) -> bool {
        self.attempt_count == 0 && self.due_at.is_some_and(|due| due > now)
    }

    /// Returns the approximate size in memory and on the wire, which is what batch limits count.
    pub fn approx_size(&self) -> usize {
        self.payload.len() + self.headers_json.as_ref().map_or(0, String::len) + 512
    }
}

/// Inserts an event with an explicit aggregate version.
pub const INSERT: &str = "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version,
    event_type, schema_version, payload_json, headers_json, available_at)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, coalesce(?9, strftime('%Y-%m-%d %H:%M:%f', 'now')))";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_is_stable_and_in_range() {
        // Changing the hash would make two releases that run side by side partition aggregates differently.
        assert_eq!(partition("asset", "asset-042", 1), 0);
        for n in 1..9 {
            for i in 0..100 {
                assert!(partition("asset", &format!("asset-{i}"), n) < n);
            }
        }
    }

    #[test]
    fn aggregates_are_spread_evenly() {
        let mut counts = [0usize; 4];
        for i in 0..4000 {
            counts[partition("asset", &format!("asset-{i:05}"), 4)] += 1;
        }
        assert!(counts.iter().all(|c| (800..1200).contains(c)), "{counts:?}");
    }
}
