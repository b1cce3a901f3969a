//! Declared captures: the tables that the configuration names, and the record that each of them should have.
//!
//! [`inline`](crate::inline::declared) applies the declarations in the inline setup, and
//! [`external`](crate::external) applies them in the external setup.

use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::identity;
use super::plan::{TriggerGenerator, TriggerPlan};
use super::secrets::{self, SecretRules, sample};
use super::spec::{CaptureOptions, CaptureSpec, contains};
pub(crate) use super::survey::EarlierColumns;
pub use super::survey::{SURVEY, SkippedTable, Survey};
use super::{derived, fallback_key, table};
use outboxd_event::text::matches_pattern;
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::suggestion::spelling::did_you_mean;

/// The reason for skipping a declared name that belongs to a view.
pub(crate) const IS_VIEW: &str = "it is a view, which has no rows of its own; declare its tables instead, or select \
    from it in a [[capture.query]], as docs/capture/queries.md describes";

/// The setup for which a declaration is resolved.
#[derive(Clone, Copy)]
pub(crate) struct CaptureSetup<'a> {
    /// The records of the existing external captures. `None` in the inline setup.
    pub(crate) external: Option<&'a [&'a CaptureSpec]>,
    pub(crate) rules: SecretRules,
    /// The columns that the triggers of an earlier outbox have left out.
    pub(crate) left_out: &'a [String],
}

/// The desired state, from the `[capture]` table of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declarations {
    /// Names, in which `*` matches any text.
    pub tables: Vec<String>,
    pub skip_tables: Vec<String>,
    /// Whether the existing rows of a newly declared table get snapshots.
    pub backfill: bool,
    /// The `[[capture.table]]` tables.
    pub options: Vec<CaptureOptions>,
    /// The `[[capture.query]]` tables.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub queries: Vec<QueryDeclaration>,
}

/// A SELECT whose rows get events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueryDeclaration {
    #[serde(rename = "type")]
    pub aggregate_type: String,
    pub sql: String,
    /// The result columns that form the key. If the list is empty, the first result column is the key.
    pub key: Vec<String>,
    /// The withheld or excluded columns that the query may read, each as `table.column`.
    pub include: Vec<String>,
}

impl QueryDeclaration {
    /// Returns the name of the query for lists that also contain tables, such as `query orders`.
    pub fn label(&self) -> String {
        format!("query {}", self.aggregate_type)
    }

    pub(crate) fn skip(&self, reason: String) -> SkippedTable {
        SkippedTable { is_query: true, ..SkippedTable::problem(&self.label(), reason) }
    }

    pub(crate) fn includes(&self, table: &str, column: &str) -> bool {
        contains(&self.include, &format!("{table}.{column}"))
    }
}

