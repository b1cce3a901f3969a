//! Keeps a restored database from giving a new row the id of a lost one, which receivers know as an aggregate.
//!
//! | The table has | The restore |
//! |---|---|
//! | AUTOINCREMENT | Takes the counter in `sqlite_sequence` from the replaced database |
//! | Another INTEGER PRIMARY KEY | Reports the highest lost id. SQLite has no counter for such a table |

use std::path::Path;

use rusqlite::{Connection, Transaction};

use super::later_events::unless_unusable;
use outboxd_capture as capture;
use outboxd_event::Seq;
use outboxd_setup::direct;
use outboxd_store::outbox::generation;
use outboxd_store::schema::{self, dependents, meta};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::{mentions, quote};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "keep the row ids of the previous file";

/// The most tables that a note names.
const NAMED: usize = 10;

/// One of the application's tables whose ids SQLite assigns.
struct NumberedTable {
    name: String,
    id_column: String,
    has_counter: bool,
}

/// Takes the application's counters from `replaced` for the copy of a backup in `file`, and returns a note about the ids
/// that may still be reused. `backup_end` is the highest `seq` that the backup had assigned.
pub(super) fn prepare(file: &Path, replaced: Option<&Connection>, backup_end: Seq) -> Result<Option<String>> {
    // In the external setup, the application's tables are not restored.
    if direct::read(file, capture::application_path)?.is_some() {
        return Ok(None);
    }
    if let Some(replaced) = replaced {
        let is_kept = unless_unusable(direct::write(file, |tx| keep_counters(tx, replaced)))?.is_some();
        let is_complete = is_kept && is_same_database(file, replaced).unwrap_or(false);
        if is_complete && let Ok(tables) = direct::read(file, |backup| find_reusable(backup, replaced, backup_end)) {
            return Ok(describe_reusable(&tables));
        }
    }
    let tables = direct::read(file, numbered_tables)?;
    Ok((!tables.is_empty()).then(|| UNKNOWN.into()))
}

/// Returns false if `replaced` was created after the loss of the original, and so lacks its ids.
fn is_same_database(file: &Path, replaced: &Connection) -> Result<bool> {
    let created_at = direct::read(file, |conn| meta::CREATED_AT.get(conn))?;
    Ok(created_at == meta::CREATED_AT.get(replaced)?)
}

fn numbered_tables(conn: &Connection) -> Result<Vec<NumberedTable>> {
    const TABLES: &str = "SELECT m.name, m.sql FROM sqlite_master m JOIN pragma_table_list t USING (name)
        WHERE m.type = 'table' AND t.schema = 'main' AND t.type = 'table' AND NOT t.wr ORDER BY m.name";
    const ID: &str = "SELECT name FROM pragma_table_info(?1) WHERE pk > 0 GROUP BY pk > 0
        HAVING count(*) = 1 AND upper(type) = 'INTEGER'";
    let mut tables = Vec::new();
    for (name, sql) in conn.fetch_all(TABLES, [], |row| <(String, String)>::try_from(row)).step(STEP)? {
        if dependents::is_ours(&name) || name.starts_with("_litestream_") {
            continue;
        }
        if let Some(id_column) = conn.fetch_optional(ID, [&name], |row| row.get(0)).step(STEP)? {
            tables.push(NumberedTable { name, id_column, has_counter: mentions(&sql, "autoincrement") });
        }
    }
    Ok(tables)
}

/// Raises the application's counters to those of `replaced`. A table that the backup lacks gets its counter too, because
/// a migration will create the table again.
fn keep_counters(tx: &Transaction<'_>, replaced: &Connection) -> Result<()> {
    const COUNTERS: &str =
        "SELECT name, seq FROM sqlite_sequence WHERE typeof(name) = 'text' AND typeof(seq) = 'integer'";
    const RAISE: &str = "UPDATE sqlite_sequence SET seq = max(seq, ?2) WHERE name = ?1";
    const ADD: &str = "INSERT INTO sqlite_sequence (name, seq) VALUES (?1, ?2)";
    let counters: Vec<(String, i64)> = replaced.fetch_all(COUNTERS, [], |row| row.try_into()).step(STEP)?;
    for (table, last_id) in counters.iter().filter(|(table, _)| !dependents::is_ours(table)) {
        if tx.execute(RAISE, (table, last_id)).step(STEP)? == 0 {
            tx.execute(ADD, (table, last_id)).step(STEP)?;
        }
    }
    Ok(())
}

/// Returns the tables without a counter in which `replaced` has higher ids, each with its highest.
fn find_reusable(backup: &Connection, replaced: &Connection, backup_end: Seq) -> Result<Vec<(String, i64)>> {
    let mut reusable = Vec::new();
    // Without a later event, no receiver knows a later id.
    if generation::highest_seq(replaced)? <= backup_end {
        return Ok(reusable);
    }
    for table in numbered_tables(replaced)?.into_iter().filter(|table| !table.has_counter) {
        let sql = format!("SELECT coalesce(max({}), 0) FROM {}", quote(&table.id_column), quote(&table.name));
        let highest_id = |conn: &Connection| conn.query_row(&sql, [], |row| row.get::<_, i64>(0)).step(STEP);
        let is_in_backup = schema::columns(backup, &table.name).step(STEP)?.contains(&table.id_column);
        let kept = if is_in_backup { highest_id(backup).unwrap_or(0) } else { 0 };
        let lost = highest_id(replaced)?;
        if lost > kept {
            reusable.push((table.name, lost));
        }
    }
    Ok(reusable)
}

fn describe_reusable(tables: &[(String, i64)]) -> Option<String> {
    let named = Vec::from_iter(tables.iter().take(NAMED).map(|(table, id)| format!("{table} (up to {id})")));
    let others = if tables.len() > NAMED { " and other tables" } else { "" };
    (!tables.is_empty()).then(|| {
        format!(
            "without AUTOINCREMENT, new rows get the ids of lost rows in {}{others}; if events carry those ids, insert a \
             placeholder row with the highest one before you start the application",
            named.join(", ")
        )
    })
}

/// The note for a restore that has no record of the lost ids.
const UNKNOWN: &str = "the previous file does not show which row ids were assigned since the backup, so new \
    rows may get ids that receivers know; before you start the application, skip more ids than each table can have lost, \
    as in `UPDATE sqlite_sequence SET seq = seq + 100000 WHERE name = 'your_table'`; if that changes no row, insert a \
    placeholder row with such an id";
