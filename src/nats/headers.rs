//! Builds the headers of an outgoing message.
//!
//! The client stores headers in a hash map, so their order on the wire is unspecified.

use async_nats::header::{
    NATS_BATCH_COMMIT, NATS_BATCH_COMMIT_FINAL, NATS_BATCH_ID, NATS_BATCH_SEQUENCE, NATS_EXPECTED_STREAM,
    NATS_MESSAGE_ID,
};
use async_nats::{HeaderMap, HeaderName, HeaderValue};

use outboxd_core::head::Head;

/// The headers that every event has. Their names need no allocation.
const STATIC_NAMES: [&str; 12] = [
    "ce-specversion",
    "ce-id",
    "ce-source",
    "ce-type",
    "ce-subject",
    "ce-time",
    "Content-Type",
    "Outboxd-Aggregate-Type",
    "Outboxd-Aggregate-Id",
    "Outboxd-Aggregate-Version",
    "Outboxd-Schema-Version",
    "Outboxd-Seq",
];

/// The position of a message in an atomic batch.
#[derive(Clone, Copy)]
pub(super) struct BatchPosition<'a> {
    pub(super) id: &'a str,
    /// Starts at 1.
    pub(super) sequence: usize,
    pub(super) is_last: bool,
}

/// The complete headers of a message.
pub(super) struct OutgoingHeaders {
    pub(super) map: HeaderMap,
    /// The size of the encoded header block, which the client does not expose.
    pub(super) wire_len: usize,
}

impl OutgoingHeaders {
    /// Combines the event's own headers with its message ID, the expected stream and its position in a batch.
    ///
    /// # Errors
    /// Fails if a name or value cannot be encoded, such as a message ID with a line break.
    pub(super) fn new(head: &Head, stream: &str, batch: Option<BatchPosition<'_>>) -> Result<Self, String> {
        let mut headers = Self { map: HeaderMap::new(), wire_len: "NATS/1.0\r\n\r\n".len() };
        headers.insert(NATS_MESSAGE_ID, head.msg_id())?;
        headers.insert(NATS_EXPECTED_STREAM, stream)?;
        if let Some(BatchPosition { id, sequence, is_last }) = batch {
            headers.insert(NATS_BATCH_ID, id)?;
            headers.insert(NATS_BATCH_SEQUENCE, itoa::Buffer::new().format(sequence))?;
            if is_last {
                headers.insert(NATS_BATCH_COMMIT, NATS_BATCH_COMMIT_FINAL)?;
            }
        }
        // An event's header names are unique and cannot start with `Nats-`, so nothing is overwritten.
        for (name, value) in head.headers() {
            headers.insert(header_name(name)?, value)?;
        }
        Ok(headers)
    }

    fn insert(&mut self, name: HeaderName, value: &str) -> Result<(), String> {
        self.wire_len += AsRef::<str>::as_ref(&name).len() + ": ".len() + value.len() + "\r\n".len();
        // Parse explicitly, because the implicit conversion panics on a line break.
        let value: HeaderValue = value.parse().map_err(|_| "illegal header value: it contains a line break")?;
        self.map.insert(name, value);
        Ok(())
    }
}

fn header_name(name: &str) -> Result<HeaderName, String> {
    match STATIC_NAMES.into_iter().find(|known| *known == name) {
        Some(known) => Ok(HeaderName::from_static(known)),
        None => name.parse().map_err(|_| format!("illegal header name {name:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the sorted header lines, after checking `wire_len` against them.
    fn lines(batch: Option<BatchPosition<'_>>) -> Vec<String> {
        let mut head = Head::new("events.a", "a:1", 0);
        for (name, value) in [("ce-id", "1"), ("traceparent", "00: x"), ("empty", "")] {
            head.push(name, value).unwrap();
        }
        let headers = OutgoingHeaders::new(&head, "EVENTS", batch).unwrap();
        let fields = headers.map.iter().flat_map(|(name, values)| values.iter().map(move |value| (name, value)));
        let mut lines: Vec<String> = fields.map(|(name, value)| format!("{name}: {value}")).collect();
        lines.sort();
        assert_eq!(headers.wire_len, format!("NATS/1.0\r\n{}\r\n\r\n", lines.join("\r\n")).len());
        lines
    }

    #[test]
    fn single_message_has_its_id_stream_and_own_headers() {
        let expected =
            ["Nats-Expected-Stream: EVENTS", "Nats-Msg-Id: a:1", "ce-id: 1", "empty: ", "traceparent: 00: x"];
        assert_eq!(lines(None), expected);
    }

    #[test]
    fn only_the_last_message_of_a_batch_commits() {
        let batch = |is_last| lines(Some(BatchPosition { id: "b", sequence: 7, is_last }));
        let middle = batch(false);
        assert_eq!(middle[..2], ["Nats-Batch-Id: b", "Nats-Batch-Sequence: 7"]);
        assert_eq!(middle[2..], lines(None));
        let last = batch(true);
        assert_eq!(last[0], "Nats-Batch-Commit: 1");
        assert_eq!(last[1..], middle);
    }

    #[test]
    fn id_with_a_line_break_is_rejected() {
        for id in ["a\r\nNats-Rollup: all", "a\n", "\r"] {
            assert!(OutgoingHeaders::new(&Head::new("events.a", id, 0), "EVENTS", None).is_err(), "{id:?}");
        }
    }
}
