//! The header block of a publish, made as one text.
//!
//! The client keeps headers in a hash map of vectors and writes them in the map's random order. With a dozen headers
//! that map costs more than everything else between the row and the socket (docs/adr/0005). A block puts all lines
//! into the value of its first header instead: the client writes `name: value\r\n`, so the bytes on the wire are the
//! same, in the order in which they were given. The client's own check for line breaks is not asked, because every line
//! was checked when it was made ([`Head`](outboxd_core::head::Head)); where a client takes no
//! such value, the block goes through its map line by line.

use std::sync::LazyLock;

use async_nats::header::HeaderMap;
use async_nats::{HeaderName, HeaderValue};
use serde::Deserialize;
use serde::de::IntoDeserializer;
use serde::de::value::Error;

/// Names the atomic batch that a message belongs to.
pub(super) const BATCH_ID: &str = "Nats-Batch-Id";
/// The place of a message in its batch, from 1.
pub(super) const BATCH_SEQUENCE: &str = "Nats-Batch-Sequence";
/// Marks the last message of a batch.
pub(super) const BATCH_COMMIT: &str = "Nats-Batch-Commit";

/// A header block in the making; see the module.
pub(super) struct Block {
    first: HeaderName,
    text: String,
}

const END: &str = "\r\n";
/// Room for the three lines of a run.
const RUN: usize = 112;

impl Block {
    /// A block that begins with this header; `rest` is about how many bytes follow.
    ///
    /// # Errors
    /// A value with a line break.
    pub(super) fn new(first: HeaderName, value: &str, rest: usize) -> Result<Self, String> {
        if memchr::memchr2(b'\r', b'\n', value.as_bytes()).is_some() {
            return Err("illegal header value: it contains a line break".into());
        }
        let mut text = String::with_capacity(value.len() + END.len() + rest + RUN);
        text.push_str(value);
        text.push_str(END);
        Ok(Self { first, text })
    }

    /// Appends one line; name and value are ours.
    pub(super) fn line(&mut self, name: &str, value: &str) {
        for part in [name, ": ", value, END] {
            self.text.push_str(part);
        }
    }

    /// Appends lines, each with its end.
    pub(super) fn lines(&mut self, lines: &str) {
        self.text.push_str(lines);
    }

    /// The length of the header block on the wire.
    pub(super) fn wire_len(&self) -> usize {
        let first: &str = self.first.as_ref();
        "NATS/1.0\r\n".len() + first.len() + ": ".len() + self.text.len() + END.len()
    }

    /// What the client writes out.
    pub(super) fn into_map(mut self) -> Result<HeaderMap, String> {
        // the client writes the last line's end
        self.text.truncate(self.text.len() - END.len());
        // asked once, so that the text can be given away and need not be copied
        static TAKES_BLOCKS: LazyLock<bool> = LazyLock::new(|| value(format!("a{END}b: c")).is_ok());
        if !*TAKES_BLOCKS {
            return Ok(self.line_by_line());
        }
        let mut map = HeaderMap::new();
        map.insert(self.first, value(self.text).map_err(|error| error.to_string())?);
        Ok(map)
    }

    fn line_by_line(self) -> HeaderMap {
        let mut map = HeaderMap::new();
        let mut lines = self.text.split(END);
        map.insert(self.first, lines.next().unwrap_or_default());
        for (name, value) in lines.filter_map(|line| line.split_once(": ")) {
            map.append(name, value);
        }
        map
    }
}

fn value(text: String) -> Result<HeaderValue, Error> {
    HeaderValue::deserialize(text.into_deserializer())
}

#[cfg(test)]
mod tests {
    use async_nats::header::NATS_MESSAGE_ID;

    use super::*;

    fn block() -> Block {
        let mut block = Block::new(NATS_MESSAGE_ID, "a:1", 0).expect("legal");
        block.line(BATCH_SEQUENCE, "7");
        block.lines("ce-id: 1\r\ntraceparent: 00: x\r\n");
        block
    }

    #[test]
    fn the_client_takes_a_block_whole() {
        let map = block().into_map().unwrap();
        let value = "a:1\r\nNats-Batch-Sequence: 7\r\nce-id: 1\r\ntraceparent: 00: x";
        assert_eq!(map.len(), 1, "else every message costs what it did before");
        assert_eq!(map.get(NATS_MESSAGE_ID).map(HeaderValue::as_str), Some(value));
    }

    #[test]
    fn line_by_line_it_says_the_same() {
        let mut block = block();
        block.text.truncate(block.text.len() - END.len());
        let map = block.line_by_line();
        let get = |name: &str| map.get(name).map(HeaderValue::as_str);
        assert_eq!(get("Nats-Msg-Id"), Some("a:1"));
        assert_eq!((get(BATCH_SEQUENCE), get("ce-id"), get("traceparent")), (Some("7"), Some("1"), Some("00: x")));
        assert_eq!(map.len(), 4);
    }

    #[test]
    fn an_id_with_a_line_break_is_refused() {
        for id in ["a\r\nNats-Rollup: all", "a\n", "\r"] {
            assert!(Block::new(NATS_MESSAGE_ID, id, 0).is_err(), "{id:?}");
        }
    }
}
