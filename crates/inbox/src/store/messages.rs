//! The `inbox_events` table, which holds stored events and dead letters.
//!
//! | State | Meaning |
//! |---|---|
//! | `stored` | Waiting for the application to process it |
//! | `done` | Processed by the application, or a dead letter that was retried successfully or read again |
//! | `dead` | A dead letter, with its reason |

use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::Serialize;

use crate::store::columns::{headers_json, read_bytes, read_message};
use crate::store::waiting;
use outboxd_event::inbound::identity::InboundEvent;
use outboxd_event::jetstream::inbound::InboundMessage;
use outboxd_event::{Millis, time};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::sql_seq;
use outboxd_store::suggest;

/// The `headers_json` that marks an emptied dead letter, whose content was dropped because of the quota. A message that
/// never had headers has NULL instead.
pub const EMPTIED: &str = "{}";

/// A message, and who has received it from where.
#[derive(Clone, Copy)]
pub(crate) struct Received<'a> {
    pub durable: &'a str,
    pub stream: &'a str,
    pub message: &'a InboundMessage,
    /// The time in the stored form.
    pub timestamp: &'a str,
}

/// Stores a message for the application, or as a dead letter if `reason` is set. Returns the row id.
///
/// `event` is `None` if the message could not be identified. With `is_emptied`, only the subject, sequence and reason
/// are stored.
pub(crate) fn insert(
    tx: &Transaction<'_>,
    received: Received<'_>,
    event: Option<&InboundEvent<'_>>,
    reason: Option<&str>,
    is_emptied: bool,
) -> Result<i64> {
    const SQL: &str = "INSERT INTO inbox_events (source, event_id, event_type, aggregate_type, aggregate_id,
            aggregate_version, subject, headers_json, payload, stream, stream_seq, state, reason, received_at, durable)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15)";
    let Received { durable, stream, message, timestamp } = received;
    let (event, headers, payload) = if is_emptied {
        (None, Some(EMPTIED.to_owned()), &b""[..])
    } else {
        (event, headers_json(&message.headers), &message.payload[..])
    };
    let row = rusqlite::params![
        event.map(|e| e.source.as_ref()),
        event.map(|e| e.event_id.as_ref()),
        event.map(|e| e.event_type.as_ref()),
        event.and_then(|e| e.aggregate_type.as_deref()),
        event.and_then(|e| e.aggregate_id.as_deref()),
        event.and_then(|e| e.aggregate_version),
        message.subject,
        headers,
        payload,
        stream,
        sql_seq(message.stream_seq),
        if reason.is_some() { "dead" } else { "stored" },
        reason,
        timestamp,
        durable,
    ];
    tx.execute_cached(SQL, row).step("store an inbound message")?;
    Ok(tx.last_insert_rowid())
}

/// A row of `inbox_events` without headers and payload. Most fields are named after the columns. Times are UTC.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "Letter")]
pub struct MessageSummary {
    pub id: i64,
    pub source: Option<String>,
    pub event_id: Option<String>,
    pub event_type: Option<String>,
    pub aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub aggregate_version: Option<i64>,
    pub subject: String,
    pub stream: Option<String>,
    pub stream_seq: Option<i64>,
    pub state: String,
    pub reason: Option<String>,
    pub received_at: String,
    pub done_at: Option<String>,
    pub durable: String,
    /// True for a dead letter that does not hold its aggregate, so that later events may have been applied before it.
    pub may_be_overtaken: bool,
}

/// A complete row of `inbox_events`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MessageDetails {
    #[serde(flatten)]
    pub row: MessageSummary,
    pub headers_json: Option<String>,
    /// The payload as text, with invalid UTF-8 replaced.
    pub payload: String,
    pub payload_bytes: usize,
}

/// The condition for a dead letter that has an aggregate and does not hold it. Nothing has passed a dead letter that is
/// the last message which its stream's durable consumers have read.
macro_rules! may_be_overtaken {
    () => {
        "(state = 'dead' AND aggregate_type IS NOT NULL AND coalesce(aggregate_id, '') <> ''
            AND NOT EXISTS (SELECT 1 FROM outboxd_inbox_waiting WHERE letter = inbox_events.id)
            AND EXISTS (SELECT 1 FROM outboxd_inbox_position AS position
                WHERE position.stream = inbox_events.stream AND settled_seq IS NOT inbox_events.stream_seq))"
    };
}

const COLUMNS: &str = concat!(
    "id, source, event_id, event_type, aggregate_type, aggregate_id, aggregate_version, subject, stream, stream_seq,
    state, reason, received_at, done_at, durable, ",
    may_be_overtaken!()
);

/// What a retry says about a dead letter that [may be overtaken](MessageSummary::may_be_overtaken).
pub const OVERTAKEN: &str = "later events of its aggregate may have passed it";

