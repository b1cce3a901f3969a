//! The operator commands on waiting events. Both keep the order within an aggregate: only its oldest event can be
//! retried, and discarding an event moves no other event ahead of an earlier one.

use rusqlite::{Connection, Transaction};
use serde::Serialize;

use crate::apply::retries;
use crate::commands::browse::{self, WaitingDetails, WaitingId};
use crate::handlers::copier::{Copier, Gap};
use crate::handlers::inboxes::Inboxes;
use crate::rules::fingerprint::Fingerprint;
use crate::store::waiting::copies::LaterRows;
use crate::store::{given_up, waiting};
use crate::types::{Disposition, Wait};
use outboxd_event::Millis;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "change a waiting inbound event";

/// What became of a retried event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RetryState {
    /// Its handler has processed it.
    Done,
    /// It is queued for HTTP delivery or, if it was a dead letter, behind an earlier event.
    Queued,
    /// It had already stopped waiting, usually because the daemon retried it first.
    Gone,
    /// It has become a dead letter.
    Dead,
    /// It still waits.
    Left,
}

/// Runs the current handler of a waiting event. Returns the new state and a description for the operator.
///
/// A failure updates the reason, but does not count towards `max_deliver`.
///
/// # Errors
/// Returns `NotFound` if there never was such an event, and `Refused` if its handler rolled back the transaction.
pub fn retry(tx: &Transaction<'_>, inboxes: &Inboxes, id: WaitingId, now: Millis) -> Result<(RetryState, String)> {
    const EXISTED: &str = "SELECT 1 FROM sqlite_sequence WHERE name = 'outboxd_inbox_waiting' AND ?1 BETWEEN 1 AND seq";
    let Some(waiter) = waiting::get(tx, id.0)? else {
        let existed = tx.exists(EXISTED, [id.0]).step(STEP)?;
        return if existed {
            Ok((RetryState::Gone, "it is no longer waiting".into()))
        } else {
            Err(browse::not_found(id))
        };
    };
    let left = |detail| Ok((RetryState::Left, detail));
    let row = browse::show(tx, inboxes, id, now)?.row;
    if let Some(head) = row.behind {
        let head = if head.starts_with('w') { head } else { format!("dead letter {head}") };
        return left(format!("it is behind {head} in its aggregate; retry or discard {head} first"));
    }
    let Some(inbox) = inboxes.by_stored_name(&row.inbox) else {
        return left("the inbox that received it is no longer configured".into());
    };
    // It must not become a dead letter, because an embedding program may have a function for it.
    if row.handler.is_none() {
        return left(format!("no handler for type {:?}", row.event_type));
    }
    let done = |detail: &str| Ok((RetryState::Done, detail.into()));
    match retries::retry_now(tx, inbox, waiter, now)? {
        Disposition::Waiting(Wait::Delivery) => {
            Ok((RetryState::Queued, "the daemon will post it to the application".into()))
        }
        Disposition::Waiting(wait) => left(wait.reason().unwrap_or_default().into()),
        Disposition::Dead(cause) => Ok((RetryState::Dead, cause.to_string())),
        Disposition::Stored => done("stored"),
        Disposition::Skipped => done("skipped"),
        Disposition::Duplicate => done("it had already been applied"),
        Disposition::Stale | Disposition::Unchanged => done("applied; there was nothing to change"),
        Disposition::Applied | Disposition::Restored => done("applied"),
    }
}

/// Deletes a waiting event and its later copies. Returns it for the audit log.
///
/// # Errors
/// Returns `NotFound` if no such event is waiting.
pub fn discard(
    tx: &Transaction<'_>,
    inboxes: &Inboxes,
    copier: &dyn Copier,
    later_rows: &mut LaterRows,
    id: WaitingId,
    now: Millis,
) -> Result<WaitingDetails> {
    let details = browse::show(tx, inboxes, id, now)?;
    let source = details.row.source.as_deref();
    let event = details.row.event_id.as_ref().map(|event_id| Fingerprint::new(source.unwrap_or_default(), event_id));
    if let Some(event) = event {
        later_rows.remove_copies(tx, id.0, event)?;
    }
    waiting::remove(tx, id.0)?;
    if let (Some(inbox), Some(event)) = (inboxes.by_stored_name(&details.row.inbox), event) {
        given_up::record(tx, &inbox.settings.durable, event)?;
    }
    copier.record_gap(tx, Gap::Discarded { source, aggregate_type: details.row.aggregate_type.as_deref() })?;
    Ok(details)
}

/// Checks that an event is waiting, for a dry run.
///
/// # Errors
/// Returns `NotFound` if it is not.
pub fn require(conn: &Connection, id: WaitingId) -> Result<()> {
    const SQL: &str = "SELECT 1 FROM outboxd_inbox_waiting WHERE id = ?1 AND letter IS NULL";
    if conn.exists(SQL, [id.0]).step(STEP)? { Ok(()) } else { Err(browse::not_found(id)) }
}
