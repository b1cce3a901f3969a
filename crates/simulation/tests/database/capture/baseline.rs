//! The comparisons with which an inline capture repairs itself, and the innocent cases that must send nothing.

use std::collections::BTreeMap;
use std::time::Duration;

use outboxd_capture::CaptureOptions;
use outboxd_capture::backfill::BackfillKind;
use outboxd_capture::external::restore::returned;
use outboxd_capture::inline::backfill::{self, missed};
use outboxd_capture::inline::reconcile::{self, JobProgress, Next, StepSettings, baseline, inbound, requests};
use outboxd_capture::inline::{sidecar, undone};
use outboxd_event::AggregateKey;
use outboxd_event::jetstream::stored_event::StoredEvent;
use outboxd_store::outbox::{audit, reconcile::mark_as_backup};
use outboxd_store::sqlite::error::Step;
use proptest::prelude::*;
use proptest::test_runner::{RngSeed, TestRunner};

use super::{TestDb, connect, names, of};
use crate::support::{in_transaction, sized, texts};

const COLUMNS: &str = "id INTEGER PRIMARY KEY, name TEXT";
const NOTHING: [&str; 0] = [];

fn people_with(options: CaptureOptions) -> TestDb {
    let tables =
        format!("CREATE TABLE people ({COLUMNS}); INSERT INTO people VALUES (1, 'Ann'), (2, 'Bob'), (3, 'Cy')");
    let file = TestDb::captured(&tables, &CaptureOptions { table: "people".into(), ..options });
    assert_eq!(file.verify(), NOTHING, "existing rows get no events");
    file
}

fn people() -> TestDb {
    people_with(CaptureOptions::default())
}

impl TestDb {
    /// Takes at most `limit` steps as the daemon does, and returns the new events without their versions.
    fn steps(&self, limit: usize, verify_before: Option<i64>) -> Vec<String> {
        let before = self.number("SELECT coalesce(max(seq), 0) FROM outbox_events");
        let settings = StepSettings { now: 1, budget: Duration::ZERO, verify_before, may_write_events: true };
        let mut outcome = None;
        for count in 0..limit {
            // Only the first step finds the last comparison old.
            let settings = StepSettings { verify_before: verify_before.filter(|_| count == 0), ..settings };
            let stepped = reconcile::step(&self.conn, settings, outcome.as_ref()).unwrap().commit().unwrap();
            outcome = stepped.job.map(|job| {
                let mut progress = JobProgress::default();
                while !progress.is_finished {
                    progress = in_transaction(&self.conn, |tx| job.run(tx, progress)).unwrap();
                }
                std::sync::Arc::new(job).end(progress, None).unwrap()
            });
            if stepped.next == Next::Idle {
                break;
            }
            assert!(count < 1_000, "the work ends");
        }
        texts(&self.conn, &format!("SELECT event_type || ' ' || aggregate_id FROM outbox_events WHERE seq > {before}"))
    }

    fn repair(&self) -> Vec<String> {
        self.steps(usize::MAX, None)
    }

    fn verify(&self) -> Vec<String> {
        [self.repair(), self.steps(usize::MAX, Some(2))].concat()
    }

    /// Rebuilds `people`, makes `changes` without triggers, and restores the triggers.
    fn rebuild(&mut self, changes: &str) {
        self.run(&format!(
            "CREATE TABLE new ({COLUMNS}); INSERT INTO new SELECT id, name FROM people; DROP TABLE people;
            ALTER TABLE new RENAME TO people; {changes}"
        ));
        assert!(self.follow().iter().all(|update| !update.missed));
    }

    fn as_inbox(&self, sql: &str) {
        let apply = |tx: &rusqlite::Transaction<'_>| {
            inbound::without_events(tx, || self.conn.execute_batch(sql).step("apply an event"))
        };
        in_transaction(&self.conn, apply).unwrap();
    }

    fn publish_all(&self) {
        self.run("UPDATE outbox_events SET status = 'published' WHERE status = 'pending'");
    }

    fn back_up(&self) {
        let _ = std::fs::remove_file(self.path.with_extension("backup"));
        self.conn.execute("VACUUM INTO ?1", [self.path.with_extension("backup").to_str()]).unwrap();
    }

    /// Copies the backup over the file. A takeover marks the file if the restore has lost a delivered event.
    fn copy_backup_over(&mut self, is_marked: bool) {
        drop(std::mem::replace(&mut self.conn, rusqlite::Connection::open_in_memory().unwrap()));
        std::fs::copy(self.path.with_extension("backup"), &self.path).unwrap();
        self.conn = connect(&self.path);
        if is_marked {
            mark_as_backup(&self.conn).unwrap();
        }
    }

    fn erase(&self, id: i64) {
        in_transaction(&self.conn, |tx| audit::write(tx, "test", "erase", &format!("people/{id}"), "{}")).unwrap();
        reconcile::catch_up(&self.conn, None).unwrap().commit().unwrap();
        self.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{id}'"));
    }

    fn missed(&self) -> usize {
        missed::list(&self.conn).unwrap().len()
    }
}

