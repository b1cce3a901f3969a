//! The command line for tenants, beside the daemon that serves them.

use outboxd_lab::application::EventGenerator;
use outboxd_lab::node::Node;
use outboxd_lab::tenants::{FLAT, Tenants};
use serde_json::json;

use super::commands::{column, commit, expect_json, node_with};
use crate::support::doctor::DoctorReport;
use crate::support::{World, assert_contains, await_outbox, await_status, execute, query_string, run_expecting, s};

pub(super) fn await_published(tenants: &Tenants, name: &str, expected: i64) {
    await_outbox(&tenants.path(name), "published", expected..=expected, s(30));
}

fn source(tenants: &Tenants, name: &str) -> String {
    query_string(&tenants.path(name), "SELECT value FROM outboxd_meta WHERE key = 'source'")
}

fn started_with(world: &World, names: &[&str]) -> (Node, Tenants) {
    let (mut node, tenants) = node_with(world, FLAT, names);
    node.start().expect("the daemon starts");
    (node, tenants)
}

#[test]
fn daemon_obeys_changes_to_the_files() {
    let world = World::new();
    let (node, tenants) = started_with(&world, &["a", "b"]);
    assert_contains(&run_expecting(&node, "pause", 0), &["created later", "2 tenants: 2 paused"]);
    run_expecting(&node, "db init --tenant later", 0);
    for name in ["a", "b", "later"] {
        commit(&world, &tenants, name, &mut EventGenerator::new(name, 1), 2);
    }
    await_published(&tenants, "later", 2);
    run_expecting(&node, "resume --tenant a", 0);
    await_published(&tenants, "a", 2);
    await_status(&node, "only b has events", s(30), |status| status["outbox"]["pending"] == 2);
    let status = expect_json(&node, "status --tenant b", 0);
    assert_eq!(
        json!([status["state"], status["tenant"]["name"], status["outbox"]["pending"]]),
        json!(["paused", "b", 2])
    );
    assert_eq!(column(&expect_json(&node, "tenants", 0), "name"), ["b", "a", "later"]);
    run_expecting(&node, "reload --tenant a", 0);

    let replay = "events replay --tenant a --from 1d --as-new-msg-id --subject events.a.>";
    assert_eq!(column(&expect_json(&node, replay, 0), "state"), ["pending"; 2]);
    await_published(&tenants, "a", 2);
    execute(&tenants.path("a"), "INSERT INTO orders VALUES (1, 1), (2, 2), (3, 3)");
    run_expecting(&node, "capture add orders --tenant a", 0);
    run_expecting(&node, "capture backfill orders --tenant a", 0);
    run_expecting(&node, "maintenance --tenant a -- true", 0);
    await_published(&tenants, "a", 5);
    run_expecting(&node, "resume", 0);
    await_published(&tenants, "b", 2);
    assert_eq!(world.client().count("EVENTS").expect("counted"), 11);
}

#[test]
fn copy_is_held_until_it_gets_a_new_source() {
    let world = World::new();
    let (mut node, tenants) = started_with(&world, &["original"]);
    commit(&world, &tenants, "original", &mut EventGenerator::new("o", 1), 2);
    await_published(&tenants, "original", 2);
    node.stop(s(20)).expect("stopped");
    std::fs::copy(tenants.path("original"), tenants.path("copy")).expect("copied");
    commit(&world, &tenants, "copy", &mut EventGenerator::new("c", 1), 1);
    let fix = "outboxd db new-source --tenant copy";
    DoctorReport::run(&node).assert_finding("source", "fail", "as tenant original", fix);
    assert_contains(&run_expecting(&node, "status", 0), &[fix]);

    node.start().expect("the daemon starts");
    await_status(&node, "the copy is held", s(30), |status| status["tenants"]["duplicates"] == 1);
    run_expecting(&node, "db new-source --tenant copy", 0);
    await_published(&tenants, "copy", 3);
    assert_ne!(source(&tenants, "copy"), source(&tenants, "original"));
    assert_contains(&run_expecting(&node, "audit --tenant copy", 0), &["new source"]);
}

