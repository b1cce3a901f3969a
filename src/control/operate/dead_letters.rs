//! Operator commands on the inbox's dead letters.

use std::time::Instant;

use rusqlite::{Connection, Transaction};
use serde::Serialize;

use super::outcome::RowId;
use super::{RowOutcome, RowState};
use crate::control::protocol;
use outboxd_capture::inline::reconcile::inbound;
use outboxd_copy::TableCopier;
use outboxd_event::Millis;
use outboxd_event::limits::INBOX_SHORT_TRANSACTION_TIME;
use outboxd_inbox::commands::dead_letters;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_inbox::store::messages;
use outboxd_store::outbox::{audit, operations};
use outboxd_store::sqlite::error::{Result, StoreError, chain};

/// Yields the first ID, and the following ones until a retry's transaction has used its time.
pub(super) fn in_time<I: Copy>(ids: &[I]) -> impl Iterator<Item = I> {
    let started = Instant::now();
    let is_in_time = move |index: usize| index == 0 || started.elapsed() < INBOX_SHORT_TRANSACTION_TIME;
    ids.iter().enumerate().take_while(move |(index, _)| is_in_time(*index)).map(|(_, id)| *id)
}

/// Retries dead letters in the given order. The result has a row for each that was reached [in time](in_time).
pub(super) fn retry(
    tx: &Transaction<'_>,
    inboxes: &Inboxes,
    actor: &str,
    ids: &[i64],
    now: Millis,
) -> Result<Vec<RowOutcome>> {
    if inboxes.is_empty() {
        let why = "the inbox has no handlers in this configuration; add [[inbox.handler]]";
        return Err(StoreError::NotFound(why.into()));
    }
    let retry_one = |id| {
        let retried = dead_letters::retry(tx, inboxes, id, now)?;
        audit_retry(tx, actor, RowOutcome::new(id, retried.state.into(), retried.detail))
    };
    // This wraps the whole list, because an error that escapes from it must abort the transaction.
    inbound::without_events(tx, || for_each(tx, in_time(ids), retry_one))
}

pub(super) fn discard(tx: &Transaction<'_>, actor: &str, ids: &[i64], reason: &str) -> Result<Vec<RowOutcome>> {
    for_each(tx, ids.iter().copied(), |id| {
        audit_discard(
            tx,
            actor,
            RowOutcome::new(id, RowState::Discarded, reason),
            &dead_letters::discard(tx, &TableCopier, id)?,
        )
    })
}

/// Applies `change` to each dead letter. One that is missing or rejected is left, and the others proceed.
fn for_each(
    tx: &Transaction<'_>,
    ids: impl Iterator<Item = i64>,
    change: impl Fn(i64) -> Result<RowOutcome>,
) -> Result<Vec<RowOutcome>> {
    let changed = ids.map(|id| match change(id) {
        // If a handler has rolled back the transaction, nothing was changed and the error is returned.
        Err(error @ (StoreError::NotFound(_) | StoreError::Refused(_))) if !tx.is_autocommit() => {
            Ok(RowOutcome::left(id, chain(&error)))
        }
        result => result,
    });
    changed.collect()
}

/// Returns what a command that puts dead letters into `state` would do.
///
/// # Errors
/// Fails if the database cannot be read.
pub(crate) fn dry_run(conn: &Connection, ids: &[i64], state: RowState) -> Result<Vec<RowOutcome>> {
    let mut rows = RowOutcome::list(operations::select_dead_letters(conn, ids)?, state, true);
    for row in rows.iter_mut().filter(|row| row.state == RowState::Done) {
        if let RowId::Number(id) = row.id
            && messages::may_be_overtaken(conn, id)?
        {
            row.detail = format!("{}; {}", row.detail, messages::OVERTAKEN);
        }
    }
    Ok(rows)
}

/// Records the retry of an inbound message, and returns its row. Its error is left out, because that may quote the
/// payload, and an erasure could not tell whose it is once the message is gone.
pub(super) fn audit_retry(tx: &Transaction<'_>, actor: &str, row: RowOutcome) -> Result<RowOutcome> {
    let has_error = matches!(row.state, RowState::Dead | RowState::Left);
    let detail = if has_error { row.state.to_string() } else { format!("{}: {}", row.state, row.detail) };
    audit::write(tx, actor, "inbox retry", &row.id.to_string(), &detail)?;
    Ok(row)
}

/// Records a discarded message, including its payload, and returns its row, whose detail is the reason.
pub(super) fn audit_discard(
    tx: &Transaction<'_>,
    actor: &str,
    row: RowOutcome,
    message: &impl Serialize,
) -> Result<RowOutcome> {
    #[derive(Serialize)]
    struct Detail<'a, M> {
        reason: &'a str,
        message: M,
    }
    let detail = protocol::to_json(&Detail { reason: &row.detail, message });
    audit::write(tx, actor, "inbox discard", &row.id.to_string(), &detail.to_string())?;
    Ok(row)
}
