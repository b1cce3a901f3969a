//! Tests that the daemon repairs an inline capture by itself, and does not end one by accident.

use std::collections::BTreeMap;

use outboxd_capture::inline::reconcile::baseline;
use outboxd_lab::node::Node;
use outboxd_lab::tenants::{FLAT, Tenants};
use serde_json::{Value, json};

use super::{World, s};
use crate::support::webhooks::Site;
use crate::support::{
    assert_contains, await_eq, await_i64, await_log, await_outbox, await_status, emit_event, execute, has_problem,
    open, query_i64, run, try_run,
};

const PEOPLE: &str = "CREATE TABLE people (id INTEGER PRIMARY KEY, name TEXT)";
const ROWS: &str = "INSERT INTO people VALUES (1, 'Ann'), (2, 'Bob'), (3, 'Cy')";
const CHANGES: &str = "UPDATE people SET name = 'Anna' WHERE id = 1; DELETE FROM people WHERE id = 2; INSERT INTO people VALUES (4, 'Di')";
const RECORDS: &str = "SELECT count(*) FROM outboxd_meta WHERE key GLOB 'baseline *'";

fn rebuild(changes: &str) -> String {
    format!(
        "BEGIN IMMEDIATE; CREATE TABLE new (id INTEGER PRIMARY KEY, name TEXT); INSERT INTO new SELECT * FROM people;
        DROP TABLE people; ALTER TABLE new RENAME TO people; {changes}; COMMIT"
    )
}

/// Waits until the stream's events leave these names, for a reader that ignores outdated versions.
fn await_names(world: &World, expected: &[&str]) {
    await_eq("the reader's rows", json!(expected), s(60), || {
        let mut rows = BTreeMap::new();
        for message in world.client().messages("EVENTS").unwrap_or_default() {
            let event: Value = serde_json::from_slice(&message.payload).expect("JSON");
            let (version, name) = rows.entry(event["aggregate_id"].to_string()).or_insert((None, None));
            if event["aggregate_type"] == "people" && event["aggregate_version"].as_i64() > *version {
                *version = event["aggregate_version"].as_i64();
                *name = (event["event_type"] != "people.deleted").then(|| event["data"]["name"].clone());
            }
        }
        rows.into_values().filter_map(|(_, name)| name).collect::<Value>()
    });
}

pub(super) fn await_baseline(database: &std::path::Path) {
    let path = baseline::path(database);
    await_eq("the baseline", true, s(60), || path.metadata().is_ok_and(|file| file.len() > 0));
}

fn start_shop(world: &World) -> Node {
    let mut node = world.node("shop");
    execute(&node, PEOPLE);
    node.set("capture.tables", vec!["people"]).start().expect("start daemon");
    await_baseline(&node.database());
    execute(&node, ROWS);
    await_names(world, &["Ann", "Bob", "Cy"]);
    node
}

#[test]
fn changes_of_a_rebuild_arrive_without_a_command() {
    let world = World::new();
    let node = start_shop(&world);
    execute(&node, &rebuild(CHANGES));
    await_names(&world, &["Anna", "Cy", "Di"]);
    await_i64(&node, RECORDS, 0..=0, s(60));
    assert_eq!(query_i64(&node, "SELECT count(*) FROM outbox_events"), 6);
    assert_eq!(node.status().expect("status")["capture"]["missed"], json!([]));
}

