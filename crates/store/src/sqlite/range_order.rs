//! Reads the rows of a table that lie between two positions in one order.

use std::ops::ControlFlow;

use rusqlite::{Connection, Row, params_from_iter};

use super::error::{Result, Step};
use super::key_order::{KeyOrder, RowSelection};
use super::sql_text::quote;
use super::sql_value::OwnedValue;
use super::statements::CachedStatements;
use super::table_info;

const STEP: &str = "read a range of a table";

/// The values that a row has in the columns of an order. None is NULL.
pub type Place = Vec<OwnedValue>;

/// The rows after one place, up to and including another place. An empty place leaves that end open.
#[derive(Clone, Copy, Debug)]
pub struct Bounds<'a> {
    pub after: &'a [OwnedValue],
    pub last: &'a [OwnedValue],
}

/// An order of the rows of a table, which has the alias `x`.
#[derive(Debug)]
pub struct RangeOrder {
    order: KeyOrder,
    rows: RowSelection,
}

impl RangeOrder {
    /// Each column of `order` that can hold text must name its collation, and `rows` must have no NULL in the columns.
    pub fn new(order: KeyOrder, rows: RowSelection) -> Self {
        Self { order, rows }
    }

    /// Returns the order in which SQLite stores the rows, so that neighboring rows share their pages. `rowid` is a name
    /// of the table's rowid. Returns `None` if columns hide all such names.
    ///
    /// An application can redefine any collation but BINARY. A table that is stored in the order of another collation
    /// is therefore sorted by BINARY, which [scans the table](Self::scans_table).
    pub fn of_storage(conn: &Connection, table: &str, rowid: Option<&str>) -> Result<Option<Self>> {
        let rows = RowSelection::new(format!("FROM {} AS x WHERE 1", quote(table)), Vec::new());
        if let Some(rowid) = rowid {
            return Ok(Some(Self::new(KeyOrder::of_index(vec![(format!("x.{rowid}"), String::new())]), rows)));
        }
        let info = table_info::TableInfo::read(conn, table).step(STEP)?;
        if !info.is_some_and(|info| info.is_without_rowid) {
            return Ok(None);
        }
        let indexes = table_info::indexes(conn, table).step(STEP)?;
        let Some(primary) = indexes.iter().find(|index| index.is_primary) else { return Ok(None) };
        let Some(key) = primary.plain_columns(conn).step(STEP)? else { return Ok(None) };
        let is_binary = key.iter().all(|(_, collation)| collation.eq_ignore_ascii_case("BINARY"));
        let columns = key.iter().map(|(name, _)| (format!("x.{}", quote(name)), " COLLATE BINARY".into())).collect();
        let indexed_columns = if is_binary { key.len() } else { 0 };
        Ok(Some(Self::new(KeyOrder { columns, indexed_columns }, rows)))
    }

    /// Returns whether every read scans the whole table, however few rows it asks for.
    pub fn scans_table(&self) -> bool {
        self.order.scans_table()
    }

    /// Returns the result columns that make up a place.
    pub fn place_columns(&self) -> String {
        self.order.column_list()
    }

    /// Returns the place in the last columns of a row.
    pub fn place_of(&self, row: &Row<'_>) -> Place {
        let count = row.as_ref().column_count();
        (count - self.order.columns.len()..count).map(|index| row.get_ref_unwrap(index).into()).collect()
    }

    /// Returns a row value of parameters, the first of which follows `earlier` other parameters.
    fn parameters(&self, earlier: usize) -> String {
        let numbered = (earlier + 1..).zip(&self.order.columns);
        let parameters = Vec::from_iter(numbered.map(|(number, (_, collate))| format!("?{number}{collate}")));
        format!("({})", parameters.join(", "))
    }

    /// Returns whether `place` is not after `last`. `conn` must be the table's connection, because the order of text
    /// depends on the encoding of the database.
    pub fn is_up_to(&self, conn: &Connection, place: &[OwnedValue], last: &[OwnedValue]) -> Result<bool> {
        match (place, last) {
            (_, []) => Ok(true),
            ([OwnedValue::Integer(place)], [OwnedValue::Integer(last)]) => Ok(place <= last),
            _ => {
                let sql = format!("SELECT {} <= {}", self.parameters(0), self.parameters(place.len()));
                conn.fetch_one(&sql, params_from_iter(place.iter().chain(last)), |row| row.get(0)).step(STEP)
            }
        }
    }

    /// Calls `visit` for the rows within `bounds`, until it breaks. Each row begins with the result columns `output`.
    /// Returns the place of the last visited row if further rows are within `bounds`.
    ///
    /// Rows that have the same place cannot be separated, so they are visited even after a break. If no rows share a
    /// place, `max_rows` may promise a break within that many rows, which keeps sorting cheap.
    pub fn read(
        &self,
        conn: &Connection,
        output: &str,
        bounds: Bounds<'_>,
        max_rows: Option<usize>,
        mut visit: impl FnMut(&Row<'_>) -> Result<ControlFlow<()>>,
    ) -> Result<Option<Place>> {
        let columns = self.place_columns();
        let limit = OwnedValue::Integer(max_rows.map_or(-1, |rows| rows as i64 + 1));
        let mut parts = self.order.ranges(conn, self.rows.clone(), bounds.after);
        let mut cut: Option<Place> = None;
        while let Some(part) = parts.next_range().step(STEP)? {
            // As a condition, the bound would not stop SQLite if the order has several columns.
            let is_within = match bounds.last {
                [] => "1".into(),
                _ => format!("({columns}) <= {}", self.parameters(part.values.len())),
            };
            let parameters = Vec::from_iter(part.values.iter().chain(bounds.last).chain([&limit]));
            let sql = format!("SELECT {output}, {is_within}, {columns} {} LIMIT ?{}", part.sql(), parameters.len());
            let mut statement = conn.prepare_cached(&sql).step(STEP)?;
            let within_column = statement.column_count() - self.order.columns.len() - 1;
            let mut rows = statement.query(params_from_iter(parameters)).step(STEP)?;
            while let Some(row) = rows.next().step(STEP)? {
                if !row.get::<_, bool>(within_column).step(STEP)? {
                    return Ok(None);
                }
                if let Some(place) = &cut
                    && !self.is_up_to(conn, &self.place_of(row), place)?
                {
                    return Ok(cut);
                }
                if visit(row)?.is_break() && cut.is_none() {
                    cut = Some(self.place_of(row));
                }
            }
        }
        Ok(None)
    }
}
