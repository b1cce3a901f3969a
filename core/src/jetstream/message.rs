//! Builds the JetStream message for an event.
//!
//! Headers follow the CloudEvents NATS binding (percent-encoded `ce-*` headers) in binary or structured content mode.
//! The remaining envelope fields are sent as `Outboxd-*` headers, followed by the custom headers in `headers_json`.
//!
//! A [`WireMessage`] built here has a valid subject, valid and unique header names, and no control characters in header
//! values. In the envelope format, its body is exactly the stored payload. An event for which this is impossible is
//! rejected with [`InvalidEvent`] before anything is sent.

use std::borrow::Cow;

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::event::PendingEvent;
use crate::event::envelope::NewEvent;
use crate::event::headers::{self, HeadersError};
use crate::event::time::to_rfc3339;
use crate::jetstream::head::{InvalidHeader, MessageHead, has_control};
use crate::jetstream::subject::{SubjectFields, SubjectTemplate, SubjectTooLong, escape};

/// The format of the message body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum BodyFormat {
    /// The bytes of `payload_json`, unchanged.
    #[default]
    Envelope,
    /// A structured CloudEvent whose `data` is the unmodified `payload_json`.
    CloudEvents,
}

/// A validated message that is ready to publish.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireMessage {
    /// Header names are unique, and the message id is the result of [`msg_id_of`].
    pub head: MessageHead,
    pub payload: Bytes,
    /// The event's `payload_json`, which [`contains_payload`] looks for in a stored body of either format.
    pub event: Bytes,
}

impl WireMessage {
    /// Returns the total size of the subject, headers and payload in bytes.
    pub(crate) fn byte_len(&self) -> usize {
        self.head.byte_len() + self.payload.len()
    }

    /// Adds the header that names the tenant, if there is one.
    pub(crate) fn with_tenant(mut self, tenant: Option<&str>) -> Self {
        describe_tenant(tenant, &mut self.head);
        self
    }
}

/// The reason an event can never be published as it is. The message is stored in `last_error` for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidEvent {
    #[error("{0} is not a positive integer")]
    Version(&'static str),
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
    #[error("payload_json is not valid JSON ({0}), so it cannot be the data of a CloudEvent")]
    NotJson(String),
    #[error(
        "{0} is not valid UTF-8; correct the text in the application, remove this event with `outboxd events discard`, \
         and write it again"
    )]
    TextNotUtf8(&'static str),
    #[error(
        "payload_json is not valid UTF-8 at byte {0}; correct the text in the application and remove this event with \
         `outboxd events discard`, or correct payload_json and run `outboxd events retry`"
    )]
    PayloadNotUtf8(usize),
}

/// Builds the message for an event. `source` identifies this database.
pub(crate) fn build_message(
    event: &PendingEvent,
    source: &str,
    template: &SubjectTemplate,
    format: BodyFormat,
) -> Result<WireMessage, InvalidEvent> {
    check_columns(event)?;
    let subject = template.render(&SubjectFields::from_event(event, source))?;
    let msg_id = msg_id_of(event, source);
    if has_control(&msg_id) || msg_id.trim() != msg_id {
        return Err(InvalidEvent::MsgId(msg_id));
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
    for (name, value) in &extra {
        head.push(name, value)?;
    }
    Ok(WireMessage { head, payload, event: event.payload.clone() })
}

/// Checks the columns that every destination needs.
pub(crate) fn check_columns(event: &PendingEvent) -> Result<(), InvalidEvent> {
    for (name, version) in [("aggregate_version", event.aggregate_version), ("schema_version", event.schema_version)] {
        if version <= 0 {
            return Err(InvalidEvent::Version(name));
        }
    }
    if let Some(column) = event.invalid_utf8 {
        return Err(InvalidEvent::TextNotUtf8(column));
    }
    Ok(())
}

/// Returns the content type and the body in the given format. `data_type` is the content type of the payload.
pub(crate) fn encode_body<'a>(
    event: &PendingEvent,
    source: &str,
    format: BodyFormat,
    time: Option<&str>,
    data_type: &'a str,
) -> Result<(&'a str, Bytes), InvalidEvent> {
    // JSON must be UTF-8 (RFC 8259, section 8.1). A body that the application declares as something else is opaque.
    if let Err(error) = std::str::from_utf8(&event.payload)
        && (format == BodyFormat::CloudEvents || data_type.to_ascii_lowercase().contains("json"))
    {
        return Err(InvalidEvent::PayloadNotUtf8(error.valid_up_to()));
    }
    Ok(match format {
        BodyFormat::Envelope => (data_type, event.payload.clone()),
        BodyFormat::CloudEvents => (STRUCTURED, structured_body(event, source, time, data_type)?.into()),
    })
}

