//! How fast a backlog leaves, beside the limits of the same run: the same messages published by a plain client with
//! nothing recorded, the same rows leased and settled with nothing published, and both at once.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::application::{self, Watcher, now_ns};
use crate::bench::latency::proven;
use crate::bench::report::{grouped, per_second};
use crate::bench::{AGGREGATES, BenchWorld, Ground, PAYLOAD, each, limit, median_of, rate};
use crate::flood::{Flooded, flood, flood_batches};
use crate::stream::{Client, Stored};
use crate::{Trouble, ensure};

/// Messages in flight of the raw publisher: the knee of JetStream's throughput.
const IN_FLIGHT: usize = 1_024;

/// Messages of one raw atomic batch, and batches on their way at a time: more of either gained nothing.
const BATCH: usize = 500;
const BATCHES: usize = 2;

/// A backlog that has not left by then is not measured any more.
pub(super) const BOUND: Duration = Duration::from_secs(600);

/// Share of the best raw rate that a drain of many aggregates should reach, and of raw batches one of a single one.
const MANY: f64 = 0.75;
const SINGLE: f64 = 0.70;

/// Events a second, and microseconds of CPU for each: of who publishes them, of the servers.
#[derive(Clone, Copy)]
struct Speed {
    rate: f64,
    cpu: f64,
    server_cpu: f64,
}

/// What one round brought; `whole`, `sqlite` and `both` are events a second.
struct Round {
    /// From the start of the daemon to the last settlement.
    whole: f64,
    /// The same from the first message in the stream: start and connection are no part of it, as of the raw rates.
    flowing: Speed,
    pipelined: Speed,
    batches: Speed,
    /// Leased and settled, with nothing published.
    sqlite: f64,
    /// See [`both_at_once`].
    both: f64,
}

pub(super) fn drain(ground: &Ground<'_>) -> Result<Value, Trouble> {
    let events = ground.options.events;
    ground.heading_on_servers(&format!(
        "drain: {} pending events of {PAYLOAD} bytes, {AGGREGATES} aggregates, synchronous=full, file storage",
        grouped(events as f64)
    ));
    let rounds = in_turn(ground, events, AGGREGATES)?;
    let mut result = medians(ground, &rounds, events);
    let ratio = median_of(&rounds, |round| round.whole / round.pipelined.rate.max(round.batches.rate));
    ground.goal("outboxd / best raw", &percent(ratio), "at least 75 %, with its start", ratio >= MANY);
    result["aggregates"] = json!(AGGREGATES);
    result["ratio_to_best_raw"] = json!(ratio);
    Ok(result)
}

pub(super) fn one_aggregate(ground: &Ground<'_>) -> Result<Value, Trouble> {
    let events = (ground.options.events * 2 / 5).max(1);
    let backlog = grouped(events as f64);
    ground.heading_on_servers(&format!("one aggregate: {backlog} pending events that must stay in order"));
    let rounds = in_turn(ground, events, 1)?;
    let mut result = medians(ground, &rounds, events);
    let ratio = median_of(&rounds, |round| round.flowing.rate / round.batches.rate);
    ground.goal("outboxd / raw batches", &percent(ratio), "at least 70 %", ratio >= SINGLE);
    result["ratio_to_raw_batches"] = json!(ratio);
    Ok(result)
}

/// The backlog by outboxd, the same messages raw in both ways, the same rows without a broker; and again.
fn in_turn(ground: &Ground<'_>, events: usize, aggregates: usize) -> Result<Vec<Round>, Trouble> {
    let mut rounds = Vec::new();
    for round in 1..=ground.options.rounds.max(1) {
        let (whole, flowing, messages) = drain_once(ground, events, aggregates)?;
        let pipelined = raw_once(ground, events, |url| flood(url, &messages, IN_FLIGHT, || ()))?;
        let batches = raw_once(ground, events, |url| flood_batches(url, &messages, BATCH, BATCHES))?;
        let sqlite = sqlite_once(ground, events, aggregates)?;
        let both = both_at_once(ground, &messages, aggregates)?;
        let [raw, batched, alone] = [pipelined.rate, batches.rate, sqlite].map(grouped);
        let note = format!("raw {raw} · raw batches {batched} · lease + settle alone {alone}");
        ground.figure(&format!("round {round}"), &per_second(flowing.rate), &note);
        rounds.push(Round { whole, flowing, pipelined, batches, sqlite, both });
    }
    Ok(rounds)
}

