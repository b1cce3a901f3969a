//! Decides which handler gets an event, if any does.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Instant;

use super::ApplyJob;
use crate::handlers::copier;
use crate::handlers::{self, Handler};
use crate::rules::fingerprint::Fingerprint;
use crate::store::given_up;
use crate::types::{Disposition, HandlerAction, TableTarget, UnmatchedPolicy};
use outboxd_event::inbound::identity::{DeadLetterCause, InboundEvent, identify};
use outboxd_event::jetstream::first_stored;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::limits;
use outboxd_store::sqlite::error::Result;

/// What becomes of an event.
pub(super) enum Route {
    Run(Arc<dyn Handler>),
    /// No handler runs.
    Done(Disposition),
    /// The event was stored for a handler that is gone, which may be a typo in the configuration.
    AwaitHandler,
}

impl ApplyJob<'_> {
    /// Returns the route of an event that has just arrived, or that `is_waiting`.
    pub(super) fn route(
        &mut self,
        event: &InboundEvent<'_>,
        message: &InboundMessage,
        is_waiting: bool,
    ) -> Result<Route> {
        let inbox = self.inbox;
        let settings = &self.inbox.settings;
        let table_target = |event_type: &str| self.is_copy.then(|| inbox.table_target(event_type)).flatten();
        let target = table_target(&event.event_type);
        if inbox.skips_as_own(event) {
            if let Some(target) = target {
                self.copies.note_own_event(self.tx, event, message, target)?;
            }
            self.result.skipped.own += 1;
            return Ok(Route::Done(Disposition::Skipped));
        }
        // The markers of a resync are meant for the table handler of its rows, and for no other handler.
        if let Some(rows) = copier::announced_type(event) {
            let run = |target: &TableTarget| Route::Run(inbox.copier.marker_handler(target));
            return Ok(table_target(&rows).map_or(Route::Done(Disposition::Skipped), run));
        }
        let matching = inbox.handler(&event.event_type);
        if is_waiting && matching.is_none() && settings.unmatched == UnmatchedPolicy::Skip {
            return Ok(Route::AwaitHandler);
        }
        let handler = matching.filter(|handler| handler.accepts(self.tx, event));
        if self.is_copy && (handler.is_none() || target.is_none()) {
            self.copies.note_other_event(self.tx, event)?;
        }
        match handler {
            Some(handler) => Ok(Route::Run(Arc::clone(handler))),
            None => self.route_unmatched(event, message),
        }
    }

    fn route_unmatched(&mut self, event: &InboundEvent<'_>, message: &InboundMessage) -> Result<Route> {
        let settings = &self.inbox.settings;
        self.result.unmatched += 1;
        let types = &mut self.result.unmatched_types;
        if types.len() < limits::INBOX_UNMATCHED_TYPES && !types.contains(&*event.event_type) {
            types.insert(event.event_type.to_string());
        }
        Ok(match settings.unmatched {
            UnmatchedPolicy::Skip => {
                // The position does not cover the original of a refilled event, which may still return.
                if message.headers.contains(first_stored::HEADER) {
                    given_up::record(self.tx, &settings.durable, Fingerprint::of(event))?;
                }
                self.result.skipped.unmatched += 1;
                Route::Done(Disposition::Skipped)
            }
            UnmatchedPolicy::Store => Route::Run(handlers::for_action("*", &HandlerAction::Store, self.inbox.copier)),
            UnmatchedPolicy::Dead => {
                Route::Done(Disposition::Dead(DeadLetterCause::Unmatched(event.event_type.to_string())))
            }
        })
    }

    /// Returns whether the sender has published the event again because a stream had lost it, and this consumer has
    /// given the event up. The sender's replay is not recognized, because an operator has asked for it.
    pub(super) fn is_refill_given_up(&mut self, message: &InboundMessage, event: &InboundEvent<'_>) -> Result<bool> {
        Ok(message.headers.contains(first_stored::HEADER) && self.is_given_up(event)?)
    }

    pub(super) fn is_message_given_up(&mut self, message: &InboundMessage) -> Result<bool> {
        identify(message).map_or(Ok(false), |event| self.is_given_up(&event))
    }

    fn is_given_up(&mut self, event: &InboundEvent<'_>) -> Result<bool> {
        let settings = &self.inbox.settings;
        if self.listed.is_none() {
            let began = Instant::now();
            self.listed = Some(given_up::GivenUpEvents::read(self.tx, settings)?);
            // A long list must not use up the budget of every transaction.
            self.started += began.elapsed();
        }
        let event = Fingerprint::of(event);
        self.listed.as_ref().map_or(Ok(false), |listed| listed.contains(self.tx, event))
    }
}

/// Removes the header of a refill from an event that an operator has asked for. With the header, a waiting event would
/// be dropped if the inbox had once given it up.
pub(super) fn without_refill_header(message: &InboundMessage) -> Cow<'_, InboundMessage> {
    if !message.headers.contains(first_stored::HEADER) {
        return Cow::Borrowed(message);
    }
    let headers = message.headers.iter().filter(|(name, _)| *name != first_stored::HEADER).collect();
    Cow::Owned(InboundMessage { headers, ..message.clone() })
}
