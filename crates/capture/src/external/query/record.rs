//! What the record of a capture holds about its query.

use serde::{Deserialize, Serialize};

use super::admission::TableScan;
use super::compile::CompiledQuery;
use super::lookup::Lookup;
use crate::common::declared::QueryDeclaration;
use crate::common::plan::TriggerPlan;
use crate::common::report::QueryInfo;
use crate::common::secrets::SecretRules;
use crate::common::secrets::rows::RowRules;
use crate::common::spec::CaptureSpec;
use crate::external::log::install::Schema;
use crate::external::log::row::digest;

/// A query as it was planned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueryRecord {
    pub(crate) declared: QueryDeclaration,
    pub(crate) inputs: Vec<Input>,
    views: Vec<String>,
    /// Every search that the query has ever made. Read sets refer to a search by its index, so no search is removed
    /// when the query changes.
    pub(crate) searches: Vec<Search>,
    pub(crate) scans: Vec<TableScan>,
    /// The versions of outboxd, of its SQLite and of this module. Another version may choose other lookups.
    planner: String,
    /// The rules by which the names of rows are judged.
    #[serde(default)]
    pub(crate) secret_rules: SecretRules,
}

/// A table that a query reads.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Input {
    pub(crate) table: String,
    /// The table's options, which say which of its columns may be published.
    pub(crate) spec: CaptureSpec,
    /// The layout of its rows in the log.
    pub(crate) layout: i64,
    /// The columns by which the log identifies a row of the table.
    pub(crate) key: Vec<String>,
    /// The columns that the query reads.
    pub(crate) columns: Vec<String>,
    /// Selects `columns` of the row whose key is the parameters.
    pub(crate) select: String,
    /// The index in [`QueryRecord::searches`] of the search by `key`.
    pub(crate) by_key: u32,
    /// The indexes of the other searches that the query makes in this table.
    pub(crate) searches: Vec<u32>,
    /// The columns that the documents' key comes from. Empty if the key comes from another table.
    pub(crate) document_key: Vec<String>,
}

/// The columns by which a table is searched.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Search {
    pub(crate) table: String,
    /// Empty if the whole table is read.
    pub(crate) columns: Vec<String>,
    /// The table's aggregate type, if the columns are its key or are empty. Such a search shows which rows were read.
    pub(crate) rows_of: Option<String>,
}

/// How the changes of a table are logged, and which of its columns may be published.
#[derive(Clone, Debug)]
pub(crate) struct LoggedTable {
    pub(crate) plan: TriggerPlan,
    pub(crate) layout: i64,
    pub(crate) spec: CaptureSpec,
}

fn planner() -> String {
    /// Increase this number if a change gives a query other lookups, or another result.
    const REVISION: u32 = 2;
    format!("{} {} {REVISION}", env!("CARGO_PKG_VERSION"), rusqlite::version())
}

impl QueryRecord {
    /// `logged` has the [tables](CompiledQuery::table_names) of the query in their order.
    pub(crate) fn new(
        declared: &QueryDeclaration,
        query: &CompiledQuery,
        logged: Vec<LoggedTable>,
        scans: Vec<TableScan>,
        secret_rules: SecretRules,
        previous: Option<&Self>,
    ) -> Self {
        let mut record = Self {
            declared: declared.clone(),
            inputs: Vec::new(),
            views: query.sandbox.views.iter().map(|view| view.name.clone()).collect(),
            searches: previous.map(|previous| previous.searches.clone()).unwrap_or_default(),
            scans,
            planner: planner(),
            secret_rules,
        };
        for ((table, mut used), LoggedTable { plan, layout, spec }) in query.inputs().into_iter().zip(logged) {
            let key = Vec::from_iter(plan.key.iter().map(|column| column.name.clone()));
            let mut add = |columns: Vec<String>| {
                let rows_of = (columns == key || columns.is_empty()).then(|| spec.aggregate_type.clone());
                record.add_search(Search { table: table.name.clone(), columns, rows_of })
            };
            let by_key = add(key.clone());
            let lookups = query.lookups.values().filter(|lookup| query.table(lookup.table).name == table.name);
            let mut searches = Vec::from_iter(lookups.clone().map(|lookup| add(table.names(&lookup.columns()))));
            if lookups.clone().any(Lookup::is_shared) {
                searches.push(add(Vec::new()));
            }
            searches.sort_unstable();
            searches.dedup();
            searches.retain(|search| *search != by_key);
            // A document can depend on the order of the rows, so the columns that determine the order count as read.
            used.extend(&table.order);
            for tie in lookups.flat_map(|lookup| &lookup.order.ties) {
                if !used.contains(&tie.column) {
                    used.push(tie.column);
                }
            }
            // So do the names that decide whether a value is a secret.
            if let Some(rules) = record.row_rules(&table.name, &spec) {
                let names = table.name_positions(&rules, &used);
                used.extend(names);
            }
            let parameters = Vec::from_iter((1..=key.len()).map(|number| format!("?{number}")));
            let has_keys = query.key_table() == table.name;
            record.inputs.push(Input {
                table: table.name.clone(),
                columns: table.names(&used),
                select: format!("SELECT {} {}", table.references(&used), plan.row(&parameters)),
                document_key: if has_keys { table.names(&query.key_source.columns) } else { Vec::new() },
                spec,
                layout,
                key,
                by_key,
                searches,
            });
        }
        record
    }

    /// Returns the rules for the rows that the query reads from a table, or `None` if the rows are not judged.
    pub(super) fn row_rules(&self, table: &str, spec: &CaptureSpec) -> Option<RowRules> {
        let included = spec.columns.iter().filter(|column| self.declared.includes(table, column));
        Some(RowRules::of(table, spec, self.secret_rules)?.except(included.cloned()))
    }

    fn add_search(&mut self, search: Search) -> u32 {
        if let Some(index) = self.searches.iter().position(|known| *known == search) {
            return index as u32;
        }
        self.searches.push(search);
        self.searches.len() as u32 - 1
    }

    pub(crate) fn columns_of(&self, search: u32) -> &[String] {
        &self.searches[search as usize].columns
    }

    pub(crate) fn input(&self, table: &str) -> Option<&Input> {
        self.inputs.iter().find(|input| input.table.eq_ignore_ascii_case(table))
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &String> {
        self.inputs.iter().map(|input| &input.table)
    }

    /// Returns a hash of the schema objects of the query's tables and views, or `None` if a table or a view is gone.
    pub(crate) fn definition(&self, schema: &Schema) -> Option<i64> {
        let mut hash = 0;
        for name in self.tables().chain(&self.views) {
            hash = digest(hash, &schema.definition(name)?.to_le_bytes());
        }
        Some(hash.cast_signed())
    }

    pub(crate) fn info(&self) -> QueryInfo {
        QueryInfo { sql: self.declared.sql.clone(), tables: self.tables().cloned().collect() }
    }

    pub(crate) fn is_planned_by_this_version(&self) -> bool {
        self.planner == planner()
    }

    /// Returns whether the documents and the read sets of `other` are valid for this record.
    pub(crate) fn continues(&self, other: &Self) -> bool {
        self.declared == other.declared && self.inputs == other.inputs && self.planner == other.planner
    }
}
