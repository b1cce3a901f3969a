//! The backlog of each webhook.
//!
//! A backlog has two parts: the delivery rows, which are counted in their indexes, and the events above the webhook's
//! position. No index covers the latter, so only the first [`SCAN_LIMIT`] are read, and the rest are sampled.

use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Retries, unsigned};
use outboxd_event::{Millis, Seq};
use outboxd_relay::webhook::store::{self, StoredWebhook};
use outboxd_store::outbox::commit_times::age_columns;
use outboxd_store::outbox::rows::timestamp;
use outboxd_store::schema::webhooks::resumes;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::text;

/// The most consecutive rows that a query reads from a table.
const SCAN_LIMIT: i64 = 10_000;

/// The events beyond [`SCAN_LIMIT`] are estimated from this many evenly spaced ranges of [`SAMPLE_LENGTH`] events.
const SAMPLES: i64 = 50;
const SAMPLE_LENGTH: i64 = 100;

/// What the database records about one webhook.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct WebhookCounts {
    pub name: String,
    /// False if the leader's configuration no longer has this webhook.
    pub is_configured: bool,
    /// When the webhook's own pause ends. [`Millis::MAX`] means that it lasts until `resume`.
    pub paused_until: Option<Millis>,
    /// Set if the endpoint caused the pause.
    pub pause_reason: Option<String>,
    /// The number of `resume` commands so far.
    pub resumes: i64,
    pub backlog: WebhookBacklog,
    pub retries: Option<Box<Retries>>,
    /// The time and text of the latest error of an unfinished delivery.
    pub last_error: Option<(Millis, String)>,
}

/// Counts of the events that a webhook has not received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct WebhookBacklog {
    /// Includes scheduled events, and those that `filter` has not been applied to yet. Estimated for a large backlog.
    pub pending: u64,
    /// The pending events whose `available_at` is in the future.
    pub scheduled: u64,
    /// Events that wait for an operator.
    pub failed: u64,
    /// The number of aggregates with a pending event that is blocked by a failed one.
    pub held_aggregates: u64,
    /// The age of the oldest due event, or 0 if there is none. An event that was rejected is due from its next attempt,
    /// and the events that are queued behind a rejected or failed one do not count.
    pub oldest_pending_age_seconds: f64,
}

impl WebhookCounts {
    /// Returns the counts of all webhooks by name. Call it in a transaction, so that the counts agree.
    pub fn read_all(conn: &Connection, now: Millis) -> Result<Vec<Self>> {
        let read = |webhook: StoredWebhook| {
            let resumes = resumes::count(conn, &webhook.name)?;
            Self::read(conn, webhook, resumes, now).step("count the events of a webhook")
        };
        store::list(conn)?.into_iter().map(read).collect()
    }

    fn read(conn: &Connection, webhook: StoredWebhook, resumes: i64, now: Millis) -> rusqlite::Result<Self> {
        let name = webhook.name.as_str();
        let (rows, inactive, failed, scheduled) = conn.fetch_one(DELIVERIES, [name], |row| {
            Ok((unsigned(row, 0)?, unsigned(row, 1)?, unsigned(row, 2)?, unsigned(row, 3)?))
        })?;
        let (overdue, queued_since) = due_deliveries(conn, name, now)?;
        let unread = unread_events(conn, &webhook, now)?;
        let since = earliest(queued_since, unread.due_since);
        let paused_until = webhook.paused_until.filter(|until| *until > now);
        Ok(Self {
            backlog: WebhookBacklog {
                pending: rows.saturating_sub(inactive) + scheduled + unread.pending,
                scheduled: scheduled.saturating_sub(overdue) + unread.scheduled,
                failed,
                held_aggregates: conn.fetch_one(HELD, (name, SCAN_LIMIT), |row| unsigned(row, 0))?,
                oldest_pending_age_seconds: since.map_or(0.0, |since| (now - since).max(0) as f64 / 1_000.0),
            },
            retries: if rows > inactive { Retries::of_webhook(conn, &webhook, now)? } else { None },
            last_error: conn
                .fetch_optional(LAST_ERROR, (name, SCAN_LIMIT), |row| Ok((row.get(0)?, text(row, 1)?.into_owned())))?,
            is_configured: webhook.is_configured,
            paused_until,
            resumes,
            pause_reason: paused_until.and(webhook.pause_reason),
            name: webhook.name,
        })
    }
}

/// Counts all delivery rows and those that are not pending, which is faster than decoding the state of each.
const DELIVERIES: &str = "SELECT (SELECT count(*) FROM outboxd_webhook_deliveries WHERE webhook = ?1),
        count(*), count(*) FILTER (WHERE state = 'failed'), count(*) FILTER (WHERE state = 'scheduled')
    FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_inactive WHERE webhook = ?1 AND state <> 'pending'";

/// Counts blocked aggregates among the oldest failed deliveries.
const HELD: &str = "SELECT count(*) FROM (
    SELECT aggregate_type, aggregate_id, min(seq) AS head FROM (
        SELECT aggregate_type, aggregate_id, seq FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_inactive
        WHERE webhook = ?1 AND state <> 'pending' AND state = 'failed' AND blocks = 1 LIMIT ?2)
    GROUP BY 1, 2) AS held
    WHERE EXISTS (SELECT 1 FROM outboxd_webhook_deliveries AS later INDEXED BY outboxd_webhook_queue
        WHERE later.webhook = ?1 AND later.aggregate_type = held.aggregate_type
        AND later.aggregate_id = held.aggregate_id AND later.seq <> held.head AND later.blocks = 1
        AND later.state = 'pending')";

