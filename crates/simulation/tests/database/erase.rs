//! The database's part of an erasure: every place, what prevents it, and a restore afterwards.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outboxd_admin::erase::{self, Aggregates, EraseStep, Inventory, PLACES, Undelivered};
use outboxd_admin::maintenance::restore::PreparedRestore;
use outboxd_event::{AggregateKey, AggregateName};
use outboxd_inbox::example::idempotency::{self, StoredResponse};
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::{operations as webhook_operations, store};
use outboxd_setup::direct;
use outboxd_store::outbox::replay::{self, MissingEvent, PageRequest, ReplaySettings};
use outboxd_store::outbox::{audit, subjects};
use outboxd_store::sqlite::connection::{self, Access, ConnectionSettings};
use outboxd_store::sqlite::error::Result;
use outboxd_store::sqlite::lock_file::LeaderLock;
use rusqlite::{Connection, Transaction};
use serde_json::{Value, json};

use crate::support::{in_transaction, new_outbox, texts};

const MARK: &str = "private-note";

struct TestDb {
    conn: Connection,
    path: PathBuf,
    _dir: tempfile::TempDir,
}

fn person() -> Aggregates {
    Aggregates::from([AggregateKey::new("asset", "p1")])
}

/// Returns the payload of a captured change, which has the marker if it is about `p1`.
fn change(id: &str, event_id: &str, kind: &str) -> Value {
    json!({
        "event_id": event_id, "event_type": format!("asset.{kind}"), "aggregate_type": "asset", "aggregate_id": id,
        "data": {"id": id, "note": if id == "p1" { MARK } else { "kept" }},
        "capture": {"table": "asset", "key": ["id"]},
    })
}

fn contains_mark(file: &Path) -> bool {
    std::fs::read(file).unwrap_or_default().windows(MARK.len()).any(|bytes| bytes == MARK.as_bytes())
}

impl TestDb {
    fn new() -> Self {
        let (dir, path) = new_outbox();
        let conn = Connection::open(&path).unwrap();
        conn.execute_batch("PRAGMA synchronous = OFF").unwrap();
        Self { conn, path, _dir: dir }
    }

    fn write<T>(&self, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> T {
        in_transaction(&self.conn, job).unwrap()
    }

    fn run(&self, sql: &str) {
        self.conn.execute_batch(sql).unwrap();
    }

    fn texts(&self, sql: &str) -> Vec<String> {
        texts(&self.conn, sql)
    }

    /// Inserts an event without the version counter.
    fn insert(&self, id: &str, version: i64) {
        const SQL: &str =
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json, headers_json) VALUES (?1, 'asset', ?2, ?3, 'asset.updated', 1, ?4, ?5)";
        let event_id = format!("{id}-{version}");
        let payload = change(id, &event_id, "updated");
        let headers = json!({"note": payload["data"]["note"]});
        self.conn.execute(SQL, (&event_id, id, version, payload.to_string(), headers.to_string())).unwrap();
    }

    fn publish_all(&self) {
        self.run("UPDATE outbox_events SET status = 'published', stream = 'EVENTS', stream_seq = seq");
    }

    fn add_webhook(&self) {
        self.write(|tx| store::register(tx, &[Arc::new(WebhookSettings::new("crm"))], true));
    }

    fn receive(&self, payload: &Value, state: &str) -> i64 {
        const SQL: &str = "
            INSERT INTO inbox_events (source, event_id, event_type, aggregate_type, aggregate_id, subject,
                payload, state, reason)
            VALUES ('shop', ?1 ->> 'event_id', ?1 ->> 'event_type', 'asset', ?1 ->> 'aggregate_id', 's',
                CAST(?1 AS BLOB), ?2,
                iif(?2 = 'dead', ?1 ->> '$.data.note', NULL))";
        self.conn.execute(SQL, (payload.to_string(), state)).unwrap();
        self.conn.last_insert_rowid()
    }

