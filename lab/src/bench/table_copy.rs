//! Compares the table handler with a hand-written SQL upsert. Both apply the same captured events to the same table.

use std::path::Path;

use serde_json::{Value, json};

use crate::bench::drain::{DRAIN_TIMEOUT, percent};
use crate::bench::inbox::{self, ApplyResult};
use crate::bench::report::{format_rate, format_thousands};
use crate::bench::{AGGREGATES, BenchContext, BenchFixture, median_of};
use crate::workdir::sync_filesystem;
use crate::{LabError, application, cannot, ensure, wait};

/// The target rate, as a fraction of the upsert's.
const TARGET_RATIO: f64 = 0.70;

pub(super) const TABLE: &str =
    "CREATE TABLE items (id INTEGER PRIMARY KEY, name TEXT, price REAL, stock INTEGER, note TEXT)";

const UPSERT: &str = "INSERT INTO items (id, name, price, stock, note)
    VALUES (:data ->> 'id', :data ->> 'name', :data ->> 'price', :data ->> 'stock', :data ->> 'note')
    ON CONFLICT (id) DO UPDATE SET name = excluded.name, price = excluded.price, stock = excluded.stock,
        note = excluded.note";

/// Returns the table handler's events per second, and all results.
pub(super) fn compare(ctx: &BenchContext<'_>) -> Result<(f64, Value), LabError> {
    let events = ctx.options.events;
    ctx.heading(&format!(
        "inbox: {} captured changes of a table with five columns, applied by the table handler and by an SQL upsert",
        format_thousands(events as f64)
    ));
    let mut fixture = ctx.fixture("table")?;
    publish_changes(&mut fixture, events)?;
    let mut rounds = Vec::new();
    for round in 1..=ctx.options.rounds.max(1) {
        let table = copy(ctx, &fixture, &format!("table-{round}"), ("table", ""))?;
        let upsert = copy(ctx, &fixture, &format!("upsert-{round}"), ("sql", UPSERT))?;
        let note = format!("SQL upsert {}", format_thousands(upsert.steady));
        ctx.row(&format!("round {round}"), &format_rate(table.steady), &note);
        rounds.push([table, upsert]);
    }
    let [table, upsert] = [(0, "table handler, median"), (1, "SQL upsert, median")].map(|(index, name)| {
        let rate = median_of(&rounds, |round| round[index].steady);
        let cpu = median_of(&rounds, |round| round[index].cpu);
        ctx.row(name, &format_rate(rate), &format!("CPU {cpu:.1} us/event"));
        json!({ "events_per_second": rate, "cpu_us_per_event": cpu })
    });
    let ratio = median_of(&rounds, |[table, upsert]| table.steady / upsert.steady);
    ctx.target_row("table / upsert", &percent(ratio), "at least 70 %", ratio >= TARGET_RATIO);
    let table_rate = median_of(&rounds, |[table, _]| table.steady);
    Ok((table_rate, json!({ "table": table, "upsert": upsert, "ratio_to_upsert": ratio })))
}

/// Inserts [`AGGREGATES`] rows and updates them in turn, and waits until all changes are in the stream.
fn publish_changes(fixture: &mut BenchFixture, events: usize) -> Result<(), LabError> {
    const CHANGE: &str = "WITH RECURSIVE n (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i + 1 < ?1)
        INSERT INTO items SELECT i % ?2, 'item ' || i, i / 8.0, i, hex(randomblob(60)) FROM n WHERE true
        ON CONFLICT (id) DO UPDATE SET name = excluded.name, price = excluded.price, stock = excluded.stock";
    let database = fixture.node.database();
    let node = &mut fixture.node;
    let conn = application::open(&database)?;
    conn.execute_batch(TABLE).map_err(cannot("create the table"))?;
    node.cli(&["capture", "add", "items"])?.ok()?;
    conn.execute(CHANGE, [events as i64, AGGREGATES as i64]).map_err(cannot("change the table"))?;
    node.start()?;
    wait::until("the changes to be published", DRAIN_TIMEOUT, || {
        let pending = application::count_by_status(&database, "pending")?;
        ensure(pending == 0, || format!("{pending} pending"))
    })?;
    node.stop_cleanly()?;
    sync_filesystem(fixture.dir.path())
}

/// Copies the table to a new node with the given handler, and checks that the copy is equal.
fn copy(
    ctx: &BenchContext<'_>,
    fixture: &BenchFixture,
    name: &str,
    (apply, sql): (&str, &str),
) -> Result<ApplyResult, LabError> {
    const ROWS: &str = "SELECT json_group_array(json_array(id, name, price, stock, note) ORDER BY id) FROM items";
    let rows = |database: &Path| application::query_string(database, ROWS);
    let mut node = inbox::receiver(ctx, fixture, name, (apply, sql))?;
    application::open(&node.database())?.execute_batch(TABLE).map_err(cannot("create the copy"))?;
    let measured = inbox::apply(&mut node, ctx.options.events)?;
    ensure(rows(&node.database())? == rows(&fixture.node.database())?, || format!("the copy {name} differs"))?;
    Ok(measured)
}
