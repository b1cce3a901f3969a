//! Reads the messages that an inbox has passed, for the preview of a replay. Leaves its consumer alone.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::nats::api::{RequestError, StreamInfo};
use crate::nats::consume::PullSettings;
use crate::nats::consume::durable::DurableConsumer;
use crate::nats::consume::plan;
use crate::nats::inspector::{Inspector, StreamReadError};
use crate::nats::read::StreamReader;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::jetstream::subject;
use outboxd_event::{Millis, time};
use outboxd_inbox::commands::replay::preview::{Refusal, StreamHead};
use outboxd_inbox::rules::start::{Progress, Recorded, StreamReads};
use outboxd_inbox::types::MessageMarker;

/// Why an inbox's messages cannot be read again.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HistoryError {
    #[error(transparent)]
    Refused(#[from] Refusal),
    #[error("the inbox cannot start: {0}")]
    Incompatible(#[from] plan::Refusal),
    #[error(transparent)]
    Unreadable(#[from] StreamReadError),
}

impl From<RequestError> for HistoryError {
    fn from(error: RequestError) -> Self {
        Self::Unreadable(error.into())
    }
}

/// The stream up to the position of an inbox.
pub(crate) struct InboxHistory {
    reader: StreamReader,
    settings: Arc<PullSettings>,
    /// The messages before this sequence have been skipped.
    first: u64,
    next: u64,
    last: u64,
    /// Whether a daemon is pulling with a narrower filter than the settings have.
    pub is_pulled_with_old_filter: bool,
}

impl Inspector {
    /// Opens the history of an inbox, after the checks with which its next session would begin.
    pub(crate) async fn inbox_history(
        &self,
        settings: PullSettings,
        recorded: &Progress,
    ) -> Result<InboxHistory, HistoryError> {
        let settings = Arc::new(settings);
        let inbox = &settings.inbox;
        let reader = self.reader(&inbox.stream, &inbox.domain).await?.ok_or(Refusal::StreamChanged)?;
        let stream = &reader.info;
        if stream.retains_until_acked() {
            let retention = stream.config.retention.clone();
            return Err(Refusal::StreamDropsMessages { stream: inbox.stream.clone(), retention }.into());
        }
        let consumer = DurableConsumer::new(self.client.clone(), &self.events, &settings).info().await?;
        let known = Recorded { progress: Some(recorded.clone()), ..Recorded::default() };
        let mut reads = StreamReads::new();
        let plan = loop {
            let plan = plan::plan_session(inbox, settings.owner(), stream, &reads, &known, consumer.as_ref())?;
            let Some(seq) = plan.wanted_read else { break plan };
            reads.insert(seq, reader.first(seq, ">").await?.map(|entry| MessageMarker::of(&entry.message)));
        };
        let is_pulled_with_old_filter =
            plan.widens_filter() && consumer.is_some_and(|consumer| consumer.num_waiting > 0);
        if plan.new_progress.is_some_and(|progress| progress.position != recorded.position) {
            return Err(Refusal::StreamChanged.into());
        }
        let next = stream.state.first_seq.max(1);
        Ok(InboxHistory {
            reader: reader.with_payloads(),
            settings,
            first: next,
            next,
            last: recorded.position.acked_seq,
            is_pulled_with_old_filter,
        })
    }
}

impl InboxHistory {
    /// Returns the beginning of the stream. `now` is for a server that does not report its time.
    pub(crate) fn head(&self, now: Millis) -> StreamHead {
        head_of(&self.reader.info, now)
    }

    /// Returns the number of sequences that have yet to be read.
    pub(crate) fn remaining(&self) -> u64 {
        self.last.saturating_add(1).saturating_sub(self.next)
    }

    /// Skips the messages that were stored before a time. This is a binary search.
    pub(crate) async fn skip_until(&mut self, time: Millis) -> Result<(), HistoryError> {
        let mut high = self.last.saturating_add(1);
        while self.next < high {
            let middle = self.next.midpoint(high);
            match self.reader.first(middle, ">").await? {
                Some(entry) if entry.message.stored_at / 1_000_000 < time => self.next = entry.message.stream_seq + 1,
                _ => high = middle,
            }
        }
        self.first = self.next;
        Ok(())
    }

    /// Reads a page of the skipped messages, from the first of the `wanted` sequences on. Removes the sequences that it
    /// has covered, and those that were not skipped.
    pub(crate) async fn read_skipped(&self, wanted: &mut BTreeSet<u64>) -> Result<Vec<InboundMessage>, HistoryError> {
        let mut messages = Vec::new();
        wanted.retain(|seq| *seq < self.first);
        if let (Some(&first), Some(&last)) = (wanted.first(), wanted.last()) {
            let next = self.reader.page(first..=last, |entry| messages.push(entry.message)).await?;
            *wanted = wanted.split_off(&next);
        }
        Ok(messages)
    }

    /// Reads the next sequences, and returns their messages that match the inbox's filter, in order.
    pub(crate) async fn read_page(&mut self) -> Result<Vec<InboundMessage>, HistoryError> {
        let mut messages = Vec::new();
        self.next = self.reader.page(self.next..=self.last, |entry| messages.push(entry.message)).await?;
        let filters = &self.settings.inbox.filter_subjects;
        messages.retain(|message| filters.iter().any(|filter| subject::matches(filter, &message.subject)));
        messages.sort_by_key(|message| message.stream_seq);
        Ok(messages)
    }
}

fn head_of(StreamInfo { config, state, ts, .. }: &StreamInfo, now: Millis) -> StreamHead {
    let now = time::parse(ts).unwrap_or(now);
    let first_stored_at = time::parse(&state.first_ts).filter(|_| state.messages > 0).unwrap_or(now);
    let is_near =
        |used: u64, limit: i64| u64::try_from(limit).is_ok_and(|limit| limit > 0 && used >= limit - limit / 10);
    let is_full = is_near(state.messages, config.max_msgs) || is_near(state.bytes, config.max_bytes);
    // A full stream is expected to turn over at the rate at which it has filled.
    let by_size = (is_full && config.discard == "old").then_some(now - first_stored_at);
    let by_age = (config.max_age > 0).then_some(config.max_age / 1_000_000);
    let keeps_for = by_age.into_iter().chain(by_size).min();
    StreamHead { first_seq: state.first_seq, first_stored_at, keeps_for, now }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stream_keeps_messages_for_its_age_limit_or_until_it_turns_over() {
        for (config, expected) in [
            (json!({"max_msgs": -1, "max_bytes": -1, "discard": "old"}), None),
            (json!({"max_msgs": 200, "max_bytes": 2_000, "discard": "old"}), None),
            (json!({"max_msgs": 100, "discard": "new"}), None),
            (json!({"max_msgs": 100, "discard": "old"}), Some(50_000)),
            (json!({"max_bytes": 1_050, "max_age": 60_000_000_000_i64, "discard": "old"}), Some(50_000)),
            (json!({"max_age": 60_000_000_000_i64, "discard": "new"}), Some(60_000)),
        ] {
            let state = json!({"messages": 100, "bytes": 1_000, "first_seq": 7, "first_ts": "1970-01-01T00:00:10Z"});
            let info = json!({"config": config, "state": state, "created": "", "ts": "1970-01-01T00:01:00Z"});
            let head = head_of(&serde_json::from_value(info).unwrap(), 0);
            assert_eq!(head, StreamHead { first_seq: 7, first_stored_at: 10_000, keeps_for: expected, now: 60_000 });
        }
    }
}
