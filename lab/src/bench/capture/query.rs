//! What a captured query costs: its first pass, the delay of a change beside that of a captured row, and memory.

pub(super) mod shop;

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use self::shop::{Keys, Shop};
use super::delivery;
use crate::bench::report::format_thousands;
use crate::bench::{BenchContext, median_of, millis};
use crate::checker::percentile;
use crate::platform::procfs::written_bytes;
use crate::{LabError, application};

/// The target for the p50 of a changed line, as a multiple of the p50 of a captured row.
const TARGET_RATIO: f64 = 3.0;

/// The target for the bytes that a first pass writes with ULIDs, as a multiple of those with random keys.
const TARGET_ULID_RATIO: f64 = 2.0;

const TARGET_PEAK_MIB: f64 = 80.0;

const MIB: f64 = (1 << 20) as f64;

/// Times from a commit to the stream, in milliseconds.
struct Delays {
    p50: f64,
    p99: f64,
    longest: f64,
}

impl Delays {
    fn new(sorted: &[Duration]) -> Self {
        let [p50, p99, longest] = [0.5, 0.99, 1.0].map(|quantile| millis(percentile(sorted, quantile)));
        Self { p50, p99, longest }
    }

    fn median(rounds: &[LatencyRound], select: fn(&LatencyRound) -> &Self) -> Self {
        Self {
            p50: median_of(rounds, |round| select(round).p50),
            p99: median_of(rounds, |round| select(round).p99),
            longest: median_of(rounds, |round| select(round).longest),
        }
    }

    fn print(&self, ctx: &BenchContext<'_>, name: &str) {
        let Self { p50, p99, longest } = self;
        ctx.row(
            &format!("{name}, p50"),
            &format!("{p50:.2} ms"),
            &format!("p99 {p99:.2} ms · longest {longest:.2} ms"),
        );
    }

    fn to_json(&self) -> Value {
        json!({ "p50_ms": self.p50, "p99_ms": self.p99, "longest_ms": self.longest })
    }
}

struct LatencyRound {
    row: Delays,
    line: Delays,
}

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let hundredth = measure_shop(ctx, ctx.options.pending / 100)?;
    let full = measure_shop(ctx, ctx.options.pending)?;
    let text_keys = measure_text_keys(ctx, ctx.options.pending / 5)?;
    Ok(json!({ "hundredth": hundredth, "full": full, "text_keys": text_keys }))
}

/// Compares what the first pass writes with keys that have a common start, and with random keys.
fn measure_text_keys(ctx: &BenchContext<'_>, orders: usize) -> Result<Value, LabError> {
    let orders = orders.max(shop::MIN_ORDERS);
    ctx.heading(&format!("capture: the first pass of {} orders with text keys", format_thousands(orders as f64)));
    let measure = |name: &str, orders: usize, keys: Keys| -> Result<f64, LabError> {
        let mut shop = Shop::create(ctx, orders, keys)?;
        shop.node().start()?;
        shop.wait_for_first_pass()?;
        let written = written_bytes(shop.node().daemon()?.id())? as f64;
        shop.node().stop_cleanly()?;
        ctx.row(name, &format!("{:.1} MiB", written / MIB), "written");
        Ok(written)
    };
    let random = measure("random keys", orders, Keys::Random)?;
    let ulids = measure("ULIDs", orders, Keys::Ulids)?;
    let ratio = ulids / random;
    ctx.target_row("  / random keys", &format!("{ratio:.1}x"), "at most 2x", ratio <= TARGET_ULID_RATIO);
    let tenth = measure("ULIDs, a tenth of the orders", orders / 10, Keys::Ulids)?;
    Ok(json!({
        "orders": orders, "random_written_bytes": random, "ulid_written_bytes": ulids, "ulid_ratio_to_random": ratio,
        "ulid_ratio_to_tenth": ulids / tenth,
    }))
}