/// Returns [`MessageSummary::may_be_overtaken`], or `false` if there is no such row.
pub fn may_be_overtaken(conn: &Connection, id: i64) -> Result<bool> {
    const SQL: &str = concat!("SELECT 1 FROM inbox_events WHERE id = ?1 AND ", may_be_overtaken!());
    conn.exists(SQL, [id]).step("read a dead letter")
}

fn read_summary(row: &rusqlite::Row<'_>) -> rusqlite::Result<MessageSummary> {
    Ok(MessageSummary {
        id: row.get(0)?,
        source: row.get(1)?,
        event_id: row.get(2)?,
        event_type: row.get(3)?,
        aggregate_type: row.get(4)?,
        aggregate_id: row.get(5)?,
        aggregate_version: row.get(6)?,
        subject: row.get(7)?,
        stream: row.get(8)?,
        stream_seq: row.get(9)?,
        state: row.get(10)?,
        reason: row.get(11)?,
        received_at: row.get(12)?,
        done_at: row.get(13)?,
        durable: row.get(14)?,
        may_be_overtaken: row.get(15)?,
    })
}

/// Lists up to `limit` rows in a state (`dead`, `stored` or `done`) with an id above `after`, oldest first.
pub fn list(conn: &Connection, state: &str, after: i64, limit: usize) -> Result<Vec<MessageSummary>> {
    let sql = format!("SELECT {COLUMNS} FROM inbox_events WHERE state = ?1 AND id > ?2 ORDER BY id LIMIT ?3");
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    conn.fetch_all(&sql, (state, after, limit), read_summary).step("list inbound messages")
}

/// Reads a row with its headers and payload.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if there is no such row.
pub fn show(conn: &Connection, id: i64) -> Result<MessageDetails> {
    let sql = format!("SELECT {COLUMNS}, headers_json, payload FROM inbox_events WHERE id = ?1");
    let read = |r: &rusqlite::Row<'_>| {
        let payload = read_bytes(r, 17)?;
        Ok(MessageDetails {
            row: read_summary(r)?,
            headers_json: r.get(16)?,
            payload: String::from_utf8_lossy(&payload).into_owned(),
            payload_bytes: payload.len(),
        })
    };
    conn.fetch_optional(&sql, [id], read).step("show an inbound message")?.ok_or_else(|| not_found(id))
}

fn not_found(id: i64) -> StoreError {
    StoreError::NotFound(format!(
        "there is no inbound message with id {id}; `{list}` shows them",
        list = suggest!(InboxList)
    ))
}

/// A row of `inbox_events`, loaded for a retry.
pub(crate) struct StoredMessage {
    pub id: i64,
    pub state: String,
    pub durable: String,
    pub stream: String,
    pub message: InboundMessage,
    pub is_emptied: bool,
}

/// # Errors
/// Returns [`StoreError::NotFound`] if there is no such row.
pub(crate) fn load(conn: &Connection, id: i64) -> Result<StoredMessage> {
    const SQL: &str = "SELECT stream_seq, subject, headers_json, payload, state, durable, coalesce(stream, ''),
        headers_json IS ?2 FROM inbox_events WHERE id = ?1";
    let read = |row: &rusqlite::Row<'_>| {
        Ok(StoredMessage {
            id,
            message: read_message(row)?,
            state: row.get(4)?,
            durable: row.get(5)?,
            stream: row.get(6)?,
            is_emptied: row.get(7)?,
        })
    };
    conn.fetch_optional(SQL, (id, EMPTIED), read).step("read a dead letter")?.ok_or_else(|| not_found(id))
}

pub(crate) fn set_reason(tx: &Transaction<'_>, id: i64, reason: &str) -> Result<()> {
    const SQL: &str = "UPDATE inbox_events SET reason = ?2 WHERE id = ?1";
    tx.execute_cached(SQL, (id, reason)).map(drop).step("update a dead letter")
}

/// Marks a dead letter as done, and unblocks its aggregate.
pub(crate) fn close(tx: &Transaction<'_>, id: i64, now: Millis) -> Result<()> {
    const SQL: &str = "UPDATE inbox_events SET state = 'done', done_at = ?2 WHERE id = ?1";
    tx.execute_cached(SQL, (id, time::format_stored(now))).step("update a dead letter")?;
    waiting::unblock(tx, id)
}

/// Deletes a dead letter, and unblocks its aggregate.
pub(crate) fn delete(tx: &Transaction<'_>, id: i64) -> Result<()> {
    tx.execute_cached("DELETE FROM inbox_events WHERE id = ?1", [id]).step("delete a dead letter")?;
    waiting::unblock(tx, id)
}
