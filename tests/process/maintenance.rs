//! `outboxd maintenance` beside real daemons. The comparison of rows has its own tests in the core crate.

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

use super::support::{World, assert_proven, await_published, await_status, eventually, get, s, second};

/// A migration as Prisma runs it: with the file to itself, and by rebuilding the table.
const MIGRATION: &str = "PRAGMA locking_mode = EXCLUSIVE; PRAGMA foreign_keys = OFF; BEGIN;
    CREATE TABLE new_orders (id INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, state TEXT NOT NULL);
    INSERT INTO new_orders SELECT id, iif(id = 3, 'paid', state) FROM orders WHERE id <> 2;
    DROP TABLE orders; ALTER TABLE new_orders RENAME TO orders; COMMIT";

fn shop(world: &World) -> Node {
    let node = world.node("shop");
    sql(&node, "CREATE TABLE orders (id INTEGER PRIMARY KEY, state TEXT)").expect("created");
    node.cli(&["capture", "add", "orders"]).expect("it ran").ok().expect("captured");
    sql(&node, "INSERT INTO orders VALUES (1, 'new'), (2, 'new'), (3, 'new')").expect("inserted");
    node
}

/// Runs statements on a new connection that hardly waits for locks.
fn sql(node: &Node, sql: &str) -> rusqlite::Result<()> {
    let conn = Connection::open(node.database())?;
    conn.busy_timeout(s(1))?;
    conn.execute_batch(sql)
}

/// A `maintenance` whose command waits for a line on standard input, so that the test can act as the migration.
struct Session {
    process: Process,
    input: std::io::PipeWriter,
}

impl Session {
    fn start(node: &Node, options: &[&str]) -> Self {
        let (output, (reader, input)) = (node.dir().join("maintenance.out"), std::io::pipe().expect("a pipe"));
        let script = ["--", "sh", "-c", "echo started; read -r code; exit $code"];
        let mut command = node.command(&[&["maintenance"], options, &script].concat());
        let file = File::create(&output).expect("a file");
        command.stdin(reader).stderr(file.try_clone().expect("a second handle")).stdout(file);
        let process = Process::spawn(&mut command, "outboxd maintenance").expect("started");
        await_text(|| std::fs::read_to_string(&output).unwrap_or_default(), "started");
        Self { process, input }
    }

    fn exit_code(&mut self) -> Option<i32> {
        self.process.wait(s(60)).expect("it ends").code()
    }

    fn end_with(mut self, code: i32) {
        writeln!(self.input, "{code}").expect("the command reads");
        assert_eq!(self.exit_code(), Some(code));
    }
}

fn await_text(read: impl Fn() -> String, wanted: &str) {
    eventually(wanted, s(60), || Some(read()).filter(|text| text.contains(wanted)).ok_or_else(&read));
}

fn await_state(node: &Node, state: &str) -> Value {
    await_status(node, state, s(30), |status| status["state"] == state)
}

/// Waits for exactly these many events, and checks that a reader ends with the rows that [`MIGRATION`] leaves.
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
fn a_migration_gets_the_file_from_the_owner_and_the_standby() {
    let world = World::new();
    let mut node = shop(&world);
    node.start().expect("up");
    await_published(&node, 3, s(20));
    let mut standby = second(&world, &node);
    standby.start().expect("up");
    assert!(sql(&node, MIGRATION).is_err(), "the daemons have the file open");

    let session = Session::start(&node, &[]);
    sql(&node, MIGRATION).expect("migrated");
    assert_eq!([&node, &standby].map(|node| node.state().expect("a state")), ["maintenance"; 2]);
    session.end_with(7);

    assert_migrated(&world, &node);
    for node in [&mut node, &mut standby] {
        await_state(node, "running");
        assert!(node.stop(s(20)).expect("it ends").success(), "{}", node.log());
    }
}

