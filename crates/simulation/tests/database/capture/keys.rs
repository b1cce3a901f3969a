//! An external capture finds a key for every ordinary table.

use outboxd_capture::CaptureOptions;
use outboxd_capture::external::Notice;
use serde_json::json;

use super::kinds::Kind;
use super::{TestDb, names, of};

fn all_of(tables: &str) -> TestDb {
    let mut file = Kind::External.file(tables);
    file.declare_all();
    file
}

impl TestDb {
    /// Returns `table: key` for each capture.
    fn keys(&self) -> Vec<String> {
        Vec::from_iter(self.list().iter().map(|capture| format!("{}: {}", capture.table, capture.key.join(","))))
    }
}

#[test]
fn key_is_a_unique_constraint_without_nulls_or_else_the_rowid() {
    let file = all_of(
        "CREATE TABLE a (x UNIQUE, y NOT NULL, z NOT NULL, UNIQUE (y, z));
         CREATE TABLE b (x UNIQUE, y, z, UNIQUE (y, z)); INSERT INTO b VALUES (NULL, 1, 1);
         CREATE TABLE c (x UNIQUE); INSERT INTO c VALUES (NULL);
         CREATE TABLE d (rowid);
         CREATE TABLE e (token UNIQUE, name, realm, UNIQUE (name, realm))",
    );
    assert_eq!(file.keys(), ["a: y,z", "b: y,z", "c: rowid", "d: _rowid_", "e: name,realm"]);
}

#[test]
fn later_null_is_reported_and_does_not_change_the_key() {
    let mut file = all_of("CREATE TABLE t (name TEXT UNIQUE, a, b)");
    file.run("INSERT INTO t VALUES ('ann', 1, 1), (NULL, 2, 2); ALTER TABLE t ADD COLUMN c");
    file.capture(&CaptureOptions { exclude: names(&["b"]), ..of("t") });
    assert_eq!(file.keys(), ["t: name"]);
    assert!(file.list()[0].detail.starts_with("1 row has no events"), "{:?}", file.list());

    file.capture(&CaptureOptions { key: names(&["rowid"]), ..of("t") });
    assert!(file.history().ends_with(&["t.deleted ann 3", "t.created 1 1", "t.created 2 1"].map(String::from)));
    assert_eq!(file.list()[0].detail, "");
}

#[test]
fn first_null_replaces_a_key_that_no_event_has_used() {
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut file = kind.file("CREATE TABLE t (a UNIQUE, b); CREATE TABLE u (a UNIQUE, b, c, UNIQUE (b, c))");
        file.declare_all();
        assert_eq!(file.keys(), ["t: a", "u: a"]);
        file.run("INSERT INTO t VALUES (NULL, 1); INSERT INTO u VALUES (NULL, 2, 3), (1, 4, 5)");
        file.daemon().catch_up();
        file.restart_daemon();
        file.run("INSERT INTO t VALUES ('x', 2)");
        file.settle();
        assert_eq!(file.keys(), ["t: rowid", "u: b,c"]);
        let mut history = file.history();
        history.sort();
        assert_eq!(history, ["t.created 1 1", "t.created 2 1", "u.created 2/3 1", "u.created 4/5 1"]);
        assert!(file.list().iter().all(|capture| capture.detail.is_empty()), "{:?}", file.list());
    }
}

#[test]
fn null_is_logged_only_if_the_key_stays() {
    for kind in [Kind::External, Kind::ReadOnly] {
        for (first_row, is_logged) in [("", false), ("INSERT INTO t VALUES ('ann', 1)", true)] {
            let mut file = kind.file("CREATE TABLE t (a NOT NULL, b, UNIQUE (a, b))");
            file.declare_all();
            for sql in [first_row, "INSERT INTO t VALUES ('bob', NULL)"] {
                file.run(sql);
                file.settle();
            }
            let is_alarm =
                |notice: &Notice| matches!(notice, Notice::Compared { findings, .. } if findings.without_key > 0);
            assert_eq!(file.daemon().notices().iter().any(is_alarm), is_logged, "{first_row}");
            assert_eq!(file.history().len(), 1);
        }
    }
}

