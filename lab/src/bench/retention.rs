//! Measures how long retention holds the write lock while it removes a long history, and how that affects an
//! application's commits.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::bench::impact::{CommitStats, measure_commits};
use crate::bench::latency::sleep_interruptibly;
use crate::bench::report::format_thousands;
use crate::bench::{BenchContext, History, PAYLOAD_BYTES, rate};
use crate::http::HttpClient;
use crate::{LabError, history};

/// The time between the application's transactions, each of which inserts one row.
const COMMIT_INTERVAL: Duration = Duration::from_millis(2);

/// The target for the p99 of the time for which retention holds the write lock.
pub(super) const TARGET_P99_HOLD: Duration = Duration::from_millis(5);

/// How often to poll the daemon's metrics, and how long to wait without progress before failing.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn retention(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let rows = ctx.options.history.published;
    ctx.heading(&format!("retention: removing {} old published rows", format_thousands(rows as f64)));
    let (quiet, _) = purge(ctx, "alone", rows, false)?;
    let (shared, [alone, during]) = purge(ctx, "with app", rows, true)?;
    ctx.row("commits without retention", "", &alone.summary());
    ctx.row("commits during retention", "", &during.summary());
    Ok(json!({
        "rows": rows, "payload_bytes": PAYLOAD_BYTES, "alone": quiet.to_json(), "beside_an_application": shared.to_json(),
        "application_alone": alone.to_json(), "application_beside": during.to_json(),
    }))
}

/// Has the daemon remove `rows` old rows. If `with_application` is set, also returns an application's commit statistics
/// from before and during the removal.
fn purge(
    ctx: &BenchContext<'_>,
    name: &str,
    rows: usize,
    with_application: bool,
) -> Result<(LockHistogram, [CommitStats; 2]), LabError> {
    let mut fixture = ctx.fixture("retention")?;
    history::write(&fixture.node.database(), History { published: rows, ..History::default() }, PAYLOAD_BYTES)?;
    let alone = with_application
        .then(|| measure_commits(&fixture, "alone", COMMIT_INTERVAL, ctx.options.duration / 2))
        .transpose()?;
    fixture.node.set("http.listen", "127.0.0.1:0").set("retention.published", "1d").start()?;
    let mut http = HttpClient::connect(&fixture.node.http_address()?)?;
    wait_until_removed(1, &mut http)?;
    let start = Instant::now();
    let producer = with_application.then(|| fixture.start_producer("beside", COMMIT_INTERVAL)).transpose()?;
    let metrics = wait_until_removed(rows, &mut http)?;
    let elapsed = start.elapsed();
    let during = producer.map(|producer| CommitStats::collect(producer, elapsed)).transpose()?;
    let histogram = LockHistogram::parse(&metrics, rate(rows, elapsed))?;
    fixture.node.stop_cleanly()?;
    let p99 = histogram.quantile(0.99);
    let held = format!("{:.1} ms", histogram.quantile(0.99) * 1_000.0);
    ctx.target_row(&format!("lock hold time p99, {name}"), &held, "below 5 ms", p99 < TARGET_P99_HOLD.as_secs_f64());
    ctx.row("", "", &histogram.summary());
    Ok((histogram, [alone.unwrap_or_default(), during.unwrap_or_default()]))
}

/// Waits until `rows` rows have been removed and returns the metrics at that time.
fn wait_until_removed(rows: usize, http: &mut HttpClient) -> Result<String, LabError> {
    const REMOVED: &str = "outboxd_pruned_rows_total{table=\"outbox_events\"}";
    let mut before = 0.0;
    let mut since = Instant::now();
    loop {
        let metrics = http.send("GET", "/metrics", &[], b"")?.body;
        let removed = sample(&metrics, REMOVED).unwrap_or(0.0);
        if removed >= rows as f64 {
            return Ok(metrics);
        }
        if removed > before {
            before = removed;
            since = Instant::now();
        } else if since.elapsed() > STALL_TIMEOUT {
            return Err(LabError::failed(format!("retention stalled after removing {removed} of {rows} rows")));
        }
        sleep_interruptibly(POLL_INTERVAL)?;
    }
}

