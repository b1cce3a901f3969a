//! The receiver's unique constraints, foreign keys and triggers.

use outboxd_capture::CaptureOptions;
use outboxd_inbox::types::{Disposition, HandlerAction, OnFailedPolicy, TableTarget};

use super::{Receiver, Site};

const SEATS: &str = "CREATE TABLE seats (id INTEGER PRIMARY KEY, code TEXT UNIQUE);";

#[test]
fn stale_state_of_one_row_does_not_evict_the_final_state_of_another() {
    let mut source = Site::captured(SEATS);
    let mut copy = Receiver::new(SEATS);
    let first = source.change("INSERT INTO seats VALUES (1, 'x'); UPDATE seats SET code = 'y'");
    copy.apply(&source.change("INSERT INTO seats VALUES (2, 'x')"));
    copy.apply(&first[..1]);
    copy.assert_problem("UNIQUE constraint failed: seats.code");
    assert_eq!(copy.site.texts("SELECT id || code FROM seats"), ["2x"]);
    copy.apply(&first[1..]);
    copy.assert_equals(&source, "seats");
}

#[test]
fn rows_that_swap_values_keep_the_columns_of_the_receiver() {
    let mut source = Site::captured(SEATS);
    let mut copy = Receiver::new("CREATE TABLE seats (id INTEGER PRIMARY KEY, code TEXT UNIQUE, note)");
    copy.apply(&source.change("INSERT INTO seats VALUES (1, 'x'), (2, 'y'), (3, 'z')"));
    copy.site.run("UPDATE seats SET note = CASE id WHEN 1 THEN CAST(x'ff' AS TEXT) WHEN 2 THEN x'ab' ELSE 2.0 END");
    let notes = copy.site.dump("SELECT id, note FROM seats");
    let events = source.change(
        "UPDATE seats SET code = NULL WHERE id = 3; UPDATE seats SET code = 'z' WHERE id = 2;
         UPDATE seats SET code = 'y' WHERE id = 1; UPDATE seats SET code = 'x' WHERE id = 3;
         UPDATE seats SET code = 'w' WHERE id = 2",
    );
    // Row 1 is restored by a retry, and row 2 by its next event.
    copy.apply(&[2, 1, 0, 3, 4].map(|index| events[index].clone()));
    copy.retry();
    assert_eq!(copy.site.dump("SELECT id, code FROM seats"), source.dump("SELECT * FROM seats"));
    assert_eq!((copy.site.dump("SELECT id, note FROM seats"), copy.problems()), (notes, vec![]));
}

#[test]
fn lasting_conflict_waits_until_the_other_row_is_removed() {
    let mut source = Site::captured(SEATS);
    let mut copy = Receiver::new(SEATS);
    copy.site.run("INSERT INTO seats VALUES (8, 'x'), (9, 'y')");
    copy.apply(&source.change("INSERT INTO seats VALUES (1, 'x'), (2, 'y'); DELETE FROM seats WHERE id = 2"));
    (0..3).for_each(|_| copy.retry());
    assert_eq!(copy.problems().len(), 1);
    copy.site.run("DELETE FROM seats");
    copy.retry();
    copy.assert_equals(&source, "seats");
    assert_eq!(copy.site.texts("SELECT processed || '' FROM outboxd_inbox_position"), ["3"]);
}

#[test]
fn keys_that_differ_in_case_are_different_rows() {
    const TAGS: &str = "CREATE TABLE tags (name TEXT COLLATE NOCASE PRIMARY KEY)";
    for is_retried in [false, true] {
        let mut source = Site::captured(TAGS);
        let mut copy = Receiver::new(TAGS);
        copy.apply(&source.change("INSERT INTO tags VALUES ('a')"));
        for event in source.change("UPDATE tags SET name = 'A'").into_iter().rev() {
            copy.apply(&[event]);
            is_retried.then(|| copy.retry());
        }
        copy.retry();
        copy.assert_equals(&source, "tags");
    }
}

const FAMILY: &str = "CREATE TABLE parent (id INTEGER PRIMARY KEY);
    CREATE TABLE child (id INTEGER PRIMARY KEY, parent INTEGER REFERENCES parent ON DELETE CASCADE);";

#[test]
fn foreign_keys_neither_reject_nor_cascade() {
    let mut source = Site::captured(FAMILY);
    let mut copy = Receiver::new(FAMILY);
    let parent = source.change("INSERT INTO parent VALUES (1); DELETE FROM parent; INSERT INTO parent VALUES (1)");
    copy.apply(&source.change("INSERT INTO child VALUES (1, 1)"));
    copy.apply(&parent);
    copy.assert_equals(&source, "child");
    assert!(copy.site.conn.execute("INSERT INTO child VALUES (2, 2)", []).is_err(), "they are enforced again");
}

