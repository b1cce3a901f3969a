//! Finds the documents that logged changes have made stale.
//!
//! A document is stale if it has read a row that has changed, or if the changed row matches one of the document's
//! searches. Only the key of the changed row is taken from the log. The row's values come from the snapshot, which is
//! enough because no document is evaluated before the reader has reached the end of the log.

use std::collections::HashSet;

use rusqlite::{Connection, Transaction, params_from_iter};

use crate::external::changes::Changes;
use crate::external::log::install::Schema;
use crate::external::log::row;
use crate::external::query::STEP;
use crate::external::query::read_set::{DocumentKey, Read};
use crate::external::query::record::{Input, QueryRecord};
use crate::external::store::comparison::Purpose;
use crate::external::store::read_sets::{self, Stale};
use crate::external::store::{READ, State, begin_comparison};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;

/// A change that affects more than this many documents waits in the backlog, so that it does not delay smaller changes.
const WIDE: usize = 100;

/// The most documents that one batch lists. Further changes also go to the backlog.
const MAX_DOCUMENTS: usize = 2_000;

/// The documents of one query that one batch of changes has made stale.
#[derive(Debug, Default)]
pub(crate) struct StaleDocuments {
    pub(crate) capture: i64,
    /// The stale documents, in the order of the changes that made them stale.
    pub(crate) documents: Vec<DocumentKey>,
    /// Entries of read sets whose documents are all stale, but are too many to list in `documents`.
    wide: Vec<Read>,
    /// The new hash of each row that several documents have read.
    row_hashes: Vec<(Read, Option<i64>)>,
    /// The documents that some change affects are unknown, so all documents must be compared.
    needs_comparison: bool,
}

impl StaleDocuments {
    /// Returns the stale documents of each query that reads one of the changed tables.
    pub(crate) fn find_all(
        application: &Connection,
        own: &Connection,
        state: &State,
        schema: &Schema,
        changes: &Changes,
    ) -> Result<Vec<Self>> {
        let mut all = Vec::new();
        for (capture, record, query) in state.queries() {
            let has_input = |layout: i64| query.inputs.iter().any(|input| input.layout == layout);
            let has_keyless_row = changes.keyless.keys().copied().any(has_input);
            if !has_keyless_row && !changes.changes.iter().any(|change| has_input(change.layout.id)) {
                continue;
            }
            let stale = Self { capture, needs_comparison: has_keyless_row, ..Self::default() };
            let mut finder =
                StaleFinder { application, own, query, stale, listed: HashSet::new(), followed: HashSet::new() };
            if record.is_current(schema) {
                finder.mark_all(changes)?;
            } else {
                finder.stale.needs_comparison = true;
            }
            all.push(finder.stale);
        }
        Ok(all)
    }

    pub(crate) fn has_stale_documents(&self) -> bool {
        !self.documents.is_empty() || !self.wide.is_empty()
    }

    /// Adds the stale documents to the backlog. Call this after the batch has removed the backlog's finished entries.
    pub(crate) fn write(&self, tx: &Transaction<'_>) -> Result<()> {
        for key in &self.documents {
            read_sets::enqueue(tx, self.capture, &Stale::Document(key.clone()))?;
        }
        for read in &self.wide {
            read_sets::enqueue(tx, self.capture, &Stale::Readers(*read, None))?;
        }
        for (row, hash) in &self.row_hashes {
            read_sets::save_row_hash(tx, self.capture, *row, *hash)?;
        }
        if self.needs_comparison {
            begin_comparison(tx, self.capture, Purpose::Verification)?;
        }
        Ok(())
    }
}

/// Fills the [`StaleDocuments`] of one query.
struct StaleFinder<'a> {
    application: &'a Connection,
    own: &'a Connection,
    query: &'a QueryRecord,
    stale: StaleDocuments,
    /// The identities of `stale.documents`.
    listed: HashSet<(Vec<u8>, Vec<u8>)>,
    /// The entries of read sets whose documents have been marked already.
    followed: HashSet<Read>,
}

impl StaleFinder<'_> {
    fn mark_all(&mut self, changes: &Changes) -> Result<()> {
        let _snapshot = self.own.unchecked_transaction().step(READ)?;
        let mut marked = HashSet::new();
        for change in &changes.changes {
            let Some(input) = self.query.inputs.iter().find(|input| input.layout == change.layout.id) else { continue };
            let key = &change.row.values[..input.key.len()];
            if marked.insert((input.layout, &change.row.id, row::encode_key(key))) {
                self.mark(input, key)?;
            }
        }
        Ok(())
    }

    fn mark(&mut self, input: &Input, key: &[OwnedValue]) -> Result<()> {
        let by_key = Read::new(input.by_key, key.iter().map(OwnedValue::as_value));
        let row = self.current_row(input, key)?;
        let hash = row.as_ref().map(|row| row::hash_in_order(key.iter().chain(row).map(OwnedValue::as_value)));
        let stored = read_sets::row_hash(self.own, self.stale.capture, by_key)?;
        if hash.is_some() && hash == stored {
            // Only columns that the query does not read have changed.
            return Ok(());
        }
        let values_of = |columns: &[String]| -> Option<Vec<_>> {
            let value = |name| Some(row.as_ref()?[input.columns.iter().position(|column| column == name)?].as_value());
            columns.iter().map(value).collect()
        };
        let mut most_readers = self.mark_readers(by_key)?;
        for search in &input.searches {
            // A search of the whole table needs no values, so a deleted row matches it too.
            if let Some(values) = values_of(self.query.columns_of(*search)) {
                most_readers = most_readers.max(self.mark_readers(Read::new(*search, values))?);
            }
        }
        if !input.document_key.is_empty()
            && let Some(key) = values_of(&input.document_key).and_then(|parts| DocumentKey::new(parts.into_iter()))
        {
            self.list(key);
        }
        if stored.is_some() || most_readers > 1 {
            self.stale.row_hashes.push((by_key, hash));
        }
        Ok(())
    }

    fn current_row(&mut self, input: &Input, key: &[OwnedValue]) -> Result<Option<Vec<OwnedValue>>> {
        let read = |row: &rusqlite::Row<'_>| (0..input.columns.len()).map(|index| row.get(index)).collect();
        match self.application.fetch_optional(&input.select, params_from_iter(key), read).step(STEP) {
            // A generated column that fails, or a damaged table, must not stop the log.
            Err(StoreError::Sqlite(_) | StoreError::Corrupt(_)) => {
                self.stale.needs_comparison = true;
                Ok(None)
            }
            row => row,
        }
    }

    /// Marks the documents that have `read` in their read sets. Returns the number of these documents, counting no
    /// further than just above [`WIDE`]. Returns zero if `read` was handled before.
    fn mark_readers(&mut self, read: Read) -> Result<usize> {
        if !self.followed.insert(read) {
            return Ok(0);
        }
        let readers = read_sets::readers(self.own, self.stale.capture, read, None, WIDE + 1)?;
        let count = readers.len();
        if count > WIDE || count > 1 && self.stale.documents.len() >= MAX_DOCUMENTS {
            self.stale.wide.push(read);
        } else {
            readers.into_iter().for_each(|reader| self.list(reader.key));
        }
        Ok(count)
    }

    fn list(&mut self, key: DocumentKey) {
        if self.listed.insert(key.identity()) {
            self.stale.documents.push(key);
        }
    }
}
