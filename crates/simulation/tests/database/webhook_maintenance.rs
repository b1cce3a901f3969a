//! Retention, checks, backups, schema repair and uninstall in a database that has webhooks.

mod renames;

use std::path::PathBuf;
use std::sync::Arc;

use outboxd_admin::maintenance::check::{self, Level};
use outboxd_admin::maintenance::restore::PreparedRestore;
use outboxd_admin::maintenance::retention::{self, RetentionClass};
use outboxd_admin::maintenance::uninstall;
use outboxd_admin::reports::diagnostics;
use outboxd_event::{AggregateKey, Millis, Seq};
use outboxd_relay::webhook::deliveries::{self, Queue};
use outboxd_relay::webhook::removal::{self, RemovalStep};
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::{operations as webhook_operations, store, summary};
use outboxd_setup::{backup, direct, dropped_tables};
use outboxd_store::outbox::reconcile::Reconciliation;
use outboxd_store::outbox::{operations, replay};
use outboxd_store::schema::{self, repair, webhooks};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::Result;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, Transaction};

use crate::support::new_outbox;

/// 2026-10-07 01:20:00 UTC.
const NOW: Millis = 1_791_336_000_000;

/// A time by which every row has expired.
const LATER: Millis = 1_000 * NOW;

/// Keeps no connection open, so that the file can be replaced.
struct TestDb {
    dir: tempfile::TempDir,
    path: PathBuf,
}

impl TestDb {
    fn new() -> Self {
        let (dir, path) = new_outbox();
        Self { dir, path }
    }

    fn with_stream(names: &[&str]) -> Self {
        let db = Self::new();
        db.register(names, true).unwrap();
        db
    }

    fn without_stream(names: &[&str]) -> Self {
        let db = Self::new();
        db.register(names, false).unwrap();
        db
    }

    fn register(&self, names: &[&str], has_stream: bool) -> Result<bool> {
        let settings: Vec<_> = names.iter().map(|name| Arc::new(WebhookSettings::new(name))).collect();
        direct::write(&self.path, |tx| store::register(tx, &settings, has_stream))
    }

    fn conn(&self) -> Connection {
        connection::open(&self.path, Access::Write, &ConnectionSettings::default()).unwrap().conn
    }

    fn run(&self, sql: &str) {
        self.conn().execute_batch(sql).unwrap();
    }

    fn write<T>(&self, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> T {
        direct::write(&self.path, job).unwrap()
    }

    /// Returns the rows of a query with one column, separated by commas.
    fn list(&self, sql: &str) -> String {
        let sql = format!("WITH rows (value) AS ({sql}) SELECT coalesce(group_concat(value), '') FROM rows");
        self.conn().query_row(&sql, [], |row| row.get(0)).unwrap()
    }

    /// Writes one event for each letter, which is its aggregate.
    fn emit(&self, aggregates: &str) {
        const SQL: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
            VALUES ('o', ?1, 'o.made', '{}')";
        self.write(|tx| {
            aggregates.chars().for_each(|id| assert!(tx.execute(SQL, [id.to_string()]).is_ok()));
            Ok(())
        });
    }

    fn publish_to_stream(&self) {
        self.run(
            "UPDATE outbox_events SET status = 'published', stream = 'EVENTS', stream_seq = seq,
                published_at = created_at",
        );
    }

    /// Moves a position as the daemon does. The `queued` events get a pending delivery.
    fn advance(&self, webhook: &str, to: Seq, queued: &[Seq]) {
        self.write(|tx| {
            for seq in queued {
                let id = tx.query_row("SELECT aggregate_id FROM outbox_events WHERE seq = ?1", [seq], |row| row.get(0));
                let id: String = id.unwrap();
                let queue = Queue { webhook, key: &AggregateKey::new("o", id.as_str()) };
                deliveries::insert(tx, queue, *seq, None)?;
                deliveries::promote(tx, queue)?;
            }
            assert!(store::advance(tx, webhook, store::get(tx, webhook)?.unwrap().position, to)?);
            if store::is_summarizing(tx)? {
                // Later than the creation of the tables, as `db check` ignores older rows.
                outboxd_store::outbox::status::publish_delivered(tx, 0, to, 2 * NOW)?;
            }
            Ok(())
        });
    }

    fn fail(&self, seq: Seq) {
        self.run(&format!(
            "UPDATE outboxd_webhook_deliveries SET state = 'failed', due_at = NULL, attempts = 1,
                last_error = 'HTTP 400' WHERE seq = {seq}"
        ));
        self.write(|tx| if store::is_summarizing(tx)? { summary::update(tx, seq, NOW) } else { Ok(false) });
    }

    /// Applies retention and returns the `seq` of the remaining events.
    fn prune(&self) -> String {
        retention::prune(&self.path, &[(RetentionClass::Published, LATER)], "test", |_| ()).unwrap();
        self.list("SELECT seq FROM outbox_events ORDER BY seq")
    }

    /// Runs an application's own cleanup job and returns the `seq` of the remaining events.
    fn clean_up(&self) -> String {
        self.run("DELETE FROM outbox_events WHERE status = 'published'");
        self.list("SELECT seq FROM outbox_events ORDER BY seq")
    }

    fn problems(&self) -> Vec<check::Finding> {
        check::check(&self.path).unwrap().into_iter().filter(|finding| finding.level != Level::Ok).collect()
    }

    fn failed_checks(&self) -> Vec<&'static str> {
        self.problems().iter().map(|finding| finding.check).collect()
    }

