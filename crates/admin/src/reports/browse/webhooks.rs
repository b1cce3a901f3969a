//! The state of an event at each webhook, and what it blocks or is blocked by there.

use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::Serialize;

use super::finishes::{Finishes, ResolvedState};
use super::{BlockingEvent, EventSummary, MAX_BLOCKED_COUNT};
use outboxd_event::{Millis, time};
use outboxd_relay::webhook::event_state::{self, EventState, EventStatus};
use outboxd_relay::webhook::operations::is_paused;
use outboxd_relay::webhook::store::StoredWebhook;
use outboxd_relay::webhook::store::outcomes::DeliveryOutcome;
use outboxd_store::outbox::rows::StoredText;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// The state of an event at one webhook. Times are UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct WebhookDelivery {
    pub name: String,
    /// `published` means that the webhook is done with the event, and `skipped` that its type is not among the
    /// webhook's `event_types`.
    pub status: EventStatus,
    /// Present, and true, if the webhook finished the event without sending it, because the `filter` or `event_types`
    /// that it had then left the event out. The status is `published`. Earlier releases did not record this.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub filtered: bool,
    /// What has become of the event, or of its last replay. Null until the webhook has finished it.
    pub outcome: Option<DeliveryOutcome>,
    /// When that was recorded. For `never_owed`, when the webhook was added. Null if an earlier release finished it.
    pub outcome_at: Option<String>,
    pub attempt_count: i64,
    pub last_error: Option<String>,
    pub last_error_at: Option<String>,
    /// Set if the event waits for a retry or for its scheduled time.
    pub next_attempt_at: Option<String>,
    /// The earlier event of the same aggregate that this one is waiting for.
    pub behind: Option<BlockingEvent>,
    #[serde(skip)]
    pub is_configured: bool,
    /// Whether the webhook has a pause of its own.
    #[serde(skip)]
    pub is_paused: bool,
}

impl WebhookDelivery {
    /// Returns the status for a person to read, which is the outcome if there is one.
    pub fn label(&self) -> &'static str {
        self.status.label(self.outcome)
    }
}

/// Returns the state of an event at a webhook, and its description.
pub(super) fn delivery(
    conn: &Connection,
    webhook: &StoredWebhook,
    line: &EventSummary,
    now: Millis,
) -> Result<(ResolvedState, WebhookDelivery)> {
    let state = event_state::at(conn, webhook, line.seq, &line.event_type)?;
    let resolved = Finishes::read(conn, webhook)?.resolve(state, line.seq, &line.event_id)?;
    let delivery = describe(conn, webhook, line, &resolved, now)?;
    Ok((resolved, delivery))
}

/// Returns the number of later events that a listed event blocks at the webhook, and its state there without an outcome.
pub(super) fn listed(
    conn: &Connection,
    webhook: &StoredWebhook,
    line: &EventSummary,
    now: Millis,
) -> Result<(u32, WebhookDelivery)> {
    let state = event_state::at(conn, webhook, line.seq, &line.event_type)?;
    let waiting = match &state {
        EventState::Failed(row) if row.blocks => count_blocked(conn, webhook, line)?,
        _ => 0,
    };
    Ok((waiting, describe(conn, webhook, line, &ResolvedState { state, finish: None }, now)?))
}

fn describe(
    conn: &Connection,
    webhook: &StoredWebhook,
    line: &EventSummary,
    resolved: &ResolvedState,
    now: Millis,
) -> Result<WebhookDelivery> {
    let state = &resolved.state;
    let row = state.row();
    let is_queued = matches!(state, EventState::Unread | EventState::Pending(_));
    Ok(WebhookDelivery {
        name: webhook.name.clone(),
        status: state.into(),
        filtered: resolved.is_filtered(),
        outcome: resolved.outcome(),
        outcome_at: resolved.finish.and_then(|finish| finish.at).map(time::format_stored),
        attempt_count: row.map_or(0, |row| row.attempts),
        last_error: row.and_then(|row| row.last_error.clone()),
        last_error_at: row.and_then(|row| row.last_error_at).map(time::format_stored),
        next_attempt_at: row.and_then(|row| row.due_at).filter(|due| *due > now).map(time::format_stored),
        behind: if is_queued { find_blocker(conn, webhook, line)? } else { None },
        is_configured: webhook.is_configured,
        is_paused: is_paused(webhook, now),
    })
}

