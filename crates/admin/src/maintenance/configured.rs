//! What a database shows of the configuration that its last daemon had.

use rusqlite::Connection;

use outboxd_capture as capture;
use outboxd_capture::declared::Survey;
use outboxd_relay::webhook;
use outboxd_store::schema;
use outboxd_store::sqlite::error::{Result, Step};

/// Work that a daemon does only if its configuration asks for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfiguredWork {
    /// Declared or external captures. A daemon without their configuration removes them.
    Captures,
    Webhooks,
    Inbox,
}

/// Returns the work that a daemon with the default configuration would not continue on this database.
pub fn configured_work(conn: &Connection) -> Result<Vec<ConfiguredWork>> {
    let mut found = Vec::new();
    if Survey::read(conn)?.is_some() || capture::application_path(conn)?.is_some() {
        found.push(ConfiguredWork::Captures);
    }
    if webhook::store::list(conn)?.iter().any(|webhook| webhook.is_configured) {
        found.push(ConfiguredWork::Webhooks);
    }
    if has_inbox(conn)? {
        found.push(ConfiguredWork::Inbox);
    }
    Ok(found)
}

fn has_inbox(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT EXISTS (SELECT 1 FROM outboxd_inbox_position)";
    if schema::stored_sql(conn, "outboxd_inbox_position")?.is_none() {
        return Ok(false);
    }
    conn.query_row(SQL, [], |row| row.get(0)).step("read the position of the inbox")
}
