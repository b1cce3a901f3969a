//! The `outboxd_inbox_waiting` table, which holds inbound events that cannot be applied yet.
//!
//! An event waits for a retry, a missing table, an earlier event of its aggregate, or its HTTP delivery. It is kept in
//! the database because the stream's limits could delete it, and because an unacknowledged message uses up the
//! consumer's window. [`summary::WaitingSummary::is_full`] keeps the table from filling the disk.
//!
//! The rows of an aggregate form a queue, in the order of their ids. Removing the oldest row makes the next one due.
//! [`state`] says how a row stores what its event waits for, and [`unreached`] how a replay keeps that order.
//!
//! `headers_json` has one member that is not a header: `":waiting"`, with the event's type and the time since which it
//! waits. No header name contains a colon and every release ignores a member that is an object, so files of earlier
//! releases need no new columns.

pub mod copies;
pub(crate) mod earlier;
pub(crate) mod index;
pub mod state;
pub mod summary;
pub mod unreached;

use rusqlite::{Connection, Transaction, params};

use crate::store::columns;
use crate::types::{MAX_RETRY_DELAY, Wait};
use outboxd_event::Millis;
use outboxd_event::inbound::identity::identify;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::sql_seq;
use state::{AWAITING_DELIVERY, BLOCKED, WaitColumns};
use summary::RemovedRow;
use unreached::Unreached;

const STEP: &str = "store a waiting inbound event";

/// The start of the `lane` of a displaced row of a copy. No source contains this character.
pub const DISPLACED_LANE: &str = "\u{1}";

/// An event that begins or continues to wait.
pub struct Entry<'a> {
    /// Its row, if it has one.
    pub id: Option<i64>,
    pub inbox: &'a str,
    pub lane: Option<&'a str>,
    pub stream: &'a str,
    pub message: &'a InboundMessage,
    /// How many times its handler has failed.
    pub failures: u32,
}

/// A waiting event, loaded for processing.
#[derive(Debug)]
pub struct WaitingEvent {
    pub id: i64,
    pub failures: u32,
    /// Whether the event is ready for HTTP delivery.
    pub awaits_delivery: bool,
    /// Whether this is a displaced row rather than an event that is still to be applied.
    pub is_displaced: bool,
    pub stream: String,
    pub message: InboundMessage,
}

/// Returns whether any event of the inbox is waiting.
pub(crate) fn exists(conn: &Connection, inbox: &str) -> Result<bool> {
    const SQL: &str = "SELECT EXISTS (SELECT 1 FROM outboxd_inbox_waiting WHERE inbox = ?1)";
    conn.fetch_one(SQL, [inbox], |row| row.get(0)).step("check for waiting inbound events")
}

/// Returns whether a lane has a row before `row`. An event without a row comes last.
pub(crate) fn has_earlier(conn: &Connection, inbox: &str, lane: &str, row: Option<i64>) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_inbox_waiting WHERE inbox = ?1 AND lane = ?2 AND id < ?3";
    conn.exists(SQL, (inbox, lane, row.unwrap_or(i64::MAX))).step("check for waiting inbound events")
}

/// Inserts a waiting event, or updates its row if its wait has changed. Returns the id of the row.
///
/// The row of a dead letter takes the event's content and headers again.
pub fn upsert(tx: &Transaction<'_>, entry: &Entry<'_>, wait: &Wait, now: Millis) -> Result<i64> {
    const SQL: &str = "INSERT INTO outboxd_inbox_waiting
        (id, inbox, lane, retry_at, failures, reason, letter, stream, stream_seq, subject, headers_json, payload,
         bytes)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, length(?12) + coalesce(octet_length(?11), 0))
        ON CONFLICT (id) DO UPDATE SET retry_at = excluded.retry_at, failures = excluded.failures, reason = excluded.reason,
            letter = excluded.letter, payload = excluded.payload, bytes = excluded.bytes,
            headers_json = iif(letter IS NULL, headers_json, excluded.headers_json)
        WHERE (retry_at, failures, reason, letter)
            IS NOT (excluded.retry_at, excluded.failures, excluded.reason, excluded.letter)";
    let Entry { id, inbox, lane, stream, message, failures } = entry;
    let WaitColumns { retry_at, reason, letter } = WaitColumns::of(wait);
    // A dead letter already stores the payload.
    let payload: &[u8] = if letter.is_some() { &[] } else { &message.payload };
    let seq = sql_seq(message.stream_seq);
    let headers = headers_with_note(message, now);
    let row =
        params![id, inbox, lane, retry_at, failures, reason, letter, stream, seq, message.subject, headers, payload];
    tx.execute_cached(SQL, row).step(STEP)?;
    Ok(id.unwrap_or_else(|| tx.last_insert_rowid()))
}