/// Looks for the latest error in the failed deliveries and the heads of the queues.
const LAST_ERROR: &str = "SELECT last_error_at, last_error FROM (
        SELECT * FROM (SELECT last_error_at, last_error FROM outboxd_webhook_deliveries
            INDEXED BY outboxd_webhook_inactive
            WHERE webhook = ?1 AND state <> 'pending' AND state = 'failed' ORDER BY seq DESC LIMIT ?2)
        UNION ALL SELECT * FROM (SELECT last_error_at, last_error FROM outboxd_webhook_deliveries
            INDEXED BY outboxd_webhook_due WHERE webhook = ?1 AND due_at IS NOT NULL ORDER BY due_at LIMIT ?2))
    WHERE last_error IS NOT NULL AND last_error_at IS NOT NULL ORDER BY last_error_at DESC LIMIT 1";

/// Returns the number of scheduled deliveries whose time has come, and when the oldest due delivery became due.
fn due_deliveries(conn: &Connection, name: &str, now: Millis) -> rusqlite::Result<(u64, Option<Millis>)> {
    // A delivery that has just reached the head of its queue has a `due_at` of 0. It counts from the event's time, as
    // does one that only an outage has delayed.
    const HEADS: &str = "SELECT count(*) FILTER (WHERE state = 'scheduled' AND due_at <= ?3),
            min(due_at) FILTER (WHERE due_at BETWEEN 1 AND ?3),
            min(seq) FILTER (WHERE due_at = 0 OR state = 'pending' AND attempts = 0)
        FROM (SELECT seq, state, attempts, due_at FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due
            WHERE webhook = ?1 AND due_at IS NOT NULL ORDER BY due_at LIMIT ?2)";
    const TIMES: &str = concat!("SELECT ", age_columns!(), " FROM outbox_events WHERE seq = ?1");
    let (overdue, due_at, first): (u64, Option<Millis>, Option<Seq>) =
        conn.fetch_one(HEADS, (name, SCAN_LIMIT, now), |row| Ok((unsigned(row, 0)?, row.get(1)?, row.get(2)?)))?;
    Ok((overdue, earliest(due_at, conn.fetch_optional(TIMES, [first], |row| due_since(row, now))?)))
}

/// Returns when an event that is not scheduled became due, from the `age_columns` at the start of its row.
/// An `available_at` in the future is the time of a retry in the stream, which no webhook waits for.
fn due_since(row: &Row<'_>, now: Millis) -> rusqlite::Result<Millis> {
    let created = timestamp(row, 0)?.unwrap_or(0);
    Ok(timestamp(row, 1)?.filter(|available| *available <= now).map_or(created, |available| available.max(created)))
}

fn earliest(a: Option<Millis>, b: Option<Millis>) -> Option<Millis> {
    a.into_iter().chain(b).min()
}

/// The matching events in a range above a webhook's position.
#[derive(Default)]
struct UnreadEvents {
    pending: u64,
    scheduled: u64,
    due_since: Option<Millis>,
}

fn unread_events(conn: &Connection, webhook: &StoredWebhook, now: Millis) -> rusqlite::Result<UnreadEvents> {
    // The scan starts at an existing row, because a large gap may follow the position.
    const ENDS: &str =
        "SELECT (SELECT min(seq) FROM outbox_events WHERE seq > ?1) - 1, (SELECT max(seq) FROM outbox_events)";
    let ends: (Option<Seq>, Option<Seq>) = conn.fetch_one(ENDS, [webhook.position], |row| row.try_into())?;
    let (Some(start), Some(end)) = ends else { return Ok(UnreadEvents::default()) };
    let rest = end - start - SCAN_LIMIT;
    if rest <= SAMPLES * SAMPLE_LENGTH {
        return scan(conn, webhook, start, end, now);
    }
    let mut unread = scan(conn, webhook, start, start + SCAN_LIMIT, now)?;
    let mut pending = 0;
    let mut scheduled = 0;
    for index in 0..SAMPLES {
        let last = end - rest / SAMPLES * index;
        let sample = scan(conn, webhook, last - SAMPLE_LENGTH, last, now)?;
        pending += sample.pending;
        scheduled += sample.scheduled;
        unread.due_since = earliest(unread.due_since, sample.due_since);
    }
    let scale = |count: u64| (count as f64 / (SAMPLES * SAMPLE_LENGTH) as f64 * rest as f64).round() as u64;
    unread.pending += scale(pending);
    unread.scheduled += scale(scheduled);
    Ok(unread)
}

/// Counts the events after `after` and up to `last` that match the webhook's types and have no delivery row.
fn scan(
    conn: &Connection,
    webhook: &StoredWebhook,
    after: Seq,
    last: Seq,
    now: Millis,
) -> rusqlite::Result<UnreadEvents> {
    const SQL: &str = concat!(
        "SELECT ",
        age_columns!(),
        ", event_type,
            status = 'pending' AND attempt_count = 0 AND available_at IS NOT created_at
        FROM outbox_events WHERE seq > ?2 AND seq <= ?3
            AND seq NOT IN (SELECT seq FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq > ?2 AND seq <= ?3)"
    );
    let mut unread = UnreadEvents::default();
    let mut statement = conn.prepare_cached(SQL)?;
    let mut rows = statement.query((&webhook.name, after, last))?;
    while let Some(row) = rows.next()? {
        if !webhook.may_take(&text(row, 2)?) {
            continue;
        }
        unread.pending += 1;
        let may_be_scheduled: bool = row.get(3)?;
        if may_be_scheduled && timestamp(row, 1)? > timestamp(row, 0)?.max(Some(now)) {
            unread.scheduled += 1;
        } else {
            unread.due_since = earliest(unread.due_since, Some(due_since(row, now)?));
        }
    }
    Ok(unread)
}

#[cfg(test)]
mod tests;
