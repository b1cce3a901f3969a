//! Checks a compiled query against the application's data and the operator's decisions. A query must not read an
//! unpublished column, and must not scan a large table.

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::STEP;
use super::compile::CompiledQuery;
use super::keys::KeyScanner;
use super::lookup::Lookup;
use super::record::{Input, QueryRecord};
use super::statement::LookupStatement;
use crate::common::declared::QueryDeclaration;
use crate::common::secrets::{self, SecretRules};
use crate::common::spec::{CaptureSpec, contains};
use crate::common::table::refused;
use crate::common::warnings::ColumnWarning;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::{CachedStatements, message_of};

/// A table with more rows than this must be searched by an index.
const MAX_SCANNED_ROWS: u32 = 1_000;

/// Refuses a query that reads a column which `spec` does not publish for `table`, unless the query includes it.
pub(crate) fn check_columns(
    query: &CompiledQuery,
    declared: &QueryDeclaration,
    table: &str,
    spec: &CaptureSpec,
) -> Result<()> {
    let inputs = query.inputs().into_iter().filter(|(input, _)| input.name == table);
    let mut hidden = Vec::from_iter(inputs.flat_map(|(input, used)| input.names(&used)));
    hidden.retain(|name| contains(&spec.columns, name) && !spec.publishes(name) && !declared.includes(table, name));
    if hidden.is_empty() {
        return Ok(());
    }
    let is_secret = hidden.iter().any(|name| contains(&spec.withheld, name));
    let why = if is_secret { "may hold a secret" } else { "the table's [[capture.table]] leaves out" };
    let names = Vec::from_iter(hidden.iter().map(|name| format!("{table}.{name}")));
    refused(format!(
        "it reads {}, which {why}; remove each such column from the query, or set include = {:?} in the \
         [[capture.query]]",
        names.join(", "),
        [&declared.include[..], &names].concat()
    ))
}

/// Names the possible secrets that a query reads because it began before a rule knew them.
pub(crate) fn about_secrets(application: &Connection, record: &QueryRecord) -> Result<Option<ColumnWarning>> {
    let declared = &record.declared;
    let mut names = Vec::new();
    for (table, used) in CompiledQuery::new(application, declared)?.inputs() {
        let Some(Input { spec, .. }) = record.input(&table.name) else { continue };
        let secrets = secrets::by_schema(application, &table.name, spec, SecretRules::Current)?;
        let is_unreviewed =
            |name: &&String| contains(&secrets, name) && !spec.is_chosen(name) && !declared.includes(&table.name, name);
        names.extend(table.names(&used).iter().filter(is_unreviewed).map(|name| format!("{}.{name}", table.name)));
    }
    let what = format!("the query reads possible secrets: {}", names.join(", "));
    let include = [&declared.include[..], &names].concat();
    let remedy = format!("remove these columns from the query, or set include = {include:?} in the [[capture.query]]");
    Ok((!names.is_empty()).then(|| ColumnWarning::new(what, Some(remedy))))
}

/// A lookup that reads its whole table for each document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TableScan {
    table: String,
    /// The CREATE INDEX statement that would avoid the scan, or `None` if no index would help.
    index: Option<String>,
    /// The lookup searches for the key of the document.
    is_for_key: bool,
    /// The lookup is in a view or a joined subquery that SQLite computes separately.
    #[serde(default)]
    is_in_view: bool,
}

impl TableScan {
    pub(super) fn of(query: &CompiledQuery, lookup: &Lookup) -> Self {
        Self {
            table: query.table(lookup.table).name.clone(),
            index: if lookup.is_shared_scan() { None } else { create_index(query, lookup) },
            is_for_key: lookup.table == query.key_source.table && lookup.columns() == query.key_source.columns,
            is_in_view: lookup.place.is_in_view && lookup.place.is_uncorrelated,
        }
    }

