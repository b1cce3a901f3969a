//! The cases in which a sender writes to its stream or compares its outbox with the stream.

use super::meter::{Cost, Meter};
use super::workload::{FIRST_AGGREGATE, Workload, await_stream, commit_next, execute, expect_length, publish};
use crate::application::EventGenerator;
use crate::bench::BenchFixture;
use crate::nats_client::Client;
use crate::{LabError, cannot};

/// The payload size in [`replay_large`], which has one event for every [`LARGE_EVENT_SHARE`] of the other cases.
const LARGE_PAYLOAD: usize = 200_000;
const LARGE_EVENT_SHARE: usize = 100;

pub(super) fn drain(workload: &Workload<'_>) -> Result<Cost, LabError> {
    run_daemon(Meter::default(), workload.pending()?, workload.events)
}

pub(super) fn refill(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let site = workload.published()?;
    delete_stream(&site)?;
    run_daemon(Meter::default(), site, workload.events)
}

/// After a restart of the server, a deleted message looks like a hole, which only the comparison of the acks finds.
pub(super) fn check_provisional_acks(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let mut site = workload.published()?;
    // The daemon refills an event only if its aggregate has no later one. The second event keeps the stream's end.
    let mut later = EventGenerator::new("later", 2);
    commit_next(&site.node.database(), &mut later)?;
    commit_next(&site.node.database(), &mut later)?;
    let messages = workload.events + 2;
    publish(&mut site, messages)?;
    let client = Client::connect(&site.nats.url())?;
    let hole = messages as u64 - 1;
    client.block_on(client.stream("EVENTS")?.delete_message(hole)).map_err(cannot("delete a message"))?;
    drop(client);
    site.nats.restart()?;
    run_daemon(Meter::default(), site, messages)
}

/// The stream has been refilled since the backup, so every ack in the backup is from a former stream.
pub(super) fn restore(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let mut site = workload.published()?;
    site.node.cli(&["db", "backup", "backup.db"])?.ok()?;
    delete_stream(&site)?;
    publish(&mut site, workload.events)?;
    let mut meter = Meter::default();
    meter.run(&site.node, "db restore backup.db")?;
    commit_next(&site.node.database(), &mut EventGenerator::new("later", 1))?;
    run_daemon(meter, site, workload.events + 1)
}

pub(super) fn replay_all(workload: &Workload<'_>) -> Result<Cost, LabError> {
    replay(workload, "--all", workload.events)
}

pub(super) fn replay_large(workload: &Workload<'_>) -> Result<Cost, LabError> {
    let events = workload.events.div_ceil(LARGE_EVENT_SHARE);
    replay_all(&Workload { events, payload: LARGE_PAYLOAD, ..*workload })
}

pub(super) fn replay_aggregate(workload: &Workload<'_>) -> Result<Cost, LabError> {
    replay(workload, &format!("--aggregate asset/{FIRST_AGGREGATE}"), workload.first_aggregate_events())
}

/// Erases a user with two orders from a stream that otherwise has only unrelated events.
pub(super) fn erase_related(workload: &Workload<'_>) -> Result<Cost, LabError> {
    const TABLES: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY);
        CREATE TABLE orders (id INTEGER PRIMARY KEY, user_id INTEGER REFERENCES users)";
    const CHANGES: &str = "INSERT INTO users VALUES (1); INSERT INTO orders VALUES (1, 1), (2, 1);
        DELETE FROM orders; DELETE FROM users";
    const CHANGE_EVENTS: usize = 6;
    let mut site = workload.pending()?;
    execute(&site.node, TABLES)?;
    for table in ["users", "orders"] {
        site.node.cli(&["capture", "add", table])?.ok()?;
    }
    execute(&site.node, CHANGES)?;
    publish(&mut site, workload.events + CHANGE_EVENTS)?;
    site.node.start()?;
    let mut meter = Meter::beside_daemon(&mut site.node)?;
    let report = meter.run_json(&site.node, "erase --aggregate users/1 --related --reason bench --yes")?;
    expect_length("related rows", &report["related"], 2)?;
    meter.finish(&mut site.node)
}

fn replay(workload: &Workload<'_>, selector: &str, selected: usize) -> Result<Cost, LabError> {
    let mut site = workload.published()?;
    site.node.start()?;
    let mut meter = Meter::beside_daemon(&mut site.node)?;
    meter.run(&site.node, &format!("events replay {selector} --as-new-msg-id"))?;
    await_stream(&site, workload.events + selected)?;
    meter.finish(&mut site.node)
}

/// Adds the daemon's run, from its start until the stream has this many messages, and ends the measurement.
fn run_daemon(mut meter: Meter, mut site: BenchFixture, messages: usize) -> Result<Cost, LabError> {
    meter.spawn_daemon(&mut site.node)?;
    await_stream(&site, messages)?;
    meter.finish(&mut site.node)
}

fn delete_stream(site: &BenchFixture) -> Result<(), LabError> {
    Client::connect(&site.nats.url())?.delete_stream("EVENTS")
}
