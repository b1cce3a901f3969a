//! Finds the secrets of a capture that only a row reveals.
//!
//! [`RowRules`] checks the row of each event, and the event omits the values that are secrets. The result depends on no
//! other row. The capture's record notes the columns of these values, so that `status` and `doctor` can name them.

use rusqlite::types::ValueRef;
use serde::{Deserialize, Serialize};

use super::settings::{NameRules, SettingColumns};
use super::{SecretRules, values};
use crate::common::derived::{self, Inputs};
use crate::common::plan::Image;
use crate::common::spec::{CaptureSpec, contains};

/// What rows have shown about a column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Evidence {
    /// Some of the column's values are secrets.
    Value,
    /// The whole column is withheld because of the names of its rows.
    Setting,
}

/// What is known about a name that a row has and its event lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UnsentName {
    /// The event lacks no name.
    #[default]
    None,
    Harmless,
    Secret,
    /// The row has been changed or deleted since.
    Unknown,
}

/// The labels of the columns whose values an event omits.
#[derive(Debug, Default)]
pub struct Omitted {
    /// The columns that are omitted from the whole event.
    pub everywhere: Vec<String>,
    /// The columns that are omitted from the row before an update. Their new values may still be sent.
    pub before: Vec<String>,
}

impl Omitted {
    pub(crate) fn is_empty(&self) -> bool {
        self.everywhere.is_empty() && self.before.is_empty()
    }

    /// Returns each label once, in alphabetical order.
    pub fn labels(&self) -> Vec<String> {
        let mut labels = [&self.everywhere[..], &self.before].concat();
        labels.sort();
        labels.dedup();
        labels
    }
}

/// Checks the rows of one capture for secrets. The rules know each column by every name that the column has had in
/// events.
#[derive(Debug)]
pub struct RowRules {
    settings: SettingColumns,
    names: NameRules,
    /// The columns that are never omitted: the key, and the columns that the operator has named.
    exempt: Vec<String>,
    /// A generated value is omitted together with a value from which it is computed.
    generated: Inputs,
}

impl RowRules {
    /// Returns `None` if the rows of this capture are not judged.
    pub fn of(table: &str, spec: &CaptureSpec, version: SecretRules) -> Option<Self> {
        if !has_judged_rows(spec) {
            return None;
        }
        let labels = |columns: &[String]| {
            let other_names =
                columns.iter().flat_map(|column| spec.names_of(column)).filter(|name| !columns.contains(name));
            columns.iter().chain(other_names).cloned().collect()
        };
        let SettingColumns { names, values } = SettingColumns::of(table, spec);
        let exempt = Vec::from_iter(spec.columns.iter().filter(|column| is_exempt(spec, column)).cloned());
        let settings = SettingColumns { names: labels(&names), values: labels(&values) };
        let mut generated = Inputs::new();
        for (column, inputs) in &spec.generated {
            generated.extend(spec.names_of(column).map(|label| (label.clone(), labels(inputs))));
        }
        Some(Self { settings, names: NameRules::of(table, spec, version), exempt: labels(&exempt), generated })
    }

    /// Exempts further columns.
    pub(crate) fn except(mut self, columns: impl Iterator<Item = String>) -> Self {
        self.exempt.extend(columns);
        self
    }

    /// Returns the columns with the names by which the values of `columns` are judged.
    pub fn names_for(&self, columns: &[String]) -> &[String] {
        let needs_name = |column: &String| contains(&self.settings.values, column) && !contains(&self.exempt, column);
        if columns.iter().any(needs_name) { &self.settings.names } else { &[] }
    }

