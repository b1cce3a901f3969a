//! The virtual tables on which a query runs. They record SQLite's lookups, and get their rows from a [`RowSource`].

#![allow(unsafe_code, reason = "rusqlite's traits for virtual tables are unsafe to implement")]

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ffi::{CStr, CString, c_int};
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::types::ValueRef;
use rusqlite::vtab::IndexConstraintOp::{SQLITE_INDEX_CONSTRAINT_EQ, SQLITE_INDEX_CONSTRAINT_IS};
use rusqlite::vtab::{
    Context, CreateVTab, Filters, IndexInfo, Module, VTab, VTabConnection, VTabCursor, VTabKind, sqlite3_vtab,
    sqlite3_vtab_cursor,
};
use rusqlite::{Connection, Error, Result};

use super::lookup::{self, Lookup, Offer, Term};
use super::table::Table;
use crate::capture::external::log::row;
use crate::sqlite::sql_text::quote;
use crate::sqlite::sql_value::OwnedValue;

/// Returns the rows of a lookup, given its number and the values of its terms.
pub(super) type RowSource<'a> = &'a (dyn Fn(usize, &[ValueRef<'_>]) -> Result<Rows> + 'a);

// The row source is a thread-local, because a virtual table outlives each snapshot that it reads and so cannot hold a
// reference to a snapshot.
scoped_tls_hkt::scoped_thread_local!(static SOURCE: for<'a> RowSource<'a>);

/// Runs `job`, whose statements get their rows from `source`.
pub(super) fn with_source<T>(source: RowSource<'_>, job: impl FnOnce() -> T) -> T {
    SOURCE.set(source, job)
}

/// The result of a lookup.
#[derive(Debug, Default)]
pub(super) struct Rows {
    /// The positions in the table of the columns that were read, in ascending order.
    pub(crate) columns: Arc<[usize]>,
    /// The values of all rows, row by row.
    pub(crate) values: Vec<OwnedValue>,
    /// The indexes of the `values` that are secrets. A lookup can return rows that the query then rejects, so a
    /// document fails only when SQLite asks for such a value.
    pub(super) secrets: BTreeSet<usize>,
}

/// The tables of one connection, and what SQLite's planner has asked of them.
#[derive(Debug)]
pub(super) struct Catalog {
    pub(crate) tables: Vec<Table>,
    /// Each lookup that the planner has considered. The *number* of a lookup is its index in this list.
    pub(super) lookups: Mutex<Vec<Lookup>>,
    /// Each text that a column was compared with: the table, the column and the text.
    pub(super) literals: Mutex<Vec<(usize, usize, String)>>,
}

/// Creates a virtual table for each of `tables`.
pub(super) fn create(conn: &Connection, tables: Vec<Table>) -> Result<Arc<Catalog>> {
    const MODULE: Module<'_, VirtualTable> = Module::read_only_module();
    let catalog = Arc::new(Catalog { tables, lookups: Mutex::default(), literals: Mutex::default() });
    conn.create_module("outboxd_table", &MODULE, Some(catalog.clone()))?;
    for table in &catalog.tables {
        conn.execute_batch(&format!("CREATE VIRTUAL TABLE {} USING outboxd_table", quote(&table.name)))?;
    }
    Ok(catalog)
}

#[repr(C)]
struct VirtualTable {
    base: sqlite3_vtab,
    catalog: Arc<Catalog>,
    index: usize,
}

impl VirtualTable {
    fn table(&self) -> &Table {
        &self.catalog.tables[self.index]
    }

    fn offers(&self, info: &IndexInfo) -> Result<Vec<Offer>> {
        let mut offers = Vec::new();
        for (number, constraint) in info.constraints().enumerate() {
            let matches_null = constraint.operator() == SQLITE_INDEX_CONSTRAINT_IS;
            let is_equality = matches_null || constraint.operator() == SQLITE_INDEX_CONSTRAINT_EQ;
            if !is_equality || !constraint.is_usable() {
                continue;
            }
            let Some(column) = usize::try_from(constraint.column()).ok().or(self.table().rowid) else { continue };
            let constant = info.rhs_value(number)?;
            if let Some(text) = constant.as_ref().and_then(|value| value.as_str().ok()) {
                self.catalog.literals.lock().push((self.index, column, text.into()));
            }
            offers.push(Offer {
                term: Term { column, collation: info.collation(number)?.into(), matches_null },
                constraint: number,
                is_list: info.is_in_constraint(number)?,
                is_constant: constant.is_some(),
            });
        }
        Ok(offers)
    }

    fn number_of(&self, lookup: Lookup) -> usize {
        let mut lookups = self.catalog.lookups.lock();
        if let Some(number) = lookups.iter().position(|known| *known == lookup) {
            return number;
        }
        lookups.push(lookup);
        lookups.len() - 1
    }
}

// SAFETY: The struct is `repr(C)`, and its first field is the `sqlite3_vtab`.
unsafe impl<'vtab> VTab<'vtab> for VirtualTable {
    type Aux = Arc<Catalog>;
    type Cursor = Cursor<'vtab>;

    fn connect(
        _: &mut VTabConnection,
        catalog: Option<&Arc<Catalog>>,
        _module: &[u8],
        _database: &[u8],
        name: &[u8],
        _arguments: &[&[u8]],
    ) -> Result<(Cow<'static, CStr>, Self)> {
        let unknown = || Error::ModuleError("the application has no such table".into());
        let catalog = catalog.ok_or_else(unknown)?.clone();
        let index = catalog.tables.iter().position(|table| table.name.as_bytes() == name).ok_or_else(unknown)?;
        let declaration = CString::new(catalog.tables[index].declaration())?;
        Ok((declaration.into(), Self { base: sqlite3_vtab::default(), catalog, index }))
    }

    fn best_index(&self, info: &mut IndexInfo) -> Result<bool> {
        let (chosen, rows) = lookup::choose(self.table(), self.offers(info)?);
        for (argument, offer) in (1..).zip(&chosen) {
            info.constraint_usage(offer.constraint).set_argv_index(argument);
        }
        // In SQLite's mask of used columns, bit 63 stands for column 63 and all later columns.
        let is_used = |column: &usize| info.col_used() >> column.min(&63) & 1 == 1;
        let used = (0..self.table().width()).filter(is_used).collect();
        let terms = chosen.into_iter().map(|offer| offer.term).collect();
        let number = self.number_of(Lookup { table: self.index, terms, used, is_broad: rows >= lookup::BROAD_ROWS });
        info.set_idx_num(number as c_int);
        // EXPLAIN shows this text, which tells which lookups the planner has chosen.
        info.set_idx_str(&number.to_string());
        info.set_estimated_rows(rows);
        info.set_estimated_cost(rows as f64);
        Ok(true)
    }

    fn open(&'vtab mut self) -> Result<Cursor<'vtab>> {
        Ok(Cursor { base: sqlite3_vtab_cursor::default(), table: self.table(), rows: Rows::default(), start: 0 })
    }
}

impl CreateVTab<'_> for VirtualTable {
    const KIND: VTabKind = VTabKind::Default;
}

#[repr(C)]
struct Cursor<'vtab> {
    base: sqlite3_vtab_cursor,
    table: &'vtab Table,
    rows: Rows,
    /// The index of the current row's first value.
    start: usize,
}

impl Cursor<'_> {
    fn value(&self, column: usize) -> &OwnedValue {
        self.index_of(column).and_then(|index| self.rows.values.get(index)).unwrap_or(&OwnedValue::Null)
    }

    fn index_of(&self, column: usize) -> Option<usize> {
        self.rows.columns.binary_search(&column).ok().map(|place| self.start + place)
    }

    fn is_secret(&self, column: usize) -> bool {
        !self.rows.secrets.is_empty() && self.index_of(column).is_some_and(|index| self.rows.secrets.contains(&index))
    }
}

