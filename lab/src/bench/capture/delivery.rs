//! How fast changes reach the stream, beside events that the application writes into the outbox.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{CaptureKind, CapturedApplication, VALUES, create_table};
use crate::application::{self, Application, EventGenerator, OutboxProbe, now_ns};
use crate::bench::drain::{DRAIN_TIMEOUT, drain_backlog, percent};
use crate::bench::latency::{verify_delivery, wait_until_published};
use crate::bench::memory::TARGET_PEAK_MIB;
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, PAYLOAD_BYTES, median_of, millis, rate};
use crate::checker::percentile;
use crate::nats_client::{Client, StoredMessage};
use crate::workdir::sync_filesystem;
use crate::{LabError, cannot, ensure, wait};

/// The time between two transactions of the latency measurement.
pub(super) const INTERVAL: Duration = Duration::from_millis(5);

/// The target for the p50, in excess of that of an event in the outbox.
const TARGET_OVERHEAD_MS: f64 = 2.0;

/// The target for a backlog, as a fraction of the rate of a plain drain.
const TARGET_RATE: f64 = 0.45;

const ROWS_PER_TRANSACTION: usize = 1_000;

fn orders(ctx: &BenchContext<'_>, kind: CaptureKind) -> Result<CapturedApplication, LabError> {
    CapturedApplication::new(ctx, kind, &create_table("orders"), &["orders"])
}

fn insert_order() -> String {
    format!("INSERT INTO orders VALUES (?1, {VALUES})")
}

/// Returns the number of transactions in a latency measurement.
pub(super) fn transactions(ctx: &BenchContext<'_>) -> usize {
    (ctx.options.duration.div_duration_f64(INTERVAL) as usize).max(1)
}

/// Returns the sorted latencies of `count` rows that a new daemon captures externally.
pub(super) fn row_latencies(ctx: &BenchContext<'_>, count: usize) -> Result<Vec<Duration>, LabError> {
    change_latencies(orders(ctx, CaptureKind::External)?, count)
}

pub(super) fn latency(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let count = transactions(ctx);
    ctx.heading_with_profile(&format!(
        "capture: from commit to stream, {} transactions with one change each, {} ms apart",
        format_thousands(count as f64),
        INTERVAL.as_millis()
    ));
    let report = |name: &str, sorted: Vec<Duration>| {
        let [p50, p99] = [0.5, 0.99].map(|quantile| millis(percentile(&sorted, quantile)));
        ctx.row(&format!("{name}, p50"), &format!("{p50:.2} ms"), &format!("p99 {p99:.2} ms"));
        (p50, json!({ "p50_ms": p50, "p99_ms": p99 }))
    };
    let (external_p50, external) = report("external", row_latencies(ctx, count)?);
    let with_journal = orders(ctx, CaptureKind::External)?;
    with_journal.execute("PRAGMA journal_mode = DELETE")?;
    let (_, rollback) = report("with a rollback journal", change_latencies(with_journal, count)?);
    let (_, inline) = report("inline", change_latencies(orders(ctx, CaptureKind::Inline)?, count)?);
    let (outbox_p50, outbox) = report("event in the outbox", event_latencies(ctx, count)?);
    let overhead = external_p50 - outbox_p50;
    let is_met = overhead <= TARGET_OVERHEAD_MS;
    ctx.target_row("p50 above the event's", &format!("{overhead:.2} ms"), "at most 2 ms", is_met);
    Ok(json!({
        "changes": count, "external": external, "external_rollback": rollback, "inline": inline, "outbox": outbox,
        "p50_above_outbox_ms": overhead,
    }))
}

