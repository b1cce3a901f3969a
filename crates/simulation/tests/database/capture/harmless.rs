//! The application's file behaves as it does without the log reader.

use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::process::{Command, Stdio};

use outboxd_admin::maintenance::uninstall;
use outboxd_capture::external::Notice;
use outboxd_capture::external::admin::prune;
use outboxd_capture::external::reader::FileUse;
use outboxd_capture::{CaptureOptions, Image};
use outboxd_setup::direct;
use outboxd_store::sqlite::connection::sidecar;
use serde_json::json;

use super::kinds::{JOURNAL_MODES, Kind, ROLLBACK_MODES, backup, external_file};
use super::{TestDb, connect, of};
use crate::support::texts;

const TABLE: &str = "CREATE TABLE t (id INTEGER PRIMARY KEY, a)";

fn captured(journal_mode: &'static str) -> TestDb {
    let mut file = external_file(journal_mode, TABLE);
    file.capture(&of("t"));
    file
}

impl TestDb {
    fn is_in_wal_mode(&self) -> bool {
        texts(&connect(&self.path), "SELECT journal_mode FROM pragma_journal_mode") == ["wal"]
    }

    fn has_sidecar(&self, suffix: &str) -> bool {
        sidecar(&self.path, suffix).exists()
    }

    fn used_bytes(&self) -> i64 {
        self.number(
            "SELECT (page_count - freelist_count) * page_size
             FROM pragma_page_count, pragma_freelist_count, pragma_page_size",
        )
    }
}

#[test]
fn journal_mode_is_kept_from_the_first_capture_to_its_removal() {
    for mode in ROLLBACK_MODES {
        let mut file = captured(mode);
        file.run("INSERT INTO t VALUES (1, 1); ALTER TABLE t ADD COLUMN b");
        file.settle();
        file.daemon().idle_for(3_660);
        assert_eq!(file.log_length(), 0);
        assert_eq!(file.history(), ["t.created 1 1"]);

        direct::write(&file.path, |_| Ok(())).expect_err("the file has no outbox");
        uninstall::uninstall(&file.path, true, true).unwrap();
        assert!(!file.is_in_wal_mode() && !file.has_sidecar("-wal") && !file.has_sidecar("-shm"), "{mode}");
    }
}

#[test]
fn application_can_change_its_journal_mode_at_any_time() {
    let file = captured("delete");
    for (id, mode) in (1..).zip(["wal", "persist", "wal", "truncate", "memory", "off", "delete"]) {
        file.run(&format!("PRAGMA journal_mode = {mode}; INSERT INTO t VALUES ({id}, 0)"));
        assert_eq!(file.history().len(), id);
        assert_eq!(file.is_in_wal_mode(), mode == "wal");
    }
}

#[test]
fn file_that_is_overwritten_by_one_with_the_same_header_is_read_again() {
    let mut file = captured("delete");
    let earlier = backup(&file.conn);
    file.run("INSERT INTO t VALUES (1, 'of one branch')");
    let branch = backup(&file.conn);
    file.while_closed(|path| std::fs::write(path, &earlier).unwrap());
    file.run("INSERT INTO t VALUES (1, 'of the other')");
    assert_eq!(backup(&file.conn)[..100], branch[..100]);
    // The reader now has the file open, and its pages in the cache.
    file.daemon().catch_up();
    file.while_closed(|path| {
        let stamp = || path.metadata().map(|file| (file.ctime(), file.ctime_nsec())).unwrap();
        let before = stamp();
        while stamp() == before {
            std::fs::write(path, &branch).unwrap();
        }
    });
    file.settle();
    assert_eq!(file.data(), [json!({"id": 1, "a": "of the other"}), json!({"id": 1, "a": "of one branch"})]);
}

#[test]
fn hot_journal_is_rolled_back_only_after_it_has_been_left_alone() {
    let mut file = captured("delete");
    file.run("INSERT INTO t VALUES (1, 'committed')");
    file.run("PRAGMA cache_size = 1; BEGIN; INSERT INTO t VALUES (2, zeroblob(500000))");
    let journal = sidecar(&file.path, "-journal");
    let crashed = [&file.path, &journal].map(|path| std::fs::read(path).unwrap());
    file.conn = rusqlite::Connection::open_in_memory().unwrap();

    // A slow restore of the two files: the journal grows for longer than the reader waits.
    std::fs::write(&file.path, &crashed[0]).unwrap();
    for missing in (0..4).rev() {
        std::fs::write(&journal, &crashed[1][..crashed[1].len() - missing]).unwrap();
        for _ in 0..2 {
            file.daemon().step(false).unwrap();
            file.daemon().advance(2);
        }
        assert!(journal.exists() && std::fs::read(&file.path).unwrap() == crashed[0]);
    }
    // A slow copy of the two.
    file.daemon().record_use(FileUse::Opened);
    file.daemon().idle_for(60);
    assert!(journal.exists());
    file.daemon().record_use(FileUse::Other);
    file.daemon().idle_for(2);
    assert!(file.daemon().notices().contains(&Notice::RolledBack));
    assert!(!journal.exists());
    assert_eq!(file.history(), ["t.created 1 1"]);
}

