//! The delay and the cost of a read-only capture, beside an application that makes ten changes a second.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use serde_json::{Value, json};

use super::delivery::order_id;
use super::query::shop::{self, Keys};
use super::{CapturedApplication, VALUES, create_table, summary};
use crate::application::now_ns;
use crate::bench::drain::DRAIN_TIMEOUT;
use crate::bench::memory::TARGET_PEAK_MIB;
use crate::bench::report::format_thousands;
use crate::bench::{BenchContext, median};
use crate::nats_client::{Client, StoredMessage};
use crate::workdir::sync_filesystem;
use crate::{LabError, application, cannot, ensure, wait};

const COMMIT_INTERVAL: Duration = Duration::from_millis(100);

const STREAM: &str = "EVENTS";

/// The most changes in one measurement.
const MAX_CHANGES: usize = 300;

/// The first comparison of ten million rows takes several minutes at a tenth of a core.
const START_TIMEOUT: Duration = Duration::from_secs(3_600);

/// While the daemon has something to compare, the delay in `status` grows within this time.
const SETTLED_TIME: Duration = Duration::from_millis(600);

/// The targets for the median delay: in seconds, as a multiple of the delay with fewer rows, and as a multiple of a
/// `SELECT *`.
const TARGET_DELAY: f64 = 0.1;
const TARGET_GROWTH: f64 = 2.0;
const TARGET_SELECTS: f64 = 3.0;

/// The targets for the daemon's CPU time, in percent of a core.
const TARGET_BUSY: f64 = 10.0;
const TARGET_IDLE: f64 = 1.0;

/// A prime, so that successive changes hit different rows all over the table.
const STRIDE: usize = 2_654_435_761;

#[derive(Clone, Copy)]
enum Change {
    Update,
    /// Inserts a row of 2 kB. Every second row splits a page, and so changes the b-tree above other rows.
    Append,
    /// Updates a line, whose order is the document of a query.
    Line,
}

impl Change {
    /// Makes the change with this number among `rows` rows, and returns the id of the aggregate that it affects.
    fn make(self, conn: &Connection, number: usize, rows: usize) -> Result<i64, LabError> {
        let scattered = 1 + number * STRIDE % rows;
        let (sql, id) = match self {
            Self::Update => ("UPDATE orders SET state = 'paid' WHERE id = ?1", scattered),
            Self::Append => ("INSERT INTO orders (id, note) VALUES (?1, printf('%.2000c', 'x'))", rows + 1 + number),
            Self::Line => {
                ("UPDATE lines SET quantity = 2 WHERE id = (SELECT min(id) FROM lines WHERE order_id = ?1)", scattered)
            }
        };
        conn.execute(sql, [id as i64]).map_err(cannot("write to the application's file"))?;
        Ok(id as i64)
    }
}

/// The times from a commit to the stream in seconds, and the daemon's share of a core meanwhile.
struct ChangeDelays {
    median: f64,
    longest: f64,
    cpu_percent: f64,
}

impl ChangeDelays {
    fn print(&self, ctx: &BenchContext<'_>, name: &str) {
        let Self { median, longest, cpu_percent } = *self;
        ctx.row(&format!("{name}, median delay"), &format!("{median:.3} s"), &format!("longest {longest:.2} s"));
        ctx.target_row(
            "  daemon CPU",
            &format!("{cpu_percent:.1} % of a core"),
            "at most 10 %",
            cpu_percent <= TARGET_BUSY,
        );
    }

    fn to_json(&self) -> Value {
        json!({ "median": self.median, "longest": self.longest })
    }
}

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let rows = ctx.options.pending.max(1);
    let (few_rows, hundredth) = measure_table(ctx, rows.div_ceil(100))?;
    ctx.target_row("an update", &format!("{few_rows:.3} s"), "at most 0.1 s", few_rows <= TARGET_DELAY);
    let (all_rows, full) = measure_table(ctx, rows)?;
    let row_ratio = print_growth(ctx, "an update / a hundredth of the rows", all_rows / few_rows);
    let rollback_journal = measure_rollback_journal(ctx, rows)?;
    let (few_documents, query_hundredth) = measure_query(ctx, rows / 100)?;
    let (more_documents, query_tenth) = measure_query(ctx, rows / 10)?;
    let query_ratio = print_growth(ctx, "a line / a tenth of the orders", more_documents / few_documents);
    Ok(json!({
        "hundredth": hundredth, "full": full, "ratio_to_hundredth": row_ratio, "rollback_journal": rollback_journal,
        "query": { "hundredth": query_hundredth, "tenth": query_tenth, "ratio_to_hundredth": query_ratio },
    }))
}

