//! Removes the columns that captures no longer publish from events that are about to be sent again.
//!
//! A published event keeps its columns when one is excluded. The stream may still have the original, which
//! [`contains_payload`](outboxd_event::wire::body::contains_payload) recognizes as the same event.

use rusqlite::Transaction;

use super::columns::{has_columns, without_columns};
use outboxd_capture::{HiddenColumns, hidden_columns};
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::triggers;

const STEP: &str = "remove excluded columns from events";

/// Edits these events. Call it in the transaction that makes them pending, so that no relay has read them yet.
pub fn remove_from(tx: &Transaction<'_>, event_ids: &[String]) -> Result<()> {
    if event_ids.is_empty() {
        return Ok(());
    }
    let hidden = hidden_columns(tx)?;
    if hidden.is_empty() {
        return Ok(());
    }
    let event_ids = serde_json::Value::from(event_ids).to_string();
    let edit_all = || {
        for HiddenColumns { aggregate_type, names, until } in &hidden {
            let edited = without_columns(names);
            let sql = format!(
                "UPDATE outbox_events SET payload_json = {edited}
                 WHERE event_id IN (SELECT value FROM json_each(?1)) AND +seq <= ?2 AND {}",
                has_columns(&edited)
            );
            tx.execute_cached(&sql, (&event_ids, until, aggregate_type))?;
        }
        Ok(())
    };
    // A trigger protects pending events.
    triggers::without(tx, edit_all).step(STEP)
}
