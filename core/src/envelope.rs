//! The envelope of an event as it comes from outside: read strictly, its bytes kept as they are.
//! The one exception is an `occurred_at` that is not RFC 3339 in UTC, which is rewritten in that form.
//!
//! Everything that the outbox, the wire or a strict consumer could stumble over is refused here with the place in the
//! document, so that the producer hears of it and not an operator.

pub mod cloudevent;
pub mod json;

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::de::{IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::limits;
use crate::time;
use cloudevent::CloudEvent;

/// An event that can be inserted: the columns that identify it, and the bytes that become `payload_json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewEvent {
    pub event_id: String,
    pub event_type: String,
    pub schema_version: i64,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub aggregate_version: i64,
    /// The JSON object without the blanks around it; UTF-8.
    pub payload: Bytes,
}

/// The envelope of an event that outboxd itself writes, its fields in the order in which they are written.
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
    /// Becomes a JSON object.
    pub data: D,
}

/// Why a document is not taken.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// It is no JSON at all.
    #[error("{0}")]
    NotJson(String),
    /// It is JSON, but not what is asked for; `pointer` (RFC 6901) says where.
    #[error("{what}")]
    Invalid { pointer: String, what: String },
    /// An array of more events than one transaction takes.
    #[error(
        "an array holds at most {} events; send the rest in another request, or all of them as NDJSON",
        limits::EVENT_ARRAY
    )]
    TooMany,
    /// One event is larger than [`limits::EVENT_BYTES`].
    #[error("an event has at most {} bytes, this one has {bytes}", limits::EVENT_BYTES)]
    TooLarge { pointer: String, bytes: usize },
}

impl Fault {
    fn invalid(pointer: impl Into<String>, what: impl Into<String>) -> Self {
        Self::Invalid { pointer: pointer.into(), what: what.into() }
    }

    /// A member of the event is wrong; `why` follows its name.
    fn member(name: &str, why: impl fmt::Display) -> Self {
        Self::invalid(format!("/{name}"), format!("{name} {why}"))
    }

    /// The same fault of the element `index` of an array.
    fn within(self, index: usize) -> Self {
        match self {
            Self::Invalid { pointer, what } => Self::Invalid { pointer: format!("/{index}{pointer}"), what },
            Self::TooLarge { pointer, bytes } => Self::TooLarge { pointer: format!("/{index}{pointer}"), bytes },
            Self::NotJson(_) | Self::TooMany => self,
        }
    }
}

/// An event as a producer submits it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Posted {
    Envelope(NewEvent),
    Cloud(CloudEvent),
}

impl Posted {
    /// The `event_id` of its row in the outbox.
    pub fn event_id(&self) -> &str {
        match self {
            Self::Envelope(event) => &event.event_id,
            Self::Cloud(event) => &event.event_id,
        }
    }
}

/// What a request holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Document {
    One(Posted),
    /// In their order. Only a batch of CloudEvents may be empty.
    Many(Vec<Posted>),
}

/// The kinds of event that a document may contain, according to its media type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accept {
    /// Envelopes, and structured CloudEvents that are recognized by their `specversion`.
    Any,
    CloudEvents,
}

const MEMBERS: [&str; 8] = [
    "event_id",
    "event_type",
    "schema_version",
    "aggregate_type",
    "aggregate_id",
    "aggregate_version",
    "occurred_at",
    "data",
];

/// Reads one event, or an array of them. The index of a faulty element is answered beside its fault.
///
/// `own_source` is the source of this database, on which the `event_id` of a CloudEvent depends.
///
/// # Errors
/// What is wrong first, and in which element.
pub fn document(bytes: &Bytes, accept: Accept, own_source: &str) -> Result<Document, (Option<usize>, Fault)> {
    let text = text(bytes).map_err(|fault| (None, fault))?;
    if !text.starts_with('[') {
        return posted(bytes, text, accept, own_source).map(Document::One).map_err(|fault| (None, fault));
    }
    let Elements(elements) = serde_json::from_str(text).map_err(|e| (None, not_json(&e)))?;
    if elements.len() > limits::EVENT_ARRAY {
        return Err((None, Fault::TooMany));
    }
    if elements.is_empty() && accept == Accept::Any {
        return Err((None, Fault::invalid("", "the array is empty; it must hold at least one event")));
    }
    let events = elements.into_iter().enumerate().map(|(index, raw)| {
        posted(bytes, raw.get(), accept, own_source).map_err(|fault| (Some(index), fault.within(index)))
    });
    events.collect::<Result<_, _>>().map(Document::Many)
}

