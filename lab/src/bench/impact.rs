//! Measures how a busy relay affects an application that shares its database, by comparing commit latency with and
//! without a daemon that drains a backlog.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};

use crate::application::OutboxProbe;
use crate::bench::latency::sleep_interruptibly;
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, BenchFixture, PAYLOAD_BYTES, micros_per_event, millis, rate};
use crate::checker::percentile;
use crate::lock_sampler::LockSampler;
use crate::producer::Producer;
use crate::{LabError, cannot, ensure, wait};

/// The backlog is this many times `--events`, so that it lasts for the whole measurement.
const BACKLOG_FACTOR: usize = 4;

/// The application's workloads, each with one row per transaction: JSON key, description and commit interval.
const WORKLOADS: [(&str, &str, Duration); 2] =
    [("back_to_back", "back to back", Duration::ZERO), ("500_a_second", "500 per second", Duration::from_millis(2))];

/// Targets with the relay running: the commit p50 relative to the application alone, the p99, the maximum, and the
/// fraction of time for which the relay holds the write lock.
const TARGET_P50_RATIO: f64 = 1.5;
const TARGET_P99: Duration = Duration::from_millis(5);
const TARGET_MAX: Duration = Duration::from_millis(100);
const TARGET_LOCK_FRACTION: f64 = 0.15;

/// The p99 target applies to disks that sync within this time. On slower ones the p99 is only reported.
const FAST_SYNC: Duration = Duration::from_micros(500);

/// The number of syncs that are timed to classify the disk.
const SYNC_SAMPLES: usize = 101;

/// An application's commit latencies and rate.
#[derive(Default)]
pub(super) struct CommitStats {
    sorted: Vec<Duration>,
    per_second: f64,
}

impl CommitStats {
    /// Stops an application that has been committing for `elapsed` and collects its latencies.
    pub(super) fn collect(application: Producer, elapsed: Duration) -> Result<Self, LabError> {
        let sorted = application.stop_timed()?;
        Ok(Self { per_second: rate(sorted.len(), elapsed), sorted })
    }

    fn percentiles(&self) -> [(&'static str, Duration); 3] {
        [("p50", 0.5), ("p99", 0.99), ("max", 1.0)].map(|(name, quantile)| (name, percentile(&self.sorted, quantile)))
    }

    pub(super) fn summary(&self) -> String {
        let parts = self.percentiles().map(|(name, elapsed)| format!("{name} {:.2} ms", millis(elapsed)));
        format!("{} · {} commits/s", parts.join(" · "), format_thousands(self.per_second))
    }

    pub(super) fn to_json(&self) -> Value {
        let mut results: Map<String, Value> = self
            .percentiles()
            .map(|(name, elapsed)| (format!("{name}_ms"), json!(millis(elapsed))))
            .into_iter()
            .collect();
        results.insert("commits_per_second".to_owned(), json!(self.per_second));
        Value::Object(results)
    }
}

pub(super) fn impact(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    WORKLOADS.into_iter().map(|(key, name, interval)| Ok((key, measure_workload(ctx, name, interval)?))).collect()
}

fn measure_workload(ctx: &BenchContext<'_>, name: &str, interval: Duration) -> Result<Value, LabError> {
    let duration = ctx.options.duration / 2;
    let backlog = ctx.options.events * BACKLOG_FACTOR;
    ctx.heading_with_profile(&format!(
        "impact: an application commits one row per transaction, {name}, while the relay drains {} events, {:.0} s",
        format_thousands(backlog as f64),
        duration.as_secs_f64()
    ));
    let mut fixture = ctx.fixture("impact")?;
    let sync = sync_time(&fixture.node.database().with_file_name("sync-probe")).map_err(cannot("time a sync"))?;
    fixture.fill(backlog, AGGREGATES)?;
    let probe = OutboxProbe::open(&fixture.node.database())?;
    let alone = measure_commits(&fixture, "alone", interval, duration)?;
    fixture.node.spawn()?;
    wait::until("the first event to be published", Duration::from_secs(30), || {
        ensure(probe.published_count()? > 0, || "none")
    })?;
    let daemon = fixture.node.daemon()?.id();
    let before = probe.published_count()?;
    let cpu = fixture.node.cpu_seconds()?;
    let start = Instant::now();
    let sampler = LockSampler::start(&fixture.node.database(), daemon)?;
    let with_relay = measure_commits(&fixture, "beside", interval, duration)?;
    let has_backlog = !probe.is_drained_after(0)?;
    ensure(has_backlog, || "the backlog drained before the measurement ended; increase --events or reduce --duration")?;
    let lock_fraction = sampler.finish()?;
    let elapsed = start.elapsed();
    let cpu = fixture.node.cpu_seconds()? - cpu;
    let drained = probe.published_count()? - before;
    fixture.node.stop_cleanly()?;
    let drain_rate = rate(drained, elapsed);
    ctx.row("fsync", &format!("{:.2} ms", millis(sync)), "median, after appending one page");
    ctx.row("commits without relay", "", &alone.summary());
    ctx.row("commits with relay", "", &with_relay.summary());
    let [(_, p50), (_, p99), (_, max)] = with_relay.percentiles();
    let ratio = p50.as_secs_f64() / alone.percentiles()[0].1.as_secs_f64();
    ctx.target_row("p50 with / without relay", &format!("{ratio:.2}"), "at most 1.5", ratio <= TARGET_P50_RATIO);
    let p99_text = format!("{:.2} ms", millis(p99));
    if sync <= FAST_SYNC {
        ctx.target_row("p99 with relay", &p99_text, "below 5 ms", p99 < TARGET_P99);
    } else {
        ctx.row("p99 with relay", &p99_text, "no target, because fsync takes more than 0.5 ms on this disk");
    }
    ctx.target_row("max with relay", &format!("{:.1} ms", millis(max)), "at most 100 ms", max <= TARGET_MAX);
    ctx.target_row(
        "write lock held by the relay",
        &format!("{:.1} %", lock_fraction * 100.0),
        "below 15 % of the time",
        lock_fraction < TARGET_LOCK_FRACTION,
    );
    let note = format!("CPU {:.1} us/event, including the application's events", micros_per_event(cpu, drained));
    ctx.row("drain rate", &format_rate(drain_rate), &note);
    Ok(json!({
        "payload_bytes": PAYLOAD_BYTES, "alone": alone.to_json(), "beside": with_relay.to_json(), "p50_ratio": ratio,
        "lock_share": lock_fraction, "drained_per_second": drain_rate, "cpu_us_per_event": micros_per_event(cpu, drained),
        "sync_ms": millis(sync),
    }))
}

/// Returns the median time to sync an appended page, measured with a temporary file at `path`.
fn sync_time(path: &Path) -> std::io::Result<Duration> {
    let mut file = File::create_new(path)?;
    let mut times = Vec::with_capacity(SYNC_SAMPLES);
    for _ in 0..SYNC_SAMPLES {
        file.write_all(&[1; 4_096])?;
        let start = Instant::now();
        file.sync_data()?;
        times.push(start.elapsed());
    }
    std::fs::remove_file(path)?;
    times.sort_unstable();
    Ok(percentile(&times, 0.5))
}

/// Runs an application for `duration` and returns its commit statistics.
pub(super) fn measure_commits(
    fixture: &BenchFixture,
    name: &str,
    interval: Duration,
    duration: Duration,
) -> Result<CommitStats, LabError> {
    let application = fixture.start_producer(name, interval)?;
    sleep_interruptibly(duration)?;
    CommitStats::collect(application, duration)
}
