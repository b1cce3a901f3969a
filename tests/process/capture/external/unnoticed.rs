//! The daemon reads without a lock, and writes only when that cannot harm the application.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outboxd_store::sqlite::connection::sidecar;
use outboxd_store::sqlite::locks::LockInspector;
use rusqlite::{Connection, OpenFlags};
use rustix::process::Signal;

use super::{Shop, TIMEOUT, await_status, eventually};

const LOG_LENGTH: &str = "SELECT count(*) FROM outboxd_changes WHERE op <> 0";
const CAPTURED_TABLES: &str = "SELECT count(*) FROM sqlite_master WHERE name GLOB 'outboxd_log_insert_*'";
const IS_INTACT: &str = "SELECT integrity_check = 'ok' FROM pragma_integrity_check";

fn number(conn: &Connection, sql: &str) -> i64 {
    conn.query_row(sql, [], |row| row.get(0)).unwrap_or_else(|error| panic!("{sql}: {error}"))
}

impl Shop {
    fn await_overdue_write(&self, reason: &str) {
        await_status(&self.node, reason, TIMEOUT, |status| {
            status["capture"]["log"]["overdue_write"].as_str().is_some_and(|why| why.contains(reason))
        });
        self.await_problem("capture_write_overdue", true);
    }

    /// Runs `job` while the application repeats `sql` with this pause. No statement may fail.
    pub(super) fn beside_writer(&self, conn: Connection, sql: &str, pause: Duration, job: impl FnOnce() + Send) {
        let is_done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let is_done = &is_done;
            scope.spawn(move || {
                while !is_done.load(Ordering::Relaxed) {
                    conn.execute(sql, []).expect("commit");
                    std::thread::sleep(pause);
                }
            });
            let result = scope.spawn(job).join();
            is_done.store(true, Ordering::Relaxed);
            result.expect("the job succeeds");
        });
    }
}

#[test]
fn application_without_a_busy_timeout_meets_no_lock_of_the_daemon_or_of_a_command() {
    let shop = Shop::start();
    let conn = shop.connect();
    conn.execute_batch("PRAGMA synchronous = OFF; UPDATE notes SET body = ''; PRAGMA busy_timeout = 0").expect("write");
    shop.beside_writer(conn, "UPDATE notes SET body = hex(randomblob(8))", Duration::from_millis(20), || {
        for command in ["status", "doctor", "capture list", "copy schema app.db", "db uninstall"] {
            shop.node.cli(&Vec::from_iter(command.split(' '))).expect("run command");
        }
        eventually("events", TIMEOUT, || if shop.events().len() > 100 { Ok(()) } else { Err("too few") });
    });
    shop.assert_replay_equals_table();
}

#[test]
fn events_flow_beside_a_writer_that_never_pauses() {
    for journal_mode in ["delete", "wal"] {
        let shop = Shop::start_in(journal_mode);
        let conn = shop.connect();
        conn.execute_batch("PRAGMA synchronous = OFF").expect("configure");
        // The events of a single row would be delivered one at a time, each between two batches of the log.
        shop.beside_writer(conn, "INSERT INTO notes (body) VALUES (hex(randomblob(8)))", Duration::ZERO, || {
            eventually("events", TIMEOUT, || if shop.events().len() > 100 { Ok(()) } else { Err(shop.node.log()) });
        });
    }
}

#[test]
fn exclusive_locking_mode_is_a_note_and_its_events_follow_the_close() {
    for journal_mode in ["delete", "wal"] {
        let shop = Shop::start_in(journal_mode);
        let conn = shop.connect();
        conn.execute_batch("PRAGMA locking_mode = EXCLUSIVE; INSERT INTO notes VALUES (2, 'second')").expect("write");
        await_status(&shop.node, "the note", TIMEOUT, |status| status["capture"]["log"]["locked"] == true);
        assert!(shop.run("status").contains("locked its file exclusively"));
        shop.await_problem("capture_stopped", false);
        drop(conn);
        shop.assert_events(1, &["notes.created 2"]);
    }
}

/// Only Linux shows that a process has a file open.
#[cfg(target_os = "linux")]
#[test]
fn application_that_has_lost_its_locks_is_read_but_not_written() {
    let mut shop = Shop::start_in("wal");
    shop.await_count(LOG_LENGTH, 0);
    shop.node.stop(TIMEOUT).expect("stop");
    let server = shop.connect();
    server.execute_batch("INSERT INTO notes VALUES (2, 'second')").expect("write");
    // It archives its own folder.
    for suffix in ["", "-shm"] {
        std::fs::read(sidecar(&shop.node.database(), suffix)).expect("read file");
    }
    shop.node.start().expect("start daemon");
    server.execute_batch("CREATE TABLE tags (id INTEGER PRIMARY KEY); INSERT INTO tags VALUES (1)").expect("migrate");
    shop.await_overdue_write("restart the application");
    assert!(shop.refusal("db prune").contains("restart the application"));
    server.execute_batch("INSERT INTO notes VALUES (3, 'third')").expect("write");
    shop.assert_events(1, &["notes.created 2", "notes.created 3"]);
    assert_eq!(number(&server, CAPTURED_TABLES), 1);
    assert!(sidecar(&shop.node.database(), "-wal").exists());

    drop(server);
    shop.assert_events(3, &["tags.created 1"]);
    shop.await_problem("capture_write_overdue", false);
}

