//! Measures how fast the relay drains a backlog.
//!
//! The baselines come from the same run: a plain client publishes the same messages without a database ("raw"), the
//! same rows are leased and marked as published without a broker, and both run concurrently.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::application::{self, OutboxProbe, now_ns};
use crate::baseline::{BaselineTiming, publish_batches, publish_pipelined};
use crate::bench::latency::verify_delivery;
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{
    AGGREGATES, BenchContext, BenchFixture, PAYLOAD_BYTES, median_of, micros_per_event, rate, sqlite_baseline,
};
use crate::nats_client::{Client, StoredMessage};
use crate::{LabError, ensure};

/// Messages in flight for the raw publisher. JetStream's throughput levels off here.
const IN_FLIGHT: usize = 1_024;

/// The size and concurrency of raw atomic batches. Higher values do not increase throughput.
const BATCH_SIZE: usize = 500;
const BATCHES_IN_FLIGHT: usize = 2;

/// How long a drain may take before the benchmark fails.
pub(super) const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);

/// Target drain rates, as a fraction of the best raw rate for many aggregates and of the raw batch rate for one.
const TARGET_MANY_AGGREGATES: f64 = 0.75;
const TARGET_ONE_AGGREGATE: f64 = 0.70;

/// Events per second, and CPU microseconds per event in the publisher and in the servers.
#[derive(Clone, Copy)]
struct Throughput {
    rate: f64,
    cpu: f64,
    server_cpu: f64,
}

/// The results of one round. Plain numbers are events per second.
struct RoundResult {
    /// Measured from the start of the daemon until the last result is recorded.
    with_startup: f64,
    /// Measured from the first stored message. Like the raw rates, this excludes startup and connecting.
    steady: Throughput,
    pipelined: Throughput,
    batches: Throughput,
    /// Leasing and recording results, without publishing.
    sqlite: f64,
    /// See [`concurrent_baselines`].
    concurrent: f64,
}

pub(super) fn drain(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let events = ctx.options.events;
    ctx.heading_with_profile(&format!(
        "drain: {} pending events of {PAYLOAD_BYTES} bytes, {AGGREGATES} aggregates, synchronous=full, file storage",
        format_thousands(events as f64)
    ));
    let rounds = run_rounds(ctx, events, AGGREGATES)?;
    let mut result = report_medians(ctx, &rounds, events);
    let ratio = median_of(&rounds, |round| round.with_startup / round.pipelined.rate.max(round.batches.rate));
    ctx.target_row(
        "outboxd / best raw",
        &percent(ratio),
        "at least 75 %, including startup",
        ratio >= TARGET_MANY_AGGREGATES,
    );
    result["aggregates"] = json!(AGGREGATES);
    result["ratio_to_best_raw"] = json!(ratio);
    Ok(result)
}

pub(super) fn one_aggregate(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let events = (ctx.options.events * 2 / 5).max(1);
    let backlog = format_thousands(events as f64);
    ctx.heading_with_profile(&format!("one aggregate: {backlog} pending events that must stay in order"));
    let rounds = run_rounds(ctx, events, 1)?;
    let mut result = report_medians(ctx, &rounds, events);
    let ratio = median_of(&rounds, |round| round.steady.rate / round.batches.rate);
    ctx.target_row("outboxd / raw batches", &percent(ratio), "at least 70 %", ratio >= TARGET_ONE_AGGREGATE);
    result["ratio_to_raw_batches"] = json!(ratio);
    Ok(result)
}

