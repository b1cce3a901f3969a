//! The database file: checkpoints, corruption, a moved directory, and schema changes under a running daemon.

use std::io::{Seek, SeekFrom, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use outboxd_lab::application::{self, EventGenerator};
use outboxd_lab::node::Node;
use outboxd_lab::producer::Producer;
use rustix::process::Signal;
use serde_json::Value;

use super::support::{
    World, assert_delivered, await_eq, await_in, await_log, await_published, await_status, count_by_status, eventually,
    executable, execute, http_get, query_i64, query_string, run, run_args, s, try_run,
};

const MIB: u64 = 1 << 20;

/// Waits until a copy of the database file alone gives this answer.
fn await_in_copy(node: &Node, query: &str, expected: i64) {
    eventually(&format!("{query} in a copy"), s(30), || {
        let directory = tempfile::tempdir().expect("a directory");
        // Closing a descriptor of the database in this process would drop the locks of its connections.
        let copied = std::process::Command::new("cp").arg(node.database()).arg(directory.path()).status();
        assert!(copied.expect("cp runs").success());
        match application::query_i64(&directory.path().join("app.db"), query) {
            Ok(found) if found == expected => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn copy_of_an_idle_file_has_every_commit() {
    let world = World::new();
    let node = world.started_node("plant-a");
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(10)).expect("committed");
    await_in_copy(&node, "SELECT count(*) FROM outbox_events WHERE status = 'published'", 10);

    let application = application::open(&node.database()).expect("a connection");
    application.execute_batch("CREATE TABLE notes (a); INSERT INTO notes VALUES (1)").expect("no event");
    application.execute_batch("BEGIN; SELECT * FROM notes").expect("a deferred transaction");
    await_in_copy(&node, "SELECT count(*) FROM notes", 1);
    application.execute_batch("INSERT INTO notes VALUES (2); COMMIT").expect("no lock error");
    await_in_copy(&node, "SELECT count(*) FROM notes", 2);
}

#[test]
fn outbox_and_copy_admit_the_group_of_their_directory_only_if_it_can_read_the_application() {
    let set_mode = |path: &Path, mode| std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).expect("chmod");
    for (application_mode, expected) in [(0o600, 0o600), (0o640, 0o660)] {
        let world = World::new();
        let mut node = world.bare_node("shop");
        set_mode(node.dir(), 0o2775);
        std::fs::File::create(node.database()).expect("create file");
        execute(&node, "CREATE TABLE people (id INTEGER PRIMARY KEY)");
        set_mode(&node.database(), application_mode);
        node.set("database.path", "outboxd.db").set("capture.database", "app.db").set("capture.tables", vec!["people"]);
        node.start().expect("daemon starts");
        eventually("the copy", s(30), || try_run(&node, "copy init app.db copy.db").ok());
        run(&node, "db init --database other.db");
        for name in ["outboxd.db", "outboxd.db.outboxd.lock", "copy.db", "other.db"] {
            let mode = node.dir().join(name).metadata().expect("a file").permissions().mode();
            assert_eq!(mode & 0o777, expected, "{name}");
        }
    }
}

#[test]
fn init_says_what_is_unsafe_and_warns_of_laravel() {
    let world = World::new();
    let node = world.node("plant-a");
    let init = || run(&node, "db init");
    assert!(init().contains("the daemon writes to the file") && !init().contains("migrate:fresh"), "{}", init());
    let tables = "CREATE TABLE migrations (id, migration, batch)";
    execute(&node, tables);
    assert!(init().contains("before Laravel 12, `migrate:fresh`"), "{}", init());
}

#[test]
fn laravel_is_recognized_before_its_first_migration() {
    let world = World::new();
    let node = world.node("plant-a");
    std::fs::create_dir(node.dir().join("database")).expect("created");
    let path = node.dir().join("database/database.sqlite").display().to_string();
    let init = || run_args(&node, &["--database", &path, "db", "init"]);
    assert!(!init().contains("migrate:fresh"), "{}", init());
    std::fs::write(node.dir().join("artisan"), "").expect("written");
    assert!(init().contains("before Laravel 12, `migrate:fresh`"), "{}", init());
}

#[test]
fn reader_that_pins_the_wal_is_reported_and_the_wal_shrinks_afterwards() {
    let world = World::new();
    let node = world.started_node("plant-a");
    let other = application::open(&node.database()).expect("a connection");
    other.execute_batch("CREATE TABLE photos (id INTEGER PRIMARY KEY, data BLOB)").expect("a table");
    let write = |mib: usize| {
        for _ in 0..mib {
            other.execute("INSERT INTO photos (data) VALUES (randomblob(1048576))", []).expect("written");
        }
    };
    let wal_bytes = |status: &Value| status["database"]["wal_bytes"].as_u64().unwrap_or(u64::MAX);
    write(40);
    await_status(&node, "the WAL truncated", s(20), |status| wal_bytes(status) < 16 * MIB);

    let reader = application::open(&node.database()).expect("a reader");
    reader.execute_batch("BEGIN; SELECT count(*) FROM photos").expect("an old snapshot");
    write(70);
    let this_process = format!("process {}", std::process::id());
    await_status(&node, "the reader in status", s(20), |status| {
        status["database"]["wal_kept"].as_str().is_some_and(|text| text.contains(&this_process))
    });
    // Commits and publishing continue in the meantime.
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(50)).expect("committed");
    await_published(&node, 50, s(20));
    reader.execute_batch("COMMIT").expect("committed");
    await_status(&node, "the WAL truncated again", s(20), |status| {
        wal_bytes(status) < 16 * MIB && status["database"]["wal_kept"] == ""
    });
    assert_eq!(node.log().matches("the WAL keeps growing").count(), 1, "{}", node.log());
    assert_delivered(&world);
}

#[test]
fn shutdown_is_quick_while_another_program_holds_the_write_lock() {
    let world = World::new();
    let mut node = world.node("plant-a");
    // A shutdown that waited for the lock would outlast the test.
    node.set("database.busy_timeout", "10m");
    node.start().expect("daemon starts");
    world.application(&node).commit(&EventGenerator::new("asset", 5).take(20)).expect("committed");
    await_published(&node, 20, s(20));
    let locker = application::open(&node.database()).expect("a connection");

    // An idle daemon has nothing to write, so it does not wait for the lock.
    locker.execute_batch("BEGIN IMMEDIATE").expect("locked");
    assert_eq!(node.stop(s(20)).expect("daemon exits").code(), Some(0), "{}", node.log());
    locker.execute_batch("ROLLBACK").expect("released");

    world.application(&node).commit(&EventGenerator::new("more", 5).take(20)).expect("committed");
    locker.execute_batch("BEGIN IMMEDIATE").expect("locked");
    // The lock is reported only after the busy timeout.
    node.set("database.busy_timeout", "500ms").write_config().expect("written");
    node.spawn().expect("started");
    let this_process = format!("process {}", std::process::id());
    await_status(&node, "the lock holder in the status", s(20), |status| {
        status["database"]["locked_by"].as_str().is_some_and(|text| text.contains(&this_process))
    });
    let exit = node.stop(s(20)).expect("daemon exits");
    assert!(exit.code() == Some(0) || exit.code() == Some(1), "{exit:?}: {}", node.log());
    assert!(!node.log().contains("the grace period ended"), "{}", node.log());
    locker.execute_batch("ROLLBACK").expect("released");
    assert_eq!(query_string(&node, "PRAGMA integrity_check"), "ok");
    node.start().expect("daemon starts");
    await_published(&node, 40, s(20));
    assert_delivered(&world);
}

/// Overwrites a page with garbage, as a failing disk would. This process must have no connection open, because closing
/// the file drops its locks.
fn overwrite(database: &Path, page: u64, size: u64) {
    let mut file = std::fs::OpenOptions::new().write(true).open(database).expect("open");
    file.seek(SeekFrom::Start((page - 1) * size)).expect("seek");
    file.write_all(&vec![0xa5; size as usize]).expect("written");
}

#[test]
fn corrupt_page_halts_the_daemon_and_is_not_published() {
    let world = World::new();
    let mut node = world.node("plant-a");
    // With this window the server does not deduplicate events that are resent after the restore.
    node.set("http.listen", "127.0.0.1:0").set("stream.duplicate_window", "100ms");
    let mut events = EventGenerator::new("asset", 40).with_payload_size(1_000);
    world.application(&node).commit(&events.take(2_000)).expect("committed");
    let backup = node.dir().join("backup.db");
    node.cli(&["db", "backup", backup.to_str().expect("UTF-8")]).and_then(|a| a.ok()).expect("a backup");
    // The page is a leaf in the middle of the table, with pending rows.
    const LEAF: &str = "SELECT pageno FROM dbstat WHERE name = 'outbox_events' AND pagetype = 'leaf'
                        ORDER BY pageno LIMIT 1 OFFSET 200";
    let page = query_i64(&node, LEAF).unsigned_abs();
    let size = query_i64(&node, "PRAGMA page_size").unsigned_abs();
    overwrite(&node.database(), page, size);

    node.start().expect("daemon starts");
    await_status(&node, "halted", s(30), |status| status["state"] == "halted");
    let (code, body) = http_get(&node.http_address().expect("an HTTP address"), "/readyz");
    assert!(code == 503 && body.contains("corrupt"), "{code} {body}");
    assert!(
        node.daemon().expect("started").try_wait().is_none(),
        "a halted daemon keeps running, which avoids a restart loop"
    );
    assert!(node.cli(&["reload"]).expect("command runs").code != Some(0), "a halted daemon rejects reloads");
    assert_eq!(node.log().matches("halted: ").count(), 1, "{}", node.log());
    node.stop(s(10)).expect("daemon exits");

    // The events published so far are intact. After the restore, the rest are published exactly once.
    node.cli(&["db", "restore", "backup.db"]).and_then(|a| a.ok()).expect("restored");
    node.start().expect("daemon starts");
    await_published(&node, 2_000, s(30));
    assert_delivered(&world);

    // A file that is not a database needs an operator, so the exit code tells the service manager not to restart.
    node.stop(s(10)).expect("daemon exits");
    assert_eq!(count_by_status(&node, "published"), 2_000);
    overwrite(&node.database(), 1, size);
    let output = node.cli(&["run"]).expect("command runs");
    assert_eq!(output.code, Some(78), "{output:?}");
    assert!(output.stderr.contains("app.db"), "{output:?}");
    assert!(std::fs::metadata(node.database()).is_ok_and(|m| m.len() > size), "the file was not deleted or truncated");
}

#[test]
fn moving_the_directory_under_load_stops_the_daemon_and_loses_nothing() {
    let world = World::new();
    let mut node = world.node("plant-a");
    let data_dir = node.dir().join("data");
    let moved_dir = node.dir().join("elsewhere");
    std::fs::create_dir(&data_dir).expect("a directory");
    let database = data_dir.join("app.db");
    let socket = node.dir().join("socket").display().to_string();
    node.set("database.path", "data/app.db").set("admin.socket", socket);
    node.write_config().expect("written");
    node.init(&["--example"]).expect("db init");
    let application =
        application::Application::open(&database, &node.dir().join("committed"), &world.expected).expect("open");
    let producer = Producer::start(application, EventGenerator::new("asset", 30), 5, Duration::from_millis(10));
    let published = || application::count_by_status(&database, "published").unwrap_or(0);
    for _ in 0..4 {
        node.start().expect("daemon starts");
        let before = published();
        eventually("published", s(20), || if published() > before + 100 { Ok(()) } else { Err(published()) });
        std::fs::rename(&data_dir, &moved_dir).expect("moved away");
        let exit = node.daemon().expect("started").wait(s(10)).expect("daemon exits by itself");
        assert_eq!(exit.code(), Some(69), "{}", node.log());
        // A service manager would now restart the daemon.
        assert_eq!(node.cli(&["run"]).expect("command runs").code, Some(69));
        assert!(!data_dir.exists(), "the directory is not recreated");
        std::fs::rename(&moved_dir, &data_dir).expect("moved back");
    }
    node.start().expect("daemon starts");
    let committed = producer.stop().expect("every commit succeeds");
    await_eq("all published", committed as i64, s(30), published);
    assert!(node.log().lines().count() < 200, "{}", node.log());
    assert_delivered(&world);
}

#[test]
fn schema_changes_under_the_daemon_do_not_corrupt_events() {
    let world = World::new();
    let mut node = world.started_node("plant-a");
    let producer =
        Producer::start(world.application(&node), EventGenerator::new("asset", 30), 3, Duration::from_millis(10));
    let other = application::open(&node.database()).expect("a connection");
    let await_progress = |what: &str| {
        let before = count_by_status(&node, "published");
        await_in(what, before + 61.., s(20), || count_by_status(&node, "published"));
    };
    await_progress("before any change");
    const CREATE_DELIVERY_INDEX: &str =
        "CREATE INDEX idx_outbox_delivery ON outbox_events (seq) WHERE status = 'pending'";
    for (what, change) in [
        ("with a new column", "ALTER TABLE outbox_events ADD COLUMN note TEXT DEFAULT 'x'".to_owned()),
        (
            "with the index recreated",
            format!("BEGIN IMMEDIATE; DROP INDEX idx_outbox_delivery; {CREATE_DELIVERY_INDEX}; COMMIT"),
        ),
        ("with a trigger", "CREATE TRIGGER mine AFTER INSERT ON outbox_events BEGIN SELECT 1; END".to_owned()),
    ] {
        other.execute_batch(&change).expect(what);
        await_progress(what);
    }
    let committed = producer.stop().expect("every commit succeeds");
    await_published(&node, committed, s(20));

    // Without the index the daemon logs the problem and publishes nothing. It resumes when the index is recreated.
    other.execute_batch("DROP INDEX idx_outbox_delivery").expect("dropped");
    world.application(&node).commit(&EventGenerator::new("late", 5).take(20)).expect("committed");
    await_log(&node, "idx_outbox_delivery", s(10));
    other.execute_batch(CREATE_DELIVERY_INDEX).expect("recreated");
    await_published(&node, committed + 20, s(20));

    // While the table is missing, the daemon keeps running and reports it. It resumes when the table is back.
    let rename = |from: &str, to: &str| {
        let sql = format!("PRAGMA legacy_alter_table = ON; ALTER TABLE {from} RENAME TO {to}");
        other.execute_batch(&sql).expect("renamed");
    };
    rename("outbox_events", "elsewhere");
    let status = node.status().expect("status works without the table");
    assert!(status["doing"].as_str().is_some_and(|activity| activity.contains("no such table")), "{status}");
    rename("elsewhere", "outbox_events");
    world.application(&node).commit(&EventGenerator::new("later", 5).take(20)).expect("committed");
    await_published(&node, committed + 40, s(20));
    assert!(node.daemon().expect("started").try_wait().is_none());
    node.signal(Signal::TERM).expect("sent");
    assert_eq!(node.daemon().expect("started").wait(s(20)).expect("daemon exits").code(), Some(0));
    assert_delivered(&world);
}

#[test]
fn cloned_database_is_reported_by_both_daemons() {
    let world = World::new();
    let node = world.started_node("plant-a");
    await_status(&node, "a leader", s(30), |status| status["relay"]["role"] == "active");
    let mut copy = Node::new(&executable(), world.path(), "copy", &world.nats.url()).expect("a node");
    copy.set("source", "plant-a");
    let file = copy.database().display().to_string();
    node.cli(&["db", "backup", &file]).and_then(|output| output.ok()).expect("copied");
    let lock_file = |node: &Node| node.dir().join("app.db.outboxd.lock");
    std::fs::copy(lock_file(&node), lock_file(&copy)).expect("a cloned machine has the lock file too");
    copy.start().expect("daemon starts");
    for daemon in [&node, &copy] {
        let status =
            await_status(daemon, "the duplicate source in the status", s(30), |status| status["relay"]["twin"] != "");
        assert!(status["doing"].as_str().is_some_and(|activity| activity.contains("same source")), "{status}");
        assert_eq!(daemon.log().matches("publishes under the same source").count(), 1, "{}", daemon.log());
    }
}

#[test]
fn no_command_deletes_the_wal_of_an_empty_file() {
    let world = World::new();
    let node = world.node("shop");
    let wal = node.dir().join("app.db-wal");
    std::fs::write(node.database(), "").expect("empty the file");
    std::fs::write(&wal, "commits").expect("write WAL");
    for command in [
        "run",
        "status",
        "doctor",
        "pause",
        "db init",
        "db check",
        "db migrate",
        "db prune",
        "db backup copy.db",
        "db uninstall --yes",
        "capture add orders",
        "maintenance -- true",
    ] {
        let output = node.cli(&Vec::from_iter(command.split(' '))).expect("command runs");
        assert_ne!(output.code, Some(0), "{command}: {output:?}");
        assert!(wal.exists(), "{command}: {output:?}");
    }
}
