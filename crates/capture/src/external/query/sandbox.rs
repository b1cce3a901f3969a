//! The empty in-memory database in which a query runs. It has the views that the query names, and a virtual table for
//! each of its tables.

use std::sync::Arc;

use rusqlite::Connection;
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;

use super::STEP;
use super::table::Table;
use super::virtual_table::{self, Catalog};
use crate::common::table::refused;
use outboxd_store::schema::captures::is_outboxd_table;
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::math;
use outboxd_store::sqlite::sql_text::mentions;
use outboxd_store::sqlite::statements::{CachedStatements, message_of};
use outboxd_store::sqlite::table_info::TableInfo;

/// The limit on the bytes that one document may read, and on the size of a single value in a document.
pub(super) const MAX_BYTES: usize = 16 << 20;

#[derive(Debug)]
pub(super) struct View {
    pub(crate) name: String,
    pub(crate) sql: String,
}

#[derive(Debug)]
pub(super) struct Sandbox {
    pub(crate) conn: Connection,
    pub(super) catalog: Arc<Catalog>,
    /// The views that the query uses.
    pub(super) views: Vec<View>,
    /// The virtual and internal tables that the query names. They cannot have triggers, so the sandbox omits them.
    unsupported: Vec<String>,
}

impl Sandbox {
    pub(crate) fn new(application: &Connection, sql: &str) -> Result<Self> {
        let (names, views) = named_objects(application, sql)?;
        let mut tables = Vec::new();
        let mut unsupported = Vec::new();
        for name in names {
            let is_internal = name.starts_with("sqlite_") || is_outboxd_table(&name);
            match TableInfo::read(application, &name).step(STEP)? {
                Some(info) if info.is_ordinary() && !is_internal => tables.push(Table::read(application, &info)?),
                _ => unsupported.push(name),
            }
        }
        let conn = open().step(STEP)?;
        let catalog = virtual_table::create(&conn, tables).step(STEP)?;
        for View { name, sql } in &views {
            if let Err(error) = conn.execute(sql, []) {
                return refused(format!("the view {name} cannot be read: {}", message_of(&error)));
            }
        }
        Ok(Self { conn, catalog, views, unsupported })
    }

    /// Says why a statement does not compile, and what to do.
    pub(super) fn explain(&self, error: &rusqlite::Error) -> StoreError {
        let message = message_of(error);
        let is_missing = |name: &&String| message.starts_with("no such table") && mentions(&message, name);
        StoreError::UnsupportedTable(if let Some(name) = self.unsupported.iter().find(is_missing) {
            format!(
                "{name} is a virtual or internal table, whose changes cannot be followed; read an ordinary table instead"
            )
        } else if message.starts_with("no such function") || message.starts_with("no such collation") {
            format!("{message}; use only SQLite's built-in functions and collations")
        } else if let Some((missing, _)) = message.split_once(" - should this be a string literal") {
            format!("{missing}; correct the name, or put it in single quotes if it is text")
        } else if message.starts_with("no such index") {
            "it has INDEXED BY; remove that clause, because outboxd chooses the indexes".into()
        } else if message.starts_with("no such") {
            format!("{message}; correct the query, or finish the migration that it needs")
        } else {
            format!("{message}; correct the query")
        })
    }
}

fn open() -> rusqlite::Result<Connection> {
    let conn = Connection::open_in_memory()?;
    // Disable double-quoted strings. Otherwise `"name"` would silently become a string when the column is dropped.
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DQS_DML, false)?;
    // The plan must not depend on the key that is bound.
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)?;
    conn.set_limit(Limit::SQLITE_LIMIT_LENGTH, MAX_BYTES as i32)?;
    math::register(&conn)?;
    Ok(conn)
}

/// Returns the tables and the views whose names occur in `sql`, or in one of those views.
fn named_objects(application: &Connection, sql: &str) -> Result<(Vec<String>, Vec<View>)> {
    const OBJECTS: &str =
        "SELECT name, iif(type = 'view', sql, NULL) FROM sqlite_master WHERE type IN ('table', 'view') ORDER BY name";
    let mut remaining: Vec<(String, Option<String>)> =
        application.fetch_all(OBJECTS, [], |row| row.try_into()).step(STEP)?;
    let mut tables = Vec::new();
    let mut views = Vec::new();
    let mut statements = vec![sql.to_owned()];
    while let Some(statement) = statements.pop() {
        for (name, definition) in remaining.extract_if(.., |(name, _)| mentions(&statement, name)) {
            match definition {
                None => tables.push(name),
                Some(sql) => {
                    statements.push(sql.clone());
                    views.push(View { name, sql });
                }
            }
        }
    }
    Ok((tables, views))
}
