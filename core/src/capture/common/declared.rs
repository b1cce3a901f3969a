//! Declared captures: the tables that the configuration names, and the record that each of them should have.
//!
//! [`inline`](crate::capture::inline::declared) applies them to the database that has the outbox, and
//! [`external`](crate::capture::external) to another file.

use std::collections::BTreeMap;

use rusqlite::{Connection, Transaction};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::identity::{self, Hold};
use super::plan::{TriggerGenerator, TriggerPlan};
use super::secrets::{may_be_secret, related, rows};
use super::spec::{CaptureOptions, CaptureSpec, contains};
use super::table;
use crate::schema;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::suggestion::spelling::did_you_mean;
use crate::text::matches_pattern;

/// The key in `outboxd_meta` of the [`Survey`].
const SURVEY_KEY: &str = "declared";

/// Why a declared name is skipped if a view has it.
pub(crate) const IS_VIEW: &str = "it is a view, which has no rows of its own; declare its tables instead, or select from it \
    in a [[capture.query]], as docs/capture/queries.md describes";

/// The kind of capture for which a declaration is resolved.
#[derive(Clone, Copy)]
pub(crate) enum Setting<'a> {
    Inline,
    /// With the records of the captures so far.
    External(&'a [&'a CaptureSpec]),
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
    /// Result columns. If empty, the first one.
    pub key: Vec<String>,
    /// The withheld or excluded columns that it may read, each as `table.column`.
    pub include: Vec<String>,
}

impl QueryDeclaration {
    /// Returns its name in lists that also have tables.
    pub fn label(&self) -> String {
        format!("query {}", self.aggregate_type)
    }

    pub(crate) fn skip(&self, reason: String) -> SkippedTable {
        SkippedTable { table: self.label(), reason, is_named: true, is_query: true }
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

    /// Returns the options of a declared table, without its name.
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

    /// Like [`Self::options_of`], for a table that is captured as `spec`. One that was renamed, and that only a pattern
    /// declares now, keeps the `[[capture.table]]` of its aggregate type, so that its columns stay excluded.
    pub(crate) fn options_of_captured(&self, table: &str, spec: &CaptureSpec) -> Option<CaptureOptions> {
        self.options_of(table).map(|options| self.inherited_options(table, spec).unwrap_or(options))
    }

    fn inherited_options(&self, table: &str, spec: &CaptureSpec) -> Option<CaptureOptions> {
        let has_own = self.has_options(table);
        let has_type = |options: &&CaptureOptions| {
            options.aggregate_type.as_ref().unwrap_or(&options.table).eq_ignore_ascii_case(&spec.aggregate_type)
        };
        let former = self.options.iter().find(has_type).filter(|_| !has_own)?;
        Some(CaptureOptions { table: String::new(), ..former.clone() })
    }

    /// Returns the tables that are declared by name, not by a pattern.
    fn named(&self) -> impl Iterator<Item = &String> {
        let listed = self.tables.iter().filter(|name| !name.contains('*') && self.options_of(name).is_some());
        listed.chain(self.options.iter().map(|options| &options.table))
    }

    pub(crate) fn skip(&self, table: &str, reason: String) -> SkippedTable {
        SkippedTable { table: table.into(), reason, is_named: self.is_named(table), is_query: false }
    }

    /// Returns the named tables that are not among the `existing` ones.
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

    /// Returns the columns that the table's original does not publish, if it may have one. It may be a copy, by its name, as
    /// `users_backup`, or by its columns if it `is_undecided`. It may also have replaced a table that does not exist.
    fn hidden_in_originals(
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
            let theirs = schema::columns(conn, &options.table).step("read the columns of a table")?;
            let is_missing = theirs.is_empty();
            let is_copy = identity::has_derived_name(&options.table, table)
                || is_undecided && identity::are_similar(&theirs, columns);
            if is_copy || is_missing {
                hidden.extend(options.exclude.iter().flatten().cloned());
            }
            // Many tables have the columns of a short allow-list, so one that is missing is not evidence enough.
            if let Some(listed) = &options.columns
                && (is_copy || is_missing && previous.only.is_some())
                && listed.iter().all(|name| contains(columns, name))
            {
                hidden.extend(columns.iter().filter(|name| !contains(listed, name) && !contains(&key, name)).cloned());
            }
        }
        Ok(hidden)
    }

