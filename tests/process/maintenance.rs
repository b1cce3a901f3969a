//! `outboxd maintenance` with running daemons. Row reconciliation is tested in `outboxd-admin`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::os::unix::net::UnixDatagram;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::process::Process;
use rusqlite::Connection;
use rustix::process::Signal;
use serde_json::Value;

use super::support::{
    World, assert_delivered, await_eq, await_in, await_published, await_status, eventually, http_get, processed_count,
    query_i64, run_args, s, standby_node,
};

/// A Prisma-style migration, which takes an exclusive lock and rebuilds the table.
const MIGRATION: &str = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA foreign_keys = OFF; BEGIN;
    CREATE TABLE new_orders (id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, state TEXT NOT NULL);
    INSERT INTO new_orders SELECT id, iif(id = 3, 'paid', state) FROM orders WHERE id <> 2;
    DROP TABLE orders; ALTER TABLE new_orders RENAME TO orders; COMMIT";

fn node_with_orders(world: &World) -> Node {
    let node = world.node("shop");
    sql(&node, "CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT)").expect("created");
    run_args(&node, &["capture", "add", "orders"]);
    sql(&node, "INSERT INTO orders VALUES (1, 'new'), (2, 'new'), (3, 'new')").expect("inserted");
    node
}

/// Runs statements on a new connection with a short busy timeout.
fn sql(node: &Node, sql: &str) -> rusqlite::Result<()> {
    let conn = Connection::open(node.database())?;
    conn.busy_timeout(s(1))?;
    conn.execute_batch(sql)
}

/// A running `outboxd maintenance` whose command blocks on standard input, so that the test can perform the migration.
struct Session {
    process: Process,
    input: std::io::PipeWriter,
}

impl Session {
    fn start(node: &Node, options: &[&str]) -> Self {
        let output = node.dir().join("maintenance.out");
        let (reader, input) = std::io::pipe().expect("a pipe");
        let script = ["--", "sh", "-c", "echo started; read -r code; exit $code"];
        let mut command = node.command(&[&["maintenance"], options, &script].concat());
        let file = File::create(&output).expect("a file");
        command.stdin(reader).stderr(file.try_clone().expect("a second handle")).stdout(file);
        let process = Process::spawn(&mut command, "outboxd maintenance").expect("started");
        await_text(|| std::fs::read_to_string(&output).unwrap_or_default(), "started");
        Self { process, input }
    }

    fn exit_code(&mut self) -> Option<i32> {
        self.process.wait(s(60)).expect("command exits").code()
    }

    fn finish_with(mut self, code: i32) {
        writeln!(self.input, "{code}").expect("written");
        assert_eq!(self.exit_code(), Some(code));
    }
}

fn await_text(read: impl Fn() -> String, expected: &str) {
    eventually(expected, s(60), || Some(read()).filter(|text| text.contains(expected)).ok_or_else(&read));
}

fn await_state(node: &Node, state: &str) -> Value {
    await_status(node, state, s(30), |status| status["state"] == state)
}

/// Checks that the events of [`MIGRATION`] are published, that applying them yields the migrated rows, and that capture
/// still works.
fn assert_migrated(world: &World, node: &Node) {
    await_published(node, 5, s(30));
    let mut rows = BTreeMap::new();
    for message in world.client().messages("EVENTS").expect("the stream") {
        let event: Value = serde_json::from_slice(&message.payload).expect("JSON");
        let id = event["aggregate_id"].as_str().expect("an id").to_owned();
        match event["event_type"].as_str() {
            Some("orders.deleted") => rows.remove(&id),
            _ => rows.insert(id, event["data"]["state"].clone()),
        };
    }
    assert_eq!(serde_json::json!(rows), serde_json::json!({"1": "new", "3": "paid"}));
    let missed =
        application::query_i64(&node.database(), "SELECT count(*) FROM outboxd_meta WHERE key GLOB 'missed *'");
    assert_eq!(missed.expect("readable"), 0);
    sql(node, "DELETE FROM orders WHERE id = 1").expect("deleted");
    await_published(node, 6, s(30));
}

