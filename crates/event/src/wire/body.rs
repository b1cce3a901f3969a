//! The body of an event, as the stored envelope or as a structured CloudEvent.

use bytes::Bytes;
use serde_json::Value;
use serde_json::value::RawValue;

use super::headers::SPEC_VERSION;
use super::validation::InvalidEvent;
use crate::{PendingEvent, derived_id};

pub const JSON: &str = "application/json";
const STRUCTURED: &str = "application/cloudevents+json";

/// The format of the message body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub enum BodyFormat {
    /// The bytes of `payload_json`, unchanged.
    #[default]
    Envelope,
    /// A structured CloudEvent whose `data` is the unmodified `payload_json`.
    CloudEvents,
}

/// Returns the content type and the body in the given format. `data_type` is the content type of the payload.
pub fn encode_body<'a>(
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

/// Returns whether a stored body is this `payload_json`, or a structured CloudEvent with it as its data.
///
/// Two messages with the same id are the same event if their payloads match. The subject and format are not compared,
/// because the relay's settings may have changed since the first one was published.
pub fn contains_payload(body: &[u8], payload: &[u8]) -> bool {
    let as_data = || body.strip_suffix(b"}")?.strip_suffix(payload)?.strip_suffix(b",\"data\":");
    let is_structured = body.starts_with(b"{\"specversion\":");
    body == payload || (is_structured && as_data().is_some()) || is_variant(body, is_structured, payload)
}

/// Returns whether both are the same event, although their payloads differ.
fn is_variant(body: &[u8], is_structured: bool, payload: &[u8]) -> bool {
    let (Ok(body), Ok(ours)) = (serde_json::from_slice::<Value>(body), serde_json::from_slice::<Value>(payload)) else {
        return false;
    };
    let theirs = if is_structured { &body["data"] } else { &body };
    has_same_derived_id(&ours, theirs) || differs_in_columns_only(&ours, theirs)
}

/// Returns whether a handler has emitted both for the same inbound event. Each run has its own time and version.
fn has_same_derived_id(ours: &Value, theirs: &Value) -> bool {
    ours["event_id"].as_str().is_some_and(derived_id::is_derived) && ours["event_id"] == theirs["event_id"]
}

/// Returns whether both are the same captured change, and one lacks columns of the other. An event loses its excluded
/// columns when it is sent again, while the stream may keep the original.
fn differs_in_columns_only(ours: &Value, theirs: &Value) -> bool {
    let is_captured = |event: &Value| event["capture"].is_object() && event["event_id"].is_string();
    is_captured(ours) && is_captured(theirs) && (has_members_of(theirs, ours) || has_members_of(ours, theirs))
}

fn has_members_of(whole: &Value, part: &Value) -> bool {
    let (Value::Object(whole), Value::Object(part)) = (whole, part) else { return whole == part };
    part.iter().all(|(name, value)| whole.get(name).is_some_and(|other| has_members_of(other, value)))
}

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
