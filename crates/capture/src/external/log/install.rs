//! Reads and changes the triggers in the application's file.

use std::collections::HashMap;

use rusqlite::{Connection, Transaction};

use super::Marker;
use super::emit_table::{self, EmitTable};
use super::layout::{Entry, Layout};
use super::row::digest;
use super::triggers::{self, ESSENTIAL, PREFIX};
use crate::common::table::split_rejection;
use crate::common::{plan, trigger_sql};
use crate::external::log;
use outboxd_store::schema::{self, captures::CAPTURE_TRIGGER_PREFIX};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "change the triggers of the captured tables";

/// The most tables that get their triggers in one transaction. Each table takes milliseconds, during which the
/// application cannot write.
const TABLES_PER_PART: usize = 8;

/// The schema of the application's file.
#[derive(Debug, Default)]
pub(crate) struct Schema {
    pub(crate) version: i64,
    /// A hash of the version and of all schema objects. The version alone is not enough, because a different schema can
    /// reach the same version after a restore.
    pub(crate) fingerprint: i64,
    /// By the lowercase name of the table.
    tables: HashMap<String, TableObjects>,
    pub(crate) emit_table: EmitTable,
}

/// A table with its indexes and triggers.
#[derive(Debug, Default)]
pub(crate) struct TableObjects {
    /// A hash of the table, its indexes and its triggers. The hash changes with their SQL, and usually also when one of
    /// the objects is dropped and created again.
    definition: u64,
    /// The name and the SQL of each trigger, oldest first.
    triggers: Vec<(String, String)>,
}

impl Schema {
    /// The connection must be in a transaction.
    pub(crate) fn read(conn: &Connection) -> Result<Self> {
        const SQL: &str =
            "SELECT lower(tbl_name), type = 'trigger', name, coalesce(sql, ''), printf('%d %d', rowid, rootpage)
            FROM sqlite_master ORDER BY rowid";
        let objects: Vec<(String, bool, String, String, String)> =
            conn.fetch_all(SQL, [], |row| row.try_into()).step("read the schema")?;
        let mut tables = HashMap::<String, TableObjects>::new();
        for (table, is_trigger, name, sql, place) in objects {
            let objects = tables.entry(table).or_default();
            objects.definition = digest(digest(objects.definition, sql.as_bytes()), place.as_bytes());
            if is_trigger {
                objects.triggers.push((name, sql));
            }
        }
        let version = schema::cookie(conn)?;
        let fingerprint = tables.values().fold(version, |sum, objects| sum.wrapping_add_unsigned(objects.definition));
        Ok(Self { version, fingerprint, tables, emit_table: EmitTable::read(conn)? })
    }

    /// Returns whether the file has no table, apart from SQLite's own. A dump may be about to be loaded into such a
    /// file, and the dump may contain a log.
    pub(crate) fn is_blank(&self) -> bool {
        self.tables.keys().all(|table| table.starts_with("sqlite_"))
    }

    /// Returns whether the file has an outbox of its own.
    pub(crate) fn has_outbox(&self) -> bool {
        ["outboxd_meta", "outbox_events"].iter().all(|table| self.tables.contains_key(*table))
    }

    pub(crate) fn of(&self, table: &str) -> &TableObjects {
        static NONE: TableObjects = TableObjects { definition: 0, triggers: Vec::new() };
        self.tables.get(&table.to_ascii_lowercase()).unwrap_or(&NONE)
    }

    /// Returns the hash of a table with its indexes and triggers, or `None` if the table does not exist.
    pub(crate) fn definition(&self, table: &str) -> Option<i64> {
        self.tables.get(&table.to_ascii_lowercase()).map(|objects| objects.definition.cast_signed())
    }

    /// Returns the lowercase name and the definition of each table.
    pub(crate) fn definitions(&self) -> impl Iterator<Item = (&String, i64)> {
        self.tables.iter().map(|(table, objects)| (table, objects.definition.cast_signed()))
    }

