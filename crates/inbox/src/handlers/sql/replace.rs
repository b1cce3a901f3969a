//! Finds a `REPLACE` that would delete or detach rows of another table.
//!
//! `REPLACE` deletes the old row, which runs the `ON DELETE` actions of the foreign keys that refer to it. Many
//! applications never see that, because their connections do not enforce foreign keys. A handler that writes such a
//! child table itself, as for an order with its lines, is taken to rely on the action.

use rusqlite::{Connection, Result};

use super::{SqlProblem, SqlProblemKind, Statement, mismatch};
use outboxd_store::sqlite::sql_text::{tokens, unquoted};
use outboxd_store::sqlite::statements::CachedStatements;

/// The tables that one statement changes.
struct Writes {
    line: usize,
    /// The table that the statement names.
    target: Option<Target>,
    /// The tables in which the statement, or a trigger that it fires, resolves a conflict by deleting a row.
    replaced: Vec<String>,
}

struct Target {
    table: String,
    is_update: bool,
}

impl Writes {
    /// Returns whether the statement maintains `child`. The `REPLACE` of a table that refers to itself does not, and an
    /// `UPDATE` cannot bring deleted rows back.
    fn maintains(&self, child: &Child, replaced: &str) -> bool {
        let Some(target) = &self.target else { return false };
        let is_same_replace = child.table == replaced && self.replaced.iter().any(|table| table == replaced);
        let updates_deleted_rows = target.is_update && child.action == "CASCADE";
        target.table.eq_ignore_ascii_case(&child.table) && !is_same_replace && !updates_deleted_rows
    }
}

/// A table with a foreign key that has an `ON DELETE` action.
struct Child {
    table: String,
    action: String,
}

/// Returns the first such `REPLACE` in the statements of a handler that enforces foreign keys.
pub(super) fn find_problem(conn: &Connection, statements: &[Statement]) -> Result<Option<SqlProblem>> {
    let mut handler = Vec::new();
    for Statement { sql, line } in statements {
        handler.push(Writes { line: *line, target: target(sql), replaced: replaced_tables(conn, sql)? });
    }
    for writes in &handler {
        for parent in &writes.replaced {
            let Some(Child { table, action }) = harmed_child(conn, parent, &handler)? else { continue };
            let verb = if action == "CASCADE" { "delete" } else { "change" };
            let message = format!(
                "REPLACE deletes the old row of {parent}, so ON DELETE {action} would {verb} rows of {table}; write \
                 INSERT ... ON CONFLICT DO UPDATE or UPDATE OR ABORT instead, or set foreign_keys = false in the handler"
            );
            return Ok(Some(SqlProblem { line: writes.line, message, kind: SqlProblemKind::Mismatch }));
        }
    }
    Ok(None)
}

/// Returns a table that the deletion of a row of `replaced` changes, and that the handler does not maintain.
fn harmed_child(conn: &Connection, replaced: &str, handler: &[Writes]) -> Result<Option<Child>> {
    const CHILDREN: &str = r#"SELECT child.name, reference.on_delete
        FROM sqlite_master AS child, pragma_foreign_key_list(child.name) AS reference
        WHERE child.type = 'table' AND reference."table" = ?1 COLLATE NOCASE
            AND reference.on_delete IN ('CASCADE', 'SET NULL', 'SET DEFAULT')"#;
    let mut losing_rows = vec![replaced.to_owned()];
    let mut next = 0;
    while let Some(parent) = losing_rows.get(next) {
        let children =
            conn.fetch_all(CHILDREN, [parent], |row| Ok(Child { table: row.get(0)?, action: row.get(1)? }))?;
        for child in children {
            if !handler.iter().any(|writes| writes.maintains(&child, replaced)) {
                return Ok(Some(child));
            }
            if child.action == "CASCADE" && !losing_rows.contains(&child.table) {
                losing_rows.push(child.table);
            }
        }
        next += 1;
    }
    Ok(None)
}

