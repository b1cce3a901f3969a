//! Decides what a capture publishes after the columns of its table have changed.
//!
//! A column that was excluded or withheld stays excluded or withheld after a rename. A new column is withheld if it may
//! hold hidden values: if the table has excluded columns, if a withheld column has disappeared, or if the new column is
//! computed from a hidden column.

use super::derived::Inputs;
use super::secrets::settings::SettingColumns;
use super::secrets::{extends, may_be_secret};
use super::spec::{CaptureSpec, contains, lookup};

/// The rules that decide which changes of columns reach the events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ColumnPolicy<'a> {
    /// Whether added columns are published, and renamed columns are published under their new names.
    pub(crate) publishes_changes: bool,
    /// The inputs of the table's generated columns.
    pub(crate) generated: &'a Inputs,
    /// The columns of the table's primary key.
    pub(crate) primary_key: &'a [String],
    /// The columns that are not withheld although their names suggest a secret.
    pub(crate) harmless: &'a [String],
    /// The columns that are withheld if they are new, whatever their names.
    pub(crate) suspects: &'a [String],
}

/// How the columns of the events differ before and after the migration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ColumnChanges {
    pub(crate) added: Vec<String>,
    /// The old and the new name of each renamed column.
    pub(crate) renamed: Vec<(String, String)>,
    pub(crate) dropped: Vec<String>,
    /// The columns that are withheld and were not withheld before.
    pub(crate) withheld: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ColumnRole {
    /// Published under this name.
    Published(String),
    Excluded,
    Withheld,
    /// Not in the allow-list.
    Unlisted,
    /// Added, and not published yet.
    New,
}

impl ColumnRole {
    fn is_hidden(&self) -> bool {
        matches!(self, Self::Excluded | Self::Withheld)
    }
}

/// A column as the record knows it.
struct KnownColumn<'a> {
    name: &'a str,
    /// The column's name after any RENAME COLUMN. For a dropped column, this is the last name that the column had.
    last_name: &'a str,
    role: ColumnRole,
}

