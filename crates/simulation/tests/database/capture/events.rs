//! The contents of captured events, for both kinds of capture and every kind of table and value.

use outboxd_capture::{self as capture, CaptureOptions, DriftState, Image};
use outboxd_event::limits;
use outboxd_store::schema::ddl;
use proptest::strategy::{Strategy as _, ValueTree as _};
use rusqlite::Connection;
use serde_json::{Value, json};

use super::kinds::{KINDS, Kind};
use super::{TestDb, names, of, replay_events};
use crate::support::texts;

#[test]
fn every_kind_of_write_creates_an_event_unless_rolled_back() {
    for kind in KINDS {
        let file = kind.captured(
            "CREATE TABLE orders (id TEXT PRIMARY KEY, customer TEXT, total REAL, blob BLOB)",
            &CaptureOptions { aggregate_type: Some("order".into()), key: Some(vec!["id".into()]), ..of("orders") },
        );
        file.run("BEGIN; INSERT INTO orders VALUES ('o1', 'Ann', 12.5, x'00ff'); ROLLBACK");
        file.run(
            "INSERT INTO orders VALUES ('o1', 'Ann', 12.5, x'00ff');
             INSERT INTO orders (id, customer, total) VALUES ('o1', 'Bob', 1) ON CONFLICT (id) DO UPDATE SET customer = excluded.customer;
             INSERT OR IGNORE INTO orders VALUES ('o1', 'Eve', 0, NULL);
             DELETE FROM orders WHERE id = 'o1';
             INSERT OR REPLACE INTO orders VALUES ('o2', 'Cy', 3, NULL);
             INSERT OR REPLACE INTO orders VALUES ('o2', 'Di', 4, NULL);",
        );
        assert_eq!(
            file.history(),
            [
                "order.created o1 1",
                "order.updated o1 2",
                "order.deleted o1 3",
                "order.created o2 1",
                "order.updated o2 2"
            ]
        );
        assert_eq!(file.data()[2], json!({"id": "o1", "customer": "Bob", "total": 12.5, "blob": "00ff"}));
        let events = file.payloads();
        let first: Value = serde_json::from_str(&events[0]).unwrap();
        let id = first["event_id"].as_str().unwrap();
        assert_eq!(
            id,
            texts(file.outbox(), "SELECT event_id FROM outbox_events WHERE seq = 1")[0],
            "one id in row and envelope"
        );
        let uuid = uuid::Uuid::parse_str(id).unwrap();
        assert_eq!((uuid.get_version_num(), uuid.get_variant()), (7, uuid::Variant::RFC4122));
        let (seconds, _) = uuid.get_timestamp().unwrap().to_unix();
        assert!(seconds.abs_diff(file.number("SELECT strftime('%s', 'now') + 0").unsigned_abs()) < 60, "{id}");
        assert!(first["occurred_at"].as_str().unwrap().ends_with('Z'));
        let members: Vec<&String> = first.as_object().unwrap().keys().collect();
        assert_eq!(members.len(), 9, "{members:?}");
        assert_eq!(first["capture"], json!({"table": "orders", "key": ["id"], "types": {"blob": "blob"}}));
        assert!(!events[0].contains(": ") && !events[0].contains(", "), "compact: {}", events[0]);
    }
}

#[test]
fn version_near_the_integer_limit_does_not_block_writes() {
    for kind in KINDS {
        for version in [limits::MAX_FOLLOWED_VERSION, limits::MAX_VERSION, i64::MAX - 1, i64::MAX] {
            let file = kind.captured("CREATE TABLE orders (id TEXT PRIMARY KEY, state TEXT)", &of("orders"));
            file.run("INSERT INTO orders VALUES ('o1', 'new')");
            // An earlier release accepted any version and advanced the counter to it.
            file.run_in_outbox(&format!(
                "DROP TRIGGER outboxd_guard_insert;
                 INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                    schema_version, payload_json) VALUES ('bad', 'orders', 'o1', {version}, 'orders.updated', 1, '{{}}');
                 UPDATE outboxd_versions SET version = max({version}, {})",
                limits::MAX_VERSION
            ));
            file.run_in_outbox(ddl::GUARD_INSERT.sql);
            file.run("UPDATE orders SET state = 'paid'; UPDATE orders SET state = 'sent'; DELETE FROM orders");
            let history = file.history();
            let after = ["orders.updated o1 2", "orders.updated o1 3", "orders.deleted o1 4"];
            assert_eq!(history[2..], after, "beside version {version}");
        }
        // Just below the limit, the counter follows and can still advance.
        let file = kind.captured("CREATE TABLE orders (id TEXT PRIMARY KEY)", &of("orders"));
        let last = limits::MAX_FOLLOWED_VERSION - 1;
        file.run_in_outbox(&format!(
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
                schema_version, payload_json) VALUES ('high', 'orders', 'o1', {last}, 'orders.updated', 1, '{{}}')"
        ));
        file.run("INSERT INTO orders VALUES ('o1'); DELETE FROM orders; INSERT INTO orders VALUES ('o1')");
        assert_eq!(file.history()[3], format!("orders.created o1 {}", last + 3));
    }
}

