//! Measures the latency from commit to stream, the delay of scheduled events, and the resource use of an idle daemon.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::application::{self, EventGenerator, now_ns};
use crate::baseline::round_trips;
use crate::bench::{BenchContext, BenchFixture, PAYLOAD_BYTES, at_rates, micros_per_event, millis};
use crate::checker::{DeliveryReport, percentile};
use crate::nats_client::{Client, StoredMessage};
use crate::node::Node;
use crate::{LabError, ensure, wait};

/// Transactions per second, with one event each.
const RATES: [u64; 2] = [200, 1_000];

/// Targets for the p50, in excess of a raw publish's round trip, and for the p99.
const TARGET_P50_OVERHEAD: Duration = Duration::from_millis(1);
const TARGET_P99: Duration = Duration::from_millis(10);

/// The target for a scheduled event's delay after its due time. It must never be early.
const TARGET_MAX_DELAY: Duration = Duration::from_millis(50);

/// The number of scheduled events, the time between their due times, and the time from their commit to the first one.
const SCHEDULED_EVENTS: usize = 200;
const SPACING_MS: i64 = 20;
const LEAD_TIME_MS: i64 = 2_000;

/// How long a daemon needs after its last event to finish all work, including maintenance.
const IDLE_WARMUP: Duration = Duration::from_secs(3);

pub(super) const PERCENTILES: [(&str, f64); 4] = [("p50", 0.50), ("p95", 0.95), ("p99", 0.99), ("max", 1.0)];

pub(super) fn latency(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    at_rates(&RATES, |per_second| latency_at(ctx, per_second))
}

fn latency_at(ctx: &BenchContext<'_>, per_second: u64) -> Result<Value, LabError> {
    let seconds = ctx.options.duration.as_secs().max(1);
    ctx.heading_with_profile(&format!(
        "latency: another process commits one event per transaction, {per_second} per second for {seconds} s"
    ));
    let interval = Duration::from_secs(1) / u32::try_from(per_second).unwrap_or(u32::MAX);
    let count = (seconds * per_second) as usize;
    let mut fixture = ctx.fixture("latency")?;
    fixture.node.start()?;
    let before = fixture.node.cpu_seconds()?;
    let start = Instant::now();
    fixture.application()?.commit_at_interval(
        &mut EventGenerator::new("asset", 50).with_payload_size(PAYLOAD_BYTES),
        interval,
        count,
    )?;
    let actual_rate = count as f64 / start.elapsed().as_secs_f64();
    let messages = wait_until_published(&mut fixture, count)?;
    let cpu = micros_per_event(fixture.node.cpu_seconds()? - before, count);
    let latencies = verify_delivery(&fixture, &messages)?.latencies;
    drop(fixture);
    let (nats, _client, _dir) = ctx.baseline_servers()?;
    let round_trip_times = round_trips(&nats.url(), &messages, interval)?;
    let mut results = json!({ "events": count, "per_second": actual_rate, "cpu_us_per_event": cpu });
    for (name, quantile) in PERCENTILES {
        let relay = millis(percentile(&latencies, quantile));
        let raw = millis(percentile(&round_trip_times, quantile));
        let note = if quantile == 0.5 { "; from the return of COMMIT to the stream's timestamp" } else { "" };
        ctx.row(name, &format!("{relay:.2} ms"), &format!("raw publish and ack {raw:.2} ms{note}"));
        results[format!("{name}_ms")] = relay.into();
        results[format!("raw_{name}_ms")] = raw.into();
    }
    let overhead = percentile(&latencies, 0.5).saturating_sub(percentile(&round_trip_times, 0.5));
    ctx.target_row(
        "p50 above the raw round trip",
        &format!("{:.2} ms", millis(overhead)),
        "at most 1 ms",
        overhead <= TARGET_P50_OVERHEAD,
    );
    let p99 = percentile(&latencies, 0.99);
    ctx.target_row("p99", &format!("{:.2} ms", millis(p99)), "at most 10 ms", p99 <= TARGET_P99);
    ctx.row("daemon CPU", &format!("{cpu:.1} us"), &format!("per event, at {actual_rate:.0} per second"));
    Ok(results)
}