    /// Returns the record and the plan of a declared table. `previous` is its record so far, which must have followed the
    /// table's columns.
    ///
    /// # Errors
    /// [`StoreError::Refused`] with the reason why the table cannot be captured with these options.
    pub(crate) fn resolve(
        &self,
        conn: &Connection,
        table: &str,
        options: &CaptureOptions,
        previous: Option<&CaptureSpec>,
        setting: Setting<'_>,
        generate: TriggerGenerator,
    ) -> Result<(CaptureSpec, TriggerPlan)> {
        let inherited = previous.and_then(|previous| self.inherited_options(table, previous));
        let options = inherited.as_ref().unwrap_or(options);
        let spec = match previous {
            Some(previous) if previous.declared.as_deref() == Some(options) => previous.clone(),
            _ => {
                let mut spec = self.new_spec(conn, table, options, previous, setting)?;
                rows::judge_new_record(conn, table, &mut spec, previous);
                spec
            }
        };
        let with_own_key = || {
            let key = own_key(conn, table, &spec)?;
            table::resolve(conn, table, &CaptureSpec { key, ..spec.clone() }, generate)
        };
        let has_outgrown_rowid = spec.rowid_key().is_some() && table::has_primary_key(conn, table)?;
        let (mut spec, plan) = match &options.key {
            Some(_) => table::resolve(conn, table, &spec, generate)?,
            None if spec.key_is_primary || spec.key.is_empty() || has_outgrown_rowid => with_own_key()?,
            None => table::resolve(conn, table, &spec, generate).or_else(|_| with_own_key())?,
        };
        if let Some(key) =
            plan.key.iter().find(|key| options.key.is_none() && !key.is_rowid && contains(&spec.withheld, &key.name))
        {
            return Err(StoreError::Refused(format!(
                "its key {0} may be a secret; to publish it, set include = [{0:?}] in a [[capture.table]] with name = {table:?}",
                key.name
            )));
        }
        spec.withheld.retain(|column| !contains(&spec.key, column));
        Ok((spec.clone(), TriggerPlan { record: spec.to_json(), ..plan }))
    }

    /// Returns a record that says which columns a query may read from a table that is not captured. `previous` is that
    /// record so far, which must have followed the table's columns.
    pub(crate) fn for_query(
        &self,
        conn: &Connection,
        table: &str,
        previous: Option<CaptureSpec>,
        setting: Setting<'_>,
    ) -> Result<CaptureSpec> {
        let options = CaptureOptions { image: None, key: None, ..self.options_of(table).unwrap_or_default() };
        match previous {
            Some(previous) if previous.declared.as_deref() == Some(&options) => Ok(previous),
            previous => {
                let mut spec = self.new_spec(conn, table, &options, previous.as_ref(), setting)?;
                rows::judge_new_record(conn, table, &mut spec, previous.as_ref());
                Ok(spec)
            }
        }
    }

    /// Builds a record from the options alone, except that no column which `previous` hides is published by accident.
    fn new_spec(
        &self,
        conn: &Connection,
        table: &str,
        options: &CaptureOptions,
        previous: Option<&CaptureSpec>,
        setting: Setting<'_>,
    ) -> Result<CaptureSpec> {
        let mut spec = CaptureSpec::new(table, table::column_names(conn, table)?, table::is_pocketbase(conn)?);
        spec.is_logged = matches!(setting, Setting::External(_));
        // Similar columns count only until somebody has decided about the table.
        let is_undecided = previous.is_none() && spec.is_logged && !self.has_options(table);
        let none = CaptureSpec::default();
        let former = previous.and_then(|previous| previous.declared.as_deref());
        let previous = previous.unwrap_or(&none);
        let named = former.and_then(|former| former.exclude.as_deref()).unwrap_or_default();
        let was_renamed = |column: &str| contains(&previous.exclude, column) && !contains(named, column);
        let mut hidden = self.hidden_in_originals(conn, table, &spec.columns, previous, is_undecided)?;
        if let Setting::External(others) = setting
            && is_undecided
        {
            // The records also know the originals that were renamed, and the columns that have left them.
            let key = table::default_key(conn, table)?;
            let inherited = others.iter().flat_map(|other| identity::hidden_by(other, &spec.columns));
            hidden.extend(inherited.filter(|name| !contains(&key, name)));
        }
        let integer_ids = table::integer_ids(conn, table, &spec)?;
        let related = related::secret_columns(conn, table)?;
        let has_secret_name =
            |column: &String| may_be_secret(table, column) && !integer_ids.contains(column) || related.contains(column);
        // Its name has passed the rules of the release that first published it.
        let was_screened = |column: &str| {
            let is_listed = |list: &Option<Vec<String>>| list.as_ref().is_some_and(|list| contains(list, column));
            let is_by_default = |former: &CaptureOptions| {
                !is_listed(&former.include) && !is_listed(&former.columns) && !is_listed(&former.key)
            };
            former.is_some_and(is_by_default) && previous.only.is_none() && previous.publishes(column)
        };
        let is_doubtful = |column: &&String| {
            has_secret_name(column) && !was_screened(column)
                || contains(&hidden, column)
                || contains(&previous.withheld, column)
                || was_renamed(column)
        };
        if options.columns.is_none() {
            spec.withheld = spec.columns.iter().filter(is_doubtful).cloned().collect();
        } else {
            spec.only.clone_from(&previous.only);
        }
        spec.retired =
            previous.retired.iter().chain(named).filter(|name| !contains(&spec.columns, name)).cloned().collect();
        spec.retired.sort();
        spec.retired.dedup();
        spec.former_names.clone_from(&previous.former_names);
        // A renamed table keeps its type.
        if former.is_some_and(|former| former.aggregate_type.is_none()) {
            spec.aggregate_type.clone_from(&previous.aggregate_type);
        }
        // A key that depends on the rows is not chosen again for new options.
        if spec.is_logged && !previous.key_is_primary && former.is_some_and(|former| former.key.is_none()) {
            spec.key.clone_from(&previous.key);
        }
        let include = options.include.iter().flatten().filter(|name| contains(&spec.columns, name)).cloned().collect();
        let applied = CaptureOptions { table: table.into(), include: Some(include), ..options.clone() };
        Ok(CaptureSpec { declared: Some(Box::new(options.clone())), ..spec.with_options(&applied)? })
    }
}

