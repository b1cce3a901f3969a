//! What operators do, at any time and without asking how things are. What they are promised stands in the books.

use std::path::Path;

use outboxd_lab::application::{self, NewEvent, now_ns};
use outboxd_lab::cannot;
use outboxd_lab::node::Node;
use rand::RngExt;
use rand::seq::IndexedRandom;

use super::super::support::{eventually, s};
use super::{Chaos, Play, receivers};

pub(super) const ALL: &[(&str, Play)] = &[
    ("reload", reload),
    ("rules", rules),
    ("pause", pause),
    ("discard", discard),
    ("retry", retry),
    ("replay", replay),
    ("restore", restore),
    ("put-back", put_back),
    ("fail-over", fail_over),
    ("migrate", migrate),
    ("purge", purge),
    ("break-handlers", receivers::break_handlers),
    ("inbox-retry", receivers::retry),
    ("lose-table", receivers::lose_table),
    ("inbox-restore", receivers::restore),
];

/// A table whose changes are captured.
pub(super) fn prepare(chaos: &mut Chaos) {
    let database = application::open(&chaos.nodes[0].database()).expect("open");
    database
        .execute_batch(
            "CREATE TABLE parts (id TEXT PRIMARY KEY, n INTEGER NOT NULL);
             INSERT INTO parts VALUES ('part-1', 0), ('part-2', 0), ('part-3', 0)",
        )
        .expect("a table of the application's own");
    chaos.order(&["capture", "add", "parts", "--type", "part"]).ok().expect("captured");
}

/// Writes the configuration of both daemons and has them read it, or one of them only.
fn adopt(chaos: &mut Chaos, change: impl Fn(&mut Node)) -> bool {
    for node in &mut chaos.nodes {
        change(node);
        // at once: a daemon may be starting just now
        let new = node.dir().join("new.toml");
        std::fs::write(&new, node.config_text()).and_then(|()| std::fs::rename(new, node.config())).expect("written");
    }
    let told = [&[0][..], &[1], &[0, 1]][chaos.dice.random_range(0..3)];
    let taken = |which: &usize| chaos.nodes[*which].cli(&["reload", "--wait"]).expect("it ends").code == Some(0);
    told.iter().filter(|which| taken(which)).count() == chaos.nodes.len()
}

fn reload(chaos: &mut Chaos) -> Option<String> {
    let batch = chaos.dice.random_range(8..=512);
    let on_failed = *["hold", "hold", "skip"].choose(&mut chaos.dice)?;
    if on_failed == "skip" {
        chaos.skips = true;
        chaos.books.unordered.extend(chaos.poisoned.iter().cloned());
    }
    let by_both = adopt(chaos, |node| _ = node.set("relay.batch", batch).set("relay.on_failed", on_failed));
    if by_both && on_failed == "hold" {
        chaos.skips = false;
    }
    Some(format!("batch {batch}, on_failed {on_failed}, {}", if by_both { "taken by both" } else { "not by both" }))
}

fn rules(chaos: &mut Chaos) -> Option<String> {
    let format = *["envelope", "cloudevents"].choose(&mut chaos.dice)?;
    let subject = *["events.{aggregate_type}.{aggregate_id}.{event}", "events.v2.{aggregate_id}.{event}"]
        .choose(&mut chaos.dice)?;
    let by_both = adopt(chaos, |node| _ = node.set("relay.format", format).set("relay.subject", subject));
    Some(format!("{format}, {subject}, {}", if by_both { "taken by both" } else { "not by both" }))
}

/// Nothing that is committed after the answer goes out before somebody resumes.
fn pause(chaos: &mut Chaos) -> Option<String> {
    let answer = chaos.order(&["pause"]);
    let from = now_ns();
    chaos.commit(50);
    chaos.linger(1_000);
    if answer.code == Some(0) {
        chaos.books.pauses.push((from, now_ns()));
    }
    let resumed = chaos.order(&["resume"]);
    Some(format!("{:?}, resumed {:?}", answer.code, resumed.code))
}

