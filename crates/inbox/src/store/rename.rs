//! Moves an inbox's position to its new durable consumer, together with everything that is stored by durable.
//!
//! The audit log and the records of events that were given up keep the old name, which
//! [`durables::all_of`] still returns.

use rusqlite::Transaction;

use crate::store::replay::{self, INTERRUPTED, REPLAYS};
use crate::store::{durables, position, skipped, twin};
use crate::types::InboxSettings;
use outboxd_store::schema::{self, meta};
use outboxd_store::sqlite::error::{Result, Step};

const STEP: &str = "move the position of the inbox to its new durable consumer";

/// Gives the configured durable what `former` has recorded. An outdated position of the configured durable is replaced.
pub(crate) fn take_over(tx: &Transaction<'_>, settings: &InboxSettings, former: &str) -> Result<()> {
    const POSITION: &str = "UPDATE OR REPLACE outboxd_inbox_position SET durable = ?2 WHERE durable = ?1";
    const DEAD_LETTERS: &str = "UPDATE inbox_events SET durable = ?2
        WHERE state = 'dead' AND durable <> ?2 AND durable IN (SELECT value FROM json_each(?1))";
    const FAILURES: &str = "UPDATE OR REPLACE outboxd_inbox_failures SET durable = ?2 WHERE durable = ?1";
    let durable = settings.durable.as_str();
    let earlier = serde_json::json!(durables::all_of(tx, settings)?).to_string();
    tx.execute(DEAD_LETTERS, [&earlier, durable]).step(STEP)?;
    tx.execute(POSITION, [former, durable]).step(STEP)?;
    if schema::stored_sql(tx, "outboxd_inbox_failures")?.is_some() {
        tx.execute(FAILURES, [former, durable]).step(STEP)?;
    }
    let passed = position::read_passed(tx, former)?;
    position::write_passed(tx, durable, &passed)?;
    position::PASSED.of(former).delete(tx)?;
    skipped::transfer(tx, former, durable)?;
    twin::transfer(tx, former, durable)?;
    meta::INBOX_NAME.of(former).set(tx, &settings.name)?;
    for family in [REPLAYS, INTERRUPTED] {
        let key = family.of(settings.stored_name());
        if let Some(mut replay) = replay::decoded(key.get(tx))? {
            replay.durable = durable.to_owned();
            key.set(tx, &replay)?;
        }
    }
    Ok(())
}
