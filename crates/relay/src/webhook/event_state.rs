//! The state of one event at one webhook, derived from the webhook's position and the event's delivery row.

use std::fmt;

use rusqlite::types::{FromSql, FromSqlError, FromSqlResult, ValueRef};
use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::Serialize;

use crate::webhook::store::StoredWebhook;
use crate::webhook::store::outcomes::DeliveryOutcome;
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_store::outbox::rows;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::{optional_text, text};

/// An unfinished row of `outboxd_webhook_deliveries`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeliveryRow {
    pub key: AggregateKey,
    /// Whether later events of the aggregate wait for this one.
    pub blocks: bool,
    pub due_at: Option<Millis>,
    pub attempts: i64,
    pub last_error: Option<String>,
    pub last_error_at: Option<Millis>,
}

/// The state of an event at a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventState {
    /// The event is owed, and the position has not reached it.
    Unread,
    Pending(DeliveryRow),
    Scheduled(DeliveryRow),
    Failed(DeliveryRow),
    /// The event was discarded, and the position has not reached it.
    Discarded,
    /// The event was delivered, discarded or dropped by `filter`, or it is older than the webhook.
    Done,
    /// The event's type does not match `event_types`.
    Unmatched,
}

impl EventState {
    /// Returns whether the event is owed or has failed.
    pub fn is_unfinished(&self) -> bool {
        matches!(self, Self::Unread | Self::Pending(_) | Self::Scheduled(_) | Self::Failed(_))
    }

    /// Returns whether a request for the event has failed, and it is the next of its aggregate to be sent again.
    pub fn is_retrying(&self) -> bool {
        matches!(self, Self::Pending(row) if row.last_error.is_some() && row.due_at.is_some())
    }

    pub(crate) fn status(&self) -> &'static str {
        EventStatus::from(self).as_str()
    }

    pub fn row(&self) -> Option<&DeliveryRow> {
        match self {
            Self::Pending(row) | Self::Scheduled(row) | Self::Failed(row) => Some(row),
            Self::Unread | Self::Discarded | Self::Done | Self::Unmatched => None,
        }
    }
}

/// The status of an event in the outbox or at a webhook.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum EventStatus {
    #[default]
    Pending,
    Published,
    Failed,
    Discarded,
    Skipped,
}

impl EventStatus {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Published => "published",
            Self::Failed => "failed",
            Self::Discarded => "discarded",
            Self::Skipped => "skipped",
        }
    }

    /// Returns the status for a person to read.
    pub fn label(self, outcome: Option<DeliveryOutcome>) -> &'static str {
        outcome.map_or(self.as_str(), DeliveryOutcome::label)
    }
}

impl fmt::Display for EventStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl PartialEq<&str> for EventStatus {
    fn eq(&self, other: &&str) -> bool {
        self.as_str() == *other
    }
}

impl FromSql for EventStatus {
    fn column_result(value: ValueRef<'_>) -> FromSqlResult<Self> {
        match value.as_bytes()? {
            b"pending" => Ok(Self::Pending),
            b"published" => Ok(Self::Published),
            b"failed" => Ok(Self::Failed),
            _ => Err(FromSqlError::Other("the status of an event must be pending, published or failed".into())),
        }
    }
}

impl From<&EventState> for EventStatus {
    fn from(state: &EventState) -> Self {
        match state {
            EventState::Unread | EventState::Pending(_) | EventState::Scheduled(_) => Self::Pending,
            EventState::Failed(_) => Self::Failed,
            EventState::Discarded => Self::Discarded,
            EventState::Done => Self::Published,
            EventState::Unmatched => Self::Skipped,
        }
    }
}

/// Returns the state of an event. `webhook` should come from the same snapshot.
pub fn at(conn: &Connection, webhook: &StoredWebhook, seq: Seq, event_type: &str) -> Result<EventState> {
    Ok(of_row(conn, webhook, seq)?.unwrap_or_else(|| without_row(webhook, seq, event_type)))
}

/// Returns the state of an event if it has a delivery row.
pub fn of_row(conn: &Connection, webhook: &StoredWebhook, seq: Seq) -> Result<Option<EventState>> {
    const SQL: &str = "SELECT state, aggregate_type, aggregate_id, blocks, due_at, attempts, last_error, last_error_at
        FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq = ?2";
    conn.fetch_optional(SQL, (&webhook.name, seq), read_state).step("read a delivery")
}

/// Returns the state of an event that has no delivery row.
pub fn without_row(webhook: &StoredWebhook, seq: Seq, event_type: &str) -> EventState {
    if !webhook.may_take(event_type) {
        EventState::Unmatched
    } else if seq > webhook.position {
        EventState::Unread
    } else {
        EventState::Done
    }
}

fn read_state(row: &Row<'_>) -> rusqlite::Result<EventState> {
    let delivery = DeliveryRow {
        key: rows::key(row, 1)?,
        blocks: row.get(3)?,
        due_at: row.get(4)?,
        attempts: row.get(5)?,
        last_error: optional_text(row, 6)?,
        last_error_at: row.get(7)?,
    };
    Ok(match &*text(row, 0)? {
        "failed" => EventState::Failed(delivery),
        "scheduled" => EventState::Scheduled(delivery),
        "discarded" => EventState::Discarded,
        _ => EventState::Pending(delivery),
    })
}
