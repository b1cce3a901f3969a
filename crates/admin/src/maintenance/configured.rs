//! What a database shows of the configuration that its last daemon had.

use std::path::Path;

use rusqlite::Connection;

use outboxd_capture as capture;
use outboxd_capture::declared::Survey;
use outboxd_relay::webhook;
use outboxd_store::outbox::{destinations, private_stream, subjects};
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::lock_file;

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

/// Where a configuration publishes, and under which name.
#[derive(Clone, Copy, Debug)]
pub struct Sender<'a> {
    pub stream: &'a str,
    /// The subject template.
    pub subject: &'a str,
    /// Empty for the source that is stored in the database.
    pub source: &'a str,
}

/// A setting with which the last relay has published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SenderSetting {
    Stream(String),
    Subject(String),
    Source(String),
}

/// Returns the settings of the last relay that differ from `sender`. A trial with `outboxd dev` does not count.
pub fn other_settings(conn: &Connection, path: &Path, sender: Sender<'_>) -> Result<Vec<SenderSetting>> {
    if private_stream::is_only_stream(conn)? {
        return Ok(Vec::new());
    }
    let stream = meta::STREAM.get(conn)?.filter(|stream| stream != sender.stream);
    let subject = subjects::read(conn)?.into_iter().next().filter(|subject| subject != sender.subject);
    let stored_source = meta::SOURCE.get(conn)?.unwrap_or_default();
    let own_source = if sender.source.is_empty() { &stored_source } else { sender.source };
    // The lock file has the last source, but it may be left from another database that was at this path.
    let used = destinations::read(conn)?;
    let is_used = |source: &String| used.iter().any(|destination| destination.source == *source);
    let last_source = lock_file::last_source(path).filter(is_used);
    let source = last_source.or_else(|| Some(used.first()?.source.clone())).filter(|source| source != own_source);
    let found =
        [stream.map(SenderSetting::Stream), subject.map(SenderSetting::Subject), source.map(SenderSetting::Source)];
    Ok(found.into_iter().flatten().collect())
}

fn has_inbox(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT EXISTS (SELECT 1 FROM outboxd_inbox_position)";
    if schema::stored_sql(conn, "outboxd_inbox_position")?.is_none() {
        return Ok(false);
    }
    conn.query_row(SQL, [], |row| row.get(0)).step("read the position of the inbox")
}
