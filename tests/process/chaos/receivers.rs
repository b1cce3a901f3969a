//! The receiving side: another database with two daemons on it. One of its inboxes keeps the state of what the producer
//! has, the other one counts the effects of each event. What is right for them stands here too.

use std::collections::{HashMap, HashSet};

use outboxd_lab::application::{self, CommittedEvent};
use outboxd_lab::cannot;
use outboxd_lab::nats_client::StoredMessage;
use outboxd_lab::node::Node;
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::Value;

use super::super::support::{World, eventually, s, second};
use super::Chaos;
use super::books::ids;
use super::operators::start_on_copy;

/// The order of the effects is judged, so a dead event keeps the later ones of its aggregate.
const INBOXES: &str = r#"
[[inbox]]
enabled = true
durable = "state"
on_failed = "hold"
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
on_failed = "hold"
max_deliver = 2
[[inbox.handler]]
event_type = "*"
apply = "sql"
sql = "INSERT INTO effects (event_id) VALUES (:event_id)"
"#;

/// Handlers fail for the events whose id, and the assets whose name, ends with a digit that stands in `broken`.
const TABLES: &str = "
    CREATE TABLE parts (id TEXT PRIMARY KEY, n INTEGER NOT NULL);
    CREATE TABLE effects (n INTEGER PRIMARY KEY, event_id TEXT NOT NULL);
    CREATE TABLE broken (digit TEXT PRIMARY KEY);
    CREATE TRIGGER effects_fail BEFORE INSERT ON effects WHEN substr(NEW.event_id, -1) IN (SELECT digit FROM broken)
        BEGIN SELECT RAISE(ABORT, 'fails for now'); END;
    CREATE TRIGGER assets_fail BEFORE INSERT ON assets WHEN substr(NEW.asset_id, -1) IN (SELECT digit FROM broken)
        BEGIN SELECT RAISE(ABORT, 'fails for now'); END";

/// Two daemons, not started.
pub(super) fn prepare(world: &World) -> [Node; 2] {
    let mut first = world.node("plant-b");
    application::open(&first.database()).expect("open").execute_batch(TABLES).expect("tables of its own");
    let mut other = second(world, &first);
    let inboxes: toml::Table = INBOXES.parse().expect("valid TOML");
    for node in [&mut first, &mut other] {
        node.set("inbox", inboxes["inbox"].clone());
    }
    [first, other]
}

fn execute(chaos: &Chaos, sql: &str) {
    let database = application::open(&chaos.receivers[0].database()).expect("open");
    database.execute_batch(sql).map_err(cannot(sql)).expect("done");
}

/// Some handlers fail from now on.
pub(super) fn break_handlers(chaos: &mut Chaos) -> Option<String> {
    let digit = chaos.dice.random_range(0..10);
    execute(chaos, &format!("INSERT OR IGNORE INTO broken VALUES ('{digit}')"));
    chaos.commit(100);
    Some(format!("for what ends with {digit}"))
}

/// All dead letters are tried again, also while their handlers fail.
pub(super) fn retry(chaos: &mut Chaos) -> Option<String> {
    let is_fixed = chaos.dice.random_bool(0.5);
    if is_fixed {
        execute(chaos, "DELETE FROM broken");
    }
    let tried = retry_all(chaos);
    (!tried.is_empty()).then(|| format!("{} letters, fixed: {is_fixed}", tried.len()))
}

/// Answers what became of each letter; nothing where nobody could be asked.
fn retry_all(chaos: &mut Chaos) -> Vec<Value> {
    let node = chaos.receivers.choose(&mut chaos.dice).expect("two of them");
    json(node, &["inbox", "retry", "--all", "--json"]).as_array().cloned().unwrap_or_default()
}

fn json(node: &Node, arguments: &[&str]) -> Value {
    serde_json::from_str(&node.cli(arguments).expect("it ends").stdout).unwrap_or_default()
}

/// A table of a handler is away for a while: its events wait.
pub(super) fn lose_table(chaos: &mut Chaos) -> Option<String> {
    // who starts without the table refuses to
    chaos.heal();
    chaos.receivers.iter_mut().for_each(|node| node.wait_until_ready().expect("up"));
    execute(chaos, "ALTER TABLE effects RENAME TO effects_away");
    chaos.commit(50);
    chaos.linger(1_000);
    execute(chaos, "ALTER TABLE effects_away RENAME TO effects");
    Some("away, and there again".into())
}

