//! Generates the triggers that log the changes of a table. Pure.
//!
//! They run in the application's SQLite, which parses them for each connection and compiles them for each statement, so
//! they are short and use only the grammar of version 3.35.
//!
//! Values are read from the table, because a foreign key or another trigger may have changed the row again. They are
//! read by name, through a subquery that has a placeholder for each:
//!
//! ```sql
//! SELECT fax FROM (SELECT *, x'...' AS fax FROM customers WHERE ...)
//! ```
//!
//! The first column of a name wins, and SQLite flattens the subquery. A column that is dropped or renamed therefore
//! yields the placeholder, and no migration fails because of it.
//!
//! OR REPLACE fires no DELETE trigger. A BEFORE trigger logs the rows that conflict with the new one, and the AFTER
//! trigger lists those that are gone in the column `replaced`.

use super::layout::{Entry, Layout, logged_columns};
use super::log::TABLE;
use crate::capture::row_json::{DROPPED, with_placeholders};
use crate::capture::triggers::{Image, TriggerPlan, UniqueConstraint, column, literal};
use crate::sqlite::sql_text::{quote, tokens, unquoted};

/// The start of the name of every trigger that writes to the log.
pub(super) const PREFIX: &str = "outboxd_log_";

/// The kind of the no-op trigger that lists all columns twice: as names, which RENAME COLUMN rewrites, and as text.
const TRACKER: &str = "columns";

/// The kinds without which changes are missed whatever the table's constraints are.
pub(super) const ESSENTIAL: [&str; 3] = ["insert", "update", "delete"];

/// It is the same throughout a statement.
const NOW: &str = "julianday('now')";

/// Returns whether `name` is that of a trigger of this kind, on whatever table.
pub(super) fn is_of_kind(name: &str, kind: &str) -> bool {
    name.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix(kind)).is_some_and(|rest| rest.starts_with('_'))
}

pub(super) fn name(kind: &str, table: &str) -> String {
    format!("{PREFIX}{kind}_{table}")
}

/// Returns the name that each column had when this trigger was created, and the one that it has had last.
pub(super) fn renamed_columns(name: &str, sql: &str) -> Vec<(String, String)> {
    if !is_of_kind(name, TRACKER) {
        return Vec::new();
    }
    let text = tokens(sql).into_iter().rfind(|token| token.text.starts_with('\''));
    let original: Vec<String> =
        text.and_then(|token| serde_json::from_str(&unquoted(token.text)).ok()).unwrap_or_default();
    original.into_iter().zip(crate::capture::installed::tracked_columns(sql)).collect()
}

/// Returns the name and statement of each trigger.
pub(super) fn generate(plan: &TriggerPlan, layout: &Layout) -> Vec<(String, String)> {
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
    // The reader knows from its hashes whether a key existed, so it needs that row only for its old values.
    let uniques = plan.uniques.iter().filter(|unique| plan.image == Image::Both || !is_key_itself(unique)).collect();
    Generator { plan, layout, uniques }.triggers()
}

struct Generator<'a> {
    plan: &'a TriggerPlan,
    layout: &'a Layout,
    /// The constraints whose conflicting rows are logged.
    uniques: Vec<&'a UniqueConstraint>,
}

