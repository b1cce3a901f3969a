//! What an operator changes: retry, discard; replays stand in `replay.rs`, pauses in `pause.rs`. Each change and its audit
//! row commit together.
//!
//! Invariants: what is discarded never goes out afterwards, so a row that the relay has in hand is not taken away · a
//! discarded payload stands in the audit row · a row that cannot be changed is named with its reason and does not keep the
//! others.

use std::collections::HashSet;

use rusqlite::{Connection, Row, Transaction};
use serde::Serialize;

use crate::event::{Millis, Seq};
use crate::outbox::rows::StoredText;
use crate::outbox::{audit, lease, owner, rewound, rows};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::Statements;

/// What became of a change of several rows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Changed<Id = String> {
    /// Rows that were changed.
    pub done: Vec<Id>,
    /// Rows that were left, and why.
    pub left: Vec<(Id, String)>,
}

/// Failed -> pending: due at once, with a clean count.
pub fn retry(tx: &Transaction<'_>, actor: &str, ids: &[String]) -> Result<Changed> {
    const SQL: &str = "UPDATE outbox_events SET status = 'pending', attempt_count = 0, available_at = created_at,
        failing_since = NULL, last_error = NULL, holds = 1 WHERE event_id = ?1";
    let changed = would_retry(tx, ids)?;
    for id in &changed.done {
        StoredText::event_id(tx, id).and_then(|id| tx.change(SQL, [id])).step("set events to pending")?;
    }
    record(tx, actor, "events retry", &changed)?;
    Ok(changed)
}

/// What [`retry`] would do.
pub fn would_retry(conn: &Connection, ids: &[String]) -> Result<Changed> {
    sort_out(conn, ids, "SELECT status FROM outbox_events WHERE event_id = ?1", |row| {
        let status: String = row.get(0)?;
        Ok((status != "failed").then(|| format!("it is {status}, not failed")))
    })
}

