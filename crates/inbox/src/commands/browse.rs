//! Read-only queries that show waiting events to an operator: totals, groups, lists and single events.
//!
//! A row that represents a dead letter is left out everywhere, because `inbox_events` lists it.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use rusqlite::{Connection, Row};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use crate::handlers::inboxes::Inboxes;
use crate::store::columns;
use crate::store::waiting::state::{BLOCKED, WaitCause, events};
use outboxd_event::inbound::identity::identify;
use outboxd_event::{Millis, time};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggest;

const STEP: &str = "read the waiting inbound events";

/// The maximum number of groups in [`WaitingGroups`]. Reasons can quote the data of an event, so there may be thousands.
const MAX_GROUPS: usize = 50;

/// The id of a waiting event. It is written as `w12`, so that it cannot be mistaken for the id of a dead letter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct WaitingId(pub i64);

impl JsonSchema for WaitingId {
    fn schema_name() -> Cow<'static, str> {
        "WaitingId".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({"type": "string", "pattern": "^w[0-9]+$", "examples": ["w12"]})
    }
}

impl fmt::Display for WaitingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "w{}", self.0)
    }
}

impl FromStr for WaitingId {
    type Err = &'static str;

    fn from_str(text: &str) -> std::result::Result<Self, Self::Err> {
        let digits = text.strip_prefix('w').filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
        digits.and_then(|digits| digits.parse().ok()).map(Self).ok_or("the ID of a waiting event has the form w12")
    }
}

impl From<WaitingId> for String {
    fn from(id: WaitingId) -> Self {
        id.to_string()
    }
}

impl TryFrom<String> for WaitingId {
    type Error = &'static str;

    fn try_from(text: String) -> std::result::Result<Self, Self::Error> {
        text.parse()
    }
}

fn age_seconds(since: Option<Millis>, now: Millis) -> Option<f64> {
    since.map(|since| now.saturating_sub(since).max(0) as f64 / 1_000.0)
}

/// The totals over all inboxes, which are cheap enough for every status.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WaitingTotals {
    /// The inbound events that wait in the database, for a retry or for HTTP delivery.
    #[serde(rename = "waiting")]
    pub events: u64,
    /// Null if none waits, or if an earlier release stored the oldest.
    #[serde(rename = "oldest_waiting_age_seconds")]
    pub oldest_age_seconds: Option<f64>,
    /// Why the handler of the oldest event did not apply it. Empty if it waits for something else.
    #[serde(rename = "waiting_reason")]
    pub reason: String,
}

/// Counts the waiting events in an index, and reads the oldest one.
pub fn totals(conn: &Connection, now: Millis) -> Result<WaitingTotals> {
    let sql = format!(
        "SELECT (SELECT count(*) FROM outboxd_inbox_waiting)
                - (SELECT count(*) FROM outboxd_inbox_waiting WHERE letter IS NOT NULL),
            since, iif(cause = 0, why, '') FROM {} ORDER BY id LIMIT 1",
        events()
    );
    let read = |row: &Row<'_>| {
        let events = row.get::<_, i64>(0)?.unsigned_abs();
        Ok(WaitingTotals { events, oldest_age_seconds: age_seconds(row.get(1)?, now), reason: row.get(2)? })
    };
    conn.fetch_optional(&sql, [], read).map(Option::unwrap_or_default).step(STEP)
}

/// Selects waiting events. An event must match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WaitingFilter {
    /// As in [`WaitingGroup::inbox`].
    pub inbox: Option<String>,
    /// A type, or a pattern in which `*` stands for any text.
    pub event_type: Option<String>,
    /// The whole reason.
    pub reason: Option<String>,
    /// A part of the reason, in any ASCII case.
    pub matching: Option<String>,
    /// Resumes the list after this event.
    pub after: WaitingId,
}

