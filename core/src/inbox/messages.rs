//! The `inbox_events` table, which holds stored events and dead letters, and the operator commands on it.
//!
//! | State | Meaning |
//! |---|---|
//! | `stored` | Waiting for the application to process it |
//! | `done` | Processed by the application, or a dead letter that was retried successfully or read again |
//! | `dead` | A dead letter, with its reason |

use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::Serialize;

use crate::event::{Millis, time};
use crate::inbound::identity::{InboundEvent, identify};
use crate::inbox::apply::ApplyJob;
use crate::inbox::copier::{Copier, Gap};
use crate::inbox::given_up;
use crate::inbox::handlers::{HandlerContext, HandlerError};
use crate::inbox::inboxes::{Inbox, Inboxes};
use crate::inbox::position;
use crate::inbox::replay::{self, Replay};
use crate::inbox::types::Disposition;
use crate::inbox::waiting::operations::RetryState;
use crate::inbox::waiting::{self, WaitState};
use crate::jetstream::inbound::{InboundHeaders, InboundMessage};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::sql_seq;
use crate::{suggest, text};

/// The `headers_json` that marks an emptied dead letter, whose content was dropped because of the quota. A message that
/// never had headers has NULL instead.
pub(crate) const EMPTIED: &str = "{}";

/// Stores a message for the application, or as a dead letter if `reason` is set. Returns the row id.
///
/// `event` is `None` if the message could not be identified. With `is_emptied`, only the subject, sequence and reason
/// are stored.
pub(crate) fn insert(
    tx: &Transaction<'_>,
    context: &HandlerContext<'_>,
    event: Option<&InboundEvent<'_>>,
    reason: Option<&str>,
    is_emptied: bool,
) -> Result<i64> {
    const SQL: &str = "INSERT INTO inbox_events (source, event_id, event_type, aggregate_type, aggregate_id,
            aggregate_version, subject, headers_json, payload, stream, stream_seq, state, reason, received_at, durable)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15)";
    let HandlerContext { settings, stream, message, timestamp, .. } = context;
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
        settings.durable,
    ];
    tx.execute_cached(SQL, row).step("store an inbound message")?;
    Ok(tx.last_insert_rowid())
}

/// Serializes headers as a JSON object of strings, with an array for a repeated name. Returns `None` if there are none.
pub(crate) fn headers_json(headers: &InboundHeaders) -> Option<String> {
    (!headers.is_empty()).then(|| serde_json::Value::Object(headers_object(headers)).to_string())
}

pub(crate) fn headers_object(headers: &InboundHeaders) -> serde_json::Map<String, serde_json::Value> {
    use serde_json::Value;
    let mut object = serde_json::Map::new();
    for (name, value) in headers.iter() {
        let value = Value::String(value.to_owned());
        match object.get_mut(name) {
            None => drop(object.insert(name.to_owned(), value)),
            Some(Value::Array(values)) => values.push(value),
            Some(first) => *first = Value::Array(vec![first.take(), value]),
        }
    }
    object
}

pub(crate) fn parse_headers(json: Option<&str>) -> InboundHeaders {
    use serde_json::Value;
    let mut headers = InboundHeaders::default();
    if let Some(Ok(Value::Object(object))) = json.map(serde_json::from_str::<Value>) {
        for (name, value) in &object {
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            values.iter().filter_map(Value::as_str).for_each(|text| headers.push(name, text));
        }
    }
    headers
}

/// Reads a message from a row whose first columns are `stream_seq`, `subject`, `headers_json` and `payload`.
pub(crate) fn read_message(row: &rusqlite::Row<'_>) -> rusqlite::Result<InboundMessage> {
    Ok(InboundMessage {
        stream_seq: row.get::<_, Option<i64>>(0)?.unwrap_or(0).unsigned_abs(),
        subject: row.get(1)?,
        headers: parse_headers(row.get::<_, Option<String>>(2)?.as_deref()),
        payload: read_bytes(row, 3)?.into(),
        ..InboundMessage::default()
    })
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

fn read_bytes(row: &rusqlite::Row<'_>, index: usize) -> rusqlite::Result<Vec<u8>> {
    Ok(row.get_ref(index)?.as_bytes_or_null()?.unwrap_or_default().to_vec())
}

fn not_found(id: i64) -> StoreError {
    StoreError::NotFound(format!(
        "there is no inbound message with id {id}; `{list}` shows them",
        list = suggest!(InboxList)
    ))
}

/// The result of retrying a dead letter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DeadLetterRetry {
    pub id: i64,
    /// [`RetryState::Done`] or [`RetryState::Dead`].
    pub state: RetryState,
    /// A description of the result for the operator.
    pub detail: String,
}

