//! A producer that went back: its receivers take every change that follows, whichever way the old file came.

mod checkpoints;
mod media;
mod schemas;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use outboxd_lab::application::{self, NewEvent};
use outboxd_lab::node::Node;

use super::support::proxy::Proxy;
use super::support::{World, await_published, eventually, executable, s};

/// Two nodes on one stream. One has assets and a captured table, the other holds a copy of both.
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
        command(&producer, &["capture", "add", "items", "--type", "item", "--exclude", "version"]);
        producer.start().expect("up");
        receiver.start().expect("up");
        Self { world, producer, receiver }
    }

    fn items(&self, sql: &str) {
        application::open(&self.producer.database()).expect("open").execute_batch(sql).expect(sql);
    }

    /// Waits until the receiver has what the producer has.
    fn await_equal(&self) {
        const STATE: &str =
            "SELECT (SELECT group_concat(asset_id || name || version) FROM (SELECT * FROM assets ORDER BY asset_id))
            || (SELECT group_concat(id || n) FROM (SELECT * FROM items ORDER BY id))";
        let state = |node: &Node| application::query_string(&node.database(), STATE).map_err(|e| e.to_string());
        eventually("equal data", s(20), || match (state(&self.producer)?, state(&self.receiver)?) {
            (wanted, found) if found == wanted => Ok(()),
            (wanted, found) => Err(format!("{found} instead of {wanted}; {}", self.producer.log())),
        });
    }

    /// A copy of the producer, and then changes that it does not have.
    fn copy_and_go_on(&self, copy: impl Fn(&Node, &Path)) -> PathBuf {
        self.items("INSERT INTO items (id, n) VALUES ('x', 1), ('y', 1)");
        asset(&self.producer, "create", "pump", None);
        self.await_equal();
        let file = self.producer.dir().join("copy.db");
        copy(&self.producer, &file);
        self.items("UPDATE items SET n = 2; UPDATE items SET n = 3; INSERT INTO items (id, n) VALUES ('late', 1)");
        asset(&self.producer, "update", "pump", Some(1));
        asset(&self.producer, "update", "pump", Some(2));
        asset(&self.producer, "create", "valve", None);
        self.await_equal();
        file
    }

    /// Every row is changed, those that the copy did not have are made again.
    fn change_everything(&self) {
        self.items("UPDATE items SET n = 70; INSERT INTO items (id, n) VALUES ('late', 70)");
        let version = "SELECT version FROM assets WHERE asset_id = 'pump'";
        let version = application::query_i64(&self.producer.database(), version).expect("readable");
        asset(&self.producer, "update", "pump", Some(version));
        asset(&self.producer, "create", "valve", None);
    }
}

fn command(node: &Node, arguments: &[&str]) -> String {
    node.cli(arguments).expect("it ran").ok().expect("exit 0")
}

/// What the command prints when it can see none of our processes, or `None` if this machine does not permit namespaces.
fn from_another_container(node: &Node, arguments: &[&str]) -> Option<String> {
    let unshare = || {
        let mut command = Command::new("unshare");
        if std::fs::metadata("/proc/self").expect("Linux").uid() != 0 {
            command.args(["--user", "--map-root-user"]);
        }
        command.args(["--pid", "--fork", "--mount-proc"]).current_dir(node.dir());
        command
    };
    if !unshare().arg("true").output().is_ok_and(|output| output.status.success()) {
        eprintln!("skipped: unshare is not permitted here");
        return None;
    }
    let inner = node.command(arguments);
    let output = unshare().arg(inner.get_program()).args(inner.get_args()).output().expect("unshare runs");
    assert!(!output.status.success(), "{output:?}");
    Some(String::from_utf8_lossy(&output.stderr).into_owned())
}

fn asset(node: &Node, verb: &str, id: &str, version: Option<i64>) {
    let version = version.map(|v| v.to_string());
    let name = format!("{id} {}", rand::random::<u32>());
    let mut arguments = vec!["asset", verb, id, "--name", &name, "--material", "S45C"];
    arguments.extend(version.iter().flat_map(|v| ["--expected-version", v]));
    command(node, &arguments);
}

fn copy_by_hand(node: &Node, file: &Path) {
    let sql = format!("VACUUM INTO '{}'", file.display());
    application::open(&node.database()).expect("open").execute_batch(&sql).expect("copied");
}

fn put_back_by_hand(node: &Node, copy: &Path) {
    for suffix in ["-wal", "-shm"] {
        let _ = std::fs::remove_file(format!("{}{suffix}", node.database().display()));
    }
    std::fs::copy(copy, node.database()).expect("restored");
}

