//! Finds the captures that need attention. The daemon and the inspections of tenants both judge by this. Reads only.

use rusqlite::Connection;

use super::drift::{Drift, Initiator};
use super::installed::InstalledTriggers;
use super::{record, sidecar};
pub use crate::capture::common::fault::CaptureFault;
use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// A capture that does not match its table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CaptureProblem {
    pub table: String,
    pub fault: CaptureFault,
}

/// The captures that do not match their tables. Each is in one list, and the lists are ordered by table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CaptureHealth {
    /// Changes to these tables produce no events.
    pub broken: Vec<CaptureProblem>,
    /// These produce events, but are out of date.
    pub drifted: Vec<CaptureProblem>,
    /// These wait for an operator's refresh, as `--no-follow` asks.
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
        // A declared table may be absent. The survey reports one that is declared by its name.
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

/// Returns the names of the tables that [`check`] covers. This is much cheaper.
pub fn tables(conn: &Connection) -> Result<Vec<String>> {
    let recorded = record::recorded(conn)?;
    let lost = sidecar::lost(conn, &recorded)?;
    Ok(recorded.into_iter().chain(lost).map(|(table, _)| table).collect())
}

/// Changes whenever the captures have to be checked again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SchemaStamp {
    /// The [`schema::cookie`].
    pub version: i64,
    /// The number of records, or `None` if they cannot be read. Emptying their table does not change the version.
    pub records: Option<i64>,
}

impl SchemaStamp {
    pub fn read(conn: &Connection) -> Result<Self> {
        let version = schema::cookie(conn)?;
        let records = conn.fetch_one("SELECT count(*) FROM outboxd_captures", [], |row| row.get(0)).ok();
        Ok(Self { version, records })
    }
}

/// The SQL of a captured table with its indexes and triggers. While it stays the same, a migration is not working on
/// that table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableDefinition {
    /// The name of the capture's record.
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
