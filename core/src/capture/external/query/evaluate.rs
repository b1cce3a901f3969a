//! Computes one document from a snapshot of the application's file, together with its read set.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, ErrorCode, params_from_iter};
use serde::de::IgnoredAny;

use super::compile::CompiledQuery;
use super::keys::KeyScanner;
use super::lookup::{self, Lookup};
use super::read_set::{DocumentKey, Read};
use super::record::QueryRecord;
use super::sandbox::MAX_BYTES;
use super::virtual_table::{self, Rows};
use super::{STEP, message_of};
use crate::capture::common::secrets::rows::{RowRules, UnsentName};
use crate::capture::external::log::layout::Layout;
use crate::capture::external::log::row::{self, Row};
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_value::OwnedValue;

/// The most rows that one document may read. A lookup counts as a row too.
const MAX_ROWS: usize = 100_000;

/// The limit for one document, in millions of instructions of SQLite's virtual machine. The limit ends an endless
/// recursion.
const MAX_MILLION_STEPS: u32 = 20;

/// Runs one query.
#[derive(Debug)]
pub(crate) struct Evaluator {
    sandbox: Mutex<Connection>,
    sql: String,
    pub(crate) layout: Arc<Layout>,
    /// By the number of the lookup.
    fetchers: BTreeMap<usize, Fetcher>,
    pub(crate) keys: KeyScanner,
}

/// The result of running the query for one key.
#[derive(Debug)]
pub(crate) enum Outcome {
    Document(Row),
    /// The query has no row with this key.
    Absent,
    /// The document cannot be computed. The reason never quotes a value from a row.
    Failed(String),
}

/// What one evaluation has read.
#[derive(Debug, Default)]
pub(crate) struct Trace {
    pub(crate) reads: Vec<Read>,
    pub(crate) rows: usize,
    pub(crate) bytes: usize,
    /// An error in reading the application's file. Such an error does not mark the document as failed.
    error: Option<rusqlite::Error>,
}

impl Evaluator {
    /// Compiles a planned query. Its tables and views must be as they were when `record` was made (Q4).
    pub(crate) fn of(application: &Connection, record: &QueryRecord) -> Result<Self> {
        let query = CompiledQuery::new(application, &record.declared)?;
        let mut fetchers = BTreeMap::new();
        for (number, lookup) in &query.lookups {
            let outdated = || {
                StoreError::Refused(
                    "the stored plan of the query is outdated; change the query's SQL text, and reload".into(),
                )
            };
            fetchers.insert(*number, Fetcher::new(&query, record, lookup).ok_or_else(outdated)?);
        }
        let keys = KeyScanner::new(&query);
        Ok(Self {
            sandbox: Mutex::new(query.sandbox.conn),
            sql: query.sql,
            layout: Arc::new(query.layout),
            fetchers,
            keys,
        })
    }

    pub(crate) fn evaluate(&self, application: &Connection, key: &DocumentKey) -> Result<(Outcome, Trace)> {
        // The key may come from an earlier version of the query, whose key had a different number of columns.
        if key.0.len() != self.layout.key_len() {
            return Ok((Outcome::Absent, Trace::default()));
        }
        let trace = RefCell::new(Trace::default());
        let source = |number: usize, values: &[ValueRef<'_>]| {
            let fetcher = self.fetchers.get(&number).ok_or_else(|| fault("SQLite has changed its plan".into()))?;
            fetcher.fetch(application, values, &mut trace.borrow_mut())
        };
        let result = virtual_table::with_source(&source, || self.run(key));
        let mut trace = trace.into_inner();
        if let Some(error) = trace.error.take() {
            return Err(error).step(STEP);
        }
        let outcome = match result {
            Ok(outcome) => outcome,
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {
                trace.rows += MAX_ROWS;
                Outcome::Failed("it takes too long to compute; check that its recursion ends".into())
            }
            Err(error) if is_caused_by_values(&error) => Outcome::Failed(describe(&error)),
            Err(error) => return Err(error).step(STEP),
        };
        Ok((outcome, trace))
    }