/// Tells events that can be changed from the rest. `sql` reads an event by its id, and `hindrance` says of that row why it
/// cannot be changed; `None` where it can.
pub(crate) fn sort_out<Why: Into<String>>(
    conn: &Connection,
    ids: &[String],
    sql: &str,
    hindrance: impl Fn(&Row<'_>) -> rusqlite::Result<Option<Why>>,
) -> Result<Changed> {
    let (mut changed, mut named) = (Changed::default(), HashSet::new());
    for id in ids {
        match StoredText::event_id(conn, id).and_then(|id| conn.find(sql, [id], &hindrance)).step("read an event")? {
            None => changed.left.push((id.clone(), "there is no such event".into())),
            // named twice is one event
            Some(_) if !named.insert(id) => {}
            Some(Some(why)) => changed.left.push((id.clone(), why.into())),
            Some(None) => changed.done.push(id.clone()),
        }
    }
    Ok(changed)
}

/// Removes failed or pending events for good; each payload is kept in an audit row of its own. `even_if_stored`: also where
/// the stream has the event, or may have it. So an id or a version that somebody else took is free again.
///
/// # Errors
/// [`StoreError::Refused`] without a reason.
pub fn discard(
    tx: &Transaction<'_>,
    actor: &str,
    ids: &[String],
    reason: &str,
    even_if_stored: bool,
) -> Result<Changed> {
    const STEP: &str = "discard events";
    if reason.trim().is_empty() {
        return Err(StoreError::Refused("a discard needs a reason".into()));
    }
    let changed = would_discard(tx, ids, even_if_stored)?;
    for id in &changed.done {
        let (seq, detail) = whole(tx, id, reason).step(STEP)?;
        tx.execute("DELETE FROM outbox_events WHERE seq = ?1", [seq]).step(STEP)?;
        tx.execute("DELETE FROM outboxd_suspects WHERE seq = ?1", [seq]).step(STEP)?;
        audit::write(tx, actor, "events discard", id, &detail)?;
    }
    Ok(changed)
}

/// What [`discard`] would do.
pub fn would_discard(conn: &Connection, ids: &[String], even_if_stored: bool) -> Result<Changed> {
    // below zero: a replay under a new id, which cannot be there yet
    const SQL: &str = "SELECT e.seq, e.status, s.floor IS NOT NULL AND s.floor >= 0
        FROM outbox_events e LEFT JOIN outboxd_suspects s ON s.seq = e.seq WHERE e.event_id = ?1";
    const PUBLISHED: &str = "it is published; retention removes it, and --even-if-stored at once, where its id or \
        its version is in the way of others";
    const IN_HAND: &str = "the relay is publishing it now; try again, after `outboxd pause` if it stays so";
    const IN_DOUBT: &str = "the stream may hold it already: nobody has seen what became of it; \
        --even-if-stored discards it all the same";
    // whenever their leases run out: memory may hold the rows for longer
    let leased = lease::leased_rows(conn, Millis::MIN)?;
    let (is_relayed, is_copy) = (owner::is_alive(conn), rewound::is_copy(conn)?);
    sort_out(conn, ids, SQL, |row| {
        let (status, is_in_doubt): (String, bool) = (row.get(1)?, row.get(2)?);
        let is_leased = status == "pending" && leased.binary_search(&row.get(0)?).is_ok();
        Ok(if status == "published" && !even_if_stored {
            Some(PUBLISHED)
        } else if is_relayed && is_leased {
            Some(IN_HAND)
        } else if !even_if_stored && (is_in_doubt || is_leased || is_copy && status == "pending") {
            Some(IN_DOUBT)
        } else {
            None
        })
    })
}

/// Which inbound messages can be retried and discarded: the dead letters.
pub fn dead_letters(conn: &Connection, ids: &[i64]) -> Result<Changed<i64>> {
    const SQL: &str = "SELECT state FROM inbox_events WHERE id = ?1";
    let mut changed = Changed::default();
    for id in ids {
        let state: Option<String> = conn.find(SQL, [id], |r| r.get(0)).step("read an inbound message")?;
        match state.as_deref() {
            // named twice is one letter
            Some("dead") if changed.done.contains(id) => {}
            Some("dead") => changed.done.push(*id),
            Some(state) => changed.left.push((*id, format!("it is {state}, not dead"))),
            None => changed.left.push((*id, "there is no such message".into())),
        }
    }
    Ok(changed)
}

/// Seq and everything worth keeping of a row, as JSON, in which bytes that are no UTF-8 are replaced. In that case
/// `payload_hex` has the exact payload.
fn whole(tx: &Transaction<'_>, id: &str, reason: &str) -> rusqlite::Result<(Seq, String)> {
    const SQL: &str = "SELECT seq, json_object('reason', ?2, 'seq', seq, 'status', status, 'aggregate_type',
            aggregate_type, 'aggregate_id', aggregate_id, 'aggregate_version', aggregate_version, 'event_type', event_type,
            'schema_version', schema_version, 'headers_json', headers_json, 'created_at', created_at, 'attempt_count',
            attempt_count, 'last_error', last_error, 'payload_json',
            -- what no message can carry would not fit into memory either, three times over
            CASE WHEN octet_length(payload_json) <= 67108864 THEN CAST(payload_json AS TEXT) END)
        FROM outbox_events WHERE event_id = ?1";
    const WITH_HEX: &str = "SELECT json_set(?2, '$.payload_hex',
            CASE WHEN octet_length(payload_json) <= 67108864 THEN lower(hex(payload_json)) END)
        FROM outbox_events WHERE seq = ?1";
    let read = |r: &Row<'_>| Ok((r.get(0)?, rows::text(r, 1)?.into_owned(), r.get_ref(1)?.as_str().is_ok()));
    let (seq, detail, is_utf8) = tx.one(SQL, (StoredText::event_id(tx, id)?, reason), read)?;
    Ok((seq, if is_utf8 { detail } else { tx.one(WITH_HEX, (seq, detail), |r| r.get(0))? }))
}

/// One audit row for a change of several events; none where nothing was changed.
pub(crate) fn record(tx: &Transaction<'_>, actor: &str, verb: &str, changed: &Changed) -> Result<()> {
    const NAMED: usize = 100;
    if changed.done.is_empty() {
        return Ok(());
    }
    let mut target = changed.done.iter().take(NAMED).cloned().collect::<Vec<_>>().join(" ");
    if changed.done.len() > NAMED {
        target.push_str(&format!(" and {} more", changed.done.len() - NAMED));
    }
    audit::write(tx, actor, verb, &target, &format!("{} events", changed.done.len()))
}