/// Runs the rounds. Each round drains the backlog with outboxd and then measures every baseline.
fn run_rounds(ctx: &BenchContext<'_>, events: usize, aggregates: usize) -> Result<Vec<RoundResult>, LabError> {
    let mut rounds = Vec::new();
    for round in 1..=ctx.options.rounds.max(1) {
        let (with_startup, steady, messages) = drain_once(ctx, events, aggregates)?;
        let pipelined = raw_once(ctx, events, |url| publish_pipelined(url, &messages, IN_FLIGHT, || ()))?;
        let batches = raw_once(ctx, events, |url| publish_batches(url, &messages, BATCH_SIZE, BATCHES_IN_FLIGHT))?;
        let sqlite = sqlite_once(ctx, events, aggregates)?;
        let concurrent = concurrent_baselines(ctx, &messages, aggregates)?;
        let [raw, batched, alone] = [pipelined.rate, batches.rate, sqlite].map(format_thousands);
        let note = format!("raw {raw} · raw batches {batched} · SQLite only {alone}");
        ctx.row(&format!("round {round}"), &format_rate(steady.rate), &note);
        rounds.push(RoundResult { with_startup, steady, pipelined, batches, sqlite, concurrent });
    }
    Ok(rounds)
}

/// Prints the medians of the rounds and returns them as JSON.
fn report_medians(ctx: &BenchContext<'_>, rounds: &[RoundResult], events: usize) -> Value {
    let speed = |name: &str, select: fn(&RoundResult) -> Throughput, description: &str| {
        let rate = median_of(rounds, |round| select(round).rate);
        let cpu = median_of(rounds, |round| select(round).cpu);
        let server_cpu = median_of(rounds, |round| select(round).server_cpu);
        let note = format!("CPU {cpu:.1} us/event, nats-server {server_cpu:.1}; {description}");
        ctx.row(name, &format_rate(rate), &note);
        json!({
            "per_second": rate, "rounds": rounds.iter().map(|round| select(round).rate).collect::<Vec<_>>(),
            "cpu_us_per_event": cpu, "nats_server_cpu_us_per_event": server_cpu,
        })
    };
    let steady = speed("outboxd, median", |round| round.steady, "from the first message");
    let with_startup = median_of(rounds, |round| round.with_startup);
    ctx.row("including startup", &format_rate(with_startup), "from process start");
    let raw = speed("raw async-nats, median", |round| round.pipelined, "1,024 in flight, no database");
    let raw_batches = speed("raw atomic batches, median", |round| round.batches, "500 per batch, no database");
    let sqlite = median_of(rounds, |round| round.sqlite);
    ctx.row("SQLite only, median", &format_rate(sqlite), "lease rows and record results, no publishing");
    let concurrent = median_of(rounds, |round| round.concurrent);
    ctx.row("raw + SQLite only, median", &format_rate(concurrent), "both running concurrently and independently");
    json!({
        "events": events, "payload_bytes": PAYLOAD_BYTES,
        "events_per_second": steady["per_second"], "rounds": steady["rounds"], "with_start_per_second": with_startup,
        "cpu_us_per_event": steady["cpu_us_per_event"],
        "nats_server_cpu_us_per_event": steady["nats_server_cpu_us_per_event"],
        "raw": raw, "raw_batches": raw_batches, "in_flight_raw": IN_FLIGHT, "batch_raw": BATCH_SIZE,
        "lease_settle_per_second": sqlite, "both_at_once_per_second": concurrent,
    })
}

pub(super) fn percent(fraction: f64) -> String {
    format!("{:.0} %", fraction * 100.0)
}

/// Drains one backlog. Returns the rate including startup, the throughput from the first message, and the stream's
/// contents.
fn drain_once(
    ctx: &BenchContext<'_>,
    events: usize,
    aggregates: usize,
) -> Result<(f64, Throughput, Vec<StoredMessage>), LabError> {
    let mut fixture = ctx.fixture("drain")?;
    fixture.fill(events, aggregates)?;
    let before = fixture.nats.cpu_seconds()?;
    let start = now_ns();
    let DrainResult { elapsed, cpu, .. } = drain_backlog(&mut fixture)?;
    let server_cpu = fixture.nats.cpu_seconds()? - before;
    let messages = verified_messages(&fixture)?;
    let startup_ns = messages.first().map_or(0, |message| message.stored_ns - start);
    let steady = elapsed.saturating_sub(Duration::from_nanos(u64::try_from(startup_ns).unwrap_or(0)));
    let speed = Throughput {
        rate: rate(events, steady),
        cpu: micros_per_event(cpu, events),
        server_cpu: micros_per_event(server_cpu, events),
    };
    Ok((rate(events, elapsed), speed, messages))
}

