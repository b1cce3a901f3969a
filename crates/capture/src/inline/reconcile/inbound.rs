//! Records which captured rows the inbox changes. These changes have no events on purpose, so no comparison may send them.
//!
//! Temporary triggers on the inbox's connection write the records. The application's schema does not have them.

use rusqlite::Transaction;

use crate::common::plan::TriggerPlan;
use crate::inline::drift::{Drift, Initiator};
use crate::inline::record::recorded;
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::{Result, Step, StoreError};
use outboxd_store::sqlite::sql_text::{literal, quote};
use outboxd_store::sqlite::statements::CachedStatements;

const STEP: &str = "record the inbox's changes to captured tables";

const PREFIX: &str = "outboxd_inbound_";

/// Prepares the connection for work that runs with the captures [suppressed](outboxd_store::schema::captures::suppressed).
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
    for (name, spec) in records.into_iter().filter(|(_, spec)| !spec.inbound) {
        if let Ok((_, plan)) = Drift::detect(tx, name, spec, Initiator::Daemon)?.try_plan(tx)? {
            tx.execute_batch(&triggers(&plan, version)).step(STEP)?;
        }
    }
    tx.execute_batch(&format!("PRAGMA temp.user_version = {version}")).step(STEP)
}

/// A trigger whose table another connection has dropped cannot be dropped, so the names differ for each `version`.
fn triggers(plan: &TriggerPlan, version: i32) -> String {
    let prefix = literal(meta::BASELINE_INBOUND.of(format_args!("{}\n", plan.aggregate_type)).name());
    let record = |row: &str, sign: &str| {
        format!(
            "INSERT INTO outboxd_meta (key, value) SELECT {prefix} || {id}, {sign}(1 + abs(random() >> 2)) \
             WHERE {id} IS NOT NULL ON CONFLICT (key) DO UPDATE SET value = excluded.value;",
            id = plan.id(row)
        )
    };
    let written = record("NEW", "+");
    let deleted = record("OLD", "-");
    let updated = format!("{deleted} {written}");
    let create = |(event, body): (&str, &String)| {
        format!(
            "CREATE TEMP TRIGGER {} AFTER {event} ON main.{} \
             WHEN EXISTS (SELECT 1 FROM outboxd_meta WHERE key = {}) BEGIN {body} END;",
            quote(&format!("{PREFIX}{version}_{event}_{}", plan.aggregate_type)),
            quote(&plan.table),
            literal(meta::INBOX_APPLIES.name())
        )
    };
    [("INSERT", &written), ("UPDATE", &updated), ("DELETE", &deleted)].map(create).concat()
}
