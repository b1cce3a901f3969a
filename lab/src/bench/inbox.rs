//! Measures how fast a second node applies the events that the first has published. The baseline pulls and acks the
//! same messages without a database.

mod sharing;
mod waiting;

use std::time::Instant;

use serde_json::{Value, json};

use crate::bench::drain::{DRAIN_TIMEOUT, drain_backlog, percent};
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{
    AGGREGATES, BenchContext, BenchFixture, median, median_of, micros_per_event, rate, resync, table_copy,
};
use crate::nats_client::Client;
use crate::node::Node;
use crate::{LabError, application, baseline, cannot, ensure, wait};

/// Messages per pull request of the raw client. This is the default of `inbox.batch`.
const BATCH: usize = 256;

/// The largest request of an inbox that catches up. A second raw client shows what that size alone is worth.
const GROWN_BATCH: usize = 2_048;

/// The target rate, as a fraction of the raw rate.
const TARGET_RATIO: f64 = 0.85;

pub(super) struct ApplyResult {
    /// Events per second from the first commit to the last.
    pub(super) steady: f64,
    /// Events per second from process start.
    with_startup: f64,
    /// CPU microseconds per event after the first commit.
    pub(super) cpu: f64,
}

pub(super) fn inbox(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let events = ctx.options.events;
    ctx.heading(&format!(
        "inbox: a second node applies {} events to `assets`, one savepoint or statement each, synchronous=full",
        format_thousands(events as f64)
    ));
    let mut rounds = Vec::new();
    let mut grown_rates = Vec::new();
    for round in 1..=ctx.options.rounds.max(1) {
        let mut fixture = ctx.fixture("inbox")?;
        fixture.fill(events, AGGREGATES)?;
        drain_backlog(&mut fixture)?;
        let mut node = receiver(ctx, &fixture, "plant-b", ("assets", ""))?;
        let applied = apply(&mut node, events)?;
        let effects = application::query_i64(&node.database(), "SELECT sum(version) FROM assets")?;
        ensure(effects == events as i64, || format!("{effects} of {events} versions were applied"))?;
        let raw = baseline::pull(&fixture.nats.url(), "EVENTS", events, BATCH)?;
        let client = Client::connect(&fixture.nats.url())?;
        client.block_on(client.stream("EVENTS")?.delete_consumer("raw")).map_err(cannot("delete the raw consumer"))?;
        grown_rates.push(rate(events, baseline::pull(&fixture.nats.url(), "EVENTS", events, GROWN_BATCH)?.elapsed));
        let note = format!("pull + ack only {}", format_thousands(rate(events, raw.elapsed)));
        ctx.row(&format!("round {round}"), &format_rate(applied.steady), &note);
        rounds.push((applied, raw));
    }
    let steady = median_of(&rounds, |(applied, _)| applied.steady);
    let with_startup = median_of(&rounds, |(applied, _)| applied.with_startup);
    let cpu = median_of(&rounds, |(applied, _)| applied.cpu);
    let raw_rate = median_of(&rounds, |(_, raw)| rate(events, raw.elapsed));
    let raw_cpu = median_of(&rounds, |(_, raw)| micros_per_event(raw.cpu, events));
    let ratio = median_of(&rounds, |(applied, raw)| applied.steady / rate(events, raw.elapsed));
    ctx.row("outboxd, median", &format_rate(steady), &format!("CPU {cpu:.1} us/event"));
    ctx.row("including startup", &format_rate(with_startup), "from process start");
    let note = format!("CPU {raw_cpu:.1} us/event; no database");
    ctx.row("raw async-nats, median", &format_rate(raw_rate), &note);
    let grown_rate = median(&grown_rates);
    ctx.row("the same, requests of 2,048", &format_rate(grown_rate), "");
    ctx.target_row("outboxd / raw", &percent(ratio), "at least 85 %", ratio >= TARGET_RATIO);
    let (table_rate, copy) = table_copy::compare(ctx)?;
    Ok(json!({
        "events": events,
        "events_per_second": steady,
        "rounds": rounds.iter().map(|(applied, _)| applied.steady).collect::<Vec<_>>(),
        "with_start_per_second": with_startup,
        "cpu_us_per_event": cpu,
        "raw": { "per_second": raw_rate, "cpu_us_per_event": raw_cpu, "batch": BATCH },
        "raw_grown": { "per_second": grown_rate, "batch": GROWN_BATCH },
        "ratio_to_raw": ratio,
        "copy": copy,
        "resync": resync::compare(ctx, table_rate)?,
        "sharing": sharing::compare(ctx)?,
        "waiting": waiting::compare(ctx)?,
    }))
}

/// Counts the events that a node has applied.
pub(super) const PROCESSED: &str = "SELECT coalesce(sum(processed), 0) FROM outboxd_inbox_position";

/// Counts the events that wait in a node's database.
pub(super) const WAITING: &str = "SELECT count(*) FROM outboxd_inbox_waiting";

/// Initializes a node that consumes the fixture's stream with one handler.
pub(super) fn receiver(
    ctx: &BenchContext<'_>,
    fixture: &BenchFixture,
    name: &str,
    (apply, sql): (&str, &str),
) -> Result<Node, LabError> {
    let mut node = Node::new(&ctx.executable, fixture.dir.path(), name, &fixture.nats.url())?;
    node.set("relay.enabled", false).set("log.format", "text").set("inbox.durable", name).add_handler("*", apply, sql);
    node.write_config()?;
    node.init(&["--example"])?;
    Ok(node)
}

/// Waits until a query of the node's database counts at least `events`.
pub(super) fn await_count(node: &Node, query: &str, events: usize) -> Result<(), LabError> {
    let reader = application::open(&node.database())?;
    wait::until("the inbox to receive the events", DRAIN_TIMEOUT, || {
        let count: i64 = reader.query_row(query, [], |row| row.get(0)).map_err(cannot("poll the inbox"))?;
        ensure(count >= events as i64, || format!("{count} of {events}"))
    })
}

/// Runs the node until it has applied `events`.
pub(super) fn apply(node: &mut Node, events: usize) -> Result<ApplyResult, LabError> {
    let reader = application::open(&node.database())?;
    let processed = || reader.query_row(PROCESSED, [], |row| row.get::<_, i64>(0)).map_err(cannot("poll the inbox"));
    let start = Instant::now();
    node.spawn()?;
    let first = wait::until("the first event to be applied", DRAIN_TIMEOUT, || {
        let first = processed()?;
        ensure(first > 0, || "none yet").map(|()| first)
    })?;
    let steady_start = Instant::now();
    let cpu = node.cpu_seconds()?;
    wait::until("all events to be applied", DRAIN_TIMEOUT, || {
        let applied = processed()?;
        ensure(applied >= events as i64, || format!("{applied} of {events}"))
    })?;
    let remaining = events.saturating_sub(usize::try_from(first).unwrap_or(events));
    let measured = ApplyResult {
        steady: rate(remaining, steady_start.elapsed()),
        with_startup: rate(events, start.elapsed()),
        cpu: micros_per_event(node.cpu_seconds()? - cpu, remaining),
    };
    node.stop_cleanly()?;
    Ok(measured)
}
