//! Measures the daemon's peak memory while it drains rows of almost a megabyte, and a very large number of small rows.
//! Memory should stay flat because reads are limited by bytes (`relay.batch_bytes`) as well as by rows.

use serde_json::{Value, json};

use crate::Trouble;
use crate::application::Generator;
use crate::bench::drain::drain_world;
use crate::bench::report::{grouped, per_second};
use crate::bench::{AGGREGATES, Ground, PAYLOAD, each, rate};

/// The number and size of the large rows. The size is just below the server's default `max_payload`.
const LARGE: usize = 400;
const LARGE_BYTES: usize = 900 * 1_024;

/// The target for peak resident memory.
const GOAL: f64 = 64.0;

pub(super) fn memory(ctx: &Ground<'_>) -> Result<Value, Trouble> {
    Ok(json!({
        "large": backlog(ctx, LARGE, LARGE, LARGE_BYTES)?,
        "small": backlog(ctx, ctx.options.pending, AGGREGATES, PAYLOAD)?,
    }))
}

fn backlog(ctx: &Ground<'_>, rows: usize, aggregates: usize, bytes: usize) -> Result<Value, Trouble> {
    let (count, size) = (grouped(rows as f64), grouped(bytes as f64));
    ctx.heading_on_servers(&format!("memory: {count} pending rows of {size} bytes, batch = 512"));
    let mut fixture = ctx.world("memory")?;
    fixture.node.set("relay.batch", 512);
    fixture.node.write_config()?;
    fixture.fill_with(&mut Generator::new("asset", aggregates).sized(bytes), rows)?;
    let drained = drain_world(&mut fixture)?;
    let peak = drained.peak as f64 / f64::from(1 << 20);
    ctx.goal("peak resident memory", &format!("{peak:.1} MiB"), "below 64 MiB", peak < GOAL);
    let (rate, cpu) = (rate(rows, drained.took), each(drained.cpu, rows));
    ctx.figure("drain rate", &per_second(rate), &format!("CPU {cpu:.1} us/event"));
    Ok(json!({
        "rows": rows, "payload_bytes": bytes, "peak_resident_mib": peak,
        "events_per_second": rate, "cpu_us_per_event": cpu,
    }))
}
