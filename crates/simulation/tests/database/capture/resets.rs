//! Captures survive test tools that empty or drop tables, and those that a migration creates are registered.

use outboxd_admin::maintenance::uninstall;
use outboxd_capture::declared::Declarations;
use outboxd_capture::inline::health::{self, CaptureFault};
use outboxd_capture::inline::reconcile::requests;
use outboxd_capture::inline::{backfill, declared, sidecar};
use outboxd_capture::{self as capture, CaptureOptions, CaptureState, DriftState};
use outboxd_setup::InitReport;
use outboxd_store::schema::portable::migration_script;
use rusqlite::Connection;
use serde_json::json;

use super::{TestDb, file, names, of};
use crate::support::texts;

const USERS: &str = "CREATE TABLE users (id INTEGER PRIMARY KEY, name TEXT, pin TEXT);";

fn without_pin() -> CaptureOptions {
    CaptureOptions { aggregate_type: Some("user".into()), exclude: names(&["pin"]), ..of("users") }
}

fn captured_users() -> TestDb {
    TestDb::captured(USERS, &without_pin())
}

impl TestDb {
    /// Runs `verb` on each object of a kind.
    fn on_each(&self, kind: &str, verb: &str) {
        let sql = format!("SELECT name FROM sqlite_master WHERE type = '{kind}' AND name NOT LIKE 'sqlite_%'");
        texts(&self.conn, &sql).iter().for_each(|name| self.run(&format!("{verb} {name}")));
    }

    fn rebuild_users(&self) {
        self.run(&format!("DROP TABLE users; {USERS}"));
    }

    /// Leaves no trace of outboxd in the file, and creates the application's table again.
    fn wipe(&self) {
        self.on_each("view", "DROP VIEW");
        self.on_each("table", "DROP TABLE");
        self.run(USERS);
    }

    fn init(&self) -> InitReport {
        outboxd_setup::init(&self.path, "", false).unwrap()
    }

    fn faults(&self) -> Vec<CaptureFault> {
        health::check(&self.conn, true).unwrap().broken.into_iter().map(|problem| problem.fault).collect()
    }

    fn assert_captured_as_before(&self) {
        assert_eq!(texts(&self.conn, "SELECT table_name FROM outboxd_captures"), ["users"]);
        assert_eq!(self.list()[0].state, DriftState::Ok);
        self.run("DELETE FROM outbox_events; INSERT INTO users VALUES (1, 'Ann', '1234')");
        assert_eq!(self.history(), ["user.created 1 1"]);
        assert_eq!(self.data(), [json!({"id": 1, "name": "Ann"})]);
    }
}

#[test]
fn emptied_records_are_restored_by_every_repair() {
    let repairs: [fn(&mut TestDb); 5] = [
        |file| assert_eq!(file.init().restored, ["users is captured as before"]),
        |file| drop(file.change(|tx| capture::inline::refresh(tx, "", &[])).unwrap()),
        |file| drop(file.add(&of("users")).unwrap()),
        |file| drop(file.change(|tx| capture::inline::register(tx, "")).unwrap()),
        |file| drop(file.follow()),
    ];
    for repair in repairs {
        let mut file = captured_users();
        let listed = file.list();
        file.run("DELETE FROM outboxd_captures");
        assert_eq!(file.list(), listed, "the triggers still work");
        repair(&mut file);
        file.assert_captured_as_before();
    }
}

#[test]
fn db_init_restores_captures_after_all_tables_were_emptied_or_dropped() {
    let resets: [fn(&TestDb); 4] = [
        |file| file.on_each("table", "DELETE FROM"),
        |file| {
            file.on_each("table", "DELETE FROM");
            file.rebuild_users();
        },
        |file| {
            file.on_each("table", "DROP TABLE");
            file.run(USERS);
        },
        |file| {
            file.run("DROP TABLE outboxd_captures");
            file.rebuild_users();
        },
    ];
    for (number, reset) in resets.into_iter().enumerate() {
        let file = captured_users();
        reset(&file);
        let report = file.init();
        assert!(report.restored.iter().any(|line| line.starts_with("users is captured as before")), "{report:?}");
        assert_eq!(backfill::missed::list(&file.conn).unwrap().len(), number.min(1), "reset {number}");
        file.assert_captured_as_before();
    }
}

#[test]
fn capture_restored_before_its_table_gets_triggers_when_that_is_back() {
    let mut file = captured_users();
    file.on_each("table", "DROP TABLE");
    assert!(file.init().restored.iter().any(|line| line.contains("has no triggers yet")));
    file.run(USERS);
    file.follow();
    file.assert_captured_as_before();
}

#[test]
fn capture_that_a_reset_erased_is_reported_until_an_operator_restores_it() {
    let repairs: [fn(&mut TestDb); 3] = [
        |file| assert!(file.change(|tx| capture::inline::refresh(tx, "", &[])).unwrap()[0].missed),
        |file| assert!(file.change(|tx| capture::inline::refresh(tx, "", &["USERS".into()])).unwrap()[0].missed),
        |file| assert!(file.add(&of("users")).unwrap().missed),
    ];
    for repair in repairs {
        let mut file = captured_users();
        file.wipe();
        file.run(&migration_script());
        assert!(file.init().notes[0].contains("`outboxd capture refresh users`"));
        assert_eq!(file.follow(), []);
        assert_eq!(file.faults(), [CaptureFault::Lost { table: "users".into() }]);
        assert_eq!(file.list()[0].state, DriftState::Drift);
        repair(&mut file);
        file.assert_captured_as_before();
    }
}

