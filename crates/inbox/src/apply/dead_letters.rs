//! Stores the events that have used up their attempts, and the messages that are no events.

use super::ApplyJob;
use super::process::Candidate;
use crate::handlers::copier::{self, Gap};
use crate::handlers::enforcement::Enforcement;
use crate::rules::fingerprint::Fingerprint;
use crate::store::quota::RetainedContent;
use crate::store::{given_up, messages, position};
use crate::types::{Disposition, MAX_RETRY_DELAY, OnFailedPolicy, Wait};
use outboxd_event::inbound::identity::{DeadLetterCause, InboundEvent};
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::text;
use outboxd_store::sqlite::error::Result;

impl ApplyJob<'_> {
    /// Returns whether the event's dead letter holds its aggregate.
    pub(super) fn should_hold(&self, event: &InboundEvent<'_>, cause: &DeadLetterCause) -> bool {
        match self.inbox.settings.on_failed {
            OnFailedPolicy::Hold => true,
            OnFailedPolicy::Skip => false,
            OnFailedPolicy::Auto => {
                let is_resync_marker = copier::announced_type(event).is_some();
                let is_for_table = is_resync_marker || self.inbox.table_target(&event.event_type).is_some();
                !is_for_table && !matches!(cause, DeadLetterCause::Unmatched(_))
            }
        }
    }

    /// Stores a dead letter that holds its aggregate.
    ///
    /// If the quota would drop its content, the event waits instead, because the later events of its aggregate depend
    /// on it. The limits on waiting events then stop the inbox before the disk is full.
    pub(super) fn hold(&mut self, candidate: &Candidate<'_>, cause: &DeadLetterCause) -> Result<Disposition> {
        let failures = candidate.origin.failures();
        if !self.inbox.quota.has_room(self.tx, candidate.message, self.now)? {
            let reason = format!("the space for dead letters is used up; {cause}");
            let retry = Wait::retry(self.now, MAX_RETRY_DELAY, &reason);
            let wait = if self.is_behind(candidate)? { Wait::Behind } else { retry };
            return self.defer(candidate, failures, wait);
        }
        if let Some(letter) = self.store_dead_letter(candidate.message, Some(candidate.event), cause)? {
            let reason = text::sanitize_reason(&cause.to_string());
            self.defer(candidate, failures, Wait::Held { letter, reason })?;
        }
        Ok(Disposition::Dead(cause.clone()))
    }

    /// Stores as much of a dead letter as the quota allows, and returns its id if it has a row.
    pub(super) fn store_dead_letter(
        &mut self,
        message: &InboundMessage,
        event: Option<&InboundEvent<'_>>,
        cause: &DeadLetterCause,
    ) -> Result<Option<i64>> {
        // A waiting event can fail before a renamed durable has had its first session.
        position::record_name(self.tx, &self.inbox.settings)?;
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
