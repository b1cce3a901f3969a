//! The emit table: a plain table that takes custom events in the application's file, in the external setup.
//!
//! It has the name and the columns of the view `outboxd_emit`, so one INSERT serves both. It belongs to the application,
//! which may also create it as a model of its ORM.

use rusqlite::Connection;

use super::portable::STATEMENT_SEPARATOR;
use super::{ddl, stored_sql};
use crate::sqlite::error::Result;

pub const NAME: &str = ddl::EMIT_VIEW.name;

/// `CREATE TABLE IF NOT EXISTS` would do nothing beside the view. SQLite reports the name of a constraint that fails.
const CHECKS: [&str; 3] = [
    "CREATE TEMP TABLE IF NOT EXISTS outboxd_emit_checks (
    has_outbox INTEGER
        CONSTRAINT \"outboxd: this file has an outbox, whose view outboxd_emit takes the same INSERT; it needs no table\"
        CHECK (NOT has_outbox)
)",
    "INSERT INTO outboxd_emit_checks (has_outbox)
SELECT count(*) FROM sqlite_master WHERE name = 'outboxd_meta' OR name = 'outboxd_emit' AND type = 'view'",
    "DROP TABLE temp.outboxd_emit_checks",
];

/// The rules of [`ddl`] apply. A JSON function in a CHECK would make the file unreadable for SQLite 3.40 with
/// `trusted_schema = OFF`, so only the start of `data` is checked here. The view takes NULL for a default, and so does
/// `ON CONFLICT REPLACE`.
///
/// A column without a type converts no value. JavaScript drivers bind the id 3 as a real, which a TEXT column stores as
/// `'3.0'`, and a NUMERIC column would store `'007'` as 7. For a BLOB column, ORMs accept only bytes.
const CREATE: &str = "CREATE TABLE IF NOT EXISTS outboxd_emit (
    id             INTEGER PRIMARY KEY,
    aggregate_type TEXT NOT NULL CHECK (aggregate_type <> ''),
    aggregate_id        NOT NULL CHECK (aggregate_id <> ''),
    event_type     TEXT NOT NULL CHECK (event_type <> ''),
    data           TEXT NOT NULL
                   CONSTRAINT data_must_be_a_json_object CHECK (unicode(ltrim(data, char(9, 10, 13, 32))) IS 123),
    schema_version INTEGER DEFAULT 1,
    event_id       TEXT NOT NULL ON CONFLICT REPLACE DEFAULT /* expr */ (lower(hex(randomblob(16)))) UNIQUE,
    headers_json   TEXT,
    created_at     TEXT NOT NULL DEFAULT /* expr */ (strftime('%Y-%m-%d %H:%M:%f', 'now'))
)";

/// Returns SQL that creates the table. It runs inside or outside a transaction, any number of times.
pub fn script() -> String {
    let statements = [&CHECKS[..], &[CREATE]].concat();
    format!(
        "-- the table for custom events in the external setup of outboxd\n{};\n",
        statements.join(&format!(";\n{STATEMENT_SEPARATOR}\n\n"))
    )
}

/// Returns whether `outboxd_emit` is a table, and neither missing nor the view.
pub fn exists(conn: &Connection) -> Result<bool> {
    Ok(stored_sql(conn, NAME)?.is_some_and(|(kind, _)| kind == "table"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const INSERT: &str = "INSERT INTO outboxd_emit (aggregate_type, aggregate_id, event_type, data, event_id)
        VALUES ('order', 42, 'order.placed', ?1, NULL)";

    #[test]
    fn script_runs_twice_in_a_transaction_and_the_table_takes_only_objects() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(&format!("PRAGMA trusted_schema = OFF; BEGIN; {0} {0} COMMIT", script())).unwrap();
        for data in ["{}", "\r\n\t {\"a\": 1}"] {
            assert_eq!(conn.execute(INSERT, [data]), Ok(1));
        }
        for data in ["", " ", "[]", "not json"] {
            assert!(conn.execute(INSERT, [data]).unwrap_err().to_string().contains("data_must_be_a_json_object"));
        }
    }

    #[test]
    fn table_and_outbox_refuse_each_other() {
        let outbox = super::super::portable::migration_script();
        let orders = [(&outbox, &script(), "it needs no table"), (&script(), &outbox, "has the table outboxd_emit")];
        for (first, second, why) in orders {
            let conn = Connection::open_in_memory().unwrap();
            conn.execute_batch(first).unwrap();
            let error = conn.execute_batch(second).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }
}
