//! Notices when a comparison finds a row that was deleted and erased, as after a restore of the application's file.

use std::collections::HashSet;

use rusqlite::{Connection, Transaction};

use super::store::{READ, WRITE};
use crate::event::AggregateKey;
use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// Followed by an aggregate, the key in `outboxd_meta` that is present until it is erased again.
const KEY: &str = "erased row returned ";

/// The most rows that are listed.
const LISTED: i64 = 100;

/// Spells an aggregate as the audit log and `erase` do.
fn name(aggregate_type: &str, id: &str) -> String {
    format!("{}/{id}", aggregate_type.replace('%', "%25").replace('/', "%2F"))
}

/// Records those of the ids that the audit log shows as erased. Their rows had no hash.
pub(super) fn record(tx: &Transaction<'_>, aggregate_type: &str, ids: &[String]) -> Result<()> {
    if ids.is_empty() {
        return Ok(());
    }
    let erased = tx.fetch_all("SELECT target FROM outboxd_audit WHERE verb = 'erase'", [], |row| row.get(0));
    let erased: HashSet<String> = erased.step(READ)?.into_iter().collect();
    for returned in ids.iter().map(|id| name(aggregate_type, id)).filter(|name| erased.contains(name)) {
        schema::meta_set(tx, &format!("{KEY}{returned}"), 1)?;
    }
    Ok(())
}

pub(crate) fn forget(tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
    let key = format!("{KEY}{}", name(&aggregate.kind, &aggregate.id));
    tx.execute_cached("DELETE FROM outboxd_meta WHERE key = ?1", [key]).step(WRITE).map(drop)
}

pub(super) fn list(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str =
        "SELECT substr(key, length(?1) + 1) FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff' LIMIT ?2";
    conn.fetch_all(SQL, (KEY, LISTED), |row| row.get(0)).step(READ)
}