impl Generator<'_> {
    fn triggers(&self) -> Vec<(String, String)> {
        let (plan, op) = (self.plan, |entry| self.layout.op(entry).to_string());
        let (old, new) = (plan.key_of("OLD"), plan.key_of("NEW"));
        let has_conflicts = !self.uniques.is_empty();
        let is_same_key = same_key(&old, &new);
        let mut all = Vec::new();
        let mut add = |kind: &str, event: &str, condition: Option<String>, body: &[String]| {
            let (name, when) = (name(kind, &plan.table), condition.map(|condition| format!(" WHEN {condition}")));
            let (table, when, body) = (quote(&plan.table), when.unwrap_or_default(), body.join(";\n"));
            all.push((
                name.clone(),
                format!("CREATE TRIGGER {} {event} ON {table}{when} BEGIN\n{body};\nEND", quote(&name)),
            ));
        };

        if has_conflicts {
            add("preinsert", "BEFORE INSERT", None, &[self.log_found(&op(Entry::Conflicting), &self.conflicts())]);
            let always = if plan.image == Image::Both { " OR 1" } else { "" };
            let kind = format!("{} + ({})", op(Entry::Conflicting), same_key(&self.found_key(), &old));
            let rows = format!("{} OR {}", plan.key_condition(&old), self.conflicts());
            let condition = format!("{}{always}", plan.changes_a_unique_column());
            add("preupdate", "BEFORE UPDATE", Some(condition), &[self.log_found(&kind, &rows)]);
        } else {
            let key = Vec::from_iter(plan.key_columns().into_iter().map(|name| quote(name))).join(", ");
            let aliases = if plan.key[0].is_rowid { ", rowid, _rowid_, oid" } else { "" };
            // A generated column changes without being assigned.
            let event = if plan.generator_inputs.is_empty() {
                format!("BEFORE UPDATE OF {key}{aliases}")
            } else {
                "BEFORE UPDATE".into()
            };
            let condition = plan.generator_inputs.is_empty().then(|| format!("NOT ({is_same_key})"));
            add("preupdate", &event, condition, &[self.log_row(&op(Entry::Saved), None, &old)]);
        }
        add("predelete", "BEFORE DELETE", None, &[self.log_row(&op(Entry::Saved), None, &old)]);

        let replaced = has_conflicts.then(|| self.replaced());
        add("insert", "AFTER INSERT", None, &[self.log_row(&op(Entry::Inserted), replaced.clone(), &new)]);
        let deleted = format!("{} SELECT {}, {NOW}, {}", insert(false, old.len()), op(Entry::Deleted), old.join(", "));
        let replaced = replaced.map(|list| format!("CASE WHEN {} THEN {list} END", plan.changes_a_unique_column()));
        let written = self.log_row(&format!("{} + ({is_same_key})", op(Entry::Inserted)), replaced, &new);
        add("update", "AFTER UPDATE", None, &[format!("{deleted} WHERE NOT ({is_same_key})"), written]);
        add("delete", "AFTER DELETE", None, &[deleted]);

        let columns = Vec::from_iter(plan.all_columns.iter().map(|name| quote(name))).join(", ");
        let names = literal(&serde_json::Value::from(plan.all_columns.clone()).to_string());
        add(TRACKER, &format!("BEFORE UPDATE OF {columns}"), Some("0".into()), &[format!("SELECT {names}")]);
        all
    }

    /// Returns the published columns that are not in the key.
    fn values(&self) -> Vec<&String> {
        logged_columns(self.plan).split_off(self.plan.key.len())
    }

    /// Returns the statement that logs the row with this key.
    fn log_row(&self, op: &str, replaced: Option<String>, key: &[String]) -> String {
        self.log(op, replaced, key, &[], &self.values(), &self.plan.key_condition(key))
    }

    /// Returns the statement that logs the rows `x` for which `condition` holds.
    fn log_found(&self, op: &str, condition: &str) -> String {
        let key =
            self.plan.key_of("x").into_iter().zip(self.found_key()).map(|(value, name)| format!("{value} AS {name}"));
        // The condition falls back on the placeholders too.
        let mut placeholders = self.values();
        for name in self.plan.droppable(self.uniques.iter().flat_map(|unique| unique.columns())) {
            placeholders.extend((!placeholders.contains(&name)).then_some(name));
        }
        self.log(op, None, &self.found_key(), &Vec::from_iter(key), &placeholders, condition)
    }

    /// Returns the names under which [`Self::log_found`] selects the key, which must follow a rename.
    fn found_key(&self) -> Vec<String> {
        (1..=self.plan.key.len()).map(|i| format!("\"outboxd {i}\"")).collect()
    }

    fn log(
        &self,
        op: &str,
        replaced: Option<String>,
        key: &[String],
        selected: &[String],
        placeholders: &[&String],
        condition: &str,
    ) -> String {
        let head = insert(replaced.is_some(), self.layout.width());
        let values = self.values().into_iter().map(|name| quote(name));
        let outer: Vec<String> =
            [op.into(), NOW.into()].into_iter().chain(replaced).chain(key.iter().cloned()).chain(values).collect();
        let placeholders = placeholders.iter().map(|name| format!("{DROPPED} {}", quote(name)));
        let inner: Vec<String> = selected.iter().cloned().chain(["*".into()]).chain(placeholders).collect();
        let table = quote(&self.plan.table);
        format!(
            "{head} SELECT {} FROM (SELECT {} FROM {table} AS x WHERE {condition})",
            outer.join(", "),
            inner.join(", ")
        )
    }

    /// Returns a condition that is true for a row `x` that cannot exist beside `NEW`.
    fn conflicts(&self) -> String {
        let is_key = |name: &String| self.plan.key_columns().contains(&name);
        let stored = |name: &String| if is_key(name) { column("x", name) } else { quote(name) };
        let new = |name: &String| match is_key(name) {
            true => column("NEW", name),
            false => with_placeholders(format!("(SELECT {})", column("NEW", name)), "NEW", &[name], "NULL"),
        };
        Vec::from_iter(self.uniques.iter().map(|unique| unique.conflict_of(&stored, &new))).join(" OR ")
    }

    /// Returns the `seq` of each conflicting row that is gone or has the new key, separated by commas.
    ///
    /// The search goes back to the start of the statement or to the previous search, so that it is linear for a statement
    /// with many rows.
    fn replaced(&self) -> String {
        let (plan, op) = (self.plan, |entry| self.layout.op(entry));
        let start = format!(
            "SELECT seq FROM {TABLE} WHERE at IS NOT {NOW} OR replaced IS NOT NULL AND op IN ({}, {}) ORDER BY seq DESC LIMIT 1",
            op(Entry::Inserted),
            op(Entry::Updated)
        );
        let key = Vec::from_iter((1..=plan.key.len()).map(|i| format!("r.v{i}")));
        let overwritten = if plan.image == Image::Both {
            format!(" OR {}", same_key(&key, &plan.key_of("NEW")))
        } else {
            String::new()
        };
        format!(
            "(SELECT coalesce(group_concat(seq), '') FROM {TABLE} AS r WHERE seq > coalesce(({start}), 0) AND op = {} \
             AND (NOT EXISTS (SELECT 1 {}){overwritten}))",
            op(Entry::Conflicting),
            plan.row(&key)
        )
    }
}

fn insert(has_replaced: bool, values: usize) -> String {
    let values: String = (1..=values).map(|i| format!(", v{i}")).collect();
    format!("INSERT INTO {TABLE} (op, at{}{values})", if has_replaced { ", replaced" } else { "" })
}

/// Keys that differ only in case are different aggregates, whatever the column's collation.
fn same_key(one: &[String], other: &[String]) -> String {
    Vec::from_iter(one.iter().zip(other).map(|(one, other)| format!("{one} IS {other} COLLATE BINARY"))).join(" AND ")
}
