//! Generates the triggers that log the changes of a table. Pure.
//!
//! The triggers run in the application's SQLite, which parses them for each connection and compiles them for each
//! statement. They are therefore short, and use only the grammar of SQLite 3.35.
//!
//! A trigger reads values from the table and not from `NEW`, because a foreign key or another trigger may have changed
//! the row again. It reads the columns by name, through a subquery that adds a placeholder for each column:
//!
//! ```sql
//! SELECT fax FROM (SELECT *, x'...' AS fax FROM customers WHERE ...)
//! ```
//!
//! If two result columns have the same name, SQLite uses the first, and it flattens the subquery. The example therefore
//! yields the real `fax` while that column exists. Once `fax` is dropped or renamed, the example yields the
//! placeholder, so the trigger makes no migration fail.
//!
//! Two things change the names that `*` yields. First, SQLite names a column that is called `true` or `false` after its
//! position, as in `column2`. Second, with `PRAGMA full_column_names = 1` and `short_column_names = 0`, SQLite gives
//! `fax` the long name `x.fax`. Triggers that accept both the short and the long name are longer, so a file gets such
//! triggers only after its log has shown that they are needed.
//!
//! OR REPLACE fires no DELETE trigger. A BEFORE trigger therefore logs the rows that conflict with the new row. The
//! AFTER trigger then lists, in the log's column `replaced`, the conflicting rows that are gone.

use std::collections::BTreeSet;

use super::TABLE;
use super::layout::{self, Entry, Layout, logged_columns};
use crate::common::conflicts::UniqueConstraint;
use crate::common::plan::{Image, TriggerPlan, column};
use crate::common::row_json::DROPPED;
use crate::common::sqlite_limits::COMPOUND_TERMS;
use outboxd_store::sqlite::error::{Result, StoreError};
use outboxd_store::sqlite::sql_text::{literal, quote, tokens, unquoted};

pub(crate) const PREFIX: &str = outboxd_store::schema::captures::LOG_TRIGGER_PREFIX;

/// The kind of the no-op trigger that tracks renamed columns. The trigger lists all columns twice: as identifiers,
/// which RENAME COLUMN rewrites, and in a string literal, which keeps the original names.
const TRACKER: &str = "columns";

/// The kinds of trigger that every captured table needs. Without one of them, changes are missed.
pub(super) const ESSENTIAL: [&str; 3] = ["insert", "update", "delete"];

/// The time of a log row. SQLite returns the same value throughout a statement.
const NOW: &str = "julianday('now')";

/// How many rows nested statements may log before the outer statement overlooks a conflict that it has logged earlier.
const NESTED_ROWS: u32 = 32;

/// Returns whether `name` is the name of a trigger of this kind, on any table.
pub(super) fn is_of_kind(name: &str, kind: &str) -> bool {
    name.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix(kind)).is_some_and(|rest| rest.starts_with('_'))
}

pub(crate) fn name(kind: &str, table: &str) -> String {
    format!("{PREFIX}{kind}_{table}")
}

/// Refuses a table whose triggers would exceed SQLite's limit of 2,000 columns in a query.
pub(crate) fn check_width(plan: &TriggerPlan, has_long_names: bool) -> Result<()> {
    // A trigger's subquery selects the key, all columns of the table, and a placeholder for each logged column.
    const MAX_COLUMNS: usize = 1_990;
    let names_per_column = if has_long_names { 2 } else { 1 };
    let allowed = MAX_COLUMNS.saturating_sub(plan.all_columns.len()) / names_per_column;
    if plan.columns.len() <= allowed {
        return Ok(());
    }
    Err(StoreError::UnsupportedTable(format!(
        "at most {allowed} of its {} columns can be captured in the external setup; list the columns to capture \
         under `columns` in a [[capture.table]] with name = {:?}",
        plan.all_columns.len(),
        plan.table
    )))
}