    fn run(&self, key: &DocumentKey) -> rusqlite::Result<Outcome> {
        let sandbox = self.sandbox.lock();
        let mut millions = 0;
        let is_exhausted = move || {
            millions += 1;
            millions > MAX_MILLION_STEPS
        };
        sandbox.progress_handler(1_000_000, Some(is_exhausted))?;
        let mut statement = sandbox.prepare_cached(&self.sql)?;
        let mut rows = statement.query(params_from_iter(&key.0))?;
        let id = key.id();
        let mut outcome = Outcome::Absent;
        while let Some(found) = rows.next()? {
            let mut values = vec![OwnedValue::Null; self.layout.width()];
            for (position, index) in self.layout.order().iter().enumerate() {
                values[*index] = found.get(position)?;
            }
            // Under a collation such as NOCASE, the query can also return documents with other ids.
            let Some(document) = Row::new(&self.layout, values).filter(|document| document.id == id) else { continue };
            if !matches!(outcome, Outcome::Absent) {
                return Ok(Outcome::Failed(
                    "the query has several rows with this key; aggregate the joined rows in a subquery, or choose another \
                     key"
                    .into(),
                ));
            }
            outcome = self.check_json(document);
        }
        Ok(outcome)
    }

    /// Fails a document if one of its nested values is not valid JSON. A nested value is copied into the event
    /// unchanged, so it would make the whole event invalid.
    fn check_json(&self, document: Row) -> Outcome {
        for (index, value) in document.values.iter().enumerate() {
            if let ValueRef::Text(json) = value.as_value()
                && self.layout.is_nested(index)
                && serde_json::from_slice::<IgnoredAny>(json).is_err()
            {
                return Outcome::Failed(format!("{} is malformed JSON; correct the row", self.layout.label(index)));
            }
        }
        Outcome::Document(document)
    }
}

fn fault(reason: String) -> rusqlite::Error {
    rusqlite::Error::ModuleError(reason)
}

/// Returns whether an error would recur with the same rows, and leaves the other documents unaffected.
fn is_caused_by_values(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), None | Some(ErrorCode::Unknown | ErrorCode::TooBig | ErrorCode::TypeMismatch))
}

fn describe(error: &rusqlite::Error) -> String {
    let message = message_of(error);
    // Drop the rest of this message, because SQLite quotes the JSON path, which may be a value from a row.
    if message.starts_with("bad JSON path") { "bad JSON path".into() } else { message }
}

/// Performs one lookup in the application's file.
#[derive(Debug)]
struct Fetcher {
    table: String,
    sql: String,
    /// The statement that is used instead of `sql` if one of `text_terms` has a number as its value.
    sql_matching_text: String,
    /// The indexes of the terms whose columns can store a number as text.
    text_terms: Vec<usize>,
    /// The positions in the table of the selected columns.
    columns: Arc<[usize]>,
    /// The index of this lookup in the record's `searches`.
    search: u32,
    /// How to add each returned row to the read set: the index of the search by key, and the positions of the key among
    /// the selected columns. `None` if `search` already covers the rows.
    by_key: Option<(u32, Vec<usize>)>,
    secrets: Option<RowRules>,
    /// The name of each column that is given to `secrets`, and its position among the selected columns.
    judged: Vec<(String, usize)>,
}

