//! Notices when an erased row comes back, as after a restore of the application's file.
//!
//! If a row is in one of the erased states that its [tombstone] lists, the
//! [guard](crate::external::write::erasure_guard) withholds the row's event, and the row is reported.
//!
//! A row that only has the same id as an erased row may belong to somebody else. Such a row is always sent. It is also
//! reported, unless the reuse of the id has an ordinary explanation, such as rowids that SQLite has renumbered.

mod history;
pub mod tombstone;

use std::collections::HashSet;

use rusqlite::{Connection, Transaction};

use crate::external::store::{self, CapturedFile, READ};
use outboxd_event::{AggregateKey, AggregateName};
use outboxd_store::schema::meta;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::statements::CachedStatements;
use tombstone::{RowStatus, Tombstone};

/// The most rows that are listed.
const LISTED: i64 = 100;

/// Reports each of the `ids` that the audit log shows as erased. The `ids` belong to rows that a comparison has found
/// without a hash.
pub(crate) fn record(tx: &Transaction<'_>, aggregate_type: &str, ids: &[String]) -> Result<()> {
    if ids.is_empty() {
        return Ok(());
    }
    let erased = tx.fetch_all("SELECT target FROM outboxd_audit WHERE verb = 'erase'", [], |row| row.get(0));
    let erased: HashSet<String> = erased.step(READ)?.into_iter().collect();
    let names = ids.iter().map(|id| AggregateName::new(aggregate_type, id));
    for AggregateName(aggregate) in names.filter(|name| erased.contains(&name.to_string())) {
        report_by_id(tx, &aggregate)?;
    }
    Ok(())
}

/// Reports a row that has appeared with the id of an erased row and without a logged insert, unless the reuse of the id
/// has an ordinary explanation.
pub(crate) fn report_by_id(tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
    let Some((capture, _)) = store::find(tx, &aggregate.kind)? else { return Ok(()) };
    let tombstone = match Tombstone::read(tx, aggregate) {
        Err(StoreError::Unreadable(_)) => return report(tx, aggregate),
        tombstone => tombstone?.unwrap_or_default(),
    };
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
    meta::ERASED_ROW_RETURNED.of(AggregateName(aggregate.clone())).set(tx)
}

pub(crate) fn is_reported(conn: &Connection, aggregate: &AggregateKey) -> Result<bool> {
    meta::ERASED_ROW_RETURNED.of(AggregateName(aggregate.clone())).exists(conn)
}

pub fn forget(tx: &Transaction<'_>, aggregate: &AggregateKey) -> Result<()> {
    meta::ERASED_ROW_RETURNED.of(AggregateName(aggregate.clone())).delete(tx)
}

pub fn list(conn: &Connection) -> Result<Vec<String>> {
    meta::ERASED_ROW_RETURNED.list_first(conn, LISTED)
}
