//! Finds the documents that have read a row, so that an erasure of the row can include those documents.

use std::collections::BTreeSet;

use rusqlite::Connection;

use crate::external::log::row;
use crate::external::query::read_set::Read;
use crate::external::query::record::{QueryRecord, Search};
use crate::external::restore::returned::tombstone::stored_hash;
use crate::external::store::{READ, State, read_sets};
use outboxd_event::AggregateKey;
use outboxd_store::outbox::versions;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::lossy;

/// The documents whose events may contain data from the rows that are being erased.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QuotingDocuments {
    pub all: BTreeSet<AggregateKey>,
    /// The documents in `all` that their queries still return.
    pub existing: BTreeSet<AggregateKey>,
    /// The types of the queries that have had events but are not declared any more. Their read sets were removed with
    /// their declarations, so their documents cannot be found.
    pub former_queries: Vec<String>,
    /// The rows with the same ids in tables that a query no longer reads. Such a table may have been renamed.
    pub former_names: BTreeSet<AggregateKey>,
}

impl QuotingDocuments {
    /// Finds the documents that have read the `named` rows. A row is named by the aggregate type of its table's events,
    /// or by the table's name if only queries read the table.
    pub fn find(own: &Connection, named: &BTreeSet<AggregateKey>) -> Result<Self> {
        let mut found = Self::default();
        let Some(state) = State::read(own, None)? else { return Ok(found) };
        let rows: BTreeSet<_> = named.iter().filter_map(|it| base_row(&state, it)).chain(named.clone()).collect();
        for (capture, record) in &state.records {
            let Some(query) = &record.query else { continue };
            let aggregate_type = &record.spec.aggregate_type;
            let mut reads = BTreeSet::new();
            for (index, search) in (0..).zip(&query.searches) {
                reads.extend(rows.iter().filter_map(|row| read_of(index, search, row)));
            }
            if record.is_undeclared && !reads.is_empty() && versions::exist(own, aggregate_type)? {
                found.former_queries.push(aggregate_type.clone());
            }
            found.add_former_names(own, *capture, query, &rows)?;
            for read in reads {
                for reader in read_sets::readers(own, *capture, read, None, usize::MAX)? {
                    found.add(own, AggregateKey::new(aggregate_type, &lossy(&reader.key.id())))?;
                }
            }
        }
        found.all.retain(|document| !named.contains(document));
        found.existing.retain(|document| !named.contains(document));
        found.former_queries.sort();
        Ok(found)
    }

    fn add_former_names(
        &mut self,
        own: &Connection,
        capture: i64,
        query: &QueryRecord,
        rows: &BTreeSet<AggregateKey>,
    ) -> Result<()> {
        let former_searches = (0..).zip(&query.searches).filter(|(_, search)| query.input(&search.table).is_none());
        for (index, search) in former_searches {
            for row in rows.iter().filter(|row| query.input(&row.kind).is_some()) {
                let former = AggregateKey::new(&search.table, &row.id);
                if let Some(read) = read_of(index, search, &former)
                    && !rows.contains(&former)
                    && !read_sets::readers(own, capture, read, None, 1)?.is_empty()
                {
                    self.former_names.insert(former);
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, own: &Connection, document: AggregateKey) -> Result<()> {
        const HAS_HAD_EVENT: &str = "SELECT 1 FROM outboxd_versions WHERE aggregate_type = ?1 AND aggregate_id = ?2";
        if !own.exists(HAS_HAD_EVENT, [&*document.kind, &*document.id]).step(READ)? {
            return Ok(());
        }
        if stored_hash(own, &document)?.is_some() {
            self.existing.insert(document.clone());
        }
        self.all.insert(document);
        Ok(())
    }
}

/// Returns the row that a document is built on, if the document's key is also the key of that row's table.
fn base_row(state: &State, document: &AggregateKey) -> Option<AggregateKey> {
    let record = state.records.values().find(|record| record.spec.aggregate_type == *document.kind)?;
    let input = record.query.as_ref()?.inputs.iter().find(|input| input.document_key == input.key)?;
    Some(AggregateKey::new(&input.table, &document.id))
}

/// Returns the entry that a search leaves in a read set when it reads this row.
fn read_of(index: u32, search: &Search, row: &AggregateKey) -> Option<Read> {
    let aggregate_type = search.rows_of.as_ref()?;
    if *row.kind != **aggregate_type && *row.kind != *search.table {
        return None;
    }
    let key = if search.columns.is_empty() { Vec::new() } else { row::key_of_id(&row.id, search.columns.len(), &[])? };
    Some(Read::new(index, key.iter().map(OwnedValue::as_value)))
}
