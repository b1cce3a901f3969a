//! Compares the copy of a table with its source, in value and storage type.
//!
//! Each row of one side is looked up by its key in the other. Each side is read in one snapshot per table, except for an
//! application's file. That is read without a lock, and therefore in pages that fit between two of its writes.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use rusqlite::types::{ToSqlOutput, ValueRef};
use rusqlite::{Connection, Row, Rows, Statement, params_from_iter};
use serde::Serialize;

use super::row_comparer::{DifferingColumn, RowComparer};
use super::{SourceDatabase, TableCopy};
use crate::handler::registry::KnownColumns;
use outboxd_capture::secrets::values::contains_secret;
use outboxd_store::sqlite::definition::TableDefinition;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::journal::Journal;
use outboxd_store::sqlite::key_order::{KeyOrder, RowSelection};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::values::lossy;
use outboxd_store::suggest;

const STEP: &str = "compare a table with its copy";

const NULL_KEY: &str = "rows whose key is NULL have no events; give those rows a key, or capture the table with a \
    different key";

/// The most and the fewest rows in a page.
const PAGE_ROWS: usize = 1_000;
const MIN_PAGE_ROWS: usize = 4;

/// The number of examples of each kind of difference in a table.
const EXAMPLES: u64 = 3;

/// How much of a value an example shows.
const SHOWN_BYTES: usize = 32;

/// The differences between one table and its copy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TableComparison {
    pub table: String,
    pub copy_table: String,
    /// The number of rows in the source.
    pub rows: u64,
    /// Rows that only the source has.
    pub missing: u64,
    /// Rows that only the copy has.
    pub extra: u64,
    pub different: u64,
    /// The `different` rows that differ only in values which the source withholds as secrets.
    pub withheld: u64,
    /// The columns in which such values differ.
    pub withheld_columns: BTreeSet<String>,
    /// The `withheld_columns` in which the copy has older values that a resync clears.
    #[serde(skip)]
    pub stale_columns: BTreeSet<String>,
    /// Why the rows were not compared, such as a missing column.
    pub problem: Option<String>,
    /// The first few differences of each kind.
    pub examples: Vec<RowDifference>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum DifferenceKind {
    Missing,
    Extra,
    Different,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RowDifference {
    pub kind: DifferenceKind,
    /// The row's key, such as `id = 7`.
    pub key: String,
    pub columns: Vec<ValueDifference>,
}

/// The two values of a column as SQL literals, which show the storage type. Long values are shortened.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ValueDifference {
    pub column: String,
    pub source: String,
    pub copy: String,
}

impl ValueDifference {
    fn new(name: &str, column: &DifferingColumn, source: &Row<'_>, copy: &Row<'_>) -> Self {
        let show = |row: &Row<'_>, secret: &str| match row.get_ref_unwrap(column.position) {
            value if column.is_secret && value != ValueRef::Null => secret.into(),
            value => literal(value),
        };
        Self { column: name.into(), source: show(source, "withheld"), copy: show(copy, "another value") }
    }
}

impl TableComparison {
    /// Compares a table. In a merged table, only the rows whose source column is `source_name` count.
    pub fn run(source: SourceDatabase<'_>, receiver: &Connection, copy: &TableCopy, source_name: &str) -> Result<Self> {
        let _source_snapshot = match source {
            SourceDatabase::Outbox(conn) => Some(conn.unchecked_transaction().step(STEP)?),
            SourceDatabase::Application(_) => None,
        };
        let _copy_snapshot = receiver.unchecked_transaction().step(STEP)?;
        let mut result = Self { table: copy.source.name.clone(), copy_table: copy.target.clone(), ..Self::default() };
        match result.compare(source, receiver, copy, source_name) {
            Ok(()) => {}
            Err(error) if error.concerns_one_capture() => result.problem = Some(error.to_string()),
            // The table needs a function or a collation of the application.
            Err(StoreError::Sqlite(cause)) => result.problem = Some(cause.to_string()),
            Err(other) => return Err(other),
        }
        Ok(result)
    }

    pub fn is_equal(&self) -> bool {
        self.problem.is_none() && self.missing + self.extra + self.different == 0
    }

