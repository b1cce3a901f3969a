//! Persistent counts of the events that an inbox skipped.
//!
//! They are kept in `outboxd_meta`, one key per kind and durable consumer, so that existing files need no new column.

use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::values::sql_seq;

/// Events that were acknowledged without running a handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SkippedCounts {
    /// Events of this database's own source, under `own_events = "skip"`.
    #[serde(rename = "skipped_own")]
    pub own: u64,
    /// Events without a handler, under `unmatched = "skip"`.
    #[serde(rename = "skipped_unmatched")]
    pub unmatched: u64,
}

fn key(kind: &str, durable: &str) -> String {
    format!("inbox_skipped_{kind}:{durable}")
}

/// Adds to the counts of a durable consumer. Writes nothing if no event was skipped.
pub(crate) fn add(tx: &Transaction<'_>, durable: &str, skipped: SkippedCounts) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value) VALUES (?1, ?2)
        ON CONFLICT (key) DO UPDATE SET value = value + excluded.value";
    for (kind, events) in [("own", skipped.own), ("unmatched", skipped.unmatched)] {
        if events > 0 {
            tx.execute_cached(SQL, (key(kind, durable), sql_seq(events))).step("count skipped inbound events")?;
        }
    }
    Ok(())
}

/// Returns the counts of a durable consumer.
pub(crate) fn read(conn: &Connection, durable: &str) -> Result<SkippedCounts> {
    let read = |kind| schema::meta_number(conn, &key(kind, durable)).map(|events| events.map_or(0, i64::unsigned_abs));
    Ok(SkippedCounts { own: read("own")?, unmatched: read("unmatched")? })
}
