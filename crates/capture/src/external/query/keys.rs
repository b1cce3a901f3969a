//! Lists the keys that a query's documents can have, by reading the table that the key comes from.

use std::collections::HashSet;
use std::ops::ControlFlow;

use rusqlite::{Connection, params_from_iter};

use super::compile::CompiledQuery;
use super::lookup::{Lookup, Operand, Term};
use super::read_set::{DocumentKey, fingerprint};
use super::statement::LookupStatement;
use super::trace::Cost;
use super::{STEP, take_steps};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::key_order::{KeyOrder, RowSelection};
use outboxd_store::sqlite::range_order::RangeOrder;
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::OwnedValue;

#[derive(Debug)]
pub(crate) struct KeyScanner {
    /// For each column of `order`, its position in the key.
    parts: Vec<usize>,
    order: KeyOrder,
    rows: RowSelection,
    /// The result columns for the parts of a key.
    pub(crate) output: String,
    /// The statement that selects the keys which equal its parameters.
    find: String,
}

/// The order in which a read-only capture divides a query's documents into ranges.
#[derive(Debug)]
pub(crate) struct KeyPlaces {
    pub(crate) order: RangeOrder,
    /// The statement that selects the keys which equal its parameters, each followed by its place.
    pub(crate) locate: String,
}

impl KeyScanner {
    /// Returns the lookup that finds a key in its table. This lookup needs an index, as the query's own lookups do.
    pub(super) fn lookup(query: &CompiledQuery) -> Lookup {
        let source = &query.key_source;
        let table = query.table(source.table);
        let term = |&column: &usize| Term {
            column,
            collation: table.columns[column].collation.clone(),
            matches_null: false,
            operand: Operand::Variable,
        };
        Lookup { table: source.table, terms: source.columns.iter().map(term).collect(), ..Lookup::default() }
    }

    pub(crate) fn new(query: &CompiledQuery) -> Self {
        let table = query.table(query.key_source.table);
        let key = &query.key_source.columns;
        // Read the keys in the order of an index. In any other order, SQLite would sort the table for each chunk.
        let prefixes = table
            .indexes
            .iter()
            .map(|index| Vec::from_iter(index.columns.iter().take_while(|column| key.contains(column))));
        let indexed = prefixes.max_by_key(Vec::len).unwrap_or_default();
        let mut parts = Vec::from_iter(0..key.len());
        parts.sort_by_key(|part| indexed.iter().position(|column| **column == key[*part]).unwrap_or(usize::MAX));
        let columns = Vec::from_iter(parts.iter().map(|part| (table.reference(key[*part]), String::new())));
        let indexed_columns = key.iter().filter(|column| indexed.contains(column)).count();
        let rows = format!("FROM {} AS x WHERE {} IS NOT NULL", quote(&table.name), table.reference(key[parts[0]]));
        Self {
            parts,
            order: KeyOrder { columns, indexed_columns },
            rows: RowSelection::new(rows, Vec::new()),
            output: table.references(key),
            find: LookupStatement::new(query, &Self::lookup(query), key).without_ties(),
        }
    }

    /// Returns the storage order of the key's table, in which a document's children are usually stored too. If several
    /// rows can have one key, returns the order of the keys instead, which keeps those rows in one range.
    pub(super) fn places(&self, application: &Connection, query: &CompiledQuery) -> Result<KeyPlaces> {
        let table = query.table(query.key_source.table);
        let key = &query.key_source.columns;
        let mut unique_indexes = table.indexes.iter().filter(|index| index.is_unique);
        let is_unique = unique_indexes.any(|index| index.columns.iter().all(|column| key.contains(column)));
        let rowid = table.rowid.map(|position| table.columns[position].name.as_str());
        let stored = RangeOrder::of_storage(application, &table.name, rowid)?;
        let order = match stored {
            Some(order) if is_unique && !order.scans_table() => order,
            _ => {
                let collated = |part: &usize| {
                    (table.reference(key[*part]), format!(" COLLATE {}", quote(&table.columns[key[*part]].collation)))
                };
                let order = KeyOrder { columns: self.parts.iter().map(collated).collect(), ..self.order };
                let has_key = Vec::from_iter(key.iter().map(|column| table.reference(*column) + " IS NOT NULL"));
                let rows = format!("FROM {} AS x WHERE {}", quote(&table.name), has_key.join(" AND "));
                RangeOrder::new(order, RowSelection::new(rows, Vec::new()))
            }
        };
        let lookup = Self::lookup(query);
        let output = format!("{}, {}", self.output, order.place_columns());
        let locate = LookupStatement::new(query, &lookup, key).selecting(&output);
        Ok(KeyPlaces { order, locate })
    }

    /// Calls `visit` once for each key after the cursor, until `visit` breaks. Returns the next cursor, or `None` at
    /// the end of the table.
    ///
    /// A cursor cannot separate keys that are equal under a collation, such as `a` and `A` under NOCASE. After a break,
    /// the scan therefore still visits the keys that equal the last key.
    pub(crate) fn scan(
        &self,
        application: &Connection,
        cursor: &[OwnedValue],
        mut visit: impl FnMut(&DocumentKey) -> Result<ControlFlow<()>>,
    ) -> Result<Option<Vec<OwnedValue>>> {
        let cursor = Vec::from_iter(self.parts.iter().filter_map(|part| cursor.get(*part).cloned()));
        let mut ranges = self.order.ranges(application, self.rows.clone(), &cursor);
        let mut visited = HashSet::new();
        let mut last: Option<DocumentKey> = None;
        while let Some(range) = ranges.next_range().step(STEP)? {
            let sql = format!("SELECT {} {}", self.output, range.sql());
            let mut statement = application.prepare_cached(&sql).step(STEP)?;
            let mut rows = statement.query(params_from_iter(range.values)).step(STEP)?;
            while let Some(row) = rows.next().step(STEP)? {
                let Some(key) = self.read_key(row) else { continue };
                if let Some(last) = last.take_if(|last| fingerprint(last.parts()) != fingerprint(key.parts())) {
                    return Ok(Some(last.0));
                }
                if visited.insert(key.identity()) && visit(&key)?.is_break() {
                    last = Some(key);
                }
            }
        }
        Ok(None)
    }

    /// Returns whether the table has a key with the same aggregate id as `key`, and the cost of the search.
    pub(crate) fn contains(&self, application: &Connection, key: &DocumentKey) -> Result<(bool, Cost)> {
        if key.0.len() != self.parts.len() {
            return Ok((false, Cost::default()));
        }
        let mut statement = application.prepare_cached(&self.find).step(STEP)?;
        let mut rows = statement.query(params_from_iter(&key.0)).step(STEP)?;
        let mut is_found = false;
        while !is_found && let Some(row) = rows.next().step(STEP)? {
            is_found = self.read_key(row).is_some_and(|found| found.id() == key.id());
        }
        drop(rows);
        Ok((is_found, Cost { rows: 1, steps: take_steps(&statement) }))
    }

    /// Reads the first columns of a row. Returns `None` if one of them is NULL.
    pub(crate) fn read_key(&self, row: &rusqlite::Row<'_>) -> Option<DocumentKey> {
        DocumentKey::new((0..self.parts.len()).map(|part| row.get_ref_unwrap(part)))
    }
}
