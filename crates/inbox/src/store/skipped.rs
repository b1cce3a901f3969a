//! Persistent counts of the events that an inbox skipped.

use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use outboxd_store::schema::meta::{self, Family, Integer};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::values::sql_seq;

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

/// Adds to the counts of a durable consumer. Writes nothing if no event was skipped.
pub(crate) fn add(tx: &Transaction<'_>, durable: &str, skipped: SkippedCounts) -> Result<()> {
    for (counts, events) in [(meta::INBOX_SKIPPED_OWN, skipped.own), (meta::INBOX_SKIPPED_UNMATCHED, skipped.unmatched)]
    {
        if events > 0 {
            counts.of(durable).add(tx, sql_seq(events))?;
        }
    }
    Ok(())
}

/// Moves the counts of the durable consumer `from` to another one.
pub(super) fn transfer(tx: &Transaction<'_>, from: &str, to: &str) -> Result<()> {
    let skipped = read(tx, from)?;
    add(tx, to, skipped)?;
    meta::INBOX_SKIPPED_OWN.of(from).delete(tx)?;
    meta::INBOX_SKIPPED_UNMATCHED.of(from).delete(tx)
}

/// Returns the counts of a durable consumer.
pub fn read(conn: &Connection, durable: &str) -> Result<SkippedCounts> {
    let read = |counts: Family<Integer>| counts.of(durable).get(conn).map(|events| events.map_or(0, i64::unsigned_abs));
    Ok(SkippedCounts { own: read(meta::INBOX_SKIPPED_OWN)?, unmatched: read(meta::INBOX_SKIPPED_UNMATCHED)? })
}
