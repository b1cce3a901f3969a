//! Measures what an inbox with a backlog loses by leaving gaps, and how long the application's writes wait for one.

use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde_json::{Value, json};

use super::receiver;
use crate::bench::drain::{DRAIN_TIMEOUT, drain_backlog, percent};
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, BenchFixture, median_of, millis, rate};
use crate::checker::percentile;
use crate::http::HttpClient;
use crate::node::Node;
use crate::{LabError, application, cannot, ensure, wait};

/// The target rate beside an idle connection or an occasional writer, as a fraction of the rate of an inbox that is alone.
const TARGET_RATIO: f64 = 0.75;
/// The target rate beside a steady writer, as a fraction of the rate beside an idle connection.
const TARGET_STEADY_RATIO: f64 = 0.40;
const TARGET_WAIT: Duration = Duration::from_secs(1);
const TARGET_STEADY_P90: Duration = Duration::from_millis(100);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A handler that lacks an index, and takes a millisecond or two.
const SLOW_HANDLER: (&str, &str) = ("sql", "UPDATE stock SET n = n + 1 WHERE asset = :aggregate_id");
/// The fast handler gets this many times more events, so that its backlog lasts for several occasional writes.
const FAST_FACTOR: usize = 5;
/// The slow handler gets this many times fewer events.
const SLOWNESS: usize = 20;
const TABLES: &str = "CREATE TABLE notes (text);
    CREATE TABLE stock AS WITH RECURSIVE c (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM c WHERE i < 40000)
        SELECT printf('asset-%05d', i) AS asset, 0 AS n FROM c";

/// What else uses the inbox's database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Neighbor {
    None,
    IdleConnection,
    OccasionalWriter,
    SteadyWriter,
}

impl Neighbor {
    const ALL: [Self; 4] = [Self::None, Self::IdleConnection, Self::OccasionalWriter, Self::SteadyWriter];

    /// Returns the time between two writes. The daemon forgets another writer after one second.
    fn write_interval(self) -> Option<Duration> {
        match self {
            Self::None | Self::IdleConnection => None,
            Self::OccasionalWriter => Some(Duration::from_millis(1_500)),
            Self::SteadyWriter => Some(Duration::from_millis(50)),
        }
    }
}

struct Run {
    per_second: f64,
    /// How long each write of the neighbor took.
    writes: Vec<Duration>,
}

pub(super) fn compare(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let events = ctx.options.events;
    Ok(json!({
        "assets": compare_handler(ctx, "`assets`", ("assets", ""), events * FAST_FACTOR)?,
        "slow": compare_handler(ctx, "a statement that scans a table", SLOW_HANDLER, events.div_ceil(SLOWNESS))?,
    }))
}

fn compare_handler(
    ctx: &BenchContext<'_>,
    name: &str,
    handler: (&str, &str),
    events: usize,
) -> Result<Value, LabError> {
    ctx.heading(&format!(
        "inbox: a backlog of {} events beside an application, {name}",
        format_thousands(events as f64)
    ));
    let mut fixture = ctx.fixture("inbox-sharing")?;
    fixture.fill(events, AGGREGATES)?;
    drain_backlog(&mut fixture)?;
    let mut runs = Neighbor::ALL.map(|_| Vec::new());
    for round in 0..ctx.options.rounds.max(1) {
        for (neighbor, runs) in Neighbor::ALL.into_iter().zip(&mut runs) {
            let node = prepare(ctx, &fixture, &format!("{neighbor:?}-{round}"), handler)?;
            runs.push(catch_up(node, events, neighbor)?);
        }
    }
    Ok(report(ctx, events, &runs))
}

