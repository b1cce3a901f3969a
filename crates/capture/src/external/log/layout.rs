//! A layout says which column each value of a log row belongs to, and how the row's event is rendered.
//!
//! A table gets a new layout when its published columns, its key or its options change. The `op` of each log row holds
//! the id of the row's layout, so rows that were logged before a migration can still be read after the migration.

use rusqlite::types::ValueRef;
use serde::{Deserialize, Serialize};

use super::row::{self, digest};
use crate::common::markers::Start;
use crate::common::plan::{Image, TriggerPlan};
use outboxd_store::sqlite::sql_text::{mentions, normalize};
use outboxd_store::sqlite::sql_value::OwnedValue;

/// Why a row was logged. The entry is stored in the low bits of `op`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    /// Only the key of a row that was deleted, or that an UPDATE gave another key.
    Deleted = 1,
    /// A row that was inserted, or that has a new key.
    Inserted = 2,
    Updated = 3,
    /// An existing row that conflicts with a row which is about to be written. OR REPLACE may remove the existing row.
    Conflicting = 4,
    /// The old values of a row that is about to be changed or deleted.
    Saved = 5,
}

const ENTRY_BITS: u32 = 3;

/// Splits `op` into the id of a layout and the kind of entry.
pub(crate) fn split(op: i64) -> (i64, Option<Entry>) {
    let kinds = [Entry::Deleted, Entry::Inserted, Entry::Updated, Entry::Conflicting, Entry::Saved];
    (op >> ENTRY_BITS, kinds.into_iter().find(|kind| *kind as i64 == op & ((1 << ENTRY_BITS) - 1)))
}

/// Returns the `op` of an entry of the layout with this id.
pub(crate) fn join(id: i64, entry: Entry) -> i64 {
    id << ENTRY_BITS | entry as i64
}

/// The stored part of a [`Layout`]: one version of a table's capture.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Definition {
    table: String,
    #[serde(rename = "type")]
    aggregate_type: String,
    /// The names that the logged columns have in events. The columns of the key come first.
    labels: Vec<String>,
    key_len: usize,
    /// The indexes into `labels` in the order of the table's columns.
    order: Vec<usize>,
    image: Image,
    skip_unchanged: bool,
    /// The index of each virtual column, with a digest of the column's expression. The hash of a row includes this
    /// digest in place of the column's value, because another version of SQLite may compute a different value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    formulas: Vec<(usize, i64)>,
    /// Present for the documents of a query: the indexes of the columns that hold JSON.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    nested: Option<Vec<usize>>,
}

/// A [`Definition`] with the values that are derived from it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    /// A hash of the definition. A table that is rebuilt with the same definition therefore gets the same triggers.
    pub(crate) id: i64,
    definition: Definition,
    /// The hash of each label.
    seeds: Vec<u64>,
    /// Each label as a JSON string.
    pub(crate) members: Vec<String>,
}

/// Returns the columns that the triggers log: the key, and then the other published columns.
pub(crate) fn logged_columns(plan: &TriggerPlan) -> Vec<&String> {
    [plan.key_columns(), plan.droppable(&plan.columns)].concat()
}

impl Layout {
    pub(crate) fn of(plan: &TriggerPlan, is_read_only: bool) -> Self {
        let logged = logged_columns(plan);
        let mut formulas = Vec::new();
        let mut has_hidden_input = false;
        for (name, expression) in &plan.virtual_columns {
            let index = logged.iter().position(|logged| *logged == name);
            let Some(index) = index.filter(|index| *index >= plan.key.len()) else { continue };
            formulas.push((index, digest(0, normalize(expression).as_bytes()).cast_signed()));
            let mut hidden = plan.all_columns.iter().filter(|column| !logged.contains(column));
            has_hidden_input |= hidden.any(|column| mentions(expression, column));
        }
        // A hidden input is an unpublished column from which a virtual column is computed. Without triggers, only the
        // virtual column's value shows that a hidden input has changed, so the hash must include the values.
        if is_read_only && has_hidden_input {
            formulas.clear();
        }
        Self::new(Definition {
            table: plan.table.clone(),
            aggregate_type: plan.aggregate_type.clone(),
            labels: logged.iter().map(|name| plan.labels.get(*name).unwrap_or(name).clone()).collect(),
            key_len: plan.key.len(),
            order: plan.columns.iter().filter_map(|name| logged.iter().position(|logged| *logged == name)).collect(),
            image: plan.image,
            // A virtual column with a hidden input can change while the row's hash stays the same.
            skip_unchanged: plan.skip_unchanged && !has_hidden_input,
            formulas,
            nested: None,
        })
    }

    /// Returns the layout of a query's documents. `key` and `is_nested` refer to positions in `columns`.
    pub(crate) fn of_query(
        aggregate_type: &str,
        columns: &[String],
        key: &[usize],
        is_nested: impl Fn(usize) -> bool,
    ) -> Self {
        let others = (0..columns.len()).filter(|position| !key.contains(position));
        let positions = Vec::from_iter(key.iter().copied().chain(others));
        let mut order = Vec::from_iter(0..columns.len());
        order.sort_by_key(|index| positions[*index]);
        Self::new(Definition {
            table: aggregate_type.into(),
            aggregate_type: aggregate_type.into(),
            labels: positions.iter().map(|position| columns[*position].clone()).collect(),
            key_len: key.len(),
            order,
            image: Image::After,
            skip_unchanged: true,
            formulas: Vec::new(),
            nested: Some((0..columns.len()).filter(|index| is_nested(positions[*index])).collect()),
        })
    }