impl Declarations {
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty() && self.options.is_empty() && self.queries.is_empty()
    }

    pub(crate) fn query(&self, aggregate_type: &str) -> Option<&QueryDeclaration> {
        self.queries.iter().find(|query| query.aggregate_type == aggregate_type)
    }

    /// Returns whether tables are declared by a pattern.
    pub fn has_pattern(&self) -> bool {
        self.tables.iter().any(|name| name.contains('*'))
    }

    /// Returns the options of a table, or `None` if the table is not declared. The field `table` of the result is
    /// empty.
    pub fn options_of(&self, table: &str) -> Option<CaptureOptions> {
        if let Some(options) = self.options.iter().find(|options| options.table.eq_ignore_ascii_case(table)) {
            return Some(CaptureOptions { table: String::new(), ..options.clone() });
        }
        let is_listed = if table::belongs_to_tool(table) {
            contains(&self.tables, table)
        } else {
            matches_any(&self.tables, table)
        };
        (is_listed && !self.is_skipped(table)).then(CaptureOptions::default)
    }

    /// Returns whether `skip_tables` matches a table.
    pub(super) fn is_skipped(&self, table: &str) -> bool {
        matches_any(&self.skip_tables, table)
    }

    /// Returns whether a table has a `[[capture.table]]`.
    pub(crate) fn has_options(&self, table: &str) -> bool {
        self.options.iter().any(|options| options.table.eq_ignore_ascii_case(table))
    }

    pub(crate) fn is_named(&self, table: &str) -> bool {
        self.named().any(|name| name.eq_ignore_ascii_case(table))
    }

    /// Like [`Self::options_of`], for a table that is captured as `spec`.
    ///
    /// A renamed table that has no `[[capture.table]]` under its new name keeps the `[[capture.table]]` of its
    /// aggregate type, so that its columns stay excluded. For example, after `users` is renamed to `people`, which the
    /// pattern `*` declares, the options for `users` still apply.
    pub(crate) fn options_of_captured(&self, table: &str, spec: &CaptureSpec) -> Option<CaptureOptions> {
        self.options_of(table).map(|options| self.inherited_options(table, spec).unwrap_or(options))
    }

    fn inherited_options(&self, table: &str, spec: &CaptureSpec) -> Option<CaptureOptions> {
        if self.has_options(table) {
            return None;
        }
        let has_type = |options: &&CaptureOptions| {
            options.aggregate_type.as_ref().unwrap_or(&options.table).eq_ignore_ascii_case(&spec.aggregate_type)
        };
        let former = self.options.iter().find(has_type)?;
        Some(CaptureOptions { table: String::new(), ..former.clone() })
    }

    /// Returns the tables that are declared by name, not by a pattern.
    fn named(&self) -> impl Iterator<Item = &String> {
        let listed = self.tables.iter().filter(|name| !name.contains('*') && self.options_of(name).is_some());
        listed.chain(self.options.iter().map(|options| &options.table))
    }

    pub(crate) fn skip(&self, table: &str, reason: String) -> SkippedTable {
        SkippedTable { table: table.into(), reason, is_problem: self.is_named(table), ..SkippedTable::default() }
    }

    /// Returns the tables that are declared by name but are not among the `existing` tables.
    pub(crate) fn missing(&self, conn: &Connection, existing: &[String]) -> Result<Vec<SkippedTable>> {
        let describe = |name: &String| {
            if table::is_view(conn, name)? {
                return Ok(self.skip(name, IS_VIEW.into()));
            }
            let similar = did_you_mean(name, existing);
            Ok(self.skip(name, format!("there is no such table; it is captured once it exists{similar}")))
        };
        self.named().filter(|name| !contains(existing, name)).map(describe).collect()
    }

    /// Returns the columns that `table` must withhold because it may hold the data of another declared table, which
    /// hides those columns. For example, if `users` excludes `phone`, then `users_backup` withholds `phone` too.
    ///
    /// `table` may hold the data of the other table in three cases: its name is derived from the other table's name; it
    /// has mostly the same columns, and `is_undecided` is true; or the other table does not exist, so that `table` may
    /// have replaced it.
    fn withheld_as_look_alike(
        &self,
        conn: &Connection,
        table: &str,
        columns: &[String],
        previous: &CaptureSpec,
        is_undecided: bool,
    ) -> Result<Vec<String>> {
        let key = table::default_key(conn, table)?;
        let mut hidden = Vec::new();
        for options in self.options.iter().filter(|options| !options.table.eq_ignore_ascii_case(table)) {
            let other_columns = schema::columns(conn, &options.table).step("read the columns of a table")?;
            let is_missing = other_columns.is_empty();
            let is_copy = identity::has_derived_name(&options.table, table)
                || is_undecided && identity::are_similar(&other_columns, columns);
            if is_copy || is_missing {
                hidden.extend(options.exclude.iter().flatten().cloned());
            }
            // Many unrelated tables have all the columns of a short allow-list. The absence of the other table is
            // therefore not enough evidence by itself: this table must have had an allow-list too.
            if let Some(listed) = &options.columns
                && (is_copy || is_missing && previous.allow_list.is_some())
                && listed.iter().all(|name| contains(columns, name))
            {
                hidden.extend(columns.iter().filter(|name| !contains(listed, name) && !contains(&key, name)).cloned());
            }
        }
        Ok(hidden)
    }

    /// Returns the record and the plan of a declared table. `previous` is the table's existing record, which the caller
    /// must have brought up to date with the table's columns.
    ///
    /// # Errors
    /// [`StoreError::UnsupportedTable`] with the reason why the table cannot be captured with these options.
    pub(crate) fn resolve(
        &self,
        conn: &Connection,
        table: &str,
        options: &CaptureOptions,
        previous: Option<&CaptureSpec>,
        setup: CaptureSetup<'_>,
        generate: TriggerGenerator,
    ) -> Result<(CaptureSpec, TriggerPlan)> {
        let inherited = previous.and_then(|previous| self.inherited_options(table, previous));
        let options = inherited.as_ref().unwrap_or(options);
        let spec = match previous {
            Some(previous) if previous.declared.as_deref() == Some(options) => previous.clone(),
            _ => {
                let mut spec = self.new_spec(conn, table, options, previous, setup)?;
                sample::judge_new_record(conn, table, &mut spec, previous, setup.rules);
                if spec.is_external && previous.is_none() && options.key.is_none() {
                    fallback_key::pass_over_unfilled_primary_key(conn, table, &mut spec)?;
                }
                spec
            }
        };
        let with_automatic_key = || {
            let key = automatic_key(conn, table, &spec)?;
            table::resolve(conn, table, &CaptureSpec { key, ..spec.clone() }, generate)
        };
        let has_outgrown_rowid = fallback_key::has_outgrown_rowid(conn, table, &spec)?;
        let (mut spec, plan) = match &options.key {
            Some(_) => table::resolve(conn, table, &spec, generate)?,
            None if spec.key_is_primary || spec.key.is_empty() || has_outgrown_rowid => with_automatic_key()?,
            None => table::resolve(conn, table, &spec, generate).or_else(|_| with_automatic_key())?,
        };
        if options.key.is_none()
            && let Some(key) = plan.secret_key(&spec.withheld)
        {
            return Err(StoreError::UnsupportedTable(format!(
                "its key {key} may be a secret; to publish it, set include = [{key:?}] in a [[capture.table]] with \
                 name = {table:?}"
            )));
        }
        spec.withheld.retain(|column| !contains(&spec.key, column));
        Ok((spec.clone(), TriggerPlan { record: spec.to_json(), ..plan }))
    }

    /// Returns a record that says which columns a query may read from a table that is not captured. `previous` is the
    /// existing record of this kind, which the caller must have brought up to date with the table's columns.
    pub(crate) fn for_query(
        &self,
        conn: &Connection,
        table: &str,
        previous: Option<CaptureSpec>,
        setup: CaptureSetup<'_>,
    ) -> Result<CaptureSpec> {
        let options = CaptureOptions { image: None, key: None, ..self.options_of(table).unwrap_or_default() };
        match previous {
            Some(previous) if previous.declared.as_deref() == Some(&options) => Ok(previous),
            previous => {
                let mut spec = self.new_spec(conn, table, &options, previous.as_ref(), setup)?;
                sample::judge_new_record(conn, table, &mut spec, previous.as_ref(), setup.rules);
                Ok(spec)
            }
        }
    }

    /// Builds a record from the options. A column that `previous` hides is not published by accident: for example, an
    /// excluded column that was renamed is withheld under its new name.
    fn new_spec(
        &self,
        conn: &Connection,
        table: &str,
        options: &CaptureOptions,
        previous: Option<&CaptureSpec>,
        setup: CaptureSetup<'_>,
    ) -> Result<CaptureSpec> {
        let mut spec = CaptureSpec::new(table, table::column_names(conn, table)?, table::is_pocketbase(conn)?);
        spec.is_external = setup.external.is_some();
        spec.generated = derived::inputs(conn, table)?;
        spec.declared = Some(Box::new(options.clone()));
        // Similar columns make a table a look-alike only until the table has a record or its own `[[capture.table]]`.
        let is_undecided = previous.is_none() && !self.has_options(table);
        let excluded = options.exclude.as_deref().unwrap_or_default();
        let duplicates = if previous.is_none() { derived::duplicates(conn, table, excluded)? } else { Vec::new() };
        let empty_record = CaptureSpec::default();
        let former = previous.and_then(|previous| previous.declared.as_deref());
        let previous = previous.unwrap_or(&empty_record);
        let formerly_excluded = former.and_then(|former| former.exclude.as_deref()).unwrap_or_default();
        let was_renamed = |column: &str| contains(&previous.exclude, column) && !contains(formerly_excluded, column);
        let mut hidden = self.withheld_as_look_alike(conn, table, &spec.columns, previous, is_undecided)?;
        if let Some(others) = setup.external
            && is_undecided
        {
            // Unlike the declarations, the records also cover tables that were renamed, and excluded columns that were
            // dropped.
            let key = table::default_key(conn, table)?;
            let inherited = others.iter().flat_map(|other| identity::hidden_by(other, &spec.columns));
            hidden.extend(inherited.filter(|name| !contains(&key, name)));
        }
        let secret_names = secrets::by_schema(conn, table, &spec, setup.rules)?;
        // A column that was published without being named in the options has passed the rules for secret names of the
        // release that first published it. The rules of a later release do not withhold the column.
        let was_screened = |column: &str| {
            let is_listed = |list: &Option<Vec<String>>| list.as_ref().is_some_and(|list| contains(list, column));
            let is_by_default = |former: &CaptureOptions| {
                !is_listed(&former.include) && !is_listed(&former.columns) && !is_listed(&former.key)
            };
            former.is_some_and(is_by_default) && previous.allow_list.is_none() && previous.publishes(column)
        };
        let should_withhold = |column: &&String| {
            secret_names.contains(column) && !was_screened(column)
                || contains(&hidden, column)
                || contains(setup.left_out, column)
                || contains(&duplicates, column)
                || contains(&previous.withheld, column)
                || contains(&previous.pending, column) && previous.has_exclusions()
                || was_renamed(column)
        };
        if options.columns.is_none() {
            spec.withheld = spec.columns.iter().filter(should_withhold).cloned().collect();
        } else {
            spec.allow_list.clone_from(&previous.allow_list);
        }
        let ever_excluded = previous.retired.iter().chain(formerly_excluded);
        spec.retired = ever_excluded.filter(|name| !contains(&spec.columns, name)).cloned().collect();
        spec.retired.sort();
        spec.retired.dedup();
        spec.former_names.clone_from(&previous.former_names);
        spec.former_settings.clone_from(&previous.former_settings);
        // A renamed table keeps its type.
        if former.is_some_and(|former| former.aggregate_type.is_none()) {
            spec.aggregate_type.clone_from(&previous.aggregate_type);
        }
        // A fallback key was chosen by looking at the rows, which may have changed since. New options keep that key.
        if spec.is_external && !previous.key_is_primary && former.is_some_and(|former| former.key.is_none()) {
            spec.key.clone_from(&previous.key);
            spec.has_unfilled_primary_key = previous.has_unfilled_primary_key;
        }
        let include = options.include.iter().flatten().filter(|name| contains(&spec.columns, name)).cloned().collect();
        let applied = CaptureOptions { table: table.into(), include: Some(include), ..options.clone() };
        spec.with_options(&applied)
    }
}