#[test]
fn restore_returns_the_readers_to_the_backup_without_the_erased_rows() {
    for by_command in [true, false] {
        let world = World::new();
        let mut node = start_shop(&world);
        run(&node, "db backup backup.db");
        execute(&node, &format!("{CHANGES}; DELETE FROM people WHERE id = 3"));
        await_names(&world, &["Anna", "Di"]);
        await_outbox(&node, "pending", 0..=0, s(60));
        run(&node, "erase --aggregate people/3 --reason request --yes");
        node.stop(s(60)).expect("stop daemon");
        if by_command {
            run(&node, "db restore backup.db");
        } else {
            std::fs::copy(node.dir().join("backup.db"), node.database()).expect("copy");
        }
        node.start().expect("start daemon");
        let status = await_status(&node, "the report", s(60), |status| has_problem(status, "erased_rows_returned"));
        await_names(&world, &["Ann", "Bob"]);
        assert_eq!(status["capture"]["erased_rows_returned"], json!(["people/3"]));
        // `db restore` reports the erased row itself, so that report can precede the end of the comparison.
        await_status(&node, "no advice to resync", s(60), |status| !has_problem(status, "resync_due"));

        execute(&node, "DELETE FROM people WHERE id = 3");
        await_outbox(&node, "pending", 0..=0, s(60));
        let messages = world.client().messages("EVENTS").expect("read stream");
        assert!(messages.iter().all(|message| !String::from_utf8_lossy(&message.payload).contains("\"Cy\"")));
        run(&node, "erase --aggregate people/3 --reason request --yes");
        await_status(&node, "no report", s(60), |status| !has_problem(status, "erased_rows_returned"));
    }
}

#[test]
fn restore_does_not_publish_a_column_that_was_excluded_after_the_backup() {
    for method in ["db restore", "cp", "beside the daemon"] {
        let world = World::new();
        let mut node = world.node("shop");
        execute(&node, &format!("{PEOPLE}; {ROWS}"));
        run(&node, "capture add people");
        node.start().expect("start daemon");
        await_baseline(&node.database());
        run(&node, "db backup backup.db");
        run(&node, "capture add people --refresh --exclude name");
        execute(&node, "DELETE FROM people WHERE id = 2");
        await_outbox(&node, "published", 1..=1, s(60));
        let backup = node.dir().join("backup.db");
        if method == "beside the daemon" {
            let mut conn = open(&node);
            conn.restore("main", &backup, None::<fn(rusqlite::backup::Progress)>).expect("restore");
        } else {
            node.stop(s(60)).expect("stop daemon");
            match method {
                "cp" => drop(std::fs::copy(&backup, node.database()).expect("copy")),
                _ => drop(run(&node, "db restore backup.db")),
            }
            execute(&node, "UPDATE people SET name = 'Anna' WHERE id = 1");
            node.start().expect("start daemon");
        }
        await_log(&node, "they were excluded again", s(60));
        let payloads = || {
            let messages = world.client().messages("EVENTS").expect("read stream");
            String::from_iter(messages.iter().map(|message| String::from_utf8_lossy(&message.payload)))
        };
        await_eq("the restored row", true, s(60), || payloads().contains("people.snapshot"));
        await_outbox(&node, "pending", 0..=0, s(60));
        assert!(!payloads().contains("\"name\""), "{method}: {}", payloads());
    }
}

#[test]
fn backup_from_before_the_outbox_is_refused_with_advice_for_that_file() {
    let world = World::new();
    let node = world.node("shop");
    let backup = rusqlite::Connection::open(node.dir().join("old.db")).expect("create backup");
    backup.execute_batch(PEOPLE).expect("create table");
    let refusal = try_run(&node, "db restore old.db");
    assert_contains(&refusal.stderr, &["no backup of this outbox", "put a copy of the file in the database's place"]);
}

#[test]
fn start_fails_while_the_row_hashes_cannot_be_opened_but_not_if_they_are_damaged() {
    let world = World::new();
    let mut node = start_shop(&world);
    node.stop(s(60)).expect("stop daemon");
    let hashes = baseline::path(&node.database());
    std::fs::remove_file(&hashes).expect("remove baseline");
    std::fs::create_dir(&hashes).expect("create directory");
    assert!(node.start().is_err());
    assert_contains(&node.log(), &["outboxd.hashes cannot be read", "delete it"]);

    std::fs::remove_dir(&hashes).expect("remove directory");
    std::fs::write(&hashes, [b'x'; 4096]).expect("damage baseline");
    node.start().expect("start daemon");
    execute(&node, "INSERT INTO people VALUES (4, 'Di')");
    await_names(&world, &["Ann", "Bob", "Cy", "Di"]);
}

