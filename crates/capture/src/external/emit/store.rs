//! What outboxd's file holds about the emit table: an entry for each row that has been read, and the ids of the events.

use std::ops::RangeInclusive;

use rusqlite::{Connection, Transaction};

use crate::external::log::emit_table::{EmitRow, Mark};
use outboxd_event::Millis;
use outboxd_store::schema::{self, ddl, meta, webhooks};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

pub(crate) const READ: &str = "read what is known about outboxd_emit";
pub(super) const WRITE: &str = "record what is known about outboxd_emit";

/// How long an id is remembered after its row has left the table.
const ID_RETENTION: Millis = 30 * 86_400_000;

/// The maximum number of ids that expire in one transaction. It exceeds the number of rows that one transaction
/// removes, so expiry keeps up with removal.
const EXPIRED_IDS: i64 = 4_000;

pub(crate) fn exists(conn: &Connection) -> Result<bool> {
    Ok(!schema::columns(conn, ddl::EMIT_STATE[0].name).step(READ)?.is_empty())
}

pub(crate) fn create_tables(tx: &Transaction<'_>) -> Result<()> {
    if !exists(tx)? {
        for object in ddl::EMIT_STATE {
            tx.execute_batch(object.sql).step(WRITE)?;
        }
    }
    Ok(())
}

/// What has become of a row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum IntakeOutcome {
    /// The row got the event with this id. The event may have left the outbox since.
    Taken(String),
    /// The row is invalid for this reason.
    Rejected(String),
    /// The row waits, because an earlier row of its aggregate has no event (E3).
    Blocked,
}

/// The record of a row that has been read.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) hash: i64,
    pub(crate) outcome: IntakeOutcome,
}

pub(crate) fn entry(conn: &Connection, number: i64) -> Result<Option<Entry>> {
    const SQL: &str = "SELECT hash, event_id, reason FROM outboxd_emit_rows WHERE number = ?1";
    let read = |row: &rusqlite::Row<'_>| {
        let outcome = match (row.get(1)?, row.get(2)?) {
            (Some(event_id), _) => IntakeOutcome::Taken(event_id),
            (None, Some(reason)) => IntakeOutcome::Rejected(reason),
            (None, None) => IntakeOutcome::Blocked,
        };
        Ok(Entry { hash: row.get(0)?, outcome })
    };
    conn.fetch_optional(SQL, [number], read).step(READ)
}

pub(super) fn add_entry(tx: &Transaction<'_>, row: &EmitRow, outcome: &IntakeOutcome) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_emit_rows (number, hash, bytes, event_id, aggregate, reason)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    let (event_id, aggregate, reason) = match outcome {
        IntakeOutcome::Taken(event_id) => (Some(event_id), None, None),
        IntakeOutcome::Rejected(reason) => (None, Some(row.aggregate().to_string()), Some(reason)),
        IntakeOutcome::Blocked => (None, Some(row.aggregate().to_string()), None),
    };
    tx.execute_cached(SQL, (row.number, row.hash, row.bytes as i64, event_id, aggregate, reason)).step(WRITE).map(drop)
}

/// Removes the entries of rows that have left the table. Their ids expire from `now` on.
pub(super) fn remove_entries(tx: &Transaction<'_>, numbers: RangeInclusive<i64>, now: Millis) -> Result<()> {
    const DELETE: &str = "DELETE FROM outboxd_emit_rows WHERE number BETWEEN ?1 AND ?2";
    const RELEASE: &str = "UPDATE outboxd_emit_ids SET removed_at = ?3
        WHERE event_id IN (SELECT event_id FROM outboxd_emit_rows WHERE number BETWEEN ?1 AND ?2)";
    const FORGET_COMMITS: &str = "DELETE FROM outboxd_meta
        WHERE key IN (SELECT ?3 || event_id FROM outboxd_emit_rows WHERE number BETWEEN ?1 AND ?2)";
    let (first, last) = numbers.into_inner();
    tx.execute_cached(FORGET_COMMITS, (first, last, meta::COMMITTED_AT.prefix())).step(WRITE)?;
    tx.execute_cached(RELEASE, (first, last, now)).step(WRITE)?;
    tx.execute_cached(DELETE, (first, last)).step(WRITE).map(drop)
}

