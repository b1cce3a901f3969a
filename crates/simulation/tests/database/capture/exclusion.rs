//! What becomes of earlier events and of the change log when a column is excluded or an aggregate is erased.

use std::collections::BTreeSet;
use std::sync::Arc;

use outboxd_admin::erase::columns;
use outboxd_capture::exclusion::Exclusion;
use outboxd_capture::external::erase::logged_rows::LoggedRows;
use outboxd_capture::{CaptureOptions, DeclaredExclusions, Image};
use outboxd_event::AggregateKey;
use outboxd_relay::webhook::settings::WebhookSettings;
use outboxd_relay::webhook::store;
use rusqlite::Connection;
use serde_json::json;

use super::kinds::{KINDS, Kind};
use super::{TestDb, names, of};
use crate::support::{in_transaction, texts};

const TABLE: &str = r#"CREATE TABLE t (id INTEGER PRIMARY KEY, before, "pho""ne.'" BLOB)"#;
const PHONE: &str = "pho\"ne.'";

/// Finishes the exclusion, and returns how many events have lost the columns and how many have not.
fn finish(outbox: &Connection) -> (u64, u64) {
    while let Some(unfinished) = Exclusion::unfinished(outbox).unwrap() {
        in_transaction(outbox, |tx| columns::advance(tx, &unfinished.aggregate_type)).unwrap();
    }
    Exclusion::read(outbox, "t").unwrap().map(|done| (done.removed_from, done.still_in)).unwrap_or_default()
}

fn has_phone(file: &TestDb) -> Vec<bool> {
    file.payloads().iter().map(|payload| payload.contains("pho")).collect()
}

fn without_phone() -> CaptureOptions {
    CaptureOptions { exclude: names(&[PHONE]), ..of("t") }
}

#[test]
fn excluded_column_leaves_the_unsent_events_with_any_image() {
    for (kind, image) in KINDS.into_iter().flat_map(|kind| [(kind, Image::After), (kind, Image::Both)]) {
        let mut file = kind.captured(TABLE, &CaptureOptions { image: Some(image), ..of("t") });
        file.run("INSERT INTO t VALUES (1, 0.1, x'ff'); UPDATE t SET before = 9007199254740993");
        assert_eq!(has_phone(&file), [true, true]);
        file.capture(&CaptureOptions { image: Some(image), refresh: kind == Kind::Inline, ..without_phone() });
        assert_eq!(finish(file.outbox()), (2, 0), "{kind:?} {image:?}");
        assert!(!has_phone(&file).contains(&true), "{:?}", file.payloads());
        let old = json!({"id": 1, "before": 0.1});
        let new = json!({"id": 1, "before": "9007199254740993"});
        assert_eq!(file.data()[1], if image == Image::Both { json!({"before": old, "after": new}) } else { new });
        let error = file.outbox().execute_batch("UPDATE outbox_events SET payload_json = '1'").unwrap_err();
        assert!(error.to_string().contains("cannot be changed"), "the trigger is back: {error}");
    }
}

#[test]
fn events_that_a_destination_may_have_are_counted_and_left_alone() {
    let mut file = TestDb::captured(TABLE, &of("t"));
    file.change(|tx| store::register(tx, &[Arc::new(WebhookSettings::new("crm"))], true)).unwrap();
    file.run(
        "INSERT INTO t SELECT value, 0, 1 FROM json_each('[1, 2, 3, 4, 5, 6, 7, 8]');
         INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
         VALUES ('t', 1, 't.rang', '{\"phone\":1}');
         UPDATE outboxd_webhooks SET position = 3;
         INSERT INTO outboxd_webhook_deliveries (webhook, seq, aggregate_type, aggregate_id, state, blocks, attempts)
            VALUES ('crm', 2, 't', '2', 'pending', 1, 1), ('crm', 3, 't', '3', 'pending', 1, 0);
         UPDATE outbox_events SET status = 'published' WHERE seq = 4;
         INSERT INTO outboxd_suspects (seq) VALUES (5);
         INSERT INTO outboxd_leases (epoch, publisher, leased_at, expires_at, seqs) VALUES (1, 0, 0, 0, '6');
         UPDATE outbox_events SET status = 'failed' WHERE seq = 7",
    );
    let listed = CaptureOptions { columns: names(&["before"]), refresh: true, ..of("t") };
    assert_eq!(file.add(&listed).unwrap().excluded.unwrap().columns, [PHONE]);
    assert_eq!(finish(&file.conn), (3, 5));
    assert_eq!(has_phone(&file), [true, true, false, true, true, true, false, false, true]);
    assert_eq!(file.add(&listed).unwrap().excluded, None, "a repetition has nothing to do");
}