fn measure_shop(ctx: &BenchContext<'_>, orders: usize) -> Result<Value, LabError> {
    let orders = orders.max(shop::MIN_ORDERS);
    ctx.heading_with_profile(&format!(
        "capture: a query of {} orders with their lines, products and customers",
        format_thousands(orders as f64)
    ));
    let mut shop = Shop::create(ctx, orders, Keys::Integers)?;
    let first_pass = first_pass(ctx, &mut shop)?;
    let (line_p50, latency) = latency(ctx, &mut shop)?;
    let wide_change = wide_change(ctx, &mut shop, line_p50)?;
    let (_, peak) = shop.node().resident_bytes()?;
    let peak = peak as f64 / MIB;
    shop.node().stop_cleanly()?;
    ctx.target_row("peak resident memory", &format!("{peak:.1} MiB"), "below 80 MiB", peak < TARGET_PEAK_MIB);
    Ok(json!({
        "orders": orders, "first_pass": first_pass, "latency": latency, "wide_change": wide_change,
        "peak_resident_mib": peak,
    }))
}

/// Starts the daemon, and leaves it running.
fn first_pass(ctx: &BenchContext<'_>, shop: &mut Shop) -> Result<Value, LabError> {
    const USED_BYTES: &str = "SELECT (page_count - freelist_count) * page_size
        FROM pragma_page_count, pragma_freelist_count, pragma_page_size";
    let select = shop.select_documents()?.as_secs_f64();
    let outbox = shop.node().database();
    let used_before = application::query_i64(&outbox, USED_BYTES)?;
    let start = Instant::now();
    shop.node().start()?;
    shop.wait_for_first_pass()?;
    let seconds = start.elapsed().as_secs_f64();
    let written = written_bytes(shop.node().daemon()?.id())? as f64;
    let stored = (application::query_i64(&outbox, USED_BYTES)? - used_before) as f64;

    let ratio = seconds / select;
    let documents = shop.orders() as f64;
    ctx.row("the plain SELECT", &format!("{select:.2} s"), "");
    ctx.row("first pass", &format!("{seconds:.2} s, {ratio:.1}x"), "includes the daemon's start");
    for (name, bytes) in [("  written", written), ("  stored", stored)] {
        let note = format!("{} bytes per document", format_thousands(bytes / documents));
        ctx.row(name, &format!("{:.1} MiB", bytes / MIB), &note);
    }
    ctx.row("  written / stored", &format!("{:.1}x", written / stored), "");
    Ok(json!({
        "seconds": seconds, "select_seconds": select, "ratio_to_select": ratio,
        "written_bytes": written, "written_bytes_per_document": written / documents,
        "stored_bytes_per_document": stored / documents, "written_ratio_to_stored": written / stored,
    }))
}

/// Returns the p50 of a changed line in milliseconds, and all results.
fn latency(ctx: &BenchContext<'_>, shop: &mut Shop) -> Result<(f64, Value), LabError> {
    let count = delivery::transactions(ctx);
    let mut rounds = Vec::new();
    for _ in 0..ctx.options.rounds.max(1) {
        let row = Delays::new(&delivery::row_latencies(ctx, count)?);
        let line = Delays::new(&shop.line_latencies(count)?);
        rounds.push(LatencyRound { row, line });
    }
    let row = Delays::median(&rounds, |round| &round.row);
    let line = Delays::median(&rounds, |round| &round.line);
    let ratio = median_of(&rounds, |round| round.line.p50 / round.row.p50);
    row.print(ctx, "a captured row");
    line.print(ctx, "a changed line");
    ctx.target_row("  / captured row", &format!("{ratio:.1}x"), "at most 3x", ratio <= TARGET_RATIO);
    Ok((line.p50, json!({ "row": row.to_json(), "line": line.to_json(), "ratio_to_row": ratio })))
}

fn wide_change(ctx: &BenchContext<'_>, shop: &mut Shop, idle_p50: f64) -> Result<Value, LabError> {
    let change = shop.rename_bestseller()?;
    let seconds = change.duration.as_secs_f64();
    let line = Delays::new(&change.line_latencies);
    let ratio = line.p50 / idle_p50;
    let share = line.longest / millis(change.duration);
    let note = format!("until all {} documents are in the stream", format_thousands(change.documents as f64));
    ctx.row("a renamed product", &format!("{seconds:.2} s"), &note);
    line.print(ctx, "a changed line meanwhile");
    ctx.row("  / without the rename", &format!("{ratio:.1}x"), "");
    ctx.row("  longest / the rename", &format!("{:.1} %", share * 100.0), "near 100 % if a line waits for the rename");
    Ok(json!({
        "documents": change.documents, "seconds": seconds, "lines": change.line_latencies.len(), "line": line.to_json(),
        "ratio_to_idle": ratio, "longest_ratio_to_wide_change": share,
    }))
}
