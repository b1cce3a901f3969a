//! Parses the payload of an inbound message: an envelope, a structured CloudEvent, or the data of a binary CloudEvent.
//!
//! Two mistakes of senders are corrected here, for every handler and expression:
//!
//! - A payload, or the data of an envelope or a CloudEvent, that is a string with a JSON object in it is read as that
//!   object. An ORM makes such a string of JSON text in a JSON column.
//! - A [lone surrogate](json::replace_lone_surrogates) is read as U+FFFD.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use super::{EventBody, MAX_DEPTH};
use crate::envelope::cloudevent::{decode_base64, decode_header, is_base64_encoding};
use crate::envelope::{MEMBERS, json};

/// What the headers, or the CloudEvent around the data, say about the event.
#[derive(Clone, Copy)]
pub(super) struct Declared<'a> {
    /// The CloudEvent's id. From a header it may still be percent-encoded.
    pub(super) id: Option<&'a str>,
    pub(super) has_type: bool,
    pub(super) is_structured: bool,
}

/// What a payload contains.
pub(super) struct Contents<'a> {
    /// `None` unless the payload is a structured CloudEvent.
    pub(super) attributes: Option<Attributes<'a>>,
    /// Empty if there is no envelope.
    pub(super) envelope: EnvelopeFields<'a>,
    pub(super) body: EventBody<'a>,
    /// The payload is an object that is neither an envelope, nor a CloudEvent, nor the data of one.
    pub(super) is_plain: bool,
}

/// The identifying attributes of a structured CloudEvent. One of the wrong JSON type is `None`.
#[derive(Default)]
pub(super) struct Attributes<'a> {
    pub(super) id: Option<Cow<'a, str>>,
    pub(super) source: Option<Cow<'a, str>>,
    pub(super) event_type: Option<Cow<'a, str>>,
}

/// The identifying members of an envelope. One of the wrong JSON type is `None`.
#[derive(Default)]
pub(super) struct EnvelopeFields<'a> {
    pub(super) event_id: Option<Cow<'a, str>>,
    pub(super) event_type: Option<Cow<'a, str>>,
    pub(super) aggregate_type: Option<Cow<'a, str>>,
    pub(super) aggregate_id: Option<Cow<'a, str>>,
    pub(super) aggregate_version: Option<i64>,
}

/// Parses a payload. One that handlers cannot use has a [`EventBody::Opaque`] with the reason.
pub(super) fn read<'a>(payload: &'a [u8], declared: Declared<'_>) -> Contents<'a> {
    let contents = checked_text(payload).and_then(|text| read_corrected(text, declared, message));
    contents.unwrap_or_else(Contents::opaque)
}

/// Corrects JSON text and reads it. The text is copied only if it needs a correction.
fn read_corrected<'a>(
    text: &'a str,
    declared: Declared<'_>,
    read: impl for<'b> FnOnce(&Parsed<'b>, Declared<'_>) -> Result<Contents<'b>, String>,
) -> Result<Contents<'a>, String> {
    let text = json::replace_lone_surrogates(text);
    match serialized_object(&text).map_or(text, Cow::Owned) {
        Cow::Borrowed(text) => read(&Parsed::new(text)?, declared),
        Cow::Owned(text) => read(&Parsed::new(&text)?, declared).map(Contents::into_owned),
    }
}

/// Returns the object that a JSON string contains, or `None` for any other value.
fn serialized_object(raw: &str) -> Option<String> {
    if !raw.starts_with('"') {
        return None;
    }
    let content = json::string(raw)?;
    let text = checked_text(content.as_bytes()).ok()?;
    let is_object = text.starts_with('{') && serde_json::from_str::<IgnoredAny>(text).is_ok();
    is_object.then(|| json::replace_lone_surrogates(text).into_owned())
}

/// Reads the whole payload.
fn message<'a>(parsed: &Parsed<'a>, declared: Declared<'_>) -> Result<Contents<'a>, String> {
    // An object with an `event_id` is an envelope even if it has a `specversion`. Reading it as a CloudEvent would
    // change its dedupe key.
    let is_undeclared_cloudevent =
        declared.id.is_none() && parsed.get("specversion").is_some() && parsed.string("event_id").is_none();
    if (declared.is_structured && parsed.text.starts_with('{')) || is_undeclared_cloudevent {
        structured(parsed, declared)
    } else {
        data(parsed, declared)
    }
}

