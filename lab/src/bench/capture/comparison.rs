//! How long the daemon takes to compare a table after a gap, beside a `SELECT *` of that table, and its peak memory.

use std::path::Path;
use std::time::Instant;

use serde_json::{Value, json};

use super::{COLUMNS, CapturedApplication, VALUES};
use crate::application::{self, OutboxProbe};
use crate::bench::drain::DRAIN_TIMEOUT;
use crate::bench::memory::TARGET_PEAK_MIB;
use crate::bench::report::format_thousands;
use crate::bench::{BenchContext, median};
use crate::workdir::sync_filesystem;
use crate::{LabError, cannot, ensure, wait};

/// The target, as a multiple of the time of the `SELECT *`.
const TARGET_RATIO: f64 = 10.0;

/// The target for the time per row, as a multiple of that in a table of a tenth of the size.
const TARGET_GROWTH: f64 = 1.5;

struct Key {
    description: &'static str,
    sql_type: &'static str,
    /// The key of row number `i`.
    value: &'static str,
}

const INTEGER_KEY: Key = Key { description: "an integer key", sql_type: "INTEGER", value: "i" };

/// Like that of a UUID, its order differs from the order in which the rows are stored.
const TEXT_KEY: Key = Key { description: "a random text key", sql_type: "TEXT NOT NULL", value: "hex(randomblob(16))" };

/// The results for one table. Times are in seconds.
struct Measurement {
    rows: usize,
    select: f64,
    /// The first reading, which stores a hash of each row.
    first: f64,
    updated: f64,
    /// A deleted row takes a second pass.
    deleted: f64,
    peak_mib: f64,
}

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let rows = ctx.options.pending.max(1);
    let tenth = measure_table(ctx, &INTEGER_KEY, rows.div_ceil(10))?;
    let text_key = measure_table(ctx, &TEXT_KEY, rows.div_ceil(10))?;
    let full = measure_table(ctx, &INTEGER_KEY, rows)?;
    let per_row = |table: &Measurement| (table.updated + table.deleted) / table.rows as f64;
    let growth = per_row(&full) / per_row(&tenth);
    ctx.target_row("per row / that of a tenth", &format!("{growth:.2}x"), "at most 1.5x", growth <= TARGET_GROWTH);
    Ok(json!({
        "full": full.to_json(), "tenth": tenth.to_json(), "tenth_with_text_key": text_key.to_json(),
        "per_row_ratio_to_tenth": growth,
    }))
}

fn measure_table(ctx: &BenchContext<'_>, key: &Key, rows: usize) -> Result<Measurement, LabError> {
    const UPDATE: &str = "UPDATE orders SET state = 'paid' WHERE rowid = 1";
    const DELETE: &str = "DELETE FROM orders WHERE rowid = 1";
    let Key { description, sql_type, value } = key;
    ctx.heading(&format!("capture: comparing a table of {} rows with {description}", format_thousands(rows as f64)));
    let setup = format!(
        "CREATE TABLE orders (id {sql_type} PRIMARY KEY, {COLUMNS});
        WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
        INSERT INTO orders SELECT {value}, {VALUES} FROM n"
    );
    let mut captured = CapturedApplication::declare(ctx, &setup, &["orders"])?;
    let selects = (0..ctx.options.rounds.max(1)).map(|_| select_all(&captured.database));
    let select = median(&selects.collect::<Result<Vec<_>, _>>()?);
    let (first, first_peak) = compare(&mut captured, 0)?;
    change_without_triggers(&captured, UPDATE)?;
    let (updated, updated_peak) = compare(&mut captured, 1)?;
    change_without_triggers(&captured, DELETE)?;
    let (deleted, deleted_peak) = compare(&mut captured, 2)?;
    let peak_mib = first_peak.max(updated_peak).max(deleted_peak) as f64 / f64::from(1 << 20);
    let measurement = Measurement { rows, select, first, updated, deleted, peak_mib };
    measurement.print(ctx);
    Ok(measurement)
}

/// Returns the seconds that it takes to read every value of the table.
pub(super) fn select_all(database: &Path) -> Result<f64, LabError> {
    let conn = application::open(database)?;
    let mut select = conn.prepare("SELECT * FROM orders").map_err(cannot("read the table"))?;
    let columns = select.column_count();
    let start = Instant::now();
    let mut rows = select.raw_query();
    while let Some(row) = rows.next().map_err(cannot("read the table"))? {
        for index in 0..columns {
            std::hint::black_box(row.get_ref_unwrap(index));
        }
    }
    Ok(start.elapsed().as_secs_f64())
}

/// Makes a gap, as a migration does that rebuilds the table.
fn change_without_triggers(captured: &CapturedApplication, change: &str) -> Result<(), LabError> {
    const DROP: &str = "SELECT group_concat('DROP TRIGGER ' || name, ';') FROM sqlite_schema WHERE type = 'trigger'";
    let drop_triggers = application::query_string(&captured.database, DROP)?;
    captured.execute(&format!("BEGIN; {drop_triggers}; {change}; COMMIT"))
}

/// Runs the daemon until it has compared the table, and checks that the outbox then has this many `events`. Returns the
/// seconds since it installed the triggers, which leaves out its wait for the end of a migration, and its peak resident
/// memory in bytes.
fn compare(captured: &mut CapturedApplication, events: usize) -> Result<(f64, u64), LabError> {
    const HAS_TRIGGERS: &str = "SELECT EXISTS (SELECT 1 FROM sqlite_schema WHERE type = 'trigger')";
    sync_filesystem(captured.fixture.dir.path())?;
    let conn = application::open(&captured.database)?;
    captured.fixture.node.spawn()?;
    wait::until("the triggers to be installed", DRAIN_TIMEOUT, || {
        let has_triggers = conn.query_row(HAS_TRIGGERS, [], |row| row.get(0)).map_err(cannot("read the schema"))?;
        ensure(has_triggers, || "no triggers")
    })?;
    let start = Instant::now();
    captured.wait_until_compared(1)?;
    let seconds = start.elapsed().as_secs_f64();
    let fixture = &mut captured.fixture;
    let (_, peak) = fixture.node.resident_bytes()?;
    let written = OutboxProbe::open(&fixture.node.database())?.max_seq()?;
    ensure(written == events as i64, || format!("the comparisons wrote {written} events instead of {events}"))?;
    fixture.node.wait_until_ready()?;
    fixture.node.stop_cleanly()?;
    Ok((seconds, peak))
}

impl Measurement {
    fn print(&self, ctx: &BenchContext<'_>) {
        let format = |seconds: f64| format!("{seconds:.2} s, {:.1}x", seconds / self.select);
        ctx.row("SELECT *", &format!("{:.2} s", self.select), "");
        ctx.row("first reading", &format(self.first), "stores a hash of each row");
        for (name, seconds) in
            [("after a gap with an UPDATE", self.updated), ("after a gap with a DELETE", self.deleted)]
        {
            ctx.target_row(name, &format(seconds), "at most 10x", seconds / self.select <= TARGET_RATIO);
        }
        let peak = self.peak_mib;
        ctx.target_row("peak resident memory", &format!("{peak:.1} MiB"), "below 64 MiB", peak < TARGET_PEAK_MIB);
    }

    fn to_json(&self) -> Value {
        let Self { rows, select, first, updated, deleted, peak_mib } = *self;
        json!({
            "rows": rows, "peak_resident_mib": peak_mib,
            "seconds": { "select": select, "first": first, "updated": updated, "deleted": deleted },
            "ratio_to_select": { "first": first / select, "updated": updated / select, "deleted": deleted / select },
        })
    }
}
