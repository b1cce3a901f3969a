//! The operator commands on dead letters.

use rusqlite::Transaction;
use serde::Serialize;

use crate::event::Millis;
use crate::inbound::identity::{InboundEvent, identify};
use crate::inbox::apply::ApplyJob;
use crate::inbox::commands::waiting::RetryState;
use crate::inbox::handlers::HandlerError;
use crate::inbox::handlers::copier::{Copier, Gap};
use crate::inbox::handlers::inboxes::{Inbox, Inboxes};
use crate::inbox::rules::fingerprint::aggregate_key;
use crate::inbox::store::messages::{self, MessageDetails, OVERTAKEN, StoredMessage};
use crate::inbox::store::replay::{self, Replay};
use crate::inbox::store::waiting::{self, WaitState};
use crate::inbox::store::{given_up, position};
use crate::inbox::types::Disposition;
use crate::jetstream::inbound::InboundMessage;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::text;

/// The result of retrying a dead letter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DeadLetterRetry {
    pub id: i64,
    /// [`RetryState::Done`] or [`RetryState::Dead`].
    pub state: RetryState,
    /// A description of the result for the operator.
    pub detail: String,
}

/// Retries a dead letter. The dedupe record, the handler's changes and the new state are all written in `tx`. If the
/// handler fails again, the row stays dead with the new reason.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if there is no such row, [`StoreError::Refused`] if it is not dead or a replay has
/// yet to reach it, or a database error.
pub fn retry(tx: &Transaction<'_>, inboxes: &Inboxes, id: i64, now: Millis) -> Result<DeadLetterRetry> {
    let StoredMessage { state, durable, stream, message, is_emptied } = messages::load(tx, id)?;
    if state != "dead" {
        return Err(StoreError::Refused(format!("inbound message {id} is {state}; only dead letters can be retried")));
    }
    let inbox = inboxes.for_stored_message(&durable).ok_or_else(|| {
        StoreError::Refused(format!(
            "inbound message {id} was received by the durable consumer {durable:?}, which is no longer configured"
        ))
    })?;
    let is_ahead = |replay: Replay| (replay.cursor + 1..=replay.end).contains(&message.stream_seq);
    if replay::read_running(tx, &inbox.settings)?.is_some_and(is_ahead) {
        return Err(StoreError::Refused(format!(
            "a replay has yet to reach inbound message {id}; retry it if it is still listed after the replay"
        )));
    }
    if is_emptied {
        let seq = message.stream_seq;
        let detail =
            format!("its content was not stored, so it cannot be retried; it was message {seq} of stream {stream}");
        return Ok(DeadLetterRetry { id, state: RetryState::Dead, detail });
    }
    let is_overtaken = messages::may_be_overtaken(tx, id)?;
    match reapply(tx, inbox, id, (&stream, &message), is_overtaken, now)? {
        Ok(detail) => {
            messages::close(tx, id, now)?;
            Ok(DeadLetterRetry { id, state: RetryState::Done, detail })
        }
        Err(reason) => {
            let reason = text::sanitize_reason(&reason);
            messages::set_reason(tx, id, &reason)?;
            Ok(DeadLetterRetry { id, state: RetryState::Dead, detail: reason })
        }
    }
}

