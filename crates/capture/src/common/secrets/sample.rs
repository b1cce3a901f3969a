//! Decides from a table's existing rows whether a column is withheld when it is first captured.
//!
//! A column of settings or of password hashes may have further secrets that no rule recognizes. A few secrets in any
//! other column say nothing about the remaining values.

use rusqlite::Connection;
use rusqlite::types::ValueRef;

use super::SecretRules;
use super::rows::{Evidence, RowRules, UnsentName, has_judged_rows, is_judged};
use super::settings::{NameRules, SecretSettings};
use super::values::{self, MAX_KEY_BYTES, SAMPLE_ROWS};
use crate::common::spec::{CaptureSpec, contains};
use outboxd_store::sqlite::sql_text::quote;

/// Withholds columns of a record that was built from new options, and may not have its key yet. The columns that
/// `previous` already publishes in the same way are left alone.
pub(crate) fn judge_new_record(
    conn: &Connection,
    table: &str,
    spec: &mut CaptureSpec,
    previous: Option<&CaptureSpec>,
    rules: SecretRules,
) {
    let mut columns = Vec::from_iter(spec.columns.iter().filter(|column| is_judged(spec, column)).cloned());
    if let Some(previous) = previous {
        for (column, evidence) in &previous.secrets {
            let is_undecided = has_judged_rows(spec) && !spec.is_chosen(column) && !contains(&spec.exclude, column);
            if is_undecided {
                spec.secrets.insert(column.clone(), *evidence);
            }
        }
        // Withholding the key would end the capture.
        columns.retain(|column| !is_judged(previous, column) && !contains(&previous.key, column));
    }
    for (column, evidence) in secret_columns(conn, table, spec, &columns, rules) {
        spec.withhold(&column);
        spec.secrets.insert(column, evidence);
    }
    spec.withhold_generated();
}

/// Returns the `columns` that the table's rows show to be columns of secrets. Rows that cannot be read show nothing, as
/// when a column needs a function that only the application defines.
pub(crate) fn secret_columns(
    conn: &Connection,
    table: &str,
    spec: &CaptureSpec,
    columns: &[String],
    rules: SecretRules,
) -> Vec<(String, Evidence)> {
    if columns.is_empty() {
        return Vec::new();
    }
    let by_name = SecretSettings::find(conn, table, spec, rules).map(|found| found.columns).unwrap_or_default();
    let by_form = values::secret_columns(conn, table, columns);
    let is_one_enough = rules == SecretRules::Former || NameRules::of(table, spec, rules).is_for_settings;
    let mut found = Vec::new();
    for column in columns {
        let evidence = if by_name.contains(column) {
            Evidence::Setting
        } else if by_form.contains(column) {
            Evidence::Value
        } else {
            continue;
        };
        if is_one_enough || is_mostly_secret(conn, table, spec, column).unwrap_or(false) {
            found.push((column.clone(), evidence));
        }
    }
    found
}

/// Returns whether more than half of a column's values in the first rows are secrets. Empty values do not count.
fn is_mostly_secret(conn: &Connection, table: &str, spec: &CaptureSpec, column: &String) -> rusqlite::Result<bool> {
    let Some(rules) = RowRules::of(table, spec, SecretRules::Current) else { return Ok(false) };
    let names = rules.names_for(std::slice::from_ref(column)).iter().filter(|name| contains(&spec.columns, name));
    let selected = Vec::from_iter([column].into_iter().chain(names));
    let unless_large = |name: &&String| format!("iif(octet_length({0}) > {MAX_KEY_BYTES}, 'large', {0})", quote(name));
    let list = Vec::from_iter(selected.iter().map(unless_large)).join(", ");
    let mut statement =
        conn.prepare(&format!("SELECT {list} FROM {} NOT INDEXED LIMIT {SAMPLE_ROWS}", quote(table)))?;
    let mut rows = statement.query([])?;
    let mut values = 0;
    let mut secrets = 0;
    while let Some(row) = rows.next()? {
        if matches!(row.get_ref(0)?, ValueRef::Null | ValueRef::Text([]) | ValueRef::Blob([])) {
            continue;
        }
        let labelled = selected.iter().enumerate().map(|(index, name)| (name.as_str(), row.get_ref_unwrap(index)));
        values += 1;
        secrets += u32::from(rules.judge(labelled, UnsentName::None).contains(column));
    }
    Ok(2 * secrets > values)
}
