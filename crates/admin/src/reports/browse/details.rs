//! Reads one complete event.

use std::fmt;

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row};
use serde::Serialize;

use super::summary::{COLUMNS, EventSummary, PAYLOAD_BYTES, SCHEMA_VERSION};
use outboxd_event::{Millis, Seq, time};
use outboxd_store::outbox::lease;
use outboxd_store::outbox::rows::{StoredText, integer};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::{optional_text, text};

/// Identifies an event. It is displayed as what follows the word "event".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventRef<'a> {
    Id(&'a str),
    Seq(Seq),
}

impl<'a> From<&'a str> for EventRef<'a> {
    fn from(id: &'a str) -> Self {
        Self::Id(id)
    }
}

impl<'a> From<&'a String> for EventRef<'a> {
    fn from(id: &'a String) -> Self {
        Self::Id(id)
    }
}

impl From<Seq> for EventRef<'_> {
    fn from(seq: Seq) -> Self {
        Self::Seq(seq)
    }
}

impl fmt::Display for EventRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => f.write_str(id),
            Self::Seq(seq) => write!(f, "with seq {seq}"),
        }
    }
}

/// A complete event with its delivery state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EventDetails {
    #[serde(flatten)]
    pub line: EventSummary,
    pub schema_version: i64,
    pub headers_json: Option<String>,
    pub payload_json: String,
    /// Whether the payload was bound as a BLOB.
    pub payload_is_blob: bool,
    #[serde(skip)]
    pub payload_bytes: i64,
    /// The time of its first failure, in UTC.
    pub failing_since: Option<String>,
    /// Whether the row blocks its aggregate while it is failed.
    pub holds: bool,
    /// The token of its current lease.
    pub lease: Option<i64>,
    /// When that lease expires, in UTC.
    pub lease_expires_at: Option<String>,
    /// The number of crashes during which it was in flight.
    pub crashes: i64,
}

/// Looks up an event.
pub fn details<'a>(conn: &Connection, event: impl Into<EventRef<'a>>, now: Millis) -> Result<Option<EventDetails>> {
    const LEASES: &str = "SELECT token, expires_at, seqs, leased_at FROM outboxd_leases WHERE expires_at > ?1";
    const STEP: &str = "read the event";
    let sql = format!(
        "SELECT {COLUMNS}, headers_json, CASE WHEN octet_length(payload_json) > 67108864
             THEN 'not shown: the payload is larger than 64 MiB' ELSE payload_json END, failing_since, holds,
            coalesce((SELECT crashes FROM outboxd_suspects s WHERE s.seq = e.seq), 0)
        FROM outbox_events e WHERE"
    );
    let read = |row: &Row<'_>| {
        Ok(EventDetails {
            line: EventSummary::read(row)?,
            schema_version: integer(row, SCHEMA_VERSION)?.unwrap_or(0),
            headers_json: optional_text(row, 17)?,
            payload_json: text(row, 18)?.into_owned(),
            payload_bytes: row.get(PAYLOAD_BYTES)?,
            payload_is_blob: matches!(row.get_ref(18)?, ValueRef::Blob(_)),
            failing_since: integer(row, 19)?.map(time::format_stored),
            holds: integer(row, 20)? == Some(1),
            lease: None,
            lease_expires_at: None,
            crashes: row.get(21)?,
        })
    };
    let found = match event.into() {
        EventRef::Id(id) => {
            conn.fetch_optional(&format!("{sql} event_id = ?1"), [StoredText::event_id(conn, id).step(STEP)?], read)
        }
        EventRef::Seq(seq) => conn.fetch_optional(&format!("{sql} seq = ?1"), [seq], read),
    };
    let Some(mut event) = found.step(STEP)? else { return Ok(None) };
    let leases: Vec<(i64, Millis, String, Millis)> = conn.fetch_all(LEASES, [now], |r| r.try_into()).step(STEP)?;
    for (token, expires_at, seqs, leased_at) in leases {
        if lease::rows_in_lease(conn, &seqs, leased_at)?.contains(&event.line.seq) {
            event.lease = Some(token);
            event.lease_expires_at = Some(time::format_stored(expires_at));
        }
    }
    Ok(Some(event))
}
