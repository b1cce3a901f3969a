//! `db restore` of the outbox of an external capture carries over what the replaced file knows.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use outboxd_admin::maintenance::restore::PreparedRestore;
use outboxd_admin::reports::statistics::CaptureStats;
use outboxd_relay::webhook::store;
use outboxd_setup::backup;
use outboxd_store::schema::emit_table;
use serde_json::Value;

use super::kinds::{self, Daemon, Kind, replace_file};
use super::{TestDb, connect, of};
use crate::support::texts;

const ORDERS: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, note TEXT);";
const EMIT: &str =
    "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('a', 1, 'paid', '{}')";
const PAGE: usize = 4_096;

fn shop(kind: Kind) -> TestDb {
    let file = kind.captured(&format!("{ORDERS} {}", emit_table::script()), &of("orders"));
    file.add_webhook(false);
    file
}

impl TestDb {
    fn backup_path(&self) -> PathBuf {
        self.path.with_file_name("backup.db")
    }

    fn back_up_outbox(&self) {
        self.daemon().catch_up();
        backup::backup(&self.daemon().settings.outbox, &self.backup_path()).unwrap();
    }

    /// Stops the daemon, damages its file, restores the backup and starts the daemon again. Returns the notes.
    fn restore_after(&mut self, damage: impl FnOnce(&Path)) -> String {
        let contents = kinds::backup(self.outbox());
        let settings = self.daemon.take().unwrap().settings.clone();
        replace_file(&settings.outbox, Some(&contents));
        damage(&settings.outbox);
        let prepared = PreparedRestore::prepare(&settings.outbox, &self.backup_path()).unwrap();
        let notes = prepared.notes.join("\n");
        if let Some(kept) = prepared.install(0).unwrap() {
            replace_file(&kept, None);
        }
        self.daemon = Some(Daemon::start(settings));
        self.daemon().settle();
        notes
    }

    /// Returns the events that the webhook has yet to get.
    fn owed(&self) -> Vec<Value> {
        const SQL: &str = "SELECT payload_json FROM outbox_events WHERE seq > (SELECT position FROM outboxd_webhooks)
            OR seq IN (SELECT seq FROM outboxd_webhook_deliveries) ORDER BY seq";
        texts(self.outbox(), SQL).iter().map(|json| serde_json::from_str(json).unwrap()).collect()
    }

    fn deliver_to_webhook(&self) -> Vec<Value> {
        let events = self.owed();
        let tx = self.outbox().unchecked_transaction().unwrap();
        let from = store::list(&tx).unwrap()[0].position;
        let to = from + events.len() as i64;
        assert!(store::advance(&tx, "all", from, to).unwrap());
        outboxd_store::outbox::status::publish_delivered(&tx, from, to, kinds::real_time()).unwrap();
        tx.commit().unwrap();
        events
    }
}

fn describe(events: &[Value]) -> Vec<String> {
    let describe =
        |event: &Value| format!("{} {} {}", event["event_type"], event["aggregate_id"], event["aggregate_version"]);
    events.iter().map(|event| describe(event).replace('"', "")).collect()
}

#[test]
fn undelivered_events_are_carried_over_and_delivered_ones_are_not_repeated() {
    for (kind, is_pruned) in [(Kind::External, false), (Kind::External, true), (Kind::ReadOnly, false)] {
        let mut file = shop(kind);
        file.run("INSERT INTO orders VALUES (1, 'pending in the backup')");
        file.back_up_outbox();
        file.run(&format!("UPDATE orders SET note = 'delivered'; {EMIT}"));
        file.deliver_to_webhook();
        file.run(&format!("INSERT INTO orders VALUES (2, 'undelivered'); {EMIT}"));
        let undelivered = file.owed();
        assert_eq!(describe(&undelivered)[0], "orders.created 2 1");
        if is_pruned {
            file.daemon().verify();
        }
        for _ in 0..2 {
            let notes = file.restore_after(|_| {});
            assert!(notes.ends_with(&format!("undelivered: {}", undelivered.len())), "{notes}");
            file.daemon().verify();
            assert_eq!(file.owed(), undelivered);
        }
        file.deliver_to_webhook();
        file.run("DELETE FROM orders");
        assert_eq!(describe(&file.owed()), ["orders.deleted 1 3", "orders.deleted 2 2"]);
    }
}

#[test]
fn events_that_were_deleted_come_back_and_the_current_rows_follow() {
    let mut file = shop(Kind::External);
    file.run("INSERT INTO orders VALUES (1, 'old')");
    file.back_up_outbox();
    file.run("UPDATE orders SET note = 'new'");
    file.deliver_to_webhook();
    let notes = file.restore_after(|path| connect(path).execute_batch("DELETE FROM outbox_events").unwrap());
    assert!(notes.contains("1 event that is undelivered in the backup"), "{notes}");
    assert_eq!(describe(&file.owed()), ["orders.created 1 1", "orders.updated 1 3"]);
}

#[test]
fn undelivered_events_of_a_file_that_was_created_after_a_loss_are_carried_over() {
    let mut file = shop(Kind::External);
    file.run("INSERT INTO orders VALUES (1, 'old')");
    file.deliver_to_webhook();
    file.back_up_outbox();
    // The log is pruned, so that the new file sends nothing from it.
    file.daemon().verify();
    file.restore_outbox(None);
    file.daemon().settle();
    file.add_webhook(false);
    file.run("UPDATE orders SET note = 'new'; INSERT INTO orders VALUES (2, 'new')");
    let undelivered = file.owed();
    file.restore_after(|_| {});
    let owed = file.owed();
    assert_eq!(describe(&owed[..2]), ["orders.updated 1 2", "orders.created 2 1"]);
    assert_eq!(owed[0]["event_id"], undelivered[0]["event_id"]);
    assert_eq!(owed[1], undelivered[1]);
}

