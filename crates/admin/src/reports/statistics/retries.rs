//! The events that a destination has rejected and that wait for their next attempt.
//!
//! They are not due, so no age of a backlog includes them or the events behind them. Everything here is read from the
//! database, and therefore holds after a restart and for a closed file.

use rusqlite::{Connection, Params, Row};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::unsigned;
use outboxd_event::{Millis, Seq, time};
use outboxd_relay::webhook::store::StoredWebhook;
use outboxd_store::outbox::rows::timestamp;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::{optional_text, text};

/// The most rows that are examined for a destination.
const SCAN_LIMIT: i64 = 10_000;

/// The number of recent events among which an accepted one is sought.
const RECENT_EVENTS: i64 = 1_000;

/// A retry is lasting if it delays its event for this long.
const LASTING_MILLIS: Millis = 30_000;

/// A delivery does not record its first failure, so a series of short waits is recognized by its attempts.
const LASTING_ATTEMPTS: i64 = 3;

/// Events that a destination has rejected and that wait for their next attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Retries {
    /// Their number, counted among the first 10,000 pending events.
    pub events: u64,
    /// The number of aggregates with later events that wait behind them.
    pub blocked_aggregates: u64,
    /// When the oldest of them was committed, as an RFC 3339 time.
    pub oldest_created_at: Option<String>,
    /// False while the rejections may be a passing fault.
    pub lasting: bool,
    /// The reason for the latest rejection.
    pub last_error: String,
    /// How many of them are newer than every event that the webhook has accepted.
    #[serde(skip)]
    pub since_accepted: u64,
}

impl Retries {
    /// Returns whether there may be more events than were counted.
    pub fn is_partial(&self) -> bool {
        self.events >= SCAN_LIMIT.unsigned_abs()
    }

    /// Returns the seconds since the oldest of the events was committed.
    pub fn oldest_age_seconds(&self, now: Millis) -> Option<f64> {
        let created = time::parse(self.oldest_created_at.as_deref()?)?;
        Some((now - created).max(0) as f64 / 1000.0)
    }

    /// Adds the retries of another file.
    pub fn add(&mut self, other: &Self) {
        self.events += other.events;
        self.blocked_aggregates += other.blocked_aggregates;
        self.since_accepted += other.since_accepted;
        let times = [self.oldest_created_at.take(), other.oldest_created_at.clone()];
        self.oldest_created_at = times.into_iter().flatten().min();
        let is_more_serious = other.lasting && !self.lasting;
        if is_more_serious || self.last_error.is_empty() {
            self.last_error.clone_from(&other.last_error);
        }
        self.lasting |= other.lasting;
    }

    pub(super) fn of_stream(conn: &Connection, now: Millis) -> rusqlite::Result<Option<Box<Self>>> {
        // With a single max(), SQLite takes `last_error` from the row that has the maximum.
        const SQL: &str = "SELECT count(*),
                count(*) FILTER (WHERE EXISTS (SELECT 1 FROM outbox_events AS later
                    WHERE later.aggregate_type = head.aggregate_type AND later.aggregate_id = head.aggregate_id
                    AND later.aggregate_version > head.aggregate_version AND later.status = 'pending')),
                count(*) FILTER (WHERE ?2 - failing_since >= ?3
                    OR unixepoch(available_at) * 1000 - failing_since >= ?3),
                0, last_error, max(failing_since)
            FROM outbox_events AS head INDEXED BY idx_outbox_delivery
            WHERE status = 'pending' AND attempt_count > 0 AND failing_since IS NOT NULL AND seq <= coalesce(
                (SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
                    WHERE status = 'pending' ORDER BY seq LIMIT 1 OFFSET ?1 - 1),
                (SELECT max(seq) FROM outbox_events))";
        const OLDEST: &str = "SELECT created_at FROM outbox_events INDEXED BY idx_outbox_delivery
            WHERE status = 'pending' AND attempt_count > 0 AND failing_since IS NOT NULL ORDER BY seq LIMIT 1";
        Self::read(conn, (SQL, (SCAN_LIMIT, now, LASTING_MILLIS)), (OLDEST, []))
    }

