//! The operator commands on dead letters.

use rusqlite::Transaction;
use serde::Serialize;

use crate::apply::retries::{self, LetterOutcome, Obstacle};
use crate::commands::waiting::RetryState;
use crate::handlers::copier::{Copier, Gap};
use crate::handlers::inboxes::Inboxes;
use crate::rules::fingerprint::Fingerprint;
use crate::store::messages::{self, MessageDetails, OVERTAKEN, StoredMessage};
use crate::store::replay::{self, Replay};
use crate::store::waiting::copies::LaterRows;
use crate::store::{durables, given_up, waiting};
use crate::types::Disposition;
use outboxd_event::inbound::identity::identify;
use outboxd_event::{Millis, text};
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::suggest;

/// The result of retrying a dead letter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DeadLetterRetry {
    pub id: i64,
    /// [`RetryState::Done`], [`RetryState::Queued`] or [`RetryState::Dead`].
    pub state: RetryState,
    /// A description of the result for the operator.
    pub detail: String,
}

/// Retries a dead letter. The dedupe record, the handler's changes and the new state are all written in `tx`. If the
/// handler fails again, the row stays dead with the new reason.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if there is no such row, [`StoreError::Refused`] if it is not dead, its inbox has
/// no position or a replay has yet to reach it, or a database error.
pub fn retry(tx: &Transaction<'_>, inboxes: &Inboxes, id: i64, now: Millis) -> Result<DeadLetterRetry> {
    let letter = messages::load(tx, id)?;
    let StoredMessage { state, durable, stream, message, .. } = &letter;
    if state != "dead" {
        return Err(StoreError::Refused(format!("inbound message {id} is {state}; only dead letters can be retried")));
    }
    let inbox = inboxes.owner_of(tx, durable)?.ok_or_else(|| {
        StoreError::Refused(format!(
            "inbound message {id} was received by the durable consumer {durable:?}, which is no longer configured"
        ))
    })?;
    // The new inbox may turn out to be the old one, which would then lack the event's record.
    if !inbox.unclaimed.is_empty() && durables::holder(tx, &inbox.settings)?.is_none() {
        return Err(StoreError::Refused(format!(
            "inbound message {id} was received by the durable consumer {durable:?}, and the inbox that replaces it has \
             not started; if you have renamed the durable, set inbox.name as `{status}` says",
            status = suggest!(Status)
        )));
    }
    let is_ahead = |replay: Replay| (replay.cursor + 1..=replay.end).contains(&message.stream_seq);
    if replay::read_running(tx, &inbox.settings)?.is_some_and(is_ahead) {
        return Err(StoreError::Refused(format!(
            "a replay has yet to reach inbound message {id}; retry it if it is still listed after the replay"
        )));
    }
    if letter.is_emptied {
        let seq = message.stream_seq;
        let detail =
            format!("its content was not stored, so it cannot be retried; it was message {seq} of stream {stream}");
        return Ok(DeadLetterRetry { id, state: RetryState::Dead, detail });
    }
    let event_type = identify(message).map(|event| event.event_type).unwrap_or_default();
    // A table handler applies no event that a later one has made obsolete.
    let is_overtaken = messages::may_be_overtaken(tx, id)? && inbox.table_target(&event_type).is_none();
    match retries::retry_dead_letter(tx, inbox, &letter, now)? {
        LetterOutcome::Resolved(disposition) => {
            messages::close(tx, id, now)?;
            let is_posted = inbox.http_target(&event_type).is_some();
            let is_waiting = matches!(disposition, Disposition::Waiting(_));
            let state = if is_waiting { RetryState::Queued } else { RetryState::Done };
            Ok(DeadLetterRetry { id, state, detail: describe(&disposition, is_posted, is_overtaken) })
        }
        LetterOutcome::StillDead(obstacle) => {
            let reason = text::sanitize_reason(&explain(obstacle));
            messages::set_reason(tx, id, &reason)?;
            Ok(DeadLetterRetry { id, state: RetryState::Dead, detail: reason })
        }
    }
}

fn describe(disposition: &Disposition, is_posted: bool, is_overtaken: bool) -> String {
    let took_effect = |what: &str| if is_overtaken { format!("{what}; {OVERTAKEN}") } else { what.into() };
    match disposition {
        Disposition::Applied | Disposition::Restored => took_effect("applied"),
        Disposition::Stored => took_effect("stored"),
        Disposition::Waiting(_) if is_posted => took_effect("it will be posted to the application again"),
        Disposition::Waiting(_) => "it will be applied after the earlier events of its aggregate".into(),
        Disposition::Unchanged => "applied; there was nothing to change".into(),
        Disposition::Stale => "skipped, because a later event of its row has been applied".into(),
        Disposition::Skipped => "skipped".into(),
        Disposition::Duplicate => "it has since been applied under another stream sequence".into(),
        Disposition::Dead(cause) => cause.to_string(),
    }
}

fn explain(obstacle: Obstacle) -> String {
    match obstacle {
        Obstacle::NoEvent(cause) => cause.to_string(),
        Obstacle::NoHandler { event_type } => format!("no handler for type {event_type:?}"),
        Obstacle::Failed(reason) => reason,
        Obstacle::Stale => "a newer version has already been applied; discard this message".into(),
    }
}

/// Deletes a dead letter and the copies of its event that wait behind it. Returns the complete row for the audit log.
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
    let source = details.row.source.as_deref();
    if let (Some(row), Some(event_id)) = (waiting::find_by_dead_letter(tx, id)?, &details.row.event_id) {
        LaterRows::default().remove_copies(tx, row, Fingerprint::new(source.unwrap_or_default(), event_id))?;
    }
    messages::delete(tx, id)?;
    copier.record_gap(tx, Gap::Discarded { source, aggregate_type: details.row.aggregate_type.as_deref() })?;
    Ok(details)
}