// SAFETY: The struct is `repr(C)`, and its first field is the `sqlite3_vtab_cursor`.
unsafe impl VTabCursor for Cursor<'_> {
    fn filter(&mut self, number: c_int, _: Option<&str>, arguments: &Filters<'_>) -> Result<()> {
        let values = Vec::from_iter(arguments.iter());
        self.rows = SOURCE.with(|source| source(number as usize, &values))?;
        self.start = 0;
        Ok(())
    }

    fn next(&mut self) -> Result<()> {
        self.start += self.rows.columns.len();
        Ok(())
    }

    fn eof(&self) -> bool {
        self.start >= self.rows.values.len()
    }

    fn column(&self, context: &mut Context, column: c_int) -> Result<()> {
        let column = column as usize;
        if self.is_secret(column) {
            let name = format!("{}.{}", self.table.name, self.table.columns[column].name);
            return Err(Error::ModuleError(format!(
                "a value of {name} looks like a secret; change the row, leave the row out of the query, or add {name:?} \
                 to include in the [[capture.query]]"
            )));
        }
        context.set_result(self.value(column))
    }

    /// SQLite needs an id for each row to merge the lookups of an OR, so a row without a rowid gets the hash of its key.
    fn rowid(&self) -> Result<i64> {
        if let Some(OwnedValue::Integer(rowid)) = self.table.rowid.map(|column| self.value(column)) {
            return Ok(*rowid);
        }
        Ok(row::hash_in_order(self.table.order.iter().map(|column| self.value(*column).as_value())))
    }
}
