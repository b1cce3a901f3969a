//! The report that custom events may repeat versions, after outboxd's file was lost.

use serde_json::{Value, json};

use super::custom_events::emit;
use super::{Shop, TIMEOUT};
use crate::support::await_status;
use crate::support::doctor::DoctorReport;

const PROBLEM: &str = "receivers_ahead";

impl Shop {
    fn start_with_custom_events_alone() -> Self {
        let mut shop = Self::new_in("wal");
        shop.create_emit_table();
        shop.node.set("capture.tables", vec!["outboxd_emit"]).start().expect("start daemon");
        assert_eq!(shop.deliver_custom_event(), 1);
        shop
    }

    fn create_emit_table(&self) {
        self.execute(&self.run("db schema --emit-table"));
    }

    /// Returns the event's version once its row has left the emit table.
    fn deliver_custom_event(&self) -> Value {
        let earlier = self.events().len();
        self.execute(&emit(1, "{}"));
        self.assert_events(earlier, &["cart.changed 1"]);
        self.await_count("SELECT count(*) FROM outboxd_emit", 0);
        self.events()[earlier]["aggregate_version"].clone()
    }

    fn stop_and_lose_outbox(&mut self) {
        self.node.stop(TIMEOUT).expect("stop");
        for name in ["outboxd.db", "outboxd.db-wal", "outboxd.db-shm"] {
            let _ = std::fs::remove_file(self.node.dir().join(name));
        }
    }

    fn lose_lock_file(&self) {
        std::fs::remove_file(self.node.dir().join("outboxd.db.outboxd.lock")).expect("remove the lock file");
    }

    fn restore_outbox_and_start(&mut self) {
        self.run("db restore backup.db");
        self.node.start().expect("start daemon");
    }

    /// Waits for a status that shows the emit table, and lists exactly these tables.
    fn await_receivers_ahead(&self, tables: &[&str]) {
        await_status(&self.node, PROBLEM, TIMEOUT, |status| {
            let external = &status["capture"]["external"];
            external["emit_table"].is_object() && external[PROBLEM] == json!(tables)
        });
        self.await_problem(PROBLEM, !tables.is_empty());
    }
}

#[test]
fn versions_that_a_restore_takes_back_are_reported_until_the_remedy() {
    let mut shop = Shop::start_with_custom_events_alone();
    shop.run("db backup backup.db");
    assert_eq!(shop.deliver_custom_event(), 2);
    for remedy in ["capture backfill outboxd_emit", "capture backfill --all"] {
        shop.stop_and_lose_outbox();
        shop.lose_lock_file();
        shop.run("db restore backup.db");
        shop.run("capture backfill --missed");
        assert!(shop.run(&format!("{remedy} --dry-run")).contains("outboxd_emit: would clear"));
        shop.node.start().expect("start daemon");
        assert_eq!(shop.deliver_custom_event(), 2);
        shop.await_receivers_ahead(&["outboxd_emit"]);
        DoctorReport::run(&shop.node).assert_finding("receivers", "warn", "custom events", "backfill outboxd_emit");
        assert!(shop.run(remedy).contains("outboxd_emit: cleared"));
        shop.await_receivers_ahead(&[]);
    }
}

#[test]
fn versions_that_continue_from_the_replaced_file_are_not_reported() {
    let mut shop = Shop::start_with_custom_events_alone();
    shop.run("db backup backup.db");
    assert_eq!(shop.deliver_custom_event(), 2);
    shop.node.stop(TIMEOUT).expect("stop");
    shop.restore_outbox_and_start();
    assert_eq!(shop.deliver_custom_event(), 3);
    shop.await_receivers_ahead(&[]);
}

#[test]
fn versions_continue_from_the_lock_file_of_a_lost_outbox() {
    let mut shop = Shop::start_with_custom_events_alone();
    shop.run("db backup backup.db");
    assert_eq!(shop.deliver_custom_event(), 2);
    shop.stop_and_lose_outbox();
    shop.restore_outbox_and_start();
    assert_eq!(shop.deliver_custom_event(), 3);
}

#[test]
fn versions_that_restart_in_a_new_outbox_are_reported_until_the_remedy() {
    let mut shop = Shop::start_with_custom_events_alone();
    shop.stop_and_lose_outbox();
    shop.lose_lock_file();
    shop.node.start().expect("start daemon");
    assert_eq!(shop.deliver_custom_event(), 1);
    shop.await_receivers_ahead(&["outboxd_emit"]);
    shop.run("capture backfill outboxd_emit");
    shop.await_receivers_ahead(&[]);
}

#[test]
fn emit_table_that_is_newer_than_the_backup_is_reported() {
    let mut shop = Shop::start_in("wal");
    shop.run("db backup backup.db");
    shop.create_emit_table();
    shop.deliver_custom_event();
    shop.stop_and_lose_outbox();
    shop.restore_outbox_and_start();
    shop.await_receivers_ahead(&["notes", "outboxd_emit"]);
    shop.run("capture backfill notes");
    shop.await_receivers_ahead(&["outboxd_emit"]);
}