    /// Returns the lookups of `query` that scan a table, according to EXPLAIN QUERY PLAN in the application's database.
    pub(crate) fn find_all(application: &Connection, query: &CompiledQuery) -> Result<Vec<Self>> {
        let by_key = KeyScanner::lookup(query);
        let mut scans = Vec::new();
        for lookup in query.lookups.values().chain([&by_key]) {
            let table = query.table(lookup.table);
            let selected = [&table.order[..], &lookup.used].concat();
            let statement = LookupStatement::new(query, lookup, &selected);
            let is_search = match statement.is_search(application) {
                Ok(is_search) => is_search,
                Err(error) => {
                    return refused(format!("the rows of {} cannot be read: {}", table.name, message_of(&error)));
                }
            };
            let scan = Self::of(query, lookup);
            // SQLite passes over an index if the statistics say that most rows match. Another index would not help.
            let lacks_index = !is_search && !statement.has_index;
            if (lookup.is_shared_scan() || lacks_index) && !scans.contains(&scan) {
                scans.push(scan);
            }
        }
        Ok(scans)
    }

    /// Returns a warning if the table is too large to be scanned.
    pub(crate) fn warning(&self, application: &Connection) -> Result<Option<ColumnWarning>> {
        let table = &self.table;
        let sql = format!("SELECT 1 FROM {} NOT INDEXED LIMIT 1 OFFSET {MAX_SCANNED_ROWS}", quote(table));
        if !application.exists(&sql, []).step(STEP)? {
            return Ok(None);
        }
        let verb = if self.index.is_some() { "reads" } else { "may depend on" };
        let what = format!("each document {verb} all of {table}, which has more than {MAX_SCANNED_ROWS} rows");
        Ok(Some(ColumnWarning::new(what, Some(self.remedy()))))
    }

    pub(super) fn remedy(&self) -> String {
        let table = &self.table;
        match &self.index {
            Some(statement) if self.is_for_key => format!(
                "make an indexed column the query's key, which by default is its first column, or add an index to the \
                 application's database: {statement}"
            ),
            Some(statement) => format!("add an index to the application's database: {statement}"),
            None if self.is_in_view => format!(
                "SQLite computes the whole view or joined subquery that reads {table}, as it does for GROUP BY or \
                 DISTINCT; select from {table} itself by an indexed column, as in (SELECT count(*) FROM {table} WHERE \
                 column = outer.id)"
            ),
            None => format!(
                "look up {table} by an indexed column in a correlated subquery, as in (SELECT ... FROM {table} WHERE \
                 column = outer.id), and use EXISTS instead of IN (SELECT ...); a range, an expression or \
                 `outer.id IN (a, b)` searches no index, but `a = outer.id OR b = outer.id` does"
            ),
        }
    }
}

/// Refuses a query that scans a large table. The reason names every index that is missing.
pub(crate) fn check_scans(application: &Connection, scans: &[TableScan]) -> Result<()> {
    let mut reasons = Vec::new();
    for scan in scans {
        reasons.extend(scan.warning(application)?.map(|warning| warning.to_string()));
    }
    if reasons.is_empty() { Ok(()) } else { refused(reasons.join("; also, ")) }
}

fn create_index(query: &CompiledQuery, lookup: &Lookup) -> Option<String> {
    if lookup.terms.is_empty() {
        return None;
    }
    let table = query.table(lookup.table);
    let mut name = table.name.clone();
    let mut terms = Vec::new();
    for term in &lookup.terms {
        let column = &table.columns[term.column];
        name += &format!("_{}", column.name);
        let has_own_collation = term.collation.eq_ignore_ascii_case(&column.collation);
        let collate = if has_own_collation { String::new() } else { format!(" COLLATE {}", term.collation) };
        terms.push(quote(&column.name) + &collate);
    }
    // Without these, the new index would make the query sort all rows that it finds.
    for key in lookup.order.requested.iter().filter(|key| Some(key.column) != table.rowid) {
        name += &format!("_{}", table.columns[key.column].name);
        terms.push(quote(&table.columns[key.column].name) + if key.is_descending { " DESC" } else { "" });
    }
    Some(format!("CREATE INDEX {} ON {} ({})", quote(&format!("{name}_lookup")), quote(&table.name), terms.join(", ")))
}