/// Retries a dead letter. The dedupe record, the handler's changes and the new state are all written in `tx`. If the
/// handler fails again, the row stays dead with the new reason.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if there is no such row, [`StoreError::Refused`] if it is not dead or a replay has
/// yet to reach it, or a database error.
pub fn retry(tx: &Transaction<'_>, inboxes: &Inboxes, id: i64, now: Millis) -> Result<DeadLetterRetry> {
    const SQL: &str =
        "SELECT stream_seq, subject, headers_json, payload, state, stream, durable FROM inbox_events WHERE id = ?1";
    let read = |r: &rusqlite::Row<'_>| {
        let state: String = r.get(4)?;
        let stream: Option<String> = r.get(5)?;
        let durable: String = r.get(6)?;
        let is_emptied = r.get::<_, Option<String>>(2)?.as_deref() == Some(EMPTIED);
        Ok((state, stream.unwrap_or_default(), read_message(r)?, is_emptied, durable))
    };
    let found = tx.fetch_optional(SQL, [id], read).step("read a dead letter")?;
    let (state, stream, message, is_emptied, durable) = found.ok_or_else(|| not_found(id))?;
    if state != "dead" {
        return Err(StoreError::Refused(format!("inbound message {id} is {state}; only dead letters can be retried")));
    }
    let inbox = inboxes.for_stored_message(&durable).ok_or_else(|| {
        StoreError::Refused(format!(
            "inbound message {id} was received by the durable consumer {durable:?}, which is no longer configured"
        ))
    })?;
    let is_ahead = |replay: Replay| (replay.cursor + 1..=replay.end).contains(&message.stream_seq);
    if replay::read_running(tx, inbox)?.is_some_and(is_ahead) {
        return Err(StoreError::Refused(format!(
            "a replay has yet to reach inbound message {id}; retry it if it is still listed after the replay"
        )));
    }
    if is_emptied {
        let seq = message.stream_seq;
        let detail =
            format!("its content was not stored, so it cannot be retried; it was message {seq} of stream {stream}");
        return Ok(DeadLetterRetry { id, state: RetryState::Dead, detail });
    }
    let is_overtaken = may_be_overtaken(tx, id)?;
    match reapply(tx, inbox, id, (&stream, &message), is_overtaken, now)? {
        Ok(detail) => {
            close(tx, id, now)?;
            Ok(DeadLetterRetry { id, state: RetryState::Done, detail })
        }
        Err(reason) => {
            let reason = text::sanitize_reason(&reason);
            const DEAD: &str = "UPDATE inbox_events SET reason = ?2 WHERE id = ?1";
            tx.execute(DEAD, (id, &reason)).step("update a dead letter")?;
            Ok(DeadLetterRetry { id, state: RetryState::Dead, detail: reason })
        }
    }
}

/// Marks a dead letter as done, and unblocks its aggregate.
pub(super) fn close(tx: &Transaction<'_>, id: i64, now: Millis) -> Result<()> {
    const SQL: &str = "UPDATE inbox_events SET state = 'done', done_at = ?2 WHERE id = ?1";
    tx.execute_cached(SQL, (id, time::format_stored(now))).step("update a dead letter")?;
    waiting::unblock(tx, id)
}

