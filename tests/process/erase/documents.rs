//! An erasure finds the documents of a query that have ever read the erased row (Q5).

use serde_json::json;

use super::MARK;
use super::shop::{Kind, Shop};

#[test]
fn documents_that_have_quoted_a_row_are_listed_and_erased_with_related() {
    let setup = format!(
        "CREATE TABLE people (id TEXT PRIMARY KEY, name); INSERT INTO people VALUES ('p1', '{MARK}'), ('p2', 'Bob');
        CREATE TABLE tickets (id INTEGER PRIMARY KEY, owner TEXT); INSERT INTO tickets VALUES (7, 'p1'), (8, 'p1'), (9, 'p2')"
    );
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut shop = Shop::start(kind, true, &setup);
        shop.await_events(5);
        shop.stop();
        shop.node.set_query("card", "SELECT t.id, p.name FROM tickets t JOIN people p ON p.id = t.owner");
        shop.restart();
        shop.await_events(8);
        shop.change("UPDATE tickets SET owner = 'p2' WHERE id = 7", 2);
        shop.change("DELETE FROM people WHERE id = 'p1'", 2);

        let listed = shop.erase("").to_string();
        assert!(listed.contains("card/7") && listed.contains("card/8") && !listed.contains("card/9"), "{listed}");
        assert!(shop.stored().contains(MARK));

        assert_eq!(shop.erase("--related")["related"], json!(["card/7", "card/8"]));
        shop.await_event(12, "card.snapshot");
        let [snapshot] = &shop.events()[12..] else { panic!("{}", shop.sent_after(12)) };
        assert_eq!(snapshot["data"], json!({"id": 7, "name": "Bob"}));
        assert!(!shop.stored().contains(MARK), "{}", shop.stored());
    }
}