#[test]
fn row_is_never_reported_while_its_key_is_replaced() {
    for kind in [Kind::External, Kind::ReadOnly] {
        let mut file = kind.file("CREATE TABLE t (a NOT NULL, b, UNIQUE (a, b))");
        file.declare_all();
        file.settle();
        file.run("INSERT INTO t VALUES ('bob', NULL)");
        let daemon = file.daemon();
        for step in 0..50 {
            daemon.step(step == 0).unwrap();
            daemon.advance(1);
            let verified = daemon.report().summary(&daemon.conn).unwrap().verified;
            assert!(verified.iter().all(|table| !table.has_problem()), "{step}: {verified:?}");
        }
        assert_eq!(file.history().len(), 1);
    }
}

#[test]
fn primary_key_that_is_never_filled_in_is_passed_over() {
    const INSERT: &str = "INSERT INTO t (what) VALUES ('tidy')";
    for kind in [Kind::External, Kind::ReadOnly] {
        for (existing, first) in [("", "t.created 1 1"), (INSERT, "t.created 2 1")] {
            let mut file = kind.captured(&format!("CREATE TABLE t (id INT PRIMARY KEY, what); {existing}"), &of("t"));
            file.run(INSERT);
            file.settle();
            assert_eq!(file.history(), [first]);
            assert_eq!(file.list()[0].detail, "");

            file.run("UPDATE t SET id = rowid; ALTER TABLE t ADD note");
            file.capture(&CaptureOptions { skip_unchanged: Some(true), ..of("t") });
            assert_eq!(file.keys(), ["t: rowid"], "receivers know these ids");
            file.run("DROP TABLE t; CREATE TABLE t (id INTEGER PRIMARY KEY, what, note)");
            file.settle();
            assert_eq!(file.keys(), ["t: id"]);
        }
    }
}

#[test]
fn one_null_does_not_replace_a_primary_key_that_is_in_use() {
    const FILL: &str = "CREATE TRIGGER fill AFTER INSERT ON t BEGIN UPDATE t SET id = 'a' WHERE id IS NULL; END";
    for kind in [Kind::External, Kind::ReadOnly] {
        for (setup, rows, events) in
            [("INSERT INTO t VALUES ('a')", "(NULL)", 0), ("", "(NULL), ('a')", 1), (FILL, "(NULL)", 1)]
        {
            let mut file = kind.captured(&format!("CREATE TABLE t (id TEXT PRIMARY KEY); {setup}"), &of("t"));
            file.run(&format!("INSERT INTO t VALUES {rows}"));
            file.settle();
            assert_eq!(file.keys(), ["t: id"]);
            assert_eq!(file.history().len(), events, "{setup}: {:?}", file.history());
        }
    }
}

#[test]
fn null_of_a_row_that_is_gone_replaces_the_key_too() {
    let mut file = all_of("CREATE TABLE t (a UNIQUE)");
    file.run("INSERT INTO t VALUES (NULL); DELETE FROM t");
    file.settle();
    assert_eq!(file.keys(), ["t: rowid"]);
}

#[test]
fn replaced_key_deletes_no_id_that_was_never_sent() {
    let mut file = Kind::External.captured("CREATE TABLE t (a UNIQUE); INSERT INTO t VALUES ('old')", &of("t"));
    file.run("INSERT INTO t VALUES (NULL)");
    file.settle();
    assert_eq!(file.history(), ["t.snapshot 1 1", "t.snapshot 2 1"]);
}

