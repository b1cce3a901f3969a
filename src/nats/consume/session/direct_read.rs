//! Reads messages from the stream without the consumer.
//!
//! The client ends its connection when it is delivered a message that it cannot parse. The response to a direct read
//! has the headers as data, so the inbox can store such a message as a dead letter and move past it.
//!
//! A direct read also fetches the messages that a consumer had passed over before its filter was widened in place.

use std::time::Instant;

use tokio::sync::mpsc;

use super::{LOST_BATCH, RecordedStart, SessionSetup};
use crate::limits;
use crate::nats::api::{RequestError, StreamInfo};
use crate::nats::consume::plan::ConsumerInfo;
use crate::nats::read::StreamReader;
use crate::nats::reconnect::{SessionEnd, failed};
use crate::nats::timers::DIRECT_BATCH_TIME;
use crate::ports::{Delivery, DeliveryReceipt};
use outboxd_event::Millis;
use outboxd_event::jetstream::inbound::InboundMessage;

/// How far a direct read has got.
struct DirectRead {
    position: u64,
    /// Why it has stopped early: a refusal, or a message that does not get through.
    obstacle: Option<RequestError>,
}

impl SessionSetup<'_> {
    /// Applies batches until one contains no unparsable message. Returns the new position.
    pub(super) async fn read_past_unparsable(&mut self, start: &RecordedStart) -> Result<u64, SessionEnd> {
        let read = self.read_directly(start, start.plan.start_after.saturating_add(1)).await?;
        // This user may be unable to read the stream. Mention that only if the connection breaks again.
        self.history.direct_read_error = read.obstacle.map_or_else(String::new, |fault| {
            format!(", possibly because of an unparsable message; reading the stream directly failed: {fault}")
        });
        Ok(read.position)
    }

    /// Applies the messages that a consumer may have passed over because of its old filter.
    ///
    /// `CONSUMER.INFO` does not show how far the server has looked ahead. It is at most up to the next message that the
    /// old filter matches.
    pub(super) async fn read_passed_over(
        &mut self,
        start: &RecordedStart,
        kept: &ConsumerInfo,
    ) -> Result<(), SessionEnd> {
        let reader = StreamReader::new(self.read_context.clone(), start.stream.clone());
        let mut until = start.stream.state.last_seq;
        for filter in kept.config.filters() {
            match reader.first(kept.delivered.stream_seq.saturating_add(1), &filter).await {
                Ok(Some(next)) => until = until.min(next.message.stream_seq),
                Err(fault) if !fault.is_refusal() => return Err(fault.into()),
                // `read_directly` deals with a refusal.
                Ok(None) | Err(_) => {}
            }
        }
        if let Some(fault) = self.read_directly(start, until).await?.obstacle {
            if !fault.is_refusal() {
                return Err(fault.into());
            }
            let durable = &self.settings.inbox.durable;
            tracing::warn!(durable, %fault, "inbox: cannot read the messages that the earlier filter has passed over");
            self.history.passed_over_refusal = Some(fault);
        }
        Ok(())
    }

    /// Applies batches from `start` on, at least up to the sequence `until`, and until one contains no unparsable
    /// message.
    async fn read_directly(&mut self, start: &RecordedStart, mut until: u64) -> Result<DirectRead, SessionEnd> {
        let reader = StreamReader::new(self.read_context.clone(), start.stream.clone());
        let mut position = start.plan.start_after;
        while position < until {
            let mut batch = Vec::new();
            match self.read_batch(&reader, position, &mut batch).await {
                Err(fault) if batch.is_empty() && is_obstacle(&fault) => {
                    return Ok(DirectRead { position, obstacle: Some(fault) });
                }
                Err(fault) if batch.is_empty() => return Err(fault.into()),
                // What was read is committed. An error that lasts ends the next batch.
                Ok(()) | Err(_) => {}
            }
            let Some(last) = batch.last().map(|message| message.stream_seq) else { break };
            let unparsable = batch.iter().rfind(|message| is_unparsable(message)).map(|message| message.stream_seq);
            self.deliver_batch(&start.stream, position, batch, None).await?;
            position = last;
            if let Some(seq) = unparsable {
                let stream = &self.settings.inbox.stream;
                tracing::warn!(stream, seq, "inbox: read a message directly because the client cannot parse it");
                until = until.max(position.saturating_add(1));
            }
            if position < until && self.context.stop.is_cancelled() {
                return Err(SessionEnd::Stopped);
            }
        }
        Ok(DirectRead { position, obstacle: None })
    }

    /// Reads up to one batch of messages with sequences above `after`.
    async fn read_batch(
        &self,
        reader: &StreamReader,
        after: u64,
        batch: &mut Vec<InboundMessage>,
    ) -> Result<(), RequestError> {
        let inbox = &self.settings.inbox;
        let began = Instant::now();
        let mut next = after.saturating_add(1);
        let mut bytes = 0;
        while batch.len() < inbox.batch && bytes < limits::INBOX_BATCH_BYTES && began.elapsed() < DIRECT_BATCH_TIME {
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
        Ok(())
    }

    pub(super) async fn deliver_batch(
        &mut self,
        stream: &StreamInfo,
        previous_seq: u64,
        messages: Vec<InboundMessage>,
        listed_by: Option<Millis>,
    ) -> Result<(), SessionEnd> {
        let (sender, mut results) = mpsc::unbounded_channel();
        self.context.sink.deliver(Delivery {
            stream: self.settings.inbox.stream.as_str().into(),
            stream_created: stream.created.as_str().into(),
            previous_seq,
            previous_stored_at: None,
            unfiltered: stream.is_covered_by(&self.settings.inbox.filter_subjects),
            backlog: stream.backlog(),
            listed_by,
            messages,
            receipt: DeliveryReceipt::new(0, sender),
        });
        let Some((_, Some(_))) = results.recv().await else { return Err(failed(LOST_BATCH.into())) };
        self.history.progressed = true;
        Ok(())
    }
}

/// Returns whether repeating a direct read would not help for now. A consumer may still deliver the message.
pub(super) fn is_obstacle(fault: &RequestError) -> bool {
    fault.is_refusal() || matches!(fault, RequestError::Unreadable { .. })
}

/// Returns whether the client would fail to parse the message. It splits the control line at any Unicode whitespace.
fn is_unparsable(message: &InboundMessage) -> bool {
    let is_illegal = |c: char| c.is_whitespace() || c == char::REPLACEMENT_CHARACTER;
    message.unreadable.is_some() || message.subject.contains(is_illegal)
}
