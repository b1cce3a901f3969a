//! Reads and writes `outboxd_captures`, which has one row per captured table.

use rusqlite::{Connection, Params, Transaction};

use super::spec::CaptureSpec;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use crate::suggest;

const STEP: &str = "change what is captured";

/// Returns all captures, ordered by table.
pub(super) fn recorded(conn: &Connection) -> Result<Vec<(String, CaptureSpec)>> {
    select(conn, "SELECT table_name, spec FROM outboxd_captures ORDER BY table_name", [])
}

pub(super) fn find(conn: &Connection, table: &str) -> Result<Option<(String, CaptureSpec)>> {
    const SQL: &str = "SELECT table_name, spec FROM outboxd_captures WHERE lower(table_name) = lower(?1)";
    Ok(select(conn, SQL, [table])?.pop())
}

pub(super) fn not_captured(table: &str) -> StoreError {
    StoreError::NotFound(format!("{table} is not captured; `{list}` shows what is", list = suggest!(CaptureList)))
}

fn select(conn: &Connection, sql: &str, values: impl Params) -> Result<Vec<(String, CaptureSpec)>> {
    let rows: Vec<(String, String)> = conn.fetch_all(sql, values, |r| r.try_into()).step("read what is captured")?;
    let parse = |(table, spec): (String, String)| match serde_json::from_str(&spec) {
        Ok(spec) => Ok((table, spec)),
        Err(e) => Err(StoreError::Refused(format!("the record of the captured table {table} cannot be read: {e}"))),
    };
    rows.into_iter().map(parse).collect()
}

/// Stores a capture. `former` is the name under which it is recorded already.
pub(super) fn save(tx: &Transaction<'_>, former: Option<&str>, table: &str, spec: &CaptureSpec) -> Result<()> {
    const INSERT: &str = "INSERT INTO outboxd_captures (table_name, spec) VALUES (?1, ?2)";
    const UPDATE: &str = "UPDATE outboxd_captures SET table_name = ?1, spec = ?2 WHERE table_name = ?3";
    let saved = match former {
        None => tx.execute(INSERT, (table, spec.to_json())),
        Some(former) => tx.execute(UPDATE, (table, spec.to_json(), former)),
    };
    saved.map(drop).step(STEP)
}

pub(super) fn delete(tx: &Transaction<'_>, table: &str) -> Result<()> {
    tx.execute("DELETE FROM outboxd_captures WHERE table_name = ?1", [table]).map(drop).step(STEP)
}