/// Returns whether an earlier row of the same aggregate has no event.
pub(super) fn is_blocked(conn: &Connection, row: &EmitRow) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_emit_rows WHERE aggregate = ?1 AND number < ?2";
    conn.exists(SQL, (row.aggregate().to_string(), row.number)).step(READ)
}

/// Returns up to `limit` rows that have no event and whose rowids are in `numbers`, ordered by rowid.
pub(crate) fn without_event(conn: &Connection, numbers: RangeInclusive<i64>, limit: usize) -> Result<Vec<Mark>> {
    const SQL: &str = "SELECT number, hash FROM outboxd_emit_rows WHERE number IN (
        SELECT number FROM outboxd_emit_rows INDEXED BY outboxd_emit_blocked
        WHERE aggregate IS NOT NULL AND number BETWEEN ?1 AND ?2 ORDER BY number LIMIT ?3) ORDER BY number";
    conn.fetch_all(SQL, (numbers.start(), numbers.end(), limit as i64), read_mark).step(READ)
}

/// Returns the mark that replaces `mark` after entries were removed.
pub(super) fn last_entry_up_to(conn: &Connection, mark: Mark) -> Result<Option<Mark>> {
    const SQL: &str = "SELECT number, hash FROM outboxd_emit_rows WHERE number <= ?1 ORDER BY number DESC LIMIT 1";
    match conn.fetch_optional(SQL, [mark.number], read_mark).step(READ)? {
        // The table is being read from its start again, and the reader has not reached the remaining entries yet.
        None if count_entries(conn)? > 0 => Ok(Some(Mark::LOST)),
        last => Ok(last),
    }
}

fn read_mark(row: &rusqlite::Row<'_>) -> rusqlite::Result<Mark> {
    Ok(Mark { number: row.get(0)?, hash: row.get(1)? })
}

pub(crate) fn count_entries(conn: &Connection) -> Result<u64> {
    conn.fetch_one("SELECT count(*) FROM outboxd_emit_rows", [], |row| row.get(0)).map(i64::unsigned_abs).step(READ)
}

/// What is remembered about an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remembered {
    /// The hash of its event's content.
    Content(i64),
    /// Its row was erased before it had an event.
    Erased,
}

pub(super) fn remembered(conn: &Connection, event_id: &str) -> Result<Option<Remembered>> {
    let read =
        |row: &rusqlite::Row<'_>| Ok(row.get::<_, Option<i64>>(0)?.map_or(Remembered::Erased, Remembered::Content));
    conn.fetch_optional("SELECT content FROM outboxd_emit_ids WHERE event_id = ?1", [event_id], read).step(READ)
}

/// Returns the `seq` of the newest custom event, if it is among the last 10,000 events.
pub fn recent_event(conn: &Connection) -> Result<Option<i64>> {
    const SQL: &str = "SELECT seq FROM outbox_events CROSS JOIN outboxd_emit_ids USING (event_id)
        WHERE seq > (SELECT max(seq) FROM outbox_events) - 10000 ORDER BY seq DESC LIMIT 1";
    if !exists(conn)? {
        return Ok(None);
    }
    conn.fetch_optional(SQL, [], |row| row.get(0)).step(READ)
}

/// Returns whether the event with this id has a row in the emit table.
pub fn has_row(conn: &Connection, event_id: &str) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_emit_ids WHERE event_id = ?1 AND removed_at IS NULL";
    Ok(exists(conn)? && conn.exists(SQL, [event_id]).step(READ)?)
}

