//! An application's table as a query sees it: its columns and its indexes.

use rusqlite::Connection;

use super::STEP;
use crate::capture::common::key;
use crate::capture::common::secrets::rows::RowRules;
use crate::sqlite::affinity::Affinity;
use crate::sqlite::error::{Result, Step};
use crate::sqlite::sql_text::quote;
use crate::sqlite::statements::CachedStatements;
use crate::sqlite::table_info::{self, TableInfo};

#[derive(Debug)]
pub(crate) struct Table {
    pub(crate) name: String,
    /// The declared columns, and then the rowid if the table has one.
    pub(super) columns: Vec<Column>,
    /// The position of the rowid in `columns`.
    pub(super) rowid: Option<usize>,
    pub(super) indexes: Vec<Index>,
    /// The columns by which SQLite stores the rows.
    pub(super) order: Vec<usize>,
}

#[derive(Debug)]
pub(super) struct Column {
    pub(crate) name: String,
    pub(super) affinity: Affinity,
    pub(super) collation: String,
}

#[derive(Debug)]
pub(super) struct Index {
    /// The indexed columns that precede the first expression in the index. Never empty.
    pub(super) columns: Vec<usize>,
    pub(super) is_unique: bool,
}

impl Column {
    pub(super) fn has_builtin_collation(&self) -> bool {
        ["BINARY", "NOCASE", "RTRIM"].iter().any(|name| self.collation.eq_ignore_ascii_case(name))
    }
}

impl Table {
    pub(crate) fn read(conn: &Connection, info: &TableInfo) -> Result<Self> {
        const INDEXED: &str = "SELECT cid FROM pragma_index_info(?1) ORDER BY seqno";
        let name = info.name.as_str();
        let declared = table_info::columns(conn, name).step(STEP)?;
        let indexes = table_info::indexes(conn, name).step(STEP)?;
        let mut table =
            Self { name: name.into(), columns: Vec::new(), rowid: None, indexes: Vec::new(), order: Vec::new() };
        for column in &declared {
            let (_, collation, ..) = conn.column_metadata(Some("main"), name, column.name.as_str()).step(STEP)?;
            table.columns.push(Column {
                name: column.name.clone(),
                affinity: Affinity::of(&column.declared, info.is_strict),
                collation: collation.map_or("BINARY".into(), |name| name.to_string_lossy().into_owned()),
            });
        }
        if !info.is_without_rowid
            && let Some(rowid) = key::rowid_name(&declared)
        {
            table.rowid = Some(declared.len());
            table.order.push(declared.len());
            table.columns.push(Column { name: rowid.into(), affinity: Affinity::Numeric, collation: "BINARY".into() });
        }
        for position in table_info::rowid_alias(&declared, &indexes).into_iter().chain(table.rowid) {
            table.indexes.push(Index { columns: vec![position], is_unique: true });
        }
        for index in &indexes {
            let terms: Vec<i64> = conn.fetch_all(INDEXED, [&index.name], |row| row.get(0)).step(STEP)?;
            let columns = Vec::from_iter(terms.iter().map_while(|term| usize::try_from(*term).ok()));
            if index.is_primary && table.rowid.is_none() {
                table.order.clone_from(&columns);
            }
            let is_unique = index.is_unique && !index.is_partial && columns.len() == terms.len();
            if !columns.is_empty() {
                table.indexes.push(Index { columns, is_unique });
            }
        }
        Ok(table)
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
            let collation = if column.has_builtin_collation() { &column.collation } else { "BINARY" };
            format!("{} {declared} COLLATE {collation}", quote(&column.name))
        };
        let columns = Vec::from_iter(self.columns[..self.width()].iter().map(declare));
        format!("CREATE TABLE x ({})", columns.join(", "))
    }
}
