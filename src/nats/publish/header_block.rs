//! Builds the header block of an outgoing message as one string, in a fixed order.
//!
//! The client stores headers in a hash map and writes them in random order, which has two drawbacks:
//!
//! - `Nats-Msg-Id` must come first. Older servers confuse it with an earlier header such as `Previous-Nats-Msg-Id`
//!   (fixed by nats-server pull request 7465), which defeats deduplication.
//! - With a dozen headers, the map costs more than all other work between the row and the socket (docs/design.md).
//!
//! All lines are therefore passed as the value of the first header. The client writes `name: value\r\n`, so the result
//! on the wire is an ordinary header block. This relies on the `Deserialize` impl of `HeaderValue`, which does not
//! check for line breaks. It is safe because every line was validated when it was added to the message. If a client
//! version rejects such a value, the headers are inserted into the map one by one.

use std::sync::LazyLock;

use async_nats::header::HeaderMap;
use async_nats::{HeaderName, HeaderValue};
use serde::Deserialize;
use serde::de::IntoDeserializer;
use serde::de::value::Error;

/// The ID of the atomic batch that a message belongs to.
pub(super) const BATCH_ID: &str = "Nats-Batch-Id";
/// The position of a message in its batch, starting at 1.
pub(super) const BATCH_SEQUENCE: &str = "Nats-Batch-Sequence";
/// Marks the last message of a batch.
pub(super) const BATCH_COMMIT: &str = "Nats-Batch-Commit";

/// A header block under construction.
pub(super) struct HeaderBlock {
    first: HeaderName,
    text: String,
}

const CRLF: &str = "\r\n";
/// Capacity reserved for the three batch headers.
const BATCH_HEADERS_LEN: usize = 112;

impl HeaderBlock {
    /// Starts a block with this header. `rest` is an estimate of the bytes that will follow.
    ///
    /// # Errors
    /// Fails if the value contains a line break.
    pub(super) fn new(first: HeaderName, value: &str, rest: usize) -> Result<Self, String> {
        if memchr::memchr2(b'\r', b'\n', value.as_bytes()).is_some() {
            return Err("illegal header value: it contains a line break".into());
        }
        let mut text = String::with_capacity(value.len() + CRLF.len() + rest + BATCH_HEADERS_LEN);
        text.push_str(value);
        text.push_str(CRLF);
        Ok(Self { first, text })
    }

    /// Appends one header without validating it.
    pub(super) fn push(&mut self, name: &str, value: &str) {
        for part in [name, ": ", value, CRLF] {
            self.text.push_str(part);
        }
    }

    /// Appends validated header lines, each with its line ending.
    pub(super) fn push_lines(&mut self, lines: &str) {
        self.text.push_str(lines);
    }

    /// Returns the length of the block on the wire.
    pub(super) fn wire_len(&self) -> usize {
        let first: &str = self.first.as_ref();
        "NATS/1.0\r\n".len() + first.len() + ": ".len() + self.text.len() + CRLF.len()
    }

    /// Converts the block to the client's header type.
    pub(super) fn into_map(mut self) -> Result<HeaderMap, String> {
        // The client appends the final line ending.
        self.text.truncate(self.text.len() - CRLF.len());
        // Test the client once up front, so that the text can be moved rather than copied for a fallback.
        static ACCEPTS_BLOCKS: LazyLock<bool> = LazyLock::new(|| unchecked_value(format!("a{CRLF}b: c")).is_ok());
        if !*ACCEPTS_BLOCKS {
            return Ok(self.into_separate_headers());
        }
        let mut map = HeaderMap::new();
        map.insert(self.first, unchecked_value(self.text).map_err(|error| error.to_string())?);
        Ok(map)
    }

    fn into_separate_headers(self) -> HeaderMap {
        let mut map = HeaderMap::new();
        let mut lines = self.text.split(CRLF);
        map.insert(self.first, lines.next().unwrap_or_default());
        for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
            map.append(name, value);
        }
        map
    }
}

fn unchecked_value(text: String) -> Result<HeaderValue, Error> {
    HeaderValue::deserialize(text.into_deserializer())
}

#[cfg(test)]
mod tests {
    use async_nats::header::NATS_MESSAGE_ID;

    use super::*;

    fn block() -> HeaderBlock {
        let mut block = HeaderBlock::new(NATS_MESSAGE_ID, "a:1", 0).expect("legal");
        block.push(BATCH_SEQUENCE, "7");
        block.push_lines("ce-id: 1\r\ntraceparent: 00: x\r\n");
        block
    }

    #[test]
    fn client_accepts_a_block_as_one_value() {
        let map = block().into_map().unwrap();
        let value = "a:1\r\nNats-Batch-Sequence: 7\r\nce-id: 1\r\ntraceparent: 00: x";
        assert_eq!(map.len(), 1, "the slower, unordered fallback must not be used");
        assert_eq!(map.get(NATS_MESSAGE_ID).map(HeaderValue::as_str), Some(value));
    }

    #[test]
    fn fallback_produces_the_same_headers() {
        let mut block = block();
        block.text.truncate(block.text.len() - CRLF.len());
        let map = block.into_separate_headers();
        let get = |name: &str| map.get(name).map(HeaderValue::as_str);
        assert_eq!(get("Nats-Msg-Id"), Some("a:1"));
        assert_eq!((get(BATCH_SEQUENCE), get("ce-id"), get("traceparent")), (Some("7"), Some("1"), Some("00: x")));
        assert_eq!(map.len(), 4);
    }

    #[test]
    fn id_with_a_line_break_is_rejected() {
        for id in ["a\r\nNats-Rollup: all", "a\n", "\r"] {
            assert!(HeaderBlock::new(NATS_MESSAGE_ID, id, 0).is_err(), "{id:?}");
        }
    }
}
