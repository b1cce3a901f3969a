//! Finds secrets in a table of names and values, whose columns reveal nothing.

use rusqlite::Connection;

use super::names::{may_be_secret, words};
use crate::sqlite::sql_text::quote;
use crate::sqlite::values::text;

/// How many rows are examined.
const SAMPLE_ROWS: u32 = 10_000;

/// A longer text is not the name of a setting.
const MAX_NAME_BYTES: usize = 100;

/// The last word of a column that names a setting, and of one that holds its value.
const NAME_WORDS: &[&str] =
    &["configkey", "k", "key", "name", "option", "param", "property", "setting", "var", "variable"];
const VALUE_WORDS: &[&str] = &["configvalue", "val", "value"];

/// A table with few columns can also have its values in one of these.
const GENERAL_VALUES: &[&str] = &["content", "data", "v"];
const FEW_COLUMNS: usize = 5;

/// Parts of the names of tables whose rows are the texts of a user interface, such as `login.password`.
const TEXT_TABLES: &[&str] = &["i18n", "l10n", "locale", "translation"];

/// Parts of the names of tables that certainly hold settings.
const SETTING_TABLES: &[&str] = &["config", "option", "param", "pref", "setting", "variable"];

/// Returns whether the name of a table says that it holds settings.
pub(super) fn is_named_for_settings(table: &str) -> bool {
    SETTING_TABLES.iter().any(|part| table.to_ascii_lowercase().contains(part))
}

/// The columns that may hold the names and the values of settings.
#[derive(Debug, Default)]
pub(super) struct SettingColumns {
    pub(super) names: Vec<String>,
    pub(super) values: Vec<String>,
}

impl SettingColumns {
    pub(super) fn of(table: &str, all_columns: &[String]) -> Self {
        let is_general = |column: &str| GENERAL_VALUES.iter().any(|name| column.eq_ignore_ascii_case(name));
        let is_value =
            |column: &&String| is_value_column(column) || all_columns.len() <= FEW_COLUMNS && is_general(column);
        let values = Vec::from_iter(all_columns.iter().filter(is_value).cloned());
        let has_texts = TEXT_TABLES.iter().any(|part| table.to_ascii_lowercase().contains(part));
        if values.is_empty() || has_texts {
            return Self::default();
        }
        let names = all_columns.iter().filter(|column| ends_with(column, NAME_WORDS)).cloned().collect();
        Self { names, values }
    }
}

/// The values of a table in which the name of some row suggests a secret.
pub(crate) struct SecretSettings {
    pub(crate) columns: Vec<String>,
    /// One such name.
    pub(crate) example: String,
}

impl SecretSettings {
    /// Returns `None` also if the rows cannot be read, as when a column needs a function of the application.
    pub(crate) fn find(conn: &Connection, table: &str, all_columns: &[String]) -> Option<Self> {
        let SettingColumns { names, values } = SettingColumns::of(table, all_columns);
        let value = values.first()?;
        let example = names.iter().find_map(|name| secret_name(conn, table, name, value))?;
        Some(Self { columns: values, example })
    }
}

/// Returns whether the name of a setting suggests a secret. Text with a space is a title or a sentence.
pub(super) fn is_secret_name(name: &str) -> bool {
    name.len() <= MAX_NAME_BYTES && !name.contains(' ') && may_be_secret("", name)
}

pub(crate) fn is_value_column(column: &str) -> bool {
    ends_with(column, VALUE_WORDS)
}

fn ends_with(column: &str, endings: &[&str]) -> bool {
    words(column).last().is_some_and(|word| endings.contains(&word.as_str()))
}

fn secret_name(conn: &Connection, table: &str, name: &str, value: &str) -> Option<String> {
    // A real number is a measurement, such as `token_accuracy`.
    let sql = format!(
        "SELECT DISTINCT name FROM (SELECT {} AS name, typeof({}) AS value_type FROM {} LIMIT {SAMPLE_ROWS})
         WHERE typeof(name) = 'text' AND octet_length(name) <= {MAX_NAME_BYTES} AND value_type <> 'real'",
        quote(name),
        quote(value),
        quote(table)
    );
    let mut statement = conn.prepare(&sql).ok()?;
    let names = statement.query_map([], |row| Ok(text(row, 0)?.into_owned())).ok()?;
    names.map_while(Result::ok).find(|name| is_secret_name(name))
}
