//! How many idle files the daemon can open, publish from and close per second, and whether that leaks anything.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{Fleet, mebibytes};
use crate::bench::report::format_thousands;
use crate::bench::trickle::SyscallCounter;
use crate::bench::{BenchContext, micros_per_event, rate};
use crate::nats_client::Client;
use crate::process::ResourceUsage;
use crate::tenants::Waker;
use crate::{LabError, ensure};

/// The run is divided into this many parts. The daemon's resources are sampled after each, when all files are closed.
const PARTS: usize = 5;

/// The number of wakes for which syncs are counted.
const TRACED_WAKES: usize = 50;

/// The growth that still counts as flat. For memory it starts after the first part, in which the pool of threads and the
/// allocators reach their working size.
const TARGET_DESCRIPTOR_GROWTH: usize = 4;
const TARGET_MEMORY_RATIO: f64 = 1.2;

pub(super) fn measure(ctx: &BenchContext<'_>, files: usize) -> Result<Value, LabError> {
    let per_part = ctx.options.wakes.div_ceil(PARTS).max(1);
    let wakes = per_part * PARTS;
    let [wakes_text, files_text] = [wakes, files].map(|count| format_thousands(count as f64));
    ctx.heading_with_profile(&format!("tenants: {wakes_text} wakes of {files_text} files, with one event each"));
    let mut fleet = Fleet::new(ctx, files)?;
    fleet.start()?;
    let client = Client::connect(&fleet.fixture.nats.url())?;
    let mut waker = Waker::new(&fleet.tenants, &fleet.names, &client)?;
    // The first wake of a file also gives it a source.
    waker.wake(files)?;

    let mut samples = vec![sample(ctx, &mut fleet, 0)?];
    let mut elapsed = Duration::ZERO;
    let mut cpu = 0.0;
    for part in 1..=PARTS {
        let started = Instant::now();
        let cpu_before = fleet.fixture.node.cpu_seconds()?;
        waker.wake(per_part)?;
        elapsed += started.elapsed();
        cpu += fleet.fixture.node.cpu_seconds()? - cpu_before;
        samples.push(sample(ctx, &mut fleet, part * per_part)?);
    }
    let first = samples[0];
    let last = samples[PARTS];
    let growth = format!("{:+}", last.descriptors as i64 - first.descriptors as i64);
    ctx.target_row("descriptors", &growth, "flat", last.descriptors <= first.descriptors + TARGET_DESCRIPTOR_GROWTH);
    let memory_ratio = last.resident_bytes as f64 / samples[1].resident_bytes as f64;
    ctx.target_row(
        "resident memory",
        &format!("{memory_ratio:.2}x"),
        "flat after the first fifth",
        memory_ratio <= TARGET_MEMORY_RATIO,
    );

    let per_second = rate(wakes, elapsed);
    let cpu_ms = micros_per_event(cpu, wakes) / 1e3;
    ctx.row("wakes per second", &format_thousands(per_second), &format!("CPU {cpu_ms:.2} ms per wake"));
    let syncs = count_syncs(&mut fleet, &mut waker)?;
    match syncs {
        Some(syncs) => ctx.row("syncs", &format!("{syncs:.1}"), "per wake"),
        None => ctx.row("syncs", "?", "requires strace and root"),
    }
    let stored = client.count("EVENTS")?;
    let committed = waker.committed();
    ensure(stored == committed as u64, || format!("{stored} of {committed} events were stored"))?;
    let series = |value: fn(&ResourceUsage) -> Value| samples.iter().map(value).collect::<Value>();
    Ok(json!({
        "files": files, "wakes": wakes, "per_second": per_second, "cpu_ms_per_wake": cpu_ms, "syncs_per_wake": syncs,
        "descriptors": series(|usage| usage.descriptors.into()), "threads": series(|usage| usage.threads.into()),
        "resident_mib": series(|usage| mebibytes(usage.resident_bytes).into()), "resident_ratio": memory_ratio,
    }))
}

fn sample(ctx: &BenchContext<'_>, fleet: &mut Fleet, wakes: usize) -> Result<ResourceUsage, LabError> {
    fleet.wait_until_idle()?;
    let usage = fleet.fixture.node.resource_usage()?;
    ctx.row(
        &format!("after {} wakes", format_thousands(wakes as f64)),
        &format!("{:.1} MiB", mebibytes(usage.resident_bytes)),
        &format!("{} descriptors, {} threads", usage.descriptors, usage.threads),
    );
    Ok(usage)
}

/// Returns the daemon's syncs per wake, or `None` if it cannot be traced.
fn count_syncs(fleet: &mut Fleet, waker: &mut Waker) -> Result<Option<f64>, LabError> {
    let daemon = fleet.fixture.node.daemon()?.id();
    let summary = fleet.fixture.dir.path().join("syncs");
    let Some(counter) = SyscallCounter::attach(daemon, "fsync,fdatasync", &summary)? else { return Ok(None) };
    waker.wake(TRACED_WAKES)?;
    fleet.wait_until_idle()?;
    Ok(Some(counter.finish()? as f64 / TRACED_WAKES as f64))
}
