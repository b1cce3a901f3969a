//! Determines the identity, type, aggregate and version of an inbound message.
//!
//! An event is identified by the source and id of a CloudEvent, taken from the `ce-*` headers or a structured body.
//! Otherwise it is identified by the `event_id` of its envelope, with an empty source. The data of a CloudEvent counts
//! as an envelope only if its `event_id` equals the CloudEvent's id.
//!
//! A plain JSON object, which is neither, has `Nats-Msg-Id` as its id and the subject as its type. No other message is
//! identified by that header, because a replay changes it.
//!
//! Type, aggregate and version come from the headers or, failing that, from the envelope. If the two disagree, the
//! message becomes a dead letter with the reason `identity mismatch`.
//!
//! The input is untrusted. Parsing never panics or recurses, and takes linear time.

mod contents;

use std::borrow::Cow;

use bytes::Bytes;

use crate::envelope::cloudevent::decode_header;
use crate::envelope::json;
use crate::jetstream::head::has_control;
use crate::jetstream::inbound::InboundMessage;
use crate::limits;
use crate::wire::escape::escape;
use contents::{Contents, Declared};

/// The maximum length in bytes of an id, source, type, aggregate type or aggregate id.
pub const MAX_NAME: usize = 1_024;

/// The maximum nesting depth of a JSON body that is passed to a handler.
pub(crate) const MAX_DEPTH: usize = 128;

/// An inbound message whose identity has been determined.
#[derive(Clone, Debug, PartialEq)]
pub struct InboundEvent<'a> {
    /// Empty if the producer did not set one.
    pub source: Cow<'a, str>,
    pub event_id: Cow<'a, str>,
    pub event_type: Cow<'a, str>,
    pub aggregate_type: Option<Cow<'a, str>>,
    pub aggregate_id: Option<Cow<'a, str>>,
    /// Greater than zero.
    pub aggregate_version: Option<i64>,
    pub body: EventBody<'a>,
    /// The payload is a structured CloudEvent, and `body` is its data.
    pub is_structured: bool,
    /// The payload is a plain JSON object, identified by `Nats-Msg-Id`.
    pub is_plain: bool,
}

/// The body of an event, as a handler sees it.
#[derive(Clone, Debug, PartialEq)]
pub enum EventBody<'a> {
    /// A JSON body. `event` is the whole document. `data` is the `data` member of an envelope, or the whole document if
    /// it is not an envelope.
    Json { event: Cow<'a, str>, data: Option<Cow<'a, str>> },
    /// The body is not usable JSON, for the given reason.
    Opaque(String),
}

impl EventBody<'_> {
    /// Returns whether the body is the document of a captured query.
    pub fn is_document(&self) -> bool {
        let Self::Json { event, .. } = self else { return false };
        // The envelope's member is the last one. The data may have another of that name.
        event.rsplit_once(",\"capture\":{").is_some_and(|(_, member)| member.starts_with("\"query\":"))
    }

    /// Returns whether the body has a `capture` member as the triggers write it. This does not parse the body.
    pub fn is_captured_change(&self) -> bool {
        matches!(self, Self::Json { event, .. } if event.contains(",\"capture\":{\"table\":"))
    }
}

/// Why a message became a dead letter. `Display` gives the stored reason, and [`Self::label`] the metric label.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeadLetterCause {
    #[error("unreadable headers: {0}")]
    Unreadable(String),
    #[error("no identity: no ce-id header, and {0}")]
    NoIdentity(String),
    #[error("no type: no ce-type header, and {0}")]
    NoType(String),
    #[error("identity mismatch: {field} is {header:?} in the headers and {body:?} in the body")]
    Mismatch { field: &'static str, header: String, body: String },
    #[error("illegal {field}: {why}")]
    Invalid { field: &'static str, why: String },
    #[error("no handler for type {0:?}")]
    Unmatched(String),
    #[error("gave up after {failures} failures: {last}")]
    Failed { failures: u32, last: String },
}

impl DeadLetterCause {
    /// All values of [`Self::label`].
    pub const LABELS: [&str; 7] =
        ["unreadable", "no_identity", "no_type", "identity_mismatch", "illegal", "unmatched", "handler_failed"];

    /// Returns a low-cardinality label for metrics.
    pub fn label(&self) -> &'static str {
        match self {
            DeadLetterCause::Unreadable(_) => "unreadable",
            DeadLetterCause::NoIdentity(_) => "no_identity",
            DeadLetterCause::NoType(_) => "no_type",
            DeadLetterCause::Mismatch { .. } => "identity_mismatch",
            DeadLetterCause::Invalid { .. } => "illegal",
            DeadLetterCause::Unmatched(_) => "unmatched",
            DeadLetterCause::Failed { .. } => "handler_failed",
        }
    }
}

