//! Reads and writes `outboxd_captures`, which has one row per captured table.
//!
//! The triggers of a capture hold a copy of its record. If the row is missing, because a test suite has emptied the
//! table or a migration has only created the triggers, reads use that copy until the capture is registered again.

use rusqlite::{Connection, Params, Transaction};

use super::installed::InstalledTriggers;
use super::triggers;
use crate::common::fault::CaptureFault;
use crate::common::spec::CaptureSpec;
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::literal;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::suggestion::spelling::did_you_mean;
use outboxd_store::{schema, suggest};

const READ: &str = "read what is captured";
const WRITE: &str = "change what is captured";

/// The name of a captured table, and its options.
pub(crate) type Record = (String, CaptureSpec);

/// Returns all captures, ordered by table.
pub(crate) fn recorded(conn: &Connection) -> Result<Vec<Record>> {
    let mut records = select(conn, "SELECT table_name, spec FROM outboxd_captures", [])?;
    records.extend(unregistered(conn)?);
    records.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(records)
}

pub(crate) fn find(conn: &Connection, table: &str) -> Result<Option<Record>> {
    const SQL: &str = "SELECT table_name, spec FROM outboxd_captures WHERE lower(table_name) = lower(?1)";
    match select(conn, SQL, [table])?.pop() {
        None => Ok(unregistered(conn)?.into_iter().find(|(name, _)| name.eq_ignore_ascii_case(table))),
        found => Ok(found),
    }
}

/// Returns the rows that make [`recorded`] fail, by table.
pub(crate) fn unreadable(conn: &Connection) -> Result<Vec<(String, CaptureFault)>> {
    const SQL: &str = "SELECT table_name, spec FROM outboxd_captures ORDER BY table_name";
    let rows: Vec<(String, String)> = conn.fetch_all(SQL, [], |r| r.try_into()).step(READ)?;
    let fault = |(table, spec): (String, String)| {
        let why = serde_json::from_str::<CaptureSpec>(&spec).err()?.to_string();
        Some((table.clone(), CaptureFault::Unreadable { table, why }))
    };
    Ok(rows.into_iter().filter_map(fault).collect())
}

/// Returns the captures that have triggers but no row.
pub(crate) fn unregistered(conn: &Connection) -> Result<Vec<Record>> {
    let mut records = Vec::new();
    for table in triggers_without_row(conn)? {
        records.extend(InstalledTriggers::read(conn, &table)?.recover_spec(conn)?.map(|spec| (table, spec)));
    }
    Ok(records)
}

/// Returns the table names that occur in the names of capture triggers, but have no row in `outboxd_captures`. The
/// tables may have been renamed since the triggers were created.
pub(crate) fn triggers_without_row(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str = "SELECT substr(name, length(?1) + 1) AS captured FROM sqlite_master
        WHERE type = 'trigger' AND name GLOB ?1 || '*'
            AND lower(captured) NOT IN (SELECT lower(table_name) FROM outboxd_captures) ORDER BY 1";
    conn.fetch_all(SQL, [triggers::name("insert", "")], |r| r.get(0)).step(READ)
}

pub(crate) fn not_captured(conn: &Connection, table: &str) -> StoreError {
    let similar = did_you_mean(table, recorded(conn).unwrap_or_default().iter().map(|(name, _)| name));
    StoreError::NotFound(format!(
        "{table} is not captured; `{}` lists the captured tables{similar}",
        suggest!(CaptureList)
    ))
}

fn select(conn: &Connection, sql: &str, values: impl Params) -> Result<Vec<Record>> {
    let rows: Vec<(String, String)> = match conn.fetch_all(sql, values, |r| r.try_into()) {
        Err(_) if schema::columns(conn, "outboxd_captures").step(READ)?.is_empty() => {
            return Err(StoreError::InvalidCapture(format!(
                "the table outboxd_captures was dropped, possibly by a migration; run `{}` to recreate it",
                suggest!(DbInit)
            )));
        }
        rows => rows.step(READ)?,
    };
    let parse = |(table, spec): (String, String)| match serde_json::from_str(&spec) {
        Ok(spec) => Ok((table, spec)),
        Err(e) => Err(StoreError::InvalidCapture(CaptureFault::Unreadable { table, why: e.to_string() }.to_string())),
    };
    rows.into_iter().map(parse).collect()
}

/// Stores a capture. `former` is the table name under which the capture may already have a row.
pub(crate) fn save(tx: &Transaction<'_>, former: Option<&str>, table: &str, spec: &CaptureSpec) -> Result<()> {
    const INSERT: &str = "INSERT INTO outboxd_captures (table_name, spec) VALUES (?1, ?2)";
    const UPDATE: &str = "UPDATE outboxd_captures SET table_name = ?1, spec = ?2 WHERE table_name = ?3";
    if tx.execute(UPDATE, (table, spec.to_json(), former)).step(WRITE)? == 0 {
        tx.execute(INSERT, (table, spec.to_json())).step(WRITE)?;
    }
    Ok(())
}

/// Returns the statement with which an application's migration stores a capture.
pub(crate) fn statement(table: &str, spec: &CaptureSpec) -> String {
    format!(
        "INSERT INTO outboxd_captures (table_name, spec)\nVALUES ({}, {})\n\
         ON CONFLICT (table_name) DO UPDATE SET spec = excluded.spec",
        literal(table),
        literal(&spec.to_json())
    )
}

/// Deletes a record, and notes in `outboxd_meta` that the removal was deliberate. The note is used when the captures of
/// a tenant are compared with the captures of the other tenants.
pub(crate) fn delete(tx: &Transaction<'_>, table: &str) -> Result<()> {
    tx.execute("DELETE FROM outboxd_captures WHERE table_name = ?1", [table]).step(WRITE)?;
    meta::UNCAPTURED.of(table.to_ascii_lowercase()).set(tx)
}