pub(super) fn scheduled(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    ctx.heading_with_profile(&format!(
        "scheduled: {SCHEDULED_EVENTS} events, committed together, due {SPACING_MS} ms apart"
    ));
    let mut fixture = ctx.fixture("scheduled")?;
    fixture.node.start()?;
    let first = i64::try_from(now_ns() / 1_000_000).unwrap_or(0) + LEAD_TIME_MS;
    let events = EventGenerator::new("asset", 50).with_payload_size(PAYLOAD_BYTES).take(SCHEDULED_EVENTS);
    let due: Vec<_> = events.into_iter().zip((0..).map(|n| first + n * SPACING_MS)).collect();
    fixture.application()?.schedule(&due)?;
    let messages = wait_until_published(&mut fixture, SCHEDULED_EVENTS)?;
    verify_delivery(&fixture, &messages)?;
    let mut delays = Vec::with_capacity(SCHEDULED_EVENTS);
    for (event, at) in &due {
        let stored = messages.iter().find(|m| m.header("ce-id") == event.event_id).map_or(0, |m| m.stored_ns);
        let after = stored - i128::from(*at) * 1_000_000;
        let after = u64::try_from(after)
            .map_err(|_| LabError::failed(format!("{} was published before it was due", event.event_id)))?;
        delays.push(Duration::from_nanos(after));
    }
    delays.sort_unstable();
    let mut results = json!({ "events": SCHEDULED_EVENTS });
    for (name, quantile) in PERCENTILES {
        let ms = millis(percentile(&delays, quantile));
        let note = if quantile == 0.5 { "from the due time to the stream's timestamp; no event was early" } else { "" };
        ctx.row(name, &format!("{ms:.2} ms"), note);
        results[format!("{name}_ms")] = ms.into();
    }
    let max = percentile(&delays, 1.0);
    ctx.target_row("maximum delay", &format!("{:.2} ms", millis(max)), "at most 50 ms", max <= TARGET_MAX_DELAY);
    Ok(results)
}

pub(super) fn idle(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let duration = ctx.options.duration;
    ctx.heading(&format!("idle: a connected daemon with nothing to do, {} s", duration.as_secs()));
    let mut fixture = ctx.fixture("idle")?;
    fixture.node.start()?;
    fixture.fill(100, 10)?;
    wait_until_published(&mut fixture, 100)?;
    let cpu_percent = measure_idle_cpu(&mut fixture.node, duration)?;
    let resident = fixture.node.resident_bytes()?.0 as f64 / f64::from(1 << 20);
    ctx.target_row("CPU, share of one core", &format!("{cpu_percent:.2} %"), "below 0.3 %", cpu_percent < 0.3);
    ctx.row("resident memory", &format!("{resident:.1} MiB"), "");
    Ok(json!({ "seconds": duration.as_secs(), "cpu_percent": cpu_percent, "resident_mib": resident }))
}

/// Lets the daemon finish its work, and returns the percentage of one core that it then uses over `duration`.
pub(super) fn measure_idle_cpu(node: &mut Node, duration: Duration) -> Result<f64, LabError> {
    sleep_interruptibly(IDLE_WARMUP)?;
    let before = node.cpu_seconds()?;
    let start = Instant::now();
    sleep_interruptibly(duration)?;
    Ok((node.cpu_seconds()? - before) / start.elapsed().as_secs_f64() * 100.0)
}

/// Waits until `count` events are published and returns the stream's contents.
pub(super) fn wait_until_published(fixture: &mut BenchFixture, count: usize) -> Result<Vec<StoredMessage>, LabError> {
    wait::until("all events to be published", Duration::from_secs(60), || {
        let published = application::count_by_status(&fixture.node.database(), "published")?;
        ensure(published == count as i64, || format!("{published} of {count}"))
    })?;
    Client::connect(&fixture.nats.url())?.messages("EVENTS")
}

pub(super) fn verify_delivery(fixture: &BenchFixture, messages: &[StoredMessage]) -> Result<DeliveryReport, LabError> {
    let report = DeliveryReport::check(&fixture.expected, messages);
    ensure(report.passed(), || format!("the delivery check failed: {report}"))?;
    Ok(report)
}

/// Sleeps for `duration`, or fails early on Ctrl-C or SIGTERM.
pub(super) fn sleep_interruptibly(duration: Duration) -> Result<(), LabError> {
    let until = Instant::now() + duration;
    while Instant::now() < until {
        wait::check_interrupted()?;
        std::thread::sleep(Duration::from_millis(200).min(until.saturating_duration_since(Instant::now())));
    }
    Ok(())
}
