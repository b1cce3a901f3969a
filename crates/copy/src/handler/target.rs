//! Reads the definition of the receiver's table, and refuses the tables that an event must not write.

use rusqlite::Connection;

use outboxd_capture::table::unknown_owner;
use outboxd_inbox::handlers::HandlerError;
use outboxd_store::schema::captures::{CAPTURE_TRIGGER_PREFIX, LOG_TRIGGER_PREFIX, captures_inbound, is_outboxd_table};
use outboxd_store::sqlite::affinity::Affinity;
use outboxd_store::sqlite::sql_text::{count_keyword, quote};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::table_info::{self, ColumnInfo, TableInfo};

/// A column of the receiver's table.
#[derive(Debug)]
pub(super) struct TargetColumn {
    pub(super) name: String,
    /// The declared type, in upper case.
    pub(super) declared: String,
    pub(super) affinity: Affinity,
    pub(super) is_primary: bool,
    pub(super) is_generated: bool,
    /// NOT NULL without a default.
    pub(super) is_required: bool,
    pub(super) allows_null: bool,
    /// The expression of its default.
    default: Option<String>,
}

impl TargetColumn {
    fn new(column: ColumnInfo, is_strict: bool) -> Self {
        let declared = column.declared.to_ascii_uppercase();
        Self {
            name: column.name,
            affinity: Affinity::of(&declared, is_strict),
            declared,
            is_primary: column.pk > 0,
            is_generated: column.is_generated,
            is_required: column.is_not_null && column.default.is_none(),
            allows_null: !column.is_not_null && column.pk == 0,
            default: column.default,
        }
    }

    /// Returns NULL if there is no default, or if the default needs a function that only the application has.
    pub(super) fn default_value(&self, conn: &Connection) -> OwnedValue {
        let select = format!("SELECT {}", self.default.as_deref().unwrap_or("NULL"));
        conn.fetch_one(&select, [], |row| row.get(0)).unwrap_or(OwnedValue::Null)
    }
}

/// The columns of a primary key or unique index, by position, with their collations. The rowid has no collation.
pub(super) type UniqueColumns = Vec<(usize, Option<String>)>;

/// An ordinary table of the application.
#[derive(Debug)]
pub(super) struct TargetTable {
    /// The name as spelled in the schema.
    pub(super) name: String,
    pub(super) columns: Vec<TargetColumn>,
    /// The unique constraints that are neither partial nor on expressions.
    pub(super) uniques: Vec<UniqueColumns>,
    /// The position of the `INTEGER PRIMARY KEY`.
    pub(super) rowid: Option<usize>,
    /// Whether a constraint has an ON CONFLICT clause.
    pub(super) has_conflict_clause: bool,
    pub(super) is_strict: bool,
    /// Whether a capture of either kind makes events of what a handler writes.
    pub(super) has_inbound_capture: bool,
    pub(super) has_external_capture: bool,
    /// Whether any capture has triggers on the table.
    pub(super) has_capture: bool,
}

impl TargetTable {
    /// Returns `None` if there is no table or view of this name.
    pub(super) fn read(conn: &Connection, name: &str) -> Result<Option<Self>, HandlerError> {
        const TRIGGERS: &str =
            "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE";
        let lowercase = name.to_ascii_lowercase();
        if is_outboxd_table(&lowercase) || lowercase.starts_with("sqlite_") {
            return Err(HandlerError::Failed(format!("the table {name:?} belongs to outboxd or SQLite")));
        }
        let Some(info) = TableInfo::read(conn, name)? else { return Ok(None) };
        let name = &info.name;
        if !info.is_ordinary() || unknown_owner(conn, &lowercase)?.is_some() {
            return Err(HandlerError::Blocked(format!(
                "{name:?} is a view, a virtual table or part of one; name an ordinary table with `table` in the handler"
            )));
        }
        let columns = table_info::columns(conn, name)?;
        let indexes = table_info::indexes(conn, name)?;
        let rowid = table_info::rowid_alias(&columns, &indexes);
        let mut uniques = Vec::from_iter(rowid.map(|position| vec![(position, None)]));
        let locate = |(name, collation): (String, String)| {
            let position = columns.iter().position(|column| column.name == name)?;
            Some((position, Some(collation)))
        };
        for index in indexes.iter().filter(|index| index.is_unique) {
            let Some(terms) = index.plain_columns(conn)? else { continue };
            uniques.extend(terms.into_iter().map(locate).collect::<Option<UniqueColumns>>());
        }
        let triggers: Vec<(String, String)> = conn.fetch_all(TRIGGERS, [name], |r| r.try_into())?;
        Ok(Some(Self {
            name: name.clone(),
            columns: columns.into_iter().map(|column| TargetColumn::new(column, info.is_strict)).collect(),
            uniques,
            rowid,
            has_conflict_clause: count_keyword(&info.sql(conn)?, "conflict") > 0,
            is_strict: info.is_strict,
            has_inbound_capture: triggers
                .iter()
                .any(|(name, sql)| name.starts_with(CAPTURE_TRIGGER_PREFIX) && captures_inbound(name, sql)),
            has_external_capture: triggers.iter().any(|(name, _)| name.starts_with(LOG_TRIGGER_PREFIX)),
            has_capture: triggers
                .iter()
                .any(|(name, _)| name.starts_with(CAPTURE_TRIGGER_PREFIX) || name.starts_with(LOG_TRIGGER_PREFIX)),
        }))
    }

    /// Returns the position of a column.
    pub(super) fn position(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name.eq_ignore_ascii_case(name))
    }

    /// Returns a column, unless the table lacks it or generates it.
    pub(super) fn stored_column(&self, name: &str) -> Option<&TargetColumn> {
        self.position(name).map(|at| &self.columns[at]).filter(|column| !column.is_generated)
    }

    /// Lists columns for a message.
    pub(super) fn list(&self, positions: impl IntoIterator<Item = usize>) -> String {
        positions.into_iter().map(|at| format!("{:?}", self.columns[at].name)).collect::<Vec<_>>().join(", ")
    }

    /// Returns the statement that adds a column. The column gets no type, so that it keeps every value as it is.
    pub(super) fn add_column_statement(&self, column: &str) -> String {
        let declared = if self.is_strict { " ANY" } else { "" };
        format!("ALTER TABLE main.{} ADD COLUMN {}{declared}", quote(&self.name), quote(column))
    }
}
