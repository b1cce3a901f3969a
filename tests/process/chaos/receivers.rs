//! The receiving side of the chaos test: its setup, operator actions and checks.
//!
//! Two daemons share a second database with two inboxes. `state` replicates the producer's tables, and `effects`
//! inserts one row per applied event.

use std::collections::{HashMap, HashSet};

use outboxd_lab::application::{self, CommittedEvent};
use outboxd_lab::cannot;
use outboxd_lab::nats_client::StoredMessage;
use outboxd_lab::node::Node;
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::Value;

use super::super::support::{World, eventually, query_column, s, standby_node};
use super::Chaos;
use super::operators::start_after_restore;

const INBOXES: &str = r#"
[[inbox]]
enabled = true
durable = "state"
max_deliver = 2
[[inbox.handler]]
event_type = "asset.*"
apply = "assets"
[[inbox.handler]]
event_type = "part.*"
apply = "sql"
sql = """INSERT INTO parts VALUES (:aggregate_id, json_extract(:data, '$.n'))
    ON CONFLICT (id) DO UPDATE SET n = excluded.n"""

[[inbox]]
enabled = true
durable = "effects"
max_deliver = 2
[[inbox.handler]]
event_type = "*"
apply = "sql"
sql = "INSERT INTO effects (event_id) VALUES (:event_id)"
"#;

/// The triggers make handlers fail for event and asset ids whose last digit is listed in `broken`.
const TABLES: &str = "
    CREATE TABLE parts (id TEXT PRIMARY KEY, n INTEGER NOT NULL);
    CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT NOT NULL);
    CREATE TABLE broken (digit TEXT PRIMARY KEY);
    CREATE TRIGGER effects_fail BEFORE INSERT ON effects WHEN substr(NEW.event_id, -1) IN (SELECT digit FROM broken)
        BEGIN SELECT RAISE(ABORT, 'fails for now'); END;
    CREATE TRIGGER assets_fail BEFORE INSERT ON assets WHEN substr(NEW.asset_id, -1) IN (SELECT digit FROM broken)
        BEGIN SELECT RAISE(ABORT, 'fails for now'); END";

/// Creates the two receiving nodes, without starting them.
pub(super) fn prepare(world: &World) -> [Node; 2] {
    let mut first = world.node("plant-b");
    application::open(&first.database()).expect("open database").execute_batch(TABLES).expect("create tables");
    let mut other = standby_node(world, &first);
    let inboxes: toml::Table = INBOXES.parse().expect("parse TOML");
    for node in [&mut first, &mut other] {
        node.set("inbox", inboxes["inbox"].clone());
    }
    [first, other]
}

fn execute(chaos: &Chaos, sql: &str) {
    let database = application::open(&chaos.receivers[0].database()).expect("open database");
    database.execute_batch(sql).map_err(cannot(sql)).expect("execute");
}

/// Makes the handlers fail for another tenth of the ids.
pub(super) fn break_handlers(chaos: &mut Chaos) -> Option<String> {
    let digit = chaos.rng.random_range(0..10);
    execute(chaos, &format!("INSERT OR IGNORE INTO broken VALUES ('{digit}')"));
    chaos.commit(100);
    Some(format!("for ids ending in {digit}"))
}

/// Retries all dead letters, with or without fixing the handlers first.
pub(super) fn retry(chaos: &mut Chaos) -> Option<String> {
    let is_fixed = chaos.rng.random_bool(0.5);
    if is_fixed {
        execute(chaos, "DELETE FROM broken");
    }
    let results = retry_all(chaos);
    (!results.is_empty()).then(|| format!("{} dead letters, fixed: {is_fixed}", results.len()))
}

/// Returns the result for each dead letter, or an empty list if the daemon did not respond.
fn retry_all(chaos: &mut Chaos) -> Vec<Value> {
    let node = chaos.receivers.choose(&mut chaos.rng).expect("choose node");
    run_json(node, &["inbox", "retry", "--all", "--json"]).as_array().cloned().unwrap_or_default()
}

fn run_json(node: &Node, arguments: &[&str]) -> Value {
    serde_json::from_str(&node.cli(arguments).expect("run command").stdout).unwrap_or_default()
}

/// Renames a handler's table for a while, so that its events have to wait.
pub(super) fn hide_table(chaos: &mut Chaos) -> Option<String> {
    // Make sure that both daemons have started before the table disappears.
    chaos.heal();
    chaos.receivers.iter_mut().for_each(|node| node.wait_until_ready().expect("start daemon"));
    execute(chaos, "ALTER TABLE effects RENAME TO effects_away");
    chaos.commit(50);
    chaos.random_sleep(1_000);
    execute(chaos, "ALTER TABLE effects_away RENAME TO effects");
    Some("renamed and renamed back".into())
}