#[test]
fn restore_on_another_machine_is_repaired_from_the_stream() {
    let world = World::new();
    let mut node = start_shop(&world);
    run(&node, "db backup backup.db");
    execute(&node, CHANGES);
    await_names(&world, &["Anna", "Cy", "Di"]);
    node.stop(s(60)).expect("stop daemon");
    let mut other = world.bare_node("other");
    std::fs::copy(node.dir().join("backup.db"), other.database()).expect("copy");
    other.set("source", "shop").start().expect("start daemon");
    await_names(&world, &["Ann", "Bob", "Cy"]);
}

#[test]
fn backup_that_is_copied_back_sends_no_erased_value_but_the_new_row_with_an_erased_id() {
    let (_site, mut node, receiver) = Site::with_webhook("shop", "crm");
    node.write_config().expect("write config");
    execute(&node, PEOPLE);
    run(&node, "capture add people");
    // The backup has undelivered events of the rows 1 to 3, and row 3 is already deleted. It lacks row 4.
    execute(&node, &format!("{ROWS}; DELETE FROM people WHERE id = 3"));
    run(&node, "db backup backup.db");
    node.start().expect("start daemon");
    await_baseline(&node.database());
    execute(&node, "INSERT INTO people VALUES (4, 'Di'); DELETE FROM people WHERE id > 1");
    await_outbox(&node, "pending", 0..=0, s(60));
    run(&node, "erase --aggregate people/2 --aggregate people/3 --aggregate people/4 --reason request --yes");
    node.stop(s(60)).expect("stop daemon");
    let before = receiver.requests().len();

    std::fs::copy(node.dir().join("backup.db"), node.database()).expect("copy");
    execute(&node, "DELETE FROM people WHERE id = 2; INSERT INTO people VALUES (4, 'Eve')");
    node.start().expect("start daemon");
    let sent = || String::from_iter(receiver.requests()[before..].iter().map(|request| request.text()));
    await_eq("the new row", true, s(60), || sent().contains("\"Eve\""));
    await_outbox(&node, "pending", 0..=0, s(60));
    assert!(["\"Bob\"", "\"Cy\"", "\"Di\""].iter().all(|name| !sent().contains(name)), "{}", sent());
    assert_eq!(node.status().expect("status")["capture"]["erased_rows_returned"], json!(["people/2"]));
}

#[test]
fn erased_row_is_not_sent_by_a_deletion_or_a_backfill_before_the_start() {
    for (restores, is_deleted) in [(1, true), (2, true), (0, true), (0, false)] {
        let world = World::new();
        let mut node = start_shop(&world);
        run(&node, "db backup backup.db");
        execute(&node, "DELETE FROM people WHERE id = 3");
        await_outbox(&node, "pending", 0..=0, s(60));
        run(&node, "erase --aggregate people/3 --reason request --yes");
        node.stop(s(60)).expect("stop daemon");
        if restores == 0 {
            std::fs::copy(node.dir().join("backup.db"), node.database()).expect("copy");
        }
        for _ in 0..restores {
            run(&node, "db restore backup.db");
        }
        if is_deleted {
            execute(&node, "DELETE FROM people WHERE id = 3");
        } else {
            run(&node, "capture backfill people");
        }
        node.start().expect("start daemon");
        await_outbox(&node, "pending", 0..=0, s(60));
        let messages = world.client().messages("EVENTS").expect("read stream");
        let has_values = messages.iter().any(|message| String::from_utf8_lossy(&message.payload).contains("\"Cy\""));
        assert!(!has_values, "{restores} restores, deleted: {is_deleted}");
    }
}