/// Applies the message of a dead letter. The inner result is the detail on success, or the reason it stays dead.
fn reapply(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    dead_letter: i64,
    (stream, message): (&str, &InboundMessage),
    is_overtaken: bool,
    now: Millis,
) -> Result<std::result::Result<String, String>> {
    const STEP: &str = "retry a dead letter";
    let event = match identify(message) {
        Ok(event) => event,
        Err(cause) => return Ok(Err(cause.to_string())),
    };
    let Some(handler) = inbox.handler(&event.event_type) else {
        return Ok(Err(format!("no handler for type {:?}", event.event_type)));
    };
    tx.execute_batch("SAVEPOINT outboxd_letter").step(STEP)?;
    waiting::move_to_inbox(tx, dead_letter, inbox.name())?;
    let job = ApplyJob::new(tx, inbox, stream.into(), now)?;
    let attempt = job.attempt(message, &event, &**handler)?;
    job.finish_copies()?;
    drop(job);
    if let Ok(disposition @ (Disposition::Applied | Disposition::Stored | Disposition::Unchanged)) = &attempt {
        position::update_counters(tx, &inbox.settings.durable, std::slice::from_ref(disposition), 0)?;
    }
    let is_table = inbox.table_target(&event.event_type).is_some();
    // A table handler applies no event that a later one has made obsolete.
    let took_effect = |what: &str| if is_overtaken && !is_table { format!("{what}; {OVERTAKEN}") } else { what.into() };
    let result = match attempt {
        Ok(Disposition::Applied) => Ok(took_effect("applied")),
        Ok(Disposition::Stored) => Ok(took_effect("stored")),
        Ok(Disposition::Unchanged) => Ok("applied; there was nothing to change".to_owned()),
        // The table handler knows that the event is obsolete, which another handler only presumes.
        Ok(Disposition::Stale) if is_table => {
            Ok("skipped, because a later event of its row has been applied".to_owned())
        }
        Ok(Disposition::Skipped) | Err(HandlerError::LeftOut) => Ok("skipped".to_owned()),
        Ok(Disposition::Stale) => Err("a newer version has already been applied; discard this message".to_owned()),
        Ok(_) => Ok("it has since been applied under another stream sequence".to_owned()),
        Err(HandlerError::Store(error)) => return Err(error),
        Err(HandlerError::Failed(reason) | HandlerError::Blocked(reason)) => Err(reason),
        Err(HandlerError::NeedsHttpDelivery) => {
            requeue_for_delivery(tx, inbox, dead_letter, (stream, message), &event, now)?;
            Ok(took_effect("it will be posted to the application again"))
        }
    };
    if result.is_err() {
        tx.execute_batch("ROLLBACK TO outboxd_letter").step(STEP)?;
    }
    tx.execute_batch("RELEASE outboxd_letter").step(STEP)?;
    Ok(result)
}

/// Queues a dead letter for HTTP delivery. If it blocks its aggregate, it keeps its position. Otherwise it goes behind
/// the aggregate's waiting events.
fn requeue_for_delivery(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    dead_letter_id: i64,
    message: (&str, &InboundMessage),
    event: &InboundEvent<'_>,
    now: Millis,
) -> Result<()> {
    let row = waiting::find_by_dead_letter(tx, dead_letter_id)?;
    let aggregate = aggregate_key(event);
    let is_behind = match row {
        Some(row) => waiting::has_predecessor(tx, row)?,
        None => aggregate.is_some() && waiting::exists(tx, inbox.name(), aggregate.as_deref())?,
    };
    let retry_at = (!is_behind).then_some(waiting::AWAITING_DELIVERY);
    let wait = WaitState { retry_at, failures: 0, reason: String::new(), dead_letter: None };
    waiting::upsert(tx, inbox.name(), row, aggregate.as_deref(), message, &wait, now)
}

/// Deletes a dead letter and returns the complete row for the audit log.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if there is no such row, and [`StoreError::Refused`] if it is not dead.
pub fn discard(tx: &Transaction<'_>, copier: &dyn Copier, id: i64) -> Result<MessageDetails> {
    let details = messages::show(tx, id)?;
    if details.row.state != "dead" {
        let state = &details.row.state;
        return Err(StoreError::Refused(format!(
            "inbound message {id} is {state}; only dead letters can be discarded"
        )));
    }
    given_up::record_dead_letter(tx, id)?;
    messages::delete(tx, id)?;
    let source = details.row.source.as_deref();
    copier.record_gap(tx, Gap::Discarded { source, aggregate_type: details.row.aggregate_type.as_deref() })?;
    Ok(details)
}