/// Prints the medians of the rounds and answers them for the JSON.
fn medians(ground: &Ground<'_>, rounds: &[Round], events: usize) -> Value {
    let speed = |name: &str, of: fn(&Round) -> Speed, how: &str| {
        let rate = median_of(rounds, |round| of(round).rate);
        let cpu = median_of(rounds, |round| of(round).cpu);
        let server_cpu = median_of(rounds, |round| of(round).server_cpu);
        let note = format!("CPU {cpu:.1} us an event, of nats-server {server_cpu:.1}; {how}");
        ground.figure(name, &per_second(rate), &note);
        json!({
            "per_second": rate, "rounds": rounds.iter().map(|round| of(round).rate).collect::<Vec<_>>(),
            "cpu_us_per_event": cpu, "nats_server_cpu_us_per_event": server_cpu,
        })
    };
    let flowing = speed("outboxd, median", |round| round.flowing, "from its first message on");
    let whole = median_of(rounds, |round| round.whole);
    ground.figure("with its start", &per_second(whole), "from the start of the process");
    let raw = speed("raw async-nats, median", |round| round.pipelined, "1,024 in flight, nothing recorded");
    let raw_batches = speed("raw atomic batches, median", |round| round.batches, "500 a batch, nothing recorded");
    let sqlite = median_of(rounds, |round| round.sqlite);
    ground.figure("lease + settle alone, median", &per_second(sqlite), "the same rows, nothing published");
    let both = median_of(rounds, |round| round.both);
    ground.figure("both at once, median", &per_second(both), "raw async-nats beside lease + settle, uncoupled");
    json!({
        "events": events, "payload_bytes": PAYLOAD,
        "events_per_second": flowing["per_second"], "rounds": flowing["rounds"], "with_start_per_second": whole,
        "cpu_us_per_event": flowing["cpu_us_per_event"],
        "nats_server_cpu_us_per_event": flowing["nats_server_cpu_us_per_event"],
        "raw": raw, "raw_batches": raw_batches, "in_flight_raw": IN_FLIGHT, "batch_raw": BATCH,
        "lease_settle_per_second": sqlite, "both_at_once_per_second": both,
    })
}

pub(super) fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

/// Answers the events a second from the start of the daemon, its speed from its first message on, and what the stream
/// holds.
fn drain_once(ground: &Ground<'_>, events: usize, aggregates: usize) -> Result<(f64, Speed, Vec<Stored>), Trouble> {
    let mut world = ground.world("drain")?;
    world.fill(events, aggregates)?;
    let (before, begun) = (world.nats.cpu_seconds()?, now_ns());
    let Ran { took, cpu, .. } = drain_world(&mut world)?;
    let server_cpu = world.nats.cpu_seconds()? - before;
    let messages = proven_messages(&world)?;
    let started = messages.first().map_or(0, |message| message.stored_ns - begun);
    let flowing = took.saturating_sub(Duration::from_nanos(u64::try_from(started).unwrap_or(0)));
    let speed = Speed { rate: rate(events, flowing), cpu: each(cpu, events), server_cpu: each(server_cpu, events) };
    Ok((rate(events, took), speed, messages))
}

/// What the stream holds after a drain, which has to be all that was committed.
pub(super) fn proven_messages(world: &BenchWorld) -> Result<Vec<Stored>, Trouble> {
    let messages = Client::connect(&world.nats.url())?.messages("EVENTS")?;
    proven(world, &messages)?;
    Ok(messages)
}

/// How a daemon drained a backlog.
pub(super) struct Ran {
    /// From the start of the process until nothing was pending.
    pub(super) took: Duration,
    /// CPU seconds.
    pub(super) cpu: f64,
    /// The most bytes that it ever had resident.
    pub(super) peak: u64,
}

/// Starts the daemon on a backlog and waits until nothing is pending.
pub(super) fn drain_world(world: &mut BenchWorld) -> Result<Ran, Trouble> {
    let watcher = Watcher::open(&world.node.database())?;
    let begun = Instant::now();
    world.node.spawn()?;
    watcher.await_drained(0, BOUND)?;
    let took = begun.elapsed();
    let (cpu, (_, peak)) = (world.node.cpu_seconds()?, world.node.resident_bytes()?);
    let (published, events) = (application::count(&world.node.database(), "published")?, world.ledger.count());
    ensure(published == events as i64, || format!("{published} of {events} events were published"))?;
    world.node.stop_well()?;
    Ok(Ran { took, cpu, peak })
}

fn raw_once(
    ground: &Ground<'_>,
    events: usize,
    publish: impl FnOnce(&str) -> Result<Flooded, Trouble>,
) -> Result<Speed, Trouble> {
    let (nats, client, _folder) = ground.raw()?;
    let before = nats.cpu_seconds()?;
    let flooded = publish(&nats.url())?;
    let server_cpu = nats.cpu_seconds()? - before;
    let stored = client.count("EVENTS")?;
    ensure(stored == events as u64, || format!("{stored} of {events} raw messages were stored"))?;
    let (rate, cpu) = (rate(events, flooded.took), each(flooded.cpu, events));
    Ok(Speed { rate, cpu, server_cpu: each(server_cpu, events) })
}

fn sqlite_once(ground: &Ground<'_>, events: usize, aggregates: usize) -> Result<f64, Trouble> {
    let world = ground.world("sqlite")?;
    world.fill(events, aggregates)?;
    Ok(rate(events, limit::lease_and_settle(&world.node.database(), events)?))
}

/// Events a second where the pipelining raw client publishes while the rows are leased and settled. That is a relay without a start,
/// without order and without proof, whose messages are ready-made. With few cores the two slow each other down.
fn both_at_once(ground: &Ground<'_>, messages: &[Stored], aggregates: usize) -> Result<f64, Trouble> {
    let (world, events) = (ground.world("both")?, messages.len());
    world.fill(events, aggregates)?;
    let database = world.node.database();
    let settle = || limit::lease_and_settle(&database, events);
    std::thread::scope(|scope| {
        let mut rows = None;
        let raw = raw_once(ground, events, |url| flood(url, messages, IN_FLIGHT, || rows = Some(scope.spawn(settle))))?;
        let settled = rows.expect("the flood has begun").join().expect("no panic")?;
        Ok(raw.rate.min(rate(events, settled)))
    })
}
