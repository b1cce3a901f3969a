//! Parsing and validation of `headers_json`, the custom headers of an event.

use std::borrow::Cow;
use std::fmt;

use serde::Deserialize;
use serde::de::{MapAccess, Visitor};
use serde_json::Value;

use crate::limits;
use percent_encoding::percent_decode_str;

/// The header with the id of the resync that an event belongs to.
pub const RESYNC: &str = "X-Outboxd-Resync";

/// The header of the events of a backfill that follows missed changes.
pub const AFTER_GAP: &str = "X-Outboxd-After-Gap";

/// The header of a deletion that an erasure has reduced to its key. It is the event's first.
pub const ERASED: &str = "X-Outboxd-Erased";

/// The headers of such a deletion if it was read back from the stream. Webhooks have had it, and skip it.
pub const READ_BACK: &str = r#"{"X-Outboxd-Erased":"event"}"#;

/// The header that lists the tables through which a copied change has passed.
pub const VIA: &str = "X-Outboxd-Via";

/// The reason `headers_json` is invalid. The message is shown after the prefix `headers_json: `.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeadersError {
    #[error("{bytes} bytes exceed the limit of {}", limits::HEADERS_JSON)]
    TooLong { bytes: usize },
    #[error("must be a JSON object of string values ({0})")]
    NotAnObject(String),
    #[error("the value of {0:?} is not a string")]
    NotAString(String),
    #[error("{0:?} is not a valid header name (use letters, digits and !#$%&'*+-.^_`|~)")]
    InvalidName(String),
    #[error("{0:?} may not be set: Nats-*, ce-* and Outboxd-* are reserved")]
    Reserved(String),
    #[error("the value of {0:?} contains a control character")]
    InvalidValue(String),
    #[error("{0:?} is given twice (header names are case-insensitive)")]
    Duplicate(String),
}

/// Case-insensitive prefixes reserved for the server, CloudEvents and outboxd.
const RESERVED: [&str; 3] = ["nats-", "ce-", "outboxd-"];

/// Parses `headers_json`, preserving the order, names and values of the headers.
pub fn parse(json: &str) -> Result<Vec<(String, String)>, HeadersError> {
    if json.len() > limits::HEADERS_JSON {
        return Err(HeadersError::TooLong { bytes: json.len() });
    }
    let OrderedObject(members) = serde_json::from_str(json).map_err(|error| not_an_object(&error))?;
    let mut headers: Vec<(String, String)> = Vec::with_capacity(members.len());
    for (name, value) in members {
        let Value::String(value) = value else { return Err(HeadersError::NotAString(name)) };
        if name.is_empty() || !name.bytes().all(is_token_byte) {
            return Err(HeadersError::InvalidName(name));
        }
        if RESERVED.iter().any(|p| name.get(..p.len()).is_some_and(|head| head.eq_ignore_ascii_case(p))) {
            return Err(HeadersError::Reserved(name));
        }
        if value.chars().any(char::is_control) {
            return Err(HeadersError::InvalidValue(name));
        }
        if headers.iter().any(|(known, _)| known.eq_ignore_ascii_case(&name)) {
            return Err(HeadersError::Duplicate(name));
        }
        headers.push((name, value));
    }
    Ok(headers)
}

/// Returns whether `byte` is a `tchar` (RFC 9110, section 5.6.2).
fn is_token_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte)
}

/// The members of a JSON object in document order, including duplicates.
pub struct OrderedObject(pub Vec<(String, Value)>);

impl<'de> Deserialize<'de> for OrderedObject {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for OrderedObject {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}

/// Decodes a percent-encoded value. Returns `None` if the result is not UTF-8.
///
/// Decoding is lenient, as the bindings require of receivers. Hex digits may have either case, any character may be
/// escaped, and a `%` that is not followed by two hex digits is kept.
pub fn percent_decode(text: &str) -> Option<Cow<'_, str>> {
    // Most values have no escapes, and then need no UTF-8 validation either.
    if !text.contains('%') {
        return Some(Cow::Borrowed(text));
    }
    percent_decode_str(text).decode_utf8().ok()
}