impl WaitingFilter {
    /// Runs `SELECT {columns} ... {rest}` on the selected events.
    fn fetch<T>(
        &self,
        conn: &Connection,
        (columns, rest): (&str, &str),
        read: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        let sql = format!(
            "SELECT {columns} FROM {} AS event WHERE id > ?1 AND (?2 IS NULL OR inbox = ?2)
                AND (?3 IS NULL OR event_type GLOB ?3) AND (?4 IS NULL OR why = ?4)
                AND (?5 IS NULL OR instr(lower(why), lower(?5))) {rest}",
            events()
        );
        // GLOB has two more special characters.
        let event_type = self.event_type.as_ref().map(|pattern| pattern.replace('[', "[[]").replace('?', "[?]"));
        let values = (self.after.0, &self.inbox, event_type, &self.reason, &self.matching);
        conn.prepare(&sql).and_then(|mut statement| statement.query_map(values, read)?.collect()).step(STEP)
    }
}

/// Events of one inbox and type that wait for the same reason.
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
pub struct WaitingGroup {
    pub events: u64,
    /// The name of the inbox, or empty for the first one.
    pub inbox: String,
    pub event_type: String,
    /// Such as `sql (order.*)`. Null if none is configured.
    pub handler: Option<String>,
    pub cause: WaitCause,
    pub reason: String,
    /// The oldest event.
    pub first: WaitingId,
    /// Null if an earlier release stored the event.
    pub age_seconds: Option<f64>,
}

/// The waiting events, grouped by reason.
#[derive(Clone, Debug, Default, PartialEq, Serialize, JsonSchema)]
#[schemars(rename = "WaitingCounts")]
pub struct WaitingGroups {
    /// The number of events, including those of the groups that are left out.
    pub events: u64,
    /// Up to 50 groups, ordered by cause and then by size.
    pub groups: Vec<WaitingGroup>,
}

/// Groups the selected events.
pub fn groups(conn: &Connection, inboxes: &Inboxes, filter: &WaitingFilter, now: Millis) -> Result<WaitingGroups> {
    const COLUMNS: &str = "sum(count(*)) OVER (), count(*), inbox, event_type, why, min(id), min(since), cause";
    let rest = format!("GROUP BY inbox, event_type, cause, why ORDER BY cause, 2 DESC, 6 LIMIT {MAX_GROUPS}");
    let mut events = 0;
    let groups = filter.fetch(conn, (COLUMNS, &rest), |row| {
        events = row.get::<_, i64>(0)?.unsigned_abs();
        let inbox: String = row.get(2)?;
        let event_type: String = row.get(3)?;
        Ok(WaitingGroup {
            events: row.get::<_, i64>(1)?.unsigned_abs(),
            handler: inboxes.by_stored_name(&inbox).and_then(|inbox| inbox.describe_handler(&event_type)),
            inbox,
            event_type,
            cause: WaitCause::read(row)?,
            reason: row.get(4)?,
            first: WaitingId(row.get(5)?),
            age_seconds: age_seconds(row.get(6)?, now),
        })
    })?;
    Ok(WaitingGroups { events, groups })
}

/// Returns the ids of the selected events, oldest first.
pub fn ids(conn: &Connection, filter: &WaitingFilter) -> Result<Vec<WaitingId>> {
    filter.fetch(conn, ("id", "ORDER BY id"), |row| row.get(0).map(WaitingId))
}

/// A waiting event without its headers and payload. Times are UTC.
#[derive(Clone, Debug, PartialEq, Serialize, JsonSchema)]
#[schemars(rename = "WaitingEvent")]
pub struct WaitingRow {
    pub id: WaitingId,
    pub source: Option<String>,
    pub event_id: Option<String>,
    pub event_type: String,
    pub aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub aggregate_version: Option<i64>,
    pub subject: String,
    pub stream: String,
    pub stream_seq: i64,
    /// The name of the inbox, or empty for the first one.
    pub inbox: String,
    /// Such as `sql (order.*)`. Null if none is configured.
    pub handler: Option<String>,
    pub cause: WaitCause,
    pub reason: String,
    /// How many times its handler has failed.
    pub failures: u32,
    /// The id of the waiting event or dead letter at the head of its aggregate, unless this event is at the head.
    pub behind: Option<String>,
    pub received_at: Option<String>,
    /// Null if an earlier release stored the event.
    pub age_seconds: Option<f64>,
    /// When the next attempt is due, if one is scheduled.
    pub retry_at: Option<String>,
}

