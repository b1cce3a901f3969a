//! The current triggers, compared with those of the release that has the same schema version.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use outboxd_admin::maintenance::migrate::{self, MigrateOptions};
use outboxd_setup::dropped_tables;
use outboxd_store::schema::{self, ddl};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use rusqlite::Connection;

use super::{WAYS, new_database, times};
use crate::support::in_transaction;

/// Replaces the current triggers with the released ones.
const RELEASED: &str = include_str!("released_triggers.sql");

/// Everything that a statement can change in the outbox. Times that were read from the clock are masked.
const EVENTS: &str = "SELECT json_array(last_insert_rowid(), json_group_array(json_array(seq, quote(event_id),
    quote(aggregate_type), quote(aggregate_id), aggregate_version, quote(event_type), schema_version, status, attempt_count,
    stream_seq, failing_since, hex(headers_json), typeof(payload_json), hex(payload_json),
    iif(abs(julianday(created_at) - julianday()) < 0.1, 'now', typeof(created_at) || hex(created_at)),
    iif(abs(julianday(available_at) - julianday()) < 0.1, 'now', typeof(available_at) || hex(available_at)))))
    FROM outbox_events";

/// The aggregates that the relay would read again.
const TOUCHED: &str = "SELECT json_group_array(aggregate_id) FROM (SELECT * FROM outboxd_touched ORDER BY id)";

const SCHEMA: &str = "SELECT group_concat(sql ORDER BY name) FROM sqlite_master";

/// SQL values that are wrong for most columns.
const ODD_VALUES: [&str; 12] =
    ["NULL", "''", "0", "'0'", "-1", "1.5", "'7'", "'many'", "x''", "x'7b7d'", "char(0)", "4611686018427387905"];

const HEADERS: [&str; 18] = [
    "'{}'",
    r#"'{"traceparent":"00-01","X-Note":"ü"}'"#,
    r#"'{"natsu":"a","cell":"b","outboxd":"c"}'"#,
    r#"'{"a":"b","NATS-Msg-Id":"c"}'"#,
    r#"'{"nats-":"c"}'"#,
    r#"'{"Ce-id":"c"}'"#,
    r#"'{"outBoxd-Seq":"c"}'"#,
    r#"'{"":"c"}'"#,
    r#"'{"a b":"c"}'"#,
    r#"'{"a":"b","c":1}'"#,
    r#"'{"a":null}'"#,
    r#"'{"a":"\u0000"}'"#,
    r#"'{"a":"b\u001f"}'"#,
    r#"'{"a":"\u007f"}'"#,
    "'[]'",
    "'{nope'",
    r#"'{"a":"' || hex(zeroblob(8188)) || '"}'"#,
    r#"'{"ab":"' || hex(zeroblob(8188)) || '"}'"#,
];

/// SQL values for a time: valid ones, near misses and noise, of every storage class.
fn time_value() -> BoxedStrategy<String> {
    let text = select(times::samples()).prop_map(|text| format!("'{}'", text.replace('\'', "''"))).boxed();
    prop_oneof![
        6 => text.clone(),
        2 => "'2031-0[12]-01 00:00:0[01](\\.[0-9]{0,10})?'",
        1 => "[1-9][0-9]{8,12}(\\.5)?",
        1 => text.clone().prop_map(|text| format!("CAST({text} AS BLOB)")),
        1 => text.prop_map(|text| format!("{text} || char(0, 49)")),
        1 => select(&ODD_VALUES[..]).prop_map(String::from),
    ]
    .boxed()
}

fn insert_statement(time: BoxedStrategy<String>) -> impl Strategy<Value = String> {
    const ODD_COLUMNS: [&str; 13] = [
        "event_id",
        "aggregate_type",
        "aggregate_id",
        "aggregate_version",
        "event_type",
        "schema_version",
        "payload_json",
        "headers_json",
        "status",
        "seq",
        "attempt_count",
        "stream_seq",
        "failing_since",
    ];
    let other = prop_oneof![
        2 => (Just("created_at"), time.clone()),
        2 => (Just("available_at"), time),
        1 => (Just("headers_json"), select(&HEADERS[..]).prop_map(String::from)),
        1 => (select(&ODD_COLUMNS[..]), select(&ODD_VALUES[..]).prop_map(String::from)),
    ];
    (0..12_u8, select(&WAYS[..]), prop::collection::vec(other, 0..4)).prop_map(|(number, (how, tail), others)| {
        let required = [
            ("event_id", format!("'e{number}'")),
            ("aggregate_type", "'asset'".into()),
            ("aggregate_id", format!("'a{}'", number % 2)),
            ("aggregate_version", (1 + number % 10).to_string()),
            ("event_type", "'asset.made'".into()),
            ("schema_version", "1".into()),
            ("payload_json", "'{}'".into()),
        ];
        let row: BTreeMap<&str, String> = required.into_iter().chain(others).collect();
        let (columns, values): (Vec<_>, Vec<_>) = row.into_iter().unzip();
        format!("INSERT {how} INTO outbox_events ({}) VALUES ({}) {tail}", columns.join(", "), values.join(", "))
    })
}

