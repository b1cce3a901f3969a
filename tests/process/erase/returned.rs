//! An erased row that a restore brings back is withheld and reported. Another row with its id is neither.

use serde_json::{Value, json};

use super::MARK;
use super::shop::{Kind, Shop};
use crate::support::{await_status, execute, has_problem, s, try_run};

const DELETE: &str = "DELETE FROM people WHERE id = 'p1'";
const DAMAGE: &str =
    "UPDATE outboxd_meta SET value = json_set(value, '$.status', 'archived') WHERE key GLOB 'tombstone *'";

fn returned(status: &Value) -> &Value {
    &status["capture"]["external"]["erased_rows_returned"]
}

fn statement_to_give_up(status: &Value) -> &str {
    let record = status["database"]["unreadable_records"][0].as_str().unwrap();
    record.split_once("run: ").unwrap().1
}

impl Shop {
    /// The row to erase has a value of every storage class.
    fn with_people(kind: Kind, has_stream: bool) -> Self {
        let setup = format!(
            "CREATE TABLE people (id TEXT PRIMARY KEY, note, small, large, weight, photo, unset);
            INSERT INTO people VALUES ('p1', '{MARK}', 7, 1 << 60, 0.1 + 0.2, x'00ff', NULL);
            INSERT INTO people (id, note) VALUES ('p2', 'kept')"
        );
        let shop = Self::start(kind, has_stream, &setup);
        shop.await_events(2);
        shop
    }

    pub(super) fn back_up_application(&self) {
        execute(&self.node, &format!("VACUUM INTO '{}/app.bak'", self.node.dir().display()));
    }

    pub(super) fn restore_application(&self) {
        std::fs::rename(self.node.dir().join("app.bak"), self.node.database()).expect("restore");
    }

    /// Restores the backup as `cp` does, so that the file keeps its inode.
    pub(super) fn copy_backup_over_application(&self) {
        std::fs::copy(self.node.dir().join("app.bak"), self.node.database()).expect("restore");
    }

    /// Runs `db backup` or `db restore`.
    fn db(&self, command: &str) {
        try_run(&self.node, &format!("db {command} {}/own.bak", self.node.dir().display())).ok().expect(command);
    }

    fn await_report(&self) {
        await_status(&self.node, "the report", s(60), |status| *returned(status) == json!(["people/p1"]));
        self.await_idle();
    }

    #[track_caller]
    fn assert_no_report(&self) {
        assert_eq!(*returned(&self.node.status().expect("status")), json!([]));
    }
}

#[test]
fn erased_row_that_a_restore_brings_back_is_reported_and_never_sent() {
    for kind in [Kind::External, Kind::ReadOnly] {
        for (has_stream, restores_outbox) in [(true, true), (false, true), (false, false)] {
            let mut shop = Shop::with_people(kind, has_stream);
            shop.back_up_application();
            shop.db("backup");
            shop.change(DELETE, 1);
            shop.erase("");
            shop.stop();
            shop.restore_application();
            if restores_outbox {
                shop.db("restore");
            }
            shop.restart();
            shop.await_report();
            try_run(&shop.node, "capture backfill people").ok().expect("backfilled");
            shop.await_event(3, "kept");
            shop.change(DELETE, 1);
            assert!(!shop.sent_after(3).contains(MARK), "{}", shop.sent_after(3));
            assert!(!shop.stored().contains(MARK));
            shop.erase("");
            shop.assert_no_report();
        }
    }
}

#[test]
fn unreadable_tombstone_withholds_only_its_row_until_it_is_given_up() {
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut shop = Shop::with_people(kind, false);
        shop.back_up_application();
        shop.change(DELETE, 1);
        shop.erase("");
        shop.stop();
        execute(&shop.outbox(), DAMAGE);
        shop.restore_application();
        shop.restart();
        let status = await_status(&shop.node, "the report", s(60), |status| has_problem(status, "state_unreadable"));
        shop.await_idle();
        shop.change("UPDATE people SET small = 8", 1);
        shop.change(DELETE, 1);
        shop.erase("");
        assert!(!shop.sent_after(3).contains(MARK), "{}", shop.sent_after(3));
        assert!(!shop.stored().contains(MARK));

        execute(&shop.outbox(), statement_to_give_up(&status));
        shop.change("INSERT INTO people (id, note) VALUES ('p1', 'somebody else')", 1);
        await_status(&shop.node, "no report", s(60), |status| !has_problem(status, "state_unreadable"));
    }
}

