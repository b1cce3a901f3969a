//! Erasing a captured row that was deleted: its deletion still arrives, and the rows that referred to it are found.

use async_nats::jetstream::consumer::pull;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Response};
use serde_json::{Value, json};

use super::{MARK, erase, files_with_mark, vacuum};
use crate::support::webhooks::await_webhook;
use crate::support::{World, assert_no_problems, await_published, count_by_status, execute, s, try_run};

const TABLES: &str = "CREATE TABLE people (id TEXT PRIMARY KEY, note TEXT, boss REFERENCES people);
    CREATE TABLE walks (id INTEGER PRIMARY KEY, person REFERENCES people ON DELETE CASCADE, note TEXT);
    CREATE TABLE steps (id INTEGER PRIMARY KEY, walk REFERENCES walks (id) ON DELETE CASCADE, note TEXT)";

fn captured(world: &World) -> Node {
    let node = world.node("shop");
    execute(&node, TABLES);
    try_run(&node, "capture add --all").ok().expect("captured");
    node
}

fn come_and_go(node: &Node) {
    execute(node, &format!("INSERT INTO people (id, note) VALUES ('p1', '{MARK}'); DELETE FROM people"));
}

/// Returns the type, the version and the data of each message.
fn messages(world: &World) -> Value {
    let envelope = |payload: &[u8]| serde_json::from_slice::<Value>(payload).expect("JSON");
    let all = world.client().messages("EVENTS").expect("read stream");
    let envelopes = all.iter().map(|message| envelope(&message.payload));
    envelopes.map(|it| json!([it["event_type"], it["aggregate_version"], it["data"]])).collect()
}

fn assert_succeeds(node: &Node, flags: &str) -> Value {
    let (code, report) = erase(node, flags);
    assert_eq!(code, 0, "{report:#}");
    report
}

#[test]
fn deletion_is_published_again_with_its_key_although_a_reader_is_behind() {
    for is_pruned in [false, true] {
        let world = World::new();
        let mut node = captured(&world);
        let receiver = Receiver::start().expect("a receiver");
        node.add_webhook("crm", &receiver.url()).start().expect("daemon starts");
        come_and_go(&node);
        await_published(&node, 2, s(30));
        receiver.wait_for_accepted(2, s(30)).expect("delivered");
        await_webhook(&node, "crm", "an empty backlog", |webhook| webhook["pending"] == 0);
        let client = world.client();
        let retired = pull::Config { durable_name: Some("retired".into()), ..Default::default() };
        client.block_on(client.stream("EVENTS").expect("the stream").create_consumer(retired)).expect("a consumer");
        if is_pruned {
            execute(&node, "DELETE FROM outbox_events");
        }
        for _ in 0..2 {
            let report = assert_succeeds(&node, "");
            assert!(report["remains"].to_string().contains("the key of 1 deleted row"), "{report:#}");
            await_published(&node, 1, s(30));
            assert_eq!(messages(&world), json!([["people.deleted", 2, {"id": "p1"}]]), "{is_pruned}");
        }
        try_run(&node, "verify").ok().expect("the outbox equals the stream");
        execute(&node, "INSERT INTO people (id) VALUES ('p2')");
        let requests = receiver.wait_for_accepted(3, s(30)).expect("the next event");
        assert_eq!(requests[2].json()["aggregate_id"], "p2", "the webhook has had the deletion");
        assert_no_problems(&node.status().expect("a status"));
        node.stop(s(20)).expect("stopped");
        vacuum(&node.database());
        assert_eq!(files_with_mark(node.dir()), [""; 0]);
    }
}

#[test]
fn undelivered_deletion_is_reduced_to_its_key_and_replaces_the_earlier_events() {
    for has_stream in [false, true] {
        let world = World::new();
        let mut node = captured(&world);
        let receiver = Receiver::start().expect("a receiver");
        receiver.always(Response::status(422).body(MARK));
        node.add_webhook("crm", &receiver.url()).set_webhook("crm", "retry_schedule", Vec::<String>::new());
        node.set("nats.enabled", has_stream).start().expect("daemon starts");
        if has_stream {
            node.stop(s(20)).expect("stopped");
            come_and_go(&node);
        } else {
            come_and_go(&node);
            await_webhook(&node, "crm", "a failed event", |webhook| webhook["failed"] == 1);
        }
        receiver.always(Response::ok());
        assert_eq!(assert_succeeds(&node, "")["removed"]["outbox"], 2);
        if has_stream {
            assert_eq!(count_by_status(&node, "pending"), 1);
            node.start().expect("daemon starts");
            await_published(&node, 1, s(30));
            assert_eq!(messages(&world), json!([["people.deleted", 2, {"id": "p1"}]]));
        }
        let requests = receiver.wait_for_accepted(1, s(30)).expect("the deletion");
        assert_eq!(requests[0].json()["data"], json!({"id": "p1"}));
    }
}