    /// Adds a waiting event, or the row through which the dead `letter` blocks its aggregate.
    fn wait(&self, lane: &str, payload: &Value, letter: Option<i64>) {
        const SQL: &str =
            "INSERT INTO outboxd_inbox_waiting (inbox, lane, failures, reason, letter, stream, stream_seq,
                subject, payload, bytes)
            VALUES ('', ?1, 0, ?2 ->> '$.data.note', ?3, 'EVENTS', 1, 's',
                CAST(iif(?3 IS NULL, ?2, '') AS BLOB), length(?2))";
        self.conn.execute(SQL, (lane, payload.to_string(), letter)).unwrap();
    }

    fn inventory(&self) -> Inventory {
        Inventory::read(&self.conn, &person()).unwrap()
    }

    fn undelivered(&self) -> Vec<(Undelivered, u64)> {
        self.inventory().undelivered.into_iter().map(|((_, what), count)| (what, count)).collect()
    }

    /// Runs a step for each item, and returns how many have kept their data.
    fn steps<T>(&self, items: Vec<T>, step: impl Fn(Vec<T>) -> EraseStep) -> usize {
        items.into_iter().map(|item| step(vec![item])).map(|step| self.write(|tx| step.run(tx, "ann")).kept).sum()
    }

    /// Does what precedes the deletion of the messages.
    fn empty(&self, force: bool) -> usize {
        let names = person().into_iter().map(AggregateName).collect();
        self.steps(names, |aggregates| EraseStep::Begin { aggregates, reason: "request".into(), force, scope: None });
        let erase =
            |(place, rows): (&str, _)| self.steps(rows, |rows| EraseStep::Rows { place: place.into(), rows, force });
        self.inventory().rows.into_iter().map(erase).sum()
    }

    fn erase(&self, force: bool) -> usize {
        let kept = self.empty(force);
        self.steps(self.inventory().events, |events| EraseStep::Prune { events });
        kept
    }

    /// Returns the tables in which some value contains `text`.
    fn tables_with(&self, text: &str) -> Vec<String> {
        let has_text = |table: &String| {
            let columns = self.texts(&format!("SELECT 'instr(' || name || ', ?1)' FROM pragma_table_info('{table}')"));
            let sql = format!("SELECT 1 FROM {table} WHERE {}", columns.join(" OR "));
            self.conn.prepare(&sql).unwrap().exists([text]).unwrap()
        };
        self.texts("SELECT name FROM sqlite_master WHERE type = 'table' ORDER BY 1")
            .into_iter()
            .filter(has_text)
            .collect()
    }

    fn next_version(&self) -> String {
        self.run(
            "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
             VALUES ('asset', 'p1', 'e', '{}')",
        );
        self.texts("SELECT aggregate_version || '' FROM outbox_events ORDER BY seq DESC LIMIT 1").remove(0)
    }
}

