//! Measures how fast a second node applies the events that the first has published. The baseline pulls and acks the
//! same messages without a database.

use std::time::Instant;

use serde_json::{Value, json};

use crate::bench::drain::{BOUND, drain_world, percent};
use crate::bench::report::{grouped, per_second};
use crate::bench::{AGGREGATES, BenchWorld, Ground, each, median_of, rate};
use crate::node::Node;
use crate::{Trouble, application, cannot, ensure, flood, wait};

/// Messages per pull request of the raw client. This is the default of `inbox.batch`.
const BATCH: usize = 256;

/// The target rate, as a fraction of the raw rate.
const GOAL: f64 = 0.70;

struct Applied {
    /// Events per second from the first commit to the last.
    flowing: f64,
    /// Events per second from process start.
    whole: f64,
    /// CPU microseconds per event after the first commit.
    cpu: f64,
}

pub(super) fn inbox(ctx: &Ground<'_>) -> Result<Value, Trouble> {
    let events = ctx.options.events;
    ctx.heading(&format!(
        "inbox: a second node applies {} events to `assets`, one savepoint or statement each, synchronous=full",
        grouped(events as f64)
    ));
    let mut rounds = Vec::new();
    for round in 1..=ctx.options.rounds.max(1) {
        let mut fixture = ctx.world("inbox")?;
        fixture.fill(events, AGGREGATES)?;
        drain_world(&mut fixture)?;
        let applied = apply(ctx, &fixture, events)?;
        let raw = flood::pull(&fixture.nats.url(), "EVENTS", events, BATCH)?;
        let note = format!("pull + ack only {}", grouped(rate(events, raw.took)));
        ctx.figure(&format!("round {round}"), &per_second(applied.flowing), &note);
        rounds.push((applied, raw));
    }
    let steady = median_of(&rounds, |(applied, _)| applied.flowing);
    let with_startup = median_of(&rounds, |(applied, _)| applied.whole);
    let cpu = median_of(&rounds, |(applied, _)| applied.cpu);
    let raw_rate = median_of(&rounds, |(_, raw)| rate(events, raw.took));
    let raw_cpu = median_of(&rounds, |(_, raw)| each(raw.cpu, events));
    let ratio = median_of(&rounds, |(applied, raw)| applied.flowing / rate(events, raw.took));
    ctx.figure("outboxd, median", &per_second(steady), &format!("CPU {cpu:.1} us/event"));
    ctx.figure("including startup", &per_second(with_startup), "from process start");
    let note = format!("CPU {raw_cpu:.1} us/event; no database");
    ctx.figure("raw async-nats, median", &per_second(raw_rate), &note);
    ctx.goal("outboxd / raw", &percent(ratio), "at least 70 %", ratio >= GOAL);
    Ok(json!({
        "events": events,
        "events_per_second": steady,
        "rounds": rounds.iter().map(|(applied, _)| applied.flowing).collect::<Vec<_>>(),
        "with_start_per_second": with_startup,
        "cpu_us_per_event": cpu,
        "raw": { "per_second": raw_rate, "cpu_us_per_event": raw_cpu, "batch": BATCH },
        "ratio_to_raw": ratio,
    }))
}

fn apply(ctx: &Ground<'_>, fixture: &BenchWorld, events: usize) -> Result<Applied, Trouble> {
    let mut node = Node::new(&ctx.executable, fixture.folder.path(), "plant-b", &fixture.nats.url())?;
    node.set("relay.enabled", false).set("log.format", "text").handle("asset.*", "assets", "");
    node.write_config()?;
    node.init(&["--example"])?;
    const PROCESSED: &str = "SELECT coalesce(sum(processed), 0) FROM outboxd_inbox_position";
    let reader = application::open(&node.database())?;
    let processed = || reader.query_row(PROCESSED, [], |row| row.get::<_, i64>(0)).map_err(cannot("poll the inbox"));
    let start = Instant::now();
    node.spawn()?;
    let first = wait::until("the first event to be applied", BOUND, || {
        let first = processed()?;
        ensure(first > 0, || "none yet").map(|()| first)
    })?;
    let (steady_start, cpu) = (Instant::now(), node.cpu_seconds()?);
    wait::until("all events to be applied", BOUND, || {
        let applied = processed()?;
        ensure(applied >= events as i64, || format!("{applied} of {events}"))
    })?;
    let remaining = events.saturating_sub(usize::try_from(first).unwrap_or(events));
    let measured = Applied {
        flowing: rate(remaining, steady_start.elapsed()),
        whole: rate(events, start.elapsed()),
        cpu: each(node.cpu_seconds()? - cpu, remaining),
    };
    let effects = application::number(&node.database(), "SELECT sum(version) FROM assets")?;
    node.stop_well()?;
    ensure(effects == events as i64, || format!("{effects} of {events} versions were applied"))?;
    Ok(measured)
}
