//! What an inbound message is: identity, type, aggregate and version, and which handler it is for.
//!
//! Rules: the identity is the source and id of a CloudEvent, in `ce-*` headers or in a structured body; otherwise it is
//! the `event_id` of the envelope, with an empty source. `Nats-Msg-Id` is never an identity. The data of a CloudEvent is an
//! envelope only if its `event_id` equals the CloudEvent's id. Type, aggregate and version come from the headers, else from
//! the envelope; where both exist and differ the message is dead (`identity mismatch`). Any bytes may arrive here:
//! nothing panics, nothing recurses, and the work is linear in the size of the message.

mod contents;

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::HashMap;

use bytes::Bytes;

use crate::envelope::cloudevent::decode_header;
use crate::envelope::json;
use crate::limits;
use contents::{Contents, Declared};

/// Longest id, source, type, aggregate type or aggregate id that is taken, in bytes.
pub const MAX_NAME: usize = 1_024;

/// Deepest nesting of a JSON body that a handler is given.
pub const MAX_DEPTH: usize = 128;

/// The headers of a message in the order in which they arrived, in one block of text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Headers {
    text: String,
    /// Ends of name and value of each field within `text`.
    ends: Vec<(usize, usize)>,
    /// There were more.
    is_cut: bool,
}

impl Headers {
    /// Adds a field. What is above [`limits::INBOX_HEADERS`] is left out, and the message is no event then.
    pub fn push(&mut self, name: &str, value: &str) {
        let name_end = self.text.len() + name.len();
        let end = name_end + value.len();
        if end > limits::INBOX_HEADERS {
            self.is_cut = true;
            return;
        }
        self.text.push_str(name);
        self.text.push_str(value);
        self.ends.push((name_end, end));
    }

    /// Name and value of each field.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut start = 0;
        self.ends.iter().map(move |&(name_end, end)| {
            let field = (&self.text[start..name_end], &self.text[name_end..end]);
            start = end;
            field
        })
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Of all names and values.
    pub fn bytes(&self) -> usize {
        self.text.len()
    }
}

impl<N: AsRef<str>, V: AsRef<str>> FromIterator<(N, V)> for Headers {
    fn from_iter<T: IntoIterator<Item = (N, V)>>(fields: T) -> Self {
        let mut headers = Self::default();
        fields.into_iter().for_each(|(name, value)| headers.push(name.as_ref(), value.as_ref()));
        headers
    }
}

/// A message as the stream holds it.
#[derive(Clone, Debug, Default)]
pub struct Inbound {
    /// Sequence in the stream.
    pub stream_seq: u64,
    /// Nanoseconds since 1970, as the server wrote it.
    pub stored_at: i64,
    pub subject: String,
    pub headers: Headers,
    pub payload: Bytes,
    /// The header block is not what the NATS protocol allows; the reason. `headers` is then what could be read of it.
    pub unreadable: Option<String>,
}

impl Inbound {
    /// What it takes in memory, about.
    pub fn bytes(&self) -> usize {
        self.subject.len() + self.headers.bytes() + self.payload.len()
    }

    /// The payload to hand to an application. JSON loses a byte order mark or Unicode white space around it, which most
    /// parsers reject. Any other payload is returned unchanged.
    pub fn payload_for(&self, event: &Event<'_>) -> Bytes {
        let payload = &self.payload;
        let is_json = event.is_structured || matches!(event.body, Body::Json { .. });
        let is_padded = || matches!(payload.trim_ascii(), [0x80..=0xFF, ..] | [.., 0x80..=0xFF]);
        let text = (is_json && is_padded()).then(|| json::text(payload).ok()).flatten();
        text.map_or_else(|| payload.clone(), |text| payload.slice_ref(text.as_bytes()))
    }
}

/// An inbound event that can be told apart from every other.
#[derive(Clone, Debug, PartialEq)]
pub struct Event<'a> {
    /// Empty where the producer names none.
    pub source: Cow<'a, str>,
    pub event_id: Cow<'a, str>,
    pub event_type: Cow<'a, str>,
    pub aggregate_type: Option<Cow<'a, str>>,
    pub aggregate_id: Option<Cow<'a, str>>,
    /// Greater than zero.
    pub aggregate_version: Option<i64>,
    pub body: Body<'a>,
    /// The payload is a structured CloudEvent, and `body` is its data.
    pub is_structured: bool,
}

/// What the body is to a handler.
#[derive(Clone, Debug, PartialEq)]
pub enum Body<'a> {
    /// JSON text: the whole (`event`), and its `data` member where it is an envelope, else the whole once more.
    Json { event: Cow<'a, str>, data: Option<Cow<'a, str>> },
    /// No JSON that a handler could use, and why.
    Opaque(String),
}

