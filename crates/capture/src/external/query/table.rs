//! An application's table as a query sees it: its columns and its indexes.

use rusqlite::Connection;

use super::{STEP, text};
use crate::common::key;
use crate::common::secrets::rows::RowRules;
use outboxd_store::sqlite::affinity::Affinity;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::table_info::{self, IndexInfo, TableInfo, is_builtin_collation};

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) name: String,
    /// The declared columns, and then the rowid if the table has one.
    pub(super) columns: Vec<Column>,
    /// The position of the rowid in `columns`.
    pub(super) rowid: Option<usize>,
    /// The position of the `INTEGER PRIMARY KEY`.
    rowid_alias: Option<usize>,
    pub(super) indexes: Vec<Index>,
    /// The columns by which SQLite stores the rows.
    pub(super) order: Vec<usize>,
}

#[derive(Debug)]
pub(super) struct Column {
    pub(crate) name: String,
    pub(super) affinity: Affinity,
    pub(super) collation: String,
    pub(super) is_generated: bool,
    is_not_null: bool,
}

/// A column by which rows are sorted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SortKey {
    pub(super) column: usize,
    pub(super) collation: String,
    pub(super) is_descending: bool,
}

#[derive(Debug)]
pub(super) struct Index {
    /// The indexed columns that precede the first expression in the index. Never empty.
    pub(super) columns: Vec<usize>,
    pub(super) is_unique: bool,
    /// The order of its entries, up to the first expression or custom collation. It continues with the rowid or the
    /// primary key. Empty for a partial index with a condition other than `nulls`, which a lookup cannot rely on.
    pub(super) order: Vec<SortKey>,
    /// The index has only the rows in which these columns are NULL.
    pub(super) nulls: Vec<usize>,
}

impl Table {
    pub(crate) fn read(conn: &Connection, info: &TableInfo) -> Result<Self> {
        const INDEXED: &str = "SELECT cid FROM pragma_index_info(?1) ORDER BY seqno";
        let name = info.name.as_str();
        let declared = table_info::columns(conn, name).step(STEP)?;
        let indexes = table_info::indexes(conn, name).step(STEP)?;
        let rowid_alias = table_info::rowid_alias(&declared, &indexes);
        let mut table = Self {
            name: name.into(),
            columns: Vec::new(),
            rowid: None,
            rowid_alias,
            indexes: Vec::new(),
            order: Vec::new(),
        };
        for column in &declared {
            let (_, collation, ..) = conn.column_metadata(Some("main"), name, column.name.as_str()).step(STEP)?;
            table.columns.push(Column {
                name: column.name.clone(),
                affinity: Affinity::of(&column.declared, info.is_strict),
                collation: collation.map_or("BINARY".into(), |name| name.to_string_lossy().into_owned()),
                is_generated: column.is_generated,
                is_not_null: column.is_not_null || rowid_alias == Some(table.columns.len()),
            });
        }
        if !info.is_without_rowid
            && let Some(rowid) = key::rowid_name(&declared)
        {
            table.rowid = Some(declared.len());
            table.order.push(declared.len());
            table.columns.push(Column {
                name: rowid.into(),
                affinity: Affinity::Numeric,
                collation: "BINARY".into(),
                is_generated: false,
                is_not_null: true,
            });
        }
        for position in rowid_alias.into_iter().chain(table.rowid) {
            let order = vec![table.ascending(position)];
            table.indexes.push(Index { columns: vec![position], is_unique: true, order, nulls: Vec::new() });
        }
        for index in &indexes {
            let terms: Vec<i64> = conn.fetch_all(INDEXED, [&index.name], |row| row.get(0)).step(STEP)?;
            let columns = Vec::from_iter(terms.iter().map_while(|term| usize::try_from(*term).ok()));
            if index.is_primary && table.rowid.is_none() {
                table.order.clone_from(&columns);
            }
            let is_unique = index.is_unique && !index.is_partial && columns.len() == terms.len();
            if !columns.is_empty() {
                let (order, nulls) = match table.read_condition(conn, index)? {
                    Some(nulls) => (table.read_order(conn, index)?, nulls),
                    None => (Vec::new(), Vec::new()),
                };
                table.indexes.push(Index { columns, is_unique, order, nulls });
            }
        }
        Ok(table)
    }

