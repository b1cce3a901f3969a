//! An external capture as a release has left it, with unread changes and row hashes, and a copy with row versions.

use std::path::{Path, PathBuf};

use outboxd_lab::node::Node;
use outboxd_lab::server::ServerOptions;
use serde_json::Value;

use super::scenario;
use super::{assert_recording_continues, await_rows, recordings};
use crate::support::webhooks::TIMEOUT;
use crate::support::{World, await_status, executable, execute, query_column, run};

pub(super) const PART: &str = "external";

const USERS: &str = "SELECT id || ' ' || email FROM users ORDER BY id";
const TRIGGERS: &str = "SELECT rowid || ' ' || sql FROM sqlite_master WHERE type = 'trigger'";
const PUBLISHED: &str = "SELECT event_type || ' ' || aggregate_id || ' ' || aggregate_version FROM outbox_events
    WHERE status = 'published' ORDER BY aggregate_id, aggregate_version";

/// A daemon that captures an application's file, and a hub that copies its table.
struct Shop {
    node: Node,
    hub: Node,
}

impl Shop {
    fn new(world: &World, executable: &Path) -> Self {
        let [mut node, mut hub] = ["shop", "hub"].map(|name| scenario::stream_node(world, executable, name));
        node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["*"]);
        node.write_config().expect("config.toml");
        let handler = "event_type = '*'\napply = 'table'".parse().expect("TOML");
        hub.set("relay.enabled", false).set("inbox.enabled", true);
        hub.set("inbox.handler", vec![toml::Value::Table(handler)]).write_config().expect("config.toml");
        Self { node, hub }
    }

    fn outbox(&self) -> PathBuf {
        self.node.dir().join("outboxd.db")
    }

    fn write_outbox(&self, statements: &str) {
        execute(&self.outbox(), statements);
    }

    /// Waits until the daemon has nothing left to do, and has published this many events.
    fn await_idle(&self, events: usize) {
        await_status(&self.node, "the daemon to be idle", TIMEOUT, |status| {
            let capture = &status["capture"];
            capture["external"]["tables"] == 1
                && capture["external"]["comparing"].as_array().is_some_and(Vec::is_empty)
                && capture["log"]["unread"] == 0
                && status["outbox"]["pending"] == 0
                && query_column(&self.outbox(), PUBLISHED).len() >= events
        });
    }

    /// Returns everything that the capture and the copy have stored.
    fn stored(&self) -> [Vec<String>; 3] {
        let outbox = ["outbox_events", "outboxd_log_captures", "outboxd_log_layouts", "outboxd_log_rows"];
        [
            scenario::dump(&self.node.database(), &["outboxd_changes", "users"]),
            scenario::dump(&self.outbox(), &outbox),
            scenario::dump(&self.hub.database(), &["outboxd_copy_tables", "outboxd_copy_rows", "users"]),
        ]
    }
}

/// Both files record each other's path. Without this, they would look as if they had been moved.
pub(super) fn adopt_directory(node: &Node, outbox: &Path) {
    const SOURCE: &str = "SELECT value ->> 'path' FROM outboxd_meta WHERE key = 'capture source'";
    let recorded = PathBuf::from(query_column(outbox, SOURCE).remove(0));
    let current = node.dir().canonicalize().expect("the directory");
    let paths = format!("'{}', '{}'", recorded.parent().expect("a parent").display(), current.display());
    let update = format!("UPDATE outboxd_meta SET value = replace(value, {paths}) WHERE key = 'capture source'");
    execute(outbox, &update);
    execute(node, &format!("UPDATE outboxd_changes SET v1 = replace(v1, {paths}) WHERE op = 0"));
}