/// Why a message can never be applied. `Display` is the reason of the dead row; [`Cause::label`] is for metrics.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cause {
    #[error("unreadable headers: {0}")]
    Unreadable(String),
    #[error("no identity: no ce-id header, and {0}")]
    NoIdentity(String),
    #[error("no type: no ce-type header, and {0}")]
    NoType(String),
    #[error("identity mismatch: {field} is {header:?} in the headers and {body:?} in the body")]
    Mismatch { field: &'static str, header: String, body: String },
    #[error("illegal {field}: {why}")]
    Illegal { field: &'static str, why: String },
    #[error("no handler for type {0:?}")]
    Unmatched(String),
    #[error("gave up after {failures} failures: {last}")]
    Failed { failures: u32, last: String },
}

impl Cause {
    /// Everything that [`Cause::label`] can say.
    pub const LABELS: [&str; 7] =
        ["unreadable", "no_identity", "no_type", "identity_mismatch", "illegal", "unmatched", "handler_failed"];

    /// A short name of low cardinality.
    pub fn label(&self) -> &'static str {
        match self {
            Cause::Unreadable(_) => "unreadable",
            Cause::NoIdentity(_) => "no_identity",
            Cause::NoType(_) => "no_type",
            Cause::Mismatch { .. } => "identity_mismatch",
            Cause::Illegal { .. } => "illegal",
            Cause::Unmatched(_) => "unmatched",
            Cause::Failed { .. } => "handler_failed",
        }
    }
}

/// Reads what a message says about itself. Pure and total: every input gives an event or the cause of its death.
pub fn identify(message: &Inbound) -> Result<Event<'_>, Cause> {
    if let Some(why) = &message.unreadable {
        return Err(Cause::Unreadable(why.clone()));
    }
    if message.headers.is_cut {
        return Err(Cause::Unreadable(format!("more than {} KiB of them", limits::INBOX_HEADERS / 1_024)));
    }
    let headers: Vec<(&str, &str)> = message.headers.iter().collect();
    let (id, source, kind) = (header(&headers, "ce-id")?, header(&headers, "ce-source")?, header(&headers, "ce-type")?);
    let aggregate_type = header(&headers, "Outboxd-Aggregate-Type")?;
    let aggregate_id = header(&headers, "Outboxd-Aggregate-Id")?;
    let aggregate_version = header(&headers, "Outboxd-Aggregate-Version")?;
    let declared = Declared { id, has_type: kind.is_some(), is_structured: is_structured(&headers) };
    let Contents { attributes, envelope, body } = contents::read(&message.payload, declared);
    let is_structured = attributes.is_some();
    let outer = attributes.unwrap_or_default();
    // a CloudEvent and the envelope that is its data must agree as headers and body do
    let said_id = outer.id.or(envelope.event_id);
    let said_kind = agreed("event_type", outer.event_type, envelope.event_type)?;
    let why = |attribute: &str, member: &str| match &body {
        _ if is_structured => format!("the structured CloudEvent has no {attribute} that is a string"),
        Body::Opaque(why) => format!("the body is no envelope ({why})"),
        Body::Json { event, .. } if event.starts_with('[') => "the body is an array; send one event per message".into(),
        Body::Json { .. } if id.is_some() => format!("the body is not an envelope with this id and an {member}"),
        Body::Json { .. } => format!("the body has no {member} that is a text"),
    };
    let event_id = one("event_id", id, said_id)?
        .filter(|id| !id.is_empty())
        .ok_or_else(|| Cause::NoIdentity(why("id", "event_id")))?;
    let source = one("source", source, outer.source)?.unwrap_or_default();
    let event_type = one("event_type", kind, said_kind)?
        .filter(|kind| !kind.is_empty())
        .ok_or_else(|| Cause::NoType(why("type", "event_type")))?;
    let aggregate_type = one("aggregate_type", aggregate_type, envelope.aggregate_type)?;
    let aggregate_id = one("aggregate_id", aggregate_id, envelope.aggregate_id)?;
    let aggregate_version = version(aggregate_version, envelope.aggregate_version)?;
    for (field, value) in [
        ("event_id", Some(&event_id)),
        ("source", Some(&source)),
        ("event_type", Some(&event_type)),
        ("aggregate_type", aggregate_type.as_ref()),
        ("aggregate_id", aggregate_id.as_ref()),
    ] {
        legal(field, value.map_or("", |v| v))?;
    }
    Ok(Event { source, event_id, event_type, aggregate_type, aggregate_id, aggregate_version, body, is_structured })
}

/// The value of a header as it arrived. It may stand there twice, if it says the same.
fn header<'a>(headers: &[(&'a str, &'a str)], field: &'static str) -> Result<Option<&'a str>, Cause> {
    let values = headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case(field)).map(|(_, value)| *value);
    let mut values = values.skip_while(|value| value.is_empty());
    let first = values.next();
    if values.any(|value| Some(value) != first) {
        let why = "the header is there twice, with different values".into();
        return Err(Cause::Illegal { field, why });
    }
    Ok(first)
}

