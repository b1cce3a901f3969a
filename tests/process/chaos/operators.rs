//! Operator actions for the chaos test.
//!
//! They run regardless of the state of the system. Whatever a command confirms is recorded in the oracle.

use std::path::Path;

use outboxd_capture::inline::reconcile;
use outboxd_lab::application::{self, NewEvent, now_ns};
use outboxd_lab::cannot;
use outboxd_lab::node::Node;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::super::support::{eventually, execute, open, query_string, run_args, s};
use super::{Action, Chaos, receivers};

pub(super) const ALL: &[(&str, Action)] = &[
    ("reload", reload),
    ("change-format", change_format),
    ("pause", pause),
    ("discard", discard),
    ("retry", retry),
    ("replay", replay),
    ("restore", restore),
    ("restore-file", restore_file),
    ("fail-over", fail_over),
    ("migrate", migrate),
    ("purge", purge),
    ("break-handlers", receivers::break_handlers),
    ("inbox-retry", receivers::retry),
    ("hide-table", receivers::hide_table),
    ("inbox-restore", receivers::restore),
];

/// Creates and captures the `parts` table.
pub(super) fn prepare(chaos: &mut Chaos) {
    let database = application::open(&chaos.nodes[0].database()).expect("open database");
    database
        .execute_batch(
            "CREATE TABLE parts (id TEXT PRIMARY KEY, n INTEGER NOT NULL);
             INSERT INTO parts VALUES ('part-1', 0), ('part-2', 0), ('part-3', 0)",
        )
        .expect("create table");
    chaos.run_command(&["capture", "add", "parts", "--type", "part"]).ok().expect("add capture");
}

/// Changes the configuration of both daemons and reloads one or both. Returns `true` if both accepted it.
fn reconfigure(chaos: &mut Chaos, change: impl Fn(&mut Node)) -> bool {
    for node in &mut chaos.nodes {
        change(node);
        // Replace the file atomically, because a daemon may be starting.
        let new = node.dir().join("new.toml");
        std::fs::write(&new, node.config_text())
            .and_then(|()| std::fs::rename(new, node.config()))
            .expect("write file");
    }
    let targets = [&[0][..], &[1], &[0, 1]][chaos.rng.random_range(0..3)];
    let reloaded = |index: &usize| chaos.nodes[*index].cli(&["reload"]).expect("run command").code == Some(0);
    targets.iter().filter(|index| reloaded(index)).count() == chaos.nodes.len()
}

fn reload(chaos: &mut Chaos) -> Option<String> {
    let batch = chaos.rng.random_range(8..=512);
    let on_failed = *["hold", "hold", "skip"].choose(&mut chaos.rng)?;
    if on_failed == "skip" {
        chaos.may_skip = true;
        chaos.oracle.unordered.extend(chaos.poisoned.iter().cloned());
    }
    let both_reloaded = reconfigure(chaos, |node| _ = node.set("relay.batch", batch).set("relay.on_failed", on_failed));
    if both_reloaded && on_failed == "hold" {
        chaos.may_skip = false;
    }
    Some(format!(
        "batch {batch}, on_failed {on_failed}, {}",
        if both_reloaded { "both reloaded" } else { "not both reloaded" }
    ))
}

fn change_format(chaos: &mut Chaos) -> Option<String> {
    let format = *["envelope", "cloudevents"].choose(&mut chaos.rng)?;
    let subject = *["events.{aggregate_type}.{aggregate_id}.{event}", "events.v2.{aggregate_id}.{event}"]
        .choose(&mut chaos.rng)?;
    let both_reloaded = reconfigure(chaos, |node| _ = node.set("relay.format", format).set("relay.subject", subject));
    Some(format!("{format}, {subject}, {}", if both_reloaded { "both reloaded" } else { "not both reloaded" }))
}

/// Pauses and resumes publishing. Events committed after the pause is confirmed must not be published during it.
fn pause(chaos: &mut Chaos) -> Option<String> {
    let output = chaos.run_command(&["pause"]);
    let from = now_ns();
    chaos.commit(50);
    chaos.random_sleep(1_000);
    if output.code == Some(0) {
        chaos.oracle.pauses.push((from, now_ns()));
    }
    let resumed = chaos.run_command(&["resume"]);
    Some(format!("{:?}, resumed {:?}", output.code, resumed.code))
}

fn discard(chaos: &mut Chaos) -> Option<String> {
    const SAMPLE: &str = "SELECT coalesce(group_concat(event_id, ' '), '') FROM
        (SELECT event_id FROM outbox_events WHERE status <> 'published' ORDER BY random() LIMIT 8)";
    chaos.commit(100);
    let found = query_string(&chaos.nodes[0].database(), SAMPLE);
    let ids: Vec<&str> = found.split_whitespace().collect();
    if ids.is_empty() {
        return None;
    }
    let arguments = [&["events", "discard", "--reason", "chaos", "--json"], &ids[..]].concat();
    let Some(discarded) = chaos.run_bulk_command(&arguments, "discarded") else {
        chaos.oracle.unconfirmed_discards.extend(ids.into_iter().map(str::to_owned));
        return Some(format!("no response for {found}"));
    };
    let confirmed_at = now_ns();
    for id in &discarded {
        chaos.oracle.discard(&chaos.world.expected, id, confirmed_at);
    }
    Some(format!("{discarded:?} of {}", ids.len()))
}

