//! The subject, message id and headers of an outgoing message, stored in a single buffer.
//!
//! A message has about a dozen headers, and is allocated on one thread and freed on another. A separate allocation for
//! each part would cost more than all other processing of the message (docs/design.md).
//!
//! Header injection is impossible: [`MessageHead::push`] rejects names and values that could be parsed as anything but
//! one header, and outboxd's own values are either encoded or known to be valid.

use crate::wire::escape::{all_bytes, percent_encode_into};
use crate::wire::headers::HeaderSink;

/// The subject, followed by the message id, followed by `name: value\r\n` for each header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MessageHead {
    text: String,
    msg_id_at: usize,
    lines_at: usize,
}

/// A header that cannot be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidHeader {
    #[error("invalid header name {0:?}")]
    Name(String),
    #[error("the value of header {0:?} contains a control character")]
    Value(String),
}

const CRLF: &str = "\r\n";

impl MessageHead {
    /// Creates a head without headers, reserving `capacity` bytes for them.
    pub fn new(subject: &str, msg_id: &str, capacity: usize) -> Self {
        let msg_id_at = subject.len();
        let lines_at = subject.len() + msg_id.len();
        Self { text: String::with_capacity(lines_at + capacity) + subject + msg_id, msg_id_at, lines_at }
    }

    pub fn subject(&self) -> &str {
        &self.text[..self.msg_id_at]
    }

    /// Returns the value of `Nats-Msg-Id`, which is not included in [`Self::lines`].
    pub fn msg_id(&self) -> &str {
        &self.text[self.msg_id_at..self.lines_at]
    }

    /// Returns the total size in bytes.
    pub fn byte_len(&self) -> usize {
        self.text.len()
    }

    /// Appends a header. The caller must ensure that the name is unique.
    ///
    /// # Errors
    /// Fails if the name is empty or contains anything but printable ASCII other than space and colon, or if the value
    /// contains a control character.
    pub fn push(&mut self, name: &str, value: &str) -> Result<(), InvalidHeader> {
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_graphic() && b != b':') {
            return Err(InvalidHeader::Name(name.to_owned()));
        }
        if has_control(value) {
            return Err(InvalidHeader::Value(name.to_owned()));
        }
        self.push_line(name, |text| text.push_str(value));
        Ok(())
    }

    // Inlining turns the names into constants, which are copied without a call to memcpy.
    #[inline(always)]
    fn push_line(&mut self, name: &str, value: impl FnOnce(&mut String)) {
        self.text.push_str(name);
        self.text.push_str(": ");
        value(&mut self.text);
        self.text.push_str(CRLF);
    }

    /// Returns the header lines, each terminated by CRLF.
    pub fn lines(&self) -> &str {
        &self.text[self.lines_at..]
    }

    /// Iterates over the names and values in order.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.lines().split_terminator(CRLF).map(|line| line.split_once(": ").unwrap_or((line, "")))
    }
}

impl HeaderSink for MessageHead {
    #[inline(always)]
    fn push_plain(&mut self, name: &'static str, value: &str) {
        self.push_line(name, |text| text.push_str(value));
    }

    #[inline(always)]
    fn push_encoded(&mut self, name: &'static str, value: &str) {
        self.push_line(name, |text| percent_encode_into(value, text));
    }
}

/// Returns whether `text` contains a Unicode control character.
pub(crate) fn has_control(text: &str) -> bool {
    // Most values are printable ASCII, which can be checked without decoding.
    !all_bytes(text, |b| matches!(b, b' '..=b'~')) && text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_round_trip() {
        let mut head = MessageHead::new("events.ä", "a:1", 64);
        assert_eq!(head.headers().next(), None);
        head.push("x", "").unwrap();
        head.push("traceparent", "00: a: b").unwrap();
        head.push_encoded("ce-id", "käse 7");
        head.push_number("Outboxd-Seq", -7);
        assert_eq!(head.lines(), "x: \r\ntraceparent: 00: a: b\r\nce-id: k%C3%A4se%207\r\nOutboxd-Seq: -7\r\n");
        let pairs: Vec<_> = head.headers().collect();
        let expected = [("x", ""), ("traceparent", "00: a: b"), ("ce-id", "k%C3%A4se%207"), ("Outboxd-Seq", "-7")];
        assert_eq!(pairs, expected);
        assert_eq!((head.subject(), head.msg_id()), ("events.ä", "a:1"));
    }

    #[test]
    fn header_injection_is_rejected() {
        let mut head = MessageHead::default();
        for name in ["", "a b", "a:b", "ä", "a\r\nb", "a\u{0}"] {
            assert_eq!(head.push(name, "1"), Err(InvalidHeader::Name(name.to_owned())), "{name:?}");
        }
        for value in ["a\r\nNats-Rollup: all", "a\n", "\u{0}", "\u{7f}", "\u{85}"] {
            assert_eq!(head.push("x", value), Err(InvalidHeader::Value("x".to_owned())), "{value:?}");
        }
        assert_eq!(head.lines(), "", "rejected headers leave nothing behind");
    }
}
