//! Checks that the cost of a batch does not grow with the size of the table.
//!
//! Compares the drain rate and the cost of an idle poll with and without a long history of rows that are published,
//! failed or waiting to retry.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::application::{Generator, Watcher, now_ns};
use crate::bench::drain::{BOUND, proven_messages};
use crate::bench::latency::rest;
use crate::bench::report::{grouped, per_second};
use crate::bench::{AGGREGATES, BenchWorld, Ground, History, PAYLOAD, each, limit, median, millis, rate};
use crate::stream::Client;
use crate::{Trouble, history};

/// The target for performance with a history, relative to performance without.
const GOAL: f64 = 0.9;

/// The number of polls to time.
const POLLS: u32 = 5_000;

/// A running daemon whose outbox has a given history.
struct Site {
    world: BenchWorld,
    watcher: Watcher,
    generator: Generator,
    /// Time from process start until the first event is published, which includes reading the history.
    start: Duration,
    rates: Vec<f64>,
    cpu: Vec<f64>,
}

pub(super) fn flatness(ctx: &Ground<'_>) -> Result<Value, Trouble> {
    let (history, events) = (ctx.options.history, ctx.options.events);
    ctx.heading_on_servers(&format!(
        "flatness: {} events with and without a history of {} published, {} failed and {} retrying rows",
        grouped(events as f64),
        grouped(history.published as f64),
        grouped(history.failed as f64),
        grouped(history.backoff as f64)
    ));
    let mut empty = Site::new(ctx, History::default())?;
    let started = Instant::now();
    let mut long = Site::new(ctx, history)?;
    ctx.figure(
        "history setup",
        &format!("{:.0} s", started.elapsed().as_secs_f64()),
        "including the daemon's first read",
    );
    for round in 1..=ctx.options.rounds.max(1) {
        // Alternate the order so that neither daemon always runs first.
        let daemons = if round % 2 == 1 { [&mut empty, &mut long] } else { [&mut long, &mut empty] };
        for daemon in daemons {
            daemon.drain(events)?;
        }
        let note = format!("without history {}", grouped(empty.rates[round - 1]));
        ctx.figure(&format!("round {round}"), &per_second(long.rates[round - 1]), &note);
    }
    let (polled, polled_empty) = (long.poll()?, empty.poll()?);
    let ratios: Vec<f64> = long.rates.iter().zip(&empty.rates).map(|(with, without)| with / without).collect();
    let (ratio, poll_ratio) = (median(&ratios), polled_empty / polled);
    for (name, daemon) in [("with history, median", &long), ("without history, median", &empty)] {
        let note = format!("CPU {:.1} us/event; from the first message", median(&daemon.cpu));
        ctx.figure(name, &per_second(median(&daemon.rates)), &note);
    }
    ctx.goal("with / without", &format!("{ratio:.2}"), "at least 0.9", ratio >= GOAL);
    ctx.figure("poll with history", &format!("{polled:.1} us"), &format!("without history {polled_empty:.1} us"));
    ctx.goal("poll without / with", &format!("{poll_ratio:.2}"), "at least 0.9", poll_ratio >= GOAL);
    let (start, start_empty) = (millis(long.start), millis(empty.start));
    let note = format!("without history {start_empty:.0} ms; from process start to the newest event");
    ctx.figure("startup with history", &format!("{start:.0} ms"), &note);
    let resident = long.world.node.resident_bytes()?.1 as f64 / f64::from(1 << 20);
    ctx.figure("peak memory with history", &format!("{resident:.1} MiB"), "");
    for daemon in [&long, &empty] {
        proven_messages(&daemon.world)?;
    }
    Ok(json!({
        "events": events, "published": history.published, "failed": history.failed, "backoff": history.backoff,
        "with_history": { "rounds": long.rates, "events_per_second": median(&long.rates),
            "cpu_us_per_event": median(&long.cpu), "poll_us": polled, "start_ms": start,
            "peak_resident_mib": resident },
        "without": { "rounds": empty.rates, "events_per_second": median(&empty.rates),
            "cpu_us_per_event": median(&empty.cpu), "poll_us": polled_empty, "start_ms": start_empty },
        "ratio": ratio, "poll_ratio": poll_ratio,
    }))
}

impl Site {
    fn new(ctx: &Ground<'_>, history: History) -> Result<Self, Trouble> {
        let mut fixture = ctx.world("flatness")?;
        history::write(&fixture.node.database(), history, PAYLOAD)?;
        let probe = Watcher::open(&fixture.node.database())?;
        let mut generator = Generator::new("asset", AGGREGATES).sized(PAYLOAD);
        let before = probe.newest()?;
        fixture.application()?.commit(&generator.take(1))?;
        let started = Instant::now();
        fixture.node.spawn()?;
        probe.await_drained(before, BOUND)?;
        Ok(Self {
            world: fixture,
            watcher: probe,
            generator,
            start: started.elapsed(),
            rates: Vec::new(),
            cpu: Vec::new(),
        })
    }

    /// Builds a backlog while the relay is paused, then measures how fast it drains.
    fn drain(&mut self, events: usize) -> Result<(), Trouble> {
        self.world.node.await_up()?;
        self.world.node.cli(&["pause"])?.ok()?;
        let before = self.watcher.newest()?;
        self.world.fill_with(&mut self.generator, events)?;
        // The relay yields the write lock for a second after another process commits.
        rest(Duration::from_millis(1_100))?;
        let nats = self.world.nats.url();
        let (sent, cpu) = (Client::connect(&nats)?.count("EVENTS")?, self.world.node.cpu_seconds()?);
        self.world.node.cli(&["resume"])?.ok()?;
        self.watcher.await_drained(before, BOUND)?;
        let end = now_ns();
        let cpu = self.world.node.cpu_seconds()? - cpu;
        let first = Client::connect(&nats)?.stored_ns("EVENTS", sent + 1)?;
        let elapsed = Duration::from_nanos(u64::try_from(end - first).unwrap_or(0));
        self.rates.push(rate(events, elapsed));
        self.cpu.push(each(cpu, events));
        Ok(())
    }

    /// Returns the microseconds taken by one poll that finds no new rows.
    fn poll(&self) -> Result<f64, Trouble> {
        let elapsed = limit::poll(&self.world.node.database(), self.watcher.newest()?, POLLS)?;
        Ok(elapsed.as_secs_f64() * 1e6 / f64::from(POLLS))
    }
}
