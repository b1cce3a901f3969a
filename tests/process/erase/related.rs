//! `--related` erases the custom events of a row, and leaves a reassigned row with its current state.

use serde_json::json;

use super::MARK;
use super::shop::{Kind, Shop};
use crate::support::{execute, try_run};

const PEOPLE: &str = "CREATE TABLE people (id TEXT PRIMARY KEY); INSERT INTO people VALUES ('p1'), ('p2')";

fn emit(aggregate: &str, data: &str) -> String {
    let (kind, id) = aggregate.split_once('/').expect("an aggregate");
    format!(
        "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
         VALUES ('{kind}', '{id}', '{kind}.noted', json_object({data}))"
    )
}

#[test]
fn reassigned_row_gets_a_snapshot_and_its_children_keep_their_events() {
    let setup = format!(
        "{PEOPLE};
        CREATE TABLE tickets (id INTEGER PRIMARY KEY, owner REFERENCES people ON DELETE CASCADE, title);
        CREATE TABLE replies (id INTEGER PRIMARY KEY, ticket REFERENCES tickets ON DELETE CASCADE, body);
        INSERT INTO tickets VALUES (7, 'p1', '{MARK}'), (8, 'p1', '{MARK}');
        INSERT INTO replies VALUES (1, 7, 'kept'), (2, 8, '{MARK}')"
    );
    for kind in [Kind::Inline, Kind::External, Kind::ReadOnly] {
        for (has_stream, is_stopped) in [(true, false), (false, false), (true, true)] {
            let mut shop = Shop::start(kind, has_stream, &setup);
            shop.await_events(6);
            shop.change("UPDATE tickets SET owner = 'p2', title = 'open' WHERE id = 7", 1);
            shop.change("DELETE FROM people WHERE id = 'p1'", 3);
            if is_stopped {
                shop.stop();
            }
            for flags in ["--related --dry-run", "--related"] {
                let report = shop.erase(flags);
                assert_eq!(report["related"], json!(["replies/2", "tickets/7", "tickets/8"]), "{report:#}");
                assert_eq!(report["reassigned"], json!(["tickets/7"]));
            }
            if is_stopped {
                shop.restart();
            }
            shop.await_event(10, "tickets.snapshot");
            let [snapshot] = &shop.events()[10..] else { panic!("{}", shop.sent_after(10)) };
            assert_eq!(snapshot["data"], json!({"id": 7, "owner": "p2", "title": "open"}));
            assert_eq!(snapshot["aggregate_version"], 3);
            assert_eq!(shop.erase("--related")["related"], json!([]));
            let stored = shop.stored();
            assert!(!stored.contains(MARK) && stored.contains("kept"), "{stored}");
            assert_eq!(stored.matches("open").count(), 1 + usize::from(has_stream));
        }
    }
}

#[test]
fn row_that_still_refers_to_the_erased_one_gets_no_snapshot() {
    let setup = format!(
        "{PEOPLE};
        CREATE TABLE tasks (list TEXT, number INT, tag BLOB, owner REFERENCES people, author REFERENCES people, title,
            PRIMARY KEY (list, number, tag)) WITHOUT ROWID;
        INSERT INTO tasks VALUES ('a/b', 1, x'ab', 'p1', 'p1', '{MARK}'), ('a/b', 2, x'ab', 'p1', NULL, 'kept')"
    );
    for kind in [Kind::Inline, Kind::External] {
        let shop = Shop::start(kind, false, &setup);
        shop.await_events(4);
        shop.change("UPDATE tasks SET owner = 'p2'", 2);
        assert_eq!(shop.erase("--related")["reassigned"], json!(["tasks/a~1b/2/ab"]));
        shop.await_event(6, "kept");
        assert!(!shop.stored().contains(MARK));
    }
}

#[test]
fn custom_events_of_erased_rows_are_erased_and_uncertain_ones_are_named() {
    let setup = format!(
        "{PEOPLE};
        CREATE TABLE categories (id INTEGER PRIMARY KEY, owner REFERENCES people ON DELETE CASCADE);
        INSERT INTO categories VALUES (1, 'p1'), (2, 'p1'), (3, 'p1'), (4, 'p2')"
    );
    let private = format!("'note', '{MARK}'");
    let events = [
        emit("person/p1", &private),
        emit("category/1", &private),
        emit("category/2", "'note', 'kept'"),
        emit("category/3", "'note', 'kept', 'owner', 'p2'"),
        emit("category/4", "'note', 'kept'"),
        emit("invoice/1", "'note', 'kept'"),
    ];
    for (kind, has_stream) in [(Kind::Inline, true), (Kind::External, false), (Kind::External, true)] {
        let shop = Shop::start(kind, has_stream, &setup);
        shop.await_events(6);
        shop.change(&events.join(";"), events.len());
        shop.change("UPDATE categories SET owner = 'p2' WHERE id = 2; DELETE FROM people WHERE id = 'p1'", 4);
        if kind == Kind::Inline {
            // Only the stream still has this event.
            execute(&shop.outbox(), "DELETE FROM outbox_events WHERE aggregate_type = 'person'");
        }
        let remains = shop.erase("")["remains"].to_string();
        assert!(remains.contains("custom events of category/1, person/p1; erase those too"), "{remains}");

        let report = shop.erase("--related");
        let related = json!(["categories/1", "categories/2", "categories/3", "category/1", "person/p1"]);
        assert_eq!(report["related"], related);
        assert!(report["remains"].to_string().contains("of category/2, category/3, invoice/1, which"), "{report:#}");
        let stored = shop.stored();
        assert!(!stored.contains(MARK), "{stored}");
        assert_eq!(stored.matches("kept").count(), if has_stream { 8 } else { 4 });
    }
}

#[test]
fn custom_event_that_the_daemon_has_not_read_is_found() {
    let mut shop = Shop::start(Kind::External, false, PEOPLE);
    shop.await_events(2);
    shop.stop();
    execute(&shop.node, &emit("person/p1", ""));
    let refusal = try_run(&shop.node, "erase --aggregate people/p1 --related --reason request --yes").stderr;
    assert!(refusal.contains("person/p1 has 1 unsent row"), "{refusal}");
    assert_eq!(shop.erase("--related --force")["removed"]["emit_table"], 1);
}

#[test]
fn custom_events_are_matched_with_the_models_of_django() {
    let setup = format!(
        "{PEOPLE}; CREATE TABLE django_migrations (id INTEGER PRIMARY KEY);
        CREATE TABLE shop_order (id INTEGER PRIMARY KEY, person REFERENCES people ON DELETE CASCADE);
        INSERT INTO shop_order VALUES (7, 'p1')"
    );
    let shop = Shop::start(Kind::External, false, &setup);
    shop.await_events(3);
    shop.change(&emit("order/7", &format!("'note', '{MARK}'")), 1);
    shop.change("DELETE FROM people WHERE id = 'p1'", 2);
    assert_eq!(shop.erase("--related")["related"], json!(["order/7", "shop_order/7"]));
    assert!(!shop.stored().contains(MARK));
}