#[test]
fn rows_that_refer_to_an_erased_one_are_named_and_erased_on_request() {
    let world = World::new();
    let mut node = captured(&world);
    node.start().expect("daemon starts");
    let rows = format!(
        "PRAGMA foreign_keys = ON;
        INSERT INTO people VALUES ('p1', '{MARK}', NULL), ('p2', 'kept', 'p1');
        INSERT INTO walks VALUES (1, 'p1', '{MARK}'), (2, 'p1', '{MARK}'), (3, 'p2', 'kept');
        INSERT INTO steps VALUES (1, 1, '{MARK}'), (2, 3, 'kept');
        DELETE FROM walks WHERE id = 2;
        UPDATE people SET boss = NULL WHERE id = 'p2';
        DELETE FROM people WHERE id = 'p1'"
    );
    execute(&node, &rows);
    await_published(&node, 12, s(30));
    // Only the stream still has the second walk.
    execute(&node, "DELETE FROM outbox_events WHERE aggregate_type = 'walks' AND aggregate_id = '2'");

    let remains = assert_succeeds(&node, "")["remains"].to_string();
    for table in ["walks", "steps"] {
        assert!(remains.contains(&format!("rows of {table}, of which 2 events in the outbox refer")), "{remains}");
    }
    assert_eq!(assert_succeeds(&node, "--related")["related"], json!(["steps/1", "walks/1", "walks/2"]));
    let left = messages(&world).to_string();
    assert!(!left.contains(MARK) && left.matches("kept").count() == 4, "{left}");
    assert_eq!(left.matches(".deleted").count(), 4, "{left}");
}

#[test]
fn outbox_that_the_application_had_before_its_external_capture_is_named() {
    let world = World::new();
    let mut node = captured(&world);
    come_and_go(&node);
    for table in ["people", "walks", "steps"] {
        try_run(&node, &format!("capture remove {table}")).ok().expect("removed");
    }
    node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["people"]);
    node.start().expect("daemon starts");
    let remains = assert_succeeds(&node, "")["remains"].to_string();
    assert!(remains.contains("2 events in the outbox that") && remains.contains("app.db contains"), "{remains}");
}

#[test]
fn rows_that_refer_to_a_reused_id_stay() {
    let world = World::new();
    let mut node = captured(&world);
    node.start().expect("daemon starts");
    let rows = format!(
        "PRAGMA foreign_keys = ON;
        INSERT INTO people (id) VALUES ('p1'), ('p2');
        INSERT INTO walks VALUES (1, 'p1', '{MARK}');
        INSERT INTO steps VALUES (1, 1, '{MARK}');
        DELETE FROM people WHERE id = 'p1';
        INSERT INTO walks VALUES (1, 'p2', 'other');
        INSERT INTO steps VALUES (2, 1, 'kept')"
    );
    execute(&node, &rows);
    await_published(&node, 9, s(30));
    assert_eq!(assert_succeeds(&node, "--related")["related"], json!(["steps/1", "walks/1"]));
    let left = messages(&world).to_string();
    assert!(!left.contains(MARK) && left.contains("kept"), "{left}");
}

#[test]
fn tables_whose_references_cannot_be_followed_are_named() {
    for (migration, command, expected) in [
        ("ALTER TABLE walks RENAME person TO walker", "capture refresh", "events of walks that may refer"),
        ("", "capture remove walks", "events of steps that may refer"),
        ("DROP TABLE steps", "status", "any events of steps that refer"),
    ] {
        let world = World::new();
        let mut node = captured(&world);
        let rows = "INSERT INTO people (id) VALUES ('p1'); INSERT INTO walks VALUES (1, 'p1', 'far');
            INSERT INTO steps VALUES (1, 1, 'long')";
        execute(&node, rows);
        node.start().expect("daemon starts");
        await_published(&node, 3, s(30));
        execute(&node, migration);
        try_run(&node, command);
        let remains = assert_succeeds(&node, "--related")["remains"].to_string();
        assert!(remains.contains(expected), "{migration} {command}: {remains}");
    }
}
