//! Finds the related rows that still exist but no longer refer to an erased row, and gives each a fresh snapshot.
//!
//! The events of such a row hold data of its former owner, and are erased. Without the snapshot, a new reader of the
//! stream would never get the row.

use std::collections::BTreeMap;

use rusqlite::{Connection, Transaction, params_from_iter};
use serde::{Deserialize, Serialize};

use super::related::{References, RelatedRow, read_source};
use super::{ERASE, FIND};
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::external::restore::returned::tombstone;
use outboxd_capture::inline::backfill;
use outboxd_capture::plan::column;
use outboxd_capture::published::PublishedTable;
use outboxd_capture::row_lookup::{RowLookup, as_in_event};
use outboxd_capture::{self as capture, Captures, cursor};
use outboxd_event::{AggregateKey, AggregateName};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::optional_text;

/// A related row that has outlived its reference.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReassignedRow {
    pub name: AggregateName,
    /// See [`RelatedRow::last_reference`].
    last_reference: i64,
}

impl ReassignedRow {
    /// Any earlier state of a document may have quoted the erased row.
    pub fn of_document(document: AggregateKey) -> Self {
        Self { name: AggregateName(document), last_reference: i64::MAX }
    }
}

/// Returns the reassigned rows among `related`. The table decides, because a row's last event may be gone.
pub fn find(
    outbox: &Connection,
    references: &References,
    related: &BTreeMap<AggregateKey, RelatedRow>,
) -> Result<Vec<ReassignedRow>> {
    if related.is_empty() {
        return Ok(Vec::new());
    }
    let captures = Captures::read(outbox)?;
    read_source(outbox, |source| {
        if captures.is_external() {
            cursor::substitute_collations(source).step(FIND)?;
        }
        let mut reassigned = Vec::new();
        for table in captures.published(source, &[])?.tables {
            for (aggregate, row) in related.iter().filter(|(aggregate, _)| *aggregate.kind == table.aggregate_type) {
                if is_reassigned(source, &table, references, &aggregate.id).step(FIND)? {
                    let name = AggregateName(aggregate.clone());
                    reassigned.push(ReassignedRow { name, last_reference: row.last_reference });
                }
            }
        }
        Ok(reassigned)
    })
}

fn is_reassigned(
    source: &Connection,
    table: &PublishedTable,
    references: &References,
    id: &str,
) -> rusqlite::Result<bool> {
    let Some(RowLookup { clause, parts }) = RowLookup::new(&table.key, id) else { return Ok(false) };
    let row = format!("FROM {} AS x {clause}", quote(&table.name));
    for (columns, erased_values) in references.of_existing_rows(&table.aggregate_type) {
        let selected = Vec::from_iter(columns.iter().map(|name| as_in_event(&column("x", name))));
        let sql = format!("SELECT {} {row}", selected.join(", "));
        let read = |found: &rusqlite::Row<'_>| (0..columns.len()).map(|index| optional_text(found, index)).collect();
        let values: Option<Option<Vec<String>>> = source.fetch_optional(&sql, params_from_iter(&parts), read)?;
        if values.flatten().is_some_and(|values| erased_values.contains(&values)) {
            return Ok(false);
        }
    }
    source.exists(&format!("SELECT 1 {row}"), params_from_iter(&parts))
}

/// Writes the snapshot of a row, or has the reader of an external capture write it.
pub(super) fn snapshot(tx: &Transaction<'_>, reassigned: &ReassignedRow) -> Result<()> {
    let AggregateName(row) = &reassigned.name;
    if capture::application_path(tx)?.is_some() {
        return tombstone::record_reassignment(tx, row, reassigned.last_reference);
    }
    let mut specs = Captures::Inline.specs(tx)?.into_iter();
    let Some((table, spec)) = specs.find(|(_, spec)| *row.kind == spec.aggregate_type) else { return Ok(()) };
    let plan = backfill::installed_plan(tx, &table, spec)?;
    let Some(RowLookup { clause, parts }) = RowLookup::new(&plan.key, &row.id) else { return Ok(()) };
    let rows = format!("FROM {} AS x {clause}", quote(&plan.table));
    for sql in plan.snapshots(&BackfillKind::Snapshot.event_type(&plan), None, &rows) {
        tx.execute_cached(&sql, params_from_iter(&parts)).step(ERASE)?;
    }
    Ok(())
}
