//! Reads messages from the stream without the consumer.
//!
//! The client ends its connection when it is delivered a message that it cannot parse. The response to a direct read
//! has the headers as data, so the inbox can store such a message as a dead letter and move past it.

use tokio::sync::mpsc;

use super::{LOST_BATCH, RecordedStart, SessionSetup};
use crate::limits;
use crate::nats::api::{RequestError, StreamInfo};
use crate::nats::read::StreamReader;
use crate::nats::reconnect::{SessionEnd, failed};
use crate::ports::{Delivery, DeliveryReceipt};
use outboxd_core::jetstream::inbound::InboundMessage;

impl SessionSetup<'_> {
    /// Applies batches from `start` on, until one contains no unparsable message. Returns the new position.
    pub(super) async fn read_past_unparsable(&mut self, start: &RecordedStart) -> Result<u64, SessionEnd> {
        let reader = StreamReader::new(self.read_context.clone(), start.stream.clone());
        let mut position = start.plan.start_after;
        loop {
            let batch = match self.read_batch(&reader, position).await {
                Ok(batch) => batch,
                Err(fault @ RequestError::Disconnected { .. }) => return Err(fault.into()),
                Err(fault) => {
                    // This user may be unable to read the stream. Mention that only if the connection breaks again.
                    self.history.direct_read_error = format!(
                        ", possibly because of an unparsable message; reading the stream directly failed: {fault}"
                    );
                    return Ok(position);
                }
            };
            self.history.direct_read_error.clear();
            let Some(last) = batch.last().map(|message| message.stream_seq) else { return Ok(position) };
            let unparsable = batch.iter().rfind(|message| is_unparsable(message)).map(|message| message.stream_seq);
            self.deliver_batch(&start.stream, position, batch).await?;
            position = last;
            let Some(seq) = unparsable else { return Ok(position) };
            let stream = &self.settings.inbox.stream;
            tracing::warn!(stream, seq, "inbox: read a message directly because the client cannot parse it");
            if self.context.stop.is_cancelled() {
                return Err(SessionEnd::Stopped);
            }
        }
    }

    /// Reads up to one batch of messages with sequences above `after`.
    async fn read_batch(&self, reader: &StreamReader, after: u64) -> Result<Vec<InboundMessage>, RequestError> {
        let inbox = &self.settings.inbox;
        let mut batch = Vec::new();
        let mut next = after.saturating_add(1);
        let mut bytes = 0;
        while batch.len() < inbox.batch && bytes < limits::INBOX_BATCH_BYTES {
            let mut first: Option<InboundMessage> = None;
            for filter in &inbox.filter_subjects {
                if let Some(found) = reader.first_with_payload(next, filter).await?
                    && first.as_ref().is_none_or(|first| found.stream_seq < first.stream_seq)
                {
                    first = Some(found);
                }
            }
            let Some(message) = first else { break };
            next = message.stream_seq.saturating_add(1);
            bytes += message.approx_size();
            batch.push(message);
        }
        Ok(batch)
    }

    async fn deliver_batch(
        &mut self,
        stream: &StreamInfo,
        previous_seq: u64,
        messages: Vec<InboundMessage>,
    ) -> Result<(), SessionEnd> {
        let (sender, mut results) = mpsc::unbounded_channel();
        self.context.sink.deliver(Delivery {
            stream: self.settings.inbox.stream.as_str().into(),
            stream_created: stream.created.as_str().into(),
            previous_seq,
            unfiltered: stream.is_covered_by(&self.settings.inbox.filter_subjects),
            backlog: stream.backlog(),
            messages,
            receipt: DeliveryReceipt::new(0, sender),
        });
        let Some((_, Some(_))) = results.recv().await else { return Err(failed(LOST_BATCH.into())) };
        self.history.progressed = true;
        Ok(())
    }
}

/// Returns whether the client would fail to parse the message. It splits the control line at any Unicode whitespace.
fn is_unparsable(message: &InboundMessage) -> bool {
    let is_illegal = |c: char| c.is_whitespace() || c == char::REPLACEMENT_CHARACTER;
    message.unreadable.is_some() || message.subject.contains(is_illegal)
}
