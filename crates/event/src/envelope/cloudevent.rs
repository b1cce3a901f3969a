//! CloudEvents submitted over HTTP, in binary or structured content mode, and their mapping to an envelope.
//!
//! Every attribute is kept in the envelope's `cloudevent` member, and the data is never altered.
//! `docs/reference/http.md` has the mapping.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use serde::de::IgnoredAny;
use serde_json::Value;

use super::{EnvelopeError, NewEvent, SubmittedEvent, json};
use crate::headers::percent_decode;
use crate::limits;

/// The aggregate type of an event without the `aggregatetype` extension. It is not derived from `type`, because the
/// versions assigned here could then collide with those that the application assigns to its own aggregates.
const DEFAULT_AGGREGATE_TYPE: &str = "cloudevent";

/// A validated CloudEvent. It becomes a [`NewEvent`] in the transaction that assigns its version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CloudEvent {
    pub event_id: String,
    pub event_type: String,
    pub schema_version: i64,
    pub aggregate_type: String,
    pub aggregate_id: String,
    /// `None` if the outbox assigns it.
    pub aggregate_version: Option<i64>,
    /// RFC 3339 in UTC.
    time: Option<String>,
    data: Data,
    /// A JSON object.
    attributes: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Data {
    /// A JSON document.
    Json(String),
    Binary(Vec<u8>),
}

/// Attribute names with their values as JSON text.
type Attributes<'a> = BTreeMap<Cow<'a, str>, Cow<'a, str>>;

impl CloudEvent {
    /// Builds the envelope. `now` is the RFC 3339 time used for an event without `time`.
    pub fn envelope(&self, aggregate_version: i64, now: &str) -> NewEvent {
        let Self { event_id, event_type, schema_version, aggregate_type, aggregate_id, attributes, .. } = self;
        let (data_name, data) = self.data.member();
        let [id, kind, aggregate, key, time] =
            [event_id, event_type, aggregate_type, aggregate_id, self.time.as_deref().unwrap_or(now)].map(Value::from);
        let payload = format!(
            "{{\"event_id\":{id},\"event_type\":{kind},\"schema_version\":{schema_version},\"aggregate_type\":{aggregate},\
             \"aggregate_id\":{key},\"aggregate_version\":{aggregate_version},\"occurred_at\":{time},\
             \"{data_name}\":{data},\"cloudevent\":{attributes}}}"
        );
        NewEvent {
            event_id: event_id.clone(),
            event_type: event_type.clone(),
            schema_version: *schema_version,
            aggregate_type: aggregate_type.clone(),
            aggregate_id: aggregate_id.clone(),
            aggregate_version,
            payload: payload.into(),
        }
    }

    /// Whether a stored envelope has this event's data, ignoring white space and the order of members.
    pub fn has_data_of(&self, payload: &str) -> bool {
        let (expected, data) = self.data.member();
        let mut stored = None;
        let parsed = json::members(payload, |name, raw| stored = stored.or((name == expected).then_some(raw)));
        let value = |text: &str| serde_json::from_str::<Value>(text).ok();
        parsed.is_ok() && stored.is_some_and(|stored| stored == data || value(stored) == value(&data))
    }
}

impl Data {
    /// The name and the JSON value of the envelope member that carries it.
    fn member(&self) -> (&'static str, Cow<'_, str>) {
        match self {
            Self::Json(text) => ("data", text.into()),
            Self::Binary(bytes) => ("data_base64", format!("\"{}\"", STANDARD.encode(bytes)).into()),
        }
    }

    /// JSON if the bytes parse as JSON and the media type allows it, a string for UTF-8 text, and binary otherwise.
    fn from_bytes(bytes: &[u8], media: DataType) -> Self {
        let json = match media {
            DataType::Json | DataType::Unknown => json_document(bytes).ok().map(str::to_owned),
            DataType::Text => std::str::from_utf8(bytes).ok().map(|text| Value::from(text).to_string()),
            DataType::Binary => None,
        };
        json.map_or_else(|| Self::Binary(bytes.to_vec()), Self::Json)
    }
}

/// What `datacontenttype` says about the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DataType {
    Json,
    Text,
    Binary,
    Unknown,
}

impl DataType {
    fn from_attributes(attributes: &Attributes<'_>) -> Self {
        let given = attributes.get("datacontenttype").and_then(|raw| json::string(raw)).unwrap_or_default();
        match given.split(';').next().unwrap_or_default().trim().to_ascii_lowercase().as_str() {
            // curl and Python's urllib send the form type if the caller sets none.
            "" | "application/x-www-form-urlencoded" => Self::Unknown,
            media if media.ends_with("/json") || media.ends_with("+json") => Self::Json,
            media if media.starts_with("text/") || media.ends_with("/xml") || media.ends_with("+xml") => Self::Text,
            _ => Self::Binary,
        }
    }
}

