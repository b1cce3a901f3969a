//! `outboxd maintenance` for one tenant and for all of them.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::tenants::{FLAT, Tenants};
use outboxd_store::sqlite::connection::sidecar;

use super::commands::node_with;
use super::commands_with_daemon::await_published;
use super::removal::entries;
use crate::support::{World, assert_contains, await_status, execute, query_string, run_expecting, s};

/// Returns a daemon whose tenants have each published one row of the captured table `orders`.
fn started_with_a_row(world: &World, names: &[&str]) -> (Node, Tenants) {
    let (mut node, tenants) = node_with(world, FLAT, &[]);
    run_expecting(&node, &format!("--database {} capture add orders", tenants.template().display()), 0);
    node.start().expect("the daemon starts");
    for name in names {
        execute(&tenants.create(name).expect("created"), "INSERT INTO orders VALUES (71, 1)");
        await_published(&tenants, name, 1);
    }
    (node, tenants)
}

/// Starts a maintenance of all tenants whose command runs until its standard input is closed.
fn begin_maintenance(node: &Node) -> Child {
    let mut command = node.command(&["maintenance", "--drop-triggers", "--", "sh", "-c", "echo started; exec cat"]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("started");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("a pipe")).read_line(&mut line).expect("read");
    assert_eq!(line, "started\n");
    child
}

fn event_types(tenants: &Tenants, name: &str) -> String {
    let query = "SELECT group_concat(event_type || ' ' || aggregate_id, ', ' ORDER BY seq) FROM outbox_events";
    query_string(&tenants.path(name), query)
}

#[test]
fn next_tenant_inherits_nothing_from_a_file_that_was_removed_or_moved() {
    let world = World::new();
    let (node, tenants) = started_with_a_row(&world, &["removed", "moved", "reset"]);
    let path = |name| tenants.path(name).display().to_string();
    run_expecting(&node, &format!("maintenance --tenant removed -- rm {}", path("removed")), 0);
    run_expecting(&node, &format!("maintenance --tenant moved -- mv {} {}", path("moved"), path("target")), 0);
    run_expecting(
        &node,
        &format!("maintenance --tenant reset -- cp {} {}", tenants.template().display(), path("reset")),
        0,
    );
    for name in ["removed", "moved"] {
        assert_eq!(entries(&tenants, name), [""; 0]);
        tenants.create(name).expect("created");
    }
    for name in ["removed", "moved", "reset", "target"] {
        execute(&tenants.path(name), "INSERT INTO orders VALUES (5, 1)");
        let earlier = if name == "target" { "orders.created 71, " } else { "" };
        await_published(&tenants, name, 1 + i64::from(name == "target"));
        assert_eq!(event_types(&tenants, name), format!("{earlier}orders.created 5"));
    }
}

#[test]
fn wal_that_a_moved_file_needs_is_set_aside() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a"]);
    let reader = application::open(&tenants.path("a")).expect("opened");
    reader.execute_batch("BEGIN; SELECT * FROM orders").expect("read");
    let moved = node.dir().join("moved.db");
    let command = format!("maintenance --tenant a -- mv {} {}", tenants.path("a").display(), moved.display());
    let output = run_expecting(&node, &command, 0);
    drop(reader);
    let [kept] = &entries(&tenants, "a")[..] else { panic!("{:?}", entries(&tenants, "a")) };
    assert_contains(&output, &[kept, ".replaced-"]);
    std::fs::rename(tenants.root().join(kept), sidecar(&moved, "-wal")).expect("renamed");
    assert_eq!(query_string(&moved, "SELECT detail FROM outboxd_audit"), "started");
}

#[test]
fn one_command_migrates_creates_and_removes_tenants() {
    let world = World::new();
    let (node, tenants) = started_with_a_row(&world, &["a", "b", "removed"]);
    std::fs::write(tenants.path("damaged"), [b'x'; 8_192]).expect("written");
    let mut maintenance = begin_maintenance(&node);
    assert_eq!(node.state().expect("a status"), "maintenance");
    for command in ["maintenance -- true", "maintenance --tenant a -- true", "pause", "events list --tenant a"] {
        assert_contains(&run_expecting(&node, command, 69), &["closed for `outboxd maintenance`"]);
    }
    for name in ["a", "b"] {
        execute(&tenants.path(name), "PRAGMA locking_mode = EXCLUSIVE; UPDATE orders SET total = 2");
    }
    std::fs::remove_file(tenants.path("removed")).expect("removed");
    execute(&tenants.create("new").expect("created"), "INSERT INTO orders VALUES (1, 1)");
    run_expecting(&node, "db init --tenant empty", 0);
    assert_eq!(world.client().count("EVENTS").expect("counted"), 3);

    assert!(maintenance.wait().expect("ended").success());
    for name in ["a", "b"] {
        await_published(&tenants, name, 2);
        assert_eq!(event_types(&tenants, name), "orders.created 71, orders.snapshot 71");
    }
    await_published(&tenants, "new", 1);
    assert_eq!(entries(&tenants, "removed"), [""; 0]);
    await_status(&node, "five tenants", s(30), |status| {
        status["state"] == "running" && status["tenants"]["total"] == 5
    });
}