#[test]
fn reading_creates_no_sidecars_and_a_prune_leaves_none() {
    let mut file = captured("wal");
    file.run("INSERT INTO t VALUES (1, 1)");
    file.conn = rusqlite::Connection::open_in_memory().unwrap();
    file.daemon().catch_up();
    for _ in 0..7 {
        assert!(!file.has_sidecar("-wal") && !file.has_sidecar("-shm"));
        file.daemon().idle_for(1);
    }
    file.conn = connect(&file.path);
    assert_eq!(file.log_length(), 0);
    assert_eq!(file.history(), ["t.created 1 1"]);
}

#[test]
fn wal_that_is_restored_before_its_database_is_left_alone() {
    let mut file = captured("wal");
    file.run("INSERT INTO t VALUES (1, 'only in the WAL of the backup')");
    let wal = sidecar(&file.path, "-wal");
    let backup = [&file.path, &wal].map(|path| std::fs::read(path).unwrap());
    file.run("INSERT INTO t VALUES (2, 'later')");
    file.settle();
    file.conn = rusqlite::Connection::open_in_memory().unwrap();

    std::fs::write(&wal, &backup[1]).unwrap();
    for _ in 0..5 {
        file.daemon().idle_for(1);
    }
    assert!(std::fs::read(&wal).unwrap() == backup[1]);
    std::fs::write(&file.path, &backup[0]).unwrap();
    file.conn = connect(&file.path);
    file.conn.execute_batch("SELECT * FROM t").unwrap();
    file.settle();
    assert_eq!(file.history(), ["t.created 1 1", "t.created 2 1", "t.deleted 2 2"]);
}

#[test]
fn migration_of_many_steps_is_not_interrupted_by_a_write() {
    let mut file = captured("delete");
    for step in 0..40 {
        if step % 8 == 0 {
            file.run(&format!("ALTER TABLE t ADD COLUMN c{step}"));
        }
        file.run(&format!("INSERT INTO t (id) VALUES ({step})"));
        let commits = file.number("PRAGMA data_version");
        file.daemon().advance(1);
        file.daemon().catch_up();
        assert_eq!(file.number("PRAGMA data_version"), commits, "step {step}");
    }
    file.settle();
    file.run("INSERT INTO t (id, c32) VALUES (99, 'new')");
    assert_eq!(file.data().last().unwrap()["c32"], "new");
}

/// The script is another process, because the reader does not see the locks of its own.
#[test]
fn script_checkpoints_its_own_commits_when_it_exits() {
    const SCRIPT: &str = "import sqlite3, sys
conn = sqlite3.connect(sys.argv[1])
conn.executescript('INSERT INTO t VALUES (1, 1)')
print(flush=True)
sys.stdin.read()
conn.close()";
    let mut file = captured("wal");
    file.conn = rusqlite::Connection::open_in_memory().unwrap();
    file.daemon().catch_up();
    let mut command = Command::new("python3");
    command.args(["-c", SCRIPT]).arg(&file.path).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut script = command.spawn().unwrap();
    script.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();

    let daemon = file.daemon();
    daemon.step_with(&mut |job| daemon.commit(&job), true).unwrap();
    // Waiting closes its standard input.
    assert!(script.wait().unwrap().success());
    assert!(!file.has_sidecar("-wal"));
    assert_eq!(file.history(), ["t.created 1 1"]);
}

#[test]
fn file_without_tables_stays_empty_so_that_a_dump_can_be_loaded() {
    for mode in ["wal", "delete"] {
        let mut file = captured(mode);
        file.run("INSERT INTO t VALUES (1, 1)");
        assert_eq!(file.history(), ["t.created 1 1"]);
        let dump = texts(&file.conn, "SELECT sql || ';' FROM sqlite_master").concat();
        file.run("DROP TABLE t; DROP TABLE outboxd_changes");
        file.daemon().settle();
        assert_eq!(file.number("SELECT count(*) FROM sqlite_master"), 0, "{mode}");
        assert_eq!(file.daemon().report().unread(&file.conn).unwrap(), Some(0));

        file.run(&format!("BEGIN; {dump} INSERT INTO t VALUES (2, 2); COMMIT"));
        file.settle();
        let mut history = file.history();
        history.sort();
        assert_eq!(history, ["t.created 1 1", "t.created 2 1", "t.deleted 1 2"], "{mode}");
    }
}