/// The same statements in every run.
fn statements(count: usize) -> Vec<String> {
    let time = time_value();
    let assignment = prop_oneof![
        4 => time.clone().prop_map(|time| format!("available_at = {time}")),
        1 => time.clone().prop_map(|time| format!("created_at = {time}")),
        2 => "available_at = (available_at|created_at|0|'')",
        2 => "status = '(pending|pending|published|failed)'",
        1 => "failing_since = (NULL|5)",
    ];
    let update = (prop::collection::vec(assignment, 1..3), 0..2_u8)
        .prop_map(|(set, parity)| format!("UPDATE outbox_events SET {} WHERE seq % 2 = {parity}", set.join(", ")));
    let statement = prop_oneof![
        20 => insert_statement(time),
        8 => update,
        1 => "DELETE FROM outbox_events",
        1 => "PRAGMA recursive_triggers = [01]",
    ];
    let mut runner = TestRunner::deterministic();
    (0..count).map(|_| statement.new_tree(&mut runner).unwrap().current()).collect()
}

fn in_memory(changes: &str) -> Connection {
    let conn = Connection::open_in_memory().unwrap();
    conn.execute_batch(&(schema::script() + changes)).unwrap();
    conn
}

fn query(conn: &Connection, sql: &str) -> String {
    conn.prepare_cached(sql).unwrap().query_row([], |row| row.get(0)).unwrap()
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn statements_have_the_same_results_as_with_the_released_triggers() {
    let current = in_memory("");
    let released = in_memory(RELEASED);
    let mut inserted = 0;
    let mut errors = BTreeSet::new();
    for sql in statements(4_000) {
        let run = |conn: &Connection| {
            conn.execute("DELETE FROM outboxd_touched", []).unwrap();
            (conn.execute(&sql, []).map_err(|error| error.to_string()), query(conn, EVENTS), query(conn, TOUCHED))
        };
        let outcome = run(&current);
        assert_eq!(outcome, run(&released), "{sql}");
        inserted += usize::from(sql.starts_with("INSERT") && outcome.0 == Ok(1));
        errors.extend(outcome.0.err());
    }
    assert!(inserted > 500, "too few rows were accepted: {inserted}");
    for trigger in [ddl::GUARD_INSERT, ddl::TIME_UPDATE] {
        for rest in trigger.sql.split("RAISE(ABORT, '").skip(1) {
            let message = rest.split_once("')").unwrap().0.replace("''", "'");
            assert!(errors.contains(&message), "no statement failed with: {message}");
        }
    }
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn results_are_the_same_in_pythons_sqlite() {
    const PROGRAM: &str = "
import json, sqlite3, sys
schema, released, queries, statements = json.load(sys.stdin)
old, new = (sqlite3.connect(':memory:', isolation_level=None) for _ in range(2))
old.executescript(schema + released)
new.executescript(schema)
def run(c, sql):
    c.execute('DELETE FROM outboxd_touched')
    try:
        result = c.execute(sql).rowcount
    except sqlite3.IntegrityError as e:
        result = str(e)
    return result, [c.execute(query).fetchone() for query in queries]
for sql in statements:
    results = run(old, sql), run(new, sql)
    assert results[0] == results[1], (sql, results)
";
    let input = serde_json::to_vec(&(schema::script(), RELEASED, [EVENTS, TOUCHED], statements(1_000))).unwrap();
    let mut child = Command::new("python3").args(["-c", PROGRAM]).stdin(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(&input).unwrap();
    assert!(child.wait().unwrap().success());
}

#[test]
fn released_triggers_are_valid_until_db_init_replaces_them() {
    let (dir, conn) = new_database();
    let init = || outboxd_setup::init(&dir.path().join("app.db"), "", false).unwrap().restored;
    let current = query(&conn, SCHEMA);
    conn.execute_batch(RELEASED).unwrap();
    assert_eq!(schema::differences(&conn).unwrap(), [""; 0]);
    assert_eq!(init().len(), 4);
    assert_eq!(query(&conn, SCHEMA), current);

    conn.execute_batch(&RELEASED.replace("16384", "99999")).unwrap();
    assert_eq!(init().len(), 3, "a trigger that someone has edited is left to `db migrate`");
    let differences = schema::differences(&conn).unwrap();
    assert_eq!(differences, ["the trigger outboxd_guard_insert differs from outboxd's definition"]);
}

#[test]
fn no_repair_leaves_a_mix_of_released_and_current_triggers() {
    let repairs: [fn(&Path); 3] = [
        |path| drop(outboxd_setup::init(path, "", false).unwrap()),
        |path| drop(migrate::migrate(path, &MigrateOptions::default()).unwrap()),
        |path| {
            let conn = Connection::open(path).unwrap();
            in_transaction(&conn, |tx| dropped_tables::restore_objects(tx, "test")).unwrap();
        },
    ];
    for repair in repairs {
        let (dir, conn) = new_database();
        let current = query(&conn, SCHEMA);
        conn.execute_batch(&format!("{RELEASED} DROP TRIGGER outboxd_time_insert")).unwrap();
        repair(&dir.path().join("app.db"));
        assert_eq!(query(&conn, SCHEMA), current);
    }
}

#[test]
fn insert_compiles_to_fewer_instructions() {
    const EXPLAIN: &str = "EXPLAIN INSERT INTO outbox_events DEFAULT VALUES";
    let count = |conn: Connection| conn.prepare(EXPLAIN).unwrap().query_map([], |_| Ok(())).unwrap().count();
    let current = count(in_memory(""));
    let released = count(in_memory(RELEASED));
    assert!(current * 4 <= released * 3, "{current} instructions, and {released} with the released triggers");
}
