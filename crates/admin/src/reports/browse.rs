//! Read-only queries for the CLI and the dashboard: event lists, an event's details, what blocks it, and its audit history.
//!
//! # Invariants
//!
//! - Only [`details()`], [`details_at`], [`payload`] and [`preview()`] return payloads.
//!   The copy in the audit entry of a discard is never returned.
//! - A search stops at its time limit and returns a cursor, so that a viewer cannot tie up a reader connection.

mod counts;
mod details;
mod filter;
mod finishes;
mod pages;
mod preview;
mod search;
mod summary;
mod webhook_search;
mod webhooks;

use std::cell::OnceCell;
use std::time::{Duration, Instant};

use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::Serialize;

pub use counts::{EventCounts, StateCount, counts};
pub use details::{EventDetails, EventRef, details};
pub use filter::{EventFilter, StatusFilter, SubjectFilter};
use outboxd_event::Millis;
pub use outboxd_relay::webhook::event_state::EventStatus;
use outboxd_relay::webhook::operations::find_webhook;
use outboxd_relay::webhook::store;
pub use outboxd_relay::webhook::store::outcomes::DeliveryOutcome;
use outboxd_store::outbox::audit::{self, AuditEntry};
use outboxd_store::outbox::lease;
use outboxd_store::outbox::rows::StoredText;
use outboxd_store::sqlite::connection::with_time_limit;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values;
pub use pages::EventPages;
pub use preview::{PayloadPreview, preview};
pub use search::{SearchCursor, add_all_errors, count_removed, find, newer};
pub use summary::EventSummary;
pub use webhooks::WebhookDelivery;

/// How many of the newest audit entries are searched for an event's history.
const MAX_AUDIT_ROWS: u32 = 5_000;

/// The limit when counting the events blocked by a failed one.
const MAX_BLOCKED_COUNT: u32 = 1_000;

/// One page of search results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EventPage {
    pub events: Vec<ListedEvent>,
    /// Where to resume after reaching the time or row limit. `None` if the search is complete.
    pub next: Option<SearchCursor>,
}

/// An event in a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct ListedEvent {
    #[serde(flatten)]
    pub line: EventSummary,
    /// For a failed event, the number of later events that it blocks, up to 1,000.
    pub waiting: u32,
    /// The earlier event of the same aggregate that this one is waiting for.
    pub behind: Option<BlockingEvent>,
    /// The webhooks at which the event is pending or has failed. Absent if there is none, or the list is that of a webhook.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unfinished_webhooks: Vec<WebhookDelivery>,
    /// Whether the relay holds a lease on the event.
    #[serde(skip)]
    pub is_leased: bool,
    /// The state at the filter's webhook or, without a stream, at a webhook for which the event is waiting.
    #[serde(skip)]
    pub delivery: Option<WebhookDelivery>,
}

/// Lists the events that match `filter`, in the order of `events list`, searching for at most `time_limit`.
pub fn list(
    conn: &Connection,
    filter: &EventFilter,
    limit: u32,
    time_limit: Duration,
    now: Millis,
) -> Result<EventPage> {
    // The clock starts at the first row, because SQLite may have to sort first.
    let started = OnceCell::new();
    let is_expired = || started.get_or_init(Instant::now).elapsed() > time_limit;
    let (mut lines, mut next) = search::search(conn, filter, limit, is_expired)?;
    // Find what each event blocks or is blocked by, as far as time allows.
    let mut blocking = Vec::new();
    let narrowed = filter.webhook.as_deref().map(|name| find_webhook(conn, name)).transpose()?;
    let all_webhooks = if narrowed.is_none() { store::list(conn)? } else { Vec::new() };
    let is_summarizing = store::is_summarizing(conn)?;
    let read_blocking = || {
        for line in &lines {
            let unfinished = webhooks::unfinished(conn, &all_webhooks, line, now)?;
            let (waiting, delivery) = match (&narrowed, line.status) {
                (Some(webhook), _) => webhooks::listed(conn, webhook, line, now).map(|(n, at)| (n, Some(at)))?,
                (None, EventStatus::Failed) => (count_blocked(conn, line)?, None),
                (None, EventStatus::Pending) if is_summarizing => (0, webhooks::first_owed(&unfinished)),
                (None, _) => (0, None),
            };
            let behind = match &delivery {
                Some(delivery) => delivery.behind.clone(),
                None if line.status == EventStatus::Pending => find_blocker(conn, line)?,
                None => None,
            };
            blocking.push((waiting, behind, delivery, unfinished));
        }
        Ok(())
    };
    with_time_limit(conn, Some(time_limit), read_blocking)?;
    // Return at least one event, so that every search makes progress. The next search finds the rest again.
    if blocking.is_empty() {
        blocking.push((0, None, None, Vec::new()));
    }
    if blocking.len() < lines.len() {
        lines.truncate(blocking.len());
        next = lines.last().map(|line| SearchCursor { seq: line.seq, created_at: line.created_at.clone() });
    }
    let leased = lease::leased_rows(conn, now)?;
    let shown = lines.into_iter().zip(blocking).map(|(line, (waiting, behind, delivery, unfinished_webhooks))| {
        let is_leased = line.status == EventStatus::Pending && leased.binary_search(&line.seq).is_ok();
        ListedEvent { line, waiting, behind, unfinished_webhooks, is_leased, delivery }
    });
    Ok(EventPage { events: shown.collect(), next })
}