/// If the trigger is a [`TRACKER`], returns two names for each column: the name when the trigger was created, and the
/// column's latest name.
pub(crate) fn renamed_columns(name: &str, sql: &str) -> Vec<(String, String)> {
    if !is_of_kind(name, TRACKER) {
        return Vec::new();
    }
    let text = tokens(sql).into_iter().rfind(|token| token.text.starts_with('\''));
    let original: Vec<String> =
        text.and_then(|token| serde_json::from_str(&unquoted(token.text)).ok()).unwrap_or_default();
    original.into_iter().zip(crate::common::trigger_sql::tracked_columns(sql)).collect()
}

/// Returns whether an installed trigger logs the value of a column that had this name when the trigger was created.
/// The result is false for a column of the key, which has no placeholder.
pub(super) fn logs_value(sql: &str, column: &str) -> bool {
    let placeholder = format!("{DROPPED} {}", quote(column));
    sql.match_indices(&placeholder).any(|(at, _)| !sql[at + placeholder.len()..].starts_with('"'))
}

/// Returns the id of the layout that an installed DELETE trigger logs, and the latest names of the key's columns.
pub(super) fn logged_key(sql: &str) -> Option<(i64, Vec<String>)> {
    let tokens = tokens(sql);
    let select = tokens.iter().position(|token| token.text == "SELECT")?;
    let op = tokens.get(select + 1)?.text.parse().ok()?;
    let references = tokens[select..].windows(3).filter(|words| words[0].text == "OLD" && words[1].text == ".");
    let key = references.map(|words| unquoted(words[2].text).to_string()).collect();
    Some((layout::split(op).0, key))
}

/// Returns the name and the statement of each trigger. `has_triggers` is true if the application has its own triggers
/// on the table.
pub(crate) fn generate(
    plan: &TriggerPlan,
    layout: &Layout,
    has_triggers: bool,
    has_long_names: bool,
) -> Vec<(String, String)> {
    let is_key_itself = |unique: &UniqueConstraint| match unique {
        UniqueConstraint::Rowid(_) => matches!(&plan.key[..], [only] if only.is_rowid),
        UniqueConstraint::Columns(columns) => {
            let is_exact = |(name, collation): &(String, String)| {
                collation.eq_ignore_ascii_case("BINARY") && plan.key_columns().contains(&name)
            };
            columns.len() == plan.key.len() && columns.iter().all(is_exact)
        }
        UniqueConstraint::Expression { .. } => false,
    };
    // The reader knows from its hashes whether a key existed. A row that conflicts on the key itself is therefore
    // logged only if events need its old values.
    let mut uniques = Vec::new();
    for unique in plan.uniques.iter().filter(|unique| plan.image == Image::Both || !is_key_itself(unique)) {
        // Some tools add the same constraint again in every migration.
        if !uniques.contains(&unique) {
            uniques.push(unique);
        }
    }
    Generator { plan, layout, uniques, is_reentrant: has_triggers || plan.updates_itself, has_long_names }.triggers()
}

/// Returns the triggers of a plan in their longer form, for a check of their syntax.
pub(crate) fn sample_triggers(plan: &TriggerPlan) -> Vec<(String, String)> {
    generate(plan, &Layout::of(plan, false), true, true)
}

struct Generator<'a> {
    plan: &'a TriggerPlan,
    layout: &'a Layout,
    /// The constraints whose conflicting rows are logged.
    uniques: Vec<&'a UniqueConstraint>,
    /// Other rows of the table can be written between the BEFORE and the AFTER trigger of a row.
    is_reentrant: bool,
    /// A connection of the application makes SQLite prefix the names of result columns with the table's name.
    has_long_names: bool,
}

/// The rows `x` of the table that a statement logs.
#[derive(Default)]
struct RowQuery {
    /// The result columns that precede the columns of `x`.
    leading: Vec<String>,
    /// The result columns that follow the placeholders.
    trailing: Vec<String>,
    /// The FROM and WHERE clauses.
    rows: String,
}

