//! What other code has to know about captures: the names of their triggers and events, and how to suppress them.

use rusqlite::{Connection, Transaction};

use crate::outbox::generation;
use crate::schema::{self, ddl, meta, webhooks};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use outboxd_event::Seq;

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

/// Returns a `seq` up to which every destination has finished every event, or has failed to.
pub fn delivered_seq(conn: &Connection) -> Result<Seq> {
    const STREAM: &str = "SELECT min(seq) - 1 FROM outbox_events WHERE status = 'pending'";
    const WEBHOOKS: &str = "SELECT min(coalesce((SELECT seq - 1 FROM outboxd_webhook_deliveries
            WHERE webhook = w.name AND state <> 'discarded' ORDER BY seq LIMIT 1), position))
        FROM outboxd_webhooks w WHERE configured";
    let mut delivered = generation::highest_seq(conn)?;
    for sql in [Some(STREAM), webhooks::exist(conn)?.then_some(WEBHOOKS)].into_iter().flatten() {
        let limit: Option<Seq> =
            conn.fetch_one(sql, [], |row| row.get(0)).step("read the progress of the destinations")?;
        delivered = delivered.min(limit.unwrap_or(delivered));
    }
    Ok(delivered)
}

/// Has the tables of inline captures compared with their events, because the database may lack the events after `end`.
/// Its undelivered events count as lost too, because receivers may get them again after later ones.
pub(crate) fn note_restore(conn: &Connection, end: Seq) -> Result<()> {
    const SQL: &str = "INSERT INTO outboxd_meta (key, value) VALUES (?1, ?2)
        ON CONFLICT (key) DO UPDATE SET value = min(value, excluded.value)";
    const STEP: &str = "record a restore for the captures";
    // The backup of an early release has no such table.
    let has_table = !schema::columns(conn, "outboxd_captures").step(STEP)?.is_empty();
    if has_table && conn.exists("SELECT 1 FROM outboxd_captures", []).step(STEP)? {
        conn.execute(SQL, (meta::BASELINE_RESTORED.name(), end.min(delivered_seq(conn)?))).step(STEP)?;
    }
    Ok(())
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