fn discard(chaos: &mut Chaos) -> Option<String> {
    const SOME: &str = "SELECT coalesce(group_concat(event_id, ' '), '') FROM
        (SELECT event_id FROM outbox_events WHERE status <> 'published' ORDER BY random() LIMIT 8)";
    chaos.commit(100);
    let found = application::query_string(&chaos.nodes[0].database(), SOME).expect("readable");
    let ids: Vec<&str> = found.split_whitespace().collect();
    if ids.is_empty() {
        return None;
    }
    let arguments = [&["events", "discard", "--reason", "chaos", "--json"], &ids[..]].concat();
    let Some(discarded) = chaos.order_rows(&arguments, "discarded") else {
        chaos.books.unsure.extend(ids.into_iter().map(str::to_owned));
        return Some(format!("no answer about {found}"));
    };
    let told = now_ns();
    for id in &discarded {
        chaos.books.discard(&chaos.world.ledger, id, told);
    }
    Some(format!("{discarded:?} of {}", ids.len()))
}

/// The failed events are corrected and tried again; then there is another one.
fn retry(chaos: &mut Chaos) -> Option<String> {
    let fixed = fix(chaos);
    poison(chaos);
    (!fixed.is_empty()).then(|| format!("{fixed:?}"))
}

/// An event that is too large, with two behind it.
pub(super) fn poison(chaos: &mut Chaos) {
    let asset = chaos.name("poison");
    let event = |version| {
        let name = "n".repeat(if version == 1 { 90_000 } else { 3 });
        NewEvent::asset(&format!("{asset}-{version}"), &asset, version, &name)
    };
    let events = [event(1), event(2), event(3)];
    chaos.application().commit(&events).expect("committed");
    if chaos.skips {
        chaos.books.unordered.insert(format!("asset/{asset}"));
    }
    chaos.poisoned.insert(format!("asset/{asset}"));
}

/// Corrects what has failed and orders a retry; answers what was tried again.
pub(super) fn fix(chaos: &mut Chaos) -> Vec<String> {
    const FAILED: &str = "SELECT event_id, aggregate_id, last_error FROM outbox_events WHERE status = 'failed'";
    const CORRECT: &str = "UPDATE outbox_events SET payload_json = ?2 WHERE event_id = ?1 AND status = 'failed'";
    let path = chaos.nodes[0].database();
    let database = application::open(&path).expect("open");
    let mut statement = database.prepare(FAILED).expect("readable");
    let rows = statement.query_map([], |r| Ok((r.get(0)?, r.get(1)?, r.get(2)?))).expect("readable");
    let failed: Vec<(String, String, String)> = rows.map(|row| row.expect("readable")).collect();
    for (id, aggregate, why) in &failed {
        assert!(id.starts_with("poison") && why.contains("too large"), "{id} has failed by itself: {why}");
        let payload = NewEvent::asset(id, aggregate, 1, "fixed").payload;
        database.execute(CORRECT, (id, payload)).map_err(cannot("correct an event")).expect("corrected");
        chaos.world.ledger.remove(id);
        chaos.world.ledger.import(&path, aggregate).expect("readable");
    }
    let ids: Vec<&str> = failed.iter().map(|(id, ..)| id.as_str()).collect();
    if ids.is_empty() {
        return Vec::new();
    }
    chaos.order_rows(&[&["events", "retry", "--json"], &ids[..]].concat(), "pending").unwrap_or_default()
}

/// Each event that is promised comes once more, under a message id of its own.
fn replay(chaos: &mut Chaos) -> Option<String> {
    let arguments = ["events", "replay", "--from", "2s", "--as-new-msg-id", "--json"];
    let replayed = chaos.order_rows(&arguments, "pending")?;
    for id in &replayed {
        *chaos.books.replayed.entry(id.clone()).or_default() += 1;
    }
    (!replayed.is_empty()).then(|| format!("{} events", replayed.len()))
}

/// The database goes back to a copy by the command for it.
fn restore(chaos: &mut Chaos) -> Option<String> {
    go_back(chaos, |node, copy| {
        node.cli(&["db", "restore", copy]).expect("it ran").ok().expect("restored");
    })
}

/// The same by hand, as a snapshot of the machine does it.
fn put_back(chaos: &mut Chaos) -> Option<String> {
    go_back(chaos, |node, copy| {
        for tail in ["-wal", "-shm"] {
            // there unless the last one who had the file open closed it
            let _ = std::fs::remove_file(format!("{}{tail}", node.database().display()));
        }
        std::fs::copy(copy, node.database()).expect("the copy in its place");
    })
}

