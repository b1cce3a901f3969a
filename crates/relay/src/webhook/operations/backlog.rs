//! Discards pending events in order to free the space that they take.
//!
//! A copy of each event in the audit log would need more space than is freed, so only the IDs are recorded.

use rusqlite::{Row, Transaction};
use serde_json::json;

use super::selection::Selection;
use super::{audit_verb, dequeue_everywhere, find_webhook, give_up, select_discard, would_discard_everywhere};
use crate::webhook::store::{self, StoredWebhook};
use outboxd_event::{Millis, Seq};
use outboxd_store::outbox::operations::{self as stream, OperationResult};
use outboxd_store::outbox::{audit, rows, status};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::lock_file;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// The command under which the audit log records such a discard.
pub(super) const COMMAND: &str = "discard --pending";

/// The most events that one transaction moves a position over.
const MAX_PASSED: u32 = 2_000;

/// Like [`discard`](super::discard) or, without a webhook, [`discard_everywhere`](super::discard_everywhere), but writes
/// one audit entry for all events, without their payloads.
///
/// # Errors
/// Refuses a blank `reason`.
pub fn discard_backlog(
    tx: &Transaction<'_>,
    actor: &str,
    webhook: Option<&str>,
    ids: &[String],
    reason: &str,
    even_if_stored: bool,
    now: Millis,
) -> Result<OperationResult> {
    stream::require_reason(reason)?;
    let (seqs, result) = match webhook {
        Some(webhook) => discard_at(tx, webhook, ids, now)?,
        None => delete(tx, ids, even_if_stored)?,
    };
    if let (Some(first), Some(last)) = (seqs.iter().min(), seqs.iter().max()) {
        let detail = json!({"reason": reason, "events": seqs.len(), "first_seq": first, "last_seq": last});
        audit::write(tx, actor, &audit_verb(COMMAND, webhook), &result.done.join(" "), &detail.to_string())?;
    }
    Ok(result)
}

fn delete(tx: &Transaction<'_>, ids: &[String], even_if_stored: bool) -> Result<(Vec<Seq>, OperationResult)> {
    let allowed = would_discard_everywhere(tx, ids, even_if_stored)?;
    let selection = Selection::read(tx, &store::list(tx)?, &allowed.done, |_| Ok(()))?;
    let seqs = selection.seqs();
    let last_modification = rows::last_modification_id(tx)?;
    dequeue_everywhere(tx, &selection)?;
    for seq in &seqs {
        stream::delete_event(tx, *seq)?;
    }
    // A trigger logs each aggregate for the leader, which deletes the entries. The next leader does not need them.
    if !lock_file::has_leader(tx) {
        tx.execute_cached("DELETE FROM outboxd_touched WHERE id > ?1", [last_modification]).step("discard events")?;
    }
    Ok((seqs, allowed))
}

fn discard_at(tx: &Transaction<'_>, name: &str, ids: &[String], now: Millis) -> Result<(Vec<Seq>, OperationResult)> {
    let selection = select_discard(tx, name, ids)?;
    give_up(tx, name, &selection, now)?;
    // Retention removes only events that the position has passed. A webhook that is running moves it by itself.
    let webhook = find_webhook(tx, name)?;
    if !webhook.is_configured || !lock_file::has_leader(tx) {
        pass_discarded(tx, &webhook, now)?;
    }
    Ok((selection.seqs(), selection.into_result()))
}

/// Moves the position over the events right after it that are discarded or do not match the webhook.
fn pass_discarded(tx: &Transaction<'_>, webhook: &StoredWebhook, now: Millis) -> Result<()> {
    const NEXT: &str = "SELECT e.seq, e.event_type, d.state = 'discarded' FROM outbox_events e
        LEFT JOIN outboxd_webhook_deliveries d ON d.webhook = ?1 AND d.seq = e.seq
        WHERE e.seq > ?2 ORDER BY e.seq LIMIT ?3";
    const PASS: &str = "DELETE FROM outboxd_webhook_deliveries
        WHERE webhook = ?1 AND seq > ?2 AND seq <= ?3 AND state = 'discarded'";
    const STEP: &str = "pass discarded events";
    let name = webhook.name.as_str();
    let from = webhook.position;
    let read = |row: &Row<'_>| {
        let is_unmatched = !webhook.may_take(&text(row, 1)?);
        Ok((row.get::<_, Seq>(0)?, row.get::<_, Option<bool>>(2)?.unwrap_or(is_unmatched)))
    };
    let mut statement = tx.prepare_cached(NEXT).step(STEP)?;
    let mut to = from;
    for event in statement.query_map((name, from, MAX_PASSED), read).step(STEP)? {
        let (seq, true) = event.step(STEP)? else { break };
        to = seq;
    }
    store::advance(tx, name, from, to)?;
    tx.execute_cached(PASS, (name, from, to)).step(STEP)?;
    if store::is_summarizing(tx)? {
        status::publish_delivered(tx, from, to, now)?;
    }
    Ok(())
}