/// Restores the receiving database from a backup. Later events are redelivered if they are still in the stream.
pub(super) fn restore(chaos: &mut Chaos) -> Option<String> {
    let name = chaos.unique_name("backup");
    let backup = chaos.receivers[0].dir().join(name).display().to_string();
    chaos.receivers[0].cli(&["db", "backup", &backup]).expect("run command").ok().expect("back up");
    chaos.commit(200);
    chaos.random_sleep(1_000);
    chaos.heal();
    for node in &mut chaos.receivers {
        node.stop(s(60)).expect("stop");
    }
    chaos.receivers[0].cli(&["db", "restore", &backup]).expect("run command").ok().expect("restore");
    start_after_restore(&mut chaos.receivers);
    Some("restored the receiving database".into())
}

/// Waits until the whole stream has been applied and there are no waiting events or dead letters.
pub(super) fn quiesce(chaos: &mut Chaos) {
    execute(chaos, "DELETE FROM broken");
    let last = chaos.world.client().stream("EVENTS").expect("read stream").cached_info().state.last_sequence;
    eventually("all events to be applied", s(60), || {
        discard_outdated(chaos);
        let mut status = chaos.receivers.iter().filter_map(|node| node.status().ok());
        let status = status.rfind(|status| status["relay"]["role"] == "active").ok_or("no leader")?;
        let durables = status["inbox"]["durables"].as_array().expect("JSON array");
        let is_drained = |d: &Value| d["waiting"] == 0 && d["dead"] == 0 && d["settled_seq"].as_u64() >= Some(last);
        if durables.len() == 2 && durables.iter().all(is_drained) {
            Ok(())
        } else {
            Err(format!("{last}: {durables:?}"))
        }
    });
}

/// Retries all dead letters and discards those for which a newer version has already been applied.
fn discard_outdated(chaos: &mut Chaos) {
    for result in retry_all(chaos) {
        if result["detail"].as_str().is_some_and(|detail| detail.starts_with("a newer version")) {
            let id = result["id"].to_string();
            let event = run_json(&chaos.receivers[0], &["inbox", "show", &id, "--json"])["event_id"].clone();
            chaos.receivers[0].cli(&["inbox", "discard", &id]).expect("run command").ok().expect("discard");
            chaos.oracle.outdated.insert(event.as_str().expect("event id").to_owned());
        }
    }
}

/// The messages of the stream, grouped by event id.
type Copies<'a> = HashMap<&'a str, Vec<&'a StoredMessage>>;

/// Returns all violations on the receiving side. `messages` is everything that the stream ever contained, in order.
pub(super) fn verify(chaos: &Chaos, messages: &[StoredMessage]) -> Vec<String> {
    let mut copies = Copies::new();
    for message in messages {
        copies.entry(message.header("ce-id")).or_default().push(message);
    }
    let database = chaos.receivers[0].database();
    let effects = query_column(&database, "SELECT event_id FROM effects ORDER BY n");
    let mut violations = check_effects(&effects, &copies);
    let records = query_column(&database, "SELECT event_id FROM processed_events");
    let ids_with_prefix =
        |prefix: &str| records.iter().filter_map(|key| key.strip_prefix(prefix)).collect::<HashSet<&str>>();
    let effects_ids = ids_with_prefix("effects/plant-a:");
    let state_ids = ids_with_prefix("plant-a:");
    if effects_ids != effects.iter().map(String::as_str).collect() {
        violations.push(format!("{} events are recorded, and {} had an effect", effects_ids.len(), effects.len()));
    }
    violations.extend(check_counters(chaos, "effects", &effects_ids, &copies));
    violations.extend(check_counters(chaos, "state", &state_ids, &copies));
    violations.extend(check_replicated_state(chaos, &state_ids));
    violations
}