/// Returns the stream's contents after checking that they match the committed events.
pub(super) fn verified_messages(fixture: &BenchFixture) -> Result<Vec<StoredMessage>, LabError> {
    let messages = Client::connect(&fixture.nats.url())?.messages("EVENTS")?;
    verify_delivery(fixture, &messages)?;
    Ok(messages)
}

/// The cost of draining a backlog.
pub(super) struct DrainResult {
    /// Time from process start until no row was pending.
    pub(super) elapsed: Duration,
    /// CPU seconds.
    pub(super) cpu: f64,
    /// Peak resident memory in bytes.
    pub(super) peak_resident: u64,
}

/// Starts the daemon on a backlog and waits until nothing is pending.
pub(super) fn drain_backlog(fixture: &mut BenchFixture) -> Result<DrainResult, LabError> {
    let probe = OutboxProbe::open(&fixture.node.database())?;
    let start = Instant::now();
    fixture.node.spawn()?;
    probe.wait_until_drained(0, DRAIN_TIMEOUT)?;
    let elapsed = start.elapsed();
    let cpu = fixture.node.cpu_seconds()?;
    let (_, peak_resident) = fixture.node.resident_bytes()?;
    let published = application::count_by_status(&fixture.node.database(), "published")?;
    let events = fixture.expected.count();
    ensure(published == events as i64, || format!("{published} of {events} events were published"))?;
    fixture.node.stop_cleanly()?;
    Ok(DrainResult { elapsed, cpu, peak_resident })
}

fn raw_once(
    ctx: &BenchContext<'_>,
    events: usize,
    publish: impl FnOnce(&str) -> Result<BaselineTiming, LabError>,
) -> Result<Throughput, LabError> {
    let (nats, client, _dir) = ctx.baseline_servers()?;
    let before = nats.cpu_seconds()?;
    let timing = publish(&nats.url())?;
    let server_cpu = nats.cpu_seconds()? - before;
    let stored = client.count("EVENTS")?;
    ensure(stored == events as u64, || format!("{stored} of {events} raw messages were stored"))?;
    let rate = rate(events, timing.elapsed);
    let cpu = micros_per_event(timing.cpu, events);
    Ok(Throughput { rate, cpu, server_cpu: micros_per_event(server_cpu, events) })
}

fn sqlite_once(ctx: &BenchContext<'_>, events: usize, aggregates: usize) -> Result<f64, LabError> {
    let fixture = ctx.fixture("sqlite")?;
    fixture.fill(events, aggregates)?;
    Ok(rate(events, sqlite_baseline::lease_and_record(&fixture.node.database(), events)?))
}

/// Returns the rate when the pipelined raw client and the SQLite baseline run concurrently.
///
/// This approximates a relay with no startup, ordering or ack validation, whose messages are already encoded. On a
/// machine with few cores, the two slow each other down.
fn concurrent_baselines(
    ctx: &BenchContext<'_>,
    messages: &[StoredMessage],
    aggregates: usize,
) -> Result<f64, LabError> {
    let fixture = ctx.fixture("both")?;
    let events = messages.len();
    fixture.fill(events, aggregates)?;
    let database = fixture.node.database();
    let run_sqlite = || sqlite_baseline::lease_and_record(&database, events);
    std::thread::scope(|scope| {
        let mut rows = None;
        let raw = raw_once(ctx, events, |url| {
            publish_pipelined(url, messages, IN_FLIGHT, || rows = Some(scope.spawn(run_sqlite)))
        })?;
        let sqlite_time = rows.expect("publishing has started").join().expect("no panic")?;
        Ok(raw.rate.min(rate(events, sqlite_time)))
    })
}
