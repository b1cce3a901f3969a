//! Performs the lookups of one document in the application's file, and records what they return.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::mem::ManuallyDrop;
use std::sync::Arc;

use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{CachedStatement, Connection};

use super::compile::CompiledQuery;
use super::lookup::Lookup;
use super::read_set::Read;
use super::record::QueryRecord;
use super::sandbox::MAX_BYTES;
use super::statement::{self, LookupStatement};
use super::trace::Trace;
use super::virtual_table::{CurrentRow, Handle, RowSource};
use super::{STEP, is_caused_by_values, take_steps};
use crate::common::secrets::rows::{RowRules, UnsentName};
use crate::external::log::row;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_value::OwnedValue;

/// The most rows that one document may read. A lookup counts as a row too.
const MAX_ROWS: usize = 100_000;

/// The most steps of SQLite's virtual machine that the lookups of one document may take. The other captures wait
/// meanwhile, and a lookup that returns no row can still have examined a whole table.
const MAX_LOOKUP_STEPS: usize = 100_000_000;

/// How to perform and record one lookup.
#[derive(Debug)]
pub(super) struct Fetcher {
    table: String,
    sql: String,
    /// The statement that is used instead of `sql` if one of `text_terms` has a number as its value.
    sql_matching_text: String,
    term_count: usize,
    /// The indexes of the terms whose columns can store a number as text.
    text_terms: Vec<usize>,
    /// The positions in the table of the selected columns.
    columns: Arc<[usize]>,
    /// The index of this lookup in the record's `searches`.
    search: u32,
    /// If all documents share the lookup, the index of the search of the whole table.
    scan: Option<u32>,
    /// How to add each returned row to the read set: the index of the search by key, and the positions of the key among
    /// the selected columns. `None` if `search` already covers the rows.
    by_key: Option<(u32, Vec<usize>)>,
    secrets: Option<RowRules>,
    /// The name of each column that is given to `secrets`, and its position among the selected columns.
    judged: Vec<(String, usize)>,
}

impl Fetcher {
    /// # Errors
    /// [`StoreError::UnsupportedTable`] if the record does not have this lookup.
    pub(super) fn new(
        application: &Connection,
        query: &CompiledQuery,
        record: &QueryRecord,
        lookup: &Lookup,
    ) -> Result<Self> {
        let outdated = || {
            StoreError::UnsupportedTable(
                "the stored plan of the query is outdated; change the query's SQL text, and reload".into(),
            )
        };
        let table = query.table(lookup.table);
        let input = record.input(&table.name).ok_or_else(outdated)?;
        let find_search = |columns: &[String]| {
            let mut searches = input.searches.iter().copied().chain([input.by_key]);
            searches.find(|search| record.columns_of(*search) == columns).ok_or_else(outdated)
        };
        let search = find_search(&table.names(&lookup.columns()))?;
        let scan = if lookup.is_shared() { Some(find_search(&[])?) } else { None };
        let key = input.key.iter().map(|name| table.position(name)).collect::<Option<Vec<_>>>().ok_or_else(outdated)?;
        let secrets = record.row_rules(&table.name, &input.spec);
        let mut judged = lookup.used.clone();
        judged.extend(secrets.iter().flat_map(|rules| table.name_positions(rules, &lookup.used)));
        let mut columns = [&judged[..], &key, &table.order].concat();
        columns.sort_unstable();
        columns.dedup();
        let place = |position: &usize| columns.partition_point(|column| column < position);
        let covers_rows = search == input.by_key || lookup.terms.is_empty();
        let may_match_text = |term: &usize| statement::may_match_text(table, &lookup.terms[*term]);
        let statement = LookupStatement::new(query, lookup, &columns);
        Ok(Self {
            table: table.name.clone(),
            sql: statement.sql(application).step(STEP)?,
            sql_matching_text: statement.matching_text().sql(application).step(STEP)?,
            term_count: lookup.terms.len(),
            text_terms: (0..lookup.terms.len()).filter(may_match_text).collect(),
            search,
            scan,
            by_key: (!covers_rows).then(|| (input.by_key, key.iter().map(place).collect())),
            secrets,
            judged: table.names(&judged).into_iter().zip(judged.iter().map(place)).collect(),
            columns: columns.into(),
        })
    }

    fn prepare<'a>(
        &self,
        application: &'a Connection,
        values: &[ValueRef<'_>],
    ) -> rusqlite::Result<CachedStatement<'a>> {
        let is_number = |term: &usize| matches!(values[*term], ValueRef::Integer(_) | ValueRef::Real(_));
        let sql = if self.text_terms.iter().any(is_number) { &self.sql_matching_text } else { &self.sql };
        let mut statement = application.prepare_cached(sql)?;
        for (index, value) in values.iter().enumerate() {
            statement.raw_bind_parameter(index + 1, ToSqlOutput::Borrowed(*value))?;
        }
        Ok(statement)
    }

    /// Counts one row or lookup, and fails if the document has exceeded its limits.
    fn count(&self, bytes: usize, trace: &mut Trace) -> rusqlite::Result<()> {
        trace.rows += 1;
        trace.bytes += bytes;
        let reason = if trace.rows > MAX_ROWS || trace.bytes > MAX_BYTES {
            format!(
                "it reads more than {MAX_ROWS} rows or {} MiB, the last of them in {}; join fewer rows into one \
                 document",
                MAX_BYTES >> 20,
                self.table
            )
        } else if trace.lookup_steps > MAX_LOOKUP_STEPS {
            "its searches examine too many rows; add an index for them, and run ANALYZE".into()
        } else {
            return Ok(());
        };
        trace.exceeds_limit = true;
        Err(fault(reason))
    }

    /// Returns the positions of a row's secrets among the selected columns.
    fn find_secrets(&self, row: &[OwnedValue]) -> Vec<usize> {
        let labelled = self.judged.iter().map(|(name, place)| (name.as_str(), row[*place].as_value()));
        let secrets = self.secrets.as_ref().map(|rules| rules.judge(labelled, UnsentName::None)).unwrap_or_default();
        self.judged.iter().filter(|(name, _)| secrets.contains(name)).map(|(_, place)| *place).collect()
    }
}

