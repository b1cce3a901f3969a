//! The file itself: a long history that is purged, a log that a reader keeps, a damaged page, a folder that is moved away,
//! a schema that changes under the daemon.

use std::io::{Seek, SeekFrom, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::checker::percentile;
use outboxd_lab::history::{self, History};
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use rustix::process::Signal;
use serde_json::Value;

use super::support::{World, assert_proven, await_published, await_status, count, eventually, executable, get, s};

const MIB: u64 = 1 << 20;

#[test]
fn a_first_purge_holds_nobody_up_and_ends_when_it_is_told_to() {
    const OLD: usize = 60_000;
    let world = World::new();
    let mut node = world.node("plant-a");
    history::write(&node.database(), History { published: OLD, ..History::default() }, 300).expect("a history");
    node.set("retention.published", "1h");
    let neighbour =
        Producer::start(world.application(&node), EventGenerator::new("asset", 20), 1, Duration::from_millis(20));
    let old = |node: &Node| {
        const QUERY: &str = "SELECT count(*) FROM outbox_events WHERE aggregate_type = 'history'";
        application::query_i64(&node.database(), QUERY).expect("readable")
    };
    node.start().expect("up");
    eventually("the purge has begun", s(30), || if old(&node) < OLD as i64 - 2_000 { Ok(()) } else { Err(old(&node)) });
    let begun = Instant::now();
    assert_eq!(node.stop(s(20)).expect("it ends").code(), Some(0), "{}", node.log());
    assert!(begun.elapsed() < s(5), "a stop in the middle of a purge took {:?}", begun.elapsed());
    let left = old(&node);
    assert!(left > 0, "the purge was over before the stop: it tested nothing");
    node.start().expect("up again");
    let (log, mut largest) = (node.dir().join("app.db-wal"), 0);
    eventually("the history is gone", s(200), || {
        largest = largest.max(std::fs::metadata(&log).map_or(0, |log| log.len()));
        if old(&node) == 0 { Ok(()) } else { Err(old(&node)) }
    });
    let took = neighbour.stop_timed().expect("the application was never refused");
    let [p50, p99, longest] = [0.5, 0.99, 1.0].map(|share| percentile(&took, share));
    println!("{} commits beside a purge: p50 {p50:?}, p99 {p99:?}, longest {longest:?}", took.len());
    assert!(p99 < Duration::from_millis(250), "{p99:?}");
    assert!(longest < s(5), "most drivers give up by then: {longest:?}");
    assert!(largest < 64 * MIB, "the log grew to {largest} bytes");
    await_published(&node, took.len(), s(30));
    assert!(!node.log().contains("ERROR"), "{}", node.log());
    assert_proven(&world);
}

#[test]
fn a_log_that_a_reader_keeps_is_told_with_the_reader_and_small_again_after_it() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("up");
    let other = application::open(&node.database()).expect("an application");
    other.execute_batch("CREATE TABLE photos (id INTEGER PRIMARY KEY, data BLOB)").expect("a table of its own");
    let write = |mib: usize| {
        for _ in 0..mib {
            other.execute("INSERT INTO photos (data) VALUES (randomblob(1048576))", []).expect("written");
        }
    };
    let log = |status: &Value| status["database"]["wal_bytes"].as_u64().unwrap_or(u64::MAX);
    write(40);
    await_status(&node, "a log that nobody keeps is cut", s(20), |status| log(status) < 16 * MIB);

    let reader = application::open(&node.database()).expect("a reader");
    reader.execute_batch("BEGIN; SELECT count(*) FROM photos").expect("an old state");
    write(70);
    let told = format!("process {}", std::process::id());
    await_status(&node, "the reader in status", s(20), |status| {
        status["database"]["wal_kept"].as_str().is_some_and(|text| text.contains(&told))
    });
    // nobody is held up meanwhile
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(50)).expect("committed");
    await_published(&node, 50, s(20));
    reader.execute_batch("COMMIT").expect("ended");
    await_status(&node, "the log is small again", s(20), |status| {
        log(status) < 16 * MIB && status["database"]["wal_kept"] == ""
    });
    assert_eq!(node.log().matches("the write-ahead log grows").count(), 1, "{}", node.log());
    assert_proven(&world);
}

#[test]
fn the_wal_stays_small_beside_an_application_that_commits_without_a_pause() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("up");
    let mut application = application::open(&node.database()).expect("an application");
    // Each commit rewrites about 3 MiB of business rows, so the WAL could grow quickly while the database stays small.
    const SETUP: &str = "PRAGMA synchronous = NORMAL; CREATE TABLE documents (body TEXT);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 200)
        INSERT INTO documents SELECT '' FROM n;
        CREATE TEMP TRIGGER rewrite AFTER INSERT ON outbox_events
        BEGIN
            UPDATE documents SET body = printf('%.12000c', char(65 + NEW.seq % 23)) WHERE rowid = NEW.seq % 200 + 1;
        END";
    application.execute_batch(SETUP).expect("a business table");
    let mut events = EventGenerator::new("asset", 200);
    let transactions: Vec<_> = (0..100).map(|_| events.take(200)).collect();
    let (wal, mut largest) = (node.dir().join("app.db-wal"), 0);
    for events in &transactions {
        application::insert_all(&mut application, events).expect("committed");
        largest = largest.max(std::fs::metadata(&wal).expect("a WAL").len());
    }
    println!("the WAL grew to {} MiB", largest / MIB);
    assert!(largest < 64 * MIB);
    await_published(&node, 100 * 200, s(120));
}

