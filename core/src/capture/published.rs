//! The shape of the rows in a capture's events, for tools that build or check a copy of its table. Reads only.

use rusqlite::Connection;

use super::markers::Start;
use super::plan::{KeyColumn, TriggerPlan};
use super::{Captures, cursor, inline};
use crate::outbox::versions;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::key_order::KeyOrder;
use crate::sqlite::sql_text::quote;
use crate::sqlite::sql_value::OwnedValue;
use crate::sqlite::statements::CachedStatements;

/// The number of rows that are looked up one by one among the aggregates that have had an event.
const SAMPLED_ROWS: usize = 1_000;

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
    /// The columns of the table `x` by which it can be read in parts.
    pub(crate) order: KeyOrder,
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
        let Some(upcoming) = upcoming else { return Ok(None) };
        let published = versions::count(outbox, &self.aggregate_type)?;
        if rows > published.saturating_add_unsigned(upcoming) {
            return Ok(Some(rows.unsigned_abs()));
        }
        // Deleted rows have had events too, and can outnumber the rows that have had none.
        let mut without_event = 0;
        for id in self.first_ids(conn).step(STEP)? {
            without_event += u64::from(!versions::has_counter(outbox, &self.aggregate_type, &id)?);
        }
        Ok((without_event > upcoming).then(|| rows.unsigned_abs()))
    }

    /// Returns the aggregate ids of its first rows whose keys consist of integers and text.
    fn first_ids(&self, conn: &Connection) -> rusqlite::Result<Vec<OwnedValue>> {
        let columns = Vec::from_iter(self.key.iter().map(|key| format!("x.{}", quote(&key.name))));
        let escaped = |column: &String| format!("replace(replace({column}, '~', '~0'), '/', '~1')");
        let id = match &columns[..] {
            [only] => only.clone(),
            several => Vec::from_iter(several.iter().map(escaped)).join(" || '/' || "),
        };
        let is_plain = |column: &String| format!("typeof({column}) IN ('integer', 'text') AND length({column}) > 0");
        let condition = Vec::from_iter(columns.iter().map(is_plain)).join(" AND ");
        let table = quote(&self.name);
        let sql =
            format!("SELECT CAST({id} AS TEXT) FROM {table} AS x NOT INDEXED WHERE {condition} LIMIT {SAMPLED_ROWS}");
        conn.fetch_all(&sql, [], |row| row.get(0))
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
        let order = cursor::key_order(&plan);
        Self { name: plan.table, aggregate_type: plan.aggregate_type, key: plan.key, columns, order }
    }
}
