//! Replaces a copy's table with one that has the source's definition, and keeps as much of it as fits.
//!
//! Its rows with their rowids, its own columns and indexes, and its triggers are kept. Constraints that only it has are not.

use rusqlite::config::DbConfig;
use rusqlite::types::ToSqlOutput;
use rusqlite::{ErrorCode, Transaction, params_from_iter};

use super::ddl::TableDdl;
use super::differences::{SchemaDifference, signature, uses};
use outboxd_event::text::count;
use outboxd_store::sqlite::definition::TableDefinition;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::{Token, quote, tokens};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "bring the table of a copy in line";
const FORMER: &str = "outboxd_former_table";

/// Returns a description of what could not be kept.
pub(super) fn rebuild(
    tx: &Transaction<'_>,
    ddl: &TableDdl,
    existing: &TableDefinition,
    differences: &[SchemaDifference],
) -> Result<Vec<String>> {
    const FOREIGN_KEYS: DbConfig = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
    const LEGACY_ALTER: DbConfig = DbConfig::SQLITE_DBCONFIG_LEGACY_ALTER_TABLE;
    // With both settings, renaming the table changes no view, trigger or foreign key that refers to it.
    let had_foreign_keys = tx.db_config(FOREIGN_KEYS).step(STEP)?;
    tx.set_db_config(FOREIGN_KEYS, false).and(tx.set_db_config(LEGACY_ALTER, true)).step(STEP)?;
    let notes = replace(tx, ddl, existing, differences);
    tx.set_db_config(FOREIGN_KEYS, had_foreign_keys).and(tx.set_db_config(LEGACY_ALTER, false)).step(STEP)?;
    notes
}

fn replace(
    tx: &Transaction<'_>,
    ddl: &TableDdl,
    existing: &TableDefinition,
    differences: &[SchemaDifference],
) -> Result<Vec<String>> {
    const OBJECTS: &str = "SELECT type, name, sql FROM sqlite_master
        WHERE tbl_name = ?1 COLLATE NOCASE AND type <> 'table' AND sql IS NOT NULL ORDER BY rowid";
    let table = &ddl.table;
    let objects: Vec<(String, String, String)> = tx.fetch_all(OBJECTS, [table], |row| row.try_into()).step(STEP)?;
    for (kind, name, _) in &objects {
        tx.execute_batch(&format!("DROP {kind} {}", quote(name))).step(STEP)?;
    }
    tx.execute_batch(&format!("ALTER TABLE {} RENAME TO {FORMER}; {}", quote(table), ddl.script())).step(STEP)?;
    let is_former = |column: &str| differences.contains(&SchemaDifference::FormerColumn { column: column.into() });
    for difference in differences {
        if let SchemaDifference::OwnColumn { column } = difference
            && let Some(own) = existing.column(column)
        {
            ddl.add_own_column(tx, own)?;
        }
    }
    let lost = copy_rows(tx, ddl, existing)?;
    tx.execute_batch(&format!("DROP TABLE {FORMER}")).step(STEP)?;
    let mut notes = Vec::new();
    if lost > 0 {
        notes.push(format!("{table}: {} did not fit the new definition and could not be kept", count(lost, "row")));
    }
    for (kind, name, sql) in objects.iter().filter(|(_, name, _)| !ddl.has_index(name)) {
        let is_obsolete = existing.indexes.iter().any(|index| {
            let is_extra =
                index.is_unique && differences.contains(&SchemaDifference::ExtraUnique { terms: signature(index) });
            index.name == *name
                && (is_extra || existing.columns.iter().any(|c| is_former(&c.name) && uses(index, &c.name)))
        });
        let lost_column = existing.columns.iter().find(|column| is_former(&column.name) && reads(sql, &column.name));
        if is_obsolete {
            notes.push(format!("{table}: index {name} dropped"));
        } else if let Some(column) = lost_column {
            notes.push(format!(
                "{table}: {kind} {name} dropped, because it uses {}; its definition was: {sql}",
                column.name
            ));
        } else if let Err(error) = tx.execute_batch(sql) {
            notes.push(format!("{table}: {kind} {name} dropped; {error}"));
        }
    }
    Ok(notes)
}

/// Returns whether a trigger reads a column of its table. SQLite checks that only when the trigger fires.
fn reads(sql: &str, column: &str) -> bool {
    let is_row = |token: &Token<'_>| token.is_name("new") || token.is_name("old");
    tokens(sql).windows(3).any(|path| is_row(&path[0]) && path[1].text == "." && path[2].is_name(column))
}

/// Copies the rows that have a key and that the new table accepts. Returns the number of the others.
fn copy_rows(tx: &Transaction<'_>, ddl: &TableDdl, existing: &TableDefinition) -> Result<u64> {
    let total: i64 = tx.query_row(&format!("SELECT count(*) FROM {FORMER}"), [], |row| row.get(0)).step(STEP)?;
    let Some(new) = TableDefinition::read(tx, &ddl.table)? else { return Ok(total.unsigned_abs()) };
    let key =
        Vec::from_iter(new.indexes.iter().take(1).flat_map(|key| key.columns.iter().flatten()).map(|(name, _)| name));
    if key.iter().any(|name| existing.column(name).is_none()) {
        return Ok(total.unsigned_abs());
    }
    let shared =
        new.columns.iter().filter(|column| column.expression.is_none() && existing.column(&column.name).is_some());
    let mut columns = Vec::from_iter(shared.map(|column| quote(&column.name)));
    // A full-text index may refer to the rows by their rowids.
    if !existing.is_without_rowid && !new.is_without_rowid && !new.has_rowid_alias() {
        let is_free = |name: &&str| existing.column(name).is_none() && new.column(name).is_none();
        columns.extend(["rowid", "_rowid_", "oid"].into_iter().find(is_free).map(String::from));
    }
    let has_key = Vec::from_iter(key.iter().map(|name| format!("{} IS NOT NULL", quote(name)))).join(" AND ");
    let names = columns.join(", ");
    let parameters = vec!["?"; columns.len()].join(", ");
    let mut select = tx.prepare(&format!("SELECT {names} FROM {FORMER} WHERE {has_key}")).step(STEP)?;
    let mut insert =
        tx.prepare(&format!("INSERT INTO {} ({names}) VALUES ({parameters})", quote(&ddl.table))).step(STEP)?;
    let mut rows = select.query([]).step(STEP)?;
    let mut copied = 0;
    while let Some(row) = rows.next().step(STEP)? {
        let values = (0..columns.len()).map(|index| ToSqlOutput::Borrowed(row.get_ref_unwrap(index)));
        match insert.execute(params_from_iter(values)) {
            Err(error)
                if matches!(
                    error.sqlite_error_code(),
                    Some(ErrorCode::ConstraintViolation | ErrorCode::TypeMismatch)
                ) => {}
            result => copied += result.step(STEP)? as u64,
        }
    }
    Ok(total.unsigned_abs() - copied)
}
