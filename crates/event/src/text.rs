//! Decodes text as editors and shells save it, sanitizes error text for storage, and formats counts.
//!
//! Windows editors prefix UTF-8 with a byte order mark, and Windows PowerShell redirects output as UTF-16. Everything
//! that reads a text file of the user goes through [`decode`], or through [`decode_trimmed`] if the file holds a single
//! value.

use std::borrow::Cow;

/// The bytes are not text in an encoding that [`decode`] accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Invalid UTF-8, or a NUL, which indicates a binary file or UTF-16 without a byte order mark.
    #[error("line {line} is not UTF-8 text; save the file as UTF-8")]
    NotUtf8 {
        /// The first offending line, counted from 1.
        line: usize,
    },
    /// A UTF-16 byte order mark followed by something else.
    #[error("the file starts with a UTF-16 byte order mark but is not valid UTF-16; save it as UTF-8")]
    NotUtf16,
}

/// Formats a count with a regular plural, for example `1 event` or `2 events`.
pub fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a count with the phrase that agrees with it, for example `1 row has` or `2 rows have`.
pub fn count_with(number: u64, singular: &str, plural: &str) -> String {
    format!("{number} {}", if number == 1 { singular } else { plural })
}

/// Returns `bytes` without a leading UTF-8 byte order mark.
pub fn strip_bom(bytes: &[u8]) -> &[u8] {
    bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes)
}

/// Decodes UTF-8 with or without a byte order mark, or UTF-16 with one. The mark is removed.
///
/// # Errors
/// The bytes are in another encoding, or are not text.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, DecodeError> {
    match bytes {
        [0xFF, 0xFE, rest @ ..] => decode_utf16(rest, u16::from_le_bytes).map(Cow::Owned),
        [0xFE, 0xFF, rest @ ..] => decode_utf16(rest, u16::from_be_bytes).map(Cow::Owned),
        _ => decode_utf8(strip_bom(bytes)).map(Cow::Borrowed),
    }
}

/// Decodes a file that holds one value, such as a token, and removes the white space around it.
///
/// # Errors
/// As for [`decode`].
pub fn decode_trimmed(bytes: &[u8]) -> Result<String, DecodeError> {
    Ok(decode(bytes)?.trim().to_owned())
}

/// Returns the lines that are not blank, trimmed and numbered from 1. Also strips the byte order marks that
/// concatenating files leaves in the middle.
pub fn trimmed_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let trimmed = lines.map(|line| line.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}'));
    (1..).zip(trimmed).filter(|(_, line)| !line.is_empty())
}

/// Returns [`trimmed_lines`], each terminated by LF.
pub fn normalize_lines(text: &str) -> String {
    trimmed_lines(text).flat_map(|(_, line)| [line, "\n"]).collect()
}

/// Decodes a PEM file into the form that parsers expect. Comments between its sections may be in any encoding.
pub fn normalize_pem(bytes: &[u8]) -> String {
    normalize_lines(&decode(bytes).unwrap_or_else(|_| String::from_utf8_lossy(bytes)))
}

fn decode_utf8(bytes: &[u8]) -> Result<&str, DecodeError> {
    let offset = match std::str::from_utf8(bytes) {
        Ok(text) => match text.find('\0') {
            None => return Ok(text),
            Some(offset) => offset,
        },
        Err(error) => error.valid_up_to(),
    };
    Err(DecodeError::NotUtf8 { line: 1 + bytes[..offset].iter().filter(|&&byte| byte == b'\n').count() })
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, DecodeError> {
    let (pairs, []) = bytes.as_chunks::<2>() else { return Err(DecodeError::NotUtf16) };
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    text.ok().filter(|text| !text.contains('\0')).ok_or(DecodeError::NotUtf16)
}

/// The maximum length of `last_error`.
pub const MAX_REASON_CHARS: usize = 500;

/// Truncates a reason to [`MAX_REASON_CHARS`] and replaces control characters with spaces.
pub fn sanitize_reason(text: &str) -> String {
    if text.len() <= MAX_REASON_CHARS && !text.contains(char::is_control) {
        return text.into();
    }
    text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(MAX_REASON_CHARS).collect()
}

/// Returns whether `text` matches a pattern, in which `*` matches any text.
pub fn matches_pattern(pattern: &str, text: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == text };
    if rest.is_empty() {
        return text.starts_with(prefix);
    }
    let (inner, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let middle = text.strip_prefix(prefix).and_then(|text| text.strip_suffix(suffix));
    let find_all = |text| inner.split('*').try_fold(text, |text: &str, part| Some(text.split_once(part)?.1));
    middle.and_then(find_all).is_some()
}

/// Decodes lowercase hexadecimal digits, which is how events represent a blob.
pub fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| match byte {
        b'0'..=b'9' => Some(byte - b'0'),
        b'a'..=b'f' => Some(byte - b'a' + 10),
        _ => None,
    };
    text.as_bytes().chunks(2).map(|pair| Some(digit(pair[0])? << 4 | digit(*pair.get(1)?)?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn every_accepted_encoding_gives_the_same_value() {
        for saved in [
            "pässword".into(),
            "\u{feff}pässword\r\n".into(),
            " \tpässword\u{a0}\n\n".into(),
            utf16("\u{feff}pässword\r\n", u16::to_le_bytes),
            utf16("\u{feff}pässword\r\n", u16::to_be_bytes),
        ] {
            assert_eq!(decode_trimmed(&saved).as_deref(), Ok("pässword"), "{saved:?}");
        }
    }

    #[test]
    fn other_encodings_are_rejected_with_the_line() {
        assert_eq!(decode(b"a\nb\np\xE4ssword"), Err(DecodeError::NotUtf8 { line: 3 }));
        assert_eq!(decode(&utf16("token", u16::to_le_bytes)), Err(DecodeError::NotUtf8 { line: 1 }));
        assert_eq!(decode(b"\xFF\xFEa\0b"), Err(DecodeError::NotUtf16));
        assert_eq!(decode(b"\xFF\xFE\x00\xD8"), Err(DecodeError::NotUtf16));
    }
}
