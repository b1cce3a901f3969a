//! Stores the events that have used up their attempts, and the messages that are no events.

use super::ApplyJob;
use crate::inbound::identity::{DeadLetterCause, InboundEvent};
use crate::inbox::handlers::copier::Gap;
use crate::inbox::handlers::enforcement::Enforcement;
use crate::inbox::rules::fingerprint::Fingerprint;
use crate::inbox::store::quota::RetainedContent;
use crate::inbox::store::waiting::WaitState;
use crate::inbox::store::{given_up, messages};
use crate::inbox::types::{Disposition, MAX_RETRY_DELAY};
use crate::jetstream::inbound::InboundMessage;
use crate::sqlite::error::Result;
use crate::text;

impl ApplyJob<'_> {
    /// Stores a dead letter that blocks its aggregate. `id` is its row if it is already waiting.
    ///
    /// If the quota would drop its content, the event waits instead, because the later events of its aggregate depend
    /// on it. The limits on waiting events then stop the inbox before the disk is full.
    pub(super) fn hold(
        &mut self,
        message: &InboundMessage,
        event: &InboundEvent<'_>,
        aggregate: &str,
        (id, failures): (Option<i64>, u32),
        cause: &DeadLetterCause,
    ) -> Result<Disposition> {
        if !self.inbox.quota.has_room(self.tx, message, self.now)? {
            let is_behind = id.is_none() && self.must_wait(Some(aggregate))?;
            let retry_at = if is_behind { None } else { self.later(MAX_RETRY_DELAY) };
            let reason = format!("the space for dead letters is used up; {cause}");
            return self.defer(
                message,
                id,
                Some(aggregate),
                WaitState { retry_at, failures, reason, dead_letter: None },
            );
        }
        let dead_letter = self.store_dead_letter(message, Some(event), cause)?;
        let wait = WaitState { retry_at: None, failures, reason: cause.to_string(), dead_letter };
        self.defer(message, id, Some(aggregate), wait)?;
        Ok(Disposition::Dead(cause.clone()))
    }

    /// Stores as much of a dead letter as the quota allows, and returns its id if it has a row.
    pub(super) fn store_dead_letter(
        &mut self,
        message: &InboundMessage,
        event: Option<&InboundEvent<'_>>,
        cause: &DeadLetterCause,
    ) -> Result<Option<i64>> {
        let retained = self.inbox.quota.reserve(self.tx, message, self.now)?;
        let is_emptied = retained != RetainedContent::Full;
        self.result.emptied += u64::from(is_emptied);
        if let Some(event) = event.map(Fingerprint::of) {
            if is_emptied {
                given_up::record(self.tx, &self.inbox.settings.durable, event)?;
            } else if let Some(listed) = &mut self.listed {
                listed.insert(event);
            }
        }
        if is_emptied
            && self.is_copy
            && let Some(event) = event
        {
            let gap = Gap::Discarded { source: Some(&event.source), aggregate_type: event.aggregate_type.as_deref() };
            self.copies.note_gap(self.tx, gap)?;
        }
        if retained == RetainedContent::Nothing {
            return Ok(None);
        }
        let reason = text::sanitize_reason(&cause.to_string());
        // The application may have a trigger for dead letters.
        self.enforcement.set(Enforcement::FULL)?;
        messages::insert(self.tx, self.context(message).received(), event, Some(&reason), is_emptied).map(Some)
    }
}
