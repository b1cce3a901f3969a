//! The state of all tenants: `outboxd tenants`, and their part of `outboxd status`.
//!
//! The daemon answers from its table of tenants. Without a daemon, the same table is filled from the files.

use std::collections::HashSet;
use std::path::Path;

use super::{TenantSet, identity, selection};
use crate::cli::context::{self, Context};
use crate::cli::render::{self, Listing, cells};
use crate::cli::{CliError, Exit};
use crate::control::client::RequestOutcome;
use crate::control::protocol::Request;
use crate::status::tenant_summary::{TenantList, TenantState, TenantSummary, TenantsStatus};
use crate::status::tenants::{SETUP_TIME, TenantTable, closed_condition};
use outboxd_admin::maintenance::session;
use outboxd_store::suggest;
use outboxd_tenants::inspect::{Findings, InspectCache, InspectSettings, SchemaWarning, inspect_file};
use outboxd_tenants::types::{Condition, Inspection, TenantName, WithStats};

/// How many tenants with a backlog the text of `status` shows.
const BACKLOGS_SHOWN: usize = 5;

/// How often the daemon's list is read if tenants move between its pages meanwhile.
const MAX_PASSES: usize = 5;

/// Reads every file. A locked one is reported instead of being waited for.
pub(in crate::cli) fn read_table(tenants: &TenantSet) -> TenantTable {
    let table = TenantTable::default();
    let mut sources = identity::Sources::default();
    // No daemon is about to repair a broken capture, so it is a problem at once.
    let settings = InspectSettings { updates_captures: false, ..tenants.settings.clone() };
    let inspect = |name: &TenantName| {
        let path = tenants.pattern().path(name);
        let cache = &mut InspectCache::default();
        let mut found = inspect_file(&path, name, &settings, cache, WithStats::Always, context::now());
        found
            .warnings
            .retain(|warning| !(tenants.settings.updates_captures && matches!(warning, SchemaWarning::Drifted(_))));
        found
    };
    tenants.in_parallel("read", inspect, |name, Findings { inspection, stats, warnings }| {
        let condition = match inspection {
            Inspection::Missing => return,
            Inspection::Uninitialized => Condition::Uninitialized,
            Inspection::Unavailable(why) => Condition::Locked(why),
            Inspection::Unusable(why) => Condition::Failed(why),
            Inspection::Ready(state) => {
                sources.add(&name, &state.source, &state.ownership);
                stats.as_ref().map_or(Condition::Idle, closed_condition)
            }
        };
        // A maintenance that is still running keeps the file locked.
        let is_locked = matches!(condition, Condition::Locked(_));
        table.set_condition(&name, condition);
        if let Some(stats) = stats {
            table.set_findings(&name, stats, warnings, context::now());
        }
        let path = tenants.pattern().path(&name);
        if is_established(&path) {
            table.set_established(&name);
        }
        if session::is_unfinished(&path) && !is_locked {
            table.set_maintenance_unfinished(&name);
        }
    });
    for (name, of) in sources.duplicates() {
        table.set_condition(&name, Condition::Duplicate { of });
    }
    table.set_listing_complete();
    table
}

/// Returns whether a file has had the time to get its tables and captures.
fn is_established(path: &Path) -> bool {
    let created = path.metadata().and_then(|file| file.created().or_else(|_| file.modified()));
    created.is_ok_and(|at| at.elapsed().is_ok_and(|age| age >= SETUP_TIME))
}

/// Runs `tenants`.
pub(in crate::cli) fn list(context: &Context, json: bool) -> Result<Exit, CliError> {
    selection::require_pattern(context.config())?;
    let tenants = match ask_daemon(context)? {
        Some(tenants) => tenants,
        None => read_table(&TenantSet::list(context)?).list("", 0, usize::MAX, context::now()).tenants,
    };
    if json {
        return render::json(&tenants);
    }
    let columns = ["name", "state", "pending", "failed", "oldest", "published", "reason"];
    render::table(&Listing::of(columns, tenants.iter().map(table_row)))
}

