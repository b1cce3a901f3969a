//! Reads the keys of the rows that one source has in a copied table, a page at a time.

use rusqlite::{Connection, Transaction};

use super::change::Row;
use super::displaced;
use super::plan::WritePlan;
use super::target::TargetTable;
use super::versions::RowKey;
use outboxd_inbox::handlers::HandlerError;
use outboxd_store::sqlite::key_order::{KeyOrder, RowSelection};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::{OwnedValue, SqlValue};

const PAGE_ROWS: usize = 512;

pub(super) struct KeyScan {
    pub(super) plan: WritePlan,
    /// The columns of a row: the key, and the source column if there is one.
    names: Vec<String>,
    /// The value of the source column.
    label: Option<String>,
}

impl KeyScan {
    /// Without a `key`, the primary key identifies the rows.
    pub(super) fn new(
        conn: &Connection,
        table: &str,
        key: &[String],
        label: Option<(&str, &str)>,
    ) -> Result<Self, HandlerError> {
        let source_column = label.map(|(column, _)| column);
        let mut names = key.to_vec();
        if let Some(found) = TargetTable::read(conn, table)?
            && key.is_empty()
        {
            let primary = found.columns.into_iter().filter(|column| column.is_primary).map(|column| column.name);
            names.extend(primary.filter(|name| source_column.is_none_or(|column| !column.eq_ignore_ascii_case(name))));
        }
        names.extend(source_column.map(String::from));
        let columns = names.iter().map(|name| (name.into(), SqlValue::Null)).collect();
        let template = Row { table: table.into(), key: key.to_vec(), columns, ..Row::default() };
        let plan = WritePlan::new(conn, &template, source_column)?;
        Ok(Self { plan, names, label: label.map(|(_, value)| value.into()) })
    }

    /// Returns FROM and WHERE for the rows of the source. The label is the parameter `?1`.
    fn source(&self) -> String {
        let label = self.plan.source_condition().unwrap_or_else(|| "?1 IS NULL".into());
        format!("FROM main.{} WHERE {label}", quote(&self.plan.table.name))
    }

    fn has_null_key(&self) -> String {
        Vec::from_iter(self.names.iter().map(|name| format!("{} IS NULL", quote(name)))).join(" OR ")
    }

    /// Deletes the rows with NULL in their key, which no event can have written and no page has.
    pub(super) fn delete_without_key(&self, tx: &Transaction<'_>) -> Result<u64, HandlerError> {
        Ok(tx.execute(&format!("DELETE {} AND ({})", self.source(), self.has_null_key()), [&self.label])? as u64)
    }

    /// Returns the rows after `cursor` with their keys, and advances it. There are none at the end of the table.
    pub(super) fn page(
        &self,
        conn: &Connection,
        cursor: &mut Vec<OwnedValue>,
    ) -> Result<Vec<(Row<'_>, RowKey)>, HandlerError> {
        let order = KeyOrder::of_index(self.plan.index_order());
        let names = Vec::from_iter(self.names.iter().map(|name| quote(name)));
        let output = format!("{}, {}", names.join(", "), order.column_list());
        let label = self.label.as_deref().map_or(SqlValue::Null, |label| SqlValue::text(label.as_bytes()));
        let with_key = RowSelection::new(format!("{} AND NOT ({})", self.source(), self.has_null_key()), vec![label]);
        let mut rows = Vec::new();
        order.ranges(conn, with_key, cursor).find_map(&output, Some(PAGE_ROWS), |stored| {
            let columns =
                self.names.iter().enumerate().map(|(at, name)| (name.into(), stored.get_ref_unwrap(at).into()));
            rows.push(Row { columns: columns.collect(), ..Row::default() });
            *cursor = (0..order.columns.len()).map(|at| stored.get_ref_unwrap(names.len() + at).into()).collect();
            Ok((rows.len() == PAGE_ROWS).then_some(()))
        })?;
        let mut page = Vec::new();
        for row in rows {
            let key = RowKey::new(conn, &self.plan, &row)?;
            page.push((row, key));
        }
        Ok(page)
    }

    /// Removes the displaced rows of the source that `is_unwanted` selects, and counts them.
    pub(super) fn remove_displaced(
        &self,
        tx: &Transaction<'_>,
        is_unwanted: impl Fn(&RowKey) -> Result<bool, HandlerError>,
    ) -> Result<u64, HandlerError> {
        displaced::remove_where(tx, &self.plan.table.name, |stored| {
            let value = |name: &String| Some(stored.columns[stored.position(name)?].clone());
            // One that was displaced under another key is left to the operator.
            let Some(columns) = self.names.iter().map(value).collect::<Option<Vec<_>>>() else { return Ok(false) };
            let is_own =
                self.label.as_deref().is_none_or(|label| columns[columns.len() - 1].1 == SqlValue::Text(label.into()));
            let row = Row { columns, ..Row::default() };
            Ok(is_own && is_unwanted(&RowKey::new(tx, &self.plan, &row)?)?)
        })
    }
}
