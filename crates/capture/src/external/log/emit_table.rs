//! The emit table as the application has defined it, its trigger, and its rows.

use std::ops::{ControlFlow, RangeInclusive};

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use super::row;
use super::triggers::PREFIX;
use crate::common::spec::contains;
use crate::external::log::TABLE as LOG;
use outboxd_event::AggregateKey;
use outboxd_store::schema::{self, emit_table::NAME};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_value::OwnedValue;
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::table_info::TableInfo;
use outboxd_store::sqlite::values::as_text;
use outboxd_store::suggest;

pub(crate) const STEP: &str = "read the table outboxd_emit";

/// The `op` of a log row that announces a row of the emit table. The log row's values are the rowid and the `event_id`
/// of the announced row. No layout uses this `op`.
pub(crate) const LOG_OP: i64 = 1;

const REQUIRED: [&str; 6] = ["event_id", "aggregate_type", "aggregate_id", "event_type", "data", "created_at"];
const OPTIONAL: [&str; 2] = ["schema_version", "headers_json"];

/// The state of the emit table in one version of the schema. A table that cannot be read is treated as empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum EmitTable {
    #[default]
    Missing,
    /// The table cannot be read. The text gives the reason and says what to do.
    Unusable(String),
    /// The table can be read. The text is the query for the rows between two rowids.
    Usable(String),
}

/// Identifies a row of the emit table, usually the last row that has been read. The rowid alone is not enough, because
/// rowids repeat after a prune, a reset or a restore. The mark therefore also holds the row's hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    pub(crate) number: i64,
    pub(crate) hash: i64,
}

impl Mark {
    /// A mark that matches no row, so that the table is read from its start.
    pub(crate) const LOST: Self = Self { number: i64::MIN, hash: 0 };

    /// Returns `mark` if the table still has the marked row.
    pub(crate) fn verify(mark: Option<Self>, conn: &Connection, table: &EmitTable) -> Result<Option<Self>> {
        let Some(mark) = mark else { return Ok(None) };
        Ok(if mark.is_intact(conn, table)? { Some(mark) } else { None })
    }

    /// Returns whether the table still has the marked row, with the same values.
    pub(crate) fn is_intact(self, conn: &Connection, table: &EmitTable) -> Result<bool> {
        Ok(table.hash(conn, self.number)? == Some(self.hash))
    }
}

/// A row, as the application has written it.
#[derive(Debug)]
pub(crate) struct EmitRow {
    /// The rowid. Another row may get the same rowid after this row is deleted.
    pub(crate) number: i64,
    /// A hash of all values of the row.
    pub(crate) hash: i64,
    pub(crate) bytes: usize,
    pub(crate) event_id: OwnedValue,
    pub(crate) aggregate_type: OwnedValue,
    pub(crate) aggregate_id: OwnedValue,
    pub(crate) event_type: OwnedValue,
    pub(crate) data: OwnedValue,
    pub(crate) created_at: OwnedValue,
    pub(crate) schema_version: OwnedValue,
    pub(crate) headers_json: OwnedValue,
}

impl EmitRow {
    fn read(found: &rusqlite::Row<'_>) -> rusqlite::Result<Self> {
        let values = || (1..=REQUIRED.len() + OPTIONAL.len()).map(|index| found.get_ref_unwrap(index));
        let seeds = (0..).map(|index: u64| index << 2);
        let value = |index| OwnedValue::from(found.get_ref_unwrap(index));
        Ok(Self {
            number: found.get(0)?,
            hash: row::hash(seeds.zip(values())),
            bytes: values().map(row::size).sum(),
            event_id: value(1),
            aggregate_type: value(2),
            aggregate_id: value(3),
            event_type: value(4),
            data: value(5),
            created_at: value(6),
            schema_version: value(7),
            headers_json: value(8),
        })
    }

    /// Returns the row's aggregate, even if the row is invalid.
    pub(crate) fn aggregate(&self) -> AggregateKey {
        AggregateKey::new(&as_text(self.aggregate_type.as_value()), &as_text(self.aggregate_id.as_value()))
    }
}

