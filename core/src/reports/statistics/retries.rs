//! The events that a destination has rejected and that wait for their next attempt.
//!
//! They are not due, so no age of a backlog includes them or the events behind them. Everything here is read from the
//! database, and therefore holds after a restart and for a closed file.

use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::unsigned;
use crate::event::{Millis, Seq};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::{optional_text, text};
use crate::webhook::settings::matches_event_type;
use crate::webhook::store::StoredWebhook;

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

    /// Adds the retries of another file.
    pub fn add(&mut self, other: &Self) {
        self.events += other.events;
        self.blocked_aggregates += other.blocked_aggregates;
        self.since_accepted += other.since_accepted;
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
            FROM outbox_events AS head WHERE attempt_count > 0 AND failing_since IS NOT NULL AND seq IN (
                SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
                WHERE status = 'pending' ORDER BY seq LIMIT ?1)";
        conn.fetch_one(SQL, (SCAN_LIMIT, now, LASTING_MILLIS), Self::from_row)
    }

    pub(super) fn of_webhook(
        conn: &Connection,
        webhook: &StoredWebhook,
        now: Millis,
    ) -> rusqlite::Result<Option<Box<Self>>> {
        const SQL: &str = "SELECT count(*),
                count(*) FILTER (WHERE EXISTS (
                    SELECT 1 FROM outboxd_webhook_deliveries AS later INDEXED BY outboxd_webhook_queue
                    WHERE later.webhook = ?1 AND later.aggregate_type = head.aggregate_type
                    AND later.aggregate_id = head.aggregate_id AND later.seq > head.seq AND later.blocks = 1)),
                count(*) FILTER (WHERE attempts >= ?5 OR ?3 - last_error_at >= ?4 OR due_at - last_error_at >= ?4),
                count(*) FILTER (WHERE seq > ?6), last_error, max(last_error_at)
            FROM (SELECT * FROM outboxd_webhook_deliveries INDEXED BY outboxd_webhook_due
                WHERE webhook = ?1 AND due_at IS NOT NULL ORDER BY due_at LIMIT ?2) AS head
            WHERE state = 'pending' AND attempts > 0";
        let accepted = newest_accepted(conn, webhook)?.unwrap_or(0);
        let parameters = (&webhook.name, SCAN_LIMIT, now, LASTING_MILLIS, LASTING_ATTEMPTS, accepted);
        conn.fetch_one(SQL, parameters, Self::from_row)
    }

    fn from_row(row: &Row<'_>) -> rusqlite::Result<Option<Box<Self>>> {
        let retries = Self {
            events: unsigned(row, 0)?,
            blocked_aggregates: unsigned(row, 1)?,
            lasting: unsigned(row, 2)? > 0,
            since_accepted: unsigned(row, 3)?,
            last_error: optional_text(row, 4)?.unwrap_or_default(),
        };
        Ok((retries.events > 0).then(|| Box::new(retries)))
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
        if !is_unfinished && matches_event_type(&webhook.event_types, &text(row, 1)?) {
            return row.get(0).map(Some);
        }
    }
    Ok(None)
}
