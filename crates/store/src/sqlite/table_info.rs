//! Reads the definition of a table from SQLite's pragmas.

use rusqlite::{Connection, Result, Row};

use super::statements::CachedStatements;

/// A table or a view of the main schema.
#[derive(Debug)]
pub struct TableInfo {
    /// The name as spelled in the schema.
    pub name: String,
    /// `table`, `view`, `virtual` or `shadow`.
    pub kind: String,
    pub is_without_rowid: bool,
    pub is_strict: bool,
}

#[derive(Debug)]
pub struct ColumnInfo {
    pub name: String,
    /// The declared type, or empty.
    pub declared: String,
    /// The position in the primary key from 1, or 0.
    pub pk: i64,
    pub is_not_null: bool,
    /// The expression of its default.
    pub default: Option<String>,
    pub is_generated: bool,
    /// It is generated and `STORED`.
    pub is_stored: bool,
}

/// An `INTEGER PRIMARY KEY` has no index.
#[derive(Debug)]
pub struct IndexInfo {
    pub name: String,
    pub is_unique: bool,
    pub is_primary: bool,
    pub is_partial: bool,
}

impl TableInfo {
    /// Returns `None` if there is no table or view of this name, in any case.
    pub fn read(conn: &Connection, name: &str) -> Result<Option<Self>> {
        const SQL: &str =
            "SELECT name, type, wr, strict FROM pragma_table_list WHERE schema = 'main' AND name = ?1 COLLATE NOCASE";
        conn.fetch_optional(SQL, [name], |row| {
            Ok(Self { name: row.get(0)?, kind: row.get(1)?, is_without_rowid: row.get(2)?, is_strict: row.get(3)? })
        })
    }

    pub fn is_ordinary(&self) -> bool {
        self.kind == "table"
    }

    /// Returns the `CREATE TABLE` statement.
    pub fn sql(&self, conn: &Connection) -> Result<String> {
        conn.fetch_one("SELECT sql FROM sqlite_master WHERE type = 'table' AND name = ?1", [&self.name], |row| {
            row.get(0)
        })
    }
}

/// Returns the columns in their order, without the hidden ones of a virtual table.
pub fn columns(conn: &Connection, table: &str) -> Result<Vec<ColumnInfo>> {
    const SQL: &str = r#"SELECT name, type, pk, "notnull", dflt_value, hidden > 1, hidden = 3
        FROM pragma_table_xinfo(?1) WHERE hidden <> 1 ORDER BY cid"#;
    conn.fetch_all(SQL, [table], |row| {
        Ok(ColumnInfo {
            name: row.get(0)?,
            declared: row.get(1)?,
            pk: row.get(2)?,
            is_not_null: row.get(3)?,
            default: row.get(4)?,
            is_generated: row.get(5)?,
            is_stored: row.get(6)?,
        })
    })
}

/// Returns whether every SQLite has this collation. Others exist only in the application's process.
pub fn is_builtin_collation(name: &str) -> bool {
    ["BINARY", "NOCASE", "RTRIM"].iter().any(|builtin| builtin.eq_ignore_ascii_case(name))
}

/// Returns the indexes in the order in which SQLite checks them.
pub fn indexes(conn: &Connection, table: &str) -> Result<Vec<IndexInfo>> {
    const SQL: &str = r#"SELECT name, "unique", origin = 'pk', partial FROM pragma_index_list(?1)"#;
    conn.fetch_all(SQL, [table], |row| {
        Ok(IndexInfo { name: row.get(0)?, is_unique: row.get(1)?, is_primary: row.get(2)?, is_partial: row.get(3)? })
    })
}

/// Returns the position of the `INTEGER PRIMARY KEY`, which is an alias of the rowid.
pub fn rowid_alias(columns: &[ColumnInfo], indexes: &[IndexInfo]) -> Option<usize> {
    // Any other primary key has an index.
    if indexes.iter().any(|index| index.is_primary) { None } else { columns.iter().position(|column| column.pk > 0) }
}

impl IndexInfo {
    /// Returns the `CREATE INDEX` statement, which costs a scan of the schema. The index of a constraint has none.
    pub fn sql(&self, conn: &Connection) -> Result<Option<String>> {
        const SQL: &str = "SELECT sql FROM sqlite_master WHERE type = 'index' AND name = ?1";
        Ok(conn.fetch_optional(SQL, [&self.name], |row| row.get(0))?.flatten())
    }

    /// Returns the name and the collation of each column. `None` for a partial index, or one with an expression.
    pub fn plain_columns(&self, conn: &Connection) -> Result<Option<Vec<(String, String)>>> {
        const SQL: &str = "SELECT name, coalesce(coll, 'BINARY') FROM pragma_index_xinfo(?1) WHERE key ORDER BY seqno";
        if self.is_partial {
            return Ok(None);
        }
        // An expression has no name.
        let read = |row: &Row<'_>| Ok(row.get::<_, Option<String>>(0)?.zip(row.get(1)?));
        Ok(conn.fetch_all(SQL, [&self.name], read)?.into_iter().collect())
    }
}