#[test]
fn the_daemon_stays_alive_and_everything_gets_an_answer() {
    let world = World::new();
    let mut node = shop(&world);
    let notify = world.path().join("notify");
    let manager = UnixDatagram::bind(&notify).expect("a socket");
    node.set_env("NOTIFY_SOCKET", notify.to_str().expect("UTF-8")).set_env("WATCHDOG_USEC", "2000000");
    node.set("http.listen", "127.0.0.1:0").start().expect("up");
    let address = node.http_address().expect("an address");
    let post = |node: &Node| {
        let mut http = node.http_with_key().expect("connected");
        let event = r#"{"specversion": "1.0", "id": "1", "source": "shop", "type": "t", "subject": "s"}"#;
        http.post("/v1/events", "application/json", event).expect("answered")
    };

    let session = Session::start(&node, &[]);
    let refused = post(&node);
    assert_eq!((refused.status, refused.header("retry-after")), (503, "5"));
    assert!(refused.body.contains("maintenance"), "{}", refused.body);
    assert_eq!([get(&address, "/livez").0, get(&address, "/readyz").0, get(&address, "/metrics").0], [200, 503, 200]);
    let holder = format!("`outboxd maintenance` (process {})", session.process.id());
    for command in [&["pause"][..], &["events", "list"], &["capture", "list"], &["maintenance", "--", "true"]] {
        let answer = node.cli(command).expect("it ran");
        assert!(answer.code == Some(69) && answer.stderr.contains(&holder), "{command:?}: {answer:?}");
    }
    assert!(node.cli(&["doctor"]).expect("it ran").stdout.contains(&holder));
    assert!(node.cli(&["reload"]).expect("it ran").stderr.contains("maintenance is in progress"));
    node.cli(&["status", "--check"]).expect("it ran").ok().expect("healthy");
    node.set("relay.batch", 7).write_config().expect("config.toml");
    node.signal(Signal::HUP).expect("sent");

    // The pings go on for longer than a stopped loop takes to count as stuck.
    manager.set_read_timeout(Some(s(10))).expect("set");
    let receive = || {
        let mut buffer = [0; 1_024];
        let size = manager.recv(&mut buffer).expect("a message");
        String::from_utf8_lossy(&buffer[..size]).into_owned()
    };
    while receive() != "STATUS=maintenance" {}
    let start = std::time::Instant::now();
    while start.elapsed() < outboxd::limits::STALL + s(2) {
        assert_eq!(receive(), "WATCHDOG=1");
    }
    assert_eq!(node.status().expect("a status")["stuck"], serde_json::json!([]));
    drop(manager);
    session.end_with(0);

    await_status(&node, "the deferred reload", s(30), |status| status["config"]["generation"] == 2);
    assert!(post(&node).body.contains("created"));
    await_published(&node, 4, s(20));
}

#[test]
fn a_daemon_that_starts_meanwhile_waits_and_one_that_waits_can_be_stopped() {
    let world = World::new();
    let mut node = shop(&world);
    let session = Session::start(&node, &["--drop-triggers"]);
    assert_eq!(node.state().expect("a state"), "maintenance");
    node.spawn().expect("started");
    await_text(|| node.log(), "waiting for the end of the maintenance");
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
    session.end_with(0);
    node.wait_until_ready().expect("up");
    assert_migrated(&world, &node);

    let session = Session::start(&node, &[]);
    assert!(node.stop(s(20)).expect("it ends").success());
    session.end_with(0);
}

#[test]
fn the_daemon_finishes_a_maintenance_that_was_killed() {
    for is_running in [true, false] {
        let world = World::new();
        let mut node = shop(&world);
        if is_running {
            node.start().expect("up");
        }
        let mut session = Session::start(&node, &["--drop-triggers"]);
        sql(&node, MIGRATION).expect("migrated");
        // The command outlives it, and must not keep the daemon waiting.
        session.process.kill().expect("killed");
        if !is_running {
            node.start().expect("up");
        }
        assert_migrated(&world, &node);
        assert!(!node.dir().join("app.db.outboxd.baseline").exists());
    }
}

