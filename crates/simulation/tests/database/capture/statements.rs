//! Random statements, checked by replaying their events.

use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rusqlite::Connection;
use serde_json::Value;

use super::kinds::{Gap, KINDS, Kind, backup, external_kind, gap, journal_mode};
use super::{ITEMS, of, replay_events, replay_events_across};
use crate::support::texts;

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

fn tables() -> impl Strategy<Value = String> {
    prop::sample::select(vec![ITEMS.to_owned(), ITEMS.replacen(");", ") WITHOUT ROWID;", 1)])
}

/// Checks the events after each statement. Those that are marked are rolled back.
fn check_statements(
    kind: Kind,
    journal_mode: &'static str,
    tables: &str,
    recursive: bool,
    batch_rows: usize,
    statements: &[(String, bool)],
) {
    let mut file = kind.file_in(journal_mode, tables);
    file.capture(&of("items"));
    file.limit_batches(batch_rows);
    file.run(if recursive { "PRAGMA recursive_triggers = ON" } else { "PRAGMA recursive_triggers = OFF" });
    for (sql, is_rolled_back) in statements {
        let before = is_rolled_back.then(|| file.history());
        if *is_rolled_back {
            file.run("BEGIN");
        }
        // A constraint may reject the statement. It then has no effect, or a partial one with OR FAIL.
        let _ = file.conn.execute(sql, []);
        if !file.conn.is_autocommit() {
            file.run("ROLLBACK");
        }
        assert_eq!(replay_events(file.outbox()), Ok(items(&file.conn)), "after {sql}");
        assert!(before.is_none_or(|before| before == file.history()), "{sql} was rolled back");
    }
    assert!(kind != Kind::Inline || file.number("SELECT count(*) FROM outboxd_capture_rows") <= 17);
}

fn statements() -> impl Strategy<Value = Vec<(String, bool)>> {
    prop::collection::vec((statement(), prop::bool::weighted(0.1)), 1..24)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(150))]

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn replaying_the_events_of_any_statements_reproduces_the_table(
        tables in tables(),
        recursive in any::<bool>(),
        statements in statements(),
    ) {
        check_statements(Kind::Inline, "wal", &tables, recursive, 1, &statements);
    }
}

/// What happens to a table in the external setup.
#[derive(Clone, Debug)]
enum Step {
    /// Statements that follow each other so quickly that the log has one time for several of them.
    Write(Vec<String>),
    Gap(Gap),
    Backup,
    Restore,
    Reset,
    /// The reader performs this many steps after some seconds.
    Read {
        seconds: u64,
        steps: usize,
    },
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => prop::collection::vec(statement(), 1..5).prop_map(Step::Write),
        3 => gap().prop_map(Step::Gap),
        2 => prop::sample::select(vec![Step::Backup, Step::Backup, Step::Restore, Step::Restore, Step::Reset]),
        8 => (0..4u64, 1..6usize).prop_map(|(seconds, steps)| Step::Read { seconds, steps }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(52), ..ProptestConfig::with_cases(60) })]

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn replaying_the_events_from_another_file_reproduces_the_table(
        tables in tables(),
        recursive in any::<bool>(),
        batch_rows in 1..6usize,
        statements in statements(),
        journal_mode in journal_mode(),
        kind in external_kind(),
    ) {
        check_statements(kind, journal_mode, &tables, recursive, batch_rows, &statements);
    }

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn replaying_the_events_reproduces_the_table_after_any_gaps_and_restores(
        tables in tables(),
        batch_rows in 1..6usize,
        steps in prop::collection::vec(step(), 5..40),
        journal_mode in journal_mode(),
        kind in external_kind(),
    ) {
        let mut file = kind.file_in(journal_mode, &tables);
        file.capture(&of("items"));
        file.limit_batches(batch_rows);
        let mut earlier = backup(&file.conn);
        for step in steps {
            match step {
                Step::Write(statements) => statements.iter().for_each(|sql| drop(file.conn.execute(sql, []))),
                Step::Gap(gap) => file.cause(gap),
                Step::Backup => earlier = backup(&file.conn),
                Step::Restore => file.restore(Some(&earlier)),
                Step::Reset => {
                    file.restore(None);
                    file.run(&tables);
                }
                Step::Read { seconds, steps } => {
                    file.daemon().advance(seconds);
                    (0..steps).for_each(|_| _ = file.daemon().step(true).unwrap());
                    file.reload_schema();
                }
            }
        }
        file.settle();
        if kind == Kind::ReadOnly {
            // No round runs until a restored file has been stable for five seconds.
            file.daemon().idle_for(5);
        }
        prop_assert_eq!(replay_events_across(file.outbox(), kind == Kind::External), Ok(items(&file.conn)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    #[cfg_attr(not(feature = "full"), ignore = "needs --features full")]
    fn python_sqlite_captures_the_same_events(statements in prop::collection::vec(statement(), 10..60)) {
        for kind in KINDS {
            let mut file = kind.captured(ITEMS, &of("items"));
            file.python(&statements);
            prop_assert_eq!(replay_events(file.outbox()), Ok(items(&file.conn)));
        }
    }
}
