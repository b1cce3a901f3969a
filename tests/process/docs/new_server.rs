//! Runs the procedure of docs/capture/backup.md that restores both files on a new server.

use std::collections::HashSet;

use outboxd_lab::receiver::Receiver;
use serde_json::{Value, json};

use super::Operator;
use crate::support::{blocks, eventually, execute, page, query_i64, s};

const ORDERS: &str = "CREATE TABLE orders (id INTEGER PRIMARY KEY, total INTEGER)";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Backup {
    Application,
    Outbox,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    is_read_only: bool,
    has_same_paths: bool,
    has_old_outbox: bool,
    /// Rows 1, 2 and 6 change between the two backups.
    backups: [Backup; 2],
}

impl Operator {
    /// Installs the application with an empty table, and starts the daemon.
    fn set_up_server(&mut self, receiver: &Receiver, is_read_only: bool) {
        let url = receiver.url();
        self.write_config(&format!(
            "source = 'shop'\n[database]\npath = 'outboxd.db'\n[nats]\nenabled = false\n\
             [capture]\ndatabase = 'shop.db'\ntables = ['orders']\nread_only = {is_read_only}\n\
             [[webhook]]\nname = 'all'\nurl = '{url}'\n"
        ));
        self.run("sqlite3 shop.db 'PRAGMA journal_mode = WAL'");
        self.write_orders(ORDERS);
        self.start();
        self.await_delivery();
    }

    fn write_orders(&self, script: &str) {
        execute(&self.home().join("shop.db"), script);
    }

    /// Waits until the outbox records that the table is captured, no comparison is left and all events are delivered.
    fn await_delivery(&mut self) {
        const OWED: &str = "SELECT count(*) FROM outbox_events WHERE status <> 'published'";
        eventually("the delivery", s(60), || {
            let status: Value = serde_json::from_str(&self.run("outboxd status --json")).expect("JSON");
            let external = &status["capture"]["external"];
            let is_compared = external["tables"] == 1 && external["comparing"] == json!([]);
            let owed = query_i64(&self.home().join("outboxd.db"), OWED);
            if is_compared && owed == 0 { Ok(()) } else { Err(status.to_string()) }
        });
    }

    /// Waits for `count` events after the first `skipped`, and returns the row and the state of all later events.
    fn await_changes(&mut self, receiver: &Receiver, skipped: usize, count: usize) -> Vec<String> {
        eventually("the events", s(60), || match changes(receiver) {
            found if found.len() >= skipped + count => Ok(()),
            found => Err(format!("{found:?}\n{}", self.log())),
        });
        self.await_delivery();
        let mut found = changes(receiver).split_off(skipped);
        found.sort();
        found
    }

    fn back_up(&mut self, backup: Backup, text: &str) {
        match backup {
            Backup::Application => self.write_orders(&format!("VACUUM INTO '{}/backup.db'", self.home().display())),
            Backup::Outbox => self.run_block(text, "db backup"),
        }
    }
}

/// Describes the events that have arrived, without repeated deliveries.
fn changes(receiver: &Receiver) -> Vec<String> {
    let mut ids = HashSet::new();
    let mut found = Vec::new();
    for request in receiver.accepted() {
        let event = request.json();
        if !ids.insert(event["event_id"].to_string()) {
            continue;
        }
        let row = &event["data"];
        let state = if event["event_type"] == "orders.deleted" { "deleted".into() } else { row["total"].to_string() };
        found.push(format!("{}: {state}", row["id"]));
    }
    found
}

fn assert_procedure_sends(case: Case, expected: &[&str]) {
    let text = page("docs/capture/backup.md");
    let old_receiver = Receiver::start().expect("a receiver");
    let mut old = Operator::new();
    old.set_up_server(&old_receiver, case.is_read_only);
    old.write_orders("INSERT INTO orders VALUES (1, 0), (2, 0), (3, 0), (4, 0), (5, 0)");
    old.await_changes(&old_receiver, 0, 5);
    old.back_up(case.backups[0], &text);
    old.write_orders("UPDATE orders SET total = 9 WHERE id = 1");
    old.write_orders("DELETE FROM orders WHERE id = 2");
    old.write_orders("INSERT INTO orders VALUES (6, 0)");
    old.await_changes(&old_receiver, 5, 3);
    old.back_up(case.backups[1], &text);
    old.stop();

    let old_files = old.dir.path().join("old");
    std::fs::rename(old.home(), &old_files).expect("moved");
    std::fs::create_dir(old.home()).expect("created");
    let mut new = if case.has_same_paths { old } else { Operator::new() };
    std::fs::rename(old_files, new.home().join("old")).expect("moved");
    new.run("mv old/backup.db old/copy.db .");
    let receiver = Receiver::start().expect("a receiver");
    new.set_up_server(&receiver, case.is_read_only);

    let section = text.split("\n## ").find(|section| section.starts_with("Restore both files")).expect("the section");
    let mut output = String::new();
    for block in blocks(section, "console") {
        if case.has_old_outbox || !block.contains("old/outboxd.db") {
            output.extend(new.paste(block));
        }
    }
    assert_eq!(output.contains("restore it before you start the daemon"), !case.has_old_outbox, "{output}");
    assert_eq!(new.await_changes(&receiver, 0, expected.len()), expected, "{case:?}");
    new.write_orders("INSERT INTO orders VALUES (7, 0)");
    assert_eq!(new.await_changes(&receiver, expected.len(), 1), ["7: 0"], "{case:?}");

    if !case.has_old_outbox {
        new.await_output("outboxd status", "capture backfill --all");
        new.run("outboxd capture backfill --all");
    }
    new.await_clean("");
}

fn assert_only_differences_are_sent(is_read_only: bool, has_same_paths: bool) {
    let case = |backups, has_old_outbox| Case { is_read_only, has_same_paths, has_old_outbox, backups };
    assert_procedure_sends(case([Backup::Outbox, Backup::Application], false), &["1: 9", "2: deleted", "6: 0"]);
    assert_procedure_sends(case([Backup::Application, Backup::Outbox], false), &["1: 0", "2: 0", "6: deleted"]);
    assert_procedure_sends(case([Backup::Outbox, Backup::Application], true), &[]);
}

#[test]
fn restore_at_the_same_paths_sends_only_the_differences() {
    assert_only_differences_are_sent(false, true);
}

#[test]
fn restore_at_other_paths_sends_only_the_differences() {
    assert_only_differences_are_sent(false, false);
}

#[test]
fn restore_of_a_read_only_capture_sends_only_the_differences() {
    assert_only_differences_are_sent(true, false);
}