/// Returns the value of `headers_json` for an event that begins to wait.
fn headers_with_note(message: &InboundMessage, since: Millis) -> String {
    let mut object = columns::headers_object(&message.headers);
    let event_type = identify(message).ok().map(|event| event.event_type);
    object.insert(":waiting".into(), serde_json::json!({"since": since, "type": event_type}));
    serde_json::Value::Object(object).to_string()
}

/// Selects the next due event. It uses the index order to avoid sorting, since thousands can be due at once. That is
/// safe because they all belong to different aggregates.
pub const DUE: &str = "SELECT stream_seq, subject, headers_json, payload, id, failures, stream, retry_at IS -1, lane
    FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at BETWEEN 0 AND ?2 ORDER BY retry_at LIMIT 1";

/// Returns the next event that is due for a retry.
pub(crate) fn next_due(tx: &Transaction<'_>, inbox: &str, now: Millis) -> Result<Option<WaitingEvent>> {
    tx.fetch_optional(DUE, (inbox, now), read_event).step("read a waiting inbound event")
}

/// Returns whether [`next_due`] would find an event.
pub(crate) fn has_due(conn: &Connection, inbox: &str, now: Millis) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at BETWEEN 0 AND ?2";
    conn.exists(SQL, (inbox, now)).step("check for waiting inbound events")
}

/// Returns whether any event is [blocked](Wait::Blocked).
pub(crate) fn has_blocked(conn: &Connection, inbox: &str) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at = ?2";
    conn.exists(SQL, (inbox, BLOCKED)).step("check for waiting inbound events")
}

/// Returns the oldest blocked event with an id above `after`.
pub(crate) fn next_blocked(conn: &Connection, inbox: &str, after: i64) -> Result<Option<WaitingEvent>> {
    // The index is not in the order of ids. Without it, all calls together read the table once.
    const SQL: &str = "SELECT id FROM outboxd_inbox_waiting NOT INDEXED
        WHERE id > ?1 AND inbox = ?2 AND retry_at = ?3 ORDER BY id LIMIT 1";
    if !has_blocked(conn, inbox)? {
        return Ok(None);
    }
    let id =
        conn.fetch_optional(SQL, (after, inbox, BLOCKED), |row| row.get(0)).step("read a waiting inbound event")?;
    id.map_or(Ok(None), |id| get(conn, id))
}

/// Returns the event in row `id`, or `None` if the row is gone or represents a dead letter.
pub fn get(conn: &Connection, id: i64) -> Result<Option<WaitingEvent>> {
    const SQL: &str = "SELECT stream_seq, subject, headers_json, payload, id, failures, stream, retry_at IS -1, lane
        FROM outboxd_inbox_waiting WHERE id = ?1 AND letter IS NULL";
    conn.fetch_optional(SQL, [id], read_event).step("read a waiting inbound event")
}

/// Returns the oldest event of a lane.
pub fn first_of_lane(conn: &Connection, inbox: &str, lane: &str) -> Result<Option<WaitingEvent>> {
    const SQL: &str = "SELECT id FROM outboxd_inbox_waiting WHERE inbox = ?1 AND lane = ?2 ORDER BY id";
    let id = conn.fetch_optional(SQL, [inbox, lane], |row| row.get(0)).step("read a waiting inbound event")?;
    id.map_or(Ok(None), |id| get(conn, id))
}

fn read_event(row: &rusqlite::Row<'_>) -> rusqlite::Result<WaitingEvent> {
    let message = columns::read_message(row)?;
    Ok(WaitingEvent {
        id: row.get(4)?,
        failures: row.get(5)?,
        awaits_delivery: row.get(7)?,
        is_displaced: row.get::<_, Option<String>>(8)?.is_some_and(|lane| lane.starts_with(DISPLACED_LANE)),
        stream: row.get(6)?,
        message,
    })
}

/// Returns the ids of the rows that are ready for HTTP delivery, without the `unreached` ones.
/// [`outboxd_event::limits::INBOX_WAITING`] bounds their number.
pub(crate) fn awaiting_delivery(conn: &Connection, inbox: &str, unreached: Option<&Unreached>) -> Result<Vec<i64>> {
    const SQL: &str = "SELECT id FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at = ?2
        AND (?3 IS NULL OR stream_seq NOT BETWEEN ?3 AND ?4) ORDER BY id";
    let first = unreached.map(|unreached| sql_seq(*unreached.sequences.start()));
    let last = unreached.map(|unreached| sql_seq(*unreached.sequences.end()));
    conn.fetch_all(SQL, (inbox, AWAITING_DELIVERY, first, last), |row| row.get(0))
        .step("read the events awaiting HTTP delivery")
}

/// Returns the row through which a dead letter blocks its aggregate.
pub(crate) fn find_by_dead_letter(tx: &Transaction<'_>, dead_letter_id: i64) -> Result<Option<i64>> {
    const SQL: &str = "SELECT id FROM outboxd_inbox_waiting WHERE letter = ?1";
    tx.fetch_optional(SQL, [dead_letter_id], |row| row.get(0)).step("find the events blocked by a dead letter")
}

