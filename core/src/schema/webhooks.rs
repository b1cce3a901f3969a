//! The tables that track deliveries to webhooks. They are created when the first webhook is configured.
//!
//! The rules of [`ddl`](super::ddl) apply to these statements too. The `webhook` module describes how the tables are
//! used.

use rusqlite::{Connection, Transaction};

use crate::schema::ddl::{SchemaObject, index, table};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;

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

/// The tables and their indexes, in creation order.
pub static OBJECTS: &[SchemaObject] = &[
    WEBHOOKS,
    DELIVERIES,
    index(
        "CREATE INDEX outboxd_webhook_queue ON outboxd_webhook_deliveries \
         (webhook, aggregate_type, aggregate_id, seq) WHERE blocks = 1",
    ),
    index("CREATE INDEX outboxd_webhook_due ON outboxd_webhook_deliveries (webhook, due_at) WHERE due_at IS NOT NULL"),
    index(
        "CREATE INDEX outboxd_webhook_inactive ON outboxd_webhook_deliveries (webhook, seq) WHERE state <> 'pending'",
    ),
];

/// Returns whether both tables exist. Check this before running any statement that names them.
pub fn exist(conn: &Connection) -> Result<bool> {
    const SQL: &str = "SELECT count(*) = 2 FROM sqlite_master WHERE type = 'table' AND name IN (?1, ?2)";
    conn.fetch_one(SQL, [WEBHOOKS.name, DELIVERIES.name], |row| row.get(0)).step("read the schema")
}

/// Creates the objects that are missing, and returns whether that included a table.
pub(crate) fn create(tx: &Transaction<'_>) -> Result<bool> {
    let mut has_new_table = false;
    for object in OBJECTS {
        if super::stored_sql(tx, object.name)?.is_none() {
            tx.execute_batch(object.sql).step("create the webhook tables")?;
            has_new_table |= object.kind == "table";
        }
    }
    Ok(has_new_table)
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
pub fn revisions(conn: &Connection) -> Result<i64> {
    conn.fetch_one("SELECT coalesce(sum(revision + 1), 0) FROM outboxd_webhooks", [], |row| row.get(0))
        .step("read the webhooks")
}
