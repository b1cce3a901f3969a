//! How far the destinations have come, for the comparisons of inline captures after a restore.

use rusqlite::Connection;

use crate::outbox::generation;
use crate::schema::{self, meta, webhooks};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use outboxd_event::Seq;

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
pub(super) fn note_restore(conn: &Connection, end: Seq) -> Result<()> {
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
