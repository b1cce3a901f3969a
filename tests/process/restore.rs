//! Restoring a producer's database from a backup. However the file is restored, receivers apply every later change.

mod checkpoints;
mod file_systems;
mod schemas;
mod versions;

use std::path::{Path, PathBuf};

use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::node::Node;

use super::support::proxy::Proxy;
use super::support::{World, await_log, await_published, await_string, eventually, executable, run, run_args, s};

/// Two nodes on one stream. The producer has assets and a captured table, and the receiver replicates both.
struct Pair {
    world: World,
    producer: Node,
    receiver: Node,
}

impl Pair {
    fn new() -> Self {
        const ITEMS: &str = "CREATE TABLE items (id TEXT PRIMARY KEY, n INTEGER, version INTEGER)";
        const APPLY: &str = "INSERT INTO items SELECT json_extract(:data, '$.id'), json_extract(:data, '$.n'), :aggregate_version
            WHERE true ON CONFLICT (id) DO UPDATE SET n = excluded.n, version = excluded.version WHERE version < excluded.version";
        let world = World::new();
        let [mut producer, mut receiver] = ["plant-a", "plant-b"].map(|name| {
            let node = world.node(name);
            application::open(&node.database()).expect("open").execute_batch(ITEMS).expect("a table");
            node
        });
        receiver.add_handler("asset.*", "assets", "").add_handler("item.*", "sql", APPLY).set("relay.enabled", false);
        run(&producer, "capture add items --type item --exclude version");
        producer.start().expect("daemon starts");
        receiver.start().expect("daemon starts");
        Self { world, producer, receiver }
    }

    fn execute(&self, sql: &str) {
        application::open(&self.producer.database()).expect("open").execute_batch(sql).expect(sql);
    }

    /// Waits until the receiver's data equals the producer's.
    fn await_equal(&self) {
        const STATE: &str =
            "SELECT (SELECT group_concat(asset_id || name || version) FROM (SELECT * FROM assets ORDER BY asset_id))
            || (SELECT group_concat(id || n) FROM (SELECT * FROM items ORDER BY id))";
        let state = |node: &Node| application::query_string(&node.database(), STATE).map_err(|e| e.to_string());
        eventually("equal data", s(20), || match (state(&self.producer)?, state(&self.receiver)?) {
            (expected, actual) if actual == expected => Ok(()),
            (expected, actual) => Err(format!("{actual} instead of {expected}; {}", self.producer.log())),
        });
    }

    /// Backs up the producer with `back_up`, then makes changes that the backup lacks. Returns the path of the backup.
    fn back_up_and_diverge(&self, back_up: impl Fn(&Node, &Path)) -> PathBuf {
        self.execute("INSERT INTO items (id, n) VALUES ('x', 1), ('y', 1)");
        asset(&self.producer, "create", "pump", None);
        self.await_equal();
        let file = self.producer.dir().join("copy.db");
        back_up(&self.producer, &file);
        self.execute("UPDATE items SET n = 2; UPDATE items SET n = 3; INSERT INTO items (id, n) VALUES ('late', 1)");
        asset(&self.producer, "update", "pump", Some(1));
        asset(&self.producer, "update", "pump", Some(2));
        asset(&self.producer, "create", "valve", None);
        self.await_equal();
        file
    }

    /// Updates every row, and recreates the rows that the backup lacks.
    fn change_everything(&self) {
        self.execute("UPDATE items SET n = 70; INSERT INTO items (id, n) VALUES ('late', 70)");
        let version = "SELECT version FROM assets WHERE asset_id = 'pump'";
        let version = application::query_i64(&self.producer.database(), version).expect("readable");
        asset(&self.producer, "update", "pump", Some(version));
        asset(&self.producer, "create", "valve", None);
    }
}

fn asset(node: &Node, subcommand: &str, id: &str, version: Option<i64>) {
    let version = version.map(|v| v.to_string());
    let name = format!("{id} {}", rand::random::<u32>());
    let mut arguments = vec!["asset", subcommand, id, "--name", &name, "--material", "S45C"];
    arguments.extend(version.iter().flat_map(|v| ["--expected-version", v]));
    run_args(node, &arguments);
}

fn back_up_manually(node: &Node, file: &Path) {
    let sql = format!("VACUUM INTO '{}'", file.display());
    application::open(&node.database()).expect("open").execute_batch(&sql).expect("copied");
}

fn restore_manually(node: &Node, backup: &Path) {
    for suffix in ["-wal", "-shm"] {
        let _ = std::fs::remove_file(format!("{}{suffix}", node.database().display()));
    }
    std::fs::copy(backup, node.database()).expect("restored");
}