/// The daemon's histogram of how long retention held the write lock.
struct LockHistogram {
    /// Cumulative buckets, each an upper bound in seconds and a count.
    buckets: Vec<(f64, f64)>,
    longest: f64,
    rows_per_second: f64,
}

impl LockHistogram {
    fn parse(metrics: &str, rows_per_second: f64) -> Result<Self, LabError> {
        let bucket = |line: &str| -> Option<(f64, f64)> {
            let (labels, count) = line.strip_prefix("outboxd_write_lock_seconds_bucket{")?.split_once("} ")?;
            let bound = labels.split(',').find_map(|l| l.strip_prefix("le=\"")?.strip_suffix('"'))?;
            labels.contains("holder=\"retention\"").then_some((bound.parse().ok()?, count.parse().ok()?))
        };
        let buckets: Vec<(f64, f64)> = metrics.lines().filter_map(bucket).collect();
        let longest = sample(metrics, "outboxd_write_lock_longest_seconds{holder=\"retention\"}");
        match longest {
            Some(longest) if !buckets.is_empty() => Ok(Self { buckets, longest, rows_per_second }),
            _ => Err(LabError::failed("the daemon's metrics have no write lock times for retention")),
        }
    }

    fn transactions(&self) -> f64 {
        self.buckets.last().map_or(0.0, |(_, count)| *count)
    }

    /// Returns a quantile in seconds, interpolating linearly within a bucket.
    fn quantile(&self, quantile: f64) -> f64 {
        let rank = self.transactions() * quantile;
        let mut lower = 0.0;
        let mut below = 0.0;
        for (bound, count) in &self.buckets {
            if *count >= rank && *count > below {
                let bound = bound.min(self.longest).max(lower);
                return lower + (bound - lower) * (rank - below) / (count - below);
            }
            lower = *bound;
            below = *count;
        }
        self.longest
    }

    /// Returns the fraction of transactions that held the lock for longer than [`TARGET_P99_HOLD`].
    fn fraction_above_target(&self) -> f64 {
        let within =
            self.buckets.iter().find(|(bound, _)| *bound >= TARGET_P99_HOLD.as_secs_f64()).map_or(0.0, |(_, n)| *n);
        1.0 - within / self.transactions().max(1.0)
    }

    fn summary(&self) -> String {
        format!(
            "p50 {:.1} ms · max {:.1} ms · {:.2} % above 5 ms · {} transactions · {} rows/s",
            self.quantile(0.5) * 1_000.0,
            self.longest * 1_000.0,
            self.fraction_above_target() * 100.0,
            format_thousands(self.transactions()),
            format_thousands(self.rows_per_second)
        )
    }

    fn to_json(&self) -> Value {
        json!({
            "hold_p50_ms": self.quantile(0.5) * 1_000.0, "hold_p99_ms": self.quantile(0.99) * 1_000.0,
            "hold_max_ms": self.longest * 1_000.0, "above_5_ms": self.fraction_above_target(), "transactions": self.transactions(),
            "rows_per_second": self.rows_per_second,
        })
    }
}

/// Returns the value of one series in Prometheus text format.
pub(super) fn sample(metrics: &str, series: &str) -> Option<f64> {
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
        let histogram = LockHistogram::parse(METRICS, 1.0).expect("read");
        let ms = |quantile| (histogram.quantile(quantile) * 1e4).round() / 10.0;
        assert_eq!((ms(0.49), ms(0.98), ms(0.99), ms(1.0)), (2.5, 3.0, 5.0, 40.0));
        assert!((histogram.fraction_above_target() - 0.01).abs() < 1e-9);
        assert!(LockHistogram::parse("", 1.0).is_err());
    }
}
