//! Computes one document from a snapshot of the application's file, together with its read set.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::types::ValueRef;
use rusqlite::{Connection, ErrorCode, Statement, params_from_iter};
use serde::de::IgnoredAny;

use super::compile::CompiledQuery;
use super::fetch::{DocumentSource, Fetcher};
use super::keys::{KeyPlaces, KeyScanner};
use super::read_set::DocumentKey;
use super::record::QueryRecord;
use super::trace::Trace;
use super::{STEP, is_caused_by_values, take_steps, virtual_table};
use crate::external::log::layout::Layout;
use crate::external::log::row::Row;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::message_of;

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
    pub(crate) places: KeyPlaces,
}

/// The result of running the query for one key.
#[derive(Debug)]
pub(crate) enum Evaluation {
    Document(Row),
    /// The query has no row with this key.
    Absent,
    /// The document cannot be computed. The reason never quotes a value from a row.
    Failed(String),
}

impl Evaluator {
    /// Compiles a planned query. Its tables and views must be as they were when `record` was made (Q4).
    pub(crate) fn of(application: &Connection, record: &QueryRecord) -> Result<Self> {
        let query = CompiledQuery::new(application, &record.declared)?;
        let mut fetchers = BTreeMap::new();
        for (number, lookup) in &query.lookups {
            fetchers.insert(*number, Fetcher::new(application, &query, record, lookup)?);
        }
        let keys = KeyScanner::new(&query);
        let places = keys.places(application, &query)?;
        Ok(Self {
            sandbox: Mutex::new(query.sandbox.conn),
            sql: query.sql,
            layout: Arc::new(query.layout),
            fetchers,
            keys,
            places,
        })
    }

    pub(crate) fn evaluate(&self, application: &Connection, key: &DocumentKey) -> Result<(Evaluation, Trace)> {
        // The key may come from an earlier version of the query, whose key had a different number of columns.
        if key.0.len() != self.layout.key_len() {
            return Ok((Evaluation::Absent, Trace::default()));
        }
        let sandbox = self.sandbox.lock();
        limit_steps(&sandbox).step(STEP)?;
        let mut statement = sandbox.prepare_cached(&self.sql).step(STEP)?;
        let source = DocumentSource::new(application, &self.fetchers);
        let result = virtual_table::with_source(&source, || self.run(&mut statement, key));
        let query_steps = take_steps(&statement);
        let mut trace = source.finish()?;
        trace.query_steps = query_steps;
        let outcome = match result {
            Ok(outcome) => outcome,
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => {
                Evaluation::Failed("it takes too long to compute; check that its recursion ends".into())
            }
            Err(error) if is_caused_by_values(&error) => Evaluation::Failed(describe(&error)),
            Err(error) => return Err(error).step(STEP),
        };
        Ok((outcome, trace))
    }

    fn run(&self, statement: &mut Statement<'_>, key: &DocumentKey) -> rusqlite::Result<Evaluation> {
        let mut rows = statement.query(params_from_iter(&key.0))?;
        let id = key.id();
        let mut outcome = Evaluation::Absent;
        while let Some(found) = rows.next()? {
            let mut values = vec![OwnedValue::Null; self.layout.width()];
            for (position, index) in self.layout.order().iter().enumerate() {
                values[*index] = found.get(position)?;
            }
            // Under a collation such as NOCASE, the query can also return documents with other ids.
            let Some(document) = Row::new(&self.layout, values).filter(|document| document.id == id) else { continue };
            if !matches!(outcome, Evaluation::Absent) {
                return Ok(Evaluation::Failed(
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
    fn check_json(&self, document: Row) -> Evaluation {
        for (index, value) in document.values.iter().enumerate() {
            if let ValueRef::Text(json) = value.as_value()
                && self.layout.is_nested(index)
                && serde_json::from_slice::<IgnoredAny>(json).is_err()
            {
                return Evaluation::Failed(format!("{} is malformed JSON; correct the row", self.layout.label(index)));
            }
        }
        Evaluation::Document(document)
    }
}

fn limit_steps(sandbox: &Connection) -> rusqlite::Result<()> {
    let mut millions = 0;
    let is_exhausted = move || {
        millions += 1;
        millions > MAX_MILLION_STEPS
    };
    sandbox.progress_handler(1_000_000, Some(is_exhausted))
}

fn describe(error: &rusqlite::Error) -> String {
    let message = message_of(error);
    // Drop the rest of this message, because SQLite quotes the JSON path, which may be a value from a row.
    if message.starts_with("bad JSON path") { "bad JSON path".into() } else { message }
}