#[test]
fn declared_exclusion_applies_before_the_triggers_are_replaced() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    file.run("INSERT INTO t VALUES (1, 0, 1)");
    assert_eq!(has_phone(&file), [true]);
    file.run("INSERT INTO t VALUES (2, 0, 1)");
    let misspelled = CaptureOptions { columns: names(&["befor"]), ..of("t") };
    for (options, expected) in [(misspelled, (0, 0)), (without_phone(), (1, 0))] {
        file.reconfigure(|settings| settings.declarations.options = vec![options]);
        let daemon = file.daemon();
        let tx = daemon.conn.unchecked_transaction().unwrap();
        DeclaredExclusions::read(&tx, &daemon.settings.declarations).unwrap().begin(&tx).unwrap();
        tx.commit().unwrap();
        assert_eq!(finish(&daemon.conn), expected);
    }
    file.daemon().step(true).unwrap();
    let events = texts(&file.daemon().conn, "SELECT payload_json ->> 'data' FROM outbox_events");
    assert_eq!(events, [r#"{"id":1,"before":0}"#, r#"{"id":2,"before":0}"#], "the second was only in the log");
}

#[test]
fn erasure_prunes_the_change_log_once_it_has_been_read() {
    let file = Kind::External.captured(TABLE, &of("t"));
    let aggregates = BTreeSet::from([AggregateKey::new("t", "1")]);
    let logged = || LoggedRows::read(&file.daemon().conn, &aggregates).unwrap().unwrap();
    file.run("INSERT INTO t VALUES (1, 'private', 0), (10, 'other', 0)");
    let unread = logged();
    assert!(unread.rows > 0 && unread.unread.values().eq([&unread.rows]), "{unread:?}");
    assert!(!unread.prune(&file.daemon().conn).unwrap() && file.has_logged("private"));
    file.daemon().catch_up();
    assert_eq!((logged().unread.len(), logged().hashed.len()), (0, 1));
    file.run("DELETE FROM t WHERE id = 1");
    file.daemon().catch_up();
    let read = logged();
    file.run("UPDATE t SET before = 'later'");
    assert!(read.hashed.is_empty() && read.prune(&file.daemon().conn).unwrap());
    assert!(!file.has_logged("private") && file.has_logged("later"));
    file.daemon().notices();
    file.daemon().settle();
    assert_eq!(file.daemon().notices(), [], "the reader sees no gap");
    assert_eq!(file.history(), ["t.created 1 1", "t.created 10 1", "t.deleted 1 2", "t.updated 10 2"]);
}

#[test]
fn excluded_column_leaves_the_unsent_events_under_its_former_names_too() {
    for kind in KINDS {
        let mut file = kind.captured("CREATE TABLE t (id INTEGER PRIMARY KEY, phone, a)", &of("t"));
        file.run("INSERT INTO t VALUES (1, '555', 'kept')");
        for rename in ["phone TO mobile", "a TO b", "mobile TO cell"] {
            file.run(&format!("ALTER TABLE t RENAME {rename}"));
            file.settle();
            file.run("UPDATE t SET id = id");
        }
        file.capture(&CaptureOptions { exclude: names(&["cell"]), refresh: kind == Kind::Inline, ..of("t") });
        assert_eq!(finish(file.outbox()).1, 0);
        let payloads = file.payloads();
        assert!(payloads.iter().all(|event| event.contains("kept") && !event.contains(r#""555""#)), "{payloads:?}");
    }
}

#[test]
fn removal_of_a_capture_with_a_secret_key_says_how_to_drop_its_pending_events() {
    let mut file = TestDb::captured(
        "CREATE TABLE t (token TEXT PRIMARY KEY)",
        &CaptureOptions { include: names(&["token"]), ..of("t") },
    );
    file.run("INSERT INTO t VALUES ('secret')");
    let removed = file.change(|tx| outboxd_capture::inline::remove(tx, "test", "t", false, false)).unwrap();
    assert!(removed.detail.contains("events discard --pending --type 't.*'"), "{}", removed.detail);
}

#[test]
fn triggers_that_a_restore_brings_back_publish_no_excluded_column() {
    let mut file = Kind::External.captured(TABLE, &of("t"));
    let backup = super::kinds::backup(&file.conn);
    file.capture(&without_phone());
    file.restore(Some(&backup));
    file.run("INSERT INTO t VALUES (1, 0, 1)");
    file.settle();
    assert_eq!(has_phone(&file), [false; 2], "the change, and the snapshot after the new triggers");
}

#[test]
fn columns_stay_excluded_in_a_renamed_table_and_in_a_copy_of_it() {
    let listed = CaptureOptions { columns: names(&["before"]), ..of("t") };
    for options in [without_phone(), listed] {
        let mut file = Kind::External.captured(TABLE, &options);
        file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
        file.run("INSERT INTO t VALUES (1, 0, 1)");
        file.run(&format!("{}; INSERT INTO t_backup SELECT * FROM t", TABLE.replacen(" t ", " t_backup ", 1)));
        file.settle();
        // Until then it may be a temporary table.
        file.daemon().idle_for(600);
        file.daemon().idle_for(3);
        file.run("ALTER TABLE t RENAME TO members");
        file.settle();
        file.run("INSERT INTO members VALUES (2, 0, 1)");
        assert_eq!(has_phone(&file), [false; 3]);
    }
}

#[test]
fn columns_stay_excluded_in_a_table_that_is_rebuilt_under_another_name() {
    let mut file = Kind::External.captured(TABLE, &without_phone());
    file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
    file.run("INSERT INTO t VALUES (1, 0, 1)");
    let create = TABLE.replacen(" t ", " members ", 1);
    file.run(&format!("BEGIN; {create}; INSERT INTO members SELECT * FROM t; DROP TABLE t; COMMIT"));
    file.daemon().settle();
    file.run("INSERT INTO members VALUES (2, 0, 1)");
    assert_eq!(has_phone(&file), [false; 2]);
}

#[test]
fn columns_stay_excluded_if_a_restore_undoes_a_rename() {
    for options in [without_phone(), CaptureOptions { columns: names(&["before"]), ..of("t") }] {
        let mut file = Kind::External.captured(TABLE, &options);
        file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
        let backup = super::kinds::backup(&file.conn);
        file.follow_rename("t", "members");
        file.restore(Some(&backup));
        file.settle();
        file.run("INSERT INTO t VALUES (1, 0, 1)");
        assert_eq!(has_phone(&file), [false]);
    }
}

#[test]
fn table_that_takes_the_name_of_a_renamed_one_is_reported() {
    let mut file = Kind::External.file(TABLE);
    file.reconfigure(|settings| settings.declarations.tables = vec!["*".into()]);
    for sql in ["SELECT 1", "ALTER TABLE t RENAME TO former", TABLE] {
        file.conn.execute_batch(sql).unwrap();
        file.settle();
    }
    let skipped = outboxd_capture::declared::Survey::read(file.outbox()).unwrap().unwrap().skipped;
    assert!(matches!(&skipped[..], [only] if only.table == "t" && only.is_problem), "{skipped:?}");
}
