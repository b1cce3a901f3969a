//! The headers of a request. Their values share one buffer, which the HTTP client slices without copying.

use std::ops::Range;

use bytes::Bytes;

use outboxd_event::wire::escape::percent_encode_into;
use outboxd_event::wire::headers::HeaderSink;

/// Room for the headers of an ordinary event.
const USUAL_HEADERS: usize = 15;
const USUAL_BYTES: usize = 256;

/// Headers that describe an event, named as in its stream message. Values are printable ASCII.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestHeaders {
    /// Each name with the end of its value.
    fields: Vec<(&'static str, usize)>,
    values: Bytes,
}

impl RequestHeaders {
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.spans().map(|(name, span)| (name, str::from_utf8(&self.values[span]).unwrap_or_default()))
    }

    /// Like [`Self::iter`], with values that can outlive the request.
    pub fn shared(&self) -> impl ExactSizeIterator<Item = (&'static str, Bytes)> {
        self.spans().map(|(name, span)| (name, self.values.slice(span)))
    }

    fn spans(&self) -> impl ExactSizeIterator<Item = (&'static str, Range<usize>)> {
        let mut start = 0;
        self.fields.iter().map(move |&(name, end)| (name, std::mem::replace(&mut start, end)..end))
    }
}

impl<'a> FromIterator<(&'static str, &'a str)> for RequestHeaders {
    fn from_iter<I: IntoIterator<Item = (&'static str, &'a str)>>(headers: I) -> Self {
        let mut builder = HeadersBuilder::new();
        for (name, value) in headers {
            builder.push_plain(name, value);
        }
        builder.finish()
    }
}

pub(super) struct HeadersBuilder {
    fields: Vec<(&'static str, usize)>,
    values: String,
}

impl HeadersBuilder {
    pub(super) fn new() -> Self {
        Self { fields: Vec::with_capacity(USUAL_HEADERS), values: String::with_capacity(USUAL_BYTES) }
    }

    pub(super) fn finish(self) -> RequestHeaders {
        RequestHeaders { fields: self.fields, values: self.values.into() }
    }
}

impl HeaderSink for HeadersBuilder {
    fn push_plain(&mut self, name: &'static str, value: &str) {
        self.values.push_str(value);
        self.fields.push((name, self.values.len()));
    }

    fn push_encoded(&mut self, name: &'static str, value: &str) {
        percent_encode_into(value, &mut self.values);
        self.fields.push((name, self.values.len()));
    }
}
