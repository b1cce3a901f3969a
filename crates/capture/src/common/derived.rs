//! Finds the columns whose values come from other columns of their table, so that a hidden value does not leave under
//! another name.

use std::collections::BTreeMap;

use rusqlite::Connection;

use super::spec::{CaptureSpec, contains};
use super::table;
use outboxd_store::sqlite::definition::TableDefinition;
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::sql_text::{mentions, quote};

/// How many rows are examined for copied values.
const SAMPLE_ROWS: u32 = 1_000;

/// Shorter values can be equal by chance.
const MIN_COPIED_BYTES: usize = 5;

/// For each generated column, the columns that its expression names.
pub(crate) type Inputs = BTreeMap<String, Vec<String>>;

pub(crate) fn inputs(conn: &Connection, table: &str) -> Result<Inputs> {
    let mut inputs = Inputs::new();
    if table::columns(conn, table)?.iter().all(|column| !column.is_generated) {
        return Ok(inputs);
    }
    let columns = TableDefinition::read(conn, table)?.map(|definition| definition.columns).unwrap_or_default();
    for column in &columns {
        let Some(expression) = &column.expression else { continue };
        let named = columns.iter().filter(|other| mentions(expression, &other.name));
        inputs.insert(column.name.clone(), named.map(|other| other.name.clone()).collect());
    }
    Ok(inputs)
}

/// Returns the generated columns that are computed from the `sources`, directly or through other generated columns.
/// A column that `is_exempt` is not returned, and passes nothing on.
pub(crate) fn computed_from(inputs: &Inputs, sources: &[String], is_exempt: impl Fn(&str) -> bool) -> Vec<String> {
    let mut found = Vec::new();
    loop {
        let is_known = |name: &String| contains(sources, name) || contains(&found, name);
        let is_next = |(column, own): &(&String, &Vec<String>)| {
            !is_known(column) && !is_exempt(column) && own.iter().any(is_known)
        };
        let Some((column, _)) = inputs.iter().find(is_next) else { return found };
        found.push(column.clone());
    }
}

/// Returns the `current` columns that `spec` has yet to decide about, and into which a migration has copied the values
/// of an excluded or withheld column. Rows that cannot be read show nothing.
pub(crate) fn copies_of_hidden(conn: &Connection, table: &str, spec: &CaptureSpec, current: &[String]) -> Vec<String> {
    let has_values_of = |column: &str, source: &str| {
        let sql = format!(
            "SELECT 1 FROM ({}) WHERE octet_length(source) >= {MIN_COPIED_BYTES} AND instr(copy, source)",
            sample(table, column, source)
        );
        conn.prepare(&sql).and_then(|mut statement| statement.exists([])).unwrap_or(false)
    };
    let sources = Vec::from_iter(spec.exclude.iter().chain(&spec.withheld).filter(|name| contains(current, name)));
    let undecided = current.iter().filter(|name| !contains(&spec.columns, name) || contains(&spec.pending, name));
    undecided.filter(|column| sources.iter().any(|source| has_values_of(column, source))).cloned().collect()
}

/// Returns the columns of a table without a record that repeat one of the `excluded` columns in all of the first rows.
/// A migration may have copied the column before the capture began. Numbers and times are often equal by chance.
pub(crate) fn duplicates(conn: &Connection, table: &str, excluded: &[String]) -> Result<Vec<String>> {
    if excluded.is_empty() {
        return Ok(Vec::new());
    }
    let repeats = |column: &str, source: &str| {
        let sql = format!(
            "SELECT min(copy IS source) FROM ({}) WHERE typeof(source) = 'text' AND octet_length(source) >= \
             {MIN_COPIED_BYTES} AND source NOT GLOB '[0-9][0-9][0-9][0-9]-[0-9][0-9]-[0-9][0-9][ T]*'",
            sample(table, column, source)
        );
        conn.query_row(&sql, [], |row| row.get(0)).unwrap_or(false)
    };
    let columns = table::columns(conn, table)?;
    let names = Vec::from_iter(columns.iter().map(|column| column.name.clone()));
    let sources = Vec::from_iter(excluded.iter().filter(|name| contains(&names, name)));
    let others = columns.into_iter().filter(|column| column.pk == 0 && !contains(excluded, &column.name));
    Ok(others.map(|column| column.name).filter(|name| sources.iter().any(|source| repeats(name, source))).collect())
}

/// Returns the query for two columns of the first rows, as `copy` and `source`.
fn sample(table: &str, copy: &str, source: &str) -> String {
    let columns = format!("{} AS copy, {} AS source", quote(copy), quote(source));
    format!("SELECT {columns} FROM {} NOT INDEXED LIMIT {SAMPLE_ROWS}", quote(table))
}
