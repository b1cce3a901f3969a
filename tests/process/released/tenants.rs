//! The files of tenants as a release has left them, and a database with a copy of their tables.

use std::path::{Path, PathBuf};

use outboxd_capture::inline::backfill::missed;
use outboxd_lab::application;
use outboxd_lab::node::Node;
use outboxd_lab::receiver::{Receiver, Request};
use outboxd_lab::server::ServerOptions;

use super::scenario;
use super::{assert_recording_continues, await_rows, recordings};
use crate::support::webhooks::TIMEOUT;
use crate::support::{World, eventually, executable, execute, query_column, run, try_run_json};

const PART: &str = "tenants";
const TENANTS: [&str; 2] = ["acme", "globex"];

const COPY: &str = "SELECT tenant || ' ' || id || ' ' || email FROM users ORDER BY 1";
const WAITING: &str = "SELECT subject FROM outboxd_inbox_waiting ORDER BY 1";

/// A displaced row, and an event whose table the copy lacks.
const RECORDED_WAITING: [&str; 2] = ["events.acme.notes.1.created", "events.acme.users.2.created"];

/// A daemon that serves the tenants, and a hub that copies their tables.
struct Fleet {
    node: Node,
    hub: Node,
    receiver: Receiver,
}

impl Fleet {
    fn new(world: &World, executable: &Path) -> Self {
        let [mut node, mut hub] = ["fleet", "hub"].map(|name| scenario::stream_node(world, executable, name));
        let receiver = Receiver::start().expect("a receiver");
        node.unset("source").set("database.path", "tenants/{tenant}.db").add_webhook("crm", &receiver.url());
        node.write_config().expect("config.toml");
        let handler = "event_type = '*'\napply = 'table'\nsource_column = 'tenant'".parse().expect("TOML");
        hub.set("relay.enabled", false).set("inbox.enabled", true);
        hub.set("inbox.handler", vec![toml::Value::Table(handler)]).write_config().expect("config.toml");
        Self { node, hub, receiver }
    }

    fn file(&self, tenant: &str) -> PathBuf {
        self.node.dir().join(format!("tenants/{tenant}.db"))
    }

    fn write(&self, tenant: &str, statements: &str) {
        execute(&self.file(tenant), statements);
    }

    fn sources(&self) -> [String; 2] {
        const SQL: &str = "SELECT value FROM outboxd_meta WHERE key = 'source'";
        TENANTS.map(|tenant| query_column(&self.file(tenant), SQL).remove(0))
    }
}

fn record(executable: &Path, fixture: &Path) {
    let mut world = World::new();
    let mut fleet = Fleet::new(&world, executable);
    std::fs::create_dir(fleet.node.dir().join("tenants")).expect("created");
    for tenant in TENANTS {
        run(&fleet.node, &format!("db init --tenant {tenant}"));
        fleet.write(
            tenant,
            "CREATE TABLE users (id INTEGER PRIMARY KEY, email TEXT UNIQUE);
             CREATE TABLE notes (id INTEGER PRIMARY KEY)",
        );
    }
    run(&fleet.node, "capture add users");
    run(&fleet.node, "capture add notes");
    run(&fleet.hub, "db init");
    execute(
        &fleet.hub,
        "CREATE TABLE users (tenant TEXT, id INTEGER, email TEXT, PRIMARY KEY (tenant, id), UNIQUE (tenant, email));
         INSERT INTO users VALUES ('acme', 99, 'taken')",
    );
    fleet.node.start().expect("daemon starts");
    fleet.write("acme", "INSERT INTO users VALUES (1, 'a'), (2, 'taken'); INSERT INTO notes VALUES (1)");
    fleet.write("globex", "INSERT INTO users VALUES (1, 'g')");
    fleet.receiver.wait_for_accepted(4, TIMEOUT).expect("delivered");
    fleet.hub.start().expect("daemon starts");
    await_rows(&fleet.hub, COPY, &["acme 1 a", "acme 99 taken", "globex 1 g"]);
    await_rows(&fleet.hub, WAITING, &RECORDED_WAITING);
    run(&fleet.node, "pause --tenant globex");
    fleet.hub.stop(TIMEOUT).expect("stopped");
    fleet.node.stop(TIMEOUT).expect("stopped");
    world.nats.stop().expect("stopped");

    for tenant in TENANTS {
        fleet.write(tenant, "UPDATE users SET email = 'pending' WHERE id = 1; PRAGMA wal_checkpoint(TRUNCATE)");
    }
    // A table that is rebuilt loses its triggers, which leaves a record of missed changes.
    execute(&fleet.hub, "CREATE TABLE stock (id INTEGER PRIMARY KEY)");
    run(&fleet.hub, "capture add stock");
    execute(&fleet.hub, "DROP TABLE stock; CREATE TABLE stock (id INTEGER PRIMARY KEY)");
    run(&fleet.hub, "capture refresh");
    execute(&fleet.hub, "PRAGMA wal_checkpoint(TRUNCATE)");
    scenario::save(fixture, world.path(), &["fleet/tenants", "hub/app.db", "nats/store"]);
}

