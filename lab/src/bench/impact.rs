//! Measures how a busy relay affects an application that shares its database, by comparing commit latency with and
//! without a daemon that drains a backlog.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};

use crate::application::Watcher;
use crate::bench::latency::rest;
use crate::bench::report::{grouped, per_second};
use crate::bench::{AGGREGATES, BenchWorld, Ground, PAYLOAD, each, millis, rate};
use crate::lock_share::LockShare;
use crate::producer::Producer;
use crate::proof::percentile;
use crate::{Trouble, cannot, ensure, wait};

/// The backlog is this many times `--events`, so that it lasts for the whole measurement.
const BACKLOGS: usize = 4;

/// The application's workloads, each with one row per transaction: JSON key, description and commit interval.
const PACES: [(&str, &str, Duration); 2] =
    [("back_to_back", "back to back", Duration::ZERO), ("500_a_second", "500 per second", Duration::from_millis(2))];

/// Targets with the relay running: the commit p50 relative to the application alone, the p99, the maximum, and the
/// fraction of time for which the relay holds the write lock.
const P50: f64 = 1.5;
const P99: Duration = Duration::from_millis(5);
const MAX: Duration = Duration::from_millis(100);
const LOCK: f64 = 0.15;

/// The p99 target applies to disks that sync within this time. On slower ones the p99 is only reported.
const FAST_SYNC: Duration = Duration::from_micros(500);

/// The number of syncs that are timed to classify the disk.
const SYNCS: usize = 101;

/// An application's commit latencies and rate.
#[derive(Default)]
pub(super) struct Commits {
    sorted: Vec<Duration>,
    per_second: f64,
}

impl Commits {
    /// Stops an application that has been committing for `elapsed` and collects its latencies.
    pub(super) fn of(application: Producer, elapsed: Duration) -> Result<Self, Trouble> {
        let sorted = application.stop_timed()?;
        Ok(Self { per_second: rate(sorted.len(), elapsed), sorted })
    }

    fn figures(&self) -> [(&'static str, Duration); 3] {
        [("p50", 0.5), ("p99", 0.99), ("max", 1.0)].map(|(name, quantile)| (name, percentile(&self.sorted, quantile)))
    }

    pub(super) fn words(&self) -> String {
        let parts = self.figures().map(|(name, elapsed)| format!("{name} {:.2} ms", millis(elapsed)));
        format!("{} · {} commits/s", parts.join(" · "), grouped(self.per_second))
    }

    pub(super) fn json(&self) -> Value {
        let mut results: Map<String, Value> =
            self.figures().map(|(name, elapsed)| (format!("{name}_ms"), json!(millis(elapsed)))).into_iter().collect();
        results.insert("commits_per_second".to_owned(), json!(self.per_second));
        Value::Object(results)
    }
}

pub(super) fn impact(ctx: &Ground<'_>) -> Result<Value, Trouble> {
    PACES.into_iter().map(|(key, name, interval)| Ok((key, beside(ctx, name, interval)?))).collect()
}

fn beside(ctx: &Ground<'_>, name: &str, interval: Duration) -> Result<Value, Trouble> {
    let (duration, backlog) = (ctx.options.duration / 2, ctx.options.events * BACKLOGS);
    ctx.heading_on_servers(&format!(
        "impact: an application commits one row per transaction, {name}, while the relay drains {} events, {:.0} s",
        grouped(backlog as f64),
        duration.as_secs_f64()
    ));
    let mut fixture = ctx.world("impact")?;
    let sync = sync_time(&fixture.node.database().with_file_name("sync-probe")).map_err(cannot("time a sync"))?;
    fixture.fill(backlog, AGGREGATES)?;
    let probe = Watcher::open(&fixture.node.database())?;
    let alone = commits(&fixture, "alone", interval, duration)?;
    fixture.node.spawn()?;
    wait::until("the first event to be published", Duration::from_secs(30), || {
        ensure(probe.published()? > 0, || "none")
    })?;
    let daemon = fixture.node.daemon()?.id();
    let (before, cpu, start) = (probe.published()?, fixture.node.cpu_seconds()?, Instant::now());
    let sampler = LockShare::watch(&fixture.node.database(), daemon)?;
    let with_relay = commits(&fixture, "beside", interval, duration)?;
    let has_backlog = !probe.drained_after(0)?;
    ensure(has_backlog, || "the backlog drained before the measurement ended; increase --events or reduce --duration")?;
    let lock_fraction = sampler.share()?;
    let elapsed = start.elapsed();
    let cpu = fixture.node.cpu_seconds()? - cpu;
    let drained = probe.published()? - before;
    fixture.node.stop_well()?;
    let drain_rate = rate(drained, elapsed);
    ctx.figure("fsync", &format!("{:.2} ms", millis(sync)), "median, after appending one page");
    ctx.figure("commits without relay", "", &alone.words());
    ctx.figure("commits with relay", "", &with_relay.words());
    let [(_, p50), (_, p99), (_, max)] = with_relay.figures();
    let ratio = p50.as_secs_f64() / alone.figures()[0].1.as_secs_f64();
    ctx.goal("p50 with / without relay", &format!("{ratio:.2}"), "at most 1.5", ratio <= P50);
    let p99_text = format!("{:.2} ms", millis(p99));
    if sync <= FAST_SYNC {
        ctx.goal("p99 with relay", &p99_text, "below 5 ms", p99 < P99);
    } else {
        ctx.figure("p99 with relay", &p99_text, "no target, because fsync takes more than 0.5 ms on this disk");
    }
    ctx.goal("max with relay", &format!("{:.1} ms", millis(max)), "at most 100 ms", max <= MAX);
    ctx.goal(
        "write lock held by the relay",
        &format!("{:.1} %", lock_fraction * 100.0),
        "below 15 % of the time",
        lock_fraction < LOCK,
    );
    let note = format!("CPU {:.1} us/event, including the application's events", each(cpu, drained));
    ctx.figure("drain rate", &per_second(drain_rate), &note);
    Ok(json!({
        "payload_bytes": PAYLOAD, "alone": alone.json(), "beside": with_relay.json(), "p50_ratio": ratio,
        "lock_share": lock_fraction, "drained_per_second": drain_rate, "cpu_us_per_event": each(cpu, drained),
        "sync_ms": millis(sync),
    }))
}

/// Returns the median time to sync an appended page, measured with a temporary file at `path`.
fn sync_time(path: &Path) -> std::io::Result<Duration> {
    let mut file = File::create_new(path)?;
    let mut times = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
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
pub(super) fn commits(
    fixture: &BenchWorld,
    name: &str,
    interval: Duration,
    duration: Duration,
) -> Result<Commits, Trouble> {
    let application = fixture.neighbour(name, interval)?;
    rest(duration)?;
    Commits::of(application, duration)
}
