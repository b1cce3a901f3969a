//! Turns the triggers of one connection off, which unlike dropping them does not change the schema.

use rusqlite::Connection;
use rusqlite::config::DbConfig;

/// Runs `work` without triggers. SQLite compiles the connection's statements again afterwards.
pub fn without<T>(conn: &Connection, work: impl FnOnce() -> rusqlite::Result<T>) -> rusqlite::Result<T> {
    const TRIGGERS: DbConfig = DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER;
    let were_enabled = conn.db_config(TRIGGERS)?;
    conn.set_db_config(TRIGGERS, false)?;
    let result = work();
    conn.set_db_config(TRIGGERS, were_enabled)?;
    result
}
