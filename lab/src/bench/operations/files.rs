//! The cases in which the daemon reads a file by itself: the row hashes of an inline capture, and a closed file.

use std::path::Path;

use outboxd_capture::inline::reconcile::baseline;
use outboxd_store::sqlite::locks::is_open_elsewhere;

use super::meter::{Cost, Meter};
use super::workload::{
    ITEM_COLUMNS, REPEATS, Workload, await_messages, await_stream, commit_next, execute, expect_count,
};
use crate::application::{self, EventGenerator};
use crate::bench::BenchFixture;
use crate::bench::drain::DRAIN_TIMEOUT;
use crate::nats_client::Client;
use crate::tenants::{self, Tenants};
use crate::{LabError, ensure, wait};

/// The rebuild in [`inline_comparison`] changes one of this many rows.
const CHANGED_SHARE: usize = 100;

pub(super) fn first_hashes(workload: &Workload<'_>) -> Result<Cost, LabError> {
    record_hashes(&mut workload.with_table()?, workload.events)
}

/// A rebuild drops the triggers, so only the comparison with the hashes finds the changed rows.
pub(super) fn inline_comparison(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let mut site = workload.with_table()?;
    record_hashes(&mut site, workload.events)?;
    let rebuild = format!(
        "BEGIN; CREATE TABLE new {ITEM_COLUMNS}; INSERT INTO new SELECT * FROM items;
        DROP TABLE items; ALTER TABLE new RENAME TO items;
        UPDATE items SET name = 'changed' WHERE id % {CHANGED_SHARE} = 1; COMMIT"
    );
    execute(&site.node, &rebuild)?;
    let mut meter = Meter::default();
    meter.spawn_daemon(&mut site.node)?;
    await_stream(&site, workload.events.div_ceil(CHANGED_SHARE))?;
    meter.finish(&mut site.node)
}

pub(super) fn reopen_file(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let mut site = workload.published()?;
    let database = site.node.database();
    site.node.start()?;
    reopen(&mut site, &database, workload.events)
}

pub(super) fn reopen_tenant(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let mut site = workload.pending()?;
    let database = Tenants::configure(&mut site.node, tenants::FLAT)?.create("acme")?;
    site.node.start()?;
    await_messages(&Client::connect(&site.nats.url())?, workload.events)?;
    tenants::wait_until_idle(&site.node, 1)?;
    site.node.stop_cleanly()?;
    site.node.start()?;
    tenants::wait_until_idle(&site.node, 1)?;
    reopen(&mut site, &database, workload.events)
}

/// Captures `items`, and measures the daemon from its start until it has the hashes of all `rows`.
fn record_hashes(site: &mut BenchFixture, rows: usize) -> Result<Cost, LabError> {
    const IS_COMPLETE: &str = "SELECT json ->> '$.captures[0].is_complete' FROM header";
    site.node.set("capture.tables", vec!["items"]).write_config()?;
    let hashes = baseline::path(&site.node.database());
    let mut meter = Meter::default();
    meter.spawn_daemon(&mut site.node)?;
    wait::until("the hashes of all rows", DRAIN_TIMEOUT, || {
        ensure(application::query_i64(&hashes, IS_COMPLETE)? == 1, || "the table is being read")
    })?;
    let cost = meter.finish(&mut site.node)?;
    expect_count("row hashes", application::query_i64(&hashes, "SELECT count(*) FROM known")? as usize, rows)?;
    Ok(cost)
}

/// Measures one cycle in which the daemon opens a closed file with `published` events, sends a new one and closes it.
fn reopen(site: &mut BenchFixture, database: &Path, published: usize) -> Result<Cost, LabError> {
    let client = Client::connect(&site.nats.url())?;
    let mut events = EventGenerator::new("later", 1);
    let mut cycle = |sent: usize| {
        commit_next(database, &mut events)?;
        await_messages(&client, published + sent)?;
        wait::until("the file to be closed", DRAIN_TIMEOUT, || ensure(!is_open_elsewhere(database), || "it is open"))
    };
    // The first event after a start also waits for the check of the stream.
    cycle(1)?;
    let meter = Meter::beside_daemon(&mut site.node)?;
    for repeat in 1..=REPEATS {
        cycle(1 + repeat)?;
    }
    expect_count("messages in the stream", client.count("EVENTS")? as usize, published + 1 + REPEATS)?;
    Ok(meter.finish(&mut site.node)?.per(REPEATS))
}