#[test]
fn restore_and_uninstall_concern_one_tenant() {
    let world = World::new();
    let (node, tenants) = started_with(&world, &["a", "b"]);
    // This backup still has the template's source.
    std::fs::copy(tenants.template(), node.dir().join("first.db")).expect("copied");
    let mut events = EventGenerator::new("a", 1);
    commit(&world, &tenants, "a", &mut events, 2);
    await_published(&tenants, "a", 2);
    run_expecting(&node, "db backup second.db --tenant a", 0);
    commit(&world, &tenants, "a", &mut events, 1);
    await_published(&tenants, "a", 3);
    let before = source(&tenants, "a");
    for (backup, lost) in [("second.db", "has 1 event from"), ("first.db", "has 3 events from")] {
        assert_contains(&run_expecting(&node, &format!("db restore {backup} --tenant a"), 0), &[lost]);
        assert_eq!(source(&tenants, "a"), before);
        // The replaced file is named after the second in which it was replaced.
        let kept = std::fs::read_dir(tenants.root()).expect("listed").map(|entry| entry.expect("an entry").path());
        kept.filter(|path| path.to_string_lossy().contains(".replaced-"))
            .for_each(|path| std::fs::remove_file(path).expect("removed"));
    }
    commit(&world, &tenants, "a", &mut EventGenerator::new("after", 1), 1);
    await_published(&tenants, "a", 1);

    run_expecting(&node, "db uninstall --yes --tenant a", 0);
    await_status(&node, "the file is left alone", s(30), |status| status["tenants"]["uninitialized"] == 1);
    commit(&world, &tenants, "b", &mut EventGenerator::new("b", 1), 1);
    await_published(&tenants, "b", 1);
}

#[test]
fn verify_reads_the_stream_once_for_all_tenants() {
    const TENANTS: usize = 12;
    const EVENTS: usize = 4;
    let world = World::new();
    let (mut node, tenants) = node_with(&world, FLAT, &[]);
    let names = tenants.create_many(TENANTS).expect("created");
    let mut generators: Vec<_> = names.iter().map(|name| EventGenerator::new(name, 1)).collect();
    node.start().expect("the daemon starts");
    // The events of each tenant are spread over the whole stream.
    for round in 1..=EVENTS {
        names.iter().zip(&mut generators).for_each(|(name, events)| commit(&world, &tenants, name, events, 1));
        names.iter().for_each(|name| await_published(&tenants, name, round as i64));
    }
    node.stop(s(20)).expect("stopped");
    assert_contains(&run_expecting(&node, "verify", 0), &["48 are in the stream", "12 tenants: 12 verified"]);

    let client = world.client();
    let stream = client.stream("EVENTS").expect("the stream");
    for sequence in 1..=TENANTS as u64 {
        client.block_on(stream.delete_message(sequence)).expect("deleted");
    }
    node.set("nats.inbox_prefix", "REPLIES").write_config().expect("written");
    let replies = client.subscribe("REPLIES.>").expect("subscribed");
    let report = expect_json(&node, "verify", 3);
    assert_eq!(json!([report["checked"], report["missing"]]), json!([TENANTS * EVENTS, TENANTS]));
    let mut sorted = names.clone();
    sorted.sort();
    assert_eq!(column(&report["rows"], "tenant"), sorted);
    // This response arrives after the replies that the server has queued for this connection.
    client.count("EVENTS").expect("counted");
    assert!((TENANTS * EVENTS..TENANTS * TENANTS * EVENTS / 2).contains(&replies.count()), "{}", replies.count());

    assert_eq!(expect_json(&node, "verify --repair", 3)["repaired"], TENANTS);
    node.start().expect("the daemon starts");
    names.iter().for_each(|name| await_published(&tenants, name, EVENTS as i64));
    run_expecting(&node, "verify", 0);
    assert_eq!(expect_json(&node, "verify --tenant t3", 0)["held"], EVENTS);
}