#[test]
fn a_server_that_does_not_answer_does_not_keep_the_database_open() {
    let mut world = World::new();
    let mut node = shop(&world);
    node.start().expect("up");
    await_published(&node, 3, s(20));
    world.nats.freeze().expect("frozen");
    sql(&node, "UPDATE orders SET state = 'paid' WHERE id = 3").expect("updated");
    let session = Session::start(&node, &[]);
    sql(&node, MIGRATION).expect("migrated");
    session.end_with(0);
    world.nats.thaw().expect("thawed");
    assert_migrated(&world, &node);
}

#[test]
fn signals_reach_the_command_and_its_end_is_the_exit_code() {
    let world = World::new();
    let node = shop(&world);
    for signal in [Signal::TERM, Signal::INT, Signal::USR1] {
        let mut session = Session::start(&node, &["--drop-triggers"]);
        session.process.signal(signal).expect("sent");
        assert_eq!(session.exit_code(), Some(128 + signal.as_raw()));
    }
    let run =
        |command: &[&str]| node.cli(&[&["maintenance", "--drop-triggers", "--"], command].concat()).expect("it ran");
    assert_eq!(run(&["echo", "$HOME; *", "--json"]).ok().expect("exit 0"), "$HOME; * --json\n");
    assert_eq!([&["./missing"][..], &["./config.toml"], &[]].map(|command| run(command).code), [127, 126, 2].map(Some));
    sql(&node, "DELETE FROM orders").expect("deleted");
    assert_eq!(
        application::count_by_status(&node.database(), "pending").expect("readable"),
        6,
        "the triggers are back"
    );
    node.cli(&["db", "uninstall", "--yes", "--force"]).expect("it ran").ok().expect("uninstalled");
    assert!(!node.dir().join("app.db.outboxd.maintenance").exists());
}

#[test]
fn repeated_maintenance_under_load_loses_nothing_and_leaks_no_descriptor() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("up");
    let folder = format!("/proc/{}/fd", node.daemon().expect("started").id());
    let database = node.database().canonicalize().expect("it exists").display().to_string();
    let descriptors = || {
        let targets =
            std::fs::read_dir(&folder).expect("readable").filter_map(|entry| entry.ok()?.path().read_link().ok());
        targets.filter(|target| target.to_string_lossy().starts_with(&database)).count()
    };
    let mut events = EventGenerator::new("asset", 7);
    for _ in 0..4 {
        world.application(&node).commit(&events.take(2_000)).expect("committed");
        let session = Session::start(&node, &[]);
        sql(&node, "PRAGMA locking_mode = EXCLUSIVE; BEGIN EXCLUSIVE; COMMIT").expect("no connection is open");
        eventually("one descriptor each of the database, -wal and -shm", s(10), || {
            Some(descriptors()).filter(|n| *n <= 3).ok_or_else(descriptors)
        });
        session.end_with(0);
        await_state(&node, "running");
    }
    await_published(&node, 8_000, s(60));
    assert_proven(&world);
}

#[test]
fn the_inbox_resumes() {
    let world = World::new();
    let (mut sender, mut receiver) = (world.node("plant-a"), world.node("plant-b"));
    sender.start().expect("up");
    receiver.set("inbox.enabled", true).add_handler("*", "store", "").start().expect("up");
    let (mut application, mut events) = (world.application(&sender), EventGenerator::new("asset", 3));
    let await_processed = |wanted: i64| {
        eventually("processed", s(30), || {
            Some(super::support::processed(&receiver)).filter(|n| *n == wanted).ok_or("not yet")
        });
    };
    application.commit(&events.take(10)).expect("committed");
    await_processed(10);
    let session = Session::start(&receiver, &[]);
    application.commit(&events.take(10)).expect("committed");
    await_published(&sender, 20, s(20));
    assert_eq!(super::support::processed(&receiver), 10);
    session.end_with(0);
    await_processed(20);
}