impl Generator<'_> {
    fn triggers(&self) -> Vec<(String, String)> {
        let has_conflicts = !self.uniques.is_empty();
        let old = self.plan.key_of("OLD");
        let mut all = Vec::new();
        if has_conflicts {
            let conflicting = self.log_found(&self.op(Entry::Conflicting), &self.conflicts());
            all.push(self.trigger("preinsert", "BEFORE INSERT", None, &conflicting));
            all.push(self.before_update());
        } else {
            all.push(self.before_key_change());
        }
        let saved = self.log_row(&self.op(Entry::Saved), None, &old);
        all.push(self.trigger("predelete", "BEFORE DELETE", None, &[saved]));
        let replaced = has_conflicts.then(|| self.replaced());
        let inserted = self.log_new_row(&self.op(Entry::Inserted), replaced.clone());
        all.push(self.trigger("insert", "AFTER INSERT", None, &[inserted]));
        all.push(self.after_update(replaced));
        all.push(self.trigger("delete", "AFTER DELETE", None, &[self.log_deleted()]));
        all.push(self.tracker());
        all
    }

    fn trigger(&self, kind: &str, event: &str, condition: Option<String>, body: &[String]) -> (String, String) {
        let name = name(kind, &self.plan.table);
        let when = condition.map(|condition| format!(" WHEN {condition}")).unwrap_or_default();
        let table = quote(&self.plan.table);
        let body = body.join(";\n");
        let sql = format!("CREATE TRIGGER {} {event} ON {table}{when} BEGIN\n{body};\nEND", quote(&name));
        (name, sql)
    }

    fn op(&self, entry: Entry) -> String {
        self.layout.op(entry).to_string()
    }

    fn keeps_key(&self) -> String {
        same_key(&self.plan.key_of("OLD"), &self.plan.key_of("NEW"))
    }

    /// Returns the trigger that logs the updated row as [`Entry::Saved`], and also logs the other rows that conflict
    /// with the new values.
    fn before_update(&self) -> (String, String) {
        let old = self.plan.key_of("OLD");
        let op = format!("{} + ({})", self.op(Entry::Conflicting), same_key(&self.found_key(), &old));
        let is_itself = same_key(&self.plan.key_of("x"), &old);
        let others = self.conflicts().into_iter().map(|conflict| format!("{conflict} AND NOT ({is_itself})"));
        let rows = Vec::from_iter([self.plan.key_condition(&old)].into_iter().chain(others));
        let body = self.log_found(&op, &rows);
        // The condition also makes SQLite compute the generated columns of NEW, so it cannot be left out.
        let condition = self.changes_a_unique_column();
        if self.plan.image == Image::Both {
            return self.trigger("preupdate", "BEFORE UPDATE", Some(format!("{condition} OR 1")), &body);
        }
        let has_rowid = self.plan.uniques.iter().any(|unique| matches!(unique, UniqueConstraint::Rowid(_)));
        let event = self.before_update_of(&self.plan.unique_columns(), has_rowid || self.plan.key[0].is_rowid);
        self.trigger("preupdate", &event, Some(condition), &body)
    }

    /// Returns the trigger that logs a row before its key changes. The `deleted` event of the old id needs the values.
    fn before_key_change(&self) -> (String, String) {
        let body = [self.log_row(&self.op(Entry::Saved), None, &self.plan.key_of("OLD"))];
        let event = self.before_update_of(&self.plan.key_columns(), self.plan.key[0].is_rowid);
        let condition = self.plan.generator_inputs.is_empty().then(|| format!("NOT ({})", self.keeps_key()));
        self.trigger("preupdate", &event, condition, &body)
    }

    /// Returns a `BEFORE UPDATE` clause. Where possible the clause lists `columns`, so that SQLite compiles the trigger
    /// only for an UPDATE that can change one of them.
    fn before_update_of(&self, columns: &[&String], includes_rowid: bool) -> String {
        // A generated column changes without being assigned.
        if !self.plan.generator_inputs.is_empty() {
            return "BEFORE UPDATE".into();
        }
        let columns = Vec::from_iter(columns.iter().map(|name| quote(name))).join(", ");
        let aliases = if includes_rowid { ", rowid, _rowid_, oid" } else { "" };
        format!("BEFORE UPDATE OF {columns}{aliases}")
    }

    fn changes_a_unique_column(&self) -> String {
        let droppable = self.plan.droppable(self.plan.unique_columns());
        null_if_dropped(self.plan.unique_column_change(), &["OLD", "NEW"], &droppable)
    }

    /// Returns the trigger that logs [`Entry::Updated`], or a deletion and an insertion if the key has changed.
    fn after_update(&self, replaced: Option<String>) -> (String, String) {
        let keeps_key = self.keeps_key();
        let deleted = format!("{} WHERE NOT ({keeps_key})", self.log_deleted());
        let op = format!("{} + ({keeps_key})", self.op(Entry::Inserted));
        let replaced = replaced.map(|list| format!("CASE WHEN {} THEN {list} END", self.changes_a_unique_column()));
        self.trigger("update", "AFTER UPDATE", None, &[deleted, self.log_new_row(&op, replaced)])
    }

    fn tracker(&self) -> (String, String) {
        let columns = Vec::from_iter(self.plan.all_columns.iter().map(|name| quote(name))).join(", ");
        let names = literal(&serde_json::Value::from(self.plan.all_columns.clone()).to_string());
        self.trigger(TRACKER, &format!("BEFORE UPDATE OF {columns}"), Some("0".into()), &[format!("SELECT {names}")])
    }

    /// Returns the statement that logs the key of `OLD` as deleted.
    fn log_deleted(&self) -> String {
        let key = self.plan.key_of("OLD");
        format!("{} SELECT {}, {NOW}, {}", insert(false, key.len()), self.op(Entry::Deleted), key.join(", "))
    }

    /// Returns the published columns that are not in the key.
    fn values(&self) -> Vec<&String> {
        logged_columns(self.plan).split_off(self.plan.key.len())
    }

    /// Returns the statement that logs the row with this key.
    fn log_row(&self, op: &str, replaced: Option<String>, key: &[String]) -> String {
        self.log(op, replaced, key, &RowQuery { rows: self.plan.row(key), ..RowQuery::default() })
    }

    /// Returns the statement that logs the row `NEW`. If the key contains a NULL, the statement may log the values of
    /// another row with the same key. That is harmless, because the reader only
    /// [counts](crate::external::write::keyless) rows without a key.
    fn log_new_row(&self, op: &str, replaced: Option<String>) -> String {
        let key = self.plan.key_of("NEW");
        if !self.plan.key.iter().any(|column| column.is_nullable) {
            return self.log_row(op, replaced, &key);
        }
        let source = RowQuery { rows: self.plan.rows_with_nullable_key(&key), ..RowQuery::default() };
        self.log(op, replaced, &key, &source) + " LIMIT 1"
    }

    /// Returns the statements that log the rows `x` for which one of the `conditions` holds.
    fn log_found(&self, op: &str, conditions: &[String]) -> Vec<String> {
        // A single query would pass the placeholder of a dropped column to an index expression, which might then fail.
        let has_expression = self.uniques.iter().any(|unique| matches!(unique, UniqueConstraint::Expression { .. }));
        let sources = match conditions {
            [only] if !has_expression => vec![self.single_query(only)],
            _ => conditions.chunks(COMPOUND_TERMS).map(|conditions| self.union(conditions)).collect(),
        };
        sources.iter().map(|source| self.log(op, None, &self.found_key(), source)).collect()
    }

    fn single_query(&self, condition: &str) -> RowQuery {
        let rows = format!("FROM {} AS x WHERE {condition}", quote(&self.plan.table));
        let logged = self.values();
        let unlogged = self.operands().into_iter().filter(|name| !logged.contains(name));
        RowQuery { leading: self.selected_key(), trailing: unlogged.map(null_named).collect(), rows }
    }

    /// Each condition has its own query, because SQLite may scan the table for an OR that contains a COLLATE. The LIMIT
    /// keeps SQLite from compiling the rest of the statement once per query.
    fn union(&self, conditions: &[String]) -> RowQuery {
        let table = quote(&self.plan.table);
        let found = self.found_key();
        let mut columns = self.selected_key();
        columns.extend(self.operands().into_iter().map(null_named));
        let columns = columns.join(", ");
        let queries =
            conditions.iter().map(|condition| format!("SELECT {columns} FROM {table} AS x WHERE {condition}"));
        let rows = format!(
            "FROM ({} LIMIT -1) CROSS JOIN {table} AS x WHERE {}",
            Vec::from_iter(queries).join(" UNION ALL "),
            self.plan.key_condition(&found)
        );
        RowQuery { leading: found, trailing: Vec::new(), rows }
    }

    /// Returns the columns of the unique constraints that a migration can drop. After such a column is dropped, a
    /// condition falls back on a result column of the same name.
    fn operands(&self) -> BTreeSet<&String> {
        BTreeSet::from_iter(self.plan.droppable(self.uniques.iter().flat_map(|unique| unique.columns())))
    }

    /// Returns the key of `x` as result columns with the names of [`Self::found_key`].
    fn selected_key(&self) -> Vec<String> {
        let key = self.plan.key_of("x").into_iter().zip(self.found_key());
        key.map(|(value, name)| format!("{value} {name}")).collect()
    }

    /// Returns the aliases under which [`Self::log_found`] selects the key. The aliases stay valid if a key column is
    /// renamed.
    fn found_key(&self) -> Vec<String> {
        (1..=self.plan.key.len()).map(|i| format!("\"outboxd {i}\"")).collect()
    }

    /// Returns the statement that logs the rows of `source`.
    fn log(&self, op: &str, replaced: Option<String>, key: &[String], source: &RowQuery) -> String {
        let RowQuery { leading, trailing, rows } = source;
        let head = insert(replaced.is_some(), self.layout.width());
        let mut inner = leading.clone();
        inner.push(if leading.is_empty() { "*" } else { "x.*" }.into());
        let mut outer = vec![op.to_owned(), NOW.to_owned()];
        outer.extend(replaced);
        outer.extend_from_slice(key);
        for name in self.values() {
            let mut value = quote(&self.result_name(name, leading.len()));
            inner.push(format!("{DROPPED} {value}"));
            if self.has_long_names {
                let long_name = quote(&format!("x.{name}"));
                inner.push(format!("{DROPPED} {long_name}"));
                value = format!("iif({long_name} IS {DROPPED}, {value}, {long_name})");
            }
            outer.push(self.logged_value(name, value));
        }
        inner.extend_from_slice(trailing);
        format!("{head} SELECT {} FROM (SELECT {} {rows})", outer.join(", "), inner.join(", "))
    }

    /// Returns the name of a column in a subquery that selects `offset` other columns before `*`.
    fn result_name(&self, name: &String, offset: usize) -> String {
        let is_boolean = ["true", "false"].iter().any(|word| name.eq_ignore_ascii_case(word));
        match self.plan.all_columns.iter().position(|column| is_boolean && column == name) {
            Some(index) => format!("column{}", offset + index + 1),
            None => name.clone(),
        }
    }

    /// Returns the expression that logs a column's value. SQLite would store a generated REAL without a fraction, such
    /// as 2.0, as an integer if the target column has no type. Adding 0.0 prevents the conversion.
    fn logged_value(&self, name: &String, value: String) -> String {
        if self.plan.generated_reals.contains(name) {
            format!("iif(typeof({value}) = 'real', {value} + 0.0, {value})")
        } else {
            value
        }
    }

    /// Returns one condition for each unique constraint. The condition is true for a row `x` that conflicts with `NEW`.
    fn conflicts(&self) -> Vec<String> {
        let is_key = |name: &String| self.plan.key_columns().contains(&name);
        let stored = |name: &String| if is_key(name) { column("x", name) } else { quote(name) };
        let new = |name: &String| match is_key(name) {
            true => column("NEW", name),
            false => null_if_dropped(format!("(SELECT {})", column("NEW", name)), &["NEW"], &[name]),
        };
        self.uniques.iter().map(|unique| unique.conflict_of(&stored, &new)).collect()
    }

    /// Returns the expression for the column `replaced`: the comma-separated `seq` of each conflicting row that is gone
    /// or has the new key.
    ///
    /// The expression searches the log backwards, as far as the start of the statement or the previous search. The
    /// total cost is therefore linear for a statement with many rows. If the previous search may belong to a nested
    /// statement, the search goes [`NESTED_ROWS`] further back.
    fn replaced(&self) -> String {
        let plan = self.plan;
        let op = |entry| self.layout.op(entry);
        let start = format!(
            "SELECT seq FROM {TABLE} WHERE at IS NOT {NOW} OR replaced IS NOT NULL AND op IN ({}, {}) ORDER BY seq DESC LIMIT 1",
            op(Entry::Inserted),
            op(Entry::Updated)
        );
        let nested = if self.is_reentrant { format!(" - {NESTED_ROWS} AND at = {NOW}") } else { String::new() };
        let key = Vec::from_iter((1..=plan.key.len()).map(|i| format!("r.v{i}")));
        let overwritten = if plan.image == Image::Both {
            format!(" OR {}", same_key(&key, &plan.key_of("NEW")))
        } else {
            String::new()
        };
        format!(
            "(SELECT coalesce(group_concat(seq), '') FROM {TABLE} AS r WHERE seq > coalesce(({start}), 0){nested} \
             AND op = {} AND (NOT EXISTS (SELECT 1 {}){overwritten}))",
            op(Entry::Conflicting),
            plan.row(&key)
        )
    }
}