fn go_back(chaos: &mut Chaos, replace: fn(&Node, &str)) -> Option<String> {
    let name = chaos.name("copy");
    let folder = chaos.nodes[0].dir().to_owned();
    let copy = folder.join(name).display().to_string();
    chaos.order(&["db", "backup", &copy]).ok().expect("a copy");
    change_parts(chaos);
    chaos.commit(200);
    chaos.linger(400);
    chaos.heal();
    chaos.rest();
    for node in &mut chaos.nodes {
        node.stop(s(60)).expect("stopped");
    }
    let forgotten = chaos.books.forget(&chaos.world.ledger, &chaos.nodes[0].database(), Path::new(&copy));
    replace(&chaos.nodes[0], &copy);
    start_on_copy(&mut chaos.nodes);
    chaos.produce();
    Some(format!("{forgotten} events are known to nobody any more"))
}

/// Starts the daemons of a database that went back, and removes what is left of that.
pub(super) fn start_on_copy(nodes: &mut [Node; 2]) {
    for file in std::fs::read_dir(nodes[0].dir()).expect("a folder").flatten() {
        let name = file.file_name().to_string_lossy().into_owned();
        if name.starts_with("copy") || name.contains(".replaced-") {
            std::fs::remove_file(file.path()).expect("removed");
        }
    }
    for node in nodes {
        // one after the other: a copy may have to be turned to WAL, and only who is alone with it can do that
        node.spawn().expect("started");
        node.wait_until_ready().expect("up");
    }
}

/// The owner is stopped as for an upgrade; the other one takes over.
fn fail_over(chaos: &mut Chaos) -> Option<String> {
    let owns = |node: &Node| node.status().is_ok_and(|status| status["relay"]["role"] == "active");
    let (side, nodes) = chaos.side();
    let owner = nodes.iter().position(owns)?;
    let status = nodes[owner].stop(s(60)).expect("it ends");
    nodes[owner].spawn().expect("started again");
    Some(format!("of the {side} from {owner}, {status}"))
}

/// A tool rebuilds a captured table, which drops its triggers; `capture refresh` is what the documentation asks for then.
fn migrate(chaos: &mut Chaos) -> Option<String> {
    const REBUILD: &str = "BEGIN IMMEDIATE; CREATE TABLE parts_new (id TEXT PRIMARY KEY, n INTEGER NOT NULL);
        INSERT INTO parts_new SELECT id, n FROM parts; DROP TABLE parts; ALTER TABLE parts_new RENAME TO parts; COMMIT";
    change_parts(chaos);
    let path = chaos.nodes[0].database();
    application::open(&path).expect("open").execute_batch(REBUILD).expect("migrated");
    eventually("the capture refreshed", s(30), || {
        // one of them may be frozen
        let answers = chaos.nodes.iter().map(|node| node.cli(&["capture", "refresh", "parts"]).expect("it ends"));
        let refused: Vec<String> =
            answers.filter(|answer| answer.code != Some(0)).map(|answer| answer.stderr).collect();
        if refused.len() < chaos.nodes.len() { Ok(()) } else { Err(refused.join("; ")) }
    });
    change_parts(chaos);
    Some("rebuilt and captured again".into())
}

/// The stream drops its oldest messages, applied or not.
fn purge(chaos: &mut Chaos) -> Option<String> {
    chaos.heal_server();
    if chaos.dice.random_bool(0.5) {
        // nobody sees what comes now
        chaos.receivers.iter_mut().for_each(|node| node.kill().expect("killed"));
    }
    chaos.commit(100);
    chaos.linger(500);
    let client = chaos.world.client();
    let mut messages = client.messages("EVENTS").expect("the stream");
    messages.truncate(chaos.dice.random_range(0..=messages.len()));
    let last = messages.last()?.sequence;
    let (from, purged) = (now_ns(), messages.len());
    let purge = client.stream("EVENTS").expect("the stream").purge().sequence(last + 1);
    client.block_on(purge).expect("purged");
    chaos.books.purge(messages, from);
    Some(format!("{purged} messages, up to {last}"))
}

/// Each change of a captured row is an event.
pub(super) fn change_parts(chaos: &mut Chaos) {
    let path = chaos.nodes[0].database();
    application::open(&path).expect("open").execute_batch("UPDATE parts SET n = n + 1").expect("changed");
    assert_eq!(adopt_parts(chaos), [1, 1, 1], "a change of a captured row has its event");
}

/// The events of the captured table as they stand now: how many are new, for each row. What was written between a restore and
/// the look at the stream has got a higher version.
pub(super) fn adopt_parts(chaos: &Chaos) -> [usize; 3] {
    let path = chaos.nodes[0].database();
    ["part-1", "part-2", "part-3"].map(|id| chaos.world.ledger.import(&path, id).expect("readable"))
}