/// Returns the daemon's list, or `None` if no daemon answers.
fn ask_daemon(context: &Context) -> Result<Option<Vec<TenantSummary>>, CliError> {
    let mut tenants = Vec::new();
    let mut seen = HashSet::new();
    let mut offset = 0;
    let mut passes = 1;
    loop {
        let page: TenantList =
            match context.send(&Request::Tenants { search: String::new(), offset, limit: usize::MAX }) {
                RequestOutcome::Replied(reply) => context::parse_reply(reply)?,
                RequestOutcome::NoDaemon => return Ok(None),
                RequestOutcome::OtherVersion(mismatch) => return Err(mismatch.into()),
                RequestOutcome::Forbidden(fault)
                | RequestOutcome::Unresponsive(fault)
                | RequestOutcome::Unknown(fault) => {
                    render::stderr(&format!("{}; the files are read instead", fault.what));
                    return Ok(None);
                }
            };
        offset += page.tenants.len();
        let is_last_page = page.tenants.is_empty() || offset as u64 >= page.matched;
        tenants.extend(page.tenants.into_iter().filter(|tenant| seen.insert(tenant.name.clone())));
        if is_last_page && (tenants.len() as u64 >= page.matched || passes == MAX_PASSES) {
            return Ok(Some(tenants));
        }
        if is_last_page {
            offset = 0;
            passes += 1;
        }
    }
}

fn table_row(tenant: &TenantSummary) -> [String; 7] {
    // Counts that were never read are not zero.
    let known = |count: u64| tenant.read_at.as_ref().map(|_| count);
    let (pending, failed, age) = backlog(tenant);
    let oldest = (age > 0.0).then(|| render::duration(age));
    cells![tenant.name, tenant.state, known(pending), known(failed), oldest, known(tenant.published), tenant.reason]
}

/// Returns the pending events, the failed events and the age of the oldest, each at the destination where it is worst.
fn backlog(TenantSummary { outbox, webhooks, .. }: &TenantSummary) -> (u64, u64, f64) {
    let stream = (outbox.pending, outbox.failed, outbox.oldest_pending_age_seconds);
    webhooks.iter().map(|webhook| webhook.backlog).fold(stream, |(pending, failed, age), webhook| {
        (pending.max(webhook.pending), failed.max(webhook.failed), age.max(webhook.oldest_pending_age_seconds))
    })
}

/// Returns the lines of `status`: the totals, and the largest backlogs. Problems are listed at the top of the status.
pub(in crate::cli) fn describe(status: &TenantsStatus) -> Vec<String> {
    let counts = &status.counts;
    let states = [
        (counts.idle, "idle"),
        (counts.waiting, "waiting"),
        (counts.paused, "paused"),
        (counts.uninitialized, "without outboxd's tables"),
        (counts.unread, "not read yet"),
    ];
    let states: String = states.iter().filter(|(n, _)| *n > 0).map(|(n, state)| format!(", {n} {state}")).collect();
    let listing = if status.listing_complete { "" } else { " so far" };
    let mut lines =
        vec![format!("{} in all{listing}: {} active, {} failed{states}", counts.total, counts.active, counts.failed)];
    let has_backlog = |tenant: &&TenantSummary| tenant.outbox.pending > 0 && tenant.state != TenantState::Failed;
    for TenantSummary { name, outbox, .. } in status.worst.iter().filter(has_backlog).take(BACKLOGS_SHOWN) {
        let due = render::duration(outbox.oldest_pending_age_seconds);
        lines.push(format!("{name}: {} pending, oldest due {due}", outbox.pending));
    }
    if !status.worst.is_empty() {
        lines.push(format!("`{}` lists them all, worst first", suggest!(Tenants)));
    }
    lines
}