fn insert(has_replaced: bool, values: usize) -> String {
    let values: String = (1..=values).map(|i| format!(", v{i}")).collect();
    format!("INSERT INTO {TABLE} (op, at{}{values})", if has_replaced { ", replaced" } else { "" })
}

fn null_named(name: impl AsRef<str>) -> String {
    format!("NULL {}", quote(name.as_ref()))
}

/// Wraps a subquery so that each of the `columns` of the `rows` (`OLD` or `NEW`) reads as NULL once the column has been
/// dropped. This works like [`with_placeholders`](crate::common::row_json::with_placeholders), with fewer
/// queries for SQLite to compile.
fn null_if_dropped(subquery: String, rows: &[&str], columns: &[&String]) -> String {
    if columns.is_empty() {
        return subquery;
    }
    let nulls = Vec::from_iter(columns.iter().copied().map(null_named)).join(", ");
    let rows = Vec::from_iter(rows.iter().map(|row| format!("(SELECT {nulls}) AS {row}")));
    format!("(SELECT {subquery} FROM {})", rows.join(", "))
}

/// Returns the condition that two keys are equal. Keys that differ only in case are different aggregates, whatever the
/// column's collation.
fn same_key(one: &[String], other: &[String]) -> String {
    Vec::from_iter(one.iter().zip(other).map(|(one, other)| format!("{one} IS {other} COLLATE BINARY"))).join(" AND ")
}

/// Returns how many value columns of the log an installed trigger writes. The trigger quotes the application's names,
/// so an unquoted name such as `v3` is always a column of the log.
pub(super) fn logged_width(sql: &str) -> usize {
    let numbers = tokens(sql).into_iter().filter_map(|token| token.text.strip_prefix('v')?.parse().ok());
    numbers.max().unwrap_or(0)
}