fn count_blocked(conn: &Connection, failed: &EventSummary) -> Result<u32> {
    const SQL: &str = "SELECT count(*) FROM (SELECT 1 FROM outbox_events
        WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version > ?3 AND status = 'pending'
          AND (SELECT holds FROM outbox_events WHERE seq = ?4) LIMIT ?5)";
    const STEP: &str = "count blocked events";
    let [kind, id] = StoredText::aggregate(conn, &failed.aggregate_type, &failed.aggregate_id).step(STEP)?;
    conn.fetch_one(SQL, (kind, id, failed.aggregate_version, failed.seq, MAX_BLOCKED_COUNT), |r| r.get(0)).step(STEP)
}

/// An event without its payload, with its delivery state and history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct EventOverview {
    #[serde(flatten)]
    pub line: EventSummary,
    pub schema_version: i64,
    pub payload_bytes: i64,
    /// The time of its first failure, in UTC.
    pub failing_since: Option<String>,
    /// When its current lease expires, in UTC.
    pub lease_expires_at: Option<String>,
    /// The number of crashes during which it was in flight.
    pub crashes: i64,
    /// The earlier event of the same aggregate that this one is waiting for.
    pub behind: Option<BlockingEvent>,
    /// Its state at each webhook. Absent if the database has no webhooks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub webhooks: Vec<WebhookDelivery>,
    /// Whether the other fields describe webhooks and not the stream.
    #[serde(skip)]
    pub describes_webhooks: bool,
    /// The audit entries that mention it, oldest first.
    #[serde(skip)]
    pub operated: Vec<AuditEntry>,
}

/// A pending or failed event that blocks later events of its aggregate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct BlockingEvent {
    pub event_id: String,
    /// `pending` or `failed`.
    pub status: EventStatus,
}

/// Looks up an event. With `webhook`, the result describes the event at that webhook.
pub fn event_at<'a>(
    conn: &Connection,
    event: impl Into<EventRef<'a>>,
    webhook: Option<&str>,
    now: Millis,
) -> Result<Option<EventOverview>> {
    let Some((details, webhooks)) = details_at(conn, event, webhook, now)? else { return Ok(None) };
    let EventDetails { line, schema_version, payload_bytes, failing_since, lease_expires_at, crashes, .. } = details;
    let describes_webhooks = webhook.is_some() || line.stream_seq.is_none() && store::is_summarizing(conn)?;
    let behind = match line.status {
        _ if describes_webhooks => webhooks.iter().find_map(|delivery| delivery.behind.clone()),
        EventStatus::Pending => find_blocker(conn, &line)?,
        _ => None,
    };
    let operated = audit_history(conn, &line.event_id)?;
    Ok(Some(EventOverview {
        line,
        schema_version,
        payload_bytes,
        failing_since,
        lease_expires_at,
        crashes,
        behind,
        webhooks,
        describes_webhooks,
        operated,
    }))
}

