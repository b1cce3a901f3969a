//! The header lines of one message as they stand on the wire: one text, `name: value\r\n` for each.
//!
//! One text instead of a list of pairs: a message has a dozen headers, and a dozen names and values of their own cost
//! more than everything else that is done with the message (docs/adr/0005).
//!
//! Invariant: no line can be read as two, and no name as a value. [`HeaderLines::push`] refuses what could be; the lines
//! of our own are encoded, or known to be legal.

use crate::message::percent_encode_into;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderLines(String);

/// A header that no line can carry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IllegalLine {
    #[error("illegal header name {0:?}")]
    Name(String),
    #[error("the value of header {0:?} holds a control character")]
    Value(String),
}

const END: &str = "\r\n";

impl HeaderLines {
    /// No lines, with room for this many bytes.
    pub fn with_capacity(bytes: usize) -> Self {
        Self(String::with_capacity(bytes))
    }

    /// Appends a line. That its name is not there yet is the caller's part.
    ///
    /// # Errors
    /// A name that is empty, not ASCII or holds a blank or a colon; a value with a control character.
    pub fn push(&mut self, name: &str, value: &str) -> Result<(), IllegalLine> {
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_graphic() && b != b':') {
            return Err(IllegalLine::Name(name.to_owned()));
        }
        if has_control(value) {
            return Err(IllegalLine::Value(name.to_owned()));
        }
        self.line(name, |text| text.push_str(value));
        Ok(())
    }

    /// Appends a line of ours whose value is percent-encoded ([`percent_encode_into`]).
    #[inline(always)]
    pub(crate) fn push_encoded(&mut self, name: &'static str, value: &str) {
        self.line(name, |text| percent_encode_into(value, text));
    }

    /// Appends a line of ours with a number.
    #[inline(always)]
    pub(crate) fn push_number(&mut self, name: &'static str, value: i64) {
        self.line(name, |text| text.push_str(itoa::Buffer::new().format(value)));
    }

    /// Appends a line of ours whose value is known to be legal.
    #[inline(always)]
    pub(crate) fn push_plain(&mut self, name: &'static str, value: &str) {
        self.line(name, |text| text.push_str(value));
    }

    // inlined, our names are constants, and need no call to be copied
    #[inline(always)]
    fn line(&mut self, name: &str, value: impl FnOnce(&mut String)) {
        self.0.push_str(name);
        self.0.push_str(": ");
        value(&mut self.0);
        self.0.push_str(END);
    }

    /// All lines, each with its end.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Names and values, in order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.split_terminator(END).map(|line| line.split_once(": ").unwrap_or((line, "")))
    }
}

/// Whether all bytes of a short text are `legal`. It does not stop at the first illegal one, so that the compiler can
/// compare many at once.
pub fn all_bytes(text: &str, legal: impl Fn(u8) -> bool) -> bool {
    text.bytes().fold(true, |all, byte| all & legal(byte))
}

/// Whether a text holds a control character of Unicode.
pub(crate) fn has_control(text: &str) -> bool {
    // most are ASCII without any, which is told from the bytes alone
    !all_bytes(text, |b| matches!(b, b' '..=b'~')) && text.chars().any(char::is_control)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_come_back_as_names_and_values() {
        let mut lines = HeaderLines::with_capacity(64);
        assert_eq!(lines.iter().next(), None);
        lines.push("x", "").unwrap();
        lines.push("traceparent", "00: a: b").unwrap();
        lines.push_encoded("ce-id", "käse 7");
        lines.push_number("Outboxd-Seq", -7);
        assert_eq!(lines.as_str(), "x: \r\ntraceparent: 00: a: b\r\nce-id: k%C3%A4se%207\r\nOutboxd-Seq: -7\r\n");
        let pairs: Vec<_> = lines.iter().collect();
        let wanted = [("x", ""), ("traceparent", "00: a: b"), ("ce-id", "k%C3%A4se%207"), ("Outboxd-Seq", "-7")];
        assert_eq!(pairs, wanted);
    }

    #[test]
    fn what_could_forge_a_line_is_refused() {
        let mut lines = HeaderLines::default();
        for name in ["", "a b", "a:b", "ä", "a\r\nb", "a\u{0}"] {
            assert_eq!(lines.push(name, "1"), Err(IllegalLine::Name(name.to_owned())), "{name:?}");
        }
        for value in ["a\r\nNats-Rollup: all", "a\n", "\u{0}", "\u{7f}", "\u{85}"] {
            assert_eq!(lines.push("x", value), Err(IllegalLine::Value("x".to_owned())), "{value:?}");
        }
        assert_eq!(lines.as_str(), "", "and nothing of them is left");
    }
}