#[test]
fn receivers_apply_every_change_after_db_restore() {
    let mut pair = Pair::new();
    let backup =
        pair.back_up_and_diverge(|node, file| drop(run_args(node, &["db", "backup", &file.display().to_string()])));
    let restore = ["db", "restore", "copy.db"];
    let refused = pair.producer.cli(&restore).expect("command runs");
    assert!(refused.code == Some(1) && refused.stderr.contains("a daemon is running"), "{refused:?}");
    pair.producer.stop(s(20)).expect("stopped");
    let connection = application::open(&pair.producer.database()).expect("a connection");
    let items_before: i64 = connection.query_row("SELECT count(*) FROM items", [], |row| row.get(0)).expect("readable");
    let refused = pair.producer.cli(&restore).expect("command runs");
    assert!(refused.code == Some(1) && refused.stderr.contains(&std::process::id().to_string()), "{refused:?}");
    drop(connection);

    let output = run_args(&pair.producer, &restore);
    // The backup lacks two updates of each of two items, one new item, two updates of an asset and one new asset.
    assert!(output.contains("the stream has 8 events from this outbox that are missing from the database"), "{output}");
    assert!(backup.exists() && items_before == 3);
    let saved =
        output.lines().find_map(|line| line.strip_prefix("the previous file was saved as ")).expect("the old file");
    assert_eq!(application::query_i64(Path::new(saved), "SELECT count(*) FROM items").expect("readable"), 3);
    assert_eq!(application::query_i64(&pair.producer.database(), "SELECT count(*) FROM items").expect("readable"), 2);
    pair.change_everything();
    pair.producer.start().expect("daemon starts");
    pair.await_equal();
    assert!(
        !pair.producer.log().contains("possibly restored from a backup"),
        "`db restore` left nothing to reconcile: {}",
        pair.producer.log()
    );
}

#[test]
fn manual_restore_is_detected_and_later_writes_are_delivered() {
    for manual in [false, true] {
        let mut pair = Pair::new();
        let backup = pair.back_up_and_diverge(|node, file| match manual {
            true => back_up_manually(node, file),
            false => drop(run_args(node, &["db", "backup", &file.display().to_string()])),
        });
        pair.producer.stop(s(20)).expect("stopped");
        restore_manually(&pair.producer, &backup);
        // The application restarts before the daemon does.
        pair.change_everything();
        pair.producer.start().expect("daemon starts");
        pair.await_equal();
        let log = pair.producer.log();
        assert_eq!(log.matches("possibly restored from a backup").count(), 1, "{log}");
        assert!(log.contains("5 events written since then were given higher versions"), "{log}");
        pair.execute("UPDATE items SET n = 71");
        pair.await_equal();
    }
}

#[test]
fn in_place_restore_under_a_running_daemon_is_detected() {
    let pair = Pair::new();
    let backup_path = pair.back_up_and_diverge(back_up_manually);
    let mut live = application::open(&pair.producer.database()).expect("open");
    let source = application::open(&backup_path).expect("open the backup");
    // This is what `.restore` in the sqlite3 shell does.
    let backup = rusqlite::backup::Backup::new(&source, &mut live).expect("a backup");
    backup.run_to_completion(1_000, std::time::Duration::ZERO, None).expect("restored");
    drop(backup);
    await_log(&pair.producer, "possibly restored from a backup", s(20));
    pair.change_everything();
    pair.await_equal();
}

#[test]
fn daemon_completes_a_restore_made_without_nats() {
    let mut pair = Pair::new();
    pair.back_up_and_diverge(|node, file| drop(run_args(node, &["db", "backup", &file.display().to_string()])));
    pair.producer.stop(s(20)).expect("stopped");
    pair.world.nats.stop().expect("broker stops");
    let output = run(&pair.producer, "db restore copy.db");
    assert!(output.contains("not yet compared with the stream"), "{output}");
    pair.change_everything();
    pair.producer.start().expect("daemon starts");
    pair.world.nats.restart().expect("broker restarts");
    pair.await_equal();
}

#[test]
fn reconciliation_works_over_a_slow_link() {
    let world = World::new();
    let mut node = world.started_node("plant-a");
    let event = |n: i64| NewEvent::asset(&format!("e{n}"), &format!("a{n}"), 1, &"x".repeat(10_000));
    let mut application = world.application(&node);
    application.commit(&(0..32).map(event).collect::<Vec<_>>()).expect("committed");
    await_published(&node, 32, s(20));
    let backup = node.dir().join("copy.db");
    run_args(&node, &["db", "backup", &backup.display().to_string()]);
    drop(application);
    node.stop(s(20)).expect("stopped");
    restore_manually(&node, &backup);
    // The first requests return half a megabyte, which this link cannot carry within their two-second timeout.
    let proxy = Proxy::start(world.nats.port());
    proxy.throttle(128 * 1_024);
    node.set("nats.urls", vec![proxy.url()]);
    node.start().expect("daemon starts");
    world.application(&node).commit(&[event(32)]).expect("committed");
    await_published(&node, 33, s(60));
}

#[test]
fn recreated_database_continues_above_the_published_versions() {
    let mut pair = Pair::new();
    pair.back_up_and_diverge(|_, _| ());
    pair.producer.stop(s(20)).expect("stopped");
    let mut recreated =
        Node::new(&executable(), &pair.world.path().join("again"), "plant-a", &pair.world.nats.url()).expect("a node");
    recreated.init(&["--example"]).expect("db init");
    recreated.start().expect("daemon starts");
    asset(&recreated, "create", "pump", None);
    pair.producer = recreated;
    const PUMP: &str = "SELECT name FROM assets WHERE asset_id = 'pump'";
    let expected = application::query_string(&pair.producer.database(), PUMP).expect("readable");
    await_string(&pair.receiver, PUMP, &expected, s(20));
}
