//! Records which captured rows the inbox changes. These changes have no events on purpose, so no comparison may send them.
//!
//! Temporary triggers on the inbox's connection write the records. The application's schema does not have them. A record
//! has the row's hash before and after the inbox's changes, so it hides no other change to the row.

use rusqlite::Transaction;
use rusqlite::functions::FunctionFlags;
use serde::{Deserialize, Serialize};

use super::rows::{self, Members};
use crate::common::plan::TriggerPlan;
use crate::inline::drift::{Drift, Initiator};
use crate::inline::record::recorded;
use outboxd_event::Seq;
use outboxd_store::schema::{self, captures, meta};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::{literal, quote};
use outboxd_store::sqlite::statements::CachedStatements;
use outboxd_store::sqlite::values::as_text;

const STEP: &str = "record the inbox's changes to captured tables";

const PREFIX: &str = "outboxd_inbound_";

/// The SQL function that hashes the result of [`rows::as_payload`].
const HASH: &str = "outboxd_row_hash";

/// The value of a [`meta::BASELINE_INBOUND`] record: consecutive changes by the inbox, with no other change between them.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct InboundChanges {
    /// A random number other than 0, which stays the same while further changes are added.
    pub(super) series: i64,
    /// The hash before the first change, if that was an update.
    pub(super) old: Option<i64>,
    /// The hash after the last change, unless that was a deletion.
    pub(super) new: Option<i64>,
    /// The end of the outbox at the last change.
    pub(super) seq: Seq,
}

/// Runs `work` for the inbox: its changes have no events, and no comparison sends them.
///
/// # Errors
/// Returns the error of `work`. The caller must then roll back.
pub fn without_events<T>(tx: &Transaction<'_>, work: impl FnOnce() -> Result<T>) -> Result<T> {
    track(tx)?;
    captures::suppressed(tx, work)
}

/// Prepares the connection for a job of the inbox, which [suppresses](captures::suppressed) the captures only when it has
/// something to write. Other callers use [`without_events`].
pub fn track(tx: &Transaction<'_>) -> Result<()> {
    const TRIGGERS: &str = "SELECT name FROM temp.sqlite_master WHERE type = 'trigger' AND name GLOB ?1 || '*'";
    // The temporary database remembers the schema version that its triggers are for, and is rolled back with them.
    let version = (schema::cookie(tx)? as i32).wrapping_add(1);
    if tx.fetch_one("PRAGMA temp.user_version", [], |row| row.get::<_, i32>(0)).step(STEP)? == version {
        return Ok(());
    }
    for name in tx.fetch_all(TRIGGERS, [PREFIX], |row| row.get::<_, String>(0)).step(STEP)? {
        tx.execute_batch(&format!("DROP TRIGGER IF EXISTS temp.{}", quote(&name))).step(STEP)?;
    }
    let records = match recorded(tx) {
        // The check of the captures reports this, and the inbox need not stop for it.
        Err(StoreError::InvalidCapture(_)) => return Ok(()),
        records => records?,
    };
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC | FunctionFlags::SQLITE_INNOCUOUS;
    tx.create_scalar_function(HASH, 1, flags, |call| {
        Ok(Members::of_event(&as_text(call.get_raw(0))).map(|row| row.hash()))
    })
    .step(STEP)?;
    for (name, spec) in records.into_iter().filter(|(_, spec)| !spec.inbound) {
        if let Ok((_, plan)) = Drift::detect(tx, name, spec, Initiator::Daemon)?.try_plan(tx)? {
            tx.execute_batch(&triggers(&plan, version)).step(STEP)?;
        }
    }
    tx.execute_batch(&format!("PRAGMA temp.user_version = {version}")).step(STEP)
}

/// A trigger whose table another connection has dropped cannot be dropped, so the names differ for each `version`.
fn triggers(plan: &TriggerPlan, version: i32) -> String {
    const END_OF_OUTBOX: &str = "(SELECT coalesce(max(seq), 0) FROM sqlite_sequence WHERE name = 'outbox_events')";
    const EXTEND: &str = "iif(value ->> 'new' = excluded.value ->> 'old',
        json_set(value, '$.new', excluded.value ->> 'new', '$.seq', excluded.value ->> 'seq'), excluded.value)";
    let prefix = literal(meta::BASELINE_INBOUND.of(format_args!("{}\n", plan.aggregate_type)).name());
    let hash = |row| format!("{HASH}({})", rows::as_payload(plan, row));
    let has_same_id = format!("{} IS {} COLLATE BINARY", plan.id("OLD"), plan.id("NEW"));
    let has_new_id = format!("NOT ({has_same_id})");
    let hash_before_update = format!("iif({has_same_id}, {}, NULL)", hash("OLD"));
    // The conditions are in WHEN, because INSERT with a SELECT would build a temporary table for every row.
    let create = |name: &str, event: &str, condition: &str, row: &str, old: &str, new: &str| {
        format!(
            "CREATE TEMP TRIGGER {name} AFTER {event} ON main.{table} \
             WHEN {condition} AND {id} IS NOT NULL AND EXISTS (SELECT 1 FROM outboxd_meta WHERE key = {applies}) BEGIN \
             INSERT INTO outboxd_meta (key, value) VALUES ({prefix} || {id}, \
             json_object('series', random() | 1, 'old', {old}, 'new', {new}, 'seq', {END_OF_OUTBOX})) \
             ON CONFLICT (key) DO UPDATE SET value = {EXTEND}; END;",
            name = quote(&format!("{PREFIX}{version}_{name}_{}", plan.aggregate_type)),
            table = quote(&plan.table),
            id = plan.id(row),
            applies = literal(meta::INBOX_APPLIES.name())
        )
    };
    [
        create("insert", "INSERT", "TRUE", "NEW", "NULL", &hash("NEW")),
        create("update", "UPDATE", "TRUE", "NEW", &hash_before_update, &hash("NEW")),
        create("rekey", "UPDATE", &has_new_id, "OLD", "NULL", "NULL"),
        create("delete", "DELETE", "TRUE", "OLD", "NULL", "NULL"),
    ]
    .concat()
}
