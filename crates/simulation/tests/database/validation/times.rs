//! The triggers that validate and normalize times, compared with the parser.

use std::io::Write as _;
use std::process::{Command, Stdio};

use outboxd_event::time;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use rusqlite::Connection;
use rusqlite::types::Value;

use super::{WAYS, count, insert, new_database, valid_row, with};

fn column(conn: &Connection, name: &str) -> String {
    conn.query_row(&format!("SELECT CAST({name} AS TEXT) FROM outbox_events"), [], |r| r.get(0)).unwrap()
}

/// Returns and resets the number of aggregates that the relay would read again.
fn take_modified_count(conn: &Connection) -> usize {
    conn.execute("DELETE FROM outboxd_touched", []).unwrap()
}

/// The same 3,000 texts in every run: valid times, near misses and noise.
pub(super) fn samples() -> Vec<String> {
    let forms = prop_oneof![
        3 => "[ \t]?(19|20|99)[0-9]{2}-(0[0-9]|1[0-3])-([0-2][0-9]|3[01])([ Tt]([01][0-9]|2[0-4]):[0-6][0-9]\
            (:[0-6][0-9](\\.[0-9]{0,11})?)? {0,2}(|Z|z|UTC|GMT|CET|[+-][01][0-5](:?[0-6][05])?)\
            (| UTC| -03 m=\\+1| pm|\\[Europe/Paris\\]|\\[))?\r?",
        1 => "2026-02-2[89] 23:59(:59(\\.[0-9]{1,10})?)?",
        1 => "(0000-01-01 00|9999-12-31 23):[03]0(:00)?([+-]0[01]:?00)?",
        2 => "[0-9]{7,15}(\\.[0-9]{0,11}){0,2}",
        1 => "[0-9TZ:. +-]{0,26}",
        2 => "2026-1[02]-0[19] 0[0-9]:[0-5][0-9](:00)?([0-9:. +Z-]{0,7}|[^\\x00]{0,4})",
    ];
    let mut runner = TestRunner::deterministic();
    (0..3_000).map(|_| forms.new_tree(&mut runner).unwrap().current()).collect()
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn the_triggers_and_the_parser_implement_the_same_grammar() {
    let (_dir, conn) = new_database();
    conn.execute_batch("BEGIN").unwrap();
    let mut accepted = 0;
    for (i, form) in samples().into_iter().enumerate() {
        let name = ["available_at", "created_at"][i % 2];
        conn.execute("DELETE FROM outbox_events", []).unwrap();
        let stored = insert(&conn, "", &with(name, form.clone()), "").ok().map(|_| column(&conn, name));
        assert_eq!(stored, time::normalize(&form), "{name} = {form:?}");
        accepted += usize::from(stored.is_some());
    }
    assert!((500..2_500).contains(&accepted), "the samples are one-sided: {accepted}");
}

#[test]
#[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
fn pythons_sqlite_stores_the_same_values() {
    const PROGRAM: &str = "
import json, sqlite3, sys
c = sqlite3.connect(sys.argv[1])
stored = []
for i, form in enumerate(json.load(sys.stdin)):
    try:
        seq = c.execute('''INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
            schema_version, payload_json, available_at) VALUES (?, 't', 'a', ?, 't.x', 1, '{}', ?)''', (f'e{i}', i + 1, form)).lastrowid
        stored += c.execute('SELECT available_at FROM outbox_events WHERE seq = ?', (seq,)).fetchone()
    except sqlite3.IntegrityError:
        stored.append(None)
print(json.dumps(stored))
";
    let (dir, _conn) = new_database();
    let forms = samples();
    let mut python = Command::new("python3");
    python.args(["-c", PROGRAM]).arg(dir.path().join("app.db")).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = python.spawn().unwrap();
    child.stdin.take().unwrap().write_all(&serde_json::to_vec(&forms).unwrap()).unwrap();
    let stored: Vec<Option<String>> = serde_json::from_slice(&child.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(stored.len(), forms.len());
    for (form, stored) in forms.iter().zip(stored) {
        assert_eq!(stored, time::normalize(form), "{form:?}");
    }
}

#[test]
fn times_as_drivers_bind_them_are_stored_as_the_same_instant() {
    let text = |text: &str| Value::Text(text.into());
    let (_dir, conn) = new_database();
    for (bound, stored) in [
        (text("2099-01-01 10:00:00"), "2099-01-01 10:00:00"),
        (text("2099-01-01T10:00:00.123456+00:00"), "2099-01-01 10:00:00.123456"),
        (text("2099-01-01 10:00:00.000 +00:00"), "2099-01-01 10:00:00.000"),
        (text("2099-01-01T00:30:00+0100"), "2098-12-31 23:30:00"),
        (text("2099-01-01 05:00:00.5 -0500 EST m=+0.01"), "2099-01-01 10:00:00.5"),
        (text("2099-01-01"), "2099-01-01 00:00:00"),
        (Value::Integer(4_070_944_800), "2099-01-01 10:00:00"),
        (Value::Real(4_070_944_800.25), "2099-01-01 10:00:00.25"),
        (Value::Integer(4_070_944_800_007), "2099-01-01 10:00:00.007"),
        (Value::Real(4_070_944_800_007.0), "2099-01-01 10:00:00.007"),
    ] {
        for recursive in [false, true] {
            conn.pragma_update(None, "recursive_triggers", recursive).unwrap();
            conn.execute_batch("BEGIN").unwrap();
            let mut row = with("available_at", bound.clone());
            row.push(("created_at", bound.clone()));
            assert_eq!(insert(&conn, "", &row, "").unwrap(), 1);
            assert_eq!([column(&conn, "available_at"), column(&conn, "created_at")], [stored; 2], "{bound:?}");
            assert_eq!(
                (conn.last_insert_rowid(), take_modified_count(&conn)),
                (1, 0),
                "a new row is ahead of the relay"
            );

            conn.execute("UPDATE outbox_events SET available_at = CURRENT_TIMESTAMP", []).unwrap();
            take_modified_count(&conn);
            assert_eq!(conn.execute("UPDATE outbox_events SET available_at = ?1", [&bound]).unwrap(), 1);
            assert_eq!(
                (column(&conn, "available_at"), take_modified_count(&conn)),
                (stored.to_owned(), 1),
                "{bound:?}"
            );
            conn.execute_batch("ROLLBACK").unwrap();
        }
    }
}

#[test]
fn an_unreadable_time_is_refused_whatever_the_conflict_clause() {
    let (_dir, conn) = new_database();
    for (how, tail) in WAYS {
        for name in ["available_at", "created_at"] {
            let error = insert(&conn, how, &with(name, "01/02/2099".to_owned()), tail).unwrap_err();
            assert_eq!(error.to_string(), format!("outboxd: {name} must be {}", time::FORMS));
            assert_eq!(count(&conn), 0);
        }
    }
    insert(&conn, "", &valid_row(), "").unwrap();
    let error = conn.execute("UPDATE OR IGNORE outbox_events SET available_at = 'tomorrow'", []).unwrap_err();
    assert!(error.to_string().contains("available_at must be"), "{error}");
}

#[test]
fn an_update_to_zero_or_the_empty_string_makes_an_event_due() {
    for now in ["0", "''", "created_at"] {
        let (_dir, conn) = new_database();
        insert(&conn, "", &with("available_at", "2099-01-01".to_owned()), "").unwrap();
        conn.execute("UPDATE outbox_events SET created_at = 'overwritten'", []).unwrap();
        conn.execute(&format!("UPDATE outbox_events SET available_at = {now}"), []).unwrap();
        assert_eq!(column(&conn, "available_at BETWEEN '2020' AND CURRENT_TIMESTAMP"), "1", "{now}");
        assert_eq!(take_modified_count(&conn), 1);
    }
}