/// Whether `Content-Type` announces a structured CloudEvent.
fn is_structured(headers: &[(&str, &str)]) -> bool {
    const TYPE: &str = "application/cloudevents";
    let types = headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case("content-type"));
    types.filter_map(|(_, value)| value.get(..TYPE.len())).any(|start| start.eq_ignore_ascii_case(TYPE))
}

/// The one value of a field that the headers and the body may both name.
fn one<'a>(
    field: &'static str,
    header: Option<&'a str>,
    body: Option<Cow<'a, str>>,
) -> Result<Option<Cow<'a, str>>, Cause> {
    let Some(raw) = header else { return Ok(body) };
    // a producer that does not percent-encode is understood where the body confirms what it means
    if body.as_deref() == Some(raw) {
        return Ok(body);
    }
    let illegal = || Cause::Illegal { field, why: "its percent-encoding is no UTF-8".into() };
    agreed(field, Some(decode_header(raw).ok_or_else(illegal)?), body.filter(|said| !said.is_empty()))
}

fn version(header: Option<&str>, body: Option<i64>) -> Result<Option<i64>, Cause> {
    const FIELD: &str = "aggregate_version";
    let Some(raw) = header else { return Ok(body) };
    let illegal = || Cause::Illegal { field: FIELD, why: format!("{:?} is no positive integer", clip(raw)) };
    let value = raw.parse::<i64>().ok().filter(|v| *v > 0).ok_or_else(illegal)?;
    agreed(FIELD, Some(value), body)
}

fn legal(field: &'static str, value: &str) -> Result<(), Cause> {
    if value.len() > MAX_NAME {
        return Err(Cause::Illegal { field, why: format!("{} bytes, {MAX_NAME} are allowed", value.len()) });
    }
    if value.chars().any(char::is_control) {
        return Err(Cause::Illegal { field, why: "it holds a control character".into() });
    }
    Ok(())
}

/// What two places say of a field must be the same.
fn agreed<T: PartialEq + ToString>(
    field: &'static str,
    outer: Option<T>,
    inner: Option<T>,
) -> Result<Option<T>, Cause> {
    match (outer, inner) {
        (Some(outer), Some(inner)) if outer != inner => {
            Err(Cause::Mismatch { field, header: clip(&outer.to_string()), body: clip(&inner.to_string()) })
        }
        (outer, inner) => Ok(outer.or(inner)),
    }
}

/// At most 80 characters of a foreign text, for a reason.
fn clip(text: &str) -> String {
    text.chars().take(80).collect()
}

/// The dedupe record of an event: `{source}:{event_id}`, the bare id where the source is empty, with `{inbox}/` in front
/// for every inbox but the first, whose name is empty here. `%` and `:` of the source are escaped, so that the first colon
/// ends it: `a:b` with `c` is another event than `a` with `b:c`.
pub fn processed_key(inbox: &str, source: &str, event_id: &str) -> String {
    if is_escaped(source) {
        return plain_key(inbox, &source.replace('%', "%25").replace(':', "%3A"), event_id);
    }
    plain_key(inbox, source, event_id)
}

/// Whether the record of a source's events has another key than [`plain_key`].
pub fn is_escaped(source: &str) -> bool {
    source.contains([':', '%'])
}

/// The same with the source as it is. Records had this key until sources were escaped.
pub fn plain_key(inbox: &str, source: &str, event_id: &str) -> String {
    let slash = if inbox.is_empty() { "" } else { "/" };
    let colon = if source.is_empty() { "" } else { ":" };
    [inbox, slash, source, colon, event_id].concat()
}

/// Which handler an event type is for: the exact one, else the longest prefix, else `*`. Each pattern has its place in the
/// configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routes {
    exact: HashMap<String, usize>,
    /// Longest first; `*` is the empty prefix.
    prefixes: Vec<(String, usize)>,
}

impl Routes {
    /// From the patterns in the order of the configuration; of two equal patterns the first one wins.
    pub fn new<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Self {
        let mut routes = Self::default();
        for (index, pattern) in patterns.into_iter().enumerate() {
            match pattern.strip_suffix('*') {
                Some(prefix) => routes.prefixes.push((prefix.to_owned(), index)),
                None => {
                    routes.exact.entry(pattern.to_owned()).or_insert(index);
                }
            }
        }
        // a stable sort: of two equal ones the first stays in front
        routes.prefixes.sort_by_key(|(prefix, _)| Reverse(prefix.len()));
        routes
    }

    /// The place of the handler in the configuration.
    pub fn find(&self, event_type: &str) -> Option<usize> {
        let is_for = |(prefix, _): &&(String, usize)| event_type.starts_with(prefix);
        let by_prefix = || self.prefixes.iter().find(is_for).map(|(_, index)| index);
        self.exact.get(event_type).or_else(by_prefix).copied()
    }
}

#[cfg(test)]
#[path = "identity_tests.rs"]
mod tests;
