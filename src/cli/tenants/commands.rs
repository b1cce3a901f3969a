//! The commands that combine the results of all files, for which [`TenantSet::repeat`] is not enough.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::findings::TenantFindings;
use super::{FileUse, TenantSet, groups};
use crate::cli::context::{self, Context};
use crate::cli::events::args::ListOptions;
use crate::cli::render::{self, Listing, cell};
use crate::cli::{CliError, Exit, control, db, events};
use crate::control::operate;
use crate::control::protocol::Request;
use crate::daemon;
use crate::limits;
use crate::telemetry::humanize::count;
use outboxd_core::maintenance::check::{self, Level};
use outboxd_core::maintenance::direct;
use outboxd_core::maintenance::statistics::EventSummary;
use outboxd_core::outbox::pause;
use outboxd_core::tenants::claim::FileClaim;
use outboxd_core::tenants::types::TenantName;

/// Runs `db check`. Exits with 1 if a check fails or a file cannot be read.
pub(in crate::cli) fn check(tenants: &TenantSet, json: bool) -> Result<Exit, CliError> {
    let mut found = TenantFindings::default();
    let job = |context: &Context| Ok(check::check(context.database())?);
    let mut summary = tenants.visit("check", FileUse::Read, job, |name, findings| found.add(&name, findings));
    found.add_errors(&mut summary);
    let exit = if found.worst() == Some(Level::Fail) { Exit::Failure } else { Exit::Ok };
    render::with_exit(found.show(tenants.pattern(), &summary, json), exit)
}

/// Runs `db prune`. Text has the totals of all files.
pub(in crate::cli) fn prune(tenants: &TenantSet, json: bool) -> Result<Exit, CliError> {
    let keep = daemon::retention_policy(tenants.context().config());
    if json {
        return tenants.repeat("prune", FileUse::Write, true, |context| db::prune(context.database(), keep, true));
    }
    let mut totals: Vec<(&str, u64)> = Vec::new();
    let job = |context: &Context| db::remove_expired(context.database(), keep);
    let summary = tenants.visit("prune", FileUse::Write, job, |_, removed| {
        for (table, rows) in removed {
            match totals.iter_mut().find(|(known, _)| *known == table) {
                Some((_, total)) => *total += rows,
                None => totals.push((table, rows)),
            }
        }
    });
    if !totals.is_empty() {
        render::with_exit(render::list(&db::removed_listing(totals), false), Exit::Ok)?;
    }
    summary.finish("pruned")
}

/// Runs `events list`. The limit applies to all files together, whose events are ordered by their creation time.
pub(in crate::cli) fn list_events(tenants: &TenantSet, options: &ListOptions, json: bool) -> Result<Exit, CliError> {
    let (filter, limit) = (options.filter(context::now())?, options.limit as usize);
    let is_oldest_first = matches!(options.status.as_deref(), Some("pending" | "failed"));
    let keep_first = |found: &mut Vec<(TenantName, EventSummary)>| {
        found.sort_by(|(a_name, a), (b_name, b)| {
            let order = (&a.created_at, a_name, a.seq).cmp(&(&b.created_at, b_name, b.seq));
            if is_oldest_first { order } else { order.reverse() }
        });
        found.truncate(limit);
    };
    let mut found = Vec::new();
    let job = |context: &Context| events::find(context.database(), &filter, options.limit);
    let summary = tenants.visit("list", FileUse::Read, job, |name, events| {
        found.extend(events.into_iter().map(|event| (name.clone(), event)));
        if found.len() / 2 > limit {
            keep_first(&mut found);
        }
    });
    keep_first(&mut found);
    let row = |(name, event): &(TenantName, EventSummary)| {
        let mut row = if json { json!(event) } else { events::table_row(event) };
        row["tenant"] = (**name).into();
        row
    };
    let rows: Vec<Value> = found.iter().map(row).collect();
    if json {
        return summary.finish_after(render::json(&rows.into()), "read");
    }
    let written = render::list(&Listing::from_rows(&[&["tenant"], &events::COLUMNS[..]].concat(), &rows), false);
    events::mention_limit(rows.len(), options.limit);
    summary.finish_after(written, "read")
}

/// Runs `pause`. Every file is paused before the first one is waited for.
pub(in crate::cli) fn pause(
    tenants: &TenantSet,
    period: Option<Duration>,
    webhook: Option<&str>,
) -> Result<Exit, CliError> {
    let request = control::pause_request(period, webhook);
    let (mut ends, mut unconfirmed) = (Vec::new(), Vec::new());
    let job = |context: &Context| control::begin_pause(context, &request);
    let mut summary = tenants.visit("pause", FileUse::Write, job, |name, result| {
        ends.push(cell(&result["paused_until"]));
        unconfirmed.extend((result["obeyed"] == false).then_some(name));
    });
    let deadline = Instant::now() + limits::PAUSE_WAIT;
    while !unconfirmed.is_empty() && Instant::now() < deadline {
        std::thread::sleep(pause::POLL_INTERVAL);
        unconfirmed.retain(|name| !is_confirmed(tenants, name, &request));
    }
    if let Some(end) = ends.iter().min() {
        let text = format!(
            "paused: {end}\nthe pause is stored in each file, so it does not cover files that are created later\n"
        );
        render::with_exit(render::text(&text), Exit::Ok)?;
    }
    if !unconfirmed.is_empty() {
        unconfirmed.sort();
        let (number, names) = (count(unconfirmed.len() as u64, "tenant"), groups::list(&unconfirmed));
        render::stderr(&format!("{number} ({names}): {}", control::unconfirmed_pause(tenants.context(), webhook)));
    }
    summary.incomplete = unconfirmed.len();
    summary.finish("paused")
}

fn is_confirmed(tenants: &TenantSet, name: &str, request: &Request) -> bool {
    let path = tenants.pattern().path(name);
    let read =
        |_claim: FileClaim| direct::read(&path, |conn| operate::pause_has_taken_effect(conn, request, context::now()));
    FileClaim::acquire(&path).and_then(read).unwrap_or_else(|_| !path.exists())
}
