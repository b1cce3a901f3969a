//! Parsing and validation of event envelopes submitted by producers.
//!
//! Parsing is strict. Anything that would cause trouble in the outbox, on the wire or in a strict consumer is rejected
//! here with its location in the document, so that the producer gets the error instead of an operator.
//!
//! A valid envelope is stored byte for byte. The only exception is an `occurred_at` that is not RFC 3339 in UTC, which
//! is rewritten in that form.

pub mod cloudevent;
pub mod json;

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::{limits, time};
use cloudevent::CloudEvent;

/// A validated event that is ready to insert.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent {
    pub event_id: String,
    pub event_type: String,
    pub schema_version: i64,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub aggregate_version: i64,
    /// The value of `payload_json`: the envelope as UTF-8, without surrounding whitespace.
    pub payload: Bytes,
}

/// An envelope that outboxd serializes itself. Fields are written in declaration order.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Envelope<'a, D> {
    pub event_id: &'a str,
    pub event_type: &'a str,
    pub schema_version: i64,
    pub aggregate_type: &'a str,
    pub aggregate_id: &'a str,
    pub aggregate_version: i64,
    /// RFC 3339, UTC.
    pub occurred_at: &'a str,
    /// Must serialize to a JSON object.
    pub data: D,
}

/// The reason a document was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EnvelopeError {
    /// The document is not JSON.
    #[error("{0}")]
    NotJson(String),
    /// The document is JSON but not a valid event. `pointer` is the JSON Pointer (RFC 6901) of the error.
    #[error("{what}")]
    Invalid { pointer: String, what: String },
    /// The array has more than [`limits::EVENT_ARRAY`] events.
    #[error(
        "an array may hold at most {} events; split the request, or send the events as NDJSON",
        limits::EVENT_ARRAY
    )]
    TooMany,
    /// One event is larger than [`limits::EVENT_BYTES`].
    #[error("the event has {bytes} bytes, but at most {} are allowed", limits::EVENT_BYTES)]
    TooLarge { pointer: String, bytes: usize },
}

impl EnvelopeError {
    fn invalid(pointer: impl Into<String>, what: impl Into<String>) -> Self {
        Self::Invalid { pointer: pointer.into(), what: what.into() }
    }

    /// Creates an error for an invalid member. The message is `name` followed by `reason`.
    fn member(name: &str, reason: impl fmt::Display) -> Self {
        Self::invalid(format!("/{name}"), format!("{name} {reason}"))
    }

    /// Prefixes the pointer with the index of an array element.
    fn in_element(self, index: usize) -> Self {
        match self {
            Self::Invalid { pointer, what } => Self::Invalid { pointer: format!("/{index}{pointer}"), what },
            Self::TooLarge { pointer, bytes } => Self::TooLarge { pointer: format!("/{index}{pointer}"), bytes },
            Self::NotJson(_) | Self::TooMany => self,
        }
    }
}

/// An event as a producer submits it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SubmittedEvent {
    Envelope(NewEvent),
    CloudEvent(CloudEvent),
}

impl SubmittedEvent {
    /// Returns the `event_id` under which the event is stored in the outbox.
    pub fn event_id(&self) -> &str {
        match self {
            Self::Envelope(event) => &event.event_id,
            Self::CloudEvent(event) => &event.event_id,
        }
    }
}

/// The events in a request body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventDocument {
    One(SubmittedEvent),
    /// An array, in request order. Only a batch of CloudEvents may be empty.
    Many(Vec<SubmittedEvent>),
}

/// The kinds of event that a document may contain, according to its media type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AcceptedFormats {
    /// Envelopes, and structured CloudEvents that are recognized by their `specversion`.
    Any,
    CloudEvents,
}

/// The required members of an envelope.
pub(crate) const MEMBERS: [&str; 8] = [
    "event_id",
    "event_type",
    "schema_version",
    "aggregate_type",
    "aggregate_id",
    "aggregate_version",
    "occurred_at",
    "data",
];

