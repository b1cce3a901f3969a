//! What other code has to know about captures: the names of their triggers and events, and how to suppress them.

use rusqlite::Transaction;

use crate::schema::{ddl, meta};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

/// The prefix of the names of the triggers of inline captures.
pub const CAPTURE_TRIGGER_PREFIX: &str = "outboxd_capture_";

/// The prefix of the names of the triggers that write to the change log of an external capture.
pub const LOG_TRIGGER_PREFIX: &str = "outboxd_log_";

/// The kind of the no-op trigger that lists all columns. RENAME COLUMN rewrites the list and DROP COLUMN ignores it, so
/// the list shows which columns were renamed or dropped. The trigger's body holds a copy of the capture's record, in
/// case a tool drops `outboxd_captures`.
pub const TRACKER: &str = "columns";

/// The aggregate type of the two events that enclose a resync. No captured table has it by default, because the prefix
/// `outboxd_` is reserved for outboxd's own tables.
pub const MARKER_TYPE: &str = "outboxd_resync";
pub const STARTED: &str = "outboxd_resync.started";
pub const FINISHED: &str = "outboxd_resync.finished";

/// Returns whether a table belongs to outboxd, and is therefore neither captured nor copied.
pub fn is_outboxd_table(lowercase_name: &str) -> bool {
    lowercase_name.starts_with("outboxd_") || ddl::objects().any(|object| object.name == lowercase_name)
}

/// Returns whether a trigger of an inline capture writes events for the changes that the inbox makes.
pub fn captures_inbound(trigger: &str, sql: &str) -> bool {
    let is_tracker = trigger.starts_with(&format!("{CAPTURE_TRIGGER_PREFIX}{TRACKER}_"));
    !is_tracker && !sql.contains(&format!("key = '{}'", meta::INBOX_APPLIES.name()))
}

/// Runs `work` with the capture triggers suppressed. The inbox uses this while it applies events.
///
/// The triggers check for a marker row in `outboxd_meta`. The row is inserted and deleted within the transaction, so no
/// other connection ever sees it.
///
/// # Errors
/// Returns the error of `work`. The caller must then roll back, which also removes the marker.
pub fn suppressed<T>(tx: &Transaction<'_>, work: impl FnOnce() -> Result<T>) -> Result<T> {
    const BEGIN: &str = "INSERT INTO outboxd_meta (key, value)
        SELECT ?1, 1 WHERE EXISTS (SELECT 1 FROM outboxd_captures) ON CONFLICT (key) DO NOTHING";
    // The suppressed changes may have made the saved rows stale.
    const CLEAR_SAVED_ROWS: &str = "DELETE FROM outboxd_capture_rows";
    const STEP: &str = "suppress capture while the inbox applies events";
    let inserted = tx.execute_cached(BEGIN, [meta::INBOX_APPLIES.name()]).step(STEP)?;
    let result = work()?;
    if inserted > 0 {
        meta::INBOX_APPLIES.delete(tx)?;
        tx.execute_cached(CLEAR_SAVED_ROWS, []).step(STEP)?;
    }
    Ok(result)
}
