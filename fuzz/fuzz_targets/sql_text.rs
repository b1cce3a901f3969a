//! The SQL tokenizer, compared with SQLite's own parser.
//!
//! The input is used as the tail of a `SELECT`, as the columns of a `CREATE TABLE`, and as an identifier. No query from
//! the input is run.

#![no_main]

// The module is private to its crate.
#[allow(dead_code)]
#[path = "../../crates/store/src/sqlite/sql_text.rs"]
mod sql_text;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use libfuzzer_sys::fuzz_target;
use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use sql_text::{add_parent_column, mentions, quote, tokens};

const TABLE: &str = "outbox_events";

fuzz_target!(|input: &str| {
    // SQLite stops at a NUL. A PRAGMA after a semicolon would take effect when it is prepared.
    if input.contains('\0') || input.to_ascii_lowercase().contains("pragma") {
        return;
    }
    let db = Connection::open_in_memory().unwrap();
    db.execute_batch("CREATE TABLE outbox_events (event_id TEXT PRIMARY KEY, a); CREATE TABLE t (a, b)").unwrap();
    check_query(&db, &format!("SELECT {input}"));
    check_references(&db, &format!("CREATE TABLE child ({input})"));
    check_identifier(&db, input);
});

fn check_query(db: &Connection, sql: &str) {
    let is_read = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&is_read);
    db.authorizer(Some(move |context: AuthContext<'_>| {
        if matches!(context.action, AuthAction::Read { table_name, .. } if table_name.eq_ignore_ascii_case(TABLE)) {
            flag.store(true, Ordering::Relaxed);
        }
        Authorization::Allow
    }))
    .unwrap();
    let Some(program) = opcodes(db, sql) else { return };
    assert!(!is_read.load(Ordering::Relaxed) || mentions(sql, TABLE), "SQLite reads {TABLE} in {sql:?}");
    let stripped = without_comments(sql);
    assert_eq!(opcodes(db, &stripped), Some(program), "{sql:?} differs from {stripped:?}");
}

/// Compiles a statement to SQLite's bytecode.
fn opcodes(db: &Connection, sql: &str) -> Option<Vec<String>> {
    let mut statement = db.prepare(&format!("EXPLAIN {sql}")).ok()?;
    // Tcl's `$name(...)` can contain anything. Stored SQL has no parameters, and handlers only have `:name`.
    if (1..=statement.parameter_count()).any(|i| statement.parameter_name(i).is_some_and(|name| name.contains('('))) {
        return None;
    }
    let opcodes = statement.raw_query().mapped(|row| row.get("opcode")).collect::<Result<_, _>>();
    opcodes.ok()
}

/// Replaces everything that the tokenizer skips with one space.
fn without_comments(sql: &str) -> String {
    let mut stripped = String::new();
    let mut end = 0;
    for token in tokens(sql) {
        let start = token.end - token.text.len();
        assert!(start >= end && token.text == &sql[start..token.end]);
        stripped.extend([if start > end { " " } else { "" }, token.text]);
        end = token.end;
    }
    stripped
}

/// Naming the parent column changes the implicit references to the table, and no others.
fn check_references(db: &Connection, sql: &str) {
    let Some(mut expected) = references(db, sql) else { return };
    for (_, parent, column) in &mut expected {
        if parent.eq_ignore_ascii_case(TABLE) {
            column.get_or_insert_with(|| "event_id".to_owned());
        }
    }
    let edited = add_parent_column(sql, TABLE, "event_id").unwrap_or_else(|| sql.to_owned());
    assert_eq!(references(db, &edited), Some(expected), "{sql:?} became {edited:?}");
}

/// Lists child column, parent table and parent column of each foreign key that `sql` declares.
fn references(db: &Connection, sql: &str) -> Option<Vec<(String, String, Option<String>)>> {
    let transaction = db.unchecked_transaction().unwrap();
    transaction.execute(sql, []).ok()?;
    let mut list =
        transaction.prepare(r#"SELECT "from", "table", "to", seq FROM pragma_foreign_key_list('child')"#).unwrap();
    let rows: Vec<(String, String, Option<String>, i64)> =
        list.query_map([], |row| row.try_into()).unwrap().collect::<Result<_, _>>().unwrap();
    // A composite key cannot refer to the table's single primary key column.
    rows.into_iter().map(|(from, table, to, position)| (position == 0).then_some((from, table, to))).collect()
}

fn check_identifier(db: &Connection, name: &str) {
    let sql = format!("SELECT 1 AS {}", quote(name));
    assert_eq!(db.prepare(&sql).unwrap().column_names(), [name]);
    assert!(mentions(&sql, name), "{sql:?} does not mention {name:?}");
}