/// Parses a single event or an array of events.
///
/// `own_source` is the source of this database, which determines the `event_id` of a CloudEvent.
///
/// # Errors
/// Returns the first error, with the index of the array element that caused it, if any.
pub fn parse_document(
    bytes: &Bytes,
    accept: AcceptedFormats,
    own_source: &str,
) -> Result<EventDocument, (Option<usize>, EnvelopeError)> {
    let text = decode_text(bytes).map_err(|fault| (None, fault))?;
    if !text.starts_with('[') {
        return parse_submitted(bytes, text, accept, own_source).map(EventDocument::One).map_err(|fault| (None, fault));
    }
    let Elements(elements) = serde_json::from_str(text).map_err(|e| (None, not_json(&e)))?;
    if elements.len() > limits::EVENT_ARRAY {
        return Err((None, EnvelopeError::TooMany));
    }
    if elements.is_empty() && accept == AcceptedFormats::Any {
        return Err((None, EnvelopeError::invalid("", "the array is empty; it must hold at least one event")));
    }
    let events = elements.into_iter().enumerate().map(|(index, raw)| {
        parse_submitted(bytes, raw.get(), accept, own_source).map_err(|fault| (Some(index), fault.in_element(index)))
    });
    events.collect::<Result<_, _>>().map(EventDocument::Many)
}

/// Parses a line of NDJSON, which holds an envelope or a structured CloudEvent.
pub fn parse_line(bytes: &Bytes, own_source: &str) -> Result<SubmittedEvent, EnvelopeError> {
    parse_submitted(bytes, decode_text(bytes)?, AcceptedFormats::Any, own_source)
}

/// Parses a single envelope.
pub fn parse_event(bytes: &Bytes) -> Result<NewEvent, EnvelopeError> {
    parse_bounded_envelope(bytes, decode_text(bytes)?)
}

/// Parses an envelope without applying [`limits::EVENT_BYTES`].
///
/// This is for programs that write to the database directly, whose events are limited only by the NATS server.
pub fn parse_event_of_any_size(bytes: &Bytes) -> Result<NewEvent, EnvelopeError> {
    parse_envelope(bytes, decode_text(bytes)?)
}

fn decode_text(bytes: &[u8]) -> Result<&str, EnvelopeError> {
    json::text(bytes).map_err(|error| {
        EnvelopeError::NotJson(match error {
            json::EncodingError::Utf16 => "the text is UTF-16; send it as UTF-8".into(),
            json::EncodingError::Invalid(at) => format!("the text is not valid UTF-8 at byte {at}"),
        })
    })
}

fn not_json(error: &serde_json::Error) -> EnvelopeError {
    EnvelopeError::NotJson(format!("invalid JSON: {error}"))
}

/// Parses an envelope or a structured CloudEvent. Here and below, `text` must be a slice of `bytes`.
fn parse_submitted(
    bytes: &Bytes,
    text: &str,
    accept: AcceptedFormats,
    own_source: &str,
) -> Result<SubmittedEvent, EnvelopeError> {
    if accept == AcceptedFormats::CloudEvents {
        return cloudevent::parse_structured_mode(text, own_source);
    }
    match parse_bounded_envelope(bytes, text) {
        Err(EnvelopeError::Invalid { .. }) if cloudevent::is_structured(text) => {
            cloudevent::parse_structured_mode(text, own_source)
        }
        result => result.map(SubmittedEvent::Envelope),
    }
}

fn parse_bounded_envelope(bytes: &Bytes, text: &str) -> Result<NewEvent, EnvelopeError> {
    let event = parse_envelope(bytes, text)?;
    check_size(event.payload.len())?;
    Ok(event)
}

fn check_size(bytes: usize) -> Result<(), EnvelopeError> {
    if bytes > limits::EVENT_BYTES { Err(EnvelopeError::TooLarge { pointer: String::new(), bytes }) } else { Ok(()) }
}

fn expect_object(text: &str) -> Result<(), EnvelopeError> {
    if text.starts_with('{') {
        return Ok(());
    }
    serde_json::from_str::<IgnoredAny>(text).map_err(|e| not_json(&e))?;
    Err(EnvelopeError::invalid("", "an event must be a JSON object"))
}