    pub(super) fn of_webhook(
        conn: &Connection,
        webhook: &StoredWebhook,
        now: Millis,
    ) -> rusqlite::Result<Option<Box<Self>>> {
        // A failure that may be the endpoint's, such as a 503, uses up no attempt. Its event waits too, but is no rejection.
        const SQL: &str = "SELECT count(*),
                count(*) FILTER (WHERE EXISTS (
                    SELECT 1 FROM outboxd_webhook_deliveries AS later INDEXED BY outboxd_webhook_queue
                    WHERE later.webhook = ?1 AND later.aggregate_type = head.aggregate_type
                    AND later.aggregate_id = head.aggregate_id AND later.seq > head.seq AND later.blocks = 1)),
                count(*) FILTER (WHERE attempts >= ?5
                    OR attempts > 0 AND (?3 - last_error_at >= ?4 OR due_at - last_error_at >= ?4)),
                count(*) FILTER (WHERE attempts > 0 AND seq > ?6), last_error, max(last_error_at)
            FROM (SELECT * FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due
                WHERE webhook = ?1 AND due_at IS NOT NULL ORDER BY due_at LIMIT ?2) AS head
            WHERE state = 'pending' AND last_error IS NOT NULL";
        const OLDEST: &str = "SELECT created_at FROM outbox_events WHERE seq = (
            SELECT min(seq) FROM (SELECT * FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due
                WHERE webhook = ?1 AND due_at IS NOT NULL ORDER BY due_at LIMIT ?2)
            WHERE state = 'pending' AND last_error IS NOT NULL)";
        let accepted = newest_accepted(conn, webhook)?.unwrap_or(0);
        let parameters = (&webhook.name, SCAN_LIMIT, now, LASTING_MILLIS, LASTING_ATTEMPTS, accepted);
        Self::read(conn, (SQL, parameters), (OLDEST, (&webhook.name, SCAN_LIMIT)))
    }

    /// Also finds the oldest event with a query for its `created_at`. A second min() would make `last_error` arbitrary.
    fn read(
        conn: &Connection,
        (counts, parameters): (&str, impl Params),
        (oldest, oldest_parameters): (&str, impl Params),
    ) -> rusqlite::Result<Option<Box<Self>>> {
        let mut retries = conn.fetch_one(counts, parameters, Self::from_row)?;
        if retries.events == 0 {
            return Ok(None);
        }
        let created = conn.fetch_optional(oldest, oldest_parameters, |row| timestamp(row, 0))?;
        retries.oldest_created_at = created.flatten().map(time::rfc3339);
        Ok(Some(Box::new(retries)))
    }

    fn from_row(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            events: unsigned(row, 0)?,
            blocked_aggregates: unsigned(row, 1)?,
            oldest_created_at: None,
            lasting: unsigned(row, 2)? > 0,
            since_accepted: unsigned(row, 3)?,
            last_error: optional_text(row, 4)?.unwrap_or_default(),
        })
    }
}

/// Returns the newest of the recent events that the webhook has finished. One that was filtered or discarded counts too.
fn newest_accepted(conn: &Connection, webhook: &StoredWebhook) -> rusqlite::Result<Option<Seq>> {
    const SQL: &str = "SELECT seq, event_type,
            EXISTS (SELECT 1 FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq = event.seq)
        FROM outbox_events AS event WHERE seq <= ?2 ORDER BY seq DESC LIMIT ?3";
    let mut statement = conn.prepare_cached(SQL)?;
    let mut rows = statement.query((&webhook.name, webhook.position, RECENT_EVENTS))?;
    while let Some(row) = rows.next()? {
        let is_unfinished: bool = row.get(2)?;
        if !is_unfinished && webhook.may_take(&text(row, 1)?) {
            return row.get(0).map(Some);
        }
    }
    Ok(None)
}