#[test]
fn published_events_that_a_webhook_has_not_reached_are_erased() {
    let db = TestDb::new();
    db.add_webhook();
    (1..=2).for_each(|version| db.insert("p1", version));
    db.publish_all();
    db.run(r#"UPDATE outbox_events SET payload_json = '{"outboxd":"erased"}', headers_json = NULL WHERE seq = 1"#);
    assert_eq!(db.erase(true), 0);
    assert_eq!(db.texts("SELECT event_id FROM outbox_events"), [""; 0]);
    assert_eq!(db.texts("SELECT state FROM outboxd_webhook_deliveries"), [""; 0]);
}

#[test]
fn every_place_loses_the_data_of_the_aggregate_and_keeps_that_of_its_neighbor() {
    let db = TestDb::new();
    db.add_webhook();
    for (id, note) in [("p1", MARK), ("p10", "kept")] {
        (1..=2).for_each(|version| db.insert(id, version));
        db.write(|tx| webhook_operations::discard_everywhere(tx, "ann", &[format!("{id}-1")], "test", false));
        let payload = change(id, id, "updated");
        db.receive(&payload, "stored");
        let letter = db.receive(&payload, "dead");
        let lane = format!("shop\nasset\n{id}");
        db.wait(&lane, &payload, Some(letter));
        db.wait(&lane, &payload, None);
        db.wait(&format!("\u{1}assets\n\"{id}\""), &payload, None);
        let malformed = json!({"aggregate_type": "asset", "aggregate_id": id, "note": note}).to_string();
        let discard = json!({"reason": "test", "message": {"payload": malformed, "reason": note}}).to_string();
        let retry = format!("dead: {note}");
        for (verb, target, detail) in
            [("retry", letter, &retry), ("retry", 900 + letter, &retry), ("discard", 900 + letter, &discard)]
        {
            db.write(|tx| audit::write(tx, "ann", &format!("inbox {verb}"), &target.to_string(), detail));
        }
        let stored = StoredResponse { request: json!({"put": id}).to_string(), response: note.into() };
        db.write(|tx| idempotency::store(tx, id, &stored, 0));
        db.run(&format!(
            "INSERT INTO inbox_events (subject, payload, state) VALUES ('s', CAST('{malformed}' AS BLOB), 'dead');
             INSERT INTO outboxd_capture_rows (aggregate_type, aggregate_id, data) VALUES ('asset', '{id}', '{note}');
             INSERT INTO outboxd_webhook_deliveries
                 (webhook, seq, aggregate_type, aggregate_id, state, blocks, last_error)
                VALUES ('crm', 900 + {letter}, 'asset', '{id}', 'failed', 1, '{note}')"
        ));
    }
    db.publish_all();
    db.run("UPDATE outboxd_webhooks SET position = 4");
    let tables = db.tables_with(MARK);
    assert_eq!((tables.len(), &tables), (PLACES.len(), &db.tables_with("kept")));
    assert_eq!((db.undelivered(), db.erase(false)), (vec![], 0));
    assert_eq!((db.tables_with(MARK), db.tables_with("kept")), (vec![], tables));
    assert!(db.inventory().rows.iter().all(|(_, rows)| rows.is_empty()), "a repetition finds nothing");
    assert_eq!(db.texts("SELECT event_id FROM outbox_events"), ["p10-2"]);
    assert_eq!(db.texts("SELECT count(*) || '' FROM outboxd_inbox_waiting"), ["3"]);
    assert_eq!(
        db.texts("SELECT target FROM outboxd_audit WHERE verb IN ('erase', 'events discard')"),
        ["p1-1", "p10-1", "asset/p1"]
    );
    assert_eq!(db.next_version(), "3");
}

#[test]
fn erased_payload_is_overwritten_and_leaves_the_wal() {
    let mut db = TestDb::new();
    db.conn = connection::open(&db.path, Access::Write, &ConnectionSettings::default()).unwrap().conn;
    db.insert("p1", 1);
    db.publish_all();
    db.run("PRAGMA wal_checkpoint");
    let files = [db.path.clone(), db.path.with_extension("db-wal")];
    assert!(files.iter().all(|file| contains_mark(file)));
    db.erase(false);
    erase::empty_wal(&db.path).unwrap();
    assert!(!files.iter().any(|file| contains_mark(file)));
}

#[test]
fn undelivered_events_are_erased_only_by_force_and_not_in_flight() {
    let db = TestDb::new();
    db.add_webhook();
    (1..=3).for_each(|version| db.insert("p1", version));
    db.run(
        "UPDATE outbox_events SET status = 'published', stream = 'EVENTS', stream_seq = 1 WHERE seq = 1;
         UPDATE outbox_events SET status = 'failed' WHERE seq = 2",
    );
    let expected = [(Undelivered::Pending, 1), (Undelivered::Failed, 1), (Undelivered::AtWebhook("crm".into()), 3)];
    assert_eq!((db.undelivered(), db.erase(false)), (expected.into(), 3));
    db.run("INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, 0, '3')");
    let leader = LeaderLock::try_acquire(&db.path).unwrap();
    assert_eq!((db.erase(true), db.texts("SELECT event_id FROM outbox_events")), (1, vec!["p1-3".to_owned()]));
    drop(leader);
    assert_eq!((db.erase(true), db.tables_with(MARK)), (0, vec![]));
    assert_eq!(db.next_version(), "4");
}

#[test]
fn emptied_event_is_neither_verified_nor_sent_again() {
    let db = TestDb::new();
    db.add_webhook();
    db.insert("p1", 1);
    db.publish_all();
    db.run("UPDATE outboxd_webhooks SET position = 1");
    db.empty(false);
    assert_eq!((db.tables_with(MARK), db.inventory().events), (vec![], vec![1]));
    let page = PageRequest { after: 0, rows: 10, bytes: 1_000 };
    let ids = ["p1-1".to_owned()];
    assert_eq!(replay::read_verifiable(&db.conn, None, page).unwrap(), []);
    let listed = outboxd_admin::reports::browse::find(&db.conn, &Default::default(), 10).unwrap();
    assert!(matches!(&listed[..], [event] if event.is_erased), "a replay selects no erased event");
    let missing = MissingEvent { event_id: ids[0].clone(), stream_seq: 1, new_id: true, found_at: None };
    for result in [
        db.write(|tx| replay::replay(tx, "ann", &ids, ReplaySettings { new_id: true, window: 0, now: 0 })),
        db.write(|tx| replay::repair(tx, "ann", &[missing])),
        db.write(|tx| webhook_operations::replay(tx, "ann", Some("crm"), &ids, 0)),
    ] {
        assert_eq!((result.done.len(), result.left.len()), (0, 1), "{result:?}");
    }
}

#[test]
fn rows_that_the_application_references_are_emptied_instead_of_deleted() {
    let db = TestDb::new();
    db.insert("p1", 1);
    db.publish_all();
    db.receive(&change("p1", "e", "updated"), "done");
    db.run(
        "CREATE TABLE mails (event REFERENCES outbox_events (event_id) ON DELETE CASCADE,
             cause REFERENCES inbox_events);
         INSERT INTO mails VALUES ('p1-1', 1)",
    );
    assert_eq!((db.erase(false), db.tables_with(MARK)), (0, vec![]));
    assert_eq!(db.texts("SELECT event FROM mails"), ["p1-1"]);
    assert!(db.inventory().rows.iter().all(|(_, rows)| rows.is_empty()));
}

