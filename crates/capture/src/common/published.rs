//! The shape of the rows in a capture's events, for tools that build or check a copy of its table. Reads only.

use super::cursor;
use super::markers::Start;
use super::plan::{KeyColumn, TriggerPlan};
use super::spec::CaptureSpec;
use outboxd_store::sqlite::key_order::KeyOrder;

/// The captured tables that a command has asked for.
pub struct PublishedTables {
    pub tables: Vec<PublishedTable>,
    /// A message for each table that was skipped, with the reason.
    pub skipped: Vec<String>,
}

/// A captured table as its events show it.
#[derive(Clone, Debug)]
pub struct PublishedTable {
    pub name: String,
    pub aggregate_type: String,
    pub key: Vec<KeyColumn>,
    /// The name in the table and the name in events of each published column.
    pub columns: Vec<(String, String)>,
    /// The order in which the table is read in chunks. The columns are qualified with the table alias `x`.
    pub order: KeyOrder,
    pub spec: CaptureSpec,
}

impl PublishedTable {
    pub fn new(spec: CaptureSpec, plan: TriggerPlan) -> Self {
        let labelled = |name: &String| (name.clone(), plan.labels.get(name).unwrap_or(name).clone());
        let columns = plan.image_columns().into_iter().map(labelled).collect();
        let order = cursor::key_order(&plan);
        Self { name: plan.table, aggregate_type: plan.aggregate_type, key: plan.key, columns, order, spec }
    }

    /// Returns the names that the table, its key and its columns have in events.
    pub fn names(&self) -> Start {
        Start {
            table: self.name.clone(),
            key: self.key.iter().filter_map(|key| self.label(&key.name).map(String::from)).collect(),
            columns: self.columns.iter().map(|(_, label)| label.clone()).collect(),
        }
    }

    /// Returns the name that events use for a column, or `None` if events do not carry the column.
    pub fn label(&self, column: &str) -> Option<&str> {
        self.columns.iter().find(|(name, _)| name == column).map(|(_, label)| label.as_str())
    }
}
