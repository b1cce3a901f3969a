//! The steps of a session's setup that concern a replay.

use futures_util::future::try_join_all;

use super::direct_read::is_obstacle;
use super::{RecordedStart, SessionSetup, position_error};
use crate::nats::api::RequestError;
use crate::nats::read::StreamReader;
use crate::nats::reconnect::SessionEnd;
use crate::telemetry::shared_status::ConsumerState;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_inbox::store::replay::{Interruption, Replay};

/// The number of listed messages that are fetched at once, and form a batch.
const LISTED_BATCH: usize = 16;

pub(super) fn log_start(Replay { durable, selection, cursor, end, .. }: &Replay) {
    tracing::info!(durable, %selection, after_seq = cursor, end_seq = end, "inbox: replaying; new events wait");
}

impl SessionSetup<'_> {
    /// Applies the messages that a replay lists, without reading those between them. Returns whether the cursor may have
    /// moved.
    ///
    /// If the stream cannot be read directly, the consumer delivers everything after the cursor.
    pub(super) async fn apply_listed_messages(&mut self, start: &RecordedStart) -> Result<bool, SessionEnd> {
        let Some(replay) = &start.replay else { return Ok(false) };
        let Some(sequences) = replay.listed_sequences() else { return Ok(false) };
        // Reading the stream directly would bypass a pause.
        if start.consumer.as_ref().is_some_and(|consumer| consumer.paused) {
            return Ok(false);
        }
        log_start(replay);
        let reader = StreamReader::new(self.read_context.clone(), start.stream.clone());
        let mut cursor = replay.cursor;
        for sequences in sequences.chunks(LISTED_BATCH.min(self.settings.inbox.batch)) {
            let fetched = match try_join_all(sequences.iter().map(|seq| fetch(&reader, *seq))).await {
                Err(fault) if is_obstacle(&fault) => return Ok(true),
                fetched => fetched?,
            };
            let messages = Vec::from_iter(fetched.into_iter().flatten());
            let Some(last) = messages.last().map(|message| message.stream_seq) else { continue };
            self.deliver_listed(start, replay, cursor, messages).await?;
            cursor = last;
        }
        self.deliver_listed(start, replay, cursor, Vec::new()).await?;
        Ok(true)
    }

    /// Starts a new session if the replay has ended or the settings have changed. A full inbox can hold a batch for long.
    async fn deliver_listed(
        &mut self,
        start: &RecordedStart,
        replay: &Replay,
        cursor: u64,
        messages: Vec<InboundMessage>,
    ) -> Result<(), SessionEnd> {
        let context = self.context;
        context.report_state(ConsumerState::Pulling, "");
        let delivered = tokio::select! {
            delivered = self.deliver_batch(&start.stream, cursor, messages, Some(replay.started_at)) => delivered,
            () = context.changed() => return Err(SessionEnd::Reconnect),
        };
        let running = context.sink.replay().await.map_err(position_error)?;
        let has_ended = running.is_none_or(|running| running.started_at != replay.started_at);
        if has_ended { Err(SessionEnd::Reconnect) } else { delivered }
    }

    /// Ends a replay whose remaining messages have been removed from the stream. Returns whether it has done so.
    ///
    /// If the stream cannot be read, the next new message ends the replay.
    pub(super) async fn end_exhausted_replay(&mut self, start: &RecordedStart) -> Result<bool, SessionEnd> {
        let Some(replay) = &start.replay else { return Ok(false) };
        let reader = StreamReader::new(self.read_context.clone(), start.stream.clone());
        for filter in &self.settings.inbox.filter_subjects {
            if !matches!(reader.first(replay.cursor + 1, filter).await, Ok(None)) {
                return Ok(false);
            }
        }
        self.deliver_batch(&start.stream, replay.cursor, Vec::new(), None).await?;
        Ok(true)
    }

    /// Handles a consumer that could not be deleted, and so cannot go back to the cursor. Only a missing permission
    /// interrupts the replay, because any other error may pass.
    pub(super) async fn on_consumer_kept(&self, fault: RequestError) -> SessionEnd {
        if !matches!(fault, RequestError::Denied { .. }) {
            return fault.into();
        }
        let interrupted = self.context.sink.resume_replay(Some(Interruption::ConsumerKept)).await;
        interrupted.map_or_else(position_error, |_| SessionEnd::Reconnect)
    }
}

/// Returns the message at `seq`, unless the stream has removed it.
async fn fetch(reader: &StreamReader, seq: u64) -> Result<Option<InboundMessage>, RequestError> {
    let next = reader.first_with_payload(seq, ">").await?;
    Ok(next.filter(|message| message.stream_seq == seq))
}
