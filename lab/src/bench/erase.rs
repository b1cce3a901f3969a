//! Measures how long `outboxd erase` takes for one aggregate of a long history, and how long it holds the write lock.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::LabError;
use crate::application::OutboxProbe;
use crate::bench::report::format_thousands;
use crate::bench::retention::{TARGET_P99_HOLD, sample};
use crate::bench::{BenchContext, median, millis};
use crate::http::HttpClient;
use crate::workdir::sync_filesystem;

/// The events of one aggregate. They are spread evenly over the history, which is the worst case for the server.
const EVENTS_PER_AGGREGATE: usize = 10;

const TARGET: Duration = Duration::from_secs(1);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3_600);

pub(super) fn erase(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let events = ctx.options.history.published;
    let aggregates = (events / EVENTS_PER_AGGREGATE).max(ctx.options.rounds);
    ctx.heading_with_profile(&format!("erase: one aggregate among {} events", format_thousands(events as f64)));
    let mut fixture = ctx.fixture("erase")?;
    fixture.fill(events, aggregates)?;
    fixture.node.set("http.listen", "127.0.0.1:0").start()?;
    OutboxProbe::open(&fixture.node.database())?.wait_until_drained(0, DRAIN_TIMEOUT)?;
    // Otherwise the first fsync waits for everything that the drain has written.
    sync_filesystem(fixture.dir.path())?;
    let mut http = HttpClient::connect(&fixture.node.http_address()?)?;
    let mut times = Vec::new();
    for round in 0..ctx.options.rounds {
        let name = format!(
            "SELECT aggregate_type || '/' || aggregate_id FROM outbox_events WHERE seq > {} LIMIT 1",
            round * aggregates / ctx.options.rounds
        );
        let aggregate = crate::application::query_string(&fixture.node.database(), &name)?;
        let started = Instant::now();
        let output = fixture.node.cli(&["erase", "--aggregate", &aggregate, "--reason", "bench", "--yes", "--json"])?;
        times.push(millis(started.elapsed()));
        let report: Value = serde_json::from_str(&output.ok()?).unwrap_or_default();
        let removed = &report["removed"];
        if removed["stream"].as_u64().is_none_or(|messages| messages == 0) || removed["stream"] != removed["outbox"] {
            return Err(LabError::failed(format!("the erasure of {aggregate} has removed {removed}")));
        }
    }
    let metrics = http.send("GET", "/metrics", &[], b"")?.body;
    let hold = sample(&metrics, "outboxd_write_lock_longest_seconds{holder=\"operator\"}")
        .ok_or_else(|| LabError::failed("the daemon's metrics have no write lock times for operators"))?;
    fixture.node.stop_cleanly()?;
    let time = median(&times);
    let longest = times.iter().copied().fold(0.0, f64::max);
    ctx.target_row("time of the command", &format!("{time:.0} ms"), "below 1 s", time < millis(TARGET));
    ctx.row("", "", &format!("max {longest:.0} ms · {EVENTS_PER_AGGREGATE} events per aggregate"));
    let is_short = hold < TARGET_P99_HOLD.as_secs_f64();
    ctx.target_row("longest lock hold time", &format!("{:.1} ms", hold * 1_000.0), "below 5 ms", is_short);
    Ok(json!({
        "events": events, "events_per_aggregate": EVENTS_PER_AGGREGATE, "median_ms": time, "max_ms": longest,
        "hold_max_ms": hold * 1_000.0,
    }))
}