#[test]
fn undelivered_event_that_the_application_references_is_emptied_and_finished() {
    for action in ["", "ON DELETE CASCADE"] {
        let db = TestDb::new();
        db.add_webhook();
        (1..=2).for_each(|version| db.insert("p1", version));
        db.run(&format!(
            "CREATE TABLE mails (event REFERENCES outbox_events (event_id) {action}); INSERT INTO mails VALUES ('p1-1');
             UPDATE outbox_events SET status = 'failed' WHERE seq = 1"
        ));
        assert_eq!((db.erase(true), db.tables_with(MARK), db.undelivered()), (0, vec![], vec![]));
        assert_eq!(db.texts("SELECT event FROM mails"), ["p1-1"]);
        assert_eq!(db.texts("SELECT DISTINCT status FROM outbox_events"), ["published"]);
        assert_eq!(replay::count_published(&db.conn).unwrap(), (0, 0), "no other relay is blamed");
    }
}

#[test]
fn column_that_is_only_named_like_the_outbox_is_no_reference() {
    let db = TestDb::new();
    db.insert("p1", 1);
    db.publish_all();
    db.run("CREATE TABLE mails (id PRIMARY KEY, parent REFERENCES mails, outbox_events_id)");
    db.erase(false);
    assert_eq!(db.texts("SELECT event_id FROM outbox_events"), [""; 0]);
}

#[test]
fn slash_in_a_type_is_escaped() {
    let name: AggregateName = "shop%2Forder/a/1".parse().unwrap();
    assert_eq!((&name.0, &*name.to_string()), (&AggregateKey::new("shop/order", "a/1"), "shop%2Forder/a/1"));
    let name = AggregateName(AggregateKey::new("a%2Fb", "1"));
    assert_eq!(name.to_string().parse(), Ok(name));
}

#[test]
fn restore_keeps_the_subject_templates_of_both_files() {
    let mut db = TestDb::new();
    let backup = db.path.with_file_name("backup.db");
    db.write(|tx| subjects::record(tx, "old.{event}"));
    db.run(&format!("VACUUM INTO '{}'; DELETE FROM outboxd_meta WHERE key = 'subjects'", backup.display()));
    db.write(|tx| subjects::record(tx, "new.{event}"));
    db.conn = Connection::open_in_memory().unwrap();
    PreparedRestore::prepare(&db.path, &backup).unwrap().install(0).unwrap();
    assert_eq!(direct::read(&db.path, subjects::read).unwrap(), ["new.{event}", "old.{event}"]);
}