#[test]
fn unreadable_record_is_reported_with_a_remedy_that_works() {
    let mut file = captured_users();
    file.run("UPDATE outboxd_captures SET spec = '{}'");
    let problem = health::check(&file.conn, true).unwrap().drifted.remove(0);
    assert!(problem.fault.to_string().contains("delete its row from outboxd_captures"), "{problem:?}");
    file.run("DELETE FROM outboxd_captures");
    file.follow();
    file.assert_captured_as_before();
}

/// A transaction that yields to the application is rolled back and repeated.
#[test]
fn capture_that_was_rolled_back_is_not_taken_for_a_lost_one() {
    let declarations = Declarations { tables: vec!["users".into()], ..Declarations::default() };
    for is_declared in [false, true] {
        let add = |tx: &rusqlite::Transaction<'_>| match is_declared {
            true => declared::apply(tx, "", &declarations, "users"),
            false => capture::inline::add(tx, "", &of("users"), false),
        };
        let mut file = file(USERS);
        let tx = file.conn.transaction().unwrap();
        add(&tx).unwrap();
        tx.rollback().unwrap();
        assert_eq!(file.faults(), []);
        assert_eq!(file.change(add).unwrap().state, CaptureState::Captured);
        assert_eq!(declared::owed_backfill(&file.conn).unwrap(), None);
    }
}

#[test]
fn lost_capture_outlasts_a_removal_that_was_rolled_back() {
    let mut file = captured_users();
    file.wipe();
    file.init();
    let tx = file.conn.transaction().unwrap();
    capture::inline::remove(&tx, "", "users", false, false).unwrap();
    tx.rollback().unwrap();
    assert_eq!(file.faults(), [CaptureFault::Lost { table: "users".into() }]);
}

#[test]
fn removed_capture_never_comes_back() {
    let removals: [fn(&mut TestDb); 3] = [
        |file| drop(file.change(|tx| capture::inline::remove(tx, "", "users", false, false)).unwrap()),
        |file| {
            file.wipe();
            file.init();
            file.change(|tx| capture::inline::remove(tx, "", "users", false, false)).unwrap();
        },
        // An earlier release does not update the sidecar file.
        |file| {
            let before = std::fs::read(sidecar::path(&file.path)).unwrap();
            file.change(|tx| capture::inline::remove(tx, "", "users", false, false)).unwrap();
            std::fs::write(sidecar::path(&file.path), before).unwrap();
            assert_eq!(file.faults(), []);
            sidecar::save(&file.conn);
        },
    ];
    for remove in removals {
        let mut file = captured_users();
        remove(&mut file);
        assert!(!sidecar::path(&file.path).exists());
        file.on_each("table", "DELETE FROM");
        assert_eq!((file.init().notes, file.list()), (vec![], vec![]));
    }
}

#[test]
fn new_table_with_the_former_name_of_a_captured_one_is_not_a_lost_capture() {
    let mut file = captured_users();
    file.run("ALTER TABLE users RENAME TO people");
    file.follow();
    file.run(USERS);
    assert_eq!(file.faults(), []);
}

#[test]
fn database_that_db_init_creates_inherits_no_captures() {
    let TestDb { _dir, path, conn, .. } = captured_users();
    drop(conn);
    std::fs::remove_file(&path).unwrap();
    let report = outboxd_setup::init(&path, "", false).unwrap();
    assert!(report.notes[0].contains("`outboxd capture add users --type user --exclude pin`"), "{report:?}");
    let conn = Connection::open(&path).unwrap();
    conn.execute_batch(USERS).unwrap();
    assert_eq!(capture::list(&conn).unwrap(), []);
}

#[test]
fn damaged_sidecar_is_replaced_and_uninstall_removes_it() {
    let file = captured_users();
    let intact = std::fs::read(sidecar::path(&file.path)).unwrap();
    let path = sidecar::path(&file.path);
    std::fs::write(&path, "{\"users\": [".repeat(500)).unwrap();
    assert_eq!(file.faults(), []);
    sidecar::save(&file.conn);
    assert_eq!(std::fs::read(&path).unwrap(), intact);
    uninstall::uninstall(&file.path, true, true).unwrap();
    assert!(!path.exists());
}

#[test]
fn rebuild_that_pastes_the_triggers_again_records_a_gap() {
    let mut file = file(USERS);
    let dry_run = |file: &mut TestDb| file.change(|tx| capture::inline::add(tx, "", &without_pin(), true)).unwrap().sql;
    let script = dry_run(&mut file);
    file.run("INSERT INTO users DEFAULT VALUES");
    script.iter().for_each(|sql| file.run(sql));
    assert!(!requests::has_gap(&file.conn, "user").unwrap());
    assert_eq!(dry_run(&mut file), script, "a table that is captured has the same script");

    file.run(&format!("DROP TABLE users; {USERS}; INSERT INTO users DEFAULT VALUES"));
    script.iter().for_each(|sql| file.run(sql));
    assert!(requests::has_gap(&file.conn, "user").unwrap());
}

#[test]
fn capture_pasted_into_a_migration_survives_a_rebuild() {
    let script = file(USERS).change(|tx| capture::inline::add(tx, "", &without_pin(), true)).unwrap().sql;
    let mut at_once = file(USERS);
    script.iter().for_each(|sql| at_once.run(sql));
    // Earlier releases printed only the triggers.
    let mut registered = file(USERS);
    script.iter().filter(|sql| sql.starts_with("CREATE TRIGGER")).for_each(|sql| registered.run(sql));
    assert!(capture::inline::has_unregistered(&registered.conn).unwrap());
    registered.change(|tx| capture::inline::register(tx, "")).unwrap();
    for file in [&mut at_once, &mut registered] {
        file.rebuild_users();
        assert!(file.follow()[0].missed);
        file.assert_captured_as_before();
    }
}
