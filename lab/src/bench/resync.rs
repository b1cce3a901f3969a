//! Compares a resync with the first copy of the same table. Both run with the daemons of the source and of the copy.

use std::time::Instant;

use serde_json::{Value, json};

use crate::bench::drain::{DRAIN_TIMEOUT, percent};
use crate::bench::report::format_thousands;
use crate::bench::{BenchContext, inbox, table_copy};
use crate::node::Node;
use crate::{LabError, application, cannot, ensure, wait};

/// The longest time for a resync, as a multiple of the first copy's.
const TARGET_RATIO: f64 = 2.0;

/// The target rate of the first copy, as a fraction of the table handler's.
const TARGET_FIRST_COPY: f64 = 0.65;

const FILL: &str = "WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ?1)
    INSERT INTO items SELECT i, 'item ' || i, i / 8.0, i, hex(randomblob(60)) FROM n";

/// Of every 100 rows, one goes missing, one differs, and one gets an extra row beside it.
const DAMAGE: &str = "DELETE FROM items WHERE id % 100 = 0; UPDATE items SET stock = -1 WHERE id % 100 = 1;
    INSERT INTO items (id) SELECT -id FROM items WHERE id % 100 = 2";

const CONFIRMED: &str = "SELECT count(confirmed_at) FROM outboxd_copy_tables";

struct Run {
    seconds: f64,
    /// The peak resident memory of the source's daemon and of the copy's, in MiB.
    memory: [f64; 2],
}

/// `table_rate` is the events per second of the table handler alone.
pub(super) fn compare(ctx: &BenchContext<'_>, table_rate: f64) -> Result<Value, LabError> {
    let rows = ctx.options.pending;
    ctx.heading(&format!(
        "inbox: the first copy of {} rows, and a resync after 3 % of the copy were damaged",
        format_thousands(rows as f64)
    ));
    let mut fixture = ctx.fixture("resync")?;
    let conn = application::open(&fixture.node.database())?;
    conn.execute_batch(table_copy::TABLE).and_then(|()| conn.execute(FILL, [rows as i64])).map_err(cannot("fill"))?;
    drop(conn);
    fixture.node.cli(&["capture", "add", "items"])?.ok()?;
    let mut copy = inbox::receiver(ctx, &fixture, "copy", ("table", ""))?;
    let source = fixture.node.database().display().to_string();
    copy.cli(&["copy", "init", &source])?.ok()?;

    let first = run([&mut fixture.node, &mut copy], &["capture", "backfill", "items"], (inbox::PROCESSED, rows))?;
    application::open(&copy.database())?.execute_batch(DAMAGE).map_err(cannot("damage the copy"))?;
    let resync = run([&mut fixture.node, &mut copy], &["copy", "resync"], (CONFIRMED, 1))?;
    copy.cli(&["copy", "compare", &source])?.ok()?;

    let ratio = resync.seconds / first.seconds;
    let share = rows as f64 / first.seconds / table_rate;
    let [first, resync] = [("first copy", first), ("resync", resync)].map(|(name, Run { seconds, memory })| {
        let [source, copy] = memory;
        ctx.row(name, &format!("{seconds:.1} s"), &format!("peak memory: source {source:.1} MiB, copy {copy:.1} MiB"));
        json!({ "seconds": seconds, "source_peak_mib": source, "copy_peak_mib": copy })
    });
    ctx.target_row("first copy / table handler", &percent(share), "at least 65 %", share >= TARGET_FIRST_COPY);
    ctx.target_row("resync / first copy", &format!("{ratio:.2} times"), "at most 2 times", ratio <= TARGET_RATIO);
    Ok(json!({
        "rows": rows, "first_copy": first, "resync": resync, "ratio_to_first_copy": ratio,
        "first_copy_ratio_to_table_handler": share,
    }))
}

/// Starts both daemons, and measures from a command at the source until a query of the copy gives a number.
fn run([source, copy]: [&mut Node; 2], command: &[&str], (query, expected): (&str, usize)) -> Result<Run, LabError> {
    source.start()?;
    copy.start()?;
    let reader = application::open(&copy.database())?;
    let start = Instant::now();
    let output = source.command(command).output().map_err(cannot("run a command"))?;
    ensure(output.status.success(), || format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr)))?;
    wait::until("the copy to be equal", DRAIN_TIMEOUT, || {
        let found: i64 = reader.query_row(query, [], |row| row.get(0)).map_err(cannot("poll the copy"))?;
        ensure(found >= expected as i64, || format!("{found} of {expected}"))
    })?;
    let seconds = start.elapsed().as_secs_f64();
    let stop = |node: &mut Node| {
        let (_, peak) = node.resident_bytes()?;
        node.stop_cleanly().map(|()| peak as f64 / f64::from(1 << 20))
    };
    Ok(Run { seconds, memory: [stop(source)?, stop(copy)?] })
}