#[test]
fn daemon_finishes_a_maintenance_that_was_killed() {
    let world = World::new();
    let (node, tenants) = started_with_a_row(&world, &["a", "b"]);
    let mut maintenance = begin_maintenance(&node);
    execute(&tenants.path("a"), "DELETE FROM orders");
    maintenance.kill().expect("killed");
    maintenance.wait().expect("ended");
    await_published(&tenants, "a", 2);
    assert_eq!(event_types(&tenants, "a"), "orders.created 71, orders.deleted 71");
    execute(&tenants.path("b"), "INSERT INTO orders VALUES (5, 1)");
    await_published(&tenants, "b", 2);
}

#[test]
fn command_is_not_run_unless_every_tenant_is_prepared() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a", "newer"]);
    execute(&tenants.path("newer"), "UPDATE outboxd_meta SET value = 99 WHERE key = 'schema_version'");
    let marker = node.dir().join("ran");
    let output = run_expecting(&node, &format!("maintenance -- touch {}", marker.display()), 1);
    assert_contains(&output, &["tenant newer", "the command was not run"]);
    assert!(!marker.exists() && entries(&tenants, "a.db.outboxd.baseline").is_empty());
}

#[test]
fn many_files_need_few_descriptors() {
    let world = World::new();
    let (mut node, tenants) = node_with(&world, FLAT, &[]);
    tenants.create_many(150).expect("created");
    node.limit_descriptors(128);
    let output = run_expecting(&node, "maintenance -- false", 1);
    assert_eq!(output, "150 tenants: 150 prepared\n150 tenants: 150 finished\n");
}

#[test]
fn command_gets_complete_files_if_checkpoints_are_off() {
    let world = World::new();
    let (mut node, tenants) = node_with(&world, FLAT, &["a", "b"]);
    node.set("database.checkpoint", "off").write_config().expect("written");
    for (name, selection) in [("a", "--tenant a "), ("b", "")] {
        let copy = node.dir().join(format!("{name}.copy"));
        run_expecting(
            &node,
            &format!("maintenance {selection}-- cp {} {}", tenants.path(name).display(), copy.display()),
            0,
        );
        let last = "SELECT detail FROM outboxd_audit ORDER BY id DESC";
        assert_eq!(query_string(&copy, last), "started");
    }
}

#[test]
fn file_that_was_damaged_fails_only_that_maintenance() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a", "b"]);
    let garbage = node.dir().join("garbage");
    std::fs::write(&garbage, [b'x'; 8_192]).expect("written");
    let damage = format!("maintenance -- cp {} {}", garbage.display(), tenants.path("a").display());
    assert_contains(&run_expecting(&node, &damage, 1), &["tenant a", "db restore"]);
    assert_contains(&run_expecting(&node, "maintenance -- true", 0), &["not a SQLite database"]);
}

#[test]
fn tenant_is_not_removed_before_its_maintenance_is_finished() {
    let world = World::new();
    let (node, tenants) = node_with(&world, FLAT, &["a", "b"]);
    let mut maintenance = begin_maintenance(&node);
    run_expecting(&node, "tenants remove a --yes --force", 69);
    maintenance.kill().expect("killed");
    maintenance.wait().expect("ended");
    assert_contains(&run_expecting(&node, "tenants remove a --yes", 1), &["unfinished maintenance", "--force"]);
    run_expecting(&node, "maintenance --tenant a -- true", 0);
    run_expecting(&node, "tenants remove a --yes", 0);
    run_expecting(&node, "tenants remove b --yes --force", 0);
    assert!(entries(&tenants, "a").is_empty() && entries(&tenants, "b").is_empty());
}