    fn compare(
        &mut self,
        source: SourceDatabase<'_>,
        receiver: &Connection,
        table: &TableCopy,
        source_name: &str,
    ) -> Result<()> {
        let known = KnownColumns::read(receiver, &table.target)?;
        let comparer = &RowComparer::new(receiver, table, &known).step(STEP)?;
        let copy = &Side::of_copy(receiver, table, comparer, source_name)?;
        self.read_pages(source, |result, conn, page| {
            result.find_in_copy(&Side::of_source(conn, table, comparer), copy, comparer, page)
        })?;
        let copied_rows = copy.count().step(STEP)?;
        // Equal rows have distinct keys, so if they account for the whole copy, it has no others.
        if self.different == 0 && copied_rows == self.rows - self.missing {
            return Ok(());
        }
        self.read_pages(source, |result, conn, page| {
            copy.look_up_rows(&Side::of_source(conn, table, comparer), page, |row, found| {
                if found.is_none() {
                    result.record(DifferenceKind::Extra, copy, row, Vec::new);
                }
            })
        })?;
        // Under the source's collation or affinity, several rows of the copy may have the same key.
        self.extra = self.extra.max(copied_rows.saturating_sub(self.rows - self.missing));
        Ok(())
    }

    /// Calls `compare` with one snapshot of the source for each page, and keeps its findings if that snapshot is kept.
    fn read_pages(
        &mut self,
        source: SourceDatabase<'_>,
        compare: impl Fn(&mut Self, &Connection, Page<'_>) -> rusqlite::Result<Option<Vec<OwnedValue>>>,
    ) -> Result<()> {
        let mut next = Some(Vec::new());
        while let Some(after) = next {
            let mut attempts = 0;
            (*self, next) = source.read(|conn| {
                // In WAL mode only a checkpoint disturbs a snapshot, so the whole table is tried first.
                let is_whole = after.is_empty() && attempts == 0 && Journal::of(conn)? == Journal::Wal;
                let rows = MIN_PAGE_ROWS.max(PAGE_ROWS.unbounded_shr(attempts));
                attempts += 1;
                let mut result = self.clone();
                let page = if is_whole { Page::All } else { Page::Part { after: &after, rows } };
                let next = compare(&mut result, conn, page).step(STEP)?;
                Ok((result, next))
            })?;
        }
        Ok(())
    }

    fn find_in_copy(
        &mut self,
        source: &Side<'_>,
        copy: &Side<'_>,
        comparer: &RowComparer,
        page: Page<'_>,
    ) -> rusqlite::Result<Option<Vec<OwnedValue>>> {
        source.look_up_rows(copy, page, |row, found| {
            self.rows += 1;
            if found.is_none() && source.key.iter().any(|(at, _)| row.get_ref_unwrap(*at) == ValueRef::Null) {
                self.problem = Some(NULL_KEY.into());
            }
            let Some(found) = found else { return self.record(DifferenceKind::Missing, source, row, Vec::new) };
            let differing = comparer.differences(row, found);
            if differing.is_empty() {
                return;
            }
            let name = |column: &DifferingColumn| source.columns[column.position];
            self.withheld += u64::from(differing.iter().all(|column| column.is_secret));
            self.withheld_columns
                .extend(differing.iter().filter(|column| column.is_secret).map(|column| name(column).into()));
            self.stale_columns
                .extend(differing.iter().filter(|column| column.is_stale).map(|column| name(column).into()));
            let describe = |column| ValueDifference::new(name(column), column, row, found);
            self.record(DifferenceKind::Different, source, row, || differing.iter().map(describe).collect());
        })
    }

    fn record(
        &mut self,
        kind: DifferenceKind,
        side: &Side<'_>,
        row: &Row<'_>,
        columns: impl FnOnce() -> Vec<ValueDifference>,
    ) {
        let count = match kind {
            DifferenceKind::Missing => &mut self.missing,
            DifferenceKind::Extra => &mut self.extra,
            DifferenceKind::Different => &mut self.different,
        };
        *count += 1;
        if *count > EXAMPLES {
            return;
        }
        let key_part = |(at, _): &(usize, _)| format!("{} = {}", side.columns[*at], literal(row.get_ref_unwrap(*at)));
        self.examples.push(RowDifference {
            kind,
            key: side.key.iter().map(key_part).collect::<Vec<_>>().join(", "),
            columns: columns(),
        });
    }
}

/// The rows that are read in one snapshot of the source.
#[derive(Clone, Copy)]
enum Page<'a> {
    All,
    /// The next rows after a cursor, which is empty at the start.
    Part {
        after: &'a [OwnedValue],
        rows: usize,
    },
}