/// Brings a record up to date with the `current` columns. `last_names` has an entry for each of `spec.columns`.
pub(crate) fn follow(
    spec: &CaptureSpec,
    table: &str,
    current: &[String],
    last_names: &[String],
    policy: ColumnPolicy<'_>,
) -> (CaptureSpec, ColumnChanges) {
    let known: Vec<KnownColumn<'_>> = (spec.columns.iter().zip(last_names))
        .map(|(name, last_name)| KnownColumn { name, last_name, role: role(spec, name) })
        .collect();
    let has_vanished =
        |column: &KnownColumn<'_>| !contains(current, column.last_name) && !contains(current, column.name);
    let hidden_has_vanished = known.iter().any(|column| column.role.is_hidden() && has_vanished(column));
    let looks_secret = |column: &str| may_be_secret(table, column) && !contains(policy.harmless, column);
    // The expression of a generated column shows where its values come from. A primary key has its values at once, so
    // it is among the suspects if it is a copy. Any other column may be filled later.
    let may_be_copy = |column: &str| {
        let is_suspect = spec.has_exclusions() || spec.retired.iter().any(|name| extends(column, name));
        is_suspect && !policy.generated.contains_key(column) && !contains(policy.primary_key, column)
    };
    let should_withhold = |column: &str| {
        let is_suspect = looks_secret(column) || may_be_copy(column) || contains(policy.suspects, column);
        is_suspect && !spec.is_chosen(column)
    };

    let last_name = |name: &String| {
        let last = known.iter().find(|column| column.name == name).map_or(name.as_str(), |column| column.last_name);
        lookup(current, last).unwrap_or(name).clone()
    };
    let mut next = CaptureSpec {
        key: spec.key.iter().map(last_name).collect(),
        columns: current.to_vec(),
        allow_list: spec.allow_list.as_ref().map(|_| Vec::new()),
        exclude: Vec::new(),
        withheld: Vec::new(),
        pending: Vec::new(),
        labels: Default::default(),
        former_names: Default::default(),
        secrets: spec.secrets.iter().map(|(name, evidence)| (last_name(name), *evidence)).collect(),
        generated: policy.generated.clone(),
        former_settings: SettingColumns::after_migration(table, spec, current, last_name),
        ..spec.clone()
    };
    let mut changes = ColumnChanges::default();
    for column in current {
        let is_key = next.key.contains(column);
        let before = inherited_role(spec, &known, current, column, is_key);
        let role = match before.clone() {
            ColumnRole::New if hidden_has_vanished => ColumnRole::Withheld,
            ColumnRole::New if policy.publishes_changes && spec.allow_list.is_none() && should_withhold(column) => {
                ColumnRole::Withheld
            }
            ColumnRole::New if policy.publishes_changes => {
                changes.added.push(column.clone());
                ColumnRole::Published(column.clone())
            }
            ColumnRole::Published(label) if policy.publishes_changes && label != *column => {
                if !is_key && looks_secret(column) && !looks_secret(&label) && !spec.is_chosen(column) {
                    ColumnRole::Withheld
                } else {
                    changes.renamed.push((label, column.clone()));
                    ColumnRole::Published(column.clone())
                }
            }
            unchanged => unchanged,
        };
        let ancestor = known.iter().find(|old| old.last_name.eq_ignore_ascii_case(column));
        let mut former = ancestor.and_then(|old| spec.former_names.get(old.name)).cloned().unwrap_or_default();
        if let ColumnRole::Published(label) = &before
            && role != before
            && !former.contains(label)
        {
            former.push(label.clone());
        }
        if !former.is_empty() {
            next.former_names.insert(column.clone(), former);
        }
        if role == ColumnRole::Withheld && before != ColumnRole::Withheld {
            changes.withheld.push(column.clone());
        }
        if let (ColumnRole::Published(_) | ColumnRole::New, Some(allow_list)) = (&role, &mut next.allow_list) {
            allow_list.push(column.clone());
        }
        match role {
            ColumnRole::Published(label) if label != *column => drop(next.labels.insert(column.clone(), label)),
            ColumnRole::Published(_) | ColumnRole::Unlisted => {}
            ColumnRole::Excluded => next.exclude.push(column.clone()),
            ColumnRole::Withheld => next.withheld.push(column.clone()),
            ColumnRole::New => next.pending.push(column.clone()),
        }
    }
    for column in known.iter().filter(|column| has_vanished(column)) {
        match &column.role {
            ColumnRole::Published(label) => changes.dropped.push(label.clone()),
            ColumnRole::Excluded => next.retired.push(column.name.into()),
            ColumnRole::Withheld | ColumnRole::Unlisted | ColumnRole::New => {}
        }
    }
    next.secrets.retain(|name, _| contains(current, name));
    next.retired.retain(|name| !contains(current, name));
    if let Some(allow_list) = &mut next.allow_list {
        // A dropped column stays in the allow-list, so that the column is published again if it comes back.
        allow_list
            .extend(spec.allow_list.iter().flatten().filter(|name| !contains(current, &last_name(name))).cloned());
    }
    let computed = next.withhold_generated();
    changes.added.retain(|column| !computed.contains(column));
    changes.renamed.retain(|(_, column)| !computed.contains(column));
    changes.withheld.extend(computed);
    (next, changes)
}

fn role(spec: &CaptureSpec, column: &str) -> ColumnRole {
    if spec.publishes(column) {
        ColumnRole::Published(spec.labels.get(column).map_or(column, String::as_str).into())
    } else if contains(&spec.exclude, column) {
        ColumnRole::Excluded
    } else if contains(&spec.withheld, column) {
        ColumnRole::Withheld
    } else if contains(&spec.pending, column) {
        ColumnRole::New
    } else {
        ColumnRole::Unlisted
    }
}

/// Returns the role that a current column takes over from the columns that the record knows.
fn inherited_role(
    spec: &CaptureSpec,
    known: &[KnownColumn<'_>],
    current: &[String],
    column: &str,
    is_key: bool,
) -> ColumnRole {
    let is_same = |name: &str| name.eq_ignore_ascii_case(column);
    let hidden = known.iter().find(|old| old.role.is_hidden() && (is_same(old.last_name) || is_same(old.name)));
    if !is_key && let Some(old) = hidden {
        return old.role.clone();
    }
    if contains(&spec.retired, column) && !is_key {
        return ColumnRole::Excluded;
    }
    // If two known columns have the same last name, the renamed column has replaced the other column.
    let renamed = known.iter().find(|old| is_same(old.last_name) && !is_same(old.name));
    // The usual way to change a column's type is to rename the column, add a new column with the original name, and
    // drop the renamed column. The new column then takes over the role of the old column.
    let same =
        known.iter().find(|old| is_same(old.name) && (is_same(old.last_name) || !contains(current, old.last_name)));
    match renamed.or(same) {
        Some(old) => old.role.clone(),
        None if spec.allow_list.as_ref().is_some_and(|allow_list| !contains(allow_list, column)) => {
            ColumnRole::Unlisted
        }
        None => ColumnRole::New,
    }
}
