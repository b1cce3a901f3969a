//! Finds the name of a row whose event has a value without its name, as with `exclude = ["name"]`.
//!
//! Triggers never copy an excluded value, so the name is read from the table. The row must still have the event's
//! value. Otherwise another setting may have taken the row's key, and its name would prove nothing.

use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, params_from_iter};

use super::SecretRules;
use super::rows::{UnsentName, is_judged};
use super::settings::{NameRules, SettingColumns};
use crate::common::plan::column;
use crate::common::spec::{CaptureSpec, contains};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::CachedStatements;

#[derive(Debug)]
pub(crate) struct NameLookup {
    table: String,
    rules: NameRules,
    key: Vec<Column>,
    names: Vec<Column>,
    values: Vec<Column>,
}

#[derive(Debug)]
struct Column {
    sql: String,
    /// The names that the column can have in events.
    labels: Vec<String>,
}

impl NameLookup {
    /// Returns `None` unless the capture publishes values that are judged by the names of their rows.
    pub(crate) fn of(table: &str, spec: &CaptureSpec) -> Option<Self> {
        let settings = SettingColumns::of(table, spec);
        let describe = |name: &String| Column {
            sql: column("x", name),
            // The rowid has no other name.
            labels: spec.names_of(name).chain([name]).cloned().collect(),
        };
        let values = Vec::from_iter(settings.values.iter().filter(|name| is_judged(spec, name)).map(describe));
        if values.is_empty() {
            return None;
        }
        let has_vanished = |name: &str| !contains(&spec.columns, name);
        let rules = NameRules::of(table, spec, SecretRules::Current);
        // A column that has taken the place of `name` can have any name.
        let is_for_pairs = rules.is_for_settings
            || settings.names.iter().any(|name| has_vanished(name) && settings.names_values(name));
        let names =
            settings.names.iter().filter(|name| !has_vanished(name) && (is_for_pairs || settings.names_values(name)));
        let names = Vec::from_iter(names.map(describe));
        let key = spec.key.iter().map(describe).collect();
        (!names.is_empty()).then(|| Self { table: quote(table), rules, key, names, values })
    }

    /// Judges the names that an event lacks, given the label and the value of each column that the event has. An event
    /// without a value needs no name.
    pub(crate) fn find<'a>(
        &self,
        conn: &Connection,
        row: impl Iterator<Item = (&'a str, ValueRef<'a>)> + Clone,
    ) -> UnsentName {
        let value_of = |column: &Column| {
            let found = row.clone().find(|(label, _)| column.labels.iter().any(|known| known == label));
            found.map(|(_, value)| ToSqlOutput::Borrowed(value))
        };
        let has_names = self.names.iter().all(|name| value_of(name).is_some());
        if has_names || self.values.iter().all(|column| value_of(column).is_none()) {
            return UnsentName::None;
        }
        let mut conditions = Vec::new();
        let mut parameters = Vec::new();
        for column in &self.key {
            conditions.push(format!("{} = ?", column.sql));
            parameters.push(value_of(column));
        }
        for column in self.values.iter().filter(|column| value_of(column).is_some()) {
            conditions.push(format!("{} IS ? COLLATE BINARY", column.sql));
            parameters.push(value_of(column));
        }
        let names = Vec::from_iter(self.names.iter().map(|name| name.sql.as_str()));
        let sql = format!("SELECT {} FROM {} AS x WHERE {}", names.join(", "), self.table, conditions.join(" AND "));
        let is_secret = |found: &rusqlite::Row<'_>| {
            Ok((0..names.len()).any(|index| self.rules.is_secret(found.get_ref_unwrap(index))))
        };
        match conn.fetch_optional(&sql, params_from_iter(parameters), is_secret) {
            Ok(Some(true)) => UnsentName::Secret,
            Ok(Some(false)) => UnsentName::Harmless,
            // The statement fails if a migration has just renamed the table or one of the columns.
            Ok(None) | Err(_) => UnsentName::Unknown,
        }
    }
}
