//! The shape of the rows in a capture's events, for tools that build or check a copy of its table. Reads only.

use rusqlite::Connection;

use super::markers::Start;
use super::plan::{KeyColumn, TriggerPlan};
use super::{Captures, cursor, inline};
use crate::outbox::versions;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_text::quote;

/// The captured tables that a command has asked for.
pub(crate) struct PublishedTables {
    pub(crate) tables: Vec<PublishedTable>,
    /// Why each of the others was skipped.
    pub(crate) skipped: Vec<String>,
}

/// A captured table as its events show it.
#[derive(Clone, Debug)]
pub(crate) struct PublishedTable {
    pub(crate) name: String,
    pub(crate) aggregate_type: String,
    pub(crate) key: Vec<KeyColumn>,
    /// The name in the table and the name in events of each published column.
    pub(crate) columns: Vec<(String, String)>,
    /// The columns of the table `x` by which it can be read in parts, each with its COLLATE clause.
    pub(crate) cursor: Vec<(String, String)>,
}

impl PublishedTable {
    /// Returns the names that its events have.
    pub(crate) fn names(&self) -> Start {
        Start {
            table: self.name.clone(),
            key: self.key.iter().filter_map(|key| self.label(&key.name).map(String::from)).collect(),
            columns: self.columns.iter().map(|(_, label)| label.clone()).collect(),
        }
    }

    /// Returns the number of its rows if it has more than have had an event or are about to get one. `outbox` is the table's own
    /// database, unless that is captured from outside.
    pub(crate) fn count_if_some_have_no_event(&self, conn: &Connection, outbox: &Connection) -> Result<Option<u64>> {
        const STEP: &str = "count the rows that have had an event";
        let rows = format!("SELECT count(*) FROM {} NOT INDEXED", quote(&self.name));
        cursor::substitute_collations(conn).step(STEP)?;
        // In this order, a row that gets its event meanwhile is counted at least once.
        let rows: i64 = conn.query_row(&rows, [], |row| row.get(0)).step(STEP)?;
        let upcoming = match Captures::read(outbox)? {
            Captures::External(report) => report.upcoming_events(conn, &self.name)?,
            Captures::Inline if inline::declared::is_backfill_owed(conn, &self.name)? => None,
            Captures::Inline => Some(0),
        };
        let published = versions::count(outbox, &self.aggregate_type)?;
        let has_more = upcoming.is_some_and(|upcoming| rows > published.saturating_add_unsigned(upcoming));
        Ok(has_more.then(|| rows.unsigned_abs()))
    }

    /// Returns the name that events use for a column, or `None` if they do not carry it.
    pub(crate) fn label(&self, column: &str) -> Option<&str> {
        self.columns.iter().find(|(name, _)| name == column).map(|(_, label)| label.as_str())
    }
}

impl From<TriggerPlan> for PublishedTable {
    fn from(plan: TriggerPlan) -> Self {
        let labelled = |name: &String| (name.clone(), plan.labels.get(name).unwrap_or(name).clone());
        let columns = plan.image_columns().into_iter().map(labelled).collect();
        let cursor = cursor::cursor_columns(&plan);
        Self { name: plan.table, aggregate_type: plan.aggregate_type, key: plan.key, columns, cursor }
    }
}
