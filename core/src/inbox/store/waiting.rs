//! The `outboxd_inbox_waiting` table, which holds inbound events that cannot be applied yet.
//!
//! An event waits for a retry, a missing table, an earlier event of its aggregate, or its HTTP delivery. It is kept in
//! the database because the stream's limits could delete it, and because an unacknowledged message uses up the
//! consumer's window. [`WaitingSummary::is_full`] keeps the table from filling the disk.
//!
//! The rows of an aggregate form a queue, in the order of their ids. Removing the oldest row makes the next one due.
//! [`state`] says how a row stores what its event waits for.
//!
//! `headers_json` has one member that is not a header: `":waiting"`, with the event's type and the time since which it
//! waits. No header name contains a colon and every release ignores a member that is an object, so files of earlier
//! releases need no new columns.

pub mod state;

use rusqlite::{Connection, Transaction, params};

use crate::event::Millis;
use crate::inbound::identity::identify;
use crate::inbox::store::columns;
use crate::inbox::types::{MAX_RETRY_DELAY, Wait};
use crate::jetstream::inbound::InboundMessage;
use crate::limits;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::sql_seq;
use state::{AWAITING_DELIVERY, WaitColumns};

const STEP: &str = "store a waiting inbound event";

/// The start of the `lane` of a [displaced row](crate::copy::handler). No source contains this character.
pub(crate) const DISPLACED_LANE: &str = "\u{1}";

/// An event that begins or continues to wait.
pub(crate) struct Entry<'a> {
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
pub(crate) struct WaitingEvent {
    pub id: i64,
    pub failures: u32,
    /// Whether the event is ready for HTTP delivery.
    pub awaits_delivery: bool,
    /// Whether this is a displaced row rather than an event that is still to be applied.
    pub is_displaced: bool,
    pub stream: String,
    pub message: InboundMessage,
}

/// Statistics on the waiting events of one inbox.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WaitingSummary {
    pub events: u64,
    /// The total size of their headers and payloads.
    pub bytes: u64,
    /// How many of them are ready for HTTP delivery.
    pub awaiting_delivery: u64,
    /// The time of the earliest retry.
    pub next_retry_at: Option<Millis>,
    /// The reason of the event that is retried next, or else of a dead letter that blocks others.
    pub reason: String,
}

impl WaitingSummary {
    /// Returns whether the inbox must stop consuming. If it `was_full`, it stays full until the backlog is below half
    /// of the limits.
    pub fn is_full(&self, was_full: bool) -> bool {
        let divisor = if was_full { 2 } else { 1 };
        self.events >= limits::INBOX_WAITING / divisor || self.bytes >= limits::INBOX_WAITING_BYTES / divisor
    }
}

/// Summarizes the waiting events of `inbox`.
pub(crate) fn summary(tx: &Transaction<'_>, inbox: &str) -> Result<WaitingSummary> {
    const SQL: &str = "SELECT count(*), total(bytes), min(CASE WHEN retry_at >= 0 THEN retry_at END), coalesce(
            (SELECT reason FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at > 0 ORDER BY retry_at LIMIT 1),
            (SELECT reason FROM outboxd_inbox_waiting WHERE +inbox = ?1 AND letter IS NOT NULL LIMIT 1), ''),
            count(CASE WHEN retry_at < 0 THEN 1 END)
        FROM outboxd_inbox_waiting WHERE inbox = ?1";
    let read = |row: &rusqlite::Row<'_>| {
        let events = row.get::<_, i64>(0)?.unsigned_abs();
        let bytes = row.get::<_, f64>(1)? as u64;
        let awaiting_delivery = row.get::<_, i64>(4)?.unsigned_abs();
        Ok(WaitingSummary { events, bytes, awaiting_delivery, next_retry_at: row.get(2)?, reason: row.get(3)? })
    };
    tx.fetch_one(SQL, [inbox], read).step("count the waiting inbound events")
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

/// Inserts a waiting event, or updates its row. The row of a dead letter takes the event's content and headers again.
pub(crate) fn upsert(tx: &Transaction<'_>, entry: &Entry<'_>, wait: &Wait, now: Millis) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_inbox_waiting
        (id, inbox, lane, retry_at, failures, reason, letter, stream, stream_seq, subject, headers_json, payload,
         bytes)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, length(?12) + coalesce(octet_length(?11), 0))
        ON CONFLICT (id) DO UPDATE SET retry_at = excluded.retry_at, failures = excluded.failures, reason = excluded.reason,
            letter = excluded.letter, payload = excluded.payload, bytes = excluded.bytes,
            headers_json = iif(letter IS NULL, headers_json, excluded.headers_json)";
    let Entry { id, inbox, lane, stream, message, failures } = entry;
    let WaitColumns { retry_at, reason, letter } = WaitColumns::of(wait);
    // A dead letter already stores the payload.
    let payload: &[u8] = if letter.is_some() { &[] } else { &message.payload };
    let seq = sql_seq(message.stream_seq);
    let headers = headers_with_note(message, now);
    let row =
        params![id, inbox, lane, retry_at, failures, reason, letter, stream, seq, message.subject, headers, payload];
    tx.execute_cached(SQL, row).map(drop).step(STEP)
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
pub(crate) const DUE: &str =
    "SELECT stream_seq, subject, headers_json, payload, id, failures, stream, retry_at IS -1, lane
    FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at BETWEEN 0 AND ?2 ORDER BY retry_at LIMIT 1";