#[test]
fn a_stop_while_another_program_keeps_the_lock_is_quick() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.set("database.busy_timeout", "500ms");
    node.start().expect("up");
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(20)).expect("committed");
    await_published(&node, 20, s(20));
    let locker = application::open(&node.database()).expect("another program");

    // with nothing to write there is nothing to wait for
    locker.execute_batch("BEGIN IMMEDIATE").expect("the lock is held");
    let begun = Instant::now();
    assert_eq!(node.stop(s(20)).expect("it ends").code(), Some(0), "{}", node.log());
    assert!(begun.elapsed() < s(5), "{:?}", begun.elapsed());
    locker.execute_batch("ROLLBACK").expect("released");

    world.application(&node).commit(&EventGenerator::new("more", 5).take(20)).expect("committed");
    locker.execute_batch("BEGIN IMMEDIATE").expect("the lock is held");
    node.spawn().expect("started");
    let told = format!("process {}", std::process::id());
    await_status(&node, "who holds the lock", s(20), |status| {
        status["database"]["locked_by"].as_str().is_some_and(|text| text.contains(&told))
    });
    let begun = Instant::now();
    let end = node.stop(s(20)).expect("it ends");
    assert!(end.code() == Some(0) || end.code() == Some(1), "{end:?}: {}", node.log());
    assert!(begun.elapsed() < s(8), "{:?}", begun.elapsed());
    locker.execute_batch("ROLLBACK").expect("released");
    assert_eq!(application::query_string(&node.database(), "PRAGMA integrity_check").expect("readable"), "ok");
    node.start().expect("up");
    await_published(&node, 40, s(20));
    assert_proven(&world);
}

/// Overwrites a page, as a failing disk does. No connection of this process may be open.
fn overwrite(database: &Path, page: u64, size: u64) {
    let mut file = std::fs::OpenOptions::new().write(true).open(database).expect("open");
    file.seek(SeekFrom::Start((page - 1) * size)).expect("there");
    file.write_all(&vec![0xa5; size as usize]).expect("written");
}

#[test]
fn a_damaged_page_halts_the_daemon_and_nothing_of_it_is_published() {
    let world = World::new();
    let mut node = world.node("plant-a");
    // so short that the server itself would store a second copy after the restore
    node.set("http.listen", "127.0.0.1:0").set("stream.duplicate_window", "100ms");
    let mut events = EventGenerator::new("asset", 40).with_payload_size(1_000);
    world.application(&node).commit(&events.take(2_000)).expect("committed");
    let backup = node.dir().join("backup.db");
    node.cli(&["db", "backup", backup.to_str().expect("UTF-8")]).and_then(|a| a.ok()).expect("a backup");
    // a leaf in the middle of the table, with rows that wait
    const LEAF: &str = "SELECT pageno FROM dbstat WHERE name = 'outbox_events' AND pagetype = 'leaf'
                        ORDER BY pageno LIMIT 1 OFFSET 200";
    let page = application::query_i64(&node.database(), LEAF).expect("a page").unsigned_abs();
    let size = application::query_i64(&node.database(), "PRAGMA page_size").expect("its size").unsigned_abs();
    overwrite(&node.database(), page, size);

    node.start().expect("up");
    await_status(&node, "halted", s(30), |status| status["state"] == "halted");
    let (code, body) = get(&node.http_address().expect("served"), "/readyz");
    assert!(code == 503 && body.contains("damaged"), "{code} {body}");
    assert!(node.daemon().expect("started").try_wait().is_none(), "it stays, and is not started again and again");
    assert!(node.cli(&["reload", "--wait"]).expect("answered").code != Some(0), "there is nothing to reload");
    assert_eq!(node.log().matches("halted: ").count(), 1, "{}", node.log());
    node.stop(s(10)).expect("it ends");

    // what stands in the stream by now is faithful; the restored file brings the rest, once
    node.cli(&["db", "restore", "backup.db"]).and_then(|a| a.ok()).expect("restored");
    node.start().expect("up");
    await_published(&node, 2_000, s(30));
    assert_proven(&world);

    // a file that is no database any more: a person has to act, so it is not tried again
    node.stop(s(10)).expect("it ends");
    assert_eq!(count(&node, "published"), 2_000);
    overwrite(&node.database(), 1, size);
    let refused = node.cli(&["run"]).expect("it ran");
    assert_eq!(refused.code, Some(78), "{refused:?}");
    assert!(refused.stderr.contains("app.db"), "{refused:?}");
    assert!(std::fs::metadata(node.database()).is_ok_and(|m| m.len() > size), "nothing was repaired by deletion");
}

