//! The tables that track deliveries to webhooks. They are created when the first webhook is configured.
//!
//! The rules of [`ddl`](super::ddl) apply to these statements too. The `webhook` module describes how the tables are
//! used.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use rusqlite::{Connection, Transaction};

use crate::schema::ddl::{SchemaObject, index, table, trigger};
use crate::schema::meta;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use crate::suggest;
use outboxd_event::Seq;

pub mod resumes;

/// The value of `outbox_events.stream` in a row whose status summarizes the webhooks. No stream can have this name.
pub const SUMMARY_MARKER: &str = "<webhooks>";

/// One row for each webhook that is configured, or was and has not been removed.
pub const WEBHOOKS: SchemaObject = table(
    "CREATE TABLE outboxd_webhooks (
    name              TEXT PRIMARY KEY NOT NULL,
    position          INTEGER NOT NULL,
    position_event_id TEXT,
    event_types       TEXT NOT NULL,
    configured        INTEGER NOT NULL DEFAULT 1,
    paused_until      INTEGER,
    pause_reason      TEXT,
    revision          INTEGER NOT NULL DEFAULT 0,
    idle_revision     INTEGER
) WITHOUT ROWID",
);

/// The deliveries that a webhook's position has passed but that are not finished.
pub const DELIVERIES: SchemaObject = table(
    "CREATE TABLE outboxd_webhook_deliveries (
    webhook        TEXT NOT NULL,
    seq            INTEGER NOT NULL,
    aggregate_type TEXT NOT NULL,
    aggregate_id   TEXT NOT NULL,
    state          TEXT NOT NULL,
    blocks         INTEGER NOT NULL,
    due_at         INTEGER,
    attempts       INTEGER NOT NULL DEFAULT 0,
    last_error     TEXT,
    last_error_at  INTEGER,
    PRIMARY KEY (webhook, seq)
) WITHOUT ROWID",
);

/// Makes a DELETE skip the published events that a webhook is owed, or that have failed at one. Applications often have
/// a job that deletes published rows, and with a stream that status says nothing about the webhooks.
///
/// SQLite cannot delete an event or rename any table while a trigger names a table that is gone. Only a database that
/// has had a webhook therefore gets the trigger: see [`protect_backlog`].
///
/// Only `*` is special in `event_types`, so GLOB's other wildcards are escaped. An unreadable list matches every event.
const KEEP_UNDELIVERED: SchemaObject = trigger(
    "CREATE TRIGGER outboxd_keep_undelivered BEFORE DELETE ON outbox_events
WHEN OLD.status = 'published'
BEGIN
    SELECT RAISE(IGNORE) FROM outboxd_webhooks w
    LEFT JOIN outboxd_webhook_deliveries d ON d.webhook = w.name AND d.seq = OLD.seq
    WHERE CASE
        WHEN d.state IS NOT NULL THEN d.state <> 'discarded'
        WHEN w.position >= OLD.seq THEN 0
        WHEN NOT json_valid(w.event_types) THEN 1
        ELSE EXISTS (SELECT 1 FROM json_each(w.event_types)
            WHERE OLD.event_type GLOB replace(replace(value, '[', '[[]'), '?', '[?]')) END;
END",
);

/// The tables, their indexes and the trigger, in creation order.
pub static OBJECTS: &[SchemaObject] = &[
    WEBHOOKS,
    DELIVERIES,
    index(
        "CREATE INDEX outboxd_webhook_queue ON outboxd_webhook_deliveries \
         (webhook, aggregate_type, aggregate_id, seq) WHERE blocks = 1",
    ),
    index("CREATE INDEX outboxd_webhook_due ON outboxd_webhook_deliveries (webhook, due_at) WHERE due_at IS NOT NULL"),
    index(
        "CREATE INDEX outboxd_webhook_inactive ON outboxd_webhook_deliveries (webhook, state, seq) \
         WHERE state <> 'pending'",
    ),
    KEEP_UNDELIVERED,
];

/// Returns whether both tables exist. Check this before running any statement that names them.
pub fn exist(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT count(*) = 2 FROM sqlite_master WHERE type = 'table' AND name IN (?1, ?2)";
    conn.fetch_one(SQL, [WEBHOOKS.name, DELIVERIES.name], |row| row.get(0)).step("read the schema")
}