/// The database of the receivers goes back to a copy. What it has had since comes again, as far as the stream has it.
pub(super) fn restore(chaos: &mut Chaos) -> Option<String> {
    let name = chaos.name("copy");
    let copy = chaos.receivers[0].dir().join(name).display().to_string();
    chaos.receivers[0].cli(&["db", "backup", &copy]).expect("it ran").ok().expect("a copy");
    chaos.commit(200);
    chaos.linger(1_000);
    chaos.heal();
    for node in &mut chaos.receivers {
        node.stop(s(60)).expect("stopped");
    }
    chaos.receivers[0].cli(&["db", "restore", &copy]).expect("it ran").ok().expect("restored");
    start_on_copy(&mut chaos.receivers);
    Some("the receivers went back".into())
}

/// Everything that the stream holds is applied: nothing waits, and nothing is dead.
pub(super) fn settle(chaos: &mut Chaos) {
    execute(chaos, "DELETE FROM broken");
    let last = chaos.world.client().stream("EVENTS").expect("the stream").cached_info().state.last_sequence;
    eventually("everything is applied", s(60), || {
        discard_outdated(chaos);
        let mut status = chaos.receivers.iter().filter_map(|node| node.status().ok());
        let status = status.rfind(|status| status["relay"]["role"] == "active").ok_or("nobody is active")?;
        let durables = status["inbox"]["durables"].as_array().expect("a list");
        let rests = |d: &Value| d["waiting"] == 0 && d["dead"] == 0 && d["settled_seq"].as_u64() >= Some(last);
        if durables.len() == 2 && durables.iter().all(rests) { Ok(()) } else { Err(format!("{last}: {durables:?}")) }
    });
}

/// Tries all letters again, and discards those that came too late: a later state of the asset was there already.
fn discard_outdated(chaos: &mut Chaos) {
    for letter in retry_all(chaos) {
        if letter["detail"].as_str().is_some_and(|why| why.starts_with("a later state")) {
            let id = letter["id"].to_string();
            let event = json(&chaos.receivers[0], &["inbox", "show", &id, "--json"])["event_id"].clone();
            chaos.receivers[0].cli(&["inbox", "discard", &id]).expect("it ended").ok().expect("discarded");
            chaos.books.outdated.insert(event.as_str().expect("an id").to_owned());
        }
    }
}

/// All messages of the stream by their event.
type Copies<'a> = HashMap<&'a str, Vec<&'a StoredMessage>>;

/// Everything that is wrong with the receiving side, in words. `offered` is all that the stream ever held, in its order.
pub(super) fn judge(chaos: &Chaos, offered: &[StoredMessage]) -> Vec<String> {
    let mut copies = Copies::new();
    for message in offered {
        copies.entry(message.header("ce-id")).or_default().push(message);
    }
    let database = chaos.receivers[0].database();
    let effects = ids(&database, "SELECT event_id FROM effects ORDER BY n");
    let mut wrong = wrong_effects(&effects, &copies);
    let records = ids(&database, "SELECT event_id FROM processed_events");
    let of = |prefix: &str| records.iter().filter_map(|key| key.strip_prefix(prefix)).collect::<HashSet<&str>>();
    let (counted, kept) = (of("effects/plant-a:"), of("plant-a:"));
    if counted != effects.iter().map(String::as_str).collect() {
        wrong.push(format!("{} events are recorded, and {} had an effect", counted.len(), effects.len()));
    }
    wrong.extend(wrong_figures(chaos, "effects", &counted, &copies));
    wrong.extend(wrong_figures(chaos, "state", &kept, &copies));
    wrong.extend(wrong_states(chaos, &kept));
    wrong
}