#[test]
fn unreadable_tombstone_survives_a_restore_of_both_files() {
    let mut shop = Shop::with_people(Kind::External, false);
    shop.back_up_application();
    shop.db("backup");
    shop.change(DELETE, 1);
    shop.erase("");
    shop.stop();
    execute(&shop.outbox(), DAMAGE);
    shop.restore_application();
    shop.db("restore");
    shop.restart();
    shop.await_idle();
    shop.change("UPDATE people SET small = 8", 1);
    let status = await_status(&shop.node, "the report", s(60), |status| has_problem(status, "state_unreadable"));
    shop.await_report();
    assert!(!shop.sent_after(3).contains(MARK), "{}", shop.sent_after(3));
    assert!(!shop.stored().contains(MARK));

    execute(&shop.outbox(), statement_to_give_up(&status));
    await_status(&shop.node, "no report of the row", s(60), |status| *returned(status) == json!([]));
}

#[test]
fn erased_row_stays_withheld_after_a_backup_is_copied_over_the_file_of_a_running_read_only_capture() {
    for journal_mode in ["delete", "wal"] {
        let shop = Shop::with_people(Kind::ReadOnly, false);
        execute(&shop.node, &format!("PRAGMA journal_mode = {journal_mode}"));
        // Unlike a backup by VACUUM INTO, this one has the same schema version and root pages.
        std::fs::copy(shop.node.database(), shop.node.dir().join("app.bak")).expect("back up");
        shop.change(DELETE, 1);
        shop.erase("");
        shop.copy_backup_over_application();
        shop.await_report();
        shop.change("UPDATE people SET note = 'later' WHERE id = 'p2'", 1);
        assert!(!shop.sent_after(3).contains(MARK), "{}", shop.sent_after(3));
        assert!(!shop.stored().contains(MARK));
    }
}

#[test]
fn erased_row_is_recognized_although_its_events_have_omitted_a_secret() {
    let mut shop = Shop::with_people(Kind::ReadOnly, false);
    shop.change("UPDATE people SET small = 'Private-key-format: v1.2 PrivateKey: hidden' WHERE id = 'p1'", 1);
    shop.back_up_application();
    shop.change(DELETE, 1);
    shop.erase("");
    shop.stop();
    shop.restore_application();
    shop.restart();
    shop.await_report();
    assert!(!shop.stored().contains(MARK), "{}", shop.stored());
}

#[test]
fn restored_log_does_not_bring_back_the_values_of_an_anonymized_row() {
    let mut shop = Shop::with_people(Kind::External, false);
    shop.stop();
    execute(&shop.node, "UPDATE people SET small = 8 WHERE id = 'p1'");
    shop.back_up_application();
    shop.db("backup");
    shop.restart();
    shop.await_events(3);
    shop.change("UPDATE people SET note = 'anonymous' WHERE id = 'p1'", 1);
    shop.erase("");
    shop.stop();
    shop.restore_application();
    shop.db("restore");
    shop.restart();
    shop.await_report();
    assert!(!shop.stored().contains(MARK), "{}", shop.stored());
}

#[test]
fn anonymized_row_stays_withheld_through_migrations_although_its_events_had_expired() {
    const ADD_COLUMN: &str = "ALTER TABLE people ADD COLUMN added DEFAULT 'by default'";
    for has_expired in [false, true] {
        let mut shop = Shop::with_people(Kind::External, false);
        shop.back_up_application();
        shop.change("UPDATE people SET note = 'anonymous' WHERE id = 'p1'", 1);
        if has_expired {
            execute(&shop.outbox(), "DELETE FROM outbox_events WHERE event_type = 'people.snapshot'");
        }
        shop.erase("");
        shop.stop();
        shop.restore_application();
        execute(&shop.node, ADD_COLUMN);
        shop.restart();
        shop.await_report();
        shop.change("ALTER TABLE people RENAME COLUMN note TO remark", 1);
        shop.change(DELETE, 1);
        assert!(!shop.sent_after(3).contains(MARK), "{}", shop.sent_after(3));
    }
}