fn structured<'a>(event: &Parsed<'a>, declared: Declared<'_>) -> Result<Contents<'a>, String> {
    event.reject_duplicates(&["id", "source", "type", "data", "data_base64"])?;
    let attributes =
        Attributes { id: event.string("id"), source: event.string("source"), event_type: event.string("type") };
    let declared = Declared {
        id: attributes.id.as_deref().or(declared.id),
        has_type: declared.has_type || attributes.event_type.is_some(),
        is_structured: true,
    };
    let decode = |name: &str, raw: &str| -> Result<Contents<'static>, String> {
        let bytes = decode_base64(raw).ok_or_else(|| format!("{name} is not a string in base64"))?;
        let contents = checked_text(&bytes).and_then(|text| read_corrected(text, declared, data));
        contents.map(Contents::into_owned).map_err(|reason| format!("{name}, once decoded: {reason}"))
    };
    let contents: Result<Contents<'a>, String> = match (event.get("data"), event.get("data_base64")) {
        (Some(_), Some(_)) => Err("it has both data and data_base64".into()),
        (None, Some(raw)) => decode("data_base64", raw),
        (Some(raw), None) if event.get("datacontentencoding").is_some_and(is_base64_encoding) => decode("data", raw),
        (raw, None) => read_corrected(raw.unwrap_or("null"), declared, data),
    };
    Ok(Contents { attributes: Some(attributes), ..contents.unwrap_or_else(Contents::opaque) })
}

/// Reads JSON as an envelope if it is one, and as opaque data otherwise.
fn data<'a>(parsed: &Parsed<'a>, declared: Declared<'_>) -> Result<Contents<'a>, String> {
    if !is_envelope(parsed, declared) {
        let body = EventBody::Json { event: parsed.text.into(), data: Some(parsed.text.into()) };
        let is_cloudevent = declared.id.is_some() || declared.is_structured;
        let is_plain = !is_cloudevent && parsed.text.starts_with('{') && parsed.slot("event_id").is_none();
        return Ok(Contents { attributes: None, envelope: EnvelopeFields::default(), body, is_plain });
    }
    parsed.reject_duplicates(&[
        "event_id",
        "event_type",
        "aggregate_type",
        "aggregate_id",
        "aggregate_version",
        "data",
    ])?;
    let envelope = EnvelopeFields {
        event_id: parsed.string("event_id"),
        event_type: parsed.string("event_type"),
        aggregate_type: parsed.string("aggregate_type"),
        aggregate_id: parsed.string("aggregate_id"),
        aggregate_version: parsed.get("aggregate_version").and_then(|raw| raw.parse().ok()).filter(|v| *v > 0),
    };
    Ok(Contents { attributes: None, envelope, body: envelope_body(parsed), is_plain: false })
}

fn envelope_body<'a>(envelope: &Parsed<'a>) -> EventBody<'a> {
    let whole = envelope.text;
    // A flat event has its data beside the envelope's members instead of in `data`.
    let is_flat = envelope.has_other_members && envelope.slot("data").is_none();
    let data = if is_flat { Some(whole) } else { envelope.get("data") };
    if let Some(string) = data
        && let Some(object) = serialized_object(string)
    {
        // The member is a slice of the envelope.
        let start = string.as_ptr().addr() - whole.as_ptr().addr();
        let event = [&whole[..start], &object, &whole[start + string.len()..]].concat();
        return EventBody::Json { event: event.into(), data: Some(object.into()) };
    }
    EventBody::Json { event: whole.into(), data: data.map(Cow::Borrowed) }
}

fn is_envelope(parsed: &Parsed<'_>, declared: Declared<'_>) -> bool {
    let Some(id) = declared.id else { return parsed.string("event_id").is_some() };
    match parsed.get("event_id") {
        Some(raw) => {
            // SQLite stores an integer id as text, while `json_object` writes it as a number.
            let event_id = json::string(raw).unwrap_or(Cow::Borrowed(raw));
            event_id == id || (!declared.is_structured && decode_header(id) == Some(event_id))
        }
        // An id without a type is not a CloudEvent, so the envelope may supply the rest.
        None => !declared.has_type && parsed.string("event_type").is_some(),
    }
}

