//! Keeps a restore from publishing the columns that were excluded after the backup was made.
//!
//! A backup has the records and the triggers of its time. The [`sidecar`] file has the later records, together with the
//! end of the audit log. If the database has lost that part of its audit log, a column that only the sidecar file hides
//! is excluded again. Otherwise an operator or a migration has included the column.

use rusqlite::{Connection, Transaction};

use super::backfill::missed;
use super::drift::{Drift, Initiator};
use super::record::{self, Record};
use super::{sidecar, update};
use crate::common::exclusion;
use crate::common::plan::Image;
use crate::common::spec::{CaptureSpec, contains, lookup};
use crate::common::table::split_rejection;
use outboxd_store::sqlite::error::Result;

/// Returns `restored` with the exclusions of the `later` record of the same capture, or `None` if it has them all.
pub(super) fn restrict(restored: &CaptureSpec, later: &CaptureSpec) -> Option<CaptureSpec> {
    if restored.aggregate_type != later.aggregate_type {
        return None;
    }
    let mut spec = restored.clone();
    let mut hidden = Vec::new();
    for column in later.exclude.iter().chain(&later.retired) {
        match name_in_backup(restored, later, column) {
            Some(name) if restored.publishes(name) && !contains(&restored.key, name) => hidden.push(name.clone()),
            // A migration may add the column again.
            None if !contains(&spec.retired, column) => spec.retired.push(column.clone()),
            Some(_) | None => {}
        }
    }
    if !hidden.is_empty() {
        hidden.extend_from_slice(&restored.exclude);
        spec.exclude = Vec::from_iter(restored.columns.iter().filter(|column| contains(&hidden, column)).cloned());
    }
    if let Some(listed) = &later.allow_list {
        let in_backup = |column: &String| name_in_backup(restored, later, column).unwrap_or(column).clone();
        let listed = Vec::from_iter(listed.iter().map(in_backup));
        spec.allow_list.get_or_insert_with(|| listed.clone()).retain(|column| contains(&listed, column));
    }
    if later.image == Image::Key {
        spec.image = Image::Key;
    }
    if spec == *restored {
        return None;
    }
    // The daemon applies a declaration again if it differs from this one.
    spec.declared = restored.declared.as_ref().and(later.declared.clone()).or(spec.declared);
    Some(spec)
}

/// A column may have been renamed since the backup.
fn name_in_backup<'a>(restored: &'a CaptureSpec, later: &CaptureSpec, column: &str) -> Option<&'a String> {
    lookup(&restored.columns, column)
        .or_else(|| later.names_of(column).find_map(|name| lookup(&restored.columns, name)))
}

/// Returns each capture whose exclusions have been undone, and the record that it should have.
fn find(conn: &Connection, later: &[CaptureSpec]) -> Result<Vec<(Record, CaptureSpec)>> {
    if later.is_empty() {
        return Ok(Vec::new());
    }
    let with_restricted = |(table, spec): Record| {
        let restricted = later.iter().find_map(|later| restrict(&spec, later))?;
        Some(((table, spec), restricted))
    };
    Ok(record::recorded(conn)?.into_iter().filter_map(with_restricted).collect())
}

/// Returns whether [`exclude_again`] has a capture to change.
pub fn exist(conn: &Connection) -> Result<bool> {
    Ok(!find(conn, &sidecar::from_before_restore(conn)?)?.is_empty())
}

/// Applies the exclusions that a restore has undone, and returns the tables whose captures have changed.
pub fn exclude_again(tx: &Transaction<'_>, actor: &str) -> Result<Vec<String>> {
    let later = sidecar::from_before_restore(tx)?;
    let mut tables = Vec::new();
    for ((table, restored), restricted) in find(tx, &later)? {
        // If the table cannot get triggers now, they are made from this record later.
        record::save(tx, Some(&table), &table, &restricted)?;
        exclusion::begin(tx, &restored, &restricted)?;
        let drift = Drift::detect(tx, table.clone(), restricted, Initiator::Daemon)?;
        if split_rejection(update(tx, actor, &drift))?.is_ok_and(|updated| updated.missed) {
            missed::mark(tx, &table, None)?;
        }
        tables.push(table);
    }
    // From now on, the database takes precedence again. After a rollback, the file still has the exclusions.
    if !later.is_empty() {
        sidecar::save(tx);
    }
    Ok(tables)
}