/// The compared rows and columns in one of the two databases.
struct Side<'a> {
    conn: &'a Connection,
    table: &'a str,
    columns: Vec<&'a str>,
    /// The position in `columns` of each key column, and the collation with which an index finds it.
    key: Vec<(usize, String)>,
    /// The source column of a merged table, and its value.
    filter: Option<(&'a str, &'a str)>,
    /// The order in which it is read in pages.
    order: KeyOrder,
}

impl<'a> Side<'a> {
    fn of_source(conn: &'a Connection, copy: &'a TableCopy, comparer: &'a RowComparer) -> Self {
        let columns: Vec<&str> = comparer.source_columns.iter().map(String::as_str).collect();
        let position = |name: &str| columns.iter().position(|column| *column == name);
        let key = copy.source.key.iter().filter_map(|key| Some((position(&key.name)?, key.collation.clone())));
        let order = copy.source.order.clone();
        Self { conn, table: &copy.source.name, key: key.collect(), columns, filter: None, order }
    }

    /// Returns [`StoreError::UnsupportedTable`] if the receiver's table cannot hold the copy.
    fn of_copy(
        conn: &'a Connection,
        copy: &'a TableCopy,
        comparer: &'a RowComparer,
        source_name: &'a str,
    ) -> Result<Self> {
        let table = copy.target.as_str();
        let source_column = copy.source_column.as_deref();
        let refuse = |problem: String| Err(StoreError::UnsupportedTable(problem));
        let init = suggest!(CopyInit, "SOURCE", "COPY");
        let Some(definition) = TableDefinition::read(conn, table)? else {
            return refuse(format!("the copy has no table {table}; create it with `{init}`"));
        };
        let columns: Vec<&str> = comparer.copy_columns.iter().map(String::as_str).collect();
        if let Some(name) = columns.iter().chain(&source_column).find(|name| definition.column(name).is_none()) {
            return refuse(format!("the copy's table {table} has no column {name}; add it with `{init}`"));
        }
        let mut key = Self::of_source(conn, copy, comparer).key;
        let names: Vec<&str> = source_column.into_iter().chain(key.iter().map(|(at, _)| columns[*at])).collect();
        let is_in_key = |(name, _): &(String, String)| names.iter().any(|key| key.eq_ignore_ascii_case(name));
        let mut unique = definition.indexes.iter().filter(|index| index.is_unique).flat_map(|index| &index.columns);
        let Some(index) = unique.find(|terms| terms.iter().all(is_in_key)) else {
            let advice = if source_column.is_none() {
                "; if the table merges several sources, pass --source-column"
            } else {
                ""
            };
            return refuse(format!("the copy's table {table} has no unique key on {}{advice}", names.join(", ")));
        };
        for (at, collation) in &mut key {
            let term = index.iter().find(|(name, _)| name.eq_ignore_ascii_case(columns[*at]));
            *collation = term.map_or("BINARY", |(_, collation)| collation).into();
        }
        // The filter fixes the source column.
        let is_filtered = |name: &str| index.len() > 1 && source_column.is_some_and(|it| it.eq_ignore_ascii_case(name));
        let ordered = index.iter().filter(|(name, _)| !is_filtered(name));
        let terms = ordered.map(|(name, collation)| (quote(name), format!(" COLLATE {}", quote(collation))));
        let order = KeyOrder::of_index(terms.collect());
        Ok(Self { conn, table, columns, key, filter: source_column.map(|column| (column, source_name)), order })
    }

    /// Selects the compared rows.
    fn rows(&self) -> RowSelection {
        let filter = self.filter.map_or("1".into(), |(column, _)| format!("{} = ?1", quote(column)));
        let values = Vec::from_iter(self.filter.map(|(_, value)| OwnedValue::text(value.as_bytes())));
        RowSelection::new(format!("FROM {} AS x WHERE {filter}", quote(self.table)), values)
    }