fn parse_envelope(bytes: &Bytes, text: &str) -> Result<NewEvent, EnvelopeError> {
    expect_object(text)?;
    let position = |name: &str| MEMBERS.iter().position(|known| *known == name);
    let mut known = [None; MEMBERS.len()];
    let mut duplicate = None;
    let mut extra_members = Ok(());
    let collect = |name: Cow<'_, str>, raw| match position(&name) {
        Some(index) if known[index].is_some() => duplicate = Some(MEMBERS[index]),
        Some(index) => known[index] = Some(raw),
        None if extra_members.is_ok() => extra_members = check_portable("", "the event", raw),
        None => {}
    };
    json::members(text, collect).map_err(|e| not_json(&e))?;
    if let Some(name) = duplicate {
        return Err(EnvelopeError::member(name, "is given twice"));
    }
    extra_members?;
    let get = |name: &'static str| {
        let raw = position(name).and_then(|index| known[index]);
        raw.map(|raw| (name, raw)).ok_or_else(|| EnvelopeError::member(name, "is missing"))
    };
    let event = NewEvent {
        event_id: parse_checked(get("event_id")?, id_problem)?,
        event_type: parse_checked(get("event_type")?, name_problem)?,
        schema_version: parse_version(get("schema_version")?)?,
        aggregate_type: parse_checked(get("aggregate_type")?, name_problem)?,
        aggregate_id: parse_checked(get("aggregate_id")?, name_problem)?,
        aggregate_version: parse_version(get("aggregate_version")?)?,
        payload: with_utc_time(bytes, text, get("occurred_at")?)?,
    };
    let (_, data) = get("data")?;
    if !data.starts_with('{') {
        return Err(EnvelopeError::member("data", "must be an object"));
    }
    check_portable("/data", "data", data)?;
    Ok(event)
}

/// Returns the envelope with `occurred_at` in RFC 3339 and UTC.
///
/// `YYYY-MM-DDTHH:MM[:SS[.f]]Z` is kept as written, also without seconds or with more than nine fractional digits: a
/// retry must match the stored payload byte for byte.
fn with_utc_time(bytes: &Bytes, text: &str, occurred_at: Member<'_>) -> Result<Bytes, EnvelopeError> {
    let utc = parse_time(occurred_at)?;
    let is_utc = |given: &str| match given.as_bytes() {
        [_, _, _, _, b'-', _, _, b'-', _, _, b'T', _, _, b':', rest @ .., b'Z'] => {
            rest.iter().all(|byte| matches!(byte, b'0'..=b'9' | b':' | b'.'))
        }
        _ => false,
    };
    if parse_string(occurred_at).is_ok_and(|given| is_utc(&given)) {
        return Ok(bytes.slice_ref(text.as_bytes()));
    }
    let (_, raw) = occurred_at;
    let start = raw.as_ptr().addr() - text.as_ptr().addr();
    Ok(format!("{}\"{utc}\"{}", &text[..start], &text[start + raw.len()..]).into())
}

/// The name of a member and its unparsed JSON value.
type Member<'a> = (&'static str, &'a str);

fn parse_string((name, raw): Member<'_>) -> Result<Cow<'_, str>, EnvelopeError> {
    match raw.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        None => Err(EnvelopeError::member(name, "must be a string")),
        Some(plain) if !plain.contains('\\') => Ok(Cow::Borrowed(plain)),
        Some(_) => serde_json::from_str(raw).map_err(|_| EnvelopeError::member(name, "contains an unpaired surrogate")),
    }
}

/// Parses a string that becomes an outbox column. `problem` is [`name_problem`] or [`id_problem`].
fn parse_checked(member: Member<'_>, problem: fn(&str) -> Option<String>) -> Result<String, EnvelopeError> {
    let name = member.0;
    let text = parse_string(member)?;
    match problem(&text) {
        Some(reason) => Err(EnvelopeError::member(name, reason)),
        None => Ok(text.into_owned()),
    }
}

/// Returns why `text` is not a valid name, if it is not. The reason is phrased to follow the member's name.
pub fn name_problem(text: &str) -> Option<String> {
    if text.is_empty() {
        return Some("must not be empty".into());
    }
    // JSON Schema measures length in characters, not bytes.
    if text.len() > limits::NAME_CHARS && text.chars().count() > limits::NAME_CHARS {
        return Some(format!("has more than {} characters", limits::NAME_CHARS));
    }
    text.contains('\0').then(|| "must not contain a zero byte".into())
}