    fn backup(&self) -> PathBuf {
        backup::backup(&self.path, &self.dir.path().join("copy.db")).unwrap().file
    }

    /// Restores the backup and returns the notes.
    fn restore(&self) -> String {
        let prepared = PreparedRestore::prepare(&self.path, &self.dir.path().join("copy.db")).unwrap();
        let notes = prepared.notes.join("\n");
        prepared.install(NOW).unwrap();
        notes
    }

    fn positions(&self) -> String {
        self.list("SELECT name || ' ' || position FROM outboxd_webhooks ORDER BY name")
    }

    fn deliveries(&self) -> String {
        self.list("SELECT webhook || ' ' || seq || ' ' || state FROM outboxd_webhook_deliveries")
    }
}

#[test]
fn retention_waits_for_every_webhook() {
    let db = TestDb::with_stream(&["fast", "slow"]);
    db.emit("abcdef");
    db.publish_to_stream();
    assert_eq!(db.prune(), "1,2,3,4,5,6");
    db.advance("fast", 6, &[1, 2]);
    db.fail(2);
    db.advance("slow", 4, &[]);
    assert_eq!(db.prune(), "1,2,5,6");
    db.register(&["fast"], true).unwrap();
    assert_eq!(db.prune(), "1,2,5,6", "a webhook that is no longer configured keeps its events");
    db.run("DELETE FROM outboxd_webhooks WHERE name = 'slow'");
    assert_eq!(db.prune(), "1,2");
    db.run("DELETE FROM outboxd_webhook_deliveries; DELETE FROM outboxd_webhooks");
    assert_eq!(db.prune(), "", "empty tables keep nothing");
}

#[test]
fn retention_works_without_a_stream() {
    let db = TestDb::without_stream(&["billing"]);
    db.emit("abcde");
    db.run("UPDATE outbox_events SET status = 'published', published_at = created_at WHERE seq = 1");
    db.advance("billing", 4, &[3]);
    assert_eq!(db.prune(), "1,3,5", "another relay's event and the undelivered ones stay");
}

#[test]
fn retention_checks_the_webhooks_again_when_it_deletes() {
    let db = TestDb::new();
    db.emit("abc");
    db.publish_to_stream();
    let found = retention::find_expired(&db.conn(), RetentionClass::Published, LATER, 0, 10).unwrap();
    assert_eq!(found.ids, [1, 2, 3]);
    // Since the scan, the tables were created, event 1 was replayed, and a position came to lie before event 3.
    db.register(&["billing"], true).unwrap();
    db.advance("billing", 2, &[1]);
    for id in found.ids {
        db.write(|tx| retention::delete(tx, RetentionClass::Published, &[id]));
    }
    assert_eq!(db.list("SELECT seq FROM outbox_events ORDER BY seq"), "1,3");
}

