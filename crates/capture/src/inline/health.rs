//! Finds the captures that need attention. The daemon and the inspections of tenants both use this check. Reads only.

use rusqlite::Connection;

use super::drift::{Drift, Initiator};
use super::installed::InstalledTriggers;
use super::{record, sidecar};
pub use crate::common::fault::CaptureFault;
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// A capture that does not match its table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaptureProblem {
    pub table: String,
    pub fault: CaptureFault,
}

/// The captures that do not match their tables. Each capture is in only one list, and the lists are ordered by table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaptureHealth {
    /// Changes to these tables produce no events.
    pub broken: Vec<CaptureProblem>,
    /// These captures produce events, but are out of date.
    pub drifted: Vec<CaptureProblem>,
    /// These captures wait for an operator's refresh, because they were made with `--no-follow`.
    pub waiting: Vec<CaptureProblem>,
}

/// Compares every capture with its table. `may_update` is the value of `capture.restore`.
pub fn check(conn: &Connection, may_update: bool) -> Result<CaptureHealth> {
    let _snapshot =
        conn.is_autocommit().then(|| conn.unchecked_transaction()).transpose().step("check the captures")?;
    let mut health = CaptureHealth::default();
    health.drifted.extend(record::unreadable(conn)?.into_iter().map(|(table, fault)| CaptureProblem { table, fault }));
    if !health.drifted.is_empty() {
        return Ok(health);
    }
    for drift in Drift::detect_all(conn, Initiator::Operator)? {
        let Some(fault) = drift.fault(conn)? else { continue };
        // A declared table is allowed to be absent. If the table is declared by name, the `Survey` lists it as skipped.
        if drift.recorded.declared.is_some() && matches!(fault, CaptureFault::NoTable { .. }) {
            continue;
        }
        let list = if !drift.installed.is_complete() {
            &mut health.broken
        } else if may_update && !drift.spec.follow {
            &mut health.waiting
        } else {
            &mut health.drifted
        };
        list.push(CaptureProblem { table: drift.name, fault });
    }
    Ok(health)
}

/// Returns the names of the tables that [`check`] covers. This is much cheaper than [`check`].
pub fn tables(conn: &Connection) -> Result<Vec<String>> {
    let recorded = record::recorded(conn)?;
    let lost = sidecar::lost(conn, &recorded)?;
    Ok(recorded.into_iter().chain(lost).map(|(table, _)| table).collect())
}

/// A cheap summary of the schema and the capture records. Whenever the stamp changes, the captures have to be checked
/// again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaStamp {
    /// The [`schema::cookie`].
    pub version: i64,
    /// The number of rows in `outboxd_captures`, or `None` if that table cannot be read. The count is needed because
    /// emptying the table does not change `version`.
    pub records: Option<i64>,
}

impl SchemaStamp {
    pub fn read(conn: &Connection) -> Result<Self> {
        let version = schema::cookie(conn)?;
        let records = conn.fetch_one("SELECT count(*) FROM outboxd_captures", [], |row| row.get(0)).ok();
        Ok(Self { version, records })
    }
}

/// The SQL of a captured table with its indexes and triggers. As long as the SQL stays the same, no migration is
/// considered to be working on the table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableDefinition {
    /// The table name in the capture's record.
    pub table: String,
    sql: Vec<Option<String>>,
}

impl TableDefinition {
    pub fn read(conn: &Connection, table: &str) -> Result<Self> {
        const SQL: &str = "SELECT sql FROM sqlite_master WHERE tbl_name = ?1 COLLATE NOCASE ORDER BY name";
        let current_name = InstalledTriggers::read(conn, table)?.table;
        let sql = conn.fetch_all(SQL, [current_name], |row| row.get(0)).step("read the schema")?;
        Ok(Self { table: table.into(), sql })
    }
}
