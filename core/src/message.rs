//! A message on the wire: subject, id, headers and body of one event.
//!
//! Headers follow the CloudEvents NATS binding (`ce-*`, percent-encoded) and its binary or structured content mode; the
//! rest of the envelope travels in `Outboxd-*`; an application adds its own by `headers_json`.
//!
//! Invariants: a [`WireMessage`] made here has a legal subject, legal and unique header names, no control character in
//! any value, and in the envelope format exactly the stored payload bytes. Whatever cannot be made so is [`Illegal`],
//! before the wire.

use std::borrow::Cow;

use bytes::Bytes;
use serde_json::value::RawValue;

use crate::envelope::NewEvent;
use crate::event::PendingEvent;
use crate::head::{Head, IllegalLine, has_control};
use crate::headers::{self, HeadersError};
use crate::subject::{Fields, SubjectTooLong, Template, escape};
use crate::time::to_rfc3339;

/// How the body is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum Format {
    /// The bytes of `payload_json`, unchanged.
    #[default]
    Envelope,
    /// A structured CloudEvent whose `data` is `payload_json` as it stands.
    CloudEvents,
}

/// One message, ready for the wire: legal subject, legal headers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WireMessage {
    /// The names of its headers are unique; its id is [`msg_id_of`].
    pub head: Head,
    pub payload: Bytes,
    /// The event's own `payload_json`: what [`carries`] finds in the body, whatever its format.
    pub event: Bytes,
}

impl WireMessage {
    /// Bytes of subject, headers and payload.
    pub fn weight(&self) -> usize {
        self.head.weight() + self.payload.len()
    }
}

