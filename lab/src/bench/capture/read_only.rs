//! The delay and the cost of a read-only capture, beside an application that updates ten rows a second.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde_json::{Value, json};

use super::{CapturedApplication, VALUES, create_table};
use crate::bench::drain::DRAIN_TIMEOUT;
use crate::bench::memory::TARGET_PEAK_MIB;
use crate::bench::report::format_thousands;
use crate::bench::{BenchContext, median};
use crate::workdir::sync_filesystem;
use crate::{LabError, application, cannot, ensure, wait};

const COMMIT_INTERVAL: Duration = Duration::from_millis(100);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The target for the delay is the greater of these, in seconds.
const TARGET_DELAY: f64 = 0.3;
const TARGET_DELAY_PER_ROW: f64 = 1e-5;

/// The targets for the daemon's CPU time, in percent of a core.
const TARGET_BUSY: f64 = 10.0;
const TARGET_IDLE: f64 = 1.0;

/// A prime, so that successive updates hit different rows all over the table.
const STRIDE: usize = 2_654_435_761;

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let rows = ctx.options.pending.max(1);
    Ok(json!({ "hundredth": measure_table(ctx, rows.div_ceil(100))?, "full": measure_table(ctx, rows)? }))
}

fn measure_table(ctx: &BenchContext<'_>, rows: usize) -> Result<Value, LabError> {
    ctx.heading(&format!("capture: read-only, {} rows, ten updates a second", format_thousands(rows as f64)));
    let setup = format!(
        "{} WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
        INSERT INTO orders SELECT i, {VALUES} FROM n",
        create_table("orders")
    );
    let mut captured = CapturedApplication::declare(ctx, &setup, &["orders"])?;
    captured.fixture.node.set("capture.read_only", true).write_config()?;
    captured.fixture.node.start()?;
    captured.wait_until_compared(1)?;
    sync_filesystem(captured.fixture.dir.path())?;
    let conn = application::open(&captured.database)?;
    let outbox = application::open(&captured.fixture.node.database())?;
    let updates = rows.div_ceil(100).min(300);
    let (delays, busy) = with_cpu_percent(&mut captured, || update(&conn, &outbox, rows, updates))?;
    let longest = delays.iter().copied().fold(0.0, f64::max);
    // The round that has found the last update is followed by at most one more.
    std::thread::sleep(Duration::from_secs_f64(2.0 * longest));
    let rest = || {
        std::thread::sleep(COMMIT_INTERVAL * updates.min(50) as u32);
        wait::check_interrupted()
    };
    let ((), idle) = with_cpu_percent(&mut captured, rest)?;
    let (_, peak) = captured.fixture.node.resident_bytes()?;
    let peak = peak as f64 / f64::from(1 << 20);
    captured.fixture.node.stop_cleanly()?;

    let target = TARGET_DELAY.max(rows as f64 * TARGET_DELAY_PER_ROW);
    ctx.row("median delay", &format!("{:.2} s", median(&delays)), "from the commit to the stream");
    ctx.target_row("longest delay", &format!("{longest:.2} s"), &format!("at most {target:.1} s"), longest <= target);
    ctx.target_row("daemon CPU", &format!("{busy:.1} % of a core"), "at most 10 %", busy <= TARGET_BUSY);
    ctx.target_row("while the file is idle", &format!("{idle:.1} % of a core"), "below 1 %", idle < TARGET_IDLE);
    ctx.target_row("peak resident memory", &format!("{peak:.1} MiB"), "below 64 MiB", peak < TARGET_PEAK_MIB);
    Ok(json!({
        "rows": rows, "delay_seconds": { "median": median(&delays), "longest": longest },
        "cpu_percent": { "busy": busy, "idle": idle }, "peak_resident_mib": peak,
    }))
}

/// Returns the result of `work`, and the daemon's share of a core meanwhile.
fn with_cpu_percent<T>(
    captured: &mut CapturedApplication,
    work: impl FnOnce() -> Result<T, LabError>,
) -> Result<(T, f64), LabError> {
    let start = Instant::now();
    let before = captured.fixture.node.cpu_seconds()?;
    let result = work()?;
    let spent = captured.fixture.node.cpu_seconds()? - before;
    Ok((result, 100.0 * spent / start.elapsed().as_secs_f64()))
}

/// Updates `count` different rows, and returns the seconds until each event was published.
fn update(conn: &Connection, outbox: &Connection, rows: usize, count: usize) -> Result<Vec<f64>, LabError> {
    const UPDATE: &str = "UPDATE orders SET state = 'paid' WHERE id = ?1";
    const PUBLISHED: &str = "SELECT CAST(aggregate_id AS INTEGER) FROM outbox_events WHERE status = 'published'";
    let mut published = outbox.prepare(PUBLISHED).map_err(cannot("read the outbox"))?;
    let mut waiting = HashMap::new();
    let mut delays = Vec::new();
    let start = Instant::now();
    while delays.len() < count {
        wait::check_interrupted()?;
        ensure(start.elapsed() < DRAIN_TIMEOUT, || format!("{} updates have no event", waiting.len()))?;
        let written = delays.len() + waiting.len();
        if written < count && start.elapsed() >= COMMIT_INTERVAL * written as u32 {
            let id = (1 + written * STRIDE % rows) as i64;
            conn.execute(UPDATE, [id]).map_err(cannot("write to the application's file"))?;
            waiting.insert(id, Instant::now());
        }
        for id in published.query_map([], |row| row.get::<_, i64>(0)).map_err(cannot("read the outbox"))? {
            let committed_at = waiting.remove(&id.map_err(cannot("read the outbox"))?);
            delays.extend(committed_at.map(|at| at.elapsed().as_secs_f64()));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(delays)
}