/// Fixes and retries the failed events, then commits another poison event.
fn retry(chaos: &mut Chaos) -> Option<String> {
    let fixed = fix_failed_events(chaos);
    poison(chaos);
    (!fixed.is_empty()).then(|| format!("{fixed:?}"))
}

/// Commits an oversized event, followed by two more events of the same aggregate.
pub(super) fn poison(chaos: &mut Chaos) {
    let asset = chaos.unique_name("poison");
    let event = |version| {
        let name = "n".repeat(if version == 1 { 90_000 } else { 3 });
        NewEvent::asset(&format!("{asset}-{version}"), &asset, version, &name)
    };
    let events = [event(1), event(2), event(3)];
    chaos.application().commit(&events).expect("commit");
    if chaos.may_skip {
        chaos.oracle.unordered.insert(format!("asset/{asset}"));
    }
    chaos.poisoned.insert(format!("asset/{asset}"));
}

/// Fixes the payloads of all failed events and retries them. Returns the ids that were requeued.
pub(super) fn fix_failed_events(chaos: &mut Chaos) -> Vec<String> {
    const FAILED: &str = "SELECT event_id, aggregate_id, last_error FROM outbox_events WHERE status = 'failed'";
    const FIX_PAYLOAD: &str = "UPDATE outbox_events SET payload_json = ?2 WHERE event_id = ?1 AND status = 'failed'";
    let path = chaos.nodes[0].database();
    let database = application::open(&path).expect("open database");
    let mut statement = database.prepare(FAILED).expect("query");
    let rows = statement.query_map([], |r| Ok((r.get(0)?, r.get(1)?, r.get(2)?))).expect("query");
    let failed: Vec<(String, String, String)> = rows.map(|row| row.expect("query")).collect();
    for (id, aggregate, error) in &failed {
        assert!(id.starts_with("poison") && error.contains("too large"), "{id} failed unexpectedly: {error}");
        let payload = NewEvent::asset(id, aggregate, 1, "fixed").payload;
        database.execute(FIX_PAYLOAD, (id, payload)).map_err(cannot("fix an event")).expect("fix payload");
        chaos.world.expected.remove(id);
        chaos.world.expected.import(&path, aggregate).expect("query");
    }
    let ids: Vec<&str> = failed.iter().map(|(id, ..)| id.as_str()).collect();
    if ids.is_empty() {
        return Vec::new();
    }
    chaos.run_bulk_command(&[&["events", "retry", "--json"], &ids[..]].concat(), "pending").unwrap_or_default()
}

/// Replays recent events. Each confirmed event must be published again under a new message id.
fn replay(chaos: &mut Chaos) -> Option<String> {
    let arguments = ["events", "replay", "--from", "2s", "--as-new-msg-id", "--json"];
    let replayed = chaos.run_bulk_command(&arguments, "pending")?;
    for id in &replayed {
        *chaos.oracle.replayed.entry(id.clone()).or_default() += 1;
    }
    (!replayed.is_empty()).then(|| format!("{} events", replayed.len()))
}

/// Restores the producing database with `db restore`.
fn restore(chaos: &mut Chaos) -> Option<String> {
    restore_with(chaos, |node, backup| {
        run_args(node, &["db", "restore", backup]);
    })
}

/// Restores the producing database by overwriting the file, as restoring a machine snapshot does.
fn restore_file(chaos: &mut Chaos) -> Option<String> {
    restore_with(chaos, |node, backup| {
        for suffix in ["-wal", "-shm"] {
            // The file is missing if the last connection was closed cleanly.
            let _ = std::fs::remove_file(format!("{}{suffix}", node.database().display()));
        }
        std::fs::copy(backup, node.database()).expect("overwrite database");
    })
}

/// Takes a backup, commits more events, stops the daemons, and restarts them after calling `replace`.
fn restore_with(chaos: &mut Chaos, replace: fn(&Node, &str)) -> Option<String> {
    let name = chaos.unique_name("backup");
    let dir = chaos.nodes[0].dir().to_owned();
    let backup = dir.join(name).display().to_string();
    chaos.run_command(&["db", "backup", &backup]).ok().expect("back up");
    change_parts(chaos);
    chaos.commit(200);
    chaos.random_sleep(400);
    chaos.heal();
    chaos.stop_producer();
    for node in &mut chaos.nodes {
        node.stop(s(60)).expect("stop");
    }
    let lost = chaos.oracle.record_restore(&chaos.world.expected, &chaos.nodes[0].database(), Path::new(&backup));
    // A daemon that was killed has left this to the next one. The number of snapshots is certain only afterwards.
    reconcile::save(&open(&chaos.nodes[0]), || Ok(())).expect("update the baseline");
    replace(&chaos.nodes[0], &backup);
    start_after_restore(&mut chaos.nodes);
    chaos.start_producer();
    await_restored_parts(chaos);
    Some(format!("{lost} unpublished events were lost in the restore"))
}