/// Remembers an id for as long as its row is in the table.
pub(super) fn remember(tx: &Transaction<'_>, event_id: &str, content: i64) -> Result<()> {
    const SQL: &str =
        "INSERT INTO outboxd_emit_ids (event_id, content) VALUES (?1, ?2) ON CONFLICT DO UPDATE SET removed_at = NULL";
    tx.execute_cached(SQL, (event_id, content)).step(WRITE).map(drop)
}

/// Remembers an id whose row is not in the emit table. Does nothing if the id is remembered already. Without `content`,
/// the id counts as erased.
pub(crate) fn remember_removed(tx: &Transaction<'_>, event_id: &str, content: Option<i64>) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_emit_ids (event_id, content, removed_at) VALUES (?1, ?2, unixepoch() * 1000)
        ON CONFLICT DO NOTHING";
    tx.execute_cached(SQL, (event_id, content)).step(WRITE).map(drop)
}

pub(super) fn expire_ids(tx: &Transaction<'_>, now: Millis) -> Result<()> {
    const SQL: &str = "DELETE FROM outboxd_emit_ids
        WHERE event_id IN (SELECT event_id FROM outboxd_emit_ids WHERE removed_at < ?1 LIMIT ?2)";
    tx.execute_cached(SQL, (now - ID_RETENTION, EXPIRED_IDS)).step(WRITE).map(drop)
}

/// Returns the SQL condition that the event `x.event_id` is finished: every destination has the event, or the event is
/// gone from the outbox.
pub(super) fn is_finished(conn: &Connection) -> Result<String> {
    const AT_WEBHOOK: &str = "OR EXISTS (SELECT 1 FROM outboxd_webhooks w WHERE w.position < e.seq
        OR EXISTS (SELECT 1 FROM outboxd_webhook_deliveries d WHERE d.webhook = w.name AND d.seq = e.seq))";
    let at_webhook = if webhooks::exist_unless_dropped(conn)? { AT_WEBHOOK } else { "" };
    Ok(format!(
        "NOT EXISTS (SELECT 1 FROM outbox_events e WHERE e.event_id = x.event_id
            AND (e.status <> 'published' {at_webhook}))"
    ))
}

/// During a restore, copies the ids of finished events from the `replaced` database into the `backup`, so that the rows
/// of those events are not sent again.
pub fn keep_finished_ids(backup: &Transaction<'_>, replaced: &Connection) -> Result<()> {
    if !exists(replaced)? {
        return Ok(());
    }
    create_tables(backup)?;
    let sql = format!("SELECT event_id, content FROM outboxd_emit_ids x WHERE {}", is_finished(replaced)?);
    let mut statement = replaced.prepare(&sql).step(READ)?;
    for id in statement.query_map([], |row| <(String, Option<i64>)>::try_from(row)).step(READ)? {
        let (event_id, content) = id.step(READ)?;
        remember_removed(backup, &event_id, content)?;
    }
    Ok(())
}

/// During a restore, copies into the `backup` the ids of the events that were carried over from the `replaced`
/// database. Such an event may be delivered or discarded, and then leave the outbox, before its row is read again.
pub fn keep_carried_ids(backup: &Transaction<'_>, replaced: &Connection) -> Result<()> {
    const IDS: &str = "SELECT event_id, content FROM outboxd_emit_ids";
    const IS_CARRIED: &str = "SELECT 1 FROM outbox_events WHERE event_id = ?1";
    if !exists(replaced)? {
        return Ok(());
    }
    create_tables(backup)?;
    let mut statement = replaced.prepare(IDS).step(READ)?;
    for id in statement.query_map([], |row| <(String, Option<i64>)>::try_from(row)).step(READ)? {
        let (event_id, content) = id.step(READ)?;
        if backup.exists(IS_CARRIED, [&event_id]).step(READ)? {
            remember_removed(backup, &event_id, content)?;
        }
    }
    Ok(())
}