#[test]
fn retention_scan_ends_at_the_lowest_position() {
    let db = TestDb::with_stream(&["down"]);
    db.emit(&"a".repeat(50));
    db.publish_to_stream();
    db.advance("down", 3, &[2]);
    let found = retention::find_expired(&db.conn(), RetentionClass::Published, LATER, 0, 10).unwrap();
    assert_eq!((found.ids, found.kept, found.cursor, found.more), (vec![1, 3], vec![2], 3, false));
}

#[test]
fn summary_rows_are_not_taken_for_those_of_another_relay_or_stream() {
    let db = TestDb::without_stream(&["billing"]);
    db.emit("abc");
    db.advance("billing", 3, &[3]);
    db.fail(3);
    assert_eq!(db.list("SELECT status FROM outbox_events ORDER BY seq"), "published,published,failed");
    assert_eq!(db.problems(), []);
    assert_eq!(replay::count_published(&db.conn()).unwrap(), (0, 0));
    assert!(diagnostics::collect(&db.conn(), &db.path, &[], NOW).unwrap().has_only_our_tables);
    let copy = Connection::open(db.backup()).unwrap();
    assert_eq!(Reconciliation::begin(&copy, None).unwrap().former_stream, None);

    db.run("UPDATE outbox_events SET stream = NULL WHERE seq = 1");
    assert_eq!(db.failed_checks(), ["published events"]);
    assert_eq!(replay::count_published(&db.conn()).unwrap(), (0, 1));
}

#[test]
fn check_accepts_what_the_daemon_catches_up_on() {
    let db = TestDb::without_stream(&["billing"]);
    db.emit("aabbcd");
    db.advance("billing", 5, &[1, 2, 3, 4]);
    db.fail(3);
    // A deleted event, a pending event that is delivered, and a new webhook that starts below published events.
    db.run("DELETE FROM outbox_events WHERE seq = 1");
    assert!(db.write(|tx| store::advance(tx, "billing", 5, 6)));
    db.register(&["billing", "new"], false).unwrap();
    db.advance("new", 5, &[2, 3, 4, 5]);
    assert_eq!(db.problems(), []);
}

#[test]
fn check_finds_damaged_webhook_tables() {
    for (damage, check) in [
        ("UPDATE outboxd_webhook_deliveries SET due_at = NULL", "webhook queues"),
        ("UPDATE outboxd_webhook_deliveries SET state = 'done' WHERE seq = 2", "webhook deliveries"),
        ("UPDATE outboxd_webhook_deliveries SET blocks = 0 WHERE seq = 2", "webhook deliveries"),
        ("UPDATE outbox_events SET status = 'published', stream = '<webhooks>' WHERE seq = 3", "webhook summary"),
        ("DELETE FROM outboxd_webhook_deliveries WHERE seq = 3", "webhook summary"),
        ("DROP INDEX outboxd_webhook_queue", "schema"),
        ("ALTER TABLE outboxd_webhook_deliveries RENAME COLUMN blocks TO holds", "schema"),
        ("DROP TABLE outboxd_webhook_deliveries; DROP TABLE outboxd_webhooks", "schema"),
    ] {
        let db = TestDb::without_stream(&["billing"]);
        db.emit("aab");
        db.advance("billing", 3, &[1, 2, 3]);
        db.fail(3);
        db.run(damage);
        assert_eq!(db.failed_checks(), [check], "{damage}");
    }
}

#[test]
fn suggested_statement_releases_a_stuck_queue() {
    let db = TestDb::with_stream(&["billing"]);
    db.emit("aab");
    db.advance("billing", 3, &[1, 2, 3]);
    db.run("UPDATE outboxd_webhook_deliveries SET due_at = NULL");
    db.run(db.problems()[0].fix.split_once(": ").unwrap().1);
    assert_eq!(db.list("SELECT seq FROM outboxd_webhook_deliveries WHERE due_at IS NOT NULL ORDER BY seq"), "1,3");
}