/// Receives the headers that describe an event.
pub(crate) trait HeaderSink {
    /// Appends a header whose value is known to be valid.
    fn push_plain(&mut self, name: &'static str, value: &str);

    /// Appends a header with a percent-encoded value.
    fn push_encoded(&mut self, name: &'static str, value: &str);

    /// Appends a header with an integer value.
    #[inline(always)]
    fn push_number(&mut self, name: &'static str, value: i64) {
        self.push_plain(name, itoa::Buffer::new().format(value));
    }
}

/// Writes the headers that describe an event, which are the same for the stream and for webhooks. `content_type` must
/// be a valid header value.
pub(crate) fn describe(
    event: &PendingEvent,
    source: &str,
    time: Option<&str>,
    content_type: Option<&str>,
    headers: &mut impl HeaderSink,
) {
    headers.push_plain("ce-specversion", SPEC_VERSION);
    headers.push_encoded("ce-id", &event.event_id);
    headers.push_encoded("ce-source", source);
    headers.push_encoded("ce-type", &event.event_type);
    headers.push_encoded("ce-subject", &event.key.id);
    if let Some(time) = time {
        headers.push_plain("ce-time", time);
    }
    if let Some(content_type) = content_type {
        headers.push_plain(CONTENT_TYPE, content_type);
    }
    headers.push_encoded("Outboxd-Aggregate-Type", &event.key.kind);
    headers.push_encoded("Outboxd-Aggregate-Id", &event.key.id);
    headers.push_number("Outboxd-Aggregate-Version", event.aggregate_version);
    headers.push_number("Outboxd-Schema-Version", event.schema_version);
    headers.push_number("Outboxd-Seq", event.seq);
}

/// Writes the header that names the tenant whose file has the event, if there is one.
pub(crate) fn describe_tenant(tenant: Option<&str>, headers: &mut impl HeaderSink) {
    if let Some(tenant) = tenant {
        headers.push_encoded("Outboxd-Tenant", tenant);
    }
}

/// Returns an upper bound on the size of the event's message, including headers, in either format.
pub(crate) fn max_message_size(event: &NewEvent, headers_json: Option<&str>) -> usize {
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
pub(crate) fn msg_id_of(event: &PendingEvent, source: &str) -> String {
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

/// Returns whether a stored body is this `payload_json`, or a structured CloudEvent with it as its data.
///
/// Two messages with the same id are the same event if their payloads match. The subject and format are not compared,
/// because the relay's settings may have changed since the first one was published.
pub fn contains_payload(body: &[u8], payload: &[u8]) -> bool {
    let as_data = || body.strip_suffix(b"}")?.strip_suffix(payload)?.strip_suffix(b",\"data\":");
    body == payload || (body.starts_with(b"{\"specversion\":") && as_data().is_some())
}

/// Capacity for the names, line endings and fixed values of the standard headers, plus three numbers and a time.
const FIXED_HEADER_BYTES: usize = 352;

const SPEC_VERSION: &str = "1.0";
const CONTENT_TYPE: &str = "Content-Type";
pub(crate) const JSON: &str = "application/json";
const STRUCTURED: &str = "application/cloudevents+json";

/// Serializes the event as a structured CloudEvent. Extension attributes have lower-case names without separators
/// (CloudEvents 1.0, section 3.1).
fn structured_body(
    event: &PendingEvent,
    source: &str,
    time: Option<&str>,
    data_type: &str,
) -> Result<Vec<u8>, InvalidEvent> {
    // This only validates the payload. Its bytes are copied into the body unchanged.
    serde_json::from_slice::<&RawValue>(&event.payload).map_err(|e| InvalidEvent::NotJson(e.to_string()))?;
    let version = event.aggregate_version.to_string();
    let schema = event.schema_version.to_string();
    let attributes = [
        ("specversion", Some(SPEC_VERSION)),
        ("id", Some(event.event_id.as_str())),
        ("source", Some(source)),
        ("type", Some(event.event_type.as_str())),
        ("subject", Some(&*event.key.id)),
        ("time", time),
        ("datacontenttype", Some(data_type)),
        ("aggregatetype", Some(&*event.key.kind)),
        ("aggregateversion", Some(version.as_str())),
        ("schemaversion", Some(schema.as_str())),
    ];
    let mut body = Vec::with_capacity(event.payload.len() + 384);
    for (name, value) in attributes {
        let Some(value) = value else { continue };
        body.push(if body.is_empty() { b'{' } else { b',' });
        body.extend_from_slice(format!("\"{name}\":").as_bytes());
        serde_json::to_writer(&mut body, value).expect("serializing a string to a Vec cannot fail");
    }
    body.extend_from_slice(b",\"data\":");
    body.extend_from_slice(&event.payload);
    body.push(b'}');
    Ok(body)
}

/// Appends a header value, percent-encoded as the CloudEvents protocol bindings specify: the double quote, the percent
/// sign and everything outside U+0021 to U+007E.
pub fn percent_encode_into(text: &str, out: &mut String) {
    escape(text, |byte| byte.is_ascii_graphic() && byte != b'"' && byte != b'%', out);
}

#[cfg(test)]
mod tests;