#[test]
fn restore_is_reported_if_neither_a_baseline_nor_a_stream_shows_what_was_lost() {
    let (_site, mut node, _receiver) = Site::with_webhook("shop", "crm");
    node.write_config().expect("write config");
    execute(&node, &format!("{PEOPLE}; {ROWS}"));
    run(&node, "capture add people");
    node.start().expect("start daemon");
    execute(&node, "UPDATE people SET name = name || '.'");
    await_outbox(&node, "pending", 0..=0, s(60));
    run(&node, "db backup backup.db");
    execute(&node, CHANGES);
    await_outbox(&node, "pending", 0..=0, s(60));
    node.stop(s(60)).expect("stop daemon");
    std::fs::remove_file(baseline::path(&node.database())).expect("remove baseline");
    std::fs::copy(node.dir().join("backup.db"), node.database()).expect("copy");
    node.start().expect("start daemon");
    await_status(&node, "the report", s(60), |status| status["capture"]["missed"] == json!(["people"]));
}

#[test]
fn changes_of_the_inbox_are_not_sent_after_a_rebuild() {
    let world = World::new();
    let mut node = start_shop(&world);
    node.stop(s(60)).expect("stop daemon");
    node.add_handler("person.renamed", "sql", "UPDATE people SET name = 'Cyd' WHERE id = 3");
    node.start().expect("start daemon");
    let sender = world.started_node("crm");
    emit_event(&sender, "e1", "p3", "person.renamed", "{}");
    await_i64(&node, "SELECT count(*) FROM people WHERE name = 'Cyd'", 1..=1, s(60));
    execute(&node, &rebuild(CHANGES));
    await_i64(&node, "SELECT count(*) FROM outbox_events", 6.., s(60));
    await_i64(&node, RECORDS, 0..=0, s(60));
    assert_eq!(query_i64(&node, "SELECT count(*) FROM outbox_events"), 6);
    await_names(&world, &["Anna", "Cy", "Di"]);
}

#[test]
fn rebuild_of_an_idle_tenant_is_repaired() {
    let world = World::new();
    let mut node = world.bare_node("saas");
    let tenants = Tenants::configure(&mut node, FLAT).expect("configure tenants");
    node.set("capture.tables", vec!["people"]).start().expect("start daemon");
    let file = tenants.path("acme");
    super::declared::execute(&file, &format!("BEGIN IMMEDIATE; {PEOPLE}; {ROWS}; COMMIT"));
    await_names(&world, &["Ann", "Bob", "Cy"]);
    await_baseline(&file);
    execute(&file, &rebuild(CHANGES));
    await_names(&world, &["Anna", "Cy", "Di"]);
}

#[test]
fn capture_outlives_its_declaration_until_it_is_removed() {
    const TRIGGERS: &str = "SELECT count(*) FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'people'";
    let world = World::new();
    let mut node = start_shop(&world);
    node.set("capture.tables", Vec::<&str>::new()).write_config().expect("write config");
    assert_contains(&run(&node, "reload"), &["captures go on", "capture remove"]);
    node.stop(s(60)).expect("stop daemon");
    node.unset("capture.tables").start().expect("start daemon");
    await_log(&node, "captures go on", s(60));
    execute(&node, &rebuild(CHANGES));
    await_names(&world, &["Anna", "Cy", "Di"]);

    // A table that appears meanwhile is new to the next declaration.
    execute(&node, "CREATE TABLE notes (id INTEGER PRIMARY KEY); INSERT INTO notes VALUES (1)");
    node.set("capture.tables", vec!["*"]).write_config().expect("write config");
    run(&node, "reload");
    await_i64(&node, "SELECT count(*) FROM outbox_events WHERE event_type = 'notes.snapshot'", 1..=1, s(60));
    node.stop(s(60)).expect("stop daemon");
    node.unset("capture.tables").start().expect("start daemon");
    run(&node, "capture remove people");
    assert_eq!(query_i64(&node, TRIGGERS), 0);
}
