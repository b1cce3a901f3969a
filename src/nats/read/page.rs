//! The request and result types shared by all read methods.

use async_nats::HeaderMap;

use outboxd_event::jetstream::inbound::{InboundHeaders, InboundMessage};

/// The filter that matches every subject.
pub(super) const ALL_SUBJECTS: &str = ">";

/// A stored message.
#[derive(Clone, Debug)]
pub(in crate::nats) struct StreamEntry {
    pub(in crate::nats) message: InboundMessage,
    /// Bytes of subject, headers and payload in the stream.
    pub(in crate::nats) size: usize,
    /// If false, only the headers were read. `StreamReader::fetch` reads the payload.
    pub(in crate::nats) has_payload: bool,
}

impl StreamEntry {
    pub(super) fn with_payload(message: InboundMessage) -> Self {
        // Count ": " and a line ending for each header, plus the first and last line of the block.
        let framing = 4 * message.headers.iter().count() + "NATS/1.0\r\n\r\n".len();
        Self { size: message.approx_size() + framing, message, has_payload: true }
    }
}

/// Returns the ID by which the server deduplicates a message.
pub(in crate::nats) fn msg_id(message: &InboundMessage) -> Option<&str> {
    message.headers.iter().find(|(name, _)| *name == "Nats-Msg-Id").map(|(_, id)| id)
}

/// Returns the headers as they are stored, without those in `added`. The server appends its own after any stored
/// headers of the same name.
pub(super) fn stored_headers(headers: &HeaderMap, added: &[&str]) -> InboundHeaders {
    let fields = headers.iter().flat_map(|(name, values)| {
        let name: &str = name.as_ref();
        let stored = values.len().saturating_sub(usize::from(added.contains(&name)));
        values[..stored].iter().map(move |value| (name, value.as_str()))
    });
    // The map is unordered and `InboundHeaders` drops whatever exceeds its limit, so put the ID first.
    let (id, others): (Vec<_>, Vec<_>) = fields.partition(|(name, _)| *name == "Nats-Msg-Id");
    id.into_iter().chain(others).collect()
}

/// How much one read should request.
#[derive(Clone, Copy, Debug)]
pub(super) struct PageSize {
    /// What the link carries in time.
    pub(super) bytes: usize,
    /// The expected size of one message.
    pub(super) message: usize,
}

impl PageSize {
    /// Returns how many messages are expected to fit, which is at least one.
    pub(super) fn messages(self) -> usize {
        (self.bytes / self.message.max(1)).max(1)
    }

    /// Returns the expected bytes of a read that asks for `count` messages.
    pub(super) fn expected(self, count: usize) -> usize {
        count.min(self.messages()).saturating_mul(self.message)
    }
}

/// A read in progress.
pub(super) struct PageRead<'a> {
    /// Every matching message below this sequence has been passed on.
    pub(super) next: u64,
    /// The last sequence of interest.
    pub(super) last: u64,
    pub(super) filter: &'a str,
    /// The maximum number of further messages.
    pub(super) limit: usize,
    pub(super) on_entry: &'a mut (dyn FnMut(StreamEntry) + Send),
}

impl PageRead<'_> {
    /// Accepts the next matching message, which also proves that there is none between `next` and it.
    pub(super) fn push(&mut self, entry: StreamEntry) {
        let seq = entry.message.stream_seq;
        if (self.next..=self.last).contains(&seq) {
            self.limit = self.limit.saturating_sub(1);
            (self.on_entry)(entry);
        }
        self.next = self.next.max(seq.min(self.last).saturating_add(1));
    }

    /// Returns how many more messages can belong to this page.
    pub(super) fn remaining(&self) -> usize {
        let sequences = self.last.saturating_add(1).saturating_sub(self.next);
        usize::try_from(sequences).unwrap_or(usize::MAX).min(self.limit)
    }

    /// Returns whether the next messages can be requested by sequence. A request for the next message instead would
    /// return one beyond the page if the page's only sequence is empty.
    pub(super) fn is_contiguous(&self) -> bool {
        self.filter == ALL_SUBJECTS && (self.limit > 1 || self.next == self.last)
    }
}
