//! Recovers the record of a capture from its triggers, after a tool has dropped `outboxd_captures`.

use rusqlite::Transaction;

use super::drift::{Drift, Initiator};
use super::installed::InstalledTriggers;
use super::triggers::PREFIX;
use super::{install, record};
use crate::outbox::audit;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::statements::CachedStatements;
use crate::suggest;

/// Records the captures that have triggers but no record. Returns a message for each.
pub(crate) fn recover_captures(tx: &Transaction<'_>, actor: &str) -> Result<Vec<String>> {
    // The trigger's name, not its table: the table may have been renamed.
    const ORPHANS: &str = "SELECT substr(name, length(?1) + 1) AS captured FROM sqlite_master
        WHERE type = 'trigger' AND name GLOB ?1 || '*'
            AND lower(captured) NOT IN (SELECT lower(table_name) FROM outboxd_captures) ORDER BY 1";
    let tables: Vec<String> =
        tx.fetch_all(ORPHANS, [format!("{PREFIX}insert_")], |r| r.get(0)).step("read what is captured")?;
    let mut messages = Vec::new();
    for table in tables {
        let Some(spec) = InstalledTriggers::read(tx, &table)?.recover_spec(tx)? else {
            messages.push(format!(
                "the triggers of {table} make events, but the options of its capture are lost: drop the triggers \
                 {PREFIX}*_{table}, then run `{add}`",
                add = suggest!(CaptureAdd, table)
            ));
            continue;
        };
        record::save(tx, None, &table, &spec)?;
        audit::write(tx, actor, "capture add", &table, &spec.to_json())?;
        messages.push(format!("{table} is captured as before"));
    }
    upgrade_triggers(tx)?;
    Ok(messages)
}

/// Replaces the triggers of an earlier release with current ones that publish the same columns under the same names. A
/// capture that has lost triggers is left for the daemon, which restores it and reports the gap.
pub(crate) fn upgrade_triggers(tx: &Transaction<'_>) -> Result<()> {
    for (name, recorded) in record::recorded(tx)? {
        let drift = Drift::detect(tx, name, recorded, Initiator::Daemon)?;
        if drift.recorded.follow || !drift.installed.is_complete() {
            continue;
        }
        let upgraded = drift.plan(tx).and_then(|(spec, plan)| match drift.needs_update(&spec, &plan) {
            true => install::install(tx, Some(&drift), &spec, &plan),
            false => Ok(()),
        });
        match upgraded {
            // Its triggers keep working, and `capture list` shows the reason.
            Ok(()) | Err(StoreError::Refused(_)) => {}
            Err(other) => return Err(other),
        }
    }
    Ok(())
}
