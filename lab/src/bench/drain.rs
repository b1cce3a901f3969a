//! Measures how fast the relay drains a backlog.
//!
//! The baselines come from the same run: a plain client publishes the same messages without a database ("raw"), the
//! same rows are leased and marked as published without a broker, and both run concurrently.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::application::{self, Watcher, now_ns};
use crate::bench::latency::proven;
use crate::bench::report::{grouped, per_second};
use crate::bench::{AGGREGATES, BenchWorld, Ground, PAYLOAD, each, limit, median_of, rate};
use crate::flood::{Flooded, flood, flood_batches};
use crate::stream::{Client, Stored};
use crate::{Trouble, ensure};

/// Messages in flight for the raw publisher. JetStream's throughput levels off here.
const IN_FLIGHT: usize = 1_024;

/// The size and concurrency of raw atomic batches. Higher values do not increase throughput.
const BATCH: usize = 500;
const BATCHES: usize = 2;

/// How long a drain may take before the benchmark fails.
pub(super) const BOUND: Duration = Duration::from_secs(600);

/// Target drain rates, as a fraction of the best raw rate for many aggregates and of the raw batch rate for one.
const MANY: f64 = 0.75;
const SINGLE: f64 = 0.70;

/// Events per second, and CPU microseconds per event in the publisher and in the servers.
#[derive(Clone, Copy)]
struct Speed {
    rate: f64,
    cpu: f64,
    server_cpu: f64,
}

/// The results of one round. Plain numbers are events per second.
struct Round {
    /// Measured from the start of the daemon until the last result is recorded.
    whole: f64,
    /// Measured from the first stored message. Like the raw rates, this excludes startup and connecting.
    flowing: Speed,
    pipelined: Speed,
    batches: Speed,
    /// Leasing and recording results, without publishing.
    sqlite: f64,
    /// See [`concurrent_baselines`].
    both: f64,
}

pub(super) fn drain(ctx: &Ground<'_>) -> Result<Value, Trouble> {
    let events = ctx.options.events;
    ctx.heading_on_servers(&format!(
        "drain: {} pending events of {PAYLOAD} bytes, {AGGREGATES} aggregates, synchronous=full, file storage",
        grouped(events as f64)
    ));
    let rounds = in_turn(ctx, events, AGGREGATES)?;
    let mut result = medians(ctx, &rounds, events);
    let ratio = median_of(&rounds, |round| round.whole / round.pipelined.rate.max(round.batches.rate));
    ctx.goal("outboxd / best raw", &percent(ratio), "at least 75 %, including startup", ratio >= MANY);
    result["aggregates"] = json!(AGGREGATES);
    result["ratio_to_best_raw"] = json!(ratio);
    Ok(result)
}

pub(super) fn one_aggregate(ctx: &Ground<'_>) -> Result<Value, Trouble> {
    let events = (ctx.options.events * 2 / 5).max(1);
    let backlog = grouped(events as f64);
    ctx.heading_on_servers(&format!("one aggregate: {backlog} pending events that must stay in order"));
    let rounds = in_turn(ctx, events, 1)?;
    let mut result = medians(ctx, &rounds, events);
    let ratio = median_of(&rounds, |round| round.flowing.rate / round.batches.rate);
    ctx.goal("outboxd / raw batches", &percent(ratio), "at least 70 %", ratio >= SINGLE);
    result["ratio_to_raw_batches"] = json!(ratio);
    Ok(result)
}

/// Runs the rounds. Each round drains the backlog with outboxd and then measures every baseline.
fn in_turn(ctx: &Ground<'_>, events: usize, aggregates: usize) -> Result<Vec<Round>, Trouble> {
    let mut rounds = Vec::new();
    for round in 1..=ctx.options.rounds.max(1) {
        let (with_startup, steady, messages) = drain_once(ctx, events, aggregates)?;
        let pipelined = raw_once(ctx, events, |url| flood(url, &messages, IN_FLIGHT, || ()))?;
        let batches = raw_once(ctx, events, |url| flood_batches(url, &messages, BATCH, BATCHES))?;
        let sqlite = sqlite_once(ctx, events, aggregates)?;
        let concurrent = both_at_once(ctx, &messages, aggregates)?;
        let [raw, batched, alone] = [pipelined.rate, batches.rate, sqlite].map(grouped);
        let note = format!("raw {raw} · raw batches {batched} · SQLite only {alone}");
        ctx.figure(&format!("round {round}"), &per_second(steady.rate), &note);
        rounds.push(Round { whole: with_startup, flowing: steady, pipelined, batches, sqlite, both: concurrent });
    }
    Ok(rounds)
}