/// Prints the results of the runs beside each of [`Neighbor::ALL`], and returns them as JSON.
fn report(ctx: &BenchContext<'_>, events: usize, runs: &[Vec<Run>; 4]) -> Value {
    let [alone, connected, writing, steady] = runs.each_ref().map(|runs| median_of(runs, |run| run.per_second));
    let [.., occasional_writes, steady_writes] = runs.each_ref().map(|runs| sorted_writes(runs));
    let longest_write = occasional_writes.last().max(steady_writes.last()).copied().unwrap_or_default();
    let steady_p90 = percentile(&steady_writes, 0.9);
    ctx.row("alone with its file", &format_rate(alone), "");
    ctx.row("beside an idle connection", &format_rate(connected), "");
    ctx.row("beside a write every 1.5 s", &format_rate(writing), "");
    ctx.row("beside 20 writes a second", &format_rate(steady), "");
    for (name, ratio, target) in [
        ("idle connection / alone", connected / alone, TARGET_RATIO),
        ("write every 1.5 s / alone", writing / alone, TARGET_RATIO),
        ("20 writes a second / idle", steady / connected, TARGET_STEADY_RATIO),
    ] {
        ctx.target_row(name, &percent(ratio), &format!("at least {}", percent(target)), ratio >= target);
    }
    for (name, time, target) in
        [("20 writes a second, p90", steady_p90, TARGET_STEADY_P90), ("longest write", longest_write, TARGET_WAIT)]
    {
        let target_text = format!("at most {:.0} ms", millis(target));
        ctx.target_row(name, &format!("{:.0} ms", millis(time)), &target_text, time <= target);
    }
    json!({
        "events": events,
        "events_per_second": { "alone": alone, "connected": connected, "writing": writing, "steady": steady },
        "ratio_to_alone": { "connected": connected / alone, "writing": writing / alone, "steady": steady / alone },
        "steady_write_p90_ms": millis(steady_p90),
        "longest_write_ms": millis(longest_write),
    })
}

fn sorted_writes(runs: &[Run]) -> Vec<Duration> {
    let mut writes = Vec::from_iter(runs.iter().flat_map(|run| &run.writes).copied());
    writes.sort_unstable();
    writes
}

fn prepare(
    ctx: &BenchContext<'_>,
    fixture: &BenchFixture,
    name: &str,
    handler: (&str, &str),
) -> Result<Node, LabError> {
    let mut node = receiver(ctx, fixture, &name.to_lowercase(), handler)?;
    node.set("http.listen", "127.0.0.1:0");
    application::open(&node.database())?.execute_batch(TABLES).map_err(cannot("create the tables"))?;
    Ok(node)
}

/// Runs the node until it has applied `events`. Its progress is read over HTTP, which leaves it alone with its file.
fn catch_up(mut node: Node, events: usize, neighbor: Neighbor) -> Result<Run, LabError> {
    let connect = || application::open(&node.database());
    let connection = (neighbor != Neighbor::None).then(connect).transpose()?;
    node.start()?;
    let mut http = HttpClient::connect(&node.http_address()?)?;
    let first = wait::until("the first event to be applied", DRAIN_TIMEOUT, || {
        let first = applied(&mut http)?;
        ensure(first > 0, || "none yet").map(|()| first)
    })?;
    let start = Instant::now();
    let mut write_at = start;
    let mut writes = Vec::new();
    wait::until("all events to be applied", DRAIN_TIMEOUT, || {
        if let Some(connection) = &connection
            && let Some(interval) = neighbor.write_interval()
            && write_at < Instant::now() + POLL_INTERVAL
        {
            std::thread::sleep(write_at.saturating_duration_since(Instant::now()));
            writes.push(time_write(connection)?);
            write_at = Instant::now() + interval;
        }
        std::thread::sleep(POLL_INTERVAL);
        let applied = applied(&mut http)?;
        ensure(applied >= events, || format!("{applied} of {events}"))
    })?;
    let per_second = rate(events.saturating_sub(first).max(1), start.elapsed());
    node.stop_cleanly()?;
    Ok(Run { per_second, writes })
}

fn time_write(connection: &Connection) -> Result<Duration, LabError> {
    let start = Instant::now();
    connection.execute_batch("INSERT INTO notes VALUES ('x')").map_err(cannot("write beside the inbox"))?;
    Ok(start.elapsed())
}

fn applied(http: &mut HttpClient) -> Result<usize, LabError> {
    let metrics = http.send("GET", "/metrics", &[], &[])?.body;
    let value = metrics.lines().find_map(|line| line.strip_prefix("outboxd_inbox_applied_total "));
    value.and_then(|value| value.parse().ok()).ok_or_else(|| LabError::failed("the metrics lack the applied events"))
}
