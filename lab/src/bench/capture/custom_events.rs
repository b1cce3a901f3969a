//! The application's CPU time for a custom event, in the emit table and through the view, beside a bare table.

use rusqlite::Connection;
use serde_json::{Map, Value, json};

use super::{CaptureKind, CapturedApplication, cpu_micros, create_database, create_table};
use crate::bench::{BenchContext, median_of};
use crate::{LabError, application, cannot};

/// It stores the same values with a unique id and a time, and checks nothing.
const BARE_TABLE: &str = "CREATE TABLE outboxd_emit (id INTEGER PRIMARY KEY, aggregate_type TEXT, aggregate_id TEXT,
    event_type TEXT, data TEXT, event_id TEXT UNIQUE DEFAULT (hex(randomblob(16))), at TEXT DEFAULT CURRENT_TIMESTAMP)";

const INSERT: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
    VALUES ('order', '42', 'order.placed', '{\"total\":99,\"customer\":\"Ann\"}')";

const SAMPLES_PER_ROUND: usize = 3;
const RUNS_PER_SAMPLE: usize = 500;

#[derive(Clone, Copy)]
enum Preparation {
    Once,
    EachTime,
}

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    ctx.heading("capture: the application's CPU time for a custom event, as a multiple of an INSERT into a bare table");
    let setup = format!("{} {}", create_table("orders"), outboxd_store::schema::emit_table::script());
    let captured = CapturedApplication::new(ctx, CaptureKind::External, &setup, &["orders"])?;
    let table = application::open(&captured.database)?;
    let create = |name: &str, schema: &str| {
        let path = captured.fixture.node.dir().join(name);
        create_database(&path, schema)?;
        application::open(&path)
    };
    let bare = create("bare.db", BARE_TABLE)?;
    let view = create("view.db", &outboxd_store::schema::portable::migration_script())?;
    let mut results = Map::new();
    let variants =
        [(Preparation::Once, "cached", "prepared once"), (Preparation::EachTime, "prepared", "prepared each time")];
    for (preparation, key, label) in variants {
        let mut samples = Vec::new();
        for _ in 0..ctx.options.rounds.max(1) * SAMPLES_PER_ROUND {
            let base = cost(&bare, preparation)?;
            samples.push((cost(&table, preparation)? / base, cost(&view, preparation)? / base));
        }
        let table = median_of(&samples, |(table, _)| *table);
        let view = median_of(&samples, |(_, view)| *view);
        ctx.row(&format!("table, {label}"), &format!("{table:.1}x"), "");
        ctx.row(&format!("view, {label}"), &format!("{view:.1}x"), "");
        results.insert(key.into(), json!({ "table_ratio_to_bare": table, "view_ratio_to_bare": view }));
    }
    Ok(results.into())
}

/// Returns the microseconds per INSERT in one transaction, which is rolled back.
fn cost(conn: &Connection, preparation: Preparation) -> Result<f64, LabError> {
    let tx = conn.unchecked_transaction().map_err(cannot("begin a transaction"))?;
    let mut statement = tx.prepare(INSERT).map_err(cannot("prepare the INSERT"))?;
    match preparation {
        Preparation::Once => cpu_micros(RUNS_PER_SAMPLE, || statement.execute([]).map(drop)),
        Preparation::EachTime => cpu_micros(RUNS_PER_SAMPLE, || tx.execute(INSERT, []).map(drop)),
    }
}
