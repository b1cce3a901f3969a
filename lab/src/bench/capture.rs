//! Measures what capturing tables costs the application, and how fast their changes reach the stream.
//!
//! Both kinds of capture are measured: external (`capture.database`) and inline (`capture add`). The targets are for an
//! external capture.

mod comparison;
mod custom_events;
mod delivery;
mod lock_errors;
mod outbox_insert;
mod query;
mod read_only;
mod statements;
mod verification;

use std::path::{Path, PathBuf};

use outboxd_capture::Captures;
use outboxd_capture::external::admin::report::ExternalCaptures;
use rusqlite::Connection;
use serde_json::{Value, json};

use crate::bench::drain::DRAIN_TIMEOUT;
use crate::bench::{BenchContext, BenchFixture, micros_per_event};
use crate::{LabError, application, cannot, ensure, wait};

/// The columns of every table after its key `id`, and values for them.
const COLUMNS: &str = "total REAL, quantity INTEGER, customer TEXT, state TEXT, note TEXT, email TEXT, city TEXT";
const VALUES: &str = "19.99, 3, 'Ann', 'new', 'a note of some length', 'ann@shop.test', 'Oslo'";

pub(super) fn capture(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    Ok(json!({
        "statements": statements::measure(ctx)?,
        "lock_errors": lock_errors::measure(ctx)?,
        "latency": delivery::latency(ctx)?,
        "backlog": delivery::backlog(ctx)?,
        "comparison": comparison::measure(ctx)?,
        "verification": verification::measure(ctx)?,
        "read_only": read_only::measure(ctx)?,
        "custom_events": custom_events::measure(ctx)?,
        "outbox_insert": outbox_insert::measure(ctx)?,
        "query": query::measure(ctx)?,
    }))
}

#[derive(Clone, Copy)]
enum CaptureKind {
    External,
    Inline,
}

/// An application whose tables are captured.
struct CapturedApplication {
    database: PathBuf,
    fixture: BenchFixture,
}

impl CapturedApplication {
    /// Creates `tables` with `setup` and captures them. Leaves the daemon stopped.
    fn new(ctx: &BenchContext<'_>, kind: CaptureKind, setup: &str, tables: &[&str]) -> Result<Self, LabError> {
        match kind {
            CaptureKind::External => {
                let mut captured = Self::declare(ctx, setup, tables)?;
                captured.fixture.node.start()?;
                captured.wait_until_compared(tables.len())?;
                captured.fixture.node.stop_cleanly()?;
                Ok(captured)
            }
            CaptureKind::Inline => {
                let fixture = ctx.fixture("inline")?;
                let captured = Self { database: fixture.node.database(), fixture };
                captured.execute(&format!("DROP TABLE assets; {setup}"))?;
                captured.fixture.node.cli(&["capture", "add", "--all"])?.ok()?;
                Ok(captured)
            }
        }
    }

    /// Creates a file with `setup`, and configures a daemon to capture `tables` from it.
    fn declare(ctx: &BenchContext<'_>, setup: &str, tables: &[&str]) -> Result<Self, LabError> {
        const FILE: &str = "shop.db";
        let mut fixture = ctx.fixture("external")?;
        let database = fixture.node.dir().join(FILE);
        create_database(&database, setup)?;
        fixture.node.set("capture.database", FILE).set("capture.tables", tables.to_vec()).write_config()?;
        Ok(Self { database, fixture })
    }

    fn execute(&self, sql: &str) -> Result<(), LabError> {
        application::open(&self.database)?.execute_batch(sql).map_err(cannot("write to the application's file"))
    }

    /// Waits until the daemon captures this many tables from the other file, and is comparing none of them.
    fn wait_until_compared(&self, tables: usize) -> Result<(), LabError> {
        let outbox = application::open(&self.fixture.node.database())?;
        wait::until("the tables to be captured and compared", DRAIN_TIMEOUT, || {
            let captures = summary(&outbox)?;
            ensure(captures.tables == tables as u64 && captures.comparing.is_empty(), || format!("{captures:?}"))
        })
    }
}

fn summary(outbox: &Connection) -> Result<ExternalCaptures, LabError> {
    match Captures::read(outbox)? {
        Captures::Inline => Ok(ExternalCaptures::default()),
        Captures::External(report) => Ok(report.summary(outbox)?),
    }
}

/// Returns the statement that creates a table with an integer key.
fn create_table(name: &str) -> String {
    format!("CREATE TABLE {name} (id INTEGER PRIMARY KEY, {COLUMNS});")
}

/// Creates a database and runs `setup`, which needs no journal, before it switches to WAL mode.
fn create_database(path: &Path, setup: &str) -> Result<(), LabError> {
    let sql = format!("PRAGMA journal_mode = OFF; BEGIN; {setup}; COMMIT; PRAGMA journal_mode = WAL");
    Connection::open(path).and_then(|conn| conn.execute_batch(&sql)).map_err(cannot("create the application's file"))
}

/// Returns the CPU time that `work` takes in this thread, in microseconds per run.
fn cpu_micros(runs: usize, mut work: impl FnMut() -> rusqlite::Result<()>) -> Result<f64, LabError> {
    wait::check_interrupted()?;
    let start = application::thread_cpu();
    (0..runs).try_for_each(|_| work()).map_err(cannot("run the application's statement"))?;
    let spent = application::thread_cpu() - start;
    Ok(micros_per_event(spent.as_secs_f64(), runs))
}