#[test]
fn migration_of_an_anonymized_row_is_sent_and_not_reported() {
    let shop = Shop::with_people(Kind::External, false);
    shop.change("UPDATE people SET note = 'anonymous' WHERE id = 'p1'", 1);
    execute(&shop.outbox(), "DELETE FROM outbox_events WHERE event_type = 'people.snapshot'");
    shop.erase("");
    shop.change("ALTER TABLE people ADD COLUMN added DEFAULT 1", 2);
    shop.change("ALTER TABLE people RENAME COLUMN note TO remark", 2);
    shop.assert_no_report();
}

#[test]
fn reassigned_row_that_a_restore_gives_back_to_its_erased_owner_is_withheld() {
    let setup = format!(
        "CREATE TABLE people (id TEXT PRIMARY KEY); INSERT INTO people VALUES ('p1'), ('p2');
        CREATE TABLE tickets (id INTEGER PRIMARY KEY, owner REFERENCES people, title);
        INSERT INTO tickets VALUES (7, 'p1', '{MARK}')"
    );
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut shop = Shop::start(kind, false, &setup);
        shop.await_events(3);
        shop.back_up_application();
        shop.db("backup");
        shop.change("UPDATE tickets SET owner = 'p2', title = 'open'", 1);
        shop.erase("--related");
        shop.await_events(5);
        shop.stop();
        shop.restore_application();
        shop.db("restore");
        shop.restart();
        await_status(&shop.node, "the report", s(60), |status| *returned(status) == json!(["tickets/7"]));
        assert!(!shop.stored().contains(MARK), "{}", shop.stored());
    }
}

#[test]
fn restored_row_whose_values_are_unknown_is_reported_by_its_id() {
    let mut shop = Shop::with_people(Kind::ReadOnly, false);
    shop.back_up_application();
    shop.change(DELETE, 1);
    shop.stop();
    execute(&shop.outbox(), "DELETE FROM outbox_events WHERE event_type = 'people.snapshot'");
    shop.erase("");
    shop.restore_application();
    shop.restart();
    shop.await_report();
}

#[test]
fn new_row_with_an_erased_id_is_sent_and_not_reported() {
    for kind in [Kind::External, Kind::ReadOnly] {
        let shop = Shop::with_people(kind, false);
        shop.change(DELETE, 1);
        shop.erase("");
        shop.change("INSERT INTO people (id, note) VALUES ('p1', 'new')", 1);
        shop.change("UPDATE people SET note = 'newer' WHERE id = 'p1'", 1);
        shop.assert_no_report();
    }
}

#[test]
fn row_that_vacuum_moves_to_an_erased_rowid_is_sent_and_not_reported() {
    let setup = format!("CREATE TABLE people (note); INSERT INTO people VALUES ('{MARK}'), ('kept')");
    for kind in [Kind::External, Kind::ReadOnly] {
        let shop = Shop::start(kind, false, &setup);
        shop.await_events(2);
        shop.change("DELETE FROM people WHERE rowid = 1", 1);
        shop.erase("--aggregate people/1");
        execute(&shop.node, "VACUUM");
        shop.await_event(3, "kept");
        shop.assert_no_report();
    }
}

/// Only Linux shows that a process has a file open.
#[cfg(target_os = "linux")]
#[test]
fn application_that_has_lost_its_locks_must_be_stopped_before_a_vacuum() {
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut shop = Shop::with_people(kind, false);
        shop.stop();
        let server = rusqlite::Connection::open(shop.node.database()).expect("open database");
        server.execute_batch("PRAGMA journal_mode = WAL; DELETE FROM people WHERE id = 'p2'").expect("write");
        let advises_stop = || shop.erase("--dry-run")["remains"].to_string().contains("stop the application");
        assert!(!advises_stop());
        // Closing another descriptor of a file drops the locks of the process.
        for name in ["app.db", "app.db-shm"] {
            std::fs::read(shop.node.dir().join(name)).expect("read file");
        }
        assert!(advises_stop());
    }
}