/// A complete waiting event.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct WaitingDetails {
    #[serde(flatten)]
    pub row: WaitingRow,
    pub headers_json: Option<String>,
    /// The payload as text, with invalid UTF-8 replaced.
    pub payload: String,
    pub payload_bytes: usize,
}

const ROW_COLUMNS: &str = "stream_seq, subject, headers_json, payload, id, stream, inbox, event_type, cause, why,
    failures, since, nullif(max(retry_at, 0), 0) AS due,
    (SELECT iif(letter IS NULL, 'w' || id, letter || '') FROM outboxd_inbox_waiting
        WHERE inbox = event.inbox AND lane = event.lane AND id < event.id ORDER BY id LIMIT 1) AS behind";

fn read_details(row: &Row<'_>, inboxes: &Inboxes, now: Millis) -> rusqlite::Result<WaitingDetails> {
    let message = columns::read_message(row)?;
    let event = identify(&message).ok();
    let event = event.as_ref();
    let inbox: String = row.get("inbox")?;
    let since: Option<Millis> = row.get("since")?;
    let event_type = event.map_or_else(|| row.get("event_type"), |event| Ok(event.event_type.to_string()))?;
    let summary = WaitingRow {
        id: WaitingId(row.get("id")?),
        source: event.map(|event| event.source.to_string()),
        event_id: event.map(|event| event.event_id.to_string()),
        aggregate_type: event.and_then(|event| event.aggregate_type.as_deref()).map(str::to_owned),
        aggregate_id: event.and_then(|event| event.aggregate_id.as_deref()).map(str::to_owned),
        aggregate_version: event.and_then(|event| event.aggregate_version),
        subject: message.subject.clone(),
        stream: row.get("stream")?,
        stream_seq: row.get("stream_seq")?,
        handler: inboxes.by_stored_name(&inbox).and_then(|inbox| inbox.describe_handler(&event_type)),
        inbox,
        event_type,
        cause: WaitCause::read(row)?,
        reason: row.get("why")?,
        failures: row.get("failures")?,
        behind: row.get("behind")?,
        received_at: since.map(time::format_stored),
        age_seconds: age_seconds(since, now),
        retry_at: row.get::<_, Option<Millis>>("due")?.filter(|at| *at != BLOCKED).map(time::format_stored),
    };
    Ok(WaitingDetails {
        row: summary,
        headers_json: columns::headers_json(&message.headers),
        payload: String::from_utf8_lossy(&message.payload).into_owned(),
        payload_bytes: message.payload.len(),
    })
}

/// Lists up to `limit` of the selected events, oldest first.
pub fn list(
    conn: &Connection,
    inboxes: &Inboxes,
    filter: &WaitingFilter,
    limit: usize,
    now: Millis,
) -> Result<Vec<WaitingRow>> {
    let rest = format!("ORDER BY id LIMIT {}", i64::try_from(limit).unwrap_or(i64::MAX));
    filter.fetch(conn, (ROW_COLUMNS, &rest), |row| Ok(read_details(row, inboxes, now)?.row))
}

/// Reads an event with its headers and payload.
///
/// # Errors
/// Returns [`StoreError::NotFound`] if no such event is waiting.
pub fn show(conn: &Connection, inboxes: &Inboxes, id: WaitingId, now: Millis) -> Result<WaitingDetails> {
    let sql = format!("SELECT {ROW_COLUMNS} FROM {} AS event WHERE id = ?1", events());
    conn.fetch_optional(&sql, [id.0], |row| read_details(row, inboxes, now)).step(STEP)?.ok_or_else(|| not_found(id))
}

pub(super) fn not_found(id: WaitingId) -> StoreError {
    StoreError::NotFound(format!(
        "no event {id} is waiting; `{list}` shows the waiting events",
        list = suggest!(InboxList, "--state", "waiting")
    ))
}