/// Returns the state of an event at the webhooks at which it is pending or has failed.
pub(super) fn unfinished(
    conn: &Connection,
    webhooks: &[StoredWebhook],
    line: &EventSummary,
    now: Millis,
) -> Result<Vec<WebhookDelivery>> {
    let mut deliveries = Vec::new();
    for webhook in webhooks {
        let state = event_state::at(conn, webhook, line.seq, &line.event_type)?;
        if matches!(EventStatus::from(&state), EventStatus::Pending | EventStatus::Failed) {
            deliveries.push(describe(conn, webhook, line, &ResolvedState { state, finish: None }, now)?);
        }
    }
    Ok(deliveries)
}

/// Returns the first pending delivery that has been refused, or else the first that is pending.
pub(super) fn first_owed(deliveries: &[WebhookDelivery]) -> Option<WebhookDelivery> {
    let owed = deliveries.iter().filter(|delivery| delivery.status == EventStatus::Pending);
    owed.min_by_key(|delivery| delivery.last_error.is_none()).cloned()
}

/// Returns the head of the event's queue, if that is an earlier event.
fn find_blocker(conn: &Connection, webhook: &StoredWebhook, line: &EventSummary) -> Result<Option<BlockingEvent>> {
    const SQL: &str = "SELECT e.event_id, iif(d.state = 'failed', 'failed', 'pending')
        FROM outboxd_webhook_deliveries d INDEXED BY outboxd_webhook_queue CROSS JOIN outbox_events e ON e.seq = d.seq
        WHERE d.webhook = ?1 AND d.aggregate_type = ?2 AND d.aggregate_id = ?3 AND d.blocks = 1 AND d.seq < ?4
        ORDER BY d.seq LIMIT 1";
    let read = |row: &Row<'_>| Ok(BlockingEvent { event_id: text(row, 0)?.into_owned(), status: row.get(1)? });
    conn.fetch_optional(SQL, (&webhook.name, &line.aggregate_type, &line.aggregate_id, line.seq), read)
        .step("find the blocking event")
}

fn count_blocked(conn: &Connection, webhook: &StoredWebhook, failed: &EventSummary) -> Result<u32> {
    const QUEUED: &str =
        "SELECT count(*) FROM (SELECT 1 FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_queue
        WHERE webhook = ?1 AND aggregate_type = ?2 AND aggregate_id = ?3 AND blocks = 1 AND seq > ?4
            AND state = 'pending' LIMIT ?5)";
    const UNREAD: &str = "SELECT event_type FROM outbox_events e
        WHERE aggregate_type = ?2 AND aggregate_id = ?3 AND aggregate_version > ?4 AND +seq > ?6
            AND NOT EXISTS (SELECT 1 FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq = e.seq) LIMIT ?5";
    const STEP: &str = "count blocked events";
    let name = &webhook.name;
    let kind = &failed.aggregate_type;
    let id = &failed.aggregate_id;
    let queued: u32 =
        conn.fetch_one(QUEUED, (name, kind, id, failed.seq, MAX_BLOCKED_COUNT), |row| row.get(0)).step(STEP)?;
    let [kind, id] = StoredText::aggregate(conn, kind, id).step(STEP)?;
    let values = (name, kind, id, failed.aggregate_version, MAX_BLOCKED_COUNT - queued, webhook.position);
    let is_owed = |row: &Row<'_>| Ok(u32::from(webhook.may_take(&text(row, 0)?)));
    Ok(queued + conn.fetch_all(UNREAD, values, is_owed).step(STEP)?.iter().sum::<u32>())
}