/// Returns the sorted times from the return of each COMMIT to the stream's timestamp.
fn change_latencies(mut captured: CapturedApplication, count: usize) -> Result<Vec<Duration>, LabError> {
    captured.fixture.node.start()?;
    let conn = application::open(&captured.database)?;
    let mut insert = conn.prepare(&insert_order()).map_err(cannot("prepare an INSERT"))?;
    let mut committed_ns = Vec::with_capacity(count);
    let mut next = Instant::now();
    for id in 0..count as i64 {
        wait::check_interrupted()?;
        insert.execute([id]).map_err(cannot("insert a row"))?;
        committed_ns.push(now_ns());
        next += INTERVAL;
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    let mut messages = wait_until_published(&mut captured.fixture, count)?;
    messages.sort_by_cached_key(order_id);
    let has_each_once = messages.iter().map(order_id).eq((0..count as u64).map(Some));
    ensure(has_each_once, || "the stream does not have exactly one event for each change")?;
    let latency = |(message, committed_ns): (&StoredMessage, i128)| {
        Duration::from_nanos(u64::try_from(message.stored_ns - committed_ns).unwrap_or(0))
    };
    let mut latencies = Vec::from_iter(messages.iter().zip(committed_ns).map(latency));
    latencies.sort_unstable();
    Ok(latencies)
}

pub(super) fn order_id(message: &StoredMessage) -> Option<u64> {
    serde_json::from_slice::<Value>(&message.payload).ok()?["data"]["id"].as_u64()
}

fn event_latencies(ctx: &BenchContext<'_>, count: usize) -> Result<Vec<Duration>, LabError> {
    let mut fixture = ctx.fixture("outbox")?;
    fixture.node.start()?;
    let mut events = EventGenerator::new("asset", count).with_payload_size(PAYLOAD_BYTES);
    // Like the application above, it syncs nothing but its commits.
    let mut application = Application::without_id_log(&fixture.node.database(), &fixture.expected)?;
    application.commit_at_interval(&mut events, INTERVAL, count)?;
    let messages = wait_until_published(&mut fixture, count)?;
    Ok(verify_delivery(&fixture, &messages)?.latencies)
}

/// The events per second of one round, including the daemon's start.
struct Rates {
    external: f64,
    inline: f64,
    plain: f64,
    /// The peak resident memory of the daemon with the external capture, in MiB.
    peak_mib: f64,
}

pub(super) fn backlog(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let count = ctx.options.events;
    ctx.heading_with_profile(&format!(
        "capture: a backlog of {} inserted rows, from the daemon's start to the stream",
        format_thousands(count as f64)
    ));
    let mut rounds = Vec::new();
    for round in 1..=ctx.options.rounds.max(1) {
        let (external, peak_mib) = drain_changes(ctx, CaptureKind::External, count)?;
        let (inline, _) = drain_changes(ctx, CaptureKind::Inline, count)?;
        let plain = drain_events(ctx, count)?;
        let note = format!("inline {} · plain drain {}", format_thousands(inline), format_thousands(plain));
        ctx.row(&format!("round {round}"), &format_rate(external), &note);
        rounds.push(Rates { external, inline, plain, peak_mib });
    }
    let external = median_of(&rounds, |round| round.external);
    let inline = median_of(&rounds, |round| round.inline);
    let plain = median_of(&rounds, |round| round.plain);
    ctx.row("external, median", &format_rate(external), "the daemon writes the events");
    ctx.row("inline, median", &format_rate(inline), "the application has written them");
    ctx.row("plain drain, median", &format_rate(plain), "as in `bench drain`");
    let ratio = median_of(&rounds, |round| round.external / round.plain);
    ctx.target_row("external / plain drain", &percent(ratio), "at least 45 %", ratio >= TARGET_RATE);
    let peak = median_of(&rounds, |round| round.peak_mib);
    ctx.target_row("peak resident memory", &format!("{peak:.1} MiB"), "below 64 MiB", peak < TARGET_PEAK_MIB);
    Ok(json!({
        "changes": count, "external_per_second": external, "inline_per_second": inline, "drain_per_second": plain,
        "ratio_to_drain": ratio, "peak_resident_mib": peak,
    }))
}

/// Returns the events per second, and the daemon's peak memory in MiB.
fn drain_changes(ctx: &BenchContext<'_>, kind: CaptureKind, count: usize) -> Result<(f64, f64), LabError> {
    let mut captured = orders(ctx, kind)?;
    let mut conn = application::open(&captured.database)?;
    let sql = insert_order();
    for first in (0..count).step_by(ROWS_PER_TRANSACTION) {
        wait::check_interrupted()?;
        let tx = conn.transaction().map_err(cannot("begin a transaction"))?;
        for id in first..count.min(first + ROWS_PER_TRANSACTION) {
            tx.prepare_cached(&sql)
                .and_then(|mut insert| insert.execute([id as i64]))
                .map_err(cannot("insert a row"))?;
        }
        tx.commit().map_err(cannot("commit the rows"))?;
    }
    drop(conn);
    let fixture = &mut captured.fixture;
    sync_filesystem(fixture.dir.path())?;
    let probe = OutboxProbe::open(&fixture.node.database())?;
    let start = Instant::now();
    fixture.node.spawn()?;
    wait::until("the changes to become events", DRAIN_TIMEOUT, || {
        let written = probe.max_seq()?;
        ensure(written >= count as i64, || format!("{written} of {count}"))
    })?;
    probe.wait_until_drained(0, DRAIN_TIMEOUT)?;
    let elapsed = start.elapsed();
    let stored = Client::connect(&fixture.nats.url())?.count("EVENTS")?;
    ensure(stored == count as u64, || format!("the stream has {stored} events for {count} changes"))?;
    let (_, peak) = fixture.node.resident_bytes()?;
    Ok((rate(count, elapsed), peak as f64 / f64::from(1 << 20)))
}

fn drain_events(ctx: &BenchContext<'_>, count: usize) -> Result<f64, LabError> {
    let mut fixture = ctx.fixture("drain")?;
    fixture.fill(count, AGGREGATES)?;
    Ok(rate(count, drain_backlog(&mut fixture)?.elapsed))
}
