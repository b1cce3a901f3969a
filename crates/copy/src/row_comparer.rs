//! Finds the values in which a copied row differs from its source, and which of them events do not carry.
//!
//! A copy has NULL where an event omits a secret, and may have an older value where the source has begun to hide a
//! column. A resync clears an older value but does not bring the current one, and a report must not show either.

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row};

use super::TableCopy;
use crate::handler::registry::KnownColumns;
use outboxd_capture::secrets::SecretRules;
use outboxd_capture::secrets::rows::{RowRules, UnsentName};
use outboxd_capture::spec::contains;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::table_info;

/// A column whose values differ.
pub(super) struct DifferingColumn {
    /// The position of the column in both rows.
    pub(super) position: usize,
    pub(super) is_secret: bool,
    /// The copy has an older value in place of the secret, which a resync clears.
    pub(super) is_stale: bool,
}

/// A column of the copy that the source withholds, or no longer publishes.
struct HiddenColumn {
    default: OwnedValue,
    was_published: bool,
}

pub(super) struct RowComparer {
    /// The columns to read from the source: those of `copy_columns`, and then any names that `rules` need.
    pub(super) source_columns: Vec<String>,
    /// The columns to read from the copy: the published columns, and then the hidden columns that the copy has.
    pub(super) copy_columns: Vec<String>,
    published: usize,
    hidden: Vec<HiddenColumn>,
    rules: Option<RowRules>,
}

impl RowComparer {
    pub(super) fn new(receiver: &Connection, copy: &TableCopy, known: &KnownColumns) -> rusqlite::Result<Self> {
        let spec = &copy.source.spec;
        let (mut source_columns, mut copy_columns): (Vec<_>, Vec<_>) = copy.source.columns.iter().cloned().unzip();
        let published = source_columns.len();
        let rules = RowRules::of(&copy.source.name, spec, SecretRules::Current);
        let mut names = rules.as_ref().map(|rules| rules.names_for(&source_columns).to_vec()).unwrap_or_default();
        let mut hidden = Vec::new();
        for column in table_info::columns(receiver, &copy.target)? {
            let is_unpublished = contains(&spec.columns, &column.name)
                && !contains(&source_columns, &column.name)
                && !contains(&copy_columns, &column.name);
            let was_published = known.was_ever_published(&column.name);
            let is_hidden = contains(&spec.withheld, &column.name) || is_unpublished && was_published;
            if column.is_generated || !is_hidden {
                continue;
            }
            let select = format!("SELECT {}", column.default.as_deref().unwrap_or("NULL"));
            // The default may need a function that only the application has.
            let default = receiver.query_row(&select, [], |row| row.get(0)).unwrap_or(OwnedValue::Null);
            hidden.push(HiddenColumn { default, was_published });
            source_columns.push(column.name.clone());
            copy_columns.push(column.name);
        }
        names.retain(|name| contains(&spec.columns, name) && !contains(&source_columns, name));
        source_columns.extend(names);
        Ok(Self { source_columns, copy_columns, published, hidden, rules })
    }

    pub(super) fn differences(&self, source: &Row<'_>, copy: &Row<'_>) -> Vec<DifferingColumn> {
        let mut found = Vec::new();
        for position in 0..self.copy_columns.len() {
            let copied = copy.get_ref_unwrap(position);
            if copied == source.get_ref_unwrap(position) {
                continue;
            }
            let has_value = copied != ValueRef::Null;
            match position.checked_sub(self.published).map(|at| &self.hidden[at]) {
                None => {
                    let is_secret = self.is_omitted(source, position);
                    found.push(DifferingColumn { position, is_secret, is_stale: is_secret && has_value });
                }
                Some(column) if !has_value || copied == column.default.as_value() => {}
                Some(column) => {
                    found.push(DifferingColumn { position, is_secret: true, is_stale: column.was_published })
                }
            }
        }
        found
    }

    fn is_omitted(&self, source: &Row<'_>, position: usize) -> bool {
        let Some(rules) = &self.rules else { return false };
        let row = self.source_columns.iter().enumerate().map(|(at, name)| (name.as_str(), source.get_ref_unwrap(at)));
        rules.judge(row, UnsentName::None).contains(&self.source_columns[position])
    }
}
