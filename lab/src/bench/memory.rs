//! Measures the daemon's peak memory while it drains rows of almost a megabyte, and a very large number of small rows.
//! Memory should stay flat because reads are limited by bytes (`relay.batch_bytes`) as well as by rows.
//!
//! An inbox then consumes the small rows twice: once applying them at once, and once while its table is missing, so
//! that they wait.

use serde_json::{Value, json};

use crate::application::EventGenerator;
use crate::bench::drain::drain_backlog;
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, BenchFixture, PAYLOAD_BYTES, inbox, micros_per_event, rate};
use crate::node::Node;
use crate::{LabError, application, cannot};

/// The number and size of the large rows. The size is just below the server's default `max_payload`.
const LARGE_ROWS: usize = 400;
const LARGE_BYTES: usize = 900 * 1_024;

/// The target for peak resident memory.
pub(super) const TARGET_PEAK_MIB: f64 = 64.0;

pub(super) fn memory(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let (large, _) = measure_backlog(ctx, LARGE_ROWS, LARGE_ROWS, LARGE_BYTES)?;
    let (small, fixture) = measure_backlog(ctx, ctx.options.pending, AGGREGATES, PAYLOAD_BYTES)?;
    Ok(json!({ "large": large, "small": small, "inbox": measure_inbox(ctx, &fixture)? }))
}

fn measure_backlog(
    ctx: &BenchContext<'_>,
    rows: usize,
    aggregates: usize,
    bytes: usize,
) -> Result<(Value, BenchFixture), LabError> {
    let count = format_thousands(rows as f64);
    let size = format_thousands(bytes as f64);
    ctx.heading_with_profile(&format!("memory: {count} pending rows of {size} bytes, batch = 512"));
    let mut fixture = ctx.fixture("memory")?;
    fixture.node.set("relay.batch", 512);
    fixture.node.write_config()?;
    fixture.fill_with(&mut EventGenerator::new("asset", aggregates).with_payload_size(bytes), rows)?;
    let drained = drain_backlog(&mut fixture)?;
    let peak = drained.peak_resident as f64 / f64::from(1 << 20);
    ctx.target_row("peak resident memory", &format!("{peak:.1} MiB"), "below 64 MiB", peak < TARGET_PEAK_MIB);
    let rate = rate(rows, drained.elapsed);
    let cpu = micros_per_event(drained.cpu, rows);
    ctx.row("drain rate", &format_rate(rate), &format!("CPU {cpu:.1} us/event"));
    let result = json!({
        "rows": rows, "payload_bytes": bytes, "peak_resident_mib": peak,
        "events_per_second": rate, "cpu_us_per_event": cpu,
    });
    Ok((result, fixture))
}

/// The target for the inbox's peak memory, as a multiple of that after the first tenth of the events.
const TARGET_GROWTH: f64 = 1.25;

fn measure_inbox(ctx: &BenchContext<'_>, fixture: &BenchFixture) -> Result<Value, LabError> {
    const TABLE: &str = "CREATE TABLE latest (id TEXT PRIMARY KEY, data TEXT)";
    const HANDLER: (&str, &str) = ("sql", "INSERT OR REPLACE INTO latest VALUES (:aggregate_id, :data)");
    // At this number the inbox stops pulling, and the other events wait in the stream.
    const MAX_WAITING: usize = 65_536;
    let events = ctx.options.pending;
    ctx.heading(&format!("memory: an inbox consumes the {} events", format_thousands(events as f64)));
    let create_table =
        |node: &Node| application::open(&node.database())?.execute_batch(TABLE).map_err(cannot("create the table"));

    let mut node = inbox::receiver(ctx, fixture, "applying", HANDLER)?;
    create_table(&node)?;
    node.spawn()?;
    let early = peak_at(&mut node, inbox::PROCESSED, events.div_ceil(10))?;
    let applied = peak_at(&mut node, inbox::PROCESSED, events)?;
    node.stop_cleanly()?;

    let mut node = inbox::receiver(ctx, fixture, "waiting", HANDLER)?;
    node.spawn()?;
    let waiting = peak_at(&mut node, inbox::WAITING, events.min(MAX_WAITING))?;
    create_table(&node)?;
    let recovered = peak_at(&mut node, inbox::PROCESSED, events)?;
    node.stop_cleanly()?;

    ctx.row("peak after the first tenth", &format!("{early:.1} MiB"), "");
    for (name, peak) in
        [("peak after all", applied), ("peak while all wait", waiting), ("peak after the wait", recovered)]
    {
        let value = format!("{peak:.1} MiB, {:.2}x", peak / early);
        ctx.target_row(name, &value, "at most 1.25x", peak / early <= TARGET_GROWTH);
    }
    Ok(json!({
        "events": events,
        "peak_resident_mib": { "first_tenth": early, "applied": applied, "waiting": waiting, "recovered": recovered },
        "ratio_to_first_tenth": { "applied": applied / early, "waiting": waiting / early, "recovered": recovered / early },
    }))
}

/// Waits until the `query` counts at least `events`, and returns the daemon's peak resident memory in MiB.
fn peak_at(node: &mut Node, query: &str, events: usize) -> Result<f64, LabError> {
    inbox::await_count(node, query, events)?;
    Ok(node.resident_bytes()?.1 as f64 / f64::from(1 << 20))
}