    pub(crate) fn is_query(&self) -> bool {
        self.definition.nested.is_some()
    }

    pub(crate) fn is_nested(&self, index: usize) -> bool {
        self.definition.nested.as_ref().is_some_and(|nested| nested.contains(&index))
    }

    fn new(definition: Definition) -> Self {
        let seeds = definition.labels.iter().map(|label| digest(0, label.as_bytes())).collect();
        let members =
            definition.labels.iter().map(|label| serde_json::Value::from(label.as_str()).to_string()).collect();
        let mut layout = Self { id: 0, definition, seeds, members };
        // With 44 bits, `op` takes six bytes.
        layout.id = (digest(0, layout.to_json().as_bytes()) >> 20).max(1).cast_signed();
        layout
    }

    pub(crate) fn from_json(id: i64, json: &str) -> serde_json::Result<Self> {
        Ok(Self { id, ..Self::new(serde_json::from_str(json)?) })
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(&self.definition).expect("a layout has only strings as keys")
    }

    /// Returns the hash of a row with these values. Values at the end of the row may be missing.
    pub(crate) fn hash<'a>(&self, values: impl Iterator<Item = ValueRef<'a>>) -> i64 {
        if self.is_query() {
            return self.hash_of_document(values);
        }
        let formulas = &self.definition.formulas;
        if formulas.is_empty() {
            return self.hash_of_values(values);
        }
        let hashed = |(index, value): (usize, ValueRef<'a>)| match formulas.iter().find(|(at, _)| *at == index) {
            Some((_, formula)) if !row::is_absent(value) => ValueRef::Integer(*formula),
            _ => value,
        };
        self.hash_of_values(values.enumerate().map(hashed))
    }

    /// Returns the hash of a document. Unlike the hash of a row, this hash also changes if the document gains a member
    /// that is null, or if a member becomes nested JSON.
    fn hash_of_document<'a>(&self, values: impl Iterator<Item = ValueRef<'a>>) -> i64 {
        let member = |(index, (seed, value)): (usize, (&u64, ValueRef<'a>))| match value {
            ValueRef::Null => (!seed, ValueRef::Integer(0)),
            _ if self.is_nested(index) => (!seed, value),
            _ => (*seed, value),
        };
        row::hash(self.seeds.iter().zip(values).enumerate().map(member))
    }

    /// Returns a hash that includes the values of virtual columns. Version 0 of the
    /// [rules](crate::external::store::RULES) stored such hashes.
    pub(crate) fn hash_of_values<'a>(&self, values: impl Iterator<Item = ValueRef<'a>>) -> i64 {
        row::hash(self.seeds.iter().copied().zip(values))
    }

    pub(crate) fn has_virtual_columns(&self) -> bool {
        !self.definition.formulas.is_empty()
    }

    pub(crate) fn op(&self, entry: Entry) -> i64 {
        join(self.id, entry)
    }

    pub(crate) fn table(&self) -> &str {
        &self.definition.table
    }

    pub(crate) fn aggregate_type(&self) -> &str {
        &self.definition.aggregate_type
    }

    /// Returns the names of the table, the key and the columns, as events have them.
    pub(crate) fn names(&self) -> Start {
        let Definition { table, labels, key_len, order, .. } = &self.definition;
        let columns = order.iter().map(|index| labels[*index].clone()).collect();
        Start { table: table.clone(), key: labels[..*key_len].into(), columns }
    }

    /// Returns the number of logged values.
    pub(crate) fn width(&self) -> usize {
        self.definition.labels.len()
    }

    pub(crate) fn labels(&self) -> &[String] {
        &self.definition.labels
    }

    /// Returns the label and the value of each column that a row has.
    pub(crate) fn labelled<'a>(
        &'a self,
        values: &'a [OwnedValue],
    ) -> impl Iterator<Item = (&'a str, ValueRef<'a>)> + Clone {
        let columns = self.labels().iter().zip(values).map(|(label, value)| (label.as_str(), value.as_value()));
        columns.filter(|(_, value)| !row::is_absent(*value))
    }

    pub(crate) fn label(&self, index: usize) -> &String {
        &self.definition.labels[index]
    }

    pub(crate) fn key_len(&self) -> usize {
        self.definition.key_len
    }

    pub(crate) fn order(&self) -> &[usize] {
        &self.definition.order
    }

    pub(crate) fn image(&self) -> Image {
        self.definition.image
    }

    pub(crate) fn skips_unchanged(&self) -> bool {
        self.definition.skip_unchanged
    }

    /// Returns whether the events of both layouts have the same key.
    pub(crate) fn has_key_of(&self, other: &Self) -> bool {
        self.members[..self.key_len()] == other.members[..other.key_len()]
    }

    /// Returns whether the events of both layouts have the same columns, in any order.
    pub(crate) fn has_columns_of(&self, other: &Self) -> bool {
        let own = &self.definition.labels;
        let others = &other.definition.labels;
        own.len() == others.len() && own.iter().all(|label| others.contains(label))
    }
}
