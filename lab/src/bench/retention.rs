//! Measures how long retention holds the write lock while it removes a long history, and how that affects an
//! application's commits.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::bench::impact::{Commits, commits};
use crate::bench::latency::rest;
use crate::bench::report::grouped;
use crate::bench::{Ground, History, PAYLOAD, rate};
use crate::http::Http;
use crate::{Trouble, history};

/// The time between the application's transactions, each of which inserts one row.
const EVERY: Duration = Duration::from_millis(2);

/// The target for the p99 of the time for which retention holds the write lock.
const HOLD: Duration = Duration::from_millis(5);

/// How often to poll the daemon's metrics, and how long to wait without progress before failing.
const PACE: Duration = Duration::from_millis(200);
const STANDSTILL: Duration = Duration::from_secs(60);

pub(super) fn retention(ctx: &Ground<'_>) -> Result<Value, Trouble> {
    let rows = ctx.options.history.published;
    ctx.heading(&format!("retention: removing {} old published rows", grouped(rows as f64)));
    let (quiet, _) = purge(ctx, "alone", rows, false)?;
    let (shared, [alone, during]) = purge(ctx, "with app", rows, true)?;
    ctx.figure("commits without retention", "", &alone.words());
    ctx.figure("commits during retention", "", &during.words());
    Ok(json!({
        "rows": rows, "payload_bytes": PAYLOAD, "alone": quiet.json(), "beside_an_application": shared.json(),
        "application_alone": alone.json(), "application_beside": during.json(),
    }))
}

/// Has the daemon remove `rows` old rows. If `with_application` is set, also returns an application's commit statistics
/// from before and during the removal.
fn purge(ctx: &Ground<'_>, name: &str, rows: usize, with_application: bool) -> Result<(Holds, [Commits; 2]), Trouble> {
    let mut fixture = ctx.world("retention")?;
    history::write(&fixture.node.database(), History { published: rows, ..History::default() }, PAYLOAD)?;
    let alone = with_application.then(|| commits(&fixture, "alone", EVERY, ctx.options.duration / 2)).transpose()?;
    fixture.node.set("http.listen", "127.0.0.1:0").set("retention.published", "1d").start()?;
    let mut http = Http::connect(&fixture.node.http()?)?;
    await_removed(1, &mut http)?;
    let start = Instant::now();
    let producer = with_application.then(|| fixture.neighbour("beside", EVERY)).transpose()?;
    let metrics = await_removed(rows, &mut http)?;
    let elapsed = start.elapsed();
    let during = producer.map(|producer| Commits::of(producer, elapsed)).transpose()?;
    let histogram = Holds::read(&metrics, rate(rows, elapsed))?;
    fixture.node.stop_well()?;
    let (p99, held) = (histogram.quantile(0.99), format!("{:.1} ms", histogram.quantile(0.99) * 1_000.0));
    ctx.goal(&format!("lock hold time p99, {name}"), &held, "below 5 ms", p99 < HOLD.as_secs_f64());
    ctx.figure("", "", &histogram.words());
    Ok((histogram, [alone.unwrap_or_default(), during.unwrap_or_default()]))
}

/// Waits until `rows` rows have been removed and returns the metrics at that time.
fn await_removed(rows: usize, http: &mut Http) -> Result<String, Trouble> {
    const REMOVED: &str = "outboxd_pruned_rows_total{table=\"outbox_events\"}";
    let (mut before, mut since) = (0.0, Instant::now());
    loop {
        let metrics = http.send("GET", "/metrics", &[], b"")?.body;
        let removed = sample(&metrics, REMOVED).unwrap_or(0.0);
        if removed >= rows as f64 {
            return Ok(metrics);
        }
        if removed > before {
            (before, since) = (removed, Instant::now());
        } else if since.elapsed() > STANDSTILL {
            return Err(Trouble::failed(format!("retention stalled after removing {removed} of {rows} rows")));
        }
        rest(PACE)?;
    }
}

/// The daemon's histogram of how long retention held the write lock.
struct Holds {
    /// Cumulative buckets, each an upper bound in seconds and a count.
    buckets: Vec<(f64, f64)>,
    longest: f64,
    rows_per_second: f64,
}

