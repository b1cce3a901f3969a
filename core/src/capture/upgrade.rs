//! Upgrades the capture triggers of schema 5, which has five per table instead of six.

use rusqlite::Transaction;

use super::{STEP, following, recorded, standing_on, table, triggers};
use crate::schema;
use crate::sqlite::error::{Result, Step, StoreError};
use crate::sqlite::sql_text::quote;

/// The kind of trigger that schema 5 lacks.
const ADDED_KIND: &str = "predelete";

/// Replaces the triggers of each capture with the current ones.
///
/// An upgrade must not change what is published. If a table or its columns have changed since its triggers were created, they
/// stay and only the missing one is added, so that the drift is still reported and no gap in the events is. A capture that has
/// lost triggers is left for the daemon, which restores it and reports the gap.
pub(crate) fn upgrade_triggers(tx: &Transaction<'_>) -> Result<()> {
    for (name, spec) in recorded(tx)? {
        let Some(current_name) = standing_on(tx, &name)? else { continue };
        let mut is_complete = true;
        for kind in triggers::KINDS.into_iter().filter(|kind| *kind != ADDED_KIND) {
            is_complete &= schema::stored_sql(tx, &triggers::name(kind, &name))?.is_some();
        }
        let plan = match table::plan(tx, &current_name, &following(tx, &current_name, spec.clone())?) {
            Ok(plan) if is_complete => plan,
            Ok(_) | Err(StoreError::Refused(_)) => continue,
            Err(other) => return Err(other),
        };
        let has_drifted = !current_name.eq_ignore_ascii_case(&name) || plan.all_columns != spec.columns;
        for (kind, (planned_name, sql)) in triggers::KINDS.into_iter().zip(plan.triggers()) {
            if kind == ADDED_KIND || !has_drifted {
                // The triggers of a renamed table keep their names until the capture is refreshed.
                let trigger = quote(&triggers::name(kind, &name));
                let sql = sql.replacen(&quote(&planned_name), &trigger, 1);
                tx.execute_batch(&format!("DROP TRIGGER IF EXISTS {trigger}; {sql}")).step(STEP)?;
            }
        }
    }
    Ok(())
}
