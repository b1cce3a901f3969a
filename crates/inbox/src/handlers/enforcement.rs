//! Turns foreign keys and the application's triggers off for the handlers that need it.
//!
//! `PRAGMA foreign_keys` has no effect inside a transaction, but `sqlite3_db_config` does. Each switch makes SQLite
//! recompile the connection's statements, so a setting stays until a handler needs another one, and is left alone if
//! the schema has nothing that it would affect.
//!
//! SQLite can only disable all triggers of a database, and it still runs TEMP triggers then. Those that must keep
//! firing are therefore copied to the TEMP schema for as long as the others are disabled.

use std::cell::{Cell, OnceCell};

use rusqlite::Connection;
use rusqlite::config::DbConfig;

use outboxd_store::schema::captures::{CAPTURE_TRIGGER_PREFIX, LOG_TRIGGER_PREFIX, captures_inbound, is_outboxd_table};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::sql_text::{Token, tokens, unquoted};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "switch foreign keys and triggers for a handler";

/// Which rules of the application's schema apply to the writes of a handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Enforcement {
    /// Whether foreign keys are checked and their actions run.
    pub foreign_keys: bool,
    /// Whether all triggers fire. If not, only inbound and external captures and triggers that maintain virtual tables
    /// do.
    pub triggers: bool,
}

impl Enforcement {
    /// The state of a connection outside the inbox.
    pub(crate) const FULL: Self = Self { foreign_keys: true, triggers: true };
}

/// The enforcement of a connection during one transaction. Dropping it restores [`Enforcement::FULL`].
pub struct EnforcementGuard<'a> {
    conn: &'a Connection,
    current: Cell<Enforcement>,
    has_foreign_keys: OnceCell<bool>,
    kept_triggers: OnceCell<Option<Vec<String>>>,
}

impl<'a> EnforcementGuard<'a> {
    pub fn new(conn: &'a Connection) -> Self {
        let current = Cell::new(Enforcement::FULL);
        Self { conn, current, has_foreign_keys: OnceCell::new(), kept_triggers: OnceCell::new() }
    }

    /// Changes the enforcement. Do not call this in a savepoint that may be rolled back before the guard is dropped.
    pub fn set(&self, wanted: Enforcement) -> Result<()> {
        let before = self.current.replace(wanted);
        if before.foreign_keys != wanted.foreign_keys
            && *get_or_read(&self.has_foreign_keys, || has_foreign_keys(self.conn))?
        {
            self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, wanted.foreign_keys).step(STEP)?;
        }
        if before.triggers != wanted.triggers
            && let Some(kept) = get_or_read(&self.kept_triggers, || kept_triggers(self.conn))?
        {
            self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, wanted.triggers).step(STEP)?;
            for (index, definition) in kept.iter().enumerate() {
                let sql = if wanted.triggers {
                    format!("DROP TRIGGER IF EXISTS temp.outboxd_kept_{index}")
                } else {
                    format!("CREATE TEMP TRIGGER outboxd_kept_{index} {definition}")
                };
                self.conn.execute_batch(&sql).step(STEP)?;
            }
        }
        Ok(())
    }
}

impl Drop for EnforcementGuard<'_> {
    fn drop(&mut self) {
        // Restoring the settings cannot fail. Dropping a TEMP trigger only fails together with the transaction, whose
        // rollback removes the trigger.
        let _ = self.set(Enforcement::FULL);
    }
}

fn get_or_read<T>(cell: &OnceCell<T>, read: impl FnOnce() -> Result<T>) -> Result<&T> {
    match cell.get() {
        Some(value) => Ok(value),
        None => read().map(|value| cell.get_or_init(|| value)),
    }
}

/// Returns false only if no table has a foreign key.
fn has_foreign_keys(conn: &Connection) -> Result<bool> {
    conn.exists("SELECT 1 FROM sqlite_master WHERE type = 'table' AND sql LIKE '%references%'", []).step(STEP)
}