impl Contents<'_> {
    fn opaque(reason: String) -> Self {
        Self { attributes: None, envelope: EnvelopeFields::default(), body: EventBody::Opaque(reason), is_plain: false }
    }

    fn into_owned(self) -> Contents<'static> {
        let own = |text: Cow<'_, str>| Cow::Owned(text.into_owned());
        let EnvelopeFields { event_id, event_type, aggregate_type, aggregate_id, aggregate_version } = self.envelope;
        let [event_id, event_type, aggregate_type, aggregate_id] =
            [event_id, event_type, aggregate_type, aggregate_id].map(|text| text.map(own));
        Contents {
            attributes: self.attributes.map(|attributes| Attributes {
                id: attributes.id.map(own),
                source: attributes.source.map(own),
                event_type: attributes.event_type.map(own),
            }),
            envelope: EnvelopeFields { event_id, event_type, aggregate_type, aggregate_id, aggregate_version },
            is_plain: self.is_plain,
            body: match self.body {
                EventBody::Json { event, data } => EventBody::Json { event: own(event), data: data.map(own) },
                EventBody::Opaque(reason) => EventBody::Opaque(reason),
            },
        }
    }
}

/// The members of a structured CloudEvent that the inbox reads, other than `data`.
const CLOUDEVENT_MEMBERS: [&str; 6] = ["specversion", "id", "source", "type", "data_base64", "datacontentencoding"];

const SLOTS: usize = MEMBERS.len() + CLOUDEVENT_MEMBERS.len();

/// Returns the slot of a known member. The envelope's members come first.
fn slot_index(name: &str) -> Option<usize> {
    MEMBERS.iter().chain(&CLOUDEVENT_MEMBERS).position(|known| *known == name)
}

/// A valid JSON document and, if it is an object, its envelope and CloudEvent members.
struct Parsed<'a> {
    text: &'a str,
    /// The first value of each name, and whether the name occurs again.
    slots: [Option<(&'a str, bool)>; SLOTS],
    /// It has a member that an envelope does not define.
    has_other_members: bool,
}

impl<'a> Parsed<'a> {
    fn new(text: &'a str) -> Result<Self, String> {
        let mut parsed = Self { text, slots: [None; SLOTS], has_other_members: false };
        let result = if text.starts_with('{') {
            json::members(text, |name, raw| {
                let index = slot_index(&name);
                parsed.has_other_members |= index.is_none_or(|index| index >= MEMBERS.len());
                if let Some(slot) = index.map(|index| &mut parsed.slots[index]) {
                    *slot = Some(slot.map_or((raw, false), |(first, _)| (first, true)));
                }
            })
        } else {
            serde_json::from_str::<IgnoredAny>(text).map(drop)
        };
        result.map(|()| parsed).map_err(|error| format!("not JSON: {error}"))
    }

    fn slot(&self, name: &str) -> Option<(&'a str, bool)> {
        self.slots[slot_index(name)?]
    }

    /// The JSON text of a member that is present and not null.
    fn get(&self, name: &str) -> Option<&'a str> {
        self.slot(name).map(|(raw, _)| raw).filter(|raw| *raw != "null")
    }

    fn string(&self, name: &str) -> Option<Cow<'a, str>> {
        self.get(name).and_then(json::string)
    }

    fn reject_duplicates(&self, names: &[&str]) -> Result<(), String> {
        let repeated = names.iter().find(|name| self.slot(name).is_some_and(|(_, is_repeated)| is_repeated));
        repeated.map_or(Ok(()), |name| Err(format!("the member {name} is given twice")))
    }
}

/// Returns a document as text, unless it is empty or nested too deeply.
fn checked_text(bytes: &[u8]) -> Result<&str, String> {
    let text = json::text(bytes).map_err(|error| error.to_string())?;
    if text.is_empty() {
        return Err("it is empty".into());
    }
    // The search is vectorized, and few documents have enough brackets to need the slower scan.
    let has_many_brackets = memchr::memchr2_iter(b'{', b'[', text.as_bytes()).nth(MAX_DEPTH).is_some();
    if has_many_brackets && depth(text.as_bytes()) > MAX_DEPTH {
        return Err(format!("nested deeper than {MAX_DEPTH} levels"));
    }
    Ok(text)
}

/// Returns the maximum nesting depth of brackets outside strings, in one pass and without recursion.
fn depth(text: &[u8]) -> usize {
    let mut current = 0usize;
    let mut max = 0usize;
    let mut quoted = false;
    let mut escaped = false;
    for byte in text {
        match (quoted, byte) {
            (true, _) if escaped => escaped = false,
            (true, b'\\') => escaped = true,
            (true, b'"') => quoted = false,
            (true, _) => {}
            (false, b'"') => quoted = true,
            (false, b'{' | b'[') => {
                current += 1;
                max = max.max(current);
            }
            (false, b'}' | b']') => current = current.saturating_sub(1),
            (false, _) => {}
        }
    }
    max
}