/// Parses a message into an event, or returns why it is a dead letter.
pub fn identify(message: &InboundMessage) -> Result<InboundEvent<'_>, DeadLetterCause> {
    if let Some(why) = &message.unreadable {
        return Err(DeadLetterCause::Unreadable(why.clone()));
    }
    if message.headers.is_truncated {
        return Err(DeadLetterCause::Unreadable(format!("they exceed {} KiB", limits::INBOX_HEADERS / 1_024)));
    }
    let headers: Vec<(&str, &str)> = message.headers.iter().collect();
    let id = header(&headers, "ce-id")?;
    let source = header(&headers, "ce-source")?;
    let kind = header(&headers, "ce-type")?;
    let aggregate_type = header(&headers, "Outboxd-Aggregate-Type")?;
    let aggregate_id = header(&headers, "Outboxd-Aggregate-Id")?;
    let aggregate_version = header(&headers, "Outboxd-Aggregate-Version")?;
    let declared = Declared { id, has_type: kind.is_some(), is_structured: is_structured(&headers) };
    let Contents { attributes, envelope, body, is_plain } = contents::read(&message.payload, declared);
    let is_structured = attributes.is_some();
    let outer = attributes.unwrap_or_default();
    // A CloudEvent and the envelope inside it must agree, just like the headers and the body.
    let mut body_id = outer.id.or(envelope.event_id);
    let mut body_type = require_equal("event_type", outer.event_type, envelope.event_type)?;
    if is_plain {
        body_id = header(&headers, "Nats-Msg-Id")?.map(Cow::Borrowed);
        if kind.is_none() {
            body_type = Some(Cow::Borrowed(&message.subject));
        }
    }
    let why = |attribute: &str, member: &str| match &body {
        _ if is_structured => format!("the structured CloudEvent has no {attribute} that is a string"),
        _ if is_plain && attribute == "id" => {
            "no event_id in the body; a plain JSON object needs a Nats-Msg-Id header".into()
        }
        EventBody::Opaque(why) => format!("the body is not an envelope ({why})"),
        EventBody::Json { event, .. } if event.starts_with('[') => {
            "the body is an array; send one event per message".into()
        }
        EventBody::Json { .. } if id.is_some() => format!("the body is not an envelope with this id and an {member}"),
        EventBody::Json { .. } => format!("the body has no {member} that is a string"),
    };
    let event_id = merge_field("event_id", id, body_id)?
        .filter(|id| !id.is_empty())
        .ok_or_else(|| DeadLetterCause::NoIdentity(why("id", "event_id")))?;
    let source = merge_field("source", source, outer.source)?.unwrap_or_default();
    let event_type = merge_field("event_type", kind, body_type)?
        .filter(|kind| !kind.is_empty())
        .ok_or_else(|| DeadLetterCause::NoType(why("type", "event_type")))?;
    let aggregate_type = merge_field("aggregate_type", aggregate_type, envelope.aggregate_type)?;
    let aggregate_id = merge_field("aggregate_id", aggregate_id, envelope.aggregate_id)?;
    let aggregate_version = merge_version(aggregate_version, envelope.aggregate_version)?;
    for (field, value) in [
        ("event_id", Some(&event_id)),
        ("source", Some(&source)),
        ("event_type", Some(&event_type)),
        ("aggregate_type", aggregate_type.as_ref()),
    ] {
        validate_name(field, value.map_or("", |v| v))?;
    }
    // The outbox accepts any character here, because the id is the application's data.
    validate_length("aggregate_id", aggregate_id.as_deref().unwrap_or_default())?;
    Ok(InboundEvent {
        source,
        event_id,
        event_type,
        aggregate_type,
        aggregate_id,
        aggregate_version,
        body,
        is_structured,
        is_plain,
    })
}

/// Reads the payload of an outbox row as the inbox of a receiver would.
pub fn read_body<'a>(payload: &'a [u8], event_id: &str) -> EventBody<'a> {
    contents::read(payload, Declared { id: Some(event_id), has_type: true, is_structured: false }).body
}

/// Returns the `webhook-id` of an event: `{source}:{event_id}`, or only the id if the source is empty.
///
/// Everything but letters, digits, `-` and `_` is percent-encoded. A dot separates the signed fields, so a dot in the
/// id would let two different requests have the same signature.
pub fn webhook_id(source: &str, event_id: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let mut id = String::with_capacity(source.len() + 1 + event_id.len());
    if !source.is_empty() {
        escape(source, is_plain, &mut id);
        id.push(':');
    }
    escape(event_id, is_plain, &mut id);
    id
}

