//! Checks that `processed_events` can take the dedupe records.

use rusqlite::Connection;

use crate::rules::dedupe::dedupe_key;
use outboxd_event::time;
use outboxd_store::sqlite::error::{Result, Step};
use outboxd_store::sqlite::statements::CachedStatements;

/// Writes the record with the key `?1` and the time `?2`, unless it exists.
pub(crate) const INSERT: &str = "INSERT INTO processed_events (event_id, processed_at) VALUES (?1, ?2 || 'Z')
    ON CONFLICT (event_id) DO NOTHING";

/// Returns why the inbox cannot write its records to `processed_events`, which may be the application's table.
///
/// The records are tried on an empty copy of the table and its indexes, so the database is neither written nor locked.
pub fn find_problem(conn: &Connection) -> Result<Option<String>> {
    const STEP: &str = "check processed_events";
    const SQL: &str = "SELECT sql FROM sqlite_master
        WHERE tbl_name = 'processed_events' COLLATE NOCASE AND type IN ('table', 'index') AND sql IS NOT NULL
        ORDER BY type = 'index'";
    let definitions: Vec<String> = conn.fetch_all(SQL, [], |row| row.get(0)).step(STEP)?;
    let copy = Connection::open_in_memory().step(STEP)?;
    // The copy has no parent tables.
    copy.pragma_update(None, "foreign_keys", false).step(STEP)?;
    Ok(match write_samples(&copy, &definitions) {
        Ok(true) => None,
        Ok(false) => Some("a constraint with ON CONFLICT IGNORE or REPLACE drops them".into()),
        Err(error) => Some(error.to_string()),
    })
}

/// Creates the table and writes two records, as one batch does. Returns whether it has both.
fn write_samples(copy: &Connection, definitions: &[String]) -> rusqlite::Result<bool> {
    for definition in definitions {
        copy.execute(definition, [])?;
    }
    for event_id in ["one", "another"] {
        copy.execute(INSERT, (dedupe_key("", "source", event_id), time::format_stored(0)))?;
    }
    copy.query_row("SELECT count(*) = 2 FROM processed_events", [], |row| row.get(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table_problem(columns: &str, rest: &str) -> Option<String> {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(&format!("CREATE TABLE Processed_Events ({columns}) {rest}")).unwrap();
        find_problem(&conn).unwrap()
    }

    #[test]
    fn table_that_cannot_take_the_records_is_found() {
        for (columns, rest, problem) in [
            ("event_id TEXT PRIMARY KEY, processed_at, consumer NOT NULL", "", "consumer"),
            ("event_id, consumer DEFAULT '', processed_at, PRIMARY KEY (consumer, event_id)", "", "ON CONFLICT"),
            ("event_id INTEGER PRIMARY KEY, processed_at", "", "datatype mismatch"),
            ("event_id TEXT PRIMARY KEY, processed_at INTEGER", "STRICT", "INTEGER"),
            ("event_id TEXT PRIMARY KEY CHECK (length(event_id) = 36), processed_at", "", "CHECK"),
            (
                "event_id PRIMARY KEY, processed_at",
                "; CREATE UNIQUE INDEX t ON processed_events (processed_at)",
                "UNIQUE",
            ),
            ("event_id TEXT PRIMARY KEY, processed_at, consumer NOT NULL ON CONFLICT IGNORE", "", "drops them"),
        ] {
            let found = table_problem(columns, rest);
            assert!(found.as_ref().is_some_and(|found| found.contains(problem)), "{columns}: {found:?}");
        }
    }

    #[test]
    fn table_with_optional_columns_takes_the_records() {
        for (columns, rest) in [
            ("event_id TEXT PRIMARY KEY, processed_at, consumer NOT NULL DEFAULT 'a', note", "WITHOUT ROWID"),
            ("id INTEGER PRIMARY KEY NOT NULL, event_id UNIQUE, processed_at, user REFERENCES users (id)", ""),
            ("event_id, processed_at", "; CREATE UNIQUE INDEX k ON processed_events (event_id)"),
        ] {
            assert_eq!(table_problem(columns, rest), None, "{columns}");
        }
    }
}