/// Reads a line of NDJSON: an envelope or a structured CloudEvent.
///
/// # Errors
/// What is wrong first.
pub fn line(bytes: &Bytes, own_source: &str) -> Result<Posted, Fault> {
    posted(bytes, text(bytes)?, Accept::Any, own_source)
}

/// Reads one envelope.
///
/// # Errors
/// What is wrong first.
pub fn event(bytes: &Bytes) -> Result<NewEvent, Fault> {
    one(bytes, text(bytes)?)
}

/// Reads one event of a program that holds the file open itself: how large it may be is between it and the server.
///
/// # Errors
/// What is wrong first.
pub fn event_of_any_size(bytes: &Bytes) -> Result<NewEvent, Fault> {
    read(bytes, text(bytes)?)
}

fn text(bytes: &[u8]) -> Result<&str, Fault> {
    json::text(bytes).map_err(|error| {
        Fault::NotJson(match error {
            json::EncodingError::Utf16 => "the text is UTF-16; send it as UTF-8".into(),
            json::EncodingError::Invalid(at) => format!("the text is not UTF-8, byte {at} is the first that is none"),
        })
    })
}

fn not_json(error: &serde_json::Error) -> Fault {
    Fault::NotJson(format!("no JSON: {error}"))
}

/// `text` is a part of `bytes`, here and in the functions below.
fn posted(bytes: &Bytes, text: &str, accept: Accept, own_source: &str) -> Result<Posted, Fault> {
    if accept == Accept::CloudEvents {
        return cloudevent::structured(text, own_source);
    }
    match one(bytes, text) {
        Err(Fault::Invalid { .. }) if cloudevent::is_structured(text) => cloudevent::structured(text, own_source),
        read => read.map(Posted::Envelope),
    }
}

fn one(bytes: &Bytes, text: &str) -> Result<NewEvent, Fault> {
    let event = read(bytes, text)?;
    check_size(event.payload.len())?;
    Ok(event)
}

fn check_size(bytes: usize) -> Result<(), Fault> {
    if bytes > limits::EVENT_BYTES { Err(Fault::TooLarge { pointer: String::new(), bytes }) } else { Ok(()) }
}

fn expect_object(text: &str) -> Result<(), Fault> {
    if text.starts_with('{') {
        return Ok(());
    }
    serde_json::from_str::<IgnoredAny>(text).map_err(|e| not_json(&e))?;
    Err(Fault::invalid("", "an event must be a JSON object"))
}

fn read(bytes: &Bytes, text: &str) -> Result<NewEvent, Fault> {
    expect_object(text)?;
    let position = |name: &str| MEMBERS.iter().position(|known| *known == name);
    let (mut known, mut twice, mut others) = ([None; MEMBERS.len()], None, Ok(()));
    let collect = |name: Cow<'_, str>, raw| match position(&name) {
        Some(index) if known[index].is_some() => twice = Some(MEMBERS[index]),
        Some(index) => known[index] = Some(raw),
        None if others.is_ok() => others = check("", "the event", raw),
        None => {}
    };
    json::members(text, collect).map_err(|e| not_json(&e))?;
    if let Some(name) = twice {
        return Err(Fault::member(name, "is given twice"));
    }
    others?;
    let get = |name: &'static str| {
        let raw = position(name).and_then(|index| known[index]);
        raw.map(|raw| (name, raw)).ok_or_else(|| Fault::member(name, "is missing"))
    };
    let event = NewEvent {
        event_id: id(get("event_id")?)?,
        event_type: word(get("event_type")?)?,
        schema_version: number(get("schema_version")?)?,
        aggregate_type: word(get("aggregate_type")?)?,
        aggregate_id: word(get("aggregate_id")?)?,
        aggregate_version: number(get("aggregate_version")?)?,
        payload: with_utc_time(bytes, text, get("occurred_at")?)?,
    };
    let (_, data) = get("data")?;
    if !data.starts_with('{') {
        return Err(Fault::member("data", "must be an object"));
    }
    check("/data", "data", data)?;
    Ok(event)
}

/// Returns the envelope with `occurred_at` in RFC 3339 and UTC.
///
/// `YYYY-MM-DDTHH:MM[:SS[.f]]Z` is kept as written, also without seconds or with more than nine fractional digits: a retry
/// must match the stored payload byte for byte.
fn with_utc_time(bytes: &Bytes, text: &str, occurred_at: Member<'_>) -> Result<Bytes, Fault> {
    let utc = instant(occurred_at)?;
    let is_utc = |given: &str| match given.as_bytes() {
        [_, _, _, _, b'-', _, _, b'-', _, _, b'T', _, _, b':', rest @ .., b'Z'] => {
            rest.iter().all(|byte| matches!(byte, b'0'..=b'9' | b':' | b'.'))
        }
        _ => false,
    };
    if string(occurred_at).is_ok_and(|given| is_utc(&given)) {
        return Ok(bytes.slice_ref(text.as_bytes()));
    }
    let (_, raw) = occurred_at;
    let start = raw.as_ptr().addr() - text.as_ptr().addr();
    Ok(format!("{}\"{utc}\"{}", &text[..start], &text[start + raw.len()..]).into())
}

