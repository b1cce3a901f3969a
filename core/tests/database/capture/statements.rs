//! Random statements, checked by replaying their events.

use std::collections::BTreeMap;

use proptest::prelude::*;
use rusqlite::Connection;
use serde_json::Value;

use super::{ITEMS, TestDb, of, python, replay_events, texts};

pub(super) fn statement() -> impl Strategy<Value = String> {
    let id = || (0u8..4).prop_map(|n| format!("'i{n}'"));
    let code = || prop_oneof![Just("NULL".to_owned()), (0u8..4).prop_map(|n| n.to_string())];
    let name = || prop_oneof![Just("'x'"), Just("'a'"), Just("'A'"), Just("'b'"), Just("NULL")];
    let clause = || prop_oneof![Just(""), Just("OR REPLACE"), Just("OR IGNORE"), Just("OR FAIL"), Just("OR ROLLBACK")];
    let tail = prop_oneof![
        Just(""),
        Just("ON CONFLICT DO NOTHING"),
        Just("ON CONFLICT (id) DO UPDATE SET code = excluded.code, name = excluded.name"),
        Just("ON CONFLICT (code) DO UPDATE SET name = excluded.name"),
    ];
    let rows = prop::collection::vec((id(), code(), name()), 1..4);
    let insert = (clause(), rows, tail).prop_map(|(clause, rows, tail)| {
        let rows: Vec<String> = rows.into_iter().map(|(i, c, n)| format!("({i}, {c}, {n})")).collect();
        let tail = if clause.is_empty() { tail } else { "" };
        format!("INSERT {clause} INTO items (id, code, name) VALUES {} {tail}", rows.join(", "))
    });
    let update =
        (clause(), id(), code(), name(), id(), 0u8..4).prop_map(|(clause, new, code, name, old, what)| match what {
            0 => format!("UPDATE {clause} items SET id = {new} WHERE id = {old}"),
            1 => format!("UPDATE {clause} items SET code = {code}"),
            2 => format!("UPDATE {clause} items SET id = {new}, code = {code}, name = {name} WHERE id >= {old}"),
            _ => format!("UPDATE {clause} items SET name = {name} WHERE id = {old}"),
        });
    let delete = id().prop_map(|id| format!("DELETE FROM items WHERE id <= {id}"));
    prop_oneof![5 => insert, 4 => update, 1 => delete]
}

/// Returns the rows as they appear in events.
pub(super) fn items(conn: &Connection) -> BTreeMap<String, Value> {
    let sql = "SELECT json_object('id', id, 'code', code, 'name', name) FROM items";
    let rows = texts(conn, sql).into_iter().map(|text| serde_json::from_str::<Value>(&text).unwrap());
    rows.map(|row| (row["id"].as_str().unwrap().to_owned(), row)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    fn replaying_the_events_of_any_statements_reproduces_the_table(
        recursive in any::<bool>(),
        without_rowid in any::<bool>(),
        statements in prop::collection::vec(statement(), 1..24),
    ) {
        let tables = if without_rowid { ITEMS.replacen(");", ") WITHOUT ROWID;", 1) } else { ITEMS.to_owned() };
        let file = TestDb::captured(&tables, &of("items"));
        file.run(if recursive { "PRAGMA recursive_triggers = ON" } else { "PRAGMA recursive_triggers = OFF" });
        for sql in &statements {
            // A constraint may reject the statement. It then has no effect, or a partial one with OR FAIL.
            let _ = file.conn.execute(sql, []);
            let known = replay_events(&file.conn);
            prop_assert_eq!(known, Ok(items(&file.conn)), "after {}", sql);
        }
        prop_assert!(file.number("SELECT count(*) FROM outboxd_capture_rows") <= 17);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn python_sqlite_captures_the_same_events(statements in prop::collection::vec(statement(), 10..60)) {
        let file = TestDb::captured(ITEMS, &of("items"));
        python(&file.path, &statements);
        prop_assert_eq!(replay_events(&file.conn), Ok(items(&file.conn)));
    }
}