#[test]
fn leader_and_standby_close_the_database_for_a_migration() {
    let world = World::new();
    let mut node = node_with_orders(&world);
    node.start().expect("daemon starts");
    await_published(&node, 3, s(20));
    let mut standby = standby_node(&world, &node);
    standby.start().expect("daemon starts");
    assert!(sql(&node, MIGRATION).is_err(), "the daemons have the file open");

    let session = Session::start(&node, &[]);
    sql(&node, MIGRATION).expect("migrated");
    assert_eq!([&node, &standby].map(|node| node.state().expect("a state")), ["maintenance"; 2]);
    session.finish_with(7);

    assert_migrated(&world, &node);
    for node in [&mut node, &mut standby] {
        await_state(node, "running");
        assert!(node.stop(s(20)).expect("daemon exits").success(), "{}", node.log());
    }
}

#[test]
fn daemon_stays_responsive_during_maintenance() {
    let world = World::new();
    let mut node = node_with_orders(&world);
    let notify = world.path().join("notify");
    let manager = UnixDatagram::bind(&notify).expect("a socket");
    node.set_env("NOTIFY_SOCKET", notify.to_str().expect("UTF-8")).set_env("WATCHDOG_USEC", "2000000");
    node.set("http.listen", "127.0.0.1:0").start().expect("daemon starts");
    let address = node.http_address().expect("an address");
    let post = |node: &Node| {
        let mut http = node.http_with_key().expect("connected");
        let event = r#"{"specversion": "1.0", "id": "1", "source": "shop", "type": "t", "subject": "s"}"#;
        http.post("/v1/events", "application/json", event).expect("a response")
    };

    let session = Session::start(&node, &[]);
    let response = post(&node);
    assert_eq!((response.status, response.header("retry-after")), (503, "5"));
    assert!(response.body.contains("maintenance"), "{}", response.body);
    assert_eq!(
        [http_get(&address, "/livez").0, http_get(&address, "/readyz").0, http_get(&address, "/metrics").0],
        [200, 503, 200]
    );
    let holder = format!("`outboxd maintenance` (process {})", session.process.id());
    for command in [&["pause"][..], &["events", "list"], &["capture", "list"], &["maintenance", "--", "true"]] {
        let output = node.cli(command).expect("command runs");
        assert!(output.code == Some(69) && output.stderr.contains(&holder), "{command:?}: {output:?}");
    }
    assert!(node.cli(&["doctor"]).expect("command runs").stdout.contains(&holder));
    assert!(node.cli(&["reload"]).expect("command runs").stderr.contains("maintenance is in progress"));
    run_args(&node, &["status", "--check"]);
    node.set("relay.batch", 7).write_config().expect("config.toml");
    node.signal(Signal::HUP).expect("sent");

    // The pings, one per second, continue beyond the time after which a stopped loop would count as stuck.
    manager.set_read_timeout(Some(s(10))).expect("set");
    let receive = || {
        let mut buffer = [0; 1_024];
        let size = manager.recv(&mut buffer).expect("a message");
        String::from_utf8_lossy(&buffer[..size]).into_owned()
    };
    while receive() != "STATUS=maintenance" {}
    for _ in 0..outboxd::limits::STALL.as_secs() + 2 {
        assert_eq!(receive(), "WATCHDOG=1");
    }
    assert_eq!(node.status().expect("a status")["stuck"], serde_json::json!([]));
    drop(manager);
    session.finish_with(0);

    await_status(&node, "the deferred reload", s(30), |status| status["config"]["generation"] == 2);
    assert!(post(&node).body.contains("created"));
    await_published(&node, 4, s(20));
}

