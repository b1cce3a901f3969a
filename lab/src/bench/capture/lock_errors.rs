//! Counts the lock errors of a busy application whose deferred transactions read before they write, as those of Knex,
//! TypeORM and Django do. Such a transaction fails at once if the daemon writes in between, whatever its busy timeout.

use std::time::Duration;

use rusqlite::{Connection, ErrorCode};
use serde_json::{Value, json};

use super::{CaptureKind, CapturedApplication, VALUES, create_table};
use crate::bench::BenchContext;
use crate::bench::latency::wait_until_published;
use crate::bench::report::format_thousands;
use crate::{LabError, application, cannot, wait};

const MAX_TRANSACTIONS: usize = 3_000;

/// The longest pause between two transactions.
const MAX_PAUSE: Duration = Duration::from_millis(4);

const TARGET_ERRORS: usize = 2;

pub(super) fn measure(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let transactions = ctx.options.events.min(MAX_TRANSACTIONS);
    ctx.heading_with_profile(&format!(
        "capture: lock errors in {} busy deferred transactions",
        format_thousands(transactions as f64)
    ));
    let external = count_errors(ctx, CaptureKind::External, transactions)?;
    ctx.target_row("external", &external.to_string(), "at most 2", external <= TARGET_ERRORS);
    let inline = count_errors(ctx, CaptureKind::Inline, transactions)?;
    ctx.row("inline", &inline.to_string(), "");
    Ok(json!({ "transactions": transactions, "external": external, "inline": inline }))
}

fn count_errors(ctx: &BenchContext<'_>, kind: CaptureKind, transactions: usize) -> Result<usize, LabError> {
    let mut captured = CapturedApplication::new(ctx, kind, &create_table("orders"), &["orders"])?;
    captured.fixture.node.start()?;
    let mut conn = application::open(&captured.database)?;
    let mut errors = 0;
    for _ in 0..transactions {
        wait::check_interrupted()?;
        match read_and_write(&mut conn) {
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => errors += 1,
            other => other.map_err(cannot("run a transaction"))?,
        }
        std::thread::sleep(MAX_PAUSE.mul_f64(rand::random()));
    }
    wait_until_published(&mut captured.fixture, transactions - errors)?;
    Ok(errors)
}

fn read_and_write(conn: &mut Connection) -> rusqlite::Result<()> {
    let tx = conn.transaction()?;
    tx.prepare_cached("SELECT count(*) FROM orders")?.query_row([], |_| Ok(()))?;
    tx.prepare_cached(&format!("INSERT INTO orders VALUES (NULL, {VALUES})"))?.execute([])?;
    tx.commit()
}
