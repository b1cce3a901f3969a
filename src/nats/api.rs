//! The JetStream API client.
//!
//! Responses are deserialized into our own minimal types, so fields and values added by later server versions do not
//! break them. Requests about the durable consumer are in `consume::durable`. [`waiting`] decides how long a request
//! waits, [`mod@recovery`] what follows an error, and [`read_window`] how many stored messages are requested at a time.

mod error;
mod read_window;
mod recovery;
mod shared_request;
mod stream_info;
mod waiting;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use async_nats::{Client, ServerInfo};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use crate::limits;
use crate::nats::connect::{ClientEvents, LinkMonitor, PermissionErrors};
use crate::nats::timers::LONG_ROUND_TRIP;
pub(super) use error::{RequestError, none_if_missing};
use outboxd_event::jetstream::error_codes::{ApiError, NO_MESSAGE_FOUND};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::types::{Gaps, StoreState};
use outboxd_inbox::consumer::raw_headers;
pub(super) use read_window::Measurement;
use read_window::ReadWindow;
pub(super) use recovery::{CONSUMER_CREATE, Level, MAX_LOSSES, Recovery, recovery};
use shared_request::SharedRequest;
use stream_info::InfoResponse;
pub(super) use waiting::RequestKind;

/// The API subject prefix if no domain is configured.
const DEFAULT_PREFIX: &str = "$JS.API";

const MSG_GET: &str = "STREAM.MSG.GET";
const INFO: &str = "STREAM.INFO";

/// A client for the JetStream API of one domain, bound to one stream.
#[derive(Clone)]
pub(super) struct Api {
    pub(super) client: Client,
    pub(super) denials: PermissionErrors,
    pub(super) link: LinkMonitor,
    pub(super) prefix: String,
    /// Name of the stream.
    pub(super) stream: String,
    /// The stream's domain. Empty if it has none or it is unknown.
    pub(super) domain: String,
    /// Shared by all reads of stored messages, also on a second connection.
    pub(super) reads: Arc<ReadWindow>,
    info: Arc<SharedRequest<InfoResponse>>,
}

impl Api {
    /// Creates a client. An empty `domain` selects the domain of the connected server.
    pub(super) fn new(client: Client, events: &ClientEvents, domain: &str, stream: &str) -> Self {
        let prefix = if domain.is_empty() { DEFAULT_PREFIX.to_owned() } else { format!("$JS.{domain}.API") };
        let domain =
            if domain.is_empty() { client.server_info().domain.unwrap_or_default() } else { domain.to_owned() };
        Self {
            client,
            denials: events.permission_errors.clone(),
            link: events.link.clone(),
            prefix,
            stream: stream.to_owned(),
            domain,
            reads: Arc::default(),
            info: Arc::new(SharedRequest::new(events.handshake / 2)),
        }
    }

    /// Returns a client for another stream in the same domain.
    pub(super) fn for_stream(&self, name: &str) -> Self {
        Self {
            stream: name.to_owned(),
            info: Arc::new(SharedRequest::new(self.info.shortest_round_trip())),
            ..self.clone()
        }
    }

    /// Returns a client for the same stream that uses another connection.
    pub(super) fn with_client(&self, client: Client, events: &ClientEvents) -> Self {
        let Self { prefix, domain, reads, .. } = self.clone();
        Self { prefix, domain, reads, ..Self::new(client, events, "", &self.stream) }
    }

    /// Returns whether the server is so far away that the link may be slow.
    pub(super) fn is_far(&self) -> bool {
        self.info.shortest_round_trip() >= LONG_ROUND_TRIP
    }

    /// Returns `{prefix}.{operation}.{stream}`.
    pub(super) fn subject(&self, operation: &str) -> String {
        format!("{}.{operation}.{}", self.prefix, self.stream)
    }

    /// Sends a request about the stream and decodes the response.
    pub(super) async fn stream_request<T: DeserializeOwned>(
        &self,
        operation: &'static str,
        body: Bytes,
    ) -> Result<T, RequestError> {
        self.request(operation, self.subject(operation), body).await
    }

