//! Runs an executable through a fixed scenario, and saves its database and its JetStream store as a fixture.
//!
//! The scenario uses only what every release understands.

use std::path::{Path, PathBuf};
use std::process::Command;

use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::node::Node;
use outboxd_lab::server::ServerOptions;
use serde_json::json;

use super::await_rows;
use crate::support::{World, executable, execute, query_column, run};

const SERVER_CONFIG: &str = "max_payload: 64KB\n";

/// Publishes an event from another source. The colon in that source is escaped in the dedupe keys of some releases only.
pub(super) fn publish(world: &World, id: &str, event_type: &str, asset: Option<(i64, &str)>) {
    let (version, name) = asset.unwrap_or((1, ""));
    let envelope = json!({
        "event_id": id, "event_type": event_type, "schema_version": 1, "aggregate_type": "remote",
        "aggregate_id": if asset.is_some() { "pump" } else { id }, "aggregate_version": version,
        "occurred_at": "2026-12-01T12:00:00Z", "data": {"name": name, "material": "S45C"},
    });
    let headers = [("ce-id", id), ("ce-source", "far:away"), ("ce-type", event_type)];
    world.client().publish("events.remote", &headers, envelope.to_string().as_bytes()).expect("published");
}

/// Applies the settings that all recordings share. Retention must be off, because the fixtures age.
pub(super) fn configured(mut node: Node) -> Node {
    node.set("http.listen", "127.0.0.1:0").set("log.format", "text");
    for class in ["published", "processed", "inbox", "audit"] {
        node.set(&format!("retention.{class}"), "0s");
    }
    node
}

pub(super) fn stream_node(world: &World, executable: &Path, name: &str) -> Node {
    configured(Node::new(executable, world.path(), name, &world.nats.url()).expect("a node"))
}

/// Returns every value in these tables.
pub(super) fn dump(database: &Path, tables: &[&str]) -> Vec<String> {
    let dump_table = |table: &&str| {
        let columns =
            query_column(database, &format!("SELECT 'quote(' || name || ')' FROM pragma_table_info('{table}')"));
        query_column(database, &format!("SELECT json_array({}) FROM {table}", columns.join(", ")))
    };
    tables.iter().flat_map(dump_table).collect()
}

fn node(world: &World, executable: &Path) -> Node {
    let mut node = stream_node(world, executable, "shop");
    node.set("inbox.max_deliver", 1).set("inbox.ack_wait", "2s");
    node.add_handler("remote.*", "sql", "INSERT INTO effects VALUES (:event_id)");
    node.add_handler("late.*", "sql", "INSERT INTO late VALUES (:event_id)");
    node.add_handler("asset.*", "assets", "");
    node.write_config().expect("config.toml");
    node
}

fn insert(node: &Node, events: &[NewEvent]) {
    application::insert_all(&mut application::open(&node.database()).expect("open"), events).expect("inserted");
}

fn tar(arguments: &[&str], archive: &Path, directory: &Path) {
    let mut tar = Command::new("tar");
    let output = tar.arg("-zf").arg(archive).arg("-C").arg(directory).args(arguments).output().expect("tar");
    assert!(output.status.success(), "{output:?}");
}

/// Returns the executable to record and the path of its fixture: this build and a file in `dir`, unless `regenerate`
/// names others. `part` is empty for the main scenario.
pub(super) fn recording_target(dir: &Path, part: &str) -> (PathBuf, PathBuf) {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let mut fixture = variable("OUTBOXD_RECORD_TO").unwrap_or_else(|| dir.join("current")).into_os_string();
    if !part.is_empty() {
        fixture.push(format!("-{part}"));
    }
    (variable("OUTBOXD_RECORD_EXECUTABLE").unwrap_or_else(executable), fixture.into())
}

/// Writes the `members` of `directory` to `FIXTURE.tar.gz`.
pub(super) fn save(fixture: &Path, directory: &Path, members: &[&str]) {
    tar(&[&["-c", "--owner=0", "--group=0"], members].concat(), &fixture.with_extension("tar.gz"), directory);
}

pub(super) fn extract(fixture: &Path, directory: &Path) {
    tar(&["-x", "--no-same-owner"], &fixture.with_extension("tar.gz"), directory);
}