#[test]
fn unreadable_file_is_explained() {
    let mut file = shop(Kind::External);
    file.back_up_outbox();
    let notes = file.restore_after(|path| std::fs::write(path, [b'x'; PAGE]).unwrap());
    for expected in ["no events were carried over", "instead of `created`", "outboxd_emit are read again"] {
        assert!(notes.contains(expected), "{notes}");
    }
}

#[test]
fn receiver_ends_with_the_table_whichever_page_of_the_replaced_file_is_damaged() {
    let mut file = shop(Kind::External);
    let insert = |file: &TestDb, rows| {
        (0..rows).for_each(|_| file.run("INSERT INTO orders (note) VALUES (hex(randomblob(200)))"))
    };
    insert(&file, 4);
    file.back_up_outbox();
    file.run("UPDATE orders SET note = 'changed' WHERE id < 3");
    let delivered = file.deliver_to_webhook();
    file.run(EMIT);
    insert(&file, 12);
    file.run(&format!("DELETE FROM orders WHERE id IN (1, 5); {EMIT}"));
    file.daemon().verify();
    let custom_ids = texts(&file.conn, "SELECT event_id FROM outboxd_emit ORDER BY rowid");
    let rows = texts(&file.conn, "SELECT note FROM orders ORDER BY id");
    let undelivered = file.owed();
    let intact = kinds::backup(file.outbox());
    let application = kinds::backup(&file.conn);
    let mut partial_salvages = 0;
    for page in 0..intact.len() / PAGE {
        let mut damaged = intact.clone();
        damaged[page * PAGE..][..PAGE].fill(0xff);
        file.restore(Some(&application));
        let notes = file.restore_after(|path| replace_file(path, Some(&damaged)));
        let owed = file.owed();
        let mut replayed = BTreeMap::new();
        for event in delivered.iter().chain(&owed) {
            let Some(id) = event["data"]["id"].as_i64() else { continue };
            if event["event_type"] == "orders.deleted" {
                replayed.remove(&id);
            } else {
                replayed.insert(id, event["data"]["note"].as_str().unwrap());
            }
        }
        assert_eq!(Vec::from_iter(replayed.into_values()), rows, "page {page}: {notes}");
        let custom = owed.iter().filter(|event| event["event_type"] == "paid");
        assert_eq!(
            Vec::from_iter(custom.map(|event| event["event_id"].as_str().unwrap())),
            custom_ids,
            "page {page}: {notes}"
        );
        assert!(owed == undelivered || notes.contains("unreadable"), "page {page}: {notes}");
        let has_last_creation = describe(&owed).contains(&"orders.created 16 1".into());
        partial_salvages += usize::from(notes.contains("some events") && has_last_creation);
    }
    assert!(partial_salvages > 1, "events after a damaged page are carried over");
}

#[test]
fn events_of_transactions_that_the_restore_undoes_are_counted_and_not_sent() {
    let mut file = Kind::Inline.captured(ORDERS, &of("orders"));
    let copy = file.backup_path();
    backup::backup(&file.path, &copy).unwrap();
    file.run("INSERT INTO orders VALUES (1, 'undone')");
    file.while_closed(|path| {
        let prepared = PreparedRestore::prepare(path, &copy).unwrap();
        assert!(prepared.notes[0].contains("1 undelivered event"), "{:?}", prepared.notes);
        prepared.install(0).unwrap();
    });
    assert!(file.history().is_empty());
}

#[test]
fn table_that_was_captured_after_the_backup_is_repaired_without_its_hashes() {
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut file = shop(kind);
        file.run("CREATE TABLE later (id INTEGER PRIMARY KEY, n)");
        file.settle();
        file.back_up_outbox();
        file.capture(&of("later"));
        file.run("INSERT INTO later VALUES (1, 0), (2, 0)");
        file.deliver_to_webhook();
        let application = file.path.clone();
        file.restore_after(|path| {
            connect(path).execute_batch("DROP TABLE outboxd_log_rows").unwrap();
            let changes = "DELETE FROM later WHERE id = 1; UPDATE later SET n = 1; INSERT INTO later VALUES (3, 0)";
            connect(&application).execute_batch(changes).unwrap();
        });
        let owed = describe(&file.owed());
        for expected in ["later.deleted 1 ", "later.updated 2 ", " 3 1"] {
            assert!(owed.iter().any(|event| event.contains(expected)), "{owed:?}");
        }
    }
}

#[test]
fn carried_custom_event_that_is_discarded_before_the_start_is_not_read_again() {
    let mut file = shop(Kind::External);
    file.back_up_outbox();
    file.run(EMIT);
    assert_eq!(file.history(), ["paid 1 1"]);
    let settings = file.daemon.take().unwrap().settings.clone();
    PreparedRestore::prepare(&settings.outbox, &file.backup_path()).unwrap().install(0).unwrap();
    connect(&settings.outbox).execute_batch("DELETE FROM outbox_events").unwrap();
    file.daemon = Some(Daemon::start(settings));
    file.daemon().settle();
    assert!(file.history().is_empty());
}

#[test]
fn emit_table_that_is_created_after_the_restore_repeats_no_versions() {
    let mut file = Kind::External.captured(ORDERS, &of("orders"));
    file.add_webhook(false);
    file.back_up_outbox();
    file.restore_after(|path| replace_file(path, None));
    file.run(&emit_table::script());
    file.settle();
    let external = CaptureStats::read(file.outbox()).unwrap().external.unwrap();
    assert!(external.emit_table.is_some());
    assert_eq!(external.receivers_ahead, ["orders"]);
}