impl EmitTable {
    pub(crate) fn read(conn: &Connection) -> Result<Self> {
        let Some(info) = TableInfo::read(conn, NAME).step(STEP)?.filter(TableInfo::is_ordinary) else {
            return Ok(Self::Missing);
        };
        let columns = schema::columns(conn, NAME).step(STEP)?;
        let missing = Vec::from_iter(REQUIRED.into_iter().filter(|name| !contains(&columns, name)));
        let unusable = |what: String| Ok(Self::Unusable(format!("its events are not sent, because {what}")));
        let definition = suggest!(DbSchema, "--emit-table");
        if !missing.is_empty() {
            return unusable(format!("it has no column {}; compare it with `{definition}`", missing.join(" or ")));
        }
        if info.is_without_rowid {
            return unusable(format!(
                "it is a WITHOUT ROWID table, which does not keep rows in the order of insertion; compare it with \
                 `{definition}`"
            ));
        }
        if let Some(table) = referring_table(conn)? {
            return unusable(format!(
                "{table} refers to its rows, which are deleted once sent; remove that foreign key"
            ));
        }
        let optional = OPTIONAL.map(|name| if contains(&columns, name) { name } else { "NULL" });
        Ok(Self::Usable(format!(
            "SELECT _rowid_, {}, {} FROM {NAME} WHERE _rowid_ BETWEEN ?1 AND ?2 ORDER BY _rowid_",
            REQUIRED.join(", "),
            optional.join(", ")
        )))
    }

    pub(crate) fn is_usable(&self) -> bool {
        matches!(self, Self::Usable(_))
    }

    /// Calls `visit` for each row whose rowid is in `numbers`, in rowid order, until `visit` breaks.
    pub(crate) fn visit(
        &self,
        conn: &Connection,
        numbers: RangeInclusive<i64>,
        mut visit: impl FnMut(EmitRow) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>> {
        let Self::Usable(sql) = self else { return Ok(ControlFlow::Continue(())) };
        let mut statement = conn.prepare_cached(sql).step(STEP)?;
        for row in statement.query_map([numbers.start(), numbers.end()], EmitRow::read).step(STEP)? {
            if visit(row.step(STEP)?).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    pub(crate) fn row(&self, conn: &Connection, number: i64) -> Result<Option<EmitRow>> {
        let Self::Usable(sql) = self else { return Ok(None) };
        conn.fetch_optional(sql, [number, number], EmitRow::read).step(STEP)
    }

    /// Returns the hash of the row with this rowid, if the row exists.
    pub(crate) fn hash(&self, conn: &Connection, number: i64) -> Result<Option<i64>> {
        Ok(self.row(conn, number)?.map(|row| row.hash))
    }

    pub(crate) fn has_rows_from(&self, conn: &Connection, number: i64) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM outboxd_emit WHERE _rowid_ >= ?1";
        Ok(self.is_usable() && conn.exists(SQL, [number]).step(STEP)?)
    }
}

pub(crate) fn delete(tx: &Transaction<'_>, number: i64) -> Result<()> {
    const SQL: &str = "DELETE FROM outboxd_emit WHERE _rowid_ = ?1";
    tx.execute_cached(SQL, [number]).step("delete a row of outboxd_emit").map(drop)
}

/// Returns a table that has a foreign key to the emit table. With such a key, deleting a row of the emit table would
/// either fail or delete rows of the referring table too.
fn referring_table(conn: &Connection) -> Result<Option<String>> {
    const SQL: &str =
        "SELECT name FROM sqlite_master AS t WHERE type = 'table' AND sql LIKE '%REFERENCES%' || ?1 || '%'
        AND EXISTS (SELECT 1 FROM pragma_foreign_key_list(t.name) WHERE \"table\" = ?1 COLLATE NOCASE)";
    conn.fetch_optional(SQL, [NAME], |row| row.get(0)).step(STEP)
}

fn log_insert() -> String {
    format!("INSERT INTO {LOG} (op, at, v1, v2) SELECT {LOG_OP}, julianday('now')")
}

pub(crate) fn trigger_name() -> String {
    format!("{PREFIX}emit")
}

/// Returns the name and the statement of the trigger.
pub(crate) fn trigger() -> (String, String) {
    let name = trigger_name();
    let insert = log_insert();
    let sql = format!("CREATE TRIGGER {name} AFTER INSERT ON {NAME} BEGIN {insert}, NEW._rowid_, NEW.event_id; END");
    (name, sql)
}

/// Logs the last row of the emit table. The rows that were inserted without the trigger are then sent before all later
/// changes.
pub(super) fn log_last_row(tx: &Transaction<'_>) -> Result<()> {
    let sql = format!("{}, _rowid_, event_id FROM {NAME} ORDER BY _rowid_ DESC LIMIT 1", log_insert());
    tx.execute(&sql, []).step("write to the change log").map(drop)
}