#[test]
fn rebuild_sends_exactly_the_rows_that_differ_from_their_last_event() {
    let mut file = people();
    file.run("UPDATE people SET name = 'Cyd' WHERE id = 3; INSERT INTO people VALUES (4, 'Di')");
    file.publish_all();
    file.repair();
    file.run("DELETE FROM outbox_events");
    file.rebuild("");
    assert_eq!(file.repair(), NOTHING);
    file.rebuild("UPDATE people SET name = 'Anna' WHERE id = 1; DELETE FROM people WHERE id = 4; INSERT INTO people VALUES (5, 'Ed')");
    assert_eq!(file.repair(), ["people.deleted 4", "people.snapshot 1", "people.snapshot 5"]);
    assert_eq!((file.verify(), file.missed()), (vec![], 0));
    assert!(!requests::has_requests(&file.conn).unwrap());
}

#[test]
fn events_of_one_row_are_applied_in_order_among_those_of_other_rows() {
    let mut file = people();
    for round in 0..200 {
        file.run(&format!("DELETE FROM people WHERE id = 2; UPDATE people SET name = {round}"));
        file.run(&format!("INSERT INTO people VALUES (2, {round})"));
    }
    reconcile::catch_up(&file.conn, None).unwrap().commit().unwrap();
    file.rebuild("");
    assert_eq!(file.repair(), NOTHING);
}

#[test]
fn rebuild_that_creates_the_triggers_again_is_compared() {
    let file = people();
    let triggers = texts(&file.conn, "SELECT sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = 'people'");
    file.run(&format!(
        "CREATE TABLE new ({COLUMNS}); INSERT INTO new SELECT * FROM people WHERE id > 1; DROP TABLE people;
        ALTER TABLE new RENAME TO people; {}",
        triggers.join(";")
    ));
    assert!(reconcile::has_rebuilt_table(&file.conn).unwrap());
    assert_eq!(file.repair(), ["people.deleted 1"]);
    assert!(!reconcile::has_rebuilt_table(&file.conn).unwrap());
}

#[test]
fn verification_finds_a_change_that_fired_no_trigger() {
    let file = people();
    file.conn.set_db_config(rusqlite::config::DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false).unwrap();
    file.run("UPDATE people SET name = 'Anna' WHERE id = 1");
    assert_eq!(file.repair(), NOTHING);
    assert_eq!(file.verify(), ["people.snapshot 1"]);
}

#[test]
fn change_of_the_published_columns_sends_nothing() {
    let mut file = people();
    for migration in
        ["ADD plan TEXT DEFAULT 'free'", "ADD town TEXT DEFAULT 'Rome'", "RENAME name TO nick", "DROP town"]
    {
        file.run(&format!("ALTER TABLE people {migration}"));
        file.follow();
        assert_eq!(file.verify(), NOTHING, "{migration}");
    }
    file.add(&CaptureOptions { exclude: names(&["plan"]), refresh: true, ..of("people") }).unwrap();
    assert_eq!(file.verify(), NOTHING);
}

#[test]
fn events_without_their_whole_row_cause_no_snapshot() {
    let mut file = people_with(CaptureOptions { image: Some(outboxd_capture::Image::Key), ..of("") });
    file.run("UPDATE people SET name = 'Anna' WHERE id = 1");
    assert_eq!(file.verify(), NOTHING);
    file.rebuild("UPDATE people SET name = 'Bo' WHERE id = 2");
    assert_eq!(file.verify(), ["people.snapshot 2"]);

    let file = people();
    file.run(
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('people', 2, 'people.updated', '{}');
        UPDATE people SET name = 'secret' WHERE id = 1; DROP TRIGGER outboxd_guard_update;
        UPDATE outbox_events SET payload_json = json_set(json_remove(payload_json, '$.data.name'), '$.capture.omitted',
            json('[\"name\"]')) WHERE aggregate_id = '1'",
    );
    assert_eq!(file.verify(), NOTHING);
}