    /// Returns the streams that take any of the subjects which match a filter.
    pub(super) async fn streams_for(&self, filter: &str) -> Result<Vec<String>, RequestError> {
        #[derive(Deserialize)]
        struct Names {
            streams: Option<Vec<String>>,
        }
        let body = serde_json::json!({ "subject": filter }).to_string();
        let names: Names = self.request("STREAM.NAMES", format!("{}.STREAM.NAMES", self.prefix), body.into()).await?;
        Ok(names.streams.unwrap_or_default())
    }

    /// Sends a request to any API subject and decodes the response. `what` names the request in errors.
    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        what: &'static str,
        subject: String,
        body: Bytes,
    ) -> Result<T, RequestError> {
        let response = self.send(what, RequestKind::Small, subject, body).await?;
        decode_small(what, &response.payload)
    }

    fn no_responders(&self, what: &'static str) -> RequestError {
        let why = match self.prefix.as_str() {
            DEFAULT_PREFIX => {
                "no JetStream: the server was started without -js, the account has no JetStream, or a full disk has \
                 disabled it until the server restarts"
                    .into()
            }
            _ => format!(
                "JetStream domain {} does not respond: its leaf node connection may be down, or no server has a \
                 domain of this name",
                self.domain
            ),
        };
        RequestError::NoResponders { what, why }
    }

    /// Checks that another stream exists and responds. The request is refused if only our own stream responds.
    pub(super) async fn check_other_stream(&self, name: &str) -> Result<(), RequestError> {
        let subject = self.for_stream(name).subject(INFO);
        self.request::<IgnoredAny>(INFO, subject, Bytes::new()).await.map(drop)
    }

    /// Reads one message from the stream's leader. `request` is the body of `STREAM.MSG.GET`, and the message is
    /// expected to have about `size` bytes.
    ///
    /// Call this only through a `StreamReader`, because the response can be too large for a leaf node connection.
    pub(super) async fn get_message(
        &self,
        request: Value,
        size: usize,
    ) -> Result<Option<InboundMessage>, RequestError> {
        let encoded_size = size.saturating_add(size / 3);
        let reservation = self.reads.reserve(encoded_size, self.client.max_payload()).await;
        let measurement = reservation.measure();
        let response = self.send(MSG_GET, RequestKind::Read, self.subject(MSG_GET), request.to_string().into()).await?;
        measurement.on_response(response.length);
        measurement.finish();
        let found = match none_if_missing(NO_MESSAGE_FOUND, decode::<GetMessageResponse>(MSG_GET, &response.payload)) {
            // Servers before 2.10 respond this way to a deleted sequence.
            Err(RequestError::Rejected { error, .. }) if error.code == 404 && error.err_code == 0 => None,
            response => response?,
        };
        let invalid_base64 =
            || RequestError::InvalidResponse { what: MSG_GET, detail: "the message is not valid base64".into() };
        found.map(|found| found.message.into_inbound().ok_or_else(invalid_base64)).transpose()
    }
}

/// The response to `STREAM.MSG.GET`.
#[derive(Deserialize)]
struct GetMessageResponse {
    message: StoredMessage,
}

#[derive(Deserialize)]
struct StoredMessage {
    subject: String,
    seq: u64,
    #[serde(default)]
    hdrs: String,
    #[serde(default)]
    data: String,
    #[serde(default)]
    time: String,
}

impl StoredMessage {
    /// Decodes the message. Returns `None` if it is not valid base64.
    fn into_inbound(self) -> Option<InboundMessage> {
        let (headers, unreadable) = raw_headers::parse(&BASE64.decode(&self.hdrs).ok()?);
        Some(InboundMessage {
            stream_seq: self.seq,
            stored_at: unix_nanos(&self.time),
            subject: self.subject,
            headers,
            payload: BASE64.decode(&self.data).ok()?.into(),
            unreadable,
        })
    }
}

#[derive(Deserialize)]
struct ErrorResponse {
    error: ApiError,
}

/// Decodes a response that holds no stored message.
fn decode_small<T: DeserializeOwned>(what: &'static str, payload: &[u8]) -> Result<T, RequestError> {
    let size = payload.len();
    if size > limits::API_RESPONSE_BYTES {
        return Err(RequestError::InvalidResponse { what, detail: format!("too large ({size} bytes)") });
    }
    decode(what, payload)
}

