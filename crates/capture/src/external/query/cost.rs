//! Measures what a query costs, by computing a sample of its documents. This finds a slow plan whatever its cause.

use rusqlite::{Connection, ErrorCode, params_from_iter};

use super::STEP;
use super::admission::TableScan;
use super::compile::CompiledQuery;
use super::evaluate::{Evaluation, Evaluator};
use super::lookup::Lookup;
use super::read_set::DocumentKey;
use super::record::QueryRecord;
use super::statement::LookupStatement;
use super::table::Index;
use super::trace::{Cost, Trace};
use crate::common::cursor;
use crate::common::warnings::ColumnWarning;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::CachedStatements;

/// The sample has this many keys from each end of their table, which are usually the oldest and the newest.
const KEYS_PER_END: usize = 16;

/// The sample ends early when it has cost this many rows.
const MAX_SAMPLE_ROWS: usize = 200_000;

/// The steps that a returned row explains, and the further steps for each of its columns. They allow for a sort, and
/// for a filter that rejects nine rows in ten.
const STEPS_PER_ROW: usize = 64;
const STEPS_PER_COLUMN: usize = 4;

/// A document may take this many further steps in one lookup. That allows a few scans of a small table.
const SPARE_STEPS: usize = 20_000;

/// A document that reads no more rows than this is cheap, whatever they are for.
const FEW_ROWS: usize = 2_000;

/// Returns a warning for each large table that the query scans, or else for the first expensive document of a sample.
///
/// A query that cannot be run gets no warning, because that is reported as its fault.
pub(crate) fn warnings(application: &Connection, record: &QueryRecord) -> Vec<ColumnWarning> {
    let mut warnings = Vec::from_iter(record.scans.iter().filter_map(|scan| scan.warning(application).ok()?));
    if warnings.is_empty() {
        warnings.extend(measure(application, record).unwrap_or_default());
    }
    warnings
}

fn measure(application: &Connection, record: &QueryRecord) -> Result<Option<ColumnWarning>> {
    cursor::substitute_collations(application).step(STEP)?;
    let query = CompiledQuery::new(application, &record.declared)?;
    let evaluator = Evaluator::of(application, record)?;
    let mut spent = 0;
    for key in sample_keys(application, &query)? {
        let (outcome, trace) = evaluator.evaluate(application, &key)?;
        for (number, cost) in &trace.lookups {
            let Some(lookup) = query.lookups.get(number) else { continue };
            if let Some(warning) = judge(application, &query, lookup, *cost)? {
                return Ok(Some(warning));
            }
        }
        // Each row takes several steps, so plain SQLite then reads far fewer rows.
        if trace.rows > FEW_ROWS && plain_query_ends_within(trace.rows, application, &query, &key).step(STEP)? {
            return Ok(describe_extra_rows(&query, &trace));
        }
        if trace.exceeds_limit
            && let Evaluation::Failed(reason) = outcome
        {
            return Ok(Some(ColumnWarning::new(format!("a document cannot be sent: {reason}"), None)));
        }
        spent += trace.cost().in_rows();
        if spent > MAX_SAMPLE_ROWS {
            break;
        }
    }
    Ok(None)
}

/// Returns keys from both ends in turn.
fn sample_keys(application: &Connection, query: &CompiledQuery) -> Result<Vec<DocumentKey>> {
    let table = query.table(query.key_source.table);
    let key = &query.key_source.columns;
    let Some(first) = table.order.first() else { return Ok(Vec::new()) };
    let read = |direction: &str| {
        let sql = format!(
            "SELECT {} FROM {} AS x ORDER BY {} {direction} LIMIT {KEYS_PER_END}",
            table.references(key),
            quote(&table.name),
            table.reference(*first)
        );
        application.fetch_all(&sql, [], |row| Ok(DocumentKey::new((0..key.len()).map(|part| row.get_ref_unwrap(part)))))
    };
    let oldest = read("ASC").step(STEP)?;
    let newest = read("DESC").step(STEP)?;
    Ok(oldest.into_iter().zip(newest).flat_map(<[_; 2]>::from).flatten().collect())
}