    /// Prepares a query whose parameters are the filter's value, if any, and then those of `conditions`.
    fn select(&self, output: &str, conditions: impl Iterator<Item = String>) -> rusqlite::Result<Statement<'a>> {
        let conditions: String = conditions.map(|condition| format!(" AND {condition}")).collect();
        self.conn.prepare(&format!("SELECT {output} {}{conditions}", self.rows().sql()))
    }

    fn query<'s, 'v>(
        &'v self,
        statement: &'s mut Statement<'_>,
        values: impl Iterator<Item = ValueRef<'v>>,
    ) -> rusqlite::Result<Rows<'s>> {
        let filter = self.filter.map(|(_, value)| ValueRef::from(value));
        statement.query(params_from_iter(filter.into_iter().chain(values).map(ToSqlOutput::Borrowed)))
    }

    fn output(&self) -> String {
        self.columns.iter().map(|name| quote(name)).collect::<Vec<_>>().join(", ")
    }

    fn count(&self) -> rusqlite::Result<u64> {
        let mut count = self.select("count(*)", std::iter::empty())?;
        let values = params_from_iter(self.filter.map(|(_, value)| value));
        count.query_row(values, |row| row.get(0).map(i64::unsigned_abs))
    }

    /// Calls `visit` with each row in a page of this side, and the row of `other` that has its key. Returns the cursor of
    /// the next page, if there is one.
    fn look_up_rows(
        &self,
        other: &Side<'_>,
        page: Page<'_>,
        mut visit: impl FnMut(&Row<'_>, Option<&Row<'_>>),
    ) -> rusqlite::Result<Option<Vec<OwnedValue>>> {
        let is_equal = |(at, collation): &(usize, String)| {
            format!("{} = ? COLLATE {}", quote(other.columns[*at]), quote(collation))
        };
        let mut lookup = other.select(&other.output(), other.key.iter().map(is_equal))?;
        let mut look_up = |row: &Row<'_>| -> rusqlite::Result<()> {
            let key = self.key.iter().map(|(at, _)| row.get_ref_unwrap(*at));
            visit(row, other.query(&mut lookup, key)?.next()?);
            Ok(())
        };
        let Page::Part { after, rows } = page else {
            let mut scan = self.select(&self.output(), std::iter::empty())?;
            let mut rows = self.query(&mut scan, std::iter::empty())?;
            while let Some(row) = rows.next()? {
                look_up(row)?;
            }
            return Ok(None);
        };
        // A page that sorts the whole table takes no less time if it is smaller.
        let limit = if self.order.scans_table() { PAGE_ROWS } else { rows };
        let output = format!("{}, {}", self.output(), self.order.column_list());
        let mut count = 0;
        self.order.ranges(self.conn, self.rows(), after).find_map(&output, None, |row| {
            look_up(row)?;
            count += 1;
            let cursor = self.columns.len()..self.columns.len() + self.order.columns.len();
            // No row compares as greater than NULL.
            if count >= limit && cursor.clone().all(|at| row.get_ref_unwrap(at) != ValueRef::Null) {
                return cursor.map(|at| row.get(at)).collect::<rusqlite::Result<_>>().map(Some);
            }
            Ok(None)
        })
    }
}

/// Formats a value as SQL. A long one is cut, and followed by its size. A secret is not shown.
fn literal(value: ValueRef<'_>) -> String {
    if value.as_bytes().is_ok_and(contains_secret) {
        return "a likely secret".into();
    }
    let (text, bytes) = match value {
        ValueRef::Null => return "NULL".into(),
        ValueRef::Integer(number) => return number.to_string(),
        ValueRef::Real(number) if number.is_infinite() => return format!("{}e999", 9.0 * number.signum()),
        ValueRef::Real(number) => return format!("{number:?}"),
        ValueRef::Text(bytes) => {
            let start = lossy(&bytes[..bytes.len().min(SHOWN_BYTES)]);
            (format!("'{}'", start.replace('\'', "''")), bytes.len())
        }
        ValueRef::Blob(bytes) => {
            let digits = HEXLOWER.encode(&bytes[..bytes.len().min(SHOWN_BYTES)]);
            (format!("x'{digits}'"), bytes.len())
        }
    };
    if bytes > SHOWN_BYTES { format!("{text}... ({bytes} bytes)") } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_does_not_show_a_secret() {
        assert!(literal("$1$hiddenhi$hiddenhiddenhiddenhidd".into()).starts_with("a likely secret"));
    }
}
