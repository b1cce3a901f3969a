//! The CPU time of the application's statements, beside that with a handwritten trigger.

use std::path::Path;

use rusqlite::Connection;
use serde_json::{Value, json};

use super::{CaptureKind, CapturedApplication, VALUES, cpu_micros, create_database, create_table};
use crate::bench::{BenchContext, median_of};
use crate::{LabError, application, cannot};

/// The size of a small application's schema.
const TABLES: usize = 30;

/// A sample takes milliseconds, so each round has several.
const SAMPLES_PER_ROUND: usize = 3;

struct Operation {
    key: &'static str,
    name: &'static str,
    /// Returns the CPU microseconds per run.
    run: fn(&Path, usize) -> Result<f64, LabError>,
    /// A sample has one run for this many of `--events`.
    events_per_run: usize,
}

const OPERATIONS: [Operation; 3] = [
    Operation { key: "cached", name: "INSERT, cached", run: insert_cached, events_per_run: 20 },
    Operation { key: "prepared", name: "INSERT, prepared each time", run: insert_prepared, events_per_run: 250 },
    Operation { key: "connect", name: "opening a connection", run: connect, events_per_run: 5_000 },
];

/// The CPU microseconds of an operation in each file.
struct Sample {
    handwritten: f64,
    external: f64,
    inline: f64,
}

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let names = Vec::from_iter((0..TABLES).map(|n| format!("t{n}")));
    let tables = Vec::from_iter(names.iter().map(String::as_str));
    let plain: String = tables.iter().copied().map(create_table).collect();
    let indexes: String =
        tables.iter().map(|name| format!("CREATE UNIQUE INDEX {name}_email ON {name} (email);")).collect();
    let heading =
        format!("capture: the application's CPU time with an external capture of {TABLES} tables of 8 columns");
    ctx.heading(&heading);
    let primary_key = measure_schema(ctx, &plain, &tables)?;
    ctx.heading(&format!("{heading} and a second unique index"));
    let second_index = measure_schema(ctx, &(plain + &indexes), &tables)?;
    Ok(json!({ "tables": TABLES, "primary_key": primary_key, "second_unique_index": second_index }))
}

fn measure_schema(ctx: &BenchContext<'_>, schema: &str, tables: &[&str]) -> Result<Value, LabError> {
    let external = CapturedApplication::new(ctx, CaptureKind::External, schema, tables)?;
    let inline = CapturedApplication::new(ctx, CaptureKind::Inline, schema, tables)?;
    let handwritten = external.database.with_file_name("handwritten.db");
    create_database(&handwritten, &format!("{schema}{}", handwritten_triggers(tables)))?;
    let mut results = json!({});
    for Operation { key, name, run, events_per_run } in OPERATIONS {
        let runs = ctx.options.events.div_ceil(events_per_run).max(1);
        let sample = |_| {
            Ok(Sample {
                handwritten: run(&handwritten, runs)?,
                external: run(&external.database, runs)?,
                inline: run(&inline.database, runs)?,
            })
        };
        let samples: Vec<Sample> =
            (0..ctx.options.rounds.max(1) * SAMPLES_PER_ROUND).map(sample).collect::<Result<_, LabError>>()?;
        results[key] = report(ctx, name, &samples);
    }
    Ok(results)
}

fn report(ctx: &BenchContext<'_>, name: &str, samples: &[Sample]) -> Value {
    let handwritten = median_of(samples, |sample| sample.handwritten);
    let external = median_of(samples, |sample| sample.external);
    let inline = median_of(samples, |sample| sample.inline);
    let ratio = median_of(samples, |sample| sample.external / sample.handwritten);
    let inline_ratio = median_of(samples, |sample| sample.inline / sample.handwritten);
    let note = format!("handwritten trigger {handwritten:.1} us · inline {inline:.1} us");
    ctx.row(name, &format!("{external:.1} us"), &note);
    ctx.row("  / handwritten trigger", &format!("{ratio:.1}x"), &format!("inline {inline_ratio:.1}x"));
    json!({
        "external_us": external, "inline_us": inline, "handwritten_us": handwritten,
        "ratio_to_handwritten": ratio, "inline_ratio_to_handwritten": inline_ratio,
    })
}

/// Returns a log table, and triggers that append each change to it as JSON.
fn handwritten_triggers(tables: &[&str]) -> String {
    const NAMES: [&str; 8] = ["id", "total", "quantity", "customer", "state", "note", "email", "city"];
    let mut sql = String::from("CREATE TABLE log (seq INTEGER PRIMARY KEY AUTOINCREMENT, name, operation, at, data);");
    for table in tables {
        for (operation, row) in [("INSERT", "NEW"), ("UPDATE", "NEW"), ("DELETE", "OLD")] {
            let members = NAMES.map(|name| format!("'{name}', {row}.{name}")).join(", ");
            sql += &format!(
                "CREATE TRIGGER {table}_{operation} AFTER {operation} ON {table} BEGIN
                    INSERT INTO log VALUES (NULL, '{table}', '{operation}', julianday('now'), json_object({members}));
                END;"
            );
        }
    }
    sql
}

fn insert_cached(database: &Path, runs: usize) -> Result<f64, LabError> {
    insert(database, runs, |conn, sql, n| conn.prepare_cached(sql)?.execute([n]))
}

fn insert_prepared(database: &Path, runs: usize) -> Result<f64, LabError> {
    insert(database, runs, |conn, sql, n| conn.execute(sql, [n]))
}

/// Inserts rows in a transaction that is rolled back, so that every sample finds the same file.
fn insert(
    database: &Path,
    runs: usize,
    execute: fn(&Connection, &str, i64) -> rusqlite::Result<usize>,
) -> Result<f64, LabError> {
    let sql = format!("INSERT INTO t0 VALUES (NULL, {})", VALUES.replace("'ann@shop.test'", "?1 || '@shop.test'"));
    let mut conn = application::open(database)?;
    let tx = conn.transaction().map_err(cannot("begin a transaction"))?;
    let mut inserted = 0;
    let mut insert_next = || {
        inserted += 1;
        execute(&tx, &sql, inserted).map(drop)
    };
    // The first statement also parses the schema.
    cpu_micros(1, &mut insert_next)?;
    cpu_micros(runs, insert_next)
}

fn connect(database: &Path, runs: usize) -> Result<f64, LabError> {
    cpu_micros(runs, || Connection::open(database)?.query_row("SELECT count(*) FROM t1", [], |_| Ok(())))
}
