//! Compiles a declared query for one schema, or refuses it because its changes cannot be followed.

use std::collections::{BTreeMap, BTreeSet};

use rusqlite::Connection;

use super::explain::QueryPlan;
use super::lookup::{Lookup, Operand};
use super::nesting::Relation;
use super::sandbox::{Sandbox, View};
use super::table::Table;
use super::text;
use crate::common::declared::QueryDeclaration;
use crate::common::spec::contains;
use crate::common::table::refused;
use crate::external::log::layout::Layout;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::sql_text::{literal, quote};
use outboxd_store::sqlite::table_info::is_builtin_collation;
use outboxd_store::suggestion::spelling::did_you_mean;

/// A query that can be run for one key.
#[derive(Debug)]
pub(crate) struct CompiledQuery {
    pub(super) sandbox: Sandbox,
    /// Selects the documents whose key equals the parameters.
    pub(crate) sql: String,
    pub(crate) layout: Layout,
    /// The lookups that `sql` makes, by their numbers.
    pub(super) lookups: BTreeMap<usize, Lookup>,
    pub(super) key_source: KeySource,
}

/// The columns of a table in which the key of every document occurs.
#[derive(Clone, Debug)]
pub(super) struct KeySource {
    pub(crate) table: usize,
    pub(crate) columns: Vec<usize>,
}

impl KeySource {
    /// Returns whether a lookup has a term for each of these columns, as the lookup of a document's key has.
    pub(super) fn is_searched_by(&self, lookup: &Lookup) -> bool {
        let variables = || lookup.terms.iter().filter(|term| term.operand == Operand::Variable);
        lookup.table == self.table && self.columns.iter().all(|column| variables().any(|term| term.column == *column))
    }
}

struct ResultColumn {
    label: String,
    /// The table and the column from which the value is taken unchanged, or `None` if the value is computed.
    origin: Option<(usize, usize)>,
}

impl CompiledQuery {
    /// # Errors
    /// [`StoreError::UnsupportedTable`] with the reason and what to do.
    pub(crate) fn new(application: &Connection, declared: &QueryDeclaration) -> Result<Self> {
        let select = text::single_select(&declared.sql).map_err(StoreError::UnsupportedTable)?;
        let sandbox = Sandbox::new(application, select)?;
        let columns = result_columns(&sandbox, select)?;
        check_stability(select, &sandbox.views)?;
        let labels = Vec::from_iter(columns.iter().map(|column| column.label.clone()));
        let key = find_key(&labels, &declared.key)?;
        let key_columns = Vec::from_iter(key.iter().map(|position| &columns[*position]));
        let sql = for_one_key(select, &key_columns, |part| format!("?{}", part + 1));
        let plan = QueryPlan::read(&sandbox.conn, &sql).map_err(|error| sandbox.explain(&error))?;
        if plan.is_compound() {
            return refused(
                "it has a UNION, INTERSECT or EXCEPT outside a correlated subquery; declare each part as a query of its \
                 own, or use OR and EXISTS",
            );
        }
        let key_source = find_key_source(&sandbox, select, &key_columns)?;
        let lookups = plan.chosen_lookups(&sandbox, &sql, &key_source).map_err(|error| sandbox.explain(&error))?;
        let result = resolve_names(&sandbox, select);
        let is_nested = |position: usize| columns[position].origin.is_none() && result.is_json(&labels[position]);
        let layout = Layout::of_query(&declared.aggregate_type, &labels, &key, is_nested);
        let compiled = Self { sandbox, sql, layout, lookups, key_source };
        compiled.check_collations()?;
        Ok(compiled)
    }

    pub(crate) fn table(&self, index: usize) -> &Table {
        &self.sandbox.catalog.tables[index]
    }

    /// Returns the tables that the query reads, each with the positions of the columns that it reads.
    pub(crate) fn inputs(&self) -> Vec<(&Table, Vec<usize>)> {
        let KeySource { table, columns } = &self.key_source;
        let mut used = BTreeMap::from([(*table, BTreeSet::from_iter(columns.iter().copied()))]);
        for lookup in self.lookups.values() {
            used.entry(lookup.table).or_default().extend(lookup.named_columns());
        }
        used.into_iter().map(|(table, columns)| (self.table(table), Vec::from_iter(columns))).collect()
    }

    pub(crate) fn table_names(&self) -> Vec<String> {
        self.inputs().into_iter().map(|(table, _)| table.name.clone()).collect()
    }

    /// Returns the table that has the keys of the documents.
    pub(crate) fn key_table(&self) -> &str {
        &self.table(self.key_source.table).name
    }

