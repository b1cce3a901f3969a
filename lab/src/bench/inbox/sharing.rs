//! Measures what an inbox with a backlog loses by leaving gaps, and how long an occasional write waits for one.

use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde_json::{Value, json};

use super::receiver;
use crate::bench::drain::{DRAIN_TIMEOUT, drain_backlog, percent};
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, BenchFixture, median_of, millis, rate};
use crate::http::HttpClient;
use crate::node::Node;
use crate::{LabError, application, cannot, ensure, wait};

/// The target rate beside another connection, as a fraction of the rate of an inbox that is alone.
const TARGET_RATIO: f64 = 0.75;
const TARGET_WAIT: Duration = Duration::from_secs(1);

/// The time between two writes. The daemon forgets another writer after one second.
const WRITE_INTERVAL: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A handler that lacks an index, and takes a millisecond or two.
const SLOW_HANDLER: (&str, &str) = ("sql", "UPDATE stock SET n = n + 1 WHERE asset = :aggregate_id");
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
}

struct Run {
    per_second: f64,
    longest_write: Duration,
}

pub(super) fn compare(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let events = ctx.options.events;
    Ok(json!({
        "assets": compare_handler(ctx, "`assets`", ("assets", ""), events)?,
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
    let mut rounds = Vec::new();
    for round in 0..ctx.options.rounds.max(1) {
        let run = |neighbor: Neighbor| {
            let node = prepare(ctx, &fixture, &format!("{neighbor:?}-{round}"), handler)?;
            catch_up(node, events, neighbor)
        };
        rounds.push([run(Neighbor::None)?, run(Neighbor::IdleConnection)?, run(Neighbor::OccasionalWriter)?]);
    }
    let [alone, connected, writing] = [0, 1, 2].map(|index| median_of(&rounds, |runs| runs[index].per_second));
    let longest_write = rounds.iter().map(|[.., writing]| writing.longest_write).max().unwrap_or_default();
    ctx.row("alone with its file", &format_rate(alone), "");
    ctx.row("beside an idle connection", &format_rate(connected), "");
    ctx.row("beside a write every 1.5 s", &format_rate(writing), &format!("{} of alone", percent(writing / alone)));
    ctx.target_row(
        "idle connection / alone",
        &percent(connected / alone),
        "at least 75 %",
        connected / alone >= TARGET_RATIO,
    );
    ctx.target_row(
        "longest write",
        &format!("{:.0} ms", millis(longest_write)),
        "at most 1 s",
        longest_write <= TARGET_WAIT,
    );
    Ok(json!({
        "events": events,
        "events_per_second": { "alone": alone, "connected": connected, "writing": writing },
        "ratio_to_alone": { "connected": connected / alone, "writing": writing / alone },
        "longest_write_ms": millis(longest_write),
    }))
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
    let mut longest_write = Duration::ZERO;
    wait::until("all events to be applied", DRAIN_TIMEOUT, || {
        if let Some(connection) = &connection
            && neighbor == Neighbor::OccasionalWriter
            && write_at <= Instant::now()
        {
            longest_write = longest_write.max(time_write(connection)?);
            write_at = Instant::now() + WRITE_INTERVAL;
        }
        std::thread::sleep(POLL_INTERVAL);
        let applied = applied(&mut http)?;
        ensure(applied >= events, || format!("{applied} of {events}"))
    })?;
    let per_second = rate(events.saturating_sub(first).max(1), start.elapsed());
    node.stop_cleanly()?;
    Ok(Run { per_second, longest_write })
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
