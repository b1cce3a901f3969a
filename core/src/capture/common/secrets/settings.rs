//! Finds secrets in a table of settings, which has a name and a value in each row. The names of the columns reveal
//! nothing there, but the name in a row, such as `smtp_password`, does.

use rusqlite::Connection;

use super::names::{may_be_secret, words};
use crate::sqlite::sql_text::quote;
use crate::sqlite::values::text;

/// How many rows are examined.
const SAMPLE_ROWS: u32 = 10_000;

/// A longer text is not the name of a setting.
const MAX_NAME_BYTES: usize = 100;

/// The possible last words in the name of a column that holds the names of settings.
const NAME_WORDS: &[&str] =
    &["configkey", "k", "key", "name", "option", "param", "property", "setting", "var", "variable"];

/// The possible last words in the name of a column that holds the values of settings.
const VALUE_WORDS: &[&str] = &["configvalue", "val", "value"];

/// In a table with few columns, a column with one of these names can also hold the values.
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

/// The value columns of a table in which the name of at least one setting suggests a secret.
pub(crate) struct SecretSettings {
    pub(crate) columns: Vec<String>,
    /// The name of one secret setting.
    pub(crate) example: String,
}

impl SecretSettings {
    /// Returns `None` if the table has no secret setting, or if its rows cannot be read, as when a column needs a
    /// function that only the application defines.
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
