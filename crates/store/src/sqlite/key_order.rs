//! Reads a table in the ascending order of its key, from a cursor on, at a cost that does not depend on the table's size.
//!
//! `(a, b) > (?, ?) ORDER BY a, b` cannot do that with an index on `(a, b DESC)`: SQLite seeks only to `a`, and sorts all
//! rows that share its value. The rows after a cursor are therefore divided into ranges of two kinds:
//!
//! - `a = ? AND b > ?` fixes all columns but the last. SQLite walks the index, forwards or backwards.
//! - `a > ? AND a < ?` has at most [`SORTED_ROWS`] rows, which SQLite may sort.
//!
//! The order does not depend on the directions of the index, so a stored cursor stays valid if a migration changes them.

use rusqlite::{Connection, Result, Row, params_from_iter};

use super::sql_value::OwnedValue;
use super::statements::CachedStatements;

/// The most rows in a range that may need sorting.
const SORTED_ROWS: usize = 256;

/// The columns by which a table is read. A cursor has their values in the last row that was read, and is empty at first.
#[derive(Clone, Debug)]
pub struct KeyOrder {
    /// The SQL of each column, and its COLLATE clause or an empty string.
    pub columns: Vec<(String, String)>,
    /// How many of the first columns are the first columns of an index.
    pub indexed_columns: usize,
}

/// The clauses of a SELECT after its result columns, and the values of their numbered parameters.
#[derive(Clone, Debug)]
pub struct RowSelection {
    from_and_where: String,
    order_by: String,
    pub values: Vec<OwnedValue>,
}

impl RowSelection {
    /// Further conditions are appended to `from_and_where` with AND.
    pub fn new(from_and_where: String, values: Vec<OwnedValue>) -> Self {
        Self { from_and_where, order_by: String::new(), values }
    }

    #[must_use]
    pub fn and(mut self, condition: &str) -> Self {
        self.from_and_where += &format!(" AND {condition}");
        self
    }

    pub fn sql(&self) -> String {
        format!("{} {}", self.from_and_where, self.order_by)
    }

    /// Appends a condition that compares `columns` with `values`.
    fn restrict(&mut self, columns: &[(String, String)], operator: &str, values: &[OwnedValue]) {
        let mut parameters = Vec::new();
        for ((_, collate), value) in columns.iter().zip(values) {
            self.values.push(value.clone());
            // SQLite does not search an index for a row value whose columns have the COLLATE.
            parameters.push(format!("?{}{collate}", self.values.len()));
        }
        self.from_and_where += &format!(" AND ({}) {operator} ({})", list(columns), parameters.join(", "));
    }

    fn ordered_by(mut self, columns: &[(String, String)]) -> Self {
        let terms = Vec::from_iter(columns.iter().map(|(column, collate)| format!("{column}{collate}")));
        self.order_by = format!("ORDER BY {}", terms.join(", "));
        self
    }
}

fn list(columns: &[(String, String)]) -> String {
    Vec::from_iter(columns.iter().map(|(column, _)| column.as_str())).join(", ")
}

impl KeyOrder {
    /// Returns the order of an index with these columns.
    pub fn of_index(columns: Vec<(String, String)>) -> Self {
        Self { indexed_columns: columns.len(), columns }
    }

    /// Returns whether every read scans the whole table, however few rows it asks for.
    pub fn scans_table(&self) -> bool {
        self.indexed_columns == 0
    }

    /// Returns the result columns that make up a cursor.
    pub fn column_list(&self) -> String {
        list(&self.columns)
    }

    /// Restricts `rows` to those after a cursor, in no order. This is for counting them.
    pub fn all_after(&self, mut rows: RowSelection, cursor: &[OwnedValue]) -> RowSelection {
        if cursor.len() == self.columns.len() {
            rows.restrict(&self.columns, ">", cursor);
        }
        rows
    }

    /// Restricts a range to the rows up to and including this key.
    pub fn up_to(&self, mut range: RowSelection, last: &[OwnedValue]) -> RowSelection {
        // The plus signs keep SQLite from choosing this bound, or another index for it, over those of the range.
        let unindexed = self.columns.iter().map(|(column, collate)| (format!("+{column}"), collate.clone()));
        range.restrict(&Vec::from_iter(unindexed), "<=", last);
        range
    }

    /// Orders all `rows` in one statement. This is for checking that SQLite can compile the ranges.
    pub fn all_in_order(&self, rows: RowSelection) -> RowSelection {
        rows.ordered_by(&self.columns)
    }