#[test]
fn unprocessed_inbound_deletion_still_takes_effect() {
    let db = TestDb::new();
    let lane = "shop\nasset\np1";
    let letter = db.receive(&change("p1", "e1", "updated"), "dead");
    db.wait(lane, &change("p1", "e1", "updated"), Some(letter));
    db.wait(lane, &change("p1", "e2", "deleted"), None);
    let mut both = change("p1", "e3", "deleted");
    both["data"] = json!({"before": both["data"], "after": null});
    both["capture"]["image"] = json!("both");
    db.receive(&both, "stored");
    assert_eq!((db.undelivered(), db.erase(false), db.tables_with(MARK)), (vec![], 0, vec![]));
    let waiting = db.texts("SELECT retry_at || ' ' || (CAST(payload AS TEXT) ->> 'data') FROM outboxd_inbox_waiting");
    assert_eq!(waiting, [r#"0 {"id":"p1"}"#], "it is due");
    let stored = db.texts("SELECT CAST(payload AS TEXT) ->> 'data' FROM inbox_events");
    assert_eq!(stored, [r#"{"after":null,"before":{"id":"p1"}}"#]);
    assert!(db.inventory().rows.iter().all(|(_, rows)| rows.is_empty()));

    // The key of a custom event is unknown.
    for verb in ["deleted", "anonymized"] {
        let mut custom = change("p1", verb, verb);
        custom.as_object_mut().unwrap().remove("capture");
        db.receive(&custom, "dead");
        assert_eq!((db.undelivered(), db.erase(false)), (vec![(Undelivered::InboundDeletion, 1)], 1));
        assert_eq!((db.erase(true), db.tables_with(MARK)), (0, vec![]));
    }
}

#[test]
fn erased_dead_letter_leaves_only_a_hash_by_which_a_refill_is_recognized() {
    let db = TestDb::new();
    db.receive(&change("p1", MARK, "updated"), "dead");
    db.receive(&change("p1", "e2", "updated"), "stored");
    assert_eq!((db.erase(false), db.tables_with(MARK)), (0, vec![]));
    assert_eq!(db.texts("SELECT substr(event_id, 1, 9) FROM processed_events"), ["given up\t"]);
}

#[test]
fn restore_repeats_the_erasures_that_the_backup_predates() {
    let mut db = TestDb::new();
    let backups = ["before.db", "after.db"].map(|name| db.path.with_file_name(name));
    let back_up = |db: &TestDb, file: &Path| db.run(&format!("VACUUM INTO '{}'", file.display()));
    db.insert("p1", 1);
    db.insert("p10", 1);
    back_up(&db, &backups[0]);
    db.insert("p1", 2);
    db.publish_all();
    db.erase(false);
    assert_eq!(db.next_version(), "3");
    back_up(&db, &backups[1]);
    let mut restore = |backup: &Path, now| {
        db.conn = Connection::open_in_memory().unwrap();
        let candidate = PreparedRestore::prepare(&db.path, backup).unwrap();
        let is_repeated = candidate.notes.iter().any(|note| note.contains("repeated the erasure of 1 aggregate"));
        candidate.install(now).unwrap();
        let events = direct::read(&db.path, |conn| Inventory::read(conn, &person())).unwrap().events.len();
        (is_repeated, events)
    };
    assert_eq!(restore(&backups[1], 0), (false, 1), "the event after the erasure stays");
    assert_eq!(restore(&backups[0], 1_000), (true, 0));
    assert_eq!(restore(&backups[0], 2_000), (true, 0), "the restored file records the erasure too");
    db.conn = Connection::open(&db.path).unwrap();
    assert_eq!((db.tables_with(MARK), db.tables_with("kept")), (vec![], vec!["outbox_events".to_owned()]));
    assert_eq!(db.next_version(), "3");
}
