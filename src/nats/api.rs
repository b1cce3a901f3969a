//! The one client of the JetStream API: a request, its answer by a shape of our own, and what stands in the way of one.
//!
//! A field or value that a later server adds does not break an answer. What is asked of a durable stands in `durable.rs`.

use std::collections::HashMap;
use std::sync::Arc;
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
use crate::nats::connect::Denials;
use crate::nats::denied::Denied;
use crate::nats::{readback, reader};
use outboxd_core::inbox::identity::Inbound;
use outboxd_core::inbox::raw;
use outboxd_core::relay::codes::{ApiError, NO_MESSAGE_FOUND, STREAM_NOT_FOUND};

/// Longest wait for an answer of the API: above it JetStream counts as silent.
pub(super) const ANSWER: Duration = Duration::from_secs(2);

const KIB: usize = 1_024;

/// Begins the subjects of the API where no domain is named.
const NO_DOMAIN: &str = "$JS.API";

const MSG_GET: &str = "STREAM.MSG.GET";

/// Why a request to the API gave nothing; `what` names the request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ApiFault {
    #[error("JetStream does not answer ({what}, waited {ANSWER:?})")]
    Silent { what: &'static str },
    /// Status 503: nobody listens to the API. `why` says what to look at.
    #[error("{why} ({what})")]
    Absent { what: &'static str, why: String },
    #[error("JetStream refuses {what}: {error}")]
    Refused { what: &'static str, error: ApiError },
    #[error("{denied}")]
    Denied { denied: Denied },
    #[error("the answer to {what} is not JetStream's: {detail}")]
    Garbled { what: &'static str, detail: String },
    #[error("the connection is gone ({what}: {detail})")]
    Lost { what: &'static str, detail: String },
    /// Reading the stream stopped before it had a result.
    #[error("{why}")]
    Incomplete { why: String },
}

impl ApiFault {
    /// The precise code of a refusal, 0 for the rest.
    pub(super) fn code(&self) -> u32 {
        if let ApiFault::Refused { error, .. } = self { error.err_code } else { 0 }
    }
}

/// `None` where the answer is a refusal with this code, which says that there is no such thing.
pub(super) fn unless<T>(missing: u32, answer: Result<T, ApiFault>) -> Result<Option<T>, ApiFault> {
    match answer {
        Err(fault) if fault.code() == missing => Ok(None),
        answer => answer.map(Some),
    }
}

/// The API of one domain, seen from one stream.
#[derive(Clone, Debug)]
pub(super) struct Api {
    pub(super) client: Client,
    pub(super) denials: Denials,
    pub(super) prefix: String,
    /// Name of the stream.
    pub(super) stream: String,
    /// Domain of the stream; empty where there is none, or where it is not known.
    pub(super) domain: String,
    /// Of what may be read back now, in KiB.
    room: Arc<Semaphore>,
    /// What the readers of this stream share.
    pub(super) readers: Arc<reader::ReaderState>,
    /// What its lookups share.
    pub(super) lookups: Arc<readback::LookupState>,
}

impl Api {
    /// `domain` empty: the domain of the server that we are connected to.
    pub(super) fn new(client: Client, denials: Denials, domain: &str, stream: &str) -> Self {
        let prefix = if domain.is_empty() { NO_DOMAIN.to_owned() } else { format!("$JS.{domain}.API") };
        let domain =
            if domain.is_empty() { client.server_info().domain.unwrap_or_default() } else { domain.to_owned() };
        let room = Arc::new(Semaphore::new(limits::READ_BACK / KIB));
        let (readers, lookups) = Default::default();
        Self { client, denials, prefix, stream: stream.to_owned(), domain, room, readers, lookups }
    }

    /// The API of another stream in the same domain.
    pub(super) fn of_stream(&self, name: &str) -> Self {
        Self { stream: name.to_owned(), readers: Arc::default(), lookups: Arc::default(), ..self.clone() }
    }

    /// This API over another connection.
    pub(super) fn over(&self, client: Client, denials: Denials) -> Self {
        Self { client, denials, ..self.clone() }
    }

    /// `{prefix}.{verb}.{stream}`.
    pub(super) fn subject(&self, verb: &str) -> String {
        format!("{}.{verb}.{}", self.prefix, self.stream)
    }

    /// Waits until `bytes` more may be read back.
    pub(super) async fn room(&self, bytes: usize) -> Option<SemaphorePermit<'_>> {
        let kib = bytes.min(limits::READ_BACK).div_ceil(KIB);
        // never closed
        self.room.acquire_many(u32::try_from(kib).unwrap_or(u32::MAX)).await.ok()
    }

    /// Asks a verb about the stream and reads the answer as `T`.
    pub(super) async fn ask<T: DeserializeOwned>(&self, verb: &'static str, body: Bytes) -> Result<T, ApiFault> {
        self.request(verb, self.subject(verb), body).await
    }

    /// The same on any subject of the API; `what` names the request to people.
    pub(super) async fn request<T: DeserializeOwned>(
        &self,
        what: &'static str,
        subject: String,
        body: Bytes,
    ) -> Result<T, ApiFault> {
        let answer = self.send(what, subject, body).await?;
        let size = answer.payload.len();
        if size > limits::API_ANSWER && what != MSG_GET {
            return Err(ApiFault::Garbled { what, detail: format!("it has {size} bytes") });
        }
        decode(what, &answer.payload)
    }

    /// Sends a request and returns the answer as it arrives.
    pub(super) async fn send(&self, what: &'static str, subject: String, body: Bytes) -> Result<Message, ApiFault> {
        let request = Request::new().payload(body).timeout(Some(ANSWER));
        let denied = self.denials.watch(&subject);
        let answer = tokio::select! {
            answer = self.client.send_request(subject, request) => answer,
            denied = denied => return Err(ApiFault::Denied { denied }),
        };
        answer.map_err(|error| match error.kind() {
            RequestErrorKind::TimedOut => ApiFault::Silent { what },
            RequestErrorKind::NoResponders => self.absent(what),
            RequestErrorKind::InvalidSubject | RequestErrorKind::MaxPayloadExceeded | RequestErrorKind::Other => {
                ApiFault::Lost { what, detail: error.to_string() }
            }
        })
    }

    /// Sends a request that has several answers. The caller knows which is the last; each must arrive within [`ANSWER`].
    pub(super) async fn send_for_many(
        &self,
        what: &'static str,
        subject: String,
        body: Bytes,
    ) -> Result<impl Stream<Item = Result<Message, ApiFault>> + Send, ApiFault> {
        let lost = move |error: &dyn std::fmt::Display| ApiFault::Lost { what, detail: error.to_string() };
        let inbox = self.client.new_inbox();
        let answers = self.client.subscribe(inbox.clone()).await.map_err(|error| lost(&error))?;
        let denied = Box::pin(self.denials.watch(&subject));
        self.client.publish_with_reply(subject, inbox, body).await.map_err(|error| lost(&error))?;
        Ok(stream::unfold((answers, denied), move |(mut answers, mut denied)| async move {
            let answer = tokio::select! {
                answer = tokio::time::timeout(ANSWER, answers.next()) => match answer {
                    Ok(Some(answer)) if is_no_responders(&answer) => Err(self.absent(what)),
                    Ok(Some(answer)) => Ok(answer),
                    Ok(None) => Err(lost(&"no more answers")),
                    Err(_) => Err(ApiFault::Silent { what }),
                },
                denied = &mut denied => Err(ApiFault::Denied { denied }),
            };
            Some((answer, (answers, denied)))
        }))
    }

    fn absent(&self, what: &'static str) -> ApiFault {
        let why = match self.prefix.as_str() {
            NO_DOMAIN => {
                "no JetStream: it is off on the server (after a full disk until a restart) or for this account".into()
            }
            _ => format!(
                "JetStream domain {} does not answer: the leaf node connection to it may be cut, or no server has a \
                 domain of this name",
                self.domain
            ),
        };
        ApiFault::Absent { what, why }
    }

    /// `STREAM.INFO`, answered by the stream's leader.
    pub(super) async fn info(&self) -> Result<StreamInfo, ApiFault> {
        self.ask("STREAM.INFO", Bytes::new()).await
    }

    /// The same; `None` where there is no such stream.
    pub(super) async fn find(&self) -> Result<Option<StreamInfo>, ApiFault> {
        unless(STREAM_NOT_FOUND, self.info().await)
    }

    /// Asks the stream's leader for one message; `request` is the body of `STREAM.MSG.GET`. Call it through a
    /// [`reader::Reader`], because the answer can be too large for a leaf node connection.
    pub(super) async fn stored(&self, request: Value) -> Result<Option<Inbound>, ApiFault> {
        let _room = self.room(self.client.max_payload()).await;
        let got = match unless(NO_MESSAGE_FOUND, self.ask::<Got>(MSG_GET, request.to_string().into()).await) {
            // the answer of servers before 2.10 to a sequence that is deleted
            Err(ApiFault::Refused { error, .. }) if error.code == 404 && error.err_code == 0 => None,
            answer => answer?,
        };
        let no_base64 = || ApiFault::Garbled { what: MSG_GET, detail: "a message that is no base64".into() };
        got.map(|got| got.message.inbound().ok_or_else(no_base64)).transpose()
    }
}

/// A stored message can carry the same status, but it has a reply subject (from a consumer) or a sequence (from a direct get).
fn is_no_responders(answer: &Message) -> bool {
    let has_sequence = || answer.headers.as_ref().is_some_and(|headers| headers.get("Nats-Sequence").is_some());
    answer.status == Some(StatusCode::NO_RESPONDERS) && answer.reply.is_none() && !has_sequence()
}

/// The answer of `STREAM.MSG.GET`.
#[derive(Deserialize)]
struct Got {
    message: Stored,
}

#[derive(Deserialize)]
struct Stored {
    subject: String,
    seq: u64,
    #[serde(default)]
    hdrs: String,
    #[serde(default)]
    data: String,
    #[serde(default)]
    time: String,
}

impl Stored {
    /// `None` where it is not base64.
    fn inbound(self) -> Option<Inbound> {
        let (headers, unreadable) = raw::headers(&BASE64.decode(&self.hdrs).ok()?);
        Some(Inbound {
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
struct Refusal {
    error: ApiError,
}

fn decode<T: DeserializeOwned>(what: &'static str, payload: &[u8]) -> Result<T, ApiFault> {
    // looked for first: a shape in which nothing is required would read a refusal as its defaults
    if let Ok(Refusal { error }) = serde_json::from_slice(payload) {
        return Err(ApiFault::Refused { what, error });
    }
    serde_json::from_slice(payload).map_err(|error| ApiFault::Garbled { what, detail: error.to_string() })
}

/// A time in RFC 3339 as nanoseconds since 1970, or 0 if it is invalid.
pub(super) fn unix_nanos(time: &str) -> i64 {
    time.parse::<jiff::Timestamp>().ok().and_then(|time| i64::try_from(time.as_nanosecond()).ok()).unwrap_or(0)
}

/// A duration as the API writes it.
pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// The part of `STREAM.INFO` that we judge by.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(super) struct StreamInfo {
    pub(super) config: StreamConfig,
    /// RFC 3339, as the server writes it.
    pub(super) created: String,
    pub(super) state: StreamState,
    /// Empty where there is none; the answer to `STREAM.CREATE` may not tell it.
    #[serde(default)]
    pub(super) domain: String,
    /// The server's clock when it answered, RFC 3339; empty before 2.10.
    #[serde(default)]
    pub(super) ts: String,
    #[serde(default)]
    pub(super) cluster: Cluster,
}

/// The servers that hold the stream, as the one that answered sees them.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Cluster {
    /// Empty for a server that is in no cluster.
    pub(super) name: String,
    /// Empty where there is none: then a follower answers, and lists itself among the replicas.
    pub(super) leader: String,
    pub(super) replicas: Vec<Replica>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Replica {
    pub(super) name: String,
    pub(super) current: bool,
}

/// Numbers are as on the wire: nanoseconds for durations, -1 or 0 for "no limit".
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
    pub(super) allow_msg_counter: bool,
    pub(super) republish: Option<serde_json::Value>,
    pub(super) mirror: Option<serde_json::Value>,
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
    pub(super) consumer_count: usize,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_a_value_a_refusal_or_garbage() {
        let ok =
            br#"{"type":"x","config":{"name":"E","later":1},"created":"2026-01-01T00:00:00Z","state":{"last_seq":7}}"#;
        let info: StreamInfo = decode("", ok).unwrap();
        assert_eq!((info.config.name.as_str(), info.state.last_seq), ("E", 7));
        let refused = br#"{"type":"x","error":{"code":404,"err_code":10059,"description":"stream not found"}}"#;
        assert_eq!(decode::<StreamInfo>("", refused).unwrap_err().code(), 10_059);
        assert_eq!(decode::<StreamState>("", refused).unwrap_err().code(), 10_059, "not the defaults of a shape");
        for bytes in [&b"hello"[..], b"{}", b"", b"[]", b"null"] {
            assert!(matches!(decode::<StreamInfo>("", bytes), Err(ApiFault::Garbled { .. })), "{bytes:?}");
        }
    }
}