fn print_growth(ctx: &BenchContext<'_>, name: &str, ratio: f64) -> f64 {
    ctx.target_row(name, &format!("{ratio:.1}x"), "at most 2x", ratio <= TARGET_GROWTH);
    ratio
}

fn heading(ctx: &BenchContext<'_>, count: usize, what: &str) {
    ctx.heading(&format!("capture: read-only, {} {what}, ten changes a second", format_thousands(count as f64)));
}

/// Returns the median delay of an update, and all results.
fn measure_table(ctx: &BenchContext<'_>, rows: usize) -> Result<(f64, Value), LabError> {
    heading(ctx, rows, "rows in WAL mode");
    let mut run = Run::start(declare_table(ctx, rows)?, rows)?;
    let updates = run.measure(Change::Update)?;
    let appends = run.measure(Change::Append)?;
    run.wait_until_settled()?;
    let rest = COMMIT_INTERVAL * run.changes().min(50) as u32;
    let ((), idle) = run.with_cpu_percent(|_| {
        std::thread::sleep(rest);
        wait::check_interrupted()
    })?;
    updates.print(ctx, "an update");
    appends.print(ctx, "an append");
    ctx.target_row("while the file is idle", &format!("{idle:.1} % of a core"), "below 1 %", idle < TARGET_IDLE);
    let results = json!({
        "rows": rows, "delay_seconds": updates.to_json(), "append_delay_seconds": appends.to_json(),
        "cpu_percent": { "busy": updates.cpu_percent, "appending": appends.cpu_percent, "idle": idle },
        "peak_resident_mib": run.stop(ctx)?,
    });
    Ok((updates.median, results))
}

fn measure_rollback_journal(ctx: &BenchContext<'_>, rows: usize) -> Result<Value, LabError> {
    heading(ctx, rows, "rows with a rollback journal");
    let captured = declare_table(ctx, rows)?;
    captured.execute("PRAGMA journal_mode = DELETE")?;
    let mut run = Run::start(captured, rows)?;
    let select = super::comparison::select_all(&run.captured.database)?;
    let updates = run.measure(Change::Update)?;
    let ratio = updates.median / select;
    updates.print(ctx, "an update");
    let name = format!("  / a SELECT * of {select:.2} s");
    ctx.target_row(&name, &format!("{ratio:.1}x"), "at most 3x", ratio <= TARGET_SELECTS);
    Ok(json!({
        "rows": rows, "delay_seconds": updates.to_json(), "select_seconds": select, "ratio_to_select": ratio,
        "cpu_percent": { "busy": updates.cpu_percent }, "peak_resident_mib": run.stop(ctx)?,
    }))
}

/// Returns the median delay of a changed line, and all results.
fn measure_query(ctx: &BenchContext<'_>, orders: usize) -> Result<(f64, Value), LabError> {
    let orders = orders.max(shop::MIN_ORDERS);
    heading(ctx, orders, "documents in WAL mode");
    let mut captured = CapturedApplication::declare(ctx, &shop::setup(orders, Keys::Integers), &[])?;
    captured.fixture.node.set_query("order", shop::QUERY);
    let mut run = Run::start(captured, orders)?;
    let lines = run.measure(Change::Line)?;
    lines.print(ctx, "a changed line");
    let results = json!({
        "orders": orders, "delay_seconds": lines.to_json(), "cpu_percent": { "busy": lines.cpu_percent },
        "peak_resident_mib": run.stop(ctx)?,
    });
    Ok((lines.median, results))
}

fn declare_table(ctx: &BenchContext<'_>, rows: usize) -> Result<CapturedApplication, LabError> {
    let setup = format!(
        "{} WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
        INSERT INTO orders SELECT i, {VALUES} FROM n",
        create_table("orders")
    );
    CapturedApplication::declare(ctx, &setup, &["orders"])
}