/// Returns the raw value of a header. A repeated header is accepted if all its values are equal.
///
/// Inlined, the comparison with a constant name takes a few instructions instead of a loop.
#[inline(always)]
fn header<'a>(headers: &[(&'a str, &'a str)], field: &'static str) -> Result<Option<&'a str>, DeadLetterCause> {
    let is_field = |name: &str| name == field || name.eq_ignore_ascii_case(field);
    let values = headers.iter().filter(|(name, _)| is_field(name)).map(|(_, value)| *value);
    let mut values = values.skip_while(|value| value.is_empty());
    let first = values.next();
    if values.any(|value| Some(value) != first) {
        let why = "the header is given twice, with different values".into();
        return Err(DeadLetterCause::Invalid { field, why });
    }
    Ok(first)
}

/// Whether `Content-Type` announces a structured CloudEvent.
fn is_structured(headers: &[(&str, &str)]) -> bool {
    const TYPE: &str = "application/cloudevents";
    let types = headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case("content-type"));
    types.filter_map(|(_, value)| value.get(..TYPE.len())).any(|start| start.eq_ignore_ascii_case(TYPE))
}

/// Merges the values of a field from the headers and the body.
fn merge_field<'a>(
    field: &'static str,
    header: Option<&'a str>,
    body: Option<Cow<'a, str>>,
) -> Result<Option<Cow<'a, str>>, DeadLetterCause> {
    let Some(raw) = header else { return Ok(body) };
    // Accept a header that is not percent-encoded if the body has the same value.
    if body.as_deref() == Some(raw) {
        return Ok(body);
    }
    let illegal = || DeadLetterCause::Invalid { field, why: "it is not UTF-8 after percent-decoding".into() };
    require_equal(field, Some(decode_header(raw).ok_or_else(illegal)?), body.filter(|value| !value.is_empty()))
}

fn merge_version(header: Option<&str>, body: Option<i64>) -> Result<Option<i64>, DeadLetterCause> {
    const FIELD: &str = "aggregate_version";
    let Some(raw) = header else { return Ok(body) };
    let illegal =
        || DeadLetterCause::Invalid { field: FIELD, why: format!("{:?} is not a positive integer", truncate(raw)) };
    let value = raw.parse::<i64>().ok().filter(|v| *v > 0).ok_or_else(illegal)?;
    require_equal(FIELD, Some(value), body)
}

fn validate_length(field: &'static str, value: &str) -> Result<(), DeadLetterCause> {
    if value.len() > MAX_NAME {
        let why = format!("{} bytes exceed the limit of {MAX_NAME}", value.len());
        return Err(DeadLetterCause::Invalid { field, why });
    }
    Ok(())
}

fn validate_name(field: &'static str, value: &str) -> Result<(), DeadLetterCause> {
    validate_length(field, value)?;
    if has_control(value) {
        return Err(DeadLetterCause::Invalid { field, why: "it contains a control character".into() });
    }
    Ok(())
}

/// Returns whichever value is set, or an error if both are set and differ.
fn require_equal<T: PartialEq + ToString>(
    field: &'static str,
    outer: Option<T>,
    inner: Option<T>,
) -> Result<Option<T>, DeadLetterCause> {
    match (outer, inner) {
        (Some(outer), Some(inner)) if outer != inner => Err(DeadLetterCause::Mismatch {
            field,
            header: truncate(&outer.to_string()),
            body: truncate(&inner.to_string()),
        }),
        (outer, inner) => Ok(outer.or(inner)),
    }
}

/// Shortens untrusted text for use in a dead letter reason.
fn truncate(text: &str) -> String {
    text.chars().take(80).collect()
}

impl InboundMessage {
    /// The payload to hand to an application. JSON loses a byte order mark or Unicode white space around it, which most
    /// parsers reject. Any other payload is returned unchanged.
    pub fn payload_for(&self, event: &InboundEvent<'_>) -> Bytes {
        let payload = &self.payload;
        let is_json = event.is_structured || matches!(event.body, EventBody::Json { .. });
        let is_padded = || matches!(payload.trim_ascii(), [0x80..=0xFF, ..] | [.., 0x80..=0xFF]);
        let text = (is_json && is_padded()).then(|| json::text(payload).ok()).flatten();
        text.map_or_else(|| payload.clone(), |text| payload.slice_ref(text.as_bytes()))
    }
}

#[cfg(test)]
mod tests;