/// Checks that a durable consumer has either received each event or counted it as missed.
fn check_counters(chaos: &Chaos, durable: &str, received: &HashSet<&str>, copies: &Copies<'_>) -> Vec<String> {
    let status = chaos.receivers[0].status().expect("get status");
    let durables = status["inbox"]["durables"].as_array().expect("JSON array");
    let stats = durables.iter().find(|stats| stats["durable"] == durable).expect("durable is listed");
    let counter = |name: &str| stats[name].as_u64().expect("integer");
    let is_outdated = |id: &str| durable == "state" && chaos.oracle.outdated.contains(id);
    let (purged, undelivered): (Vec<_>, Vec<_>) = copies
        .iter()
        .filter(|(id, _)| !received.contains(*id) && !is_outdated(id))
        .partition(|(_, copies)| copies.iter().all(|copy| chaos.oracle.was_purged(copy.sequence, i128::MAX)));
    println!("{durable}: {} events were purged before delivery, status {stats}", purged.len());
    let mut violations: Vec<String> =
        undelivered.iter().map(|(id, _)| format!("{id} is in the stream, but {durable} never received it")).collect();
    if counter("processed") + counter("stale") != received.len() as u64 || counter("missed") < purged.len() as u64 {
        violations.push(format!(
            "{durable} received {} events and missed {}, but its status is {stats}",
            received.len(),
            purged.len()
        ));
    }
    violations
}

/// Checks that each event was applied once, and that the events of an aggregate were applied in stream order.
fn check_effects(effects: &[String], copies: &Copies<'_>) -> Vec<String> {
    let mut violations = Vec::new();
    let mut applied = HashSet::new();
    let mut newest: HashMap<&str, u64> = HashMap::new();
    for id in effects {
        if !applied.insert(id) {
            violations.push(format!("{id} was applied twice"));
        }
        match copies.get(id.as_str()).map(Vec::as_slice) {
            None => violations.push(format!("{id} was applied but was never in the stream")),
            Some([only]) => {
                let before = newest.insert(only.header("Outboxd-Aggregate-Id"), only.sequence);
                if before > Some(only.sequence) {
                    violations.push(format!("{id} was applied after a later event of its aggregate"));
                }
            }
            // With several copies in the stream, it is unknown which one was applied.
            Some(_) => {}
        }
    }
    violations
}

/// Checks that rows changed since the producer's last restore match on both sides, unless their event was never
/// delivered.
fn check_replicated_state(chaos: &Chaos, delivered: &HashSet<&str>) -> Vec<String> {
    const ASSETS: &str = "SELECT 'asset/' || asset_id || ' ' || version || ' ' || name FROM assets";
    const PARTS: &str = "SELECT 'part/' || id || ' ' || n FROM parts";
    let [from, to] = [&chaos.nodes, &chaos.receivers].map(|side| side[0].database());
    let received: HashSet<String> =
        [query_column(&to, ASSETS), query_column(&to, PARTS)].concat().into_iter().collect();
    let entries = chaos.world.expected.entries();
    let is_new = |(id, event): &(&String, &CommittedEvent)| {
        event.committed_ns > chaos.oracle.restored_at && delivered.contains(id.as_str())
    };
    let delivered_versions: HashSet<String> =
        entries.iter().filter(is_new).map(|(_, event)| format!("{} {}", event.aggregate, event.version)).collect();
    let is_delivered =
        |row: &String| delivered_versions.contains(&row.split(' ').take(2).collect::<Vec<_>>().join(" "));
    let mut states: Vec<String> = query_column(&from, ASSETS).into_iter().filter(is_delivered).collect();
    assert!(!states.is_empty(), "nothing to compare");
    states.extend(query_column(&from, PARTS));
    println!("{} states compared", states.len());
    let differs = states.into_iter().filter(|row| !received.contains(row));
    differs.map(|row| format!("{row} differs on the receiving side")).collect()
}

mod tests {
    use super::*;

    #[test]
    fn check_effects_detects_violations() {
        let stored = |(sequence, id): (u64, &str)| StoredMessage {
            sequence,
            subject: String::new(),
            headers: [("ce-id", id), ("Outboxd-Aggregate-Id", "a")].map(|(n, v)| (n.to_owned(), v.to_owned())).into(),
            payload: bytes::Bytes::new(),
            stored_ns: 0,
        };
        let stream = [(1, "one"), (2, "two"), (3, "three"), (4, "one")].map(stored);
        let mut copies = Copies::new();
        stream.iter().for_each(|message| copies.entry(message.header("ce-id")).or_default().push(message));
        let check =
            |effects: &[&str]| check_effects(&effects.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>(), &copies);
        assert_eq!(check(&["one", "two", "three"]), [""; 0]);
        assert_eq!(check(&["two", "three", "one"]), [""; 0], "the event is in the stream twice");
        assert_eq!(check(&["three", "two"]), ["two was applied after a later event of its aggregate"]);
        assert_eq!(check(&["two", "two"]), ["two was applied twice"]);
        assert_eq!(check(&["four"]), ["four was applied but was never in the stream"]);
    }
}