/// Reads the tables with a `REPLACE` from the statement's bytecode.
///
/// The text is not enough, because a `REPLACE` can come from a table's constraint or from a trigger, and an upsert or an
/// `OR` clause overrides it. In the bytecode, it is the only `Delete` that names its table (P4) and has no flags (P2): a
/// `DELETE` counts its changes, and an `UPDATE` is marked as one. The tests check this for the bundled SQLite.
fn replaced_tables(conn: &Connection, sql: &str) -> Result<Vec<String>> {
    let mut program = match conn.prepare(&format!("EXPLAIN {sql}")) {
        Ok(program) => program,
        // The statement cannot run, which is reported elsewhere.
        Err(error) if mismatch::logic_error(&error).is_some() => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut tables = Vec::new();
    let mut instructions = program.raw_query();
    while let Some(instruction) = instructions.next()? {
        let opcode: String = instruction.get("opcode")?;
        let flags: i64 = instruction.get("p2")?;
        if opcode == "Delete" && flags == 0 {
            tables.extend(instruction.get::<_, Option<String>>("p4")?);
        }
    }
    Ok(tables)
}

/// Returns the table that an `INSERT`, `REPLACE`, `UPDATE` or `DELETE` names.
fn target(sql: &str) -> Option<Target> {
    let tokens = tokens(sql);
    // A `WITH` clause can come first, and can call the function `replace`.
    let verb = tokens.windows(2).position(|pair| {
        let is_replace = pair[0].is_any_of(&["replace"]) && pair[1].is_any_of(&["into"]);
        is_replace || pair[0].is_any_of(&["insert", "update", "delete"])
    })?;
    let mut rest = &tokens[verb + 1..];
    if rest.first()?.is_any_of(&["or"]) {
        rest = rest.get(2..)?;
    }
    if rest.first()?.is_any_of(&["into", "from"]) {
        rest = &rest[1..];
    }
    let table = match rest {
        [_schema, dot, table, ..] if dot.text == "." => table,
        _ => rest.first()?,
    };
    Some(Target { table: unquoted(table.text).into_owned(), is_update: tokens[verb].is_any_of(&["update"]) })
}

#[cfg(test)]
mod tests {
    use super::super::check_handler;
    use super::*;

    fn schema() -> Connection {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(
            "PRAGMA foreign_keys = ON;
             CREATE TABLE customers (id TEXT PRIMARY KEY, name);
             CREATE TABLE notes (customer REFERENCES CUSTOMERS ON DELETE CASCADE ON UPDATE CASCADE);
             CREATE TABLE teams (id INTEGER PRIMARY KEY ON CONFLICT REPLACE, name);
             CREATE TABLE players (team REFERENCES teams ON DELETE SET DEFAULT);
             CREATE TABLE staff (id PRIMARY KEY, boss REFERENCES staff ON DELETE SET NULL) WITHOUT ROWID;
             CREATE TABLE orders (id PRIMARY KEY);
             CREATE TABLE lines (id PRIMARY KEY, of REFERENCES orders ON DELETE CASCADE);
             CREATE TABLE parcels (line REFERENCES lines ON DELETE CASCADE);
             CREATE TABLE countries (id PRIMARY KEY);
             CREATE TABLE cities (id PRIMARY KEY, country REFERENCES countries ON UPDATE CASCADE);
             CREATE TABLE imports (id);
             CREATE TRIGGER import AFTER INSERT ON imports BEGIN REPLACE INTO customers VALUES (NEW.id, ''); END",
        )
        .unwrap();
        conn
    }

    #[test]
    fn replace_that_runs_a_delete_action_does_not_fit_the_schema() {
        const NOTES: &str = "of customers, so ON DELETE CASCADE would delete rows of notes";
        let conn = schema();
        for (sql, expected) in [
            ("INSERT OR REPLACE INTO customers VALUES (:aggregate_id, 1)", NOTES),
            ("-- renamed\nreplace into main.[Customers] VALUES (1, 1)", NOTES),
            ("WITH new AS (SELECT 1, 1) INSERT OR /* ! */ REPLACE INTO customers SELECT * FROM new", NOTES),
            ("UPDATE OR REPLACE customers SET id = 1", NOTES),
            ("INSERT INTO imports VALUES (1)", NOTES),
            ("REPLACE INTO customers VALUES (1, 1); UPDATE notes SET customer = 1", NOTES),
            ("SELECT * FROM notes; REPLACE INTO customers VALUES (1, 'DELETE FROM notes')", NOTES),
            ("INSERT INTO teams VALUES (:aggregate_id, 1)", "SET DEFAULT would change rows of players"),
            ("REPLACE INTO staff VALUES (1, 2)", "SET NULL would change rows of staff"),
            ("REPLACE INTO orders VALUES (1); INSERT INTO lines VALUES (1, 1)", "delete rows of parcels"),
        ] {
            let problems = check_handler(&conn, sql, true);
            let [SqlProblem { message, kind: SqlProblemKind::Mismatch, .. }] = &problems[..] else {
                panic!("{sql}: {problems:?}")
            };
            assert!(message.contains(expected) && message.contains("ON CONFLICT DO UPDATE"), "{sql}: {message}");
            assert_eq!(check_handler(&conn, sql, false), [], "{sql}");
        }
    }

    #[test]
    fn statements_that_harm_no_child_are_valid() {
        let conn = schema();
        for sql in [
            "INSERT INTO customers VALUES (1, 1) ON CONFLICT DO UPDATE SET id = excluded.id, name = excluded.name",
            "UPDATE customers SET id = 2, name = replace(name, 'a', 'b')",
            "INSERT INTO customers VALUES (1, 'INSERT OR REPLACE INTO customers') -- REPLACE INTO customers",
            "UPDATE OR REPLACE customers SET name = 1",
            "DELETE FROM customers; DELETE FROM staff WHERE id = 1",
            "UPDATE staff SET id = 2, boss = 3",
            "REPLACE INTO cities VALUES (1, 1)",
            "REPLACE INTO countries VALUES (1)",
            "INSERT INTO teams VALUES (1, 1) ON CONFLICT DO UPDATE SET name = excluded.name",
            "INSERT OR IGNORE INTO teams VALUES (1, 1); UPDATE OR ABORT teams SET id = 2",
            "REPLACE INTO customers VALUES (1, 1); INSERT OR IGNORE INTO main.\"Notes\" VALUES (1)",
            "WITH old AS (SELECT replace(1, 2, 3)) DELETE FROM notes; REPLACE INTO customers VALUES (1, 1)",
            "REPLACE INTO orders VALUES (1); REPLACE INTO lines VALUES (1, 1); INSERT INTO parcels VALUES (1)",
        ] {
            assert_eq!(check_handler(&conn, sql, true), [], "{sql}");
        }
    }
}