/// Prints the medians of the rounds and returns them as JSON.
fn medians(ctx: &Ground<'_>, rounds: &[Round], events: usize) -> Value {
    let speed = |name: &str, select: fn(&Round) -> Speed, description: &str| {
        let rate = median_of(rounds, |round| select(round).rate);
        let cpu = median_of(rounds, |round| select(round).cpu);
        let server_cpu = median_of(rounds, |round| select(round).server_cpu);
        let note = format!("CPU {cpu:.1} us/event, nats-server {server_cpu:.1}; {description}");
        ctx.figure(name, &per_second(rate), &note);
        json!({
            "per_second": rate, "rounds": rounds.iter().map(|round| select(round).rate).collect::<Vec<_>>(),
            "cpu_us_per_event": cpu, "nats_server_cpu_us_per_event": server_cpu,
        })
    };
    let steady = speed("outboxd, median", |round| round.flowing, "from the first message");
    let with_startup = median_of(rounds, |round| round.whole);
    ctx.figure("including startup", &per_second(with_startup), "from process start");
    let raw = speed("raw async-nats, median", |round| round.pipelined, "1,024 in flight, no database");
    let raw_batches = speed("raw atomic batches, median", |round| round.batches, "500 per batch, no database");
    let sqlite = median_of(rounds, |round| round.sqlite);
    ctx.figure("SQLite only, median", &per_second(sqlite), "lease rows and record results, no publishing");
    let concurrent = median_of(rounds, |round| round.both);
    ctx.figure("raw + SQLite only, median", &per_second(concurrent), "both running concurrently and independently");
    json!({
        "events": events, "payload_bytes": PAYLOAD,
        "events_per_second": steady["per_second"], "rounds": steady["rounds"], "with_start_per_second": with_startup,
        "cpu_us_per_event": steady["cpu_us_per_event"],
        "nats_server_cpu_us_per_event": steady["nats_server_cpu_us_per_event"],
        "raw": raw, "raw_batches": raw_batches, "in_flight_raw": IN_FLIGHT, "batch_raw": BATCH,
        "lease_settle_per_second": sqlite, "both_at_once_per_second": concurrent,
    })
}

pub(super) fn percent(fraction: f64) -> String {
    format!("{:.0} %", fraction * 100.0)
}

/// Drains one backlog. Returns the rate including startup, the throughput from the first message, and the stream's
/// contents.
fn drain_once(ctx: &Ground<'_>, events: usize, aggregates: usize) -> Result<(f64, Speed, Vec<Stored>), Trouble> {
    let mut fixture = ctx.world("drain")?;
    fixture.fill(events, aggregates)?;
    let (before, start) = (fixture.nats.cpu_seconds()?, now_ns());
    let Ran { took: elapsed, cpu, .. } = drain_world(&mut fixture)?;
    let server_cpu = fixture.nats.cpu_seconds()? - before;
    let messages = proven_messages(&fixture)?;
    let startup_ns = messages.first().map_or(0, |message| message.stored_ns - start);
    let steady = elapsed.saturating_sub(Duration::from_nanos(u64::try_from(startup_ns).unwrap_or(0)));
    let speed = Speed { rate: rate(events, steady), cpu: each(cpu, events), server_cpu: each(server_cpu, events) };
    Ok((rate(events, elapsed), speed, messages))
}

/// Returns the stream's contents after checking that they match the committed events.
pub(super) fn proven_messages(fixture: &BenchWorld) -> Result<Vec<Stored>, Trouble> {
    let messages = Client::connect(&fixture.nats.url())?.messages("EVENTS")?;
    proven(fixture, &messages)?;
    Ok(messages)
}

/// The cost of draining a backlog.
pub(super) struct Ran {
    /// Time from process start until no row was pending.
    pub(super) took: Duration,
    /// CPU seconds.
    pub(super) cpu: f64,
    /// Peak resident memory in bytes.
    pub(super) peak: u64,
}

/// Starts the daemon on a backlog and waits until nothing is pending.
pub(super) fn drain_world(fixture: &mut BenchWorld) -> Result<Ran, Trouble> {
    let probe = Watcher::open(&fixture.node.database())?;
    let start = Instant::now();
    fixture.node.spawn()?;
    probe.await_drained(0, BOUND)?;
    let elapsed = start.elapsed();
    let (cpu, (_, peak)) = (fixture.node.cpu_seconds()?, fixture.node.resident_bytes()?);
    let (published, events) = (application::count(&fixture.node.database(), "published")?, fixture.ledger.count());
    ensure(published == events as i64, || format!("{published} of {events} events were published"))?;
    fixture.node.stop_well()?;
    Ok(Ran { took: elapsed, cpu, peak })
}

fn raw_once(
    ctx: &Ground<'_>,
    events: usize,
    publish: impl FnOnce(&str) -> Result<Flooded, Trouble>,
) -> Result<Speed, Trouble> {
    let (nats, client, _dir) = ctx.raw()?;
    let before = nats.cpu_seconds()?;
    let timing = publish(&nats.url())?;
    let server_cpu = nats.cpu_seconds()? - before;
    let stored = client.count("EVENTS")?;
    ensure(stored == events as u64, || format!("{stored} of {events} raw messages were stored"))?;
    let (rate, cpu) = (rate(events, timing.took), each(timing.cpu, events));
    Ok(Speed { rate, cpu, server_cpu: each(server_cpu, events) })
}

fn sqlite_once(ctx: &Ground<'_>, events: usize, aggregates: usize) -> Result<f64, Trouble> {
    let fixture = ctx.world("sqlite")?;
    fixture.fill(events, aggregates)?;
    Ok(rate(events, limit::lease_and_settle(&fixture.node.database(), events)?))
}

/// Returns the rate when the pipelined raw client and the SQLite baseline run concurrently.
///
/// This approximates a relay with no startup, ordering or ack validation, whose messages are already encoded. On a
/// machine with few cores, the two slow each other down.
fn both_at_once(ctx: &Ground<'_>, messages: &[Stored], aggregates: usize) -> Result<f64, Trouble> {
    let (fixture, events) = (ctx.world("both")?, messages.len());
    fixture.fill(events, aggregates)?;
    let database = fixture.node.database();
    let run_sqlite = || limit::lease_and_settle(&database, events);
    std::thread::scope(|scope| {
        let mut rows = None;
        let raw =
            raw_once(ctx, events, |url| flood(url, messages, IN_FLIGHT, || rows = Some(scope.spawn(run_sqlite))))?;
        let sqlite_time = rows.expect("publishing has started").join().expect("no panic")?;
        Ok(raw.rate.min(rate(events, sqlite_time)))
    })
}