    /// Divides the `rows` after a cursor into ranges, which must be read in one transaction. A cursor of other columns
    /// starts over.
    pub fn ranges<'a>(&'a self, conn: &'a Connection, rows: RowSelection, cursor: &[OwnedValue]) -> KeyRanges<'a> {
        let longest_prefix = self.indexed_columns.saturating_sub(1);
        let mut unread = Vec::new();
        if cursor.len() == self.columns.len() {
            for length in 0..longest_prefix {
                unread.push(UnreadRows { prefix: cursor[..length].into(), after: cursor[length..=length].into() });
            }
            let (prefix, after) = cursor.split_at(longest_prefix);
            unread.push(UnreadRows { prefix: prefix.into(), after: after.into() });
        } else {
            unread.push(UnreadRows::default());
        }
        KeyRanges { columns: &self.columns, longest_prefix, conn, rows, unread }
    }
}

/// The rows whose first columns equal `prefix`, and whose next columns are greater than `after`.
#[derive(Default)]
struct UnreadRows {
    prefix: Vec<OwnedValue>,
    after: Vec<OwnedValue>,
}

/// The result of [`KeyOrder::ranges`].
pub struct KeyRanges<'a> {
    columns: &'a [(String, String)],
    /// With this many columns fixed, the index has the rows in order.
    longest_prefix: usize,
    conn: &'a Connection,
    rows: RowSelection,
    /// The last element has the next rows.
    unread: Vec<UnreadRows>,
}

impl KeyRanges<'_> {
    /// Returns the next range with its ORDER BY clause, or `None` at the end of the table. A range may have no rows.
    pub fn next_range(&mut self) -> Result<Option<RowSelection>> {
        while let Some(unread) = self.unread.pop() {
            let mut range = self.select(&unread);
            let free_columns = &self.columns[unread.prefix.len()..];
            if unread.prefix.len() == self.longest_prefix {
                return Ok(Some(range.ordered_by(free_columns)));
            }
            // The first value is split off at once, because it may be NULL, which `<` would leave out.
            let is_start = unread.after.is_empty();
            let column = &free_columns[..1];
            if let Some(value) = self.value_at(&range, column, if is_start { 0 } else { SORTED_ROWS })? {
                let bound = vec![value];
                range.restrict(column, "<", &bound);
                let equal = UnreadRows { prefix: [&unread.prefix[..], &bound].concat(), after: Vec::new() };
                self.unread.push(UnreadRows { prefix: unread.prefix, after: bound });
                self.unread.push(equal);
            }
            if !is_start {
                return Ok(Some(range.ordered_by(free_columns)));
            }
        }
        Ok(None)
    }

    /// Runs `SELECT {output}` over the ranges, until `visit` returns a value for a row.
    ///
    /// `limit` is the most rows that `visit` takes, if that is known. It keeps sorting cheap if there is no index.
    pub fn find_map<T>(
        mut self,
        output: &str,
        limit: Option<usize>,
        mut visit: impl FnMut(&Row<'_>) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let limit = OwnedValue::Integer(limit.map_or(-1, |rows| rows as i64));
        while let Some(range) = self.next_range()? {
            let sql = format!("SELECT {output} {} LIMIT ?{}", range.sql(), range.values.len() + 1);
            let mut statement = self.conn.prepare_cached(&sql)?;
            let mut rows = statement.query(params_from_iter(range.values.iter().chain([&limit])))?;
            while let Some(row) = rows.next()? {
                if let Some(found) = visit(row)? {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    fn select(&self, UnreadRows { prefix, after }: &UnreadRows) -> RowSelection {
        let mut rows = self.rows.clone();
        for at in 0..prefix.len() {
            rows.restrict(&self.columns[at..=at], "IS", &prefix[at..=at]);
        }
        let bounded = &self.columns[prefix.len()..][..after.len()];
        match after[..] {
            [] => {}
            [OwnedValue::Null] => rows.from_and_where += &format!(" AND {} IS NOT NULL", list(bounded)),
            _ => rows.restrict(bounded, ">", after),
        }
        rows
    }

    /// Returns the value of one column after `offset` rows in its order, if there are more rows than that.
    fn value_at(&self, rows: &RowSelection, column: &[(String, String)], offset: usize) -> Result<Option<OwnedValue>> {
        let ordered = rows.clone().ordered_by(column);
        let sql = format!("SELECT {} {} LIMIT 1 OFFSET {offset}", list(column), ordered.sql());
        self.conn.fetch_optional(&sql, params_from_iter(ordered.values), |row| row.get(0))
    }
}

#[cfg(test)]
mod tests;