fn record(executable: &Path, fixture: &Path) {
    let mut world = World::new();
    let mut shop = Shop::new(&world, executable);
    let table = "CREATE TABLE users (id INTEGER PRIMARY KEY, email TEXT, score REAL, photo BLOB)";
    std::fs::write(shop.node.database(), "").expect("created");
    execute(&shop.node, &format!("{table}; CREATE UNIQUE INDEX by_email ON users (lower(email)) WHERE email <> ''"));
    run(&shop.hub, "db init");
    execute(&shop.hub, table);
    shop.node.start().expect("daemon starts");
    shop.await_idle(0);
    execute(
        &shop.node,
        "INSERT INTO users VALUES (1, 'a', 0.1, x'00ff'), (2, 'b', NULL, NULL), (3, 'c', 3, NULL), (4, 'd', 4, NULL);
         UPDATE users SET email = 'a2' WHERE id = 1",
    );
    shop.await_idle(5);
    shop.hub.start().expect("daemon starts");
    await_rows(&shop.hub, USERS, &["1 a2", "2 b", "3 c", "4 d"]);
    shop.hub.stop(TIMEOUT).expect("stopped");

    // The copy has yet to receive this event.
    execute(&shop.node, "UPDATE users SET email = 'b2' WHERE id = 2");
    shop.await_idle(6);
    shop.node.stop(TIMEOUT).expect("stopped");
    world.nats.stop().expect("stopped");

    // These changes stay unread. Row 5 displaces row 3.
    execute(
        &shop.node,
        "INSERT OR REPLACE INTO users (id, email) VALUES (5, 'C'); UPDATE users SET email = 'b3' WHERE id = 2;
         INSERT INTO users (id, email) VALUES (6, 'f'); DELETE FROM users WHERE id = 6;
         PRAGMA wal_checkpoint(TRUNCATE)",
    );
    shop.write_outbox("PRAGMA wal_checkpoint(TRUNCATE)");
    execute(&shop.hub, "PRAGMA wal_checkpoint(TRUNCATE)");
    scenario::save(fixture, world.path(), &["shop/app.db", "shop/outboxd.db", "hub/app.db", "nats/store"]);
}

/// Publishes the first event of row 1 again under another id, which only the row's version can reject.
fn publish_outdated_event(world: &World, shop: &Shop) {
    const FIRST: &str = "SELECT json_set(payload_json, '$.event_id', 'outdated') FROM outbox_events WHERE seq = 1";
    let payload = query_column(&shop.outbox(), FIRST).remove(0);
    let event: Value = serde_json::from_str(&payload).expect("JSON");
    assert_eq!(event["data"]["email"], "a");
    let headers = [("ce-id", "outdated"), ("ce-source", "shop"), ("ce-type", "users.created")];
    world.client().publish("events.users.1.created", &headers, payload.as_bytes()).expect("published");
}

fn assert_continues(fixture: &Path) {
    let world = World::with_setup(ServerOptions::default(), |server_dir| {
        scenario::extract(fixture, server_dir.parent().expect("a parent"));
    });
    let mut shop = Shop::new(&world, &executable());
    adopt_directory(&shop.node, &shop.outbox());
    let before = shop.stored();
    let triggers = query_column(&shop.node, TRIGGERS);
    for node in [&shop.node, &shop.hub] {
        run(node, "db migrate");
        run(node, "db check");
    }
    assert_eq!(shop.stored(), before);

    // Each unread change gets one event. A comparison would not find those of row 6.
    let mut expected = vec![
        "users.created 1 1",
        "users.updated 1 2",
        "users.created 2 1",
        "users.updated 2 2",
        "users.updated 2 3",
        "users.created 3 1",
        "users.deleted 3 2",
        "users.created 4 1",
        "users.created 5 1",
        "users.created 6 1",
        "users.deleted 6 2",
    ];
    shop.node.start().expect("daemon starts");
    shop.await_idle(expected.len());
    assert_eq!(query_column(&shop.outbox(), PUBLISHED), expected);
    assert_eq!(query_column(&shop.node, TRIGGERS), triggers, "an upgrade reinstalls no trigger");
    shop.node.stop(TIMEOUT).expect("stopped");
    assert_eq!(world.client().messages("EVENTS").expect("the stream").len(), expected.len());
    publish_outdated_event(&world, &shop);

    // After a gap, the recorded hashes show that row 4 has changed and row 1 has not.
    execute(&shop.node, "DROP TRIGGER outboxd_log_update_users; UPDATE users SET email = 'd2' WHERE id = 4");
    expected.insert(8, "users.updated 4 2");
    shop.node.start().expect("daemon starts");
    shop.await_idle(expected.len());
    assert_eq!(query_column(&shop.outbox(), PUBLISHED), expected);

    shop.hub.start().expect("daemon starts");
    await_rows(&shop.hub, USERS, &["1 a2", "2 b3", "4 d2", "5 C"]);
    await_status(&shop.hub, "one outdated event and no duplicate", TIMEOUT, |status| {
        let inbox = &status["inbox"];
        inbox["stale"] == 1 && inbox["duplicates"] == 0 && inbox["dead"] == 0
    });
    let values = |node: &Node| scenario::dump(&node.database(), &["users"]);
    assert_eq!(values(&shop.hub), values(&shop.node));
}

#[test]
fn external_capture_and_its_copy_continue_where_each_release_stopped() {
    recordings(PART).for_each(|fixture| assert_continues(&fixture));
}

#[test]
fn recording_can_be_continued() {
    assert_recording_continues(PART, record, assert_continues);
}