/// Parses a request in binary content mode. Header names must be in lower case. `own_source` is the source of this
/// database.
///
/// # Errors
/// The first invalid attribute, or a body that is not the JSON that its `Content-Type` announces.
pub fn parse_binary_mode(
    headers: &[(&str, &[u8])],
    body: &Bytes,
    own_source: &str,
) -> Result<SubmittedEvent, EnvelopeError> {
    let mut attributes = Attributes::new();
    for &(header, raw) in headers {
        let text = std::str::from_utf8(raw).ok();
        let (name, value) = match header.strip_prefix("ce-") {
            Some(name) => (name, text.and_then(decode_header)),
            None if header == "content-type" => ("datacontenttype", text.map(Cow::Borrowed)),
            None => continue,
        };
        let invalid =
            |reason: &str| EnvelopeError::invalid("", format!("the header {} {reason}", super::abbreviate(header)));
        let value = Value::from(value.ok_or_else(|| invalid("must be percent-encoded UTF-8"))?).to_string();
        if attributes.insert(name.into(), value.clone().into()).is_some_and(|other| other != value) {
            return Err(invalid("is given twice, with different values"));
        }
    }
    let is_text = |text: &str| !text.contains(|c: char| c.is_control() && !c.is_whitespace());
    let data = match DataType::from_attributes(&attributes) {
        _ if body.is_empty() => Data::Json("null".into()),
        DataType::Json => Data::Json(json_document(body)?.to_owned()),
        DataType::Unknown if json_document(body).is_err() && std::str::from_utf8(body).is_ok_and(is_text) => {
            Data::from_bytes(body, DataType::Text)
        }
        media => Data::from_bytes(body, media),
    };
    validate(&attributes, data, own_source).map_err(|error| match error {
        // The pointers returned by `validate` refer to a structured event.
        EnvelopeError::Invalid { pointer, what } if pointer.is_empty() || pointer == "/data" => {
            EnvelopeError::invalid("", what)
        }
        EnvelopeError::Invalid { what, .. } => EnvelopeError::invalid("", format!("the header ce-{what}")),
        other => other,
    })
}

/// Whether a JSON object is a structured CloudEvent. An object with an `event_id` is an envelope, whatever else it has.
pub(crate) fn is_structured(object: &str) -> bool {
    let mut has_version = false;
    let mut has_event_id = false;
    let parsed = json::members(object, |name, _| {
        has_version |= name == "specversion";
        has_event_id |= name == "event_id";
    });
    parsed.is_ok() && has_version && !has_event_id
}

/// Parses an event in the JSON event format.
pub(crate) fn parse_structured_mode(text: &str, own_source: &str) -> Result<SubmittedEvent, EnvelopeError> {
    super::expect_object(text)?;
    super::check_size(text.len())?;
    let mut attributes = Attributes::new();
    let mut duplicate = None;
    let collect = |name, raw| {
        // A null value means that the attribute is not set.
        if raw != "null" && attributes.insert(Cow::clone(&name), Cow::Borrowed(raw)).is_some() {
            duplicate = Some(name);
        }
    };
    json::members(text, collect).map_err(|error| super::not_json(&error))?;
    if let Some(name) = duplicate {
        return Err(EnvelopeError::invalid("", format!("{} is given twice", super::abbreviate(&name))));
    }
    let is_encoded = attributes.get("datacontentencoding").is_some_and(|raw| is_base64_encoding(raw));
    let decode = |name: &str, raw: &str, media| match decode_base64(raw) {
        Some(bytes) => Ok(Data::from_bytes(&bytes, media)),
        None => Err(EnvelopeError::member(name, "must be a string in base64")),
    };
    let data = match (attributes.remove("data"), attributes.remove("data_base64")) {
        (Some(_), Some(_)) => return Err(EnvelopeError::member("data_base64", "must not be given together with data")),
        (None, Some(raw)) => decode("data_base64", &raw, DataType::from_attributes(&attributes))?,
        (Some(raw), None) if is_encoded => {
            attributes.remove("datacontentencoding");
            decode("data", &raw, DataType::from_attributes(&attributes))?
        }
        (raw, None) => Data::Json(raw.map_or_else(|| "null".into(), Cow::into_owned)),
    };
    validate(&attributes, data, own_source)
}

