//! Shared helpers.

use std::path::PathBuf;

use outboxd_store::sqlite::error::Result;
use rusqlite::{Connection, Transaction, TransactionBehavior};
use tempfile::TempDir;

/// Returns the size of an input: `quick` in plain `cargo test`, and `full` with the feature of that name.
pub(crate) const fn sized<T: Copy>(quick: T, full: T) -> T {
    if cfg!(feature = "full") { full } else { quick }
}

/// Creates `app.db` with outboxd's tables and the source `test`, in a new directory.
pub(crate) fn new_outbox() -> (TempDir, PathBuf) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.db");
    outboxd_setup::init(&path, "test", false).unwrap();
    (dir, path)
}

/// Runs `job` in an IMMEDIATE transaction, which is committed unless the job fails.
pub(crate) fn in_transaction<T>(conn: &Connection, job: impl FnOnce(&Transaction<'_>) -> Result<T>) -> Result<T> {
    let tx = Transaction::new_unchecked(conn, TransactionBehavior::Immediate).unwrap();
    let value = job(&tx)?;
    tx.commit().unwrap();
    Ok(value)
}

/// Returns the first column of every row.
pub(crate) fn texts(conn: &Connection, sql: &str) -> Vec<String> {
    conn.prepare(sql).unwrap().query_map([], |row| row.get(0)).unwrap().map(|text| text.unwrap()).collect()
}

pub(crate) fn ids(ids: &[&str]) -> Vec<String> {
    ids.iter().map(|id| (*id).to_owned()).collect()
}
