//! Rows that are written before a declared capture begins are reported as missed.

use outboxd_admin::reports::statistics::CaptureStats;
use outboxd_capture::CaptureOptions;
use outboxd_capture::declared::Declarations;

use super::kinds::Kind;
use super::secret_names::all_tables;
use super::secrets::{ALL_KINDS, apply};
use super::{TestDb, names, of};

impl TestDb {
    fn missed_tables(&self) -> Vec<String> {
        CaptureStats::read(self.outbox()).unwrap().missed().into()
    }

    fn has_not_begun(&self) -> bool {
        self.daemon().report().summary(&self.daemon().conn).unwrap().has_not_begun
    }

    /// Lets time pass in which a lock directory keeps the reader out.
    fn while_locked(&mut self, job: impl FnOnce(&mut Self)) {
        let lock = self.path.with_extension("db.lock");
        std::fs::create_dir(&lock).unwrap();
        let daemon = self.daemon();
        for _ in 0..10 {
            daemon.step_with(&mut |job| daemon.commit(&job), false).unwrap();
            daemon.advance(1);
        }
        job(self);
        std::fs::remove_dir(lock).unwrap();
    }
}

#[test]
fn table_that_was_written_while_it_was_skipped_needs_a_backfill() {
    for kind in ALL_KINDS {
        for (write, backfill, is_missed) in [
            ("INSERT INTO t VALUES ('b', 1)", false, true),
            ("UPDATE t SET uses = 2", false, true),
            ("UPDATE t SET uses = 2", true, false),
            ("INSERT INTO other VALUES (1)", false, false),
            ("DELETE FROM t", false, false),
        ] {
            let mut file = kind.file("CREATE TABLE t (token TEXT PRIMARY KEY, uses); INSERT INTO t VALUES ('a', 1)");
            apply(&mut file, &all_tables());
            file.run(&format!("CREATE TABLE other (id INTEGER PRIMARY KEY); {write}"));
            apply(&mut file, &all_tables());
            let options = vec![CaptureOptions { include: names(&["token"]), ..of("t") }];
            apply(&mut file, &Declarations { options, backfill, ..all_tables() });
            assert_eq!(file.missed_tables() == ["t"], is_missed, "{write}");
        }
    }
}

#[test]
fn capture_that_a_lock_has_delayed_needs_a_backfill_only_if_the_file_was_written() {
    const TABLES: &str = "CREATE TABLE t (a); INSERT INTO t VALUES (1); CREATE TABLE first (b); CREATE TABLE empty (c)";
    const WRITE: &str = "INSERT INTO t VALUES (zeroblob(10000))";
    for is_reload in [false, true] {
        for (write, backfill, missed) in [(WRITE, false, &["t"][..]), (WRITE, true, &[]), ("", false, &[])] {
            let mut file = Kind::ReadOnly.file_in("delete", TABLES);
            if is_reload {
                file.capture(&of("first"));
            }
            file.reconfigure(|settings| settings.declarations = Declarations { backfill, ..all_tables() });
            file.while_locked(|file| {
                assert_eq!(file.has_not_begun(), !backfill);
                file.restart_daemon();
                file.run(write);
            });
            file.settle();
            assert!(!file.has_not_begun());
            assert_eq!(file.missed_tables(), missed);
        }
    }
}