fn validate(attributes: &Attributes<'_>, data: Data, own_source: &str) -> Result<SubmittedEvent, EnvelopeError> {
    let optional = |name: &'static str| {
        let raw = attributes.get(name).map(Cow::as_ref).filter(|raw| *raw != "\"\"");
        raw.map(|raw| (name, raw))
    };
    // Binary mode has only strings, so structured mode treats 17 and "17" alike.
    let text = |name| match optional(name) {
        Some((_, raw)) if raw.parse::<i64>().is_ok() => Ok(Some(raw.to_owned())),
        member => member.map(|member| super::parse_checked(member, super::name_problem)).transpose(),
    };
    let required = |name| text(name)?.ok_or_else(|| EnvelopeError::member(name, "is missing"));
    let number =
        |name| optional(name).map(|(name, raw)| super::parse_version((name, raw.trim_matches('"')))).transpose();

    if let Data::Json(data) = &data {
        if let Ok(envelope) = super::parse_event(&Bytes::copy_from_slice(data.as_bytes()))
            && text("id")?.is_none_or(|id| id == envelope.event_id)
        {
            return Ok(SubmittedEvent::Envelope(envelope));
        }
        super::check_portable("/data", "data", data)?;
    }
    match optional("specversion") {
        Some((_, "\"1.0\"" | "\"0.3\"")) => {}
        Some((name, raw)) => {
            return Err(EnvelopeError::member(name, format!("must be \"1.0\", not {}", super::abbreviate(raw))));
        }
        None => return Err(EnvelopeError::member("specversion", "is missing")),
    }
    for raw in attributes.values() {
        super::check_portable("", "an attribute", raw)?;
    }
    let id = required("id")?;
    let source = required("source")?;
    let event_id = event_id(&source, &id, own_source);
    if let Some(reason) = super::id_problem(&event_id) {
        return Err(EnvelopeError::member("id", format!("and source form the event_id, which {reason}")));
    }
    let members: Vec<String> = attributes.iter().map(|(name, raw)| format!("{}:{raw}", Value::from(&**name))).collect();
    let event = CloudEvent {
        event_id,
        event_type: required("type")?,
        schema_version: number("schemaversion")?.unwrap_or(1),
        aggregate_type: text("aggregatetype")?.unwrap_or_else(|| DEFAULT_AGGREGATE_TYPE.into()),
        aggregate_id: match text("partitionkey")? {
            Some(key) => key,
            None => text("subject")?.unwrap_or(source),
        },
        aggregate_version: number("aggregateversion")?,
        time: optional("time").map(super::parse_time).transpose()?,
        data,
        attributes: format!("{{{}}}", members.join(",")),
    };
    super::check_size(event.envelope(limits::MAX_VERSION, &crate::time::rfc3339(0)).payload.len())?;
    Ok(SubmittedEvent::CloudEvent(event))
}

/// A CloudEvent's id is unique only within its source, but every event is published under the source of this database.
/// So the id of a foreign event is qualified. The source is escaped so that the first `#` ends it.
fn event_id(source: &str, id: &str, own_source: &str) -> String {
    if source == own_source {
        id.to_owned()
    } else {
        format!("{}#{id}", source.replace('%', "%25").replace('#', "%23"))
    }
}

fn json_document(bytes: &[u8]) -> Result<&str, EnvelopeError> {
    let text = super::decode_text(bytes)?;
    serde_json::from_str::<IgnoredAny>(text).map_err(|error| super::not_json(&error))?;
    Ok(text)
}

/// Whether this JSON value of `datacontentencoding` marks `data` as base64, which is how CloudEvents 0.3 carries bytes.
pub(crate) fn is_base64_encoding(raw: &str) -> bool {
    raw.eq_ignore_ascii_case("\"base64\"")
}

/// Decodes a JSON string in base64. Padding is optional and line breaks are ignored.
pub(crate) fn decode_base64(raw: &str) -> Option<Vec<u8>> {
    const CONFIG: GeneralPurposeConfig =
        GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
    const LENIENT: GeneralPurpose = GeneralPurpose::new(&base64::alphabet::STANDARD, CONFIG);
    let mut encoded = json::string(raw)?.into_owned().into_bytes();
    encoded.retain(|byte| !byte.is_ascii_whitespace());
    LENIENT.decode(encoded).ok()
}

/// Decodes a header value as the HTTP and NATS bindings specify: removes double quotes around it, then the
/// percent-encoding. Returns `None` if the result is not UTF-8.
pub fn decode_header(raw: &str) -> Option<Cow<'_, str>> {
    match raw.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')) {
        Some(text) if text.contains('\\') => percent_decode(&unescape(text)).map(|text| Cow::Owned(text.into_owned())),
        text => percent_decode(text.unwrap_or(raw)),
    }
}

fn unescape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut chars = text.chars();
    while let Some(c) = chars.next() {
        out.push(if c == '\\' { chars.next().unwrap_or('\\') } else { c });
    }
    out
}

#[cfg(test)]
mod tests;
