//! What an operator should know about the columns that a capture publishes, and the changes that it misses.

use std::fmt;

use rusqlite::Connection;

use super::plan::{Image, TriggerPlan};
use super::secrets::may_be_secret;
use super::settings::SecretSettings;
use super::spec::{CaptureSpec, contains};
use super::table;
use crate::sqlite::sql_text::quote;
use crate::suggest;
use crate::suggestion::Suggestion;

/// A value is large if it takes this many bytes in an event. NATS refuses messages above 1 MiB by default.
const LARGE_VALUE: i64 = 128 * 1024;

/// How many rows are examined for large values.
const SAMPLE_ROWS: u32 = 10_000;

/// A risk in what a capture publishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnWarning {
    pub what: String,
    pub remedy: Option<String>,
}

impl fmt::Display for ColumnWarning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.what)?;
        self.remedy.iter().try_for_each(|remedy| write!(f, "; {remedy}"))
    }
}

/// Returns the text of each warning.
pub(crate) fn collect(conn: &Connection, spec: &CaptureSpec, plan: &TriggerPlan) -> Vec<String> {
    find(conn, spec, plan).iter().map(ToString::to_string).collect()
}

pub(crate) fn find(conn: &Connection, spec: &CaptureSpec, plan: &TriggerPlan) -> Vec<ColumnWarning> {
    let mut warnings = about_indexes(plan);
    for key in plan.key.iter().filter(|key| !key.is_rowid && may_be_secret(&plan.table, &key.name)) {
        warnings.push(ColumnWarning {
            what: format!("the key {} may be a secret, and a key shows in subjects and in the event list", key.name),
            remedy: Some(format!("choose another with --key, or run `{}`", suggest!(CaptureRemove, plan.table))),
        });
    }
    for key in plan.key.iter().filter(|key| !spec.key_is_primary && key.is_nullable) {
        let what = format!("the key {} allows NULL, but a statement that writes NULL there will fail", key.name);
        warnings.push(ColumnWarning { what, remedy: None });
    }
    if plan.image == Image::Key {
        return warnings;
    }
    let values: Vec<&str> = plan.droppable(&plan.columns).into_iter().map(String::as_str).collect();
    warnings.extend(about_secrets(conn, spec, plan));
    // A generated column may need a function that only the application has. Sizes are not reported then.
    for (name, bytes) in values.iter().zip(largest_values(conn, &plan.table, &values).unwrap_or_default()) {
        if bytes >= LARGE_VALUE {
            warnings.push(ColumnWarning {
                what: format!(
                    "a large value of {name} adds {} KiB to every event of its row, and an event above the broker's \
                     limit fails",
                    bytes / 1024
                ),
                remedy: Some(format!("to omit the column, run `{}`", exclude(spec, plan, &[name]))),
            });
        }
    }
    warnings
}

/// Names the unique indexes whose conflicts the triggers do not look for.
pub(crate) fn about_indexes(plan: &TriggerPlan) -> Vec<ColumnWarning> {
    let outcome = if plan.is_logged { "no event until the table is verified" } else { "no event" };
    let warn = |index: &String| ColumnWarning {
        what: format!(
            "a row that OR REPLACE removes because of the unique index {index} gets {outcome}, because the index's \
             expression is nested too deeply for a trigger"
        ),
        remedy: Some(
            "move the expression to a generated column and index that, or set PRAGMA recursive_triggers = ON in the \
             application"
                .into(),
        ),
    };
    plan.omitted_indexes.iter().map(warn).collect()
}

/// Returns the command that excludes more columns.
fn exclude(spec: &CaptureSpec, plan: &TriggerPlan, names: &[&str]) -> Suggestion {
    let all: Vec<&str> = spec.exclude.iter().map(String::as_str).chain(names.iter().copied()).collect();
    suggest!(CaptureAdd, plan.table, "--refresh", "--exclude", all.join(","))
}

/// Names the published columns that may hold a secret, except for those that a declaration names.
pub(crate) fn about_secrets(conn: &Connection, spec: &CaptureSpec, plan: &TriggerPlan) -> Option<ColumnWarning> {
    let chosen = spec.declared.iter().flat_map(|options| [&options.include, &options.columns]).flatten();
    let settings = SecretSettings::find(conn, &plan.table, &plan.all_columns);
    let is_setting = |column: &str| settings.as_ref().is_some_and(|settings| contains(&settings.columns, column));
    let mut secrets = Vec::from_iter(plan.droppable(plan.image_columns()).into_iter().map(String::as_str));
    let integer_ids = table::integer_ids(conn, &plan.table, spec).unwrap_or_default();
    secrets.retain(|name| may_be_secret(&plan.table, name) && !contains(&integer_ids, name) || is_setting(name));
    secrets.retain(|name| !chosen.clone().any(|names| contains(names, name)));
    let mut what = format!("events carry possible secrets: {}", secrets.join(", "));
    if let Some(settings) = settings.as_ref().filter(|_| secrets.iter().any(|name| is_setting(name))) {
        what += &format!(" (in the row named {:?})", settings.example);
    }
    let remedy = match spec.declared {
        Some(_) => format!("name them in exclude or include of a [[capture.table]] with name = {:?}", plan.table),
        None => format!("to omit them, run `{}`", exclude(spec, plan, &secrets)),
    };
    (!secrets.is_empty()).then_some(ColumnWarning { what, remedy: Some(remedy) })
}

/// Returns the size in an event of each column's largest value. `typeof` and `octet_length` do not read the values.
fn largest_values(conn: &Connection, table: &str, columns: &[&str]) -> rusqlite::Result<Vec<i64>> {
    let size =
        |(i, name): (usize, &&str)| format!("octet_length({0}) * (1 + (typeof({0}) = 'blob')) AS c{i}", quote(name));
    let sizes: Vec<String> = columns.iter().enumerate().map(size).collect();
    let maxima: Vec<String> = (0..columns.len()).map(|i| format!("coalesce(max(c{i}), 0)")).collect();
    let sql = format!(
        "SELECT {} FROM (SELECT {} FROM {} LIMIT {SAMPLE_ROWS})",
        maxima.join(", "),
        sizes.join(", "),
        quote(table)
    );
    conn.query_row(&sql, [], |row| (0..columns.len()).map(|i| row.get(i)).collect())
}
