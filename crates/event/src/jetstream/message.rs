//! Builds the JetStream message for an event.
//!
//! The body and the headers that describe the event come from [`wire`](crate::wire). This module adds the subject, the
//! message id and the custom headers in `headers_json`.
//!
//! A [`WireMessage`] built here has a valid subject, valid and unique header names, and no control characters in header
//! values. In the envelope format, its body is exactly the stored payload. An event for which this is impossible is
//! rejected with [`InvalidMessage`] before anything is sent.

use std::borrow::Cow;

use bytes::Bytes;

use crate::PendingEvent;
use crate::envelope::NewEvent;
use crate::headers::{self, HeadersError};
use crate::jetstream::first_stored;
use crate::jetstream::head::{InvalidHeader, MessageHead, has_control};
use crate::jetstream::subject::{SubjectFields, SubjectTemplate, SubjectTooLong};
use crate::time::to_rfc3339;
use crate::wire::body::{BodyFormat, JSON, encode_body};
use crate::wire::headers::{CONTENT_TYPE, describe, describe_tenant};
use crate::wire::validation::{InvalidEvent, check_columns};

/// A validated message that is ready to publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireMessage {
    /// Header names are unique, and the message id is the result of [`msg_id_of`].
    pub head: MessageHead,
    pub payload: Bytes,
    /// The event's `payload_json`, which [`contains_payload`](crate::wire::body::contains_payload) looks for in a stored body of either format.
    pub event: Bytes,
}

impl WireMessage {
    /// Returns the total size of the subject, headers and payload in bytes.
    pub fn byte_len(&self) -> usize {
        self.head.byte_len() + self.payload.len()
    }

    /// Adds the header that names the tenant, if there is one.
    pub fn with_tenant(mut self, tenant: Option<&str>) -> Self {
        describe_tenant(tenant, &mut self.head);
        self
    }
}

/// The reason an event can never be published as it is. The message is stored in `last_error` for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    #[error(transparent)]
    Event(#[from] InvalidEvent),
    #[error(transparent)]
    Subject(#[from] SubjectTooLong),
    #[error(
        "the message id {0:?} contains a control character or surrounding whitespace, which a NATS header cannot carry"
    )]
    MsgId(String),
    #[error("headers_json: {0}")]
    Headers(#[from] HeadersError),
    #[error(transparent)]
    Header(#[from] InvalidHeader),
}

/// Builds the message for an event. `source` identifies this database.
pub fn build_message(
    event: &PendingEvent,
    source: &str,
    template: &SubjectTemplate,
    format: BodyFormat,
) -> Result<WireMessage, InvalidMessage> {
    check_columns(event)?;
    let subject = template.render(&SubjectFields::from_event(event, source))?;
    let msg_id = msg_id_of(event, source);
    if has_control(&msg_id) || msg_id.trim() != msg_id {
        return Err(InvalidMessage::MsgId(msg_id));
    }
    let mut extra = event.headers_json.as_deref().map(headers::parse).transpose()?.unwrap_or_default();
    let given_type = match extra.iter().position(|(name, _)| name.eq_ignore_ascii_case(CONTENT_TYPE)) {
        Some(index) => Cow::Owned(extra.remove(index).1),
        None => Cow::Borrowed(JSON),
    };
    let time = to_rfc3339(&event.created_at);
    let (content_type, payload) = encode_body(event, source, format, time.as_deref(), &given_type)?;

    let variable_len =
        event.event_id.len() + source.len() + event.event_type.len() + 2 * (event.key.kind.len() + event.key.id.len());
    let mut head = MessageHead::new(
        &subject,
        &msg_id,
        FIXED_HEADER_BYTES + variable_len + event.headers_json.as_ref().map_or(0, String::len),
    );
    describe(event, source, time.as_deref(), Some(content_type), &mut head);
    if let Some(refill) = &event.refill {
        head.push(first_stored::HEADER, &first_stored::format(&refill.locations))?;
    }
    for (name, value) in &extra {
        head.push(name, value)?;
    }
    Ok(WireMessage { head, payload, event: event.payload.clone() })
}

/// Returns an upper bound on the size of the event's message, including headers, in either format.
pub fn max_message_size(event: &NewEvent, headers_json: Option<&str>) -> usize {
    /// Covers header names, line endings, numbers, times, the source and the headers added when publishing.
    const OVERHEAD: usize = 1_024;
    let NewEvent { event_id, event_type, aggregate_type, aggregate_id, payload, .. } = event;
    // Each name appears in at most two headers (three bytes per byte when percent-encoded) and in the CloudEvent (two
    // bytes per byte when escaped).
    let names = 8 * (event_id.len() + aggregate_id.len() + event_type.len() + aggregate_type.len());
    OVERHEAD + names + payload.len() + headers_json.map_or(0, str::len)
}

/// Returns `{source}:{event_id}`, the value of `Nats-Msg-Id`.
pub fn msg_id(source: &str, event_id: &str) -> String {
    [source, ":", event_id].concat()
}

/// Returns the message id of a pending event.
///
/// A replay appends its number to [`msg_id`], so that the stream does not discard it as a duplicate. `ce-id` stays the
/// same, so consumers still recognize the event.
pub fn msg_id_of(event: &PendingEvent, source: &str) -> String {
    let first = msg_id(source, &event.event_id);
    if event.replay == 0 { first } else { format!("{first}:r{}", event.replay) }
}

/// Returns whether `msg_id` belongs to this event, under any source, as either the original or a replay.
pub fn is_msg_id_of(msg_id: &str, event_id: &str) -> bool {
    let is_first = |id: &str| id.strip_suffix(event_id).is_some_and(|source| source.ends_with(':'));
    let is_replay =
        |tail: &str| tail.strip_prefix('r').is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()));
    is_first(msg_id) || msg_id.rsplit_once(':').is_some_and(|(first, tail)| is_replay(tail) && is_first(first))
}

/// Capacity for the names, line endings and fixed values of the standard headers, plus three numbers and a time.
const FIXED_HEADER_BYTES: usize = 352;

#[cfg(test)]
mod tests;
