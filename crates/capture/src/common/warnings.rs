//! What an operator should know about the columns that a capture publishes, and the changes that it misses.

use std::fmt;

use rusqlite::Connection;

use super::plan::{Image, TriggerPlan};
use super::secrets::settings::{self, SecretSettings};
use super::secrets::{self, SecretRules, rows, sample, values};
use super::spec::{CaptureSpec, contains};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::suggest;
use outboxd_store::suggestion::Suggestion;

/// A value is large if it takes this many bytes in an event. NATS refuses messages above 1 MiB by default.
const LARGE_VALUE: i64 = 128 * 1024;

/// How many rows are examined for large values.
const SAMPLE_ROWS: u32 = 10_000;

/// A risk in what a capture publishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnWarning {
    pub what: String,
    pub remedy: Option<String>,
    /// The capture already does the safe thing, so the operator need not act.
    pub is_advice: bool,
}

impl ColumnWarning {
    pub(crate) fn new(what: String, remedy: Option<String>) -> Self {
        Self { what, remedy, is_advice: false }
    }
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
    for key in plan.key.iter().filter(|key| !spec.key_is_primary && key.is_nullable) {
        let what = format!("the key {} allows NULL, but a statement that writes NULL there will fail", key.name);
        warnings.push(ColumnWarning::new(what, None));
    }
    warnings.extend(about_secrets(conn, spec, plan));
    if plan.image == Image::Key {
        return warnings;
    }
    let values: Vec<&str> = plan.droppable(&plan.columns).into_iter().map(String::as_str).collect();
    // A generated column may need a function that only the application has. The query then fails, and no sizes are
    // reported.
    for (name, bytes) in values.iter().zip(largest_values(conn, &plan.table, &values).unwrap_or_default()) {
        if bytes >= LARGE_VALUE {
            warnings.push(ColumnWarning {
                is_advice: false,
                what: format!(
                    "a large value of {name} adds {} KiB to every event of its row, and an event above the broker's \
                     limit fails",
                    bytes / 1024
                ),
                remedy: Some(format!("to omit the column, run `{}`", exclude(spec, &plan.table, &[name]))),
            });
        }
    }
    warnings
}