/// Waits for the snapshots with which the daemon takes back the lost change of each captured row.
fn await_restored_parts(chaos: &mut Chaos) {
    let mut snapshots = [0; 3];
    eventually("a snapshot of each captured row", s(60), || {
        // An earlier action may have failed to end its pause.
        chaos.run_command(&["resume"]);
        for (total, new) in snapshots.iter_mut().zip(import_part_events(chaos)) {
            *total += new;
        }
        if snapshots == [1, 1, 1] { Ok(()) } else { Err(format!("{snapshots:?}")) }
    });
}

/// Removes the files left by a restore and starts both daemons.
pub(super) fn start_after_restore(nodes: &mut [Node; 2]) {
    for file in std::fs::read_dir(nodes[0].dir()).expect("list directory").flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        if name.starts_with("backup") || name.contains(".replaced-") {
            std::fs::remove_file(file.path()).expect("remove file");
        }
    }
    for node in nodes {
        // Start them in turn. The restored file may need converting to WAL mode, which requires exclusive access.
        node.spawn().expect("spawn");
        node.wait_until_ready().expect("start daemon");
    }
}

/// Restarts the leader gracefully, as for an upgrade, so that the standby takes over.
fn fail_over(chaos: &mut Chaos) -> Option<String> {
    let is_leader = |node: &Node| node.status().is_ok_and(|status| status["relay"]["role"] == "active");
    let (side, nodes) = chaos.random_side();
    let leader = nodes.iter().position(is_leader)?;
    let status = nodes[leader].stop(s(60)).expect("wait for exit");
    nodes[leader].spawn().expect("restart daemon");
    Some(format!("of the {side} from {leader}, {status}"))
}

/// Rebuilds the captured table, which drops its triggers, and runs `capture refresh` as the documentation advises.
fn migrate(chaos: &mut Chaos) -> Option<String> {
    const REBUILD: &str = "BEGIN IMMEDIATE; CREATE TABLE parts_new (id TEXT PRIMARY KEY, n INTEGER NOT NULL);
        INSERT INTO parts_new SELECT id, n FROM parts; DROP TABLE parts; ALTER TABLE parts_new RENAME TO parts; COMMIT";
    change_parts(chaos);
    let path = chaos.nodes[0].database();
    execute(&path, REBUILD);
    eventually("the capture to be refreshed", s(30), || {
        // One of the daemons may be frozen.
        let outputs = chaos.nodes.iter().map(|node| node.cli(&["capture", "refresh", "parts"]).expect("run command"));
        let errors: Vec<String> = outputs.filter(|output| output.code != Some(0)).map(|output| output.stderr).collect();
        if errors.len() < chaos.nodes.len() { Ok(()) } else { Err(errors.join("; ")) }
    });
    change_parts(chaos);
    Some("rebuilt and captured again".into())
}

/// Purges the oldest messages from the stream, whether or not they have been applied.
fn purge(chaos: &mut Chaos) -> Option<String> {
    chaos.heal_server();
    if chaos.rng.random_bool(0.5) {
        // With the receivers down, the following events can be purged before they are delivered.
        chaos.receivers.iter_mut().for_each(|node| node.kill().expect("kill"));
    }
    chaos.commit(100);
    chaos.random_sleep(500);
    let client = chaos.world.client();
    let mut messages = client.messages("EVENTS").expect("read stream");
    messages.truncate(chaos.rng.random_range(0..=messages.len()));
    let last = messages.last()?.sequence;
    let from = now_ns();
    let purged = messages.len();
    let purge = client.stream("EVENTS").expect("read stream").purge().sequence(last + 1);
    client.block_on(purge).expect("purge");
    chaos.oracle.purge(messages, from);
    Some(format!("{purged} messages, up to {last}"))
}

/// Updates every captured row and asserts that each update creates one event.
pub(super) fn change_parts(chaos: &mut Chaos) {
    let path = chaos.nodes[0].database();
    execute(&path, "UPDATE parts SET n = n + 1");
    assert_eq!(import_part_events(chaos), [1, 1, 1], "each changed row has one new event");
}

/// Adds the current events of the captured table to the expected events. Returns the number of new events per row.
///
/// They are read from the outbox because restore reconciliation raises the versions of events written since the
/// restore.
pub(super) fn import_part_events(chaos: &Chaos) -> [usize; 3] {
    let path = chaos.nodes[0].database();
    ["part-1", "part-2", "part-3"].map(|id| chaos.world.expected.import(&path, id).expect("query"))
}
