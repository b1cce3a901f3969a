//! An erasure finds the documents of a query that have ever read the erased row (Q5).

use serde_json::json;

use super::MARK;
use super::shop::{Kind, Shop};
use crate::support::{await_status, execute, s, try_run};

const KINDS: [Kind; 2] = [Kind::External, Kind::ReadOnly];

const CARDS: &str = "SELECT t.id, t.votes, p.name FROM tickets t LEFT JOIN people p ON p.id = t.owner";

const DELETE: &str = "DELETE FROM people WHERE id = 'p1'";

impl Shop {
    /// Captures `people` and the query `card`, and waits for their five snapshots.
    fn with_cards(kind: Kind, query: &str) -> Self {
        let people = format!(
            "CREATE TABLE people (id TEXT PRIMARY KEY, name); INSERT INTO people VALUES ('p1', '{MARK}'), ('p2', 'Bob')"
        );
        let tickets =
            "CREATE TABLE tickets (id INTEGER PRIMARY KEY, owner TEXT REFERENCES people ON DELETE SET NULL, votes);
            INSERT INTO tickets VALUES (7, 'p1', 0), (8, 'p1', 0), (9, 'p2', 0)";
        let mut shop = Self::start(kind, true, &people);
        shop.await_events(2);
        shop.node.set("capture.tables", vec!["people"]);
        shop.redeploy(tickets, query);
        shop.await_events(5);
        shop
    }

    fn redeploy(&mut self, migration: &str, query: &str) {
        self.stop();
        execute(&self.node, migration);
        self.node.set_query("card", query);
        self.restart();
    }

    fn dry_run(&self, aggregate: &str) -> String {
        let command = format!("erase --aggregate {aggregate} --reason request --related --dry-run --force");
        try_run(&self.node, &command).ok().expect("a dry run")
    }
}

#[test]
fn documents_that_have_quoted_a_row_are_listed_and_erased_with_related() {
    for kind in KINDS {
        let shop = Shop::with_cards(kind, CARDS);
        shop.change("UPDATE tickets SET owner = 'p2' WHERE id = 7", 1);
        shop.change(&format!("{DELETE}; DELETE FROM tickets WHERE id = 8"), 2);

        let listed = shop.erase("").to_string();
        assert!(listed.contains("card/7") && listed.contains("card/8") && !listed.contains("card/9"), "{listed}");
        assert!(shop.stored().contains(MARK));

        assert_eq!(shop.erase("--related")["related"], json!(["card/7", "card/8"]));
        shop.await_event(8, "card.snapshot");
        let [snapshot] = &shop.events()[8..] else { panic!("{}", shop.sent_after(8)) };
        assert_eq!(snapshot["data"], json!({"id": 7, "votes": 0, "name": "Bob"}));
        assert!(!shop.stored().contains(MARK), "{}", shop.stored());
    }
}

#[test]
fn restored_document_is_withheld_through_later_changes_until_it_is_erased_again() {
    for kind in KINDS {
        let mut shop = Shop::with_cards(kind, CARDS);
        shop.back_up_application();
        shop.change(DELETE, 3);
        shop.erase("--related");
        shop.await_events(10);
        shop.stop();
        shop.restore_application();
        if kind == Kind::External {
            // This state has never had an event.
            execute(&shop.node, "UPDATE tickets SET votes = 5 WHERE id = 8");
        }
        shop.restart();
        await_status(&shop.node, "the report", s(60), |status| {
            status["capture"]["external"]["erased_rows_returned"] == json!(["card/7", "card/8", "people/p1"])
        });
        shop.await_idle();
        shop.change("UPDATE tickets SET votes = 1", 1);
        shop.change(&format!("{DELETE}; UPDATE tickets SET votes = 2"), 2);
        assert!(!shop.sent_after(8).contains(MARK), "{}", shop.sent_after(8));

        shop.erase("--related");
        shop.await_events(15);
        assert_eq!(shop.sent_after(13).matches("card.snapshot").count(), 2);
        shop.change("UPDATE tickets SET votes = 3", 3);
    }
}

#[test]
fn erased_document_stays_withheld_after_a_backup_is_copied_over_the_file_of_a_running_read_only_capture() {
    let shop = Shop::with_cards(Kind::ReadOnly, CARDS);
    std::fs::copy(shop.node.database(), shop.node.dir().join("app.bak")).expect("back up");
    shop.change(DELETE, 3);
    shop.erase("--related");
    shop.await_events(10);
    shop.copy_backup_over_application();
    await_status(&shop.node, "the report", s(60), |status| {
        status["capture"]["external"]["erased_rows_returned"] == json!(["card/7", "card/8", "people/p1"])
    });
    shop.await_idle();
    shop.change("UPDATE tickets SET votes = 1", 1);
    assert!(!shop.sent_after(8).contains(MARK), "{}", shop.sent_after(8));
}

#[test]
fn changed_query_is_not_taken_for_a_restore() {
    let mut shop = Shop::with_cards(Kind::External, CARDS);
    shop.change(DELETE, 3);
    shop.erase("--related");
    shop.await_events(10);
    shop.redeploy("", &CARDS.replace("t.votes", "t.votes + 1 AS votes"));
    shop.await_events(13);
    assert_eq!(shop.sent_after(10).matches("card.updated").count(), 3);
}

#[test]
fn document_stands_for_its_row_and_those_that_cannot_be_found_are_reported() {
    const SIBLINGS: &str = "SELECT id, (SELECT sum(votes) FROM tickets WHERE owner = t.owner) AS votes FROM tickets t";
    let mut shop = Shop::with_cards(Kind::External, SIBLINGS);
    let output = shop.dry_run("card/7");
    assert!(output.contains("1 related aggregate (card/8)"), "{output}");
    let output = shop.dry_run("people/p1");
    assert!(output.contains("events of card that may refer to the erased data"), "{output}");

    shop.redeploy(
        "ALTER TABLE tickets RENAME TO cases; DELETE FROM cases WHERE id = 7",
        &SIBLINGS.replace("tickets", "cases"),
    );
    shop.await_event(5, "card.deleted");
    let output = shop.dry_run("cases/7");
    assert!(output.contains("tickets/7"), "{output}");
}
