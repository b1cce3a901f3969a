//! What a takeover records about the leases that it revokes: since when their rows may have been sent, and under which
//! duplicate window. A lookup of those rows can then rely on the window. Without the record, it searches the stream.

use std::ops::RangeInclusive;
use std::time::Duration;

use rusqlite::{Connection, Transaction};
use serde::{Deserialize, Serialize};

use crate::outbox::reconcile;
use crate::schema::meta::{self, Cache, Key};
use crate::sqlite::error::{Result, Step};
use crate::sqlite::statements::CachedStatements;
use outboxd_event::{FirstAttempt, Millis, Seq};

pub const RECOVERED_ROWS: Key<Cache<RecoveredRows>> = meta::RECOVERED_ROWS.typed();

/// Rows that were not in doubt until their leases were revoked.
#[derive(Debug, Serialize, Deserialize)]
pub struct RecoveredRows {
    rows: Vec<RangeInclusive<Seq>>,
    /// The beginning of the oldest lease.
    leased_at: Millis,
    duplicate_window: Millis,
}

/// Records the stream's duplicate window before a lease is taken. The record never exceeds the window of any lease.
pub(super) fn record_window(tx: &Transaction<'_>, window: Millis) -> Result<()> {
    let recorded = meta::LEASE_WINDOW.get(tx)?;
    if recorded == Some(window) {
        return Ok(());
    }
    let is_lower = recorded.is_some_and(|recorded| window < recorded);
    if is_lower || !tx.exists("SELECT 1 FROM outboxd_leases", []).step("read the leases")? {
        meta::LEASE_WINDOW.set(tx, window)?;
    }
    Ok(())
}

/// Records these ascending rows, each with the beginning of its lease. The rows of an earlier takeover stay while they
/// are recent.
pub(super) fn record(tx: &Transaction<'_>, rows: &[(Seq, Millis)]) -> Result<()> {
    if reconcile::may_be_restored(tx)? {
        return RECOVERED_ROWS.delete(tx);
    }
    let Some(leased_at) = rows.iter().map(|(_, leased_at)| *leased_at).min() else { return Ok(()) };
    let Some(duplicate_window) = meta::LEASE_WINDOW.get(tx)? else { return Ok(()) };
    let runs = rows.chunk_by(|one, next| one.0 + 1 == next.0);
    let rows = Vec::from_iter(runs.map(|run| run[0].0..=run[run.len() - 1].0));
    let mut recovered = RecoveredRows { rows, leased_at, duplicate_window };
    let is_recent = |earlier: &RecoveredRows| (0..duplicate_window / 2).contains(&(leased_at - earlier.leased_at));
    if let Some(earlier) = RECOVERED_ROWS.get(tx)?.filter(is_recent) {
        recovered.rows.extend(earlier.rows);
        recovered.leased_at = earlier.leased_at;
        recovered.duplicate_window = duplicate_window.min(earlier.duplicate_window);
    }
    RECOVERED_ROWS.set(tx, &recovered)
}

/// Returns the first attempt of an in-doubt row, if the record has it.
pub(super) fn first_attempt(conn: &Connection, seq: Seq, lower_bound: u64) -> rusqlite::Result<Option<FirstAttempt>> {
    let recovered = RECOVERED_ROWS.fetch(conn)?;
    let recovered = recovered.filter(|recovered| recovered.rows.iter().any(|rows| rows.contains(&seq)));
    Ok(recovered.map(|RecoveredRows { leased_at, duplicate_window, .. }| FirstAttempt {
        at: leased_at,
        lower_bound,
        duplicate_window: Duration::from_millis(u64::try_from(duplicate_window).unwrap_or(0)),
    }))
}
