//! `outboxd db prune`, which applies retention once and prunes the change log and the emit table of an external capture.

use serde::Serialize;

use crate::cli::CliError;
use crate::cli::context::{self, Context};
use crate::cli::render::{Listing, cells};
use crate::cli::report::{Output, Report};
use crate::daemon;
use outboxd_admin::maintenance::retention;
use outboxd_capture::external;
use outboxd_capture::external::admin::prune;
use outboxd_event::Millis;
use outboxd_setup::direct;
use outboxd_store::schema::emit_table;

#[derive(Default, Serialize)]
pub(in crate::cli) struct PruneReport(Vec<PrunedTable>);

#[derive(Serialize)]
struct PrunedTable {
    table: &'static str,
    removed: u64,
}

/// Removes the expired rows. After each transaction it sleeps at least as long as it held the lock.
pub(in crate::cli) fn prune(context: &Context) -> Result<PruneReport, CliError> {
    crate::cli::capture::require_read_only_applied(context)?;
    let now = context::now();
    let mut before = Vec::new();
    for (class, kept) in daemon::retention_policy(context.config()) {
        if !kept.is_zero() {
            before.push((class, now.saturating_sub(Millis::try_from(kept.as_millis()).unwrap_or(Millis::MAX))));
        }
    }
    let removed = retention::prune(context.database(), &before, &context::actor(), std::thread::sleep)?;
    let mut tables = Vec::from_iter(removed.into_iter().map(|(table, removed)| PrunedTable { table, removed }));
    if let Some(removed) = direct::read(context.database(), prune::prune_change_log)? {
        tables.push(PrunedTable { table: external::LOG_TABLE, removed });
    }
    if let Some(removed) = direct::read(context.database(), prune::prune_emit_table)? {
        tables.push(PrunedTable { table: emit_table::NAME, removed });
    }
    Ok(PruneReport(tables))
}

impl PruneReport {
    /// Adds the rows that were removed from another file.
    pub(in crate::cli) fn add(&mut self, other: Self) {
        for pruned in other.0 {
            match self.0.iter_mut().find(|total| total.table == pruned.table) {
                Some(total) => total.removed += pruned.removed,
                None => self.0.push(pruned),
            }
        }
    }

    pub(in crate::cli) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl Report for PruneReport {
    fn text(&self, out: &mut Output) {
        out.table(&Listing::of(["table", "removed"], self.0.iter().map(|pruned| cells![pruned.table, pruned.removed])));
    }
}
