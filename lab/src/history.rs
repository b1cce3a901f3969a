//! Fills an outbox with old rows that are published, failed or waiting to retry.
//!
//! To write millions of rows in seconds, it bypasses the validation trigger and never syncs. Use it only on a test or
//! benchmark database that no other process has open.

use std::path::Path;

use rusqlite::{Connection, params};

use crate::{LabError, application, cannot, wait};

const ROWS_PER_TRANSACTION: usize = 100_000;

/// The number of rows of each kind that precede the measured backlog.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History {
    pub published: usize,
    /// Each is the first event of its own aggregate, and blocks it.
    pub failed: usize,
    /// Each belongs to its own aggregate, has been attempted once and is due in an hour.
    pub backoff: usize,
}

/// The stream is not the daemon's, which would report these events as lost.
const PUBLISHED: &str = "'published', 1, '2020-01-01 00:00:00', '2020-01-01 00:00:01', NULL, 'EARLIER', n";
const FAILED: &str = "'failed', 10, '2020-01-01 00:00:00', NULL, 'too large', NULL, NULL";
const BACKOFF: &str = "'pending', 1, strftime('%Y-%m-%d %H:%M:%f', 'now', '+1 hour'), NULL, 'refused', NULL, NULL";

/// Inserts the rows in backoff, then the failed rows, then the published rows, each with `payload` bytes of payload.
pub fn write(database: &Path, history: History, payload: usize) -> Result<(), LabError> {
    let connection = application::open(database)?;
    connection.execute_batch("PRAGMA synchronous = OFF; PRAGMA cache_size = -262144").map_err(cannot("prepare"))?;
    const GUARD: &str = "SELECT sql FROM sqlite_schema WHERE type = 'trigger' AND name = 'outboxd_guard_insert'";
    let trigger_sql: String =
        connection.query_row(GUARD, [], |row| row.get(0)).map_err(cannot("read the validation trigger"))?;
    connection.execute_batch("DROP TRIGGER outboxd_guard_insert").map_err(cannot("drop the validation trigger"))?;
    insert_rows(&connection, "backoff", history.backoff, BACKOFF, payload)?;
    insert_rows(&connection, "failed", history.failed, FAILED, payload)?;
    insert_rows(&connection, "published", history.published, PUBLISHED, payload)?;
    connection.execute_batch(&trigger_sql).map_err(cannot("recreate the validation trigger"))?;
    connection.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)").map_err(cannot("truncate the WAL"))?;
    Ok(())
}

fn insert_rows(
    connection: &Connection,
    kind: &str,
    rows: usize,
    state_columns: &str,
    payload: usize,
) -> Result<(), LabError> {
    // Published rows share 1,000 aggregates. Every other row blocks its aggregate, so it gets its own.
    let aggregate = if kind == "published" { "n % 1000" } else { "n" };
    let insert = format!(
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_version, event_type,
             schema_version, created_at, payload_json, status, attempt_count, available_at, published_at, last_error,
             stream, stream_seq)
         WITH RECURSIVE numbers (n) AS (SELECT ?1 UNION ALL SELECT n + 1 FROM numbers WHERE n < ?2)
         SELECT '{kind}-evt-' || n, 'history', '{kind}-' || ({aggregate}), n / 1000 + 1, 'history.written', 1,
             '2020-01-01 00:00:00', ?3, {state_columns}
         FROM numbers"
    );
    let payload = format!("{{\"data\":\"{}\"}}", "x".repeat(payload.saturating_sub(11)));
    let mut statement = connection.prepare(&insert).map_err(cannot("prepare"))?;
    let mut from = 0;
    while from < rows {
        wait::check_interrupted()?;
        let to = (from + ROWS_PER_TRANSACTION).min(rows);
        let bounds = params![from as i64, to as i64 - 1, payload];
        statement.execute(bounds).map_err(cannot(format!("write {kind} rows")))?;
        from = to;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workdir::Workdir;

    #[test]
    fn writes_rows_and_restores_validation_trigger() {
        let dir = Workdir::new("history").expect("a temporary directory");
        let database = dir.path().join("app.db");
        // A minimal table with the columns that are written, and a trigger named like the real one.
        let connection = Connection::open(&database).expect("a database");
        connection.execute_batch(
            "CREATE TABLE outbox_events (event_id UNIQUE, aggregate_type, aggregate_id, aggregate_version, event_type,
                 schema_version, created_at, payload_json, status, attempt_count, available_at, published_at,
                 last_error, seq INTEGER PRIMARY KEY, stream, stream_seq,
                 UNIQUE (aggregate_type, aggregate_id, aggregate_version));
             CREATE TRIGGER outboxd_guard_insert BEFORE INSERT ON outbox_events
             WHEN NEW.status <> 'pending' BEGIN SELECT RAISE(ABORT, 'guarded'); END",
        )
        .expect("a table");
        let history = History { published: 2_500, failed: 30, backoff: 20 };
        write(&database, history, 300).expect("written");
        let count = |query: &str| application::query_i64(&database, query).expect("readable");
        assert_eq!(application::count_by_status(&database, "published").expect("readable"), 2_500);
        assert_eq!(count("SELECT count(DISTINCT aggregate_id) FROM outbox_events WHERE status = 'failed'"), 30);
        assert_eq!(
            count("SELECT max(seq) FROM outbox_events WHERE status = 'pending'"),
            20,
            "the rows in backoff come first"
        );
        assert_eq!(count("SELECT min(length(payload_json)) FROM outbox_events"), 300);
        assert!(
            connection.execute("INSERT INTO outbox_events (status) VALUES ('failed')", []).is_err(),
            "the trigger is restored"
        );
    }
}
