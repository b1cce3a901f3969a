//! The two events that enclose the rows of a resync.
//!
//! These *markers* have the aggregate type [`MARKER_TYPE`]. Their aggregate id is the aggregate type of the table.

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use outboxd_event::Millis;
use outboxd_event::headers::RESYNC;
pub use outboxd_store::schema::captures::STARTED;
pub(crate) use outboxd_store::schema::captures::{FINISHED, MARKER_TYPE};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "write the events of a resync";

/// The data of the first marker. The key and the columns have the names that events use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Start {
    pub table: String,
    pub key: Vec<String>,
    pub columns: Vec<String>,
}

/// The data of the second marker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub table: String,
    pub rows: u64,
    /// When the scan began.
    pub scanned_at: Millis,
}

/// A scan that is in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scan {
    pub id: String,
    /// The data of the second marker. Its `rows` counts the events that have been written so far.
    pub end: End,
}

impl Scan {
    pub fn headers(&self) -> String {
        headers(&self.id)
    }

    /// Writes the second marker.
    pub fn finish(&self, tx: &Transaction<'_>, aggregate_type: &str) -> Result<()> {
        meta::RESYNC_DUE.of(aggregate_type).delete(tx)?;
        meta::STREAM_GAP.of(aggregate_type).delete(tx)?;
        write_marker(tx, &self.id, None, (aggregate_type, FINISHED), &self.end)
    }
}

impl Start {
    /// Writes the first marker. Its event id is the id of the resync.
    pub fn write(&self, tx: &Transaction<'_>, id: &str, aggregate_type: &str) -> Result<()> {
        write_marker(tx, id, Some(id), (aggregate_type, STARTED), self)
    }
}

fn headers(id: &str) -> String {
    serde_json::json!({ RESYNC: id }).to_string()
}

fn write_marker(
    tx: &Transaction<'_>,
    id: &str,
    event_id: Option<&str>,
    (aggregate_type, event_type): (&str, &str),
    data: &impl Serialize,
) -> Result<()> {
    const SQL: &str =
        "INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data, headers_json)
        VALUES (?1, ?2, ?3, ?4, ?5, ?6)";
    let data = serde_json::to_string(data).expect("a marker has only strings as keys");
    tx.execute_cached(SQL, (event_id, MARKER_TYPE, aggregate_type, event_type, data, headers(id))).step(STEP).map(drop)
}

/// Returns the number of rows that the second marker of the resync `id` reports. The log reader has written that
/// marker.
pub fn marked_rows(conn: &Connection, id: &str) -> Result<u64> {
    const SQL: &str = "SELECT payload_json ->> '$.data.rows' FROM outbox_events
        WHERE aggregate_type = ?1 AND event_type = ?2 AND headers_json = ?3";
    let rows: Option<i64> = conn.fetch_optional(SQL, [MARKER_TYPE, FINISHED, &headers(id)], |r| r.get(0)).step(STEP)?;
    let lost = || StoreError::Refused("the table's capture has changed during the resync; run it again".into());
    rows.map(i64::unsigned_abs).ok_or_else(lost)
}
