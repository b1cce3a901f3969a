//! The virtual tables on which a query runs. They record SQLite's lookups, and get their rows from a [`RowSource`].

#![allow(unsafe_code, reason = "rusqlite's traits for virtual tables are unsafe to implement")]

use std::borrow::Cow;
use std::ffi::{CStr, CString, c_int};
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::types::ValueRef;
use rusqlite::vtab::IndexConstraintOp::{
    SQLITE_INDEX_CONSTRAINT_EQ, SQLITE_INDEX_CONSTRAINT_IS, SQLITE_INDEX_CONSTRAINT_ISNULL,
};
use rusqlite::vtab::{
    Context, CreateVTab, DistinctMode, Filters, IndexInfo, Module, VTab, VTabConnection, VTabCursor, VTabKind,
    sqlite3_vtab, sqlite3_vtab_cursor,
};
use rusqlite::{Connection, Error, Result};

use super::lookup::{self, Lookup, Offer, Operand, Term};
use super::order::Order;
use super::table::{SortKey, Table};
use crate::external::log::row;
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::sql_value::OwnedValue;

/// Performs lookups. It reads a row only when SQLite asks for the row.
pub(super) trait RowSource {
    /// Begins the lookup with this number. The arguments are the values of its terms, then a NULL for each `IS NULL`.
    fn open(&self, number: usize, arguments: &[ValueRef<'_>]) -> Result<Handle>;

    /// Replaces `row` with the lookup's next row. Returns false at the end, after which the lookup must be closed.
    fn next(&self, handle: &Handle, row: &mut CurrentRow) -> Result<bool>;

    fn close(&self, handle: Handle);
}

/// Identifies an open lookup to its [`RowSource`].
#[derive(Debug)]
pub(super) struct Handle(pub(super) usize);

// The row source is a thread-local, because a virtual table outlives each snapshot that it reads and so cannot hold a
// reference to a snapshot.
scoped_tls_hkt::scoped_thread_local!(static SOURCE: for<'a> &'a (dyn RowSource + 'a));

/// Runs `job`, whose statements get their rows from `source`.
pub(super) fn with_source<T>(source: &dyn RowSource, job: impl FnOnce() -> T) -> T {
    SOURCE.set(source, job)
}

/// The last row that a lookup has returned.
#[derive(Debug, Default)]
pub(super) struct CurrentRow {
    /// The positions in the table of the columns that were read, in ascending order.
    pub(crate) columns: Arc<[usize]>,
    pub(crate) values: Vec<OwnedValue>,
    /// The indexes of the `values` that are secrets. A lookup can return rows that the query then rejects, so a
    /// document fails only when SQLite asks for such a value.
    pub(super) secrets: Vec<usize>,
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
            let Some(column) = self.position(constraint.column()) else { continue };
            let constant = info.rhs_value(number)?;
            if let Some(text) = constant.as_ref().and_then(|value| value.as_str().ok()) {
                self.catalog.literals.lock().push((self.index, column, text.into()));
            }
            let operand = match constant {
                _ if info.is_in_constraint(number)? => Operand::List,
                Some(_) => Operand::Constant,
                None => Operand::Variable,
            };
            let term = Term { column, collation: info.collation(number)?.into(), matches_null, operand };
            offers.push(Offer { term, constraint: number });
        }
        Ok(offers)
    }

    fn null_offers(&self, info: &IndexInfo) -> Vec<Offer> {
        let mut offers = Vec::new();
        for (number, constraint) in info.constraints().enumerate() {
            if constraint.operator() != SQLITE_INDEX_CONSTRAINT_ISNULL || !constraint.is_usable() {
                continue;
            }
            let Some(column) = self.position(constraint.column()) else { continue };
            let collation = self.table().columns[column].collation.clone();
            let term = Term { column, collation, matches_null: true, operand: Operand::Null };
            offers.push(Offer { term, constraint: number });
        }
        offers
    }

    /// Returns the query's ORDER BY, if it has only columns of this table. SQLite presents GROUP BY and DISTINCT in the
    /// same way, but they must not change the order in which an aggregate function gets its rows.
    fn order_by(&self, info: &IndexInfo) -> Option<Vec<SortKey>> {
        if info.num_of_order_by() == 0 || info.distinct() != DistinctMode::Ordered {
            return None;
        }
        let mut keys = Vec::new();
        for term in info.order_bys() {
            let key = self.table().ascending(self.position(term.column())?);
            keys.push(SortKey { is_descending: term.is_order_by_desc(), ..key });
        }
        Some(keys)
    }

    /// Converts SQLite's number of a column, which is negative for the rowid.
    fn position(&self, column: c_int) -> Option<usize> {
        usize::try_from(column).ok().or(self.table().rowid)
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
        // `IS NULL` has no value, but only an argument shows SQLite that the plan relies on a term. Without one, a term
        // in the ON clause of a LEFT JOIN would remove rows of the left table.
        let nulls = self.null_offers(info);
        for (argument, offer) in (1..).zip(chosen.iter().chain(&nulls)) {
            info.constraint_usage(offer.constraint).set_argv_index(argument);
        }
        // In SQLite's mask of used columns, bit 63 stands for column 63 and all later columns.
        let is_used = |column: &usize| info.col_used() >> column.min(&63) & 1 == 1;
        let used = (0..self.table().width()).filter(is_used).collect();
        let terms = Vec::from_iter(chosen.into_iter().map(|offer| offer.term));
        let nulls = Vec::from_iter(nulls.into_iter().map(|offer| offer.term));
        let is_broad = rows >= lookup::BROAD_ROWS;
        let mut lookup = Lookup { table: self.index, terms, nulls, used, is_broad, ..Lookup::default() };
        lookup.order = Order::choose(self.table(), &lookup, &self.order_by(info).unwrap_or_default());
        // SQLite sorts all the same if a term has a list, or if this table is not the outermost loop.
        info.set_order_by_consumed(!lookup.order.requested.is_empty());
        let number = self.number_of(lookup);
        info.set_idx_num(number as c_int);
        // EXPLAIN shows this text, which tells which lookups the planner has chosen.
        info.set_idx_str(&number.to_string());
        info.set_estimated_rows(rows);
        info.set_estimated_cost(rows as f64);
        Ok(true)
    }

    fn open(&'vtab mut self) -> Result<Cursor<'vtab>> {
        Ok(Cursor {
            base: sqlite3_vtab_cursor::default(),
            table: self.table(),
            lookup: None,
            row: CurrentRow::default(),
        })
    }
}

impl CreateVTab<'_> for VirtualTable {
    const KIND: VTabKind = VTabKind::Default;
}

#[repr(C)]
struct Cursor<'vtab> {
    base: sqlite3_vtab_cursor,
    table: &'vtab Table,
    /// `None` after the last row.
    lookup: Option<Handle>,
    row: CurrentRow,
}

impl Cursor<'_> {
    fn value(&self, column: usize) -> &OwnedValue {
        self.index_of(column).and_then(|index| self.row.values.get(index)).unwrap_or(&OwnedValue::Null)
    }