/// Values that JSON cannot represent, or that a JSON parser would round.
const VALUES: &str = "CREATE TABLE v (id INTEGER PRIMARY KEY, x)";
const AWKWARD: [(&str, &str); 17] = [
    ("NULL", "null"),
    ("'油圧 \"a\" \\ '' / \u{1}'", "\"油圧 \\\"a\\\" \\\\ ' / \\u0001\""),
    ("''", "\"\""),
    ("'{\"json\":1}'", "\"{\\\"json\\\":1}\""),
    ("x'00FFab'", "\"00ffab\""),
    ("x''", "\"\""),
    ("9007199254740991", "9007199254740991"),
    ("-9007199254740991", "-9007199254740991"),
    ("9007199254740992", "\"9007199254740992\""),
    ("9223372036854775807", "\"9223372036854775807\""),
    ("-9223372036854775808", "\"-9223372036854775808\""),
    ("12.5", "12.5"),
    ("0.1 + 0.2", "0.30000000000000004"),
    ("1e300", "1e300"),
    ("-0.0", "-0.0"),
    ("9e999", "\"Infinity\""),
    ("-9e999", "\"-Infinity\""),
];

/// Parses the number at the end of an event's data. By default serde_json may be off in the last bit.
fn last_number(payload: &str) -> f64 {
    let (payload, _) = payload.split_once(",\"capture\":").unwrap();
    payload.rsplit(':').next().unwrap().trim_end_matches('}').parse().unwrap()
}

fn check_awkward(conn: &Connection, who: &str) {
    let found = texts(conn, "SELECT payload_json FROM outbox_events ORDER BY seq");
    for (text, (sql, expected)) in found.iter().zip(AWKWARD) {
        let event: Value = serde_json::from_str(text).unwrap_or_else(|e| panic!("{who}: {sql}: {e}: {text}"));
        let expected: Value = serde_json::from_str(expected).unwrap();
        let got = &event["data"]["x"];
        let same = match (got.as_f64(), expected.as_f64()) {
            (Some(_), Some(expected)) => last_number(text) == expected,
            _ => *got == expected,
        };
        assert!(same, "{who}: {sql} became {got}, not {expected}");
    }
    assert_eq!(found.len(), AWKWARD.len());
}