    /// Returns the names of all triggers of the external capture, including the triggers that only track renamed
    /// columns.
    pub(crate) fn log_triggers(&self) -> Vec<String> {
        let mut names = Vec::from_iter(self.tables.values().flat_map(TableObjects::ours).map(|(name, _)| name.clone()));
        names.sort();
        names
    }

    /// If the log table is missing, returns the number of value columns that the installed triggers write. Otherwise
    /// returns zero. The number is taken from the triggers' SQL, because a restored outbox may not know their layouts.
    pub(crate) fn width_of_missing_log(&self) -> usize {
        if self.definition(log::TABLE).is_some() {
            return 0;
        }
        let installed = self.tables.values().flat_map(TableObjects::ours);
        installed.map(|(_, sql)| triggers::logged_width(sql)).max().unwrap_or(0)
    }

    /// Returns the names of the triggers on the log table. Some tools put a trigger on every table.
    ///
    /// If such a trigger writes to a captured table, our triggers append to the log and fire the trigger again. The
    /// application's statements then fail.
    pub(crate) fn triggers_on_log(&self) -> Vec<String> {
        self.of(log::TABLE).triggers.iter().map(|(name, _)| name.clone()).collect()
    }
}

impl TableObjects {
    fn ours(&self) -> impl Iterator<Item = &(String, String)> {
        self.triggers.iter().filter(|(name, _)| name.starts_with(PREFIX))
    }

    pub(crate) fn has_trigger(&self, name: &str) -> bool {
        self.triggers.iter().any(|(found, _)| found.eq_ignore_ascii_case(name))
    }

    pub(crate) fn is_captured(&self) -> bool {
        ESSENTIAL.iter().all(|kind| self.ours().any(|(name, _)| triggers::is_of_kind(name, kind)))
    }

    /// Returns whether the application has triggers of its own on the table.
    pub(crate) fn has_other_triggers(&self) -> bool {
        self.ours().count() < self.triggers.len()
    }

    pub(crate) fn has_inline_capture(&self) -> bool {
        self.triggers.iter().any(|(name, _)| name.starts_with(CAPTURE_TRIGGER_PREFIX))
    }

    /// Returns whether the `expected` triggers are our only triggers on the table, and also the table's newest
    /// triggers. The age matters because SQLite runs the newest trigger first.
    pub(crate) fn has_exactly(&self, expected: &[(String, String)]) -> bool {
        self.triggers.ends_with(expected) && self.ours().count() == expected.len()
    }

    /// See [`triggers::renamed_columns`].
    pub(crate) fn renamed_columns(&self) -> Vec<(String, String)> {
        self.ours().flat_map(|(name, sql)| triggers::renamed_columns(name, sql)).collect()
    }

    /// Returns the latest names of the columns that the triggers know, but do not log.
    pub(crate) fn unlogged_columns(&self) -> Vec<String> {
        let sql_of = |kind| self.ours().find(|(name, _)| triggers::is_of_kind(name, kind)).map(|(_, sql)| sql);
        let (Some(insert), Some(delete)) = (sql_of("insert"), sql_of("delete")) else { return Vec::new() };
        let is_key = |column: &str| delete.contains(&plan::column("OLD", column));
        let is_logged =
            |(original, latest): &(String, String)| triggers::logs_value(insert, original) || is_key(latest);
        self.renamed_columns().into_iter().filter(|names| !is_logged(names)).map(|(_, latest)| latest).collect()
    }

    /// See [`triggers::logged_key`].
    pub(crate) fn logged_key(&self) -> Option<(i64, Vec<String>)> {
        let (_, sql) = self.ours().find(|(name, _)| triggers::is_of_kind(name, "delete"))?;
        triggers::logged_key(sql)
    }

    /// Returns the name that the table had when it got its triggers.
    pub(crate) fn original_name(&self) -> Option<&str> {
        let prefix = triggers::name("insert", "");
        self.ours().find_map(|(name, _)| name.strip_prefix(&prefix))
    }

