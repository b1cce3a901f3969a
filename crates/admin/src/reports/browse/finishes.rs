//! What has become of the events that a webhook has finished.

use rusqlite::Connection;

use outboxd_event::Seq;
use outboxd_relay::webhook::event_state::EventState;
use outboxd_relay::webhook::operations::RecentDiscards;
use outboxd_relay::webhook::store::StoredWebhook;
use outboxd_relay::webhook::store::outcomes::{DeliveryOutcome, Finish, Outcomes};
use outboxd_store::sqlite::error::Result;

/// The state of an event at a webhook, with its outcome if it is finished.
pub(super) struct ResolvedState {
    pub(super) state: EventState,
    pub(super) finish: Option<Finish>,
}

impl ResolvedState {
    pub(super) fn outcome(&self) -> Option<DeliveryOutcome> {
        self.finish.map(|finish| finish.outcome)
    }

    /// Returns whether its status is `published` although it was left out.
    pub(super) fn is_filtered(&self) -> bool {
        self.state == EventState::Done && self.outcome() == Some(DeliveryOutcome::Filtered)
    }
}

/// Finds the outcomes at one webhook. It is valid within one snapshot.
pub(super) struct Finishes<'a> {
    conn: &'a Connection,
    webhook: String,
    position: Seq,
    outcomes: Outcomes,
    /// Read for the first event without a recorded outcome.
    discards: Option<RecentDiscards>,
}

impl<'a> Finishes<'a> {
    pub(super) fn read(conn: &'a Connection, webhook: &StoredWebhook) -> Result<Self> {
        let outcomes = Outcomes::read(conn, &webhook.name)?;
        Ok(Self { conn, webhook: webhook.name.clone(), position: webhook.position, outcomes, discards: None })
    }

    pub(super) fn resolve(&mut self, mut state: EventState, seq: Seq, event_id: &str) -> Result<ResolvedState> {
        let undated = |outcome| Finish { outcome, at: None };
        let finish = match state {
            EventState::Done => match self.outcomes.of(self.conn, seq)? {
                Some(finish) => Some(finish),
                None if self.is_audited_discard(seq, event_id)? => Some(undated(DeliveryOutcome::Discarded)),
                None => Some(undated(DeliveryOutcome::Unknown)),
            },
            EventState::Discarded => {
                let recorded = self.outcomes.of(self.conn, seq)?;
                let discard = recorded.filter(|finish| finish.outcome == DeliveryOutcome::Discarded);
                Some(discard.unwrap_or(undated(DeliveryOutcome::Discarded)))
            }
            // `event_types` may have changed since.
            EventState::Unmatched if seq <= self.position => self.outcomes.of(self.conn, seq)?,
            _ => None,
        };
        let is_discarded = finish.is_some_and(|finish| finish.outcome == DeliveryOutcome::Discarded);
        if state == EventState::Done && is_discarded {
            state = EventState::Discarded;
        }
        Ok(ResolvedState { state, finish })
    }

    fn is_audited_discard(&mut self, seq: Seq, event_id: &str) -> Result<bool> {
        let discards = match &mut self.discards {
            Some(discards) => discards,
            unread => unread.insert(RecentDiscards::read(self.conn, &self.webhook)?),
        };
        Ok(discards.contains(seq, event_id))
    }
}