/// Moves a dead letter's row and the events that it blocks to the `inbox` that retries it. Its original inbox may no
/// longer be configured.
pub(crate) fn move_to_inbox(tx: &Transaction<'_>, dead_letter_id: i64, inbox: &str) -> Result<()> {
    const MOVE: &str = "UPDATE outboxd_inbox_waiting SET inbox = ?2 WHERE inbox <> ?2
        AND (inbox, lane) = (SELECT inbox, lane FROM outboxd_inbox_waiting WHERE letter = ?1) RETURNING lane";
    // The target inbox may have events of the same aggregate, and only the oldest row may have a retry time.
    const LATER: &str = "UPDATE outboxd_inbox_waiting SET retry_at = NULL WHERE inbox = ?1 AND lane = ?2
        AND id > (SELECT min(id) FROM outboxd_inbox_waiting WHERE inbox = ?1 AND lane = ?2)";
    const STEP: &str = "move the events blocked by a dead letter";
    let aggregate: Option<String> = tx.fetch_optional(MOVE, (dead_letter_id, inbox), |row| row.get(0)).step(STEP)?;
    if let Some(aggregate) = aggregate {
        tx.execute_cached(LATER, [inbox, &aggregate]).step(STEP)?;
    }
    Ok(())
}

/// Caps retry times that are too far in the future, which were written while the system clock was ahead.
pub(crate) fn clamp_retry_times(tx: &Transaction<'_>, inbox: &str, now: Millis) -> Result<()> {
    const SQL: &str =
        "UPDATE outboxd_inbox_waiting SET retry_at = ?2 WHERE inbox = ?1 AND retry_at > ?2 AND retry_at < ?3";
    let latest = now.saturating_add(MAX_RETRY_DELAY.as_millis().try_into().unwrap_or(Millis::MAX));
    tx.execute_cached(SQL, (inbox, latest, BLOCKED)).map(drop).step(STEP)
}

/// Removes a row. If it was the oldest of its aggregate, the next event becomes due, unless that is a dead letter. An
/// earlier event keeps its retry time, or its place in the queue for HTTP delivery.
pub fn remove(tx: &Transaction<'_>, id: i64) -> Result<Option<RemovedRow>> {
    const SQL: &str = "DELETE FROM outboxd_inbox_waiting WHERE id = ?1 RETURNING inbox, lane, bytes";
    const NEXT: &str = "UPDATE outboxd_inbox_waiting SET retry_at = 0
        WHERE id = (SELECT min(id) FROM outboxd_inbox_waiting WHERE inbox = ?1 AND lane = ?2)
            AND letter IS NULL AND retry_at IS NULL";
    const STEP: &str = "remove a waiting inbound event";
    let removed: Option<(String, Option<String>, i64)> =
        tx.fetch_optional(SQL, [id], |row| row.try_into()).step(STEP)?;
    let Some((inbox, lane, bytes)) = removed else { return Ok(None) };
    if let Some(aggregate) = lane {
        tx.execute_cached(NEXT, [inbox, aggregate]).step(STEP)?;
    }
    Ok(Some(RemovedRow { id, bytes: bytes.unsigned_abs() }))
}

/// Unblocks the aggregate of a dead letter that an operator has retried or discarded.
pub fn unblock(tx: &Transaction<'_>, dead_letter_id: i64) -> Result<()> {
    if let Some(id) = find_by_dead_letter(tx, dead_letter_id)? {
        remove(tx, id)?;
    }
    Ok(())
}

/// Returns whether a dead letter of any inbox holds its aggregate.
fn has_held(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM outboxd_inbox_waiting WHERE letter IS NOT NULL";
    conn.exists(SQL, []).step("read the dead letters that block events")
}

/// Unblocks the aggregates whose dead letter no longer exists, for example because it was deleted with SQL. If
/// `hold` is false, unblocks all of them. This may read all rows of the inbox.
pub(crate) fn unblock_resolved(tx: &Transaction<'_>, inbox: &str, hold: bool) -> Result<()> {
    // The unary plus keeps SQLite from using the index on `letter`, which has the rows of the other inboxes too.
    const SQL: &str = "SELECT id FROM outboxd_inbox_waiting WHERE inbox = ?1 AND +letter IS NOT NULL
        AND NOT (?2 AND EXISTS (SELECT 1 FROM inbox_events WHERE inbox_events.id = letter AND state = 'dead'))";
    if !has_held(tx)? {
        return Ok(());
    }
    let ids: Vec<i64> =
        tx.fetch_all(SQL, (inbox, hold), |row| row.get(0)).step("read the dead letters that block events")?;
    for id in ids {
        remove(tx, id)?;
    }
    Ok(())
}
