//! A message received from a stream, before anything is known about its contents.

use std::borrow::Cow;

use bytes::Bytes;

use crate::envelope::cloudevent::decode_header;
use crate::limits;

/// The headers of an inbound message in their original order, stored in a single buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct InboundHeaders {
    text: String,
    /// The end offsets in `text` of each header's name and value.
    ends: Vec<(usize, usize)>,
    /// Whether headers were dropped because of the size limit.
    pub(crate) is_truncated: bool,
}

impl InboundHeaders {
    /// Appends a header. One that would exceed [`limits::INBOX_HEADERS`] is dropped, and the inbox then rejects the
    /// message.
    pub fn push(&mut self, name: &str, value: &str) {
        let name_end = self.text.len() + name.len();
        let end = name_end + value.len();
        if end > limits::INBOX_HEADERS {
            self.is_truncated = true;
            return;
        }
        self.text.push_str(name);
        self.text.push_str(value);
        self.ends.push((name_end, end));
    }

    /// Iterates over the names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        let mut start = 0;
        self.ends.iter().map(move |&(name_end, end)| {
            let field = (&self.text[start..name_end], &self.text[name_end..end]);
            start = end;
            field
        })
    }

    /// Returns the value of the first header with this name, ignoring ASCII case.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(other, _)| other.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    /// Returns the name of the tenant that has sent the message.
    pub fn tenant(&self) -> Option<Cow<'_, str>> {
        let raw = self.get("Outboxd-Tenant")?;
        Some(decode_header(raw).unwrap_or(raw.into()))
    }

    /// Returns whether a header has exactly this name.
    pub fn contains(&self, name: &str) -> bool {
        let mut start = 0;
        self.ends.iter().any(|&(name_end, end)| {
            let name_start = std::mem::replace(&mut start, end);
            name_end - name_start == name.len() && self.text[name_start..name_end] == *name
        })
    }

    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// Returns the total length of all names and values.
    pub(crate) fn byte_len(&self) -> usize {
        self.text.len()
    }
}

impl<N: AsRef<str>, V: AsRef<str>> FromIterator<(N, V)> for InboundHeaders {
    fn from_iter<T: IntoIterator<Item = (N, V)>>(fields: T) -> Self {
        // Enough for the headers of an event of outboxd. Growing from empty takes a dozen allocations per message.
        const USUAL_BYTES: usize = 384;
        const USUAL_FIELDS: usize = 16;
        let text = String::with_capacity(USUAL_BYTES);
        let ends = Vec::with_capacity(USUAL_FIELDS);
        let mut headers = Self { text, ends, is_truncated: false };
        for (name, value) in fields {
            headers.push(name.as_ref(), value.as_ref());
        }
        headers
    }
}

/// A message as stored in the stream.
#[derive(Clone, Debug, Default)]
pub struct InboundMessage {
    pub stream_seq: u64,
    /// The server's timestamp, in nanoseconds since the Unix epoch.
    pub stored_at: i64,
    pub subject: String,
    pub headers: InboundHeaders,
    pub payload: Bytes,
    /// Why the header block violates the NATS protocol, if it does. `headers` then holds the part that could be parsed.
    pub unreadable: Option<String>,
}

impl InboundMessage {
    /// Returns the approximate size in memory.
    pub fn approx_size(&self) -> usize {
        self.subject.len() + self.headers.byte_len() + self.payload.len()
    }
}