    /// Returns what the event of a change omits. `before` is empty unless the event has the row before an update.
    pub(crate) fn judge_change<'a>(
        &self,
        row: impl Iterator<Item = (&'a str, ValueRef<'a>)> + Clone,
        before: impl Iterator<Item = (&'a str, ValueRef<'a>)> + Clone,
        unsent: UnsentName,
    ) -> Omitted {
        let mut former_values = before.clone().filter(|(label, _)| contains(&self.settings.values, label));
        let is_kept = |former| row.clone().any(|column| column == former);
        // The update may have changed the name together with the value.
        let has_unknown_name = unsent == UnsentName::Harmless && !former_values.all(is_kept);
        let former_name = if has_unknown_name { UnsentName::Unknown } else { unsent };
        Omitted { everywhere: self.judge(row, unsent), before: self.judge(before, former_name) }
    }

    /// Returns the labels of a row's secrets, given the label and the value of each column.
    pub fn judge<'a>(
        &self,
        row: impl Iterator<Item = (&'a str, ValueRef<'a>)> + Clone,
        unsent: UnsentName,
    ) -> Vec<String> {
        let mut names = row.clone().filter(|(label, _)| contains(&self.settings.names, label));
        let has_secret_name = unsent == UnsentName::Secret || names.any(|(_, name)| self.names.is_secret(name));
        let is_nameless = unsent == UnsentName::Unknown;
        let is_secret_setting = |value: ValueRef<'_>| match value {
            // A real number is a measurement, such as `token_accuracy`.
            ValueRef::Null | ValueRef::Real(_) | ValueRef::Text([]) | ValueRef::Blob([]) => false,
            ValueRef::Integer(_) => has_secret_name || is_nameless && self.names.is_for_settings,
            ValueRef::Text(_) | ValueRef::Blob(_) => has_secret_name || is_nameless,
        };
        let mut secrets = Vec::new();
        for (label, value) in row.clone() {
            let is_secret = is_secret_setting(value) && contains(&self.settings.values, label)
                || value.as_bytes().is_ok_and(values::contains_secret);
            if is_secret && !contains(&self.exempt, label) {
                secrets.push(label.into());
            }
        }
        if !secrets.is_empty() {
            let mut computed = derived::computed_from(&self.generated, &secrets, |label| contains(&self.exempt, label));
            computed.retain(|name| row.clone().any(|(label, value)| label == name && value != ValueRef::Null));
            secrets.extend(computed);
        }
        secrets
    }
}

/// Returns whether a value, as the name of a setting, makes any capture omit that setting's value.
pub fn is_secret_name(name: ValueRef<'_>) -> bool {
    NameRules::STRICTEST.is_secret(name)
}

/// Returns whether the rows of a capture are checked for secrets. They are not checked if the capture has an allow-list,
/// because the operator has then decided about every column.
pub(crate) fn has_judged_rows(spec: &CaptureSpec) -> bool {
    let is_open = match &spec.declared {
        Some(options) => options.columns.is_none(),
        None => spec.is_screened && spec.allow_list.is_none(),
    };
    is_open && spec.image != Image::Key
}

fn is_exempt(spec: &CaptureSpec, column: &str) -> bool {
    contains(&spec.key, column) || spec.is_chosen(column)
}

/// Returns whether a column is published, except for the values that are secrets.
pub(crate) fn is_judged(spec: &CaptureSpec, column: &str) -> bool {
    has_judged_rows(spec) && spec.publishes(column) && !is_exempt(spec, column)
}

/// Notes in the record of a capture that an event has omitted a value. Returns whether the record has changed.
pub(crate) fn note(spec: &mut CaptureSpec, label: &str) -> bool {
    let has_label = |column: &&String| spec.names_of(column).any(|name| name == label);
    let Some(column) = spec.columns.iter().find(has_label) else { return false };
    if spec.secrets.contains_key(column) || !spec.publishes(column) {
        return false;
    }
    spec.secrets.insert(column.clone(), Evidence::Value);
    true
}

/// Returns the columns that an earlier release has begun to withhold, without having replaced their triggers yet.
pub(crate) fn about_to_be_withheld(spec: &CaptureSpec) -> Vec<String> {
    let settings = spec.secrets.iter().filter(|(_, evidence)| **evidence == Evidence::Setting);
    settings.map(|(column, _)| column).filter(|column| is_judged(spec, column)).cloned().collect()
}

/// Returns whether `new` publishes values that were omitted from events as secrets under the `old` record.
pub(crate) fn reveals_values(old: &CaptureSpec, new: &CaptureSpec) -> bool {
    old.secrets.keys().any(|column| new.publishes(column) && new.is_chosen(column))
}