fn matches_any(patterns: &[String], table: &str) -> bool {
    let lowercase = table.to_ascii_lowercase();
    patterns.iter().any(|pattern| matches_pattern(&pattern.to_ascii_lowercase(), &lowercase))
}

/// Returns the key for a table whose declaration names none. It is empty for the default key.
fn own_key(conn: &Connection, table: &str, spec: &CaptureSpec) -> Result<Vec<String>> {
    if !table::default_key(conn, table)?.is_empty() {
        return Ok(Vec::new());
    }
    let key = if spec.is_logged { table::fallback_key(conn, table, spec)? } else { Vec::new() };
    if key.is_empty() {
        return Err(StoreError::Refused(
            "it has no key to identify its rows; give it a primary key or a unique index on NOT NULL columns, or add it \
             to capture.skip_tables"
                .into(),
        ));
    }
    Ok(key)
}

/// A declared table that is not captured, or not with its declared options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct SkippedTable {
    /// The name of the table, or `query` and the type of the query.
    pub table: String,
    /// Why, and what to do.
    pub reason: String,
    /// False if only a pattern declares the table, and its name has had no events. It is then not reported as a problem.
    #[serde(rename = "named")]
    pub is_named: bool,
    /// It is a query. Absent if false.
    #[serde(rename = "query", skip_serializing_if = "std::ops::Not::not")]
    pub is_query: bool,
}

/// What the daemon found when it last applied the declarations.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The application's tables. Any other has appeared since.
    pub(crate) seen: Vec<String>,
    pub skipped: Vec<SkippedTable>,
    /// Those of the skipped tables that did not take their triggers.
    pub(crate) refused: Vec<String>,
    /// Those that a capture from another file holds back.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) held: BTreeMap<String, Hold>,
    /// Tables are declared by a pattern.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_pattern: bool,
}

impl Survey {
    /// Returns `None` if no declarations have been applied.
    pub fn read(conn: &Connection) -> Result<Option<Self>> {
        Ok(schema::meta_get(conn, SURVEY_KEY)?.and_then(|text| serde_json::from_str(&text).ok()))
    }

    /// Stores a survey or deletes it. After the default one, every table counts as new.
    pub fn write(tx: &Transaction<'_>, survey: Option<&Self>) -> Result<()> {
        schema::meta_set_json(tx, SURVEY_KEY, survey)
    }

    /// Returns whether a table has appeared after this survey, so that its existing rows need events.
    pub(crate) fn is_new(survey: Option<&Self>, table: &str) -> bool {
        survey.is_some_and(|survey| !contains(&survey.seen, table))
    }

    /// Returns the next survey. A new table stays new while it `is_waiting` for its capture.
    pub(crate) fn next(
        previous: Option<&Self>,
        tables: &[String],
        mut skipped: Vec<SkippedTable>,
        is_waiting: impl Fn(&str) -> bool,
    ) -> Self {
        let stays_new = |table: &str| {
            Self::is_new(previous, table) && (is_waiting(table) || skipped.iter().any(|skipped| skipped.table == table))
        };
        let seen = tables.iter().filter(|table| !stays_new(table)).cloned().collect();
        skipped.sort_by(|a, b| a.table.cmp(&b.table));
        skipped.dedup();
        Self { seen, skipped, ..Self::default() }
    }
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
