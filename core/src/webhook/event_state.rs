//! The state of one event at one webhook, derived from the webhook's position and the event's delivery row.

use rusqlite::{Connection, Row};

use crate::event::{AggregateKey, Millis, Seq};
use crate::outbox::rows;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::{optional_text, text};
use crate::webhook::settings::matches_event_type;
use crate::webhook::store::StoredWebhook;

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

    /// Returns the state in the terms of `outbox_events.status`, with `discarded` and `skipped` added.
    pub fn status(&self) -> &'static str {
        match self {
            Self::Unread | Self::Pending(_) | Self::Scheduled(_) => "pending",
            Self::Failed(_) => "failed",
            Self::Discarded => "discarded",
            Self::Done => "published",
            Self::Unmatched => "skipped",
        }
    }

    pub fn row(&self) -> Option<&DeliveryRow> {
        match self {
            Self::Pending(row) | Self::Scheduled(row) | Self::Failed(row) => Some(row),
            Self::Unread | Self::Discarded | Self::Done | Self::Unmatched => None,
        }
    }
}

/// Returns the state of an event. `webhook` should come from the same snapshot.
pub fn at(conn: &Connection, webhook: &StoredWebhook, seq: Seq, event_type: &str) -> Result<EventState> {
    const SQL: &str = "SELECT state, aggregate_type, aggregate_id, blocks, due_at, attempts, last_error, last_error_at
        FROM outboxd_webhook_deliveries WHERE webhook = ?1 AND seq = ?2";
    let stored = conn.fetch_optional(SQL, (&webhook.name, seq), read_state).step("read a delivery")?;
    Ok(match stored {
        Some(state) => state,
        None if !matches_event_type(&webhook.event_types, event_type) => EventState::Unmatched,
        None if seq > webhook.position => EventState::Unread,
        None => EventState::Done,
    })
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