/// Returns the next event that is due for a retry.
pub(crate) fn next_due(tx: &Transaction<'_>, inbox: &str, now: Millis) -> Result<Option<WaitingEvent>> {
    tx.fetch_optional(DUE, (inbox, now), read_event).step("read a waiting inbound event")
}

/// Returns the event in row `id`, or `None` if the row is gone or represents a dead letter.
pub(crate) fn get(conn: &Connection, id: i64) -> Result<Option<WaitingEvent>> {
    const SQL: &str = "SELECT stream_seq, subject, headers_json, payload, id, failures, stream, retry_at IS -1, lane
        FROM outboxd_inbox_waiting WHERE id = ?1 AND letter IS NULL";
    conn.fetch_optional(SQL, [id], read_event).step("read a waiting inbound event")
}

/// Returns the oldest event of a lane.
pub(crate) fn first_of_lane(conn: &Connection, inbox: &str, lane: &str) -> Result<Option<WaitingEvent>> {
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

/// Returns the ids of the rows that are ready for HTTP delivery. [`limits::INBOX_WAITING`] bounds their number.
pub(crate) fn awaiting_delivery(conn: &Connection, inbox: &str) -> Result<Vec<i64>> {
    const SQL: &str = "SELECT id FROM outboxd_inbox_waiting WHERE inbox = ?1 AND retry_at = ?2 ORDER BY id";
    conn.fetch_all(SQL, (inbox, AWAITING_DELIVERY), |row| row.get(0)).step("read the events awaiting HTTP delivery")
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
    const SQL: &str = "UPDATE outboxd_inbox_waiting SET retry_at = ?2 WHERE inbox = ?1 AND retry_at > ?2";
    let latest = now.saturating_add(MAX_RETRY_DELAY.as_millis().try_into().unwrap_or(Millis::MAX));
    tx.execute_cached(SQL, (inbox, latest)).map(drop).step(STEP)
}

/// Removes a row. If it was the oldest of its aggregate, the next event becomes due, unless that is a dead letter. An
/// earlier event keeps its retry time, or its place in the queue for HTTP delivery.
pub(crate) fn remove(tx: &Transaction<'_>, id: i64) -> Result<()> {
    const SQL: &str = "DELETE FROM outboxd_inbox_waiting WHERE id = ?1 RETURNING inbox, lane";
    const NEXT: &str = "UPDATE outboxd_inbox_waiting SET retry_at = 0
        WHERE id = (SELECT min(id) FROM outboxd_inbox_waiting WHERE inbox = ?1 AND lane = ?2)
            AND letter IS NULL AND retry_at IS NULL";
    const STEP: &str = "remove a waiting inbound event";
    let removed: Option<(String, Option<String>)> = tx.fetch_optional(SQL, [id], |row| row.try_into()).step(STEP)?;
    if let Some((inbox, Some(aggregate))) = removed {
        tx.execute_cached(NEXT, [inbox, aggregate]).step(STEP)?;
    }
    Ok(())
}

/// Unblocks the aggregate of a dead letter that an operator has retried or discarded.
pub(crate) fn unblock(tx: &Transaction<'_>, dead_letter_id: i64) -> Result<()> {
    find_by_dead_letter(tx, dead_letter_id)?.map_or(Ok(()), |id| remove(tx, id))
}

/// Unblocks the aggregates whose dead letter no longer exists, for example because it was deleted with SQL. If
/// `block_on_dead` is false, unblocks all of them.
pub(crate) fn unblock_resolved(tx: &Transaction<'_>, inbox: &str, block_on_dead: bool) -> Result<()> {
    // The unary plus makes SQLite use the index on `letter`, which has few entries.
    const SQL: &str = "SELECT letter FROM outboxd_inbox_waiting WHERE +inbox = ?1 AND letter IS NOT NULL
        AND NOT (?2 AND letter IN (SELECT id FROM inbox_events WHERE state = 'dead'))";
    let dead_letter_ids: Vec<i64> =
        tx.fetch_all(SQL, (inbox, block_on_dead), |row| row.get(0)).step("read the dead letters that block events")?;
    dead_letter_ids.into_iter().try_for_each(|dead_letter_id| unblock(tx, dead_letter_id))
}