#[test]
fn changes_of_the_inbox_are_not_sent() {
    const CHANGES: &str = "UPDATE people SET name = 'Anna' WHERE id = 1; DELETE FROM people WHERE id = 2; INSERT INTO people VALUES (4, 'Di')";
    let mut file = people();
    file.back_up();
    file.as_inbox(CHANGES);
    file.rebuild("UPDATE people SET name = 'Cyd' WHERE id = 3");
    assert_eq!(file.verify(), ["people.snapshot 3"]);
    file.as_inbox("INSERT INTO people VALUES (5, 'Ed'), (6, 'Flo')");
    file.repair();
    file.rebuild("DELETE FROM people WHERE id = 5");
    assert_eq!(file.verify(), ["people.deleted 5"], "a migration has deleted the inbox's row");
    file.publish_all();
    file.repair();
    file.copy_backup_over(true);
    assert_eq!(file.verify(), ["people.snapshot 3"], "the inbox repeats its own changes");
}

#[test]
fn key_that_the_inbox_changes_is_not_sent() {
    let mut file = people();
    file.as_inbox("UPDATE people SET id = 4 WHERE id = 1");
    file.rebuild("UPDATE people SET name = 'Cyd' WHERE id = 3");
    assert_eq!(file.verify(), ["people.snapshot 3"]);
}

#[test]
fn records_of_the_inbox_need_no_temporary_table() {
    let file = people();
    let temporary_tables = || {
        let mut program = file.conn.prepare("EXPLAIN UPDATE people SET name = 'Anna' WHERE id = 1").unwrap();
        let opcodes = program.query_map([], |row| row.get::<_, String>("opcode")).unwrap();
        opcodes.filter(|opcode| opcode.as_deref() == Ok("OpenEphemeral")).count()
    };
    let before = temporary_tables();
    in_transaction(&file.conn, inbound::track).unwrap();
    assert_eq!(temporary_tables(), before);
}

#[test]
fn change_of_the_inbox_hides_no_other_change_to_its_row() {
    const TOUCH: &str = "UPDATE people SET name = name || '.'";
    let mut file = people();
    file.as_inbox(TOUCH);
    file.run("UPDATE people SET name = 'Cyd' WHERE id = 3");
    file.as_inbox(TOUCH);
    assert_eq!(file.verify(), NOTHING);
    file.as_inbox(TOUCH);
    file.rebuild("UPDATE people SET name = 'Anna' WHERE id = 1; INSERT INTO people VALUES (4, 'Di')");
    file.as_inbox(TOUCH);
    assert_eq!(file.verify(), ["people.snapshot 1", "people.snapshot 4"], "the inbox has come after the migration");
    file.as_inbox(TOUCH);
    file.rebuild("UPDATE people SET name = 'Bo' WHERE id = 2");
    assert_eq!(file.verify(), ["people.snapshot 2"], "the migration has come after the inbox");
}

#[test]
fn restore_takes_back_lost_events_whether_or_not_they_were_delivered() {
    for is_marked in [false, true] {
        let mut file = people();
        file.back_up();
        file.run("UPDATE people SET name = 'Anna' WHERE id = 1; DELETE FROM people WHERE id = 2");
        file.run("INSERT INTO people VALUES (4, 'Di'), (5, 'Ed'); DELETE FROM people WHERE id = 5");
        file.publish_all();
        file.run("UPDATE people SET name = 'Ann' WHERE id = 1; DELETE FROM people WHERE id = 4");
        file.repair();
        file.copy_backup_over(is_marked);
        assert_eq!(file.verify(), ["people.deleted 4", "people.snapshot 1", "people.snapshot 2"]);
    }
}

