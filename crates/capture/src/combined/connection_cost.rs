//! Measures the time that the triggers of captures add to each new connection, which parses the whole schema.
//!
//! The triggers are copied to a database in memory. Each table is timed separately, so that most rounds are too short
//! to be preempted on a busy machine. Only the fastest round counts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use crate::inline::triggers::PREFIX;
use outboxd_store::schema::captures::LOG_TRIGGER_PREFIX;
use outboxd_store::schema::emit_table;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::quote;
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "measure the cost of the capture triggers";

const ROUNDS: usize = 7;

/// What the triggers of all captures in a file cost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionCost {
    /// The number of captured tables. The emit table is not counted, although its trigger is timed.
    pub tables: u64,
    /// The time that the triggers add to each new connection.
    pub time: Duration,
}

impl ConnectionCost {
    /// Returns `None` if the file has no triggers of either kind of capture.
    pub fn measure(conn: &Connection) -> Result<Option<Self>> {
        let tables = triggers_by_table(conn)?;
        if tables.is_empty() {
            return Ok(None);
        }
        let mut time = Duration::ZERO;
        for (table, triggers) in &tables {
            time += added_time(table, triggers).step(STEP)?;
        }
        let captured = tables.keys().filter(|table| !table.eq_ignore_ascii_case(emit_table::NAME));
        Ok(Some(Self { tables: captured.count() as u64, time }))
    }
}

fn triggers_by_table(conn: &Connection) -> Result<BTreeMap<String, Vec<String>>> {
    const SQL: &str = "SELECT tbl_name, sql FROM sqlite_master
        WHERE type = 'trigger' AND (name GLOB ?1 || '*' OR name GLOB ?2 || '*')";
    let triggers: Vec<(String, String)> =
        conn.fetch_all(SQL, [PREFIX, LOG_TRIGGER_PREFIX], |row| row.try_into()).step(STEP)?;
    let mut tables = BTreeMap::<String, Vec<String>>::new();
    for (table, sql) in triggers {
        tables.entry(table).or_default().push(sql);
    }
    Ok(tables)
}

/// Returns the time that the triggers of one table add to the parsing of the schema.
///
/// SQLite resolves no name in a trigger until the trigger fires, so the copy of the table does not need the real
/// columns.
fn added_time(table: &str, triggers: &[String]) -> rusqlite::Result<Duration> {
    let copy = Connection::open_in_memory()?;
    copy.execute(&format!("CREATE TABLE {} (x)", quote(table)), [])?;
    let without_triggers = parse_time(&copy)?;
    for sql in triggers {
        copy.execute(sql, [])?;
    }
    Ok(parse_time(&copy)?.saturating_sub(without_triggers))
}

/// Returns the time to discard the schema and parse it again.
fn parse_time(conn: &Connection) -> rusqlite::Result<Duration> {
    let mut fastest = Duration::MAX;
    for _ in 0..ROUNDS {
        let started = Instant::now();
        conn.execute_batch("PRAGMA writable_schema = RESET; SELECT 1 FROM sqlite_master WHERE 0")?;
        fastest = fastest.min(started.elapsed());
    }
    Ok(fastest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emit_table_is_not_counted() {
        let conn = Connection::open_in_memory().unwrap();
        for table in ["users", emit_table::NAME] {
            let trigger = format!("CREATE TRIGGER {LOG_TRIGGER_PREFIX}{table} AFTER INSERT ON {table}");
            conn.execute_batch(&format!("CREATE TABLE {table} (a); {trigger} BEGIN SELECT 1; END")).unwrap();
        }
        assert_eq!(ConnectionCost::measure(&conn).unwrap().map(|cost| cost.tables), Some(1));
    }
}