/// Returns the objects that this database should have: all of them once it has had the tables, and otherwise none.
/// The database is complete without the trigger until [`protect_backlog`] adds it.
pub fn expected(conn: &Connection) -> Result<&'static [SchemaObject]> {
    if !were_created(conn)? {
        return Ok(&[]);
    }
    let had_trigger = has_table(conn, "outboxd_meta")? && meta::WEBHOOK_TRIGGER.exists(conn)?;
    Ok(if had_trigger { OBJECTS } else { without_trigger() })
}

/// Returns the tables and their indexes.
pub(super) fn without_trigger() -> &'static [SchemaObject] {
    &OBJECTS[..OBJECTS.len() - 1]
}

/// Returns whether the database has ever had the tables.
fn were_created(conn: &Connection) -> Result<bool> {
    Ok(has_table(conn, WEBHOOKS.name)?
        || has_table(conn, DELIVERIES.name)?
        || has_table(conn, "outboxd_meta")? && meta::WEBHOOK_TABLES.exists(conn)?)
}

/// Does not scan `sqlite_master`, which is large if many tables are captured.
fn has_table(conn: &Connection, name: &str) -> Result<bool> {
    Ok(!super::columns(conn, name).step("read the schema")?.is_empty())
}

/// Like [`exist`], for callers that would lose events if they took dropped tables for a database without webhooks.
///
/// # Errors
/// Returns [`StoreError::Refused`] if a table was dropped.
pub fn exist_unless_dropped(conn: &Connection) -> Result<bool> {
    if !were_created(conn)? {
        return Ok(false);
    }
    for table in [WEBHOOKS.name, DELIVERIES.name] {
        if !has_table(conn, table)? {
            return Err(StoreError::Refused(format!(
                "the table {table} was dropped, possibly by a migration; run `{init}` to recreate it",
                init = suggest!(DbInit)
            )));
        }
    }
    Ok(true)
}

/// Returns a `seq` after which all events are pending, and as many as possible. Returns `None` if none is pending.
///
/// The table is read only where the index of pending events has a gap, so a large backlog costs little.
pub fn start_position(conn: &Connection) -> Result<Option<i64>> {
    const OLDEST: &str = "SELECT min(seq) FROM outbox_events INDEXED BY idx_outbox_delivery WHERE status = 'pending'";
    const SKIP: &str = "SELECT seq FROM outbox_events INDEXED BY idx_outbox_delivery
        WHERE status = 'pending' AND seq <= ?1 ORDER BY seq DESC LIMIT 1 OFFSET ?2";
    const NOT_PENDING: &str =
        "SELECT seq FROM outbox_events WHERE seq BETWEEN ?1 AND ?2 AND status <> 'pending' ORDER BY seq DESC LIMIT 1";
    const STRIDE: i64 = 256;
    const STEP: &str = "find the pending events";
    let oldest: Option<i64> = conn.fetch_one(OLDEST, [], |row| row.get(0)).step(STEP)?;
    let Some(oldest) = oldest else { return Ok(None) };
    let mut last = i64::MAX;
    while last >= oldest {
        let skipped_to: Option<i64> = conn.fetch_optional(SKIP, [last, STRIDE], |row| row.get(0)).step(STEP)?;
        let first = skipped_to.unwrap_or(oldest);
        if skipped_to != Some(last - STRIDE)
            && let Some(seq) = conn.fetch_optional(NOT_PENDING, [first, last], |row| row.get(0)).step(STEP)?
        {
            return Ok(Some(seq));
        }
        last = first - 1;
    }
    Ok(Some(last))
}

/// Makes every webhook read the events after `position` again.
pub fn rewind(tx: &Transaction<'_>, position: i64) -> Result<()> {
    const POSITIONS: &str = "UPDATE outboxd_webhooks
        SET position = ?1, position_event_id = (SELECT event_id FROM outbox_events WHERE seq = ?1) WHERE position > ?1";
    const ROWS: &str = "DELETE FROM outboxd_webhook_deliveries WHERE seq > ?1";
    tx.execute(POSITIONS, [position]).and_then(|_| tx.execute(ROWS, [position])).map(drop).step("rewind the webhooks")
}