#[test]
fn restore_without_a_baseline_takes_back_what_the_stream_shows() {
    let file = people();
    std::fs::remove_file(baseline::path(&file.path)).unwrap();
    let lost = [("9", "created", false), ("1", "updated", false), ("2", "deleted", true), ("3", "mailed", false)];
    for (seq, (id, suffix, is_erased)) in (1..).zip(lost) {
        let event = StoredEvent {
            stream_seq: 1,
            stored_at: 0,
            subject: String::new(),
            event_id: String::new(),
            event_type: format!("people.{suffix}"),
            is_erased,
            key: AggregateKey::new("people", id),
            aggregate_version: 1,
            seq,
        };
        in_transaction(&file.conn, |tx| requests::note_lost_event(tx, &event)).unwrap();
    }
    assert_eq!(file.verify(), ["people.deleted 9", "people.snapshot 1"]);
    assert_eq!(file.data()[0], serde_json::json!({"id": 9}));
    assert_eq!(returned::list(&file.conn).unwrap(), ["people/2"]);
}

#[test]
fn erased_rows_that_a_restore_brings_back_are_reported_and_not_sent() {
    let mut file = people();
    file.run("UPDATE people SET name = name || ', pending in the backup' WHERE id < 3");
    file.back_up();
    file.run("UPDATE people SET name = 'anonymous' WHERE id = 1; DELETE FROM people WHERE id IN (2, 3)");
    file.publish_all();
    file.erase(1);
    file.erase(2);
    file.rebuild("UPDATE people SET name = 'nobody' WHERE id = 1");
    assert_eq!(file.verify(), ["people.snapshot 1"], "a migration of an anonymized row is no restore");
    assert_eq!(returned::list(&file.conn).unwrap(), NOTHING);
    file.copy_backup_over(true);
    assert_eq!(file.verify(), ["people.snapshot 3"]);
    assert_eq!(returned::list(&file.conn).unwrap(), ["people/1", "people/2"]);
    file.run("UPDATE people SET name = 'somebody else' WHERE id = 2");
    file.rebuild("UPDATE people SET name = name || '!'");
    assert_eq!(file.verify(), ["people.snapshot 2", "people.snapshot 3"]);
}

#[test]
fn undone_erasures_are_read_from_a_baseline_whose_step_was_interrupted() {
    let mut file = people();
    file.back_up();
    file.run("DELETE FROM people WHERE id = 2");
    file.erase(2);
    file.copy_backup_over(true);
    // The copies of both files are what a crash in this transaction would leave.
    let hashes = baseline::path(&file.path);
    let files = [hashes.clone(), hashes.with_extension("hashes-journal")];
    let step = rusqlite::Connection::open(&hashes).unwrap();
    step.execute_batch("BEGIN; DELETE FROM erased").unwrap();
    step.cache_flush().unwrap();
    let crashed = files.map(|path| (std::fs::read(&path).unwrap(), path));
    drop(step);
    crashed.into_iter().for_each(|(bytes, path)| std::fs::write(path, bytes).unwrap());
    assert!(!reconcile::UndoneErasures::read(&file.conn).unwrap().is_empty());
}

#[test]
fn backfill_skips_an_erased_row_while_it_is_reported() {
    let mut file = people();
    file.back_up();
    file.run("DELETE FROM people WHERE id = 2");
    file.erase(2);
    file.copy_backup_over(true);
    assert_eq!(file.verify(), NOTHING);
    let backfill = |tx: &rusqlite::Transaction<'_>| {
        backfill::write_chunk(tx, "test", "people", BackfillKind::Snapshot, Duration::from_secs(60))
    };
    assert!(in_transaction(&file.conn, backfill).unwrap().finished);
    assert_eq!(texts(&file.conn, "SELECT aggregate_id FROM outbox_events"), ["1", "3"]);
}

#[test]
fn report_of_an_erased_row_ends_when_a_new_row_with_its_id_has_been_delivered() {
    let mut file = people();
    file.back_up();
    file.run("DELETE FROM people WHERE id = 2");
    file.erase(2);
    file.copy_backup_over(true);
    file.repair();
    file.run("DELETE FROM people WHERE id = 2; INSERT INTO people VALUES (2, 'somebody else')");
    file.repair();
    assert_eq!(returned::list(&file.conn).unwrap(), ["people/2"], "the deletion still has to lose its values");
    file.publish_all();
    file.repair();
    assert_eq!(returned::list(&file.conn).unwrap(), NOTHING);
}

