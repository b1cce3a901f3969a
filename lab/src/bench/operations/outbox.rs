//! The cases that only read a backlog.

use super::meter::{Cost, Meter};
use super::workload::{FIRST_AGGREGATE, REPEATS, Workload, execute, expect_count, expect_length, expect_rows, scrape};
use crate::LabError;
use crate::bench::BenchFixture;

/// The default of `events list --limit`.
const DEFAULT_LIMIT: usize = 100;

const FAIL: &str = "UPDATE outbox_events SET status = 'failed', last_error = 'refused'";

pub(super) fn list_json(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let command = format!("events list --limit {}", workload.events);
    list(&mut workload.pending()?, &command, workload.events)
}

pub(super) fn list_text(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let mut site = workload.pending()?;
    let mut meter = Meter::default();
    let table = meter.run(&site.node, &format!("events list --limit {}", workload.events))?;
    expect_count("listed events", table.matches("asset-evt-").count(), workload.events)?;
    meter.finish(&mut site.node)
}

pub(super) fn list_subject(workload: &Workload<'_>) -> Result<Cost, LabError> {
    list(&mut workload.pending()?, &subject_search(workload), workload.first_aggregate_events())
}

pub(super) fn list_subject_failed(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let mut site = workload.pending()?;
    execute(&site.node, FAIL)?;
    let command = format!("{} --status failed", subject_search(workload));
    list(&mut site, &command, workload.first_aggregate_events())
}

pub(super) fn discard_dry_run(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let mut site = workload.pending()?;
    let cost = list(&mut site, "events discard --pending --all --reason bench --dry-run", workload.events)?;
    expect_rows(&site.node, "SELECT count(*) FROM outbox_events WHERE status = 'pending'", workload.events)?;
    Ok(cost)
}

pub(super) fn metrics_blocked(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let (mut site, blocked) = blocked_backlog(workload)?;
    scrape(&mut site.node, "outboxd_events{state=\"pending\"}", blocked)
}

pub(super) fn status_blocked(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let (mut site, blocked) = blocked_backlog(workload)?;
    site.node.start()?;
    let mut meter = Meter::beside_daemon(&mut site.node)?;
    for _ in 0..REPEATS {
        let status = meter.run_json(&site.node, "status")?;
        expect_count("pending events", status["outbox"]["pending"].as_u64().unwrap_or(0) as usize, blocked)?;
    }
    Ok(meter.finish(&mut site.node)?.per(REPEATS))
}

/// Returns a site in which the first event of each aggregate has failed, and the number of events behind those.
/// Without `--aggregates`, the site has a single aggregate.
fn blocked_backlog(workload: &Workload<'_>) -> Result<(BenchFixture, usize), LabError> {
    let workload = Workload { aggregates: workload.aggregates.or(Some(1)), ..*workload };
    let site = workload.pending()?;
    execute(&site.node, &format!("{FAIL} WHERE aggregate_version = 1"))?;
    Ok((site, workload.events - workload.aggregate_count()))
}

/// The limit is above the number of matches, so that the search has to read all events.
fn subject_search(workload: &Workload<'_>) -> String {
    let limit = DEFAULT_LIMIT.max(workload.first_aggregate_events() + 1);
    format!("events list --subject events.*.{FIRST_AGGREGATE}.> --limit {limit}")
}

/// Measures a command that lists this many events as JSON, without a daemon.
fn list(site: &mut BenchFixture, command: &str, events: usize) -> Result<Cost, LabError> {
    let mut meter = Meter::default();
    let listed = meter.run_json(&site.node, command)?;
    expect_length("listed events", &listed, events)?;
    meter.finish(&mut site.node)
}
