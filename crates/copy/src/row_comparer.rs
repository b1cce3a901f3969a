//! Finds the values in which a copied row differs from its source, and which of them events do not carry.
//!
//! A copy keeps its value if an event omits a secret, or if the source begins to withhold the column. A resync does not
//! repair such a difference, and a report must not show the values.

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Row};

use super::TableCopy;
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
}

pub(super) struct RowComparer {
    /// The columns to read from the source: those of `copy_columns`, and then any names that `rules` need.
    pub(super) source_columns: Vec<String>,
    /// The columns to read from the copy: the published columns, and then the withheld columns that the copy has.
    pub(super) copy_columns: Vec<String>,
    published: usize,
    /// The default of each withheld column in the copy.
    defaults: Vec<OwnedValue>,
    rules: Option<RowRules>,
}

impl RowComparer {
    pub(super) fn new(receiver: &Connection, copy: &TableCopy) -> rusqlite::Result<Self> {
        let spec = &copy.source.spec;
        let (mut source_columns, mut copy_columns): (Vec<_>, Vec<_>) = copy.source.columns.iter().cloned().unzip();
        let published = source_columns.len();
        let rules = RowRules::of(&copy.source.name, spec, SecretRules::Current);
        let mut names = rules.as_ref().map(|rules| rules.names_for(&source_columns).to_vec()).unwrap_or_default();
        let mut defaults = Vec::new();
        for column in table_info::columns(receiver, &copy.target)? {
            if column.is_generated || !contains(&spec.withheld, &column.name) {
                continue;
            }
            let select = format!("SELECT {}", column.default.as_deref().unwrap_or("NULL"));
            // The default may need a function that only the application has.
            defaults.push(receiver.query_row(&select, [], |row| row.get(0)).unwrap_or(OwnedValue::Null));
            source_columns.push(column.name.clone());
            copy_columns.push(column.name);
        }
        names.retain(|name| contains(&spec.columns, name) && !contains(&source_columns, name));
        source_columns.extend(names);
        Ok(Self { source_columns, copy_columns, published, defaults, rules })
    }

    pub(super) fn differences(&self, source: &Row<'_>, copy: &Row<'_>) -> Vec<DifferingColumn> {
        let mut found = Vec::new();
        for position in 0..self.copy_columns.len() {
            let copied = copy.get_ref_unwrap(position);
            if copied == source.get_ref_unwrap(position) {
                continue;
            }
            match position.checked_sub(self.published) {
                None => found.push(DifferingColumn { position, is_secret: self.is_omitted(source, position) }),
                // The copy has never had a value of this withheld column.
                Some(withheld) if copied == ValueRef::Null || copied == self.defaults[withheld].as_value() => {}
                Some(_) => found.push(DifferingColumn { position, is_secret: true }),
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
