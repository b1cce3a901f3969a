//! Checks a stream to which `inbox.stream` has been changed, before the inbox reads it from its beginning.
//!
//! The stream may have events that the inbox has applied from the old one. Their deduplication records prevent a repeat,
//! unless those records have expired. A stream with several sources has its old events anywhere, so all of it is read.

use super::SessionSetup;
use crate::nats::api::StreamInfo;
use crate::nats::consume::plan::ChangedStream;
use crate::nats::read::{StreamEntry, StreamReader};
use crate::nats::reconnect::SessionEnd;
use outboxd_event::jetstream::subject;
use outboxd_inbox::rules::expiry::ExpiryHorizon;

/// How far a stream is known to have no such event. The check continues there after a lost connection.
#[derive(Debug, Default)]
pub(super) struct CheckedPrefix {
    stream_created: String,
    last_seq: u64,
}

impl SessionSetup<'_> {
    /// Ends the session if an event after the sequence `start_after` may have lost its record.
    pub(super) async fn check_stream_change(
        &mut self,
        stream: &StreamInfo,
        start_after: u64,
        change: &ChangedStream,
    ) -> Result<(), SessionEnd> {
        let inbox = &self.settings.inbox;
        let horizon = ExpiryHorizon::of_deleted_records(Some(change.unrecorded_until));
        let reader = StreamReader::new(self.read_context.clone(), stream.clone()).with_payloads();
        let checked = &mut self.history.checked;
        if checked.stream_created != stream.created {
            *checked = CheckedPrefix { stream_created: stream.created.clone(), last_seq: start_after };
        }
        while checked.last_seq < stream.state.last_seq {
            let mut has_old_event = false;
            let examine = |StreamEntry { message, .. }| {
                let is_wanted = inbox.filter_subjects.iter().any(|filter| subject::matches(filter, &message.subject));
                has_old_event |= is_wanted && horizon.may_have_expired(&message);
            };
            match reader.page(checked.last_seq + 1..=stream.state.last_seq, examine).await {
                Ok(next) if !has_old_event => checked.last_seq = next - 1,
                Ok(_) => return Err(change.refusal(inbox, stream, "has").into()),
                Err(fault) if fault.is_refusal() => {
                    let finding = format!("cannot be checked ({fault}) for");
                    return Err(change.refusal(inbox, stream, &finding).into());
                }
                Err(fault) => return Err(fault.into()),
            }
        }
        Ok(())
    }
}