type Member<'a> = (&'static str, &'a str);

fn string((name, raw): Member<'_>) -> Result<Cow<'_, str>, Fault> {
    match raw.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        None => Err(Fault::member(name, "must be a string")),
        Some(plain) if !plain.contains('\\') => Ok(Cow::Borrowed(plain)),
        Some(_) => serde_json::from_str(raw).map_err(|_| Fault::member(name, "holds half of a surrogate pair")),
    }
}

/// A text that names something: a column of the outbox, a token of the subject.
fn word(member: Member<'_>) -> Result<String, Fault> {
    let (name, text) = (member.0, string(member)?);
    match refuse_word(&text) {
        Some(why) => Err(Fault::member(name, why)),
        None => Ok(text.into_owned()),
    }
}

/// Why a text can name nothing, to follow the name of its member; `None` where it can.
pub fn refuse_word(text: &str) -> Option<String> {
    if text.is_empty() {
        return Some("must not be empty".into());
    }
    // characters as JSON Schema counts them
    if text.len() > limits::WORD && text.chars().count() > limits::WORD {
        return Some(format!("has more than {} characters", limits::WORD));
    }
    text.contains('\0').then(|| "must not contain a zero byte".into())
}

fn id(member: Member<'_>) -> Result<String, Fault> {
    let (name, text) = (member.0, string(member)?);
    match refuse_id(&text) {
        Some(why) => Err(Fault::member(name, why)),
        None => Ok(text.into_owned()),
    }
}

/// An id becomes part of `Nats-Msg-Id`, which carries no control characters and loses blanks at its end.
fn refuse_id(text: &str) -> Option<String> {
    let is_illegal = text.chars().any(char::is_control) || text.trim() != text;
    refuse_word(text)
        .or_else(|| is_illegal.then(|| "must not contain control characters, nor begin or end with a blank".into()))
}

fn number((name, raw): Member<'_>) -> Result<i64, Fault> {
    // it is digits only then: JSON knows neither a plus nor a zero in front
    raw.parse::<i64>().ok().filter(|number| (1..=limits::VERSION).contains(number)).ok_or_else(|| {
        let (most, given) = (limits::VERSION, shown(raw));
        Fault::member(name, format!("must be an integer from 1 to {most}, written as digits only, not {given}"))
    })
}

/// Converts a string or a number in any of the [`time::FORMS`] to RFC 3339 in UTC.
fn instant(member: Member<'_>) -> Result<String, Fault> {
    let (name, raw) = member;
    let text = if raw.starts_with('"') { string(member)? } else { Cow::Borrowed(raw) };
    time::to_rfc3339(&text).ok_or_else(|| Fault::member(name, format!("must be {}, not {}", time::FORMS, shown(raw))))
}

/// What was given, cut to what a person reads.
fn shown(raw: &str) -> String {
    const LONGEST: usize = 60;
    match raw.char_indices().nth(LONGEST) {
        Some((end, _)) => format!("{}…", &raw[..end]),
        None => raw.to_owned(),
    }
}

/// Every number and string can be read, and the nesting stays within what common parsers read.
fn check(pointer: &str, name: &str, raw: &str) -> Result<(), Fault> {
    let Err(error) = serde_json::from_str::<Readable>(raw) else { return Ok(()) };
    let text = error.to_string();
    let why = if text.starts_with("recursion limit") {
        "is nested deeper than 127 levels, more than many parsers read".to_owned()
    } else if text.starts_with("number out of range") {
        "holds a number that is out of the range of a double".to_owned()
    } else {
        format!("cannot be read by every parser ({text})")
    };
    Err(Fault::invalid(pointer, format!("{name} {why}")))
}

/// The elements of an array; where there are too many, one more than a request may have.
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

/// Reads everything and keeps nothing: serde's own limit on nesting holds, strings are decoded, numbers are read.
struct Readable;

impl<'de> Deserialize<'de> for Readable {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(Self)
    }
}

impl<'de> Visitor<'de> for Readable {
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
#[path = "envelope_tests.rs"]
mod tests;