#[test]
fn every_sqlite_value_has_a_json_representation() {
    for kind in KINDS {
        let file = kind.captured(VALUES, &of("v"));
        for (sql, _) in AWKWARD {
            file.run(&format!("INSERT INTO v (x) VALUES ({sql})"));
        }
        check_awkward(file.outbox(), "bundled");
        let mut file = kind.captured(VALUES, &of("v"));
        file.python(&AWKWARD.map(|(sql, _)| format!("INSERT INTO v (x) VALUES ({sql})")));
        check_awkward(file.outbox(), "python");
    }
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn reals_round_trip() {
    for kind in KINDS {
        let mut runner = proptest::test_runner::TestRunner::deterministic();
        let any_real = proptest::prop_oneof![proptest::num::f64::NORMAL, 0.0..1.0, -180.0..180.0];
        let mut reals = vec![19.99, -0.07, 1234567.891, 1e14, 1e15, 5e-324, f64::MAX];
        // The log has the values themselves, whatever the application's SQLite is.
        let count = if kind == Kind::Inline { 12_000 } else { 500 };
        reals.extend((0..count).map(|_| any_real.new_tree(&mut runner).unwrap().current()));
        // The values are bound, because parsing a literal is not exact either.
        let mut file =
            kind.file("CREATE TABLE source (x REAL); CREATE TABLE r (id INTEGER PRIMARY KEY, x REAL); BEGIN");
        for real in &reals {
            file.conn.execute("INSERT INTO source VALUES (?1)", [real]).unwrap();
        }
        file.run("COMMIT");
        file.capture(&of("r"));
        const COPY: &str = "INSERT INTO r (x) SELECT x FROM source";
        file.run(COPY);
        file.python(&[COPY.into()]);
        let payloads = file.payloads();
        assert_eq!(payloads.len(), 2 * reals.len());
        for (payload, real) in payloads.iter().zip(reals.iter().cycle()) {
            assert_eq!(last_number(payload), *real, "{payload}");
            assert!(*real != 19.99 || payload.contains(":19.99},"), "{payload}");
        }
    }
}

#[test]
fn a_key_may_hold_any_value_but_null() {
    for kind in KINDS {
        for declared in ["BINARY(16)", "UUID", "TEXT", "BLOB"] {
            let file = kind.captured(&format!("CREATE TABLE t (id {declared} PRIMARY KEY, n)"), &of("t"));
            file.run("INSERT INTO t (id) VALUES (x'00ff'), ('a'), (''), (1.5); REPLACE INTO t VALUES (x'00ff', 1)");
            file.run("DELETE FROM t WHERE id = ''");
            let created = ["00ff", "a", "(empty)", "1.5"].map(|id| format!("t.created {id} 1"));
            assert_eq!(
                file.history(),
                [&created[..], &["t.updated 00ff 2".into(), "t.deleted (empty) 2".into()]].concat()
            );
        }
    }
}

#[test]
fn no_trigger_scans_the_table() {
    for kind in KINDS {
        let mut file = kind.file(
            "CREATE TABLE t (tag TEXT NOT NULL, a, b, c, PRIMARY KEY (tag COLLATE NOCASE));
             CREATE UNIQUE INDEX plain ON t (a); CREATE UNIQUE INDEX expression ON t (lower(b))",
        );
        file.run(
            "CREATE UNIQUE INDEX partial ON t (c) WHERE \"t\".\"c\" > 0;
             WITH RECURSIVE s (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 5000) INSERT INTO t SELECT i, i, i, i FROM s",
        );
        for by_name in [false, true] {
            file.capture(&CaptureOptions { by_name: Some(by_name), refresh: true, ..of("t") });
            for sql in [
                "REPLACE INTO t VALUES ('z', 4999, 0, 0)",
                "UPDATE t SET a = 0 WHERE a = 4999",
                "DELETE FROM t WHERE a = 0",
            ] {
                let mut statement = file.conn.prepare(sql).unwrap();
                assert_eq!(statement.execute([]), Ok(1));
                let steps = statement.get_status(rusqlite::StatementStatus::VmStep);
                assert!(steps < 5000, "{sql}: {steps} steps");
            }
        }
    }
}

#[test]
fn a_conflict_on_a_generated_column_is_noticed() {
    for kind in KINDS {
        let file = kind.captured("CREATE TABLE t (id INTEGER PRIMARY KEY, a, b, sum AS (a + b) UNIQUE)", &of("t"));
        file.run("INSERT INTO t VALUES (1, 1, 1), (2, 2, 1); UPDATE OR REPLACE t SET a = 1 WHERE id = 2");
        assert_eq!(file.history()[2..], ["t.deleted 1 2", "t.updated 2 2"]);
    }
}

#[test]
fn updates_that_change_no_published_column_can_be_skipped() {
    for kind in KINDS {
        for (image, by_name) in [(Image::After, false), (Image::Key, false), (Image::Both, true), (Image::Key, true)] {
            let options =
                CaptureOptions { image: Some(image), by_name: Some(by_name), skip_unchanged: Some(true), ..of("t") };
            let file = kind.captured(
                "CREATE TABLE t (id INTEGER PRIMARY KEY, name COLLATE NOCASE, seen UNIQUE)",
                &CaptureOptions { exclude: names(&["seen"]), ..options },
            );
            file.run(
                "INSERT INTO t VALUES (1, 'a', 1), (2, 'b', 2); UPDATE t SET name = name; UPDATE t SET seen = seen + 2",
            );
            file.run("UPDATE t SET name = 'A' WHERE id = 1");
            assert_eq!(file.history()[2..], ["t.updated 1 2"]);
            file.run("UPDATE OR REPLACE t SET seen = 4 WHERE id = 1");
            assert_eq!(file.history()[3], "t.deleted 2 2");
        }
    }
}

#[test]
fn images_and_excluded_columns_are_configurable() {
    for kind in KINDS {
        let table = "CREATE TABLE u (id INTEGER PRIMARY KEY, name TEXT, hash TEXT)";
        let changes =
            "INSERT INTO u VALUES (1, 'a', 'h'); UPDATE u SET name = 'b'; INSERT OR REPLACE INTO u VALUES (1, 'c', 'i');
            UPDATE u SET id = 2; DELETE FROM u;";
        let exclude = Some(vec!["hash".to_owned()]);
        let file = kind.captured(table, &CaptureOptions { image: Some(Image::Both), exclude, ..of("u") });
        file.run(changes);
        let row = |id: i64, name: &str| json!({"id": id, "name": name});
        assert_eq!(
            file.data(),
            [
                json!({"before": null, "after": row(1, "a")}),
                json!({"before": row(1, "a"), "after": row(1, "b")}),
                json!({"before": row(1, "b"), "after": row(1, "c")}),
                json!({"before": row(1, "c"), "after": null}),
                json!({"before": null, "after": row(2, "c")}),
                json!({"before": row(2, "c"), "after": null}),
            ]
        );
        assert_eq!(
            file.history(),
            ["u.created 1 1", "u.updated 1 2", "u.updated 1 3", "u.deleted 1 4", "u.created 2 1", "u.deleted 2 2"]
        );
        let file = kind.captured(table, &CaptureOptions { image: Some(Image::Key), ..of("u") });
        file.run(changes);
        assert_eq!(file.data(), [1, 1, 1, 1, 2, 2].map(|id| json!({"id": id})));
    }
}

#[test]
fn tables_of_every_shape_are_captured() {
    for kind in KINDS {
        // Generated columns, a composite key, unusual names and no rowid.
        let file = kind.captured(
            "CREATE TABLE \"order's \"\"lines\"\"\" (\"or/der\" TEXT, line INTEGER, n INTEGER, twice AS (n * 2), thrice AS (n * 3) STORED,
                \"a b\"\" ' \\\" TEXT, PRIMARY KEY (\"or/der\", line)) WITHOUT ROWID",
            &of("order's \"lines\""),
        );
        file.run("INSERT INTO \"order's \"\"lines\"\"\" (\"or/der\", line, n, \"a b\"\" ' \\\") VALUES ('a/b~', 1, 7, 'v'), ('a', 2, 8, 'w');
            UPDATE \"order's \"\"lines\"\"\" SET n = 9 WHERE line = 2");
        let ids = texts(file.outbox(), "SELECT aggregate_id FROM outbox_events ORDER BY seq");
        assert_eq!(ids, ["a~1b~0/1", "a/2", "a/2"]);
        assert_eq!(
            file.data()[2],
            json!({"or/der": "a", "line": 2, "n": 9, "twice": 18, "thrice": 27, "a b\" ' \\": "w"})
        );

        // More columns than a SQL function accepts arguments.
        let names: Vec<String> = (0..300).map(|i| format!("c{i}")).collect();
        let mut file =
            kind.captured(&format!("CREATE TABLE wide (id INTEGER PRIMARY KEY, {})", names.join(", ")), &of("wide"));
        file.run("INSERT INTO wide (c0, c299) VALUES (1, 2); UPDATE wide SET c150 = 3; DELETE FROM wide");
        let last = file.data().remove(2);
        assert_eq!((last.as_object().unwrap().len(), &last["c150"], &last["c299"]), (301, &json!(3), &json!(2)));
        file.python(&["INSERT INTO wide (c7) VALUES (4)".into()]);
        assert_eq!(file.data()[3]["c7"], 4);

        // A blob key, a key other than the primary key, and a STRICT table.
        let file = kind.captured("CREATE TABLE b (id BLOB PRIMARY KEY) WITHOUT ROWID", &of("b"));
        file.run("INSERT INTO b VALUES (x'00FF')");
        assert_eq!(file.history(), ["b.created 00ff 1"]);
        let file = kind.captured(
            "CREATE TABLE s (n INTEGER, code TEXT UNIQUE) STRICT",
            &CaptureOptions { key: Some(vec!["CODE".into()]), ..of("S") },
        );
        file.run("INSERT INTO s VALUES (1, 'x'), (2, 'y'); UPDATE OR REPLACE s SET code = 'y' WHERE n = 1");
        // The type of a declared table has the spelling of the schema, because a pattern can declare it too.
        let name = if kind == Kind::Inline { "S" } else { "s" };
        let events = ["created x 1", "created y 1", "deleted x 2", "updated y 2"];
        assert_eq!(file.history(), events.map(|event| format!("{name}.{event}")));
    }
}

#[test]
fn a_key_that_differs_in_case_only_is_another_aggregate() {
    for kind in KINDS {
        let file = kind.captured("CREATE TABLE u (name TEXT PRIMARY KEY COLLATE NOCASE, n)", &of("u"));
        file.run(
            "INSERT INTO u VALUES ('ann', 1); UPDATE u SET name = 'Ann'; INSERT OR REPLACE INTO u VALUES ('ANN', 2);
            INSERT INTO u VALUES ('ann', 3) ON CONFLICT DO UPDATE SET n = 3",
        );
        assert_eq!(
            file.history(),
            [
                "u.created ann 1",
                "u.deleted ann 2",
                "u.created Ann 1",
                "u.deleted Ann 2",
                "u.created ANN 1",
                "u.updated ANN 2"
            ]
        );
    }
}

#[test]
fn cascades_are_captured_like_any_change() {
    for kind in KINDS {
        let mut file = kind.file(
            "CREATE TABLE p (id TEXT PRIMARY KEY, up TEXT REFERENCES p (id) ON DELETE CASCADE);
             CREATE TABLE c (id INTEGER PRIMARY KEY, p TEXT REFERENCES p (id) ON DELETE CASCADE ON UPDATE CASCADE);",
        );
        file.capture(&of("p"));
        file.capture(&of("c"));
        file.run(
            "PRAGMA foreign_keys = ON; INSERT INTO p VALUES ('a', NULL), ('b', 'a'), ('d', NULL);
             INSERT INTO c VALUES (1, 'b'), (2, 'd')",
        );
        file.clear_events();
        file.run(
            "DELETE FROM p WHERE id = 'a'; UPDATE p SET id = 'e' WHERE id = 'd'; REPLACE INTO p VALUES ('e', NULL)",
        );
        assert_eq!(
            file.history(),
            [
                "c.deleted 1 2",
                "p.deleted b 2",
                "p.deleted a 2",
                "c.updated 2 2",
                "p.deleted d 2",
                "p.created e 1",
                "c.deleted 2 3",
                "p.updated e 2",
            ]
        );
    }
}

#[test]
fn row_that_replace_updates_and_then_removes_is_reported_as_deleted() {
    for kind in KINDS {
        let file = kind.captured(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, up REFERENCES t ON DELETE SET NULL)",
            &of("t"),
        );
        file.run(
            "PRAGMA foreign_keys = ON; INSERT INTO t VALUES (1, 1, NULL), (2, 2, 1); REPLACE INTO t VALUES (1, 2, NULL)",
        );
        assert_eq!(Vec::from_iter(replay_events(file.outbox()).unwrap().into_keys()), ["1"]);
        let deleted = texts(
            file.outbox(),
            "SELECT payload_json -> 'data' FROM outbox_events WHERE event_type = 't.deleted' AND aggregate_id = '2'",
        );
        assert_eq!(deleted, [r#"{"id":2,"u":2,"up":null}"#]);
    }
}

#[test]
fn self_referencing_table_emits_one_deletion_and_the_final_row() {
    for kind in KINDS {
        let file = kind.captured(
            "CREATE TABLE p (id TEXT PRIMARY KEY, up TEXT REFERENCES p (id) ON DELETE SET NULL ON UPDATE CASCADE)",
            &of("p"),
        );
        // The row that conflicts with the INSERT is saved, and the saved copy still exists when the row is deleted.
        file.run("PRAGMA foreign_keys = ON; INSERT INTO p VALUES ('a', NULL), ('b', 'a')");
        file.clear_events();
        file.run("INSERT OR IGNORE INTO p VALUES ('a', 'b'); DELETE FROM p WHERE id = 'a'");
        assert_eq!(file.history(), ["p.updated b 2", "p.deleted a 2"]);
        file.run("INSERT INTO p VALUES ('c', 'b')");
        file.clear_events();
        file.run("INSERT OR IGNORE INTO p VALUES ('b', 'c'); UPDATE p SET id = 'd' WHERE id = 'b'");
        assert_eq!(file.history(), ["p.updated c 2", "p.deleted b 3", "p.created d 1"]);
        file.run("INSERT INTO p VALUES ('s', 's'); UPDATE p SET id = 't' WHERE id = 's'");
        assert_eq!(file.data().pop().unwrap(), json!({"id": "t", "up": "t"}));
    }
}

#[test]
fn row_rewritten_by_another_trigger_is_captured_in_order() {
    for kind in KINDS {
        let file = kind.captured(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, n INTEGER, touched INTEGER DEFAULT 0);
             CREATE TRIGGER t_first BEFORE INSERT ON t WHEN NEW.n = 7 BEGIN INSERT OR REPLACE INTO t (id, n) VALUES (50, 1); END;
             CREATE TRIGGER t_touch AFTER UPDATE OF n ON t BEGIN UPDATE t SET touched = touched + 1 WHERE id = NEW.id; END;",
            &of("t"),
        );
        file.run("INSERT INTO t (id, n) VALUES (1, 7); INSERT OR REPLACE INTO t (id, n) VALUES (1, 7); UPDATE t SET n = 3 WHERE id = 1");
        let known = replay_events(file.outbox()).unwrap();
        assert_eq!(known.len(), 2, "{known:?}");
        assert_eq!(known["50"], json!({"id": 50, "n": 1, "touched": 0}));
        assert_eq!(file.history()[..4], ["t.created 50 1", "t.created 1 1", "t.updated 50 2", "t.updated 1 2"]);
    }
}

#[test]
fn replace_removes_a_row_although_a_trigger_writes_to_the_table_first() {
    for kind in KINDS {
        let file = kind.captured(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE);
             CREATE TRIGGER nested BEFORE INSERT ON t WHEN NEW.id = 2 BEGIN INSERT INTO t VALUES (9, 9); END",
            &of("t"),
        );
        file.run("INSERT INTO t VALUES (1, 1); REPLACE INTO t VALUES (2, 1), (3, 3)");
        assert_eq!(file.history()[1..], ["t.created 9 1", "t.deleted 1 2", "t.created 2 1", "t.created 3 1"]);

        // The foreign key changes a unique column between the two removals.
        let file = kind.captured(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, u UNIQUE, previous UNIQUE REFERENCES t ON DELETE SET NULL)",
            &of("t"),
        );
        file.run("INSERT INTO t VALUES (1, 1, NULL), (2, 2, NULL), (3, 3, 1); REPLACE INTO t VALUES (1, 2, NULL)");
        assert_eq!(Vec::from_iter(replay_events(file.outbox()).unwrap().into_keys()), ["1", "3"]);
    }
}