    fn index_of(&self, column: usize) -> Option<usize> {
        self.row.columns.binary_search(&column).ok()
    }

    fn is_secret(&self, column: usize) -> bool {
        !self.row.secrets.is_empty() && self.index_of(column).is_some_and(|index| self.row.secrets.contains(&index))
    }

    fn close_lookup(&mut self) {
        if let Some(handle) = self.lookup.take() {
            SOURCE.with(|source| source.close(handle));
        }
    }
}

/// SQLite drops its cursors when their statement is reset, which happens inside [`with_source`].
impl Drop for Cursor<'_> {
    fn drop(&mut self) {
        self.close_lookup();
    }
}

// SAFETY: The struct is `repr(C)`, and its first field is the `sqlite3_vtab_cursor`.
unsafe impl VTabCursor for Cursor<'_> {
    fn filter(&mut self, number: c_int, _: Option<&str>, arguments: &Filters<'_>) -> Result<()> {
        let values = Vec::from_iter(arguments.iter());
        self.close_lookup();
        self.lookup = Some(SOURCE.with(|source| source.open(number as usize, &values))?);
        self.next()
    }

    fn next(&mut self) -> Result<()> {
        let Some(handle) = &self.lookup else { return Ok(()) };
        let has_row = SOURCE.with(|source| source.next(handle, &mut self.row))?;
        if !has_row {
            self.close_lookup();
        }
        Ok(())
    }

    fn eof(&self) -> bool {
        self.lookup.is_none()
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
