//! The `inbox_events` table, which holds stored events and dead letters, and the operator commands on it.
//!
//! | State | Meaning |
//! |---|---|
//! | `stored` | Waiting for the application to process it |
//! | `done` | Processed by the application, or a dead letter that was retried successfully |
//! | `dead` | A dead letter, with its reason |

use std::collections::HashSet;

use parking_lot::Mutex;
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
use crate::inbox::types::Disposition;
use crate::inbox::waiting::operations::RetryState;
use crate::inbox::waiting::{self, WaitState};
use crate::jetstream::inbound::{InboundHeaders, InboundMessage};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::sql_seq;
use crate::{limits, suggest, text};

/// The `headers_json` that marks an emptied dead letter, whose content was dropped because of the quota. A message that
/// never had headers has NULL instead.
pub(crate) const EMPTIED: &str = "{}";

/// Returns the stream sequences of a durable consumer's emptied dead letters.
pub(crate) fn emptied_seqs(conn: &Connection, durable: &str) -> Result<HashSet<i64>> {
    const SQL: &str = "SELECT stream_seq FROM inbox_events
        WHERE state = 'dead' AND headers_json = ?1 AND durable = ?2 AND stream_seq IS NOT NULL";
    let found =
        conn.fetch_all(SQL, [EMPTIED, durable], |row| row.get(0)).step("read which dead letters were emptied")?;
    Ok(found.into_iter().collect())
}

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

/// How much of a dead letter is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetainedContent {
    Full,
    /// Only the subject, sequence and reason.
    MetadataOnly,
    Nothing,
}

/// Enforces the limits on the number and size of dead letters.
///
/// Usage is counted on first use and then cached for a minute. It has to be recounted because operators discard dead
/// letters and other inboxes add them.
#[derive(Debug, Default)]
pub(crate) struct DeadLetterQuota(Mutex<Option<QuotaUsage>>);

#[derive(Clone, Copy, Debug)]
struct QuotaUsage {
    letters: u64,
    bytes: u64,
    counted_at: Millis,
}

/// How long the cached usage stays valid.
const RECOUNT_INTERVAL_MS: u64 = 60_000;

impl DeadLetterQuota {
    /// Discards the cached count.
    pub(crate) fn invalidate(&self) {
        *self.0.lock() = None;
    }

    /// Reserves space for a dead letter and returns how much of it may be stored.
    pub(crate) fn reserve(&self, conn: &Connection, message: &InboundMessage, now: Millis) -> Result<RetainedContent> {
        let mut cached = self.0.lock();
        let mut used = match *cached {
            Some(used) if now.abs_diff(used.counted_at) < RECOUNT_INTERVAL_MS => used,
            _ => QuotaUsage::count(conn, now)?,
        };
        let bytes = used.bytes.saturating_add(message.approx_size() as u64);
        let retained = if used.letters >= limits::DEAD_LETTERS {
            RetainedContent::Nothing
        } else if bytes > limits::DEAD_LETTER_BYTES {
            RetainedContent::MetadataOnly
        } else {
            RetainedContent::Full
        };
        used.letters += u64::from(retained != RetainedContent::Nothing);
        if retained == RetainedContent::Full {
            used.bytes = bytes;
        }
        *cached = Some(used);
        Ok(retained)
    }
}

impl QuotaUsage {
    fn count(conn: &Connection, now: Millis) -> Result<Self> {
        // `length` and `octet_length` do not read the content of a large value.
        const SQL: &str = "SELECT count(*), coalesce(sum(length(payload) + coalesce(octet_length(headers_json), 0)), 0)
            FROM inbox_events WHERE state = 'dead'";
        let number = |row: &rusqlite::Row<'_>, index| row.get::<_, i64>(index).map(i64::unsigned_abs);
        let read =
            |row: &rusqlite::Row<'_>| Ok(Self { letters: number(row, 0)?, bytes: number(row, 1)?, counted_at: now });
        conn.fetch_one(SQL, [], read).step("count the dead letters")
    }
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

/// A row of `inbox_events` without headers and payload. The fields are named after the columns. Times are UTC.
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

const COLUMNS: &str = "id, source, event_id, event_type, aggregate_type, aggregate_id, aggregate_version, subject,
    stream, stream_seq, state, reason, received_at, done_at, durable";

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
        let payload = read_bytes(r, 16)?;
        Ok(MessageDetails {
            row: read_summary(r)?,
            headers_json: r.get(15)?,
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
/// Returns [`StoreError::NotFound`] if there is no such row, [`StoreError::Refused`] if it is not dead, or a database
/// error.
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
    if is_emptied {
        let seq = message.stream_seq;
        let detail =
            format!("its content was not stored, so it cannot be retried; it was message {seq} of stream {stream}");
        return Ok(DeadLetterRetry { id, state: RetryState::Dead, detail });
    }
    match reapply(tx, inbox, id, (&stream, &message), now)? {
        Ok(detail) => {
            const DONE: &str = "UPDATE inbox_events SET state = 'done', done_at = ?2 WHERE id = ?1";
            tx.execute(DONE, (id, time::format_stored(now))).step("update a dead letter")?;
            waiting::unblock(tx, id)?;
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

/// Applies the message of a dead letter. The inner result is the detail on success, or the reason it stays dead.
fn reapply(
    tx: &Transaction<'_>,
    inbox: &Inbox,
    dead_letter: i64,
    (stream, message): (&str, &InboundMessage),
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
    let result = match attempt {
        Ok(Disposition::Applied) => Ok("applied".to_owned()),
        Ok(Disposition::Stored) => Ok("stored".to_owned()),
        Ok(Disposition::Unchanged) => Ok("applied; there was nothing to change".to_owned()),
        // The table handler knows that the event is obsolete, which another handler only presumes.
        Ok(Disposition::Stale) if inbox.table_target(&event.event_type).is_some() => {
            Ok("skipped, because a later event of its row has been applied".to_owned())
        }
        Ok(Disposition::Skipped) | Err(HandlerError::LeftOut) => Ok("skipped".to_owned()),
        Ok(Disposition::Stale) => Err("a newer version has already been applied; discard this message".to_owned()),
        Ok(_) => Ok("it has since been applied under another stream sequence".to_owned()),
        Err(HandlerError::Store(error)) => return Err(error),
        Err(HandlerError::Failed(reason) | HandlerError::Blocked(reason)) => Err(reason),
        Err(HandlerError::NeedsHttpDelivery) => {
            requeue_for_delivery(tx, inbox, dead_letter, (stream, message), &event, now)?;
            Ok("it will be posted to the application again".to_owned())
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
    tx.execute("DELETE FROM inbox_events WHERE id = ?1", [id]).step("discard a dead letter")?;
    let source = details.row.source.as_deref();
    copier.record_gap(tx, Gap::Discarded { source, aggregate_type: details.row.aggregate_type.as_deref() })?;
    waiting::unblock(tx, id)?;
    Ok(details)
}