/// A lookup whose statement is paused at the last row that the query has asked for.
struct OpenLookup<'a> {
    number: usize,
    fetcher: &'a Fetcher,
    statement: CachedStatement<'a>,
    rows: usize,
}

impl OpenLookup<'_> {
    fn step(&mut self, values: &mut Vec<OwnedValue>) -> rusqlite::Result<bool> {
        // `Rows` borrows the statement, so it cannot be stored beside it. Dropping `Rows` would reset the statement.
        let mut rows = ManuallyDrop::new(self.statement.raw_query());
        let Some(row) = rows.next()? else { return Ok(false) };
        values.clear();
        values.extend((0..self.fetcher.columns.len()).map(|place| OwnedValue::from(row.get_ref_unwrap(place))));
        self.rows += 1;
        Ok(true)
    }
}

impl Drop for OpenLookup<'_> {
    /// Resets the statement, which would otherwise keep its snapshot.
    fn drop(&mut self) {
        drop(self.statement.raw_query());
    }
}

/// The source of the rows for one document.
pub(super) struct DocumentSource<'a> {
    application: &'a Connection,
    fetchers: &'a BTreeMap<usize, Fetcher>,
    /// A [`Handle`] is an index in this list.
    open: RefCell<Vec<Option<OpenLookup<'a>>>>,
    trace: RefCell<Trace>,
    /// An error in reading the application's file. Such an error does not mark the document as failed.
    error: RefCell<Option<rusqlite::Error>>,
}

impl<'a> DocumentSource<'a> {
    /// `fetchers` has each lookup by its number.
    pub(super) fn new(application: &'a Connection, fetchers: &'a BTreeMap<usize, Fetcher>) -> Self {
        Self { application, fetchers, open: RefCell::default(), trace: RefCell::default(), error: RefCell::default() }
    }

    /// # Errors
    /// The application's file could not be read.
    pub(super) fn finish(self) -> Result<Trace> {
        if let Some(error) = self.error.into_inner() {
            return Err(error).step(STEP);
        }
        let mut trace = self.trace.into_inner();
        trace.finish();
        Ok(trace)
    }

    /// Keeps an error of the file, which would lose its kind on its way through the query.
    fn divert(&self, error: rusqlite::Error) -> rusqlite::Error {
        if is_caused_by_values(&error) {
            return error;
        }
        self.error.replace(Some(error));
        fault("the file cannot be read".into())
    }
}

impl RowSource for DocumentSource<'_> {
    fn open(&self, number: usize, arguments: &[ValueRef<'_>]) -> rusqlite::Result<Handle> {
        let fetcher = self.fetchers.get(&number).ok_or_else(|| fault("SQLite has changed its plan".into()))?;
        let values = &arguments[..fetcher.term_count];
        let mut trace = self.trace.borrow_mut();
        trace.add(Read::new(fetcher.search, values.iter().copied()), fetcher.scan);
        fetcher.count(0, &mut trace)?;
        let statement = fetcher.prepare(self.application, values).map_err(|error| self.divert(error))?;
        let mut open = self.open.borrow_mut();
        let free = open.iter().position(Option::is_none).unwrap_or(open.len());
        if free == open.len() {
            open.push(None);
        }
        open[free] = Some(OpenLookup { number, fetcher, statement, rows: 1 });
        Ok(Handle(free))
    }

    fn next(&self, handle: &Handle, row: &mut CurrentRow) -> rusqlite::Result<bool> {
        let mut open = self.open.borrow_mut();
        let Some(lookup) = &mut open[handle.0] else { return Ok(false) };
        if !lookup.step(&mut row.values).map_err(|error| self.divert(error))? {
            return Ok(false);
        }
        let fetcher = lookup.fetcher;
        let mut trace = self.trace.borrow_mut();
        if let Some((search, places)) = &fetcher.by_key {
            trace.add(Read::new(*search, places.iter().map(|place| row.values[*place].as_value())), fetcher.scan);
        }
        fetcher.count(row.values.iter().map(|value| row::size(value.as_value())).sum(), &mut trace)?;
        row.columns = fetcher.columns.clone();
        row.secrets = fetcher.find_secrets(&row.values);
        Ok(true)
    }

    fn close(&self, handle: Handle) {
        let Some(lookup) = self.open.borrow_mut()[handle.0].take() else { return };
        let mut trace = self.trace.borrow_mut();
        let steps = take_steps(&lookup.statement);
        trace.lookup_steps += steps;
        let cost = trace.lookups.entry(lookup.number).or_default();
        cost.rows += lookup.rows;
        cost.steps += steps;
    }
}

fn fault(reason: String) -> rusqlite::Error {
    rusqlite::Error::ModuleError(reason)
}