#[test]
fn each_handler_of_a_batch_has_its_own_enforcement() {
    let sql = |foreign_keys| HandlerAction::Sql {
        statements: "INSERT INTO child VALUES (:aggregate_id, 77)".into(),
        foreign_keys,
    };
    let handlers = [("*", HandlerAction::Table(TableTarget::default())), ("checked", sql(true)), ("free", sql(false))];
    let log =
        "CREATE TABLE log (id); CREATE TRIGGER log AFTER INSERT ON child BEGIN INSERT INTO log VALUES (NEW.id); END";
    let handlers = handlers.map(|(pattern, action)| (pattern.to_owned(), action));
    let mut copy = Receiver::with_handlers(&format!("{FAMILY}{log}"), handlers.into());
    let events = Site::captured(FAMILY).change(
        "PRAGMA foreign_keys = OFF; INSERT INTO child VALUES (1, 77);
         INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data)
         VALUES ('a', 2, 'checked', '{}'), ('a', 3, 'free', '{}'), ('a', 4, 'checked', '{}');
         INSERT INTO child VALUES (5, 77)",
    );
    let applied: Vec<bool> = copy.apply(&events).iter().map(|result| *result == Disposition::Applied).collect();
    assert_eq!(applied, [true, false, true, false, true]);
    copy.assert_problem("FOREIGN KEY constraint failed; if the events of related rows");
    assert_eq!(copy.site.texts("SELECT id || '' FROM log"), ["3"]);
}

const NOTES: &str = "CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT, edits INTEGER DEFAULT 0);
    CREATE TRIGGER edited AFTER UPDATE OF body ON notes BEGIN UPDATE notes SET edits = edits + 1 WHERE id = NEW.id; END;";

const EDITS: &str = "INSERT INTO notes (id, body) VALUES (1, 'red'), (2, 'green');
    UPDATE notes SET body = 'blue' WHERE id = 1; DELETE FROM notes WHERE id = 2";

#[test]
fn only_search_indexes_and_inbound_captures_fire_by_default() {
    const SEARCH: &str = "CREATE VIRTUAL TABLE search USING fts5 (body);
        CREATE TRIGGER added AFTER INSERT ON notes BEGIN INSERT INTO search (rowid, body) VALUES (NEW.id, NEW.body); END;
        CREATE TRIGGER changed AFTER UPDATE ON notes BEGIN UPDATE search SET body = NEW.body WHERE rowid = NEW.id; END;
        CREATE TRIGGER removed AFTER DELETE ON notes BEGIN DELETE FROM search WHERE rowid = OLD.id; END;";
    let mut source = Site::captured(NOTES);
    let mut last = Receiver::new(NOTES);
    let handlers = vec![("*".into(), HandlerAction::Table(TableTarget::default()))];
    let mut middle = Receiver::named("middle", &format!("{NOTES}{SEARCH}"), handlers);
    middle.site.capture("notes", CaptureOptions { inbound: Some(true), ..CaptureOptions::default() });
    let events = source.change(EDITS);
    events.chunks(2).for_each(|batch| drop(middle.apply(batch)));
    middle.assert_equals(&source, "notes");
    assert_eq!(middle.site.texts("SELECT rowid || body FROM search"), ["1blue"]);

    assert_eq!(last.apply(&middle.site.change("")).len(), events.len());
    last.assert_equals(&source, "notes");

    assert_eq!(middle.site.change("UPDATE notes SET body = 'own'").len(), 2, "each trigger fires once again");
    assert_eq!(middle.site.texts("SELECT name FROM sqlite_temp_master"), ["outboxd_derive_id"]);
}

#[test]
fn all_triggers_fire_on_request() {
    let mut copy = Receiver::with_target(NOTES, TableTarget { fires_triggers: true, ..TableTarget::default() });
    copy.apply(&Site::captured(NOTES).change(EDITS));
    assert_eq!(copy.site.texts("SELECT body || edits FROM notes"), ["blue2"]);
}

#[test]
fn next_event_heals_the_row_of_a_dead_letter_unless_hold_is_written() {
    for (on_failed, rows) in [(OnFailedPolicy::default(), vec!["y"]), (OnFailedPolicy::Hold, vec![])] {
        let mut source = Site::captured(SEATS);
        let mut copy = Receiver::new("CREATE TABLE seats (id INTEGER PRIMARY KEY, code TEXT CHECK (code <> 'x'))");
        copy.inbox.settings.on_failed = on_failed;
        let dispositions = copy.apply(&source.change("INSERT INTO seats VALUES (1, 'x'); UPDATE seats SET code = 'y'"));
        assert!(matches!(dispositions[0], Disposition::Dead(_)), "{dispositions:?}");
        assert_eq!(copy.site.texts("SELECT code FROM seats"), rows);
    }
}
