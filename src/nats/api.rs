//! The JetStream API client.
//!
//! Responses are deserialized into our own minimal types, so fields and values added by later server versions do not
//! break them. Requests about the durable consumer are in `consume::durable`.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_nats::client::RequestErrorKind;
use async_nats::{Client, Message, Request, StatusCode};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::limits;
use crate::nats::connect::PermissionErrors;
use crate::nats::permissions::PermissionError;
use outboxd_core::inbox::consumer::raw_headers;
use outboxd_core::jetstream::error_codes::{ApiError, NO_MESSAGE_FOUND, STREAM_NOT_FOUND};
use outboxd_core::jetstream::inbound::InboundMessage;

/// Timeout of an API request.
pub(super) const API_TIMEOUT: Duration = Duration::from_secs(2);

/// A command waits for another [`API_TIMEOUT`] if it has received this much in the last one, which is more than pings.
const MIN_BYTES_PER_PERIOD: u64 = 1_024;
const MAX_TIMEOUT_PERIODS: u32 = 60;

const KIB: usize = 1_024;

/// The API subject prefix if no domain is configured.
const DEFAULT_PREFIX: &str = "$JS.API";

const MSG_GET: &str = "STREAM.MSG.GET";
const INFO: &str = "STREAM.INFO";

/// How long the leader's response may follow that of another replica, and how many replicas a stream can have.
const LEADER_WAIT: Duration = Duration::from_millis(500);
const MAX_REPLICAS: usize = 5;

