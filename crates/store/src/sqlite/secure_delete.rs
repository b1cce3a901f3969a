//! Makes SQLite overwrite deleted content with zeros, which it otherwise leaves in the file.
//!
//! Every writing connection does this. By the time of an erasure, retention has usually deleted most of the data, and
//! only `VACUUM` could remove what it had left.

use rusqlite::Connection;

use crate::sqlite::error::{Result, Step};

const STEP: &str = "set PRAGMA secure_delete";

/// This does not read the file.
pub(super) fn enable(conn: &Connection) -> Result<()> {
    conn.execute_batch("PRAGMA secure_delete = ON").step(STEP)
}

/// Runs `work` without overwriting the pages that it frees, for a disk that has no room to journal them. The database
/// reuses those pages before it grows.
pub fn on_full_disk<T>(conn: &Connection, work: impl FnOnce() -> Result<T>) -> Result<T> {
    conn.execute_batch("PRAGMA secure_delete = FAST").step(STEP)?;
    let result = work();
    enable(conn)?;
    result
}
