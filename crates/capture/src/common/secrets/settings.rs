//! Finds secrets in a table of settings, which has a name and a value in each row. The names of the columns reveal
//! nothing there, but the name in a row, such as `smtp_password`, does.

use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde::{Deserialize, Serialize};

use super::names::{may_be_secret, words};
use super::{SecretRules, harmless};
use crate::common::spec::{CaptureSpec, contains};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::values::text;

/// How many rows are examined.
const SAMPLE_ROWS: u32 = 10_000;

/// A longer text is not the name of a setting.
const MAX_NAME_BYTES: usize = 100;

/// The possible last words in the name of a column that holds the names of settings.
const NAME_WORDS: &[&str] =
    &["configkey", "k", "key", "name", "option", "param", "property", "setting", "var", "variable"];

/// The possible last words in the name of a column that holds the values of settings.
const VALUE_WORDS: &[&str] = &["configvalue", "val", "value"];

/// The exact names of rows that no rule reveals: the two halves of a SCRAM hash, as Prosody stores them.
const KNOWN_NAMES: &[&str] = &["server_key", "stored_key"];

/// The start of the name of a row in which Fossil keeps the credentials for a URL.
const HTTP_CREDENTIALS: &str = "http-auth:";

/// In a table with few columns, a column with one of these names can also hold the values.
const GENERAL_VALUES: &[&str] = &["content", "data", "v"];
const FEW_COLUMNS: usize = 5;

/// Parts of the names of tables whose rows are the texts of a user interface, such as `login.password`.
const TEXT_TABLES: &[&str] = &["i18n", "l10n", "locale", "translation"];

/// Parts of the names of tables that hold settings.
const SETTING_TABLES: &[&str] = &["config", "preference", "setting"];

/// Endings of words that say the same, unless the name also has one of [`OTHER_SUBJECTS`].
const OPTION_TABLES: &[&str] = &["option", "param", "parameter", "pref", "variable"];
const OTHER_SUBJECTS: &[&str] = &["adoption", "answer", "item", "menu", "poll", "product", "question", "variant"];

/// The first words of a column that holds the name of an attribute, and not of a person or a thing.
const ATTRIBUTE_WORDS: &[&str] = &["attr", "attribute", "field", "meta"];

/// Returns whether the name of a table says that it holds settings, as `wp_options` does and `product_options` does not.
fn is_named_for_settings(table: &str) -> bool {
    let lowercase = table.to_ascii_lowercase();
    let has_part = |parts: &[&str]| parts.iter().any(|part| lowercase.contains(part));
    let is_option = |word: &String| OPTION_TABLES.iter().any(|ending| word.trim_end_matches('s').ends_with(ending));
    has_part(SETTING_TABLES) || words(table).iter().any(is_option) && !has_part(OTHER_SUBJECTS)
}

/// Judges the names of one table's rows.
#[derive(Clone, Copy, Debug)]
pub(super) struct NameRules {
    pub(super) is_for_settings: bool,
    version: SecretRules,
}

impl NameRules {
    /// The rules that find every name that those of any table find.
    pub(super) const STRICTEST: Self = Self { is_for_settings: true, version: SecretRules::Former };

    pub(super) fn of(table: &str, spec: &CaptureSpec, version: SecretRules) -> Self {
        // A renamed table keeps its former name as its type.
        Self { is_for_settings: is_named_for_settings(table) || is_named_for_settings(&spec.aggregate_type), version }
    }

    /// Returns whether the name of a row suggests a secret. Text with a space is a title or a sentence.
    pub(super) fn is_secret(self, name: ValueRef<'_>) -> bool {
        let Ok(name) = name.as_str() else { return false };
        if KNOWN_NAMES.contains(&name) || name.starts_with(HTTP_CREDENTIALS) {
            return true;
        }
        if name.len() > MAX_NAME_BYTES || name.contains(' ') || !may_be_secret("", name) {
            return false;
        }
        let is_ordinary = !self.is_for_settings && harmless::is_ordinary_word(name);
        let is_exception = is_ordinary || harmless::is_harmless_name("", name);
        self.version == SecretRules::Former || !is_exception
    }
}

/// The columns that may hold the names and the values of settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SettingColumns {
    pub(super) names: Vec<String>,
    pub(super) values: Vec<String>,
}

impl SettingColumns {
    /// Returns the columns of a capture, which may include columns that no longer exist.
    pub(super) fn of(table: &str, spec: &CaptureSpec) -> Self {
        let Self { names, values } = Self::by_names(table, &spec.columns);
        let Some(former) = &spec.former_settings else { return Self { names, values } };
        Self { names: union(&former.names, &names), values: union(&former.values, &values) }
    }