/// Applies the message of a dead letter. The inner result is the detail on success, or the reason it stays dead.
fn reapply(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    dead_letter: i64,
    (stream, message): (&str, &InboundMessage),
    is_overtaken: bool,
    now: Millis,
) -> Result<std::result::Result<String, String>> {
    const STEP: &str = "retry a dead letter";
    let event = match identify(message) {
        Ok(event) => event,
        Err(cause) => return Ok(Err(cause.to_string())),
    };
    let Some(handler) = inbox.handler(&event.event_type) else {
        return Ok(Err(format!("no handler for type {:?}", event.event_type)));
    };
    tx.execute_batch("SAVEPOINT outboxd_letter").step(STEP)?;
    waiting::move_to_inbox(tx, dead_letter, inbox.name())?;
    let job = ApplyJob::new(tx, inbox, stream.into(), now)?;
    let attempt = job.attempt(message, &event, &**handler)?;
    job.finish_copies()?;
    drop(job);
    if let Ok(disposition @ (Disposition::Applied | Disposition::Stored | Disposition::Unchanged)) = &attempt {
        position::update_counters(tx, &inbox.settings.durable, std::slice::from_ref(disposition), 0)?;
    }
    let is_table = inbox.table_target(&event.event_type).is_some();
    // A table handler applies no event that a later one has made obsolete.
    let took_effect = |what: &str| if is_overtaken && !is_table { format!("{what}; {OVERTAKEN}") } else { what.into() };
    let result = match attempt {
        Ok(Disposition::Applied) => Ok(took_effect("applied")),
        Ok(Disposition::Stored) => Ok(took_effect("stored")),
        Ok(Disposition::Unchanged) => Ok("applied; there was nothing to change".to_owned()),
        // The table handler knows that the event is obsolete, which another handler only presumes.
        Ok(Disposition::Stale) if is_table => {
            Ok("skipped, because a later event of its row has been applied".to_owned())
        }
        Ok(Disposition::Skipped) | Err(HandlerError::LeftOut) => Ok("skipped".to_owned()),
        Ok(Disposition::Stale) => Err("a newer version has already been applied; discard this message".to_owned()),
        Ok(_) => Ok("it has since been applied under another stream sequence".to_owned()),
        Err(HandlerError::Store(error)) => return Err(error),
        Err(HandlerError::Failed(reason) | HandlerError::Blocked(reason)) => Err(reason),
        Err(HandlerError::NeedsHttpDelivery) => {
            requeue_for_delivery(tx, inbox, dead_letter, (stream, message), &event, now)?;
            Ok(took_effect("it will be posted to the application again"))
        }
    };
    if result.is_err() {
        tx.execute_batch("ROLLBACK TO outboxd_letter").step(STEP)?;
    }
    tx.execute_batch("RELEASE outboxd_letter").step(STEP)?;
    Ok(result)
}

/// Queues a dead letter for HTTP delivery. If it blocks its aggregate, it keeps its position. Otherwise it goes behind
/// the aggregate's waiting events.
fn requeue_for_delivery(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    dead_letter_id: i64,
    message: (&str, &InboundMessage),
    event: &InboundEvent<'_>,
    now: Millis,
) -> Result<()> {
    let row = waiting::find_by_dead_letter(tx, dead_letter_id)?;
    let aggregate = waiting::aggregate_key(event);
    let is_behind = match row {
        Some(row) => waiting::has_predecessor(tx, row)?,
        None => aggregate.is_some() && waiting::exists(tx, inbox.name(), aggregate.as_deref())?,
    };
    let retry_at = (!is_behind).then_some(waiting::AWAITING_DELIVERY);
    let wait = WaitState { retry_at, failures: 0, reason: String::new(), dead_letter: None };
    waiting::upsert(tx, inbox.name(), row, aggregate.as_deref(), message, &wait, now)
}

/// Deletes a dead letter and returns the complete row for the audit log.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if there is no such row, and [`StoreError::Refused`] if it is not dead.
pub fn discard(tx: &Transaction<'_>, copier: &dyn Copier, id: i64) -> Result<MessageDetails> {
    let details = show(tx, id)?;
    if details.row.state != "dead" {
        let state = &details.row.state;
        return Err(StoreError::Refused(format!(
            "inbound message {id} is {state}; only dead letters can be discarded"
        )));
    }
    given_up::record_dead_letter(tx, id)?;
    delete(tx, id)?;
    let source = details.row.source.as_deref();
    copier.record_gap(tx, Gap::Discarded { source, aggregate_type: details.row.aggregate_type.as_deref() })?;
    Ok(details)
}

/// Deletes a dead letter, and unblocks its aggregate.
pub(super) fn delete(tx: &Transaction<'_>, id: i64) -> Result<()> {
    tx.execute_cached("DELETE FROM inbox_events WHERE id = ?1", [id]).step("delete a dead letter")?;
    waiting::unblock(tx, id)
}