#[test]
fn daemon_can_start_and_stop_during_maintenance() {
    let world = World::new();
    let mut node = node_with_orders(&world);
    let session = Session::start(&node, &["--drop-triggers"]);
    assert_eq!(node.state().expect("a state"), "maintenance");
    node.spawn().expect("started");
    await_text(|| node.log(), "waiting for maintenance to finish");
    sql(
        &node,
        "PRAGMA journal_mode = DELETE; DELETE FROM orders WHERE id = 2; UPDATE orders SET state = 'paid' WHERE id = 3",
    )
    .expect("migrated");
    assert_eq!(
        application::count_by_status(&node.database(), "pending").expect("readable"),
        3,
        "there are no triggers"
    );
    session.finish_with(0);
    node.wait_until_ready().expect("daemon starts");
    assert_migrated(&world, &node);

    let session = Session::start(&node, &[]);
    assert!(node.stop(s(20)).expect("daemon exits").success());
    session.finish_with(0);
}

#[test]
fn daemon_completes_a_killed_maintenance() {
    for is_running in [true, false] {
        let world = World::new();
        let mut node = node_with_orders(&world);
        if is_running {
            node.start().expect("daemon starts");
        }
        let mut session = Session::start(&node, &["--drop-triggers"]);
        sql(&node, MIGRATION).expect("migrated");
        // The child command outlives `outboxd maintenance`, and must not keep the daemon waiting.
        session.process.kill().expect("killed");
        if !is_running {
            node.start().expect("daemon starts");
        }
        assert_migrated(&world, &node);
        assert!(!node.dir().join("app.db.outboxd.baseline").exists());
    }
}

#[test]
fn command_gets_a_complete_file_and_no_wal_if_checkpoints_are_off() {
    let world = World::new();
    let mut node = node_with_orders(&world);
    node.set("database.checkpoint", "off").start().expect("daemon starts");
    sql(&node, "INSERT INTO orders VALUES (4, 'new')").expect("inserted");
    await_published(&node, 4, s(30));
    let session = Session::start(&node, &[]);
    assert!(!node.dir().join("app.db-wal").exists());
    let copy = node.dir().join("copy.db");
    std::fs::copy(node.database(), &copy).expect("copied");
    session.finish_with(0);
    assert_eq!(query_i64(&copy, "SELECT count(*) FROM orders"), 4);
}

#[test]
fn command_can_move_the_database_away() {
    let world = World::new();
    let mut node = node_with_orders(&world);
    node.start().expect("daemon starts");
    let session = Session::start(&node, &[]);
    std::fs::rename(node.database(), node.dir().join("gone.db")).expect("moved");
    session.finish_with(0);
    assert!(!node.dir().join("app.db.outboxd.baseline").exists());
    assert_eq!(node.daemon().expect("started").wait(s(30)).expect("daemon exits").code(), Some(69));
}

/// Gives a baseline the format of the releases that kept it only during a maintenance, and without the source.
const EARLIER_BASELINE: &str = r#"DROP TABLE deleted; DROP TABLE owed; DROP TABLE erased; PRAGMA user_version = 0;
    ALTER TABLE known DROP seq; ALTER TABLE known DROP pass; ALTER TABLE known DROP inbound;
    UPDATE header SET json = json_object('schema_changes', 1, 'last_seq', json ->> 'last_seq', 'last_event',
        json ->> 'last_event', 'captures', json('[{"table": "orders", "aggregate_type": "orders", "image": "after",
        "key": ["id"], "was_missed": false, "had_pending_events": false}]'))"#;

#[test]
fn baseline_is_applied_only_to_its_own_database() {
    for (is_replaced, is_of_earlier_release) in [(true, false), (true, true), (false, true)] {
        let world = World::new();
        let mut node = node_with_orders(&world);
        node.unset("source").write_config().expect("written");
        let run = |args: &[&str]| run_args(&node, args);
        let mut session = Session::start(&node, &["--drop-triggers"]);
        session.process.kill().expect("killed");
        if is_of_earlier_release {
            let path = node.dir().join("app.db.outboxd.baseline");
            std::fs::rename(node.dir().join("app.db.outboxd.hashes"), &path).expect("moved");
            Connection::open(path).expect("opened").execute_batch(EARLIER_BASELINE).expect("updated");
        }
        sql(&node, "DELETE FROM orders").expect("deleted");
        if is_replaced {
            std::fs::remove_file(node.database()).expect("removed");
            run(&["db", "init"]);
            sql(&node, "CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT)").expect("created");
            run(&["capture", "add", "orders"]);
        }
        run(&["maintenance", "--", "true"]);
        let query = "SELECT count(*) FROM outbox_events WHERE event_type = 'orders.deleted'";
        let deletions = query_i64(&node, query);
        assert_eq!(deletions, if is_replaced { 0 } else { 3 }, "earlier release: {is_of_earlier_release}");
    }
}