pub(super) fn record(executable: &Path, fixture: &Path) {
    let mut world = World::with_server_config(SERVER_CONFIG);
    let mut node = node(&world, executable);
    let default_config = run(&node, "config default");
    let inbox_keys = default_config.split("\n[").find(|section| section.starts_with("inbox]")).expect("the section");
    // The first release has no such key, and lets every event pass a dead letter.
    if inbox_keys.contains("on_failed") {
        node.set("inbox.on_failed", "skip").write_config().expect("config.toml");
    }
    run(&node, "db init --example");
    run(&node, "db migrate --compat debezium");
    execute(
        &node,
        "CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT); CREATE TABLE customers (id INTEGER PRIMARY KEY);
         CREATE TABLE effects (id TEXT); CREATE TABLE late (id TEXT); CREATE TABLE spare (id INTEGER PRIMARY KEY);
         CREATE TRIGGER reject_old BEFORE INSERT ON assets WHEN NEW.name = 'old' BEGIN SELECT RAISE(ABORT, 'rejected'); END",
    );
    run(&node, "capture add orders --type order");
    run(&node, "capture add customers");
    node.start().expect("daemon starts");

    execute(&node, "INSERT INTO orders VALUES (1, 'placed'); INSERT INTO customers VALUES (1)");
    run(&node, "asset create valve --name Valve --material S45C");
    insert(
        &node,
        &[NewEvent::asset("too-large", "big", 1, &"x".repeat(70_000)), NewEvent::asset("blocked", "big", 2, "")],
    );
    await_rows(
        &node,
        "SELECT status FROM outbox_events",
        &["published", "published", "published", "failed", "pending"],
    );

    for id in ["r0", "r1", "r2"] {
        publish(&world, id, "remote.seen", None);
    }
    publish(&world, "pump-old", "asset.updated", Some((1, "old")));
    await_rows(&node, "SELECT event_id FROM inbox_events", &["pump-old"]);
    publish(&world, "pump-new", "asset.updated", Some((2, "new")));
    // The handler's table is missing for this event, so the next two are acknowledged out of order.
    execute(&node, "DROP TABLE late");
    publish(&world, "waits", "late.seen", None);
    world.client().publish("events.junk", &[], b"junk").expect("published");
    publish(&world, "r3", "remote.seen", None);
    await_rows(&node, "SELECT id FROM effects", &["r0", "r1", "r2", "r3"]);
    execute(&node, "DROP TRIGGER reject_old");
    // After a change of the schema, the daemon needs the server before it leases again.
    insert(&node, &[NewEvent::asset("after-migration", "e", 1, "")]);
    await_rows(&node, "SELECT status FROM outbox_events WHERE event_id = 'after-migration'", &["published"]);

    // The daemon is killed with events in flight.
    world.nats.freeze().expect("frozen");
    insert(&node, &[NewEvent::asset("in-flight-1", "a", 1, ""), NewEvent::asset("in-flight-2", "b", 1, "")]);
    await_rows(&node, "SELECT DISTINCT 'leased' FROM outboxd_leases", &["leased"]);
    node.kill().expect("killed");
    world.nats.thaw().expect("thawed");
    execute(
        &node,
        "INSERT INTO outbox VALUES ('debezium', 'asset', 'c', 'asset.created', '{}');
         INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type, schema_version,
             payload_json, available_at) VALUES ('scheduled', 'asset', 'd', 1, 'asset.created', 1, '{}', '2099-01-01T10:00:00+01:00');
         ALTER TABLE customers ADD COLUMN password TEXT;
         PRAGMA secure_delete = ON; UPDATE outboxd_audit SET target = 'app.db' WHERE verb = 'db migrate';
         PRAGMA wal_checkpoint(TRUNCATE)",
    );
    world.nats.stop().expect("stopped");

    std::fs::write(node.dir().join("default.toml"), default_config).expect("written");
    save(fixture, world.path(), &["shop/app.db", "shop/default.toml", "nats/store"]);
}

/// Unpacks a fixture. The server runs on its store, and the node, which uses this build's executable, is not started.
pub(super) fn unpack(fixture: &Path) -> (World, Node) {
    let world =
        World::with_setup(ServerOptions { extra: SERVER_CONFIG.into(), ..ServerOptions::default() }, |server_dir| {
            extract(fixture, server_dir.parent().expect("a parent"));
        });
    let node = node(&world, &executable());
    (world, node)
}
