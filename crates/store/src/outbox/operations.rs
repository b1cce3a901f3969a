//! Retries and discards events for an operator. See also [`super::replay`] and [`super::pause`].
//!
//! # Invariants
//!
//! - A change commits together with its audit entry.
//! - A discarded event is never published afterwards, so a row that the relay has leased cannot be discarded.
//! - The audit entry of a discard contains the payload.
//! - A row that cannot be changed is reported with the reason, and does not affect the others.

use std::collections::HashSet;

use rusqlite::{Connection, Row, Transaction};
use serde::Serialize;

use crate::outbox::rows::StoredText;
use crate::outbox::{audit, floors, lease, reconcile, status};
use crate::schema::webhooks;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::lock_file;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values;
use crate::suggest;
use outboxd_event::text::count;
use outboxd_event::{Millis, Seq};

/// The number of events that one audit entry names.
pub const MAX_AUDITED_IDS: usize = 100;

/// Why a published event is not discarded.
pub const ALREADY_PUBLISHED: &str = "it is published, and retention will remove it; if its id or version blocks \
    another event, remove it now with --even-if-stored";

/// The result of an operation on several rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OperationResult<Id = String> {
    /// Rows that were changed.
    pub done: Vec<Id>,
    /// Rows that were skipped, each with the reason.
    pub left: Vec<(Id, String)>,
}

/// Resets failed events to pending, due immediately and with no attempts counted. An event that reuses a version is then
/// sent as it is.
pub fn retry(tx: &Transaction<'_>, actor: &str, ids: &[String]) -> Result<OperationResult> {
    const SEQ: &str = "SELECT seq FROM outbox_events WHERE event_id = ?1";
    const STEP: &str = "set events to pending";
    let changed = would_retry(tx, ids)?;
    for id in &changed.done {
        let id = StoredText::event_id(tx, id).step(STEP)?;
        floors::accept_reuse(tx, tx.fetch_one(SEQ, [&id], |row| row.get(0)).step(STEP)?)?;
        status::retry(tx, &id)?;
    }
    write_audit(tx, actor, "events retry", &changed)?;
    Ok(changed)
}

/// Returns what [`retry`] would do.
pub fn would_retry(conn: &Connection, ids: &[String]) -> Result<OperationResult> {
    partition_events(conn, ids, "SELECT status FROM outbox_events WHERE event_id = ?1", |row| {
        let status: String = row.get(0)?;
        Ok((status != "failed").then(|| format!("it is {status}, not failed")))
    })
}

/// Makes pending events that the stream has rejected due immediately. They keep their attempts and their error.
pub fn end_backoff(tx: &Transaction<'_>, actor: &str, ids: &[String]) -> Result<OperationResult> {
    const SQL: &str = "UPDATE outbox_events SET available_at = created_at WHERE event_id = ?1";
    let changed = would_end_backoff(tx, ids)?;
    for id in &changed.done {
        StoredText::event_id(tx, id).and_then(|id| tx.execute_cached(SQL, [id])).step("make events due")?;
    }
    write_audit(tx, actor, "events retry", &changed)?;
    Ok(changed)
}

/// Returns what [`end_backoff`] would do. Until the first attempt, `available_at` is the application's schedule.
pub fn would_end_backoff(conn: &Connection, ids: &[String]) -> Result<OperationResult> {
    const SQL: &str = "SELECT status = 'pending' AND attempt_count > 0 FROM outbox_events WHERE event_id = ?1";
    partition_events(conn, ids, SQL, |row| Ok((!row.get::<_, bool>(0)?).then_some("it is not waiting for a retry")))
}