    /// Returns whether the triggers write log rows of this layout.
    pub(crate) fn has_layout(&self, layout: &Layout) -> bool {
        let op = format!("SELECT {},", layout.op(Entry::Deleted));
        self.ours().any(|(_, sql)| sql.contains(&op))
    }
}

/// The planned changes to the application's file.
#[derive(Debug, Default)]
pub(crate) struct Installation {
    /// The schema version for which the changes were planned.
    pub(crate) schema: i64,
    /// See [`log::set_marker`].
    pub(crate) marker: Option<Marker>,
    /// The number of values that a row of the log needs.
    pub(crate) width: usize,
    /// The file has an emit table. The events of its existing rows must come before the changes that are logged next.
    pub(crate) has_emit_table: bool,
    /// The triggers to drop: our triggers on tables that are not captured, and any trigger on the log table.
    dropped: Vec<String>,
    /// Each table with the name and the statement of its new triggers.
    created: Vec<(String, Vec<(String, String)>)>,
}

impl Installation {
    pub(crate) fn new(schema: i64) -> Self {
        Self { schema, ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.marker.is_none() && self.dropped.is_empty() && self.created.is_empty()
    }

    pub(crate) fn replace(&mut self, table: &str, triggers: Vec<(String, String)>) {
        self.created.push((table.into(), triggers));
    }

    pub(crate) fn replaces(&self, table: &str) -> bool {
        self.created.iter().any(|(name, _)| name == table)
    }

    pub(crate) fn drop_others(&mut self, schema: &Schema, is_kept: impl Fn(&str) -> bool) {
        let others = schema.tables.iter().filter(|(table, _)| !is_kept(table));
        self.dropped.extend(others.flat_map(|(_, objects)| objects.ours()).map(|(name, _)| name.clone()));
        self.dropped.extend(schema.triggers_on_log());
    }

    /// Returns the number of transactions that the installation takes.
    pub(crate) fn parts(&self) -> usize {
        self.created.len().div_ceil(TABLES_PER_PART).max(1)
    }

    /// Runs one of the installation's [parts](Self::parts). Returns each table whose triggers could not be created,
    /// with the reason.
    pub(crate) fn run(&self, tx: &Transaction<'_>, part: usize) -> Result<Vec<(String, String)>> {
        if part == 0 {
            drop_triggers(tx, &self.dropped)?;
            log::ensure(tx, self.width)?;
            if let Some(marker) = &self.marker {
                log::set_marker(tx, marker)?;
            }
        }
        let mut refused = Vec::new();
        for (table, triggers) in self.created.iter().skip(part * TABLES_PER_PART).take(TABLES_PER_PART) {
            let names = Vec::from_iter(triggers.iter().map(|(name, _)| name.clone()));
            // A table keeps its triggers when it is renamed, so the new names may still be in use on another table.
            drop_triggers(tx, triggers_on(tx, table)?.iter().chain(&names))?;
            if let Err(reason) = split_rejection(trigger_sql::create_triggers(tx, table, triggers))? {
                drop_triggers(tx, &names)?;
                refused.push((table.clone(), reason));
            }
        }
        if part == 0 && self.has_emit_table {
            emit_table::log_last_row(tx)?;
        }
        Ok(refused)
    }
}

/// Returns the error that makes the reader plan again.
pub(crate) fn schema_has_changed() -> StoreError {
    StoreError::Conflict("the application's schema changed again while the capture triggers were being updated".into())
}

/// Returns the names of our triggers on a table.
fn triggers_on(conn: &Connection, table: &str) -> Result<Vec<String>> {
    const SQL: &str = "SELECT name FROM sqlite_master WHERE type = 'trigger' AND tbl_name = ?1 COLLATE NOCASE AND instr(name, ?2) = 1";
    conn.fetch_all(SQL, (table, PREFIX), |row| row.get(0)).step(STEP)
}

pub(crate) fn drop_triggers<'a>(tx: &Transaction<'_>, names: impl IntoIterator<Item = &'a String>) -> Result<()> {
    for name in names {
        tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {}", quote(name))).step(STEP)?;
    }
    Ok(())
}
