//! The start time, CPU time and memory of a daemon whose files have nothing to publish.

use std::time::Instant;

use serde_json::{Value, json};

use super::{Fleet, mebibytes};
use crate::LabError;
use crate::bench::BenchContext;
use crate::bench::latency::measure_idle_cpu;
use crate::bench::report::format_thousands;

/// The target for the CPU time with the smaller number of files, as a share of one core.
const TARGET_CPU_PERCENT: f64 = 1.0;
/// The targets for resident memory with the smaller and the larger number of files.
const TARGET_MIB: [f64; 2] = [100.0, 200.0];
/// The start time counts as linear if the time per file grows by no more than this factor.
const TARGET_START_RATIO: f64 = 1.5;

pub(super) fn measure(ctx: &BenchContext<'_>, few: usize, many: usize) -> Result<Value, LabError> {
    let (small, small_start) = measure_files(ctx, few, Some(TARGET_CPU_PERCENT), TARGET_MIB[0])?;
    let (large, large_start) = measure_files(ctx, many, None, TARGET_MIB[1])?;
    let ratio = (large_start / many as f64) / (small_start / few as f64);
    let target = format!("at most {TARGET_START_RATIO}x that with {} files", format_thousands(few as f64));
    ctx.target_row("start time per file", &format!("{ratio:.2}x"), &target, ratio <= TARGET_START_RATIO);
    Ok(json!({ "few": small, "many": large, "start_per_file_ratio": ratio }))
}

/// Returns the results, and the start time in seconds.
fn measure_files(
    ctx: &BenchContext<'_>,
    files: usize,
    target_cpu: Option<f64>,
    target_mib: f64,
) -> Result<(Value, f64), LabError> {
    let seconds = ctx.options.duration.as_secs();
    ctx.heading(&format!("tenants: {} idle files, {seconds} s", format_thousands(files as f64)));
    let mut fleet = Fleet::new(ctx, files)?;
    let started = Instant::now();
    fleet.start()?;
    let start = started.elapsed().as_secs_f64();
    let node = &mut fleet.fixture.node;
    let start_cpu = node.cpu_seconds()?;
    ctx.row("start time", &format!("{start:.2} s"), &format!("until every file was read; CPU {start_cpu:.2} s"));

    let cpu = measure_idle_cpu(node, ctx.options.duration)?;
    let name = "CPU, share of one core";
    let value = format!("{cpu:.2} %");
    match target_cpu {
        Some(target) => ctx.target_row(name, &value, &format!("below {target} %"), cpu < target),
        None => ctx.row(name, &value, ""),
    }
    let usage = node.resource_usage()?;
    let resident = mebibytes(usage.resident_bytes);
    let target = format!("below {target_mib} MiB");
    ctx.target_row("resident memory", &format!("{resident:.1} MiB"), &target, resident < target_mib);
    ctx.row("descriptors", &usage.descriptors.to_string(), &format!("{} threads", usage.threads));
    let results = json!({
        "files": files, "start_seconds": start, "start_cpu_seconds": start_cpu, "cpu_percent": cpu,
        "resident_mib": resident, "descriptors": usage.descriptors, "threads": usage.threads,
    });
    Ok((results, start))
}