#[test]
fn one_row_can_replace_another_with_the_same_id() {
    let file = Kind::External.captured("CREATE TABLE t (id BLOB PRIMARY KEY, u UNIQUE)", &of("t"));
    file.run("INSERT INTO t VALUES (x'ab', 1); REPLACE INTO t VALUES ('ab', 1)");
    assert_eq!(file.history(), ["t.created ab 1", "t.deleted ab 2", "t.created ab 3"]);
}

#[test]
fn writes_succeed_after_the_column_of_an_expression_index_is_dropped() {
    for kind in KINDS {
        let file = kind.captured(
            "CREATE TABLE t (id INTEGER PRIMARY KEY, body); CREATE UNIQUE INDEX i ON t (json_extract(body, '$.a'))",
            &of("t"),
        );
        file.run(
            "INSERT INTO t VALUES (1, '{}'); DROP INDEX i; ALTER TABLE t DROP COLUMN body; INSERT INTO t VALUES (2)",
        );
        assert_eq!(file.data()[1], json!({"id": 2}));
    }
}

#[test]
fn newer_application_trigger_does_not_leave_a_capture_from_another_file_with_a_stale_row() {
    let mut file = Kind::External.captured("CREATE TABLE t (id INTEGER PRIMARY KEY, n)", &of("t"));
    file.run(
        "CREATE TRIGGER t_skip AFTER INSERT ON t BEGIN UPDATE t SET n = 1 WHERE id = NEW.id AND id = 1; SELECT RAISE(IGNORE); END;
         INSERT INTO t (id) VALUES (1), (2)",
    );
    file.settle();
    assert_eq!(file.data(), [json!({"id": 1, "n": 1}), json!({"id": 2, "n": null})]);
    file.run("INSERT INTO t (id) VALUES (3)");
    assert_eq!(file.history()[2..], ["t.created 3 1"]);
}

