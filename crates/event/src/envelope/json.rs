//! JSON helpers shared by the HTTP and inbox parsers.

use std::borrow::Cow;
use std::fmt;

use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer as _};
use serde_json::value::RawValue;

/// The bytes are not UTF-8, which RFC 8259 requires of JSON exchanged between systems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    #[error("UTF-16 instead of UTF-8")]
    Utf16,
    #[error("not UTF-8 at byte {0}")]
    Invalid(usize),
}

/// Returns a JSON document as text, without byte order marks and white space around it.
///
/// # Errors
/// The bytes are not UTF-8.
pub fn text(bytes: &[u8]) -> Result<&str, EncodingError> {
    // A document starts with an ASCII character, so UTF-16 without a byte order mark has a NUL beside it.
    if let [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] | [1..0x80, 0, _, 0, ..] | [0, 1..0x80, 0, ..] = bytes {
        return Err(EncodingError::Utf16);
    }
    let text = std::str::from_utf8(bytes).map_err(|error| EncodingError::Invalid(error.valid_up_to()))?;
    // Trimming bytes first is much faster for long runs of spaces.
    Ok(text.trim_ascii().trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}'))
}

/// Calls `visit` with the name and the unparsed value of each member of an object, in order, duplicates included.
///
/// # Errors
/// The text is not a JSON object.
pub fn members<'a>(object: &'a str, visit: impl FnMut(Cow<'a, str>, &'a str)) -> serde_json::Result<()> {
    let mut deserializer = serde_json::Deserializer::from_str(object);
    deserializer.deserialize_map(MemberVisitor(visit))?;
    deserializer.end()
}

/// Returns the content of a JSON string, or `None` for any other value.
pub fn string(raw: &str) -> Option<Cow<'_, str>> {
    let is_plain = |content: &&str| content.bytes().all(|byte| byte >= b' ' && byte != b'"' && byte != b'\\');
    let plain = raw.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).filter(is_plain);
    plain.map(Cow::Borrowed).or_else(|| serde_json::from_str(raw).ok().map(|Text(text)| text))
}

/// Replaces the escape of each surrogate without a partner by that of U+FFFD.
///
/// JavaScript writes such an escape for a text that is cut inside an emoji. SQLite would decode it to invalid UTF-8, and
/// serde_json rejects it.
pub fn replace_lone_surrogates(json: &str) -> Cow<'_, str> {
    const REPLACEMENT: &str = r"\ufffd";
    const LENGTH: usize = REPLACEMENT.len();
    let bytes = json.as_bytes();
    let mut replaced = Cow::Borrowed(json);
    let mut next = 0;
    for at in memchr::memchr_iter(b'\\', bytes) {
        if at < next {
            continue;
        }
        next = match surrogate_at(bytes, at) {
            None => at + 2,
            Some(Surrogate::High) if surrogate_at(bytes, at + LENGTH) == Some(Surrogate::Low) => at + 2 * LENGTH,
            Some(_) => {
                replaced.to_mut().replace_range(at..at + LENGTH, REPLACEMENT);
                at + LENGTH
            }
        };
    }
    replaced
}

#[derive(PartialEq)]
enum Surrogate {
    High,
    Low,
}

/// Returns the surrogate whose escape starts `at`.
fn surrogate_at(json: &[u8], at: usize) -> Option<Surrogate> {
    let [b'\\', b'u', b'd' | b'D', second, third, fourth, ..] = json.get(at..)? else { return None };
    if !third.is_ascii_hexdigit() || !fourth.is_ascii_hexdigit() {
        return None;
    }
    match second.to_ascii_lowercase() {
        b'8' | b'9' | b'a' | b'b' => Some(Surrogate::High),
        b'c'..=b'f' => Some(Surrogate::Low),
        _ => None,
    }
}

/// A string that is copied only if it contains escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

struct MemberVisitor<F>(F);

impl<'de, F: FnMut(Cow<'de, str>, &'de str)> Visitor<'de> for MemberVisitor<F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        while let Some((Text(name), raw)) = map.next_entry::<Text<'de>, &'de RawValue>()? {
            (self.0)(name, raw.get());
        }
        Ok(())
    }
}

/// Removes the white space between the tokens of a valid JSON text. Numbers, escapes and the order of members are kept.
pub fn minify(json: &str) -> Cow<'_, str> {
    let bytes = json.as_bytes();
    if is_surely_compact(bytes) {
        return json.into();
    }
    let mut compact = String::new();
    let mut copied = 0;
    let mut at = 0;
    while let Some(byte) = bytes.get(at) {
        if byte.is_ascii_whitespace() {
            compact.push_str(&json[copied..at]);
            copied = at + 1;
        }
        at = if *byte == b'"' { end_of_string(bytes, at + 1) } else { at + 1 };
    }
    if copied == 0 { json.into() } else { (compact + &json[copied..]).into() }
}

/// Recognizes most compact texts without finding their strings. Of any two adjacent tokens, one is punctuation, so white
/// space between tokens touches punctuation or an end of the text.
fn is_surely_compact(json: &[u8]) -> bool {
    let is_boundary = |byte: Option<&u8>| matches!(byte, None | Some(b'{' | b'}' | b'[' | b']' | b',' | b':'));
    let touches_boundary = |at: usize| is_boundary(json[..at].last()) || is_boundary(json.get(at + 1));
    memchr::memchr3(b'\t', b'\n', b'\r', json).is_none() && !memchr::memchr_iter(b' ', json).any(touches_boundary)
}

/// Returns the position after the closing quote of the string whose content starts `at`.
fn end_of_string(json: &[u8], mut at: usize) -> usize {
    while let Some(offset) = json.get(at..).and_then(|rest| memchr::memchr2(b'"', b'\\', rest)) {
        if json[at + offset] == b'"' {
            return at + offset + 1;
        }
        at += offset + 2;
    }
    json.len()
}