/// A daemon, and an application that stays connected.
struct Run {
    conn: Connection,
    client: Client,
    rows: usize,
    captured: CapturedApplication,
}

impl Run {
    fn start(mut captured: CapturedApplication, rows: usize) -> Result<Self, LabError> {
        let conn = application::open(&captured.database)?;
        captured.fixture.node.set("capture.read_only", true).write_config()?;
        captured.fixture.node.start()?;
        let outbox = application::open(&captured.fixture.node.database())?;
        let client = Client::connect(&captured.fixture.nats.url())?;
        let run = Self { conn, client, rows, captured };
        wait::until("the first reading", START_TIMEOUT, || {
            let captures = summary(&outbox)?;
            ensure(!captures.verified.is_empty() && captures.comparing.is_empty(), || format!("{captures:?}"))
        })?;
        run.wait_until_settled()?;
        sync_filesystem(run.captured.fixture.dir.path())?;
        Ok(run)
    }

    fn wait_until_settled(&self) -> Result<(), LabError> {
        let node = &self.captured.fixture.node;
        let delay = || node.status().unwrap_or_default()["capture"]["log"]["delay_ms"].clone();
        wait::until_stable("the daemon to compare everything", SETTLED_TIME, START_TIMEOUT, delay).map(drop)
    }

    fn changes(&self) -> usize {
        self.rows.div_ceil(100).min(MAX_CHANGES)
    }

    /// Returns the result of `work`, and the daemon's share of a core meanwhile.
    fn with_cpu_percent<T>(&mut self, work: impl FnOnce(&Self) -> Result<T, LabError>) -> Result<(T, f64), LabError> {
        let start = Instant::now();
        let before = self.captured.fixture.node.cpu_seconds()?;
        let result = work(self)?;
        let spent = self.captured.fixture.node.cpu_seconds()? - before;
        Ok((result, 100.0 * spent / start.elapsed().as_secs_f64()))
    }

    fn measure(&mut self, change: Change) -> Result<ChangeDelays, LabError> {
        let (delays, cpu_percent) = self.with_cpu_percent(|run| run.make_changes(change))?;
        Ok(ChangeDelays { median: median(&delays), longest: delays.iter().copied().fold(0.0, f64::max), cpu_percent })
    }

    /// Changes different aggregates, and returns the seconds until the stream had stored each event. The outbox can
    /// show an event as published half a second later.
    fn make_changes(&self, change: Change) -> Result<Vec<f64>, LabError> {
        let earlier = self.client.count(STREAM)? as usize;
        let count = self.changes();
        let mut committed_ns = HashMap::new();
        let mut next = Instant::now();
        for number in 0..count {
            wait::check_interrupted()?;
            committed_ns.insert(change.make(&self.conn, number, self.rows)?, now_ns());
            next += COMMIT_INTERVAL;
            std::thread::sleep(next.saturating_duration_since(Instant::now()));
        }
        wait::until("the changes to be published", DRAIN_TIMEOUT, || {
            let published = self.client.count(STREAM)? as usize - earlier;
            ensure(published >= count, || format!("{published} of {count}"))
        })?;
        let delay = |message: &StoredMessage| {
            let committed_ns = order_id(message).and_then(|id| committed_ns.get(&(id as i64)));
            let committed_ns = committed_ns.ok_or_else(|| LabError::failed("an unchanged order has an event"))?;
            Ok((message.stored_ns - committed_ns) as f64 / 1e9)
        };
        self.client.messages(STREAM)?[earlier..].iter().map(delay).collect()
    }

    /// Stops the daemon, and prints and returns its peak memory in MiB.
    fn stop(mut self, ctx: &BenchContext<'_>) -> Result<f64, LabError> {
        let (_, peak) = self.captured.fixture.node.resident_bytes()?;
        let peak = peak as f64 / f64::from(1 << 20);
        self.captured.fixture.node.stop_cleanly()?;
        ctx.target_row("peak resident memory", &format!("{peak:.1} MiB"), "below 64 MiB", peak < TARGET_PEAK_MIB);
        Ok(peak)
    }
}