/// The event can never be published as it is: the row's own fault. The text is for the operator, in `last_error`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Illegal {
    #[error("{0} is not an integer above 0")]
    Version(&'static str),
    #[error(transparent)]
    Subject(#[from] SubjectTooLong),
    #[error("the message id {0:?} holds a control character or ends with a blank, which no NATS header can carry")]
    MsgId(String),
    #[error("headers_json: {0}")]
    Headers(#[from] HeadersError),
    #[error(transparent)]
    Line(#[from] IllegalLine),
    #[error("payload_json is no JSON text ({0}), so it cannot be the data of a CloudEvent")]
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

/// Makes the message of one event. `source` is the identity of this database.
pub fn message(
    event: &PendingEvent,
    source: &str,
    template: &Template,
    format: Format,
) -> Result<WireMessage, Illegal> {
    for (name, version) in [("aggregate_version", event.aggregate_version), ("schema_version", event.schema_version)] {
        if version <= 0 {
            return Err(Illegal::Version(name));
        }
    }
    if let Some(column) = event.invalid_utf8 {
        return Err(Illegal::TextNotUtf8(column));
    }
    let subject = template.render(&Fields::of(event, source))?;
    let msg_id = msg_id_of(event, source);
    if has_control(&msg_id) || msg_id.trim() != msg_id {
        return Err(Illegal::MsgId(msg_id));
    }
    let mut extra = event.headers_json.as_deref().map(headers::parse).transpose()?.unwrap_or_default();
    let given_type = match extra.iter().position(|(name, _)| name.eq_ignore_ascii_case(CONTENT_TYPE)) {
        Some(index) => Cow::Owned(extra.remove(index).1),
        None => Cow::Borrowed(JSON),
    };
    // JSON must be UTF-8 (RFC 8259, section 8.1). A body that the application declares as something else is opaque.
    if let Err(error) = std::str::from_utf8(&event.payload)
        && (format == Format::CloudEvents || given_type.to_ascii_lowercase().contains("json"))
    {
        return Err(Illegal::PayloadNotUtf8(error.valid_up_to()));
    }
    let time = to_rfc3339(&event.created_at);
    let (content_type, payload) = match format {
        Format::Envelope => (given_type, event.payload.clone()),
        Format::CloudEvents => {
            (Cow::Borrowed(STRUCTURED), structured(event, source, time.as_deref(), &given_type)?.into())
        }
    };

    let own =
        event.event_id.len() + source.len() + event.event_type.len() + 2 * (event.key.kind.len() + event.key.id.len());
    let mut head = Head::new(&subject, &msg_id, FIXED + own + event.headers_json.as_ref().map_or(0, String::len));
    head.push_plain("ce-specversion", SPEC_VERSION);
    head.push_encoded("ce-id", &event.event_id);
    head.push_encoded("ce-source", source);
    head.push_encoded("ce-type", &event.event_type);
    head.push_encoded("ce-subject", &event.key.id);
    if let Some(time) = time {
        head.push_plain("ce-time", &time);
    }
    head.push(CONTENT_TYPE, &content_type)?;
    head.push_encoded("Outboxd-Aggregate-Type", &event.key.kind);
    head.push_encoded("Outboxd-Aggregate-Id", &event.key.id);
    head.push_number("Outboxd-Aggregate-Version", event.aggregate_version);
    head.push_number("Outboxd-Schema-Version", event.schema_version);
    head.push_number("Outboxd-Seq", event.seq);
    for (name, value) in &extra {
        head.push(name, value)?;
    }
    Ok(WireMessage { head, payload, event: event.payload.clone() })
}

/// Bytes that the message of a new event has at most, its headers included, in either format.
pub fn most_bytes(event: &NewEvent, headers_json: Option<&str>) -> usize {
    /// Names and line ends of our headers, numbers, times, the source and what publishing adds.
    const FRAME: usize = 1_024;
    let NewEvent { event_id, event_type, aggregate_type, aggregate_id, payload, .. } = event;
    // each stands in two headers at most, where a byte can be `%XX`, and in a CloudEvent, where it can have a backslash
    let named = 8 * (event_id.len() + aggregate_id.len() + event_type.len() + aggregate_type.len());
    FRAME + named + payload.len() + headers_json.map_or(0, str::len)
}

/// `{source}:{event_id}`: the value of `Nats-Msg-Id`.
pub fn msg_id(source: &str, event_id: &str) -> String {
    [source, ":", event_id].concat()
}

/// The message id of a pending event: [`msg_id`], and behind it the number of its replay, so that a stream which still
/// remembers the first id stores it again. `ce-id` stays: consumers know the event when they see it.
pub fn msg_id_of(event: &PendingEvent, source: &str) -> String {
    let first = msg_id(source, &event.event_id);
    if event.replay == 0 { first } else { format!("{first}:r{}", event.replay) }
}

/// Whether a message id names this event, sent for the first time or as a replay, whatever the source was called then.
pub fn names_event(msg_id: &str, event_id: &str) -> bool {
    let is_first = |id: &str| id.strip_suffix(event_id).is_some_and(|source| source.ends_with(':'));
    let is_replay =
        |tail: &str| tail.strip_prefix('r').is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()));
    is_first(msg_id) || msg_id.rsplit_once(':').is_some_and(|(first, tail)| is_replay(tail) && is_first(first))
}

/// Whether a stored body carries this `payload_json`, as it stands or as the data of a structured CloudEvent.
///
/// Under one message id this is what makes two messages the same event: subject and format are rules of the relay, which
/// may have changed since the first of them was sent.
pub fn carries(body: &[u8], payload: &[u8]) -> bool {
    let as_data = || body.strip_suffix(b"}")?.strip_suffix(payload)?.strip_suffix(b",\"data\":");
    body == payload || (body.starts_with(b"{\"specversion\":") && as_data().is_some())
}

/// Bytes of the names, line ends and fixed values of our headers, with room for three numbers and a time.
const FIXED: usize = 352;

const SPEC_VERSION: &str = "1.0";
const CONTENT_TYPE: &str = "Content-Type";
const JSON: &str = "application/json";
const STRUCTURED: &str = "application/cloudevents+json";

/// The structured CloudEvent. Extension attributes have lower-case names without separators (CloudEvents 1.0, 3.1).
fn structured(event: &PendingEvent, source: &str, time: Option<&str>, data_type: &str) -> Result<Vec<u8>, Illegal> {
    // a check only: the bytes are spliced in as they stand
    serde_json::from_slice::<&RawValue>(&event.payload).map_err(|e| Illegal::NotJson(e.to_string()))?;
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
        serde_json::to_writer(&mut body, value).expect("a string is JSON, and writing to a Vec does not fail");
    }
    body.extend_from_slice(b",\"data\":");
    body.extend_from_slice(&event.payload);
    body.push(b'}');
    Ok(body)
}

/// Appends a header value, percent-encoded as the CloudEvents protocol bindings say: everything outside U+0021 to U+007E,
/// the double quote and the percent sign, one `%XX` a UTF-8 byte.
pub(crate) fn percent_encode_into(text: &str, out: &mut String) {
    escape(text, |byte| byte.is_ascii_graphic() && byte != b'"' && byte != b'%', out);
}

/// Takes the percent-encoding back, leniently as the bindings ask of receivers: either case of hex digits, characters
/// that need no escape escaped, a `%` without two hex digits kept. `None` where the bytes are not UTF-8.
pub fn percent_decode(text: &str) -> Option<Cow<'_, str>> {
    if !text.contains('%') {
        return Some(Cow::Borrowed(text));
    }
    let digit = |byte: Option<&u8>| byte.and_then(|&b| char::from(b).to_digit(16)).and_then(|d| u8::try_from(d).ok());
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while at < bytes.len() {
        match (bytes[at], digit(bytes.get(at + 1)), digit(bytes.get(at + 2))) {
            (b'%', Some(high), Some(low)) => {
                out.push(high << 4 | low);
                at += 3;
            }
            (byte, _, _) => {
                out.push(byte);
                at += 1;
            }
        }
    }
    String::from_utf8(out).ok().map(Cow::Owned)
}

#[cfg(test)]
#[path = "message_tests.rs"]
mod tests;
