//! Enqueues an event in a file that has the emit table instead of an outbox.

use rusqlite::Connection;
use rusqlite::types::Value;

use super::{EnqueueError, Event, Receipt, to_millis};
use outboxd_event::time;
use outboxd_store::schema::emit_table::NAME;
use outboxd_store::sqlite::error::Step;
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "insert an event";

/// Asks the connection's copy of the schema, which costs no query. A view is not a table here.
pub(super) fn exists(conn: &Connection) -> bool {
    conn.table_exists(Some("main"), NAME).unwrap_or(false)
}

pub(super) fn enqueue(event: &Event, conn: &Connection) -> Result<Receipt, EnqueueError> {
    if event.version.is_some() || event.not_before.is_some() {
        return Err(EnqueueError::Invalid(
            "`version` and `not_before` need an outbox in this file, but the file has only the table outboxd_emit"
                .into(),
        ));
    }
    // The daemon assigns the version, so a placeholder is enough to validate the rest.
    let event_id = event.envelope(1)?.event_id;
    let content = content(event, conn);
    let is_new = event.id.is_none() || !is_repeat(conn, &event_id, &content)?;
    if is_new {
        let created_at = time::format_stored(to_millis(event.occurred_at.unwrap_or_else(std::time::SystemTime::now)));
        let identity = [("event_id", event_id.clone().into()), ("created_at", created_at.into())];
        let (names, values): (Vec<_>, Vec<_>) = content.into_iter().chain(identity).unzip();
        let sql = format!("INSERT INTO {NAME} ({}) VALUES ({})", names.join(", "), vec!["?"; names.len()].join(", "));
        conn.execute_cached(&sql, rusqlite::params_from_iter(values)).step(STEP)?;
    }
    Ok(Receipt { event_id, aggregate_version: 0, is_new })
}

/// Returns the columns that make up the event, with their values. The table need not have those that it does not use.
fn content(event: &Event, conn: &Connection) -> Vec<(&'static str, Value)> {
    let has_column = |name| conn.column_exists(Some("main"), NAME, name).unwrap_or(false);
    let data = event.data.as_ref().map(|data| data.get().to_owned()).unwrap_or_default();
    let mut columns = vec![
        ("aggregate_type", event.aggregate_type.clone().into()),
        ("aggregate_id", event.aggregate_id.clone().into()),
        ("event_type", event.event_type.clone().into()),
        ("data", data.into()),
    ];
    if event.schema_version != 1 || has_column("schema_version") {
        columns.push(("schema_version", event.schema_version.into()));
    }
    if !event.headers.is_empty() || has_column("headers_json") {
        columns.push(("headers_json", event.headers_json().into()));
    }
    columns
}

/// Returns whether the table has this event already, and fails if it has another one with its id.
fn is_repeat(conn: &Connection, event_id: &str, content: &[(&str, Value)]) -> Result<bool, EnqueueError> {
    let is_equal = Vec::from_iter(content.iter().map(|(name, _)| format!("{name} IS ?"))).join(" AND ");
    let sql = format!("SELECT {is_equal} FROM {NAME} WHERE event_id = ?");
    let values = content.iter().map(|(_, value)| value.clone()).chain([event_id.to_owned().into()]);
    match conn.fetch_optional(&sql, rusqlite::params_from_iter(values), |row| row.get(0)).step(STEP)? {
        Some(false) => Err(EnqueueError::Conflict(format!("a different event has the id {event_id}"))),
        found => Ok(found.is_some()),
    }
}
