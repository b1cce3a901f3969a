//! Finds the secrets of a declared capture that only a row reveals.
//!
//! [`RowRules`] checks the row of each event, and the event omits the values that are secrets. The capture's record
//! notes the columns of these values. [`withhold_columns`] then decides whether all events omit those columns.

use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde::{Deserialize, Serialize};

use super::settings::{self, SecretSettings, SettingColumns};
use super::values;
use crate::capture::common::plan::Image;
use crate::capture::common::spec::{CaptureSpec, contains};

/// The evidence that a column holds a secret. The variants are ordered from the weakest evidence to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Evidence {
    /// A value has the form of a private key or a password hash.
    Value,
    /// A row has the name of a secret setting.
    Setting,
}

/// A value that an event must omit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Secret {
    /// The name of the value's column in the event.
    pub(crate) label: String,
    pub(crate) evidence: Evidence,
    /// Whether the value is in the row before an update. In that case, the column's new value may still be sent.
    pub(crate) is_former: bool,
}

/// Checks the rows of one capture for secrets. The rules know each column by every name that the column has had in
/// events.
#[derive(Debug)]
pub(crate) struct RowRules {
    settings: SettingColumns,
    /// The columns that are never omitted: the key, and the columns that the declaration names.
    exempt: Vec<String>,
}

impl RowRules {
    /// Returns `None` if the rows of this capture are not judged.
    pub(crate) fn of(table: &str, spec: &CaptureSpec) -> Option<Self> {
        if !has_judged_rows(spec) {
            return None;
        }
        let labels = |columns: &[String]| columns.iter().flat_map(|column| spec.names_of(column)).cloned().collect();
        let SettingColumns { names, values } = SettingColumns::of(table, &spec.columns);
        let exempt = Vec::from_iter(spec.columns.iter().filter(|column| is_exempt(spec, column)).cloned());
        let settings = SettingColumns { names: labels(&names), values: labels(&values) };
        Some(Self { settings, exempt: labels(&exempt) })
    }

    /// Exempts further columns.
    pub(crate) fn except(mut self, columns: impl Iterator<Item = String>) -> Self {
        self.exempt.extend(columns);
        self
    }

    /// Returns the secrets of a row, given the label and the value of each column.
    pub(crate) fn judge<'a>(&self, row: impl Iterator<Item = (&'a str, ValueRef<'a>)> + Clone) -> Vec<Secret> {
        let mut names = row.clone().filter(|(label, _)| contains(&self.settings.names, label));
        let has_secret_name = names.any(|(_, name)| name.as_str().is_ok_and(settings::is_secret_name));
        let mut secrets = Vec::new();
        for (label, value) in row {
            let is_measurement = matches!(value, ValueRef::Real(_));
            let evidence = if has_secret_name && !is_measurement && contains(&self.settings.values, label) {
                Evidence::Setting
            } else if value.as_bytes().is_ok_and(values::contains_secret) {
                Evidence::Value
            } else {
                continue;
            };
            if !contains(&self.exempt, label) {
                secrets.push(Secret { label: label.into(), evidence, is_former: false });
            }
        }
        secrets
    }
}

/// Returns whether the rows of a capture are checked for secrets. They are not checked if the capture has an allow-list
/// or was made with `capture add`, because the operator has then decided about every column.
fn has_judged_rows(spec: &CaptureSpec) -> bool {
    spec.image != Image::Key && spec.declared.as_ref().is_some_and(|options| options.columns.is_none())
}

fn is_exempt(spec: &CaptureSpec, column: &str) -> bool {
    contains(&spec.key, column) || spec.is_chosen(column)
}

/// Notes a secret in the record of its capture. Returns whether the record has changed.
pub(crate) fn note(spec: &mut CaptureSpec, secret: &Secret) -> bool {
    let has_label = |column: &&String| spec.names_of(column).any(|name| *name == secret.label);
    let Some(column) = spec.columns.iter().find(has_label) else { return false };
    let is_known = spec.secrets.get(column).is_some_and(|known| *known >= secret.evidence);
    if is_known || !spec.publishes(column) {
        return false;
    }
    spec.secrets.insert(column.clone(), secret.evidence);
    true
}

/// Withholds the columns that have had a secret setting, and those that have a secret in the table's first rows.
pub(crate) fn withhold_columns(conn: &Connection, table: &str, spec: &mut CaptureSpec) {
    withhold_except(conn, table, spec, &[]);
}

fn withhold_except(conn: &Connection, table: &str, spec: &mut CaptureSpec, kept: &[String]) {
    if !has_judged_rows(spec) {
        return;
    }
    let is_judged = |column: &&String| spec.publishes(column) && !is_exempt(spec, column) && !contains(kept, column);
    let judged = Vec::from_iter(spec.columns.iter().filter(is_judged).cloned());
    let mut settings = SecretSettings::find(conn, table, &spec.columns).map(|found| found.columns).unwrap_or_default();
    settings.extend(values_without_names(table, spec));
    let with_secret_values = values::secret_columns(conn, table, &judged);
    for column in judged {
        let evidence = if settings.contains(&column) || spec.secrets.get(&column) == Some(&Evidence::Setting) {
            Evidence::Setting
        } else if with_secret_values.contains(&column) {
            Evidence::Value
        } else {
            continue;
        };
        spec.secrets.insert(column.clone(), evidence);
        spec.withhold(&column);
    }
}

/// Returns the value columns of a table of settings, if a column with the names of the settings is not published.
/// Without the name, an event does not show whether its value is a secret.
fn values_without_names(table: &str, spec: &CaptureSpec) -> Vec<String> {
    let SettingColumns { names, values } = SettingColumns::of(table, &spec.columns);
    let lacks_name = names.iter().any(|name| !spec.publishes(name));
    if lacks_name && settings::is_named_for_settings(table) { values } else { Vec::new() }
}

/// Like [`withhold_columns`], for a record that was built from new options and may not have its key yet.
pub(crate) fn judge_new_record(conn: &Connection, table: &str, spec: &mut CaptureSpec, previous: Option<&CaptureSpec>) {
    let Some(previous) = previous else { return withhold_columns(conn, table, spec) };
    for (column, evidence) in &previous.secrets {
        let is_undecided = has_judged_rows(spec) && !spec.is_chosen(column) && !contains(&spec.exclude, column);
        if is_undecided {
            spec.secrets.insert(column.clone(), *evidence);
        }
    }
    // Withholding the key would end the capture.
    withhold_except(conn, table, spec, &previous.key);
}

/// Returns whether `new` publishes values that were omitted from events as secrets under the `old` record.
pub(crate) fn reveals_values(old: &CaptureSpec, new: &CaptureSpec) -> bool {
    old.secrets.keys().any(|column| new.publishes(column) && new.is_chosen(column))
}
