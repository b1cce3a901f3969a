//! The cases of an inbox and of a table copy. The sender's daemon is stopped while they are measured.

use super::meter::{Cost, Meter};
use super::workload::{FIRST_AGGREGATE, Workload, execute, expect_rows, publish, scrape};
use crate::bench::drain::DRAIN_TIMEOUT;
use crate::bench::inbox::{self, PROCESSED, await_count};
use crate::bench::{BenchContext, BenchFixture};
use crate::node::Node;
use crate::{LabError, ensure, wait};

/// [`retry_all`] has one dead letter for this many events of the other cases.
const DEAD_LETTER_SHARE: usize = 10;

/// The handler records each event in `seen`, and fails while `repaired` is empty.
const TABLES: &str = "CREATE TABLE seen (event_id, ok NOT NULL); CREATE TABLE repaired (ok)";
const HANDLER: &str = "INSERT INTO seen VALUES (:event_id, (SELECT ok FROM repaired))";
const REPAIR: &str = "INSERT INTO repaired VALUES (1)";

const SEEN: &str = "SELECT count(*) FROM seen";
const DEAD: &str = "SELECT count(*) FROM inbox_events WHERE state = 'dead'";

pub(super) fn metrics_dead_letters(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let site = workload.published()?;
    let mut node = receiver(workload.ctx, &site)?;
    consume(&mut node, DEAD, workload.events)?;
    scrape(&mut node, "outboxd_problems{kind=\"dead_letters\",level=\"warn\"}", 1)
}

pub(super) fn retry_all(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let dead_letters = workload.events.div_ceil(DEAD_LETTER_SHARE);
    let site = Workload { events: dead_letters, ..*workload }.published()?;
    let mut node = receiver(workload.ctx, &site)?;
    consume(&mut node, DEAD, dead_letters)?;
    execute(&node, REPAIR)?;
    node.start()?;
    let mut meter = Meter::beside_daemon(&mut node)?;
    meter.run(&node, "inbox retry --all")?;
    expect_rows(&node, SEEN, dead_letters)?;
    expect_rows(&node, DEAD, 0)?;
    meter.finish(&mut node)
}

pub(super) fn replay_aggregate(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let site = workload.published()?;
    let mut node = receiver(workload.ctx, &site)?;
    execute(&node, REPAIR)?;
    consume(&mut node, PROCESSED, workload.events)?;
    node.start()?;
    let mut meter = Meter::beside_daemon(&mut node)?;
    meter.run(&node, &format!("inbox replay --aggregate asset/{FIRST_AGGREGATE} --again"))?;
    // Asking for the status would add to the daemon's CPU time.
    wait::until("the end of the replay", DRAIN_TIMEOUT, || {
        ensure(node.log().contains("the replay is complete"), || "not in the log")
    })?;
    expect_rows(&node, SEEN, workload.events + workload.first_aggregate_events())?;
    meter.finish(&mut node)
}

/// The command succeeds only if the tables are equal.
pub(super) fn copy_compare(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let mut site = workload.with_table()?;
    site.node.cli(&["capture", "add", "items"])?.ok()?;
    let mut copy = inbox::receiver(workload.ctx, &site, "copy", ("table", ""))?;
    let source = "../plant-a/app.db";
    copy.cli(&["copy", "init", source])?.ok()?;
    site.node.cli_with(&["capture", "backfill", "items"], |command| command.wait(DRAIN_TIMEOUT))?.ok()?;
    publish(&mut site, workload.events)?;
    consume(&mut copy, PROCESSED, workload.events)?;
    expect_rows(&copy, "SELECT count(*) FROM items", workload.events)?;
    let mut meter = Meter::default();
    meter.run(&copy, &format!("copy compare {source}"))?;
    meter.finish(&mut copy)
}

/// Initializes a node with [`HANDLER`], at which a failed event becomes a dead letter at once.
fn receiver(ctx: &BenchContext<'_>, site: &BenchFixture) -> Result<Node, LabError> {
    let mut node = inbox::receiver(ctx, site, "plant-b", ("sql", HANDLER))?;
    node.set("inbox.max_deliver", 1).set("inbox.on_failed", "skip");
    execute(&node, TABLES)?;
    Ok(node)
}

/// Runs the daemon until `query` counts this many events.
fn consume(node: &mut Node, query: &str, events: usize) -> Result<(), LabError> {
    node.start()?;
    await_count(node, query, events)?;
    node.stop_cleanly()
}