#[test]
fn unresponsive_server_does_not_keep_the_database_open() {
    let mut world = World::new();
    let mut node = node_with_orders(&world);
    node.start().expect("daemon starts");
    await_published(&node, 3, s(20));
    world.nats.freeze().expect("frozen");
    sql(&node, "UPDATE orders SET state = 'paid' WHERE id = 3").expect("updated");
    let session = Session::start(&node, &[]);
    sql(&node, MIGRATION).expect("migrated");
    session.finish_with(0);
    world.nats.thaw().expect("thawed");
    assert_migrated(&world, &node);
}

#[test]
fn signals_and_exit_code_are_forwarded() {
    let world = World::new();
    let node = node_with_orders(&world);
    for signal in [Signal::TERM, Signal::INT, Signal::USR1] {
        let mut session = Session::start(&node, &["--drop-triggers"]);
        session.process.signal(signal).expect("sent");
        assert_eq!(session.exit_code(), Some(128 + signal.as_raw()));
    }
    let run = |command: &[&str]| {
        node.cli(&[&["maintenance", "--drop-triggers", "--"], command].concat()).expect("command runs")
    };
    assert_eq!(run(&["echo", "$HOME; *", "--json"]).ok().expect("exit 0"), "$HOME; * --json\n");
    assert_eq!([&["./missing"][..], &["./config.toml"], &[]].map(|command| run(command).code), [127, 126, 2].map(Some));
    sql(&node, "DELETE FROM orders").expect("deleted");
    assert_eq!(
        application::count_by_status(&node.database(), "pending").expect("readable"),
        6,
        "the triggers are restored"
    );
    run_args(&node, &["db", "uninstall", "--yes", "--force"]);
    assert!(!node.dir().join("app.db.outboxd.maintenance").exists());
}

#[test]
fn repeated_maintenance_under_load_loses_nothing_and_leaks_no_descriptor() {
    let world = World::new();
    let mut node = world.started_node("plant-a");
    let fd_dir = format!("/proc/{}/fd", node.daemon().expect("started").id());
    let database = node.database().canonicalize().expect("database exists").display().to_string();
    let descriptors = || {
        let targets =
            std::fs::read_dir(&fd_dir).expect("readable").filter_map(|entry| entry.ok()?.path().read_link().ok());
        targets.filter(|target| target.to_string_lossy().starts_with(&database)).count()
    };
    let mut events = EventGenerator::new("asset", 7);
    for _ in 0..4 {
        world.application(&node).commit(&events.take(2_000)).expect("committed");
        let session = Session::start(&node, &[]);
        sql(&node, "PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT").expect("no connection is open");
        await_in("one descriptor each of the database, -wal and -shm", ..=3, s(10), descriptors);
        session.finish_with(0);
        await_state(&node, "running");
    }
    await_published(&node, 8_000, s(60));
    assert_delivered(&world);
}

#[test]
fn inbox_resumes_after_maintenance() {
    let world = World::new();
    let mut sender = world.node("plant-a");
    let mut receiver = world.node("plant-b");
    sender.start().expect("daemon starts");
    receiver.set("inbox.enabled", true).add_handler("*", "store", "").start().expect("daemon starts");
    let mut application = world.application(&sender);
    let mut events = EventGenerator::new("asset", 3);
    let await_processed = |expected: i64| {
        await_eq("processed", expected, s(30), || processed_count(&receiver));
    };
    application.commit(&events.take(10)).expect("committed");
    await_processed(10);
    let session = Session::start(&receiver, &[]);
    application.commit(&events.take(10)).expect("committed");
    await_published(&sender, 20, s(20));
    assert_eq!(super::support::processed_count(&receiver), 10);
    session.finish_with(0);
    await_processed(20);
}