/// Splits events into those that can be changed and those that cannot. `sql` selects an event by its ID, and
/// `skip_reason` returns why that row cannot be changed, if so.
pub(crate) fn partition_events<Reason: Into<String>>(
    conn: &Connection,
    ids: &[String],
    sql: &str,
    skip_reason: impl Fn(&Row<'_>) -> rusqlite::Result<Option<Reason>>,
) -> Result<OperationResult> {
    let mut changed = OperationResult::default();
    let mut seen = HashSet::new();
    for id in ids {
        match StoredText::event_id(conn, id)
            .and_then(|id| conn.fetch_optional(sql, [id], &skip_reason))
            .step("read an event")?
        {
            None => changed.left.push((id.clone(), "there is no such event".into())),
            // Ignore a repeated ID.
            Some(_) if !seen.insert(id) => {}
            Some(Some(why)) => changed.left.push((id.clone(), why.into())),
            Some(None) => changed.done.push(id.clone()),
        }
    }
    Ok(changed)
}

pub fn require_reason(reason: &str) -> Result<()> {
    if reason.trim().is_empty() {
        return Err(StoreError::Refused("a reason is required to discard events".into()));
    }
    Ok(())
}

/// Deletes events that may be discarded, saving each in its own audit entry.
pub fn delete_events(tx: &Transaction<'_>, actor: &str, ids: &[String], reason: &str) -> Result<()> {
    const STEP: &str = "discard events";
    require_reason(reason)?;
    for id in ids {
        let (seq, detail) = row_as_json(tx, id, reason).step(STEP)?;
        delete_event(tx, seq)?;
        audit::write(tx, actor, "events discard", id, &detail)?;
    }
    Ok(())
}

/// Deletes an event that may be discarded. The caller has deleted its deliveries, and writes the audit entry.
pub fn delete_event(tx: &Transaction<'_>, seq: Seq) -> Result<()> {
    webhooks::delete_event_row(tx, seq)?;
    tx.execute_cached("DELETE FROM outboxd_suspects WHERE seq = ?1", [seq]).step("discard events")?;
    super::lost_locations::prune(tx, &[seq])
}

/// Returns which of the events may be discarded.
pub fn would_discard(conn: &Connection, ids: &[String], even_if_stored: bool) -> Result<OperationResult> {
    // A negative lower bound marks a replay under a new ID, which cannot be in the stream yet.
    const SQL: &str = "SELECT e.seq, e.status, s.floor IS NOT NULL AND s.floor >= 0
        FROM outbox_events e LEFT JOIN outboxd_suspects s ON s.seq = e.seq WHERE e.event_id = ?1";
    const IN_DOUBT: &str =
        "its publish result is unknown, so it may already be in the stream; use --even-if-stored to discard it anyway";
    let in_flight =
        format!("the relay is publishing it now; try again, or run `{}` first if this persists", suggest!(Pause));
    // Include expired leases, because the relay may still have their rows in memory.
    let leased = lease::leased_rows(conn, Millis::MIN)?;
    let has_leader = lock_file::has_leader(conn);
    let is_backup = reconcile::is_unreconciled_backup(conn)?;
    partition_events(conn, ids, SQL, |row| {
        let status: String = row.get(1)?;
        let is_in_doubt: bool = row.get(2)?;
        let is_leased = status == "pending" && leased.binary_search(&row.get(0)?).is_ok();
        Ok(if status == "published" && !even_if_stored {
            Some(ALREADY_PUBLISHED)
        } else if has_leader && is_leased {
            Some(in_flight.as_str())
        } else if !even_if_stored && (is_in_doubt || is_leased || is_backup && status == "pending") {
            Some(IN_DOUBT)
        } else {
            None
        })
    })
}

/// Selects the inbox messages that can be retried or discarded, which are the dead letters.
pub fn select_dead_letters(conn: &Connection, ids: &[i64]) -> Result<OperationResult<i64>> {
    const SQL: &str = "SELECT state FROM inbox_events WHERE id = ?1";
    let mut changed = OperationResult::default();
    let mut seen = HashSet::new();
    for id in ids {
        let state: Option<String> = conn.fetch_optional(SQL, [id], |r| r.get(0)).step("read an inbound message")?;
        match state.as_deref() {
            // Ignore a repeated ID.
            Some("dead") if !seen.insert(id) => {}
            Some("dead") => changed.done.push(*id),
            Some(state) => changed.left.push((*id, format!("it is {state}, not dead"))),
            None => changed.left.push((*id, "there is no such message".into())),
        }
    }
    Ok(changed)
}

/// Returns the `seq` of an event and its JSON for the audit log. Invalid UTF-8 is replaced, in which case `payload_hex`
/// has the exact payload.
pub fn row_as_json(tx: &Transaction<'_>, id: &str, reason: &str) -> rusqlite::Result<(Seq, String)> {
    const SQL: &str = "SELECT seq, json_object('reason', ?2, 'seq', seq, 'status', status, 'aggregate_type',
            aggregate_type, 'aggregate_id', aggregate_id, 'aggregate_version', aggregate_version, 'event_type', event_type,
            'schema_version', schema_version, 'headers_json', headers_json, 'created_at', created_at, 'attempt_count',
            attempt_count, 'last_error', last_error, 'payload_json',
        -- Skip oversized payloads, because three copies of one might not fit in memory.
            CASE WHEN octet_length(payload_json) <= 67108864 THEN CAST(payload_json AS TEXT) END)
        FROM outbox_events WHERE event_id = ?1";
    const WITH_HEX: &str = "SELECT json_set(?2, '$.payload_hex',
            CASE WHEN octet_length(payload_json) <= 67108864 THEN lower(hex(payload_json)) END)
        FROM outbox_events WHERE seq = ?1";
    let read = |r: &Row<'_>| Ok((r.get(0)?, values::text(r, 1)?.into_owned(), r.get_ref(1)?.as_str().is_ok()));
    let (seq, detail, is_utf8) = tx.fetch_one(SQL, (StoredText::event_id(tx, id)?, reason), read)?;
    Ok((seq, if is_utf8 { detail } else { tx.fetch_one(WITH_HEX, (seq, detail), |r| r.get(0))? }))
}

/// Writes one audit entry for an operation on several events, unless nothing changed.
pub fn write_audit(tx: &Transaction<'_>, actor: &str, verb: &str, changed: &OperationResult) -> Result<()> {
    if changed.done.is_empty() {
        return Ok(());
    }
    let mut target = changed.done.iter().take(MAX_AUDITED_IDS).cloned().collect::<Vec<_>>().join(" ");
    if changed.done.len() > MAX_AUDITED_IDS {
        target.push_str(&format!(" and {} more", changed.done.len() - MAX_AUDITED_IDS));
    }
    audit::write(tx, actor, verb, &target, &count(changed.done.len() as u64, "event"))
}