fn decode<T: DeserializeOwned>(what: &'static str, payload: &[u8]) -> Result<T, RequestError> {
    // Check for an error first, because a type without required fields would decode it as its defaults.
    if let Ok(ErrorResponse { error }) = serde_json::from_slice(payload) {
        return Err(RequestError::Rejected { what, error });
    }
    serde_json::from_slice(payload).map_err(|error| RequestError::InvalidResponse { what, detail: error.to_string() })
}

/// Converts an RFC 3339 time to nanoseconds since the Unix epoch, or 0 if it is invalid.
pub(super) fn unix_nanos(time: &str) -> i64 {
    time.parse::<jiff::Timestamp>().ok().and_then(|time| i64::try_from(time.as_nanosecond()).ok()).unwrap_or(0)
}

/// Converts a duration to nanoseconds, the API's unit.
pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The fields of `STREAM.INFO` that outboxd uses.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct StreamInfo {
    pub(super) config: StreamConfig,
    /// RFC 3339, as the server writes it.
    pub(super) created: String,
    pub(super) state: StreamState,
    /// Empty if there is no domain. The response to `STREAM.CREATE` may omit it.
    #[serde(default)]
    pub(super) domain: String,
    /// The server's time of the response, in RFC 3339. Empty before nats-server 2.10.
    #[serde(default)]
    pub(super) ts: String,
    #[serde(default)]
    pub(super) cluster: Cluster,
}

impl StreamInfo {
    /// Returns whether the stream is on the connected server or in its cluster, and so not behind a leaf node.
    pub(super) fn is_local(&self, server: &ServerInfo) -> bool {
        let same_domain = self.domain == server.domain.as_deref().unwrap_or_default();
        let same_cluster = !self.cluster.name.is_empty() && server.cluster.as_ref() == Some(&self.cluster.name);
        same_domain && (same_cluster || self.cluster.leader == server.server_name)
    }

    /// `server` is the connected server, whose id changes with each start.
    pub(super) fn store_state(&self, server: &ServerInfo) -> StoreState {
        let StreamState { messages, first_seq, last_seq, .. } = self.state;
        let is_remote = !self.is_local(server);
        let server_run = if !self.cluster.leader_since.is_empty() {
            Some(self.cluster.leader_since.clone())
        } else {
            (!is_remote && self.cluster.leader == server.server_name).then(|| server.server_id.clone())
        };
        let sequences = if messages == 0 { 0 } else { last_seq.saturating_sub(first_seq) + 1 };
        StoreState { server_run, is_remote, gaps: Gaps { first_seq, missing: sequences.saturating_sub(messages) } }
    }

    /// Returns whether the stream's leader has responded. A response lists the replicas other than its sender, so a
    /// follower's response either lists the leader or names none.
    pub(super) fn is_from_leader(&self) -> bool {
        let Cluster { name, leader, replicas, .. } = &self.cluster;
        if replicas.is_empty() {
            return name.is_empty() || self.config.num_replicas <= 1;
        }
        !leader.is_empty() && replicas.iter().all(|replica| replica.name != *leader)
    }
}

/// The servers that host the stream, as seen by the responding server.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Cluster {
    /// Empty if the server is not clustered.
    pub(super) name: String,
    /// Empty if there is no leader. A follower then responds and lists itself among the replicas.
    pub(super) leader: String,
    /// When the leader was elected. Empty without replicas, and before nats-server 2.12.
    pub(super) leader_since: String,
    pub(super) replicas: Vec<Replica>,
    /// Present while the cluster moves or scales the stream. `num_replicas` already has the new value then.
    pub(super) desired: Option<DesiredCluster>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct DesiredCluster {
    pub(super) origin: Option<ClusterOrigin>,
}

/// The stream before the cluster began to move or scale it.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct ClusterOrigin {
    pub(super) replicas: Option<usize>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Replica {
    pub(super) name: String,
    pub(super) current: bool,
}