    /// Returns the columns that an index requires to be NULL, or `None` if it has another condition.
    fn read_condition(&self, conn: &Connection, index: &IndexInfo) -> Result<Option<Vec<usize>>> {
        const SQL: &str = "SELECT sql FROM sqlite_master WHERE type = 'index' AND name = ?1";
        if !index.is_partial {
            return Ok(Some(Vec::new()));
        }
        let sql: String = conn.fetch_one(SQL, [&index.name], |row| row.get(0)).step(STEP)?;
        Ok(text::required_nulls(&sql).and_then(|names| names.iter().map(|name| self.position(name)).collect()))
    }

    fn read_order(&self, conn: &Connection, index: &IndexInfo) -> Result<Vec<SortKey>> {
        const SQL: &str = "SELECT cid, coll, desc FROM pragma_index_xinfo(?1) WHERE key OR ?2 ORDER BY seqno";
        const ROWID: i64 = -1;
        // The further columns of this index are the contents of the table, and not a reference to its row.
        let is_table = index.is_primary && self.rowid.is_none();
        let entries: Vec<(i64, String, bool)> =
            conn.fetch_all(SQL, (&index.name, !is_table), |row| row.try_into()).step(STEP)?;
        let sort_key = |(id, collation, is_descending): (i64, String, bool)| {
            let column = if id == ROWID { self.rowid? } else { usize::try_from(id).ok()? };
            is_builtin_collation(&collation).then_some(SortKey { column, collation, is_descending })
        };
        Ok(entries.into_iter().map_while(sort_key).collect())
    }

    pub(super) fn ascending(&self, column: usize) -> SortKey {
        SortKey { column, collation: self.columns[column].collation.clone(), is_descending: false }
    }

    /// Returns whether `key` compares this column by this collation. The rowid and its alias are one column.
    pub(super) fn sorts_by(&self, key: &SortKey, column: usize, collation: &str) -> bool {
        let is_rowid = |column| [self.rowid, self.rowid_alias].contains(&Some(column));
        let is_same_column = key.column == column || is_rowid(key.column) && is_rowid(column);
        is_same_column && key.collation.eq_ignore_ascii_case(collation)
    }

    /// Returns the number of columns without the rowid.
    pub(super) fn width(&self) -> usize {
        self.rowid.unwrap_or(self.columns.len())
    }

    pub(crate) fn position(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name.eq_ignore_ascii_case(name))
    }

    pub(super) fn names(&self, positions: &[usize]) -> Vec<String> {
        positions.iter().map(|position| self.columns[*position].name.clone()).collect()
    }

    /// Returns the further columns that `rules` need in order to judge the `used` columns.
    pub(super) fn name_positions(&self, rules: &RowRules, used: &[usize]) -> Vec<usize> {
        let names = rules.names_for(&self.names(used)).iter().filter_map(|name| self.position(name));
        names.filter(|position| !used.contains(position)).collect()
    }

    /// Returns the SQL that refers to a column, in a statement where the table has the alias `x`.
    pub(super) fn reference(&self, position: usize) -> String {
        format!("x.{}", quote(&self.columns[position].name))
    }

    pub(super) fn references(&self, positions: &[usize]) -> String {
        Vec::from_iter(positions.iter().map(|position| self.reference(*position))).join(", ")
    }

    /// Returns the definition of a virtual table whose values compare like those of this table.
    pub(super) fn declaration(&self) -> String {
        let declare = |column: &Column| {
            let declared = match column.affinity {
                Affinity::Text => "TEXT",
                Affinity::Numeric => "NUMERIC",
                Affinity::Real => "REAL",
                Affinity::None => "BLOB",
            };
            // BINARY is only a placeholder here, because a query that reads a column with a custom collation is
            // refused.
            let collation = if is_builtin_collation(&column.collation) { &column.collation } else { "BINARY" };
            // SQLite asks for the order that `min()` needs only if the column cannot be NULL.
            let constraint = if column.is_not_null { "NOT NULL" } else { "" };
            format!("{} {declared} COLLATE {collation} {constraint}", quote(&column.name))
        };
        let columns = Vec::from_iter(self.columns[..self.width()].iter().map(declare));
        format!("CREATE TABLE x ({})", columns.join(", "))
    }
}
