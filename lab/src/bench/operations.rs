//! Measures the CPU time and the memory of the operations other than the drain, at two sizes.
//!
//! [`CASES`] lists them. Each case prepares a site of its own, runs its operation under a [`meter::Meter`], and fails
//! unless the operation has done its work.

mod files;
mod meter;
mod outbox;
mod receiving;
mod stream;
mod workload;

use serde_json::{Map, Value, json};

use crate::LabError;
use crate::bench::BenchContext;
use crate::bench::report::format_thousands;
use meter::Cost;
use workload::Workload;

/// The large size is this multiple of the small one.
const SCALE: usize = 10;

/// A smaller backlog would leave some cases without events.
const MIN_EVENTS: usize = 10;

struct Case {
    /// The key in the JSON output.
    key: &'static str,
    label: &'static str,
    run: fn(&Workload<'_>) -> Result<Cost, LabError>,
}

const fn case(key: &'static str, label: &'static str, run: fn(&Workload<'_>) -> Result<Cost, LabError>) -> Case {
    Case { key, label, run }
}

/// The first case is the baseline of the others.
const CASES: &[Case] = &[
    case("drain", "drain", stream::drain),
    case("refill", "refill of a lost stream", stream::refill),
    case("provisional_acks", "check of provisional acks", stream::check_provisional_acks),
    case("restore", "db restore, and the first event", stream::restore),
    case("replay_all", "events replay --all", stream::replay_all),
    case("replay_large", "events replay --all, 200 kB each", stream::replay_large),
    case("replay_aggregate", "events replay --aggregate", stream::replay_aggregate),
    case("erase_related", "erase --related", stream::erase_related),
    case("list_json", "events list --json", outbox::list_json),
    case("list_text", "events list", outbox::list_text),
    case("list_subject", "events list --subject", outbox::list_subject),
    case("list_subject_failed", "the same among failed events", outbox::list_subject_failed),
    case("discard_dry_run", "events discard --dry-run", outbox::discard_dry_run),
    case("metrics_blocked", "/metrics, blocked backlog", outbox::metrics_blocked),
    case("status_blocked", "status, blocked backlog", outbox::status_blocked),
    case("metrics_dead_letters", "/metrics, dead letters", receiving::metrics_dead_letters),
    case("inbox_retry", "inbox retry --all", receiving::retry_all),
    case("inbox_replay", "inbox replay --aggregate", receiving::replay_aggregate),
    case("copy_compare", "copy compare", receiving::copy_compare),
    case("first_hashes", "inline capture, first hashes", files::first_hashes),
    case("inline_comparison", "inline capture, comparison", files::inline_comparison),
    case("reopen_file", "reopening a closed file", files::reopen_file),
    case("reopen_tenant", "reopening a tenant's file", files::reopen_tenant),
];

pub(super) fn operations(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let small = (ctx.options.events / SCALE).max(MIN_EVENTS);
    let sizes = [small, small * SCALE];
    print_heading(ctx, sizes);
    let mut cases = Map::new();
    let mut drain = None;
    for case in CASES {
        let small = measure(ctx, case, sizes[0])?;
        let large = measure(ctx, case, sizes[1])?;
        let ratio = large.cpu_ms() / drain.get_or_insert(large).cpu_ms();
        let cpu_growth = large.cpu_ms() / small.cpu_ms();
        let memory_growth = large.peak_mib() / small.peak_mib();
        let cpu = columns(small.cpu_ms(), large.cpu_ms(), cpu_growth);
        let memory = columns(small.peak_mib(), large.peak_mib(), memory_growth);
        ctx.row(case.label, &format!("{cpu}{ratio:>9.3}"), &memory);
        let result = json!({
            "small": small, "large": large,
            "cpu_growth": cpu_growth, "memory_growth": memory_growth, "ratio_to_drain": ratio,
        });
        cases.insert(case.key.to_owned(), result);
    }
    Ok(json!({
        "events": { "small": sizes[0], "large": sizes[1] },
        "aggregates": ctx.options.aggregates, "payload_bytes": ctx.options.payload, "cases": cases,
    }))
}

fn measure(ctx: &BenchContext<'_>, case: &Case, events: usize) -> Result<Cost, LabError> {
    let cost = (case.run)(&Workload::new(ctx, events));
    cost.map_err(|error| LabError::failed(format!("case {} with {events} events: {error}", case.key)))
}

fn print_heading(ctx: &BenchContext<'_>, sizes: [usize; 2]) {
    let [small, large] = sizes.map(|events| format_thousands(events as f64));
    let payload = format_thousands(ctx.options.payload as f64);
    let aggregates = match ctx.options.aggregates {
        Some(aggregates) => format!("{} aggregates", format_thousands(aggregates as f64)),
        None => format!("{} per aggregate", workload::EVENTS_PER_AGGREGATE),
    };
    ctx.heading_with_profile(&format!("operations: {small} and {large} events of {payload} bytes, {aggregates}"));
    let header = |unit: &str| format!("{unit:>9}{:>9}{:>8}", format!("at {SCALE}x"), "growth");
    ctx.row("command + daemon", &format!("{}{:>9}", header("CPU ms"), "/ drain"), &header("peak MiB"));
}

fn columns(small: f64, large: f64, growth: f64) -> String {
    format!("{small:>9.1}{large:>9.1}{growth:>7.1}x")
}
