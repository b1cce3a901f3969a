//! The audit log, which has one row for each change made by an operator.

use rusqlite::{Connection, Row};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// One row of `outboxd_audit`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "Change")]
pub struct AuditEntry {
    pub id: i64,
    /// UTC, `YYYY-MM-DD HH:MM:SS.mmm`.
    pub at: String,
    pub actor: String,
    pub verb: String,
    pub target: String,
    /// The HTTP API omits the payloads that a discard stores.
    pub detail: String,
}

/// Writes an entry in the caller's transaction, so that it commits together with the change.
pub fn write(tx: &Connection, actor: &str, verb: &str, target: &str, detail: &str) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_audit (at, actor, verb, target, detail)
        VALUES (strftime('%Y-%m-%d %H:%M:%f', 'now'), ?1, ?2, ?3, ?4)";
    let actor = if actor.is_empty() { "unknown" } else { actor };
    tx.prepare_cached(SQL).and_then(|mut s| s.insert((actor, verb, target, detail))).step("write the audit log")?;
    Ok(())
}

/// Returns the latest entries, newest first. The detail of a discard contains the whole event, including its payload.
pub fn list(conn: &Connection, limit: u32) -> Result<Vec<AuditEntry>> {
    const SQL: &str = "SELECT id, at, actor, verb, target, coalesce(detail, '') FROM outboxd_audit
        ORDER BY id DESC LIMIT ?1";
    conn.fetch_all(SQL, [limit], read_entry).step("read the audit log")
}

/// Reads an entry from a row whose columns are in the order of the struct's fields.
pub fn read_entry(row: &Row<'_>) -> rusqlite::Result<AuditEntry> {
    Ok(AuditEntry {
        id: row.get(0)?,
        at: row.get(1)?,
        actor: row.get(2)?,
        verb: row.get(3)?,
        target: row.get(4)?,
        detail: row.get(5)?,
    })
}

/// Identifies an entry, so that a file beside the database can find out whether the database has been restored since.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditMark {
    pub id: i64,
    pub at: String,
}

impl AuditMark {
    pub fn last(conn: &Connection) -> Result<Option<Self>> {
        const SQL: &str = "SELECT id, at FROM outboxd_audit ORDER BY id DESC LIMIT 1";
        conn.fetch_optional(SQL, [], |row| Ok(Self { id: row.get(0)?, at: row.get(1)? })).step("read the audit log")
    }

    /// Returns whether the database has gone back to before the entry. An entry that has expired does not count.
    pub fn is_undone(&self, conn: &Connection) -> Result<bool> {
        const SQL: &str = "SELECT coalesce((SELECT at <> ?2 FROM outboxd_audit WHERE id = ?1),
            (SELECT seq < ?1 FROM sqlite_sequence WHERE name = 'outboxd_audit'), TRUE)";
        conn.fetch_one(SQL, (self.id, &self.at), |row| row.get(0)).step("read the audit log")
    }
}
