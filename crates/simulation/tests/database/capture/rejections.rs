//! Errors of `capture add`, and of application statements on captured tables.

use outboxd_capture::{self as capture, CaptureOptions};
use outboxd_store::schema;

use super::{TestDb, file, names, of};
use crate::support::texts;

#[test]
fn unsupported_captures_are_rejected_with_a_reason() {
    let mut file = file(
        "CREATE TABLE base (id INTEGER PRIMARY KEY, x, r REAL UNIQUE, n UNIQUE, code TEXT);
         CREATE UNIQUE INDEX part ON base (code) WHERE x IS NULL;
         CREATE TABLE bare (a, b); CREATE TABLE reals (id REAL PRIMARY KEY); CREATE TABLE loose (id PRIMARY KEY);
         CREATE TABLE nulls (id TEXT PRIMARY KEY); INSERT INTO nulls VALUES (NULL), (''), ('fine');
         CREATE VIEW seen AS SELECT * FROM base; CREATE VIRTUAL TABLE search USING fts5(body);
         CREATE TABLE other (id INTEGER PRIMARY KEY);
         CREATE TABLE copied (id INTEGER PRIMARY KEY);
         CREATE TRIGGER back AFTER INSERT ON outbox_events BEGIN INSERT INTO copied VALUES (NULL); END;
         CREATE TRIGGER outboxd_capture_insert_base AFTER INSERT ON other BEGIN SELECT 1; END;",
    );
    let key = |names: &[&str]| Some(names.iter().map(|n| (*n).to_owned()).collect::<Vec<_>>());
    let cases = [
        (of("nowhere"), "there is no table nowhere"),
        (of("main.base"), "there is no table main.base"),
        (of("seen"), "is a view"),
        (of("search"), "is a virtual table"),
        (of("search_data"), "belongs to a virtual table"),
        (of("bare"), "has no primary key"),
        (of("reals"), "real numbers, which cannot identify a row"),
        (of("loose"), "has no type"),
        (of("nulls"), "the key id is NULL in 1 of the rows of nulls"),
        (of("outbox_events"), "a table of outboxd"),
        (of("OUTBOXD_META"), "a table of outboxd"),
        (of("processed_events"), "a table of outboxd"),
        (of("sqlite_sequence"), "a table of SQLite"),
        (of("copied"), "the trigger back on outbox_events names copied"),
        (of("base"), "already has an object named outboxd_capture_insert_base"),
        (CaptureOptions { key: key(&["gone"]), ..of("base") }, "no column gone"),
        (CaptureOptions { key: key(&["id", "ID"]), ..of("base") }, "is in the key twice"),
        (CaptureOptions { key: key(&["x"]), ..of("base") }, "base has no unique constraint on x"),
        (CaptureOptions { key: key(&["code"]), ..of("base") }, "base has no unique constraint on code"),
        (CaptureOptions { key: key(&["r"]), ..of("base") }, "real numbers"),
        (CaptureOptions { key: key(&["n"]), ..of("base") }, "has no type"),
        (CaptureOptions { exclude: key(&["id"]), ..of("base") }, "cannot be left out"),
        (CaptureOptions { exclude: key(&["gone"]), ..of("base") }, "no column gone to leave out"),
        (CaptureOptions { columns: key(&["gone"]), ..of("base") }, "no column gone for --columns"),
        (CaptureOptions { columns: key(&["x"]), exclude: key(&["X"]), ..of("base") }, "both excluded and included"),
        (CaptureOptions { aggregate_type: Some(String::new()), ..of("base") }, "an aggregate type has"),
    ];
    let before = texts(&file.conn, "SELECT coalesce(sql, name) FROM sqlite_master ORDER BY rowid");
    for (definition, why) in cases {
        let error = file.add(&definition).expect_err(&definition.table);
        assert!(error.to_string().contains(why), "{}: {error}", definition.table);
    }
    assert_eq!(texts(&file.conn, "SELECT coalesce(sql, name) FROM sqlite_master ORDER BY rowid"), before);
    assert_eq!(file.list(), []);
    file.run("DROP TRIGGER back; DROP TRIGGER outboxd_capture_insert_base");
    file.add(&of("base")).unwrap();
    let error = file.add(&CaptureOptions { aggregate_type: Some("base".into()), ..of("other") }).unwrap_err();
    assert!(error.to_string().contains("is already used by the captured table base"), "{error}");
    let example = schema::create_assets(&file.conn).unwrap();
    assert!(example && file.add(&of("assets")).unwrap_err().to_string().contains("the example table"));
}

