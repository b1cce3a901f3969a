//! Operator commands on the inbox's waiting events.

use rusqlite::{Connection, Transaction};

use super::dead_letters::{audit_discard, audit_retry, in_time};
use super::{RowOutcome, RowState};
use outboxd_capture::inline::reconcile::inbound;
use outboxd_copy::TableCopier;
use outboxd_event::Millis;
use outboxd_inbox::commands::browse::WaitingId;
use outboxd_inbox::commands::waiting;
use outboxd_inbox::handlers::inboxes::Inboxes;
use outboxd_inbox::store::waiting::copies::LaterRows;
use outboxd_store::sqlite::error::{Result, StoreError, chain};

/// Leaves an event that does not exist, so that the others proceed.
fn or_left(id: WaitingId, result: Result<RowOutcome>) -> Result<RowOutcome> {
    match result {
        Err(error @ StoreError::NotFound(_)) => Ok(RowOutcome::left(id, chain(&error))),
        result => result,
    }
}

/// Retries events in the given order. The result has a row for each event that was reached [in time](in_time).
pub(super) fn retry(
    tx: &Transaction<'_>,
    inboxes: &Inboxes,
    actor: &str,
    ids: &[WaitingId],
    now: Millis,
) -> Result<Vec<RowOutcome>> {
    let retry_one = |id: WaitingId| {
        let (state, detail) = waiting::retry(tx, inboxes, id, now)?;
        let row = RowOutcome::new(id, state.into(), detail);
        if row.state == RowState::Gone { Ok(row) } else { audit_retry(tx, actor, row) }
    };
    inbound::without_events(tx, || in_time(ids).map(|id| or_left(id, retry_one(id))).collect())
}

pub(super) fn discard(
    tx: &Transaction<'_>,
    inboxes: &Inboxes,
    actor: &str,
    ids: &[WaitingId],
    reason: &str,
    now: Millis,
) -> Result<Vec<RowOutcome>> {
    let mut later_rows = LaterRows::default();
    let mut discard_one = |id: WaitingId| {
        let message = waiting::discard(tx, inboxes, &TableCopier, &mut later_rows, id, now)?;
        audit_discard(tx, actor, RowOutcome::new(id, RowState::Discarded, reason), &message)
    };
    ids.iter().map(|id| or_left(*id, discard_one(*id))).collect()
}

/// Returns what a command that puts waiting events into `state` would do.
///
/// # Errors
/// Fails if the database cannot be read.
pub(crate) fn dry_run(conn: &Connection, ids: &[WaitingId], state: RowState) -> Result<Vec<RowOutcome>> {
    let check = |id| waiting::require(conn, id).map(|()| RowOutcome::new(id, state, RowOutcome::DRY_RUN));
    ids.iter().map(|id| or_left(*id, check(*id))).collect()
}