/// Like [`name_problem`], for an event id. The id becomes part of `Nats-Msg-Id`, which cannot contain control
/// characters and loses trailing whitespace.
fn id_problem(text: &str) -> Option<String> {
    let is_illegal = text.chars().any(char::is_control) || text.trim() != text;
    name_problem(text)
        .or_else(|| is_illegal.then(|| "must not contain control characters or leading or trailing whitespace".into()))
}

fn parse_version((name, raw): Member<'_>) -> Result<i64, EnvelopeError> {
    // JSON allows neither a plus sign nor leading zeros, so whatever parses here consists of digits only.
    raw.parse::<i64>().ok().filter(|number| (1..=limits::MAX_VERSION).contains(number)).ok_or_else(|| {
        let max = limits::MAX_VERSION;
        let given = abbreviate(raw);
        EnvelopeError::member(name, format!("must be an integer from 1 to {max}, written as digits only, not {given}"))
    })
}

/// Converts a string or a number in any of the [`time::FORMS`] to RFC 3339 in UTC.
fn parse_time(member: Member<'_>) -> Result<String, EnvelopeError> {
    let (name, raw) = member;
    let text = if raw.starts_with('"') { parse_string(member)? } else { Cow::Borrowed(raw) };
    time::to_rfc3339(&text)
        .ok_or_else(|| EnvelopeError::member(name, format!("must be {}, not {}", time::FORMS, abbreviate(raw))))
}

/// Shortens a value for use in an error message.
fn abbreviate(raw: &str) -> String {
    const MAX_CHARS: usize = 60;
    match raw.char_indices().nth(MAX_CHARS) {
        Some((end, _)) => format!("{}…", &raw[..end]),
        None => raw.to_owned(),
    }
}

/// Checks that common JSON parsers can read every number and string, and can handle the nesting depth.
fn check_portable(pointer: &str, name: &str, raw: &str) -> Result<(), EnvelopeError> {
    let Err(error) = serde_json::from_str::<PortableJson>(raw) else { return Ok(()) };
    let text = error.to_string();
    let reason = if text.starts_with("recursion limit") {
        "is nested deeper than 127 levels, which many JSON parsers reject".to_owned()
    } else if text.starts_with("number out of range") {
        "contains a number outside the range of a double".to_owned()
    } else {
        format!("is not portable JSON ({text})")
    };
    Err(EnvelopeError::invalid(pointer, format!("{name} {reason}")))
}

/// The unparsed elements of an array. Keeps at most one more than the limit, which is enough to detect an excess.
struct Elements<'a>(Vec<&'a RawValue>);

impl<'de> Deserialize<'de> for Elements<'de> {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_seq(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Elements<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut seq: A) -> Result<Self, A::Error> {
        while let Some(element) = seq.next_element()? {
            if self.0.len() <= limits::EVENT_ARRAY {
                self.0.push(element);
            }
        }
        Ok(self)
    }
}

/// Deserializes any JSON value and discards it. Unlike [`IgnoredAny`], this decodes strings and numbers and enforces
/// serde_json's recursion limit.
struct PortableJson;

impl<'de> Deserialize<'de> for PortableJson {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for PortableJson {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }
    fn visit_bool<E>(self, _: bool) -> Result<Self, E> {
        Ok(self)
    }
    fn visit_i64<E>(self, _: i64) -> Result<Self, E> {
        Ok(self)
    }
    fn visit_u64<E>(self, _: u64) -> Result<Self, E> {
        Ok(self)
    }
    fn visit_f64<E>(self, _: f64) -> Result<Self, E> {
        Ok(self)
    }
    fn visit_str<E>(self, _: &str) -> Result<Self, E> {
        Ok(self)
    }
    fn visit_unit<E>(self) -> Result<Self, E> {
        Ok(self)
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self, A::Error> {
        while seq.next_element::<Self>()?.is_some() {}
        Ok(self)
    }
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self, A::Error> {
        while map.next_entry::<Self, Self>()?.is_some() {}
        Ok(self)
    }
}

#[cfg(test)]
mod tests;
