//! Notices when an erased row comes back, as after a restore of the application's file.
//!
//! If a row is in one of the erased states that its [tombstone] lists, the
//! [guard](crate::capture::external::write::erasure_guard) withholds the row's event, and the row is reported.
//!
//! A row that only has the same id as an erased row may belong to somebody else. Such a row is always sent. It is also
//! reported, unless the reuse of the id has an ordinary explanation, such as rowids that SQLite has renumbered.

mod history;
pub(crate) mod tombstone;

use std::collections::HashSet;

use rusqlite::{Connection, Transaction};

use crate::capture::external::store::{self, CapturedFile, READ, WRITE};
use crate::event::AggregateKey;
use crate::schema;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use tombstone::{RowStatus, Tombstone};

/// The prefix of the key in `outboxd_meta` that reports a returned row. The aggregate's [`name`] follows the prefix.
/// The key is removed when the aggregate is erased again.
const KEY: &str = "erased row returned ";

/// The most rows that are listed.
const LISTED: i64 = 100;

/// Spells an aggregate as the audit log and `erase` do.
fn name(aggregate_type: &str, id: &str) -> String {
    format!("{}/{id}", aggregate_type.replace('%', "%25").replace('/', "%2F"))
}

fn meta_key(prefix: &str, aggregate: &AggregateKey) -> String {
    format!("{prefix}{}", name(&aggregate.kind, &aggregate.id))
}

/// Reports each of the `ids` that the audit log shows as erased. The `ids` belong to rows that a comparison has found
/// without a hash.
pub(crate) fn record(tx: &Transaction<'_>, aggregate_type: &str, ids: &[String]) -> Result<()> {
    if ids.is_empty() {
        return Ok(());
    }
    let erased = tx.fetch_all("SELECT target FROM outboxd_audit WHERE verb = 'erase'", [], |row| row.get(0));
    let erased: HashSet<String> = erased.step(READ)?.into_iter().collect();
    for id in ids.iter().filter(|id| erased.contains(&name(aggregate_type, id))) {
        report_by_id(tx, &AggregateKey::new(aggregate_type, id))?;
    }
    Ok(())
}

/// Reports a row that has appeared with the id of an erased row and without a logged insert, unless the reuse of the id
/// has an ordinary explanation.
pub(crate) fn report_by_id(tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
    let Some((capture, _)) = store::find(tx, &aggregate.kind)? else { return Ok(()) };
    let tombstone = Tombstone::read(tx, aggregate)?.unwrap_or_default();
    let may_be_renumbered = store::record(tx, capture)?.spec.rowid_key().is_some();
    // A read-only capture logs no insert, and a complete tombstone recognizes the erased row by its values.
    let is_new_row = tombstone.is_complete && CapturedFile::read(tx)?.is_some_and(|file| file.is_read_only());
    let is_reassigned = matches!(tombstone.status, RowStatus::Reassigned { .. });
    if may_be_renumbered || is_new_row || is_reassigned {
        return Ok(());
    }
    report(tx, aggregate)
}

pub(crate) fn report(tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
    schema::meta_set(tx, &meta_key(KEY, aggregate), 1)
}

pub(crate) fn is_reported(conn: &Connection, aggregate: &AggregateKey) -> Result<bool> {
    Ok(schema::meta_get(conn, &meta_key(KEY, aggregate))?.is_some())
}

pub(crate) fn forget(tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
    tx.execute_cached("DELETE FROM outboxd_meta WHERE key = ?1", [meta_key(KEY, aggregate)]).step(WRITE).map(drop)
}

pub(crate) fn list(conn: &Connection) -> Result<Vec<String>> {
    const SQL: &str =
        "SELECT substr(key, length(?1) + 1) FROM outboxd_meta WHERE key >= ?1 AND key < ?1 || x'ff' LIMIT ?2";
    conn.fetch_all(SQL, (KEY, LISTED), |row| row.get(0)).step(READ)
}
