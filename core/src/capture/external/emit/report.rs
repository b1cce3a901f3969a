//! What `status` shows about the emit table.

use rusqlite::Connection;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::store::{self, READ};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// The most rejected rows that are described.
const LISTED: i64 = 5;

/// The application's table `outboxd_emit`, as the daemon has last read it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EmitTableStatus {
    /// The number of its rows. Those of delivered events stay until the next prune.
    pub rows: u64,
    /// The rows that have no event, because they are invalid.
    pub rejected: u64,
    /// The rows that wait behind a rejected row of their aggregate.
    pub blocked: u64,
    /// The first five of the rejected rows.
    pub first_rejected: Vec<RejectedRow>,
}

/// A row of `outboxd_emit` that cannot become an event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RejectedRow {
    /// Its rowid, which is usually its `id`.
    pub rowid: i64,
    /// Its aggregate, as `TYPE/ID`.
    pub aggregate: String,
    /// What is wrong with it.
    pub reason: String,
}

impl EmitTableStatus {
    pub(in crate::capture::external) fn read(own: &Connection) -> Result<Self> {
        const COUNTS: &str = "SELECT count(reason), count(*) - count(reason)
            FROM outboxd_emit_rows INDEXED BY outboxd_emit_blocked WHERE aggregate IS NOT NULL";
        const REJECTED: &str = "SELECT number, aggregate, reason FROM outboxd_emit_rows INDEXED BY outboxd_emit_blocked
            WHERE aggregate IS NOT NULL AND reason IS NOT NULL ORDER BY number LIMIT ?1";
        if !store::exists(own)? {
            return Ok(Self::default());
        }
        let (rejected, blocked): (i64, i64) = own.fetch_one(COUNTS, [], |row| row.try_into()).step(READ)?;
        let read = |row: &rusqlite::Row<'_>| {
            Ok(RejectedRow { rowid: row.get(0)?, aggregate: row.get(1)?, reason: row.get(2)? })
        };
        Ok(Self {
            rows: store::count_entries(own)?,
            rejected: rejected.unsigned_abs(),
            blocked: blocked.unsigned_abs(),
            first_rejected: own.fetch_all(REJECTED, [LISTED], read).step(READ)?,
        })
    }
}
