//! Checks that the cost of a batch does not grow with the size of the table.
//!
//! Compares the drain rate and the cost of an idle poll with and without a long history of rows that are published,
//! failed or waiting to retry.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::application::{EventGenerator, OutboxProbe, now_ns};
use crate::bench::drain::{DRAIN_TIMEOUT, verified_messages};
use crate::bench::latency::sleep_interruptibly;
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{
    AGGREGATES, BenchContext, BenchFixture, History, PAYLOAD_BYTES, median, micros_per_event, millis, rate,
    sqlite_baseline,
};
use crate::nats_client::Client;
use crate::{LabError, history};

/// The target for performance with a history, relative to performance without.
const TARGET_RATIO: f64 = 0.9;

/// The number of polls to time.
const POLLS: u32 = 5_000;

/// A running daemon whose outbox has a given history.
struct DaemonUnderTest {
    fixture: BenchFixture,
    probe: OutboxProbe,
    generator: EventGenerator,
    /// Time from process start until the first event is published, which includes reading the history.
    startup_time: Duration,
    rates: Vec<f64>,
    cpu: Vec<f64>,
}

pub(super) fn flatness(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let history = ctx.options.history;
    let events = ctx.options.events;
    ctx.heading_with_profile(&format!(
        "flatness: {} events with and without a history of {} published, {} failed and {} retrying rows",
        format_thousands(events as f64),
        format_thousands(history.published as f64),
        format_thousands(history.failed as f64),
        format_thousands(history.backoff as f64)
    ));
    let mut empty = DaemonUnderTest::new(ctx, History::default())?;
    let started = Instant::now();
    let mut long = DaemonUnderTest::new(ctx, history)?;
    ctx.row("history setup", &format!("{:.0} s", started.elapsed().as_secs_f64()), "including the daemon's first read");
    for round in 1..=ctx.options.rounds.max(1) {
        // Alternate the order so that neither daemon always runs first.
        let daemons = if round % 2 == 1 { [&mut empty, &mut long] } else { [&mut long, &mut empty] };
        for daemon in daemons {
            daemon.drain(events)?;
        }
        let note = format!("without history {}", format_thousands(empty.rates[round - 1]));
        ctx.row(&format!("round {round}"), &format_rate(long.rates[round - 1]), &note);
    }
    let polled = long.poll()?;
    let polled_empty = empty.poll()?;
    let ratios: Vec<f64> = long.rates.iter().zip(&empty.rates).map(|(with, without)| with / without).collect();
    let ratio = median(&ratios);
    let poll_ratio = polled_empty / polled;
    for (name, daemon) in [("with history, median", &long), ("without history, median", &empty)] {
        let note = format!("CPU {:.1} us/event; from the first message", median(&daemon.cpu));
        ctx.row(name, &format_rate(median(&daemon.rates)), &note);
    }
    ctx.target_row("with / without", &format!("{ratio:.2}"), "at least 0.9", ratio >= TARGET_RATIO);
    ctx.row("poll with history", &format!("{polled:.1} us"), &format!("without history {polled_empty:.1} us"));
    ctx.target_row("poll without / with", &format!("{poll_ratio:.2}"), "at least 0.9", poll_ratio >= TARGET_RATIO);
    let start = millis(long.startup_time);
    let start_empty = millis(empty.startup_time);
    let note = format!("without history {start_empty:.0} ms; from process start to the newest event");
    ctx.row("startup with history", &format!("{start:.0} ms"), &note);
    let resident = long.fixture.node.resident_bytes()?.1 as f64 / f64::from(1 << 20);
    ctx.row("peak memory with history", &format!("{resident:.1} MiB"), "");
    for daemon in [&long, &empty] {
        verified_messages(&daemon.fixture)?;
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

impl DaemonUnderTest {
    fn new(ctx: &BenchContext<'_>, history: History) -> Result<Self, LabError> {
        let mut fixture = ctx.fixture("flatness")?;
        history::write(&fixture.node.database(), history, PAYLOAD_BYTES)?;
        let probe = OutboxProbe::open(&fixture.node.database())?;
        let mut generator = EventGenerator::new("asset", AGGREGATES).with_payload_size(PAYLOAD_BYTES);
        let before = probe.max_seq()?;
        fixture.application()?.commit(&generator.take(1))?;
        let started = Instant::now();
        fixture.node.spawn()?;
        probe.wait_until_drained(before, DRAIN_TIMEOUT)?;
        Ok(Self { fixture, probe, generator, startup_time: started.elapsed(), rates: Vec::new(), cpu: Vec::new() })
    }

    /// Builds a backlog while the relay is paused, then measures how fast it drains.
    fn drain(&mut self, events: usize) -> Result<(), LabError> {
        self.fixture.node.wait_until_ready()?;
        self.fixture.node.cli(&["pause"])?.ok()?;
        let before = self.probe.max_seq()?;
        self.fixture.fill_with(&mut self.generator, events)?;
        // The relay yields the write lock for a second after another process commits.
        sleep_interruptibly(Duration::from_millis(1_100))?;
        let nats = self.fixture.nats.url();
        let sent = Client::connect(&nats)?.count("EVENTS")?;
        let cpu = self.fixture.node.cpu_seconds()?;
        self.fixture.node.cli(&["resume"])?.ok()?;
        self.probe.wait_until_drained(before, DRAIN_TIMEOUT)?;
        let end = now_ns();
        let cpu = self.fixture.node.cpu_seconds()? - cpu;
        let first = Client::connect(&nats)?.stored_ns("EVENTS", sent + 1)?;
        let elapsed = Duration::from_nanos(u64::try_from(end - first).unwrap_or(0));
        self.rates.push(rate(events, elapsed));
        self.cpu.push(micros_per_event(cpu, events));
        Ok(())
    }

    /// Returns the microseconds taken by one poll that finds no new rows.
    fn poll(&self) -> Result<f64, LabError> {
        let elapsed = sqlite_baseline::poll(&self.fixture.node.database(), self.probe.max_seq()?, POLLS)?;
        Ok(elapsed.as_secs_f64() * 1e6 / f64::from(POLLS))
    }
}
