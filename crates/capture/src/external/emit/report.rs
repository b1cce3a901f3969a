//! What `status` and `doctor` show about the emit table.

use rusqlite::Connection;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::store::{self, READ};
use crate::external::log::emit_table::{EmitTable, STEP};
use outboxd_event::AggregateKey;
use outboxd_store::outbox::rows;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// The most rejected rows that are described.
const LISTED: i64 = 5;

/// The application's table `outboxd_emit`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct EmitTableStatus {
    /// The number of its rows. Those of delivered events stay until the next prune. Estimated while many are unread.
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

impl RejectedRow {
    pub(crate) fn read(row: &rusqlite::Row<'_>) -> rusqlite::Result<Self> {
        Ok(Self { rowid: row.get(0)?, aggregate: row.get(1)?, reason: row.get(2)? })
    }
}

impl EmitTableStatus {
    pub(crate) fn read(own: &Connection) -> Result<Self> {
        const COUNTS: &str = "SELECT count(reason), count(*) - count(reason)
            FROM outboxd_emit_rows INDEXED BY outboxd_emit_blocked WHERE aggregate IS NOT NULL";
        const REJECTED: &str = "SELECT number, aggregate, reason FROM outboxd_emit_rows INDEXED BY outboxd_emit_blocked
            WHERE aggregate IS NOT NULL AND reason IS NOT NULL ORDER BY number LIMIT ?1";
        if !store::exists(own)? {
            return Ok(Self::default());
        }
        let (rejected, blocked): (i64, i64) = own.fetch_one(COUNTS, [], |row| row.try_into()).step(READ)?;
        Ok(Self {
            rows: store::count_entries(own)?,
            rejected: rejected.unsigned_abs(),
            blocked: blocked.unsigned_abs(),
            first_rejected: own.fetch_all(REJECTED, [LISTED], RejectedRow::read).step(READ)?,
        })
    }
}

/// Returns an aggregate whose id looks like a real number that a TEXT column has converted, such as `order/3.0`. Only
/// the last 10,000 events are examined.
pub fn aggregate_with_real_id(own: &Connection) -> Result<Option<AggregateKey>> {
    const SQL: &str = "SELECT aggregate_type, aggregate_id FROM outbox_events CROSS JOIN outboxd_emit_ids USING (event_id)
        WHERE seq > (SELECT max(seq) FROM outbox_events) - 10000 AND aggregate_id = CAST(aggregate_id AS INTEGER) || '.0'
        ORDER BY seq DESC LIMIT 1";
    if !store::exists(own)? {
        return Ok(None);
    }
    own.fetch_optional(SQL, [], |row| rows::key(row, 0)).step(READ)
}

/// The size of an emit table that the daemon has not read to its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EmitBacklog {
    pub unread: u64,
    /// All rows, read or not.
    pub rows: u64,
}

impl EmitBacklog {
    pub fn read(own: &Connection, application: &Connection) -> Result<Self> {
        Self::of_table(own, application, &EmitTable::read(application)?)
    }

    pub(crate) fn of_table(own: &Connection, application: &Connection, table: &EmitTable) -> Result<Self> {
        const LAST: &str = "SELECT max(number) FROM outboxd_emit_rows";
        if !table.is_usable() {
            return Ok(Self::default());
        }
        let mut last_read = None;
        let mut read = 0;
        if store::exists(own)? {
            last_read = own.fetch_one(LAST, [], |row| row.get(0)).step(READ)?;
            read = store::count_entries(own)?;
        }
        let unread = estimate_rows_after(application, last_read.unwrap_or(i64::MIN))?;
        Ok(Self { unread, rows: read + unread })
    }
}

/// Estimates how many rows have a rowid above `number`, by counting the first 100 and extrapolating from their rowids.
/// The estimate is exact if SQLite has assigned the rowids. A full count might never fit between two commits of the
/// application.
fn estimate_rows_after(application: &Connection, number: i64) -> Result<u64> {
    const SQL: &str = "SELECT coalesce(count(*) * (1.0 + ((SELECT max(_rowid_) FROM outboxd_emit) - min(n))) / (max(n) - min(n) + 1), 0.0)
        FROM (SELECT _rowid_ AS n FROM outboxd_emit WHERE _rowid_ > ?1 ORDER BY _rowid_ LIMIT 100)";
    let rows: f64 = application.fetch_one(SQL, [number], |row| row.get(0)).step(STEP)?;
    Ok(rows.round() as u64)
}
