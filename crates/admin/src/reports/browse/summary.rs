//! The columns of an event that lists show.

use rusqlite::Row;
use schemars::JsonSchema;
use serde::Serialize;

use super::finishes::ResolvedState;
use outboxd_event::Seq;
use outboxd_relay::webhook::event_state::EventStatus;
use outboxd_relay::webhook::store::outcomes::DeliveryOutcome;
use outboxd_store::outbox::replay::is_erased;
use outboxd_store::outbox::rows::integer;
use outboxd_store::sqlite::values::{optional_text, text};

/// Columns of `outbox_events`. Times are UTC.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
pub struct EventSummary {
    /// The position in the outbox, in commit order.
    pub seq: Seq,
    pub event_id: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub aggregate_version: i64,
    pub event_type: String,
    /// `discarded` and `skipped` occur only with the `webhook` parameter, and `skipped` never in a list.
    pub status: EventStatus,
    /// Present, and true, if the webhook in the `webhook` parameter finished the event without sending it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub filtered: bool,
    /// What has become of the event at the webhook in the `webhook` parameter. Absent until it is finished there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcome: Option<DeliveryOutcome>,
    pub attempt_count: i64,
    pub created_at: String,
    pub available_at: String,
    pub published_at: Option<String>,
    pub stream: Option<String>,
    pub stream_seq: Option<i64>,
    pub last_error: Option<String>,
    #[serde(skip)]
    pub payload_bytes: u64,
    #[serde(skip)]
    pub is_erased: bool,
}

/// The columns that [`EventSummary::read`] reads, in order.
pub(super) const COLUMNS: &str = concat!(
    "seq, event_id, aggregate_type, aggregate_id, aggregate_version, event_type, status, attempt_count,
    created_at, available_at, published_at, stream, stream_seq, last_error, schema_version, octet_length(payload_json), ",
    is_erased!()
);

/// Indexes into [`COLUMNS`].
pub(super) const SEQ: usize = 0;
pub(super) const EVENT_ID: usize = 1;
pub(super) const AGGREGATE_TYPE: usize = 2;
pub(super) const AGGREGATE_ID: usize = 3;
pub(super) const EVENT_TYPE: usize = 5;
pub(super) const STATUS: usize = 6;
pub(super) const CREATED_AT: usize = 8;
pub(super) const LAST_ERROR: usize = 13;
pub(super) const SCHEMA_VERSION: usize = 14;
pub(super) const PAYLOAD_BYTES: usize = 15;

impl EventSummary {
    pub(super) fn read(row: &Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self {
            seq: row.get(SEQ)?,
            event_id: text(row, EVENT_ID)?.into_owned(),
            aggregate_type: text(row, AGGREGATE_TYPE)?.into_owned(),
            aggregate_id: text(row, AGGREGATE_ID)?.into_owned(),
            aggregate_version: integer(row, 4)?.unwrap_or(0),
            event_type: text(row, EVENT_TYPE)?.into_owned(),
            status: row.get(STATUS)?,
            filtered: false,
            outcome: None,
            attempt_count: integer(row, 7)?.unwrap_or(0),
            created_at: text(row, CREATED_AT)?.into_owned(),
            available_at: text(row, 9)?.into_owned(),
            published_at: optional_text(row, 10)?,
            stream: optional_text(row, 11)?,
            stream_seq: integer(row, 12)?,
            last_error: optional_text(row, LAST_ERROR)?,
            payload_bytes: integer(row, PAYLOAD_BYTES)?.unwrap_or(0).unsigned_abs(),
            is_erased: row.get(16)?,
        })
    }

    /// Replaces the fields that describe the stream with the state at a webhook.
    pub(super) fn at_webhook(self, resolved: &ResolvedState) -> Self {
        let state = &resolved.state;
        Self {
            status: state.into(),
            filtered: resolved.is_filtered(),
            outcome: resolved.outcome(),
            attempt_count: state.row().map_or(0, |row| row.attempts),
            last_error: state.row().and_then(|row| row.last_error.clone()),
            published_at: None,
            stream: None,
            stream_seq: None,
            ..self
        }
    }

    /// Returns the status for a person to read, which is the outcome if there is one.
    pub fn label(&self) -> &'static str {
        self.status.label(self.outcome)
    }
}
