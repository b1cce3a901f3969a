//! A stream that is restored from before an erasure: the daemon deletes the erased messages again, and no others.

use outboxd_lab::isolation::isolated_command;
use serde_json::{Value, json};

use super::{MARK, assert_erases, emit_in, erase, publish, stored};
use crate::support::{
    World, assert_no_problems, await_eq, await_i64, await_published, await_status, eventually, execute, has_problem, s,
    try_run,
};

fn back_up_store(world: &mut World) {
    world.nats.stop().expect("stop server");
    let paths = ["nats/store", "saved"].map(|name| world.path().join(name));
    assert!(isolated_command("cp").arg("-R").args(paths).status().expect("run cp").success());
    world.nats.restart().expect("start server");
}

fn restore_store(world: &mut World) {
    world.nats.stop().expect("stop server");
    let store = world.path().join("nats/store");
    std::fs::remove_dir_all(&store).expect("remove store");
    std::fs::rename(world.path().join("saved"), store).expect("put the store back");
    world.nats.restart().expect("start server");
}

fn await_stored(world: &World, expected: &[&str]) {
    eventually("the messages", s(60), || match stored(world) {
        messages if messages == expected => Ok(()),
        messages => Err(format!("{messages:?}")),
    });
}

#[test]
fn erased_messages_leave_a_restored_stream_and_later_events_of_the_id_stay() {
    let mut world = World::new();
    let mut shop = world.node("shop");
    let mut other = world.node("other");
    publish(&mut other, &["p1"]);
    publish(&mut shop, &["p1", "p1"]);
    back_up_store(&mut world);
    assert_erases(&shop, "", 2, 2);
    emit_in(&shop.database(), "p1");
    await_published(&shop, 1, s(60));
    restore_store(&mut world);
    await_stored(&world, &["other p1 1", "shop p1 3"]);
    await_eq("the audit entry", true, s(30), || try_run(&shop, "audit").stdout.contains("erase repeated"));
    assert_no_problems(&shop.status().expect("status"));
}

#[test]
fn old_erasure_is_repeated_if_another_message_has_the_sequence_of_the_sentinel() {
    const SENTINEL: &str =
        "SELECT coalesce(value ->> '$.sentinel.stream_seq', 0) FROM outboxd_meta WHERE key = 'erasure_check'";
    let mut world = World::new();
    let mut node = world.node("shop");
    publish(&mut node, &["p1"]);
    back_up_store(&mut world);
    assert_erases(&node, "", 1, 1);
    emit_in(&node.database(), "p2");
    await_published(&node, 1, s(60));
    node.stop(s(20)).expect("stopped");
    execute(&node, "UPDATE outboxd_audit SET at = datetime('now', '-30 days'); DELETE FROM outbox_events");
    node.start().expect("daemon starts");
    await_i64(&node.database(), SENTINEL, 2..=2, s(60));
    node.stop(s(20)).expect("stopped");
    restore_store(&mut world);
    publish(&mut world.node("other"), &["p1", "p1"]);
    node.start().expect("daemon starts");
    await_stored(&world, &["other p1 1", "other p1 2"]);
}

#[test]
fn deletion_stays_in_a_restored_stream_with_only_its_key() {
    for is_pruned in [false, true] {
        let mut world = World::new();
        let mut node = world.node("shop");
        execute(&node, "CREATE TABLE people (id TEXT PRIMARY KEY, note TEXT)");
        try_run(&node, "capture add people").ok().expect("captured");
        execute(&node, &format!("INSERT INTO people VALUES ('p1', '{MARK}'); DELETE FROM people"));
        node.start().expect("daemon starts");
        await_published(&node, 2, s(30));
        back_up_store(&mut world);
        assert_eq!(erase(&node, "").0, 0);
        await_published(&node, 1, s(60));
        node.stop(s(20)).expect("stopped");
        if is_pruned {
            execute(&node, "DELETE FROM outbox_events");
        }
        restore_store(&mut world);
        node.start().expect("daemon starts");
        await_eq("only the key", json!([{"id": "p1"}]), s(60), || {
            let messages = world.client().messages("EVENTS").expect("read stream");
            let data = |payload: &[u8]| serde_json::from_slice::<Value>(payload).expect("JSON")["data"].clone();
            messages.iter().map(|message| data(&message.payload)).collect::<Value>()
        });
    }
}