/// Creates the tables and indexes that are missing, and returns whether that included a table.
///
/// # Errors
/// Dropped tables are left to `db init`, which tells the operator what was lost. See [`exist_unless_dropped`].
pub fn create(tx: &Transaction<'_>) -> Result<bool> {
    let existed = exist_unless_dropped(tx)?;
    for object in without_trigger() {
        if super::stored_sql(tx, object.name)?.is_none() {
            tx.execute_batch(object.sql).step("create the webhook tables")?;
        }
    }
    meta::WEBHOOK_TABLES.set(tx)?;
    Ok(!existed)
}

/// Adds the trigger that keeps undelivered events, once the tables have a webhook.
pub fn protect_backlog(tx: &Transaction<'_>) -> Result<()> {
    const STEP: &str = "create the trigger of the webhooks";
    // A migration that has dropped the trigger may create it again, so restoring it is left to the delayed repair.
    if meta::WEBHOOK_TRIGGER.exists(tx)? || !tx.exists("SELECT 1 FROM outboxd_webhooks", []).step(STEP)? {
        return Ok(());
    }
    if !is_backlog_protected(tx)? {
        tx.execute_batch(KEEP_UNDELIVERED.sql).step(STEP)?;
    }
    meta::WEBHOOK_TRIGGER.set(tx)
}

/// Returns whether the trigger that keeps undelivered events exists.
pub fn is_backlog_protected(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT 1 FROM sqlite_master WHERE name = ?1";
    conn.exists(SQL, [KEEP_UNDELIVERED.name]).step("read the schema")
}

/// Deletes the row of an event, even if a webhook has not reached it yet. The caller has deleted its deliveries.
pub fn delete_event_row(tx: &Transaction<'_>, seq: Seq) -> Result<()> {
    const DELETE: &str = "DELETE FROM outbox_events WHERE seq = ?1";
    const DISCARD: &str =
        "INSERT OR IGNORE INTO outboxd_webhook_deliveries (webhook, seq, aggregate_type, aggregate_id, state, blocks)
        SELECT w.name, e.seq, e.aggregate_type, e.aggregate_id, 'discarded', 0
        FROM outbox_events e CROSS JOIN outboxd_webhooks w WHERE e.seq = ?1 AND w.position < ?1";
    const FORGET: &str =
        "DELETE FROM outboxd_webhook_deliveries WHERE webhook IN (SELECT name FROM outboxd_webhooks) AND seq = ?1";
    const STEP: &str = "delete an event";
    let is_deleted = tx.execute_cached(DELETE, [seq]).step(STEP)? > 0;
    if is_deleted || !exist(tx)? {
        return Ok(());
    }
    // The trigger has kept the row, and lets it go once it is discarded at every webhook.
    [DISCARD, DELETE, FORGET].into_iter().try_for_each(|sql| tx.execute_cached(sql, [seq]).map(drop).step(STEP))
}

/// Tells the leader that an operator has changed something that affects one webhook, or all if `name` is `None`.
pub fn bump_revision(tx: &Transaction<'_>, name: Option<&str>) -> Result<()> {
    const SQL: &str = "UPDATE outboxd_webhooks SET revision = revision + 1 WHERE ?1 IS NULL OR name = ?1";
    if exist(tx)? {
        tx.execute_cached(SQL, [name]).step("notify the webhooks")?;
    }
    Ok(())
}

/// Returns a number that changes with every [`bump_revision`]. The tables must exist.
///
/// It is a hash, because in a sum the removal of one webhook could cancel out a change to another.
pub fn revisions(conn: &Connection) -> Result<i64> {
    const SQL: &str = "SELECT name, revision FROM outboxd_webhooks ORDER BY name";
    let revisions: Vec<(String, i64)> = conn.fetch_all(SQL, [], |row| row.try_into()).step("read the webhooks")?;
    Ok(BuildHasherDefault::<DefaultHasher>::default().hash_one(revisions).cast_signed())
}