fn judge(
    application: &Connection,
    query: &CompiledQuery,
    lookup: &Lookup,
    cost: Cost,
) -> Result<Option<ColumnWarning>> {
    let Cost { rows, steps } = cost;
    let table = &query.table(lookup.table).name;
    if lookup.is_shared() && rows > FEW_ROWS {
        let what = format!("each document reads the same rows of {table}, about {rows} of them");
        let remedy = format!("search {table} for an indexed column that equals a column of the document");
        return Ok(Some(ColumnWarning::new(what, Some(remedy))));
    }
    let explained = rows * (STEPS_PER_ROW + STEPS_PER_COLUMN * lookup.used.len());
    if steps <= explained + SPARE_STEPS {
        return Ok(None);
    }
    let what = format!(
        "a document is slow to compute: SQLite takes {steps} steps in {table}, although its rows explain at most \
         {explained}"
    );
    let remedy = if is_index_passed_over(application, query, lookup).step(STEP)? {
        format!(
            "{table} has a fitting index, which SQLite does not choose; run ANALYZE in the application's database, \
             because its statistics may be out of date"
        )
    } else {
        TableScan::of(query, lookup).remedy()
    };
    Ok(Some(ColumnWarning::new(what, Some(remedy))))
}

/// Returns whether SQLite scans the table despite an index, or the table already has the index that would be advised.
fn is_index_passed_over(application: &Connection, query: &CompiledQuery, lookup: &Lookup) -> rusqlite::Result<bool> {
    let table = query.table(lookup.table);
    let selected = [&table.order[..], &lookup.used].concat();
    let statement = LookupStatement::new(query, lookup, &selected);
    if !statement.has_index {
        return Ok(false);
    }
    let sorted = lookup.order.requested.iter().map(|key| key.column).filter(|column| Some(*column) != table.rowid);
    let advised = Vec::from_iter(lookup.columns().into_iter().chain(sorted));
    let is_advised =
        |index: &Index| index.columns == advised && lookup.prefix(table, index).len() >= lookup.terms.len();
    Ok(lookup.usable_indexes(table).any(is_advised) || !statement.is_search(application)?)
}

/// Returns whether one document takes fewer than `steps` on the application's own tables.
fn plain_query_ends_within(
    steps: usize,
    application: &Connection,
    query: &CompiledQuery,
    key: &DocumentKey,
) -> rusqlite::Result<bool> {
    let mut statement = application.prepare(&query.sql)?;
    let rows = statement.query(params_from_iter(&key.0))?;
    application.progress_handler(steps as i32, Some(|| true))?;
    let result = rows.mapped(|_| Ok(())).collect::<rusqlite::Result<()>>();
    application.progress_handler(0, None::<fn() -> bool>)?;
    match result {
        Err(error) if error.sqlite_error_code() == Some(ErrorCode::OperationInterrupted) => Ok(false),
        result => result.map(|()| true),
    }
}

fn describe_extra_rows(query: &CompiledQuery, trace: &Trace) -> Option<ColumnWarning> {
    let (number, cost) = trace.lookups.iter().max_by_key(|(_, cost)| cost.rows)?;
    let table = &query.table(query.lookups.get(number)?.table).name;
    let what = format!("a document reads about {} rows of {table}, far more than in the application", cost.rows);
    let remedy = format!(
        "outboxd reads every row of {table} that matches the = and IS NULL conditions, unless it can stop at EXISTS or \
         at the LIMIT of an ORDER BY on indexed columns, without DISTINCT or NULLS LAST; write the subquery that way, \
         or have the application store the id of the row that the document needs"
    );
    Some(ColumnWarning::new(what, Some(remedy)))
}