/// Returns a complete event and its state at each webhook. With `webhook`, both describe only that webhook.
///
/// # Errors
/// See [`find_webhook`].
pub fn details_at<'a>(
    conn: &Connection,
    event: impl Into<EventRef<'a>>,
    webhook: Option<&str>,
    now: Millis,
) -> Result<Option<(EventDetails, Vec<WebhookDelivery>)>> {
    // A webhook's position and its deliveries must come from one snapshot.
    let _snapshot = conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step("read the event")?;
    let webhooks = match webhook {
        Some(name) => vec![find_webhook(conn, name)?],
        None => store::list(conn)?,
    };
    let Some(mut event) = details(conn, event, now)? else { return Ok(None) };
    let deliveries: Vec<_> =
        webhooks.iter().map(|stored| webhooks::delivery(conn, stored, &event.line, now)).collect::<Result<_>>()?;
    if let (Some(_), [(resolved, _)]) = (webhook, deliveries.as_slice()) {
        event.line = event.line.at_webhook(resolved);
        event.failing_since = None;
        event.lease = None;
        event.lease_expires_at = None;
        event.crashes = 0;
    }
    Ok(Some((event, deliveries.into_iter().map(|(_, delivery)| delivery).collect())))
}

/// Returns the failed event that blocks this one, or else the preceding event if it is still pending.
fn find_blocker(conn: &Connection, line: &EventSummary) -> Result<Option<BlockingEvent>> {
    const FAILED: &str = "SELECT event_id, status FROM outbox_events INDEXED BY outboxd_failed
        WHERE status = 'failed' AND aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?3 AND seq < ?4
          AND holds ORDER BY seq LIMIT 1";
    const BEFORE: &str = "SELECT event_id, status FROM (SELECT event_id, status, seq FROM outbox_events
            WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_version < ?3 AND status <> 'failed'
            ORDER BY aggregate_version DESC LIMIT 1)
        WHERE status = 'pending' AND seq < ?4";
    let read = |r: &Row<'_>| Ok(BlockingEvent { event_id: values::text(r, 0)?.into_owned(), status: r.get(1)? });
    const STEP: &str = "find the blocking event";
    let [kind, id] = StoredText::aggregate(conn, &line.aggregate_type, &line.aggregate_id).step(STEP)?;
    let query = |sql| conn.fetch_optional(sql, (&kind, &id, line.aggregate_version, line.seq), read).step(STEP);
    let failed = query(FAILED)?;
    if failed.is_some() { Ok(failed) } else { query(BEFORE) }
}

/// Returns the recent audit entry that has removed an event from the outbox, if there is one.
pub fn find_discard(conn: &Connection, event_id: &str) -> Result<Option<AuditEntry>> {
    let is_removal = |entry: &AuditEntry| matches!(entry.verb.as_str(), "events discard" | "events discard --pending");
    Ok(audit_history(conn, event_id)?.into_iter().rfind(is_removal))
}

fn audit_history(conn: &Connection, event_id: &str) -> Result<Vec<AuditEntry>> {
    let sql = format!(
        "SELECT {AUDIT_COLUMNS} FROM (SELECT * FROM outboxd_audit ORDER BY id DESC LIMIT {MAX_AUDIT_ROWS})
        WHERE verb LIKE 'events %' AND instr(' ' || target || ' ', ' ' || ?1 || ' ') ORDER BY id"
    );
    conn.fetch_all(&sql, [event_id], audit::read_entry).step("read the audit history of an event")
}

/// An event's payload and headers, as stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "Payload")]
pub struct EventPayload {
    /// The stored text, with invalid UTF-8 replaced.
    pub payload: String,
    pub headers: Option<String>,
}

/// Looks up the payload and headers of an event.
pub fn payload<'a>(conn: &Connection, event: impl Into<EventRef<'a>>, now: Millis) -> Result<Option<EventPayload>> {
    let found = details(conn, event, now)?;
    Ok(found.map(|event| EventPayload { payload: event.payload_json, headers: event.headers_json }))
}

/// The columns that [`audit::read_entry`] reads. The detail of a discard is the whole row as JSON, so only its reason
/// is selected.
const AUDIT_COLUMNS: &str = "id, at, actor, verb, target, CASE WHEN detail LIKE '{%' AND json_valid(detail)
    THEN coalesce(json_extract(detail, '$.reason'), detail) ELSE coalesce(detail, '') END";

/// Returns the latest audit entries, newest first, without the payloads of discarded events.
pub fn audit_entries(conn: &Connection, limit: u32) -> Result<Vec<AuditEntry>> {
    let sql = format!("SELECT {AUDIT_COLUMNS} FROM outboxd_audit ORDER BY id DESC LIMIT ?1");
    conn.fetch_all(&sql, [limit], audit::read_entry).step("read the audit log")
}

#[cfg(test)]
mod tests;