#[test]
fn null_in_a_key_that_stays_is_reported_at_once_and_until_it_is_corrected() {
    let cases = [
        ("a UNIQUE", of("t"), "('sent'), (NULL)"),
        ("a UNIQUE", CaptureOptions { key: names(&["a"]), ..of("t") }, "(NULL)"),
        ("a TEXT PRIMARY KEY", of("t"), "(NULL), ('filled')"),
    ];
    for (column, options, rows) in cases {
        let mut file = Kind::External.captured(&format!("CREATE TABLE t ({column})"), &options);
        file.reconfigure(|settings| settings.verify = false);
        let detail_after = |sql: &str| {
            file.run(sql);
            file.daemon().catch_up();
            file.list().remove(0).detail
        };
        assert!(detail_after(&format!("INSERT INTO t VALUES {rows}")).starts_with("1 row has no events"), "{column}");
        assert_eq!(detail_after("UPDATE t SET a = 'named' WHERE a IS NULL"), "");
        assert!(detail_after("UPDATE t SET a = NULL WHERE a = 'named'").starts_with("1 row has no events"));
        assert!(detail_after("INSERT INTO t VALUES (NULL)").starts_with("2 rows have no events"));
        assert_eq!(detail_after("DELETE FROM t"), "");
        assert_eq!(file.keys(), ["t: a"]);
    }
}

#[test]
fn rowid_is_published_and_its_renumbering_is_a_difference() {
    let mut file = all_of("CREATE TABLE t (a)");
    file.run("INSERT INTO t VALUES ('x'), ('y'), ('y'); DELETE FROM t WHERE a = 'x'");
    assert_eq!(file.data()[3], json!({"rowid": 1, "a": "x"}));
    file.clear_events();
    file.run("VACUUM");
    file.settle();
    assert_eq!(file.history(), ["t.created 1 3", "t.deleted 3 2"]);

    file.run("CREATE TABLE n (id INTEGER PRIMARY KEY, a); INSERT INTO n (a) SELECT a FROM t; DROP TABLE t");
    file.run("ALTER TABLE n RENAME TO t");
    file.settle();
    assert_eq!(file.keys(), ["t: id"]);
}

#[test]
fn secret_key_is_skipped_and_an_integer_id_is_no_secret() {
    let mut file = all_of(
        "CREATE TABLE auth_cookie (cookie TEXT, name TEXT, UNIQUE (cookie, name));
         CREATE TABLE access_tokens (id BIGINT PRIMARY KEY, token TEXT, session_id INTEGER, cookie_id TEXT)",
    );
    assert_eq!(Vec::from_iter(file.skipped().into_iter().map(|skipped| skipped.table)), ["auth_cookie"]);
    file.run("ALTER TABLE access_tokens ADD COLUMN parent_session_id INT");
    file.settle();
    assert_eq!(file.list()[0].withheld, ["token", "cookie_id"]);
}

#[test]
fn column_that_is_left_out_does_not_become_the_key() {
    let options = CaptureOptions { columns: names(&["name"]), ..of("t") };
    let file = Kind::External.captured("CREATE TABLE t (passport UNIQUE, name)", &options);
    assert_eq!(file.keys(), ["t: rowid"]);
}

#[test]
fn table_that_a_release_has_skipped_waits_until_it_is_named() {
    const AS_RELEASED: &str = r#"UPDATE outboxd_meta SET value = json_remove(value, '$.rules') WHERE key = 'capture source';
        UPDATE outboxd_meta SET value = '{"seen":["links","t"],"skipped":[{"table":"links"}],"refused":[]}' WHERE key = 'declared'"#;
    let mut file = all_of("CREATE TABLE t (id INTEGER PRIMARY KEY)");
    file.run_in_outbox(AS_RELEASED);
    file.run("CREATE TABLE links (a, b); CREATE TABLE later (a, b)");
    file.restart_daemon();
    file.settle();
    for migration in ["DROP TABLE links", "CREATE TABLE links (a, b)"] {
        file.run(migration);
        file.settle();
    }
    assert_eq!(file.daemon().report().tables(), ["later", "t"]);
    assert!(file.skipped()[0].reason.contains("name it in capture.tables"));
    file.reconfigure(|settings| settings.declarations.tables.push("links".into()));
    file.settle();
    assert_eq!(file.daemon().report().tables(), ["later", "links", "t"]);
}

#[test]
fn declared_view_is_called_a_view() {
    let mut file = Kind::External.file("CREATE TABLE t (a); CREATE VIEW v AS SELECT 1");
    file.reconfigure(|settings| settings.declarations.tables = vec!["v".into()]);
    file.settle();
    assert!(file.skipped()[0].reason.starts_with("it is a view"));
}
