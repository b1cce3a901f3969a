//! A read-only capture with a real daemon: no command touches the file, and the setting can be switched both ways.

use std::time::Duration;

use outboxd_store::schema::emit_table;

use super::{Shop, TIMEOUT, await_status};

const OURS: &str = "SELECT count(*) FROM sqlite_master WHERE name GLOB 'outboxd_log*' OR name = 'outboxd_changes'";
const REMOVE_TRIGGERS: &str = "maintenance --drop-triggers -- true";
const EMIT: &str =
    "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('cart', '1', 'cart.paid', '{}')";

impl Shop {
    fn start_read_only(journal_mode: &'static str) -> Self {
        let mut shop = Self::new_in(journal_mode);
        shop.set_read_only(true);
        shop.with_first_event()
    }

    fn set_read_only(&mut self, is_read_only: bool) {
        self.node.set("capture.read_only", is_read_only).write_config().expect("write config");
    }
}

/// L10. A connection that may write shows by how it closes the file, even if it changes nothing.
#[cfg(target_os = "linux")]
#[test]
fn no_command_opens_the_file_for_writing() {
    use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
    for journal_mode in ["delete", "wal"] {
        let mut shop = Shop::start_read_only(journal_mode);
        shop.execute("INSERT INTO notes VALUES (2, 'second'); DELETE FROM notes WHERE id = 1");
        shop.assert_events(1, &["notes.created 2", "notes.deleted 1"]);
        let writes = inotify::init(CreateFlags::CLOEXEC).expect("inotify");
        inotify::add_watch(&writes, shop.node.database(), WatchFlags::CLOSE_WRITE | WatchFlags::MODIFY).expect("watch");
        assert!(shop.run("status").contains("read-only, delay"));
        for is_running in [true, false] {
            shop.node.cli(&["doctor"]).expect("run doctor");
            shop.run("erase --aggregate notes/1 --related --reason test --yes");
            for command in ["capture backfill notes", "db prune", "copy schema outboxd.db", REMOVE_TRIGGERS] {
                shop.run(command);
            }
            if is_running {
                shop.node.stop(TIMEOUT).expect("stop");
            }
        }
        shop.run("db uninstall --yes --force");
        assert_eq!(rustix::io::ioctl_fionread(&writes), Ok(0), "{journal_mode}");
        assert!(!shop.node.dir().join("app.db-wal").exists());
    }
}

#[test]
fn writer_that_never_pauses_meets_no_lock_and_the_delay_is_shown() {
    let shop = Shop::start_read_only("delete");
    let conn = shop.connect();
    conn.execute_batch("PRAGMA synchronous = OFF; PRAGMA busy_timeout = 0").expect("configure");
    shop.beside_writer(conn, "UPDATE notes SET body = hex(randomblob(8))", Duration::ZERO, || {
        // Whether a round fits between two commits depends on the scheduler.
        await_status(&shop.node, "a long delay or many events", TIMEOUT, |status| {
            status["capture"]["log"]["delay_ms"].as_u64() > Some(7_000) || shop.events().len() > 4
        });
    });
    shop.assert_replay_equals_table();
    assert_eq!(shop.node.status().expect("status")["capture"]["log"]["rollback_journal"], true);
}

#[test]
fn switch_in_both_directions_loses_and_repeats_nothing() {
    for restarts_first in [true, false] {
        let mut shop = Shop::start();
        shop.node.stop(TIMEOUT).expect("stop");
        shop.execute("UPDATE notes SET body = 'a'; UPDATE notes SET body = 'b'");
        shop.set_read_only(true);
        assert!(shop.refusal("db prune").contains("--drop-triggers"));
        if restarts_first {
            shop.node.start().expect("start daemon");
            shop.await_problem("triggers_unused", true);
            assert!(shop.run("db uninstall").contains("--drop-triggers"));
            shop.run(REMOVE_TRIGGERS);
        } else {
            shop.run(REMOVE_TRIGGERS);
            shop.node.start().expect("start daemon");
        }
        assert_eq!(shop.count(OURS), 0);
        shop.execute("INSERT INTO notes VALUES (2, 'without triggers')");
        shop.assert_events(1, &["notes.updated 1", "notes.updated 1", "notes.created 2"]);
        shop.await_problem("triggers_unused", false);

        shop.node.stop(TIMEOUT).expect("stop");
        shop.execute("DELETE FROM notes WHERE id = 1");
        shop.set_read_only(false);
        shop.node.start().expect("start daemon");
        shop.assert_events(4, &["notes.deleted 1"]);
        assert!(shop.count(OURS) > 0);
        shop.assert_replay_equals_table();
    }
}

#[test]
fn custom_events_are_a_problem_until_triggers_deliver_them() {
    let mut shop = Shop::start_read_only("wal");
    shop.execute(&emit_table::script());
    shop.execute(EMIT);
    shop.await_problem("emit_ignored", true);
    shop.node.stop(TIMEOUT).expect("stop");
    assert!(shop.node.cli(&["doctor"]).expect("run doctor").stdout.contains("neither delivers nor deletes"));
    assert_eq!(shop.events().len(), 1);
    shop.set_read_only(false);
    shop.node.start().expect("start daemon");
    shop.assert_events(1, &["cart.paid 1"]);
}

#[test]
fn hot_journal_is_left_to_the_application() {
    const CRASH: &str = "import os, sqlite3, sys
c = sqlite3.connect(sys.argv[1])
c.executescript('PRAGMA cache_size = 1; BEGIN; INSERT INTO notes VALUES (2, zeroblob(500000))')
os._exit(0)";
    let shop = Shop::start_read_only("delete");
    let crashed = std::process::Command::new("python3").args(["-c", CRASH]).arg(shop.node.database()).status();
    assert!(crashed.expect("run python3").success());
    shop.await_problem("capture_stopped", true);
    assert!(shop.node.dir().join("app.db-journal").exists());
    shop.execute("INSERT INTO notes VALUES (3, 'after the rollback')");
    shop.assert_events(1, &["notes.created 3"]);
    shop.await_problem("capture_stopped", false);
}
