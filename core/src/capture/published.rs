//! The shape of the rows in a capture's events, for tools that build or check a copy of its table. Reads only.

use rusqlite::Connection;

use super::drift::{Drift, Initiator};
use super::triggers::{KeyColumn, TriggerPlan};
use super::{capture_of, not_captured, recorded, split_rejection};
use crate::sqlite::error::Result;

/// A captured table as its events show it.
#[derive(Clone, Debug)]
pub(crate) struct PublishedTable {
    pub(crate) name: String,
    pub(crate) aggregate_type: String,
    pub(crate) key: Vec<KeyColumn>,
    /// The name in the table and the name in events of each published column.
    pub(crate) columns: Vec<(String, String)>,
}

impl PublishedTable {
    /// Returns the name that events use for a column, or `None` if they do not carry it.
    pub(crate) fn label(&self, column: &str) -> Option<&str> {
        self.columns.iter().find(|(name, _)| name == column).map(|(_, label)| label.as_str())
    }
}

/// Returns the named captures, or all of them if `tables` is empty. In that case, a capture that no longer fits its
/// table is skipped, and the second list has the reason.
pub(crate) fn list(conn: &Connection, tables: &[String]) -> Result<(Vec<PublishedTable>, Vec<String>)> {
    let (mut published, mut skipped) = (Vec::<PublishedTable>::new(), Vec::new());
    for table in tables {
        let Drift { name, recorded, .. } = capture_of(conn, table, false)?.ok_or_else(|| not_captured(conn, table))?;
        let table = describe(conn, &Drift::detect(conn, name, recorded, Initiator::Daemon)?)?;
        if published.iter().all(|other| other.name != table.name) {
            published.push(table);
        }
    }
    if tables.is_empty() {
        for (name, recorded) in recorded(conn)? {
            let drift = Drift::detect(conn, name, recorded, Initiator::Daemon)?;
            match split_rejection(describe(conn, &drift))? {
                Ok(table) => published.push(table),
                Err(reason) => skipped.push(format!("{}: skipped; {reason}", drift.name)),
            }
        }
    }
    Ok((published, skipped))
}

fn describe(conn: &Connection, drift: &Drift) -> Result<PublishedTable> {
    Ok(drift.plan(conn)?.1.into())
}

impl From<TriggerPlan> for PublishedTable {
    fn from(plan: TriggerPlan) -> Self {
        let labelled = |name: &String| (name.clone(), plan.labels.get(name).unwrap_or(name).clone());
        let columns = plan.image_columns().into_iter().map(labelled).collect();
        Self { name: plan.table, aggregate_type: plan.aggregate_type, key: plan.key, columns }
    }
}