impl Fetcher {
    /// Returns `None` if the record does not have this lookup.
    fn new(query: &CompiledQuery, record: &QueryRecord, lookup: &Lookup) -> Option<Self> {
        let table = query.table(lookup.table);
        let input = record.input(&table.name)?;
        let searched = table.names(&lookup.columns());
        let mut searches = input.searches.iter().copied().chain([input.by_key]);
        let search = searches.find(|search| record.columns_of(*search) == searched)?;
        let key = input.key.iter().map(|name| table.position(name)).collect::<Option<Vec<_>>>()?;
        let secrets = record.row_rules(&table.name, &input.spec);
        let mut judged = lookup.used.clone();
        judged.extend(secrets.iter().flat_map(|rules| table.name_positions(rules, &lookup.used)));
        let mut columns = [&judged[..], &key, &table.order].concat();
        columns.sort_unstable();
        columns.dedup();
        let place = |position: &usize| columns.partition_point(|column| column < position);
        let covers_rows = search == input.by_key || searched.is_empty();
        Some(Self {
            table: table.name.clone(),
            sql: lookup.sql(table, &columns, false),
            sql_matching_text: lookup.sql(table, &columns, true),
            text_terms: (0..lookup.terms.len())
                .filter(|term| lookup::keeps_text(table, &lookup.terms[*term]))
                .collect(),
            search,
            by_key: (!covers_rows).then(|| (input.by_key, key.iter().map(place).collect())),
            secrets,
            judged: table.names(&judged).into_iter().zip(judged.iter().map(place)).collect(),
            columns: columns.into(),
        })
    }

    fn fetch(&self, application: &Connection, values: &[ValueRef<'_>], trace: &mut Trace) -> rusqlite::Result<Rows> {
        trace.reads.push(Read::new(self.search, values.iter().copied()));
        match self.read_rows(application, values, trace) {
            Err(error) if !is_caused_by_values(&error) => {
                trace.error = Some(error);
                Err(fault("the file cannot be read".into()))
            }
            rows => rows,
        }
    }

    fn read_rows(
        &self,
        application: &Connection,
        values: &[ValueRef<'_>],
        trace: &mut Trace,
    ) -> rusqlite::Result<Rows> {
        self.count(0, trace)?;
        let is_number = |term: &usize| matches!(values[*term], ValueRef::Integer(_) | ValueRef::Real(_));
        let sql = if self.text_terms.iter().any(is_number) { &self.sql_matching_text } else { &self.sql };
        let mut statement = application.prepare_cached(sql)?;
        let mut found = statement.query(params_from_iter(values.iter().copied().map(ToSqlOutput::Borrowed)))?;
        let mut rows = Rows { columns: self.columns.clone(), ..Rows::default() };
        while let Some(row) = found.next()? {
            let start = rows.values.len();
            rows.values.extend((0..self.columns.len()).map(|place| OwnedValue::from(row.get_ref_unwrap(place))));
            let row = &rows.values[start..];
            if let Some((search, places)) = &self.by_key {
                trace.reads.push(Read::new(*search, places.iter().map(|place| row[*place].as_value())));
            }
            self.count(row.iter().map(|value| row::size(value.as_value())).sum(), trace)?;
            rows.secrets.extend(self.find_secrets(row).map(|place| start + place));
        }
        Ok(rows)
    }

    /// Counts one row or lookup, and fails if the document has exceeded its limits.
    fn count(&self, bytes: usize, trace: &mut Trace) -> rusqlite::Result<()> {
        trace.rows += 1;
        trace.bytes += bytes;
        if trace.rows <= MAX_ROWS && trace.bytes <= MAX_BYTES {
            return Ok(());
        }
        Err(fault(format!(
            "it reads more than {MAX_ROWS} rows or {} MiB, the last of them in {}; join fewer rows into one document",
            MAX_BYTES >> 20,
            self.table
        )))
    }

    /// Returns the positions of a row's secrets among the selected columns.
    fn find_secrets(&self, row: &[OwnedValue]) -> impl Iterator<Item = usize> {
        let labelled = self.judged.iter().map(|(name, place)| (name.as_str(), row[*place].as_value()));
        let secrets = self.secrets.as_ref().map(|rules| rules.judge(labelled, UnsentName::None)).unwrap_or_default();
        self.judged.iter().filter(move |(name, _)| secrets.contains(name)).map(|(_, place)| *place)
    }
}