#[test]
fn row_that_reuses_an_erased_id_is_withheld_only_after_a_restore_to_before_the_erasure() {
    for (is_backup_older, expected) in [(false, &["people.snapshot 3"][..]), (true, &[])] {
        let mut file = people();
        file.back_up();
        file.run("DELETE FROM people WHERE id = 3");
        file.erase(3);
        file.run("INSERT INTO people VALUES (3, 'somebody else')");
        file.publish_all();
        if !is_backup_older {
            file.back_up();
        }
        file.run("DELETE FROM people WHERE id = 3");
        file.publish_all();
        file.repair();
        file.copy_backup_over(true);
        assert_eq!(file.verify(), expected);
        assert_eq!(returned::list(&file.conn).unwrap().len(), usize::from(is_backup_older));
    }
}

#[test]
fn unknown_loss_is_reported_although_a_step_has_taken_the_record_of_its_restore() {
    let file = people();
    outboxd_store::schema::meta::BASELINE_UNKNOWN_LOSS.set(&file.conn, 0).unwrap();
    assert!(requests::has_work(&file.conn).unwrap());
    assert_eq!((file.repair(), file.missed()), (vec![], 1));
    assert!(!requests::has_requests(&file.conn).unwrap());
}

#[test]
fn gap_is_not_left_to_the_baseline_of_another_database() {
    let file = people();
    file.run("UPDATE outboxd_meta SET value = 'another' WHERE key = 'source'");
    assert!(!in_transaction(&file.conn, |tx| requests::compare_after_gap(tx, "people")).unwrap());
}