#[test]
fn after_a_restore_receivers_take_every_change_that_follows() {
    let mut pair = Pair::new();
    let copy = pair.copy_and_go_on(|node, file| drop(command(node, &["db", "backup", &file.display().to_string()])));
    let restore = ["db", "restore", "copy.db"];
    let refused = pair.producer.cli(&restore).expect("it ran");
    assert!(refused.code == Some(1) && refused.stderr.contains("a daemon runs"), "{refused:?}");
    pair.producer.stop(s(20)).expect("stopped");
    let user = application::open(&pair.producer.database()).expect("an application");
    let seen: i64 = user.query_row("SELECT count(*) FROM items", [], |row| row.get(0)).expect("readable");
    let refused = pair.producer.cli(&restore).expect("it ran");
    assert!(refused.code == Some(1) && refused.stderr.contains(&std::process::id().to_string()), "{refused:?}");
    if let Some(refused) = from_another_container(&pair.producer, &restore) {
        assert!(refused.contains("a process in another container has"), "{refused}");
    }
    drop(user);

    let told = command(&pair.producer, &restore);
    // two updates of two items, one more item, two updates of an asset and one more asset
    assert!(told.contains("the stream has 8 events of this outbox that the database has not"), "{told}");
    assert!(copy.exists() && seen == 3);
    let kept = told.lines().find_map(|line| line.strip_prefix("the file before is kept as ")).expect("the old file");
    assert_eq!(application::query_i64(Path::new(kept), "SELECT count(*) FROM items").expect("whole"), 3);
    assert_eq!(application::query_i64(&pair.producer.database(), "SELECT count(*) FROM items").expect("whole"), 2);
    pair.change_everything();
    pair.producer.start().expect("up");
    pair.await_equal();
    assert!(!pair.producer.log().contains("went back"), "it was in order: {}", pair.producer.log());
}

#[test]
fn a_file_put_back_by_hand_is_noticed_and_what_was_written_meanwhile_is_heard() {
    for by_hand in [false, true] {
        let mut pair = Pair::new();
        let copy = pair.copy_and_go_on(|node, file| match by_hand {
            true => copy_by_hand(node, file),
            false => drop(command(node, &["db", "backup", &file.display().to_string()])),
        });
        pair.producer.stop(s(20)).expect("stopped");
        put_back_by_hand(&pair.producer, &copy);
        // the application is back before the daemon
        pair.change_everything();
        pair.producer.start().expect("up");
        pair.await_equal();
        let log = pair.producer.log();
        assert_eq!(log.matches("the database went back").count(), 1, "{log}");
        assert!(log.contains("5 events that were written since then got higher versions"), "{log}");
        pair.items("UPDATE items SET n = 71");
        pair.await_equal();
    }
}

#[test]
fn a_file_restored_in_place_under_the_daemon_is_noticed_too() {
    let pair = Pair::new();
    let copy = pair.copy_and_go_on(copy_by_hand);
    let mut live = application::open(&pair.producer.database()).expect("open");
    let copy = application::open(&copy).expect("the copy");
    // as `.restore` of the sqlite3 shell does it
    let backup = rusqlite::backup::Backup::new(&copy, &mut live).expect("a backup");
    backup.run_to_completion(1_000, std::time::Duration::ZERO, None).expect("restored");
    drop(backup);
    eventually("compared with the stream", s(20), || match pair.producer.log() {
        log if log.contains("the database went back") => Ok(()),
        log => Err(log),
    });
    pair.change_everything();
    pair.await_equal();
}

#[test]
fn without_nats_a_restore_is_finished_by_the_daemon() {
    let mut pair = Pair::new();
    pair.copy_and_go_on(|node, file| drop(command(node, &["db", "backup", &file.display().to_string()])));
    pair.producer.stop(s(20)).expect("stopped");
    pair.world.nats.stop().expect("the broker goes");
    let told = command(&pair.producer, &["db", "restore", "copy.db"]);
    assert!(told.contains("not compared with the stream yet"), "{told}");
    pair.change_everything();
    pair.producer.start().expect("up");
    pair.world.nats.restart().expect("the broker comes back");
    pair.await_equal();
}

#[test]
fn a_copy_is_compared_over_a_slow_line_too() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("up");
    let event = |n: i64| NewEvent::asset(&format!("e{n}"), &format!("a{n}"), 1, &"x".repeat(10_000));
    let mut application = world.application(&node);
    application.commit(&(0..32).map(event).collect::<Vec<_>>()).expect("committed");
    await_published(&node, 32, s(20));
    let copy = node.dir().join("copy.db");
    command(&node, &["db", "backup", &copy.display().to_string()]);
    drop(application);
    node.stop(s(20)).expect("stopped");
    put_back_by_hand(&node, &copy);
    // the first questions have half a megabyte of answers, which must be there within two seconds
    let proxy = Proxy::to(world.nats.port());
    proxy.slow_down(128 * 1_024);
    node.set("nats.urls", vec![proxy.url()]);
    node.start().expect("up");
    world.application(&node).commit(&[event(32)]).expect("committed");
    await_published(&node, 33, s(60));
}

#[test]
fn a_database_made_again_under_an_old_name_goes_on_above_what_was_published() {
    let mut pair = Pair::new();
    pair.copy_and_go_on(|_, _| ());
    pair.producer.stop(s(20)).expect("stopped");
    let mut again =
        Node::new(&executable(), &pair.world.path().join("again"), "plant-a", &pair.world.nats.url()).expect("a node");
    again.init(&["--example"]).expect("db init");
    again.start().expect("up");
    asset(&again, "create", "pump", None);
    pair.producer = again;
    const PUMP: &str = "SELECT name FROM assets WHERE asset_id = 'pump'";
    let wanted = application::query_string(&pair.producer.database(), PUMP).expect("readable");
    eventually("heard", s(20), || match application::query_string(&pair.receiver.database(), PUMP) {
        Ok(found) if found == wanted => Ok(()),
        other => Err(format!("{other:?}")),
    });
}