fn assert_continues(fixture: &Path) {
    let world = World::with_setup(ServerOptions::default(), |server_dir| {
        scenario::extract(fixture, server_dir.parent().expect("a parent"));
    });
    let mut fleet = Fleet::new(&world, &executable());
    let stored = |fleet: &Fleet| {
        let tables = ["outbox_events", "outboxd_versions", "outboxd_captures", "outboxd_webhooks", "users"];
        let copy = scenario::dump(&fleet.hub.database(), &["outboxd_inbox_waiting", "processed_events", "users"]);
        (TENANTS.map(|tenant| scenario::dump(&fleet.file(tenant), &tables)), copy)
    };
    let before = stored(&fleet);
    let sources = fleet.sources();
    for node in [&fleet.node, &fleet.hub] {
        run(node, "db migrate");
        run(node, "db check");
    }
    assert_eq!(stored(&fleet), before);
    assert_eq!(query_column(&fleet.hub, WAITING), RECORDED_WAITING);
    let missed = missed::list(&application::open(&fleet.hub.database()).expect("open"));
    assert_eq!(missed.expect("readable").len(), 1);

    // Only the tenant that is not paused publishes its pending event.
    fleet.node.start().expect("daemon starts");
    fleet.hub.start().expect("daemon starts");
    await_rows(&fleet.hub, COPY, &["acme 1 pending", "acme 99 taken", "globex 1 g"]);
    eventually("the pause", TIMEOUT, || match try_run_json(&fleet.node, "tenants") {
        tenants if tenants[0]["name"] == "globex" && tenants[0]["problem"] == "paused" => Ok(()),
        tenants => Err(tenants),
    });
    run(&fleet.node, "resume --tenant globex");

    // The displaced row returns, and the waiting event is applied.
    execute(&fleet.hub, "DELETE FROM users WHERE id = 99; CREATE TABLE notes (tenant, id, PRIMARY KEY (tenant, id))");
    await_rows(&fleet.hub, COPY, &["acme 1 pending", "acme 2 taken", "globex 1 pending"]);
    await_rows(&fleet.hub, "SELECT tenant || ' ' || id FROM notes", &["acme 1"]);
    await_rows(&fleet.hub, WAITING, &[]);

    // Sources and versions continue, and nothing is sent twice.
    let posted = fleet.receiver.wait_for_accepted(2, TIMEOUT).expect("delivered");
    let identity = |request: &Request| {
        ["outboxd-tenant", "ce-source", "outboxd-aggregate-version"].map(|name| request.header(name)).join(" ")
    };
    let mut posted: Vec<String> = posted.iter().map(identity).collect();
    posted.sort_unstable();
    assert_eq!(posted, [format!("acme {} 2", sources[0]), format!("globex {} 2", sources[1])]);
    assert_eq!(world.client().messages("EVENTS").expect("the stream").len(), 6);
    assert_eq!(fleet.sources(), sources);
}

#[test]
fn tenants_and_their_copy_continue_where_each_release_stopped() {
    recordings(PART).for_each(|fixture| assert_continues(&fixture));
}

#[test]
fn recording_can_be_continued() {
    assert_recording_continues(PART, record, assert_continues);
}
