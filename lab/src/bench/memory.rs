//! Measures the daemon's peak memory while it drains rows of almost a megabyte, and a very large number of small rows.
//! Memory should stay flat because reads are limited by bytes (`relay.batch_bytes`) as well as by rows.

use serde_json::{Value, json};

use crate::LabError;
use crate::application::EventGenerator;
use crate::bench::drain::drain_backlog;
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, PAYLOAD_BYTES, micros_per_event, rate};

/// The number and size of the large rows. The size is just below the server's default `max_payload`.
const LARGE_ROWS: usize = 400;
const LARGE_BYTES: usize = 900 * 1_024;

/// The target for peak resident memory.
pub(super) const TARGET_PEAK_MIB: f64 = 64.0;

pub(super) fn memory(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    Ok(json!({
        "large": measure_backlog(ctx, LARGE_ROWS, LARGE_ROWS, LARGE_BYTES)?,
        "small": measure_backlog(ctx, ctx.options.pending, AGGREGATES, PAYLOAD_BYTES)?,
    }))
}

fn measure_backlog(ctx: &BenchContext<'_>, rows: usize, aggregates: usize, bytes: usize) -> Result<Value, LabError> {
    let (count, size) = (format_thousands(rows as f64), format_thousands(bytes as f64));
    ctx.heading_with_profile(&format!("memory: {count} pending rows of {size} bytes, batch = 512"));
    let mut fixture = ctx.fixture("memory")?;
    fixture.node.set("relay.batch", 512);
    fixture.node.write_config()?;
    fixture.fill_with(&mut EventGenerator::new("asset", aggregates).with_payload_size(bytes), rows)?;
    let drained = drain_backlog(&mut fixture)?;
    let peak = drained.peak_resident as f64 / f64::from(1 << 20);
    ctx.target_row("peak resident memory", &format!("{peak:.1} MiB"), "below 64 MiB", peak < TARGET_PEAK_MIB);
    let (rate, cpu) = (rate(rows, drained.elapsed), micros_per_event(drained.cpu, rows));
    ctx.row("drain rate", &format_rate(rate), &format!("CPU {cpu:.1} us/event"));
    Ok(json!({
        "rows": rows, "payload_bytes": bytes, "peak_resident_mib": peak,
        "events_per_second": rate, "cpu_us_per_event": cpu,
    }))
}