#[test]
fn triggers_that_would_make_a_table_unwritable_are_not_committed() {
    let mut file = file("CREATE TABLE t (id INTEGER PRIMARY KEY); DROP TABLE outboxd_versions");
    let error = file.change(|tx| Ok(capture::inline::add(tx, "", &of("t"), false).unwrap_err())).unwrap().to_string();
    assert!(error.contains("would make writes to t fail") && error.contains("outboxd_versions"), "{error}");
    assert_eq!(file.list(), []);
    file.run("INSERT INTO t VALUES (1)");
}

#[test]
fn likely_secrets_large_values_and_nullable_keys_get_a_warning() {
    let mut file = file(
        "CREATE TABLE users (id INTEGER PRIMARY KEY, mail TEXT UNIQUE, password_hash, photo BLOB, note);
         INSERT INTO users (mail, photo) VALUES ('a', zeroblob(100 * 1024));
         CREATE TABLE logins (session_key TEXT PRIMARY KEY, at)",
    );
    let wanted = CaptureOptions { key: names(&["mail"]), exclude: names(&["note"]), ..of("users") };
    file.add_as_earlier_release(&wanted, &["password_hash"]);
    file.add_as_earlier_release(&of("logins"), &["session_key"]);
    let warnings = [file.add(&wanted).unwrap().warnings, file.add(&of("logins")).unwrap().warnings].concat();
    let expected = ["mail allows NULL", "--exclude note,password_hash`", "photo adds 200 KiB", "shows in subjects"];
    assert_eq!((warnings.len(), super::warnings(&file.conn).len()), (4, 4), "{warnings:?}");
    for (warning, part) in warnings.iter().zip(expected) {
        assert!(warning.contains(part), "{warning}");
    }
    let safe = CaptureOptions { key: names(&["id"]), columns: names(&["mail"]), refresh: true, ..of("users") };
    assert_eq!(file.add(&safe).unwrap().warnings, [""; 0]);
}

#[test]
fn row_without_a_usable_key_fails_the_statement() {
    let file = TestDb::captured("CREATE TABLE t (id TEXT PRIMARY KEY, n)", &of("t"));
    for clause in ["", "OR IGNORE", "OR REPLACE", "OR FAIL"] {
        let error = file.error_of(&format!("INSERT {clause} INTO t VALUES (NULL, 1)"));
        assert!(error.contains("the key id of a row of t must not be NULL"), "{error}");
    }
    file.run("INSERT INTO t VALUES ('a', 1)");
    assert!(file.error_of("UPDATE OR IGNORE t SET id = NULL").contains("the key id"));
    assert_eq!((file.number("SELECT count(*) FROM t"), file.history().len()), (1, 1));
}

#[test]
fn failed_event_insert_rolls_back_the_row_with_any_conflict_clause() {
    // An application trigger uses a fixed event id, so its second event conflicts with the first.
    let file = file(
        "CREATE TABLE pay (id INTEGER PRIMARY KEY, ref TEXT);
         CREATE TRIGGER pay_event AFTER INSERT ON pay BEGIN
            INSERT INTO outboxd_emit (event_id, aggregate_type, aggregate_id, event_type, data)
            VALUES ('pay-' || NEW.ref, 'pay', NEW.id, 'pay.made', json_object('id', NEW.id)); END;",
    );
    file.run("INSERT INTO pay VALUES (1, 'x')");
    for clause in ["", "OR IGNORE", "OR REPLACE", "OR FAIL"] {
        let error = file.error_of(&format!("INSERT {clause} INTO pay VALUES (2, 'x')"));
        assert!(error.contains("a different event has this event_id"), "{clause}: {error}");
    }
    assert_eq!((file.number("SELECT count(*) FROM pay"), file.history()), (1, vec!["pay.made 1 1".to_owned()]));
    assert!(
        file.error_of(
            "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data) VALUES ('a', 'b', 'c', '[]')"
        )
        .contains("a JSON object")
    );
    assert!(
        file.error_of("INSERT OR IGNORE INTO outboxd_emit (aggregate_type, event_type, data) VALUES ('a', 'c', '{}')")
            .contains("aggregate_id")
    );
}
