//! Copies random tables under random statements while both daemons are killed, and requires equal tables at the end.
//!
//! `OUTBOXD_COPY_SEED` repeats the schemas, the statements and the choice of kills, but not their timing.

#[path = "../../../crates/simulation/tests/database/table_copy/generator.rs"]
mod generator;

use outboxd_lab::node::Node;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rusqlite::Connection;
use rusqlite::types::Value;

use crate::support::{World, eventually, execute, open, processed_count, run, s};
use generator::Generator;

const ROUNDS: usize = 4;

/// The number of statements that are written in a row.
const BURST: usize = 20;

/// Where the receiver's tables come from.
#[derive(Clone, Copy, PartialEq)]
enum Receiver {
    /// The source's own schema, with its constraints and triggers.
    SameSchema,
    CopyInit,
    /// `copy init --source-column`.
    Merged,
}

#[test]
fn copy_with_the_schema_of_the_source_ends_equal_through_kills() {
    converges(Receiver::SameSchema);
}

#[test]
fn generated_copy_ends_equal_through_kills() {
    converges(Receiver::CopyInit);
}

#[test]
fn merged_copy_ends_equal_through_kills() {
    converges(Receiver::Merged);
}

fn converges(receiver: Receiver) {
    let seed = std::env::var("OUTBOXD_COPY_SEED").map_or_else(|_| rand::random(), |seed| seed.parse().expect("a seed"));
    println!("OUTBOXD_COPY_SEED={seed}");
    let world = World::new();
    let mut generator = Generator::new(seed);
    let mut rng = StdRng::seed_from_u64(seed);
    let mut source = world.bare_node("site");
    let mut copy = world.bare_node("hub");
    let schema = generator.schema();
    let tables = generator.tables();
    source.init(&[]).expect("db init");
    execute(&source, &schema);
    let application = open(&source);
    application.execute_batch("PRAGMA synchronous = OFF").expect("set");
    // Many random statements violate a constraint, which is part of the test.
    let mut write = |statements| (0..statements).for_each(|_| drop(application.execute_batch(&generator.statement())));
    write(BURST);
    run(&source, "capture add --all --backfill");
    create_copy(&mut copy, receiver, &schema);
    source.start().expect("up");
    copy.start().expect("up");

    for round in 0..ROUNDS {
        // Kill only daemons that are at work: an event must have passed through both since their last start.
        let before = processed_count(&copy);
        eventually("the copy to advance", s(30), || {
            write(2);
            if processed_count(&copy) > before { Ok(()) } else { Err(copy.log()) }
        });
        write(BURST);
        let (first, second) = if round % 2 == 0 { (&mut source, &mut copy) } else { (&mut copy, &mut source) };
        let mut victims = if rng.random() { vec![first, second] } else { vec![first] };
        victims.iter_mut().for_each(|node| node.kill().expect("killed"));
        write(BURST);
        victims.iter_mut().for_each(|node| node.start().expect("up"));
    }

    eventually("an equal copy", s(40), || {
        let output = copy.cli(&["copy", "compare", "../site/app.db"]).expect("it ran");
        // A line after the summary counts events that are still in flight.
        let is_done = output.stdout.lines().last().is_some_and(|line| line.starts_with("the copy is equal"));
        if is_done { Ok(()) } else { Err(format!("{schema}\n{}{}", output.stdout, output.stderr)) }
    });
    for table in &tables {
        let skipped_columns = usize::from(receiver == Receiver::Merged);
        assert_eq!(rows(&open(&copy), table, skipped_columns), rows(&application, table, 0), "{table}\n{schema}");
    }
}

fn create_copy(copy: &mut Node, receiver: Receiver, schema: &str) {
    let mut handler = toml::toml! { event_type = "*" apply = "table" };
    handler.extend((receiver == Receiver::Merged).then(|| ("source_column".to_owned(), "from site".into())));
    // Small batches make more transactions for a kill to interrupt.
    copy.set("inbox.enabled", true).set("inbox.batch", 16).set("inbox.handler", vec![handler]);
    copy.write_config().expect("written");
    if receiver == Receiver::SameSchema {
        copy.init(&[]).expect("db init");
        execute(copy, schema);
    } else {
        run(copy, "copy init ../site/app.db");
    }
}

/// Returns a table's rows with their storage types, as a check that does not depend on `copy compare`.
fn rows(conn: &Connection, table: &str, skipped_columns: usize) -> Vec<String> {
    let mut select = conn.prepare(&format!("SELECT * FROM \"{}\"", table.replace('"', "\"\""))).expect(table);
    let columns = skipped_columns..select.column_count();
    let value = |row: &rusqlite::Row<'_>, at| match row.get_unwrap(at) {
        // Events do not keep the sign of a zero.
        Value::Real(number) => Value::Real(number + 0.0),
        other => other,
    };
    let rows =
        select.query_map([], |row| Ok(format!("{:?}", Vec::from_iter(columns.clone().map(|at| value(row, at))))));
    let mut rows: Vec<String> = rows.and_then(Iterator::collect).expect(table);
    rows.sort();
    rows
}