    fn check_collations(&self) -> Result<()> {
        for (table, used) in self.inputs() {
            let mut columns = used.iter().chain(&table.order).map(|position| &table.columns[*position]);
            if let Some(column) = columns.find(|column| !is_builtin_collation(&column.collation)) {
                return refused(format!(
                    "{}.{} has the collation {}, which only the application has; remove the column from the query, or \
                     capture the table itself",
                    table.name, column.name, column.collation
                ));
            }
        }
        Ok(())
    }
}

fn result_columns(sandbox: &Sandbox, select: &str) -> Result<Vec<ResultColumn>> {
    let statement = sandbox.conn.prepare(select).map_err(|error| sandbox.explain(&error))?;
    if statement.parameter_count() > 0 {
        return refused(
            "it has a parameter; remove the parameter so that the query selects all documents, because outboxd itself \
             adds the condition that selects one key",
        );
    }
    let tables = &sandbox.catalog.tables;
    let mut columns = Vec::new();
    for column in statement.columns_with_metadata() {
        let table = tables.iter().position(|table| Some(table.name.as_str()) == column.table_name());
        let origin = table.and_then(|table| Some((table, tables[table].position(column.origin_name()?)?)));
        columns.push(ResultColumn { label: column.name().into(), origin });
    }
    Ok(columns)
}

fn resolve_names(sandbox: &Sandbox, select: &str) -> Relation {
    let relation = |table: &Table| {
        Relation::table(&table.name, table.columns[..table.width()].iter().map(|column| column.name.clone()))
    };
    let tables = Vec::from_iter(sandbox.catalog.tables.iter().map(relation));
    Relation::of_query(select, &tables, &sandbox.views)
}

fn check_stability(select: &str, views: &[View]) -> Result<()> {
    if let Some(reason) = text::instability(select) {
        return refused(reason);
    }
    for view in views {
        if let Some(reason) = text::instability(&view.sql) {
            return refused(format!("in the view {}, {reason}", view.name));
        }
    }
    Ok(())
}

/// Returns the positions of the key among the result columns.
fn find_key(labels: &[String], key: &[String]) -> Result<Vec<usize>> {
    let repeated = |names: &[String]| (1..names.len()).find(|index| contains(&names[..*index], &names[*index]));
    if let Some(index) = repeated(labels) {
        return refused(format!(
            "two of its columns are named {}; give one of them another name with AS",
            labels[index]
        ));
    }
    if let Some(index) = repeated(key) {
        return refused(format!("the column {} is in its key twice", key[index]));
    }
    if key.is_empty() {
        return Ok(vec![0]);
    }
    let find = |name: &String| match labels.iter().position(|label| label.eq_ignore_ascii_case(name)) {
        Some(position) => Ok(position),
        None => refused(format!(
            "it has no column {name} for the key; its columns are {}{}",
            labels.join(", "),
            did_you_mean(name, labels)
        )),
    };
    key.iter().map(find).collect()
}

/// Restricts a query to the key whose parts are the SQL expressions that `value` returns.
fn for_one_key(select: &str, key: &[&ResultColumn], value: impl Fn(usize) -> String) -> String {
    let equal = |(part, column): (usize, &&ResultColumn)| format!("{} = {}", quote(&column.label), value(part));
    format!("SELECT * FROM ({select}) WHERE {}", Vec::from_iter(key.iter().enumerate().map(equal)).join(" AND "))
}

/// Finds the table that the key comes from. Refuses the query unless the key consists of plain columns of one table,
/// and SQLite passes a condition on the key down to that table.
fn find_key_source(sandbox: &Sandbox, select: &str, key: &[&ResultColumn]) -> Result<KeySource> {
    let mut origins = Vec::new();
    for column in key {
        let Some(origin) = column.origin else {
            return refused(format!(
                "its key {} is computed; put a plain column of a table first, or name such columns in `key`",
                column.label
            ));
        };
        origins.push(origin);
    }
    let (table, _) = origins[0];
    if origins.iter().any(|(other, _)| *other != table) {
        return refused("its key has columns of several tables; select them all from one table");
    }
    let probe = |part: usize| format!("outboxd key {part}");
    sandbox
        .conn
        .prepare(&for_one_key(select, key, |part| literal(&probe(part))))
        .map_err(|error| sandbox.explain(&error))?;
    let literals = std::mem::take(&mut *sandbox.catalog.literals.lock());
    let columns = Vec::from_iter(origins.into_iter().map(|(_, column)| column));
    if !columns.iter().enumerate().all(|(part, column)| literals.contains(&(table, *column, probe(part)))) {
        return refused(format!(
            "each document depends on all rows of {}, as with LIMIT, a window function, a FULL JOIN, a key from \
             a recursive or MATERIALIZED CTE, or a GROUP BY without the key or on a NOCASE column; remove that \
             clause, or move it into a correlated subquery",
            sandbox.catalog.tables[table].name
        ));
    }
    Ok(KeySource { table, columns })
}
