//! The head of one message as one text: its subject, its id, and `name: value\r\n` for each header.
//!
//! A message has a dozen headers, and is made on one thread and freed on another. A text of its own for each part would cost
//! more than everything else that is done with the message (docs/adr/0005).
//!
//! Invariant: no line can be read as two, and no name as a value. [`Head::push`] refuses what could be; the lines
//! of our own are encoded, or known to be legal.

use crate::message::percent_encode_into;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Head {
    text: String,
    msg_id_at: usize,
    lines_at: usize,
}

/// A header that no line can carry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum IllegalLine {
    #[error("illegal header name {0:?}")]
    Name(String),
    #[error("the value of header {0:?} holds a control character")]
    Value(String),
}

const END: &str = "\r\n";

impl Head {
    /// No lines yet, and `room` for so many bytes of them.
    pub fn new(subject: &str, msg_id: &str, room: usize) -> Self {
        let (msg_id_at, lines_at) = (subject.len(), subject.len() + msg_id.len());
        Self { text: String::with_capacity(lines_at + room) + subject + msg_id, msg_id_at, lines_at }
    }

    pub fn subject(&self) -> &str {
        &self.text[..self.msg_id_at]
    }

    /// The value of `Nats-Msg-Id`, which is not repeated in the lines.
    pub fn msg_id(&self) -> &str {
        &self.text[self.msg_id_at..self.lines_at]
    }

    /// Bytes of all of it.
    pub fn weight(&self) -> usize {
        self.text.len()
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
        self.text.push_str(name);
        self.text.push_str(": ");
        value(&mut self.text);
        self.text.push_str(END);
    }

    /// All lines, each with its end.
    pub fn lines(&self) -> &str {
        &self.text[self.lines_at..]
    }

    /// Names and values, in order.
    pub fn headers(&self) -> impl Iterator<Item = (&str, &str)> {
        self.lines().split_terminator(END).map(|line| line.split_once(": ").unwrap_or((line, "")))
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
        let mut head = Head::new("events.ä", "a:1", 64);
        assert_eq!(head.headers().next(), None);
        head.push("x", "").unwrap();
        head.push("traceparent", "00: a: b").unwrap();
        head.push_encoded("ce-id", "käse 7");
        head.push_number("Outboxd-Seq", -7);
        assert_eq!(head.lines(), "x: \r\ntraceparent: 00: a: b\r\nce-id: k%C3%A4se%207\r\nOutboxd-Seq: -7\r\n");
        let pairs: Vec<_> = head.headers().collect();
        let wanted = [("x", ""), ("traceparent", "00: a: b"), ("ce-id", "k%C3%A4se%207"), ("Outboxd-Seq", "-7")];
        assert_eq!(pairs, wanted);
        assert_eq!((head.subject(), head.msg_id()), ("events.ä", "a:1"));
    }

    #[test]
    fn what_could_forge_a_line_is_refused() {
        let mut head = Head::default();
        for name in ["", "a b", "a:b", "ä", "a\r\nb", "a\u{0}"] {
            assert_eq!(head.push(name, "1"), Err(IllegalLine::Name(name.to_owned())), "{name:?}");
        }
        for value in ["a\r\nNats-Rollup: all", "a\n", "\u{0}", "\u{7f}", "\u{85}"] {
            assert_eq!(head.push("x", value), Err(IllegalLine::Value("x".to_owned())), "{value:?}");
        }
        assert_eq!(head.lines(), "", "and nothing of them is left");
    }
}