#[test]
fn a_folder_that_is_moved_away_under_load_ends_the_daemon_and_costs_nothing() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let here = node.dir().join("data");
    let away = node.dir().join("elsewhere");
    std::fs::create_dir(&here).expect("a folder");
    let database = here.join("app.db");
    let socket = node.dir().join("socket").display().to_string();
    node.set("database.path", "data/app.db").set("admin.socket", socket);
    node.write_config().expect("written");
    node.init(&["--example"]).expect("db init");
    let application =
        application::Application::open(&database, &node.dir().join("committed"), &world.ledger).expect("open");
    let producer = Producer::start(application, EventGenerator::new("asset", 30), 5, Duration::from_millis(10));
    let published = || application::count_by_status(&database, "published").unwrap_or(0);
    for _ in 0..4 {
        node.start().expect("up");
        let seen = published();
        eventually("published", s(20), || if published() > seen + 100 { Ok(()) } else { Err(published()) });
        std::fs::rename(&here, &away).expect("moved away");
        let end = node.daemon().expect("started").wait(s(10)).expect("it ends by itself");
        assert_eq!(end.code(), Some(69), "{}", node.log());
        // what a service manager does next
        assert_eq!(node.cli(&["run"]).expect("it ran").code, Some(69));
        assert!(!here.exists(), "nothing is made in its place");
        std::fs::rename(&away, &here).expect("back");
    }
    node.start().expect("up");
    let committed = producer.stop().expect("the application was never refused");
    eventually("all published", s(30), || match published() {
        n if n == committed as i64 => Ok(()),
        n => Err(n),
    });
    assert!(node.log().lines().count() < 200, "{}", node.log());
    assert_proven(&world);
}

#[test]
fn a_schema_that_changes_under_the_daemon_puts_no_value_into_a_wrong_field() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("up");
    let producer =
        Producer::start(world.application(&node), EventGenerator::new("asset", 30), 3, Duration::from_millis(10));
    let other = application::open(&node.database()).expect("an administrator");
    let flows = |what: &str| {
        let seen = count(&node, "published");
        eventually(what, s(20), || match count(&node, "published") {
            n if n > seen + 60 => Ok(()),
            n => Err(n),
        });
    };
    flows("at first");
    const DELIVERY: &str = "CREATE INDEX idx_outbox_delivery ON outbox_events (seq) WHERE status = 'pending'";
    for (what, change) in [
        ("with a new column", "ALTER TABLE outbox_events ADD COLUMN note TEXT DEFAULT 'x'".to_owned()),
        ("with the index made again", format!("BEGIN IMMEDIATE; DROP INDEX idx_outbox_delivery; {DELIVERY}; COMMIT")),
        ("with a trigger", "CREATE TRIGGER mine AFTER INSERT ON outbox_events BEGIN SELECT 1; END".to_owned()),
    ] {
        other.execute_batch(&change).expect(what);
        flows(what);
    }
    let committed = producer.stop().expect("the application was never refused");
    await_published(&node, committed, s(20));

    // without the index nothing is sent, and that is told; it goes on by itself when the index is back
    other.execute_batch("DROP INDEX idx_outbox_delivery").expect("dropped");
    world.application(&node).commit(&EventGenerator::new("late", 5).take(20)).expect("committed");
    eventually("the missing index in the log", s(10), || {
        if node.log().contains("idx_outbox_delivery") { Ok(()) } else { Err("nothing") }
    });
    other.execute_batch(DELIVERY).expect("made again");
    await_published(&node, committed + 20, s(20));

    // a table that is away for a while: the daemon stays up, says what is missing, and goes on
    let rename = |from: &str, to: &str| {
        let sql = format!("PRAGMA legacy_alter_table = ON; ALTER TABLE {from} RENAME TO {to}");
        other.execute_batch(&sql).expect("renamed");
    };
    rename("outbox_events", "elsewhere");
    let status = node.status().expect("a status in every state");
    assert!(status["doing"].as_str().is_some_and(|doing| doing.contains("no such table")), "{status}");
    rename("elsewhere", "outbox_events");
    world.application(&node).commit(&EventGenerator::new("later", 5).take(20)).expect("committed");
    await_published(&node, committed + 40, s(20));
    assert!(node.daemon().expect("started").try_wait().is_none());
    node.signal(Signal::TERM).expect("sent");
    assert_eq!(node.daemon().expect("started").wait(s(20)).expect("it ends").code(), Some(0));
    assert_proven(&world);
}

#[test]
fn a_copied_machine_is_noticed_on_both() {
    let world = World::new();
    let mut node = world.node("plant-a");
    node.start().expect("up");
    let mut copy = Node::new(&executable(), world.path(), "copy", &world.nats.url()).expect("a node");
    copy.set("source", "plant-a");
    let file = copy.database().display().to_string();
    node.cli(&["db", "backup", &file]).and_then(|answer| answer.ok()).expect("copied");
    copy.start().expect("up");
    for one in [&node, &copy] {
        let status = await_status(one, "the other one", s(30), |status| status["relay"]["twin"] != "");
        assert!(status["doing"].as_str().is_some_and(|doing| doing.contains("same source")), "{status}");
        assert_eq!(one.log().matches("publishes under the same source").count(), 1, "{}", one.log());
    }
}
