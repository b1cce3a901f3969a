//! The steps of a session's setup that concern a replay.

use super::{RecordedStart, SessionSetup, position_error};
use crate::nats::api::RequestError;
use crate::nats::read::StreamReader;
use crate::nats::reconnect::SessionEnd;
use outboxd_inbox::store::replay::Interruption;

impl SessionSetup<'_> {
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
        self.deliver_batch(&start.stream, replay.cursor, Vec::new()).await?;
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