/// A durable has had each event, or the status counts it as missed.
fn wrong_figures(chaos: &Chaos, durable: &str, had: &HashSet<&str>, copies: &Copies<'_>) -> Vec<String> {
    let status = chaos.receivers[0].status().expect("a status");
    let durables = status["inbox"]["durables"].as_array().expect("a list");
    let figures = durables.iter().find(|figures| figures["durable"] == durable).expect("it is there");
    let figure = |name: &str| figures[name].as_u64().expect("a number");
    let is_outdated = |id: &str| durable == "state" && chaos.books.outdated.contains(id);
    let (gone, there): (Vec<_>, Vec<_>) = copies
        .iter()
        .filter(|(id, _)| !had.contains(*id) && !is_outdated(id))
        .partition(|(_, copies)| copies.iter().all(|copy| chaos.books.is_gone(copy.sequence, i128::MAX)));
    println!("{durable}: {} events were purged before they came, status {figures}", gone.len());
    let mut wrong: Vec<String> =
        there.iter().map(|(id, _)| format!("{id} stands in the stream, and {durable} never had it")).collect();
    if figure("processed") + figure("stale") != had.len() as u64 || figure("missed") < gone.len() as u64 {
        wrong.push(format!("{durable} had {} events and missed {}; its status: {figures}", had.len(), gone.len()));
    }
    wrong
}

/// Each event has its effect once, and those of one aggregate in the order of the stream.
fn wrong_effects(effects: &[String], copies: &Copies<'_>) -> Vec<String> {
    let (mut wrong, mut done) = (Vec::new(), HashSet::new());
    let mut newest: HashMap<&str, u64> = HashMap::new();
    for id in effects {
        if !done.insert(id) {
            wrong.push(format!("{id} had its effect twice"));
        }
        match copies.get(id.as_str()).map(Vec::as_slice) {
            None => wrong.push(format!("{id} had an effect, and the stream never had it")),
            Some([only]) => {
                let before = newest.insert(only.header("Outboxd-Aggregate-Id"), only.sequence);
                if before > Some(only.sequence) {
                    wrong.push(format!("{id} had its effect after a later event of its aggregate"));
                }
            }
            // of several copies nobody knows which one came first
            Some(_) => {}
        }
    }
    wrong
}

/// What the producer has changed since its database went back is the same on both sides, unless its event never came.
fn wrong_states(chaos: &Chaos, had: &HashSet<&str>) -> Vec<String> {
    const ASSETS: &str = "SELECT 'asset/' || asset_id || ' ' || version || ' ' || name FROM assets";
    const PARTS: &str = "SELECT 'part/' || id || ' ' || n FROM parts";
    let [from, to] = [&chaos.nodes, &chaos.receivers].map(|side| side[0].database());
    let received: HashSet<String> = [ids(&to, ASSETS), ids(&to, PARTS)].concat().into_iter().collect();
    let entries = chaos.world.ledger.entries();
    let is_new = |(id, event): &(&String, &CommittedEvent)| {
        event.committed_ns > chaos.books.went_back && had.contains(id.as_str())
    };
    let told: HashSet<String> =
        entries.iter().filter(is_new).map(|(_, event)| format!("{} {}", event.aggregate, event.version)).collect();
    let is_told = |row: &String| told.contains(&row.split(' ').take(2).collect::<Vec<_>>().join(" "));
    let mut states: Vec<String> = ids(&from, ASSETS).into_iter().filter(is_told).collect();
    assert!(!states.is_empty(), "nothing to compare");
    states.extend(ids(&from, PARTS));
    println!("{} states compared", states.len());
    let differs = states.into_iter().filter(|row| !received.contains(row));
    differs.map(|row| format!("{row} is not the state of the receivers")).collect()
}

mod tests {
    use super::*;

    #[test]
    fn a_wrong_effect_is_seen() {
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
        let wrong =
            |effects: &[&str]| wrong_effects(&effects.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>(), &copies);
        assert_eq!(wrong(&["one", "two", "three"]), [""; 0]);
        assert_eq!(wrong(&["two", "three", "one"]), [""; 0], "it stands there twice");
        assert_eq!(wrong(&["three", "two"]), ["two had its effect after a later event of its aggregate"]);
        assert_eq!(wrong(&["two", "two"]), ["two had its effect twice"]);
        assert_eq!(wrong(&["four"]), ["four had an effect, and the stream never had it"]);
    }
}
