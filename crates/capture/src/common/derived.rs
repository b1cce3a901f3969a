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
            "SELECT 1 FROM (SELECT {} AS copy, {} AS source FROM {} NOT INDEXED LIMIT {SAMPLE_ROWS})
             WHERE octet_length(source) >= {MIN_COPIED_BYTES} AND instr(copy, source)",
            quote(column),
            quote(source),
            quote(table)
        );
        conn.prepare(&sql).and_then(|mut statement| statement.exists([])).unwrap_or(false)
    };
    let sources = Vec::from_iter(spec.exclude.iter().chain(&spec.withheld).filter(|name| contains(current, name)));
    let undecided = current.iter().filter(|name| !contains(&spec.columns, name) || contains(&spec.pending, name));
    undecided.filter(|column| sources.iter().any(|source| has_values_of(column, source))).cloned().collect()
}