fn matches_any(patterns: &[String], table: &str) -> bool {
    let lowercase = table.to_ascii_lowercase();
    patterns.iter().any(|pattern| matches_pattern(&pattern.to_ascii_lowercase(), &lowercase))
}

/// Returns the key for a table whose declaration names no key. An empty result means the table's default key.
fn automatic_key(conn: &Connection, table: &str, spec: &CaptureSpec) -> Result<Vec<String>> {
    if !table::default_key(conn, table)?.is_empty() {
        return Ok(Vec::new());
    }
    let key = if spec.is_external { fallback_key::choose(conn, table, spec)? } else { Vec::new() };
    if key.is_empty() {
        return Err(StoreError::UnsupportedTable(
            "it has no key to identify its rows; give it a primary key or a unique index on NOT NULL columns, or add \
             it to capture.skip_tables"
                .into(),
        ));
    }
    Ok(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_ignore_case_and_leave_out_skipped_tables_and_those_of_tools() {
        let names = |names: &[&str]| names.iter().map(ToString::to_string).collect();
        let declarations = Declarations {
            tables: names(&["*", "_cf_KV"]),
            skip_tables: names(&["Sess*"]),
            options: vec![CaptureOptions { table: "session_log".into(), ..Default::default() }],
            ..Declarations::default()
        };
        let tables = ["Orders", "sessions", "SESSION_LOG", "_litestream_seq", "_cf_KV"];
        assert_eq!(tables.map(|table| declarations.options_of(table).is_some()), [true, false, true, false, true]);
    }
}