/// Returns the definitions, after the name, of the triggers that fire even without [`Enforcement::triggers`]. Returns
/// `None` if the application's tables have no others.
fn kept_triggers(conn: &Connection) -> Result<Option<Vec<String>>> {
    const TRIGGERS: &str = "SELECT lower(tbl_name), sql FROM sqlite_master
        WHERE type = 'trigger' AND name NOT GLOB ?1 || '*' AND name NOT GLOB ?2 || '*'
            AND tbl_name COLLATE NOCASE NOT IN (SELECT name FROM sqlite_master WHERE type = 'view')";
    const CAPTURES: &str = "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND name GLOB ?1 || '*'";
    const VIRTUAL: &str = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage = 0";
    let mut triggers: Vec<(String, String)> =
        conn.fetch_all(TRIGGERS, [CAPTURE_TRIGGER_PREFIX, LOG_TRIGGER_PREFIX], |r| r.try_into()).step(STEP)?;
    triggers.retain(|(table, _)| !is_outboxd_table(table));
    if triggers.is_empty() {
        return Ok(None);
    }
    let virtual_tables: Vec<String> = conn.fetch_all(VIRTUAL, [], |r| r.get(0)).step(STEP)?;
    let mut kept: Vec<&String> = triggers.iter().map(|(_, sql)| sql).collect();
    kept.retain(|sql| writes_only(sql, &virtual_tables));
    if kept.len() == triggers.len() {
        return Ok(None);
    }
    let captures: Vec<(String, String)> =
        conn.fetch_all(CAPTURES, [CAPTURE_TRIGGER_PREFIX], |r| r.try_into()).step(STEP)?;
    kept.extend(captures.iter().filter(|(name, sql)| captures_inbound(name, sql)).map(|(_, sql)| sql));
    let logs: Vec<(String, String)> = conn.fetch_all(CAPTURES, [LOG_TRIGGER_PREFIX], |r| r.try_into()).step(STEP)?;
    kept.extend(logs.iter().map(|(_, sql)| sql));
    // SQLite stores `CREATE TRIGGER name`, without a schema or IF NOT EXISTS.
    let definition = |sql: &String| Some(sql[tokens(sql).get(2)?.end..].to_owned());
    Ok(Some(kept.into_iter().filter_map(definition).collect()))
}

/// Returns whether a trigger writes to some of these tables and to no other.
fn writes_only(trigger: &str, tables: &[String]) -> bool {
    let is = |token: &Token<'_>, keyword: &str| token.text.eq_ignore_ascii_case(keyword);
    let tokens = tokens(trigger);
    let starts = tokens.iter().enumerate().filter(|(_, token)| token.text == ";" || is(token, "begin"));
    let mut targets = starts.filter_map(|(at, _)| match &tokens[at + 1..] {
        [first, or, _, table, ..] if is(first, "update") && is(or, "or") => Some(table),
        [first, table, ..] if is(first, "update") => Some(table),
        [first, or, _, _, table, ..] if is(first, "insert") && is(or, "or") => Some(table),
        [first, _, table, ..] if is(first, "insert") || is(first, "replace") || is(first, "delete") => Some(table),
        _ => None,
    });
    let is_listed = |target: &Token<'_>| tables.iter().any(|table| table.eq_ignore_ascii_case(&unquoted(target.text)));
    targets.next().is_some_and(is_listed) && targets.all(is_listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trigger_is_kept_only_if_every_write_goes_to_a_listed_table() {
        for (body, expected) in [
            ("INSERT INTO fts (rowid, a) VALUES (NEW.id, NEW.a);", true),
            ("DELETE FROM \"FTS\" WHERE rowid = OLD.id; INSERT OR REPLACE INTO [fts] VALUES ('; UPDATE t');", true),
            ("UPDATE OR IGNORE fts SET a = (SELECT a FROM t); REPLACE INTO 'fts' VALUES (1);", true),
            ("INSERT INTO fts VALUES (1); UPDATE t SET changed = 1;", false),
            ("DELETE FROM log; UPDATE fts SET a = 1;", false),
            ("SELECT RAISE(ABORT, 'no');", false),
        ] {
            let sql = format!("CREATE TRIGGER x AFTER UPDATE OF a ON t BEGIN {body} END");
            assert_eq!(writes_only(&sql, &["fts".into()]), expected, "{body}");
        }
    }
}