/// The parser's message for a value of another type would quote that value.
fn not_an_object(error: &serde_json::Error) -> HeadersError {
    HeadersError::NotAnObject(if error.is_data() { "it is not an object".into() } else { error.to_string() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn order_and_values_are_preserved() {
        let json = r#"{"tracestate":"a=1,b=2","traceparent":"00-4bf9-00f0-01","X-Größe":"no"}"#;
        assert_eq!(parse(json), Err(HeadersError::InvalidName("X-Größe".into())));
        let json = r#"{"tracestate":"a=1,b=2","traceparent":"00-4bf9-00f0-01","x.tenant":"käse 7"}"#;
        let expected = [("tracestate", "a=1,b=2"), ("traceparent", "00-4bf9-00f0-01"), ("x.tenant", "käse 7")];
        assert_eq!(parse(json).unwrap(), expected.map(|(n, v)| (n.to_owned(), v.to_owned())));
        assert_eq!(parse(" {} ").unwrap(), []);
    }

    #[test]
    fn only_an_object_of_strings_is_accepted() {
        assert!(!parse("\"Bearer 4242\"").unwrap_err().to_string().contains("4242"));
        for json in ["", "null", "[]", "\"a\"", "{", "{\"a\":\"1\"} x", "{\"a\":\"1\",}"] {
            assert!(matches!(parse(json), Err(HeadersError::NotAnObject(_))), "{json:?}");
        }
        for json in [r#"{"a":1}"#, r#"{"a":null}"#, r#"{"a":{"b":"c"}}"#, r#"{"a":["b"]}"#] {
            assert_eq!(parse(json), Err(HeadersError::NotAString("a".into())), "{json}");
        }
    }

    #[test]
    fn invalid_and_reserved_headers_are_rejected() {
        for name in ["", "a b", "a:b", "a\\nb", "ä", "a\\u0000"] {
            let json = format!(r#"{{"{name}":"1"}}"#);
            assert!(matches!(parse(&json), Err(HeadersError::InvalidName(_))), "{json}");
        }
        for name in ["Nats-Msg-Id", "nats-rollup", "NATS-Expected-Stream", "ce-id", "CE-Type", "outboxd-seq"] {
            let json = format!(r#"{{"{name}":"1"}}"#);
            assert_eq!(parse(&json), Err(HeadersError::Reserved(name.into())), "{json}");
        }
        for value in ["a\\r\\nNats-Rollup: all", "a\\u0000", "\\u007f", "\\u0085"] {
            let json = format!(r#"{{"x":"{value}"}}"#);
            assert_eq!(parse(&json), Err(HeadersError::InvalidValue("x".into())), "{json}");
        }
        for name in ["Natsy", "cell-id", "ce", "Outboxd"] {
            assert!(parse(&format!(r#"{{"{name}":"1"}}"#)).is_ok(), "{name}");
        }
    }

    #[test]
    fn duplicate_names_are_rejected_ignoring_case() {
        assert_eq!(parse(r#"{"x":"1","x":"2"}"#), Err(HeadersError::Duplicate("x".into())));
        assert_eq!(parse(r#"{"x":"1","X":"2"}"#), Err(HeadersError::Duplicate("X".into())));
    }

    #[test]
    fn size_limit_is_exact() {
        let json = |bytes: usize| format!(r#"{{"x":"{}"}}"#, "v".repeat(bytes - 8));
        assert!(parse(&json(limits::HEADERS_JSON)).is_ok());
        let above = json(limits::HEADERS_JSON + 1);
        assert_eq!(parse(&above), Err(HeadersError::TooLong { bytes: limits::HEADERS_JSON + 1 }));
    }
}