#[test]
fn cleanup_job_keeps_only_the_published_events_that_a_webhook_lacks() {
    let db = TestDb::with_stream(&["billing", "removed"]);
    db.emit("abcdefg");
    db.advance("billing", 4, &[2, 3]);
    db.fail(3);
    db.advance("removed", 7, &[4]);
    db.register(&["billing"], true).unwrap();
    let sixth = [db.list("SELECT event_id FROM outbox_events WHERE seq = 6")];
    db.write(|tx| webhook_operations::discard(tx, "ann", "billing", &sixth, "test", NOW));
    db.run("DELETE FROM outbox_events WHERE seq = 7");
    assert_eq!(db.list("SELECT count(*) FROM outbox_events"), "6", "a pending event can be cancelled");
    db.publish_to_stream();
    assert_eq!(db.clean_up(), "2,3,4,5");
    db.write(|tx| removal::remove_step(tx, "ann", "removed", RemovalStep::default(), NOW));
    assert_eq!(db.clean_up(), "2,3,5");
}

#[test]
fn cleanup_job_matches_event_types_as_the_webhook_does() {
    for (event_types, remaining) in [
        (r#"["x", "o.*"]"#, "1"),
        (r#"["o.made"]"#, "1"),
        (r#"["O.*", "o", "o?made", "[o].made"]"#, ""),
        ("unreadable", "1"),
    ] {
        let db = TestDb::with_stream(&["billing"]);
        db.run(&format!("UPDATE outboxd_webhooks SET event_types = '{event_types}'"));
        db.emit("a");
        db.publish_to_stream();
        assert_eq!(db.clean_up(), remaining, "{event_types}");
    }
}

#[test]
fn operator_can_delete_a_published_event_that_a_webhook_lacks() {
    let db = TestDb::with_stream(&["billing", "idle"]);
    db.emit("aaab");
    db.advance("billing", 2, &[1, 2]);
    db.publish_to_stream();
    let ids = [1, 3].map(|seq| db.list(&format!("SELECT event_id FROM outbox_events WHERE seq = {seq}")));
    db.write(|tx| webhook_operations::discard_everywhere(tx, "ann", &ids, "forged", true));
    assert_eq!(db.list("SELECT seq FROM outbox_events ORDER BY seq"), "2,4");
    assert_eq!((db.deliveries(), db.problems()), ("billing 2 pending".into(), Vec::new()));
}

#[test]
fn trigger_is_added_to_an_earlier_database_and_restored_by_the_repair() {
    const DROP: &str = "DROP TRIGGER outboxd_keep_undelivered";
    let db = TestDb::with_stream(&["billing"]);
    db.emit("a");
    db.publish_to_stream();
    db.run(&format!("{DROP}; DELETE FROM outboxd_meta WHERE key = 'webhook_trigger'"));
    assert_eq!(db.problems(), []);
    db.register(&["billing"], true).unwrap();
    assert_eq!(db.clean_up(), "1");

    db.run(DROP);
    db.register(&["billing"], true).unwrap();
    assert_eq!(repair::describe(&repair::missing(&db.conn()).unwrap()), "trigger outboxd_keep_undelivered");
    db.write(|tx| dropped_tables::restore_objects(tx, "test"));
    assert_eq!(db.clean_up(), "1");
}

#[test]
fn migration_can_drop_the_webhook_tables_of_a_database_that_never_had_a_webhook() {
    for has_daemon_run in [false, true] {
        let db = TestDb::new();
        std::fs::remove_file(&db.path).unwrap();
        Connection::open(&db.path).unwrap().execute_batch(&schema::script()).unwrap();
        if has_daemon_run {
            db.register(&[], true).unwrap();
        }
        db.emit("a");
        db.publish_to_stream();
        db.run("DROP TABLE outboxd_webhooks; DROP TABLE outboxd_webhook_deliveries");
        db.run("CREATE TABLE new_users (id); ALTER TABLE new_users RENAME TO users");
        assert_eq!(db.clean_up(), "");
    }
}

#[test]
fn retention_keeps_an_event_that_was_queued_after_its_scan() {
    for migration in ["", "DROP TRIGGER outboxd_keep_undelivered"] {
        let db = TestDb::with_stream(&["billing"]);
        db.emit("abc");
        db.publish_to_stream();
        db.advance("billing", 2, &[1]);
        db.run(migration);
        db.write(|tx| retention::delete(tx, RetentionClass::Published, &[1, 2, 3]));
        assert_eq!(db.list("SELECT seq FROM outbox_events ORDER BY seq"), "1,3", "{migration}");
    }
}

#[test]
fn dropped_index_is_restored_and_the_deliveries_stay() {
    let db = TestDb::with_stream(&["billing"]);
    db.emit("ab");
    db.advance("billing", 2, &[1]);
    db.run("DROP INDEX outboxd_webhook_due");
    assert_eq!(repair::describe(&repair::missing(&db.conn()).unwrap()), "index outboxd_webhook_due");
    db.write(|tx| dropped_tables::restore_objects(tx, "test"));
    assert_eq!(db.problems(), []);
    assert_eq!((db.positions(), db.deliveries()), ("billing 2".into(), "billing 1 pending".into()));
}

#[test]
fn dropped_tables_stop_retention_until_init_recreates_them() {
    let positions = webhooks::WEBHOOKS.name;
    let deliveries = webhooks::DELIVERIES.name;
    for dropped in [&[positions][..], &[deliveries], &[positions, deliveries]] {
        let db = TestDb::without_stream(&["billing"]);
        db.emit("abcd");
        db.advance("billing", 4, &[2, 3]);
        db.fail(2);
        dropped.iter().for_each(|table| db.run(&format!("DROP TABLE {table}")));
        assert_eq!(dropped_tables::missing_tables(&db.conn()).unwrap(), dropped);
        let pruned = retention::prune(&db.path, &[(RetentionClass::Published, LATER)], "test", |_| ()).map(drop);
        for refused in [pruned, db.register(&["billing"], false).map(drop)] {
            assert!(refused.unwrap_err().to_string().contains("run `outboxd db init`"), "{dropped:?}");
        }

        let restored = outboxd_setup::init(&db.path, "", false).unwrap().restored;
        assert!(restored.iter().any(|line| line.contains("restart with the pending events")), "{restored:?}");
        db.register(&["billing"], false).unwrap();
        let due = db.list("SELECT seq FROM outboxd_webhook_deliveries WHERE state = 'pending' AND due_at = 0");
        assert_eq!((db.positions(), due), ("billing 4".into(), "2,3".into()), "4 is not sent again: {dropped:?}");
        assert_eq!(db.problems(), []);
        assert_eq!(db.prune(), "2,3");
    }
}

#[test]
fn restart_keeps_the_published_events_that_a_webhook_has_not_reached() {
    let db = TestDb::with_stream(&["billing"]);
    db.emit("abcd");
    db.advance("billing", 2, &[1]);
    db.run("UPDATE outbox_events SET status = 'published' WHERE seq > 1; DROP TABLE outboxd_webhook_deliveries");
    outboxd_setup::init(&db.path, "", false).unwrap();
    db.register(&["billing"], true).unwrap();
    assert_eq!(db.positions(), "billing 2");
    assert_eq!(db.list("SELECT seq FROM outboxd_webhook_deliveries"), "1");
}

#[test]
fn tables_that_are_created_during_the_check_are_not_missing() {
    let db = Arc::new(TestDb::new());
    let conn = db.conn();
    let daemon = db.clone();
    let mut queries = 0;
    let create_before_second_query = move |context: AuthContext<'_>| {
        if context.action == AuthAction::Select {
            queries += 1;
            if queries == 2 {
                daemon.register(&["billing"], true).unwrap();
            }
        }
        Authorization::Allow
    };
    conn.authorizer(Some(create_before_second_query)).unwrap();
    assert_eq!(dropped_tables::missing_tables(&conn).unwrap(), [""; 0]);
    assert!(webhooks::exist(&db.conn()).unwrap());
}

#[test]
fn webhooks_start_from_the_beginning_of_a_recreated_outbox() {
    let db = TestDb::with_stream(&["billing"]);
    db.emit("ab");
    db.advance("billing", 2, &[1]);
    db.run("DROP TABLE outbox_events");
    outboxd_setup::init(&db.path, "", false).unwrap();
    assert_eq!((db.positions(), db.deliveries()), ("billing 0".into(), String::new()));
}

#[test]
fn only_the_schema_script_creates_the_tables_in_advance() {
    let db = TestDb::new();
    assert!(!webhooks::exist(&db.conn()).unwrap());
    assert_eq!(dropped_tables::missing_tables(&db.conn()).unwrap(), [""; 0]);

    std::fs::remove_file(&db.path).unwrap();
    Connection::open(&db.path).unwrap().execute_batch(&schema::script()).unwrap();
    let version = schema::cookie(&db.conn()).unwrap();
    assert!(!db.register(&[], true).unwrap());
    assert_eq!(schema::cookie(&db.conn()).unwrap(), version);
    assert!(!db.register(&["billing"], true).unwrap());
    assert!(webhooks::is_backlog_protected(&db.conn()).unwrap());
    assert_eq!(schema::cookie(&db.conn()).unwrap(), version + 1, "the first webhook adds only its trigger");
    assert_eq!(db.problems(), []);
}

#[test]
fn restore_returns_to_the_deliveries_of_the_backup_and_keeps_the_counters() {
    let db = TestDb::without_stream(&["billing", "idle"]);
    db.emit("aabc");
    db.advance("idle", 4, &[]);
    db.advance("billing", 3, &[2, 3]);
    db.fail(3);
    db.backup();
    db.emit("aad");
    // The application assigns this version itself.
    db.run(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json) VALUES ('own', 'o', 'e', 7, 'o.made', 1, '{}');
        DELETE FROM outboxd_webhook_deliveries;
        DELETE FROM outbox_events WHERE aggregate_id = 'd'",
    );
    db.advance("billing", 8, &[]);

    let notes = db.restore();
    for expected in ["billing: up to 2 events", "1 event has failed", "idle: nothing will be", "of 3 aggregates"] {
        assert!(notes.contains(expected), "{expected}: {notes}");
    }
    assert_eq!(db.positions(), "billing 3,idle 4");
    assert_eq!(db.deliveries(), "billing 2 pending,billing 3 failed");
    db.emit("abde");
    let new = db.list("SELECT seq || aggregate_id || aggregate_version FROM outbox_events WHERE seq > 4 ORDER BY seq");
    assert_eq!(new, "9a5,10b2,11d2,12e8");
    assert_eq!(db.problems(), []);
}

#[test]
fn restore_keeps_the_current_webhooks_and_their_pauses() {
    let db = TestDb::with_stream(&["removed", "resumed"]);
    db.emit("a");
    db.publish_to_stream();
    db.emit("b");
    db.write(|tx| store::set_pause(tx, "resumed", Some(Millis::MAX), None));
    db.backup();
    db.run("DELETE FROM outboxd_webhooks WHERE name = 'removed'");
    db.register(&["added", "resumed"], true).unwrap();
    db.advance("added", 2, &[]);
    db.write(|tx| store::set_pause(tx, "resumed", None, None));
    db.write(|tx| store::set_pause(tx, "added", Some(Millis::MAX), Some("HTTP 410")));

    let notes = db.restore();
    assert!(notes.contains("`outboxd resume --webhook added`"), "{notes}");
    assert!(notes.contains("`outboxd webhook remove removed`"), "{notes}");
    assert_eq!(db.positions(), "added 1,removed 0,resumed 0");
    let paused = db.list("SELECT name || ' ' || ifnull(pause_reason, '') FROM outboxd_webhooks WHERE paused_until");
    assert_eq!(paused, "added HTTP 410");
}

#[test]
fn restore_over_a_lost_database_warns_of_reused_versions() {
    for replaced in [None, Some([b'x'; 4096])] {
        let db = TestDb::without_stream(&["billing"]);
        db.emit("a");
        db.write(|tx| store::set_pause(tx, "billing", Some(Millis::MAX), None));
        db.backup();
        std::fs::remove_file(&db.path).unwrap();
        replaced.into_iter().for_each(|garbage| std::fs::write(&db.path, garbage).unwrap());
        let notes = db.restore();
        assert!(notes.contains("may reuse versions") && notes.contains("it is paused"), "{notes}");
    }
}

#[test]
fn restore_without_webhooks_takes_no_counters() {
    let db = TestDb::new();
    db.backup();
    db.emit("a");
    assert_eq!(
        db.restore(),
        "the previous file has 1 undelivered event from after the backup, which will not be sent, because the restore \
         undoes those transactions"
    );
    assert_eq!(db.list("SELECT version FROM outboxd_versions"), "");
    assert!(!webhooks::exist(&db.conn()).unwrap());
}

#[test]
fn backup_mark_applies_only_with_a_stream() {
    let db = TestDb::without_stream(&["billing"]);
    db.emit("a");
    db.backup();
    db.restore();
    let ids = [db.list("SELECT event_id FROM outbox_events")];
    assert_eq!(operations::would_discard(&db.conn(), &ids, false).unwrap().done, ids);
    db.register(&["billing"], true).unwrap();
    assert_eq!(operations::would_discard(&db.conn(), &ids, false).unwrap().done, [""; 0]);
    assert!(Reconciliation::begin(&db.conn(), None).unwrap().is_needed());
}

#[test]
fn uninstall_refuses_to_drop_undelivered_events() {
    let db = TestDb::with_stream(&["billing", "done", "other"]);
    db.emit("abcd");
    db.publish_to_stream();
    db.advance("billing", 2, &[1]);
    db.advance("done", 4, &[]);
    db.run(
        "UPDATE outboxd_webhooks SET event_types = '[\"user.*\"]' WHERE name = 'other';
        INSERT INTO outboxd_webhook_deliveries (webhook, seq, aggregate_type, aggregate_id, state, blocks)
        VALUES ('billing', 3, 'o', 'c', 'discarded', 0)",
    );
    let plan = uninstall::uninstall(&db.path, false, false).unwrap();
    assert_eq!((plan.unpublished, plan.undelivered), (0, vec![("billing".to_owned(), 2)]));
    let refused = uninstall::uninstall(&db.path, true, false).unwrap_err().to_string();
    assert!(refused.contains("2 events are not delivered to the webhook billing"), "{refused}");
    assert!(uninstall::uninstall(&db.path, true, true).unwrap().done);
    assert_eq!(db.list("SELECT name FROM sqlite_master WHERE name NOT LIKE 'sqlite%'"), "");
}

#[test]
fn uninstall_refuses_to_drop_failed_events() {
    let db = TestDb::with_stream(&["billing"]);
    db.emit("ab");
    db.publish_to_stream();
    db.advance("billing", 2, &[]);
    db.run(
        "UPDATE outbox_events SET status = 'failed' WHERE seq = 2;
        INSERT INTO outboxd_webhook_deliveries (webhook, seq, aggregate_type, aggregate_id, state, blocks)
        VALUES ('billing', 1, 'o', 'a', 'failed', 0)",
    );
    let plan = uninstall::uninstall(&db.path, false, false).unwrap();
    assert_eq!((plan.unpublished, plan.undelivered), (1, vec![("billing".to_owned(), 1)]));
    assert!(uninstall::uninstall(&db.path, true, false).is_err());
    assert!(uninstall::uninstall(&db.path, true, true).unwrap().done);
}