#[test]
fn newer_application_triggers_do_not_leave_consumers_with_a_stale_row() {
    let tables = "CREATE TABLE t (id INTEGER PRIMARY KEY, n INTEGER, touched INTEGER DEFAULT 0)";
    let later =
        "CREATE TRIGGER t_touch AFTER UPDATE OF n ON t BEGIN UPDATE t SET touched = touched + 1 WHERE id = NEW.id; END;
        CREATE TRIGGER t_skip AFTER INSERT ON t WHEN NEW.n = 7 BEGIN SELECT RAISE(IGNORE); END;
        CREATE TRIGGER t_limit AFTER INSERT ON t WHEN NEW.n = 8 BEGIN SELECT RAISE(FAIL, 'too many'); END;";
    let mut file = TestDb::captured(tables, &of("t"));
    file.run(&format!("INSERT INTO t (id, n) VALUES (1, 1); {later} UPDATE t SET n = 2"));
    assert_eq!(file.data().pop().unwrap(), json!({"id": 1, "n": 2, "touched": 1}), "the last event is the row");
    let shown = file.list().remove(0);
    assert!(shown.state == DriftState::Drift && shown.detail.contains("t_limit, t_skip, t_touch"), "{shown:?}");

    // The daemon does the same once the schema has stopped changing.
    assert!(capture::inline::gaps(&file.conn).unwrap()[0].overtaken);
    let fixed = file.follow();
    assert!(fixed.len() == 1 && fixed[0].missed, "t_skip and t_limit can suppress an event: {fixed:?}");
    assert_eq!(file.list()[0].state, DriftState::Ok);
    file.run("DELETE FROM outbox_events; UPDATE t SET n = 3; INSERT INTO t (id, n) VALUES (2, 7), (3, 1)");
    assert!(file.error_of("INSERT INTO t (id, n) VALUES (4, 1), (5, 8), (6, 1)").contains("too many"));
    assert_eq!(file.number("SELECT max(id) FROM t"), 5, "what RAISE(FAIL) leaves");
    let all = ["t.updated 1 4", "t.updated 1 5", "t.created 2 1", "t.created 3 1", "t.created 4 1", "t.created 5 1"];
    assert_eq!(file.history(), all);
    file.run("CREATE TRIGGER t_check AFTER INSERT ON t WHEN NEW.n < 0 BEGIN SELECT RAISE(ABORT, 'negative'); END");
    assert!(!file.follow()[0].missed, "RAISE(ABORT) undoes the change");
    // A BEFORE trigger cannot run between the change and the capture.
    file.run("CREATE TRIGGER t_before BEFORE UPDATE ON t BEGIN SELECT 1; END; CREATE TRIGGER after UPDATE ON t BEGIN SELECT 1; END");
    assert_eq!(file.list()[0].state, DriftState::Ok);
}

#[test]
fn text_from_json_functions_is_captured_as_a_string() {
    for kind in KINDS {
        let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, body TEXT, made AS (json(body)))";
        let mut file = kind.captured(table, &CaptureOptions { image: Some(Image::Both), ..of("t") });
        let statements =
            ["INSERT INTO t VALUES (1, json('{\"a\": 1}'))", "UPDATE t SET body = json_set(body, '$.a', 2)"];
        file.run(&statements.join(";"));
        file.python(&["DELETE FROM t".into(), statements[0].into(), statements[1].into()]);
        for data in file.data() {
            for row in [&data["before"], &data["after"]].into_iter().filter(|row| !row.is_null()) {
                assert!(row["body"].is_string() && row["made"] == row["body"], "{data}");
            }
        }
        assert_eq!(file.data().len(), 5);
    }
}