/// A failed API request. `what` names the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RequestError {
    #[error("JetStream does not respond ({what}, waited {API_TIMEOUT:?})")]
    Timeout { what: &'static str },
    /// Status 503: nothing is subscribed to the API subject. `why` lists the likely causes.
    #[error("{why} ({what})")]
    NoResponders { what: &'static str, why: String },
    #[error("JetStream rejected {what}: {error}")]
    Rejected { what: &'static str, error: ApiError },
    #[error("{denied}")]
    Denied { denied: PermissionError },
    #[error("invalid JetStream response to {what}: {detail}")]
    InvalidResponse { what: &'static str, detail: String },
    #[error("the connection was lost ({what}: {detail})")]
    Disconnected { what: &'static str, detail: String },
    #[error("the stream has no leader at the moment")]
    NoLeader,
    /// Reading the stream stopped before it had a result.
    #[error("{why}")]
    Incomplete { why: String },
}

impl RequestError {
    /// Returns the JetStream `err_code` of a rejection, or 0 for other errors.
    pub(super) fn code(&self) -> u32 {
        if let RequestError::Rejected { error, .. } = self { error.err_code } else { 0 }
    }
}

/// Maps a rejection with the "not found" code `missing` to `None`.
pub(super) fn none_if_missing<T>(missing: u32, response: Result<T, RequestError>) -> Result<Option<T>, RequestError> {
    match response {
        Err(error) if error.code() == missing => Ok(None),
        response => response.map(Some),
    }
}

/// A client for the JetStream API of one domain, bound to one stream.
#[derive(Clone, Debug)]
pub(super) struct Api {
    pub(super) client: Client,
    pub(super) denials: PermissionErrors,
    pub(super) prefix: String,
    /// Name of the stream.
    pub(super) stream: String,
    /// The stream's domain. Empty if it has none or it is unknown.
    pub(super) domain: String,
    /// Limits the memory used by concurrent reads of stored messages. One permit is one KiB.
    room: Arc<Semaphore>,
    /// See [`Self::for_command`].
    pub(super) is_patient: bool,
}

impl Api {
    /// Creates a client. An empty `domain` selects the domain of the connected server.
    pub(super) fn new(client: Client, denials: PermissionErrors, domain: &str, stream: &str) -> Self {
        let prefix = if domain.is_empty() { DEFAULT_PREFIX.to_owned() } else { format!("$JS.{domain}.API") };
        let domain =
            if domain.is_empty() { client.server_info().domain.unwrap_or_default() } else { domain.to_owned() };
        let room = Arc::new(Semaphore::new(limits::STREAM_READ_BYTES / KIB));
        Self { client, denials, prefix, stream: stream.to_owned(), domain, room, is_patient: false }
    }

    /// Returns a client for a command, which has no later attempt and does not share its connection. A request does not
    /// time out while data is still arriving, and a read of the stream is repeated after a timeout.
    pub(super) fn for_command(self) -> Self {
        Self { is_patient: true, ..self }
    }

    /// Completes when a response is overdue.
    async fn overdue(&self) {
        let statistics = self.client.statistics();
        for _ in 0..MAX_TIMEOUT_PERIODS {
            let before = statistics.in_bytes.load(Ordering::Relaxed);
            tokio::time::sleep(API_TIMEOUT).await;
            let received = statistics.in_bytes.load(Ordering::Relaxed) - before;
            if !self.is_patient || received < MIN_BYTES_PER_PERIOD {
                return;
            }
        }
    }

    /// Returns a client for another stream in the same domain.
    pub(super) fn for_stream(&self, name: &str) -> Self {
        Self { stream: name.to_owned(), ..self.clone() }
    }

    /// Returns a client for the same stream that uses another connection.
    pub(super) fn with_client(&self, client: Client, denials: PermissionErrors) -> Self {
        Self { client, denials, ..self.clone() }
    }

    /// Returns `{prefix}.{operation}.{stream}`.
    pub(super) fn subject(&self, operation: &str) -> String {
        format!("{}.{operation}.{}", self.prefix, self.stream)
    }

    /// Reserves `bytes` of the read budget, waiting until they are available.
    pub(super) async fn room(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let kib = bytes.min(limits::STREAM_READ_BYTES).div_ceil(KIB);
        // The semaphore is never closed.
        self.room.acquire_many(u32::try_from(kib).unwrap_or(u32::MAX)).await.ok()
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
        let response = self.send(what, subject, body).await?;
        let size = response.payload.len();
        if size > limits::API_RESPONSE_BYTES && what != MSG_GET {
            return Err(RequestError::InvalidResponse { what, detail: format!("too large ({size} bytes)") });
        }
        decode(what, &response.payload)
    }

    /// Sends a request and returns the raw response.
    pub(super) async fn send(&self, what: &'static str, subject: String, body: Bytes) -> Result<Message, RequestError> {
        let request = Request::new().payload(body).timeout(None);
        let denied = self.denials.watch(&subject);
        let response = tokio::select! {
            biased;
            response = self.client.send_request(subject, request) => response,
            denied = denied => return Err(RequestError::Denied { denied }),
            () = self.overdue() => return Err(RequestError::Timeout { what }),
        };
        response.map_err(|error| match error.kind() {
            RequestErrorKind::TimedOut => RequestError::Timeout { what },
            RequestErrorKind::NoResponders => self.no_responders(what),
            RequestErrorKind::InvalidSubject | RequestErrorKind::MaxPayloadExceeded | RequestErrorKind::Other => {
                RequestError::Disconnected { what, detail: error.to_string() }
            }
        })
    }

    /// Sends a request that has several responses, each of which must arrive within [`API_TIMEOUT`]. The caller detects
    /// the last one.
    pub(super) async fn send_for_many(
        &self,
        what: &'static str,
        subject: String,
        body: Bytes,
    ) -> Result<impl Stream<Item = Result<Message, RequestError>> + Send, RequestError> {
        let lost = move |error: &dyn std::fmt::Display| RequestError::Disconnected { what, detail: error.to_string() };
        let inbox = self.client.new_inbox();
        let responses = self.client.subscribe(inbox.clone()).await.map_err(|error| lost(&error))?;
        let denied = Box::pin(self.denials.watch(&subject));
        self.client.publish_with_reply(subject, inbox, body).await.map_err(|error| lost(&error))?;
        Ok(stream::unfold((responses, denied), move |(mut responses, mut denied)| async move {
            let response = tokio::select! {
                biased;
                response = responses.next() => match response {
                    Some(response) if is_no_responders(&response) => Err(self.no_responders(what)),
                    Some(response) => Ok(response),
                    None => Err(lost(&"the subscription was closed")),
                },
                denied = &mut denied => Err(RequestError::Denied { denied }),
                () = self.overdue() => Err(RequestError::Timeout { what }),
            };
            Some((response, (responses, denied)))
        }))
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

    /// Requests `STREAM.INFO` from the stream's leader.
    pub(super) async fn stream_info(&self) -> Result<StreamInfo, RequestError> {
        let info = self.any_stream_info().await?;
        if info.is_from_leader() { Ok(info) } else { Err(RequestError::NoLeader) }
    }

    /// Like [`Self::stream_info`], but returns `None` if the stream does not exist.
    pub(super) async fn find_stream(&self) -> Result<Option<StreamInfo>, RequestError> {
        none_if_missing(STREAM_NOT_FOUND, self.stream_info().await)
    }

    /// Like [`Self::stream_info`], but returns a follower's response if the leader gives none. Its state proves nothing.
    pub(super) async fn any_stream_info(&self) -> Result<StreamInfo, RequestError> {
        let first: StreamInfo = self.stream_request(INFO, Bytes::new()).await?;
        if first.is_from_leader() {
            return Ok(first);
        }
        // A replica that has just joined responds beside the leader, and may be faster every time.
        let responses = self.send_for_many(INFO, self.subject(INFO), Bytes::new()).await?;
        let from_leader =
            responses.take_until(tokio::time::sleep(LEADER_WAIT)).take(MAX_REPLICAS).filter_map(|response| {
                let info = response.and_then(|response| decode::<StreamInfo>(INFO, &response.payload));
                std::future::ready(info.ok().filter(StreamInfo::is_from_leader))
            });
        Ok(std::pin::pin!(from_leader).next().await.unwrap_or(first))
    }

    /// Reads one message from the stream's leader. `request` is the body of `STREAM.MSG.GET`.
    ///
    /// Call this only through a `StreamReader`, because the response can be too large for a leaf node connection.
    pub(super) async fn get_message(&self, request: Value) -> Result<Option<InboundMessage>, RequestError> {
        let _permit = self.room(self.client.max_payload()).await;
        let found = match none_if_missing(
            NO_MESSAGE_FOUND,
            self.stream_request::<GetMessageResponse>(MSG_GET, request.to_string().into()).await,
        ) {
            // Servers before 2.10 respond this way to a deleted sequence.
            Err(RequestError::Rejected { error, .. }) if error.code == 404 && error.err_code == 0 => None,
            response => response?,
        };
        let invalid_base64 =
            || RequestError::InvalidResponse { what: MSG_GET, detail: "the message is not valid base64".into() };
        found.map(|found| found.message.into_inbound().ok_or_else(invalid_base64)).transpose()
    }
}

/// Returns whether this is a "no responders" status. A stored message can carry the same status, but it also has a
/// reply subject (from a consumer) or a sequence header (from a direct get).
fn is_no_responders(response: &Message) -> bool {
    let has_sequence = || response.headers.as_ref().is_some_and(|headers| headers.get("Nats-Sequence").is_some());
    response.status == Some(StatusCode::NO_RESPONDERS) && response.reply.is_none() && !has_sequence()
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
    /// Returns whether the stream's leader has responded. A response lists the replicas other than its sender, so a
    /// follower's response either lists the leader or names none.
    pub(super) fn is_from_leader(&self) -> bool {
        let Cluster { name, leader, replicas } = &self.cluster;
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
    pub(super) replicas: Vec<Replica>,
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
    pub(super) republish: Option<serde_json::Value>,
    pub(super) mirror: Option<serde_json::Value>,
    pub(super) sources: Option<serde_json::Value>,
    pub(super) subject_transform: Option<serde_json::Value>,
    pub(super) metadata: HashMap<String, String>,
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