/// Returns a warning for each unique index whose conflicts the triggers do not look for.
pub(crate) fn about_indexes(plan: &TriggerPlan) -> Vec<ColumnWarning> {
    let outcome = if plan.is_external { "no event until the table is verified" } else { "no event" };
    let warn = |index: &String| ColumnWarning {
        is_advice: false,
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
fn exclude(spec: &CaptureSpec, table: &str, names: &[&str]) -> Suggestion {
    let all: Vec<&str> = spec.exclude.iter().map(String::as_str).chain(names.iter().copied()).collect();
    suggest!(CaptureAdd, table, "--refresh", "--exclude", all.join(","))
}

/// Returns warnings about the published columns that may hold a secret. A column that the options name gets no
/// warning, because the operator has chosen to publish it.
pub(crate) fn about_secrets(conn: &Connection, spec: &CaptureSpec, plan: &TriggerPlan) -> Vec<ColumnWarning> {
    let table = &plan.table;
    let by_schema = secrets::by_schema(conn, table, spec, SecretRules::Current).unwrap_or_default();
    let mut by_rows = values::secret_columns(conn, table, &plan.columns);
    let is_suspect = |name: &String| by_schema.contains(name) || by_rows.contains(name);
    let keys = plan.key.iter().filter(|key| !key.is_rowid && is_suspect(&key.name) && !spec.is_chosen(&key.name));
    let mut warnings = Vec::from_iter(keys.map(|key| about_secret_key(spec, table, &key.name)));
    if !rows::has_judged_rows(spec) {
        let settings = SecretSettings::find(conn, table, spec, SecretRules::Current);
        warnings.extend(about_secret_columns(spec, plan, &[by_schema, by_rows].concat(), settings));
        return warnings;
    }
    warnings.extend(about_secret_columns(spec, plan, &by_schema, None));
    by_rows.extend(settings::columns_with_secrets(conn, table, spec));
    for column in spec.columns.iter().filter(|column| rows::is_judged(spec, column)) {
        if by_rows.contains(column) || spec.secrets.contains_key(column) {
            warnings.push(about_secret_values(spec, table, column));
        }
    }
    warnings.extend(about_needless_withholding(conn, spec, table, &by_schema));
    warnings
}

fn about_secret_values(spec: &CaptureSpec, table: &str, column: &str) -> ColumnWarning {
    let choices = match spec.declared {
        Some(_) => format!(
            "in a [[capture.table]] with name = {table:?}, add the column to exclude to omit all its values, or to \
             include to publish them all"
        ),
        None => format!(
            "to omit all its values, run `{}`; to publish them all, run `{}`",
            exclude(spec, table, &[column]),
            suggest!(CaptureAdd, table, "--include", column)
        ),
    };
    ColumnWarning {
        is_advice: true,
        what: format!("some values of {column} may be secrets, so the events of their rows omit those values"),
        remedy: Some(format!(
            "review the column, which may have other secrets that outboxd does not recognize; {choices}"
        )),
    }
}

/// Names the columns that were withheld as secrets, and that a new capture of the table would publish.
fn about_needless_withholding(
    conn: &Connection,
    spec: &CaptureSpec,
    table: &str,
    by_schema: &[String],
) -> Option<ColumnWarning> {
    let mut columns = Vec::from_iter(spec.withheld.iter().filter(|column| !by_schema.contains(column)).cloned());
    if columns.is_empty() || spec.declared.is_none() {
        return None;
    }
    // Any other column is withheld because it may have the values of an excluded column.
    let by_former_rules = secrets::by_schema(conn, table, spec, SecretRules::Former).ok()?;
    columns.retain(|column| by_former_rules.contains(column) || spec.secrets.contains_key(column));
    let by_rows = sample::secret_columns(conn, table, spec, &columns, SecretRules::Current);
    columns.retain(|column| by_rows.iter().all(|(secret, _)| secret != column));
    (!columns.is_empty()).then(|| ColumnWarning {
        is_advice: false,
        what: format!("still withheld, although the current rules would publish them: {}", columns.join(", ")),
        remedy: Some(format!(
            "in a [[capture.table]] with name = {table:?}, add these columns to exclude to keep them out, or to include \
             to publish all their values, even real secrets. To omit only the values that look like secrets, exclude the \
             columns, reload, and then remove them from exclude again"
        )),
    })
}

fn about_secret_key(spec: &CaptureSpec, table: &str, key: &str) -> ColumnWarning {
    let what = format!("the key {key} may be a secret, and a key shows in subjects and in the event list");
    let remedy = match spec.declared {
        Some(_) => format!(
            "add the table to capture.skip_tables, or accept the key with include = [{key:?}] in a [[capture.table]] \
             with name = {table:?}"
        ),
        None => format!("choose another key with --key, or run `{}`", suggest!(CaptureRemove, table)),
    };
    ColumnWarning::new(what, Some(remedy))
}

fn about_secret_columns(
    spec: &CaptureSpec,
    plan: &TriggerPlan,
    suspects: &[String],
    settings: Option<SecretSettings>,
) -> Option<ColumnWarning> {
    let is_setting = |column: &str| settings.as_ref().is_some_and(|settings| contains(&settings.columns, column));
    let mut secrets = Vec::from_iter(plan.droppable(plan.image_columns()).into_iter().map(String::as_str));
    secrets.retain(|name| contains(suspects, name) || is_setting(name));
    secrets.retain(|name| !spec.is_chosen(name) && !spec.secrets.contains_key(*name));
    let mut what = format!("events carry possible secrets: {}", secrets.join(", "));
    if let Some(settings) = &settings
        && secrets.iter().any(|name| is_setting(name))
    {
        what += &format!(" (in the row named {:?})", settings.example);
    }
    let remedy = match spec.declared {
        Some(_) => format!(
            "in a [[capture.table]] with name = {:?}, add these columns to exclude to omit them, or to include to \
             keep publishing them",
            plan.table
        ),
        None => format!("to omit them, run `{}`", exclude(spec, &plan.table, &secrets)),
    };
    (!secrets.is_empty()).then_some(ColumnWarning::new(what, Some(remedy)))
}

/// Returns, for each column, how many bytes its largest value takes in an event. `typeof` and `octet_length` do not
/// read the values.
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