#[test]
fn idle_file_is_not_written_while_it_may_be_copied() {
    for mode in JOURNAL_MODES {
        let file = captured(mode);
        file.run("INSERT INTO t VALUES (1, 1)");
        file.daemon().catch_up();
        if mode != "wal" {
            file.daemon().idle_for(3_580);
        }
        for (file_use, log_length) in [(FileUse::Opened, 1), (FileUse::Other, 0)] {
            file.daemon().record_use(file_use);
            file.daemon().idle_for(60);
            assert_eq!(file.log_length(), log_length, "{mode}");
        }
    }
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn large_rows_do_not_pile_up_beside_a_steady_writer() {
    for mode in ["wal", "delete"] {
        let mut file = captured(mode);
        for round in 0..60 {
            file.run(&format!("REPLACE INTO t VALUES ({round} % 2, printf('%.*c', 200000 + {round}, 'x'))"));
            file.clear_events();
            assert!(file.used_bytes() < 5 << 20, "{mode}: {} bytes in round {round}", file.used_bytes());
            // A reader that starts does not know how much has been read.
            if round % 7 == 0 {
                file.restart_daemon();
            }
        }
    }
}

#[test]
fn command_prunes_what_was_read_except_for_a_statement_that_is_half_read() {
    for mode in JOURNAL_MODES {
        let mut file = external_file(mode, TABLE);
        file.capture(&CaptureOptions { image: Some(Image::Both), ..of("t") });
        file.run("INSERT INTO t VALUES (1, 'old'), (2, 'old'); UPDATE outboxd_changes SET at = at - 1");
        file.clear_events();
        file.limit_batches(1);
        file.run("UPDATE t SET a = 'new' WHERE id = 1");
        // This reads the old values, to which the next row refers.
        file.daemon().step(true).unwrap();
        assert_eq!(prune::prune_change_log(&file.daemon().conn).unwrap(), Some(2));
        assert_eq!(file.data(), [json!({"before": {"id": 1, "a": "old"}, "after": {"id": 1, "a": "new"}})]);
        assert_eq!(prune::prune_change_log(&file.daemon().conn).unwrap(), Some(2));
        assert_eq!(file.log_length(), 0);
        assert!(!file.daemon().notices().contains(&Notice::Gap));
    }
}

/// Returns triggers that keep the number of a table's rows in the table `totals`.
fn count_rows(table: &str, totals: &str) -> String {
    let trigger = |(event, sign)| {
        format!(
            "CREATE TRIGGER IF NOT EXISTS count_{event}_{table} AFTER {event} ON {table} BEGIN REPLACE INTO {totals}
             VALUES ('{table}', coalesce((SELECT n FROM {totals} WHERE name = '{table}'), 0) {sign} 1); END;"
        )
    };
    [("insert", "+"), ("delete", "-")].map(trigger).concat()
}

#[test]
fn triggers_on_the_log_are_dropped_at_once() {
    let mut file =
        Kind::External.captured(&format!("{TABLE}; CREATE TABLE totals (name TEXT PRIMARY KEY, n)"), &of("t"));
    file.capture(&of("totals"));
    file.run(&format!("PRAGMA recursive_triggers = ON; {}", count_rows("t", "totals")));
    file.run(&count_rows("outboxd_changes", "totals"));
    assert!(file.error_of("INSERT INTO t VALUES (1, 1)").contains("recursion"));

    file.daemon().catch_up();
    file.run("INSERT INTO t VALUES (1, 1)");
    let triggers = vec!["count_insert_outboxd_changes".into(), "count_delete_outboxd_changes".into()];
    assert!(file.daemon().notices().contains(&Notice::DroppedFromLog { triggers }));
    // Pruning causes no further events.
    for _ in 0..3 {
        file.settle();
    }
    let mut history = file.history();
    history.sort();
    assert_eq!(history, ["t.created 1 1", "totals.created t 1"]);
    assert_eq!(file.log_length(), 0);
}

/// The tool writes to its table directly after it has created a trigger, before the reader can drop that.
#[test]
fn patterns_do_not_match_the_row_counts_of_sqlite_utils() {
    let mut file = Kind::External.file(&format!("{TABLE}; CREATE TABLE _counts (name TEXT PRIMARY KEY, n)"));
    file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
    file.settle();
    file.run(&format!("PRAGMA recursive_triggers = ON; {}", count_rows("outboxd_changes", "_counts")));
    file.run("REPLACE INTO _counts VALUES ('outboxd_changes', 1); INSERT INTO t VALUES (1, 1)");
    assert_eq!(file.history(), ["t.created 1 1"]);
}