#[cfg(target_os = "linux")]
#[test]
fn driver_with_a_lock_directory_is_read_but_written_only_after_a_maintenance() {
    use outboxd_capture::Captures;
    use outboxd_setup::direct;
    use outboxd_store::sqlite::guest::Locking;

    let mut shop = Shop::start();
    shop.run("db prune");
    let server = Connection::open_with_flags_and_vfs(shop.node.database(), OpenFlags::default(), "unix-dotfile");
    let server = server.expect("open database");
    let spill = "PRAGMA cache_size = 1; BEGIN; INSERT INTO notes VALUES (2, hex(zeroblob(100000)))";
    server.execute_batch(spill).expect("write");
    await_status(&shop.node, "the lock", TIMEOUT, |status| status["capture"]["log"]["locked"] == true);
    assert!(direct::open(&shop.node.database()).expect_err("a live journal").to_string().contains(".lock directory"));
    server.execute_batch("COMMIT").expect("commit");
    shop.assert_events(1, &["notes.created 2"]);

    // The next daemon never sees the directory.
    shop.node.stop(TIMEOUT).expect("stop");
    let Ok(Captures::External(report)) = direct::read(&shop.outbox(), Captures::read) else { panic!("no capture") };
    assert_eq!(report.locking(), Locking::Never, "the slow reads of commands take no lock");
    server.execute_batch("CREATE TABLE tags (id INTEGER PRIMARY KEY); INSERT INTO tags VALUES (1)").expect("migrate");
    shop.node.start().expect("start daemon");
    shop.run("maintenance -- true");
    shop.await_overdue_write(".lock directory");
    drop(server);
    assert_eq!(shop.count(CAPTURED_TABLES), 1);
    shop.run("db prune");
    assert_eq!(shop.count(LOG_LENGTH), 0);
    shop.run("maintenance -- true");
    shop.assert_events(2, &["tags.created 1"]);
}

#[cfg(target_os = "linux")]
#[test]
fn log_that_such_a_driver_has_dropped_is_reported_and_comes_back_once_the_file_is_closed() {
    let shop = Shop::start();
    shop.run("db prune");
    let server = Connection::open_with_flags_and_vfs(shop.node.database(), OpenFlags::default(), "unix-dotfile");
    let server = server.expect("open database");
    server.execute_batch("DROP TABLE outboxd_changes").expect("migrate");
    shop.await_overdue_write("the application's writes fail");
    shop.await_problem("capture_stopped", true);
    drop(server);
    shop.await_problem("capture_stopped", false);
    shop.execute("INSERT INTO notes VALUES (2, 'second')");
    shop.assert_events(1, &["notes.created 2"]);
}

/// Elsewhere, the recovery is left to the application.
#[cfg(target_os = "linux")]
#[test]
fn daemon_that_is_killed_in_its_own_write_recovers_the_file() {
    for journal_mode in ["delete", "wal"] {
        let mut shop = Shop::start_in(journal_mode);
        let database = shop.node.database();
        let is_writing = || match journal_mode {
            "wal" => LockInspector::new(&sidecar(&database, "-shm")).is_writing(),
            _ => std::fs::read(sidecar(&database, "-journal")).is_ok_and(|journal| journal.first() > Some(&0)),
        };
        let mut tables = 1;
        'migrations: loop {
            let create = |number| format!("CREATE TABLE t{number} (id INTEGER PRIMARY KEY, c{number});");
            shop.execute(&format!("BEGIN; {} COMMIT", String::from_iter((tables..tables + 24).map(create))));
            tables += 24;
            assert!(tables < 1_000, "the daemon was never caught\n{}", shop.node.log());
            let mut polls = 0..30_000;
            while polls.next().is_some() {
                if is_writing() {
                    shop.node.daemon().expect("daemon").freeze().expect("freeze");
                    if is_writing() {
                        break 'migrations;
                    }
                    shop.node.signal(Signal::CONT).expect("continue");
                }
                std::thread::sleep(Duration::from_micros(50));
            }
        }
        shop.node.kill().expect("kill");
        shop.node.start().expect("start daemon");
        await_status(&shop.node, "all tables", TIMEOUT, |status| status["capture"]["external"]["tables"] == tables);
        assert_eq!([shop.count(IS_INTACT), shop.count(CAPTURED_TABLES)], [1, tables]);
        shop.execute("INSERT INTO t24 VALUES (1, 1)");
        shop.assert_events(1, &["t24.created 1"]);
    }
}

#[test]
fn own_wal_is_checkpointed_despite_the_setting_unless_a_replicator_has_the_outbox_open() {
    let mut shop = Shop::new_in("wal");
    shop.node.set("database.checkpoint", "off").start().expect("start daemon");
    let replicator = Connection::open(shop.outbox()).expect("open outbox");
    number(&replicator, "SELECT count(*) FROM outbox_events");
    let size = || shop.outbox().metadata().expect("stat outbox").len();
    shop.execute("WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 10) INSERT INTO notes SELECT i, hex(zeroblob(250000)) FROM n");
    shop.await_count(LOG_LENGTH, 0);
    shop.await_idle();
    assert!(size() < 1_000_000, "{} bytes", size());
    drop(replicator);
    eventually("a checkpoint", TIMEOUT, || if size() > 5_000_000 { Ok(()) } else { Err(size()) });
}

#[test]
fn command_that_refuses_a_file_without_an_outbox_leaves_its_journal_mode_alone() {
    let mut shop = Shop::new();
    shop.node.unset("capture").set("database.path", "app.db").write_config().expect("write config");
    for command in ["db prune", "pause", "maintenance -- true", "db uninstall", "run"] {
        assert!(shop.refusal(command).contains("no outboxd tables"), "{command}");
        assert_eq!(shop.count("SELECT journal_mode = 'delete' FROM pragma_journal_mode"), 1, "{command}");
    }
}
