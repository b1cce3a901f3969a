//! Measures one daemon that serves a file per tenant, with the usual limit of 1,024 descriptors.

mod backlog;
mod captures;
mod idle;
mod latency;
mod wakes;

use serde_json::{Value, json};

use crate::bench::{BenchContext, BenchFixture};
use crate::tenants::{FLAT, Tenants};
use crate::workdir::sync_filesystem;
use crate::{LabError, application, cannot};

const DESCRIPTOR_LIMIT: u32 = 1_024;

/// The columns of a captured table.
const COLUMNS: &str = "id INTEGER PRIMARY KEY, name TEXT, state TEXT, amount INTEGER, note TEXT, created_at TEXT";

/// The fewest files with which each is idle again before its next turn.
const MIN_FILES: usize = 16;

pub(super) fn tenants(ctx: &BenchContext<'_>) -> Result<Value, LabError> {
    let many = ctx.options.files.max(MIN_FILES);
    let few = (many / 10).max(MIN_FILES);
    Ok(json!({
        "descriptor_limit": DESCRIPTOR_LIMIT,
        "idle": idle::measure(ctx, few, many)?,
        "latency": latency::measure(ctx, few)?,
        "backlog": backlog::measure(ctx, few)?,
        "wakes": wakes::measure(ctx, few)?,
        "captures": captures::measure(ctx)?,
    }))
}

/// A fixture whose node serves copies of its database.
struct Fleet {
    fixture: BenchFixture,
    tenants: Tenants,
    names: Vec<String>,
}

impl Fleet {
    /// Creates the files. Does not start the daemon.
    fn new(ctx: &BenchContext<'_>, files: usize) -> Result<Self, LabError> {
        Self::with_captures(ctx, files, 0)
    }

    /// Like [`Fleet::new`], with this many captured tables in each file.
    fn with_captures(ctx: &BenchContext<'_>, files: usize, tables: usize) -> Result<Self, LabError> {
        let mut fixture = ctx.fixture("tenants")?;
        if tables > 0 {
            // The table of the example would be captured too.
            let mut schema = "DROP TABLE assets;".to_owned();
            schema.extend((0..tables).map(|n| format!("CREATE TABLE t{n} ({COLUMNS});")));
            application::open(&fixture.node.database())?.execute_batch(&schema).map_err(cannot("create the tables"))?;
            fixture.node.cli(&["capture", "add", "--all"])?.ok()?;
        }
        let tenants = Tenants::configure(fixture.node.limit_descriptors(DESCRIPTOR_LIMIT), FLAT)?;
        let names = tenants.create_many(files)?;
        sync_filesystem(fixture.dir.path())?;
        Ok(Self { fixture, tenants, names })
    }

    /// Starts the daemon and waits until it has read every file.
    fn start(&mut self) -> Result<(), LabError> {
        self.fixture.node.start()?;
        self.wait_until_idle()
    }

    fn wait_until_idle(&self) -> Result<(), LabError> {
        crate::tenants::wait_until_idle(&self.fixture.node, self.names.len())
    }
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}