#[test]
fn deletion_does_not_follow_a_new_row_with_its_id() {
    let mut world = World::new();
    let mut node = world.node("shop");
    execute(&node, "CREATE TABLE people (id TEXT PRIMARY KEY, note TEXT)");
    try_run(&node, "capture add people").ok().expect("captured");
    execute(&node, &format!("INSERT INTO people VALUES ('p1', '{MARK}'); DELETE FROM people"));
    node.start().expect("daemon starts");
    await_published(&node, 2, s(30));
    back_up_store(&mut world);
    assert_eq!(erase(&node, "").0, 0);
    execute(&node, "INSERT INTO people VALUES ('p1', 'new')");
    await_published(&node, 2, s(60));
    node.stop(s(20)).expect("stopped");
    restore_store(&mut world);
    node.start().expect("daemon starts");
    eventually("only events without erased data", s(60), || {
        let messages = world.client().messages("EVENTS").expect("read stream");
        let bodies = Vec::from_iter(messages.iter().map(|message| String::from_utf8_lossy(&message.payload)));
        let is_done = !bodies.concat().contains(MARK) && bodies.last().is_some_and(|last| last.contains("\"new\""));
        if is_done { Ok(()) } else { Err(bodies.concat()) }
    });
    eventually("nothing to repair", s(60), || try_run(&node, "verify").ok());
}

#[test]
fn idle_tenant_is_checked_although_the_stream_has_lost_no_event() {
    let mut world = World::new();
    let mut node = world.bare_node("saas");
    node.unset("source").set("database.path", "{tenant}.db").write_config().expect("write config");
    for tenant in ["acme", "bolt"] {
        node.init(&["--tenant", tenant]).expect("db init");
        emit_in(&node.dir().join(format!("{tenant}.db")), "p1");
    }
    node.start().expect("daemon starts");
    await_eq("both messages", 2, s(30), || world.client().count("EVENTS").unwrap_or(0));
    back_up_store(&mut world);
    await_eq("the erasure", 0, s(30), || erase(&node, "--tenant acme").0);
    let of_bolt = stored(&world);
    assert_eq!(of_bolt.len(), 1);
    restore_store(&mut world);
    await_stored(&world, &[&of_bolt[0]]);
}

#[test]
fn messages_that_the_daemon_cannot_delete_are_reported_until_they_are_gone() {
    let users = r#"no_auth_user: admin, authorization { users: [{user: admin, password: a},
        {user: relay, password: a, permissions: {publish: {deny: ["$JS.API.STREAM.MSG.DELETE.>"]}}}] }"#;
    let mut world = World::with_server_config(users);
    let mut node = world.node("shop");
    std::fs::write(node.dir().join("password"), "a").expect("write file");
    node.set("nats.user", "relay").set("nats.password_file", "password");
    publish(&mut node, &["p1"]);
    node.set("nats.user", "admin").write_config().expect("write config");
    back_up_store(&mut world);
    assert_erases(&node, "", 1, 1);
    restore_store(&mut world);
    let status = await_status(&node, "the report", s(60), |status| has_problem(status, "erased_messages_returned"));
    assert_eq!(status["database"]["erased_messages_returned"]["aggregates"], json!(["people/p1"]));
    assert!(try_run(&node, "doctor").stdout.contains("--aggregate people/p1"));
    assert_erases(&node, "", 0, 1);
    await_status(&node, "its end", s(90), |status| !has_problem(status, "erased_messages_returned"));
}
