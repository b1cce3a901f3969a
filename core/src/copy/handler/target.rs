//! Reads the definition of the receiver's table, and refuses the tables that an event must not write.

use rusqlite::Connection;

use crate::capture::external::LOG_TRIGGER_PREFIX;
use crate::capture::inline::triggers::{PREFIX, captures_inbound};
use crate::capture::table::{is_outboxd_table, unknown_owner};
use crate::inbox::handlers::HandlerError;
use crate::sqlite::affinity::Affinity;
use crate::sqlite::sql_text::count_keyword;
use crate::sqlite::statements::CachedStatements;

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
}

impl TargetTable {
    /// Returns `None` if there is no table or view of this name.
    pub(super) fn read(conn: &Connection, name: &str) -> Result<Option<Self>, HandlerError> {
        const KIND: &str =
            "SELECT name, type, strict FROM pragma_table_list WHERE schema = 'main' AND name = ?1 COLLATE NOCASE";
        const COLUMNS: &str = "SELECT name, upper(type), pk > 0, hidden > 1, \"notnull\" AND dflt_value IS NULL
            FROM pragma_table_xinfo(?1) ORDER BY cid";
        const INDEXES: &str = "SELECT name, origin = 'pk' FROM pragma_index_list(?1) WHERE \"unique\" AND NOT partial";
        const TERMS: &str = "SELECT cid, coll FROM pragma_index_xinfo(?1) WHERE key ORDER BY seqno";
        const SQL: &str = "SELECT sql FROM sqlite_master WHERE type = 'table' AND name = ?1";
        const TRIGGERS: &str =
            "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE";
        let lowercase = name.to_ascii_lowercase();
        if is_outboxd_table(&lowercase) || lowercase.starts_with("sqlite_") {
            return Err(HandlerError::Failed(format!("the table {name:?} belongs to outboxd or SQLite")));
        }
        let found: Option<(String, String, bool)> = conn.fetch_optional(KIND, [name], |r| r.try_into())?;
        let Some((name, kind, is_strict)) = found else { return Ok(None) };
        if kind != "table" || unknown_owner(conn, &lowercase)?.is_some() {
            return Err(HandlerError::Blocked(format!(
                "{name:?} is a view, a virtual table or part of one; name an ordinary table with `table` in the handler"
            )));
        }
        let columns = conn.fetch_all(COLUMNS, [&name], |r| {
            let (name, declared, is_primary, is_generated, is_required): (_, String, _, _, _) = r.try_into()?;
            Ok(TargetColumn {
                name,
                affinity: Affinity::of(&declared, is_strict),
                declared,
                is_primary,
                is_generated,
                is_required,
            })
        })?;
        let indexes: Vec<(String, bool)> = conn.fetch_all(INDEXES, [&name], |r| r.try_into())?;
        // Any other primary key has an index.
        let has_primary_index = indexes.iter().any(|(_, is_primary)| *is_primary);
        let rowid = columns.iter().position(|column| column.is_primary).filter(|_| !has_primary_index);
        let mut uniques = Vec::from_iter(rowid.map(|position| vec![(position, None)]));
        for (index, _) in indexes {
            // An expression has a negative position.
            let term = |r: &rusqlite::Row<'_>| Ok(usize::try_from(r.get::<_, i64>(0)?).ok().zip(Some(r.get(1)?)));
            uniques.extend(conn.fetch_all(TERMS, [index], term)?.into_iter().collect::<Option<UniqueColumns>>());
        }
        let sql: String = conn.fetch_one(SQL, [&name], |r| r.get(0))?;
        let triggers: Vec<(String, String)> = conn.fetch_all(TRIGGERS, [&name], |r| r.try_into())?;
        Ok(Some(Self {
            name,
            columns,
            uniques,
            rowid,
            has_conflict_clause: count_keyword(&sql, "conflict") > 0,
            is_strict,
            has_inbound_capture: triggers
                .iter()
                .any(|(name, sql)| name.starts_with(PREFIX) && captures_inbound(name, sql)),
            has_external_capture: triggers.iter().any(|(name, _)| name.starts_with(LOG_TRIGGER_PREFIX)),
        }))
    }

    /// Returns the position of a column.
    pub(super) fn position(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name.eq_ignore_ascii_case(name))
    }

    /// Lists columns for a message.
    pub(super) fn list(&self, positions: impl IntoIterator<Item = usize>) -> String {
        positions.into_iter().map(|at| format!("{:?}", self.columns[at].name)).collect::<Vec<_>>().join(", ")
    }
}