    /// Returns what the record must remember after a migration, so that the rows are judged as before although `value`
    /// has become `payload`. `last_name` gives the name that a column has now, as far as a trigger has tracked it.
    pub(crate) fn after_migration(
        table: &str,
        spec: &CaptureSpec,
        current: &[String],
        last_name: impl Fn(&String) -> String,
    ) -> Option<Box<Self>> {
        if !spec.has_rules_for_rows() || spec.columns == current {
            return spec.former_settings.clone();
        }
        let before = Self::of(table, spec);
        let known = Vec::from_iter(spec.columns.iter().map(&last_name));
        let added = Vec::from_iter(current.iter().filter(|column| !contains(&known, column)).cloned());
        let follow = |columns: &[String]| {
            let mut heirs = Vec::from_iter(columns.iter().filter(|name| contains(&spec.columns, name)).map(&last_name));
            // After a rebuild, any new column may be the one that has vanished.
            if heirs.iter().any(|name| !contains(current, name)) {
                heirs.extend_from_slice(&added);
            }
            union(columns, &heirs)
        };
        let after = Self { names: follow(&before.names), values: follow(&before.values) };
        (!after.names.is_empty() && after != Self::by_names(table, current)).then(|| Box::new(after))
    }

    /// Leaves out the columns that the table no longer has.
    pub(super) fn existing(mut self, spec: &CaptureSpec) -> Self {
        self.names.retain(|name| contains(&spec.columns, name));
        self.values.retain(|name| contains(&spec.columns, name));
        self
    }

    fn by_names(table: &str, all_columns: &[String]) -> Self {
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

    /// Returns whether one of the `names` plainly names the values. `meta_key` names `meta_value`, but `contact_name`
    /// does not name `value`, and `name` beside `content` is more likely the author of a comment.
    pub(super) fn names_values(&self, column: &str) -> bool {
        let words = words(column);
        let Some((last, prefix)) = words.split_last() else { return false };
        let is_generic = prefix.iter().all(|word| [ATTRIBUTE_WORDS, NAME_WORDS].concat().contains(&word.as_str()));
        self.values.iter().any(|value| {
            let is_pair = is_generic || self::words(value).starts_with(prefix);
            is_pair && (last != "name" || is_value_column(value))
        })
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
    pub(crate) fn find(conn: &Connection, table: &str, spec: &CaptureSpec, rules: SecretRules) -> Option<Self> {
        let SettingColumns { names, values } = SettingColumns::of(table, spec).existing(spec);
        // A real number is a measurement, such as `token_accuracy`.
        let condition = format!("typeof({}) <> 'real'", quote(values.first()?));
        let rules = NameRules::of(table, spec, rules);
        let example = names.iter().find_map(|name| secret_name(conn, table, name, &condition, rules))?;
        Some(Self { columns: values, example })
    }
}

/// Returns the columns in which one of the table's first rows has a value that is omitted because of the row's name.
pub(crate) fn columns_with_secrets(conn: &Connection, table: &str, spec: &CaptureSpec) -> Vec<String> {
    let SettingColumns { names, mut values } = SettingColumns::of(table, spec).existing(spec);
    let rules = NameRules::of(table, spec, SecretRules::Current);
    values.retain(|value| {
        let condition = format!("typeof({0}) <> 'real' AND octet_length({0}) > 0", quote(value));
        names.iter().any(|name| secret_name(conn, table, name, &condition, rules).is_some())
    });
    values
}

fn union(first: &[String], second: &[String]) -> Vec<String> {
    first.iter().chain(second.iter().filter(|name| !contains(first, name))).cloned().collect()
}

pub(crate) fn is_value_column(column: &str) -> bool {
    // Other columns that start with the word, such as `value_type`, describe the value.
    ends_with(column, VALUE_WORDS) || words(column) == ["value", "json"]
}

fn ends_with(column: &str, endings: &[&str]) -> bool {
    words(column).last().is_some_and(|word| endings.contains(&word.as_str()))
}

/// Returns a secret name among the first rows that meet the SQL `condition`.
fn secret_name(conn: &Connection, table: &str, name: &str, condition: &str, rules: NameRules) -> Option<String> {
    let sql = format!(
        "SELECT DISTINCT name FROM (SELECT {} AS name, {condition} AS counts FROM {} LIMIT {SAMPLE_ROWS})
         WHERE typeof(name) = 'text' AND octet_length(name) <= {MAX_NAME_BYTES} AND counts",
        quote(name),
        quote(table)
    );
    let mut statement = conn.prepare(&sql).ok()?;
    let names = statement.query_map([], |row| Ok(text(row, 0)?.into_owned())).ok()?;
    names.map_while(Result::ok).find(|name| rules.is_secret(name.as_str().into()))
}
