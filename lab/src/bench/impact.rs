//! What an application feels that shares the file with a relay under load: its commits alone, and beside a daemon that
//! drains a backlog.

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

/// Backlogs of `drain` that the relay has before it, so that it does not run dry.
const BACKLOGS: usize = 4;

/// What an application does: one row a transaction, one transaction each so often.
const PACES: [(&str, Duration); 2] = [("back to back", Duration::ZERO), ("500 a second", Duration::from_millis(2))];

/// Beside the relay: the p50 over that of the application alone, p99, the slowest, the relay's share of the lock.
const P50: f64 = 1.5;
const P99: Duration = Duration::from_millis(5);
const MAX: Duration = Duration::from_millis(100);
const LOCK: f64 = 0.15;

/// The goal for the p99 applies to disks that sync within this time. On slower ones the p99 is only reported.
const FAST_SYNC: Duration = Duration::from_micros(500);

/// Syncs that are timed to classify the disk.
const SYNCS: usize = 101;

/// Commits of an application over some time.
#[derive(Default)]
pub(super) struct Commits {
    sorted: Vec<Duration>,
    per_second: f64,
}

impl Commits {
    /// Stops an application that has committed for `took`.
    pub(super) fn of(application: Producer, took: Duration) -> Result<Self, Trouble> {
        let sorted = application.stop_timed()?;
        Ok(Self { per_second: rate(sorted.len(), took), sorted })
    }

    fn figures(&self) -> [(&'static str, Duration); 3] {
        [("p50", 0.5), ("p99", 0.99), ("max", 1.0)].map(|(name, share)| (name, percentile(&self.sorted, share)))
    }

    pub(super) fn words(&self) -> String {
        let each = self.figures().map(|(name, took)| format!("{name} {:.2} ms", millis(took)));
        format!("{} · {} commits/s", each.join(" · "), grouped(self.per_second))
    }

    pub(super) fn json(&self) -> Value {
        let mut figures: Map<String, Value> =
            self.figures().map(|(name, took)| (format!("{name}_ms"), json!(millis(took)))).into_iter().collect();
        figures.insert("commits_per_second".to_owned(), json!(self.per_second));
        Value::Object(figures)
    }
}

pub(super) fn impact(ground: &Ground<'_>) -> Result<Value, Trouble> {
    PACES.into_iter().map(|(name, every)| Ok((name.replace(' ', "_"), beside(ground, name, every)?))).collect()
}

fn beside(ground: &Ground<'_>, name: &str, every: Duration) -> Result<Value, Trouble> {
    let (length, backlog) = (ground.options.duration / 2, ground.options.events * BACKLOGS);
    ground.heading_on_servers(&format!(
        "impact: an application that commits one row a transaction, {name}, beside a drain of {} events, {:.0} s",
        grouped(backlog as f64),
        length.as_secs_f64()
    ));
    let mut world = ground.world("impact")?;
    let sync = sync_time(&world.node.database().with_file_name("sync-probe")).map_err(cannot("time a sync"))?;
    world.fill(backlog, AGGREGATES)?;
    let watcher = Watcher::open(&world.node.database())?;
    let alone = commits(&world, "alone", every, length)?;
    world.node.spawn()?;
    wait::until("the first event published", Duration::from_secs(30), || ensure(watcher.published()? > 0, || "none"))?;
    let daemon = world.node.daemon()?.id();
    let (before, cpu, begun) = (watcher.published()?, world.node.cpu_seconds()?, Instant::now());
    let watch = LockShare::watch(&world.node.database(), daemon)?;
    let beside = commits(&world, "beside", every, length)?;
    let is_left = !watcher.drained_after(0)?;
    ensure(is_left, || "the backlog was gone before the end: give more --events or a shorter --duration")?;
    let share = watch.share()?;
    let took = begun.elapsed();
    let cpu = world.node.cpu_seconds()? - cpu;
    let drained = watcher.published()? - before;
    world.node.stop_well()?;
    let drain_rate = rate(drained, took);
    ground.figure("a sync", &format!("{:.2} ms", millis(sync)), "median, after appending one page");
    ground.figure("alone", "", &alone.words());
    ground.figure("beside", "", &beside.words());
    let [(_, p50), (_, p99), (_, max)] = beside.figures();
    let ratio = p50.as_secs_f64() / alone.figures()[0].1.as_secs_f64();
    ground.goal("p50 beside / alone", &format!("{ratio:.2}"), "at most 1.5", ratio <= P50);
    let p99_text = format!("{:.2} ms", millis(p99));
    if sync <= FAST_SYNC {
        ground.goal("p99 beside", &p99_text, "below 5 ms", p99 < P99);
    } else {
        ground.figure("p99 beside", &p99_text, "no goal on a disk whose sync takes more than 0.5 ms");
    }
    ground.goal("slowest beside", &format!("{:.1} ms", millis(max)), "at most 100 ms", max <= MAX);
    ground.goal("lock held by the relay", &format!("{:.1} %", share * 100.0), "below 15 % of the time", share < LOCK);
    let note = format!("CPU {:.1} us an event, those of the application included", each(cpu, drained));
    ground.figure("drained meanwhile", &per_second(drain_rate), &note);
    Ok(json!({
        "payload_bytes": PAYLOAD, "alone": alone.json(), "beside": beside.json(), "p50_ratio": ratio,
        "lock_share": share, "drained_per_second": drain_rate, "cpu_us_per_event": each(cpu, drained),
        "sync_ms": millis(sync),
    }))
}

/// The median time to sync an appended page, measured with a temporary file at `path`.
fn sync_time(path: &Path) -> std::io::Result<Duration> {
    let mut file = File::create_new(path)?;
    let mut times = Vec::with_capacity(SYNCS);
    for _ in 0..SYNCS {
        file.write_all(&[1; 4_096])?;
        let begun = Instant::now();
        file.sync_data()?;
        times.push(begun.elapsed());
    }
    std::fs::remove_file(path)?;
    times.sort_unstable();
    Ok(percentile(&times, 0.5))
}

/// Lets an application commit for `length`.
pub(super) fn commits(world: &BenchWorld, name: &str, every: Duration, length: Duration) -> Result<Commits, Trouble> {
    let application = world.neighbour(name, every)?;
    rest(length)?;
    Commits::of(application, length)
}