/// The stream configuration in wire units: durations are nanoseconds, and -1 or 0 means unlimited.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct StreamConfig {
    pub(super) name: String,
    pub(super) subjects: Vec<String>,
    pub(super) retention: String,
    pub(super) storage: String,
    pub(super) discard: String,
    pub(super) persist_mode: String,
    pub(super) max_msgs: i64,
    pub(super) max_bytes: i64,
    pub(super) max_age: i64,
    pub(super) max_msgs_per_subject: i64,
    pub(super) max_msg_size: i64,
    pub(super) max_consumers: i64,
    pub(super) num_replicas: usize,
    pub(super) duplicate_window: i64,
    pub(super) no_ack: bool,
    pub(super) sealed: bool,
    pub(super) allow_direct: bool,
    pub(super) allow_atomic: bool,
    pub(super) allow_rollup_hdrs: bool,
    pub(super) allow_msg_counter: bool,
    pub(super) republish: Option<Republish>,
    // Only the presence of these matters. A tree of their JSON would take a hundred times its size.
    pub(super) mirror: Option<IgnoredAny>,
    pub(super) sources: Option<IgnoredAny>,
    pub(super) subject_transform: Option<IgnoredAny>,
    pub(super) metadata: HashMap<String, String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Republish {
    pub(super) dest: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct StreamState {
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) first_seq: u64,
    pub(super) last_seq: u64,
    /// When the first message was stored, in RFC 3339.
    pub(super) first_ts: String,
    /// When the last message was stored, in RFC 3339.
    pub(super) last_ts: String,
    pub(super) consumer_count: usize,
}

impl StreamState {
    /// Returns the mean size of the stored messages, or 0 if there are none.
    pub(super) fn mean_message_size(&self) -> usize {
        usize::try_from(self.bytes / self.messages.max(1)).unwrap_or(usize::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_leaders_response_is_trusted() {
        let replicas = |names: &[&str]| Vec::from_iter(names.iter().map(|name| serde_json::json!({ "name": name })));
        for (cluster, leader, others, num_replicas, expected) in [
            ("", "", &[][..], 1, true),
            ("c", "a", &[], 1, true),
            ("c", "a", &["b", "c"], 3, true),
            ("c", "a", &["a", "c"], 3, false),
            ("c", "", &["a", "b", "c"], 3, false),
            ("c", "a", &[], 3, false),
        ] {
            let cluster = serde_json::json!({ "name": cluster, "leader": leader, "replicas": replicas(others) });
            let info = serde_json::json!({
                "created": "", "state": {}, "config": { "num_replicas": num_replicas }, "cluster": cluster
            });
            assert_eq!(serde_json::from_value::<StreamInfo>(info).unwrap().is_from_leader(), expected, "{cluster}");
        }
    }

    /// serde_json refuses to build a tree of this depth, but skips it.
    #[test]
    fn unused_parts_of_a_response_are_not_kept() {
        let nested = format!(r#"{{"a":{}{}}}"#, "[".repeat(200), "]".repeat(200));
        for field in ["republish", "mirror", "sources", "subject_transform"] {
            let config: StreamConfig = decode("", format!(r#"{{"{field}":{nested}}}"#).as_bytes()).unwrap();
            assert_ne!(config, StreamConfig::default(), "{field}");
        }
    }

    #[test]
    fn decode_distinguishes_values_errors_and_garbage() {
        let ok =
            br#"{"type":"x","config":{"name":"E","later":1},"created":"2026-01-01T00:00:00Z","state":{"last_seq":7}}"#;
        let info: StreamInfo = decode("", ok).unwrap();
        assert_eq!((info.config.name.as_str(), info.state.last_seq), ("E", 7));
        let rejected = br#"{"type":"x","error":{"code":404,"err_code":10059,"description":"stream not found"}}"#;
        assert_eq!(decode::<StreamInfo>("", rejected).unwrap_err().code(), 10_059);
        assert_eq!(
            decode::<StreamState>("", rejected).unwrap_err().code(),
            10_059,
            "an error must not decode as default values"
        );
        for bytes in [&b"hello"[..], b"{}", b"", b"[]", b"null"] {
            assert!(matches!(decode::<StreamInfo>("", bytes), Err(RequestError::InvalidResponse { .. })), "{bytes:?}");
        }
    }
}