impl Holds {
    fn read(metrics: &str, rows_per_second: f64) -> Result<Self, Trouble> {
        let bucket = |line: &str| -> Option<(f64, f64)> {
            let (labels, count) = line.strip_prefix("outboxd_write_lock_seconds_bucket{")?.split_once("} ")?;
            let bound = labels.split(',').find_map(|l| l.strip_prefix("le=\"")?.strip_suffix('"'))?;
            labels.contains("holder=\"retention\"").then_some((bound.parse().ok()?, count.parse().ok()?))
        };
        let buckets: Vec<(f64, f64)> = metrics.lines().filter_map(bucket).collect();
        let longest = sample(metrics, "outboxd_write_lock_longest_seconds{holder=\"retention\"}");
        match longest.filter(|_| !buckets.is_empty()) {
            Some(longest) => Ok(Self { buckets, longest, rows_per_second }),
            None => Err(Trouble::failed("the daemon's metrics have no write lock times for retention")),
        }
    }

    fn transactions(&self) -> f64 {
        self.buckets.last().map_or(0.0, |(_, count)| *count)
    }

    /// Returns a quantile in seconds, interpolating linearly within a bucket.
    fn quantile(&self, quantile: f64) -> f64 {
        let rank = self.transactions() * quantile;
        let (mut lower, mut below) = (0.0, 0.0);
        for (bound, count) in &self.buckets {
            if *count >= rank && *count > below {
                let bound = bound.min(self.longest).max(lower);
                return lower + (bound - lower) * (rank - below) / (count - below);
            }
            (lower, below) = (*bound, *count);
        }
        self.longest
    }

    /// Returns the fraction of transactions that held the lock for longer than [`TARGET_P99_HOLD`].
    fn above(&self) -> f64 {
        let within = self.buckets.iter().find(|(bound, _)| *bound >= HOLD.as_secs_f64()).map_or(0.0, |(_, n)| *n);
        1.0 - within / self.transactions().max(1.0)
    }

    fn words(&self) -> String {
        format!(
            "p50 {:.1} ms · max {:.1} ms · {:.2} % above 5 ms · {} transactions · {} rows/s",
            self.quantile(0.5) * 1_000.0,
            self.longest * 1_000.0,
            self.above() * 100.0,
            grouped(self.transactions()),
            grouped(self.rows_per_second)
        )
    }

    fn json(&self) -> Value {
        json!({
            "hold_p50_ms": self.quantile(0.5) * 1_000.0, "hold_p99_ms": self.quantile(0.99) * 1_000.0,
            "hold_max_ms": self.longest * 1_000.0, "above_5_ms": self.above(), "transactions": self.transactions(),
            "rows_per_second": self.rows_per_second,
        })
    }
}

/// Returns the value of one series in Prometheus text format.
fn sample(metrics: &str, series: &str) -> Option<f64> {
    metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_use_only_retention_buckets() {
        const METRICS: &str = "\
outboxd_write_lock_seconds_bucket{le=\"0.002\",holder=\"relay\"} 900
outboxd_write_lock_seconds_bucket{le=\"0.002\",holder=\"retention\"} 0
outboxd_write_lock_seconds_bucket{le=\"0.003\",holder=\"retention\"} 98
outboxd_write_lock_seconds_bucket{le=\"0.005\",holder=\"retention\"} 99
outboxd_write_lock_seconds_bucket{le=\"+Inf\",holder=\"retention\"} 100
outboxd_write_lock_longest_seconds{holder=\"retention\"} 0.04
";
        let histogram = Holds::read(METRICS, 1.0).expect("read");
        let ms = |quantile| (histogram.quantile(quantile) * 1e4).round() / 10.0;
        assert_eq!((ms(0.49), ms(0.98), ms(0.99), ms(1.0)), (2.5, 3.0, 5.0, 40.0));
        assert!((histogram.above() - 0.01).abs() < 1e-9);
        assert!(Holds::read("", 1.0).is_err());
    }
}