#[test]
fn columns_that_were_excluded_after_the_backup_are_excluded_again() {
    let hide = |exclude, columns| CaptureOptions { exclude, columns, refresh: true, ..of("people") };
    for (migration, options) in [
        ("", hide(names(&["name"]), None)),
        ("", hide(None, names(&["id"]))),
        ("ALTER TABLE people RENAME name TO nick", hide(names(&["nick"]), None)),
    ] {
        let mut file = people();
        file.back_up();
        file.run(&format!("UPDATE people SET name = 'Anna' WHERE id = 1; {migration}"));
        file.publish_all();
        file.follow();
        file.add(&options).unwrap();
        file.repair();
        file.copy_backup_over(true);
        sidecar::save(&file.conn);
        assert_eq!(file.steps(20, None), NOTHING, "the comparison waits");
        assert_eq!(file.change(|tx| undone::exclude_again(tx, "test")).unwrap(), ["people"]);
        file.repair();
        file.run("UPDATE people SET name = 'Bo' WHERE id = 2");
        let rows = texts(&file.conn, "SELECT payload_json -> 'data' FROM outbox_events");
        assert!(rows.contains(&r#"{"id":2}"#.into()) && !rows.concat().contains("name"), "{rows:?}");
        assert!(!undone::exist(&file.conn).unwrap());
    }
}

#[test]
fn excluded_column_that_the_backup_lacks_stays_hidden_when_the_migration_runs_again() {
    const MIGRATION: &str = "ALTER TABLE people ADD town TEXT";
    let mut file = people();
    file.back_up();
    file.run(MIGRATION);
    file.add(&CaptureOptions { exclude: names(&["town"]), refresh: true, ..of("people") }).unwrap();
    file.copy_backup_over(true);
    file.change(|tx| undone::exclude_again(tx, "test")).unwrap();
    file.run(MIGRATION);
    file.follow();
    file.run("UPDATE people SET town = 'Rome' WHERE id = 1");
    assert_eq!(texts(&file.conn, "SELECT payload_json -> 'data' FROM outbox_events"), [r#"{"id":1,"name":"Ann"}"#]);
}

#[test]
fn column_that_is_included_on_purpose_is_not_excluded_again() {
    let include = CaptureOptions { include: names(&["name"]), ..of("people") };
    for history in ["nothing", "expired audit log", "restore"] {
        let mut file = people();
        file.back_up();
        file.add(&CaptureOptions { exclude: names(&["name"]), refresh: true, ..of("people") }).unwrap();
        match history {
            "expired audit log" => file.run("DELETE FROM outboxd_audit"),
            "restore" => file.copy_backup_over(true),
            _ => {}
        }
        file.add(&include).unwrap();
        assert!(!undone::exist(&file.conn).unwrap(), "{history}");
        file.run("UPDATE people SET name = 'Anna' WHERE id = 1");
        assert_eq!(
            texts(&file.conn, "SELECT payload_json ->> '$.data.name' FROM outbox_events"),
            ["Anna"],
            "{history}"
        );
    }
}

#[test]
fn gap_stays_reported_if_the_baseline_is_missing_or_damaged() {
    for is_damaged in [false, true] {
        let mut file = people();
        file.rebuild("DELETE FROM people WHERE id = 1");
        if is_damaged {
            std::fs::write(baseline::path(&file.path), [b'x'; 4096]).unwrap();
            assert!(matches!(reconcile::catch_up(&file.conn, None), Err(reconcile::ReconcileError::Damaged)));
        } else {
            std::fs::remove_file(baseline::path(&file.path)).unwrap();
        }
        assert_eq!((file.verify(), file.missed()), (vec![], 1));
    }
}

#[test]
fn baseline_of_another_database_or_of_a_removed_capture_is_dropped() {
    let mut file = people();
    file.as_inbox("DELETE FROM people");
    file.run("DELETE FROM outboxd_meta WHERE key GLOB 'baseline *'; UPDATE outboxd_meta SET value = 'other' WHERE key = 'source'");
    assert_eq!(file.verify(), NOTHING);
    file.change(|tx| outboxd_capture::inline::remove(tx, "test", "people", false, false)).unwrap();
    file.repair();
    assert!(!baseline::path(&file.path).exists());
}

#[derive(Clone, Debug)]
enum Act {
    Write(String),
    Rebuild(String),
    Steps(usize),
    Deliver,
    Prune,
    BackUp,
    Restore,
}

fn act() -> impl Strategy<Value = Act> {
    let change = || {
        (1..6, 0..3).prop_map(|(id, value)| match value {
            0 => format!("DELETE FROM people WHERE id = {id}"),
            _ => format!("REPLACE INTO people VALUES ({id}, 'v{value}')"),
        })
    };
    prop_oneof![
        4 => change().prop_map(Act::Write),
        2 => change().prop_map(Act::Rebuild),
        3 => (1..5_usize).prop_map(Act::Steps),
        2 => Just(Act::Deliver),
        1 => Just(Act::Prune),
        1 => Just(Act::BackUp),
        1 => Just(Act::Restore),
    ]
}

/// Applies the pending events to the receiver's rows.
fn receive(file: &TestDb, rows: &mut BTreeMap<i64, String>) {
    const PENDING: &str = "SELECT payload_json FROM outbox_events WHERE status = 'pending' ORDER BY seq";
    for payload in texts(&file.conn, PENDING) {
        let event: serde_json::Value = serde_json::from_str(&payload).unwrap();
        let id = event["data"]["id"].as_i64().unwrap();
        if event["event_type"] == "people.deleted" {
            rows.remove(&id);
        } else {
            rows.insert(id, event["data"]["name"].as_str().unwrap().into());
        }
    }
    file.publish_all();
}

#[test]
fn receiver_ends_with_the_table_wherever_the_work_is_interrupted() {
    let config = ProptestConfig {
        cases: sized(20, 150),
        rng_seed: RngSeed::Fixed(7),
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let check = |acts: Vec<Act>| {
        let mut file = people();
        let mut rows = BTreeMap::from([(1, "Ann".into()), (2, "Bob".into()), (3, "Cy".into())]);
        let catch_up = |file: &TestDb| reconcile::catch_up(&file.conn, None).unwrap().commit().unwrap();
        file.back_up();
        for act in acts {
            match act {
                Act::Write(sql) => file.run(&sql),
                Act::Rebuild(sql) => file.rebuild(&sql),
                Act::Steps(limit) => drop(file.steps(limit, None)),
                Act::Deliver => receive(&file, &mut rows),
                Act::Prune => {
                    catch_up(&file);
                    file.run("DELETE FROM outbox_events WHERE status = 'published'");
                }
                Act::BackUp => file.back_up(),
                Act::Restore => {
                    catch_up(&file);
                    file.copy_backup_over(true);
                }
            }
        }
        file.repair();
        receive(&file, &mut rows);
        let received = Vec::from_iter(rows.iter().map(|(id, name)| format!("{id} {name}")));
        prop_assert_eq!(received, texts(&file.conn, "SELECT id || ' ' || name FROM people ORDER BY id"));
        prop_assert_eq!((file.verify(), file.missed()), (vec![], 0));
        Ok(())
    };
    TestRunner::new(config).run(&prop::collection::vec(act(), 5..40), check).unwrap();
}
